"""Tests of comparing the members' states at one log index. They run in the simulator."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from coordlib.config.model import Tuning
from coordlib.machine.locks import Locks
from coordlib.monitoring.comparison import ATTEMPTS_MAX, StateComparison
from coordlib.monitoring.health import Survey
from coordlib.node.member.digests import IDLE_MS_MAX, OPEN_MAX, PAUSE_MS_MIN
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.world import World
from coordlib.wire.messages import DigestStage
from tests.support.harnesses.node import follower_of, leader_of, running, separate, write

SLICE_BYTES = 500


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setattr("coordlib.node.member.digests.SLICE_BYTES", SLICE_BYTES)
    with running(5, tuning=Tuning(snapshot_entries=30)) as world:
        write(leader_of(world), 40)
        world.run(1000)
        yield world


def ask(member: MemberProcess, index: int, route: bytes = b"doctor") -> dict[str, Any]:
    return member.kernel.group.digests.ask(route, index, member.clock())


def begin(world: World) -> StateComparison:
    statuses = {member.name: member.kernel.status(member.clock()) for member in world.up_members}
    return StateComparison(Survey("shop", statuses), world.up_members[0].clock())


def finish(world: World, comparison: StateComparison, load: Callable[[], object] = lambda: None) -> StateComparison:
    while comparison.pending:
        load()
        world.run(100)
        asked = [member for member in world.up_members if member.name in comparison.pending]
        replies = {member.name: ask(member, comparison.index) for member in asked}
        comparison.receive(replies, world.up_members[0].clock())
    return comparison


def test_members_agree_under_load_after_one_has_restarted_from_a_snapshot(world: World) -> None:
    follower = follower_of(world)
    follower.crash()
    follower = world.start_member(follower.name)
    assert follower.kernel.log.snapshot_index
    assert finish(world, begin(world), lambda: write(leader_of(world), 7)).groups == [["n1", "n2", "n3"]]
    world.run(1000)
    assert not any(member.machine.counters["snapshots_open"] for member in world.up_members)


def test_a_difference_is_found_under_load(world: World) -> None:
    world.up_members[1].machine.kind(Locks).grants += 1
    assert finish(world, begin(world), lambda: write(leader_of(world), 7)).groups == [["n1", "n3"], ["n2"]]


def test_a_comparison_succeeds_without_writing_if_the_load_stops(world: World) -> None:
    comparison = begin(world)
    write(leader_of(world), 10)
    last_index = leader_of(world).kernel.log.last_index
    assert finish(world, comparison).groups == [["n1", "n2", "n3"]]
    assert comparison.index == leader_of(world).kernel.log.last_index == last_index


def test_a_member_that_is_cut_off_is_left_out_instead_of_differing(world: World) -> None:
    name = follower_of(world).name
    separate(world, name, "n1", "n2", "n3")
    write(leader_of(world), 1)
    comparison = finish(world, begin(world))
    assert comparison.failures == {name: "it is too far behind"}
    assert comparison.groups == [comparison.majority]


def test_a_comparison_gives_up_if_every_attempt_is_too_late(world: World) -> None:
    comparison = begin(world)
    for _ in range(ATTEMPTS_MAX):
        comparison.receive({"n1": {"stage": DigestStage.MISSED, "applied_index": comparison.index + 1}}, 0)
    assert list(comparison.failures) == ["n1", "n2", "n3"]


def test_a_digest_is_computed_in_slices_and_ignores_later_writes(world: World) -> None:
    leader = leader_of(world)
    index = leader.machine.applied_index
    expected = leader.machine.digest()
    begin_ms = leader.clock()
    ask(leader, index)
    write(leader, 2)
    assert 0 < ask(leader, index)["hashed_bytes"] <= SLICE_BYTES * (leader.clock() - begin_ms) / PAUSE_MS_MIN
    assert ask(leader, index)["stage"] == DigestStage.HASHING
    world.run(1000)
    assert ask(leader, index)["digest"] == expected


def test_abandoned_digests_are_limited_in_number_and_time_out(world: World) -> None:
    leader = leader_of(world)
    for number in range(OPEN_MAX):
        ask(leader, 10_000, bytes([number]))
    assert ask(leader, 10_000)["stage"] == DigestStage.BUSY
    world.run(IDLE_MS_MAX + 1000)
    assert ask(leader, 10_000)["stage"] == DigestStage.WAITING
