"""
Holds: which `with` block or call of `acquire` a release ends.

A `Grant` is what the cluster has given. A `Hold` is one use of it by the application. The grant is released when its last
hold ends. A reentrant lock has several holds of one grant. A transaction has one, too: see `transactions.locks`.

Invariant: a hold ends once, and by its own block, its own thread or task, or a caller that stands in for them: see `Holds`.

There is no mutex here, because a signal handler can raise anywhere. Each race is decided by one step of the interpreter,
and each clean-up may be repeated.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, NamedTuple

from coordlib.errors import NotHolder, UsageError

if TYPE_CHECKING:
    from coordlib.api.locks.grants import Grant, Owner

__all__ = ["Hold", "Holds", "open_holds"]

LOST_HOLDS_MAX: Final = 100
"""A handle remembers so many lost acquisitions that nobody has released."""


_PRUNE_AFTER: Final = 16


class _Begun(NamedTuple):
    """A linked list of the holds that a context has begun, newest first. Copies of the context share it."""

    hold: weakref.ref[Hold]
    older: _Begun | None
    room: int  # how many more may be added before those that have ended are dropped


_begun: ContextVar[_Begun | None] = ContextVar("coordlib_holds", default=None)


def open_holds() -> list[Hold]:
    """The holds that the caller is inside of: its own, and those that were open when its context was copied."""
    found, link = [], _begun.get()
    while link is not None:
        if (hold := link.hold()) is not None and hold.is_open:
            found.append(hold)
        link = link.older
    return found


def _note(hold: Hold) -> None:
    """Add a hold to this context, in constant time on average. Its end needs no step here: it may be in another context."""
    link = _begun.get()
    if link is not None and not link.room:
        link, holds = None, open_holds()
        for each in reversed(holds):
            link = _Begun(weakref.ref(each), link, len(holds) + _PRUNE_AFTER)
    _begun.set(_Begun(weakref.ref(hold), link, _PRUNE_AFTER if link is None else link.room - 1))


class Hold:
    """One `with` block, or one successful call of `acquire`. That of a transaction has no owner."""

    grant: Grant | None = None
    parts: Sequence[Hold] = ()  # of further grants, if a transaction had some names of a multilock already

    def __init__(self, holds: Holds, owner: Owner | None, *, is_block: bool) -> None:
        self.holds = holds
        self._all: dict[Hold, None] = {}  # where it is listed
        self.owner = owner
        self.is_block = is_block

    @property
    def is_open(self) -> bool:
        """Whether it still needs a release. That of a lost grant does."""
        grant = self.grant
        return grant is not None and self in grant._holds and not grant._is_released

    def begin(self, grant: Grant) -> None:
        """Begin it for the application: a release finds it, and so does a commit in this context."""
        _note(self)
        self.grant, self._all = grant, self.holds.table()
        grant._holds[self] = self._all[self] = None

    def attach(self, grant: Grant) -> None:
        """Begin it for a caller that ends it itself."""
        self.grant = grant
        grant._holds[self] = None

    def end(self) -> bool:
        """Returns whether this call has ended it. Then the caller must release the grant, unless that has other holds."""
        if not self.is_block:
            self._all.pop(self, None)
        for part in self.parts:
            part.abandon()
        grant = self.grant
        return grant is not None and grant._holds.pop(self, False) is None and not grant._is_released

    def abandon(self) -> None:
        """End it without waiting for the cluster."""
        self.end()
        if self.grant is not None and not self.grant._holds:
            self.grant._give_back()

    def leave(self) -> None:
        """Its block is over, and its grant needs nothing more."""
        self._all.pop(self, None)

    def __call__(self) -> None:
        """The clean-up for `watched_exit`: its block is over, but an interrupt may have prevented the release."""
        self.abandon()
        self.leave()


class Holds:
    """
    The holds of one handle.

    A thread or task may release what another one has acquired, as with `threading.Lock`. But one that has itself asked this
    handle for the lock means its own acquisition. If it has none, it has failed to get one or releases twice.

    Args:
        counts: An owner may have several holds at once. Otherwise its earlier ones are lost or released.
    """

    def __init__(self, name: str, *, counts: bool) -> None:
        self.name = name
        self.counts = counts
        self._table: dict[Hold, None] = {}
        self._callers: weakref.WeakSet[Owner] = weakref.WeakSet()

    def table(self) -> dict[Hold, None]:
        """Where the holds are listed, oldest first. That of a block stays until the block ends."""
        return self._table

    def all(self) -> list[Hold]:
        return list(self._table)

    def of(self, owner: Owner | None) -> list[Hold]:
        """The holds of a thread or task, newest first."""
        return [hold for hold in reversed(self.all()) if hold.owner is owner]

    def for_statement(self) -> Hold:
        """The hold of a `with` statement that is about to enter. The statement ends it, in whichever thread or task."""
        hold = Hold(self, None, is_block=True)
        _entering.hold = weakref.ref(hold)
        return hold

    def for_block(self, owner: Owner) -> Hold:
        """The hold of the block that begins."""
        self._callers.add(owner)
        hold = _entering.hold()
        if hold is None or hold.holds is not self or hold.owner is not None:
            return Hold(self, owner, is_block=True)
        hold.owner = owner
        return hold

    def for_call(self, owner: Owner) -> Hold:
        """The hold for a call of `acquire`. A block whose grant has ended takes the new grant, and releases it at its end."""
        self._callers.add(owner)
        self._forget_ended()
        for hold in self.of(owner):
            is_replaced = not self.counts and hold.grant is not None and hold.grant.lost
            if hold.is_block and (is_replaced or not hold.is_open):
                return hold
        return Hold(self, owner, is_block=False)

    def _forget_ended(self) -> None:
        calls = [(hold, hold.grant) for hold in self.all() if not hold.is_block and hold.grant]
        lost = [hold for hold, grant in calls if grant._is_lost]
        for hold in [hold for hold, grant in calls if grant._is_released] + lost[:-LOST_HOLDS_MAX]:
            hold.end()

    def to_release(self, owner: Owner) -> list[Hold]:
        """The holds that a `release` of this caller may end, in the order in which it does."""
        own = [hold for hold in self.of(owner) if hold.is_open]
        if self.counts:
            own.sort(key=lambda hold: hold.is_block)  # a block releases its hold itself
        elif own:
            return own
        # Oldest first: a late release finds the lost acquisition, not that of the next holder.
        calls = [hold for hold in self.all() if hold.owner is not owner and not hold.is_block]
        return own + [hold for hold in calls if hold.is_open and self._may_stand_in(owner, hold)]

    def _may_stand_in(self, caller: Owner, hold: Hold) -> bool:
        if caller not in self._callers:
            return True
        # For example, `asyncio.wait_for(lock.acquire(), 5)` acquires in a task of its own.
        owner = hold.owner
        return owner is None or (
            not owner.is_alive() if isinstance(owner, threading.Thread) else owner.done()
        )

    def not_held(self) -> NotHolder:
        """The error of a release that finds nothing to end."""
        if any(hold.is_open for hold in self.all()):
            return NotHolder(
                f"lock {self.name!r} is held by another thread or task, and was not released. To pass a lock on, call "
                "acquire() of a new handle, and give that handle to the other one"
            )
        return NotHolder(
            f"this handle does not hold lock {self.name!r}: it can only release what it has acquired"
        )

    def to_leave(self, owner: Owner, hold: Hold | None) -> Hold:
        """The hold of the block that ends. A `with` statement knows it; an `ExitStack` does not."""
        if hold is not None and hold.owner is not None:
            return hold
        blocks = [each for each in self.all() if each.is_block]
        own = [each for each in blocks if each.owner is owner]
        # Another thread may have entered it, for example in a fixture.
        if not own and len({each.owner for each in blocks}) != 1:
            raise UsageError(
                f"lock {self.name!r}: this thread or task is in no `with` block of this handle, and it is not clear "
                "which block ends. Give each block its own handle: cluster.lock(...)"
            )
        return (own or blocks)[-1]


class _Entering(threading.local):
    """The hold of the block that this thread is about to enter, if a `with` statement still refers to it."""

    hold: Callable[[], Hold | None] = staticmethod(lambda: None)


_entering: Final = _Entering()
