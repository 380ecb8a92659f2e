"""
Offline tools that move a stopped cluster from the members' disks to etcd or back, or restore a backup into etcd.

`coordlib move` and `coordlib restore` call them. The result is a new cluster, just as after a restore: `skip_ahead`
advances its counters, so that it repeats no fencing token or id of the original.

Invariant: the source is disabled before the target is enabled. After a crash, at most one of them can run, and
repeating the same command completes the move.

A directory is disabled by changing the cluster name in its identity file. A cluster in etcd is disabled, or *closed*,
by writing the `closed` key. Its value gives the operator the *reason*. The reason also says which command wrote it, so
that a repeated command recognises its own unfinished work.

These are the other keys that matter here (`node.etcd_log.layout` lists all of them):

* CLUSTER holds the *keyring*, whose keys encrypt the cluster's data. A cluster exists if this key does.
* RECORDS is the prefix of the log's records, and TAIL is the position after the last of them.
* STATE holds the snapshot, and REPLICA the eventual maps. Each is an *archive*: a list of blocks that is spread over
  many keys but replaced atomically. An archive is stored with *notes*, which are a few values that describe it.

A move to etcd works like one last election in the old cluster. Each member permanently disables its directory, and then
casts a *vote* in etcd that contains the position of its last log entry. A member copies its state once a quorum has
voted with logs no newer than its own. That member therefore has every acknowledged write (Raft §5.4.1), and the
remaining members are too few to make progress.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from itertools import chain
from typing import Any, Final

from coordlib import cbor
from coordlib.config.etcd import EtcdAddress
from coordlib.config.model import check_secrets
from coordlib.errors import UsageError
from coordlib.machine.consequences import EventsAppended
from coordlib.machine.kind import EventSource
from coordlib.machine.machine import Machine
from coordlib.machine.members import MemberRegistry
from coordlib.machine.streams import Streams
from coordlib.node.cluster_ids import successor_of
from coordlib.node.etcd_log.client import EtcdClient
from coordlib.node.etcd_log.events import SnapshotLoader, snapshot_blocks
from coordlib.node.etcd_log.eventual import rows_of
from coordlib.node.etcd_log.keyring import Keyring, damaged
from coordlib.node.etcd_log.layout import (
    CLOSED,
    CLUSTER,
    HEAD,
    LEADER,
    PIECE_SIZE_BYTES,
    RECORDS,
    REPLICA,
    STATE,
    TAIL,
    VOTES,
    Archive,
    EtcdGen,
    Position,
    SnapshotNotes,
    members_in,
    record_key,
)
from coordlib.node.etcd_log.records import Records
from coordlib.node.etcd_log.requests import Compare, DeleteOp, GetOp, PutOp, Txn
from coordlib.node.member.backup import EVENTS_MAX, event_pieces
from coordlib.node.process.restore import BackupHeader, check_clock, load_backup, needs_repair, restore, skip_ahead
from coordlib.storage.base import RecoveredDisk
from coordlib.storage.eventual import EventualFile, SavedState
from coordlib.storage.files import PosixFileSystem
from coordlib.storage.identity import write_identity
from coordlib.storage.memory import MemoryEvents
from coordlib.wire.keys import ClusterKeys
from coordlib.wire.messages import Piece

__all__ = ["StoredCluster"]

REQUEST_SECONDS: Final = 30.0
RECORDS_READ_MAX: Final = 128  # the number of log records that one request reads
_DATA_LOST: Final = b"etcd has lost"  # how the reason begins if the members have found data missing from etcd
_RESTORING: Final = b"a restore has not ended. Run `coordlib restore` again"
_CHANGED: Final = "another process has used this cluster in etcd in the meantime. Stop that process and try again"


class StoredCluster:
    """
    Access to a cluster's keys in etcd, for command-line tools that do not run a member. Call `close` when finished.

    The methods raise StartError if etcd fails or the secret is wrong, and UsageError if the operation is not allowed in
    the cluster's current state.
    """

    def __init__(self, url: str, cluster: str, secret: object) -> None:
        self.address = EtcdAddress.parse(url, cluster)
        self.moved_name = f"{cluster} (moved to {self.address})"
        """The cluster name written to a directory after a move, which prevents any member from starting there."""
        self._cluster = cluster
        self._keyring = Keyring(ClusterKeys.from_secrets(check_secrets(secret), cluster), os.urandom)
        self.client = EtcdClient(self.address, timeout_seconds=REQUEST_SECONDS)

    def close(self) -> None:
        self.client.close()

    def _read(self, *gets: GetOp) -> dict[bytes, bytes]:
        """Read keys in one transaction, and return the values of those that exist."""
        return dict(self.client.ask(Txn(conditions=(), operations=gets)).items)

    def _write_if(self, conditions: Sequence[Compare], *operations: PutOp | DeleteOp) -> None:
        """Perform `operations` in one transaction, or raise UsageError if one of the `conditions` does not hold."""
        reply = self.client.ask(Txn(tuple(conditions), operations))
        if not reply.is_done:
            raise UsageError(_CHANGED)

    def _run(self, steps: EtcdGen[bool]) -> None:
        """Read or write an archive, and raise UsageError if another process interferes."""
        if not self.client.run(steps):
            raise UsageError(_CHANGED)

    def _closed_error(self, text: bytes) -> UsageError:
        return UsageError(f"this cluster in etcd is closed: {text.decode(errors='replace')}")

    def exists(self) -> bool:
        """Return True if a cluster has been created under this key prefix in etcd."""
        # `HEAD` reads the keys CLOSED, CLUSTER and LEADER, and the registrations of the running members.
        return CLUSTER in self._read(*HEAD)

    def endpoints(self) -> list[str]:
        """Return the endpoints of the members that are currently running."""
        stored = self._read(*HEAD)
        if CLOSED in stored:
            raise self._closed_error(stored[CLOSED])
        if CLUSTER in stored:
            self._keyring.read(stored[CLUSTER])  # load the keys that decrypt the registrations
        return [member.endpoint for member in members_in(stored, self._keyring).values()]

    # -- to etcd -------------------------------------------------------------------------------------------

    def restore(self, pieces: Iterator[bytes], events_limit: int, now_ms: int, not_before_ms: int = 0) -> None:
        """
        Restore a backup into an unused key prefix.

        `pieces` are the encoded parts of the backup, and `events_limit` is the maximum size of its events in bytes. See
        `skip_ahead` for the meaning of `now_ms` and `not_before_ms`.
        """
        kind, original_uuid, *_ = cbor.decode(next(pieces))  # a `BackupHeader`, unless the backup has shards
        if kind != Piece.HEADER:
            raise UsageError("the backup has shards, and a log in etcd has none. Nothing was changed")
        events = MemoryEvents()
        machine, states = load_backup(pieces, events)
        check_clock(machine.date_ms, now_ms, not_before_ms)
        _check_events(machine, events, events_limit)
        self._reserve(_RESTORING)
        skip_ahead(machine, now_ms, not_before_ms)
        self._write_cluster(_RESTORING, original_uuid, machine, events, states)

    def move_in(
        self,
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
        its log. The remaining arguments are those of `restore`.

        Returns:
            The members on which the move can be continued, or an empty list if the move is complete.
        """
        identity = found.identity
        group = found.groups[0]  # a cluster without shards has only the Raft group 0
        check_clock(machine.date_ms, now_ms, not_before_ms)
        _check_events(machine, events, events_limit)
        uuid_hex = identity.cluster_uuid.hex().encode()
        reason = b"the move of cluster %s has not ended. Run `coordlib move` at its other members, or again" % uuid_hex
        votes_folder = VOTES + uuid_hex + b"/"

        # 1. Reserve the target, and disable this directory. If there are votes although the target is open, the move
        # has been completed already.
        stored = self._read(GetOp(CLOSED), _get_folder(votes_folder))
        is_complete = bool(stored) and CLOSED not in stored
        if not is_complete:
            self._reserve(reason)
        write_identity(PosixFileSystem(), directory, identity._replace(cluster_name=self.moved_name))
        if is_complete:
            return []

        # 2. Vote, and stop here unless a quorum has voted with logs no newer than ours.
        last = group.entries[-1] if group.entries else group.snapshot
        assert last is not None
        vote = cbor.encode((identity.disk_id, last.term, last.index))
        self._write_if([Compare(CLOSED, reason)], PutOp(votes_folder + identity.node_id.encode(), vote))
        disk_ids = {name: disk_id for name, _, disk_id in machine.members()}
        voters = self._voters_up_to(votes_folder, disk_ids, last.term, last.index)
        lacks_quorum = needs_repair(found, voters)  # this tests whether the given members form a quorum
        if lacks_quorum:
            # An empty list would mean that the move is complete, so name this member if no other is left.
            return sorted(disk_ids.keys() - voters) or [identity.node_id]

        # 3. Copy this member's state, which opens the target.
        with closing(EventualFile(directory)) as file:
            states, _ = file.load()  # the contents of the eventual maps
        skip_ahead(machine, now_ms, not_before_ms)
        self._write_cluster(reason, identity.cluster_uuid, machine, events, states)
        return []

    def _voters_up_to(self, folder: bytes, disk_ids: dict[str, bytes], last_term: int, last_index: int) -> set[str]:
        """
        Return the members whose votes in `folder` show a log that ends at or before the given entry.

        A vote counts only if it came from the member's disk in `disk_ids`. If a disk's id is unknown, it is b""
        there, and any disk is accepted.
        """
        voters = set()
        for key, vote in self._read(_get_folder(folder)).items():
            name = key.removeprefix(folder).decode()
            disk_id, term, index = cbor.decode(vote)
            is_member = disk_ids.get(name) in (disk_id, b"")
            if is_member and (term, index) <= (last_term, last_index):
                voters.add(name)
        return voters

    def _reserve(self, reason: bytes) -> None:
        """
        Reserve an unused key prefix in etcd by marking it as closed, for the given `reason`.

        This keeps members from forming an empty cluster there while the data is being copied.
        """
        if_unused = (Compare(CLUSTER, b""), Compare(CLOSED, b""))  # b"" means that the key does not exist
        self.client.ask(Txn(if_unused, (PutOp(CLOSED, reason),)))
        # The write does nothing if an earlier attempt has reserved the prefix, which is just as good.
        if self._read(GetOp(CLOSED)).get(CLOSED) != reason:
            raise UsageError(
                f"etcd has a cluster under {self.address.prefix.decode()} already. Nothing was changed. Put another "
                "path after the servers in the address"
            )

    def _write_cluster(
        self, reason: bytes, original_uuid: bytes, machine: Machine, events: EventSource, states: list[SavedState]
    ) -> None:
        """
        Write the state of a new cluster to the reserved key prefix, and open the prefix to members as the last step.

        Anything that an earlier attempt wrote is replaced, and further writes from that attempt are refused.
        """
        keyring = self._keyring
        cluster_uuid = successor_of(original_uuid, machine.date_ms, os.urandom(2))
        keyring.read(keyring.first(cluster_uuid))  # create a keyring with a new random key, and load it
        log_start = Position()
        self._write_if(
            [Compare(CLOSED, reason)],
            DeleteOp(RECORDS, TAIL),  # this range holds the log and both archives
            PutOp(CLUSTER, keyring.value),
            PutOp(TAIL, log_start.encode()),
        )
        machine.kind(MemberRegistry).found([])  # clear the list of members, because in etcd they register themselves
        # Each further write is conditional on our keyring, so it fails if a later attempt has stored its own.
        guard = Compare(CLUSTER, keyring.value)

        # Write the eventual maps, and then the snapshot. The last transaction of the snapshot also deletes `closed`.
        horizon_ms = 0  # the time before which deletions from eventual maps may have been forgotten
        maps_notes = [horizon_ms]
        state_notes = SnapshotNotes(
            last_index=machine.applied_index, term=0, record_number=log_start.number, record_tag=log_start.tag
        )
        with closing(machine.begin_snapshot()) as state:
            blocks = snapshot_blocks(machine, state, events, PIECE_SIZE_BYTES)
            write_maps = Archive(REPLICA, keyring).write_gen(guard, _eventual_blocks(states), maps_notes)
            write_state = Archive(STATE, keyring).write_gen(guard, blocks, state_notes, [DeleteOp(CLOSED)])
            self._run(write_maps)
            self._run(write_state)

    # -- from etcd -----------------------------------------------------------------------------------------

    def move_out(self, directory: str, node: str, now_ms: int, not_before_ms: int = 0) -> Machine:
        """
        Close the cluster in etcd, and copy its state into the empty `directory` of a new cluster's first member.

        Return the state machine of the new cluster.
        """
        stored = self._read(*HEAD, GetOp(REPLICA), GetOp(STATE), GetOp(TAIL))
        target = os.fsencode(f"{directory} of member {node}")
        reason = b"a move to %s has begun. If it was interrupted, run `coordlib move` there again" % target

        # 1. Check and read everything before the cluster is changed.
        self._check_movable(stored, reason)
        _make_empty_directory(directory)
        machine, events = self._load_machine(stored)
        eventual_blocks: list[bytes] = []
        self._read_archive(REPLICA, stored, eventual_blocks.append)
        check_clock(machine.date_ms, now_ms, not_before_ms)

        # 2. Close the cluster, provided that it has not changed and has no leader. Only a leader writes, and no member
        # can become leader while the `closed` key exists.
        unchanged = [Compare(key, stored.get(key, b"")) for key in (CLOSED, REPLICA, TAIL)]
        self._write_if([*unchanged, Compare(LEADER, b"")], PutOp(CLOSED, reason))

        # 3. Restore the state into the directory as if it were a backup, and record where the cluster has gone.
        pieces = _backup_pieces(self._keyring.cluster_uuid, machine, events, eventual_blocks)
        restored = restore(pieces, directory, self._cluster, node, now_ms, not_before_ms)
        self._write_if([], PutOp(CLOSED, b"it has moved to %s. Give the members data_dir instead of log" % target))
        return restored

    def _check_movable(self, stored: dict[bytes, bytes], reason: bytes) -> None:
        """Load the cluster's keyring, and raise UsageError unless the cluster exists, has stopped, and may be moved."""
        stored_reason = stored.get(CLOSED, b"")
        # A closed cluster may be moved if an earlier attempt at this same move has closed it, or if its members have
        # closed it because etcd lost some of its data.
        if stored_reason not in (b"", reason) and not stored_reason.startswith(_DATA_LOST):
            raise self._closed_error(stored_reason)
        if CLUSTER not in stored:
            raise UsageError(
                f"etcd has no cluster under {self.address.prefix.decode()}: check the address and the cluster's name"
            )
        self._keyring.read(stored[CLUSTER])
        if running := members_in(stored, self._keyring):
            raise UsageError(
                f"the cluster is running. Nothing was changed. Stop {', '.join(running)}, and wait a few seconds"
            )

    def _read_archive(self, key: bytes, stored: dict[bytes, bytes], take: Callable[[bytes], None]) -> Sequence[Any]:
        """Read the archive stored at `key` in etcd, call `take` with each block, and return the archive's notes."""
        archive = Archive(key, self._keyring)
        archive.take(stored.get(key, b""))
        self._run(archive.read_gen(take))
        return archive.notes

    def _load_machine(self, stored: dict[bytes, bytes]) -> tuple[Machine, MemoryEvents]:
        """Rebuild the state machine and its events from the snapshot and the log records in etcd."""
        events = MemoryEvents()
        machine = Machine(events=events)
        records = Records(self._keyring)
        if STATE in stored:
            sink = machine.begin_restore()
            loader = SnapshotLoader(sink)
            notes = SnapshotNotes(*self._read_archive(STATE, stored, loader.feed))
            loader.install_events(events)
            sink.finish()
            records.restart(notes.last_index, notes.term, Position(notes.record_number, notes.record_tag))

        # Apply the records after the snapshot, up to the tail of the log.
        page: dict[bytes, bytes] = {}  # the records that the last request to etcd returned
        while records.position.encode() != stored.get(TAIL):
            key = records.next_key
            if key not in page:
                end_key = record_key(records.position.number + RECORDS_READ_MAX)
                page = self._read(GetOp(key, end_key))
            if not records.take(page.get(key, b"")):
                raise damaged(key)
            for entry in records.committed:
                _apply(machine, events, entry.index, entry.data)
            records.committed.clear()
        return machine, events


def _get_folder(folder: bytes) -> GetOp:
    """Return the operation that reads all keys that start with `folder`."""
    return GetOp(folder, folder + b"\xff")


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


def _eventual_blocks(states: Iterable[SavedState]) -> Iterator[bytes]:
    """Encode the keys of the eventual maps as blocks for their archive, which does not store change numbers."""
    rows = []
    size_bytes = 0
    for id, key, _number, state in states:
        rows.append((id, key, state))
        size_bytes += len(id) + len(key) + len(state)
        if size_bytes > PIECE_SIZE_BYTES // 2:
            yield cbor.encode(rows)
            rows = []
            size_bytes = 0
    yield cbor.encode(rows)
