"""Tests of snapshot transfers between members, mostly end to end in the simulator."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, cast

import pytest

from coordlib.config.model import Tuning
from coordlib.machine.machine import Machine
from coordlib.machine.snapshots import SnapshotSource
from coordlib.node.actions import (
    OWN,
    RECEIVED,
    AbortSnapshot,
    Actions,
    DiskAction,
    EndTransfer,
    SendChunk,
    WriteSnapshot,
)
from coordlib.node.disk_log.replicated_log import ReplicatedLog
from coordlib.node.disk_log.snapshot_receiver import SnapshotReceiver
from coordlib.node.disk_log.snapshot_senders import LOST_CHUNK_MS, SILENCE_MS_MAX, SnapshotSenders
from coordlib.raft.messages import Configuration, Heartbeat, SnapshotMeta, SnapshotStatus
from coordlib.raft.rawnode import RawNode
from coordlib.storage.memory import MemoryEvents
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.surroundings import NetworkProfile
from coordlib.testing.simulation.world import World
from coordlib.wire.messages import EventsChunk, SnapshotAck, SnapshotChunk
from tests.support.harnesses.machine import snapshot
from tests.support.harnesses.node import (
    TIMEOUT_MS,
    all_caught_up,
    follower_of,
    leader_of,
    lose_frames,
    running,
    snapshots_installed,
    write,
)
from tests.support.harnesses.raft import make_node

MANY = 40  # enough writes to trigger a snapshot


@pytest.fixture
def world() -> Iterator[World]:
    """Yield three members that compact their logs early and send snapshots in many small chunks."""
    with running(5, tuning=Tuning(snapshot_entries=30, entries_retained=5, chunk_size_bytes=2000)) as world:
        yield world


def leave_follower_behind(world: World) -> MemberProcess:
    """Return a stopped follower that has missed so many writes that it needs a snapshot to catch up."""
    away = follower_of(world)
    away.kill()
    write(leader_of(world), MANY)
    return away


def snapshots_sent(world: World) -> int:
    return sum(event.name == "snapshot.send" for p in world.up_members for event in p.events)


@pytest.mark.parametrize(("piece_ms", "pieces_max"), [(0, 2), (40, 1)], ids=["fast disk", "slow disk"])
def test_a_member_writes_its_snapshot_a_little_at_a_time(world: World, piece_ms: int, pieces_max: int) -> None:
    """
    Writing a large snapshot all at once would delay heartbeats.

    Each iteration of the node's loop writes one piece, or two if that is needed to keep up with the log.
    """
    world.disk = replace(world.disk, piece_ms=piece_ms)
    leader = leader_of(world)
    disk = leader._disk
    assert disk is not None
    carry_out, take_turn = disk.carry_out, leader.take_turn
    pieces = [0]
    sizes: list[int] = []

    def counted(actions: Sequence[DiskAction], *more: Any) -> None:
        written = [e.data for e in actions if isinstance(e, WriteSnapshot) and e.origin == OWN]
        pieces[-1] += len(written)
        sizes.extend(map(len, written))
        carry_out(actions, *more)

    def counted_turn() -> None:
        pieces.append(0)
        take_turn()

    disk.carry_out = counted  # type: ignore[assignment,method-assign]  # a spy
    leader.take_turn = counted_turn  # type: ignore[method-assign]  # a spy
    write(leader, MANY)
    assert sum(pieces) > 10
    assert (max(pieces), max(sizes)) == (pieces_max, 2000)


def test_a_received_snapshot_replaces_one_that_is_being_written(world: World) -> None:

    class Endless:
        is_closed = False

        def next(self, size: int) -> bytes:
            return bytes(size)

        def close(self) -> None:
            self.is_closed = True

    away = leave_follower_behind(world)
    back = world.start_member(away.name)
    log, own = back.kernel.log, Endless()
    assert isinstance(log, ReplicatedLog)
    log.save_snapshot(log.raft.log.last_index, cast(SnapshotSource, own))
    stored = log.snapshot_stored

    def stored_early(origin: str, meta: SnapshotMeta) -> None:
        log.tick(0)  # makes the next piece of the member's own snapshot due
        stored(origin, meta)

    log.snapshot_stored = stored_early  # type: ignore[method-assign]
    assert world.run(TIMEOUT_MS, lambda: all_caught_up(world))
    assert (snapshots_installed(back), own.is_closed, world.fatal) == (1, True, [])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_a_full_send_queue_delays_a_transfer_only_briefly(seed: int) -> None:
    tuning = Tuning(snapshot_entries=30, entries_retained=5, chunk_size_bytes=500)
    with running(seed, tuning=tuning, network=NetworkProfile(bulk_queue_frames_max=2)) as world:
        away = leave_follower_behind(world)
        refused = world.counts["frames_refused"]
        back = world.start_member(away.name)
        assert world.run(5000, lambda: all_caught_up(world) and snapshots_installed(back) > 0)
        assert 0 < world.counts["frames_refused"] - refused < 1000
        # No member keeps a snapshot file open.
        assert all(not process._disk._readers for process in world.up_members if process._disk)


@pytest.mark.slow
@pytest.mark.parametrize("what", [SnapshotChunk, SnapshotAck])
@pytest.mark.parametrize("number", [0, 1, 3])
def test_a_lost_chunk_or_acknowledgement_does_not_restart_the_transfer(world: World, what: type, number: int) -> None:
    away = leave_follower_behind(world)
    seen = 0

    def is_lost(receiver: str, messages: list[Any]) -> bool:
        nonlocal seen
        is_counted = any(isinstance(message, what) for message in messages)
        seen += is_counted
        return is_counted and seen == number + 1

    back = world.start_member(away.name)
    for process in world.up_members:
        lose_frames(process, is_lost)
    began = snapshots_sent(world)
    assert world.run(5000, lambda: snapshots_installed(back) > 0 and all_caught_up(world))
    assert snapshots_sent(world) <= began + 1
    assert seen > number


def test_an_installed_snapshot_survives_a_crash(world: World) -> None:
    away = leave_follower_behind(world)
    back = world.start_member(away.name)
    assert world.run(TIMEOUT_MS, lambda: all_caught_up(world))
    back.crash()
    before = snapshots_sent(world)
    again = world.start_member(away.name)
    assert world.run(TIMEOUT_MS, lambda: all_caught_up(world))
    assert snapshots_installed(again) == 0
    assert snapshots_sent(world) == before


@pytest.mark.slow
def test_a_new_leader_sends_no_snapshot_to_up_to_date_followers_even_if_connections_break(world: World) -> None:
    write(leader_of(world), MANY)
    assert world.run(TIMEOUT_MS, lambda: all_caught_up(world))
    for _ in range(6):
        leader = leader_of(world)
        leader.kill()
        world.start_member(leader.name)
        for _ in range(6):
            world.run(100)
            world.reset_some_link()
        assert world.run(TIMEOUT_MS, lambda: all_caught_up(world) and world.leader is not None)
        write(leader_of(world), 3)
    assert snapshots_sent(world) == 0
    assert [snapshots_installed(process) for process in world.up_members] == [0, 0, 0]


def test_a_snapshot_that_the_follower_already_has_is_acknowledged() -> None:
    """If the follower refused the snapshot instead, the leader would keep resending it."""
    configuration = Configuration(("a", "b", "c"))
    raft = make_node("a", "abc", term=2, snapshot=SnapshotMeta(9, 2, configuration))
    out = Actions(0)
    receiver = SnapshotReceiver(raft, out, MemoryEvents())
    ack = receiver.receive("b", SnapshotChunk(2, SnapshotMeta(9, 2, configuration), 5000, 0, b"x"))
    assert ack == SnapshotAck(2, 9, 5000, False)
    assert out.disk == []
    ack = receiver.receive("b", SnapshotChunk(1, SnapshotMeta(20, 1, configuration), 5000, 0, b"x"))
    assert ack is not None
    assert ack.is_refused


class StubRaft:
    """A stub for the parts of `RawNode` that a snapshot transfer uses."""

    term = 2
    commit_index = 0

    def __init__(self) -> None:
        self.reports: list[tuple[str, SnapshotStatus]] = []

    def report_snapshot(self, follower: str, status: SnapshotStatus) -> None:
        self.reports.append((follower, status))


def chunk_of(index: int, offset: int = 0, data: bytes = b"") -> SnapshotChunk:
    """Return a chunk of a 300-byte snapshot."""
    return SnapshotChunk(2, SnapshotMeta(index, 1, Configuration(("a", "b", "c"))), 300, offset, data)


def test_a_second_transfer_starts_from_the_beginning_and_ignores_replies_to_the_first() -> None:
    core, out = StubRaft(), Actions(0)
    senders = SnapshotSenders(cast(RawNode, core), out, 100)
    senders.start("b", 0)
    senders.step(0)
    senders.chunk_sent("b", chunk_of(10))
    senders.step(0)
    assert [action.offset for action in out.disk if isinstance(action, SendChunk)] == [0, 100, 200]
    out.disk.clear()
    senders.stop_all()
    senders.step(0)
    assert out.disk == [EndTransfer("b")]
    out.disk.clear()
    senders.start("b", 0)
    senders.step(0)
    senders.chunk_sent("b", chunk_of(20))
    senders.acknowledged("b", SnapshotAck(2, 10, 300, False), 0)
    assert (out.disk, core.reports) == ([SendChunk("b", 2, 0, 100)], [])
    senders.acknowledged("b", SnapshotAck(2, 20, 300, False), 0)
    assert core.reports == [("b", SnapshotStatus(20, True))]


def test_a_receiver_starts_over_when_another_member_sends_the_snapshot() -> None:
    receiver = SnapshotReceiver(cast(RawNode, StubRaft()), Actions(0), MemoryEvents())
    assert receiver.receive("b", chunk_of(10, 0, b"CLSN")) == SnapshotAck(2, 10, 4, False)
    assert receiver.receive("c", chunk_of(10, 4, b"\0")) == SnapshotAck(2, 10, 0, False)
    assert receiver.receive("c", chunk_of(10, 0, b"CLS")) == SnapshotAck(2, 10, 3, False)


@pytest.mark.parametrize(("answer_ms", "resend_ms"), [(10, 540), (2000, 3000)])
def test_a_lost_chunk_is_resent_sooner_on_a_fast_connection(answer_ms: int, resend_ms: int) -> None:
    out = Actions(0)
    senders = SnapshotSenders(cast(RawNode, StubRaft()), out, 100)
    senders.start("b", 0)
    senders.chunk_sent("b", chunk_of(10))
    senders.step(0)
    senders.acknowledged("b", SnapshotAck(2, 10, 200, False), answer_ms)
    out.disk.clear()
    assert senders.deadline == answer_ms + resend_ms
    senders.step(senders.deadline)
    assert out.disk == [SendChunk("b", 2, 200, 100)]
    assert senders.deadline == answer_ms + resend_ms + 3000


def test_a_repeated_acknowledgement_makes_the_sender_resend_from_the_missing_chunk() -> None:
    out = Actions(0)
    senders = SnapshotSenders(cast(RawNode, StubRaft()), out, 100)
    senders.start("b", 0)
    senders.chunk_sent("b", chunk_of(10))
    senders.step(0)
    out.disk.clear()
    for now in (0, LOST_CHUNK_MS - 1, LOST_CHUNK_MS):
        assert out.disk == []
        senders.acknowledged("b", SnapshotAck(2, 10, 100, False), now)
        senders.step(now)
    assert out.disk == [SendChunk("b", 2, 100, 100), SendChunk("b", 2, 200, 100)]


def test_a_transfer_to_a_silent_follower_is_reported_as_failed() -> None:
    core, out = StubRaft(), Actions(0)
    senders = SnapshotSenders(cast(RawNode, core), out, 100)
    senders.start("b", 0)
    senders.step(SILENCE_MS_MAX)
    assert core.reports == []
    senders.step(SILENCE_MS_MAX + 1)
    assert core.reports == [("b", SnapshotStatus(0, False))]
    assert (out.disk[-1], senders.transfers) == (EndTransfer("b"), {})


def test_an_unreadable_snapshot_is_refused_and_discarded() -> None:
    out = Actions(0)
    receiver = SnapshotReceiver(cast(RawNode, StubRaft()), out, MemoryEvents())
    assert receiver.receive("b", chunk_of(10, 0, b"x" * 100)) == SnapshotAck(2, 10, 0, True)
    assert out.disk[1:] == [AbortSnapshot(RECEIVED)]
    assert "the snapshot from 'b' cannot be read" in out.events[-1].message
    assert receiver.receive("b", chunk_of(10, 0, b"CLSN")) == SnapshotAck(2, 10, 4, False)


@pytest.mark.parametrize(("sender", "index"), [("c", 10), ("b", 9)])
def test_events_that_belong_to_another_transfer_are_not_stored(sender: str, index: int) -> None:
    events = MemoryEvents()
    receiver = SnapshotReceiver(cast(RawNode, StubRaft()), Actions(0), events)
    receiver.receive("b", chunk_of(10, 0, b"CLSN"))
    assert receiver.receive_events(sender, EventsChunk(2, index, 1, (b"event",))) == SnapshotAck(2, index, 0, False)
    assert events.next == 1


def test_a_stored_snapshot_of_a_deposed_leader_is_installed_in_place_of_an_older_one() -> None:
    """The storage keeps only the newest snapshot, so the older one could not be loaded."""
    raft = make_node("a", "abc", term=2)
    receiver = SnapshotReceiver(raft, Actions(0), MemoryEvents())
    data = snapshot(Machine())
    newer = SnapshotMeta(20, 2, Configuration(("a", "b", "c")))
    assert receiver.receive("b", SnapshotChunk(2, newer, len(data), 0, data)) is None
    raft.step("c", Heartbeat(3, 0, 0))
    receiver.stored(newer)
    assert raft.commit_index == 0
    ack = receiver.receive("c", SnapshotChunk(3, newer._replace(index=10), 5000, 0, b"CLSN"))
    assert ack == SnapshotAck(3, 10, 5000, False)
    assert raft.ready().snapshot == newer
