"""Tests of leader priorities, leadership transfers, and members that run an older version, in the simulator."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from coordlib import cbor
from coordlib.api.admin.admin import transfer_gen
from coordlib.api.base import ask_gen
from coordlib.api.maps.base import _MapBase
from coordlib.config.model import Tuning
from coordlib.errors import CommitTimeout, ConditionFailed, ConfigError, RemoteProtocolError, UpgradeNeeded
from coordlib.machine.counters import Counters
from coordlib.machine.features import known_features
from coordlib.node.member import profiles
from coordlib.node.member.leadership import STALLS_MAX, STALLS_MS, succession
from coordlib.sharding import group_of
from coordlib.testing.simulation.world import World
from coordlib.wire.messages import RequestKind
from tests.support.harnesses.node import ask, follower_of, leader_of, run, write


@pytest.fixture
def world() -> Iterator[World]:
    with World(5) as world:
        yield world
        assert world.fatal == []


def start(world: World, **priorities: int) -> None:
    """
    Start members, and give them time to elect a leader.

    `priorities` maps the name of each member to its priority. If it is empty, start all members with priority 1.
    """
    for name, priority in (priorities or dict.fromkeys(world.members, 1)).items():
        world.tuning = Tuning(priority=priority)
        world.start_member(name)
    world.run(4000)


def test_the_member_with_the_highest_priority_leads_whenever_it_is_running(world: World) -> None:
    start(world, n1=1, n2=2, n3=3)
    assert leader_of(world).name == "n3"
    leader_of(world).leave()
    world.run(100)
    assert leader_of(world).name == "n2"
    world.run(10_000)
    start(world, n3=3)
    term = leader_of(world).raft.term
    world.run(15_000)
    assert (leader_of(world).name, leader_of(world).raft.term) == ("n3", term)


def test_shard_leaders_are_spread_evenly_even_if_one_member_is_missing() -> None:
    for count in range(2, 8):
        names = [f"n{number}" for number in range(count)]
        for shards in range(1, 33):
            orders = [succession(names, shard, shards) for shard in range(shards)]
            assert all(sorted(order) == names for order in orders)
            for gone in ("", *names):
                leaders = [next(name for name in order if name != gone) for order in orders]
                shares = [leaders.count(name) for name in names if name != gone]
                assert max(shares) - min(shares) <= 1


def test_a_shard_prefers_leaders_in_a_fixed_order_unless_priorities_differ() -> None:
    with World(5, group=group_of(2, 4)) as world:
        start(world)
        for priority, expected in ((1, "n3"), (0, "n2")):
            assert leader_of(world).name == "n3"
            leader_of(world).kill()
            world.run(10_000)
            assert leader_of(world).name == "n2"
            start(world, n3=priority)
            assert leader_of(world).name == expected
        with pytest.raises(ConditionFailed, match="spreads its leaders"):
            run(leader_of(world).application, transfer_gen(leader_of(world).application, "n1"))


def test_a_member_with_priority_0_lets_the_others_win(world: World) -> None:
    start(world, n1=0, n2=1, n3=1)
    for _ in range(6):
        leader = leader_of(world)
        leader.kill()
        world.run(2500)
        start(world, **{leader.name: 1})
    assert world.member("n1").raft.counters["elected"] == 0


def test_a_member_with_priority_0_leads_temporarily_if_only_it_has_the_latest_entries(world: World) -> None:
    start(world, n1=0, n2=2, n3=1)
    world.member("n3").kill()
    write(world.member("n2"), 3)
    world.member("n2").kill()
    # Only n1 and n3 are running, and n3's log is behind. If n1 refused to campaign, there would be no leader.
    start(world, n3=1)
    assert leader_of(world).name == "n3"
    assert run(leader_of(world).application, _MapBase(leader_of(world).application, "m")._len_gen()) == 3


def test_a_leader_that_keeps_stalling_lets_others_lead_for_a_while(world: World) -> None:
    """The leader has to step down voluntarily, because its stalls are too short to trigger an election."""
    start(world, n1=2, n2=1, n3=1)
    slow = world.member("n1")
    for _ in range(STALLS_MAX):
        assert slow.is_leader
        slow._late_ms = world.timing.election_ms_min
        world.run(1500)
    assert not slow.is_leader
    assert not world.run(STALLS_MS // 2, lambda: slow.is_leader)
    assert world.run(STALLS_MS, lambda: slow.is_leader)


def test_a_transfer_is_faster_than_an_election_timeout_and_is_idempotent(world: World) -> None:
    start(world)
    client, target, began = world.start_client("c"), follower_of(world), world.now
    term = target.raft.term
    assert run(client, transfer_gen(client, target.name)) == target.name
    assert world.now - began < world.timing.election_ms_min
    assert run(client, transfer_gen(client, target.name)) == target.name
    late_copy = ask_gen(client, RequestKind.TRANSFER, cbor.encode((term, "")))
    assert run(client, late_copy) == [term + 1, target.name, False]
    assert run(client, transfer_gen(client, None)) == leader_of(world).name != target.name


def test_a_transfer_that_cannot_succeed_says_why(world: World) -> None:
    start(world, n1=0, n2=1, n3=1)
    leader = leader_of(world)
    other = world.member("n2" if leader.name == "n3" else "n3")
    other.pause()
    with pytest.raises(CommitTimeout):
        run(leader.application, transfer_gen(leader.application, other.name))
    world.run(1000)
    for target, reason in (("n1", "lower priority"), ("n9", "These are: n1"), (other.name, "These are: n1")):
        with pytest.raises(ConditionFailed, match=reason):
            run(leader.application, transfer_gen(leader.application, target))
    for body in (b"", b"\x01", cbor.encode(("a", 1))):
        with pytest.raises(RemoteProtocolError):
            ask(leader, RequestKind.TRANSFER, body)
    write(leader, 1)


def test_members_reconnect_immediately_to_a_restarted_member(world: World) -> None:
    """
    Members must reconnect to a restarted peer without waiting for their backoff delay to pass.

    The test disables the transports' own retries, so that a lucky retry cannot make it pass.
    """
    start(world)
    away = follower_of(world)
    away.kill()
    world.run(500)
    for member in world.up_members:
        for link in member.transport.links.values():
            link.is_wanted = link.wire is not None
    others = world.up_members
    world.start_member(away.name)
    assert world.run(100, lambda: all(other.kernel.can_reach(away.name) for other in others))


def test_a_priority_out_of_range_is_refused() -> None:
    with pytest.raises(ConfigError, match="0 to 100"):
        Tuning(priority=-1)


# -- older members

ADD = Counters.add.encode(b"n", 1)


def make_old(world: World, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """Restart a member as an older version that lacks the command `Counters.add`."""
    world.member(name).kill()
    with monkeypatch.context() as patch:
        patch.setattr(profiles, "known_features", lambda: known_features() - {(0, Counters.add.number)})
        world.start_member(name)
    world.run(1000)


def test_a_command_is_refused_while_a_member_cannot_apply_it(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    start(world, n1=2, n2=1, n3=1)
    leader = leader_of(world)
    make_old(world, monkeypatch, "n3")
    write(leader, 1)
    last_index = leader.raft.last_index
    with pytest.raises(UpgradeNeeded, match="n3"):
        ask(leader, RequestKind.COMMAND, ADD)
    assert leader.raft.last_index == last_index
    world.member("n3").kill()
    world.run(100)
    assert ask(leader, RequestKind.COMMAND, ADD) == [1]
    # An old member that returns must not disable a feature that is already in use.
    make_old(world, monkeypatch, "n3")
    assert ask(leader, RequestKind.COMMAND, ADD) == [2]


def test_older_members_that_are_down_count_if_a_quorum_needs_them(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    start(world, n1=2, n2=1, n3=1)
    write(leader_of(world), 1)  # opens the application's session
    for name in ("n2", "n3"):
        make_old(world, monkeypatch, name)
    for name in ("n2", "n3"):
        world.member(name).kill()
    world.run(50)
    with pytest.raises(UpgradeNeeded, match="n2, n3"):
        ask(leader_of(world), RequestKind.COMMAND, ADD)
