"""The pages name only files and targets of make that exist."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[1]
PAGES = {
    str(path.relative_to(ROOT)): path.read_text(encoding="utf-8")
    for path in (ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted((ROOT / "docs").rglob("*.md")))
}


def test_every_target_that_a_page_names_exists() -> None:
    """`make X` in a page names a target of the Makefile."""
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"^([a-z0-9-]+):", makefile, re.MULTILINE))
    for name, text in PAGES.items():
        named = set(re.findall(r"`make ([a-z0-9-]+)", text)) | set(
            re.findall(r"^make ([a-z0-9-]+)", text, re.MULTILINE)
        )
        assert named <= targets, name


def test_every_file_that_a_page_names_exists() -> None:
    """For example tests/unit/node/test_links.py, docs/recovery.md or coordlib/testing."""
    for name, text in PAGES.items():
        for path in re.findall(r"(?<![\w/.])(?:tests|docs|coordlib|benchmarks|examples)/[\w./-]*\w", text):
            found = ROOT / path
            assert found.exists() or found.with_suffix(".py").exists(), f"{name} names {path}"
