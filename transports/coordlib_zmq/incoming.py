"""
The listeners of the transport's ROUTER socket, and the connections that peers open to them.

libzmq accepts connections on its own thread, and cannot close a single one of them. The transport therefore follows
libzmq's reports, and keeps a `RawConnection` for the operating system's socket underneath each connection.

The reports identify a connection by its descriptor, whereas frames carry its route. The transport links the two when a
frame arrives. Until then, the peer is a stranger, whose connection may be closed to make room.

A flood of connections can generate reports faster than Python handles them. We cannot skip any, because the system
reuses descriptors. The queue of reports is therefore bounded, which makes libzmq wait before it accepts more
connections. Reading as many reports as the queue can hold takes bounded time, and covers all that were already waiting.
"""

from __future__ import annotations

import socket as os_socket
from time import monotonic
from typing import Final

import zmq

from coordlib import system
from coordlib.wire.transport import HandshakeFailed, RouteEnded, TransportEvent, TransportKeys
from coordlib_zmq import listen, monitor
from coordlib_zmq.connection_limits import HandshakeGuard, Room
from coordlib_zmq.counters import count_failed_handshake
from coordlib_zmq.listen import Endpoint
from coordlib_zmq.raw import RawConnection, identify
from coordlib_zmq.sources import FrameSource, ZmqSocket

__all__ = ["INCOMING_ID", "IncomingConnections", "RouterListeners"]

INCOMING_ID: Final = 0
"""The connection id in all events of incoming connections, which are told apart by their routes."""

# New peers wait while a closed connection is draining. After this many polls, the rest of its frames are therefore
# discarded, which is much faster than handling them.
_DRAINING_POLLS_MAX: Final = 10


class RouterListeners:
    """The addresses at which the router listens."""

    def __init__(self, keys: tuple[TransportKeys, ...]) -> None:
        self._keys = keys
        self._endpoints: list[Endpoint] = []
        self.inodes: set[int] = set()  # so that a forked child can close the listeners

    @property
    def has_several_keys(self) -> bool:
        return len(self._keys) > 1

    def bind(self, socket: ZmqSocket, where: Endpoint) -> Endpoint:
        """Bind the socket to a single address, and return that address with the actual port."""
        if where.scheme == "ipc":
            listen.clear_stale_path(where.path)
            socket.setsockopt(zmq.CURVE_SECRETKEY, self._keys[0].server_secret)
            socket.bind(str(where))
        else:
            self._bind_tcp(socket, where)
        bound = listen.parse_endpoint(str(socket.getsockopt_string(zmq.LAST_ENDPOINT)))
        self._endpoints.append(bound)
        return bound

    def _bind_tcp(self, socket: ZmqSocket, where: Endpoint) -> None:
        """Give the socket one listener for each server key that the system lets it have on one port. See `listen`."""
        served_keys = self._keys if system.CAN_SHARE_PORTS else self._keys[:1]
        listeners = listen.open_listeners(where, len(served_keys))
        try:
            for keys in served_keys:
                socket.setsockopt(zmq.CURVE_SECRETKEY, keys.server_secret)
                socket.setsockopt(zmq.USE_FD, listeners[0].fileno())  # the next bind adopts this listener
                socket.bind(str(where))
                listeners.pop(0).detach()  # libzmq owns it now
        finally:
            socket.setsockopt(zmq.USE_FD, -1)  # so that libzmq opens the listener of an `ipc` path itself
            for listener in listeners:
                listener.close()

    def note_descriptor(self, fd: int) -> None:
        """Record the inode of a listener that libzmq has reported."""
        listener = identify(fd, belongs=lambda _: True, now=0.0)  # only the inode is needed, so any time will do
        if listener is not None:
            self.inodes.add(listener.inode)

    def remove_socket_files(self) -> None:
        for where in self._endpoints:
            if where.scheme == "ipc":
                listen.remove_path(where.path)

    def has_accepted(self, twin: os_socket.socket) -> bool:
        """
        Return True if `twin`, a duplicate of a descriptor that libzmq has reported, is a connection to our listeners.

        Raises:
            OSError: It has no peer, for example because it is a listener itself. `identify` then returns None.
        """
        return self.has_address_of(twin) and twin.getpeername() is not None

    def has_address_of(self, twin: os_socket.socket) -> bool:
        """Return True if the socket's own port or path is one at which this transport listens."""
        name = twin.getsockname()
        if twin.family in (os_socket.AF_INET, os_socket.AF_INET6):
            port = name[1]
            return any(where.port == port for where in self._endpoints if where.scheme == "tcp")
        return any(where.path == name for where in self._endpoints if where.scheme == "ipc")


class IncomingConnections:
    """
    The connections that the router has accepted. It closes one when there are too many.

    Args:
        handshake_guard: Is given each new connection, to limit what the peer may send during its handshake.
        raw_connections: The transport's table of all connections by inode, in which the incoming ones are kept up to
            date.
        counters: The transport's counters.
    """

    def __init__(
        self,
        listeners: RouterListeners,
        handshake_guard: HandshakeGuard,
        raw_connections: dict[int, RawConnection],
        counters: dict[str, int],
    ) -> None:
        self._listeners = listeners
        self._handshake_guard = handshake_guard
        self._raw_connections = raw_connections
        self._counters = counters
        self._by_descriptor: dict[int, RawConnection] = {}
        self.by_route: dict[bytes, RawConnection] = {}  # only those that have sent a frame
        # The closed connections whose frames libzmq may still hold, with their `delivered_bytes` at the latest polls.
        self.draining: dict[RawConnection, list[int]] = {}
        # This tracks the strangers, and chooses which to close. `set_descriptor_limit` replaces it with a usable one.
        self._room = Room(descriptors=0)
        self._handshake_count = 0  # the number of handshakes that the router has completed
        # The report of a failed handshake does not name its connection, but the report of that connection's end
        # follows it. This holds the reason in between.
        self._failure_reason: str | None = None

    def set_descriptor_limit(self, descriptors: int) -> None:
        """Limit the connections according to the number of files that this process can open."""
        self._room = Room(descriptors)

    def has_room(self) -> bool:
        """Return True if a new client may stay connected. Some descriptors are kept for members."""
        return self._room.has_room(len(self._by_descriptor))

    def attach_route(self, route: bytes, fd: int) -> RawConnection:
        """Record that the connection with descriptor `fd` has `route`, and return it. It may have closed already."""
        raw = self._by_descriptor.get(fd)
        if raw is None:
            raw = RawConnection(fd, inode=0, address="", is_tcp=False, now=monotonic())
            self.draining[raw] = []
        else:
            self._room.leave(fd)  # it is no longer a stranger
            # The last frames of a closed connection may be read after its descriptor has been reused. This
            # connection was then wrongly given the closed connection's route, so remove any route that it has.
            self.by_route.pop(raw.route, None)
        raw.route = route
        self.by_route[route] = raw
        return raw

    def list_all(self) -> list[RawConnection]:
        """Return the open and the draining connections. Any thread may call this."""
        return list({*self._by_descriptor.copy().values(), *self.draining.copy()})

    def forget_drained(self) -> None:
        """Forget the closed connections that have delivered no frame in a whole poll. Call this before each poll."""
        for raw, history in list(self.draining.items()):
            if raw.delivered_bytes in history:
                del self.draining[raw]
                self.by_route.pop(raw.route, None)
                continue
            history.append(raw.delivered_bytes)
            if len(history) > _DRAINING_POLLS_MAX:
                del history[0]
                raw.has_flooded = True

    def clear(self) -> None:
        self._by_descriptor.clear()
        self.by_route.clear()
        self.draining.clear()

    def read_reports(self, router: FrameSource, events: list[TransportEvent], count_max: int) -> bool:
        """
        Process up to `count_max` of the router's reports, and return True if more may be waiting.

        A report about a socket has its descriptor as the value.
        """
        router.monitor.limit_queue()  # not before the first poll, because a full queue would block `bind`
        for count, (event, value) in enumerate(router.monitor.events(), start=1):
            if event == monitor.HANDSHAKE_SUCCEEDED:
                self._handshake_count += 1
            elif event == monitor.ACCEPTED:
                self._on_accepted(value)
            elif event & monitor.HANDSHAKE_FAILED:
                self._failure_reason = monitor.failure_reason(event, value, is_ours=False)
            elif event == monitor.DISCONNECTED:
                self._on_disconnected(value, events)
            elif event == monitor.LISTENING:
                self._listeners.note_descriptor(value)
            elif event == monitor.ACCEPT_FAILED:
                self._counters["accept_failed"] += 1
            if count == count_max:
                return True
        return False

    def _on_accepted(self, fd: int) -> None:
        """Start tracking an incoming connection, and close one if there are now too many."""
        now = monotonic()
        raw = identify(fd, self._listeners.has_accepted, now)
        if raw is None:
            # The connection has already ended. Keep a placeholder until libzmq reports that.
            raw = RawConnection(fd, inode=0, address="", is_tcp=False, now=now)
        else:
            self._raw_connections[raw.inode] = raw
            self._handshake_guard.watch(raw, now)
        raw.handshakes_before = self._handshake_count
        self._by_descriptor[fd] = raw
        stranger_to_close = self._room.enter(raw, len(self._by_descriptor))
        if stranger_to_close is None:
            return
        was_open = stranger_to_close.cut()  # shuts its socket down, after which libzmq reports the disconnect
        if was_open:
            self._counters["refused_full"] += 1

    def _on_disconnected(self, fd: int, events: list[TransportEvent]) -> None:
        """Forget an incoming connection that has ended, and count and report the reason."""
        reason, self._failure_reason = self._failure_reason, None  # None unless its handshake is known to have failed
        raw = self._by_descriptor.pop(fd, None)
        self._room.leave(fd)
        address = ""
        if raw is not None:
            address = raw.address
            self._raw_connections.pop(raw.inode, None)
            raw.note_closed()
            if raw.route:
                self.draining[raw] = []
                events.append(RouteEnded(INCOMING_ID, raw.route))
            if raw.has_flooded:
                self._counters["flood_cut"] += 1
                events.append(HandshakeFailed(INCOMING_ID, address, "flood"))
            if reason is None and raw.handshakes_before == self._handshake_count:
                # No handshake succeeded during its lifetime, so its own failed. libzmq reports no failure if
                # the peer's first bytes were not ZeroMQ's protocol at all.
                reason = "protocol"
        if reason is None:
            self._counters["disconnected"] += 1
        else:
            self._report_failed_handshake(address, reason, events)

    def _report_failed_handshake(self, address: str, reason: str, events: list[TransportEvent]) -> None:
        if reason == "hung-up":  # nothing was refused: this was a TCP health check, or a process that has exited
            self._counters["hung_up"] += 1
            return
        if reason == "refused-key":
            return  # the transport counted and reported this when it refused the key
        count_failed_handshake(self._counters, reason)
        if reason == "wrong-key" and self._listeners.has_several_keys:
            return  # a correct peer may have reached the listener of another key, and will try again
        events.append(HandshakeFailed(INCOMING_ID, address, reason))
