"""
Faults that make the disks of simulated members fail, slow down, fill up, corrupt their data or get replaced.

Many of these faults make a member stop with an error, and rightly so. Such a fault declares the error in advance with
`World.expect`, because any other error fails the run. It also records what it has done in the `Restarter`, which later
repairs the disk and starts the member again.

A cluster cannot survive every loss of data, so the faults that destroy data have preconditions. `_may_damage` keeps a
majority of the disks intact. A member that loses data without noticing keeps voting, so such a fault waits until the
other members have all of that data (`_has_no_unique_data`).

`kinds.FAULT_KINDS` describes each kind of fault.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence
from typing import Final

from coordlib.errors import StartError, StorageCorrupt, StorageFailed
from coordlib.raft.rawnode import Role
from coordlib.testing.disk import SimulatedFileSystem
from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.faults.kinds import Fault
from coordlib.testing.simulation.faults.restarts import Restarter
from coordlib.testing.simulation.faults.timeline import FaultTimeline
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.world import World

__all__ = ["DiskFaults"]

# `bit_rot` and `old_copy` poll for a moment at which the member has no data that the others lack.
POLL_ATTEMPTS: Final = 80
POLL_INTERVAL_MS: Final = 25

SECTOR_SIZE_BYTES: Final = 512


class DiskFaults:
    """
    The faults of disks.

    Each public method applies the kind of fault with its name, and returns the members that it has hit. A fault
    that takes effect only later returns [], and is counted at that time. It hits the member `target` if one is
    given, and otherwise a random one. `fault.strength`, a number from 0 to 1, selects its severity or its variant.
    """

    def __init__(self, world: World, timeline: FaultTimeline, restarter: Restarter) -> None:
        self._world = world
        self._timeline = timeline
        self._restarter = restarter

    def _expect_failure(self, fault: Fault, member: MemberProcess, *other_errors: type[StartError]) -> None:
        """Declare that `fault` will stop the member with `StorageFailed`, or with one of `other_errors`."""
        self._restarter.pending_faults[member.name] = fault.kind
        self._restarter.downtime_ms[member.name] = fault.duration_ms
        self._world.expect(member.name, StorageFailed, *other_errors)

    def _fail_operation(
        self, fault: Fault, chance: RandomStream, operation: str, target: MemberProcess | None = None
    ) -> list[str]:
        """Make one of a member's next few calls of the file system `operation`, such as "pwrite", fail."""
        member = target or self._restarter.some_member(chance)
        if member is not None and member.name not in self._restarter.damaged_disks:
            self._expect_failure(fault, member)
            is_out_of_space = operation == "pwrite" and fault.strength < 0.3
            code = errno.ENOSPC if is_out_of_space else errno.EIO
            member.fs.fail(operation, error=code, skip=chance.randint(0, 20))
        return []  # counted when it stops the member

    def fsync_fails(self, fault: Fault, chance: RandomStream, target: MemberProcess | None = None) -> list[str]:
        return self._fail_operation(fault, chance, "datasync", target)

    def write_fails(self, fault: Fault, chance: RandomStream) -> list[str]:
        return self._fail_operation(fault, chance, "pwrite")

    def read_fails(self, fault: Fault, chance: RandomStream) -> list[str]:
        """Stop a member, and make one of the first reads of its next start fail."""
        skip = chance.randint(0, 4)

        def prepare(disk: SimulatedFileSystem) -> None:
            disk.fail("pread", skip=skip)

        member = self._restarter.kill_and_prepare(fault, chance, prepare)
        if member is not None:
            self._expect_failure(fault, member)
        return []  # counted when the restart fails

    def disk_full(self, fault: Fault, chance: RandomStream, target: MemberProcess | None = None) -> list[str]:
        member = target or self._restarter.some_member(chance)
        if member is None or member.name in self._restarter.damaged_disks:
            return []
        disk = member.fs
        disk.capacity = disk.used() + chance.choice((0, 0, 0, 500, 5000))  # usually, not a single byte is left
        self._expect_failure(fault, member, StartError)
        self._timeline.later(fault.duration_ms, self._free_space, disk)
        return []  # counted when it stops the member

    @staticmethod
    def _free_space(disk: SimulatedFileSystem) -> None:
        disk.capacity = None

    def slow_disk(self, fault: Fault, chance: RandomStream) -> list[str]:
        member = self._restarter.some_member(chance)
        if member is None:
            return []
        member.write_slow_ms = round(1000**fault.strength)  # from 1 to 1000 ms
        self._timeline.later(fault.duration_ms, member.end_slowness)
        return [member.name]

    def slow_all_disks(self, fault: Fault, chance: RandomStream) -> list[str]:
        members = self._world.up_members
        for member in members:
            member.write_slow_ms = round(200 + 800 * fault.strength)
            self._timeline.later(fault.duration_ms, member.end_slowness)
        return [member.name for member in members]

    def _damage(self, fault: Fault, chance: RandomStream, disk: SimulatedFileSystem, paths: Sequence[str]) -> None:
        """Damage one of the files in `paths`, at a random place and in a random way."""
        path = chance.choice(paths)
        content = bytearray(disk.content(path))
        # A file may be padded with zeros. Aim at the part that holds data.
        used = len(content.rstrip(b"\0")) or len(content)
        place = chance.randrange(used)
        damage = chance.choice(("flipped bit", "unwritten sector", "misdirected write", "truncation"))
        if damage == "flipped bit":
            content[place] ^= 1 << chance.randrange(8)
        elif damage == "unwritten sector":
            sector = slice(place, place + SECTOR_SIZE_BYTES)
            content[sector] = bytes(len(content[sector]))
        elif damage == "misdirected write":
            source = chance.randrange(used)
            length = min(SECTOR_SIZE_BYTES, used - place, used - source)
            content[place : place + length] = content[source : source + length]
        else:
            del content[place:]
        disk.damage(path, bytes(content))

    def bit_rot(self, fault: Fault, chance: RandomStream) -> list[str]:
        """Kill a member and damage one of the files that it reads when it starts again."""
        member = self._restarter.some_member(chance)
        if member is not None:
            self._try_bit_rot(fault, chance, member, POLL_ATTEMPTS)
        return []  # counted when the damage is done

    def _try_bit_rot(self, fault: Fault, chance: RandomStream, member: MemberProcess, attempts_left: int) -> None:
        """
        Carry out `bit_rot` if that is safe now, and otherwise try again shortly.

        The damage may look like an incomplete write, which the member silently discards. It must therefore have no data
        that the other members lack.
        """
        if not member.is_up or not self._may_damage(member.name):
            return
        if member.is_paused or not self._has_no_unique_data(member):
            if attempts_left:
                self._timeline.later(POLL_INTERVAL_MS, self._try_bit_rot, fault, chance, member, attempts_left - 1)
            return
        self._timeline.record(fault.kind, [member.name])
        name = member.name
        disk = member.fs
        self._restarter.downtime_ms[name] = fault.duration_ms
        self._restarter.damaged_disks[name] = fault.kind
        member.kill()
        # A member does not read all of its streams' event files on startup, so damage to them is left to `latent_rot`.
        paths = [path for path in disk.paths() if not path.endswith(("/lock", ".events")) and disk.content(path)]
        self._damage(fault, chance, disk, paths)

    def latent_rot(self, fault: Fault, chance: RandomStream) -> list[str]:
        """Damage a finished file of a running member, which notices only when it next reads that file."""
        member = self._restarter.some_member(chance)
        if member is None or not self._may_damage(member.name):
            return []
        disk = member.fs
        segments = [path for path in disk.paths() if path.endswith(".log")]
        snapshots = [path for path in disk.paths() if path.endswith(".snap") and disk.content(path)]
        events = [path for path in disk.paths() if path.endswith(".events")]
        # The last log segment is still empty, and the one before it is being written, as is the last event file.
        paths = snapshots + segments[:-2] + events[:-1]
        if not paths:
            return []
        self._restarter.damaged_disks[member.name] = fault.kind
        self._restarter.downtime_ms[member.name] = fault.duration_ms
        self._world.expect(member.name, StorageCorrupt)
        self._damage(fault, chance, disk, paths)
        # The member might replace or remove the file without ever reading it. Half of the time, force a restart.
        if fault.strength < 0.5:
            self._timeline.later(fault.duration_ms, self._kill_rotten, member)
        return [member.name]

    def _kill_rotten(self, member: MemberProcess) -> None:
        if member.is_up and member.name in self._restarter.damaged_disks:
            member.kill()

    def wipe(self, fault: Fault, chance: RandomStream) -> list[str]:
        """Restart a member with an empty disk, which the cluster must reject. Its own disk is returned later."""
        world = self._world
        member = self._restarter.some_member(chance)
        if member is None or not self._may_damage(member.name):
            return []
        name = member.name
        others = [other for other in world.up_members if other.name != name]
        is_disk_id_recorded = all(other.kernel.membership.disks.get(name) for other in others)
        if not is_disk_id_recorded:
            return []  # the cluster formed without this member, and would accept any disk as its first
        self._take_disk(member, SimulatedFileSystem())
        world.expect(name, StartError)
        # With `is_impostor`, the simulation checks that the process has no effect on the cluster.
        process = world.try_start_member(name, is_impostor=True)
        if process is not None:
            self._restarter.on_restart(process)
        self._timeline.later(fault.duration_ms, self._return_disks, [name])
        return [member.name]

    def _take_disk(self, member: MemberProcess, substitute: SimulatedFileSystem) -> None:
        """Stop a member and give it the disk `substitute`. Its own disk is kept in `own_disks` until it is returned."""
        name = member.name
        self._restarter.end_without_restart(name)
        self._restarter.own_disks[name] = member.fs
        self._world.disks[name] = substitute

    def _return_disks(self, names: Sequence[str]) -> None:
        """Restore the members' own directories, as an operator would do after reading the error."""
        for name in names:
            self._restarter.end_without_restart(name)
        for name in names:
            self._restarter.restore_disk(name, self._restarter.own_disks.pop(name))
            self._restarter.expect_failure_if_disk_full(name)
            self._restarter.restart(name)

    def swap(self, fault: Fault, chance: RandomStream) -> list[str]:
        """Exchange the disks of two members, both of which must then refuse to start. The disks are returned later."""
        world = self._world
        unsuitable = {*self._restarter.own_disks, *self._restarter.damaged_disks}
        members = [member for member in world.up_members if member.name not in unsuitable and not member.is_paused]
        if len(members) < 2:
            return []
        one, other = chance.sample(members, 2)
        self._take_disk(one, other.fs)
        self._take_disk(other, one.fs)
        for member in (one, other):
            world.expect(member.name, StartError)
            process = world.try_start_member(member.name, is_impostor=True)
            assert process is None, "a member started with the directory of another one"
        self._timeline.later(fault.duration_ms, self._return_disks, [one.name, other.name])
        return [one.name, other.name]

    def old_copy(self, fault: Fault, chance: RandomStream) -> list[str]:
        """Copy a member's disk now, and restart the member from that outdated copy after the fault's duration."""
        member = self._restarter.some_member(chance)
        if member is not None and member.name not in self._restarter.damaged_disks:
            copy = member.fs.clone()
            copy.capacity = None  # the copy must not inherit a `disk_full` fault
            self._timeline.later(fault.duration_ms, self._try_to_install_copy, fault, member, copy, POLL_ATTEMPTS)
        return []  # counted when the disk is replaced

    def _try_to_install_copy(
        self, fault: Fault, member: MemberProcess, copy: SimulatedFileSystem, attempts_left: int
    ) -> None:
        """Replace the member's disk with `copy` if no data would be lost to the cluster, or else try again shortly."""
        name = member.name
        if not member.is_up or name in self._restarter.damaged_disks or name in self._restarter.own_disks:
            return
        if member.is_paused or not self._has_no_unique_data(member):
            if attempts_left:
                self._timeline.later(
                    POLL_INTERVAL_MS, self._try_to_install_copy, fault, member, copy, attempts_left - 1
                )
            return
        self._timeline.record(fault.kind, [name])
        self._restarter.downtime_ms[name] = 0
        member.kill()
        self._world.disks[name] = copy
        self._restarter.changed_disks.add(name)  # so that the checks at its restart allow for the lost data

    @property
    def _damaged_max(self) -> int:
        """The largest number of disks that is still a minority."""
        return (len(self._world.members) - 1) // 2

    def _may_damage(self, name: str) -> bool:
        """Return True if this member's disk is undamaged, and damaging it would leave a majority of disks intact."""
        if name in self._restarter.damaged_disks:
            return False
        affected = {*self._restarter.damaged_disks, *self._restarter.own_disks, name}
        return len(affected) <= self._damaged_max

    def _has_no_unique_data(self, member: MemberProcess) -> bool:
        """
        Return True if every other member has all the data that this member's disk could lose.

        The disk holds log entries and a vote. If all the others have the member's last entry, they have all earlier
        entries too, so every majority has them.

        A member that forgets its vote could vote twice in one term. That is harmless if the election is over. The
        member's last entry must therefore be from its current term, which proves that the term has a leader. All the
        others must have reached that term, and none may be a candidate that is still asking for votes.
        """
        raft = member.raft
        if raft is None or raft.log.last_term != raft.term:
            return False
        others = [p for p in self._world.up_members if p is not member]
        if len(others) + 1 < len(self._world.members):
            return False  # a member is down, so its log cannot be checked
        for other in others:
            other_raft = other.raft
            if other_raft is None or other_raft.term < raft.term or other_raft.role == Role.CANDIDATE:
                return False
            if other_raft.log.term_at(raft.last_index) != raft.log.last_term:
                return False
        return True
