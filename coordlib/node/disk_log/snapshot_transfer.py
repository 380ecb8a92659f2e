"""
Saving this node's own snapshots, sending snapshots to followers, and receiving them from the leader.

All three work in chunks, at most a few per iteration of the event loop, so that heartbeats are never delayed.
`ReplicatedLog` drives them. This module performs no I/O.

A follower needs a snapshot when the leader has discarded the entries that it lacks. A transfer has three steps:

1. The leader sends a few chunks ahead. The follower answers each with the next offset that it needs, and the leader
   goes back to that offset if a chunk is lost.
2. A snapshot refers to the events of streams, but does not contain them. The follower asks for those that it lacks, by
   their *position*, which is an event's sequence number.
3. The follower makes the file durable, passes the snapshot to its Raft core, and sends the final acknowledgement.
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
from coordlib.node.timers import NEVER
from coordlib.raft.messages import Configuration, Entry, InstallSnapshot, SnapshotMeta, SnapshotStatus
from coordlib.raft.rawnode import RawNode
from coordlib.storage.base import EventStorage
from coordlib.wire.messages import EventsChunk, SnapshotAck, SnapshotChunk

__all__ = ["SnapshotReceiver", "SnapshotSaver", "SnapshotSenders"]

CHUNKS_IN_FLIGHT_MAX: Final = 4
"""The maximum number of unacknowledged chunks in one transfer."""

SILENCE_MS_MAX: Final = 10_000
"""How long a follower may fail to respond before its transfer is aborted."""

RETRY_MS: Final = 20
"""The delay before retrying a chunk that did not fit into the send queue. An immediate retry would fail too."""

HOLE_MS: Final = 200
"""The minimum interval between resends of a lost chunk, since the reply to every later chunk reports the same loss."""

# How long a transfer may go without progress before all unacknowledged chunks are resent. The timeout starts at
# RESEND_MS, and falls towards RESEND_MS_MIN if the follower answers quickly.
RESEND_MS_MIN: Final = 500
RESEND_MS: Final = 3000

SAVING_PACE: Final = 4
"""
The number of snapshot bytes to write for each byte that is appended to the log in the meantime.

The snapshot has to outpace the log, which cannot be compacted until the snapshot is complete.
"""


class SnapshotSaver:
    """Writes a snapshot of this member's state to its own disk, a few chunks at a time."""

    def __init__(self, out: Actions, chunk_size_bytes: int) -> None:
        self._out = out
        self._chunk_size_bytes = chunk_size_bytes
        self._meta = SnapshotMeta(index=0, term=0, configuration=Configuration(()))  # a placeholder until `begin`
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
        """Record new log entries, with which a snapshot in progress has to keep pace."""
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
    """The leader's progress in sending a snapshot to one follower."""

    __slots__ = (
        "acked",
        "events_sent",
        "events_wanted",
        "last_heard_ms",
        "meta",
        "offset",
        "patience_ms",
        "progress_ms",
        "retry_ms",
        "size",
    )

    def __init__(self, now: int) -> None:
        self.meta: SnapshotMeta | None = None  # known once the first chunk was read
        # The snapshot's size in bytes. Until the first chunk reveals it, the placeholder 1 lets that chunk be sent.
        self.size = 1
        self.offset = 0  # the next byte to send
        self.acked = 0  # the number of bytes that the follower has acknowledged
        # Once the follower has the whole snapshot, the position of the first event that it lacks. 0 until then.
        self.events_wanted = 0
        self.events_sent = 0  # the position of the events that were sent last
        self.retry_ms = 0  # send nothing before this time; 0 means send now
        self.last_heard_ms = now
        self.progress_ms = now  # when the transfer last advanced or was rewound
        self.patience_ms = RESEND_MS  # rewind after this long without progress

    def note_progress(self, now: int) -> None:
        """Record progress, and adapt the resend timeout so that losses are detected sooner on a fast connection."""
        # Allow four times as long as the last step of the transfer took, on top of the minimum.
        self.patience_ms = min(RESEND_MS, RESEND_MS_MIN + 4 * (now - self.progress_ms))
        self.progress_ms = now

    @property
    def deadline(self) -> int:
        """When the transfer next has to retry, resend or give up."""
        if self.retry_ms:
            return self.retry_ms
        give_up_ms = self.last_heard_ms + SILENCE_MS_MAX + 1
        resend_ms = self.progress_ms + self.patience_ms
        return min(give_up_ms, resend_ms)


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
            self._raft.report_snapshot(follower, SnapshotStatus(index=0, is_success=False))

    def stop_all(self) -> None:
        """Abort all transfers after a change of leadership. The Raft core no longer expects a report on them."""
        for follower in list(self.transfers):
            self._end(follower)

    def _end(self, follower: str) -> bool:
        """Forget the transfer to `follower` and close its file. Return False if there was none."""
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
        """Advance, rewind or finish the transfer to `follower`, according to its acknowledgement."""
        transfer = self.transfers.get(follower)
        if transfer is None or transfer.meta is None or ack.index != transfer.meta.index:
            return
        transfer.last_heard_ms = now
        if ack.is_refused:
            self.stop(follower)
        elif ack.lacks:  # it has the whole snapshot, but needs events
            if ack.lacks > transfer.events_wanted:
                transfer.events_wanted = ack.lacks
                transfer.note_progress(now)
        elif ack.offset >= transfer.size:
            self._end(follower)
            self._raft.report_snapshot(follower, SnapshotStatus(transfer.meta.index, is_success=True))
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
            transfer.events_wanted = 0
            self._go_back(transfer, now)

    @staticmethod
    def _go_back(transfer: _Transfer, now: int) -> None:
        """Rewind a transfer, so that everything that is unacknowledged is sent again."""
        transfer.offset = transfer.acked
        transfer.events_sent = 0
        transfer.progress_ms = now

    def step(self, now: int) -> None:
        """Queue the next chunks of each snapshot transfer for sending, and abort the transfers that have timed out."""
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
            if transfer.events_wanted:
                self._send_events(follower, transfer)
            else:
                self._send_chunks(follower, transfer)

    def _send_events(self, follower: str, transfer: _Transfer) -> None:
        # Send one message at a time, because only the answer shows how many events it contained.
        position = transfer.events_wanted
        if transfer.events_sent == position:
            return
        transfer.events_sent = position
        assert transfer.meta is not None
        action = SendEvents(follower, self._raft.term, transfer.meta.index, position, self._chunk_size_bytes)
        self._out.disk.append(action)

    def _send_chunks(self, follower: str, transfer: _Transfer) -> None:
        size = self._chunk_size_bytes
        # The first chunk is sent alone, because the snapshot's size is unknown until it has been read.
        chunks_max = 1 if transfer.meta is None else CHUNKS_IN_FLIGHT_MAX
        while transfer.offset < transfer.size and transfer.offset - transfer.acked < chunks_max * size:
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
        """The latest time at which `step` must be called."""
        return min((transfer.deadline for transfer in self.transfers.values()), default=NEVER)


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
        self._reset()

    def _reset(self) -> None:
        self._sender = ""
        self._meta: SnapshotMeta | None = None
        self._term = 0
        self._size = 0
        self._offset = 0  # the number of bytes received so far
        self._is_finishing = False  # everything has arrived, and the file is being made durable
        self._sink: SnapshotSink | None = None  # builds the new state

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
        is_other_snapshot = self._meta != chunk.meta or self._sender != sender
        has_restarted = chunk.offset == 0 and self._offset > 0
        if is_other_snapshot or has_restarted:
            if chunk.offset != 0:
                return _ack(chunk, 0)  # ask for the beginning
            self._abort()
            self._sender = sender
            self._meta = chunk.meta
            self._size = chunk.size
            self._sink = self._begin_restore()
            disk.append(BeginSnapshot(RECEIVED, chunk.meta))
        self._term = chunk.term
        if chunk.offset != self._offset:
            return self._acknowledge_or_finish()  # a chunk was lost or duplicated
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
        return self._acknowledge_or_finish()

    def receive_events(self, sender: str, chunk: EventsChunk) -> SnapshotAck | None:
        """Store a chunk of the events that the incoming snapshot needs, and return any acknowledgement to send."""
        if self._meta is None or (sender, chunk.index) != (self._sender, self._meta.index):
            return SnapshotAck(chunk.term, chunk.index, offset=0, is_refused=False)  # restart the transfer
        if self._is_finishing:
            return None
        if chunk.position == self._first_lacking:
            self._events.append(chunk.position, chunk.events)
        return self._acknowledge_or_finish()

    @property
    def _first_lacking(self) -> int:
        """The position of the first event that the received snapshot needs but this member lacks, or 0 for none."""
        assert self._sink is not None
        first, end = self._sink.events()
        position = max(first, self._events.next)
        return position if position < end else 0

    def _acknowledge_or_finish(self) -> SnapshotAck | None:
        """
        Return an acknowledgement that requests the next missing data.

        If nothing is missing, finish the file and return None. The acknowledgement is then sent once the file is
        durable.
        """
        assert self._meta is not None
        if self._offset < self._size:
            return SnapshotAck(self._term, self._meta.index, self._offset, is_refused=False)
        if self._first_lacking:
            return SnapshotAck(self._term, self._meta.index, self._offset, is_refused=False, lacks=self._first_lacking)
        self._is_finishing = True
        self._out.disk.append(FinishSnapshot(RECEIVED, self._meta))
        return None

    def stored(self, meta: SnapshotMeta) -> None:
        """Pass a received snapshot to the Raft core once its file is durable, and acknowledge it to the leader."""
        if not self._is_finishing:
            return  # the transfer was aborted, because this node has committed the snapshot's entries in the meantime
        self._is_finishing = False
        self._raft.step(self._sender, InstallSnapshot(self._term, meta))
        self._out.send(self._sender, SnapshotAck(self._term, meta.index, self._size, is_refused=False))

    def take_state(self, meta: SnapshotMeta) -> SnapshotSink:
        """Return the state built from the received snapshot that the Raft core accepted, and reset the receiver."""
        sink = self._sink
        assert sink is not None and self._meta is not None and self._meta.index == meta.index
        self._reset()
        text = f"installed a snapshot at index {meta.index}"
        self._out.log(logging.INFO, "snapshot.installed", text, index=meta.index, term=meta.term)
        return sink

    def _abort(self) -> None:
        if self._meta is not None and not self._is_finishing:
            self._out.disk.append(AbortSnapshot(RECEIVED))
        self._reset()


def _ack(chunk: SnapshotChunk, offset: int, *, is_refused: bool = False) -> SnapshotAck:
    return SnapshotAck(chunk.term, chunk.meta.index, offset, is_refused)
