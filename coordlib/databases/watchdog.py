"""
Time limits for a database that has stopped answering.

A healthy server ends statements and idle sessions at their timeouts. A frozen server, or one behind a network that
drops all packets, does not, and the operating system would wait for hours. Drivers have no common timeout for an
answer, but every driver stops waiting when its socket is shut down. So the watchdog's thread shuts down each socket
that is watched for too long. The database adapters use `watching` around a single exchange with the server, and
`Watchdog.watch` for a whole transaction. `Watchdog.call_after` runs any other timer on the same thread.

While a driver is still connecting, its socket is not accessible. `connect_in_time` covers that for drivers whose own
timeout we cannot set.
"""

from __future__ import annotations

import itertools
import logging
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from time import monotonic
from typing import Final, TypeVar

from coordlib import system
from coordlib.operations.pool import start_thread
from coordlib.system import fork
from coordlib.system.threads import DaemonThread

__all__ = ["GRACE_SECONDS", "Watchdog", "connect_in_time", "watchdog", "watching"]

log = logging.getLogger("coordlib")

C = TypeVar("C")

GRACE_SECONDS: Final = 2.0
"""The time after a transaction's deadline in which a healthy server can still answer."""

_CHECK_EVERY_SECONDS: Final = 0.25
_IDLE_CHECKS_MAX: Final = 20  # the thread exits after this many checks in a row have found no timer

Action = Callable[[], float | None]
"""A callback for an expired timer. It returns the number of seconds after which to call it again, or None to stop."""


class Watchdog:
    """
    A thread-safe timer that runs callbacks on a background thread.

    The thread exits after it has been idle for a while.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._watched: dict[int, tuple[float, Action]] = {}  # timer number -> (due time, action)
        self._numbers = itertools.count(1)
        self._thread: threading.Thread | None = None

    def watch(self, descriptor: int, seconds: float) -> int:
        """
        Shut down a socket after `seconds`. Return a number that can be passed to `unwatch` to cancel this.

        If a reply is waiting in the socket by then, the socket gets another `GRACE_SECONDS`, once. Its server has
        answered, and the thread that should read the reply may only be busy waiting for another server.

        Raises:
            OSError: The socket is closed.
        """
        return self.call_after(seconds, _Socket(descriptor).expire)

    def call_after(self, seconds: float, action: Action) -> int:
        """
        Schedule `action`, which must neither block nor raise, to run after `seconds`.

        Return a number for `unwatch`.
        """
        number = next(self._numbers)
        with self._lock:
            if self._thread is None:
                thread = DaemonThread(self._run, name="coordlib-watchdog")
                thread.start()  # if this fails, the next call tries again
                self._thread = thread
            self._watched[number] = monotonic() + seconds, action
        return number

    def unwatch(self, number: int) -> None:
        """Cancel a timer started by `watch` or `call_after`, unless it has already fired or been cancelled."""
        with self._lock:
            self._watched.pop(number, None)

    def _run(self) -> None:
        pause = threading.Event()  # never set, so waiting for it just sleeps
        idle_checks = 0
        while True:
            pause.wait(_CHECK_EVERY_SECONDS)
            with self._lock:
                idle_checks = 0 if self._watched else idle_checks + 1
                if idle_checks > _IDLE_CHECKS_MAX:
                    self._thread = None
                    return
                now = monotonic()
                expired = {number: action for number, (due, action) in self._watched.items() if due <= now}
            # The actions run without the lock, so another thread may cancel one of these timers in the meantime.
            delays = {number: action() for number, action in expired.items()}
            with self._lock:
                for number, delay in delays.items():
                    was_cancelled = self._watched.pop(number, None) is None
                    if delay is not None and not was_cancelled:
                        self._watched[number] = now + delay, expired[number]


class _Socket:
    """A watched socket. Its method `expire` is the `Action` that shuts it down."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._identity = system.identify_socket(descriptor)
        self._is_extended = False

    def expire(self) -> float | None:
        # Another thread may close the descriptor at any time, and its number may then be reused for another socket. A
        # duplicate cannot change, so we check that it is still the watched socket, and then shut it down.
        with suppress(OSError), system.duplicate_socket(self._descriptor) as duplicate:
            if system.identify_socket(duplicate.fileno()) != self._identity:
                return None
            if not self._is_extended and system.is_readable(duplicate.fileno()):
                self._is_extended = True
                return GRACE_SECONDS
            duplicate.shutdown(socket.SHUT_RDWR)
            log.warning(
                "a connection to a database was shut down, because the server did not answer in time or its "
                "transaction was still open after the timeout",
                extra={"event": "transaction.no-answer"},
            )
        return None


watchdog: Final = fork.PerProcess(Watchdog)
"""The watchdog of each process. A forked child does not watch its parent's connections."""


@contextmanager
def watching(descriptor: int, seconds: float) -> Iterator[None]:
    """
    Shut a socket down if the block takes longer than `seconds`.

    The driver then raises its error for a lost connection.
    """
    number = watchdog.get().watch(descriptor, seconds)
    try:
        yield
    finally:
        watchdog.get().unwatch(number)


def connect_in_time(connect: Callable[[], C], close: Callable[[C], object], seconds: float | None) -> C:
    """
    Call `connect` on another thread, and raise `TimeoutError` if it has not returned after `seconds`.

    After a timeout, the thread keeps running until the driver gives up. A connection that arrives late is passed to
    `close`.
    """
    attempt = start_thread(connect, "coordlib-connect")

    def discard(_: object) -> None:
        if attempt.exception() is None:
            close(attempt.result())

    try:
        return attempt.result(seconds)
    except BaseException:
        attempt.add_done_callback(discard)
        raise
