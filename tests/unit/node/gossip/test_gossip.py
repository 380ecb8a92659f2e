"""Tests of replicas of eventual maps on simulated members and clients."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from coordlib.config.model import Timing, Tuning
from coordlib.errors import CommitTimeout
from coordlib.eventual.strategies.last_writer_wins import LastWriterWins
from coordlib.node.gossip.client import AVOID_MS, CUT_OFF_MS, SILENT_MS
from coordlib.node.gossip.exchange import ROUND_MS
from coordlib.node.gossip.saving import SAVE_MS
from coordlib.operations.request import Request
from coordlib.testing.simulation.client_process import ClientProcess
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.surroundings import ClockProfile
from coordlib.testing.simulation.world import Process, World
from coordlib.wire.messages import GossipReply, RequestKind
from tests.support.harnesses.node import separate

LWW = LastWriterWins()
MEMORY_MS = 30_000
SOON_MS = 100


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[World]:
    """Yield five members that remember deletions for 30 seconds, with infrequent heartbeats to keep the tests fast."""
    timing = Timing(heartbeat_ms=300, election_ms_min=1200, election_ms_max=1800)
    tuning = Tuning(eventual_memory_ms=getattr(request, "param", MEMORY_MS))
    with World(1, members=5, timing=timing, tuning=tuning) as world:
        world.start_all()
        world.run(2000)
        yield world


def change(process: Process, name: str, key: str, update: Any) -> None:
    """
    Apply `update` to `key` in the process's replica of the map `name`.

    If the process is a member, it handles the change as if a client had sent it.
    """
    replica = process.replica
    replica.write(replica.open(name, LWW.name), key.encode(), update)
    if isinstance(process, MemberProcess):
        process.kernel.gossip._last_from_client = replica.log.last
        process.wake()


def put(process: Process, key: str, value: str = "", ttl_ms: int = 0, name: str = "presence") -> None:
    change(process, name, key, lambda _, stamp: LWW.put(value.encode(), stamp, ttl_ms))


def delete(process: Process, key: str) -> None:
    change(process, "presence", key, LWW.remove)


def contents(process: Process, name: str = "presence") -> dict[str, str]:
    """Return the contents of a map in the process's replica, opening the map if necessary."""
    map = process.replica.open(name, LWW.name)
    return {key.decode(): LWW.value(state).decode() for key in map.entries if (state := map.live(key))}


def agreed_contents(world: World) -> dict[str, str]:
    """Assert that all running processes see the same "presence" map, and return its contents."""
    views = [contents(process) for process in world.processes.values() if process.is_up]
    assert all(view == views[0] for view in views), views
    return views[0]


def flush(process: ClientProcess, timeout_ms: int) -> Request:
    request = Request(RequestKind.FLUSH, b"", process.clock() + timeout_ms, sequence=process.replica.written)
    process.submit(request)
    return request


def first_use(client: ClientProcess, name: str, timeout_ms: int = 1000) -> Request:
    """Open the map `name`, and return a request that completes when it is loaded."""
    request = Request(RequestKind.FLUSH, client.replica.open(name, LWW.name).id, client.clock() + timeout_ms)
    client.submit(request)
    return request


def counters(process: Process) -> dict[str, int]:
    return process.kernel.gossip.counters


@pytest.mark.slow
def test_a_write_reaches_every_process_promptly_and_about_once(world: World) -> None:
    one, two = world.start_client("c1"), world.start_client("c2")
    put(one, "c1")
    put(two, "c2")
    world.run(1000)
    put(world.member("n1"), "n1", "new")
    put(one, "c1", "new")
    world.run(SOON_MS)
    assert agreed_contents(world) == {"c1": "new", "c2": "", "n1": "new"}
    before = sum(counters(process)["changes_received"] for process in world.processes.values())
    for number in range(20):
        put(world.member("n2"), f"key {number}")
        world.run(1300)
    received = sum(counters(process)["changes_received"] for process in world.processes.values()) - before
    assert 6 * 20 <= received <= 7 * 20


def test_there_is_no_gossip_while_there_are_no_eventual_maps(world: World) -> None:
    client = world.start_client("c1")
    world.run(5000)
    processes: list[Process] = [*world.up_members, client]
    assert all(not process.kernel.gossip._peers for process in processes)


@pytest.mark.slow
def test_both_sides_of_a_partition_keep_working_and_converge_within_three_rounds_of_healing(world: World) -> None:
    client = world.start_client("c1", [world.members["n5"]])
    put(client, "c1")
    world.run(1000)
    sides = ["n1", "n2", "n3"], ["n4", "n5", "c1"]
    world.cut_all([pair for one in sides[0] for other in sides[1] for pair in ((one, other), (other, one))])
    world.run(10_000)
    put(world.member("n1"), "n1")
    put(client, "c1", "new")
    put(world.member("n5"), "n5")
    world.run(5000)
    assert contents(world.member("n3")) == {"c1": "", "n1": ""}
    assert contents(world.member("n4")) == {"c1": "new", "n5": ""}
    world.heal()
    world.run(3 * ROUND_MS)
    assert agreed_contents(world) == {"c1": "new", "n1": "", "n5": ""}


def test_other_members_relay_changes_around_a_broken_connection(world: World) -> None:
    put(world.member("n1"), "old")
    world.run(1000)
    world.cut_all([("n1", "n2"), ("n2", "n1")])
    world.run(10_000)
    put(world.member("n1"), "new")
    world.run(3 * ROUND_MS)
    assert agreed_contents(world) == {"old": "", "new": ""}


def test_a_lost_reply_is_requested_again(world: World) -> None:
    put(world.member("n1"), "a")
    world.run(1000)
    lost: list[Any] = []
    links = world.member("n1")._links
    send = links.send

    def drop_replies(name: str, messages: Any, **more: Any) -> bool:
        lost.extend(message for _, message in messages if isinstance(message, GossipReply) and message.changes)
        return bool(send(name, [m for m in messages if not isinstance(m[1], GossipReply)], **more))

    links.send = drop_replies
    put(world.member("n1"), "b")
    world.run(SOON_MS)
    links.send = send
    assert len(lost) == 4 and contents(world.member("n2")) == {"a": ""}
    world.run(5 * ROUND_MS)
    assert agreed_contents(world) == {"a": "", "b": ""}


def test_a_client_keeps_synchronising_its_first_map_after_opening_another(world: World) -> None:
    """
    Changes to the first map must still reach the cluster promptly.

    A member fetches those changes by long-polling the client. The client must not drop the pending poll when it opens
    the second map.
    """
    client = world.start_client("c1")
    put(client, "a")
    world.run(1000)
    put(client, "b", name="other")
    world.run(SOON_MS)
    put(client, "c")
    world.run(SOON_MS)
    assert contents(world.member("n1")) == {"a": "", "c": ""}
    assert contents(world.member("n1"), "other") == {"b": ""}


def test_a_client_loads_a_new_map_without_rereading_the_others(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    # The member sends four rows at a time, so that some of the maps take several replies.
    monkeypatch.setattr("coordlib.eventual.replica.ROWS_MAX", 4)
    client = world.start_client("c1")
    sizes = {"large": 5, "small": 2, "last": 20}
    for name, size in sizes.items():
        for number in range(size):
            put(world.member("n1"), str(number), name=name)
    world.run(1000)
    for name, size in sizes.items():
        before = counters(client)["changes_received"]
        request = first_use(client, name)
        world.run(SOON_MS)
        assert (request.reply, len(contents(client, name))) == (b"", size)
        assert counters(client)["changes_received"] == before + size


@pytest.mark.slow
@pytest.mark.parametrize("large_is", ["unused", "deleted", "opened", "loading", "awaited", "uploading"])
def test_a_map_loads_promptly_beside_a_large_one(large_is: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordlib.eventual.replica.ROWS_MAX", 2)
    with World(1, members=1) as world:
        world.start_all()
        member = world.member("n1")
        client = world.start_client("c1")
        world.run(2000)
        for number in range(300):
            put(client if large_is == "uploading" else member, str(number))
            if large_is == "deleted":
                delete(member, str(number))
            if number % 60 == 59:
                put(member, str(number), name="small")
        if large_is in ("opened", "loading"):
            contents(client)
        if large_is == "awaited":
            first_use(client, "presence")
        if large_is != "opened":
            world.run(20)
        request = first_use(client, "small", SOON_MS)
        assert world.run(SOON_MS, lambda: request.reply == b"")
        assert len(contents(client, "small")) == 5
        if large_is in ("opened", "loading", "awaited"):
            request = first_use(client, "presence", 5000)
            assert world.run(5000, lambda: request.reply == b"")
            assert (len(contents(client)), counters(client)["changes_received"]) == (300, 305)


@pytest.mark.slow
def test_a_large_state_arrives_in_pieces(world: World) -> None:
    for number in range(3000):
        put(world.member("n1"), f"key {number}", "x" * 300)
    world.run(2000)
    assert len(agreed_contents(world)) == 3000


def test_flush_waits_until_a_member_has_the_writes(world: World) -> None:
    client = world.start_client("c1")
    put(client, "a")
    safe = flush(client, 5000)
    assert safe.reply is None
    world.run(1000)
    assert safe.reply == b""
    assert contents(world.member("n1")) == {"a": ""}
    world.isolate("c1")
    put(client, "b")
    late = flush(client, 3000)
    world.run(3100)
    assert isinstance(late.error, CommitTimeout)
    world.heal()
    safe = flush(client, 30_000)
    world.run(15_000)
    assert safe.reply == b""
    assert agreed_contents(world) == {"a": "", "b": ""}


def test_a_client_waits_for_a_maps_initial_contents(world: World) -> None:
    put(world.member("n1"), "a")
    client = world.start_client("c1")
    full = first_use(client, "presence")
    world.run(500)
    assert full.reply == b"" and contents(client) == {"a": ""}
    empty = first_use(client, "empty")
    world.run(100)
    assert empty.reply == b""
    world.isolate("c1")
    world.run(20_000)
    late = first_use(client, "late")
    world.run(1100)
    assert isinstance(late.error, CommitTimeout)


def test_a_short_lived_client_closes_only_when_a_member_has_its_writes(world: World) -> None:
    client = world.start_client("c1")
    put(client, "a")
    client.kernel.begin_close(client.clock(), client.clock() + 5000)
    client.wake()
    while not client.kernel.has_left(client.clock()):
        world.run(1)
    assert any(contents(member) == {"a": ""} for member in world.up_members)


def test_the_entry_of_a_dead_process_expires_after_its_ttl(world: World) -> None:
    client = world.start_client("c1")
    put(client, "c1", ttl_ms=5000)
    put(world.member("n1"), "n1")
    world.run(1000)
    client.kill()
    assert agreed_contents(world) == {"c1": "", "n1": ""}
    world.run(4200)
    assert agreed_contents(world) == {"n1": ""}


def test_members_follow_the_median_of_their_clocks() -> None:
    """A key with a TTL must expire on time, even if the writer's clock is wrong."""
    clock = ClockProfile(wall_offset_ms_max=3_600_000)
    with World(1, members=5, clock=clock) as world:
        world.start_all()
        world.run(2000)
        for _ in range(5):  # each round corrects the clocks using the previous round's replies
            for name in world.members:
                put(world.member(name), name)  # avoid long polls, whose timestamps are less precise
            world.run(ROUND_MS)
        times = [process.replica.clock.now_ms() for process in world.up_members]
        assert max(times) - min(times) < 1000
        put(world.member("n1"), "a", ttl_ms=10_000)
        world.run(8000)
        assert "a" in agreed_contents(world)
        world.run(3000)
        assert "a" not in agreed_contents(world)


# -- a client and its member ---------------------------------------------------------------------------------


def client_of(world: World, name: str) -> ClientProcess:
    """Start a client that prefers the member `name`, and let it send one change to that member."""
    client = world.start_client("c1")
    client.kernel.gossip.preferred = name
    put(client, "first")
    world.run(2 * ROUND_MS)
    assert member_of(client) == name
    return client


def member_of(client: ClientProcess) -> str:
    return client.kernel.gossip._member


def test_the_memory_of_one_member_is_enough_for_a_close_but_not_for_a_flush(world: World) -> None:
    client = client_of(world, "n2")
    separate(world, "n2", *world.members)
    world.member("n2").write_slow_ms = 1500
    put(client, "a")
    safe = flush(client, 5000)
    world.run(1000)
    assert "a" in contents(world.member("n2")) and client.kernel.gossip.is_delivered
    assert safe.reply is None
    world.run(3000)
    assert safe.reply == b""


def test_another_members_disk_completes_a_flush_while_the_nearest_disk_is_slow(world: World) -> None:
    """A flush must succeed as soon as any member has saved the write, even if that is not the client's own member."""
    client = client_of(world, "n2")
    world.member("n2").write_slow_ms = 1500
    put(client, "a")
    world.run(SOON_MS)
    put(world.member("n3"), "b")
    world.run(SOON_MS)
    safe = flush(client, 5000)
    world.run(SOON_MS)
    assert safe.reply == b""


def test_a_flush_waits_for_a_disk_although_all_members_have_the_write(world: World) -> None:
    client = client_of(world, "n2")
    for member in world.up_members:
        member.write_slow_ms = 800
    put(client, "a")
    safe = flush(client, 5000)
    assert world.run(5000, lambda: safe.reply == b"")
    for process in (client, *world.up_members):
        process.crash()
    assert any("a" in contents(world.start_member(name)) for name in world.members)


def test_a_lone_member_saves_at_once_for_a_flush() -> None:
    with World(1, members=1) as world:
        world.start_all()
        client = client_of(world, "n1")
        for key in "abc":
            put(client, key)
            safe = flush(client, 5000)
            world.run(SAVE_MS // 3)
            assert safe.reply == b""
        world.member("n1").crash()
        assert contents(world.start_member("n1")).keys() == {"first", *"abc"}


def test_flushes_complete_under_a_continuous_stream_of_later_flushes() -> None:
    with World(1, members=1) as world:
        world.start_all()
        client = client_of(world, "n1")
        world.member("n1").write_slow_ms = 100
        flushes = []
        for number in range(100):
            put(client, f"key {number}")
            flushes.append(flush(client, 500))
            world.run(10)
        world.run(500)
        assert all(request.reply == b"" for request in flushes)


def test_a_write_that_is_lost_with_its_member_is_flushed_through_another(world: World) -> None:
    client = client_of(world, "n2")
    separate(world, "n2", *world.members)
    world.member("n2").write_slow_ms = 1500
    put(client, "a")
    safe = flush(client, 10_000)
    world.run(SOON_MS)
    world.member("n2").crash()
    world.run(SILENT_MS + 2 * ROUND_MS)
    assert safe.reply == b"" and "a" in agreed_contents(world)


@pytest.mark.slow
@pytest.mark.parametrize("world", [10 * MEMORY_MS], indirect=True)
def test_a_client_leaves_a_silent_member_and_returns_later(world: World) -> None:
    # This world remembers deletions for longer than usual, because expiring them would delay the last write.
    client = client_of(world, "n2")
    world.member("n2").pause()
    put(client, "a")
    safe = flush(client, 5000)
    world.run(SILENT_MS + 2 * SOON_MS)
    assert client.kernel.can_reach("n2")
    assert safe.reply == b"" and "a" in contents(world.member("n1"))
    other = member_of(client)
    for _ in range(2 * AVOID_MS // ROUND_MS):
        world.run(ROUND_MS)
        assert member_of(client) == other
    world.member("n2").resume()
    world.run(AVOID_MS // 2)
    assert member_of(client) == other
    world.run(AVOID_MS)
    assert member_of(client) == "n2"
    put(client, "b")
    world.run(SOON_MS)
    assert agreed_contents(world) == {"first": "", "a": "", "b": ""}


def test_a_client_that_only_reads_leaves_a_silent_member(world: World) -> None:
    client = client_of(world, "n2")
    world.member("n2").pause()
    put(world.member("n1"), "a")
    world.run(SILENT_MS + 2 * ROUND_MS + SOON_MS)
    assert "a" in contents(client)


@pytest.mark.slow
@pytest.mark.parametrize("has_data", [True, False])
def test_a_client_leaves_a_member_that_is_cut_off_from_the_others(world: World, has_data: bool) -> None:
    client = world.start_client("c1")
    contents(client)
    if has_data:
        put(client, "c1")
    world.run(ROUND_MS)
    own = client.kernel.gossip._member
    world.run(2 * CUT_OFF_MS)
    assert not client.kernel.gossip._avoided
    others = [name for name in world.members if name != own]
    separate(world, own, *others)
    put(world.member(others[0]), "news")
    world.run(CUT_OFF_MS + 3 * ROUND_MS)
    assert "news" in contents(client)


def test_a_client_returns_to_its_preferred_member_after_that_member_restarts(world: World) -> None:
    client = client_of(world, "n2")
    world.member("n2").kill()
    put(client, "a")
    world.run(ROUND_MS)
    assert member_of(client) != "n2"
    world.start_member("n2")
    world.run(AVOID_MS // 2)
    assert member_of(client) == "n2"
    before = counters(client)["changes_sent"]
    put(client, "b")
    world.run(AVOID_MS)
    assert agreed_contents(world) == {"first": "", "a": "", "b": ""}
    assert counters(client)["changes_sent"] == before + 1


# -- deletions -----------------------------------------------------------------------------------------------


def stored_key_count(process: Process) -> int:
    """Return the number of keys in the process's replica, including remembered deletions."""
    return sum(len(map.entries) for map in process.replica.maps.values())


def isolate_during_deletion(world: World, process: MemberProcess | ClientProcess, seconds: int) -> None:
    """
    Make `process` miss the deletion of the key "a" by cutting it off from the cluster for `seconds`.

    Before the partition heals, `process` writes the key "new" and member n1 writes the key "c".
    """
    for key in "ab":
        put(world.member("n1"), key)
    put(process, "mine")
    world.run(1000)
    world.isolate(process.name)
    delete(world.member("n1"), "a")
    world.run(seconds * 1000)
    assert stored_key_count(world.member("n1")) == (3 if seconds < MEMORY_MS // 1000 else 2)
    put(process, "new")
    put(world.member("n1"), "c")
    world.run(1000)
    assert contents(process) == {"a": "", "b": "", "mine": "", "new": ""}
    world.heal()
    world.run(15_000)


@pytest.mark.slow
def test_deletions_are_forgotten_everywhere(world: World) -> None:
    client = world.start_client("c1")
    put(client, "a")
    put(client, "b")
    world.run(1000)
    delete(world.member("n1"), "a")
    world.run(MEMORY_MS // 2)
    assert all(stored_key_count(process) == 2 for process in world.processes.values())
    world.run(2 * MEMORY_MS)
    assert all(stored_key_count(process) == 1 for process in world.processes.values())
    assert all(counters(process)["new_starts"] == 0 for process in world.processes.values())


@pytest.mark.slow
def test_a_deleted_key_stays_deleted_although_a_member_was_away_for_too_long(world: World) -> None:
    isolate_during_deletion(world, world.member("n5"), 2 * MEMORY_MS // 1000)
    assert agreed_contents(world) == {"b": "", "c": "", "mine": "", "new": ""}
    assert counters(world.member("n5"))["new_starts"] == 1


@pytest.mark.slow
def test_a_deleted_key_stays_deleted_although_a_client_was_away_for_too_long(world: World) -> None:
    isolate_during_deletion(world, world.start_client("c1"), 2 * MEMORY_MS // 1000)
    assert agreed_contents(world) == {"b": "", "c": "", "mine": "", "new": ""}


def test_a_member_that_was_away_briefly_needs_no_resync(world: World) -> None:
    isolate_during_deletion(world, world.member("n5"), MEMORY_MS // 3000)
    assert agreed_contents(world) == {"b": "", "c": "", "mine": "", "new": ""}
    assert counters(world.member("n5"))["new_starts"] == 0


@pytest.mark.slow
def test_a_minority_forgets_no_deletions(world: World) -> None:
    """If a minority could forget deletions, the rest of the cluster might never learn of them."""
    for key in "ab":
        put(world.member("n1"), key)
    world.run(1000)
    minority = world.member("n5")
    world.isolate("n5")
    delete(minority, "a")
    world.run(2 * MEMORY_MS)
    assert stored_key_count(minority) == 2
    world.heal()
    world.run(5000)
    assert agreed_contents(world) == {"b": ""}


def test_a_cluster_keeps_its_data_after_all_members_were_paused_for_a_long_time() -> None:
    clock = ClockProfile(rate_error_permille_max=0, wall_offset_ms_max=0)
    with World(1, members=3, tuning=Tuning(eventual_memory_ms=MEMORY_MS), clock=clock) as world:
        world.start_all()
        put(world.member("n1"), "a")
        world.run(3000)
        for process in world.up_members:
            process.pause()
        world.run(10 * MEMORY_MS)
        for process in world.up_members:
            process.resume()
        world.run(5000)
        assert agreed_contents(world) == {"a": ""}


# -- restarts ------------------------------------------------------------------------------------------------


def test_a_restarted_member_keeps_its_maps_and_receives_only_newer_changes(world: World) -> None:
    for number in range(100):
        put(world.member("n5"), f"key {number}")
    world.run(2000)
    world.member("n5").kill()
    put(world.member("n1"), "new")
    delete(world.member("n1"), "key 7")
    world.run(5000)
    back = world.start_member("n5")
    assert len(contents(back)) == 100
    world.run(3000)
    assert len(agreed_contents(world)) == 100
    assert counters(back)["changes_received"] < 10
    assert counters(back)["new_starts"] == 0


def test_a_member_that_restarts_alone_serves_its_maps_only_if_it_has_kept_them() -> None:
    with World(1, members=3) as world:
        world.start_all()
        put(world.member("n1"), "a")
        world.run(3000)
        for member in world.up_members:
            member.kill()
        world.disks["n2"].maps.clear()
        world.disks["n2"].map_notes = b""
        world.start_member("n2")
        client = world.start_client("c1")
        first = first_use(client, "presence", 30_000)
        world.run(10_000)
        assert first.reply is None
        world.member("n2").kill()
        world.start_member("n1")
        assert world.run(15_000, lambda: first.reply == b"")
        assert contents(client) == {"a": ""}


def test_unsaved_writes_that_are_lost_in_a_crash_are_recovered_from_other_members(world: World) -> None:
    put(world.member("n5"), "a", "1")
    world.run(2000)
    put(world.member("n5"), "c")
    assert world.run(2 * SAVE_MS, lambda: world.member("n5").kernel.gossip._saving.up_to == 2)
    put(world.member("n5"), "a", "2")
    put(world.member("n5"), "b")
    world.run(SOON_MS // 2)
    world.member("n5").crash()
    back = world.start_member("n5")
    assert contents(back) == {"a": "1", "c": ""}
    put(back, "d")  # reuses a change number that the other members have already seen
    world.run(5000)
    assert agreed_contents(world) == {"a": "2", "b": "", "c": "", "d": ""}


def test_a_flushed_write_survives_a_crash_of_all_members(world: World) -> None:
    application = world.application("n1")
    put(application, "a")
    safe = flush(application, 1000)
    world.run(1000)
    assert safe.reply == b""
    for process in world.up_members:
        process.crash()
    for name in world.members:
        world.start_member(name)
    world.run(5000)
    assert agreed_contents(world) == {"a": ""}


@pytest.mark.parametrize("members", [1, 3])
def test_a_flush_waits_for_a_key_that_was_overwritten_behind_a_backlog(members: int) -> None:
    """
    A flush must cover every key that was written before the flush began, even if the key is later overwritten.

    Overwriting moves the key to the end of the send queue, so the flush also has to wait for the changes ahead of that
    key.
    """
    with World(1, members=members) as world:
        world.start_all()
        client = client_of(world, "n1")
        put(client, "key", "flushed")
        safe = flush(client, 30_000)
        for number in range(40):
            put(client, f"other {number}", "x" * 100_000)
        put(client, "key", "later")
        assert world.run(30_000, lambda: safe.reply == b"")
        client.kill()
        world.member("n1").crash()
        assert "key" in contents(world.start_member("n1")) or any("key" in contents(m) for m in world.up_members)


def test_a_flush_waits_for_a_key_that_was_overwritten_behind_a_members_unsaved_backlog() -> None:
    with World(1, members=1) as world:
        world.start_all()
        member, client = world.member("n1"), client_of(world, "n1")
        member.write_slow_ms = 300
        put(member, "keeps the disk busy")
        world.run(SAVE_MS + 1)
        put(client, "key", "flushed")
        safe = flush(client, 30_000)
        assert world.run(SOON_MS, lambda: "key" in contents(member))
        for number in range(40):
            put(member, f"other {number}", "x" * 100_000)
        put(member, "key", "later")
        assert world.run(30_000, lambda: safe.reply == b"")
        member.crash()
        assert "key" in contents(world.start_member("n1"))


@pytest.mark.slow
def test_a_restart_does_not_bring_back_a_deleted_key(world: World) -> None:
    for key in "ab":
        put(world.member("n1"), key)
    world.run(2000)
    world.member("n5").kill()
    delete(world.member("n1"), "a")
    # Keep n5 down until the others have forgotten the deletion.
    world.run(2 * MEMORY_MS)
    assert stored_key_count(world.member("n1")) == 1
    back = world.start_member("n5")
    assert contents(back) == {"a": "", "b": ""}
    world.run(10_000)
    assert agreed_contents(world) == {"b": ""}
    assert counters(back)["new_starts"] == 1
