"""Check that the leader refuses writes before the state outgrows the memory of any simulated member."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from itertools import count
from typing import Any

import pytest

from coordlib.errors import QuotaExceeded
from coordlib.machine.counters import Counters
from coordlib.machine.machine import Machine
from coordlib.machine.maps import Maps
from coordlib.machine.streams import ANY, Streams
from coordlib.machine.transactions import Transactions
from coordlib.node.member import memory
from coordlib.node.member.disk_kernel import DiskKernel
from coordlib.node.member.memory import MemoryRoom
from coordlib.operations.request import Request
from coordlib.testing.simulation.world import World
from coordlib.wire.messages import RequestKind
from tests.support.harnesses.node import (
    TIMEOUT_MS,
    all_caught_up,
    all_have_leader,
    ask,
    client_on,
    follower_of,
    leader_of,
    running,
)
from tests.support.harnesses.streams import command

MIB = 1 << 20
ROOM_BYTES = 30_000  # of a member with a limit of 1 MiB
KEYS = (b"%d" % number for number in count())


@pytest.fixture
def limits(monkeypatch: pytest.MonkeyPatch) -> dict[str, int]:
    """Return the memory limit of each member, which a test may change."""
    limits: dict[str, int] = defaultdict(lambda: 1000 * MIB)

    def make_kernel(*, node_id: str, **arguments: Any) -> DiskKernel:
        return DiskKernel(node_id=node_id, memory_limit=partial(limits.__getitem__, node_id), **arguments)

    monkeypatch.setattr("coordlib.testing.simulation.member_process.DiskKernel", make_kernel)
    monkeypatch.setattr(memory, "ROOM_BYTES_MIN", ROOM_BYTES)
    return limits


@pytest.fixture
def world(limits: dict[str, int]) -> Iterator[World]:
    with running(5) as world:
        yield world


@pytest.fixture
def small(world: World, limits: dict[str, int]) -> str:
    """Give a follower little memory, fill the state, and return that follower's name."""
    name = follower_of(world).name
    set_limit(world, limits, name, MIB)
    with pytest.raises(QuotaExceeded, match=f"member {name!r} has a memory limit of 1 MiB"):
        for _ in range(ROOM_BYTES // 100):
            put_new_key(world)
    return name


def set_limit(world: World, limits: dict[str, int], name: str, limit_bytes: int) -> None:
    limits[name] = limit_bytes
    world.run(memory.READ_LIMIT_EVERY_MS + 2000)


def put_new_key(world: World) -> None:
    command(leader_of(world), Maps.put.encode(b"m", next(KEYS), b"\x01"))


def test_only_writes_that_grow_the_state_are_refused_and_deleting_makes_room(world: World, small: str) -> None:
    leader = leader_of(world)
    assert ROOM_BYTES - 200 < leader.machine.data_size_bytes <= ROOM_BYTES
    key, *_ = ask(leader, RequestKind.COMMAND, Maps.popitem.encode(b"m"))
    command(leader, Maps.put.encode(b"m", key, b"\x01"))
    command(leader, Maps.put.encode(b"m", key, b"\x02"))
    name = b"a long name" * 10
    for growing in (
        Maps.put.encode(b"m", key, bytes(300)),
        Counters.add.encode(name),
        Streams.append.encode(name, ANY, [(bytes(16), "Scanned", b"", b"")]),
        Transactions.decide.encode(b"", writes=[Maps.put_key.part(b"m", name, b"\x01")]),
    ):
        with pytest.raises(QuotaExceeded, match="memory"):
            command(leader, growing)
    command(leader, Maps.put.encode(b"coordlib.lease", name, bytes(1000)))
    command(leader, Maps.clear.encode(b"m"))
    put_new_key(world)


def test_a_decision_with_participants_commits_while_the_state_is_full(world: World, small: str) -> None:
    leader = leader_of(world)
    gtid = leader.machine.kind(Transactions).now_ms.to_bytes(6) + bytes(10)
    command(leader, Transactions.decide.encode(gtid, participants=[("orders", "node", b"1")]))
    assert leader.machine.kind(Transactions).is_pending(gtid, b"1")


def test_the_receipts_of_appends_take_no_room(world: World, limits: dict[str, int]) -> None:
    """They cannot be deleted, so they would otherwise stop all writes for good."""
    set_limit(world, limits, leader_of(world).name, MIB)
    for number in range(ROOM_BYTES // 200):
        command(leader_of(world), Streams.append.encode(b"scans", ANY, [(number.to_bytes(16), "Scanned", b"", b"")], 1))
    assert leader_of(world).machine.size_bytes > ROOM_BYTES
    put_new_key(world)


def test_writes_that_have_not_been_applied_yet_count(world: World, limits: dict[str, int]) -> None:
    leader = leader_of(world)
    set_limit(world, limits, leader.name, MIB)
    put_new_key(world)
    for _ in range(50):
        pairs = {next(KEYS): b"\x01" for _ in range(50)}
        client_on(leader).submit(Request(RequestKind.COMMAND, Maps.update.encode(b"m", pairs)))
    world.run(2000)
    assert ROOM_BYTES / 2 < leader.machine.data_size_bytes <= ROOM_BYTES


def test_every_member_warns_before_writes_are_refused(world: World, small: str) -> None:
    world.run(2000)
    for member in world.up_members:
        assert any("% of memory_room_bytes" in event.message for event in member.events)


def test_the_limit_of_a_member_applies_while_it_is_down_and_under_the_next_leader(world: World, small: str) -> None:
    world.member(small).kill()
    world.run(3000)
    with pytest.raises(QuotaExceeded):
        put_new_key(world)
    world.start_member(small)
    assert world.run(TIMEOUT_MS, lambda: all_have_leader(world) and all_caught_up(world))
    leader_of(world).kill()
    assert world.run(TIMEOUT_MS, lambda: world.leader is not None)
    with pytest.raises(QuotaExceeded):
        put_new_key(world)


@pytest.mark.parametrize("limit_bytes", [200 * MIB, 0], ids=["raised", "none"])
def test_changing_the_limit_makes_room_without_a_restart(
    world: World, limits: dict[str, int], small: str, limit_bytes: int
) -> None:
    set_limit(world, limits, small, limit_bytes)
    put_new_key(world)


def test_members_with_different_limits_do_not_take_each_other_for_older(world: World, small: str) -> None:
    for member in world.up_members:
        assert not any(entry["is_older"] for entry in member.kernel.status(member.clock())["members"].values())


@pytest.mark.parametrize(("limit_mib", "shards", "room_mib"), [(512, 1, 167), (512, 4, 13)])
def test_the_room_is_never_smaller_than_a_stored_state_may_be(
    world: World, limit_mib: int, shards: int, room_mib: int
) -> None:
    room = MemoryRoom(leader_of(world).kernel.profiles, lambda: limit_mib * MIB, shards, now=0)
    ((_, room_bytes),) = room.quotas(Machine()).values()
    assert room_bytes // MIB == room_mib
