"""The client's handling of a page from `Maps.changes` that ends in the middle of a log entry's changes."""

from __future__ import annotations

from bisect import bisect_right
from operator import itemgetter
from typing import Any

__all__ = ["split_page"]

_revision_of_row = itemgetter(1)  # the field `revision` of a `map_replies.ChangeRow`


def split_page(rows: list[Any], up_to: int) -> tuple[list[Any], list[Any]]:
    """
    Split a page from `Maps.changes` into the rows with revisions up to and including `up_to`, and the remaining rows.

    `up_to` is the revision up to which the page is complete. The remaining rows belong to a log entry whose changes
    continue on the next page, so the caller keeps them until it has the rest.
    """
    end = bisect_right(rows, up_to, key=_revision_of_row)
    return rows[:end], rows[end:]
