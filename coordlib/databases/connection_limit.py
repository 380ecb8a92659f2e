"""
Limits on the number of database connections in use, shared by the threads and event loops of one process.

`ConnectionLimit` makes work wait for its turn. It limits the connections of coordlib's own pools, and the number of
transactions that run at once. `ExtraConnections` does the opposite for SQLAlchemy's pool: it lets that pool exceed its
size in the few cases where waiting for a connection could freeze the process.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, NoReturn
from weakref import WeakSet

from coordlib.databases.watchdog import GRACE_SECONDS, watchdog
from coordlib.errors import WaitTimeout
from coordlib.operations.aio import asyncio, running_loop

__all__ = ["ConnectionLimit", "ExtraConnections", "Release"]

Release = Callable[[], None]
"""A function that gives up a permit. It may be called from any thread, and more than once."""


class ConnectionLimit:
    """
    A semaphore whose permits expire, and whose requests have priorities, called *ranks*.

    A permit expires shortly after the deadline of the work that has acquired it. Otherwise it could be lost for ever,
    because a transaction that leaves its outcome to background recovery never returns its connection. The *watchdog*,
    which is the process's timer thread, shuts that connection down at the same time.

    Ranks prevent a deadlock in which every holder of a permit is waiting for work that needs another permit, such as a
    nested transaction. Callers give such work a higher rank than the holder that waits for it (see
    `coordlib.api.context.ranks`). Two rules then apply:

    * Higher ranks are served first. Requests of the same rank are served in the order of their arrival.
    * When all permits are taken, a request is still granted if the holders of its own and higher ranks number less than
      half of the limit.

    For example, suppose that the limit is 8, and that 8 holders have rank 0. Another request of rank 0 waits, but four
    requests of rank 1 are granted at once. A fifth waits for one of those four. So the highest rank never depends on a
    lower one to finish, and each rank adds at most half of the limit.

    Args:
        permits: The limit. Use `resize` to change it.
        message: The text of the `WaitTimeout` that is raised if no permit becomes available in time.
    """

    def __init__(self, permits: int, message: str) -> None:
        self.permits = permits
        self._message = message
        self._lock = threading.RLock()
        # A ticket is a plain object that identifies one request.
        self._holders: dict[object, int] = {}  # ticket -> rank
        self._waiters: dict[int, dict[object, Future[None]]] = {}  # rank -> its queue, as ticket -> future

    def resize(self, permits: int) -> None:
        with self._lock:
            self.permits = permits
            self._admit()

    def extend(self) -> Release:
        """Add a permit, and return a function that removes it again, which must be called only once."""
        self._add(1)
        return partial(self._add, -1)

    def _add(self, permits: int) -> None:
        with self._lock:
            self.resize(self.permits + permits)

    def acquire(self, remaining_s: float, rank: int = 0) -> Release:
        """Wait for a permit for work that must finish within `remaining_s`, and return a function to release it."""
        ticket, release = self._new_ticket(remaining_s, rank)
        try:
            if (granted := self._take_or_queue(ticket, rank)) is not None:
                granted.result(remaining_s)
        except BaseException as error:
            self._give_up(release, error)
        return release

    async def aacquire(self, remaining_s: float, rank: int = 0) -> Release:
        """Wait for a permit without blocking the event loop. A cancelled task gives up its place."""
        ticket, release = self._new_ticket(remaining_s, rank)
        try:
            if (granted := self._take_or_queue(ticket, rank)) is not None:
                async with asyncio.timeout(remaining_s):
                    await asyncio.wrap_future(granted)
        except BaseException as error:
            self._give_up(release, error)
        return release

    def _new_ticket(self, remaining_s: float, rank: int) -> tuple[object, Release]:
        """Return a new ticket and the function that gives it up. The watchdog gives it up after the deadline."""
        ticket = object()
        timers = watchdog.get()
        timer = timers.call_after(remaining_s + GRACE_SECONDS, partial(self._remove, ticket, rank))

        def release() -> None:
            self._remove(ticket, rank)
            timers.unwatch(timer)

        return ticket, release

    def _take_or_queue(self, ticket: object, rank: int) -> Future[None] | None:
        """Take a permit and return None if that needs no wait. Otherwise, return a future that waits for one."""
        with self._lock:
            if not self._waiters and len(self._holders) < self.permits:
                self._holders[ticket] = rank
                return None
            granted: Future[None] = Future()
            # A running future cannot be cancelled. Otherwise, cancelling a task in `aacquire` would cancel this future
            # too, and `set_result` in `_admit` could fail.
            granted.set_running_or_notify_cancel()
            self._waiters.setdefault(rank, {})[ticket] = granted
            self._admit()  # the request's rank may entitle it to a permit right away
            return None if granted.done() else granted

    def _give_up(self, release: Release, error: BaseException) -> NoReturn:
        """Withdraw a request whose wait has ended with `error`, and raise that error or `WaitTimeout`."""
        release()
        if isinstance(error, TimeoutError):
            raise WaitTimeout(self._message) from None
        raise error

    def _remove(self, ticket: object, rank: int) -> None:
        """Remove a request, whether it holds a permit or is still waiting. Repeated calls have no effect."""
        with self._lock:
            self._waiters.get(rank, {}).pop(ticket, None)
            self._holders.pop(ticket, None)
            if self._waiters:
                self._admit()

    def _admit(self) -> None:
        """Grant permits to the waiters for which there is room, highest rank first. The caller holds the lock."""
        for rank, queue in sorted(self._waiters.items(), reverse=True):
            while queue and self._has_room(rank):
                ticket = next(iter(queue))  # the oldest
                granted = queue.pop(ticket)
                self._holders[ticket] = rank
                granted.set_result(None)
            if not queue:
                self._waiters.pop(rank, None)

    def _has_room(self, rank: int) -> bool:
        ranks = self._holders.values()
        if len(ranks) < self.permits:
            return True
        same_or_higher_count = sum(1 for other in ranks if other >= rank)
        return same_or_higher_count < self.permits / 2


class ExtraConnections:
    """
    The connections that an ORM's pool may open beyond its limit, where waiting for one could freeze the process.

    An extra connection is allowed in two cases:

    * Blocking code checks out a connection in an event loop. All of the pool's connections may be waiting for the rows
      of one transaction, which cannot finish while the loop is blocked. Up to `capacity` such checkouts therefore get
      an extra connection instead of waiting.
    * `extend` has been called. Transactions keep their connections until they finish, so they must leave the pool's
      last one to other code. A transaction that would need that last connection extends the pool while it runs.

    Args:
        capacity: The maximum number of the pool's own connections.
        count_in_use: Returns the number of the pool's own connections that are checked out.
        connect: Opens an extra connection. That connection is closed after use, and its `is_valid` is true until then.
        is_blocking: Whether a checkout from the pool blocks its thread while it waits.
    """

    def __init__(
        self, capacity: int, count_in_use: Callable[[], int], connect: Callable[[], Any], *, is_blocking: bool
    ) -> None:
        self.capacity = capacity
        self._count_in_use = count_in_use
        self._connect = connect
        self._is_blocking = is_blocking
        # The length of this list is the number of calls of `extend` that are in effect. Unlike an integer, it needs no
        # lock, because `append` and `pop` are atomic.
        self._extensions: list[None] = []
        self._opened: WeakSet[Any] = WeakSet()
        self._lock = threading.RLock()

    def extend(self) -> Callable[[], None]:
        """Allow one more extra connection, in an event loop or not, and return a function that undoes this."""
        self._extensions.append(None)
        return self._extensions.pop

    def check_out(self, from_pool: Callable[[], Any]) -> Any:
        """Open an extra connection if the pool is exhausted and one is allowed. Otherwise, return `from_pool()`."""
        extras_max = len(self._extensions)
        if self._is_blocking and running_loop() is not None:
            extras_max += self.capacity
        if not extras_max:
            return from_pool()
        pool_has_room = self._count_in_use() < self.capacity
        if pool_has_room or self._count_open() >= extras_max:
            return from_pool()
        connection = self._connect()
        with self._lock:
            self._opened.add(connection)
        return connection

    def _count_open(self) -> int:
        with self._lock:
            return sum(1 for connection in self._opened if connection.is_valid)
