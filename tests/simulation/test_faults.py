"""A cluster recovers from each kind of fault."""

from __future__ import annotations

import pytest

from coordlib.api.maps.map import _MapBase
from coordlib.testing.simulation.fault_kinds import FAULT_KINDS, Fault
from coordlib.testing.simulation.faults import FaultInjector
from coordlib.testing.simulation.processes import Process
from coordlib.testing.simulation.world import World
from tests.simulation.checks.marks import Marks

TIMEOUT_MS = 20_000
DELAYED_KINDS = {
    *("crash_within", "fsync_fails", "write_fails", "read_fails", "disk_full", "bit_rot", "old_copy"),
    "mute_leaders",
}
"""Kinds that count only when their prepared effect happens."""


class Cluster:
    """Members and two clients, which write values in turn."""

    def __init__(self, world: World, faults: tuple[Fault, ...] = (), marks: Marks | None = None) -> None:
        self.world = world
        self.ended: list[str] = []
        self.restarted: list[str] = []
        self.count = 0
        world.start_all()
        assert world.run(TIMEOUT_MS, lambda: all(p.kernel.has_usable_leader for p in world.up_members))
        for name in ("c1", "c2"):
            world.start_client(name)
        self.injector = FaultInjector(
            world, faults, self._restarted, lambda process: self.ended.append(process.name), marks=marks
        )
        world.run(300)
        self._work()

    def _restarted(self, process: Process) -> None:
        self.restarted.append(process.name)

    def _work(self) -> None:
        self.count += 1
        running = self.world.up_clients
        if running:
            process = running[self.count % len(running)]
            process.start_operation(_MapBase(process, "m")._put_gen("k", bytes(100), None))
        self.world.after(25, self._work)

    def heals(self) -> bool:
        """Repair everything. Return whether all processes run again with the same state, without unexpected errors."""
        world = self.world
        self.injector.heal()

        def is_well() -> bool:
            return (
                len(world.up_members) == len(world.members)
                and len(world.up_clients) == 2
                and all(p.kernel.has_usable_leader for p in world.up_members)
                and len({p.raft.term for p in world.up_members if p.raft}) == 1
            )

        return world.run(TIMEOUT_MS, is_well) and world.fatal == []


@pytest.mark.parametrize("kind", sorted(FAULT_KINDS))
def test_every_kind_has_an_effect_and_can_be_repaired(kind: str) -> None:
    """Each kind alone, on a busy cluster: it has an effect, stops no process unexpectedly, and can be repaired."""
    with World(sorted(FAULT_KINDS).index(kind), segment_size_bytes=2048) as world:
        cluster = Cluster(world)
        injector = cluster.injector
        world.run(500)
        for attempt in range(12):
            fault = Fault(
                world.now, kind, attempt, min(1500, max(500, FAULT_KINDS[kind].duration_ms_min)), 0.7
            )
            if injector.apply(fault):
                injector.applied[kind] += 1
            assert injector.applied[kind] or kind in DELAYED_KINDS | {"latent_rot", "drift"}
            if not injector.applied[kind]:
                world.run(2500)
            else:
                world.run(500)
                break
        assert injector.applied[kind]
        assert cluster.heals(), world.fatal
