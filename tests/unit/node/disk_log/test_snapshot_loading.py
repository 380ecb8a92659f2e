"""Tests of a follower that has discarded its state, and is loading the leader's snapshot."""

from __future__ import annotations

import pytest

from coordlib.config.model import Tuning
from coordlib.machine.maps import Maps
from coordlib.node.member import disk
from coordlib.wire.messages import LocalQuery
from tests.support.harnesses.node import TIMEOUT_MS, all_caught_up, follower_of, leader_of, running, write

LOAD_MS = 60_000


@pytest.fixture
def world():
    with running(5, tuning=Tuning(snapshot_entries=30, entries_retained=5)) as world:
        yield world


@pytest.fixture
def loading(world, monkeypatch):
    """Return a follower that has begun to load a snapshot, which takes many election timeouts."""
    away = follower_of(world)
    write(leader_of(world), 1)
    away.kill()
    write(leader_of(world), 40)
    follower = world.start_member(away.name)
    read_snapshot = follower._disk.read_snapshot

    def read_slowly():
        for piece in read_snapshot():
            follower.lag_ms += 20
            yield piece

    monkeypatch.setattr(disk, "READ_SIZE_BYTES", 100)
    monkeypatch.setattr(follower._disk, "read_snapshot", read_slowly)
    assert world.run(TIMEOUT_MS, lambda: follower.machine.is_loading)
    return follower


def third_member(world, loading):
    return next(member for member in world.up_members if member not in (loading, leader_of(world)))


def test_a_loading_follower_keeps_its_leader_in_office_and_commits_writes(world, loading):
    leader = leader_of(world)
    term = leader.raft.term
    third_member(world, loading).kill()
    world.run(2000)
    write(leader, 3)
    assert loading.machine.is_loading
    assert loading.machine.size_bytes == 0
    assert world.run(LOAD_MS, lambda: all_caught_up(world))
    assert (leader.is_leader, leader.raft.term) == (True, term)
    assert loading.machine.digest() == leader.machine.digest()


@pytest.mark.parametrize("departure", ["kill", "leave"])
def test_the_leadership_does_not_pass_to_a_loading_follower(world, loading, departure):
    third = third_member(world, loading)
    world.run(500)
    getattr(leader_of(world), departure)()
    assert world.run(TIMEOUT_MS, lambda: third.is_leader)
    assert loading.machine.is_loading


def test_a_loading_follower_answers_queries_only_once_it_has_the_state(world, loading):
    local = loading.kernel.group.local
    local.ask(b"route", LocalQuery(1, 0, Maps.size.encode(b"m")), loading.clock())
    assert not local.replies
    assert world.run(LOAD_MS, lambda: all_caught_up(world))
    local.ask(b"route", LocalQuery(2, 0, Maps.size.encode(b"m")), loading.clock())
    assert local.replies[b"route"][0].body == leader_of(world).machine.query(Maps.size.encode(b"m"))


def test_a_follower_that_crashes_while_it_loads_restarts_with_the_snapshot(world, loading):
    index = loading.raft.log.snapshot.index
    loading.crash()
    assert world.start_member(loading.name).machine.applied_index == index
    assert world.run(TIMEOUT_MS, lambda: all_caught_up(world))


def test_a_check_of_the_events_waits_for_the_state(world, loading):
    scrubber = loading.kernel._scrubber
    scrubber.check_all()
    scrubber.schedule()
    world.run(1000)
    assert scrubber.status()["is_checking"]
    assert world.run(LOAD_MS, lambda: not scrubber.status()["is_checking"])
