"""
What `RecoveryAgent` remembers and logs about its searches for prepared branches in one resource.

A search finishes the branches whose outcome is known. The others are *in doubt*.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Sequence

from coordlib.txn.branches import Recoverable
from coordlib.txn.gtid import text_of
from coordlib.txn.recovery import InDoubt

__all__ = ["SearchState"]

log = logging.getLogger("coordlib")


class SearchState:
    """The next due time and the latest result of the periodic search for prepared branches in one resource."""

    def __init__(self) -> None:
        self.lock = threading.RLock()  # so that an older search cannot overwrite the result of a newer one
        self.due_ms = 0
        self.in_doubt: list[InDoubt] = []
        self.error = ""  # why the latest search failed, or "" if it succeeded


def _log_search(resource: Recoverable, search: SearchState, error: str) -> None:
    """Log a failed recovery search of `resource`, or the first success after a failure. Skip repeated errors."""
    if error == search.error:
        return
    search.error = error
    extra = {"event": "transaction.search"}
    if error:
        message = "resource %r could not be searched, which is retried in the background: %s"
        log.warning(message, resource.name, error, extra=extra)
    else:
        log.info("resource %r can be searched again", resource.name, extra=extra)


def _log_in_doubt(resource: Recoverable, before: Sequence[InDoubt], now: Sequence[InDoubt]) -> None:
    """
    Warn about the branches that were in doubt in two consecutive searches.

    One search is not enough, because under load it also finds branches that are merely in the middle of voting.
    """
    seen = {doubt.branch for doubt in before}
    for doubt in now:
        if doubt.branch in seen:
            log.warning(
                "transaction %s is in doubt in %r, as branch %s: %s",
                text_of(doubt.branch.gtid),
                resource.name,
                doubt.branch.bqual.hex(),
                doubt.why,
                extra={"event": "transaction.in-doubt"},
            )
