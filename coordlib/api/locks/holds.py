"""
The users of an acquisition, which keep it from being released, and the record of those that the caller is inside.

* A `Hold` stands for one `with` block or one successful call of `acquire()`.
* A `LockKeeper` is a transaction, which keeps the locks that are used inside it until it finishes.

Both are recorded in context variables, so a task inherits the holds and the keepers of the code that started it.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from contextvars import ContextVar
from typing import Final, Protocol
from weakref import ref

from coordlib.api.base import Node
from coordlib.api.locks import kept
from coordlib.api.locks.acquisition import Acquisition, KeeperView
from coordlib.api.locks.grants import GrantState
from coordlib.api.locks.rows import WorkUnit, ensure_unit, open_writers
from coordlib.api.owners import Owner, describe_owner
from coordlib.errors import ForkedError, LockLost
from coordlib.machine.locks import SHARED
from coordlib.operations.request import OpGen, SessionState
from coordlib.system.threads import may_wait

__all__ = [
    "Hold",
    "LockKeeper",
    "context_holds",
    "current_keeper",
    "enter_keeper",
    "hold_listeners",
    "hold_references",
    "row_locks",
]


# --- holds ------------------------------------------------------------------------------------------------


class Hold:
    """
    One use of an acquired lock by the application: either a `with` block or a successful call of `acquire()`.

    Attributes:
        lock: The lock object through which the lock was acquired, or None for a call of a `@leader_only` function.
        owner: The thread or task that started the hold, or None for such a call.
        is_block: True while a `with` block is running that will end the hold. It stays true if the block calls
            `release()`, although the hold is then no longer open.
        is_transferable: Whether another thread or task may end the hold, if it is not a block.
        has_outlived_request: True if the thread that called `acquire()` has moved on to another request or task.
        earlier_error: The exception that the caller of `acquire()` was already handling, if any.
        companions: The holds of the remaining names, if a multilock is made up of several grants. They end with it.
    """

    is_hold: Final = True
    has_outlived_request = False
    earlier_error: BaseException | None = None
    companions: Sequence[Hold] = ()

    def __init__(
        self,
        lock: object,
        owner: Owner | None,
        acquisition: Acquisition,
        *,
        is_block: bool,
        is_transferable: bool = False,
    ) -> None:
        self.lock = lock
        self.owner = owner
        self.acquisition = acquisition
        self.is_block = is_block
        self.is_transferable = is_transferable

    @property
    def is_open(self) -> bool:
        """True if this hold has not been released yet, even if the lock was lost."""
        return self.acquisition.is_used_by(self)

    @property
    def needs_owner(self) -> bool:
        """True if this hold is open, and only its owner can end it."""
        return self.is_open and (self.is_block or not self.is_transferable)

    def describe(self) -> str:
        return "this process" if self.owner is None else f"this process ({describe_owner(self.owner)})"

    def begin(self, acquisition: Acquisition) -> None:
        """
        Attach this hold to `acquisition`.

        This is called again if the lock is released and reacquired inside a block.
        """
        if acquisition is not self.acquisition:
            if self.is_open:
                self.abandon()  # the lost grant that this one replaces
            self.acquisition = acquisition
        others = [ref(hold) for hold in context_holds() if hold is not self]
        hold_references.set((*others, ref(self)))
        if not acquisition.retain(self):
            acquisition.ensure_held()  # raises, because another thread has just released it
        for listener in hold_listeners:
            listener(self)

    def begin_all(self, acquisitions: list[Acquisition]) -> None:
        """Attach this hold to the first of `acquisitions`, and a companion to each of the others."""
        first, *others = acquisitions
        self.companions = [Hold(None, self.owner, other, is_block=False) for other in others]
        for companion in self.companions:
            companion.begin(companion.acquisition)
        self.begin(first)

    def release_gen(self, *, wait: bool = True) -> OpGen[bool]:
        """
        End this hold, and release the lock if nothing else uses it. Return False if the hold had already ended.

        Raises:
            LockLost: The lock had been lost.
            ForkedError: The lock belongs to the parent process.
        """
        acquisition = self.acquisition
        if acquisition.session.state is SessionState.INHERITED:
            raise ForkedError(f"lock {acquisition.name!r} belongs to the parent process: acquire it again in this one")
        for companion in self.companions:
            yield from companion.release_gen(wait=wait)
        keeper = current_keeper(acquisition.spec.node)
        if keeper is not None and self.is_open:
            keeper.keep(acquisition)  # inside a transaction, the lock stays held until the transaction has finished
        if open_writers(acquisition) and acquisition.holds == [self] and not acquisition.lost:
            is_handed_over = self not in context_holds()  # then the transaction is not the caller's
            kept.keep(acquisition, WorkUnit() if is_handed_over else ensure_unit())
        was_held = acquisition.state != GrantState.LOST  # read this first, because `drop` may change it to RELEASED
        users_left = acquisition.drop(self)
        if users_left is None:
            return False
        if users_left == 0:
            if wait and may_wait():  # the garbage collector may run this on a thread of coordlib, which must not wait
                was_held_in_cluster = yield from acquisition.release_gen()
                was_held = was_held and was_held_in_cluster
            else:
                acquisition.abandon()
        if not was_held:
            raise LockLost(
                f"lock {acquisition.name!r} (token {acquisition.token}) was lost before it was released, so another "
                "process may have held it in the meantime",
                token=acquisition.token,
            )
        return True

    def abandon(self) -> None:
        """End this hold without waiting for the cluster or raising. It is safe to call this more than once."""
        for companion in self.companions:
            companion.abandon()
        if self.acquisition.session.state is not SessionState.INHERITED:
            self.acquisition.drop(self)
            self.acquisition.abandon()


# The holds that were begun in the current `contextvars` context. The references are weak, because a hold is not always
# removed from here: it may end in another context, and the application may never release a lock that it has lost.
hold_references: ContextVar[tuple[ref[Hold], ...]] = ContextVar("coordlib_holds", default=())

hold_listeners: Final[list[Callable[[Hold], None]]] = []
"""Functions that are called with each hold as it begins, in its context. `coordlib.integrations` provides them."""


def context_holds() -> list[Hold]:
    """
    Return the lock holds of the current context, oldest first. A task inherits the holds of its creator.

    A hold is listed until it is released. The hold of a `with` block is listed until the block ends, even if the block
    has called `release()`.
    """
    holds = [reference() for reference in hold_references.get()]
    return [hold for hold in holds if hold is not None and (hold.is_block or hold.is_open)]


def row_locks(in_use: Container[Acquisition] = (), *, with_read_locks: bool = False) -> list[Acquisition]:
    """
    Return the caller's locks that protect the rows that it reads and changes, oldest first.

    The lock of an enclosing block counts even if it has been lost. A lost lock from `acquire()` may have been forgotten
    long ago, as one with a ttl can be, so it counts only if it is among those that the caller's work has `in_use`.
    """
    locks = []
    for reference in hold_references.get():
        hold = reference()
        if hold is None or not hold.is_open or hold.has_outlived_request:
            continue
        lock = hold.acquisition
        spec = lock.spec
        excludes_writers = spec.permits == 1 or (with_read_locks and spec.permits == SHARED)
        if not spec.protects_rows or not excludes_writers or spec.is_internal:
            continue
        if lock.session.state is not SessionState.INHERITED and (hold.is_block or lock in in_use or not lock.lost):
            locks.append(lock)
    return locks


# --- keepers ----------------------------------------------------------------------------------------------


class LockKeeper(KeeperView, Protocol):
    """A transaction, as seen by a lock. It keeps the locks that are used inside it held until it finishes."""

    @property
    def is_open(self) -> bool:
        """True if the transaction can still retain new locks."""

    @property
    def is_empty(self) -> bool:
        """True if the transaction keeps no locks."""

    def applies_to(self, node: Node) -> bool:
        """Return True if this is the transaction that keeps the locks that the caller takes through `node`."""

    def acquire_gen(self, acquisition: Acquisition, hold: Hold) -> OpGen[None]:
        """Attach `hold` to the transaction's existing grant of the lock, or run `acquisition` to get a new grant."""

    def keep(self, acquisition: Acquisition) -> None:
        """Retain an acquisition until the transaction has finished."""


_keepers: ContextVar[tuple[LockKeeper, ...]] = ContextVar("coordlib_lock_keepers", default=())


def enter_keeper(keeper: LockKeeper) -> None:
    """Register the transaction `keeper` in the current context, so that it retains the locks used in that context."""
    others = [other for other in _keepers.get() if other.is_open and other is not keeper]
    _keepers.set((*others, keeper))


def current_keeper(node: Node) -> LockKeeper | None:
    """Return the innermost transaction of the current context that retains the locks taken through `node`, if any."""
    for keeper in reversed(_keepers.get()):
        if keeper.applies_to(node):
            return keeper
    return None
