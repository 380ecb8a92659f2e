"""
The simulated operator, who restarts the processes that faults have stopped, and repairs their disks.

The world reports every stopped process to `Restarter.ended`, which schedules the restart. A member restarts under the
same name, and so does the application on its host. A client with a host of its own is replaced by one with a new name.
`Restarter.heal` undoes all faults at once.

An error that stops a member fails the run, unless it was declared in advance with `World.expect`. Before each start,
the restarter therefore declares the errors that the state of the disk justifies.

Some faults take effect only when they stop a member, so they are counted here, in `FaultTimeline.applied`. The calls of
`FaultTimeline.hit` count noteworthy situations, so that tests can check their coverage.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from coordlib.errors import CoordError, StartError, StorageCorrupt, StorageFailed
from coordlib.testing.disk import SimulatedFileSystem
from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.faults.kinds import Fault
from coordlib.testing.simulation.faults.timeline import FaultTimeline
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.world import Process, World

__all__ = ["Restarter"]

RESTART_MS_MAX: Final = 4000  # the longest downtime of a process for which no fault has planned one


class Restarter:
    """
    The record of what faults have done to each process and disk, which determines when and how the process restarts.

    A fault describes its damage in the public attributes. Faults also use this class to choose their targets, because
    it knows which members are suitable.

    Args:
        on_restart: Called with each process that has been started again.
        on_end: Called with each process that has stopped.
        hits_unformed: Whether faults may also target members that have not yet formed a cluster.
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
        self.gone: frozenset[str] = frozenset()  # the `keep_dead` members of the last `heal`
        self.on_restart = on_restart

        # What the faults have done or planned, by the name of the process.
        self.downtime_ms: dict[str, int] = {}  # the planned downtime of each process that is about to stop
        self.pending_faults: dict[str, str] = {}  # member -> the kind of fault that will stop it
        self.preparations: dict[str, Callable[[SimulatedFileSystem], None]] = {}  # see `kill_and_prepare`
        self.damaged_disks: dict[str, str] = {}  # member -> the kind of damage on its disk
        self.own_disks: dict[str, SimulatedFileSystem] = {}  # member -> its real disk, while a fault gives it another
        self.changed_disks: set[str] = set()  # members that got an old copy of their disk, and have not started since

        self._world = world
        self._timeline = timeline
        self._on_end = on_end
        self._hits_unformed = hits_unformed
        self._chance = world.choices.stream("restarts")
        self._client_serial = 0  # the number in the name of the latest replacement client
        self._clients_to_replace = 0
        # The members that must not be restarted: those in `gone`, and those passed to `end_without_restart`.
        self._held_down: set[str] = set()

    # -- ends and restarts -------------------------------------------------------------------------------------------

    def ended(self, process: Process) -> None:
        """Record that a process has stopped, and schedule its restart. Called by the world."""
        name = process.name
        self._on_end(process)
        downtime_ms = self.downtime_ms.pop(name, None)
        if downtime_ms is None:
            downtime_ms = self._draw_downtime_ms()
        if isinstance(process, MemberProcess):
            self._member_ended(process, downtime_ms)
        elif process.host == name:  # a client with a host of its own
            self._clients_to_replace += 1
            self._timeline.later(downtime_ms, self._replace_client)
        else:
            self._timeline.later(downtime_ms, self._restart_application, process.host)

    def _member_ended(self, process: MemberProcess, downtime_ms: int) -> None:
        """Count the fault that stopped a member, and schedule the member's restart."""
        world = self._world
        name = process.name
        if process.has_lost_power:
            # The host's application is about to stop too, and is down for the same time.
            self.downtime_ms.update((other.name, downtime_ms) for other in world.on_host(name) if other.is_up)
        kind = self.pending_faults.pop(name, "")
        if process.fatal is not None and kind:  # it stopped with an error, so the pending fault has taken effect
            self._timeline.record(kind, [name])
        if isinstance(process.fatal, StorageFailed):
            self._timeline.hit("storage_failed")
        self._count_found_damage(name, process.fatal)
        if process.has_crashed_mid_turn:  # a `crash_within` fault has taken effect
            self._timeline.record("crash_within", [name])
            self._timeline.hit("crash_within_round")
        if not world.up_members:
            self._timeline.hit("all_members_down")
        if name not in self._held_down:
            self._timeline.later(downtime_ms, self.restart, name)

    def _replace_client(self) -> None:
        """Start a new client with a new name."""
        world = self._world
        self._clients_to_replace -= 1
        self.on_restart(world.start_client(self._new_client_name(), list(world.members.values())))

    def _new_client_name(self) -> str:
        while True:
            self._client_serial += 1
            name = f"c{self._client_serial}"
            if name not in self._world.processes:
                return name

    def _restart_application(self, host: str) -> None:
        """Start the application on a member's host again, if there was one and it has stopped."""
        applications = self._world.on_host(host)[1:]  # the member comes first
        for process in applications:
            if not process.is_up and host not in self.gone:
                self.on_restart(self._world.application(host))

    def restart(self, name: str) -> None:
        """Start a stopped member. If it fails because of a fault, repair its disk and try again later."""
        world = self._world
        previous = world.processes.get(name)
        if name in self._held_down or (previous is not None and previous.is_up):
            return
        disk = world.disks[name]
        self._prepare_start(name, disk)
        unexpected_errors_before = len(world.fatal)
        # With an old copy of its disk, or after bit rot, the member may start with less data than it had made durable.
        is_damaged = name in self.changed_disks or self.damaged_disks.get(name) == "bit_rot"
        process = world.try_start_member(name, is_damaged=is_damaged)
        if process is not None:
            self.changed_disks.discard(name)
            if self.damaged_disks.pop(name, None):
                disk.accept_damage()  # the damage is in unused data, or looked like an incomplete write
            self.on_restart(process)
            return
        if len(world.fatal) > unexpected_errors_before:
            return  # the error was not expected, so it ends the run
        self._retry_start(name)

    def _prepare_start(self, name: str, disk: SimulatedFileSystem) -> None:
        """Apply a fault's planned change to a member's disk, if any, and declare the errors that starting may raise."""
        prepare = self.preparations.pop(name, None)
        if prepare is not None:
            prepare(disk)  # such a fault declares its errors itself
        elif name in self.damaged_disks:
            self._world.expect(name, StorageCorrupt)
        else:
            self.expect_failure_if_disk_full(name)

    def _retry_start(self, name: str) -> None:
        """Count the fault that has made a member's start fail, repair the disk, and schedule another start."""
        kind = self.pending_faults.pop(name, "")
        if kind:
            self._timeline.record(kind, [name])
        self._count_found_damage(name, self._error_of_failed_start(name))
        self._repair_damage(name)
        self._timeline.later(self._draw_downtime_ms(), self.restart, name)

    def _error_of_failed_start(self, name: str) -> CoordError | None:
        """Return the expected error with which a member has just stopped, or None if it has only crashed."""
        world = self._world
        if not world.stopped:
            return None
        last_stop = world.stopped[-1]
        return last_stop.error if last_stop.at_ms == world.now and last_stop.name == name else None

    def _draw_downtime_ms(self) -> int:
        return self._chance.randint(50, RESTART_MS_MAX)

    def expect_failure_if_disk_full(self, name: str) -> None:
        """Expect a member to fail again if its disk is still full. Otherwise, clear its expected errors."""
        if self._world.disks[name].capacity is None:
            self._world.clear_expected(name)
        else:
            self._world.expect(name, StorageFailed, StartError)

    def _count_found_damage(self, name: str, error: CoordError | None) -> None:
        """Count `latent_rot_found` if `error` shows that the member has detected the damage of a `latent_rot` fault."""
        if isinstance(error, StorageCorrupt) and self.damaged_disks.get(name) == "latent_rot":
            self._timeline.hit("latent_rot_found")

    def _repair_damage(self, name: str) -> None:
        if self.damaged_disks.pop(name, None) is not None:
            self._world.disks[name].repair()

    def kill_and_prepare(
        self, fault: Fault, chance: RandomStream, prepare: Callable[[SimulatedFileSystem], None]
    ) -> MemberProcess | None:
        """Crash or kill a random member and return it. `prepare` is applied to its disk before its next start."""
        member = self.some_member(chance)
        if member is not None:
            self.downtime_ms[member.name] = fault.duration_ms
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
        self.downtime_ms.clear()
        world.heal()  # this unblocks the network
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
            disk.capacity = None
            disk.crash_at = None
        self._make_unavailable(keep_dead)
        for name in world.members:
            world.clear_expected(name)
            self.restart(name)
            self._restart_application(name)
        for _ in range(self._clients_to_replace):
            self._replace_client()

    def _make_unavailable(self, names: Collection[str]) -> None:
        """Crash or isolate the given members, alternating between the two, and prevent their restart."""
        self._held_down = set(names)
        self.gone = frozenset(names)
        for index, name in enumerate(sorted(names)):
            process = self._world.processes[name]
            if not process.is_up:
                continue
            if index % 2:
                self._world.isolate(name)
            else:
                process.crash()

    def end_without_restart(self, name: str) -> None:
        """Kill a member and prevent it from being restarted automatically."""
        self._held_down.add(name)
        process = self._world.processes[name]
        if process.is_up:
            process.kill()

    def restore_disk(self, name: str, disk: SimulatedFileSystem) -> None:
        """Give a member its own `disk` back, and allow it to be restarted."""
        disk.kill()  # release any locks and open files that the disk's last user has left
        self._world.disks[name] = disk
        self._held_down.discard(name)

    # -- targets -----------------------------------------------------------------------------------------------------

    def some_member(self, chance: RandomStream, *, may_be_paused: bool = False) -> MemberProcess | None:
        """Return a random running member that is using its own disk, or None if there is none."""
        members = []
        for member in self._world.up_members:
            if member.name in self.own_disks:
                continue
            if member.is_paused and not may_be_paused:
                continue
            if member.kernel.is_formed or self._hits_unformed:
                members.append(member)
        return chance.choice(members) if members else None

    def some_process(self, chance: RandomStream) -> Process | None:
        running = [process for process in self._world.processes.values() if process.is_up]
        return chance.choice(running) if running else None
