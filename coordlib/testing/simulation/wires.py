"""
The connections of the simulated network, and the interfaces of the transports and processes at their ends.

The *dialer* is the transport that opens a connection, and the *listener* is the one that accepts it. A `Link` is the
dialer's wish to stay connected to an endpoint, and a `Wire` is one actual connection. If a wire breaks, the transport
redials and the link gets a new wire.
"""

from __future__ import annotations

from typing import Final, Protocol

from coordlib.wire.transport import FrameReceived

__all__ = ["TO_DIALER", "TO_LISTENER", "Link", "NetworkHost", "Wire", "WireEnd"]

TO_LISTENER: Final = 0
TO_DIALER: Final = 1
"""The two directions of a wire, which are the indexes into its per-direction attributes."""


class Link:
    """A logical connection to an endpoint, which a transport re-establishes whenever it is lost."""

    __slots__ = ("dialer", "endpoint", "id", "is_wanted", "lane", "wire")

    def __init__(self, dialer: WireEnd, id: int, endpoint: str, lane: str) -> None:
        self.dialer = dialer
        self.id = id
        self.endpoint = endpoint
        self.lane = lane  # the `Lane`, or class of traffic, which determines the size of the queue
        self.is_wanted = True  # False once the dialer has disconnected on purpose
        self.wire: Wire | None = None  # while it is connected


class Wire:
    """One established connection of a link, with separate state for the directions `TO_LISTENER` and `TO_DIALER`."""

    __slots__ = (
        "in_transit",
        "is_remote",
        "is_up",
        "last_arrival_ms",
        "link",
        "listener",
        "pairs",
        "queue_max",
        "route",
        "waiting",
    )

    def __init__(self, link: Link, listener: WireEnd, route: bytes, queue_max: int) -> None:
        self.link = link
        self.listener = listener
        self.route = route  # the id by which the listener knows this connection
        self.queue_max = queue_max  # the limit for `in_transit`
        self.is_up = True
        dialer_name = link.dialer.process.name
        listener_name = listener.process.name
        self.is_remote = link.dialer.process.host != listener.process.host  # frames within a host have no delay
        self.pairs = ((dialer_name, listener_name), (listener_name, dialer_name))  # (sender, receiver)
        self.last_arrival_ms = [0, 0]  # when the latest frame is due, so that the next one does not overtake it
        self.in_transit = [0, 0]  # frames sent and not yet received
        # The frames that are due, but have to wait because a fault blocks the way or the receiver's inbox is full.
        self.waiting: tuple[list[FrameReceived], list[FrameReceived]] = ([], [])


class WireEnd(Protocol):
    """The transport at one end of a wire, as the network and the other end use it. See `SimulatedTransport`."""

    process: NetworkHost
    routes: dict[bytes, Wire]  # the connections that it has accepted, by `Wire.route`

    @property
    def is_full(self) -> bool:
        """True if the process is paused and its inbox cannot accept any more frames."""

    def reset(self, link: Link) -> None:
        """Break the wire of a link that this transport has dialed, and schedule a reconnection."""

    def arrive(self, wire: Wire, direction: int, event: FrameReceived) -> None:
        """Handle a frame whose delay has passed, by delivering it, adding it to `wire.waiting` or losing it."""

    def deliver_waiting_frames(self, wire: Wire, direction: int) -> None:
        """Move all the frames in `wire.waiting[direction]` to the inbox, in order."""


class NetworkHost(Protocol):
    """
    The interface through which the simulated network uses a process.

    `wake` asks for a turn, and the network then calls `take_turn`.

    Attributes:
        host: The name of the machine on which the process runs.
        lag_ms: The simulated time that the current turn has taken so far, which delays the frames that it sends.
        sends_left: The number of sends before a planned crash, or None if no crash is planned. `count_send` counts it
            down, and causes the crash.
    """

    name: str
    host: str
    is_up: bool
    is_paused: bool
    lag_ms: int
    sends_left: int | None

    def count_send(self) -> None: ...
    def take_turn(self) -> None: ...
    def wake(self) -> None: ...
