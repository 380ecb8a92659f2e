"""With the log in etcd, a member that the others cannot reach does not keep the leadership."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from itertools import combinations

import pytest

from coordlib.config.model import Tuning
from coordlib.machine.locks import Locks
from coordlib.testing.simulation.member_process import MemberProcess
from tests.simulation.locks import acquire_gen
from tests.support.harnesses.etcd import EphemeralMembers
from tests.support.harnesses.node import run

Fault = Callable[[EphemeralMembers, MemberProcess], None]
SETTLE_MS = 12_000


@pytest.fixture
def fleet() -> Iterator[EphemeralMembers]:
    with EphemeralMembers() as fleet:
        yield fleet


def isolate(fleet: EphemeralMembers, member: MemberProcess) -> None:
    fleet.isolate(member.name)


def refuse_incoming(fleet: EphemeralMembers, member: MemberProcess) -> None:
    """Break the connections to `member`, as a firewall does, but leave those that it has opened."""
    del fleet.listeners[fleet.members[member.name]]
    for route in list(member.transport.routes):
        member.transport.drop_route(route)


def assert_rests_with(fleet: EphemeralMembers, *members: MemberProcess) -> None:
    fleet.run(SETTLE_MS)
    leader = fleet.leader
    assert leader is not None and leader in members
    assert not fleet.run(30_000, lambda: not leader.is_leader)


in_both_ways = pytest.mark.parametrize("fault", [isolate, refuse_incoming])


@in_both_ways
@pytest.mark.parametrize("count", [3, 4])
def test_a_leader_that_is_cut_off_hands_over_for_good(fleet: EphemeralMembers, fault: Fault, count: int) -> None:
    fleet.tuning = Tuning(priority=2)
    first = fleet.launch()
    fleet.tuning = Tuning()
    others = [fleet.launch() for _ in range(count - 1)]
    fault(fleet, first)
    assert_rests_with(fleet, *others)
    fleet.put(others[0], 1)


def test_a_successor_that_has_been_cut_off_for_as_long_hands_over_without_another_wait(fleet: EphemeralMembers) -> None:
    first, _, third, _, _ = (fleet.launch() for _ in range(5))
    fleet.isolate(first.name)
    fleet.isolate(third.name)
    fleet.until(lambda: third.is_leader)
    assert fleet.run(1500, lambda: not third.is_leader)  # it checks once a second


@pytest.mark.parametrize("unreachable", [0, 1], ids=["leader", "follower"])
def test_of_two_members_the_one_that_accepts_connections_leads(fleet: EphemeralMembers, unreachable: int) -> None:
    members = [fleet.launch(), fleet.launch()]
    refuse_incoming(fleet, members.pop(unreachable))
    assert_rests_with(fleet, *members)


@pytest.mark.parametrize(("fault", "before_ms"), [(isolate, 8000), (refuse_incoming, 8000), (refuse_incoming, 0)])
def test_a_member_that_is_cut_off_does_not_succeed_a_dead_leader(
    fleet: EphemeralMembers, fault: Fault, before_ms: int
) -> None:
    leader, cut_off = fleet.launch(), fleet.launch()
    fleet.tuning = Tuning(priority=0)  # so that it loses the race
    healthy = fleet.launch()
    fault(fleet, cut_off)
    fleet.run(before_ms)
    leader.crash()
    assert_rests_with(fleet, healthy)
    fleet.put(healthy, 1)


def test_the_only_survivor_continues_to_lead(fleet: EphemeralMembers) -> None:
    first, second, survivor = (fleet.launch() for _ in range(3))
    fleet.isolate(survivor.name)
    fleet.run(SETTLE_MS)
    first.crash()
    second.crash()
    assert_rests_with(fleet, survivor)
    fleet.put(survivor, 1)


def test_members_take_turns_if_nothing_shows_which_is_at_fault(fleet: EphemeralMembers) -> None:
    members = [fleet.launch(), fleet.launch()]
    grants = [run(member, acquire_gen(member.application, member.name, 5)) for member in members]
    fleet.isolate(members[0].name)
    for member in members * 3:
        fleet.put(member, member.name)
    fleet.heal()
    assert_rests_with(fleet, *members)
    assert not any(grant.lost for grant in grants)


def test_the_lock_of_a_dead_client_is_freed_while_members_take_turns(fleet: EphemeralMembers) -> None:
    first, second = fleet.launch(), fleet.launch()
    client = fleet.start_client("c1", [fleet.members[first.name]])
    run(client, acquire_gen(client, "lock", 5))
    fleet.isolate(first.name)
    client.crash()
    fleet.run(1000)
    assert any(second.machine.kind(Locks).all_grants())
    assert fleet.run(240_000, lambda: not any(second.machine.kind(Locks).all_grants()))


@pytest.mark.parametrize("seed", range(8))
def test_the_leadership_rests_with_a_well_connected_member_whichever_links_are_broken(
    fleet: EphemeralMembers, seed: int
) -> None:
    chance = random.Random(seed)
    names = [fleet.launch().name for _ in range(chance.randint(3, 6))]
    links = list(combinations(names, 2))
    broken = chance.sample(links, chance.randint(len(links) // 2, len(links) - 1))
    for one, other in broken:
        fleet.cut(one, other)
        fleet.run(chance.randint(0, 1500))
    counts = {name: sum(name in link for link in broken) for name in names}
    acceptable = [name for name, count in counts.items() if count == min(counts.values()) or 2 * count < len(names)]
    assert_rests_with(fleet, *map(fleet.member, acceptable))
