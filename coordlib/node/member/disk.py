"""
Performs the disk I/O for writing, reading and sending a member's snapshots, and for reading and compacting its log.

The member's logic describes what it needs as `DiskAction`s. The member's driver passes those to `DiskAgent.carry_out`,
which reports the results back to the `ReplicatedLog`. The agent is also that log's `LogReader`.

A *transfer* brings a follower up to date when the entries that it needs have been compacted away. The leader sends it a
snapshot, and also the events of the streams, which are stored apart from the snapshot. Both are sent in *chunks*.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from coordlib.errors import StorageCorrupt
from coordlib.node.actions import (
    AbortSnapshot,
    BeginSnapshot,
    CompactLog,
    DiskAction,
    EndTransfer,
    FinishSnapshot,
    SendChunk,
    SendEvents,
    WriteSnapshot,
)
from coordlib.node.disk_log.replicated_log import ReplicatedLog
from coordlib.node.network.links import Links
from coordlib.raft.messages import Entry
from coordlib.storage.base import LogStorage, SnapshotReader, SnapshotWriter
from coordlib.wire.messages import EventsChunk, SnapshotChunk

__all__ = ["DiskAgent"]

READ_SIZE_BYTES: Final = 256 * 1024
EVENTS_MAX: Final = 4096
"""The maximum number of events in one message to a peer."""


class DiskAgent:
    """Carries out the kernel's `DiskAction`s, and holds the open files of the snapshots in progress."""

    def __init__(self, storage: LogStorage, group: int) -> None:
        self._storage = storage
        self._group = group  # the number of the Raft group that the files and messages belong to
        # By *origin*: OWN for this member's snapshot, or RECEIVED for the leader's. Both may be in progress at once.
        self._writers: dict[str, SnapshotWriter] = {}
        self._readers: dict[str, SnapshotReader] = {}  # by the peer that is being sent the snapshot
        # A histogram of log writes that took less than 1, 2, 4, ... 2048 ms, with a final bucket for longer writes.
        self.write_counts = [0] * 13
        self.writes_ms = 0  # the total duration of all writes

    def count_write(self, duration_ms: int) -> None:
        """Add the duration of a log write to the statistics."""
        # `bit_length` is 0 for 0 ms, 1 for 1 ms, 2 for 2 to 3 ms, and so on.
        bucket = min(duration_ms.bit_length(), len(self.write_counts) - 1)
        self.write_counts[bucket] += 1
        self.writes_ms += duration_ms

    def read_entries(self, after: int) -> list[Entry]:
        return self._storage.read_entries(self._group, after)

    def read_snapshot(self) -> Iterator[bytes]:
        """Yield the payload of the newest snapshot in pieces, or nothing if there is no snapshot."""
        reader = self._storage.open_snapshot(self._group)
        if reader is None:
            return
        try:
            offset = 0
            while offset < reader.size:
                data = reader.read(offset, READ_SIZE_BYTES)
                yield data
                offset += len(data)
        finally:
            reader.close()

    def carry_out(self, actions: Sequence[DiskAction], log: ReplicatedLog, links: Links, now: int) -> None:
        """
        Carry out `actions` in order, and report the results to `log`.

        Raises:
            StorageFailed: A disk operation failed, and the node must stop.
        """
        for action in actions:
            if isinstance(action, WriteSnapshot):
                self._writers[action.origin].write(action.data)
            elif isinstance(action, SendChunk):
                self._send_chunk(action, log, links, now)
            elif isinstance(action, SendEvents):
                self._send_events(action, log, links, now)
            elif isinstance(action, BeginSnapshot):
                self._abort(action.origin)
                self._writers[action.origin] = self._storage.create_snapshot(self._group, action.meta)
            elif isinstance(action, FinishSnapshot):
                self._writers.pop(action.origin).finish()
                log.snapshot_stored(action.origin, action.meta)
            elif isinstance(action, AbortSnapshot):
                self._abort(action.origin)
            elif isinstance(action, EndTransfer):
                self._close_reader(action.peer)
            else:
                assert isinstance(action, CompactLog)
                self._storage.compact(self._group, action.up_to)

    def _abort(self, origin: str) -> None:
        writer = self._writers.pop(origin, None)
        if writer is not None:
            writer.abort()

    def _send_chunk(self, action: SendChunk, log: ReplicatedLog, links: Links, now: int) -> None:
        """Read one chunk of a snapshot and send it to a peer. Tell `log` whether it was sent."""
        if action.offset == 0:
            # The first chunk selects the snapshot. The transfer keeps using it even if a newer snapshot appears.
            self._close_reader(action.peer)
            newest = self._storage.open_snapshot(self._group)
            if newest is not None:
                self._readers[action.peer] = newest
        reader = self._readers.get(action.peer)
        if reader is not None:
            data = reader.read(action.offset, action.size)
            chunk = SnapshotChunk(action.term, reader.meta, reader.size, action.offset, data)
            if links.send(action.peer, [(self._group, chunk)], is_bulk=True):
                log.chunk_sent(action.peer, chunk)
                return
        log.chunk_failed(action.peer, now)

    def _send_events(self, action: SendEvents, log: ReplicatedLog, links: Links, now: int) -> None:
        """Read one chunk of events and send it to a peer. Tell `log` only about a failure."""
        events = self._storage.events(self._group)
        if action.position < events.first:
            # The events that the peer needs have been dropped. Abort the transfer; the next one uses a newer snapshot.
            log.transfer_outdated(action.peer)
            return
        try:
            page = events.read(action.position, EVENTS_MAX, action.size)
        except StorageCorrupt:
            log.chunk_failed(action.peer, now)  # the `Scrubber` repairs the damaged file for a later attempt
            return
        chunk = EventsChunk(action.term, action.index, action.position, tuple(page))
        if not links.send(action.peer, [(self._group, chunk)], is_bulk=True):
            log.chunk_failed(action.peer, now)

    def _close_reader(self, peer: str) -> None:
        reader = self._readers.pop(peer, None)
        if reader is not None:
            reader.close()

    def close(self) -> None:
        for origin in list(self._writers):
            self._abort(origin)
        for peer in list(self._readers):
            self._close_reader(peer)
