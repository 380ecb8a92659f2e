"""
The follower's side of a snapshot transfer, whose steps `snapshot_senders` describes. This module performs no I/O.

`ReplicatedLog` passes in one chunk per iteration of the node's loop, so that heartbeats are never delayed.
"""

from __future__ import annotations

import logging

from coordlib.errors import CoordError
from coordlib.machine.machine import begin_outline
from coordlib.machine.snapshots import SnapshotSink
from coordlib.node.actions import (
    RECEIVED,
    AbortSnapshot,
    Actions,
    BeginSnapshot,
    FinishSnapshot,
    WriteSnapshot,
)
from coordlib.raft.messages import InstallSnapshot, SnapshotMeta
from coordlib.raft.rawnode import RawNode
from coordlib.storage.base import EventStorage
from coordlib.wire.messages import EventsChunk, SnapshotAck, SnapshotChunk

__all__ = ["SnapshotReceiver"]


class SnapshotReceiver:
    """
    Receives a snapshot on a follower, and writes each chunk to disk.

    A transfer has these steps:

    1. `receive` takes the chunks of the snapshot file.
    2. `receive_events` takes the events of streams that this member lacks. A snapshot only refers to events, by their
       position, and every member that counts towards a quorum must have them all.
    3. `stored` offers the snapshot to the Raft core (`RawNode`), once the file is durable.
    4. `installed` ends the transfer, if the core has accepted the snapshot. `ReplicatedLog` then loads the file.

    Disk actions are queued in `out.disk`. Their argument `RECEIVED` distinguishes this snapshot from the member's own.
    """

    def __init__(self, raft: RawNode, out: Actions, events: EventStorage) -> None:
        self._raft = raft
        self._events = events
        self._out = out
        self._durable: SnapshotMeta | None = None  # the newest received snapshot on the disk
        self._reset()

    def _reset(self) -> None:
        self._sender = ""
        self._meta: SnapshotMeta | None = None
        self._term = 0
        self._size_bytes = 0
        self._received_bytes = 0
        self._is_becoming_durable = False  # everything has arrived, and `stored` has yet to be called
        self._sink: SnapshotSink | None = None  # checks the snapshot, and finds the events that it needs

    def receive(self, sender: str, chunk: SnapshotChunk) -> SnapshotAck | None:
        """
        Process a chunk of a snapshot from the leader.

        Return an acknowledgement with the next expected offset, or None if the reply must wait until the snapshot is
        durable.
        """
        if chunk.term < self._raft.term:
            return _ack(chunk, next_offset=0, is_refused=True)
        if chunk.meta.index <= self._raft.commit_index:
            # This node already has everything in the snapshot, so acknowledge all of it. A refusal would make the
            # leader restart the transfer for ever.
            self._abort()
            return _ack(chunk, next_offset=chunk.size)
        if self._is_becoming_durable:
            return None
        if self._durable is not None and chunk.meta.index <= self._durable.index:
            # The leader changed before the core could accept that snapshot. The disk would not keep an older one.
            self._abort()
            self._raft.step(sender, InstallSnapshot(chunk.term, self._durable))
            return _ack(chunk, next_offset=chunk.size)
        is_other_snapshot = self._meta != chunk.meta or self._sender != sender
        has_restarted = chunk.offset == 0 and self._received_bytes > 0
        if is_other_snapshot or has_restarted:
            if chunk.offset != 0:
                return _ack(chunk, next_offset=0)  # ask for the beginning
            self._begin_transfer(sender, chunk)
        self._term = chunk.term
        if chunk.offset != self._received_bytes:
            return self._acknowledge_or_finish()  # a chunk was lost or duplicated
        assert self._sink is not None
        try:
            self._sink.feed(chunk.data)
        except CoordError as error:
            text = f"the snapshot from {sender!r} cannot be read: {error}"
            self._out.log(logging.ERROR, "snapshot.unreadable", text, peer=sender)
            self._abort()
            return _ack(chunk, next_offset=0, is_refused=True)
        self._out.disk.append(WriteSnapshot(RECEIVED, chunk.data))
        self._received_bytes += len(chunk.data)
        return self._acknowledge_or_finish()

    def _begin_transfer(self, sender: str, chunk: SnapshotChunk) -> None:
        """Discard any transfer in progress, and prepare for the snapshot whose first chunk is `chunk`."""
        self._abort()
        self._sender = sender
        self._meta = chunk.meta
        self._size_bytes = chunk.size
        self._sink = begin_outline()
        self._out.disk.append(BeginSnapshot(RECEIVED, chunk.meta))

    def receive_events(self, sender: str, chunk: EventsChunk) -> SnapshotAck | None:
        """Store a chunk of the events that the incoming snapshot needs, and return any acknowledgement to send."""
        if self._meta is None or (sender, chunk.index) != (self._sender, self._meta.index):
            return SnapshotAck(chunk.term, chunk.index, offset=0, is_refused=False)  # restart the transfer
        if self._is_becoming_durable:
            return None
        if chunk.position == self._first_missing_event:
            self._events.append(chunk.position, chunk.events)
        return self._acknowledge_or_finish()

    @property
    def _first_missing_event(self) -> int:
        """The position of the first event that the received snapshot needs but this member lacks, or 0 for none."""
        assert self._sink is not None
        first, end = self._sink.events()  # the snapshot needs the positions in `range(first, end)`
        position = max(first, self._events.next)  # `next` is the position after this member's last event
        return position if position < end else 0

    def _acknowledge_or_finish(self) -> SnapshotAck | None:
        """
        Return an acknowledgement that requests the next missing data.

        If nothing is missing, finish the file and return None. The acknowledgement is then sent once the file is
        durable.
        """
        assert self._meta is not None
        if self._received_bytes < self._size_bytes:
            return SnapshotAck(self._term, self._meta.index, self._received_bytes, is_refused=False)
        missing_event = self._first_missing_event
        if missing_event:
            return SnapshotAck(
                self._term, self._meta.index, self._received_bytes, is_refused=False, lacks=missing_event
            )
        self._is_becoming_durable = True
        self._out.disk.append(FinishSnapshot(RECEIVED, self._meta))
        return None

    def stored(self, meta: SnapshotMeta) -> None:
        """Pass a received snapshot to the Raft core once its file is durable, and acknowledge it to the leader."""
        self._durable = meta
        if not self._is_becoming_durable:
            return  # the transfer was aborted, because this node has committed the snapshot's entries in the meantime
        self._is_becoming_durable = False
        self._raft.step(self._sender, InstallSnapshot(self._term, meta))
        self._out.send(self._sender, SnapshotAck(self._term, meta.index, self._size_bytes, is_refused=False))

    def installed(self, meta: SnapshotMeta) -> None:
        """End the transfer of the snapshot that the Raft core has accepted."""
        self._reset()
        text = f"installed a snapshot at index {meta.index}"
        self._out.log(logging.INFO, "snapshot.installed", text, index=meta.index, term=meta.term)

    def _abort(self) -> None:
        """Forget the current transfer, if any, and discard its file unless that is already complete."""
        has_partial_file = self._meta is not None and not self._is_becoming_durable
        if has_partial_file:
            self._out.disk.append(AbortSnapshot(RECEIVED))
        self._reset()


def _ack(chunk: SnapshotChunk, *, next_offset: int, is_refused: bool = False) -> SnapshotAck:
    return SnapshotAck(chunk.term, chunk.meta.index, next_offset, is_refused)
