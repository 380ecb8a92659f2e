"""
The simulation's clock and the state of its network, on which `World` runs the processes of a cluster.

`Network` has the virtual time and the queue of scheduled events, and knows which traffic is blocked. `wires` defines
its connections, and `transport` sends frames over them.

A host runs either a single client, or a member and possibly one application, and has the name of that client or member.
Traffic between hosts can be blocked in two ways. A *cut* makes their connections time out, whereas a *hold* only delays
the frames until it is released.
"""

from __future__ import annotations

import heapq
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from itertools import product
from typing import Any, Final, NamedTuple

from coordlib.config.model import Timing, Tuning
from coordlib.errors import CoordError
from coordlib.machine.consequences import Applied
from coordlib.machine.limits import Limits
from coordlib.raft.messages import Entry
from coordlib.testing.disk import SimulatedFileSystem
from coordlib.testing.simulation.choices import Choices, RandomStream
from coordlib.testing.simulation.history import RunHistory
from coordlib.testing.simulation.surroundings import ClockProfile, DiskProfile, NetworkProfile, quantiles
from coordlib.testing.simulation.violation import Violation
from coordlib.testing.simulation.wires import TO_DIALER, TO_LISTENER, Link, NetworkHost, Wire, WireEnd

__all__ = ["Network", "application_name"]

KEEPALIVE_MS: Final = 700
"""The time after which a connection to a silent peer is closed."""

EVENTS_PER_INSTANT_MAX = 20_000
"""The maximum number of events at a single instant. Exceeding it is treated as an infinite loop."""

EVENTS_NAMED_MAX = 10
"""The number of events that the error about such a loop names, counting back from the last."""

Pair = tuple[str, str]
"""The names of a sending and a receiving process, in that order."""


def application_name(host: str) -> str:
    """Return the process name of the application that runs on a member's host."""
    return f"{host}-app"


class ExpectedStop(NamedTuple):
    """A member that stopped with an error that a fault was expected to cause."""

    at_ms: int
    name: str
    error: CoordError


class Network:
    """
    The environment of the simulated processes: virtual time, random numbers, connections and settings.

    Time advances in whole milliseconds. At each instant, all due events run first, and then each process that they woke
    takes one turn.

    Args:
        timings, tunings: Alternatives to a single `timing` or `tuning`, for a cluster whose processes differ.
        network, disk, clock: The *profiles*, which describe how the network, the disks and the clocks behave while no
            fault is active. The attributes of the same names hold them.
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
        self.network_random = self.choices.stream("network")
        self.disk_random = self.choices.stream("disk")
        self.now = 0  # in milliseconds

        # The settings. Each process picks one timing and one tuning at random when it starts.
        self.timings = tuple(timings) or (timing or Timing(),)
        self.tunings = tuple(tunings) or (tuning or Tuning(),)
        self.timing = self.timings[0]
        self.tuning = self.tunings[0]
        self.limits = limits or Limits()
        self.clock = clock or ClockProfile()
        # True if the clocks stay within every process's drift bound. Otherwise, leases and sessions may be unsafe.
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
        self.listeners: dict[str, WireEnd] = {}  # by endpoint
        self.cuts: Counter[Pair] = Counter()  # the number of cuts that are in force for each pair
        self.holds: Counter[Pair] = Counter()  # the same for holds
        self.blocked: set[Pair] = set()
        self.backed_up_wires: dict[Wire, None] = {}  # those with frames in `Wire.waiting`, as an ordered set

        # What has happened so far, and which errors are expected.
        self.counts: Counter[str] = Counter()
        self.history = RunHistory(lambda: self.now)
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
        self.interference_chance = network.duplicate_chance + network.replay_chance + network.corrupt_chance
        # A sample of the frames sent between each pair, or None if this network does not replay any.
        self.replayable_frames: dict[Pair, list[bytes]] | None = {} if network.replay_chance else None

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
        # To detect an endless loop, count down the events at each instant, and name the last few for the error message.
        events_left = EVENTS_PER_INSTANT_MAX
        last_events: list[str] = []
        while True:
            if until is not None and until():
                return True
            events_left -= 1
            next_at = heap[0][0] if heap else None  # the time of the earliest scheduled event
            if next_at is not None and next_at <= self.now:  # an event is due
                _time_ms, _serial, action, arguments = pop(heap)
                if events_left < EVENTS_NAMED_MAX:
                    last_events.append(getattr(action, "__qualname__", repr(action)))
                action(*arguments)
            elif ready:  # all due events have run, and a process is waiting for its turn
                process = ready.popleft()
                if events_left < EVENTS_NAMED_MAX:
                    last_events.append(f"a turn of {process.name}")
                process.take_turn()
            elif next_at is not None and next_at <= end:  # this instant is finished, so jump to the next event
                self.now = next_at
                events_left = EVENTS_PER_INSTANT_MAX
                last_events.clear()
            else:
                break
            if events_left <= 0:
                names = ", ".join(last_events)
                message = f"more than {EVENTS_PER_INSTANT_MAX} events at one moment, the last ones: {names}"
                raise Violation("no progress", message)
        self.now = max(self.now, end)
        return until is None or until()

    # -- starts, delays and errors ------------------------------------------------------------------------------------

    def count_start(self, name: str) -> int:
        """Count a start of the process `name`, and return how many times it has now been started."""
        self._starts[name] += 1
        return self._starts[name]

    def delay(self) -> int:
        """Return a random network delay for one frame, in milliseconds."""
        return self.delays[int(self.network_random.random() * len(self.delays))]

    def write_delay(self) -> int:
        return self.write_delays[int(self.disk_random.random() * len(self.write_delays))]

    def expect(self, name: str, *kinds: type[CoordError]) -> None:
        """Declare that a fault may make the member `name` stop with one of the error types `kinds`."""
        self._expected[name] = self._expected.get(name, ()) + kinds

    def clear_expected(self, name: str) -> None:
        """Undo all calls to `expect` for the member `name`."""
        self._expected[name] = ()

    def note_error(self, name: str, error: CoordError) -> None:
        """Record that a process has stopped with `error`: in `stopped` if it was expected, and otherwise in `fatal`."""
        if isinstance(error, self._expected.get(name, ()) + self.tolerated):
            self.stopped.append(ExpectedStop(self.now, name, error))
        else:
            self.fatal.append((name, error))

    # -- hosts -------------------------------------------------------------------------------------

    def on_host(self, name: str) -> list[Any]:
        """Return the most recent processes on a host, whether running or not, with the member first."""
        return [self.processes[each] for each in self._names_on(name) if each in self.processes]

    def _names_on(self, name: str) -> tuple[str, ...]:
        """Return the names of the processes that may run on the host `name`."""
        return (name, application_name(name)) if name in self.members else (name,)

    def _process_pairs(self, pairs: Iterable[Pair]) -> list[Pair]:
        """Expand pairs of hosts into all pairs of the processes on those hosts."""
        return [pair for one, other in pairs for pair in product(self._names_on(one), self._names_on(other))]

    def pairs_around(self, name: str) -> list[Pair]:
        """Return the (source, destination) pairs between the host `name` and every other host, in both directions."""
        # Each host has exactly one process of the same name, which is its member or its client.
        hosts = [process_name for process_name, process in self.processes.items() if process_name == process.host]
        others = [host for host in hosts if host != name]
        return [(name, other) for other in others] + [(other, name) for other in others]

    # -- cuts and holds ----------------------------------------------------------------------------

    def is_blocked_either_way(self, one: str, other: str) -> bool:
        """Return True if traffic between the two processes is blocked in either direction."""
        return (one, other) in self.blocked or (other, one) in self.blocked

    def cut(self, source: str, to: str) -> None:
        """Block messages from the host `source` to the host `to`. Their connections time out after a while."""
        self.cut_all([(source, to)])

    def cut_all(self, pairs: Iterable[Pair], *, spares_applications: bool = False) -> None:
        """
        Block messages for each (source, destination) pair.

        Calls are counted, so a pair that was blocked twice needs two calls to `uncut_all`. If `spares_applications`
        is true, a member's name refers only to the member, and not to the application on its host.
        """
        self.cuts.update(pairs if spares_applications else self._process_pairs(pairs))
        self.blocked.update(self.cuts)
        self.after(KEEPALIVE_MS, self._reset_cut_links)

    def uncut_all(self, pairs: Iterable[Pair], *, spares_applications: bool = False) -> None:
        """Undo one call to `cut_all` for each (source, destination) pair."""
        self._unblock_once(self.cuts, pairs if spares_applications else self._process_pairs(pairs))

    def hold_all(self, pairs: Iterable[Pair]) -> None:
        """Delay all messages for each (source, destination) pair. Nothing is lost, and the connections stay open."""
        self.holds.update(self._process_pairs(pairs))
        self.blocked.update(self.holds)

    def release_all(self, pairs: Iterable[Pair]) -> None:
        """Undo one call to `hold_all` for each (source, destination) pair, and deliver the unblocked messages."""
        self._unblock_once(self.holds, self._process_pairs(pairs))

    def isolate(self, name: str) -> None:
        self.cut_all(self.pairs_around(name))

    def heal(self) -> None:
        """Unblock all network traffic, and deliver any frames that were delayed."""
        self.cuts.clear()
        self.holds.clear()
        self.blocked.clear()
        self.deliver_waiting_frames()

    def _unblock_once(self, counts: Counter[Pair], pairs: Iterable[Pair]) -> None:
        """Take one cut or hold off each pair in `counts`, and deliver the frames that are no longer blocked."""
        for pair in pairs:
            if counts[pair] > 1:
                counts[pair] -= 1
            else:
                del counts[pair]
        self.blocked = {*self.cuts, *self.holds}
        self.deliver_waiting_frames()

    def deliver_waiting_frames(self) -> None:
        """Deliver all delayed frames that are no longer blocked, in the order in which they were sent."""
        for wire in list(self.backed_up_wires):
            is_still_backed_up = False
            for direction, receiver in ((TO_LISTENER, wire.listener), (TO_DIALER, wire.link.dialer)):
                if not wire.waiting[direction] or not receiver.process.is_up:
                    continue  # there is nothing to deliver, or no process left to receive it
                if wire.pairs[direction] in self.blocked or receiver.is_full:
                    is_still_backed_up = True
                else:
                    receiver.deliver_waiting_frames(wire, direction)
            if not is_still_backed_up:
                del self.backed_up_wires[wire]

    def _reset_cut_links(self) -> None:
        """Break each connection that is cut in either direction, as its keep-alive timeout would."""
        for link in self.links():
            wire = link.wire
            assert wire is not None
            if wire.pairs[TO_LISTENER] in self.cuts or wire.pairs[TO_DIALER] in self.cuts:
                link.dialer.reset(link)

    # -- resetting connections ---------------------------------------------------------------------

    def links(self) -> list[Link]:
        """Return all links that are currently connected."""
        return [
            link
            for process in self.processes.values()
            for link in process.transport.links.values()
            if link.wire is not None
        ]

    def reset_some_link(self, chance: RandomStream | None = None) -> list[str]:
        """Reset one random connection, as a router restart might. Return the names of its ends, or [] without one."""
        links = [link for link in self.links() if link.dialer.process.is_up]
        if not links:
            return []
        link = (chance or self.choices.stream("faults")).choice(links)
        assert link.wire is not None
        ends = list(link.wire.pairs[TO_LISTENER])
        link.dialer.reset(link)
        return ends

    def reset_links_of(self, name: str) -> int:
        """Reset all connections of the process `name`, and return how many there were."""
        # Either of a wire's pairs names both of its ends.
        links = [link for link in self.links() if link.wire is not None and name in link.wire.pairs[TO_LISTENER]]
        for link in links:
            link.dialer.reset(link)
        return len(links)
