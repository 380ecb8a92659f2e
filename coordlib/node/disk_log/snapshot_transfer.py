"""
Saving this node's own snapshots, sending snapshots to followers, and receiving them from the leader.

All three work in chunks, at most a few per iteration of the event loop, so that heartbeats are never delayed. This
module performs no I/O.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final

from coordlib.errors import CoordError
from coordlib.machine.snapshots import SnapshotSink, SnapshotSource
from coordlib.node.actions import (
    OWN,
    RECEIVED,
    AbortSnapshot,
    Actions,
    BeginSnapshot,
    EndTransfer,
    FinishSnapshot,
    SendChunk,
    SendEvents,
    WriteSnapshot,
)
from coordlib.raft.messages import Configuration, Entry, InstallSnapshot, SnapshotMeta, SnapshotStatus
from coordlib.raft.rawnode import RawNode
from coordlib.storage.base import EventStorage
from coordlib.wire.messages import EventsChunk, SnapshotAck, SnapshotChunk

__all__ = ["SnapshotReceiver", "SnapshotSaver", "SnapshotSenders"]

CHUNKS_IN_FLIGHT_MAX: Final = 4
SILENCE_MS_MAX: Final = 10_000
"""How long a follower may fail to respond before its transfer is aborted."""

RETRY_MS: Final = 20
"""The delay before retrying a chunk that did not fit into the send queue. An immediate retry would fail too."""

HOLE_MS: Final = 200
"""The minimum interval between resends of a lost chunk, since the reply to every later chunk reports the same loss."""

RESEND_MS_MIN: Final = 500  # if the last answer came quickly
RESEND_MS: Final = 3000
"""How long a transfer may go without progress before all unacknowledged chunks are resent."""

SAVING_PACE: Final = 4
"""
The number of snapshot bytes to write for each byte that is appended to the log in the meantime.

The snapshot has to outpace the log, which cannot be compacted until the snapshot is complete.
"""

_NEVER: Final = 1 << 62


class SnapshotSaver:
    """Writes a snapshot of this member's state to its own disk, a few chunks at a time."""

    def __init__(self, out: Actions, chunk_size_bytes: int) -> None:
        self._out = out
        self._chunk_size_bytes = chunk_size_bytes
        self._meta = SnapshotMeta(0, 0, Configuration(()))
        self.source: SnapshotSource | None = None  # what is being written
        self.size_bytes = 0  # written so far
        self._due_bytes = 0  # what should have been written by now, to keep pace with the log

    def begin(self, meta: SnapshotMeta, source: SnapshotSource) -> None:
        self._meta = meta
        self.source = source
        self.size_bytes = 0
        self._due_bytes = 0
        self._out.disk.append(BeginSnapshot(OWN, meta))

    def log_grew(self, entries: Sequence[Entry]) -> None:
        if self.source is not None:
            self._due_bytes += SAVING_PACE * sum([len(entry.data) for entry in entries])

    @property
    def is_behind(self) -> bool:
        """True if a snapshot is being written, and has not kept pace with the log."""
        return self.source is not None and self.size_bytes < self._due_bytes

    def step(self) -> None:
        """Write the next chunk, or finish the snapshot if there is none."""
        assert self.source is not None
        data = self.source.next(self._chunk_size_bytes)
        if data is None:
            self.source.close()
            self.source = None
            self._out.disk.append(FinishSnapshot(OWN, self._meta))
        else:
            self.size_bytes += len(data)
            self._out.disk.append(WriteSnapshot(OWN, data))

    def abort(self) -> None:
        if self.source is not None:
            self.source.close()
            self.source = None
            self._out.disk.append(AbortSnapshot(OWN))


class _Transfer:
    __slots__ = (
        *("acked", "events_sent", "lacks", "last_heard_ms"),
        *("meta", "offset", "patience_ms", "progress_ms", "retry_ms", "size"),
    )

    def __init__(self, now: int) -> None:
        self.meta: SnapshotMeta | None = None  # known once the first chunk was read
        self.size = 1  # the snapshot's size, also known after the first chunk
        self.offset = 0
        self.acked = 0
        # The follower has the whole snapshot, and needs the events from this position onwards.
        self.lacks = 0
        self.events_sent = 0  # the position of the events that were sent last
        self.retry_ms = 0  # send nothing before this time; 0 means send now
        self.last_heard_ms = now
        self.progress_ms = now  # when the transfer last advanced or was rewound
        self.patience_ms = RESEND_MS  # rewind after this long without progress

    def note_progress(self, now: int) -> None:
        """Record progress, and adapt the resend timeout so that losses are detected sooner on a fast connection."""
        self.patience_ms = min(RESEND_MS, RESEND_MS_MIN + 4 * (now - self.progress_ms))
        self.progress_ms = now


class SnapshotSenders:
    """Sends snapshots from the leader, with one transfer for each follower that needs a snapshot."""

    def __init__(self, raft: RawNode, out: Actions, chunk_size_bytes: int) -> None:
        self._raft = raft
        self._out = out
        self._chunk_size_bytes = chunk_size_bytes
        self.transfers: dict[str, _Transfer] = {}

    def start(self, follower: str, now: int) -> None:
        self.transfers[follower] = _Transfer(now)
        text = f"sending a snapshot to {follower!r}: its log is too far behind"
        self._out.log(logging.INFO, "snapshot.send", text, peer=follower)

    def stop(self, follower: str) -> None:
        """Abort the transfer to `follower`, if there is one, and report the failure to the Raft core."""
        if self._end(follower):
            self._raft.report_snapshot(follower, SnapshotStatus(0, False))

    def stop_all(self) -> None:
        for follower in list(self.transfers):
            self._end(follower)

    def _end(self, follower: str) -> bool:
        if self.transfers.pop(follower, None) is None:
            return False
        self._out.disk.append(EndTransfer(follower))
        return True

    def chunk_sent(self, follower: str, chunk: SnapshotChunk) -> None:
        """Record the snapshot's metadata and size from a chunk that has been sent to `follower`."""
        transfer = self.transfers.get(follower)
        if transfer is not None:
            transfer.meta = chunk.meta
            transfer.size = chunk.size

    def acknowledged(self, follower: str, ack: SnapshotAck, now: int) -> None:
        transfer = self.transfers.get(follower)
        if transfer is None or transfer.meta is None or ack.index != transfer.meta.index:
            return
        transfer.last_heard_ms = now
        if ack.is_refused:
            self.stop(follower)
        elif ack.lacks:
            if ack.lacks > transfer.lacks:
                transfer.lacks = ack.lacks
                transfer.note_progress(now)
        elif ack.offset >= transfer.size:
            self._end(follower)
            self._raft.report_snapshot(follower, SnapshotStatus(transfer.meta.index, True))
        elif ack.offset > transfer.acked:
            transfer.acked = ack.offset
            transfer.note_progress(now)
        elif ack.offset == transfer.acked and ack.offset:
            # The chunk at this offset was lost, and a later one arrived.
            if now - transfer.progress_ms >= HOLE_MS:
                self._go_back(transfer, now)
        elif ack.offset < transfer.acked or ack.offset == 0:
            # The receiver has started over.
            transfer.acked = ack.offset
            transfer.lacks = 0
            self._go_back(transfer, now)

    @staticmethod
    def _go_back(transfer: _Transfer, now: int) -> None:
        transfer.offset = transfer.acked
        transfer.events_sent = 0
        transfer.progress_ms = now

    def step(self, now: int) -> None:
        """Queue the next chunks of each snapshot transfer for sending, and abort the transfers that have timed out."""
        size = self._chunk_size_bytes
        for follower, transfer in list(self.transfers.items()):
            if now - transfer.last_heard_ms > SILENCE_MS_MAX:
                self.stop(follower)
                continue
            if now < transfer.retry_ms:
                continue
            if now - transfer.progress_ms >= transfer.patience_ms:
                transfer.patience_ms = RESEND_MS
                self._go_back(transfer, now)
            transfer.retry_ms = 0
            if transfer.lacks:
                # Send one message at a time, because only the answer shows how many events it contained.
                if transfer.events_sent != transfer.lacks:
                    transfer.events_sent = transfer.lacks
                    assert transfer.meta is not None
                    where = transfer.meta.index, transfer.lacks
                    self._out.disk.append(SendEvents(follower, self._raft.term, *where, size))
                continue
            # The first chunk is sent alone, because it reveals the size.
            window = size * (1 if transfer.meta is None else CHUNKS_IN_FLIGHT_MAX)
            while transfer.offset < transfer.size and transfer.offset - transfer.acked < window:
                self._out.disk.append(SendChunk(follower, self._raft.term, transfer.offset, size))
                transfer.offset += size

    def chunk_failed(self, follower: str, now: int) -> None:
        """Rewind a transfer to its last acknowledged offset and retry shortly, because a chunk could not be sent."""
        transfer = self.transfers.get(follower)
        if transfer is not None:
            transfer.offset = transfer.acked
            transfer.events_sent = 0
            transfer.retry_ms = now + RETRY_MS

    @property
    def deadline(self) -> int:
        return min(
            (
                t.retry_ms or min(t.last_heard_ms + SILENCE_MS_MAX + 1, t.progress_ms + t.patience_ms)
                for t in self.transfers.values()
            ),
            default=_NEVER,
        )


class SnapshotReceiver:
    """
    Receives a snapshot on a follower, writing each chunk to disk and loading it into a new state at the same time.

    The new state replaces the old one only when the file is durable *and* the core accepts the snapshot. Before that,
    the follower fetches any events of the new state that it lacks, so that every member that counts towards a quorum
    has all events.
    """

    def __init__(
        self, raft: RawNode, out: Actions, begin_restore: Callable[[], SnapshotSink], events: EventStorage
    ) -> None:
        self._raft = raft
        self._events = events
        self._out = out
        self._begin_restore = begin_restore
        self._forget()

    def _forget(self) -> None:
        self._sender = ""
        self._meta: SnapshotMeta | None = None
        self._term = 0
        self._size = self._offset = 0
        self._is_finishing = False
        self._sink: SnapshotSink | None = None

    def receive(self, sender: str, chunk: SnapshotChunk) -> SnapshotAck | None:
        """
        Process a chunk of a snapshot from the leader.

        Return an acknowledgement with the next expected offset, or None if the reply must wait until the snapshot is
        durable.
        """
        disk = self._out.disk
        if chunk.term < self._raft.term:
            return _ack(chunk, 0, is_refused=True)
        if chunk.meta.index <= self._raft.commit_index:
            # This node already has everything in the snapshot.
            # A refusal would make the leader restart the transfer for ever.
            self._abort()
            return _ack(chunk, chunk.size)
        if self._is_finishing:
            return None
        if self._meta != chunk.meta or self._sender != sender or (chunk.offset == 0 and self._offset):
            if chunk.offset != 0:
                return _ack(chunk, 0)
            self._abort()
            self._sender = sender
            self._meta = chunk.meta
            self._size = chunk.size
            self._sink = self._begin_restore()
            disk.append(BeginSnapshot(RECEIVED, chunk.meta))
        self._term = chunk.term
        if chunk.offset != self._offset:
            return self._progress()  # a chunk was lost or duplicated
        assert self._sink is not None
        try:
            self._sink.feed(chunk.data)
        except CoordError as error:
            text = f"the snapshot from {sender!r} cannot be read: {error}"
            self._out.log(logging.ERROR, "snapshot.unreadable", text, peer=sender)
            self._abort()
            return _ack(chunk, 0, is_refused=True)
        disk.append(WriteSnapshot(RECEIVED, chunk.data))
        self._offset += len(chunk.data)
        return self._progress()

    def receive_events(self, sender: str, chunk: EventsChunk) -> SnapshotAck | None:
        """Store a chunk of the events that the incoming snapshot needs, and return any acknowledgement to send."""
        if self._meta is None or (sender, chunk.index) != (self._sender, self._meta.index):
            return SnapshotAck(chunk.term, chunk.index, 0, False)  # restart the transfer
        if self._is_finishing:
            return None
        if chunk.position == self._first_lacking:
            self._events.append(chunk.position, chunk.events)
        return self._progress()

    @property
    def _first_lacking(self) -> int:
        """The position of the first event that the received snapshot needs but this member lacks, or 0 for none."""
        assert self._sink is not None
        first, next = self._sink.events()
        position = max(first, self._events.next)
        return position if position < next else 0

    def _progress(self) -> SnapshotAck | None:
        """
        Return an acknowledgement that requests the next missing data.

        If nothing is missing, finish the file and return None. The acknowledgement is then sent once the file is
        durable.
        """
        assert self._meta is not None
        if self._offset < self._size:
            return SnapshotAck(self._term, self._meta.index, self._offset, False)
        if self._first_lacking:
            return SnapshotAck(self._term, self._meta.index, self._offset, False, self._first_lacking)
        self._is_finishing = True
        self._out.disk.append(FinishSnapshot(RECEIVED, self._meta))
        return None

    def stored(self, meta: SnapshotMeta) -> None:
        """Pass a received snapshot to the Raft core once its file is durable, and acknowledge it to the leader."""
        if not self._is_finishing:
            return  # its contents have arrived by other means in the meantime
        self._is_finishing = False
        self._raft.step(self._sender, InstallSnapshot(self._term, meta))
        self._out.send(self._sender, SnapshotAck(self._term, meta.index, self._size, False))

    def take_state(self, meta: SnapshotMeta) -> SnapshotSink:
        """Return the state built from the received snapshot that the Raft core accepted, and reset the receiver."""
        sink = self._sink
        assert sink is not None and self._meta is not None and self._meta.index == meta.index
        self._forget()
        text = f"installed a snapshot at index {meta.index}"
        self._out.log(logging.INFO, "snapshot.installed", text, index=meta.index, term=meta.term)
        return sink

    def _abort(self) -> None:
        if self._meta is not None and not self._is_finishing:
            self._out.disk.append(AbortSnapshot(RECEIVED))
        self._forget()


def _ack(chunk: SnapshotChunk, offset: int, *, is_refused: bool = False) -> SnapshotAck:
    return SnapshotAck(chunk.term, chunk.meta.index, offset, is_refused)
