"""
Offline tools that move a stopped cluster from the members' disks to etcd or back, or restore a backup into etcd.

The result is a new cluster, just as after a restore. `node.process.restore` explains why no token or id is ever
repeated.

Invariant: the source is disabled before the target is enabled. After a crash, at most one of them can run, and
repeating the same command completes the move.

A move to etcd works like one last election in the old cluster. Each member permanently closes its directory, and then
casts a vote in etcd that contains the position of its last log entry. A member copies its state once a quorum has voted
with logs no newer than its own. That member therefore has every acknowledged write (Raft §5.4.1), and the remaining
members are too few to make progress.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from itertools import chain
from typing import Any, Final

from coordlib import cbor
from coordlib.config.model import EtcdAddress, check_secrets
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
    Position,
    members_in,
    record_key,
)
from coordlib.node.etcd_log.records import Records
from coordlib.node.etcd_log.requests import Compare, DeleteOp, GetOp, PutOp, Txn
from coordlib.node.member.backup import EVENTS_MAX, event_pieces
from coordlib.node.process.restore import check_clock, load_backup, needs_repair, restore, skip_ahead
from coordlib.storage.base import RecoveredDisk
from coordlib.storage.eventual import EventualFile, SavedState
from coordlib.storage.files import PosixFileSystem
from coordlib.storage.identity import write_identity
from coordlib.storage.memory import MemoryEvents
from coordlib.wire.keys import ClusterKeys
from coordlib.wire.messages import Piece

__all__ = ["StoredCluster"]

REQUEST_SECONDS: Final = 30.0
RECORDS_READ_MAX: Final = 128
_LOST: Final = b"etcd has lost"  # the prefix of the text that members write to `closed`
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
        return dict(self.client.ask(Txn((), gets)).items)

    def _change(self, conditions: Sequence[Compare], *operations: PutOp | DeleteOp) -> None:
        if not self.client.ask(Txn(tuple(conditions), operations)).is_done:
            raise UsageError(_CHANGED)

    def _closed(self, text: bytes) -> UsageError:
        return UsageError(f"this cluster in etcd is closed: {text.decode(errors='replace')}")

    def exists(self) -> bool:
        """Return True if a cluster has been created under this key prefix in etcd."""
        return CLUSTER in self._read(*HEAD)

    def endpoints(self) -> list[str]:
        """Return the endpoints of the members that are currently running."""
        found = self._read(*HEAD)
        if CLOSED in found:
            raise self._closed(found[CLOSED])
        if CLUSTER in found:
            self._keyring.read(found[CLUSTER])
        return [member.endpoint for member in members_in(found, self._keyring).values()]

    # -- to etcd -------------------------------------------------------------------------------------------

    def restore(self, pieces: Iterator[bytes], events_limit: int, now_ms: int, not_before_ms: int = 0) -> None:
        """
        Restore a backup into an unused key prefix.

        See `skip_ahead` for the meaning of `now_ms` and `not_before_ms`.
        """
        kind, original, *_ = cbor.decode(next(pieces))
        if kind != Piece.HEADER:
            raise UsageError("the backup has shards, and a log in etcd has none. Nothing was changed")
        events = MemoryEvents()
        machine, states = load_backup(pieces, events)
        check_clock(machine.date_ms, now_ms, not_before_ms)
        _check_events(machine, events, events_limit)
        self._reserve(_RESTORING)
        skip_ahead(machine, now_ms, not_before_ms)
        self._fill(_RESTORING, original, machine, events, states)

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

        Returns:
            The members on which the move can be continued, or an empty list if the move is complete.
        """
        identity = found.identity
        group = found.groups[0]
        check_clock(machine.date_ms, now_ms, not_before_ms)
        _check_events(machine, events, events_limit)
        original = identity.cluster_uuid.hex().encode()
        note = b"the move of cluster %s has not ended. Run `coordlib move` at its other members, or again" % original
        folder = VOTES + original + b"/"
        all_votes = GetOp(folder, folder + b"\xff")
        present = self._read(GetOp(CLOSED), all_votes)
        is_complete = bool(present) and CLOSED not in present
        if not is_complete:
            self._reserve(note)
        write_identity(PosixFileSystem(), directory, identity._replace(cluster_name=self.moved_name))
        if is_complete:
            return []

        last = group.entries[-1] if group.entries else group.snapshot
        assert last is not None
        self._change(
            [Compare(CLOSED, note)],
            PutOp(folder + identity.node_id.encode(), cbor.encode((identity.disk_id, last.term, last.index))),
        )
        disks = {name: disk_id for name, _, disk_id in machine.members()}
        voters = set()
        for key, value in self._read(all_votes).items():
            name = key.removeprefix(folder).decode()
            disk_id, term, index = cbor.decode(value)
            if disks.get(name) in (disk_id, b"") and (term, index) <= (last.term, last.index):
                voters.add(name)
        if needs_repair(found, voters):
            return sorted(disks.keys() - voters) or [identity.node_id]

        with closing(EventualFile(directory)) as file:
            states, _ = file.load()
        skip_ahead(machine, now_ms, not_before_ms)
        self._fill(note, identity.cluster_uuid, machine, events, states)
        return []

    def _reserve(self, note: bytes) -> None:
        """
        Reserve an unused key prefix in etcd by marking it as closed, with `note` as the reason.

        This keeps members from forming an empty cluster there while the data is being copied.
        """
        self.client.ask(Txn((Compare(CLUSTER, b""), Compare(CLOSED, b"")), (PutOp(CLOSED, note),)))
        if self._read(GetOp(CLOSED)).get(CLOSED) != note:
            raise UsageError(
                f"etcd has a cluster under {self.address.prefix.decode()} already. Nothing was changed. Put another "
                "path after the servers in the address"
            )

    def _fill(
        self, note: bytes, original: bytes, machine: Machine, events: EventSource, states: list[SavedState]
    ) -> None:
        """
        Write the state of a new cluster to the reserved key prefix, and open the prefix to members as the last step.

        Anything that an earlier attempt wrote is replaced, and further writes from that attempt are refused.
        """
        keyring = self._keyring
        keyring.read(keyring.first(successor_of(original, machine.date_ms, os.urandom(2))))
        first = (PutOp(CLUSTER, keyring.value), PutOp(TAIL, Position().encode()))
        self._change([Compare(CLOSED, note)], DeleteOp(RECORDS, TAIL), *first)
        machine.kind(MemberRegistry).found([])
        guard = Compare(CLUSTER, keyring.value)
        notes = [machine.applied_index, 0, *Position()]
        with closing(machine.begin_snapshot()) as state:
            blocks = snapshot_blocks(machine, state, events, PIECE_SIZE_BYTES)
            for steps in (
                Archive(REPLICA, keyring).write_gen(guard, _blocks(states), [0]),
                Archive(STATE, keyring).write_gen(guard, blocks, notes, [DeleteOp(CLOSED)]),
            ):
                if not self.client.run(steps):
                    raise UsageError(_CHANGED)

    # -- from etcd -----------------------------------------------------------------------------------------

    def move_out(self, directory: str, node: str, now_ms: int, not_before_ms: int = 0) -> Machine:
        """
        Close the cluster in etcd, and copy its state into the empty `directory` of a new cluster's first member.

        Return the state machine of the new cluster.
        """
        found = self._read(*HEAD, GetOp(REPLICA), GetOp(STATE), GetOp(TAIL))
        target = os.fsencode(f"{directory} of member {node}")
        note = b"a move to %s has begun. If it was interrupted, run `coordlib move` there again" % target
        closed = found.get(CLOSED, b"")
        if closed not in (b"", note) and not closed.startswith(_LOST):
            raise self._closed(closed)
        if CLUSTER not in found:
            raise UsageError(
                f"etcd has no cluster under {self.address.prefix.decode()}: check the address and the cluster's name"
            )
        self._keyring.read(found[CLUSTER])
        if running := members_in(found, self._keyring):
            raise UsageError(
                f"the cluster is running. Nothing was changed. Stop {', '.join(running)}, and wait a few seconds"
            )
        PosixFileSystem().make_directory(directory)
        if set(os.listdir(directory)) - {"lost+found"}:
            raise UsageError(
                f"{directory} is not empty. Nothing was changed. If its member starts, an earlier move is complete. "
                "Otherwise move the directory aside"
            )
        machine, events = self._load(found)
        blocks: list[bytes] = []
        self._read_archive(REPLICA, found, blocks.append)
        check_clock(machine.date_ms, now_ms, not_before_ms)

        # Only a leader writes, and no member can become leader while the `closed` key exists.
        unchanged = [Compare(key, found.get(key, b"")) for key in (CLOSED, REPLICA, TAIL)]
        self._change([*unchanged, Compare(LEADER, b"")], PutOp(CLOSED, note))
        streams = machine.kind(Streams)
        header = (Piece.HEADER.value, self._keyring.cluster_uuid, machine.applied_index, machine.date_ms)
        pieces = chain(
            [cbor.encode(header)],
            (cbor.encode((Piece.STATE.value, data)) for data in _snapshot(machine)),
            event_pieces(events, streams.first, streams.next, PIECE_SIZE_BYTES),
            (cbor.encode((Piece.EVENTUAL.value, rows_of(block))) for block in blocks),
        )
        restored = restore(pieces, directory, self._cluster, node, now_ms, not_before_ms)
        self._change([], PutOp(CLOSED, b"it has moved to %s. Give the members data_dir instead of log" % target))
        return restored

    def _read_archive(self, key: bytes, found: dict[bytes, bytes], take: Callable[[bytes], None]) -> Sequence[Any]:
        """Read the archive stored at `key` in etcd, call `take` with each block, and return the archive's metadata."""
        archive = Archive(key, self._keyring)
        archive.take(found.get(key, b""))
        if not self.client.run(archive.read_gen(take)):
            raise UsageError(_CHANGED)
        return archive.notes

    def _load(self, found: dict[bytes, bytes]) -> tuple[Machine, MemoryEvents]:
        """Rebuild the state machine and its events from the snapshot and the log records in etcd."""
        events = MemoryEvents()
        machine = Machine(events=events)
        records = Records(self._keyring)
        if STATE in found:
            sink = machine.begin_restore()
            loader = SnapshotLoader(sink)
            index, term, *position = self._read_archive(STATE, found, loader.feed)
            loader.install_events(events)
            sink.finish()
            records.restart(index, term, Position(*position))
        values: dict[bytes, bytes] = {}
        while records.position.encode() != found.get(TAIL):
            key = records.next_key
            if key not in values:
                values = self._read(GetOp(key, record_key(records.position.number + RECORDS_READ_MAX)))
            if not records.take(values.get(key, b"")):
                raise damaged(key)
            for entry in records.committed:
                if entry.data:
                    for consequence in machine.apply(entry.index, entry.data).consequences:
                        if isinstance(consequence, EventsAppended):
                            events.append(consequence.position, consequence.events)
                else:
                    machine.skip(entry.index)
            records.committed.clear()
        return machine, events


def _check_events(machine: Machine, events: EventSource, limit_bytes: int) -> None:
    """Read all retained events, so that damage is found before anything changes, and check that they fit into etcd."""
    position = machine.kind(Streams).first
    end = machine.kind(Streams).next
    size_bytes = 0
    while position < end:
        page = events.read(position, min(end - position, EVENTS_MAX), PIECE_SIZE_BYTES)
        position = position + len(page)
        size_bytes = size_bytes + sum(map(len, page))
        if size_bytes > limit_bytes:
            raise UsageError(
                f"the retained events exceed etcd_events_limit ({limit_bytes} bytes). Nothing was changed. Raise "
                "COORDLIB_ETCD_EVENTS_LIMIT, or first drop old events with `keep_events()` in a cluster with disks"
            )


def _snapshot(machine: Machine) -> Iterator[bytes]:
    with closing(machine.begin_snapshot()) as state:
        yield from iter(lambda: state.next(PIECE_SIZE_BYTES), None)


def _blocks(states: Iterable[SavedState]) -> Iterator[bytes]:
    rows = []
    size_bytes = 0
    for id, key, _, state in states:
        rows.append((id, key, state))
        size_bytes += len(id) + len(key) + len(state)
        if size_bytes > PIECE_SIZE_BYTES // 2:
            yield cbor.encode(rows)
            rows = []
            size_bytes = 0
    yield cbor.encode(rows)
