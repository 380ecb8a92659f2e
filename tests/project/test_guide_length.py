"""Keep the pages that a newcomer to transactions has to read short enough for one sitting."""

from __future__ import annotations

from pathlib import Path

import pytest

GUIDES = Path(__file__).resolve().parents[2] / "docs/guide"


@pytest.mark.parametrize("stack", ["django", "sqlalchemy", "drivers"])
def test_the_guides_to_transactions_for_one_stack_stay_under_2500_words(stack: str) -> None:
    """Words are counted as `wc -w` counts them. To make room, move details to the reference."""
    pages = [GUIDES / f"{name}.md" for name in ("transactions", stack, "callee")]
    assert sum(len(page.read_text("utf-8").split()) for page in pages) < 2500
