"""The sockets from which frames are received."""

from __future__ import annotations

from typing import TypeAlias

import zmq

from coordlib_zmq.listen import Endpoint
from coordlib_zmq.monitor import Monitor
from coordlib_zmq.raw import RawConnection

__all__ = ["FrameSource", "OutgoingConnection", "ZmqSocket"]

ZmqSocket: TypeAlias = "zmq.Socket[bytes]"


class FrameSource:
    """A socket that receives frames, together with its monitor and the data needed to poll it cheaply."""

    __slots__ = ("fileno", "is_discarding", "monitor", "poll_items", "raw", "socket")

    socket: ZmqSocket
    monitor: Monitor
    fileno: int
    poll_items: list[tuple[ZmqSocket, int]]  # the argument of `zmq_poll`, built once
    raw: RawConnection | None  # the socket's connection; for the router, the one that the last frame arrived on
    is_discarding: bool  # True while the rest of a multipart message is being dropped

    def set_socket(self, socket: ZmqSocket, watcher: Monitor) -> None:
        self.socket = socket
        self.monitor = watcher
        self.fileno = int(socket.getsockopt(zmq.FD))
        self.poll_items = [(socket, int(zmq.POLLIN))]
        self.raw = None
        self.is_discarding = False

    def close_socket(self) -> None:
        # Stop the monitor first, because an unread event would block libzmq's I/O thread.
        self.socket.monitor(None, 0)
        self.socket.close(0)
        self.monitor.close()


class OutgoingConnection(FrameSource):
    """The state of an outgoing connection from `connect` until `disconnect`, including its current socket, if any."""

    __slots__ = (
        "address_index",
        "attempts",
        "connect_at",
        "endpoint",
        "failed_rounds",
        "failure",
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
        self.lane = lane
        self.has_socket = False
        self.is_up = False
        self.failed_rounds = 0  # rounds of attempts that have failed in a row
        self.attempts = 0  # failed handshakes in this round
        # The next address of the host name, and the next set of keys, to try. Both indexes are used modulo the number
        # of choices. A success leaves them unchanged, so that a reconnect starts with what worked last.
        self.address_index = 0
        self.key_index = 0
        self.failure: tuple[int, int] | None = None  # the monitor's (event, value) if this socket's handshake failed
        # When to make the next attempt, while there is no socket. It is infinite while the host name is being resolved.
        self.connect_at = 0.0
        self.raw = None

    def take_raw(self) -> RawConnection | None:
        raw, self.raw = self.raw, None
        return raw
