"""Keep the checklist "Before production" short, and in step with the call-outs on the other pages."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
CHECKLIST = (DOCS / "start/before-production.md").read_text("utf-8")
ITEMS = re.findall(r"^\d+\. .*(?:\n +.*)*", CHECKLIST, re.MULTILINE)


def _sections_with_call_outs() -> set[str]:
    """Return them as links from the checklist, such as "../guide/locks.md#commit-inside-the-block"."""
    sections = set()
    for folder in ("start", "guide", "operate", "reference"):
        for page in (DOCS / folder).glob("*.md"):
            prose = re.sub(r"^```.*?^```$", "", page.read_text("utf-8"), flags=re.MULTILINE | re.DOTALL)
            for section in re.split(r"^#+ ", prose, flags=re.MULTILINE):
                heading, _, body = section.partition("\n")
                if "\n> " in body:
                    anchor = re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
                    sections.add(f"../{folder}/{page.name}#{anchor}")
    return sections


def test_the_checklist_has_twenty_items_with_links_in_at_most_600_words() -> None:
    assert len(CHECKLIST.split()) <= 600
    assert ["](../" in item for item in ITEMS] == [True] * 20


def test_the_checklist_links_to_exactly_the_sections_that_have_call_outs() -> None:
    assert set(re.findall(r"\]\((.+?)\)", "".join(ITEMS))) == _sections_with_call_outs()


@pytest.mark.parametrize("page", ["README.md", "docs/start/tutorial.md", "docs/operate/deployment.md"])
def test_the_pages_that_lead_to_production_link_to_the_checklist(page: str) -> None:
    assert "before-production.md)" in (ROOT / page).read_text("utf-8")
