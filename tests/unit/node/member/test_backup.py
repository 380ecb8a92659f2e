"""Tests of backing up a running cluster, and of power cuts during a repair. They run in the simulator."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from coordlib import cbor
from coordlib.api.admin.admin import backup_gen, transfer_gen
from coordlib.config.model import Tuning
from coordlib.errors import ConditionFailed, FatalError, StorageCorrupt, UsageError
from coordlib.machine.locks import Locks
from coordlib.machine.machine import Machine
from coordlib.machine.stream_events import StoredEvent
from coordlib.machine.streams import ANY, Streams
from coordlib.machine.transactions import Transactions
from coordlib.node.cluster_ids import replaces, successor_of
from coordlib.node.member.backup import IDLE_MS_MAX, OPEN_MAX
from coordlib.node.process.restore import check_clock, load_backup, load_directory, needs_repair, repair, skip_ahead
from coordlib.storage.backups import read_backup
from coordlib.storage.memory import MemoryEvents, MemoryStorage
from coordlib.storage.segments import SegmentStorage
from coordlib.testing.disk import CrashNow
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.processes import WALL_MS
from coordlib.testing.simulation.unencrypted import CLUSTER
from coordlib.testing.simulation.world import World
from coordlib.txn.gtid import cluster_tag
from coordlib.wire.messages import LeaderInfo, RequestKind
from tests.support.harnesses.node import TIMEOUT_MS, ask, leader_of, run, running
from tests.support.harnesses.streams import append, events_of


@pytest.fixture
def world() -> Iterator[World]:
    with running(5, tuning=Tuning(snapshot_entries=30, chunk_size_bytes=2000), segment_size_bytes=8192) as world:
        yield world


def piece(member: MemberProcess, number: int = 0, name: str = "") -> tuple[str, bytes]:
    """Request piece `number` of a backup, and return the backup's name and the data. Piece 0 starts a new backup."""
    name, data = ask(member, RequestKind.BACKUP, cbor.encode((number, name)))
    return name, data


@pytest.mark.slow
def test_a_backup_contains_the_state_and_events_from_the_moment_it_started(world: World) -> None:
    """The cluster discards its old events while the backup is running, but the backup must still contain them."""
    leader = leader_of(world)
    append(leader, 100)
    name, header = piece(leader)
    digest = leader.machine.digest()
    ask(leader, RequestKind.COMMAND, Streams.retain.encode(5, 0))
    append(leader, 100, 101)
    world.run(1000)
    pieces = [header]
    while data := piece(leader, len(pieces), name)[1]:
        assert piece(leader, len(pieces), name)[1] == data
        pieces.append(data)
    events = MemoryEvents()
    assert load_backup(pieces, events)[0].digest() == digest
    assert [int(StoredEvent.unpack(event).data) for event in events.read(1, 999, 1 << 20)] == list(range(1, 101))
    assert world.run(2000, lambda: events_of(leader).first > 100)


def test_a_backup_blanks_only_the_events_that_were_deleted_when_it_started(world: World) -> None:
    leader = leader_of(world)

    def command(encoded: bytes) -> None:
        ask(leader, RequestKind.COMMAND, encoded)

    for stream in (b"dropped", b"again", b"later", b"again", b"gone"):
        command(Streams.append.encode(stream, ANY, [(bytes(16), "Noted", stream, b"by")]))
    for stream in (b"dropped", b"again", b"gone"):
        command(Streams.delete.encode(stream))
    command(Streams.append.encode(b"again", ANY, [(bytes(16), "Noted", b"new", b"by")]))
    command(Streams.retain.encode(5, 0))
    name, header = piece(leader)
    for stream in (b"again", b"later"):
        command(Streams.delete.encode(stream))
    pieces = [header]
    while data := piece(leader, len(pieces), name)[1]:
        pieces.append(data)
    events = MemoryEvents()
    load_backup(pieces, events)
    restored = map(StoredEvent.unpack, events.read(2, 99, 1 << 20))
    assert [(event.stream, event.version, event.metadata + event.data) for event in restored] == [
        (b"again", 1, bytes(7)),
        (b"later", 1, b"bylater"),
        (b"again", 2, bytes(7)),
        (b"gone", 1, bytes(6)),
        (b"again", 3, b"bynew"),
    ]
    assert not leader.machine.kind(Streams).deleted.views


def test_abandoned_backups_are_limited_in_number_and_time_out(world: World) -> None:
    leader = leader_of(world)
    for _ in range(OPEN_MAX + 2):
        piece(leader)
    assert leader.machine.counters["snapshots_open"] == OPEN_MAX
    world.run(IDLE_MS_MAX + 2000)
    assert leader.machine.counters["snapshots_open"] == 0


def test_the_next_leader_does_not_continue_a_backup(world: World) -> None:
    leader = leader_of(world)
    name, _ = piece(leader)
    run(leader.application, transfer_gen(leader.application, None))
    assert leader.machine.counters["snapshots_open"] == 0
    piece(leader)
    with pytest.raises(ConditionFailed, match="leader has changed"):
        piece(leader, 1, name)


def test_a_backup_restarts_when_the_leader_dies_and_a_cancelled_one_leaves_no_file(
    world: World, tmp_path: Path
) -> None:
    leader, client, path = leader_of(world), world.start_client("c"), tmp_path / "backup"
    append(leader, 50)
    world.run(500)
    backup, cancelled = (client.start_operation(backup_gen(client, each)) for each in (path, tmp_path / "other"))
    assert world.run(1000, lambda: any(each.last_number == 3 for each in leader.kernel._backups._open.values()))
    cancelled.cancel()
    leader.kill()
    assert world.run(TIMEOUT_MS, lambda: backup.is_done)
    assert list(tmp_path.iterdir()) == [path]
    machine, _ = load_backup(read_backup(str(path)), MemoryEvents())
    assert machine.applied_index == backup.result > leader.machine.applied_index


def test_a_repair_can_be_interrupted_anywhere(world: World) -> None:
    """
    A power cut during a repair must not lose data.

    The test cuts the power at each disk operation in turn. After each cut, either the original membership must be
    intact, or the cluster must have been given its new id.
    """
    leader = leader_of(world)
    append(leader, 40)
    original, fs = leader.kernel.cluster_uuid, leader.fs
    leader.kill()
    for operations in count():
        storage = SegmentStorage(
            fs, "/data", node_id=leader.name, cluster_name=CLUSTER, new_disk_id=bytes(16), segment_size_bytes=8192
        )
        found = storage.open()
        machine = load_directory(storage, found)
        assert machine.kind(Streams).next == storage.events(0).next == 41
        if machine.kind(Locks).epoch:
            assert replaces(found.identity.cluster_uuid, original)
        else:
            assert len(found.identity.disks) == len(machine.members()) == 3
        assert needs_repair(found, [leader.name]) == (len(found.identity.disks) == 3)
        fs.crash_at = fs.modifications + operations
        try:
            repair(storage, found, machine, WALL_MS + 100_000)
            break
        except CrashNow:
            fs.crash(Random(operations))
    assert operations > 10


def test_a_restore_uses_the_operators_time_if_the_clock_is_behind() -> None:
    """
    A restored cluster must not reuse the log indexes or fencing tokens of the original cluster.

    The restore therefore derives its starting values from the current time. If the host's clock is behind, the operator
    can supply the correct time.
    """
    machine, day_ms = Machine(), 86_400_000
    skip_ahead(machine, WALL_MS)
    index, epoch = machine.applied_index, machine.kind(Locks).epoch
    skip_ahead(machine, WALL_MS - day_ms, not_before_ms=WALL_MS + day_ms)
    assert machine.applied_index > index + day_ms
    assert machine.kind(Locks).epoch > epoch
    assert machine.kind(Transactions).horizon_ms > WALL_MS + day_ms


def test_a_client_does_not_mix_the_clusters_before_and_after_a_restore(world: World) -> None:
    original = leader_of(world).kernel.cluster_uuid
    restored = successor_of(original, WALL_MS, b"ab")
    assert cluster_tag(restored) == cluster_tag(original)
    old = world.start_client("old").kernel
    world.run(500)
    with pytest.raises(FatalError, match="Restart the process"):
        old.peer_messages("n1", [(0, LeaderInfo(2, "n1", (), restored))], 0)
    new = world.start_client("new").kernel
    for name, info in (
        ("n2", LeaderInfo(9, "", (), original)),
        ("n1", LeaderInfo(2, "n1", (), restored)),
        ("n3", LeaderInfo(9, "n3", (), original)),
    ):
        new.peer_up(name, 1, 0)
        new.peer_messages(name, [(0, info)], 0)
    assert (new.connected, new.session.member, new.cluster_uuid) == (["n1"], "n1", restored)


def test_a_restore_refuses_a_not_before_time_in_the_wrong_unit() -> None:
    check_clock(WALL_MS, WALL_MS, WALL_MS + 86_400_000)
    with pytest.raises(UsageError, match="more than half a year ahead"):
        check_clock(WALL_MS, WALL_MS, WALL_MS * 1000)


def test_a_backup_that_meets_a_damaged_event_fails_and_cannot_be_continued(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """
    An incomplete backup must not appear to be complete.

    An empty piece marks the end of a backup. Requesting the failed piece again must therefore raise an error rather
    than return no data.
    """
    leader = leader_of(world)
    append(leader, 3)
    name, _ = piece(leader)
    monkeypatch.setattr(events_of(leader), "read", Mock(side_effect=StorageCorrupt("bad checksum", file=1)))
    number = 1
    with pytest.raises(ConditionFailed, match="repairing a damaged file of events"):
        while piece(leader, number, name)[1]:
            number += 1
    with pytest.raises(ConditionFailed, match="abandoned the backup"):
        piece(leader, number, name)


def test_a_cluster_cannot_be_repaired_from_a_member_without_data() -> None:
    storage = MemoryStorage(node_id="n1", cluster_name=CLUSTER, new_disk_id=bytes(16))
    with pytest.raises(UsageError, match="this member has no data"):
        load_directory(storage, storage.open())


def test_a_cluster_cannot_be_repaired_from_a_member_that_lacks_events(world: World) -> None:
    """
    A member that was stopped while catching up may lack events that its state still refers to.

    This happens if it has stored the events that accompany a snapshot, but has not yet installed the snapshot.
    """
    leader = leader_of(world)
    append(leader, 3)
    events_of(leader).append(100, events_of(leader).read(1, 1, 1000))
    leader.kill()
    storage = SegmentStorage(leader.fs, "/data", node_id=leader.name, cluster_name=CLUSTER, new_disk_id=bytes(16))
    with pytest.raises(UsageError, match="was catching up, and lacks events"):
        load_directory(storage, storage.open())
