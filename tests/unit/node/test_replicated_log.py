"""The Raft log of one group, on the members' own disks."""

from __future__ import annotations

from coordlib.config import Timing, Tuning
from coordlib.machine import Machine
from coordlib.node.common.effects import RECEIVED, Effects
from coordlib.node.common.membership import Membership
from coordlib.node.log.own_disk import OwnDisk
from coordlib.node.log.peers import Peers
from coordlib.node.log.replicated_log import ReplicatedLog
from coordlib.raft.messages import Configuration, Entry, EntryKind, SnapshotMeta
from coordlib.storage.base import FORMAT_VERSION, DiskIdentity
from coordlib.storage.memory import MemoryEvents
from coordlib.wire.messages import SnapshotChunk

MEMBERS = ("n1", "n2", "n3")
NOW = 1000


def test_a_snapshot_replaces_the_entries_that_wait_to_be_applied() -> None:
    """The snapshot includes the entries that a follower has not applied yet."""
    out = Effects(0)
    identity = DiskIdentity(
        FORMAT_VERSION, "n1", b"1" * 16, "shop", b"c" * 16, (("n1", b"1" * 16), ("n2", b""), ("n3", b""))
    )
    peers = Peers(Membership("n1", dict.fromkeys(MEMBERS, "")), OwnDisk(identity, out), out)
    machine, ahead = Machine(), Machine()
    log = ReplicatedLog(
        timing=Timing(),
        tuning=Tuning(),
        peers=peers,
        out=out,
        recovered=None,
        snapshot=(),
        begin_restore=machine.begin_restore,
        events=MemoryEvents(),
        random_ticks=lambda low, high: high,
        now=NOW,
        reads_by_lease=False,
    )
    peers.known["n2"].is_trusted = True
    log.committed.append(Entry(1, 1, EntryKind.COMMAND, b""))
    ahead.skip(9)
    data = ahead.begin_snapshot().next(1 << 20)
    assert data is not None
    meta = SnapshotMeta(9, 1, Configuration(MEMBERS))
    assert log.receive("n2", SnapshotChunk(1, meta, len(data), 0, data), NOW)
    log.tick(NOW)
    log.snapshot_stored(RECEIVED, meta)
    assert log.advance(NOW)
    log.persisted()
    assert not log.committed
    assert log.restored is not None
    log.restored.finish()
    assert machine.applied_index == log.snapshot_index == 9
