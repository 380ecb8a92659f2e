"""Tests of groups: membership, payloads and the assignment of keys to members."""

from __future__ import annotations

import asyncio
import time

import pytest

import coordlib
from coordlib.api.recipes.prefixes import EphemeralKey, KeyPrefix
from coordlib.machine.commands import StaleRequest, decode_reply, pack_entry
from coordlib.machine.machine import Machine
from coordlib.machine.sessions import Sessions
from coordlib.testing import Simulation
from coordlib.types import Roster


def test_members_join_change_their_payload_and_leave(cluster: coordlib.Cluster) -> None:
    first, second = cluster.group("g"), cluster.group("g")
    cluster.group("g/h").join()
    with first.watch() as rosters:
        assert next(rosters) == {}
        assert first.join({"port": 1}, member="a") == "a"
        assert next(rosters) == {"a": {"port": 1}}
        name = second.join()
        assert second.join(2) == name == second.member
        assert next(rosters) == first.members() == {"a": {"port": 1}, name: 2}
        second.leave()
        second.leave()
        assert next(rosters) == first.members() == {"a": {"port": 1}}
    assert list(rosters) == []
    assert not second.member


def test_an_earlier_member_of_the_same_name_does_not_remove_the_later_one(cluster: coordlib.Cluster) -> None:
    old, new = cluster.group("g"), cluster.group("g")
    old.join("old", member="a")
    new.join("new", member="a")
    assert new.members() == {"a": "new"}
    old.leave()
    assert new.members() == {"a": "new"}
    assert (old.remove("a"), old.remove("a"), len(new.members())) == (True, False, 0)


def test_a_roster_may_need_several_pages(cluster: coordlib.Cluster) -> None:
    names = {cluster.group("g").join(bytes(200_000)) for _ in range(3)}
    assert set(cluster.group("g").members()) == names


def test_a_watch_works_when_history_is_disabled(cluster: coordlib.Cluster) -> None:
    cluster.map("coordlib.group").keep_history(changes=0)
    rosters = cluster.group("g").watch()
    assert next(rosters) == {}
    cluster.group("g").join(member="a")
    assert next(rosters) == {"a": None}


def test_bad_arguments_are_refused(cluster: coordlib.Cluster) -> None:
    group = cluster.group("g")
    with pytest.raises(coordlib.UsageError, match="name of a group"):
        cluster.group("")
    with pytest.raises(coordlib.UsageError, match="name of a member"):
        group.join(member="")
    with pytest.raises(coordlib.UsageError):
        group.join(object())
    assert (len(group.members()), group.member) == (0, None)


def test_only_the_keys_of_a_departing_member_are_reassigned() -> None:
    before, after = Roster(dict.fromkeys("abcd")), Roster(dict.fromkeys("abc"))
    moved = [before.owner(key) for key in range(1000) if before.owner(key) != after.owner(key)]
    assert set(moved) == {"d"}
    assert 200 < len(moved) < 300
    assert (Roster({}).owner(1), Roster({}).share([1])) == (None, {})


@pytest.mark.parametrize("count", [0, 2, 5, 16, 99])
def test_shares_are_even_and_the_same_everywhere(count: int) -> None:
    shares = Roster(dict.fromkeys("abcde")).share(range(count))
    assert shares == Roster(dict.fromkeys("edcba")).share(reversed(range(count)))
    assert sorted(key for share in shares.values() for key in share) == list(range(count))
    assert {len(share) for share in shares.values()} <= {count // 5, count // 5 + 1}


@pytest.mark.slow
async def test_a_cancelled_join_is_undone(cluster: coordlib.AsyncCluster) -> None:
    group = cluster.group("g")
    joining = asyncio.create_task(group.join(member="cancelled"))
    await asyncio.sleep(0)
    joining.cancel()
    await asyncio.wait([joining])
    await group.join(member="a")
    assert await anext(group.watch()) == {"a": None}
    await group.leave()
    assert await group.members() == {}


def test_a_join_that_arrives_after_its_withdrawal_is_refused() -> None:
    ephemeral = EphemeralKey(KeyPrefix(coordlib.local()._node, "group", "g"), "a", b"\0")
    machine = Machine()
    machine.apply(1, pack_entry(0, 0, 0, 0, Sessions.open.encode(bytes(16), 1000, "")))
    machine.apply(2, pack_entry(0, 1, 3, 1, ephemeral.withdrawal().undo(2)))
    with pytest.raises(StaleRequest):
        decode_reply(machine.apply(3, pack_entry(0, 1, 2, 1, ephemeral.request.body)).reply)


def test_a_member_that_was_cut_off_joins_again_and_a_dead_one_does_not() -> None:
    seen: list[list[str]] = []

    def member(cluster: coordlib.Cluster) -> None:
        time.sleep(1)
        cluster.group("g").join(member="a")
        time.sleep(1000)

    def watcher(cluster: coordlib.Cluster) -> None:
        for roster in cluster.group("g").watch():
            seen.append(list(roster))

    with Simulation(seed=1, members=1, session_ttl=2) as sim:
        sim.start("n1", watcher)
        sim.start("worker", member)
        sim.run(seconds=5)
        sim.isolate("worker")
        sim.run(seconds=5)
        sim.heal()
        sim.run(seconds=10)
        sim.kill("worker")
        sim.run(seconds=5)
    assert seen == [[], ["a"], [], ["a"], []]
