"""
The injector, which applies each planned fault to a simulated world when it is due.

A simulation creates a `FaultInjector` with its list of faults, calls `schedule`, and lets time pass. It calls `heal`
when the cluster should get a chance to recover. The faults themselves are implemented by four classes, for the network,
processes, clocks and disks. Each has one method for each kind of fault, which the injector finds by its name.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Final

from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.faults.clocks import ClockFaults
from coordlib.testing.simulation.faults.disks import DiskFaults
from coordlib.testing.simulation.faults.kinds import LEADER_KINDS, Fault, Marks
from coordlib.testing.simulation.faults.network import NetworkFaults
from coordlib.testing.simulation.faults.processes import ProcessFaults
from coordlib.testing.simulation.faults.restarts import Restarter
from coordlib.testing.simulation.faults.timeline import FaultTimeline
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.world import Process, World

__all__ = ["FaultInjector"]

# How many times, and at what interval, a fault that is aimed at the leader is tried again if it has no effect.
LEADER_ATTEMPTS: Final = 40
LEADER_ATTEMPT_MS: Final = 100
# The kinds whose victims may stay down for a time other than the fault's duration.
RANDOM_DOWNTIME_KINDS: Final = ("crash_all", "kill_all", "crash_client", "kill_client")


class FaultInjector:
    """
    An injector that applies faults to a simulated world and restarts the processes that they stop.

    Args:
        on_restart: Called with each process that replaces a stopped one.
        on_end: Called with each process that stops.
        marks: Counts the noteworthy situations that the faults cause, so that a test can check its coverage.
        hits_unformed: Whether faults may also affect members that have not yet formed a cluster.

    Attributes:
        applied: The number of faults of each kind that have taken effect.
    """

    def __init__(
        self,
        world: World,
        faults: Sequence[Fault],
        on_restart: Callable[[Process], None] = lambda process: None,
        on_end: Callable[[Process], None] = lambda process: None,
        *,
        marks: Marks | None = None,
        hits_unformed: bool = False,
    ) -> None:
        self.world = world
        self.faults = tuple(faults)
        self._timeline = FaultTimeline(world, marks)
        self.applied = self._timeline.applied
        self._restarter = Restarter(world, self._timeline, on_restart, on_end, hits_unformed=hits_unformed)
        self._implementations = [
            implementation(world, self._timeline, self._restarter)
            for implementation in (NetworkFaults, ProcessFaults, ClockFaults, DiskFaults)
        ]
        world.on_end = self.ended

    @property
    def gone(self) -> frozenset[str]:
        """The members that the last `heal` has left crashed or cut off. See its argument `keep_dead`."""
        return self._restarter.gone

    def schedule(self) -> None:
        """Schedule all planned faults. Any that are already due are applied immediately."""
        for fault in self.faults:
            self._timeline.at(fault.at_ms, self._begin, fault)

    def apply(self, fault: Fault, target: MemberProcess | None = None) -> list[str]:
        """
        Apply a fault now, and return the names of the processes that it has hit, or [] if it had no effect.

        The work is done by the method that is named after the fault's kind. It receives the fault, a random stream
        seeded with the fault's `pick`, and the target if there is one. A fault that takes effect only later returns
        [], and is counted in `applied` at that time.

        Args:
            target: The member to hit, for the kinds that can be aimed at one (`kinds.MINORITY_KINDS`). By default, a
                fault chooses its own target. A kind that ends in "_leader" always hits the current leader.
        """
        chance = RandomStream(fault.pick, fault.kind)
        inject = self._method_for(fault.kind)
        if fault.kind.endswith("_leader"):
            target = self.world.leader
            if target is None or target.is_paused:
                return []
        if target is None:
            return inject(fault, chance)
        return inject(fault, chance, target)

    def _method_for(self, kind: str) -> Callable[..., list[str]]:
        """Return the method named after `kind`. A kind such as "kill_leader" may share the method of "kill"."""
        for name in (kind, kind.removesuffix("_leader")):
            for implementation in self._implementations:
                method: Callable[..., list[str]] | None = getattr(implementation, name, None)
                if method is not None:
                    return method
        raise ValueError(f"unknown kind of fault: {kind!r}")

    def _begin(self, fault: Fault, retries_left: int = LEADER_ATTEMPTS) -> None:
        """Apply a scheduled fault, and count it if it took effect."""
        if victims := self.apply(fault):
            self._timeline.record(fault.kind, victims, 0 if fault.kind in RANDOM_DOWNTIME_KINDS else fault.duration_ms)
        elif fault.kind in LEADER_KINDS and retries_left:
            # The fault is aimed at the leader, and there may be none because an earlier fault has caused an election.
            self._timeline.later(LEADER_ATTEMPT_MS, self._begin, fault, retries_left - 1)

    def ended(self, process: Process) -> None:
        """Record that a process has stopped, and schedule its restart. Called by the world."""
        self._restarter.ended(process)

    def is_changed(self, name: str) -> bool:
        """Return True if the member's disk content has been replaced and the member has not started since."""
        return name in self._restarter.changed_disks

    def heal(self, keep_dead: Collection[str] = frozenset()) -> None:
        """
        Clear all current and scheduled faults, and restart stopped processes.

        The members in `keep_dead` stay unavailable until the next `heal`. Half of them are crashed, and the others are
        cut off from the network.
        """
        self._timeline.cancel_all()
        self._restarter.heal(keep_dead)
