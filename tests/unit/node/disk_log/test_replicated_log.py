"""Tests of how a member's on-disk Raft log interacts with snapshots and peers."""

from __future__ import annotations

import pytest

from coordlib.errors import StorageCorrupt
from coordlib.machine.machine import Machine
from coordlib.node.actions import RECEIVED
from coordlib.node.member.disk import DiskAgent
from coordlib.raft.messages import Configuration, Entry, EntryKind, HardState, SnapshotMeta, VoteReply
from coordlib.raft.rawnode import Role
from coordlib.storage.base import FORMAT_VERSION, DiskIdentity, RecoveredGroup
from coordlib.storage.memory import MemoryStorage
from coordlib.wire.messages import SnapshotChunk
from tests.support.conformance.storage import write_snapshot
from tests.support.harnesses.node import NOW, make_kernel
from tests.support.harnesses.raft import campaign

MEMBERS = ("n1", "n2", "n3")
IDENTITY = DiskIdentity(
    FORMAT_VERSION, "n1", b"1" * 16, "shop", b"c" * 16, (("n1", b"1" * 16), ("n2", b""), ("n3", b""))
)


def test_a_snapshot_replaces_the_entries_that_are_waiting_to_be_applied() -> None:
    storage = MemoryStorage(node_id="n1", cluster_name="shop", new_disk_id=b"1" * 16)
    storage.open()
    kernel, ahead = make_kernel(3, identity=IDENTITY, reader=DiskAgent(storage, 0)), Machine()
    log, peers, machine = kernel.raft_log, kernel.peers, kernel.group.machine
    peers.known["n2"].is_trusted = True
    log.committed.append(Entry(1, 1, EntryKind.COMMAND, b""))
    ahead.skip(9)
    data = ahead.begin_snapshot().next(1 << 20)
    assert data is not None
    meta = SnapshotMeta(9, 1, Configuration(MEMBERS))
    assert log.receive("n2", SnapshotChunk(1, meta, len(data), 0, data), NOW)
    log.tick(NOW)
    write_snapshot(storage, 0, meta, data)
    log.snapshot_stored(RECEIVED, meta)
    assert log.advance(NOW)
    log.persisted()
    assert not log.committed
    assert machine.is_loading
    while log.restored is None:
        assert log.deadline <= NOW
        log.tick(NOW)
    log.restored.finish()
    assert machine.applied_index == log.snapshot_index == 9


def test_a_log_that_ends_before_its_snapshot_is_reported_as_corrupt() -> None:
    """
    A log that has lost durable entries must not be mistaken for one whose last write was cut short by a crash.

    Here the snapshot is from term 6 but the log ends in term 4, which proves that part of the log is missing.
    """
    recovered = RecoveredGroup(HardState(4, "n2"), SnapshotMeta(40, 6, Configuration(MEMBERS)), [])
    with pytest.raises(StorageCorrupt, match="log ends in term 4, before the snapshot at 40 of term 6"):
        make_kernel(3, identity=IDENTITY, recovered=recovered)


@pytest.mark.parametrize("is_behind", [False, True])
def test_a_vote_counts_unless_the_peer_has_lost_acknowledged_entries(is_behind: bool) -> None:
    kernel = make_kernel(3, identity=IDENTITY)
    log, peer = kernel.raft_log, kernel.peers.known["n2"]
    peer.is_trusted, peer.is_behind = True, is_behind
    campaign(log.raft, "n3")
    log.receive("n2", VoteReply(1, 1, True, False), NOW)
    assert log.raft.role is (Role.CANDIDATE if is_behind else Role.LEADER)
