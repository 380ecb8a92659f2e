"""
The transport that takes the place of a simulated process's sockets.

A `Wire` is one connection (see `wires`). The dialer refers to it by a `Link`, and the listener by its route.

A wire carries frames, and delivers them in order. When a wire breaks, its frames are either lost or arrive late, as if
a busy receiver had read an old socket after a new one. Duplication, replay and corruption occur below the encryption
layer, which must detect them.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final
from zlib import crc32

from coordlib.testing.simulation.network import KEEPALIVE_MS, Network, Pair
from coordlib.testing.simulation.surroundings import QUANTILES
from coordlib.testing.simulation.wires import TO_DIALER, TO_LISTENER, Link, NetworkHost, Wire, WireEnd
from coordlib.wire.channel import ChannelIdentity
from coordlib.wire.handshake_initiator import Initiator
from coordlib.wire.keys import ClusterKeys, generate_secret
from coordlib.wire.transport import ConnectionDown, ConnectionUp, FrameReceived, Lane, TransportEvent

__all__ = ["SimulatedTransport"]

RECORDED_MAX: Final = 256
"""The number of frames kept for replay, per pair of processes and direction."""

INBOX_MAX: Final = 3000
"""The number of frames that a paused process accepts before its peers' queues start to fill."""

_REDIAL_AFTER_FAILURE_MS: Final = (30, 150)
_REDIAL_AFTER_RESET_MS: Final = (20, 120)
"""The shortest and longest delays before a transport dials again, after a failed attempt or a broken connection."""

# `_new_tuple(FrameReceived, (connection, route, frame))` creates the same object as calling the class with those
# fields. It is faster, which matters because it runs for every frame. A frame for the listener has the connection 0,
# and a frame for the dialer has an empty route.
_new_tuple = tuple.__new__


class SimulatedTransport:
    """A `FrameTransport` over the wires of a `Network`, which in practice is a `World`."""

    def __init__(self, world: Network, process: NetworkHost) -> None:
        self.world = world
        self.process = process
        self.inbox: list[TransportEvent] = []  # the events that the next `poll` returns
        self.links: dict[int, Link] = {}  # the connections that this process has dialed, by id
        self.routes: dict[bytes, Wire] = {}  # the connections that it has accepted, by route
        self._link_count = 0

    # -- connections

    def bind(self, endpoint: str) -> str:
        self.world.listeners[endpoint] = self
        return endpoint

    def connect(self, endpoint: str, lane: str = Lane.CONTROL) -> int:
        self._link_count += 1
        link = Link(self, self._link_count, endpoint, lane)
        self.links[link.id] = link
        self.world.after(self.world.delay(), self._dial, link)
        return link.id

    def _dial(self, link: Link) -> None:
        """Give `link` a new wire, or try again later if its endpoint is not listening or cannot be reached."""
        world = self.world
        process = self.process
        if not process.is_up or not link.is_wanted or link.wire is not None:
            return
        listener = world.listeners.get(link.endpoint)
        if listener is None or world.is_blocked_either_way(process.name, listener.process.name):
            world.after(world.network_random.randint(*_REDIAL_AFTER_FAILURE_MS), self._dial, link)
            return
        route = b"route-%d" % world.next_serial()
        profile = world.network
        queue_max = profile.bulk_queue_frames_max if link.lane == Lane.BULK else profile.queue_frames_max
        link.wire = Wire(link, listener, route, queue_max)
        listener.routes[route] = link.wire
        self._deliver(ConnectionUp(link.id))

    def reset(self, link: Link) -> None:
        """Break a connection, losing some of the frames in transit, and schedule a reconnection."""
        if link.wire is None:
            return
        self._break_wire(link)
        if self.process.is_up:
            self._deliver(ConnectionDown(link.id))
            self.world.after(self.world.network_random.randint(*_REDIAL_AFTER_RESET_MS), self._dial, link)

    def _break_wire(self, link: Link) -> None:
        wire, link.wire = link.wire, None
        if wire is not None:
            wire.is_up = False
            wire.listener.routes.pop(wire.route, None)
            self.world.backed_up_wires.pop(wire, None)

    def disconnect(self, connection: int) -> None:
        link = self.links.pop(connection, None)
        if link is not None:
            link.is_wanted = False
            self._break_wire(link)

    def has_room(self) -> bool:
        """Return True, because a simulated transport accepts any number of connections."""
        return True

    def drop_route(self, route: bytes) -> None:
        wire = self.routes.get(route)
        if wire is not None:
            wire.link.dialer.reset(wire.link)

    def close(self, *, is_silent: bool = False) -> None:
        """
        Close all of a stopped process's connections.

        Peers notice promptly, or only after a timeout if `is_silent`.
        """
        world = self.world
        endpoints = [endpoint for endpoint, transport in world.listeners.items() if transport is self]
        for endpoint in endpoints:
            del world.listeners[endpoint]
        for wire in list(self.routes.values()):
            delay = world.network_random.randint(20, KEEPALIVE_MS) if is_silent else world.delay()
            world.after(delay, self._notice_listener_stopped, wire)
        for link in self.links.values():
            self._break_wire(link)
        self.routes.clear()
        self.inbox.clear()

    @staticmethod
    def _notice_listener_stopped(wire: Wire) -> None:
        """Let the dialer notice that the listener has stopped, unless the link no longer uses `wire`."""
        if wire.link.wire is wire:
            wire.link.dialer.reset(wire.link)

    # -- frames

    def send(self, connection: int, frame: bytes) -> bool:
        """Send a frame on a link that this process has dialed. Return False if it is down or its queue is full."""
        if self.process.sends_left is not None:
            self.process.count_send()  # raises if the test has planned a crash before this send
        link = self.links.get(connection)
        if link is None:
            return False
        wire = link.wire
        if wire is None:
            return False
        return self._transmit(wire, TO_LISTENER, wire.listener, _new_tuple(FrameReceived, (0, wire.route, frame)))

    def reply(self, route: bytes, frame: bytes) -> bool:
        """Send a frame like `send`, but on a wire that this process has accepted."""
        if self.process.sends_left is not None:
            self.process.count_send()
        wire = self.routes.get(route)
        if wire is None:
            return False
        link = wire.link
        return self._transmit(wire, TO_DIALER, link.dialer, _new_tuple(FrameReceived, (link.id, b"", frame)))

    def _transmit(self, wire: Wire, direction: int, receiver: WireEnd, event: FrameReceived) -> bool:
        """Schedule the arrival of a frame after a random delay. Return False if the wire's queue is full."""
        world = self.world
        in_transit = wire.in_transit
        last_arrival_ms = wire.last_arrival_ms
        if in_transit[direction] >= wire.queue_max:
            world.counts["frames_refused"] += 1
            return False
        in_transit[direction] += 1
        world.trace = crc32(event.frame, world.trace)  # a checksum of all frames, for comparing two runs
        # One random number serves twice: it picks the delay, and decides whether to interfere with the frame.
        draw = world.network_random.random()
        arrival_ms = world.now + self.process.lag_ms
        if wire.is_remote:
            arrival_ms += world.delays[int(draw * QUANTILES)]
        if arrival_ms < last_arrival_ms[direction]:  # a frame never overtakes an earlier one
            arrival_ms = last_arrival_ms[direction]
        else:
            last_arrival_ms[direction] = arrival_ms
        if world.replayable_frames is not None:
            _keep_for_replay(world.replayable_frames, wire.pairs[direction], event.frame)
        if draw < world.interference_chance:
            event = self._interfere(wire, direction, receiver, event, arrival_ms)
        world.at(arrival_ms, receiver.arrive, wire, direction, event)
        return True

    def arrive(self, wire: Wire, direction: int, event: FrameReceived) -> None:
        """Handle a frame whose delay has passed, by delivering it, keeping it waiting or losing it."""
        process = self.process
        world = self.world
        if not process.is_up:
            return
        if not wire.is_up:
            # The connection has closed, so the frame is either lost or delivered late.
            is_late = world.network_random.random() < world.network.late_chance
            if is_late and wire.pairs[direction] not in world.blocked:
                self._deliver(event)
            return
        is_blocked = wire.pairs[direction] in world.blocked
        earlier_frames = wire.waiting[direction]  # they must arrive first
        if is_blocked or earlier_frames or (process.is_paused and self.is_full):
            wire.waiting[direction].append(event)
            world.backed_up_wires[wire] = None
            return
        wire.in_transit[direction] -= 1
        self.inbox.append(event)
        process.wake()

    @property
    def is_full(self) -> bool:
        """True if the process is paused and its inbox cannot accept any more frames."""
        return self.process.is_paused and len(self.inbox) >= INBOX_MAX

    def deliver_waiting_frames(self, wire: Wire, direction: int) -> None:
        """Deliver, in order, all the frames that are waiting in one direction of the connection `wire`."""
        events = wire.waiting[direction]
        wire.in_transit[direction] -= len(events)
        self.inbox.extend(events)
        events.clear()
        self.process.wake()

    def _deliver(self, event: TransportEvent) -> None:
        if self.process.is_up:
            self.inbox.append(event)
            self.process.wake()

    def poll(self, timeout_seconds: float) -> list[TransportEvent]:
        events, self.inbox = self.inbox, []
        return events

    def wake(self) -> None:
        self.process.wake()

    # -- damage that the encryption must detect

    def _interfere(
        self, wire: Wire, direction: int, receiver: WireEnd, event: FrameReceived, arrival_ms: int
    ) -> FrameReceived:
        """Randomly duplicate, replay or corrupt a frame, and return the frame to deliver in place of `event`."""
        world = self.world
        random = world.network_random
        profile = world.network
        counts = world.counts
        frame = event.frame

        def send_extra(extra: bytes) -> None:
            wire.in_transit[direction] += 1
            world.at(arrival_ms + random.randint(0, 50), receiver.arrive, wire, direction, event._replace(frame=extra))

        # `interference_chance` is the sum of the three chances, so this chooses among them in proportion.
        draw = random.random() * world.interference_chance
        if draw < profile.duplicate_chance:
            counts["frames_duplicated"] += 1
            send_extra(frame)
            return event
        if draw < profile.duplicate_chance + profile.replay_chance:
            assert world.replayable_frames is not None
            counts["frames_replayed"] += 1
            send_extra(random.choice(world.replayable_frames[wire.pairs[direction]]))
            return event

        counts["frames_corrupted"] += 1
        damage = random.choice(("changed byte", "truncation", "noise", "foreign frame"))
        if damage == "changed byte":
            damaged = bytearray(frame)
            damaged[random.randrange(len(frame))] ^= random.randint(1, 255)
            return event._replace(frame=bytes(damaged))
        if damage == "truncation":
            return event._replace(frame=frame[: random.randrange(len(frame))])
        if damage == "noise":
            send_extra(random.randbytes(random.randint(1, 200)))
        else:
            send_extra(_foreign_frame())
        return event

    # -- the rest of `FrameTransport`

    def counters(self) -> dict[str, int]:
        return {}


def _keep_for_replay(kept_frames: dict[Pair, list[bytes]], pair: Pair, frame: bytes) -> None:
    """Keep a frame for replay. Once `RECORDED_MAX` frames are kept, it replaces an arbitrary one."""
    frames = kept_frames.get(pair)
    if frames is None:
        kept_frames[pair] = [frame]
    elif len(frames) < RECORDED_MAX:
        frames.append(frame)
    else:
        frames[crc32(frame) % RECORDED_MAX] = frame


@lru_cache(maxsize=1)
def _foreign_frame() -> bytes:
    """Return a handshake frame from a member of a different cluster with a different secret."""
    keys = ClusterKeys.from_secrets((generate_secret(lambda size: b"x" * size),), "elsewhere")
    identity = ChannelIdentity("elsewhere", "n1", 1, True, bytes(16))
    return Initiator(keys, identity, expected_peer="n2", random_bytes=bytes).hello()
