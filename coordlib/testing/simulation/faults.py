"""
Injection of planned faults into a simulated cluster, and their repair.

A plan's faults are plain values that are drawn before the run (`fault_kinds.py`). Each fault's target is chosen using
only its own `pick`, so removing some faults does not change the others (`FaultInjector`).

Damage is limited to what README.md says a cluster can survive. At most a minority of the disks is damaged or lost at
once, and data is lost *silently* (through an old copy, or damage that resembles an incomplete write) only if all other
members have it on disk. Repairs follow docs/operate/incidents.md: wiped or swapped directories are restored, damaged
ones are read from a mirror, disk space is freed, and stopped processes are restarted.
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Any, Final, NamedTuple

from coordlib.errors import CoordError, StartError, StorageCorrupt, StorageFailed
from coordlib.raft.rawnode import Role
from coordlib.testing.disk import SimulatedFileSystem
from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.fault_kinds import LEADER_KINDS, Fault, Marks
from coordlib.testing.simulation.network import KEEPALIVE_MS, Pair
from coordlib.testing.simulation.processes import MemberProcess, Process
from coordlib.testing.simulation.world import World

__all__ = ["FaultInjector"]

RESTART_MS_MAX: Final = 4000
LEADER_ATTEMPTS: Final = 40
LEADER_ATTEMPT_MS: Final = 100
COPY_ATTEMPTS: Final = 80
ATTEMPT_MS: Final = 25
YEAR_MS: Final = 365 * 86_400_000
RETURN_STEP_MS: Final = 20
CHECK_MS: Final = 1500
CHECKS_MAX: Final = 4
WALL_STEP_MS_MIN: Final = 10_000
"""The smallest wall clock jump that can be distinguished from message delay."""
BURST_FRAMES_MIN: Final = 2


class _MutedLeader(NamedTuple):
    since_ms: int
    term: int
    pairs: list[Pair]


class _Return:
    """The state of a `return_leader` fault, which delays replies to a leader until it is elected for a second time."""

    def __init__(self, name: str, late: Sequence[str], until_ms: int) -> None:
        self.name = name
        self.late = late
        self.until_ms = until_ms
        self.held = [(member, name) for member in late]
        self.cut: list[Pair] = []  # the pairs that are blocked until another member leads
        self.is_cut_again = False  # whether to cut it off again once it is re-elected
        self.delay_ms = 0  # how long the next leader leads before the late replies arrive
        self.terms: list[int] = []  # the terms in which it was the leader


class FaultInjector:
    """
    An injector that applies faults to a simulated world and restarts the processes that they stop.

    Args:
        on_restart: Called with each process that replaces a stopped one.
        on_end: Called with each process that stops.
        hits_unformed: Whether faults may also affect members that have not yet formed a cluster.

    Attributes:
        applied: The number of faults of each kind that have taken effect.
        gone: The members that are permanently down or cut off.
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
        self._hits_unformed = hits_unformed
        self.faults = tuple(faults)
        self.applied: Counter[str] = Counter()
        self.gone: frozenset[str] = frozenset()
        self._on_restart = on_restart
        self._on_end = on_end
        self._marks = marks
        self._chance = world.choices.stream("restarts")
        self._epoch = 0  # changes with each repair, which cancels all pending actions
        self._client_serial = 0
        self._clients_gone = 0
        self._back_ms: dict[str, int] = {}  # the planned downtime of each process that is about to stop
        self._absent: set[str] = set()  # members without an automatic restart
        self._pending_faults: dict[str, str] = {}  # member -> the kind of fault that will stop it
        self._preparations: dict[str, Callable[[SimulatedFileSystem], None]] = {}  # run before the next start
        self._damaged_disks: dict[str, str] = {}  # member -> the kind of damage on its disk
        # The original disks of members that were given another.
        self._own_disks: dict[str, SimulatedFileSystem] = {}
        self._is_changed: set[str] = set()  # members whose disk content has been replaced
        world.on_end = self.ended

    # -- the plan ----------------------------------------------------------------------------------------------------

    def schedule(self) -> None:
        """Schedule all planned faults. Any that are already due are applied immediately."""
        for fault in self.faults:
            self._at(fault.at_ms, self._begin, fault)

    def apply(self, fault: Fault, target: MemberProcess | None = None) -> bool:
        """Apply a fault now, and return True if it took effect. `target` may be given only for `MINORITY_KINDS`."""
        chance = RandomStream(fault.pick, fault.kind)
        kind = fault.kind
        begin: Callable[..., bool] = getattr(self, f"_{kind.removesuffix('_leader')}")
        if kind.endswith("_leader"):
            leader = self.world.leader
            return begin(fault, chance, leader) if leader is not None and not leader.is_paused else False
        return begin(fault, chance) if target is None else begin(fault, chance, target)

    def _begin(self, fault: Fault, attempts: int = LEADER_ATTEMPTS) -> None:
        if self.apply(fault):
            self.applied[fault.kind] += 1
        elif fault.kind in LEADER_KINDS and attempts:
            # There is no target during an election, which is common after other faults, so try again shortly.
            self._later(LEADER_ATTEMPT_MS, self._begin, fault, attempts - 1)

    def _at(self, time_ms: int, action: Callable[..., Any], *arguments: Any) -> None:
        self.world.at(time_ms, self._run_unless_repaired, self._epoch, action, arguments)

    def _later(self, delay_ms: int, action: Callable[..., Any], *arguments: Any) -> None:
        self._at(self.world.now + delay_ms, action, *arguments)

    def _run_unless_repaired(self, epoch: int, action: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        if epoch == self._epoch:
            action(*arguments)

    # -- ends and restarts -------------------------------------------------------------------------------------------

    def ended(self, process: Process) -> None:
        """Record that a process has stopped, and schedule its restart. Called by the world."""
        world, name = self.world, process.name
        self._on_end(process)
        back_ms = self._back_ms.pop(name, None)
        if back_ms is None:
            back_ms = self._chance.randint(50, RESTART_MS_MAX)
        if not isinstance(process, MemberProcess):
            if process.host == name:
                self._clients_gone += 1
                self._later(back_ms, self._replace_client)
            else:
                self._later(back_ms, self._restart_application, process.host)
            return
        if process.has_lost_power:
            self._back_ms.update((other.name, back_ms) for other in world.on_host(name) if other.is_up)
        kind = self._pending_faults.pop(name, "")
        if process.fatal is not None and kind:
            self.applied[kind] += 1
        if isinstance(process.fatal, StorageFailed):
            self._hit("storage_failed")
        self._count_found_damage(name, process.fatal)
        if process.is_crashed_within:
            self.applied["crash_within"] += 1
            self._hit("crash_within_round")
        if not world.up_members:
            self._hit("all_members_down")
        if name not in self._absent:
            self._later(back_ms, self._restart, name)

    def _hit(self, mark: str) -> None:
        if self._marks is not None:
            self._marks.hit(mark)

    def _replace_client(self) -> None:
        """Start a new client with a new name."""
        world = self.world
        self._clients_gone -= 1
        name = ""
        while not name or name in world.processes:
            self._client_serial += 1
            name = f"c{self._client_serial}"
        self._on_restart(world.start_client(name, list(world.members.values())))

    def _restart_application(self, host: str) -> None:
        for process in self.world.on_host(host)[1:]:
            if not process.is_up and host not in self.gone:
                self._on_restart(self.world.application(host))

    def _restart(self, name: str) -> None:
        world = self.world
        before = world.processes.get(name)
        if name in self._absent or (before is not None and before.is_up):
            return
        disk = world.disks[name]
        prepare = self._preparations.pop(name, None)
        if prepare is not None:
            prepare(disk)
        elif name in self._damaged_disks:
            world.expect(name, StorageCorrupt)
        else:
            self._expect_as_its_disk_is(name)
        fatal_count = len(world.fatal)
        is_damaged = name in self._is_changed or self._damaged_disks.get(name) == "bit_rot"
        process = world.try_start_member(name, is_damaged=is_damaged)
        if process is not None:
            self._is_changed.discard(name)
            if self._damaged_disks.pop(name, None):
                disk.accept_damage()  # the damage is in unused data, or looked like an incomplete write
            self._on_restart(process)
            return
        if len(world.fatal) > fatal_count:
            return  # `fatal` has the error, which ends the run
        kind = self._pending_faults.pop(name, "")
        if kind:
            self.applied[kind] += 1
        if world.stopped and world.stopped[-1][:2] == (world.now, name):
            self._count_found_damage(name, world.stopped[-1][2])
        self._repair_damage(name)
        self._later(self._chance.randint(50, RESTART_MS_MAX), self._restart, name)

    def _expect_as_its_disk_is(self, name: str) -> None:
        # A full disk stays full for the next process.
        is_full = self.world.disks[name].capacity is not None
        self.world.expect(name, *((StorageFailed, StartError) if is_full else ()))

    def _count_found_damage(self, name: str, error: CoordError | None) -> None:
        if isinstance(error, StorageCorrupt) and self._damaged_disks.get(name) == "latent_rot":
            self._hit("latent_rot_found")

    def _repair_damage(self, name: str) -> None:
        if self._damaged_disks.pop(name, None) is not None:
            self.world.disks[name].repair()

    def is_changed(self, name: str) -> bool:
        """Return True if the member's disk content has been replaced and the member has not started since."""
        return name in self._is_changed

    # -- repair ------------------------------------------------------------------------------------------------------

    def heal(self, keep_dead: Collection[str] = frozenset()) -> None:
        """
        Clear all current and scheduled faults, and restart stopped processes.

        The members in `keep_dead` stay unavailable until the next `heal`. Half of them are crashed, and the others are
        cut off from the network.
        """
        world = self.world
        self._epoch += 1
        self._preparations.clear()
        self._pending_faults.clear()
        self._back_ms.clear()
        world.heal()
        for name, disk in self._own_disks.items():
            self._end_without_restart(name)
            self._restore_disk(name, disk)
        self._own_disks.clear()
        for process in list(world.processes.values()):
            process.slow_ms_max = process.write_slow_ms = 0
            process.effects_left = None
            process.resume()
        for name in list(self._damaged_disks):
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
            self._restart(name)
            self._restart_application(name)
        for _ in range(self._clients_gone):
            self._replace_client()

    def _end_without_restart(self, name: str) -> None:
        """Kill a member and prevent it from being restarted automatically."""
        self._absent.add(name)
        process = self.world.processes[name]
        if process.is_up:
            process.kill()

    def _restore_disk(self, name: str, disk: SimulatedFileSystem) -> None:
        disk.kill()
        self.world.disks[name] = disk
        self._absent.discard(name)

    # -- targets -----------------------------------------------------------------------------------------------------

    def _some_member(self, chance: RandomStream, *, may_stand_still: bool = False) -> MemberProcess | None:
        """Return a random running member that is using its own disk, or None if there is none."""
        members = [
            p
            for p in self.world.up_members
            if p.name not in self._own_disks
            and (may_stand_still or not p.is_paused)
            and (p.kernel.is_formed or self._hits_unformed)
        ]
        return chance.choice(members) if members else None

    def _some_pair(self, chance: RandomStream, target: MemberProcess | None = None) -> tuple[str, str]:
        one, other = chance.sample(list(self.world.members), 2)
        return (one, other) if target is None or target.name == other else (target.name, other)

    @property
    def _damaged_max(self) -> int:
        return (len(self.world.members) - 1) // 2

    def _may_damage(self, name: str) -> bool:
        return len({*self._damaged_disks, *self._own_disks, name}) <= self._damaged_max

    def _has_no_unique_data(self, member: MemberProcess) -> bool:
        """
        Return True if every other member has all the data that this member's disk could lose.

        In that case every majority has the data too. The member's vote can also be lost safely: all the others have
        reached a term in which it has entries from the leader, so there can be no further election in that term or
        earlier.
        """
        raft = member.raft
        if raft is None or raft.log.last_term != raft.term:
            return False
        others = [p for p in self.world.up_members if p is not member]
        if len(others) + 1 < len(self.world.members):
            return False
        for other in others:
            theirs = other.raft
            if theirs is None or theirs.term < raft.term or theirs.role == Role.CANDIDATE:
                return False
            if theirs.log.term_at(raft.last_index) != raft.log.last_term:
                return False
        return True

    # -- the network -------------------------------------------------------------------------------------------------

    def _cut(self, fault: Fault, pairs: Sequence[Pair]) -> bool:
        processes = self.world.processes
        if not any(processes[one].is_up and processes[other].is_up for one, other in pairs):
            return False
        self.world.cut_all(pairs)
        self._later(fault.duration_ms, self.world.mend_all, pairs)
        return True

    def _isolate(self, fault: Fault, chance: RandomStream, target: MemberProcess) -> bool:
        return self._cut(fault, self.world.pairs_around(target.name))

    def _isolate_member(self, fault: Fault, chance: RandomStream, target: MemberProcess | None = None) -> bool:
        member = target or self._some_member(chance)
        return member is not None and self._isolate(fault, chance, member)

    def _mute(self, fault: Fault, chance: RandomStream, target: MemberProcess) -> bool:
        return self._cut(fault, [(target.name, name) for name in self.world.members if name != target.name])

    def _mute_leaders(self, fault: Fault, chance: RandomStream) -> bool:
        """Block the outgoing messages of each new leader in turn, so that the members' logs diverge (Raft figure 7)."""
        self._mute_next_leader(fault, self.world.now + fault.duration_ms, [])
        return False  # counted when a second leader is muted

    def _mute_next_leader(self, fault: Fault, until_ms: int, muted: list[_MutedLeader]) -> None:
        world = self.world
        if world.now >= until_ms:
            if muted:
                world.mend_all(muted[-1].pairs)
            return
        leader = world.leader
        raft = leader.raft if leader is not None else None
        if leader is not None and raft is not None and (not muted or raft.term > muted[-1].term):
            pairs = [(leader.name, name) for name in world.members if name != leader.name]
            world.cut_all(pairs)
            if muted:
                # Wait until its connections are closed and its sent messages are lost.
                self._at(muted[-1].since_ms + KEEPALIVE_MS + 1, world.mend_all, muted[-1].pairs)
            if len(muted) == 1:
                self.applied[fault.kind] += 1
            muted.append(_MutedLeader(world.now, raft.term, pairs))
        # Check every millisecond, because the other members learn of a new leader immediately.
        self._later(1, self._mute_next_leader, fault, until_ms, muted)

    def _deafen(self, fault: Fault, chance: RandomStream, target: MemberProcess) -> bool:
        return self._cut(fault, [(name, target.name) for name in self.world.members if name != target.name])

    def _cut_pair(self, fault: Fault, chance: RandomStream) -> bool:
        one, other = self._some_pair(chance)
        return self._cut(fault, [(one, other), (other, one)])

    def _cut_link(self, fault: Fault, chance: RandomStream, target: MemberProcess | None = None) -> bool:
        one, other = self._some_pair(chance, target)
        pairs = [(one, other), (other, one)]
        self.world.cut_all(pairs, spares_applications=True)
        self._later(fault.duration_ms, lambda: self.world.mend_all(pairs, spares_applications=True))
        return self.world.processes[one].is_up and self.world.processes[other].is_up

    def _silent_link(self, fault: Fault, chance: RandomStream, target: MemberProcess | None = None) -> bool:
        one, other = self._some_pair(chance, target)
        pairs = [(one, other), (other, one)]
        self.world.hold_all(pairs)
        self._later(fault.duration_ms, self.world.release_all, pairs)
        return True

    def _cut_one_way(self, fault: Fault, chance: RandomStream) -> bool:
        return self._cut(fault, [self._some_pair(chance)])

    def _halves(self, fault: Fault, chance: RandomStream) -> bool:
        names = list(self.world.members)
        side = set(chance.sample(names, chance.randint(1, len(names) - 1)))
        others = [client.host for client in self.world.up_clients if client.host not in names]
        side |= {name for name in others if chance.random() < 0.5}
        names += others
        return self._cut(fault, [(a, b) for a in names for b in names if (a in side) != (b in side)])

    def _ring(self, fault: Fault, chance: RandomStream) -> bool:
        names = chance.sample(list(self.world.members), len(self.world.members))
        count = len(names)
        # Each member reaches a majority through its neighbours on both sides. With three members, this is a line.
        reach = max(1, (count // 2 + 1) // 2)
        pairs = [
            (names[i], names[j])
            for i in range(count)
            for j in range(count)
            if i != j and min((i - j) % count, (j - i) % count) > reach
        ]
        return self._cut(fault, pairs or [(names[0], names[1]), (names[1], names[0])])

    def _bridge(self, fault: Fault, chance: RandomStream) -> bool:
        names = chance.sample(list(self.world.members), len(self.world.members))
        middle = len(names) // 2
        left, right = names[:middle], names[middle + 1 :]
        return self._cut(fault, [pair for a in left for b in right for pair in ((a, b), (b, a))])

    def _random_graph(self, fault: Fault, chance: RandomStream) -> bool:
        names = list(self.world.members)
        pairs = [(a, b) for a in names for b in names if a != b and chance.random() < 0.1 + fault.strength / 2]
        return self._cut(fault, pairs)

    def _cut_client(self, fault: Fault, chance: RandomStream) -> bool:
        clients = self.world.up_clients
        if not clients:
            return False
        client = chance.choice(clients).name
        names = chance.sample(list(self.world.members), chance.randint(1, len(self.world.members)))
        way = chance.randrange(3)
        pairs = [(client, name) for name in names if way != 1] + [(name, client) for name in names if way != 0]
        return self._cut(fault, pairs)

    def _flapping(self, fault: Fault, chance: RandomStream) -> bool:
        one, other = self._some_pair(chance)
        pairs = [(one, other), (other, one)] if chance.random() < 0.5 else [(one, other)]
        at = 0
        while at < fault.duration_ms:
            length = chance.randint(30, 900)
            self._later(at, self.world.cut_all, pairs)
            self._later(at + length, self._end_block, self.world.mend_all, pairs, "flapping_mended", 1)
            at += length + chance.randint(30, 900)
        return True

    def _hold_pairs(self, fault: Fault, pairs: list[Pair]) -> bool:
        world = self.world
        world.hold_all(pairs)
        mark = f"{fault.kind}_burst"
        self._later(fault.duration_ms, self._end_block, world.release_all, pairs, mark, BURST_FRAMES_MIN)
        return True

    def _end_block(
        self, take_back: Callable[[Sequence[Pair]], None], pairs: Sequence[Pair], mark: str, frames_min: int
    ) -> None:
        """
        Unblock `pairs` with `take_back`.

        Increment the counter `mark` if at least `frames_min` delayed frames arrive.
        """
        before = self._frames_held(pairs)
        take_back(pairs)
        if mark and before - self._frames_held(pairs) >= frames_min:
            self._hit(mark)

    def _frames_held(self, pairs: Sequence[Pair]) -> int:
        return sum(
            len(wire.held[direction])
            for wire in self.world.held
            for direction in (0, 1)
            if wire.pairs[direction] in pairs
        )

    def _hold(self, fault: Fault, chance: RandomStream, target: MemberProcess | None = None) -> bool:
        if target is None:
            one, other = self._some_pair(chance)
            return self._hold_pairs(fault, [(one, other)])
        return self._hold_pairs(
            fault, [pair for pair in self.world.pairs_around(target.name) if pair[0] == target.name]
        )

    def _reset(self, fault: Fault, chance: RandomStream) -> bool:
        has_any = bool(self.world.links())
        self.world.reset_some_link(chance)
        return has_any

    def _reset_all(self, fault: Fault, chance: RandomStream) -> bool:
        names = [name for name, process in self.world.processes.items() if process.is_up]
        return bool(names) and self.world.reset_links_of(chance.choice(names)) > 0

    # -- processes ---------------------------------------------------------------------------------------------------

    def _crash(self, fault: Fault, chance: RandomStream, target: MemberProcess | None = None) -> bool:
        member = target or self._some_member(chance, may_stand_still=True)
        if member is None:
            return False
        self._back_ms[member.name] = fault.duration_ms
        member.crash()
        return True

    def _kill(self, fault: Fault, chance: RandomStream, target: MemberProcess | None = None) -> bool:
        member = target or self._some_member(chance, may_stand_still=True)
        if member is None:
            return False
        self._back_ms[member.name] = fault.duration_ms
        member.kill()
        return True

    def _crash_within(self, fault: Fault, chance: RandomStream) -> bool:
        member = self._some_member(chance)
        if member is not None:
            self._back_ms[member.name] = fault.duration_ms
            member.crash_within(round(5 * 100**fault.strength), chance)
        return False  # counted when the crash occurs

    def _crash_at_start(self, fault: Fault, chance: RandomStream) -> bool:
        effects = chance.randint(0, 8)

        def prepare(disk: SimulatedFileSystem) -> None:
            disk.crash_at = disk.effects + effects

        return self._kill_and_prepare(fault, chance, prepare) is not None

    def _kill_and_prepare(
        self, fault: Fault, chance: RandomStream, prepare: Callable[[SimulatedFileSystem], None]
    ) -> MemberProcess | None:
        member = self._some_member(chance)
        if member is not None:
            self._back_ms[member.name] = fault.duration_ms
            if chance.random() < 0.5:
                member.crash()
            else:
                member.kill()
            self._preparations[member.name] = prepare
        return member

    def _end_all(self, fault: Fault, chance: RandomStream, *, is_crash: bool) -> bool:
        members = self.world.up_members
        for member in members:
            self._back_ms[member.name] = chance.randint(min(50, fault.duration_ms), fault.duration_ms)
        for member in members:
            if is_crash:
                member.crash()
            else:
                member.kill()
        return bool(members)

    def _crash_all(self, fault: Fault, chance: RandomStream) -> bool:
        return self._end_all(fault, chance, is_crash=True)

    def _kill_all(self, fault: Fault, chance: RandomStream) -> bool:
        return self._end_all(fault, chance, is_crash=False)

    def _leave(self, fault: Fault, chance: RandomStream) -> bool:
        member = self._some_member(chance)
        if member is None:
            return False
        # A member leaves without its application when it is replaced by a newer version.
        leaving = [member] if chance.random() < 0.25 else self.world.on_host(member.name)
        for process in leaving:
            if process.is_up:
                self._back_ms[process.name] = fault.duration_ms
                process.leave()
        return True

    def _hand_over(self, fault: Fault, chance: RandomStream, target: MemberProcess) -> bool:
        raft = target.raft
        if not (target.kernel.log.hand_over() if raft is None else raft.transfer_leadership()):
            return False
        target.wake()
        return True

    def _return(self, fault: Fault, chance: RandomStream, target: MemberProcess) -> bool:
        """
        Move the leadership from member A to B and back to A, and only then deliver replies from A's first term.

        In one variant, A and one of the late members are cut off until B leads, so that B overwrites the entries they
        agreed on. In another, A is cut off again once re-elected, and the late replies arrive after another member has
        taken over.
        """
        raft = target.raft
        others = [name for name in self.world.members if name != target.name]
        if raft is None or len(others) < 2:
            return False
        is_replaced = fault.strength < 0.3 and len(others) >= 4
        state = _Return(
            target.name,
            chance.sample(others, 1 if is_replaced else len(others) // 2),
            self.world.now + fault.duration_ms,
        )
        state.terms.append(raft.term)
        state.is_cut_again = fault.strength >= 0.6
        state.delay_ms = chance.randint(0, 300)
        if is_replaced:
            state.cut = [
                pair
                for one in (target.name, *state.late)
                for other in others
                if other not in state.late
                for pair in ((one, other), (other, one))
            ]
        self.world.hold_all(state.held)
        self.world.cut_all(state.cut)
        self._later(chance.randint(1, 300), self._lead_again, state)
        return True

    def _lead_again(self, state: _Return) -> None:
        world, leader = self.world, self.world.leader
        raft = leader.raft if leader is not None else None
        if leader is not None and raft is not None and raft.term > state.terms[-1]:
            if len(state.terms) > 1:
                self._later(state.delay_ms, self._release_late, state, "return_leader_burst")
                return
            world.mend_all(state.cut)
            state.cut = []
            if leader.name == state.name and state.is_cut_again:
                self._cut_again(state, raft.term)
            elif leader.name == state.name:
                self._release_late(state, "return_leader_burst")
                return
        if world.now >= state.until_ms:
            self._release_late(state)
            return
        if leader is not None and raft is not None and not state.cut:
            successors = [name for name in world.members if name not in (leader.name, *state.late)]
            raft.transfer_leadership(successors[0] if leader.name == state.name else state.name)
            leader.wake()
        self._later(RETURN_STEP_MS, self._lead_again, state)

    def _release_late(self, state: _Return, mark: str = "") -> None:
        self._end_block(self.world.release_all, state.held, mark, 1)
        self.world.mend_all(state.cut)

    def _cut_again(self, state: _Return, term: int) -> None:
        """Isolate the re-elected leader, so that another member takes over before the delayed replies are delivered."""
        state.is_cut_again = False
        state.terms.append(term)
        rest = [name for name in self.world.members if name != state.name and name not in state.late]
        state.cut = [pair for name in rest for pair in ((state.name, name), (name, state.name))]
        self.world.cut_all(state.cut)
        unheard = [(state.name, name) for name in state.late]
        self.world.hold_all(unheard)
        state.held += unheard

    def _restart_storm(self, fault: Fault, chance: RandomStream) -> bool:
        member = self._some_member(chance)
        if member is None:
            return False
        at = 0
        while at < fault.duration_ms:
            away = chance.randint(10, 100)
            self._later(at, self._kill_by_name, member.name, away)
            at += away + chance.randint(10, 500)
        return True

    def _kill_by_name(self, name: str, back_ms: int) -> None:
        process = self.world.processes[name]
        if process.is_up:
            self._back_ms[name] = back_ms
            process.kill()

    def _pause(self, fault: Fault, chance: RandomStream, target: Process | None = None) -> bool:
        if target is None:
            standing = [p for p in self.world.processes.values() if p.is_up and not p.is_paused]
            if not standing:
                return False
            target = chance.choice(standing)
        target.pause()
        self._later(fault.duration_ms, target.resume)
        return True

    def _suspend(self, fault: Fault, chance: RandomStream) -> bool:
        member = self._some_member(chance)
        if member is None:
            return False
        pairs = self.world.pairs_around(member.name)
        self.world.cut_all(pairs)
        processes = self.world.on_host(member.name)
        for process in processes:
            process.pause()
        self._later(fault.duration_ms, self._end_suspension, processes, pairs, chance.randint(-500, 500))
        return True

    def _end_suspension(self, processes: list[Process], pairs: list[Pair], wall_step_ms: int) -> None:
        self.world.mend_all(pairs)
        for process in processes:
            # The monotonic clock kept running, whereas the wall clock was reset with a small error.
            process.wall_offset += wall_step_ms
            process.resume()

    def _slow(self, fault: Fault, chance: RandomStream) -> bool:
        process = self._some_process(chance)
        if process is None:
            return False
        process.slow_ms_max = round(100**fault.strength)
        self._later(fault.duration_ms, self._end_slowness, process)
        return True

    @staticmethod
    def _end_slowness(process: Process) -> None:
        process.slow_ms_max = process.write_slow_ms = 0

    # -- clocks ------------------------------------------------------------------------------------------------------

    def _some_process(self, chance: RandomStream) -> Process | None:
        running = [p for p in self.world.processes.values() if p.is_up]
        return chance.choice(running) if running else None

    def _step_wall(self, fault: Fault, chance: RandomStream) -> bool:
        process = self._some_process(chance)
        if process is None:
            return False
        step_ms = round(YEAR_MS**fault.strength)
        process.wall_offset += chance.choice((-1, 1)) * step_ms
        if step_ms >= WALL_STEP_MS_MIN:
            self._later(CHECK_MS, self._check_wall_clock, process, CHECKS_MAX)
        return True

    def _check_wall_clock(self, process: Process, checks_left: int) -> None:
        """
        Increment the coverage counter `step_wall_told` once the leader detects the jump in this process's wall clock.
        """
        leader = self.world.leader
        if leader is not None and leader.service.term and process.is_up:
            measured = leader.service.log_clock._walls.get(process.name)
            shown = process.wall_clock() - leader.clock()
            if measured is not None and abs(measured - shown) < WALL_STEP_MS_MIN // 2:
                self._hit("step_wall_told")
                return
        if checks_left:
            self._later(CHECK_MS, self._check_wall_clock, process, checks_left - 1)

    def _drift_wall(self, fault: Fault, chance: RandomStream) -> bool:
        process = self._some_process(chance)
        if process is None:
            return False
        process.set_wall_rate(chance.choice((900, 990, 999, 1001, 1010, 1100)))
        self._later(fault.duration_ms, process.set_wall_rate, 1000)
        return True

    def _drift(self, fault: Fault, chance: RandomStream) -> bool:
        process, error = self._some_process(chance), self.world.clock.rate_error_permille_max
        if process is None or not error:
            return False
        process.set_rate(1000 + chance.choice((-error, error, chance.randint(-error, error))))
        self._later(CHECK_MS, self._check_drift, process, self.world.now, process.clock(), CHECKS_MAX)
        return True

    def _check_drift(self, process: Process, since_ms: int, shown_ms: int, checks_left: int) -> None:
        """
        Increment the coverage counter `drift_felt` once the process's clock has measurably drifted from simulated time.
        """
        passed, measured = process.turned_at_ms - since_ms, process.turn_clock_ms - shown_ms
        if passed > 0 and abs(measured - passed) > 1:  # allow for rounding to whole milliseconds
            self._hit("drift_felt")
        elif checks_left and process.is_up:
            self._later(CHECK_MS, self._check_drift, process, since_ms, shown_ms, checks_left - 1)

    # -- disks -------------------------------------------------------------------------------------------------------

    def _expect_failure(self, fault: Fault, member: MemberProcess, *more: type[StartError]) -> None:
        self._pending_faults[member.name] = fault.kind
        self._back_ms[member.name] = fault.duration_ms
        self.world.expect(member.name, StorageFailed, *more)

    def _fails(self, fault: Fault, chance: RandomStream, operation: str, target: MemberProcess | None = None) -> bool:
        member = target or self._some_member(chance)
        if member is not None and member.name not in self._damaged_disks:
            self._expect_failure(fault, member)
            code = errno.ENOSPC if operation == "pwrite" and fault.strength < 0.3 else errno.EIO
            member.fs.fail(operation, error=code, skip=chance.randint(0, 20))
        return False  # counted when it stops the member

    def _fsync_fails(self, fault: Fault, chance: RandomStream, target: MemberProcess | None = None) -> bool:
        return self._fails(fault, chance, "datasync", target)

    def _write_fails(self, fault: Fault, chance: RandomStream) -> bool:
        return self._fails(fault, chance, "pwrite")

    def _read_fails(self, fault: Fault, chance: RandomStream) -> bool:
        skip = chance.randint(0, 4)

        def prepare(disk: SimulatedFileSystem) -> None:
            disk.fail("pread", skip=skip)

        member = self._kill_and_prepare(fault, chance, prepare)
        if member is not None:
            self._expect_failure(fault, member)
        return False

    def _disk_full(self, fault: Fault, chance: RandomStream, target: MemberProcess | None = None) -> bool:
        member = target or self._some_member(chance)
        if member is None or member.name in self._damaged_disks:
            return False
        disk = member.fs
        disk.capacity = disk.used() + chance.choice((0, 0, 0, 500, 5000))
        self._expect_failure(fault, member, StartError)
        self._later(fault.duration_ms, self._free_space, disk)
        return False

    @staticmethod
    def _free_space(disk: SimulatedFileSystem) -> None:
        disk.capacity = None

    def _slow_disk(self, fault: Fault, chance: RandomStream) -> bool:
        member = self._some_member(chance)
        if member is None:
            return False
        member.write_slow_ms = round(1000**fault.strength)
        self._later(fault.duration_ms, self._end_slowness, member)
        return True

    def _damage(self, fault: Fault, chance: RandomStream, disk: SimulatedFileSystem, paths: Sequence[str]) -> None:
        path = chance.choice(paths)
        content = bytearray(disk.content(path))
        used = len(content.rstrip(b"\0")) or len(content)
        place = chance.randrange(used)
        how = chance.randrange(4)
        if how == 0:
            content[place] ^= 1 << chance.randrange(8)
        elif how == 1:  # a sector that was never written
            content[place : place + 512] = bytes(len(content[place : place + 512]))
        elif how == 2:  # a write to the wrong place
            source = chance.randrange(used)
            length = min(512, used - place, used - source)
            content[place : place + length] = content[source : source + length]
        else:
            del content[place:]
        disk.damage(path, bytes(content))

    def _bit_rot(self, fault: Fault, chance: RandomStream) -> bool:
        member = self._some_member(chance)
        if member is not None:
            self._attempt_rot(fault, chance, member, COPY_ATTEMPTS)
        return False  # counted when the damage is done

    def _attempt_rot(self, fault: Fault, chance: RandomStream, member: MemberProcess, attempts: int) -> None:
        if not member.is_up or member.name in self._damaged_disks or not self._may_damage(member.name):
            return
        if member.is_paused or not self._has_no_unique_data(member):
            if attempts:
                self._later(ATTEMPT_MS, self._attempt_rot, fault, chance, member, attempts - 1)
            return
        self.applied[fault.kind] += 1
        name, disk = member.name, member.fs
        self._back_ms[name] = fault.duration_ms
        self._damaged_disks[name] = fault.kind
        member.kill()
        # Not all events are read on startup, so damage to them is left to `latent_rot`.
        paths = [path for path in disk.paths() if not path.endswith(("/lock", ".events")) and disk.content(path)]
        self._damage(fault, chance, disk, paths)

    def _latent_rot(self, fault: Fault, chance: RandomStream) -> bool:
        member = self._some_member(chance)
        if member is None or member.name in self._damaged_disks or not self._may_damage(member.name):
            return False
        disk = member.fs
        segments = [path for path in disk.paths() if path.endswith(".log")]
        snapshots = [path for path in disk.paths() if path.endswith(".snap") and disk.content(path)]
        events = [path for path in disk.paths() if path.endswith(".events")]
        # Skip the last segment, which is empty, and the segment and event file that are being written.
        paths = snapshots + segments[:-2] + events[:-1]
        if not paths:
            return False
        self._damaged_disks[member.name] = fault.kind
        self._back_ms[member.name] = fault.duration_ms
        self.world.expect(member.name, StorageCorrupt)
        self._damage(fault, chance, disk, paths)
        if fault.strength < 0.5:  # before the damaged file is replaced or removed
            self._later(fault.duration_ms, self._kill_rotten, member)
        return True

    def _kill_rotten(self, member: MemberProcess) -> None:
        if member.is_up and member.name in self._damaged_disks:
            member.kill()

    def _wipe(self, fault: Fault, chance: RandomStream) -> bool:
        world, member = self.world, self._some_member(chance)
        if member is None or member.name in self._damaged_disks or not self._may_damage(member.name):
            return False
        name = member.name
        if not all(p.name == name or p.kernel.membership.disks.get(name) for p in world.up_members):
            return False  # the cluster formed without it, and accepts any disk
        self._take_disk(member, SimulatedFileSystem())
        world.expect(name, StartError)
        process = world.try_start_member(name, is_impostor=True)
        if process is not None:
            self._on_restart(process)
        self._later(fault.duration_ms, self._return_disks, [name])
        return True

    def _take_disk(self, member: MemberProcess, other: SimulatedFileSystem) -> None:
        name = member.name
        self._end_without_restart(name)
        self._own_disks[name] = member.fs
        self.world.disks[name] = other

    def _return_disks(self, names: Sequence[str]) -> None:
        """Restore the members' own directories, as an operator would do after reading the error."""
        for name in names:
            self._end_without_restart(name)
        for name in names:
            self._restore_disk(name, self._own_disks.pop(name))
            self._expect_as_its_disk_is(name)
            self._restart(name)

    def _swap(self, fault: Fault, chance: RandomStream) -> bool:
        world = self.world
        members = [
            p
            for p in world.up_members
            if p.name not in self._own_disks and p.name not in self._damaged_disks and not p.is_paused
        ]
        if len(members) < 2:
            return False
        one, other = chance.sample(members, 2)
        self._take_disk(one, other.fs)
        self._take_disk(other, one.fs)
        for member in (one, other):
            world.expect(member.name, StartError)
            process = world.try_start_member(member.name, is_impostor=True)
            assert process is None, "a member started with the directory of another one"
        self._later(fault.duration_ms, self._return_disks, [one.name, other.name])
        return True

    def _old_copy(self, fault: Fault, chance: RandomStream) -> bool:
        member = self._some_member(chance)
        if member is not None and member.name not in self._damaged_disks:
            copy = member.fs.clone()
            copy.capacity = None
            self._later(fault.duration_ms, self._attempt_copy, fault, member, copy, COPY_ATTEMPTS)
        return False

    def _attempt_copy(self, fault: Fault, member: MemberProcess, copy: SimulatedFileSystem, attempts: int) -> None:
        name = member.name
        if not member.is_up or name in self._damaged_disks or name in self._own_disks:
            return
        if member.is_paused or not self._has_no_unique_data(member):
            if attempts:
                self._later(ATTEMPT_MS, self._attempt_copy, fault, member, copy, attempts - 1)
            return
        self.applied[fault.kind] += 1
        self._back_ms[name] = 0
        member.kill()
        self.world.disks[name] = copy
        self._is_changed.add(name)

    # -- clients -----------------------------------------------------------------------------------------------------

    def _end_client(self, fault: Fault, chance: RandomStream, *, is_silent: bool) -> bool:
        clients = self.world.up_clients
        if not clients:
            return False
        client = chance.choice(clients)
        self._back_ms[client.name] = fault.duration_ms
        client.end(is_silent=is_silent)
        return True

    def _crash_client(self, fault: Fault, chance: RandomStream) -> bool:
        return self._end_client(fault, chance, is_silent=True)

    def _kill_client(self, fault: Fault, chance: RandomStream) -> bool:
        return self._end_client(fault, chance, is_silent=False)

    def _pause_client(self, fault: Fault, chance: RandomStream) -> bool:
        clients = [client for client in self.world.up_clients if not client.is_paused]
        return bool(clients) and self._pause(fault, chance, chance.choice(clients))
