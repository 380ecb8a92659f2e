"""
Limits on the number of accepted connections, and on the data that a peer may send before it has authenticated.

Without them, any process that can reach the port could use up a member's file descriptors or memory. libzmq accepts
every connection on its own thread, and buffers a handshake command of any size up to the frame limit. Both limits can
therefore only be enforced afterwards: `Room` and `HandshakeGuard` choose connections, and the transport closes them.

The check runs every 2 to 30 ms, depending on the number of unfinished handshakes, and only on Linux over TCP. Between
checks, libzmq buffers up to 8 MiB per connection. It also reserves a message's announced size at once, which counts
against `ulimit -v`. While a member is stalled, only the limit in `backlog` applies. If a few hundred new connections
arrive during the stall, the existing connections also pause until it ends. While a starting member reads its log,
connections are not limited at all.

In the CURVE handshake (ZeroMQ RFC 26), each side first sends a greeting. The peer then sends HELLO, we answer WELCOME,
and the peer sends INITIATE. Finally we either *admit* the peer with READY, or refuse it with ERROR.
"""

from __future__ import annotations

import math
from typing import Final

from coordlib_zmq.raw import RawConnection

__all__ = ["HandshakeGuard", "Room"]

STRANGERS_MAX: Final = 256  # the most connections that may be open without having sent a frame

HANDSHAKE_BYTES_MAX: Final = 4096
"""The most that a peer may send before it is admitted. The greeting, HELLO and INITIATE take about 600 bytes."""

# Our greeting and WELCOME take 234 bytes, and an ERROR 12 more. We send 256 bytes or more only if we send READY,
# so a peer whose TCP stack has acknowledged that many has been admitted.
_ADMITTED_BYTES_MIN: Final = 256

# The interval between checks of unfinished handshakes. It grows with each watched connection, so that the checks take
# only a small share of the thread's time.
_CHECK_SECONDS: Final = 0.002
_CHECK_SECONDS_PER_CONNECTION: Final = 0.0001


class Room:
    """
    The policy that decides which accepted connection to close when there are too many.

    A *stranger* is a connection that has not sent a frame yet, and so has not proved that it has a key. When there are
    too many, the oldest stranger is closed, because an honest peer sends its first frame almost immediately. Other
    connections are never closed to make room.

    Args:
        descriptors: The number of files that this process can open.
    """

    __slots__ = ("_clients_max", "_connections_max", "_strangers", "_strangers_max")

    def __init__(self, descriptors: int) -> None:
        self._connections_max = descriptors * 3 // 4  # including strangers
        # Clients are refused earlier, so that they cannot take the descriptors that other members need to connect.
        self._clients_max = descriptors // 2
        self._strangers_max = min(STRANGERS_MAX, descriptors // 8)
        self._strangers: dict[int, RawConnection] = {}  # by descriptor, oldest first

    def enter(self, newcomer: RawConnection, connections: int) -> RawConnection | None:
        """
        Register a newly accepted connection, and return a connection to close if there are now too many.

        `connections` is the total number of connections, including the new one.
        """
        strangers = self._strangers
        strangers.pop(newcomer.fd, None)  # a reused descriptor must not keep the old connection's place in the order
        strangers[newcomer.fd] = newcomer
        if len(strangers) <= self._strangers_max and connections <= self._connections_max:
            return None
        return strangers.pop(next(iter(strangers)))  # the newcomer itself, if it is the only stranger

    def has_room(self, connections: int) -> bool:
        """Return True if a new client may stay. `connections` is the total number, including the new client's."""
        authenticated = connections - len(self._strangers)
        return authenticated <= self._clients_max

    def leave(self, fd: int) -> None:
        """Stop treating a connection as a stranger, because it has closed or has sent its first frame."""
        self._strangers.pop(fd, None)


class HandshakeGuard:
    """
    A detector for peers that send more data than the CURVE handshake needs.

    libzmq does not report which connection has completed its handshake, but the system's traffic counters reveal it: a
    peer has been admitted once it has acknowledged our READY command. An honest peer sends no frames before that.

    Attributes:
        due: The time at which `take_offenders` should next be called, or infinity if no handshake is in progress.
    """

    __slots__ = ("_watched", "due")

    def __init__(self) -> None:
        self.due = math.inf
        self._watched: dict[int, RawConnection] = {}  # by descriptor

    def watch(self, newcomer: RawConnection, now: float) -> None:
        self._watched[newcomer.fd] = newcomer
        self.due = min(self.due, now + _CHECK_SECONDS)

    def take_offenders(self, now: float) -> list[RawConnection]:
        """
        Return the connections that have sent too much data during their handshake and must be closed.

        These connections are no longer watched afterwards, and neither are any that have been admitted or have closed.
        """
        offenders = []
        watched, self._watched = self._watched, {}
        for fd, raw in watched.items():
            traffic = raw.traffic()
            if traffic is None:  # the connection has closed, or the system has no counters for it
                continue
            acknowledged, received = traffic
            if acknowledged >= _ADMITTED_BYTES_MIN:
                continue
            if received > HANDSHAKE_BYTES_MAX:
                offenders.append(raw)
            else:
                self._watched[fd] = raw
        count = len(self._watched)
        if count:
            self.due = now + _CHECK_SECONDS + count * _CHECK_SECONDS_PER_CONNECTION
        else:
            self.due = math.inf
        return offenders
