"""The reconstruction of a map at an earlier revision, by undoing the later changes in its history."""

from __future__ import annotations

from typing import Final

from coordlib.machine.history import KEY, OLD_RECORD, History
from coordlib.machine.table import TableView

__all__ = ["Rewind"]

REWOUND_MAX: Final = 4096  # changes in one step of a `Rewind`


class Rewind:
    """
    An incremental reconstruction of a map as it was at an earlier revision.

    Args:
        view: A view of the map's current content, which must stay open during the reconstruction.

    Attributes:
        table: The map's content at `revision`. It is complete once `step` has returned True.
    """

    __slots__ = ("_end", "_history", "_next", "_seen", "table")

    def __init__(self, view: TableView, history: History, revision: int) -> None:
        self.table = view.to_table()
        self._history = history
        self._next = history.first_after(revision)
        self._end = history.end
        self._seen: set[bytes] = set()

    def step(self) -> bool | None:
        """
        Undo the next batch of changes, which takes a few milliseconds at most.

        Return True if the rewind is complete, False if more steps are needed, or None if the changes it needs have been
        freed.
        """
        if self._next < self._end:
            changes = self._history.take(self._next, min(self._end, self._next + REWOUND_MAX))
            if changes is None:
                return None
            self._next += len(changes)
            seen = self._seen
            table = self.table
            for change in changes:
                key = change[KEY]
                # A key's first change after the revision holds the record that the key had at that revision.
                if key not in seen:
                    seen.add(key)
                    old = change[OLD_RECORD]
                    if old is None:
                        table.delete(key)
                    else:
                        table.put(key, old)
        return self._next == self._end
