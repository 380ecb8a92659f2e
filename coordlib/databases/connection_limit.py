"""A limit on the number of connections that are in use, shared by the threads and event loops of one process."""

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
    A first-in-first-out semaphore whose permits expire.

    A branch that is left to recovery never returns its connection. The watchdog shuts that connection down shortly
    after the transaction's deadline, so the permit expires at the same time.

    Ranks prevent a deadlock in which every holder of a permit is waiting for work that needs another permit. Such work
    must have a higher rank than any holder that is waiting for it (see `coordlib.api.context.ranks`). Higher ranks are
    served first. A request may also exceed the limit, as long as the holders of its own and higher ranks have less
    than half of the permits. So the highest rank never waits for a lower one, and each rank adds at most half of the
    limit.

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
            granted.set_running_or_notify_cancel()  # so that cancelling a task cannot race with granting its permit
            self._waiters.setdefault(rank, {})[ticket] = granted
            self._admit()
            return None if granted.done() else granted

    def _give_up(self, release: Release, error: BaseException) -> NoReturn:
        release()
        if isinstance(error, TimeoutError):
            raise WaitTimeout(self._message) from None
        raise error

    def _remove(self, ticket: object, rank: int) -> None:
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
    The connections that an ORM's pool may open beyond its limit, where waiting for one could freeze the worker.

    That happens when blocking code checks out a connection in an event loop. All of the pool's connections may be
    waiting for the rows of one transaction, which cannot finish while the loop is blocked. Up to `capacity` such
    checkouts therefore get an extra connection instead of waiting.

    Args:
        capacity: The maximum number of the pool's own connections.
        count_in_use: Returns the number of the pool's own connections that are checked out.
        connect: Opens a connection that is closed after use. Its `is_valid` is true until then.
        is_blocking: Whether a checkout from the pool blocks its thread while it waits.
    """

    def __init__(
        self, capacity: int, count_in_use: Callable[[], int], connect: Callable[[], Any], *, is_blocking: bool
    ) -> None:
        self.capacity = capacity
        self._count_in_use = count_in_use
        self._connect = connect
        self._is_blocking = is_blocking
        self._extensions: list[None] = []  # a counter that needs no lock: `append` and `pop` are atomic
        self._opened: WeakSet[Any] = WeakSet()
        self._lock = threading.RLock()

    def extend(self) -> Callable[[], None]:
        """Allow one more connection for any caller, and return a function that withdraws it again."""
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
