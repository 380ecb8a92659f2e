"""
Moves a stopped cluster from etcd into the directory of a single member.

The state is read from etcd and restored as if it were a backup, so the result is a new cluster (see `restore`).

Invariant: the cluster in etcd is closed before the directory can be used. After a crash, at most one of them can run,
and repeating the same command completes the move.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from itertools import chain
from typing import Any, Final

from coordlib import cbor
from coordlib.errors import UsageError
from coordlib.machine.consequences import EventsAppended
from coordlib.machine.machine import Machine
from coordlib.machine.streams import Streams
from coordlib.node.etcd_log.events import SnapshotLoader
from coordlib.node.etcd_log.eventual import rows_of
from coordlib.node.etcd_log.keyring import damaged
from coordlib.node.etcd_log.layout import (
    CLOSED,
    CLUSTER,
    HEAD,
    LEADER,
    PIECE_SIZE_BYTES,
    REPLICA,
    STATE,
    TAIL,
    Archive,
    Position,
    SnapshotNotes,
    members_in,
    record_key,
)
from coordlib.node.etcd_log.records import Records
from coordlib.node.etcd_log.requests import Compare, GetOp, PutOp
from coordlib.node.member.backup import event_pieces
from coordlib.node.process.restore import BackupHeader, check_clock, restore
from coordlib.node.process.stored_cluster import StoredCluster
from coordlib.storage.memory import MemoryEvents
from coordlib.storage.posix import PosixFileSystem
from coordlib.wire.messages import Piece

__all__ = ["move_out"]

RECORDS_READ_MAX: Final = 128  # the number of log records that one request reads
_DATA_LOST: Final = b"etcd has lost"  # how the `closed` key begins if the members have found data missing from etcd


def move_out(etcd: StoredCluster, directory: str, node: str, now_ms: int, not_before_ms: int = 0) -> Machine:
    """
    Close the cluster in etcd, and copy its state into the empty `directory` of a new cluster's first member.

    Return the state machine of the new cluster. `now_ms` is the wall-clock time, and `not_before_ms` is the latest time
    that the old members' clocks showed, if they were ahead. `restore` needs both so that tokens and ids do not repeat.
    """
    stored = etcd.read(*HEAD, GetOp(REPLICA), GetOp(STATE), GetOp(TAIL))  # see `layout` for these keys
    target = os.fsencode(f"{directory} of member {node}")
    closing_reason = b"a move to %s has begun. If it was interrupted, run `coordlib move` there again" % target

    # 1. Check and read everything before the cluster is changed.
    _check_exists_and_is_not_closed(etcd, stored, closing_reason)
    etcd.keyring.read(stored[CLUSTER])  # load the keys that decrypt all other values
    _check_stopped(etcd, stored)
    _make_empty_directory(directory)
    machine, events = _load_machine(etcd, stored)
    eventual_blocks: list[bytes] = []
    _read_archive(etcd, REPLICA, stored, eventual_blocks.append)
    check_clock(machine.date_ms, now_ms, not_before_ms)

    # 2. Close the cluster, provided that it has not changed and has no leader. Only a leader writes, and no member
    # can become leader while the `closed` key exists.
    # In a `Compare`, b"" means that the key does not exist.
    unchanged = [Compare(key, stored.get(key, b"")) for key in (CLOSED, REPLICA, TAIL)]
    etcd.write_if([*unchanged, Compare(LEADER, b"")], PutOp(CLOSED, closing_reason))

    # 3. Restore the state into the directory as if it were a backup, and record where the cluster has gone.
    pieces = _backup_pieces(etcd.keyring.cluster_uuid, machine, events, eventual_blocks)
    restored = restore(pieces, directory, etcd.cluster, node, now_ms, not_before_ms)
    etcd.write_if([], PutOp(CLOSED, b"it has moved to %s. Give the members data_dir instead of log" % target))
    return restored


def _check_exists_and_is_not_closed(etcd: StoredCluster, stored: dict[bytes, bytes], closing_reason: bytes) -> None:
    """
    Raise UsageError if etcd has no cluster, or has one that is closed.

    A closed cluster is accepted in two cases: an earlier attempt at this same move has closed it with `closing_reason`,
    or its members have closed it because etcd lost some of its data.
    """
    stored_reason = stored.get(CLOSED, b"")
    if stored_reason not in (b"", closing_reason) and not stored_reason.startswith(_DATA_LOST):
        raise etcd.closed_error(stored_reason)
    if CLUSTER not in stored:
        raise UsageError(
            f"etcd has no cluster under {etcd.address.prefix.decode()}: check the address and the cluster's name"
        )


def _check_stopped(etcd: StoredCluster, stored: dict[bytes, bytes]) -> None:
    if running := members_in(stored, etcd.keyring):
        raise UsageError(
            f"the cluster is running. Nothing was changed. Stop {', '.join(running)}, and wait a few seconds"
        )


def _read_archive(
    etcd: StoredCluster, key: bytes, stored: dict[bytes, bytes], on_block: Callable[[bytes], None]
) -> Sequence[Any]:
    """Call `on_block` with each block of the `Archive` at `key`, and return the notes that describe the archive."""
    archive = Archive(key, etcd.keyring)
    archive.load_label(stored.get(key, b""))
    etcd.run_archive_steps(archive.read_gen(on_block))
    return archive.notes


def _load_machine(etcd: StoredCluster, stored: dict[bytes, bytes]) -> tuple[Machine, MemoryEvents]:
    """Rebuild the state machine and its events from the snapshot and the log records in etcd."""
    events = MemoryEvents()
    machine = Machine(events=events)
    records = Records(etcd.keyring)  # decodes the log's records into entries, which it collects in `committed`
    if STATE in stored:
        sink = machine.begin_restore()
        loader = SnapshotLoader(sink, events)
        notes = SnapshotNotes(*_read_archive(etcd, STATE, stored, loader.feed))
        sink.finish()
        after_snapshot = Position(notes.record_number, notes.record_tag)
        records.restart(notes.last_index, notes.term, after_snapshot)

    # Apply the records after the snapshot, up to the tail of the log.
    page: dict[bytes, bytes] = {}  # the records that the last request to etcd returned
    while records.position.encode() != stored.get(TAIL):
        key = records.next_key
        if key not in page:
            end_key = record_key(records.position.number + RECORDS_READ_MAX)
            page = etcd.read(GetOp(key, end_key))
        follows_previous_record = records.take(page.get(key, b""))
        if not follows_previous_record:
            raise damaged(key)
        for entry in records.committed:
            _apply(machine, events, entry.index, entry.data)
        records.committed.clear()
    return machine, events


def _make_empty_directory(directory: str) -> None:
    PosixFileSystem().make_directory(directory)
    if set(os.listdir(directory)) - {"lost+found"}:
        raise UsageError(
            f"{directory} is not empty. Nothing was changed. If its member starts, an earlier move is complete. "
            "Otherwise move the directory aside"
        )


def _apply(machine: Machine, events: MemoryEvents, index: int, data: bytes) -> None:
    """Apply a log entry to `machine`, and append any events that it produces to `events`."""
    if not data:  # the entry is not a command
        machine.skip(index)
        return
    for consequence in machine.apply(index, data).consequences:
        if isinstance(consequence, EventsAppended):
            events.append(consequence.position, consequence.events)


def _backup_pieces(
    cluster_uuid: bytes, machine: Machine, events: MemoryEvents, eventual_blocks: list[bytes]
) -> Iterator[bytes]:
    """Return the pieces of a backup of this state, in the form that `restore` reads."""
    streams = machine.kind(Streams)
    header = BackupHeader(Piece.HEADER.value, cluster_uuid, machine.applied_index, machine.date_ms)
    return chain(
        [cbor.encode(header)],
        _snapshot_pieces(machine),
        event_pieces(events, streams.first, streams.next, PIECE_SIZE_BYTES),
        (cbor.encode((Piece.EVENTUAL.value, rows_of(block))) for block in eventual_blocks),
    )


def _snapshot_pieces(machine: Machine) -> Iterator[bytes]:
    with closing(machine.begin_snapshot()) as state:
        while (data := state.next(PIECE_SIZE_BYTES)) is not None:
            yield cbor.encode((Piece.STATE.value, data))
