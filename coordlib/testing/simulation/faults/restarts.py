"""The simulated operator, who restarts stopped processes and repairs their disks."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from coordlib.errors import CoordError, StartError, StorageCorrupt, StorageFailed
from coordlib.testing.disk import SimulatedFileSystem
from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.faults.kinds import Fault
from coordlib.testing.simulation.faults.timeline import FaultTimeline
from coordlib.testing.simulation.processes import MemberProcess, Process
from coordlib.testing.simulation.world import World

__all__ = ["Restarter"]

RESTART_MS_MAX: Final = 4000


class Restarter:
    """
    The record of what faults have done to each process and disk, which determines when and how the process restarts.

    A fault describes its damage in the public attributes. See `FaultInjector` for the arguments.
    """

    def __init__(
        self,
        world: World,
        timeline: FaultTimeline,
        on_restart: Callable[[Process], None],
        on_end: Callable[[Process], None],
        *,
        hits_unformed: bool,
    ) -> None:
        self.gone: frozenset[str] = frozenset()
        self.on_restart = on_restart
        self.back_ms: dict[str, int] = {}  # the planned downtime of each process that is about to stop
        self.pending_faults: dict[str, str] = {}  # member -> the kind of fault that will stop it
        self.preparations: dict[str, Callable[[SimulatedFileSystem], None]] = {}  # run before the next start
        self.damaged_disks: dict[str, str] = {}  # member -> the kind of damage on its disk
        # The original disks of members that were given another.
        self.own_disks: dict[str, SimulatedFileSystem] = {}
        self.changed_disks: set[str] = set()  # members whose disk content has been replaced
        self._world = world
        self._timeline = timeline
        self._on_end = on_end
        self._hits_unformed = hits_unformed
        self._chance = world.choices.stream("restarts")
        self._client_serial = 0
        self._clients_gone = 0
        self._absent: set[str] = set()  # members without an automatic restart

    # -- ends and restarts -------------------------------------------------------------------------------------------

    def ended(self, process: Process) -> None:
        """Record that a process has stopped, and schedule its restart. Called by the world."""
        world = self._world
        name = process.name
        self._on_end(process)
        back_ms = self.back_ms.pop(name, None)
        if back_ms is None:
            back_ms = self._chance.randint(50, RESTART_MS_MAX)
        if not isinstance(process, MemberProcess):
            if process.host == name:
                self._clients_gone += 1
                self._timeline.later(back_ms, self._replace_client)
            else:
                self._timeline.later(back_ms, self._restart_application, process.host)
            return
        if process.has_lost_power:
            self.back_ms.update((other.name, back_ms) for other in world.on_host(name) if other.is_up)
        kind = self.pending_faults.pop(name, "")
        if process.fatal is not None and kind:
            self._timeline.applied[kind] += 1
        if isinstance(process.fatal, StorageFailed):
            self._timeline.hit("storage_failed")
        self._count_found_damage(name, process.fatal)
        if process.is_crashed_within:
            self._timeline.applied["crash_within"] += 1
            self._timeline.hit("crash_within_round")
        if not world.up_members:
            self._timeline.hit("all_members_down")
        if name not in self._absent:
            self._timeline.later(back_ms, self.restart, name)

    def _replace_client(self) -> None:
        """Start a new client with a new name."""
        world = self._world
        self._clients_gone -= 1
        name = ""
        while not name or name in world.processes:
            self._client_serial += 1
            name = f"c{self._client_serial}"
        self.on_restart(world.start_client(name, list(world.members.values())))

    def _restart_application(self, host: str) -> None:
        for process in self._world.on_host(host)[1:]:
            if not process.is_up and host not in self.gone:
                self.on_restart(self._world.application(host))

    def restart(self, name: str) -> None:
        world = self._world
        before = world.processes.get(name)
        if name in self._absent or (before is not None and before.is_up):
            return
        disk = world.disks[name]
        prepare = self.preparations.pop(name, None)
        if prepare is not None:
            prepare(disk)
        elif name in self.damaged_disks:
            world.expect(name, StorageCorrupt)
        else:
            self.expect_as_its_disk_is(name)
        fatal_count = len(world.fatal)
        is_damaged = name in self.changed_disks or self.damaged_disks.get(name) == "bit_rot"
        process = world.try_start_member(name, is_damaged=is_damaged)
        if process is not None:
            self.changed_disks.discard(name)
            if self.damaged_disks.pop(name, None):
                disk.accept_damage()  # the damage is in unused data, or looked like an incomplete write
            self.on_restart(process)
            return
        if len(world.fatal) > fatal_count:
            return  # `fatal` has the error, which ends the run
        kind = self.pending_faults.pop(name, "")
        if kind:
            self._timeline.applied[kind] += 1
        if world.stopped and world.stopped[-1][:2] == (world.now, name):
            self._count_found_damage(name, world.stopped[-1][2])
        self._repair_damage(name)
        self._timeline.later(self._chance.randint(50, RESTART_MS_MAX), self.restart, name)

    def expect_as_its_disk_is(self, name: str) -> None:
        # A full disk stays full for the next process.
        is_full = self._world.disks[name].capacity is not None
        self._world.expect(name, *((StorageFailed, StartError) if is_full else ()))

    def _count_found_damage(self, name: str, error: CoordError | None) -> None:
        if isinstance(error, StorageCorrupt) and self.damaged_disks.get(name) == "latent_rot":
            self._timeline.hit("latent_rot_found")

    def _repair_damage(self, name: str) -> None:
        if self.damaged_disks.pop(name, None) is not None:
            self._world.disks[name].repair()

    def kill_and_prepare(
        self, fault: Fault, chance: RandomStream, prepare: Callable[[SimulatedFileSystem], None]
    ) -> MemberProcess | None:
        member = self.some_member(chance)
        if member is not None:
            self.back_ms[member.name] = fault.duration_ms
            if chance.random() < 0.5:
                member.crash()
            else:
                member.kill()
            self.preparations[member.name] = prepare
        return member

    # -- repair ------------------------------------------------------------------------------------------------------

    def heal(self, keep_dead: Collection[str]) -> None:
        """Undo the effects of all faults, and restart every stopped process that is not in `keep_dead`."""
        world = self._world
        self.preparations.clear()
        self.pending_faults.clear()
        self.back_ms.clear()
        world.heal()
        for name, disk in self.own_disks.items():
            self.end_without_restart(name)
            self.restore_disk(name, disk)
        self.own_disks.clear()
        for process in list(world.processes.values()):
            process.end_slowness()
            process.sends_left = None
            process.resume()
        for name in list(self.damaged_disks):
            self._repair_damage(name)
        for disk in world.disks.values():
            disk.heal()
            disk.capacity = disk.crash_at = None
        self._absent = set(keep_dead)
        self.gone = frozenset(keep_dead)
        for place, name in enumerate(sorted(keep_dead)):
            process = world.processes[name]
            if process.is_up and place % 2:
                world.isolate(name)
            elif process.is_up:
                process.crash()
        for name in world.members:
            world.expect(name)
            self.restart(name)
            self._restart_application(name)
        for _ in range(self._clients_gone):
            self._replace_client()

    def end_without_restart(self, name: str) -> None:
        """Kill a member and prevent it from being restarted automatically."""
        self._absent.add(name)
        process = self._world.processes[name]
        if process.is_up:
            process.kill()

    def restore_disk(self, name: str, disk: SimulatedFileSystem) -> None:
        disk.kill()
        self._world.disks[name] = disk
        self._absent.discard(name)

    # -- targets -----------------------------------------------------------------------------------------------------

    def some_member(self, chance: RandomStream, *, may_stand_still: bool = False) -> MemberProcess | None:
        """Return a random running member that is using its own disk, or None if there is none."""
        members = [
            p
            for p in self._world.up_members
            if p.name not in self.own_disks
            and (may_stand_still or not p.is_paused)
            and (p.kernel.is_formed or self._hits_unformed)
        ]
        return chance.choice(members) if members else None

    def some_process(self, chance: RandomStream) -> Process | None:
        running = [p for p in self._world.processes.values() if p.is_up]
        return chance.choice(running) if running else None
