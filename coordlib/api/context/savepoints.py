"""
Detecting when the rollback of a `Transaction.savepoint` would undo the work of another task.

All tasks in a transaction share its pending writes, so a rollback discards everything since the savepoint began,
whichever task wrote it. Suppose that task A is inside a savepoint while task B, which is not, writes a key. If A's
savepoint is rolled back, B's write is lost, and B has seen no error.

A context variable therefore records the savepoints that each task is inside. When a task changes the transaction, every
open savepoint that the task is not inside is marked as having *foreign work*. `Scope.savepoint` prevents the commit if
a marked savepoint is rolled back.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from contextvars import ContextVar

__all__ = ["Savepoints"]


class _Savepoint:
    has_foreign_work = False  # whether a task outside of it has changed the transaction since it began


_entered_savepoints: ContextVar[Iterable[_Savepoint]] = ContextVar("coordlib_savepoints", default=())


class Savepoints:
    """The open savepoints of one transaction."""

    def __init__(self) -> None:
        self._open: set[_Savepoint] = set()

    def begin(self) -> _Savepoint:
        savepoint = _Savepoint()
        # `end` does not reset the variable. The set is weak, so a savepoint drops out once nothing else refers to it.
        _entered_savepoints.set(weakref.WeakSet([savepoint, *_entered_savepoints.get()]))
        self._open.add(savepoint)
        return savepoint

    def end(self, savepoint: _Savepoint) -> None:
        self._open.discard(savepoint)

    def note_change(self) -> None:
        """Note that the caller has changed the transaction."""
        for savepoint in self._open.difference(_entered_savepoints.get()):
            savepoint.has_foreign_work = True
