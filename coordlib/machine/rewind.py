"""The reconstruction of a map at an earlier revision, by undoing the later changes in its history."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from coordlib.machine.history import KEY, OLD_RECORD, History
from coordlib.machine.table import TableView

__all__ = ["Rewind", "RewindStatus"]

REWOUND_MAX: Final = 4096  # changes in one step of a `Rewind`


class RewindStatus(Enum):
    """The result of one step of a `Rewind`."""

    UNFINISHED = auto()  # more steps are needed
    COMPLETE = auto()
    HISTORY_FREED = auto()  # the history no longer has the changes that are still to be undone


class Rewind:
    """
    An incremental reconstruction of a map as it was at an earlier revision.

    Args:
        view: A view of the map's current content, which must stay open during the reconstruction.

    Attributes:
        table: The map's content at `revision`. It is complete once `step` has returned `COMPLETE`.
    """

    __slots__ = ("_end_number", "_history", "_next_number", "_restored_keys", "table")

    def __init__(self, view: TableView, history: History, revision: int) -> None:
        self.table = view.to_table()
        self._history = history
        self._next_number = history.first_number_after(revision)
        self._end_number = history.next_number
        self._restored_keys: set[bytes] = set()

    def step(self) -> RewindStatus:
        """Undo the next batch of changes, which takes a few milliseconds at most."""
        if self._next_number < self._end_number:
            changes = self._history.numbered(self._next_number, min(self._end_number, self._next_number + REWOUND_MAX))
            if changes is None:
                return RewindStatus.HISTORY_FREED
            self._next_number += len(changes)
            restored_keys = self._restored_keys
            table = self.table
            for change in changes:
                key = change[KEY]
                # A key's first change after the revision holds the record that the key had at that revision.
                if key not in restored_keys:
                    restored_keys.add(key)
                    old = change[OLD_RECORD]
                    if old is None:
                        table.delete(key)
                    else:
                        table.put(key, old)
        return RewindStatus.COMPLETE if self._next_number == self._end_number else RewindStatus.UNFINISHED
