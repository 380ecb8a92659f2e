"""
The simulated network and the simulation's clock, on which `World` runs the processes of a cluster.

`Network` has the virtual time and the queue of scheduled events. Each process has a `SimulatedTransport`, which takes
the place of its sockets and carries *frames*, the byte strings that contain its messages. A transport calls its network
`world`, because in practice that object is a `World`, which is a subclass.

The *dialer* is the transport that opens a connection, and the *listener* is the one that accepts it. A `Link` is the
dialer's wish to stay connected to an endpoint, and a `Wire` is one actual connection. If a wire breaks, the transport
redials and the link gets a new wire. Frames on one wire arrive in order. When a wire breaks, its frames are either lost
or arrive late, as if a busy receiver had read an old socket after a new one. Duplication, replay and corruption occur
below the encryption layer, which must detect them.

A *host* is a simulated machine. It runs either a single client, or a member and possibly one application, and has the
name of that client or member. Traffic between hosts can be blocked in two ways. A *cut* makes their connections time
out, whereas a *hold* only delays the frames until it is released.
"""

from __future__ import annotations

import heapq
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from itertools import product
from typing import Any, Final, NamedTuple, Protocol
from zlib import crc32

from coordlib.config.model import Timing, Tuning
from coordlib.errors import CoordError
from coordlib.machine.consequences import Applied
from coordlib.machine.limits import Limits
from coordlib.raft.messages import Entry
from coordlib.testing.disk import SimulatedFileSystem
from coordlib.testing.simulation.choices import Choices, RandomStream
from coordlib.testing.simulation.surroundings import QUANTILES, ClockProfile, DiskProfile, NetworkProfile, quantiles
from coordlib.testing.simulation.violation import Violation
from coordlib.wire.channel import ChannelIdentity
from coordlib.wire.handshake_initiator import Initiator
from coordlib.wire.keys import ClusterKeys, generate_secret
from coordlib.wire.transport import ConnectionDown, ConnectionUp, FrameReceived, Lane, TransportEvent

__all__ = ["Link", "Network", "NetworkHost", "SimulatedTransport", "Wire", "application_name"]

RECORDED_MAX: Final = 256
"""The number of frames kept for replay, per pair of processes and direction."""

INBOX_MAX: Final = 3000
"""The number of frames that a paused process accepts before its peers' queues start to fill."""

KEEPALIVE_MS: Final = 700
"""The time after which a connection to a silent peer is closed."""

AT_ONCE_MAX = 20_000
"""The maximum number of events at a single instant. Exceeding it is treated as an infinite loop."""

NAMED_LAST = 10
"""The number of events that the error about such a loop names, counting back from the last."""

_REDIAL_AFTER_FAILURE_MS: Final = (30, 150)
_REDIAL_AFTER_RESET_MS: Final = (20, 120)
"""The shortest and longest delays before a transport dials again, after a failed attempt or a broken connection."""

TO_LISTENER: Final = 0
TO_DIALER: Final = 1
"""The two directions of a wire, which are the indexes into its per-direction attributes."""

Pair = tuple[str, str]
"""The names of a sending and a receiving process, in that order."""

# `_frame_received(FrameReceived, (connection, route, frame))` creates the same object as calling the class with those
# fields. It is faster, which matters because it runs for every frame.
_frame_received = tuple.__new__


def application_name(host: str) -> str:
    """Return the process name of the application that runs on a member's host."""
    return f"{host}-app"


class NetworkHost(Protocol):
    """
    The interface through which the simulated network uses a process.

    A process runs in *turns*, each of which is one iteration of its main loop. `wake` asks for a turn, and the network
    then calls `take_turn`.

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


class Link:
    """A logical connection to an endpoint, which a transport re-establishes whenever it is lost."""

    __slots__ = ("dialer", "endpoint", "id", "is_wanted", "lane", "wire")

    def __init__(self, dialer: SimulatedTransport, id: int, endpoint: str, lane: str) -> None:
        self.dialer = dialer
        self.id = id
        self.endpoint = endpoint
        self.lane = lane  # the `Lane`, or class of traffic, which determines the size of the queue
        self.is_wanted = True  # False once the dialer has disconnected on purpose
        self.wire: Wire | None = None  # while it is connected


class Wire:
    """One established connection of a link, with separate state for the directions `TO_LISTENER` and `TO_DIALER`."""

    __slots__ = (
        "arrivals",
        "held",
        "in_transit",
        "is_remote",
        "is_up",
        "link",
        "listener",
        "pairs",
        "queue_max",
        "route",
    )

    def __init__(self, link: Link, listener: SimulatedTransport, route: bytes, queue_max: int) -> None:
        self.link = link
        self.listener = listener
        self.route = route  # the id by which the listener knows this connection
        self.queue_max = queue_max  # the limit for `in_transit`
        self.is_up = True
        dialer_name = link.dialer.process.name
        listener_name = listener.process.name
        self.is_remote = link.dialer.process.host != listener.process.host  # frames within a host have no delay
        self.pairs = ((dialer_name, listener_name), (listener_name, dialer_name))  # (sender, receiver)
        self.arrivals = [0, 0]  # arrival time of the last frame in each direction
        self.in_transit = [0, 0]  # frames sent and not yet received
        # The frames that are due, but have to wait because of a cut, a hold or a full inbox.
        self.held: tuple[list[FrameReceived], list[FrameReceived]] = ([], [])


class SimulatedTransport:
    """A `FrameTransport` over the wires of a `Network`."""

    def __init__(self, world: Network, process: NetworkHost) -> None:
        self.world = world
        self.process = process
        self.inbox: list[TransportEvent] = []  # the events that the next `poll` returns
        self.links: dict[int, Link] = {}  # the connections that this process has dialled, by id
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
        if listener is None or world.is_apart(process.name, listener.process.name):
            world.after(world.network_chance.randint(*_REDIAL_AFTER_FAILURE_MS), self._dial, link)
            return
        route = b"route-%d" % world.next_serial()
        network = world.network
        queue_max = network.bulk_queue_frames_max if link.lane == Lane.BULK else network.queue_frames_max
        link.wire = Wire(link, listener, route, queue_max)
        listener.routes[route] = link.wire
        self._receive(ConnectionUp(link.id))

    def reset(self, link: Link) -> None:
        """Break a connection, losing some of the frames in transit, and schedule a reconnection."""
        if link.wire is None:
            return
        self._disconnect(link)
        if self.process.is_up:
            self._receive(ConnectionDown(link.id))
            self.world.after(self.world.network_chance.randint(*_REDIAL_AFTER_RESET_MS), self._dial, link)

    def _disconnect(self, link: Link) -> None:
        wire, link.wire = link.wire, None
        if wire is not None:
            wire.is_up = False
            wire.listener.routes.pop(wire.route, None)
            self.world.held.pop(wire, None)

    def disconnect(self, connection: int) -> None:
        link = self.links.pop(connection, None)
        if link is not None:
            link.is_wanted = False
            self._disconnect(link)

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
            delay = world.network_chance.randint(20, KEEPALIVE_MS) if is_silent else world.delay()
            world.after(delay, self._notice_end, wire)
        for link in self.links.values():
            self._disconnect(link)
        self.routes.clear()
        self.inbox.clear()

    @staticmethod
    def _notice_end(wire: Wire) -> None:
        """Let the dialer notice that the listener has stopped, unless the link no longer uses `wire`."""
        if wire.link.wire is wire:
            wire.link.dialer.reset(wire.link)

    # -- frames

    def send(self, connection: int, frame: bytes) -> bool:
        if self.process.sends_left is not None:
            self.process.count_send()
        link = self.links.get(connection)
        if link is None:
            return False
        wire = link.wire
        if wire is None:
            return False
        return self._transmit(wire, TO_LISTENER, wire.listener, _frame_received(FrameReceived, (0, wire.route, frame)))

    def reply(self, route: bytes, frame: bytes) -> bool:
        if self.process.sends_left is not None:
            self.process.count_send()
        wire = self.routes.get(route)
        if wire is None:
            return False
        link = wire.link
        return self._transmit(wire, TO_DIALER, link.dialer, _frame_received(FrameReceived, (link.id, b"", frame)))

    def _transmit(self, wire: Wire, direction: int, to: SimulatedTransport, event: FrameReceived) -> bool:
        """Schedule the arrival of a frame after a random delay. Return False if the wire's queue is full."""
        world = self.world
        in_transit = wire.in_transit
        arrivals = wire.arrivals
        if in_transit[direction] >= wire.queue_max:
            world.counts["frames_refused"] += 1
            return False
        in_transit[direction] += 1
        world.trace = crc32(event.frame, world.trace)
        draw = world.network_chance.random()
        # The one number `draw` selects the delay from the table. If it is very small, it also causes the frame to be
        # duplicated, replayed or corrupted.
        at = world.now + self.process.lag_ms
        if wire.is_remote:
            at += world.delays[int(draw * QUANTILES)]
        if at < arrivals[direction]:  # a frame never overtakes an earlier one
            at = arrivals[direction]
        else:
            arrivals[direction] = at
        if world.records is not None:
            _record(world.records, wire.pairs[direction], event.frame)
        if draw < world.rare_chance:
            event = self._interfere(wire, direction, to, event, at)
        world.at(at, to._arrive, wire, direction, event)
        return True

    def _arrive(self, wire: Wire, direction: int, event: FrameReceived) -> None:
        """Handle a frame whose delay has passed, by delivering it, keeping it waiting or losing it."""
        process = self.process
        world = self.world
        if not process.is_up:
            return
        if not wire.is_up:
            # The connection has closed, so the frame is either lost or delivered late.
            is_late = world.network_chance.random() < world.network.late_chance
            if is_late and wire.pairs[direction] not in world.blocked:
                self._receive(event)
            return
        is_blocked = wire.pairs[direction] in world.blocked
        earlier_frames = wire.held[direction]  # they must arrive first
        if is_blocked or earlier_frames or (process.is_paused and self.is_full):
            wire.held[direction].append(event)
            world.held[wire] = None
            return
        wire.in_transit[direction] -= 1
        self.inbox.append(event)
        process.wake()

    @property
    def is_full(self) -> bool:
        """True if the process is paused and its inbox cannot accept any more frames."""
        return self.process.is_paused and len(self.inbox) >= INBOX_MAX

    def let_through(self, wire: Wire, direction: int) -> None:
        """Deliver, in order, all the frames that are waiting in one direction of the connection `wire`."""
        events = wire.held[direction]
        wire.in_transit[direction] -= len(events)
        self.inbox.extend(events)
        events.clear()
        self.process.wake()

    def _receive(self, event: TransportEvent) -> None:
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
        self, wire: Wire, direction: int, to: SimulatedTransport, event: FrameReceived, at: int
    ) -> FrameReceived:
        """Randomly duplicate, replay or corrupt a frame, and return the frame to deliver in place of `event`."""
        world = self.world
        chance = world.network_chance
        network = world.network
        counts = world.counts
        # `rare_chance` is the sum of the three chances, so this chooses among them in proportion.
        draw = chance.random() * world.rare_chance
        extra: bytes | None = None  # a frame that arrives in addition to `event`
        if draw < network.duplicate_chance:
            counts["frames_duplicated"] += 1
            extra = event.frame
        elif draw < network.duplicate_chance + network.replay_chance:
            assert world.records is not None
            counts["frames_replayed"] += 1
            extra = chance.choice(world.records[wire.pairs[direction]])
        else:
            counts["frames_corrupted"] += 1
            damage = chance.choice(("changed byte", "truncation", "noise", "foreign frame"))
            frame = event.frame
            if damage == "changed byte":
                damaged = bytearray(frame)
                damaged[chance.randrange(len(frame))] ^= chance.randint(1, 255)
                return event._replace(frame=bytes(damaged))
            if damage == "truncation":
                return event._replace(frame=frame[: chance.randrange(len(frame))])
            extra = chance.randbytes(chance.randint(1, 200)) if damage == "noise" else _foreign_frame()
        wire.in_transit[direction] += 1
        world.at(at + chance.randint(0, 50), to._arrive, wire, direction, event._replace(frame=extra))
        return event

    # -- the rest of `FrameTransport`

    def counters(self) -> dict[str, int]:
        return {}


class ExpectedStop(NamedTuple):
    """A member that stopped with an error that a fault was expected to cause."""

    at_ms: int
    name: str
    error: CoordError


class Network:
    """
    The environment of the simulated processes: virtual time, random numbers, connections and settings.

    Time advances in whole milliseconds. At each instant, all due events run first, and then each process that they woke
    takes one *turn*, which is one iteration of its main loop.

    Args:
        timings, tunings: Alternatives to a single `timing` or `tuning`, for a cluster whose processes differ.
        network, disk, clock: The profiles that describe how these behave while no fault is active.
        is_sealed: Whether frames are really encrypted. Otherwise, a cheaper checksum replaces the cipher.
        group: The number of the Raft group, which is 0 in a cluster without shards.

    Attributes:
        fatal: The members that stopped with an unexpected error.
        stopped: The members that stopped with an expected error, and when they did so. See `expect`.
        blocked: The pairs in which the first process cannot reach the second, because of a cut or a hold.
        counts: The numbers of frames that were refused, duplicated, corrupted and so on.
        trace: A checksum of all frames sent. Identical runs have identical checksums.
    """

    def __init__(
        self,
        seed: int,
        *,
        members: int = 3,
        timing: Timing | None = None,
        timings: Sequence[Timing] = (),
        tuning: Tuning | None = None,
        tunings: Sequence[Tuning] = (),
        limits: Limits | None = None,
        network: NetworkProfile | None = None,
        disk: DiskProfile | None = None,
        clock: ClockProfile | None = None,
        is_sealed: bool = False,
        reads_by_lease: bool = False,
        segment_size_bytes: int = 64 * 1024,
        group: int = 0,
    ) -> None:
        self.group = group

        # Random numbers and time.
        self.seed = seed
        self.choices = Choices(seed)
        self.network_chance = self.choices.stream("network")
        self.disk_chance = self.choices.stream("disk")
        self.now = 0  # in milliseconds

        # The settings. Each process picks one timing and one tuning at random when it starts.
        self.timings = tuple(timings) or (timing or Timing(),)
        self.tunings = tuple(tunings) or (tuning or Tuning(),)
        self.timing = self.timings[0]
        self.tuning = self.tunings[0]
        self.limits = limits or Limits()
        self.clock = clock or ClockProfile()
        # Whether the clocks drift no more than every process assumes. Only then must leases and sessions be safe.
        self.are_clocks_bounded = self.clock.is_bounded(min(each.drift_percent for each in self.timings))
        self.set_surroundings(network or NetworkProfile(), disk or DiskProfile())
        self.is_sealed = is_sealed
        self.reads_by_lease = reads_by_lease
        self.segment_size_bytes = segment_size_bytes

        # The processes, all by name.
        self.members = {f"n{i}": f"memory://n{i}" for i in range(1, members + 1)}  # the endpoint of each member
        self.disks = {name: SimulatedFileSystem() for name in self.members}
        self.processes: dict[str, Any] = {}
        self._starts: Counter[str] = Counter()

        # The connections, and what blocks them.
        self.listeners: dict[str, SimulatedTransport] = {}  # by endpoint
        self.cuts: Counter[Pair] = Counter()  # the number of cuts that are in force for each pair
        self.holds: Counter[Pair] = Counter()  # the same for holds
        self.blocked: set[Pair] = set()
        self.held: dict[Wire, None] = {}  # the wires that have frames waiting in `Wire.held`, as an ordered set

        # What has happened so far, and which errors are expected.
        self.counts: Counter[str] = Counter()
        self.trace = 0
        self.fatal: list[tuple[str, CoordError]] = []
        self.stopped: list[ExpectedStop] = []
        self.tolerated: tuple[type[CoordError], ...] = ()  # these are expected of any member at any time
        self._expected: dict[str, tuple[type[CoordError], ...]] = {}  # by member; see `expect`

        # The scheduled events, as (time, serial number, action, arguments). Plain tuples are used for speed.
        self._heap: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._serial = 0
        self.ready: deque[NetworkHost] = deque()  # processes with a turn at this moment

        # Hooks. The observer, with which coordlib's own tests check every step, must be set before any process starts.
        self.observer: Any = None
        self.on_applied: Callable[[str, Entry, Applied], None] | None = None  # called when a member applies an entry
        self.on_end: Callable[[Any], None] | None = None  # called with each process that stops

    def set_surroundings(self, network: NetworkProfile, disk: DiskProfile) -> None:
        """Set the network and disk profiles to use from now on."""
        self.network = network
        self.disk = disk
        # Each of these is a table of equally likely delays in milliseconds, so that one random index selects a delay.
        self.delays = quantiles(
            network.delay_ms_min, network.delay_ms_mean, network.delay_ms_max, network.slow_chance, network.slow_ms_max
        )
        self.write_delays = quantiles(
            disk.write_ms_min, disk.write_ms_mean, disk.write_ms_max, disk.slow_chance, disk.slow_ms_max
        )
        self.rare_chance = network.duplicate_chance + network.replay_chance + network.corrupt_chance
        # The frames that may be replayed, or None if this network does not replay any.
        self.records: dict[Pair, list[bytes]] | None = {} if network.replay_chance else None

    # -- time

    def next_serial(self) -> int:
        self._serial += 1
        return self._serial

    def at(self, time_ms: int, action: Callable[..., None], *arguments: Any) -> None:
        """Schedule `action(*arguments)` for `time_ms`, or for the current instant if that time has passed."""
        self._serial += 1
        now = self.now
        heapq.heappush(self._heap, (time_ms if time_ms > now else now, self._serial, action, arguments))

    def after(self, delay_ms: int, action: Callable[..., None], *arguments: Any) -> None:
        self.at(self.now + delay_ms, action, *arguments)

    def run(self, duration_ms: int, until: Callable[[], bool] | None = None) -> bool:
        """
        Run the simulation for `duration_ms`, or until `until()` is true. Return False only if `until` is still false.

        Raises:
            Violation: An endless series of events occurred without time advancing.
        """
        end = self.now + duration_ms
        heap = self._heap
        ready = self.ready
        pop = heapq.heappop
        events_left = AT_ONCE_MAX  # at this instant
        last_events: list[str] = []
        while True:
            if until is not None and until():
                return True
            events_left -= 1
            next_at = heap[0][0] if heap else None  # the time of the earliest scheduled event
            if next_at is not None and next_at <= self.now:
                _time_ms, _serial, action, arguments = pop(heap)
                if events_left < NAMED_LAST:
                    last_events.append(getattr(action, "__qualname__", repr(action)))
                action(*arguments)
            elif ready:
                process = ready.popleft()
                if events_left < NAMED_LAST:
                    last_events.append(f"a turn of {process.name}")
                process.take_turn()
            elif next_at is not None and next_at <= end:
                self.now = next_at
                events_left = AT_ONCE_MAX
                last_events.clear()
            else:
                break
            if events_left <= 0:
                names = ", ".join(last_events)
                raise Violation("no progress", f"more than {AT_ONCE_MAX} events at one moment, the last ones: {names}")
        self.now = max(self.now, end)
        return until is None or until()

    # -- starts, delays and errors ------------------------------------------------------------------------------------

    def number_start(self, name: str) -> int:
        """Count a start of the process `name`, and return how many times it has now been started."""
        self._starts[name] += 1
        return self._starts[name]

    def delay(self) -> int:
        """Return a random network delay for one frame, in milliseconds."""
        return self.delays[int(self.network_chance.random() * len(self.delays))]

    def write_delay(self) -> int:
        return self.write_delays[int(self.disk_chance.random() * len(self.write_delays))]

    def expect(self, name: str, *kinds: type[CoordError]) -> None:
        """
        Declare that the member `name` is expected to stop with one of the error types `kinds`, because of a fault.

        Calling this without any types clears the member's expected errors.
        """
        if kinds:
            self._expected[name] = self._expected.get(name, ()) + kinds
        else:
            self._expected[name] = ()

    def note_error(self, name: str, error: CoordError) -> None:
        """Record that a process has stopped with `error`: in `stopped` if it was expected, and otherwise in `fatal`."""
        if isinstance(error, self._expected.get(name, ()) + self.tolerated):
            self.stopped.append(ExpectedStop(self.now, name, error))
        else:
            self.fatal.append((name, error))

    # -- cuts and holds ----------------------------------------------------------------------------------------------

    def on_host(self, name: str) -> list[Any]:
        """Return the most recent processes on a host, whether running or not, with the member first."""
        return [self.processes[each] for each in self._names_on(name) if each in self.processes]

    def _names_on(self, name: str) -> tuple[str, ...]:
        """Return the names of the processes that may run on the host `name`."""
        return (name, application_name(name)) if name in self.members else (name,)

    def _process_pairs(self, pairs: Iterable[Pair]) -> list[Pair]:
        """Expand pairs of hosts into all pairs of the processes on those hosts."""
        return [pair for one, other in pairs for pair in product(self._names_on(one), self._names_on(other))]

    def is_apart(self, one: str, other: str) -> bool:
        """Return True if traffic between the two processes is blocked in either direction."""
        return (one, other) in self.blocked or (other, one) in self.blocked

    def cut(self, source: str, to: str) -> None:
        """Block messages from the host `source` to the host `to`. Their connections time out after a while."""
        self.cut_all([(source, to)])

    def cut_all(self, pairs: Iterable[Pair], *, spares_applications: bool = False) -> None:
        """
        Block messages for each (source, destination) pair.

        Calls are counted, so a pair that was blocked twice needs two calls to `mend_all`. If `spares_applications`
        is true, a member's name refers only to the member, and not to the application on its host.
        """
        self.cuts.update(pairs if spares_applications else self._process_pairs(pairs))
        self.blocked.update(self.cuts)
        self.after(KEEPALIVE_MS, self._reset_cut_links)

    def mend_all(self, pairs: Iterable[Pair], *, spares_applications: bool = False) -> None:
        """Undo one call to `cut_all` for each (source, destination) pair."""
        self._undo(self.cuts, pairs if spares_applications else self._process_pairs(pairs))

    def hold_all(self, pairs: Iterable[Pair]) -> None:
        """Delay all messages for each (source, destination) pair. Nothing is lost, and the connections stay open."""
        self.holds.update(self._process_pairs(pairs))
        self.blocked.update(self.holds)

    def release_all(self, pairs: Iterable[Pair]) -> None:
        """Undo one call to `hold_all` for each (source, destination) pair, and deliver the unblocked messages."""
        self._undo(self.holds, self._process_pairs(pairs))

    def isolate(self, name: str) -> None:
        self.cut_all(self.pairs_around(name))

    def pairs_around(self, name: str) -> list[Pair]:
        """Return the (source, destination) pairs between the host `name` and every other host, in both directions."""
        # A host has the name of its member or only client, so this skips just the applications on members' hosts.
        hosts = [host for host, process in self.processes.items() if host == process.host]
        others = [host for host in hosts if host != name]
        return [(name, other) for other in others] + [(other, name) for other in others]

    def heal(self) -> None:
        """Unblock all network traffic, and deliver any frames that were delayed."""
        self.cuts.clear()
        self.holds.clear()
        self.blocked.clear()
        self.let_through()

    def _undo(self, counts: Counter[Pair], pairs: Iterable[Pair]) -> None:
        """Take one cut or hold off each pair in `counts`, and deliver the frames that are no longer blocked."""
        for pair in pairs:
            if counts[pair] > 1:
                counts[pair] -= 1
            else:
                del counts[pair]
        self.blocked = {*self.cuts, *self.holds}
        self.let_through()

    def let_through(self) -> None:
        """Deliver all delayed frames that are no longer blocked, in the order in which they were sent."""
        for wire in list(self.held):
            is_still_held = False
            for direction, receiver in ((TO_LISTENER, wire.listener), (TO_DIALER, wire.link.dialer)):
                if not wire.held[direction] or not receiver.process.is_up:
                    continue
                if wire.pairs[direction] in self.blocked or receiver.is_full:
                    is_still_held = True
                else:
                    receiver.let_through(wire, direction)
            if not is_still_held:
                del self.held[wire]

    def _reset_cut_links(self) -> None:
        """Break each connection that is cut in either direction, as its keep-alive timeout would."""
        for link in self.links():
            wire = link.wire
            assert wire is not None
            if wire.pairs[TO_LISTENER] in self.cuts or wire.pairs[TO_DIALER] in self.cuts:
                link.dialer.reset(link)

    def links(self) -> list[Link]:
        """Return all links that are currently connected."""
        return [
            link
            for process in self.processes.values()
            for link in process.transport.links.values()
            if link.wire is not None
        ]

    def reset_some_link(self, chance: RandomStream | None = None) -> None:
        """Reset one randomly chosen connection, as a router restart might."""
        links = [link for link in self.links() if link.dialer.process.is_up]
        if links:
            link = (chance or self.choices.stream("faults")).choice(links)
            link.dialer.reset(link)

    def reset_links_of(self, name: str) -> int:
        """Reset all connections of the process `name`, and return how many there were."""
        # Either of a wire's pairs names both of its ends.
        links = [link for link in self.links() if link.wire is not None and name in link.wire.pairs[TO_LISTENER]]
        for link in links:
            link.dialer.reset(link)
        return len(links)


def _record(records: dict[Pair, list[bytes]], pair: Pair, frame: bytes) -> None:
    """Keep a frame for replay. Once `RECORDED_MAX` frames are kept, it replaces an arbitrary one."""
    frames = records.get(pair)
    if frames is None:
        records[pair] = [frame]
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
