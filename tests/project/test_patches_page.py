"""Check that docs/reference/patches.md matches the declarations. Run this module to update the page."""

from __future__ import annotations

import re
from pathlib import Path

from coordlib.patches import Patch
from tests.support.declarations import declarations

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/patches.md"


def updated_page() -> str:
    declared = declarations()
    tables = ""
    for library in sorted({each.library for each in declared}, key=lambda each: each.name.lower()):
        tables += f"\n### {library.name}\n\nWritten for {library.tested_versions}.\n\n"
        tables += "| Target | Reason | Applied at | Essential |\n|---|---|---|---|\n"
        for each in declared:
            if each.library == library:
                when = each.when.value if isinstance(each, Patch) else "only read"
                essential = "yes" if each.is_essential else "no"
                tables += f"| `{each.target}` in `{each.module}` | {each.reason} | {when} | {essential} |\n"
    before, _, after = re.split(r"(?<=test_patches_page`. -->\n)(.*)(?=<!-- End)", PAGE.read_text(), flags=re.DOTALL)
    return f"{before}{tables}\n{after}"


def test_the_reference_page_lists_every_patch() -> None:
    assert PAGE.read_text() == updated_page(), "run `python -m tests.project.test_patches_page`"


if __name__ == "__main__":
    PAGE.write_text(updated_page())
