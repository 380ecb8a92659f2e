"""Tests of the refusal of members that are older than 0.8.0, with the log on disk and in etcd."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.world import World
from coordlib.wire.messages import Profile, Refusal
from tests.simulation.etcd import SimulatedEtcd
from tests.support.harnesses.node import (
    TIMEOUT_MS,
    TOO_OLD_FEATURES,
    all_caught_up,
    all_have_leader,
    follower_of,
    leader_of,
    running,
    separate,
    start_too_old,
    write,
)

on_both_logs = pytest.mark.parametrize("log", ["disk", "etcd"])


@contextmanager
def cluster(log: str, *, is_too_old: bool = False) -> Iterator[World]:
    """Yield a cluster of three members that has a leader."""
    with World(1) as world:
        if log == "etcd":
            world.etcd = SimulatedEtcd(world)
        for name in world.members:
            if is_too_old:
                start_too_old(world, name)
            else:
                world.start_member(name)
        assert world.run(TIMEOUT_MS, lambda: all_have_leader(world))
        world.run(2000)
        yield world


def stop_follower(world: World) -> str:
    follower = follower_of(world)
    follower.kill()
    world.run(3000)  # its lease in etcd expires
    return follower.name


def logged_refusals(member: MemberProcess) -> list[str]:
    return sorted(event.fields["peer"] for event in member.events if event.name == "members.too-old")


def refusals_in_status(member: MemberProcess) -> list[str]:
    problems = member.kernel.status(member.clock())["problems"]
    return sorted(text.split("'")[1] for text in problems if "Upgrade it to 0.8.0 first" in text)


def assert_all_work_together(world: World) -> None:
    def are_all_connected() -> bool:
        return all(len(member.kernel.reachable_members()) == 2 for member in world.up_members)

    assert world.run(TIMEOUT_MS, lambda: all_have_leader(world) and are_all_connected())
    write(leader_of(world), 1)
    assert world.run(TIMEOUT_MS, lambda: all_caught_up(world))
    assert not any(refusals_in_status(member) for member in world.up_members)


@on_both_logs
def test_a_new_member_takes_no_part_in_an_old_cluster_and_can_be_rolled_back(log: str) -> None:
    with cluster(log, is_too_old=True) as world:
        name = stop_follower(world)
        old_names = [member.name for member in world.up_members]
        leader = leader_of(world)
        term = leader.kernel.log.term
        new = world.start_member(name)
        world.run(2000)
        assert refusals_in_status(new) == old_names
        write(leader, 3)
        world.run(10_000)
        assert (world.leader, leader.kernel.log.term) == (leader, term)
        assert not new.kernel.has_usable_leader
        assert logged_refusals(new) == old_names
        new.kill()
        start_too_old(world, name)
        assert_all_work_together(world)


@on_both_logs
@pytest.mark.parametrize("delay_ms", [0, 2000])
def test_a_new_member_does_not_succeed_an_old_leader(log: str, delay_ms: int) -> None:
    with cluster(log, is_too_old=True) as world:
        new = world.start_member(stop_follower(world))
        world.run(delay_ms)
        leader = leader_of(world)
        leader.leave()
        assert not world.run(10_000, lambda: new.is_leader)
        start_too_old(world, leader.name)
        assert not world.run(5000, lambda: new.is_leader)
        write(leader_of(world), 1)


@on_both_logs
def test_new_members_take_over_once_no_old_one_is_left(log: str) -> None:
    with cluster(log, is_too_old=True) as world:
        for name in world.members:
            world.member(name).kill()
            world.start_member(name)
            world.run(5000)
        assert_all_work_together(world)


@on_both_logs
def test_an_old_member_is_refused_without_harm_until_it_is_upgraded(log: str) -> None:
    with cluster(log) as world:
        name = stop_follower(world)
        healthy = world.up_members
        leader = leader_of(world)
        term = leader.kernel.log.term
        old = start_too_old(world, name)
        world.run(20_000)
        write(leader, 3)
        assert (world.leader, leader.kernel.log.term) == (leader, term)
        for member in healthy:
            assert logged_refusals(member) == refusals_in_status(member) == [name]
            assert name not in member.kernel.reachable_members()
        if log == "disk":
            assert not old.kernel.has_usable_leader  # so its clients turn to the other members
        old.kill()
        world.start_member(name)
        assert_all_work_together(world)


def test_an_old_member_that_wins_the_leader_key_loses_it_again() -> None:
    with cluster("etcd") as world:
        old = start_too_old(world, stop_follower(world))
        world.run(2000)
        successor = next(member for member in world.up_members if member is not old and not member.is_leader)
        successor.kernel.log._should_campaign = lambda *_: False  # type: ignore[attr-defined]
        leader_of(world).kill()
        assert world.run(TIMEOUT_MS, lambda: old.is_leader)
        del successor.kernel.log._should_campaign  # type: ignore[attr-defined]
        assert world.run(1000, lambda: successor.is_leader and not old.is_leader)
        assert not world.run(10_000, lambda: old.is_leader)


def test_a_leader_in_etcd_does_not_hand_over_to_a_majority_of_old_members() -> None:
    with cluster("etcd") as world:
        for name in [stop_follower(world), stop_follower(world)]:
            start_too_old(world, name)
        leader = leader_of(world)
        assert not world.run(15_000, lambda: not leader.is_leader)


@on_both_logs
def test_a_member_can_restart_while_an_old_one_is_present(log: str) -> None:
    with cluster(log) as world:
        old = start_too_old(world, stop_follower(world))
        world.run(2000)
        follower = next(member for member in world.up_members if member is not old and not member.is_leader)
        follower.kill()
        restarted = world.start_member(follower.name)
        world.run(8000)
        assert restarted.kernel.has_usable_leader
        write(restarted, 1)


def test_an_old_member_cannot_stop_another_by_refusing_its_disk() -> None:
    with running(1) as world:
        kernel = leader_of(world).kernel
        name = stop_follower(world)
        refusal = (0, Refusal("disk-differs", "its data_dir was wiped"))
        kernel.peer_incarnation(name, 7)
        kernel.peer_messages(name, [(0, Profile(1, True, tuple(TOO_OLD_FEATURES))), refusal], 0)
        kernel.peer_messages(name, [refusal], 0)  # a refusal that got through would raise `StartError`
        assert refusals_in_status(leader_of(world)) == [name]


def test_empty_members_do_not_bootstrap_a_second_cluster_beside_an_old_member() -> None:
    with World(1) as world:
        start_too_old(world, "n3")
        empty = [world.start_member(name, bootstrap=True) for name in ("n1", "n2")]
        world.run(10_000)
        for member in empty:
            assert not member.kernel.is_formed
            assert refusals_in_status(member) == ["n3"]
        world.member("n3").kill()
        world.start_member("n3")
        assert_all_work_together(world)


@on_both_logs
def test_a_current_member_is_never_refused_after_a_restart_or_a_reconnect(log: str) -> None:
    with cluster(log) as world:
        world.start_member(stop_follower(world))
        assert_all_work_together(world)
        separate(world, "n1", "n2", "n3")
        world.run(10_000)
        world.heal()
        assert_all_work_together(world)
        assert not any(logged_refusals(member) for member in world.up_members)
