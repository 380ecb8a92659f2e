"""
A limit in bytes on the *backlog*: the input that peers have sent to the router, and that `poll` has not read yet.

libzmq's own limit, RCVHWM, must stay turned off. If a connection is reset while its receive queue is full, libzmq 4.3.5
aborts the process at the next ping in either direction (https://github.com/zeromq/libzmq/issues/4364). That limit also
counts messages, each of which may have any number of parts.

libzmq therefore reads whatever arrives, and the only way to stop a peer is to close its connection. Invariant: a
connection stays open only while its backlog is no larger than the unused part of `BACKLOG_BYTES_MAX`. A single peer can
thus use half of the limit, and the peers with the largest backlogs are closed first.

The backlog of a closed connection stays in memory until `poll` has read it, so it still counts. No new peer is admitted
in the meantime, because otherwise a peer could add to the backlog by connecting again and again.

The data that arrives between two checks can take a backlog over the limit, and a connection that closes before the next
check is not counted. The limit counts bytes on the wire, and tiny frames take up to five times as much memory. Members
and clients that may write get eight times the limit, because the results of service calls can be large.

The check needs the byte counters that Linux keeps for TCP connections. Other connections have no limit.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from time import monotonic
from typing import Final

from coordlib.system.threads import CriticalThread
from coordlib_zmq.raw import RawConnection

__all__ = ["BACKLOG_BYTES_MAX", "BacklogGuard"]

BACKLOG_BYTES_MAX: Final = 64 * 1024 * 1024

# The backlog of a trusted peer is divided by this number. The results of service calls are not limited in size, so an
# ordinary host of a service can be tens of megabytes ahead of a busy member.
_TRUSTED_DIVISOR: Final = 8

_HARMLESS_BYTES: Final = 64 * 1024  # a connection with no larger a backlog stays open even if the limit is used up

# The interval between checks. It grows with each connection, so that the checks take only a small share of a core.
_CHECK_SECONDS: Final = 0.05
_CHECK_SECONDS_PER_CONNECTION: Final = 0.0002


class BacklogGuard:
    """
    A thread that closes the connections whose backlog is too large.

    The polling thread cannot do this, because the backlog grows fastest while that thread is busy or waits for a disk.

    Args:
        list_connections: Returns the connections that may have a backlog. It is called on the guard's thread.
    """

    def __init__(self, list_connections: Callable[[], list[RawConnection]]) -> None:
        self._list_connections = list_connections
        self._stopping = threading.Event()
        self._thread = CriticalThread(self._run, name="coordlib-backlog")
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        self._thread.join()

    def _run(self) -> None:
        count = 0
        while not self._stopping.wait(_CHECK_SECONDS + count * _CHECK_SECONDS_PER_CONNECTION):
            connections = self._list_connections()
            count = len(connections)
            _cut_floods(connections, monotonic())


def _cut_floods(connections: list[RawConnection], now: float) -> None:
    backlogs = {raw: raw.measure_backlog(now) // (_TRUSTED_DIVISOR if raw.is_trusted else 1) for raw in connections}
    allowed_bytes = max(BACKLOG_BYTES_MAX - sum(backlogs.values()), _HARMLESS_BYTES)
    for raw, backlog_bytes in backlogs.items():
        if backlog_bytes > allowed_bytes and not raw.has_flooded:
            raw.has_flooded = True
            raw.cut()
