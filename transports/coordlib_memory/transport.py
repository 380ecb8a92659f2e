"""
The memory transport, which puts frames directly into the inbox of another transport in the same process.

`coordlib.local()` and tests use it to run nodes without sockets. It has three parts:

* A *port* is the part of a transport that other transports can reach. It holds the *inbox* of events for `poll`.
* A *link* is a connection from the port of the *dialler*, which called `connect`, to that of the *acceptor*, which
  called `bind`. The dialler knows the link by a positive `connection` id. The acceptor knows it by its route, and its
  events have 0 as their `connection`.
* The *hub* stands in for the network, and is the only global state. Its lock guards all ports and links. `wake` does
  not take that lock, and `poll` does not hold it while it waits.

Frames are passed by reference rather than copied. Frames that were sent before a connection ended are still delivered,
and always before the event that reports the end.
"""

from __future__ import annotations

import threading
from collections import deque
from time import monotonic
from typing import Final

from coordlib.errors import ClusterClosed, ConfigError, ForkedError, LocalProtocolError, StartError
from coordlib.system import fork
from coordlib.wire.transport import (
    ConnectionDown,
    ConnectionUp,
    FrameReceived,
    HandshakeFailed,
    Lane,
    RouteEnded,
    TransportEvent,
    TransportSettings,
)

__all__ = ["BYTES_MAX", "FRAMES_MAX", "MemoryTransport"]

FRAMES_MAX: Final = 1000  # the maximum number of frames that one poll returns
BYTES_MAX: Final = 8 * 1024 * 1024  # the approximate maximum number of bytes that one poll returns

_SCHEME: Final = "memory://"
_WAIT_SECONDS_MAX: Final = 3600.0  # `Lock.acquire` does not accept an infinite timeout

# The names mean the same as in `coordlib_zmq.counters`. Those for malformed and oversized frames always stay at 0.
_COUNTERS: Final = (
    "connection_lost",
    "disconnected",
    "dropped_full",
    "handshake_failed",
    "malformed_empty",
    "malformed_multipart",
    "oversize",
    "reply_dropped_full",
    "reply_dropped_gone",
    "route_dropped",
    "wrong_key",
)


class _Queue:
    """The number of unread frames in one direction of a link, and its limit. The frames themselves are in the inbox."""

    __slots__ = ("count", "count_max")

    def __init__(self, count_max: int) -> None:
        self.count = 0
        self.count_max = count_max


class _Port:
    """The state that a transport exposes to the hub and to other transports: its inbox, routes and counters."""

    def __init__(self, settings: TransportSettings) -> None:
        self.settings = settings
        self.counters = dict.fromkeys(_COUNTERS, 0)
        # Each frame is paired with the queue that counts it until it is polled. Other events are paired with None.
        self.inbox: deque[tuple[_Queue | None, TransportEvent]] = deque()
        self.routes: dict[bytes, _Link] = {}
        # This lock is a signal, and guards nothing: `poll` waits by acquiring it, and `ring` releases it.
        self.bell = threading.Lock()

    def ring(self) -> None:
        """Wake the thread that waits in `poll`, or make its next wait return at once."""
        try:
            self.bell.release()
        except RuntimeError:
            pass  # the lock is already released, so the wait will return anyway

    def deliver(self, event: TransportEvent, queue: _Queue | None = None) -> bool:
        """Add an event to the inbox and wake the poller. Return False, without adding the event, if `queue` is full."""
        if queue is not None:
            if queue.count >= queue.count_max:
                return False
            queue.count += 1
        self.inbox.append((queue, event))
        self.ring()
        return True

    def shares_key_with(self, other: _Port) -> bool:
        """Return True if the two transports have a set of keys in common, or if neither has any keys."""
        ours = self.settings.keys
        theirs = other.settings.keys
        return any(keys in theirs for keys in ours) or not (ours or theirs)

    def report_wrong_key(self, connection: int, endpoint: str) -> None:
        self.counters["handshake_failed"] += 1
        self.counters["wrong_key"] += 1
        self.deliver(HandshakeFailed(connection, endpoint, "wrong-key"))


class _Link:
    """
    An in-memory connection, which exists from `connect` until `disconnect`.

    `acceptor` is None while it is not connected.
    """

    def __init__(self, dialler: _Port, connection: int, endpoint: str, queue_max: int) -> None:
        self.dialler = dialler
        self.connection = connection
        self.endpoint = endpoint
        self.queue_max = queue_max
        self.acceptor: _Port | None = None
        self.is_up = False  # the dialler has received ConnectionUp
        self.route = b""
        # `_Hub.dial` replaces the route and both queues each time the link connects.
        self.sent = _Queue(queue_max)  # from the dialler to the acceptor
        self.replies = _Queue(queue_max)  # from the acceptor to the dialler


class _Hub:
    """
    The simulated network, which tracks all listeners and establishes connections to them.

    Callers must hold `lock`.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.listeners: dict[str, _Port] = {}
        self._waiting: dict[str, list[_Link]] = {}  # the links that have no suitable listener yet, by endpoint
        self._name_last = 0  # the last number that was tried as an endpoint's name
        self._route_last = 0  # the last number that was given out as a route

    def free_name(self) -> str:
        """Return an endpoint at which no transport is listening."""
        while True:
            self._name_last += 1
            endpoint = f"{_SCHEME}{self._name_last}"
            if endpoint not in self.listeners:
                return endpoint

    def listen(self, endpoint: str, port: _Port) -> None:
        self.listeners[endpoint] = port
        for link in self._waiting.pop(endpoint, []):
            self.dial(link)

    def dial(self, link: _Link) -> None:
        """Connect a link to the listener at its endpoint, or queue the link until a suitable listener appears."""
        acceptor = self.listeners.get(link.endpoint)
        if acceptor is None or not link.dialler.shares_key_with(acceptor):
            # The keys of a transport never change, so a link with a wrong key also waits for the next listener.
            self._waiting.setdefault(link.endpoint, []).append(link)
            if acceptor is not None:
                link.dialler.report_wrong_key(link.connection, link.endpoint)
                acceptor.report_wrong_key(0, link.endpoint)
            return
        self._route_last += 1
        link.acceptor = acceptor
        link.route = self._route_last.to_bytes(8, "big")
        link.sent = _Queue(link.queue_max)
        link.replies = _Queue(acceptor.settings.control_queue_frames_max)
        acceptor.routes[link.route] = link
        link.dialler.deliver(ConnectionUp(link.connection))

    def unlink(self, link: _Link) -> None:
        """Detach a link from its listener, which is notified, or stop it from waiting for one."""
        acceptor, link.acceptor = link.acceptor, None
        link.is_up = False
        if acceptor is not None:
            del acceptor.routes[link.route]
            acceptor.counters["disconnected"] += 1
            acceptor.deliver(RouteEnded(0, link.route))
        waiting = self._waiting.get(link.endpoint, [])
        if link in waiting:
            waiting.remove(link)

    def drop(self, link: _Link) -> None:
        """Close a connection from the listening side. The connecting side is notified, and reconnects."""
        self.unlink(link)
        link.dialler.counters["connection_lost"] += 1
        link.dialler.deliver(ConnectionDown(link.connection))
        self.dial(link)


_hub: Final = fork.PerProcess(_Hub)


class MemoryTransport:
    """
    A `coordlib.wire.transport.FrameTransport` that connects nodes within a single process.

    Nothing is encrypted, and `settings.keys` are only compared. Two transports can connect if they have a set of keys
    in common, or if neither has any keys. Otherwise the handshake fails with the reason "wrong-key".
    """

    needs_keys = False  # nothing leaves the process

    def __init__(self, settings: TransportSettings) -> None:
        self._settings = settings
        self._process = fork.process()
        self._hub = _hub.get()
        self._port = _Port(settings)
        self._links: dict[int, _Link] = {}
        self._listening: list[str] = []
        self._connection_last = 0
        self._is_woken = False
        self._is_closed = False

    # -- opening -----------------------------------------------------------------------------------

    def bind(self, endpoint: str) -> str:
        """
        Accept connections at `memory://name`, and return the endpoint.

        `memory://*` and `memory://` pick an unused name.
        """
        if not endpoint.startswith(_SCHEME):
            raise StartError(f"cannot listen at {endpoint}: write memory://some-name", endpoint=endpoint)
        self._check_open()
        with self._hub.lock:
            if endpoint in (_SCHEME, f"{_SCHEME}*"):
                endpoint = self._hub.free_name()
            if endpoint in self._hub.listeners:
                raise StartError(
                    f"cannot listen at {endpoint}: the address is taken; choose another name", endpoint=endpoint
                )
            self._hub.listen(endpoint, self._port)
            self._listening.append(endpoint)
        return endpoint

    def connect(self, endpoint: str, lane: str = Lane.CONTROL) -> int:
        if lane not in (Lane.CONTROL, Lane.BULK):
            raise ConfigError(f"unknown lane {lane!r}; there are {Lane.CONTROL!r} and {Lane.BULK!r}")
        if not endpoint.startswith(_SCHEME) or endpoint == _SCHEME:
            raise ConfigError(f"{endpoint!r} is not an endpoint; write memory://some-name", endpoint=endpoint)
        self._check_open()
        settings = self._settings
        queue_max = settings.bulk_queue_frames_max if lane == Lane.BULK else settings.control_queue_frames_max
        with self._hub.lock:
            self._connection_last += 1
            link = _Link(self._port, self._connection_last, endpoint, queue_max)
            self._links[link.connection] = link
            self._hub.dial(link)
            return link.connection

    def disconnect(self, connection: int) -> None:
        with self._hub.lock:
            link = self._links.pop(connection, None)
            if link is not None:
                self._hub.unlink(link)
                # Discard the connection's unread events, so that `poll` never reports on a closed connection.
                self._port.inbox = deque(
                    (queue, event) for queue, event in self._port.inbox if event.connection != connection
                )

    # -- sending -----------------------------------------------------------------------------------

    def send(self, connection: int, frame: bytes) -> bool:
        """
        Queue a frame on an outgoing connection. Return False if the connection is down or its queue is full.

        Raises:
            LocalProtocolError: The frame is empty or larger than `frame_size_bytes_max`.
        """
        with self._hub.lock:
            link = self._links.get(connection)
            if link is None or link.acceptor is None or not link.is_up:
                return False
            self._check_frame(frame)
            if link.acceptor.deliver(FrameReceived(0, link.route, frame), link.sent):
                return True
            self._port.counters["dropped_full"] += 1
            return False

    def reply(self, route: bytes, frame: bytes) -> bool:
        """
        Queue a frame for the peer on `route`. Return False if the route has ended or its queue is full.

        Raises:
            LocalProtocolError: The frame is empty or larger than `frame_size_bytes_max`.
        """
        with self._hub.lock:
            link = self._port.routes.get(route)
            if link is None:
                self._port.counters["reply_dropped_gone"] += 1
                return False
            self._check_frame(frame)
            if link.dialler.deliver(FrameReceived(link.connection, b"", frame), link.replies):
                return True
            self._port.counters["reply_dropped_full"] += 1
            return False

    def has_room(self) -> bool:
        return True

    def drop_route(self, route: bytes) -> None:
        with self._hub.lock:
            link = self._port.routes.get(route)
            if link is not None:
                self._port.counters["route_dropped"] += 1
                self._hub.drop(link)

    # -- waiting -----------------------------------------------------------------------------------

    def poll(self, timeout_seconds: float) -> list[TransportEvent]:
        if self._is_closed or self._process is not fork.process():
            self._check_open()
        deadline = monotonic() + min(timeout_seconds, _WAIT_SECONDS_MAX)
        events: list[TransportEvent] = []
        bytes_left = BYTES_MAX
        while not self._port.inbox and not self._is_woken:
            remaining = deadline - monotonic()
            if remaining <= 0:
                break
            self._port.bell.acquire(timeout=remaining)
        with self._hub.lock:
            self._is_woken = False
            while self._port.inbox and len(events) < FRAMES_MAX and bytes_left > 0:
                queue, event = self._port.inbox.popleft()
                if queue is not None:
                    queue.count -= 1
                if isinstance(event, FrameReceived):
                    bytes_left -= len(event.frame)
                elif isinstance(event, ConnectionUp):
                    self._links[event.connection].is_up = True
                events.append(event)
        return events

    def wake(self) -> None:
        # Do not take the hub's lock. A signal handler may interrupt this method and then wait for the polling thread,
        # which needs that lock, so the two would deadlock.
        self._is_woken = True
        self._port.ring()

    # -- ending ------------------------------------------------------------------------------------

    def close(self) -> None:
        if self._is_closed or self._process is not fork.process():
            return
        with self._hub.lock:
            self._is_closed = True
            for endpoint in self._listening:
                del self._hub.listeners[endpoint]
            for link in list(self._port.routes.values()):
                self._hub.drop(link)
            for link in self._links.values():
                self._hub.unlink(link)
            self._links.clear()
            self._port.inbox.clear()
            self._port.ring()

    def counters(self) -> dict[str, int]:
        return dict(self._port.counters)

    def _check_open(self) -> None:
        if self._process is not fork.process():
            raise ForkedError("this transport belongs to the parent process; open a new one")
        if self._is_closed:
            raise ClusterClosed("this transport is closed; open a new one")

    def _check_frame(self, frame: bytes) -> None:
        size_max = self._settings.frame_size_bytes_max
        if not 0 < len(frame) <= size_max:
            raise LocalProtocolError(
                f"a frame must have 1 to {size_max} bytes, not {len(frame)}; split the data", size=len(frame)
            )
