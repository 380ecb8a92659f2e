"""
Reentrant locks, semaphores and read-write locks.

To the cluster, they are all the same kind of lock. Each request states its *permits*, the number of simultaneous
holders that it tolerates: 1 for a lock or a writer, n for a semaphore, and the huge number `SHARED` for a reader.

On the caller's side, they also differ in whether one owner can have several holds at once. The nested holds of a
reentrant lock share one `Acquisition`, that is, one request to the cluster. Each hold of a semaphore has its own.
"""

from __future__ import annotations

import threading
from contextlib import AsyncExitStack, ExitStack
from typing import TYPE_CHECKING, Generic, TypeVar

from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.async_lock import AsyncLock
from coordlib.api.locks.holds import Hold, context_holds
from coordlib.api.locks.lock import Lock, LockBase
from coordlib.api.locks.spec import LockSpec
from coordlib.api.owners import Owner, current_owner
from coordlib.api.routing import root_of
from coordlib.errors import NotHolder, UsageError
from coordlib.machine.locks import SHARED
from coordlib.operations.request import SessionState

__all__ = ["AsyncRLock", "AsyncRWLock", "AsyncSemaphore", "RLock", "RWLock", "Semaphore"]

L = TypeVar("L", Lock, AsyncLock)


class _Reentrant(LockBase):
    """
    A lock that its owner can re-enter, through any reentrant lock object with the same name.

    The thread alone does not identify the owner, because a thread pool or an event loop runs many requests on one
    thread. A hold therefore only belongs to the caller if it is in the caller's `contextvars` context and was started
    by the same thread or task.
    """

    _allows_nesting = True
    _is_reentrant = True

    def _own_holds(self, owner: Owner) -> list[Hold]:
        """Return the holds of `owner` in the current context, through any rlock with this name, newest first."""
        cluster = root_of(self._node)  # the same for all locks of one cluster object, whatever their shards
        return [
            hold
            for hold in reversed(context_holds())
            if isinstance(hold.lock, _Reentrant)
            and hold.owner is owner
            and hold.acquisition.spec.keys == self._spec.keys
            and root_of(hold.acquisition.spec.node) is cluster
        ]

    def _reenter(self, owner: Owner, *, is_block: bool) -> Acquisition | None:
        holds = [hold for hold in self._own_holds(owner) if hold.is_open]
        if not holds:
            return None
        acquisition = holds[0].acquisition
        if acquisition.session.state is SessionState.INHERITED:
            return None  # a forked child is not inside its parent's lock
        is_nested = is_block or any(hold.is_block or hold.lock is self for hold in holds)
        if not is_nested and isinstance(owner, threading.Thread):
            # Both calls are acquire(), on different lock objects, so nothing shows that one is inside the other. A
            # worker thread may run all its jobs in one context, and an earlier job may have left the lock held on
            # purpose. Re-entering it would let two jobs hold the lock at once.
            raise UsageError(
                f"this thread has already called acquire() on another object for rlock {self.name!r}, "
                "possibly for another job or request. Nest `with` blocks instead, or use cluster.lock() if "
                "the lock must outlast a job"
            )
        acquisition.ensure_held()
        return acquisition


class RLock(_Reentrant, Lock):
    """
    A `Lock` that its holder may acquire again, like `threading.RLock`.

    For example::

        with cluster.rlock("prices"):
            with cluster.rlock("prices"):  # does not wait
                ...

    An inner acquisition sends no request and returns the same grant, or raises `LockLost` if the lock was lost. The
    options of the outermost acquisition apply. Only the holder can release the lock. The holder is the thread that
    acquired it, or the task if that thread runs an event loop, together with its `contextvars` context.

    A WSGI worker, a Celery worker or a plain thread pool runs all of its jobs in one context, so release the lock in
    the job that acquired it. To catch a missing release, coordlib raises `UsageError` if a thread calls `acquire()` on
    two different objects for the same lock, outside any `with` block for that lock. A reentrant lock cannot be handed
    over to another thread or task.
    """

    # `threading.Condition` uses these methods to release the lock completely while it waits. It passes the result of
    # `_release_save` to `_acquire_restore` as `state`.

    def _recursion_count(self) -> int:
        return len(self._releasable_holds(current_owner()))

    def _release_save(self) -> int:
        depth = self._recursion_count()
        for _ in range(depth or 1):  # if the caller has no hold, `release` raises the error
            self.release()
        return depth

    def _acquire_restore(self, state: int) -> None:
        for _ in range(state):
            super()._acquire_restore(None)


class AsyncRLock(_Reentrant, AsyncLock):
    """
    An `RLock` for asyncio. It belongs to one task, so even a task started by the holder has to wait for it.
    """


class _Counting(LockBase):
    """The base class of the semaphores, of which one thread or task can hold several permits."""

    _allows_nesting = True

    def _check_count(self, n: int) -> None:
        """Check that the caller can release `n` permits. For a single permit, the release itself checks that."""
        if type(n) is not int or n < 1:
            raise UsageError(f"n must be one or more; got {n!r}")
        if n > 1 and n > len(self._releasable_holds(current_owner())):
            raise NotHolder(f"the caller holds fewer than {n} permits of {self.name!r}, so none was released")


class Semaphore(_Counting, Lock):
    """
    A `Lock` that admits several holders at once, like `threading.BoundedSemaphore`.

    For example::

        with cluster.semaphore("calls-to-the-bank", 10):
            ...

    Each permit is a grant with its own token, and becomes free again if its process dies. If processes disagree on the
    number of permits, the smallest number among the holders and the caller applies.
    """

    def release(self, n: int = 1, *, wait: bool = True) -> None:
        """Release `n` permits, or raise `NotHolder` if the caller holds fewer than that. See `Lock.release`."""
        self._check_count(n)
        with ExitStack() as stack:  # so that a lost permit does not prevent the release of the others
            for _ in range(n):
                stack.callback(super().release, wait=wait)


class AsyncSemaphore(_Counting, AsyncLock):
    """
    A `Semaphore` for asyncio.
    """

    async def release(self, n: int = 1, *, wait: bool = True) -> None:
        """Release `n` permits. See `Semaphore.release`."""
        self._check_count(n)
        async with AsyncExitStack() as stack:
            for _ in range(n):
                stack.push_async_callback(super().release, wait=wait)


class _RWLockBase(Generic[L]):
    """Two lock objects with the same name: a semaphore with `SHARED` permits for readers, and a lock for writers."""

    def __init__(self, reader: L, writer: L) -> None:
        self.name = writer.name
        self._reader: L = reader
        self._writer: L = writer

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}>"

    # `with rwlock:` is a mistake. These methods explain it at run time, and are hidden from type checkers so that those
    # still report it.
    if not TYPE_CHECKING:

        def __enter__(self, *exception: object) -> None:
            raise UsageError(f"rwlock {self.name!r} has two modes: use its read() or its write() for the block")

        __exit__ = __aenter__ = __aexit__ = __enter__

    def read(self) -> L:
        """Return the lock for readers. If a writer is waiting, a nested read shares the outer read's grant."""
        return self._reader

    def write(self) -> L:
        """Return the exclusive lock for writers."""
        return self._writer


class RWLock(_RWLockBase[Lock]):
    """
    A lock that admits either any number of readers or one writer.

    For example::

        catalogue = cluster.rwlock("catalogue")
        with catalogue.read():
            ...
        with catalogue.write():
            ...

    Readers and writers wait in the same queue, so neither can starve. A reader cannot become the writer without
    releasing the lock first.

    If a writer is waiting, a nested acquisition of the read lock shares the outer grant, including its token and its
    `ttl`. This also applies in tasks and threads that inherit the outer block's context. It does not apply in the jobs
    of a plain thread pool, which wait behind the writer. While a writer is waiting, a nested `acquire(False)` returns
    None, and a nested read through another cluster object raises `UsageError` unless it has a timeout.
    """

    def __init__(self, spec: LockSpec) -> None:
        super().__init__(Semaphore(spec._replace(permits=SHARED)), Lock(spec))


class AsyncRWLock(_RWLockBase[AsyncLock]):
    """
    An `RWLock` for asyncio.
    """

    def __init__(self, spec: LockSpec) -> None:
        super().__init__(AsyncSemaphore(spec._replace(permits=SHARED)), AsyncLock(spec))
