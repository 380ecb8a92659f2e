"""
Faults of the simulated network: partitions, delayed messages and reset connections.

Traffic is blocked by *pair*. A pair is (sender, receiver), so it covers one direction. A member's name in a pair stands
for its whole host, including the application that runs there. There are two ways to block a pair:

* A *cut* blocks traffic, and the connections time out after `KEEPALIVE_MS`, losing messages. `uncut_all` ends it.
* A *hold* only delays messages, and the connections stay open. `release_all` ends it, and the delayed messages then
  arrive together, in a *burst*.

A *mark* is the name of a situation that a fault is meant to cause, such as a burst. Tests count the marks to check
their coverage. `kinds.FAULT_KINDS` describes each kind of fault.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum, auto
from itertools import permutations, product
from typing import Final, NamedTuple

from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.faults.kinds import Fault
from coordlib.testing.simulation.faults.restarts import Restarter
from coordlib.testing.simulation.faults.timeline import FaultTimeline
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.network import KEEPALIVE_MS, Pair
from coordlib.testing.simulation.world import World

__all__ = ["NetworkFaults"]

RETURN_STEP_MS: Final = 20  # the interval between the steps of a `return_leader` fault
BURST_FRAMES_MIN: Final = 2  # the number of delayed frames that count as a burst when they arrive together


def _both_ways(group: Sequence[str], other_group: Sequence[str]) -> list[Pair]:
    """Return the pairs between each name in `group` and each name in `other_group`, in both directions."""
    pairs: list[Pair] = []
    for one, other in product(group, other_group):
        pairs += [(one, other), (other, one)]
    return pairs


class _MutedLeader(NamedTuple):
    """A leader whose outgoing `pairs` were cut at the time `since_ms` by a `mute_leaders` fault."""

    since_ms: int
    term: int
    pairs: list[Pair]
    is_first: bool  # True for the first leader that the fault has muted


class _Plan(Enum):
    """What a `return_leader` fault is waiting for, and what it will do then."""

    RELEASE_ON_RETURN = auto()  # once the original leader is re-elected, deliver the late replies
    CUT_ON_RETURN = auto()  # once it is re-elected, cut it off again, and change to the next plan
    RELEASE_AFTER_TAKEOVER = auto()  # once there has been another election, wait for `delay_ms` and deliver them


class _ReturningLeader:
    """The state of a `return_leader` fault, which delays replies to a leader until it is elected for a second time."""

    def __init__(self, name: str, term: int, late: Sequence[str], until_ms: int) -> None:
        self.name = name  # the original leader
        self.term = term  # the latest term in which the fault has blocked it
        self.late = late  # the members whose replies to it are delayed
        self.until_ms = until_ms  # when the fault gives up
        self.held = [(member, name) for member in late]  # the pairs whose messages are delayed
        self.cut: list[Pair] = []  # the pairs that are blocked until another member leads
        self.plan = _Plan.RELEASE_ON_RETURN
        self.delay_ms = 0  # after a second cut, how long its successor leads before the late replies arrive


class NetworkFaults:
    """
    The faults of the network.

    Each public method applies the kind of fault with its name, and returns the processes that it has hit. See
    `FaultInjector.apply` for the arguments. `isolate`, `mute`, `deafen` and `hold` implement the kinds whose names have
    the suffix "_leader", for which the injector passes the leader as `target`.
    """

    def __init__(self, world: World, timeline: FaultTimeline, restarter: Restarter) -> None:
        self._world = world
        self._timeline = timeline
        self._restarter = restarter

    def _some_pair(self, chance: RandomStream, target: MemberProcess | None = None) -> tuple[str, str]:
        """Return the names of two random members, one of which is `target` if that is given."""
        one, other = chance.sample(list(self._world.members), 2)
        if target is None or target.name == other:
            return one, other
        return target.name, other

    def _cut(self, fault: Fault, pairs: Sequence[Pair], victims: list[str] | None = None) -> list[str]:
        """
        Cut `pairs` for the duration of the fault, and return the `victims`, which default to the ends of all pairs.

        Do nothing and return [] if no pair has both ends up.
        """
        processes = self._world.processes
        if not any(processes[one].is_up and processes[other].is_up for one, other in pairs):
            return []
        self._world.cut_all(pairs)
        self._timeline.later(fault.duration_ms, self._world.uncut_all, pairs)
        return victims or sorted({name for pair in pairs for name in pair})

    def isolate(self, fault: Fault, chance: RandomStream, target: MemberProcess) -> list[str]:
        return self._cut(fault, self._world.pairs_around(target.name), [target.name])

    def isolate_member(self, fault: Fault, chance: RandomStream, target: MemberProcess | None = None) -> list[str]:
        member = target or self._restarter.some_member(chance)
        return [] if member is None else self.isolate(fault, chance, member)

    def mute(self, fault: Fault, chance: RandomStream, target: MemberProcess) -> list[str]:
        outgoing = [(target.name, name) for name in self._world.members if name != target.name]
        return self._cut(fault, outgoing, [target.name])

    def mute_leaders(self, fault: Fault, chance: RandomStream) -> list[str]:
        """Block the outgoing messages of each new leader in turn, so that the members' logs diverge (Raft figure 7)."""
        self._mute_next_leader(fault, self._world.now + fault.duration_ms, previous=None)
        return []  # it takes effect only when `_mute_next_leader` mutes a second leader, and is counted there

    def _mute_next_leader(self, fault: Fault, until_ms: int, previous: _MutedLeader | None) -> None:
        """If there is a new leader, mute it and unmute the `previous` one. Repeat this until `until_ms`."""
        world = self._world
        if world.now >= until_ms:
            if previous is not None:
                world.uncut_all(previous.pairs)
            return
        leader = world.leader
        raft = leader.raft if leader is not None else None
        is_new_leader = raft is not None and (previous is None or raft.term > previous.term)
        if leader is not None and is_new_leader:
            pairs = [(leader.name, name) for name in world.members if name != leader.name]
            world.cut_all(pairs)
            if previous is not None:
                # Unmute the previous leader only after its connections have timed out. Otherwise the messages that it
                # sent while it was muted would be delivered instead of lost.
                self._timeline.at(previous.since_ms + KEEPALIVE_MS + 1, world.uncut_all, previous.pairs)
                if previous.is_first:  # this is the second leader, so the fault has now taken effect
                    self._timeline.record(fault.kind, [leader.name])
            previous = _MutedLeader(world.now, leader.raft.term, pairs, is_first=previous is None)
        # Check every millisecond, because a new leader starts to send its entries to the other members immediately.
        self._timeline.later(1, self._mute_next_leader, fault, until_ms, previous)

    def deafen(self, fault: Fault, chance: RandomStream, target: MemberProcess) -> list[str]:
        incoming = [(name, target.name) for name in self._world.members if name != target.name]
        return self._cut(fault, incoming, [target.name])

    def cut_pair(self, fault: Fault, chance: RandomStream) -> list[str]:
        one, other = self._some_pair(chance)
        return self._cut(fault, [(one, other), (other, one)])

    def cut_link(self, fault: Fault, chance: RandomStream, target: MemberProcess | None = None) -> list[str]:
        """Cut two members off from each other. Unlike `cut_pair`, this spares the applications on their hosts."""
        one, other = self._some_pair(chance, target)
        pairs = [(one, other), (other, one)]
        self._world.cut_all(pairs, spares_applications=True)
        self._timeline.later(fault.duration_ms, lambda: self._world.uncut_all(pairs, spares_applications=True))
        return [one, other] if self._world.processes[one].is_up and self._world.processes[other].is_up else []

    def silent_link(self, fault: Fault, chance: RandomStream, target: MemberProcess | None = None) -> list[str]:
        one, other = self._some_pair(chance, target)
        pairs = [(one, other), (other, one)]
        self._world.hold_all(pairs)
        self._timeline.later(fault.duration_ms, self._world.release_all, pairs)
        return [one, other]

    def cut_one_way(self, fault: Fault, chance: RandomStream) -> list[str]:
        return self._cut(fault, [self._some_pair(chance)])

    def halves(self, fault: Fault, chance: RandomStream) -> list[str]:
        """Split all hosts, including those that run only a client, into two sides with at least one member each."""
        names = list(self._world.members)
        side = set(chance.sample(names, chance.randint(1, len(names) - 1)))
        others = [client.host for client in self._world.up_clients if client.host not in names]
        side |= {name for name in others if chance.random() < 0.5}
        names += others
        return self._cut(fault, [(a, b) for a, b in permutations(names, 2) if (a in side) != (b in side)], sorted(side))

    def ring(self, fault: Fault, chance: RandomStream) -> list[str]:
        """Arrange the members in a circle, where each reaches only enough of its neighbours to form a majority."""
        names = chance.sample(list(self._world.members), len(self._world.members))
        count = len(names)
        majority = count // 2 + 1
        reach = max(1, majority // 2)  # the number of neighbours on either side to which a member stays connected
        pairs = []
        for i, j in permutations(range(count), 2):
            distance = min((i - j) % count, (j - i) % count)
            if distance > reach:
                pairs.append((names[i], names[j]))
        if not pairs:  # with three members, all are neighbours, so cut one connection to leave a line
            one, other = names[:2]
            pairs = [(one, other), (other, one)]
        return self._cut(fault, pairs)

    def bridge(self, fault: Fault, chance: RandomStream) -> list[str]:
        names = chance.sample(list(self._world.members), len(self._world.members))
        middle = len(names) // 2  # this member is in neither group, so it stays connected to both
        left = names[:middle]
        right = names[middle + 1 :]
        return self._cut(fault, _both_ways(left, right))

    def random_graph(self, fault: Fault, chance: RandomStream) -> list[str]:
        names = list(self._world.members)
        cut_chance = 0.1 + fault.strength / 2
        pairs = [(a, b) for a, b in permutations(names, 2) if chance.random() < cut_chance]
        return self._cut(fault, pairs)

    def cut_client(self, fault: Fault, chance: RandomStream) -> list[str]:
        clients = self._world.up_clients
        if not clients:
            return []
        client = chance.choice(clients).name
        names = chance.sample(list(self._world.members), chance.randint(1, len(self._world.members)))
        outgoing = [(client, name) for name in names]
        incoming = [(name, client) for name in names]
        pairs = chance.choice((outgoing, incoming, outgoing + incoming))
        return self._cut(fault, pairs, [client])

    def flapping(self, fault: Fault, chance: RandomStream) -> list[str]:
        """Cut and restore the connection between two members repeatedly, at random intervals."""
        one, other = self._some_pair(chance)
        pairs = [(one, other), (other, one)] if chance.random() < 0.5 else [(one, other)]
        frames_min = 1  # count the mark if ending a cut delivers any delayed frame
        at = 0
        while at < fault.duration_ms:
            end = at + chance.randint(30, 900)
            self._timeline.later(at, self._world.cut_all, pairs)
            self._timeline.later(end, self._end_block, self._world.uncut_all, pairs, "flapping_mended", frames_min)
            at = end + chance.randint(30, 900)
        return [one, other]

    def _hold_pairs(self, fault: Fault, pairs: list[Pair]) -> list[str]:
        """Delay the messages of `pairs` for the duration of the fault."""
        world = self._world
        world.hold_all(pairs)
        mark = f"{fault.kind}_burst"
        self._timeline.later(fault.duration_ms, self._end_block, world.release_all, pairs, mark, BURST_FRAMES_MIN)
        return sorted({sender for sender, _ in pairs})

    def _end_block(
        self, unblock: Callable[[Sequence[Pair]], None], pairs: Sequence[Pair], mark: str, frames_min: int
    ) -> None:
        """End a cut or a hold by calling `unblock(pairs)`. Count `mark` if at least `frames_min` frames arrive."""
        before = self._frames_held(pairs)
        unblock(pairs)
        if before - self._frames_held(pairs) >= frames_min:
            self._timeline.hit(mark)

    def _frames_held(self, pairs: Sequence[Pair]) -> int:
        """Return the number of frames of `pairs` that are waiting, in either direction of any connection (wire)."""
        return sum(
            len(wire.waiting[direction])
            for wire in self._world.backed_up_wires
            for direction in (0, 1)
            if wire.pairs[direction] in pairs
        )

    def hold(self, fault: Fault, chance: RandomStream, target: MemberProcess | None = None) -> list[str]:
        if target is None:
            one, other = self._some_pair(chance)
            return self._hold_pairs(fault, [(one, other)])
        outgoing = [(source, to) for source, to in self._world.pairs_around(target.name) if source == target.name]
        return self._hold_pairs(fault, outgoing)

    def reset(self, fault: Fault, chance: RandomStream) -> list[str]:
        return self._world.reset_some_link(chance)

    def reset_all(self, fault: Fault, chance: RandomStream) -> list[str]:
        names = [name for name, process in self._world.processes.items() if process.is_up]
        if not names:
            return []
        name = chance.choice(names)
        return [name] if self._world.reset_links_of(name) else []

    def return_leader(self, fault: Fault, chance: RandomStream, target: MemberProcess) -> list[str]:
        """
        Move the leadership from member A to B and back to A, and only then deliver replies from A's first term.

        A must not mistake these old replies for replies in its new term. The members whose replies are delayed are
        called *late*. The fault's strength chooses among three variants:

        * Below 0.3, if there are at least five members: A and one late member are also cut off from the others until
          B leads, so that B overwrites the entries that the two have agreed on.
        * From 0.6: A is cut off again once it is re-elected, and the late replies arrive after another member has taken
          over.
        * Otherwise: the replies arrive as soon as A is re-elected.
        """
        raft = target.raft
        others = [name for name in self._world.members if name != target.name]
        if raft is None or len(others) < 2:
            return []
        overwrites_entries = fault.strength < 0.3 and len(others) >= 4
        # In each case, the members that are not late still form a majority.
        late_count = 1 if overwrites_entries else len(others) // 2
        late = chance.sample(others, late_count)
        state = _ReturningLeader(target.name, raft.term, late, until_ms=self._world.now + fault.duration_ms)
        if fault.strength >= 0.6:
            state.plan = _Plan.CUT_ON_RETURN
        state.delay_ms = chance.randint(0, 300)
        if overwrites_entries:
            majority = [name for name in others if name not in late]
            state.cut = _both_ways([target.name, *late], majority)
        self._world.hold_all(state.held)
        self._world.cut_all(state.cut)
        self._timeline.later(chance.randint(1, 300), self._step_returning_leader, state)
        return [target.name]

    def _step_returning_leader(self, state: _ReturningLeader) -> None:
        """Take the next step of a `return_leader` fault, and repeat until the late replies are released."""
        world = self._world
        leader = self._world.leader
        raft = leader.raft if leader is not None else None

        if leader is not None and raft is not None and raft.term > state.term:  # there has been an election
            if state.plan is _Plan.RELEASE_AFTER_TAKEOVER:
                self._timeline.later(state.delay_ms, self._release_late, state)
                return
            world.uncut_all(state.cut)
            state.cut = []
            if leader.name == state.name:  # the original leader has returned
                if state.plan is _Plan.RELEASE_ON_RETURN:
                    self._release_late(state)
                    return
                self._cut_again(state, raft.term)

        if world.now >= state.until_ms:  # give up
            world.release_all(state.held)
            world.uncut_all(state.cut)
            return

        # Move the leadership away from the original leader, or back to it. During a cut, an election does that instead.
        if leader is not None and raft is not None and not state.cut:
            successors = [name for name in world.members if name not in (leader.name, *state.late)]
            successor = successors[0] if leader.name == state.name else state.name
            raft.transfer_leadership(successor)
            leader.wake()
        self._timeline.later(RETURN_STEP_MS, self._step_returning_leader, state)

    def _release_late(self, state: _ReturningLeader) -> None:
        """Finish a `return_leader` fault by delivering the delayed replies and ending any cut."""
        self._end_block(self._world.release_all, state.held, "return_leader_burst", frames_min=1)
        self._world.uncut_all(state.cut)

    def _cut_again(self, state: _ReturningLeader, term: int) -> None:
        """Isolate the re-elected leader, so that another member takes over before the delayed replies are delivered."""
        state.plan = _Plan.RELEASE_AFTER_TAKEOVER
        state.term = term
        others = [name for name in self._world.members if name != state.name and name not in state.late]
        state.cut = _both_ways([state.name], others)
        self._world.cut_all(state.cut)
        to_late_members = [(state.name, name) for name in state.late]
        self._world.hold_all(to_late_members)
        state.held += to_late_members
