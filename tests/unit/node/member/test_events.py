"""Check that every simulated member ends up with all stream events, despite restarts, full disks and damaged files."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from coordlib.cbor import encode
from coordlib.config.model import Tuning
from coordlib.errors import CoordError, EventDamaged, QuotaExceeded
from coordlib.machine.counters import Counters
from coordlib.machine.stream_events import StoredEvent
from coordlib.machine.streams import ANY, Streams
from coordlib.machine.transactions import Transactions
from coordlib.node.actions import SendEvents
from coordlib.node.member.disk_space import RESERVE_BYTES
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.world import World
from coordlib.wire.messages import EventsChunk, RequestKind
from tests.support.harnesses.node import (
    TIMEOUT_MS,
    all_caught_up,
    ask,
    follower_of,
    leader_of,
    running,
    snapshots_installed,
    start_all,
)
from tests.support.harnesses.streams import append, command, events_of


@pytest.fixture
def world() -> Iterator[World]:
    """Yield three members that compact their logs early and send events in many small chunks."""
    with running(5, tuning=Tuning(snapshot_entries=30, entries_retained=5, chunk_size_bytes=2000)) as world:
        yield world


def positions(process: MemberProcess) -> list[int]:
    """Return the positions of the events on the member's disk. Assert that each event's payload equals its position."""
    streams, events = process.machine.kind(Streams), events_of(process)
    found: list[int] = []
    position = max(streams.first, events.first)
    while position < streams.next:
        for stored in events.read(position, 100, 5000):
            event = StoredEvent.unpack(stored)
            assert int(event.data) == event.position == position
            found.append(position)
            position += 1
    return found


@pytest.mark.slow
@pytest.mark.parametrize("is_power_cut", [True, False])
def test_all_events_survive_a_restart(world: World, is_power_cut: bool) -> None:
    append(follower_of(world), 100)
    assert world.run(TIMEOUT_MS, lambda: all_caught_up(world))
    for process in world.up_members:
        if is_power_cut:
            process.crash()
        else:
            process.kill()
    # Events that are newer than the last snapshot are recovered from the log.
    start_all(world)
    append(leader_of(world), 10, 101)
    assert world.run(TIMEOUT_MS, lambda: all_caught_up(world))
    for process in world.up_members:
        assert positions(process) == list(range(1, 111))


def test_a_member_fetches_the_events_that_it_lacks(world: World) -> None:
    append(leader_of(world), 20)
    assert world.run(TIMEOUT_MS, lambda: all_caught_up(world))
    away = follower_of(world)
    away.kill()
    append(leader_of(world), 150, 21)
    back = world.start_member(away.name)
    assert world.run(TIMEOUT_MS, lambda: all_caught_up(world))
    assert snapshots_installed(back) == 1
    assert positions(back) == list(range(1, 171))
    back.crash()
    back = world.start_member(away.name)
    assert world.run(TIMEOUT_MS, lambda: all_caught_up(world))
    assert positions(back) == list(range(1, 171))


@pytest.mark.slow
def test_a_member_fetches_the_retained_events_despite_crashing_at_every_step_of_the_transfer(world: World) -> None:
    append(leader_of(world), 20)
    assert world.run(TIMEOUT_MS, lambda: all_caught_up(world))
    away = follower_of(world)
    away.kill()
    # While the member is down, the cluster discards its older events, including every event that the member has.
    command(leader_of(world), Streams.retain.encode(50, 0))
    append(leader_of(world), 150, 21)
    for operations in range(300):
        back = world.start_member(away.name)
        back.fs.crash_at = back.fs.modifications + operations
        assert world.run(TIMEOUT_MS, lambda back=back: not back.is_up or all_caught_up(world))  # type: ignore[misc]
        if back.is_up:
            break
    assert back.is_up
    assert operations > 10
    back.fs.crash_at = None
    assert positions(back) == list(range(121, 171))
    append(back, 10, 171)
    assert world.run(TIMEOUT_MS, lambda: all_caught_up(world))
    assert positions(back) == list(range(131, 181))
    assert world.fatal == []


def test_lost_event_chunks_are_resent(world: World) -> None:
    away = follower_of(world)
    away.kill()
    append(leader_of(world), 100)
    back = world.start_member(away.name)
    log = back.kernel.raft_log
    receive = log.receive
    lost = [3, 7, 8]
    count = 0

    def lossy(name: str, message: Any, now: int) -> bool:
        nonlocal count
        if isinstance(message, EventsChunk):
            count += 1
            if count in lost:
                return True
        return receive(name, message, now)

    log.receive = lossy  # type: ignore[method-assign]
    assert world.run(3 * TIMEOUT_MS, lambda: all_caught_up(world))
    assert count > 10
    assert positions(back) == list(range(1, 101))


def test_a_snapshot_transfer_restarts_when_its_events_have_been_dropped(world: World) -> None:
    away = follower_of(world)
    away.kill()
    leader = leader_of(world)
    append(leader, 100)
    back = world.start_member(away.name)
    disk = leader._disk
    assert disk is not None
    send = disk._send_events
    events = events_of(leader)
    asked: list[int] = []

    def sending(effect: SendEvents, *more: Any) -> None:
        asked.append(effect.position)
        if len(asked) == 5:
            events.__class__ = type("Dropped", (type(events),), {"first": 50})
        send(effect, *more)
        if len(asked) == 5:
            events.__class__ = type(events).__mro__[1]

    disk._send_events = sending  # type: ignore[assignment,method-assign]  # wraps the original
    assert world.run(TIMEOUT_MS, lambda: all_caught_up(world))
    assert sum(event.name == "snapshot.send" for event in leader.events) == 2
    assert positions(back) == list(range(1, 101))


def outcome(member: MemberProcess, kind: RequestKind, body: bytes) -> Any:
    """Send a request, and return its reply or the error that it raised."""
    try:
        return ask(member, kind, body)
    except CoordError as error:
        return error


# -- a full disk

SCAN = [(bytes(16), "Scanned", bytes(10_000), b"")]
APPEND_SCAN = Streams.append.encode(b"scans", ANY, SCAN)


def fill_disk(world: World, member: MemberProcess) -> CoordError:
    """Shrink the member's disk, append events until an append is refused, and return that error."""
    member.fs.size_bytes = member.fs.used() + RESERVE_BYTES + 400_000
    world.run(2000)
    for _ in range(100):
        if isinstance(error := outcome(member, RequestKind.COMMAND, APPEND_SCAN), CoordError):
            world.run(1100)  # the leader underestimates the free space until the next report
            if isinstance(outcome(member, RequestKind.COMMAND, APPEND_SCAN), CoordError):
                return error
    raise AssertionError("no append was refused")


@pytest.mark.parametrize("choose", [leader_of, follower_of])
def test_appends_are_refused_before_the_disk_of_any_member_is_full(world: World, choose: Any) -> None:
    """
    While any running member is low on disk space, event appends are refused but other writes still succeed.

    Appends are accepted again once that member has stopped.
    """
    full = choose(world)
    error = fill_disk(world, full)
    assert isinstance(error, QuotaExceeded)
    assert f"disk of member {full.name!r}" in error.message
    assert full.fs.free_bytes("/data") > RESERVE_BYTES - 100_000
    decide = Transactions.decide.encode(b"", writes=[Streams.append_events.part(b"scans", SCAN)])
    assert isinstance(outcome(full, RequestKind.COMMAND, decide), QuotaExceeded)
    command(full, Counters.add.encode(b"hits"))
    assert "disk.nearly-full" in [event.name for event in full.events]
    full.kill()
    world.run(TIMEOUT_MS)
    command(leader_of(world), APPEND_SCAN)


@pytest.mark.parametrize("retention", [(1, 0), (0, 10_000)], ids=["count", "age"])
def test_retention_frees_a_full_disk_without_further_writes(world: World, retention: tuple[int, int]) -> None:
    full = follower_of(world)
    fill_disk(world, full)
    free_bytes = full.fs.free_bytes("/data")
    command(full, Streams.retain.encode(*retention))
    assert world.run(30_000, lambda: full.fs.free_bytes("/data") > free_bytes + 150_000)
    world.run(1100)
    command(full, APPEND_SCAN)


# -- damaged files


def append_and_save(world: World) -> None:
    """Append 100 events, which is enough for the first ones to be compacted out of the log."""
    append(leader_of(world), 100)
    assert world.run(TIMEOUT_MS, lambda: all_caught_up(world))


def damage_event(member: MemberProcess, position: int) -> None:
    """Flip a bit in the member's stored copy of the event at `position`."""
    data = b"%0300d" % position
    (path,) = [path for path in member.fs.paths() if path.endswith(".events") and data in member.fs.content(path)]
    member.fs.flip_bit(path, member.fs.content(path).index(data), 0)


def is_repaired(world: World, *members: MemberProcess) -> bool:
    return world.run(30_000, lambda: all("events.repaired" in [e.name for e in m.events] for m in members))


def test_members_find_damage_in_the_background_and_repair_each_other(world: World) -> None:
    append_and_save(world)
    # Damage a different event on each member, so that no member has an intact file.
    for position, member in enumerate(world.up_members, 5):
        damage_event(member, position)
    assert is_repaired(world, *world.up_members)
    for member in world.up_members:
        assert positions(member) == list(range(1, 101))


@pytest.mark.parametrize("kind", [RequestKind.QUERY, RequestKind.LOCAL_QUERY])
def test_a_reader_waits_for_the_repair(world: World, kind: RequestKind) -> None:
    append_and_save(world)
    damage_event(leader_of(world), 7)
    *_, events = outcome(leader_of(world), kind, Streams.read.encode(b"order-0"))
    assert [StoredEvent.unpack(event).position for event in events] == list(range(7, 101, 7))
    assert world.fatal == []


@pytest.mark.slow
def test_a_repair_waits_until_the_disk_has_enough_free_space(world: World) -> None:
    append_and_save(world)
    member = follower_of(world)
    damage_event(member, 7)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("coordlib.node.member.scrubber.FREE_BYTES_MIN", 2 * events_of(member).free_bytes)
        assert not is_repaired(world, member)
    assert any("free space for one file" in event.message for event in member.events)
    assert is_repaired(world, member)
    assert positions(member) == list(range(1, 101))


def test_a_leader_repairs_the_events_that_it_sends_with_a_snapshot(world: World) -> None:
    away = follower_of(world)
    away.kill()
    append(leader_of(world), 100)
    damage_event(leader_of(world), 7)
    back = world.start_member(away.name)
    assert world.run(TIMEOUT_MS, lambda: all_caught_up(world))
    assert positions(back) == list(range(1, 101))
    assert world.fatal == []


def test_a_member_that_starts_without_its_event_files_fetches_them(world: World) -> None:
    append_and_save(world)
    member = follower_of(world)
    member.kill()
    for path in member.fs.paths():
        if path.endswith(".events"):
            member.fs.unlink(path)
    member = world.start_member(member.name)
    assert is_repaired(world, member)
    assert world.run(TIMEOUT_MS, lambda: all_caught_up(world))
    assert positions(member) == list(range(1, 101))


@pytest.mark.slow
def test_an_event_that_is_damaged_on_every_member_fails_only_its_readers_until_it_is_dropped(world: World) -> None:
    """A backup that reaches the damaged event must fail, even on a retry, instead of appearing to be complete."""
    append_and_save(world)
    leader = leader_of(world)
    for member in world.up_members:
        damage_event(member, 7)
    error = outcome(leader, RequestKind.QUERY, Streams.read.encode(b"order-0"))
    assert isinstance(error, EventDamaged)
    assert "event number 7 is damaged" in error.message
    assert len(outcome(leader, RequestKind.QUERY, Streams.read.encode(b"order-1"))[-1]) == 15
    number, (name, _) = 1, outcome(leader, RequestKind.BACKUP, encode((0, "")))
    while not isinstance(outcome(leader, RequestKind.BACKUP, encode((number, name))), EventDamaged):
        number += 1
    assert isinstance(outcome(leader, RequestKind.BACKUP, encode((number, name))), CoordError)
    command(leader, Streams.retain.encode(90, 0))
    assert is_repaired(world, leader)
    assert positions(leader) == list(range(11, 101))
    assert world.fatal == []
