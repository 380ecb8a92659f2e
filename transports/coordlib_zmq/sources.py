"""The ZeroMQ sockets from which the transport receives frames: the router, and one for each outgoing connection."""

from __future__ import annotations

import math
from typing import TypeAlias

import zmq

from coordlib_zmq.listen import Endpoint
from coordlib_zmq.monitor import Monitor
from coordlib_zmq.raw import RawConnection

__all__ = ["FrameSource", "OutgoingConnection", "ZmqSocket"]

ZmqSocket: TypeAlias = "zmq.Socket[bytes]"


class FrameSource:
    """
    A socket that receives frames, and the data needed to poll it cheaply.

    Attributes:
        monitor: Reports the socket's connections, disconnections and failed handshakes.
        poll_items: The argument of `zmq_poll`, built once.
        raw: The operating system's socket underneath. A router has many, and this is the one of the last frame.
        is_discarding: True while the rest of a multipart message is being dropped.
    """

    __slots__ = ("fileno", "is_discarding", "monitor", "poll_items", "raw", "socket")

    socket: ZmqSocket
    monitor: Monitor
    fileno: int
    poll_items: list[tuple[ZmqSocket, int]]
    raw: RawConnection | None
    is_discarding: bool

    def set_socket(self, socket: ZmqSocket, watcher: Monitor) -> None:
        self.socket = socket
        self.monitor = watcher
        self.fileno = int(socket.getsockopt(zmq.FD))
        self.poll_items = [(socket, int(zmq.POLLIN))]
        self.raw = None
        self.is_discarding = False


class OutgoingConnection(FrameSource):
    r"""
    The state of an outgoing connection from `connect` until `disconnect`, including its current socket, if any.

    One DEALER socket carries at most one connection. When the connection is lost or its handshake fails, the socket is
    closed and a new one connects. So frames queued for one connection, or received from it, never appear in the next.
    libzmq's own reconnect is only used while the TCP connect gets no answer, and never for an endpoint with a host
    name, where each attempt uses the next address from the latest lookup.

    There may be several sets of encryption keys to try, and a host name may have several addresses. These attempts
    follow each other at once, and form a *round*. After each failed round, the transport waits twice as long::

        connecting --handshake done--> up --lost--> waiting --interval--> connecting
            \--handshake failed with all keys--> waiting --longer interval--> connecting

    It `has_socket` while it is connecting or up.
    """

    __slots__ = (
        "address_index",
        "connect_at",
        "endpoint",
        "failed_handshakes",
        "failed_rounds",
        "failure_report",
        "has_socket",
        "id",
        "is_up",
        "key_index",
        "lane",
        "where",
    )

    def __init__(self, connection_id: int, endpoint: str, where: Endpoint, lane: str) -> None:
        self.id = connection_id
        self.endpoint = endpoint  # as the caller wrote it
        self.where = where  # the parsed endpoint
        self.lane = lane  # the class of its traffic: "control" or "bulk"
        self.has_socket = False
        self.is_up = False
        self.failed_rounds = 0  # rounds of attempts that have failed in a row
        self.failed_handshakes = 0  # in this round
        # The next address of the host name, and the next set of keys, to try. Both indexes are used modulo the number
        # of choices. A success leaves them unchanged, so that a reconnect starts with what worked last.
        self.address_index = 0
        self.key_index = 0
        self.failure_report: tuple[int, int] | None = None  # the monitor's (event, value) if the handshake failed
        self.connect_at = 0.0  # when to make the next attempt, while there is no socket
        self.raw = None

    @property
    def is_awaiting_lookup(self) -> bool:
        """True if the next attempt is not scheduled, because the host name has to be resolved first."""
        return self.connect_at == math.inf

    def close_socket(self) -> None:
        # Stop the monitor first, because an unread event would block libzmq's I/O thread.
        self.socket.monitor(None, 0)
        self.socket.close(0)  # do not linger to send queued frames
        self.monitor.close()

    def take_raw(self) -> RawConnection | None:
        """Return `raw`, and clear it."""
        raw, self.raw = self.raw, None
        return raw
