"""
The contract between a node and the transport that carries its frames.

A transport moves frames of bytes and never decodes them. It keeps no cluster state, and starts no Python threads except
to resolve host names and to watch for floods. It is used by a single thread, although `wake` may be called from any
thread. The frames of one connection arrive in order, but there is no ordering across connections.

A forked child must not use its parent's transport. A transport that owns file descriptors closes them automatically in
the child (see `coordlib.system.fork.register`), so that peers notice when the parent dies.

A connection is identified in one of two ways, depending on which side opened it, as with ZeroMQ's DEALER and ROUTER:

* One that this side has opened has a positive id, which methods and events call `connection` (`connect`, `send`).
* One that a peer has opened has a route (`reply`), an opaque value that is only valid while that connection lasts.
  Events about such a connection have 0 as their `connection`.

In this module, a *handshake* is the transport's own check of keys. The node performs another one afterwards, inside the
frames (handshake.py).

The implementations are separate packages in `transports/`: `coordlib_zmq` for real networks, and `coordlib_memory` for
clusters within one process. Other packages can provide one through the entry-point group `coordlib.transports`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from importlib import import_module
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple, Protocol, TypeAlias, cast, runtime_checkable

from coordlib.errors import TransportNotFound

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

__all__ = [
    "ConnectionDown",
    "ConnectionUp",
    "FrameReceived",
    "FrameTransport",
    "HandshakeFailed",
    "Lane",
    "RouteEnded",
    "TransportEvent",
    "TransportFactory",
    "TransportSettings",
    "find_transport",
    "installed",
]


class Lane:
    """The traffic classes of connections. Each has its own queue, so that bulk data never delays control messages."""

    CONTROL = "control"
    BULK = "bulk"


class FrameReceived(NamedTuple):
    """
    An event reporting that a frame has arrived.

    If the frame arrived on a connection that we opened, `connection` is positive and `route` is empty. Otherwise
    `connection` is 0 and `route` identifies the sender.
    """

    connection: int
    route: bytes
    frame: bytes


class ConnectionUp(NamedTuple):
    """An event reporting that a connection is ready to carry frames. It is emitted again after each reconnect."""

    connection: int


class ConnectionDown(NamedTuple):
    """
    An event reporting that a connection was lost.

    The transport reconnects automatically. Frames that were sent earlier may or may not have arrived.
    """

    connection: int


class RouteEnded(NamedTuple):
    """
    An event reporting that a peer's connection to us was lost.

    If a transport cannot detect this, the loss shows up in the next `reply` instead.
    """

    connection: int  # always 0
    route: bytes


class HandshakeFailed(NamedTuple):
    """
    An event reporting that a connection could not be established, or was closed because the peer sent too much.

    A positive `connection` identifies the outgoing connection that failed. If `connection` is 0, a peer tried to
    connect to us, and `address` is the peer's address if it is known. `reason` is one of these:

    * "wrong-key": The listener does not have the server key that the connecting side expects.
    * "refused-key": The listener does not accept the client key of the connecting side.
    * "no-handshake": The peer did not complete the handshake in time.
    * "protocol": The peer speaks another protocol.
    * "oversize", "flood": The peer sent more data than a handshake, a frame or the receive queue may hold.
    * "no-address": The host name could not be resolved.
    """

    connection: int
    address: str
    reason: str


TransportEvent: TypeAlias = FrameReceived | ConnectionUp | ConnectionDown | RouteEnded | HandshakeFailed


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportSettings:
    """
    The keys, timeouts and queue limits that a transport is created with.

    The keys are raw 32-byte Curve25519 keys, and are the same for all members. Accepting sockets use the `server_*`
    pair, and connecting sockets use the `client_*` pair. A transport must refuse any client key that is not in `keys`.
    While the secret is being rotated there are several key sets, all of which are accepted, and the first is tried
    first. `server_secret` is empty in a process that only has a client key, since such a process never listens.

    A connection is probed every `heartbeat_interval_ms`, and counts as lost if no answer arrives within
    `heartbeat_timeout_ms`. Routes may be probed less often.

    The built-in transports do not read `options`.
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
    """The key pairs that come from one cluster secret. See `TransportSettings`."""

    server_public: bytes
    server_secret: bytes = field(repr=False)
    client_public: bytes
    client_secret: bytes = field(repr=False)


@runtime_checkable
class FrameTransport(Protocol):
    """
    The interface of a transport, which carries opaque frames of bytes between nodes.

    A transport is created by calling `factory(settings)`, which must not open any sockets. If the factory has the
    attribute `needs_keys = False`, the settings contain no keys. If the transport has a method `trust_route(route)`,
    the node calls it for each peer that proves that it may write, so that the transport can allow it more unread input.
    The module's docstring describes the rest of the contract.
    """

    def bind(self, endpoint: str) -> str:
        """
        Start accepting connections at `endpoint`, and return the bound endpoint.

        If port 0 was requested, the result contains the port that was actually assigned.

        Raises:
            StartError: The address is in use, is malformed, or belongs to another machine.
        """

    def connect(self, endpoint: str, lane: str = Lane.CONTROL) -> int:
        """
        Open a connection to `endpoint`, and return its id, which is positive and is never reused.

        The transport reconnects automatically until `disconnect` is called.
        """

    def disconnect(self, connection: int) -> None:
        """Close a connection permanently. Unknown ids are ignored."""

    def send(self, connection: int, frame: bytes) -> bool:
        """
        Queue a frame without blocking.

        Return False, and drop the frame, if the connection is down or its queue is full.
        """

    def reply(self, route: bytes, frame: bytes) -> bool:
        """
        Queue a frame for the peer on `route` without blocking.

        Return False if the route has ended or its queue is full.
        """

    def drop_route(self, route: bytes) -> None:
        """Close the connection of a misbehaving peer. Do nothing if the transport is unable to close it."""

    def has_room(self) -> bool:
        """
        Return True if the number of connections is still within the limit for clients.

        When this returns False, the node drops the newest client, because the remaining capacity is reserved for
        members.
        """

    def poll(self, timeout_seconds: float) -> list[TransportEvent]:
        """
        Wait up to `timeout_seconds` for events, and return them. A timeout of 0 returns immediately.

        Each call returns at most a few thousand events, and leaves the rest queued. `wake` interrupts the wait. Invalid
        input is dropped and counted; it never raises an exception.
        """

    def wake(self) -> None:
        """
        Make the current or next `poll` return immediately.

        This never blocks, and may be called frequently from any thread.
        """

    def close(self) -> None:
        """Close all connections immediately, possibly losing unsent frames. It is safe to call this more than once."""

    def counters(self) -> dict[str, int]:
        """Return the counters of dropped and refused input, keyed by names that are stable across releases."""


TransportFactory: TypeAlias = Callable[[TransportSettings], FrameTransport]

# The transports that ship with coordlib are found without package metadata, because reading the metadata imports 50
# modules, and because a checkout that was never installed has none.
_BUILT_IN = {"memory": ("coordlib_memory", "MemoryTransport"), "zmq": ("coordlib_zmq", "ZmqTransport")}


def installed() -> tuple[str, ...]:
    """Return the names of all installed transports, sorted, without importing them."""
    return tuple(sorted({*_BUILT_IN, *_entry_points()}))


def find_transport(name: str) -> TransportFactory:
    """
    Import the transport called `name` and return its factory.

    Raises:
        TransportNotFound: No installed package provides the transport, or its package cannot be imported.
    """
    if name in _BUILT_IN:
        module, attribute = _BUILT_IN[name]
    else:
        point = _entry_points().get(name)
        if point is None:
            names = installed()
            raise TransportNotFound(
                f"no transport is called {name!r}; the installed transports are: {', '.join(names)}",
                name=name,
                installed=names,
            )
        module = point.module
        attribute = point.attr
    try:
        return cast(TransportFactory, attrgetter(attribute)(import_module(module)))
    except (ImportError, AttributeError) as exc:
        raise TransportNotFound(
            f"transport {name!r} ({module}:{attribute}) cannot be imported: {exc}", name=name, installed=installed()
        ) from exc


def _entry_points() -> dict[str, EntryPoint]:
    from importlib.metadata import entry_points

    return {point.name: point for point in entry_points(group="coordlib.transports")}
