"""
Moves a stopped cluster from its members' disks to etcd, or restores a backup into etcd.

The result is a new cluster, just as after any restore: `skip_ahead` advances its counters, so that it repeats no
fencing token or id of the original.

A move works like one last election in the old cluster. Each member permanently disables its directory, and then casts a
*vote* in etcd that contains the position of its last log entry. A member copies its state once a quorum has voted with
logs no newer than its own. That member therefore has every acknowledged write (Raft §5.4.1), and the remaining members
are too few to make progress.

Invariant: the source is disabled before the target is enabled. After a crash, at most one of them can run, and
repeating the same command completes the move.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import closing
from typing import Final

from coordlib import cbor
from coordlib.errors import UsageError
from coordlib.machine.kind import EventSource
from coordlib.machine.machine import Machine
from coordlib.machine.members import MemberRegistry
from coordlib.machine.streams import Streams
from coordlib.node.cluster_ids import successor_of
from coordlib.node.etcd_log.events import snapshot_blocks
from coordlib.node.etcd_log.layout import (
    CLOSED,
    CLUSTER,
    PIECE_SIZE_BYTES,
    RECORDS,
    REPLICA,
    STATE,
    TAIL,
    VOTES,
    Archive,
    Position,
    SnapshotNotes,
)
from coordlib.node.etcd_log.requests import Compare, DeleteOp, GetOp, PutOp, Txn
from coordlib.node.member.backup import EVENTS_MAX
from coordlib.node.process.restore import check_clock, load_backup, needs_repair, skip_ahead
from coordlib.node.process.stored_cluster import StoredCluster
from coordlib.storage.base import RecoveredDisk
from coordlib.storage.eventual import EventualFile, SavedState
from coordlib.storage.identity import write_identity
from coordlib.storage.memory import MemoryEvents
from coordlib.storage.posix import PosixFileSystem
from coordlib.wire.messages import Piece

__all__ = ["move_in", "restore_into_etcd"]

_RESTORING: Final = b"a restore has not ended. Run `coordlib restore` again"


def restore_into_etcd(
    etcd: StoredCluster, pieces: Iterator[bytes], events_limit: int, now_ms: int, not_before_ms: int = 0
) -> None:
    """
    Restore a backup into an unused key prefix.

    `pieces` are the encoded parts of the backup, and `events_limit` is the maximum size of its events in bytes. See
    `skip_ahead` for the meaning of `now_ms` and `not_before_ms`.
    """
    kind, original_uuid, *_ = cbor.decode(next(pieces))  # a `BackupHeader`, unless the backup has shards
    if kind != Piece.HEADER:
        raise UsageError("the backup has shards, and a log in etcd has none. Nothing was changed")
    events = MemoryEvents()
    machine, eventual_states = load_backup(pieces, events)
    check_clock(machine.date_ms, now_ms, not_before_ms)
    _check_events(machine, events, events_limit)
    _reserve(etcd, _RESTORING)
    skip_ahead(machine, now_ms, not_before_ms)
    _write_cluster(etcd, _RESTORING, original_uuid, machine, events, eventual_states)


def move_in(
    etcd: StoredCluster,
    directory: str,
    found: RecoveredDisk,
    machine: Machine,
    events: EventSource,
    events_limit: int,
    now_ms: int,
    not_before_ms: int = 0,
) -> list[str]:
    """
    Perform one member's part of moving a cluster from disk to etcd. The caller must have `directory` open.

    This permanently disables the directory, and records the member's last log position in etcd. If a quorum of
    members has done so with logs no newer than this member's, this member's state is copied to etcd.

    `found` is what the storage has recovered from the directory. `machine` and `events` are the result of replaying
    its log. The remaining arguments are those of `restore_into_etcd`.

    Returns:
        The members on which the move can be continued, or an empty list if the move is complete.
    """
    identity = found.identity
    group = found.groups[0]  # a cluster without shards has only the Raft group 0
    check_clock(machine.date_ms, now_ms, not_before_ms)
    _check_events(machine, events, events_limit)
    uuid_hex = identity.cluster_uuid.hex().encode()
    reason = b"the move of cluster %s has not ended. Run `coordlib move` at its other members, or again" % uuid_hex
    votes_prefix = VOTES + uuid_hex + b"/"

    # 1. Reserve the target, and disable this directory by writing another cluster's name to it. If another member has
    # already completed the move, disabling the directory is all that is left to do.
    is_complete = _is_move_complete(etcd, votes_prefix)
    if not is_complete:
        _reserve(etcd, reason)
    write_identity(PosixFileSystem(), directory, identity._replace(cluster_name=etcd.moved_name))
    if is_complete:
        return []

    # 2. Vote, and stop here unless a quorum has voted with logs no newer than ours.
    last = group.entries[-1] if group.entries else group.snapshot
    assert last is not None
    vote = cbor.encode((identity.disk_id, last.term, last.index))
    etcd.write_if([Compare(CLOSED, reason)], PutOp(votes_prefix + identity.node_id.encode(), vote))
    disk_ids = {name: disk_id for name, _, disk_id in machine.members()}
    voters = _voters_up_to(etcd, votes_prefix, disk_ids, last.term, last.index)
    if not _is_quorum(voters, found):
        # An empty list would mean that the move is complete, so name this member if no other is left.
        return sorted(disk_ids.keys() - voters) or [identity.node_id]

    # 3. Copy this member's state, which opens the target.
    with closing(EventualFile(directory)) as file:
        eventual_states, _ = file.load()
    skip_ahead(machine, now_ms, not_before_ms)
    _write_cluster(etcd, reason, identity.cluster_uuid, machine, events, eventual_states)
    return []


def _is_move_complete(etcd: StoredCluster, votes_prefix: bytes) -> bool:
    """Return True if members have voted and the target is open, which only the last step of a move brings about."""
    stored = etcd.read(GetOp(CLOSED), _get_prefix_op(votes_prefix))
    has_votes = any(key.startswith(votes_prefix) for key in stored)
    return has_votes and CLOSED not in stored


def _voters_up_to(
    etcd: StoredCluster, prefix: bytes, disk_ids: dict[str, bytes], last_term: int, last_index: int
) -> set[str]:
    """
    Return the members whose votes in `prefix` show a log that ends at or before the given entry.

    A vote counts only if it came from the member's disk in `disk_ids`. If a disk's id is unknown, it is b""
    there, and any disk is accepted.
    """
    voters = set()
    for key, vote in etcd.read(_get_prefix_op(prefix)).items():
        name = key.removeprefix(prefix).decode()
        disk_id, term, index = cbor.decode(vote)
        is_member = disk_ids.get(name) in (disk_id, b"")
        if is_member and (term, index) <= (last_term, last_index):
            voters.add(name)
    return voters


def _is_quorum(voters: set[str], found: RecoveredDisk) -> bool:
    """Return True if the old cluster could run with only `voters`, without `coordlib repair`."""
    return not needs_repair(found, alive=voters)


def _reserve(etcd: StoredCluster, reason: bytes) -> None:
    """
    Reserve an unused key prefix in etcd by marking it as closed, for the given `reason`.

    This keeps members from forming an empty cluster there while the data is being copied.
    """
    if_unused = (Compare(CLUSTER, b""), Compare(CLOSED, b""))  # b"" means that the key does not exist
    etcd.client.ask(Txn(if_unused, (PutOp(CLOSED, reason),)))
    # The write does nothing if an earlier attempt has reserved the prefix, which is just as good.
    if etcd.read(GetOp(CLOSED)).get(CLOSED) != reason:
        raise UsageError(
            f"etcd has a cluster under {etcd.address.prefix.decode()} already. Nothing was changed. Put another "
            "path after the servers in the address"
        )


def _write_cluster(
    etcd: StoredCluster,
    reason: bytes,
    original_uuid: bytes,
    machine: Machine,
    events: EventSource,
    eventual_states: list[SavedState],
) -> None:
    """
    Write the state of a new cluster to the reserved key prefix, and open the prefix to members as the last step.

    Anything that an earlier attempt wrote is replaced, and further writes from that attempt are refused.
    """
    # Create the new cluster's encryption keys, and load them for the writes below.
    keyring = etcd.keyring
    cluster_uuid = successor_of(original_uuid, machine.date_ms, os.urandom(2))
    encoded_keyring = keyring.generate(cluster_uuid)
    keyring.read(encoded_keyring)
    log_start = Position()
    etcd.write_if(
        [Compare(CLOSED, reason)],
        # Delete the range of keys that holds the log (RECORDS), the eventual maps (REPLICA) and the snapshot (STATE).
        DeleteOp(RECORDS, TAIL),
        PutOp(CLUSTER, keyring.value),
        PutOp(TAIL, log_start.encode()),
    )
    machine.kind(MemberRegistry).set_founders([])  # in etcd, the members register themselves
    # Each further write is conditional on our keyring, so it fails if a later attempt has stored its own.
    guard = Compare(CLUSTER, keyring.value)

    # Write the eventually consistent maps, and then the snapshot. Each is an `Archive` with a few notes.
    horizon_ms = 0  # the time before which deletions from eventual maps may have been forgotten
    maps_notes = [horizon_ms]
    snapshot_notes = SnapshotNotes(
        last_index=machine.applied_index, term=0, record_number=log_start.number, record_tag=log_start.tag
    )
    open_to_members = DeleteOp(CLOSED)  # this becomes part of the snapshot's last transaction
    with closing(machine.begin_snapshot()) as snapshot:
        blocks = snapshot_blocks(machine, snapshot, events, PIECE_SIZE_BYTES)
        write_maps = Archive(REPLICA, keyring).write_gen(guard, _eventual_blocks(eventual_states), maps_notes)
        write_snapshot = Archive(STATE, keyring).write_gen(guard, blocks, snapshot_notes, [open_to_members])
        etcd.run_archive_steps(write_maps)
        etcd.run_archive_steps(write_snapshot)


def _get_prefix_op(prefix: bytes) -> GetOp:
    """Return the operation that reads all keys that start with `prefix`."""
    return GetOp(prefix, prefix + b"\xff")


def _check_events(machine: Machine, events: EventSource, limit_bytes: int) -> None:
    """Read all retained events, so that damage is found before anything changes, and check that they fit into etcd."""
    position = machine.kind(Streams).first
    end = machine.kind(Streams).next
    size_bytes = 0
    while position < end:
        page = events.read(position, min(end - position, EVENTS_MAX), PIECE_SIZE_BYTES)
        position += len(page)
        size_bytes += sum(map(len, page))
        if size_bytes > limit_bytes:
            raise UsageError(
                f"the retained events exceed etcd_events_limit ({limit_bytes} bytes). Nothing was changed. Raise "
                "COORDLIB_ETCD_EVENTS_LIMIT, or first drop old events with `keep_events()` in a cluster with disks"
            )


def _eventual_blocks(eventual_states: Iterable[SavedState]) -> Iterator[bytes]:
    """Encode the entries of the eventual maps as blocks of (map id, key, state) rows, for their archive."""
    rows = []
    size_bytes = 0
    for map_id, key, _change_number, state in eventual_states:
        rows.append((map_id, key, state))
        size_bytes += len(map_id) + len(key) + len(state)
        if size_bytes > PIECE_SIZE_BYTES // 2:
            yield cbor.encode(rows)
            rows = []
            size_bytes = 0
    yield cbor.encode(rows)
