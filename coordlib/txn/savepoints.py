"""
Undoing a transaction's buffered work when one of its savepoints is rolled back.

A *savepoint* is a block that may fail on its own: `Transaction.savepoint`, a nested `atomic()`, `begin_nested()`, or a
SAVEPOINT statement on an ORM's connection. Buffered work is kept in *stores*, which are the transaction's write buffer
and its hooks. Most savepoints contain only SQL, so a store is copied only when it first changes inside one. `effects`
decides what happens to the work that a savepoint cannot undo.

All tasks in a transaction share its stores, so a rollback discards everything since the copy, whichever task wrote it.
Suppose that task A is inside a savepoint while task B, which is not, writes a key. If A's savepoint is rolled back, B's
write is lost, and B has seen no error. A context variable therefore records the savepoints that each task is inside.
When a task changes a store, every open savepoint that the task is not inside is marked as having *foreign work*. The
rollback of such a savepoint prevents the commit.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import takewhile
from typing import Final, NamedTuple, Protocol

from coordlib.txn.effects import Effect, Effects

__all__ = ["Savepoints", "Store", "StoreChange", "Undo"]

_FOREIGN_WORK: Final = (
    "a savepoint has undone the work of a task that ran beside it. Run a block that may fail, such as that of "
    "get_or_create(), before or after the transaction's other tasks"
)


class StoreChange(Enum):
    """The kind of a change to a store."""

    WRITE = auto()  # a write to the replicated state, or a hook
    MESSAGE = auto()  # it follows the outcome even if it comes after the block, so it cannot leave a job half done
    SAFEGUARD = auto()  # a guard or an on-abort hook, which does nothing unless something else goes wrong


class Undo(Protocol):
    def __call__(self, *, keeps_safeguards: bool) -> None:
        """Return a store to an earlier state."""


class Store(Protocol):
    def save(self) -> Undo:
        """Return a function that undoes the changes from now on."""


@dataclass(eq=False)
class _Savepoint:
    owner: object
    name: str
    start: int  # the position of its first effect
    is_inside_all: bool  # whether it began inside all the savepoints that were open
    undos: dict[Store, Undo] = field(default_factory=dict)
    has_foreign_work: bool = False


class _Entry(NamedTuple):
    """An item in the linked list of the savepoints that a task has entered. It is dead once its savepoint has ended."""

    savepoint: weakref.ref[_Savepoint]
    outer: _Entry | None


_entered: ContextVar[_Entry | None] = ContextVar("coordlib_savepoints", default=None)


def _live_entries() -> Iterator[_Entry]:
    """Yield an entry for each savepoint that the caller is inside, innermost first."""
    entry = _entered.get()
    while entry is not None:
        if entry.savepoint() is not None:
            yield entry
        entry = entry.outer


class Savepoints:
    """
    The open savepoints of one scope of a transaction. Any thread may use this object.

    A savepoint is identified by its `owner` and its `name`. The owner of a SAVEPOINT statement is the connection that
    `effects` knows. As in SQL, the newest savepoint of a name hides the older ones, and ending a savepoint also ends
    the later ones of its owner. An application may leave thousands of them open, so the usual operations visit only the
    newest ones.

    Args:
        doom: Prevents the commit.
        has_context: Returns False in a new thread, whose empty context does not show where it was started. Such a
            thread can write through `tx.map`, and is assumed to be inside every savepoint.
    """

    def __init__(self, effects: Effects, doom: Callable[[str], None], has_context: Callable[[], bool]) -> None:
        self.effects = effects
        self._doom = doom
        self._has_context = has_context
        self._lock = threading.RLock()  # a store calls in with its own lock held, so this one is not held for an undo
        self._open: list[_Savepoint] = []  # oldest first

    def begin(self, owner: object, name: str = "") -> None:
        with self._lock:
            savepoint = _Savepoint(owner, name, self.effects.mark(), self._is_caller_inside_all())
            self._open.append(savepoint)
        _entered.set(_Entry(weakref.ref(savepoint), outer=next(_live_entries(), None)))

    def release(self, owner: object, name: str = "") -> None:
        """End a savepoint and keep its work. Do nothing if it is not open."""
        with self._lock:
            if (savepoint := self._find(owner, name)) is not None:
                self._end(savepoint)

    def release_all(self, owner: object) -> None:
        with self._lock:
            self._open = [savepoint for savepoint in self._open if savepoint.owner is not owner]

    def roll_back(self, owner: object, name: str = "", *, keeps_safeguards: bool = True) -> None:
        """
        End a savepoint and undo its buffered work. Do nothing if it is not open.

        By default, guards and on-abort hooks stay. The error may well end the whole transaction, and the refund that
        the block has registered must then still run.
        """
        with self._lock:
            savepoint = self._find(owner, name)
            if savepoint is None:
                return
            undos = list(savepoint.undos.values())
        for undo in undos:  # the savepoint is still open, so that it notices another task's change in the meantime
            undo(keeps_safeguards=keeps_safeguards)
        with self._lock:
            # SQLAlchemy sends SAVEPOINT only with its block's first statement, so a later savepoint can outlast this
            # one. Its own rollback must not bring back what has just been undone.
            for later in self._open[self._open.index(savepoint) + 1 :]:
                later.undos.clear()
            self._end(savepoint)
            if undos:
                self._mark_foreign_work()  # for the savepoints of other tasks, this rollback is a change too
            self.effects.roll_back_to(savepoint.start, connection=owner)
        if savepoint.has_foreign_work:
            self._doom(_FOREIGN_WORK)

    def before_change(self, store: Store, change: StoreChange) -> None:
        """Record that the caller is about to change `store`, whose lock it holds."""
        if change is StoreChange.WRITE:
            self.effects.before_write()
        with self._lock:
            if self._open:
                self._mark_foreign_work()
                self._save(store)
            if change is not StoreChange.SAFEGUARD:
                self.effects.note_buffered()

    def note_kept_elsewhere(self) -> Effect:
        """Record buffered work that is in no store. Its keeper must drop it if the returned effect is undone."""
        self.effects.before_write()
        with self._lock:
            self._mark_foreign_work()
            return self.effects.note_buffered()

    def _save(self, store: Store) -> None:
        """Give one copy of `store` to all the savepoints in which it has not changed yet."""
        lacking = list(takewhile(lambda savepoint: store not in savepoint.undos, reversed(self._open)))
        if lacking:
            undo = store.save()
            for savepoint in lacking:
                savepoint.undos[store] = undo

    def _is_caller_inside_all(self) -> bool:
        """Return True if the caller is certainly inside every open savepoint."""
        if not self._open:
            return True
        innermost = next(_live_entries(), None)
        newest = self._open[-1]
        return newest.is_inside_all and innermost is not None and innermost.savepoint() is newest

    def _mark_foreign_work(self) -> None:
        if not self._is_caller_inside_all() and self._has_context():
            for savepoint in set(self._open).difference(entry.savepoint() for entry in _live_entries()):
                savepoint.has_foreign_work = True

    def _find(self, owner: object, name: str) -> _Savepoint | None:
        return next((each for each in reversed(self._open) if each.owner is owner and each.name == name), None)

    def _end(self, savepoint: _Savepoint) -> None:
        index = self._open.index(savepoint)
        self._open[index:] = [later for later in self._open[index:] if later.owner is not savepoint.owner]
