"""The contract between a node and the transport that carries its frames.

A transport moves frames of bytes and never decodes them. It keeps no cluster state, and starts no Python
thread except to look up host names. One thread uses it; `wake` may be called from any thread. Frames of one
connection arrive in order; there is no order across connections.

A forked child does not use it. A transport with descriptors closes them there by itself (`coordlib.fork.register`), so
that peers notice when the parent dies.

As with ZeroMQ's DEALER and ROUTER, there are two kinds of ends:

* A *connection* was opened by this side (`connect`, `send`).
* A *route* is the other end of a connection that a peer has opened (`reply`). It is an opaque value, belongs
  to one connection of one peer, and ends with it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol, TypeAlias, runtime_checkable

__all__ = [
    "ConnectionDown",
    "ConnectionUp",
    "FrameReceived",
    "FrameTransport",
    "HandshakeFailed",
    "Lane",
    "RouteEnded",
    "TransportEvent",
    "TransportSettings",
]


class Lane:
    """The lanes of a connection. Each has its own queue, so that bulk data never delays control messages."""

    CONTROL = "control"
    BULK = "bulk"


class FrameReceived(NamedTuple):
    """A frame from one of our connections (`connection` > 0, no route), or from a route (`connection` = 0)."""

    connection: int
    route: bytes
    frame: bytes


class ConnectionUp(NamedTuple):
    """The connection has completed its transport handshake and can carry frames. May follow a ConnectionDown."""

    connection: int


class ConnectionDown(NamedTuple):
    """The connection was lost; the transport connects again. Frames that were sent before may have arrived or not."""

    connection: int


class RouteEnded(NamedTuple):
    """The connection of a route was lost. If a transport cannot tell, the next `reply` shows it."""

    connection: int  # always 0
    route: bytes


class HandshakeFailed(NamedTuple):
    """
    A handshake failed, or its host name has no address. So no frame could be exchanged.

    `connection` > 0: one of our connections failed for this `reason`.
    `connection` = 0: a peer tried to connect to us; `address` is its address, if known.
    """

    connection: int
    address: str
    # "wrong-key" | "refused-key" | "no-handshake" | "protocol" | "oversize" | "flood" | "no-address"
    reason: str


TransportEvent: TypeAlias = FrameReceived | ConnectionUp | ConnectionDown | RouteEnded | HandshakeFailed


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportSettings:
    """
    The settings of a transport.

    Keys are raw 32-byte Curve25519 keys, the same for all members. `server_*` is the pair of accepting
    sockets, `client_*` that of connecting sockets. A transport must refuse every client key that is not in
    `keys`. During a change of secret there are several sets: all are accepted, and the first is tried first. `server_secret`
    is empty in a process with a client key, which never listens.

    A connection is probed every `heartbeat_interval_ms`, and is lost if no answer comes within `heartbeat_timeout_ms`.
    Routes may be probed more rarely.
    """

    keys: Sequence[TransportKeys] = ()
    frame_size_bytes_max: int = 8 * 1024 * 1024
    handshake_timeout_ms: int = 3000
    heartbeat_interval_ms: int = 1000
    heartbeat_timeout_ms: int = 3000
    reconnect_interval_ms: int = 100
    reconnect_interval_ms_max: int = 2000
    control_queue_frames_max: int = 1000
    bulk_queue_frames_max: int = 64
    options: dict[str, object] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class TransportKeys:
    server_public: bytes
    server_secret: bytes = field(repr=False)
    client_public: bytes
    client_secret: bytes = field(repr=False)


@runtime_checkable
class FrameTransport(Protocol):
    """
    See the module's docstring. Made by `factory(settings)`, which opens nothing.

    A factory with the attribute `needs_keys = False` gets settings without keys.
    """

    def bind(self, endpoint: str) -> str:
        """
        Accept connections at `endpoint`. Return the endpoint with its real port, in case port 0 was given.

        Raises:
            StartError: The address is taken, malformed, or belongs to another machine. The message says which.
        """

    def connect(self, endpoint: str, lane: str = Lane.CONTROL) -> int:
        """Open a connection and keep it up until `disconnect`. Return its id, which is > 0 and never reused."""

    def disconnect(self, connection: int) -> None:
        """Close a connection permanently. Unknown ids are ignored."""

    def send(self, connection: int, frame: bytes) -> bool:
        """Queue a frame. Return False, without queuing it, if not connected or the queue is full. Never blocks."""

    def reply(self, route: bytes, frame: bytes) -> bool:
        """Queue a frame to the other end of a route. Return False if the route has ended or its queue is full. Never blocks."""

    def drop_route(self, route: bytes) -> None:
        """Close the connection of a misbehaving peer, if the transport can; otherwise do nothing."""

    def has_room(self) -> bool:
        """Whether clients may have so many connections. If not, the newest client is dropped: members need the rest."""

    def poll(self, timeout_seconds: float) -> list[TransportEvent]:
        """
        Wait for events, at most `timeout_seconds`, and return them. 0 does not wait.

        One call returns at most a few thousand events; the rest stays queued. `wake` ends the wait. Bad input
        is dropped and reported as an event, never raised.
        """

    def wake(self) -> None:
        """Make the current or the next `poll` return at once. Any thread may call it, often; it never blocks."""

    def close(self) -> None:
        """Close everything at once. Unsent frames may be lost. Idempotent."""

    def counters(self) -> dict[str, int]:
        """Counts of dropped and refused input, by stable names."""
