"""
Access to the connection events that libzmq reports for a socket, in the order in which they occur.

A ZeroMQ socket hides its connections: sending and receiving do not reveal that a peer has connected, failed its
handshake or gone. libzmq reports these events only through a *monitor*, a second socket that receives one message for
each event. `ZmqTransport` attaches a `Monitor` to each of its sockets.
"""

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
    "REPORTS_MAX",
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
HANDSHAKE_FAILED: Final = _FAILED_AUTH | _FAILED_PROTOCOL | _FAILED_NO_DETAIL  # a mask, to be tested with `&`

# The events to report for the accepting socket, and for the socket of an outgoing connection. Each event costs a
# message, so these include only the events that the transport uses.
ROUTER_EVENTS: Final = LISTENING | ACCEPTED | ACCEPT_FAILED | DISCONNECTED | HANDSHAKE_SUCCEEDED | HANDSHAKE_FAILED
CONNECTION_EVENTS: Final = CONNECTED | CONNECT_RETRIED | DISCONNECTED | HANDSHAKE_SUCCEEDED | HANDSHAKE_FAILED

REPORTS_MAX: Final = 1024  # the capacity of a limited queue; a connection causes up to three events
_SENDER_HWM: Final = 1000  # libzmq's end of the queue has the default high-water mark, which is added to ours

_PROTOCOL_ERROR_CRYPTOGRAPHIC: Final = int(zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC)
_NOBLOCK: Final = int(zmq.NOBLOCK)
_HEADER: Final = struct.Struct("=HI")  # event, value; the second frame is the endpoint


class Monitor:
    """
    A non-blocking reader of the connection events that libzmq reports for one socket.

    Args:
        mask: The events of `watched` to report.
        number: Makes the monitor's address unique. It must never be reused in the same context, because libzmq
            releases an address only some time after its socket has closed.

    Attributes:
        fileno: A descriptor that becomes readable when there are new events.
    """

    __slots__ = ("_is_limited", "_pair", "fileno")

    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], watched: zmq.Socket[bytes], mask: int, number: int
    ) -> None:
        address = f"inproc://monitor-{number}"
        watched.monitor(address, mask)
        pair = context.socket(zmq.PAIR)
        pair.setsockopt(zmq.LINGER, 0)
        pair.connect(address)
        # The queue has no limit until `limit_queue`. If this were set before connecting, it could never be changed.
        pair.setsockopt(zmq.RCVHWM, 0)
        self._is_limited = False
        # libzmq signals the descriptor only after a reader has once found the socket empty. Reading EVENTS does that.
        pair.getsockopt(zmq.EVENTS)
        self._pair = pair
        self.fileno: int = pair.getsockopt(zmq.FD)  # type: ignore[assignment]

    def limit_queue(self) -> None:
        """
        Let at most `REPORTS_MAX` events wait from now on.

        libzmq never drops an event. If the queue is full, its I/O thread blocks until up to half of the events have
        been read, or the context is terminated. In the meantime it serves no connection and accepts none. It also holds
        a lock that the watched socket's `bind` and `monitor` need, so the reading thread must not call those.
        """
        if not self._is_limited:
            self._is_limited = True
            self._pair.setsockopt(zmq.RCVHWM, REPORTS_MAX - _SENDER_HWM)

    def events(self) -> Iterator[tuple[int, int]]:
        """
        Yield all pending (event, value) pairs.

        The value depends on the event: it is a descriptor for a connection that begins or ends, and an error code for a
        failed handshake. Once all pairs have been read, `fileno` becomes readable on the next event.
        """
        recv = self._pair.recv
        while True:
            try:
                header = recv(_NOBLOCK)
                recv(_NOBLOCK)  # the endpoint, which is not needed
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

    Args:
        is_ours: True if this node opened the connection, and False if the peer did.
    """
    if event == _FAILED_AUTH:
        return "refused-key"
    if event == _FAILED_PROTOCOL:
        return "wrong-key" if value == _PROTOCOL_ERROR_CRYPTOGRAPHIC else "protocol"
    # libzmq gives no detail, so only the way in which the connection ended is known. A listener with another server key
    # cannot decrypt our first CURVE command, and closes the connection at once. A silent peer runs into the timeout.
    if value in (errno.EPIPE, errno.ECONNRESET):
        return "wrong-key" if is_ours else "hung-up"
    return "no-handshake"
