"""
A bounded list of what has changed recently, which lets a transaction check cheaply that its reads are still valid.

A transaction with many reads would otherwise have to send all of them to be checked, again and again. Instead it asks,
with the query `Transactions.changes`, what has changed after a given revision, and compares the answer with its reads.

A change is identified by its *subject*, which is the query that a transaction would use to read the changed item, as a
tuple of the query's number and arguments. For example, the subject of a write to a map is
`(Maps.get_versioned.number, map name, key)`. Counters, streams and the receipts of appends have subjects too.

The list is not in snapshots, so it may differ between members. Therefore **no command, and no condition of a commit,
may read it**.

Counters, streams and missing keys have no revision of their own, so reading one advances the transaction's snapshot.
Keeping the old snapshot would turn such reads into conflicts, and checking only at the commit would let the application
see values from different revisions.
"""

from collections import deque
from typing import Final

from coordlib.machine.commands import Part

__all__ = ["RecentChanges"]

CHANGES_MAX: Final = 4096
# The most bytes of names and keys that `after` returns. One `Transactions.changes` query can embed another, and the
# combined reply must still fit in one message.
REPLY_BYTES_MAX: Final = 192 * 1024


class RecentChanges:
    """The subjects of the latest changes. Beyond `CHANGES_MAX`, the oldest are dropped."""

    def __init__(self) -> None:
        self._complete_after = 0  # every change after this revision is listed
        self._changes: deque[tuple[int, Part]] = deque()  # revision and subject, oldest first

    def add(self, revision: int, subject: Part) -> None:
        if len(self._changes) == CHANGES_MAX:
            self._complete_after, _dropped_subject = self._changes.popleft()
        self._changes.append((revision, subject))

    def reset(self, revision: int) -> None:
        """Treat the changes up to and including `revision` as unknown, for example after a snapshot was loaded."""
        self._complete_after = revision
        self._changes.clear()

    def after(self, revision: int, limit: int) -> list[Part] | None:
        """
        Return the subjects of all changes after `revision`, newest first.

        Return None if some of those changes are unknown, or if they exceed `limit` or `REPLY_BYTES_MAX`.
        """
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
