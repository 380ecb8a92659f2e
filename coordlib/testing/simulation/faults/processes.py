"""
Faults that make simulated members and clients crash, leave, pause or slow down.

A *crash* is a power failure of the member's host: unsynced data may be lost, and the application on that host stops
too. A *kill* stops only the one process, as `kill -9` does. To *leave* is to shut down cleanly.

No fault restarts a process itself. It sets `Restarter.downtime_ms` before it stops the process, and the restarter then
starts the process again after that time. `kinds.FAULT_KINDS` describes each kind of fault.
"""

from __future__ import annotations

from coordlib.testing.disk import SimulatedFileSystem
from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.faults.kinds import Fault
from coordlib.testing.simulation.faults.restarts import Restarter
from coordlib.testing.simulation.faults.timeline import FaultTimeline
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.network import Pair
from coordlib.testing.simulation.world import Process, World

__all__ = ["ProcessFaults"]


class ProcessFaults:
    """
    The faults of processes.

    Each public method applies the kind of fault with its name, and returns the processes that it has hit. See
    `FaultInjector.apply` for the arguments.
    """

    def __init__(self, world: World, timeline: FaultTimeline, restarter: Restarter) -> None:
        self._world = world
        self._timeline = timeline
        self._restarter = restarter

    def crash(self, fault: Fault, chance: RandomStream, target: MemberProcess | None = None) -> list[str]:
        member = target or self._restarter.some_member(chance, may_be_paused=True)
        if member is None:
            return []
        self._restarter.downtime_ms[member.name] = fault.duration_ms
        member.crash()
        return [member.name]

    def kill(self, fault: Fault, chance: RandomStream, target: MemberProcess | None = None) -> list[str]:
        member = target or self._restarter.some_member(chance, may_be_paused=True)
        if member is None:
            return []
        self._restarter.downtime_ms[member.name] = fault.duration_ms
        member.kill()
        return [member.name]

    def crash_within(self, fault: Fault, chance: RandomStream) -> list[str]:
        """Arrange for a member to crash in the middle of its work, just before some future disk operation or send."""
        member = self._restarter.some_member(chance)
        if member is not None:
            self._restarter.downtime_ms[member.name] = fault.duration_ms
            operations_max = round(5 * 100**fault.strength)  # from 5 to 500
            member.crash_within(operations_max, chance)
        return []  # counted when the crash occurs

    def crash_at_start(self, fault: Fault, chance: RandomStream) -> list[str]:
        """Stop a member, and arrange for it to crash during one of the first disk operations of its next start."""
        operations = chance.randint(0, 8)

        def prepare(disk: SimulatedFileSystem) -> None:
            disk.crash_at = disk.modifications + operations

        member = self._restarter.kill_and_prepare(fault, chance, prepare)
        return [] if member is None else [member.name]

    def _end_all(self, fault: Fault, chance: RandomStream, *, is_crash: bool) -> list[str]:
        members = self._world.up_members
        for member in members:
            self._restarter.downtime_ms[member.name] = chance.randint(min(50, fault.duration_ms), fault.duration_ms)
        for member in members:
            if is_crash:
                member.crash()
            else:
                member.kill()
        return [member.name for member in members]

    def crash_all(self, fault: Fault, chance: RandomStream) -> list[str]:
        return self._end_all(fault, chance, is_crash=True)

    def kill_all(self, fault: Fault, chance: RandomStream) -> list[str]:
        return self._end_all(fault, chance, is_crash=False)

    def leave(self, fault: Fault, chance: RandomStream) -> list[str]:
        member = self._restarter.some_member(chance)
        if member is None:
            return []
        # Usually the whole host shuts down. Sometimes only the member does, as when a newer version replaces it.
        leaving = [member] if chance.random() < 0.25 else self._world.on_host(member.name)
        for process in leaving:
            if process.is_up:
                self._restarter.downtime_ms[process.name] = fault.duration_ms
                process.leave()
        return [member.name]

    def hand_over(self, fault: Fault, chance: RandomStream, target: MemberProcess) -> list[str]:
        """Make the leader `target` transfer its leadership. This implements the kind `hand_over_leader`."""
        raft = target.raft  # None if the log is stored in etcd
        has_started = target.kernel.log.hand_over() if raft is None else raft.transfer_leadership()
        if not has_started:
            return []
        target.wake()
        return [target.name]

    def restart_storm(self, fault: Fault, chance: RandomStream) -> list[str]:
        member = self._restarter.some_member(chance)
        if member is None:
            return []
        at = 0
        while at < fault.duration_ms:
            downtime_ms = chance.randint(10, 100)
            self._timeline.later(at, self._kill_by_name, member.name, downtime_ms)
            at += downtime_ms + chance.randint(10, 500)
        return [member.name]

    def _kill_by_name(self, name: str, downtime_ms: int) -> None:
        process = self._world.processes[name]
        if process.is_up:
            self._restarter.downtime_ms[name] = downtime_ms
            process.kill()

    def pause(self, fault: Fault, chance: RandomStream, target: Process | None = None) -> list[str]:
        if target is None:
            running = [p for p in self._world.processes.values() if p.is_up and not p.is_paused]
            if not running:
                return []
            target = chance.choice(running)
        target.pause()
        self._timeline.later(fault.duration_ms, target.resume)
        return [target.name]

    def suspend(self, fault: Fault, chance: RandomStream) -> list[str]:
        """Pause all processes on a member's host and cut the host off, as when a machine goes to sleep."""
        member = self._restarter.some_member(chance)
        if member is None:
            return []
        pairs = self._world.pairs_around(member.name)
        self._world.cut_all(pairs)
        processes = self._world.on_host(member.name)
        for process in processes:
            process.pause()
        self._timeline.later(fault.duration_ms, self._end_suspension, processes, pairs, chance.randint(-500, 500))
        return [member.name]

    def _end_suspension(self, processes: list[Process], pairs: list[Pair], wall_step_ms: int) -> None:
        self._world.uncut_all(pairs)
        for process in processes:
            # The monotonic clock kept running, whereas the wall clock was reset with a small error.
            process.wall_offset += wall_step_ms
            process.resume()

    def slow(self, fault: Fault, chance: RandomStream) -> list[str]:
        process = self._restarter.some_process(chance)
        if process is None:
            return []
        process.slow_ms_max = round(100**fault.strength)  # from 1 to 100 ms for each iteration of its main loop
        self._timeline.later(fault.duration_ms, process.end_slowness)
        return [process.name]

    def _end_client(self, fault: Fault, chance: RandomStream, *, is_silent: bool) -> list[str]:
        """Stop a random client. If `is_silent`, its peers notice only when their connections time out."""
        clients = self._world.up_clients
        if not clients:
            return []
        client = chance.choice(clients)
        self._restarter.downtime_ms[client.name] = fault.duration_ms
        client.end(is_silent=is_silent)
        return [client.name]

    def crash_client(self, fault: Fault, chance: RandomStream) -> list[str]:
        return self._end_client(fault, chance, is_silent=True)

    def kill_client(self, fault: Fault, chance: RandomStream) -> list[str]:
        return self._end_client(fault, chance, is_silent=False)

    def pause_client(self, fault: Fault, chance: RandomStream) -> list[str]:
        clients = [client for client in self._world.up_clients if not client.is_paused]
        if not clients:
            return []
        return self.pause(fault, chance, chance.choice(clients))
