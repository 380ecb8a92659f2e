"""
What `RecoveryAgent` remembers and logs about its searches for prepared branches in one resource.

A search finishes the branches whose outcome is known. The others are in doubt.
"""

from __future__ import annotations

import logging
import threading

from coordlib.txn.gtid import text_of
from coordlib.txn.recovery import InDoubt

__all__ = ["SearchState"]

log = logging.getLogger("coordlib")


class SearchState:
    """The next due time and the latest result of the periodic search in the resource named `resource`."""

    def __init__(self, resource: str) -> None:
        self.lock = threading.RLock()  # so that an older search cannot overwrite the result of a newer one
        self.due_ms = 0
        self.in_doubt: list[InDoubt] = []
        self.error = ""  # why the latest search failed, or "" if it succeeded
        self._resource = resource

    def note_failure(self, error: Exception) -> None:
        """Record a failed search, and log it unless the previous one failed in the same way."""
        why = str(error) or type(error).__name__
        if why != self.error:
            self.error = why
            message = "resource %r could not be searched, which is retried in the background: %s"
            log.warning(message, self._resource, why, extra={"event": "transaction.search"})

    def note_success(self) -> None:
        """Record a successful search, and log it if the previous one failed."""
        if self.error:
            self.error = ""
            log.info("resource %r can be searched again", self._resource, extra={"event": "transaction.search"})

    def note_in_doubt(self, in_doubt: list[InDoubt]) -> None:
        """
        Record the branches that a search has left in doubt, and warn about those that the previous one had left too.

        One search is not enough, because under load it also finds branches that are merely in the middle of voting.
        """
        seen = {doubt.branch for doubt in self.in_doubt}
        for doubt in in_doubt:
            if doubt.branch in seen:
                log.warning(
                    "transaction %s is in doubt in %r, as branch %s: %s",
                    text_of(doubt.branch.gtid),
                    self._resource,
                    doubt.branch.bqual.hex(),
                    doubt.why,
                    extra={"event": "transaction.in-doubt"},
                )
        self.in_doubt = in_doubt
