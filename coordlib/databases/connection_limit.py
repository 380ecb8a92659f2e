"""A limit on the number of connections that are in use, shared by the threads and event loops of one process."""

from __future__ import annotations

import asyncio
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial

from coordlib.databases.watchdog import GRACE_SECONDS, watchdog
from coordlib.errors import WaitTimeout

__all__ = ["ConnectionLimit", "Release"]

Release = Callable[[], None]
"""A function that gives up a permit. It may be called from any thread, and more than once."""


class ConnectionLimit:
    """
    A first-in-first-out semaphore whose permits expire.

    A branch that is left to recovery never returns its connection. The watchdog shuts that connection down shortly
    after the transaction's deadline, so the permit expires at the same time.

    Args:
        message: The text of the `WaitTimeout` that is raised if no permit becomes available in time.
    """

    def __init__(self, permits: int, message: str) -> None:
        self._permits = permits
        self._message = message
        self._lock = threading.RLock()
        self._holders: set[Future[None]] = set()
        self._waiters: OrderedDict[Future[None], None] = OrderedDict()

    def acquire(self, remaining_s: float) -> Release:
        """Wait for a permit for work that must finish within `remaining_s`, and return a function to release it."""
        with self._queueing(remaining_s) as (granted, release):
            granted.result(remaining_s)
        return release

    async def aacquire(self, remaining_s: float) -> Release:
        """Wait for a permit without blocking the event loop. A cancelled task gives up its place."""
        with self._queueing(remaining_s) as (granted, release):
            if not granted.done():
                async with asyncio.timeout(remaining_s):
                    await asyncio.wrap_future(granted)
        return release

    @contextmanager
    def _queueing(self, remaining_s: float) -> Iterator[tuple[Future[None], Release]]:
        granted: Future[None] = Future()
        granted.set_running_or_notify_cancel()  # so that cancelling a task cannot race with granting its permit
        timers = watchdog.get()
        timer = timers.call_after(remaining_s + GRACE_SECONDS, partial(self._remove, granted))

        def release() -> None:
            self._remove(granted)
            timers.unwatch(timer)

        try:
            with self._lock:
                self._waiters[granted] = None
                self._admit()
            yield granted, release
        except BaseException as error:
            release()
            if isinstance(error, TimeoutError):
                raise WaitTimeout(self._message) from None
            raise

    def _remove(self, granted: Future[None]) -> None:
        with self._lock:
            self._waiters.pop(granted, None)
            self._holders.discard(granted)
            self._admit()

    def _admit(self) -> None:
        while self._waiters and len(self._holders) < self._permits:
            granted, _ = self._waiters.popitem(last=False)
            self._holders.add(granted)
            granted.set_result(None)
