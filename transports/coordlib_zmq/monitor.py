"""Access to the connection events that libzmq reports for a socket, in the order in which they occur."""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterator
from typing import Final

import zmq

__all__ = [
    "ACCEPTED",
    "ACCEPT_FAILED",
    "CONNECTED",
    "CONNECTION_EVENTS",
    "CONNECT_RETRIED",
    "DISCONNECTED",
    "HANDSHAKE_FAILED",
    "HANDSHAKE_SUCCEEDED",
    "LISTENING",
    "ROUTER_EVENTS",
    "Monitor",
    "failure_reason",
]

ACCEPTED: Final = int(zmq.EVENT_ACCEPTED)
ACCEPT_FAILED: Final = int(zmq.EVENT_ACCEPT_FAILED)
CONNECTED: Final = int(zmq.EVENT_CONNECTED)
CONNECT_RETRIED: Final = int(zmq.EVENT_CONNECT_RETRIED)
DISCONNECTED: Final = int(zmq.EVENT_DISCONNECTED)
LISTENING: Final = int(zmq.EVENT_LISTENING)
HANDSHAKE_SUCCEEDED: Final = int(zmq.EVENT_HANDSHAKE_SUCCEEDED)
_FAILED_AUTH: Final = int(zmq.EVENT_HANDSHAKE_FAILED_AUTH)
_FAILED_PROTOCOL: Final = int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL)
_FAILED_NO_DETAIL: Final = int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL)
HANDSHAKE_FAILED: Final = _FAILED_AUTH | _FAILED_PROTOCOL | _FAILED_NO_DETAIL

# Each event costs a message, so subscribe only to those that are used.
ROUTER_EVENTS: Final = LISTENING | ACCEPTED | ACCEPT_FAILED | DISCONNECTED | HANDSHAKE_SUCCEEDED | HANDSHAKE_FAILED
CONNECTION_EVENTS: Final = CONNECTED | CONNECT_RETRIED | DISCONNECTED | HANDSHAKE_SUCCEEDED | HANDSHAKE_FAILED

_PROTOCOL_ERROR_CRYPTOGRAPHIC: Final = int(zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC)
_NOBLOCK: Final = int(zmq.NOBLOCK)
_HEADER: Final = struct.Struct("=HI")  # event, value; the second frame is the endpoint


class Monitor:
    """A non-blocking reader of the connection events that libzmq reports for one socket."""

    __slots__ = ("_pair", "fileno")

    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], watched: zmq.Socket[bytes], mask: int, number: int
    ) -> None:
        # The number must be new in this context, because libzmq releases an address only some time after close().
        address = f"inproc://monitor-{number}"
        watched.monitor(address, mask)
        pair = context.socket(zmq.PAIR)
        pair.setsockopt(zmq.LINGER, 0)
        # Use no limit, because libzmq's I/O thread would block inside the monitored socket on reaching it, and closing
        # that socket would then wait forever.
        pair.setsockopt(zmq.RCVHWM, 0)
        pair.connect(address)
        # libzmq signals the descriptor only after a reader has once found the socket empty.
        pair.getsockopt(zmq.EVENTS)
        self._pair = pair
        self.fileno: int = pair.getsockopt(zmq.FD)  # type: ignore[assignment]

    def events(self) -> Iterator[tuple[int, int]]:
        """
        Yield all pending (event, value) pairs.

        Once they are exhausted, `fileno` becomes readable on the next event.
        """
        recv = self._pair.recv
        while True:
            try:
                header = recv(_NOBLOCK)
                recv(_NOBLOCK)
            except zmq.Again:
                return
            event, value = _HEADER.unpack(header)
            yield event, value

    def close(self) -> None:
        self._pair.close(0)


def failure_reason(event: int, value: int, *, is_ours: bool) -> str:
    """
    Translate libzmq's event for a failed handshake to a `HandshakeFailed` reason, as precisely as possible.

    Return "hung-up" if the peer closed a connection that it had opened, before anything was found to be wrong with it.
    """
    if event == _FAILED_AUTH:
        return "refused-key"
    if event == _FAILED_PROTOCOL:
        return "wrong-key" if value == _PROTOCOL_ERROR_CRYPTOGRAPHIC else "protocol"
    # No detail: the connection ended. A peer with another server key cannot decrypt our first CURVE command
    # and closes the connection at once. A silent peer runs into the timeout.
    if value in (errno.EPIPE, errno.ECONNRESET):
        return "wrong-key" if is_ours else "hung-up"
    return "no-handshake"
