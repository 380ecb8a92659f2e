"""
An in-memory `LogStorage`, for tests and for the single-process cluster of `coordlib.local()`.

`MemoryStorage` keeps the log and the newest snapshot of each Raft group. `MemoryEvents` keeps the events of a group's
streams, each at its position, counted from 1. Members whose log is in etcd also use that class. The protocols in
base.py document the methods of both.

The data survives closing and reopening the same object, but is lost with the object.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Sequence
from typing import Final

from coordlib.errors import CoordError, NotStarted, StartError, StorageCorrupt, invariant
from coordlib.raft.messages import Entry, HardState, SnapshotMeta
from coordlib.storage.base import (
    FORMAT_VERSION,
    DiskIdentity,
    Persist,
    RecoveredDisk,
    RecoveredGroup,
    SnapshotReader,
    SnapshotWriter,
)
from coordlib.storage.files import UNLIMITED_BYTES

__all__ = ["MemoryEvents", "MemoryStorage"]

READ_ENTRIES_MAX: Final = 1024


class _StoredGroup:
    """Everything that is stored for one Raft group, except its events."""

    __slots__ = ("base_index", "cut_from", "entries", "hard_state", "payload", "snapshot")

    def __init__(self) -> None:
        self.hard_state = HardState(0, "")
        self.base_index = 0  # Invariant: entries[0].index == base_index + 1
        self.entries: list[Entry] = []
        self.snapshot: SnapshotMeta | None = None
        self.payload = b""  # the snapshot's payload
        # If `open` discards a log that conflicts with the snapshot, the log's end can move backwards, which would look
        # like data loss. So until the next write, this is the (term, index) of the old end. It is otherwise (0, 0).
        self.cut_from = (0, 0)


class _Writer:
    """A `SnapshotWriter` that collects the payload, and installs the snapshot unless a newer one exists by then."""

    __slots__ = ("_group", "_meta", "_parts", "_storage")

    def __init__(self, storage: MemoryStorage, group: int, meta: SnapshotMeta) -> None:
        self._storage = storage
        self._group = group
        self._meta = meta
        self._parts: list[bytes] | None = []  # None once the snapshot is finished or aborted

    def write(self, data: bytes) -> None:
        self._storage._check()
        if self._parts is None:
            raise ValueError("this snapshot was finished or aborted")
        self._parts.append(bytes(data))

    def finish(self) -> None:
        self._storage._check()
        if self._parts is None:
            raise ValueError("this snapshot was finished or aborted")
        parts, self._parts = self._parts, None
        state = self._storage._groups.setdefault(self._group, _StoredGroup())
        if state.snapshot is None or state.snapshot.index < self._meta.index:
            state.snapshot = self._meta
            state.payload = b"".join(parts)

    def abort(self) -> None:
        self._parts = None


class _Reader:
    """A `SnapshotReader` for a payload in memory."""

    __slots__ = ("_payload", "meta", "size")

    def __init__(self, meta: SnapshotMeta, payload: bytes) -> None:
        self.meta = meta
        self._payload = payload
        self.size = len(payload)

    def read(self, offset: int, size: int) -> bytes:
        return self._payload[max(offset, 0) : max(offset + size, 0)]

    def close(self) -> None:
        self._payload = b""


class MemoryEvents:
    """An implementation of `EventStorage` that keeps events in a list in memory."""

    def __init__(self) -> None:
        self.first = 1  # the position of `_events[0]`
        # The position to which `append` last skipped ahead. The events before it were discarded on purpose, so `resume`
        # must not report them as missing.
        self._dropped = 1
        self._events: list[bytes] = []
        # Running totals of the sizes: `_events[i]` has `_offsets[i + 1] - _offsets[i]` bytes. Only differences matter.
        self._offsets = array("Q", [0])
        self.free_bytes = UNLIMITED_BYTES
        self.damage: dict[int, str] = {}  # always empty

    @property
    def next(self) -> int:
        return self.first + len(self._events)

    def resume(self, first: int, next: int) -> None:
        """Discard the events from `next` onwards. Raise StorageCorrupt if any from `first` up to there is missing."""
        first = max(first, self._dropped)
        next = max(next, self._dropped)
        if first == next:  # no events are wanted
            self.first = next
            self._events = []
        elif not self.first <= first < next <= self.next:
            raise StorageCorrupt(f"the events from position {first} to {next} are not all there")
        count = next - self.first
        del self._events[count:]
        del self._offsets[count + 1 :]

    def append(self, position: int, events: Sequence[bytes]) -> None:
        if position > self.next:  # the cluster has dropped the events in between, so discard the older ones too
            self.first = position
            self._dropped = position
            self._events = []
            del self._offsets[1:]
        stored_count = self.next - position  # how many of `events` are here already
        for event in events[stored_count:]:
            self._events.append(event)
            self._offsets.append(self._offsets[-1] + len(event))

    def size_from(self, position: int) -> int:
        """Return the total size in bytes of the events from `position` onwards."""
        return self._offsets[-1] - self._offsets[max(0, position - self.first)]

    def read(self, position: int, count_max: int, size_bytes_max: int) -> list[bytes]:
        if not self.first <= position < self.next:
            raise StorageCorrupt(f"the event at position {position} is missing", position=position)
        start = position - self.first
        stop_by_size = bisect_right(self._offsets, self._offsets[start] + size_bytes_max) - 1
        stop = max(start + 1, stop_by_size)  # the first event is returned even if it is too large
        return self._events[start : min(start + count_max, stop)]

    def end_of(self, position: int) -> int:
        """Return `next`, as if all events were in one file."""
        return self.next

    def repair(self, file: int, position: int = 0, events: Sequence[bytes] = ()) -> int:
        """Return 0, which means that no event has to be fetched from another member."""
        return 0

    def cancel_repair(self) -> None:
        """Do nothing, because events in memory never need repair."""

    def sync(self) -> None:
        """Do nothing, because there is no disk to sync to."""

    def drop(self, position: int) -> None:
        if position > self.first:
            count = min(position - self.first, len(self._events))
            del self._events[:count]
            del self._offsets[:count]
            self.first = position


class MemoryStorage:
    """An implementation of `LogStorage` that keeps everything in memory. `new_disk_id` must be 16 random bytes."""

    def __init__(self, *, node_id: str, cluster_name: str, new_disk_id: bytes) -> None:
        self._node_id = node_id
        self._cluster_name = cluster_name
        self._new_disk_id = new_disk_id
        self._identity: DiskIdentity | None = None
        self._groups: dict[int, _StoredGroup] = {}
        self._events: dict[int, MemoryEvents] = {}
        self._is_open = False
        self._refusal: CoordError | None = NotStarted("call open() first")  # raised by every call, if set

    def _check(self) -> None:
        """Raise NotStarted unless the storage is open."""
        if (refusal := self._refusal) is not None:
            raise type(refusal)(refusal.message, **refusal.details)

    def open(self) -> RecoveredDisk:
        if self._is_open:
            raise StartError("this storage is open already")
        is_new = self._identity is None
        if self._identity is None:
            self._identity = DiskIdentity(FORMAT_VERSION, self._node_id, self._new_disk_id, self._cluster_name, b"", ())
        groups: dict[int, RecoveredGroup] = {}
        for group in sorted(self._groups):
            state = self._groups[group]
            self._adopt_snapshot(state)
            groups[group] = RecoveredGroup(state.hard_state, state.snapshot, list(state.entries), state.cut_from)
        self._is_open = True
        self._refusal = None
        return RecoveredDisk(self._identity, groups, is_new, [])

    @staticmethod
    def _adopt_snapshot(state: _StoredGroup) -> None:
        """Drop the entries that the snapshot covers, or the whole log if it does not match the snapshot."""
        if state.snapshot is None:
            return
        index = state.snapshot.index
        term = state.snapshot.term
        covered_count = index - state.base_index
        if covered_count == 0:
            return
        # The log matches the snapshot if both have the same term at the snapshot's index.
        if 0 < covered_count <= len(state.entries) and state.entries[covered_count - 1].term == term:
            del state.entries[:covered_count]
        else:
            if state.entries:
                last = state.entries[-1]
                if (last.term, last.index) > (term, index):
                    state.cut_from = (last.term, last.index)
            state.entries = []
        state.base_index = index

    def set_identity(self, identity: DiskIdentity) -> None:
        self._check()
        assert self._identity is not None
        # These are the format version, the node id, the disk id and the cluster's name.
        invariant(identity[:4] == self._identity[:4], "the first four fields of an identity never change")
        self._identity = identity

    def write(self, batch: Sequence[Persist]) -> None:
        self._check()
        for group, hard_state, entries, restored in batch:
            state = self._groups.get(group)
            if state is None:
                state = self._groups[group] = _StoredGroup()
            state.cut_from = (0, 0)
            if restored is not None:  # a snapshot from the leader replaces the whole log
                is_durable = state.snapshot is not None and restored.index <= state.snapshot.index
                invariant(is_durable, "group %d: snapshot %d is not durable", group, restored.index)
                state.base_index = restored.index
                state.entries = []
            if hard_state is not None:
                state.hard_state = hard_state
            if entries:
                stored = state.entries
                first = entries[0].index
                last = entries[-1].index
                offset = first - state.base_index - 1  # where the first new entry belongs in `stored`
                are_consecutive = last - first == len(entries) - 1
                if offset > len(stored) or first <= 0 or not are_consecutive:
                    invariant(False, "group %d: entries %d to %d leave a gap", group, first, last)
                # The new entries replace all stored ones that have the same or a higher index.
                if offset < 0:  # they even begin before the oldest stored entry
                    state.base_index = first - 1
                    stored.clear()
                elif offset < len(stored):
                    del stored[offset:]
                stored.extend(entries)

    def read_entries(self, group: int, after: int) -> list[Entry]:
        self._check()
        state = self._groups[group]
        offset = after - state.base_index
        invariant(0 <= offset < len(state.entries), "group %d: entry %d is not stored", group, after + 1)
        return state.entries[offset : offset + READ_ENTRIES_MAX]

    def create_snapshot(self, group: int, meta: SnapshotMeta) -> SnapshotWriter:
        self._check()
        return _Writer(self, group, meta)

    def open_snapshot(self, group: int) -> SnapshotReader | None:
        self._check()
        state = self._groups.get(group)
        if state is None or state.snapshot is None:
            return None
        return _Reader(state.snapshot, state.payload)

    def compact(self, group: int, index: int) -> None:
        self._check()
        state = self._groups.get(group)
        invariant(
            state is not None and state.snapshot is not None and index <= state.snapshot.index,
            "group %d: no durable snapshot covers entries up to %d",
            group,
            index,
        )
        assert state is not None
        # Keep the last entry, because `_adopt_snapshot` uses its term to tell whether the log matches the snapshot.
        count = min(index - state.base_index, len(state.entries) - 1)
        if count > 0:
            del state.entries[:count]
            state.base_index += count

    def events(self, group: int) -> MemoryEvents:
        self._check()
        return self._events.setdefault(group, MemoryEvents())

    def close(self) -> None:
        if self._is_open:
            self._is_open = False
            self._refusal = NotStarted("this storage was closed; call open() first")
