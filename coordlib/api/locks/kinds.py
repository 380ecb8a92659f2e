"""Reentrant locks, semaphores, and locks for readers and writers.

The cluster has one rule for all of them: see `machine.locks`. Here they differ only in their holds: see `holds`.
"""

from __future__ import annotations

import threading
from contextlib import AsyncExitStack, ExitStack
from typing import TYPE_CHECKING, Generic, TypeVar, Unpack

from coordlib.api.core.base import Node
from coordlib.api.core.routing import root_of
from coordlib.api.locks.grants import Grant
from coordlib.api.locks.holds import Hold, Holds
from coordlib.api.locks.lock import AsyncLock, Lock, LockOptions, _Attempt, _current_task, _LockBase
from coordlib.errors import NotHolder, UsageError
from coordlib.machine.locks import SHARED

if TYPE_CHECKING:
    from coordlib.api.locks.grants import Owner

__all__ = ["AsyncRLock", "AsyncRWLock", "AsyncSemaphore", "RLock", "RWLock", "Semaphore"]

L = TypeVar("L", bound=_LockBase)


class _Owned(dict[Hold, None]):
    """A part of a node: the holds of all its reentrant locks."""

    def __init__(self, node: Node) -> None:
        super().__init__()

    def close(self, run: object, timeout_seconds: float) -> None:
        """The end of the session releases them."""


class _ReentrantHolds(Holds):
    """All handles of a name share them. Nobody releases for another thread or task."""

    def __init__(self, node: Node, name: str) -> None:
        super().__init__(name, counts=True)
        self._node = node

    def table(self) -> dict[Hold, None]:
        return self._node.component(_Owned)

    def all(self) -> list[Hold]:
        return [hold for hold in list(self.table()) if hold.holds.name == self.name]

    def _may_stand_in(self, caller: Owner, hold: Hold) -> bool:
        return False

    def not_held(self) -> NotHolder:
        return NotHolder(f"this thread or task does not hold lock {self.name!r}")


class _Reentrant(_LockBase):
    """An owner that has the lock gets another hold of the same grant."""

    def _new_holds(self) -> Holds:
        return _ReentrantHolds(self._node, self.name)

    def _take_at_once(self, attempt: _Attempt) -> Grant | None:
        for hold in self._holds.of(attempt.owner):
            if hold.grant is not None and hold.is_open:
                hold.grant.ensure_held()
                self._grant = hold.grant
                return hold.grant
        return None


class RLock(_Reentrant, Lock):
    """
    A `Lock` that its thread may acquire again, like threading.RLock. Only that thread can release it.

    An inner acquisition asks nobody, and returns the same grant, through any `rlock` handle of the name. It raises `LockLost`
    if the lock was lost. The options of the outermost acquisition apply.

    .. versionadded:: 0.1
    """

    # threading.Condition uses these.

    def _recursion_count(self) -> int:
        return len(self._holds.to_release(threading.current_thread()))

    def _release_save(self) -> int:
        depth = self._recursion_count()
        for _ in range(depth or 1):
            self.release()
        return depth

    def _acquire_restore(self, state: object) -> None:
        assert isinstance(state, int)
        for _ in range(state):
            super()._acquire_restore(state)


class AsyncRLock(_Reentrant, AsyncLock):
    """
    `RLock` for tasks. The task owns it: a task that it starts has to wait like any other.

    .. versionadded:: 0.1
    """


class _Shared(_LockBase):
    """A handle that can hold several grants at once."""

    def __init__(self, node: Node, name: str, permits: int, **options: Unpack[LockOptions]) -> None:
        if type(permits) is not int or not 1 <= permits <= SHARED:
            raise UsageError(f"permits must be a whole number from 1 to {SHARED}; got {permits!r}")
        super().__init__(node, name, **options)
        self._permitting(permits)

    def _new_holds(self) -> Holds:
        return Holds(self.name, counts=True)

    def _check_count(self, owner: Owner, n: int) -> None:
        if type(n) is not int or n < 1:
            raise UsageError(f"n must be one or more; got {n!r}")
        if n > 1 and n > len(self._holds.to_release(owner)):
            raise NotHolder(f"the caller holds fewer than {n} permits of {self.name!r}; none was released")


class Semaphore(_Shared, Lock):
    """
    A `Lock` with several holders at once, like threading.BoundedSemaphore. Each permit is a grant with its own token.

    The permits of a process that dies are free again. If processes disagree on the number, the smallest number among the
    holders and the newcomer counts.

    .. versionadded:: 0.1
    """

    def release(self, n: int = 1, *, wait: bool | None = None) -> None:
        """Give back `n` permits. `Lock.release` says which ones, and when a thread may release those of another."""
        self._check_count(threading.current_thread(), n)
        with ExitStack() as stack:  # a lost permit must not keep the others from their release
            for _ in range(n):
                stack.callback(super().release, wait=wait)


class AsyncSemaphore(_Shared, AsyncLock):
    """
    `Semaphore` for tasks.

    .. versionadded:: 0.1
    """

    async def release(self, n: int = 1, *, wait: bool | None = None) -> None:
        """See `Semaphore.release`."""
        self._check_count(_current_task(), n)
        async with AsyncExitStack() as stack:
            for _ in range(n):
                stack.push_async_callback(super().release, wait=wait)


class _RWLockBase(Generic[L]):
    """What `RWLock` and `AsyncRWLock` share."""

    def __init__(self, reader: L, writer: L, options: LockOptions) -> None:
        self.name = writer.name
        self._reader = reader
        self._writer = writer
        self._options = options

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}>"

    if not TYPE_CHECKING:  # a type checker still finds the mistake

        def __enter__(self, *exception: object) -> None:
            raise UsageError(
                f"rwlock {self.name!r} has two modes: use its read() or its write() for the block"
            )

        __exit__ = __aenter__ = __aexit__ = __enter__

    def read(self) -> L:
        """The lock for readers, always the same handle. It is not reentrant: a second read waits behind a waiting writer."""
        return self._reader

    def write(self) -> L:
        """The lock for the writer, always the same handle."""
        return self._writer

    def upgrade(self, grant: Grant) -> L:
        """
        A new handle that makes this reader the writer. No other writer comes in between.

        Acquiring it waits for the other readers. It raises `UpgradeConflict` if one of them already waits to upgrade. The
        grant of the reader stays held, also after the release of this handle.
        """
        return self._beside(grant, 1)

    def downgrade(self, grant: Grant) -> L:
        """
        A new handle that makes this writer a reader. No other writer comes in between.

        Acquiring it waits for nobody, and releases the grant of the writer.
        """
        return self._beside(grant, SHARED)

    def _beside(self, grant: Grant, permits: int) -> L:
        writer = self._writer
        lock = grant._lock if type(grant) is Grant else None
        if (
            not isinstance(lock, _LockBase)
            or isinstance(lock, _Reentrant)
            or lock._names != writer._names
            or root_of(lock._node) is not root_of(writer._node)
        ):
            raise UsageError(
                f"this needs a grant of read() or write() of rwlock {self.name!r}; got {grant!r}"
            )
        return type(writer)(writer._node, self.name, **self._options)._permitting(permits, grant)


class RWLock(_RWLockBase[Lock]):
    """
    A lock for many readers or one writer. All wait in one queue, so neither writers nor readers starve.

    .. versionadded:: 0.1
    """

    def __init__(self, node: Node, name: str, **options: Unpack[LockOptions]) -> None:
        super().__init__(Semaphore(node, name, SHARED, **options), Lock(node, name, **options), options)


class AsyncRWLock(_RWLockBase[AsyncLock]):
    """
    `RWLock` for tasks.

    .. versionadded:: 0.1
    """

    def __init__(self, node: Node, name: str, **options: Unpack[LockOptions]) -> None:
        super().__init__(
            AsyncSemaphore(node, name, SHARED, **options), AsyncLock(node, name, **options), options
        )
