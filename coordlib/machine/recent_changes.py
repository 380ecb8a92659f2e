"""
A bounded log of recent changes, which lets a transaction check that its earlier reads are still valid.

A change is identified by its *subject*, which is the query with which a transaction reads the changed key, counter,
stream or receipt. The record is local to each member and is not in snapshots, so **no command or condition may read
it**. See docs/internals/adr/0075-linear-reads-in-transactions.md.
"""

from collections import deque
from typing import Final

from coordlib.machine.commands import Part

__all__ = ["RecentChanges"]

CHANGES_MAX: Final = 4096
REPLY_BYTES_MAX: Final = 192 * 1024  # small enough for one message even if such queries are nested


class RecentChanges:
    """The subjects of the latest changes. Beyond `CHANGES_MAX`, the oldest are dropped."""

    def __init__(self) -> None:
        self._complete_after = 0  # every change after this revision is listed
        self._changes: deque[tuple[int, Part]] = deque()  # revision and subject, oldest first

    def add(self, revision: int, subject: Part) -> None:
        if len(self._changes) == CHANGES_MAX:
            self._complete_after, _ = self._changes.popleft()
        self._changes.append((revision, subject))

    def reset(self, revision: int) -> None:
        """Treat the changes up to and including `revision` as unknown."""
        self._complete_after = revision
        self._changes.clear()

    def after(self, revision: int, limit: int) -> list[Part] | None:
        """Return the subjects of all changes after `revision`, or None if some are unknown or there are too many."""
        if revision < self._complete_after:
            return None
        subjects: list[Part] = []
        size_bytes = 0
        for changed_at, subject in reversed(self._changes):
            if changed_at <= revision:
                break
            size_bytes += sum([len(field) for field in subject if type(field) is bytes])
            if len(subjects) == limit or size_bytes > REPLY_BYTES_MAX:
                return None
            subjects.append(subject)
        return subjects
