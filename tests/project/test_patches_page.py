"""Check that docs/reference/patches.md matches the catalogue. Run this module to update the page."""

from __future__ import annotations

import re
from pathlib import Path

from coordlib.patches import catalogue
from coordlib.patches.patch import Patch

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/patches.md"


def updated_page() -> str:
    patches = [each for each in vars(catalogue).values() if isinstance(each, Patch)]
    tables = ""
    for library in sorted({patch.library for patch in patches}, key=lambda each: each.name.lower()):
        tables += f"\n### {library.name}\n\nTested with {library.tested_versions}.\n\n"
        tables += "| Target | Reason | Applied at | Essential |\n|---|---|---|---|\n"
        for patch in patches:
            if patch.library == library:
                essential = "yes" if patch.is_essential else "no"
                tables += (
                    f"| `{patch.target}` in `{patch.module}` | {patch.reason} | {patch.when.value} | {essential} |\n"
                )
    before, _, after = re.split(r"(?<=test_patches_page`. -->\n)(.*)(?=<!-- End)", PAGE.read_text(), flags=re.DOTALL)
    return f"{before}{tables}\n{after}"


def test_the_reference_page_lists_every_patch() -> None:
    assert PAGE.read_text() == updated_page(), "run `python -m tests.project.test_patches_page`"


if __name__ == "__main__":
    PAGE.write_text(updated_page())
