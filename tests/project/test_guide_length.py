"""Keep the pages that a newcomer has to read short enough for one sitting."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

GUIDES = Path(__file__).resolve().parents[2] / "docs/guide"
ONLY_LOCKS = (GUIDES.parent / "start/only-locks.md").read_text("utf-8")


@pytest.mark.parametrize("stack", ["django", "sqlalchemy", "drivers"])
def test_the_guides_to_transactions_for_one_stack_stay_under_2500_words(stack: str) -> None:
    """Words are counted as `wc -w` counts them. To make room, move details to the reference."""
    pages = [GUIDES / f"{name}.md" for name in ("transactions", stack, "callee")]
    assert sum(len(page.read_text("utf-8").split()) for page in pages) < 2500


def test_the_page_for_users_of_locks_has_at_most_1000_words_including_its_code() -> None:
    assert len(ONLY_LOCKS.split()) <= 1000


def test_the_page_for_users_of_locks_says_nothing_about_transactions() -> None:
    assert re.findall(r"transact|two-phase|callee|enlist|\btx\b", ONLY_LOCKS, re.IGNORECASE) == []
