"""
The phase of a run in which only a minority of the members is faulty.

Applications must keep working, including those that share a host with a faulty member. The phase starts with a healthy
cluster, a well-behaved network and fast disks. The workload continues throughout. Two checks apply to each application
that can reach a majority of the members.

The "progress" check makes the application write once a second, and requires a write to succeed within `PROGRESS_MS`.
This limit is extended when all the members that could win an election have priority 0, because those members
wait two extra election timeouts before they campaign.

The "session kept" check requires the application's session to stay alive. Many simulated TTLs are too short to survive
even a brief outage, so a session is allowed to expire in two cases:

- An election is in progress, or ended within the last `ELECTION_GRACE_MS`.
- A link has silently stopped delivering messages, and the application has not yet had time to find another route.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from coordlib.api.maps.base import _MapBase
from coordlib.errors import QuotaExceeded
from coordlib.node.client.session import RESEND_MS
from coordlib.operations.request import SessionState
from coordlib.testing.simulation.client_process import ClientProcess, RunningOperation
from coordlib.testing.simulation.faults.injector import FaultInjector
from coordlib.testing.simulation.faults.kinds import MINORITY_KINDS, Fault
from coordlib.testing.simulation.surroundings import DiskProfile, NetworkProfile
from coordlib.testing.simulation.violation import Violation
from coordlib.testing.simulation.world import World
from tests.simulation.checks.marks import Marks

__all__ = ["PHASE_MS", "PIECE_MS_MAX", "PROGRESS_MS", "FaultyMinority"]

PHASE_MS: Final = 8000
PROGRESS_MS: Final = 6000
"""The time limit for a write. It allows for two of the longest election timeouts and for rerouting twice."""
ELECTION_GRACE_MS: Final = 500
WRITE_EVERY_MS: Final = 1000
LEADER_SHARE: Final = 0.6
POLL_MS: Final = 50
PIECE_MS_MAX: Final = 5
"""
The maximum extra delay for each piece of a snapshot.

It is not zero, because plans that take snapshots continuously would then trigger the "busy loop" check.
"""


class _Application:
    def __init__(self, process: ClientProcess) -> None:
        self.process = process
        self.view = process.view
        self.write: RunningOperation | None = None
        self.since_ms = process.world.now  # when the current or next write is due
        self.allowance_ms = 0  # extra time for the write, on top of `PROGRESS_MS`


class FaultyMinority:
    """Injects faults into a minority of the members, and checks that applications keep working."""

    def __init__(self, world: World, injector: FaultInjector, marks: Marks) -> None:
        self._world = world
        self._injector = injector
        self._marks = marks
        self._faulty: dict[str, str] = {}  # member -> kind of fault
        self._excused_until_ms = 0  # sessions are allowed to expire until this time
        # The terms whose leader had to be replaced by a member with priority 0.
        self._delayed_terms: set[int] = set()

    def run(self, run_until: Callable[[int], None]) -> None:
        """
        Inject the faults, and check that the applications keep working until the phase ends.

        `run_until` must advance the simulation to a given time. The caller repairs the faults afterwards.
        """
        world = self._world
        leader = world.leader
        assert leader is not None
        term, end_ms = leader.kernel.log.term, world.now + PHASE_MS
        disk = DiskProfile(slow_chance=0, piece_ms=min(world.disk.piece_ms, PIECE_MS_MAX))
        world.set_surroundings(NetworkProfile(slow_chance=0), disk)
        self._apply_faults(leader.name)
        cut_off = {name for name, kind in self._faulty.items() if kind in ("crash", "isolate_member")}
        applications = [_Application(client) for client in world.up_clients if client.host not in cut_off]
        while world.now < end_ms:
            leader = world.leader
            if leader is None or leader.is_paused or leader.name in cut_off or leader.kernel.log.term != term:
                term = term if leader is None else leader.kernel.log.term
                self._excused_until_ms = max(self._excused_until_ms, world.now + ELECTION_GRACE_MS)
            if leader is None and term not in self._delayed_terms and (delay_ms := self._campaign_delay_ms()):
                self._delayed_terms.add(term)
                for application in applications:
                    application.allowance_ms += delay_ms
            for application in applications:
                self._check(application)
            run_until(world.now + POLL_MS)
        for kind in self._faulty.values():
            self._marks.hit(f"minority_{kind}")

    def _campaign_delay_ms(self) -> int:
        """
        Return how much longer the next election may take because of the members' priorities.

        A member with priority 0 waits two extra election timeouts before it campaigns. That delays the election if all
        the members with the longest log have priority 0.
        """
        if self._world.etcd:
            return 0
        ends = {each: each.kernel.status(each.clock()).get("last_index", 0) for each in self._world.up_members}
        return min(
            0 if each.kernel.profiles.own.priority else 2 * each.timing.election_ms_max
            for each, end in ends.items()
            if end == max(ends.values())
        )

    def _apply_faults(self, leader: str) -> None:
        world = self._world
        chance = world.choices.stream("minority")
        names = chance.sample(list(world.members), len(world.members))
        if chance.random() < LEADER_SHARE:
            names.sort(key=lambda name: name != leader)
        kinds = [kind for kind in MINORITY_KINDS if not (world.etcd and kind in ("disk_full", "fsync_fails"))]
        for name in names[: chance.randint(1, (len(names) - 1) // 2)]:
            kind = self._faulty[name] = chance.choice(kinds)
            fault = Fault(world.now, kind, chance.randrange(1 << 30), 2 * PHASE_MS, chance.random())
            self._injector.apply(fault, world.member(name))
        if "silent_link" in self._faulty.values():
            # A keep-alive may time out once at the leader, and once at each member that forwards it over a silent link.
            ttl_ms = min(timing.session_ttl_ms for timing in world.timings)
            self._excused_until_ms = world.now + ttl_ms // 3 + (len(self._faulty) + 1) * RESEND_MS + POLL_MS

    def _check(self, application: _Application) -> None:
        process, now = application.process, self._world.now
        if application.view.state >= SessionState.LOST:
            if now > self._excused_until_ms:
                raise Violation("session kept", f"{process.name} has lost its session {self._describe()}")
            application.view = process.view
        write = application.write
        if write is not None and write.is_done:
            application.write = None
            # Lost sessions count against `sessions_max` until they expire, and some plans set that limit low. The
            # refusal is itself a committed entry, so it counts as progress.
            is_full = isinstance(write.error, QuotaExceeded) and write.error.limit == "sessions_max"
            if write.error is None or is_full:
                application.since_ms, application.allowance_ms = now + WRITE_EVERY_MS, 0
        elif write is None and now >= application.since_ms:
            put = _MapBase(process, "probes")._put_gen(f"{process.name} goes on", now)
            application.write = process.start_operation(put)
        if now - application.since_ms > PROGRESS_MS + application.allowance_ms:
            raise Violation("progress", f"{process.name} completes no write within {PROGRESS_MS} ms {self._describe()}")

    def _describe(self) -> str:
        leader = self._world.leader
        faults = ", ".join(f"{name}: {kind}" for name, kind in self._faulty.items())
        return f"while only a minority is faulty ({faults}), and {leader.name if leader else 'no member'} leads"
