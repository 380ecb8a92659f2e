"""Shut down connections to a database server that stops answering.

A healthy server ends statements and idle sessions at their timeouts. A stopped server, or a network that drops all packets,
does not, and the operating system would wait for two hours. Drivers have no timeout for each answer, but every driver
stops waiting when its socket is shut down.

What must not live here: the meaning of a broken connection for its branch (see the adapters).
"""

from __future__ import annotations

import itertools
import logging
import socket
import threading
from contextlib import suppress
from time import monotonic
from typing import Final, NamedTuple

from coordlib import fork, system

__all__ = ["GRACE_SECONDS", "Watchdog", "watchdog"]

log = logging.getLogger("coordlib")

GRACE_SECONDS: Final = 2.0
"""Time after the transaction's timeout in which the server may end a late statement by itself."""

_CHECK_EVERY_SECONDS: Final = 0.25
_IDLE_CHECKS_MAX: Final = 20  # without any connection to watch; then the thread ends


class _Watched(NamedTuple):
    file: int
    identity: int  # file numbers are reused; this tells whether it is still the same socket
    until: float
    is_extended: bool = False


class Watchdog:
    """Thread-safe. The thread ends when there is nothing to watch."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._watched: dict[int, _Watched] = {}
        self._numbers = itertools.count(1)
        self._thread: threading.Thread | None = None

    def watch(self, file: int, seconds: float) -> int:
        """
        Shut this socket down after `seconds`, unless `unwatch` is called with the returned number before.

        A socket with an unread answer gets `GRACE_SECONDS` more: its thread may be waiting for another server.

        Raises:
            OSError: The socket is closed.
        """
        watched = _Watched(file, system.identify_socket(file), monotonic() + seconds)
        number = next(self._numbers)
        with self._lock:
            if self._thread is None:
                thread = threading.Thread(target=self._run, name="coordlib-watchdog", daemon=True)
                thread.start()  # if it fails, the next call tries again
                self._thread = thread
            self._watched[number] = watched
        return number

    def unwatch(self, number: int) -> None:
        """Stop watching a socket. Does nothing if it was shut down or is not watched."""
        with self._lock:
            self._watched.pop(number, None)

    def _run(self) -> None:
        pause, idle_checks = threading.Event(), 0
        while True:
            pause.wait(_CHECK_EVERY_SECONDS)
            with self._lock:
                idle_checks = 0 if self._watched else idle_checks + 1
                if idle_checks > _IDLE_CHECKS_MAX:
                    self._thread = None
                    return
                expired = self._take_expired(monotonic())
            for watched in expired:
                _shut_down(watched)

    def _take_expired(self, now: float) -> list[_Watched]:
        expired = []
        for number, watched in list(self._watched.items()):
            if now < watched.until:
                continue
            if watched.is_extended or not _has_answer(watched.file):
                expired.append(self._watched.pop(number))
            else:
                self._watched[number] = watched._replace(until=now + GRACE_SECONDS, is_extended=True)
        return expired


def _has_answer(file: int) -> bool:
    poller = system.open_poll()
    poller.register(file, system.POLLIN)
    try:
        return any(events & system.POLLIN for _, events in poller.poll(0))
    except OSError:  # it is closed
        return False


def _shut_down(watched: _Watched) -> None:
    # Another thread may close the file, and its number may be reused. The duplicate's number is ours.
    with (
        suppress(OSError),
        system.duplicate_socket(watched.file) as connection,
    ):  # OSError: it has ended already
        if system.identify_socket(connection.fileno()) == watched.identity:
            log.warning(
                "a connection to a database is shut down after its transaction's timeout: the server does not answer, or the "
                "branch still waits for its outcome",
                extra={"event": "transaction.no-answer"},
            )
            connection.shutdown(socket.SHUT_RDWR)


watchdog: Final = fork.PerProcess(Watchdog)
"""The watchdog of each process. A forked child does not watch its parent's connections."""
