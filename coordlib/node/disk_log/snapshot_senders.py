"""
The leader's side of a snapshot transfer. `snapshot_receiver` has the follower's side. This module performs no I/O.

A follower needs a snapshot when the leader has discarded the entries that it lacks. A transfer has three steps:

1. The leader sends a few chunks ahead. The follower answers each with the next offset that it needs, and the leader
   goes back to that offset if a chunk is lost.
2. A snapshot refers to the events of streams, but does not contain them. The follower asks for those that it lacks, by
   their position.
3. The follower makes the file durable, passes the snapshot to its Raft core, and sends the final acknowledgement.

Chunks and events have to be read from disk before they are sent, so the actions for them are queued in `Actions.disk`.
"""

from __future__ import annotations

import logging
from typing import Final

from coordlib.node.actions import (
    Actions,
    EndTransfer,
    SendChunk,
    SendEvents,
)
from coordlib.node.timers import NEVER
from coordlib.raft.messages import SnapshotMeta, SnapshotStatus
from coordlib.raft.rawnode import RawNode
from coordlib.wire.messages import SnapshotAck, SnapshotChunk

__all__ = ["CHUNKS_IN_FLIGHT_MAX", "SnapshotSenders"]

CHUNKS_IN_FLIGHT_MAX: Final = 4
"""The maximum number of unacknowledged chunks in one transfer."""

SILENCE_MS_MAX: Final = 10_000
"""How long a follower may fail to respond before its transfer is aborted."""

RETRY_MS: Final = 20
"""The delay before retrying a chunk that did not fit into the send queue. An immediate retry would fail too."""

LOST_CHUNK_MS: Final = 200
"""The minimum interval between resends of a lost chunk, since the reply to every later chunk reports the same loss."""

# How long a transfer may go without progress before all unacknowledged chunks are resent. The timeout starts at
# RESEND_MS_MAX, and falls towards RESEND_MS_MIN if the follower answers quickly.
RESEND_MS_MIN: Final = 500
RESEND_MS_MAX: Final = 3000

_NO_EVENT: Final = 0  # lower than the position of any event


class _Transfer:
    """The leader's progress in sending a snapshot to one follower."""

    __slots__ = (
        "acked_offset",
        "last_heard_ms",
        "last_progress_ms",
        "meta",
        "next_offset",
        "paused_until_ms",
        "resend_timeout_ms",
        "sent_event_position",
        "size_bytes",
        "wanted_event_position",
    )

    def __init__(self, now: int) -> None:
        # The snapshot's metadata and size are unknown until its first chunk has been read and sent.
        self.meta: SnapshotMeta | None = None
        self.size_bytes = 0

        # Step 1: the chunks.
        self.next_offset = 0  # the next byte to send
        self.acked_offset = 0  # the number of bytes that the follower has acknowledged

        # Step 2: the events.
        self.wanted_event_position = _NO_EVENT  # the first event that the follower lacks, once it has all chunks
        self.sent_event_position = _NO_EVENT  # the first event of the last message

        self.last_heard_ms = now
        self.last_progress_ms = now  # when the transfer last advanced or was rewound
        self.resend_timeout_ms = RESEND_MS_MAX  # rewind after this long without progress
        self.paused_until_ms: int | None = None  # set after a chunk did not fit into the send queue

    def note_progress(self, now: int) -> None:
        """Record progress, and adapt the resend timeout so that losses are detected sooner on a fast connection."""
        # Allow four times as long as the last step of the transfer took, on top of the minimum.
        self.resend_timeout_ms = min(RESEND_MS_MAX, RESEND_MS_MIN + 4 * (now - self.last_progress_ms))
        self.last_progress_ms = now

    def rewind(self, now: int) -> None:
        """Go back, so that everything that is unacknowledged is sent again."""
        self.next_offset = self.acked_offset
        self.sent_event_position = _NO_EVENT
        self.last_progress_ms = now

    @property
    def deadline(self) -> int:
        """When the transfer next has to retry, resend or give up."""
        if self.paused_until_ms is not None:
            return self.paused_until_ms
        give_up_ms = self.last_heard_ms + SILENCE_MS_MAX + 1
        resend_ms = self.last_progress_ms + self.resend_timeout_ms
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
        if self._discard(follower):
            self._raft.report_snapshot(follower, SnapshotStatus(index=0, is_success=False))

    def stop_all(self) -> None:
        """Abort all transfers after a change of leadership. The Raft core no longer expects a report on them."""
        for follower in list(self.transfers):
            self._discard(follower)

    def _discard(self, follower: str) -> bool:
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
            transfer.size_bytes = chunk.size

    def acknowledged(self, follower: str, ack: SnapshotAck, now: int) -> None:
        """Advance, rewind or finish the transfer to `follower`, according to its acknowledgement."""
        transfer = self.transfers.get(follower)
        if transfer is None or transfer.meta is None or ack.index != transfer.meta.index:
            return
        transfer.last_heard_ms = now
        if ack.is_refused:
            self.stop(follower)
        elif ack.lacks:  # it has all chunks, and `lacks` is the position of the first event that it still needs
            if ack.lacks > transfer.wanted_event_position:
                transfer.wanted_event_position = ack.lacks
                transfer.note_progress(now)
        elif ack.offset >= transfer.size_bytes:
            self._discard(follower)
            self._raft.report_snapshot(follower, SnapshotStatus(transfer.meta.index, is_success=True))
        elif ack.offset > transfer.acked_offset:
            transfer.acked_offset = ack.offset
            transfer.note_progress(now)
        elif ack.offset == 0 or ack.offset < transfer.acked_offset:
            # The follower has started over, or has missed the first chunk.
            transfer.acked_offset = ack.offset
            transfer.wanted_event_position = _NO_EVENT
            transfer.rewind(now)
        elif now - transfer.last_progress_ms >= LOST_CHUNK_MS:
            # The follower asks for the same offset again, because that chunk was lost and a later one has arrived.
            transfer.rewind(now)

    def step(self, now: int) -> None:
        """Queue the next chunks of each snapshot transfer for sending, and abort the transfers that have timed out."""
        for follower, transfer in list(self.transfers.items()):
            if now - transfer.last_heard_ms > SILENCE_MS_MAX:
                self.stop(follower)
                continue
            if transfer.paused_until_ms is not None and now < transfer.paused_until_ms:
                continue
            if now - transfer.last_progress_ms >= transfer.resend_timeout_ms:
                transfer.resend_timeout_ms = RESEND_MS_MAX
                transfer.rewind(now)
            transfer.paused_until_ms = None
            if transfer.wanted_event_position == _NO_EVENT:
                self._send_chunks(follower, transfer)
            else:
                self._send_events(follower, transfer)

    def _send_chunks(self, follower: str, transfer: _Transfer) -> None:
        chunk_bytes = self._chunk_size_bytes
        if transfer.meta is None:
            end_offset = chunk_bytes  # send only the first chunk, which reveals the snapshot's size
        else:
            end_offset = min(transfer.size_bytes, transfer.acked_offset + CHUNKS_IN_FLIGHT_MAX * chunk_bytes)
        while transfer.next_offset < end_offset:
            self._out.disk.append(SendChunk(follower, self._raft.term, transfer.next_offset, chunk_bytes))
            transfer.next_offset += chunk_bytes

    def _send_events(self, follower: str, transfer: _Transfer) -> None:
        # Send one message at a time, because only the answer shows how many events it contained.
        position = transfer.wanted_event_position
        if transfer.sent_event_position == position:
            return
        transfer.sent_event_position = position
        assert transfer.meta is not None
        action = SendEvents(follower, self._raft.term, transfer.meta.index, position, self._chunk_size_bytes)
        self._out.disk.append(action)

    def chunk_failed(self, follower: str, now: int) -> None:
        """Rewind a transfer to its last acknowledged offset and retry shortly, because a chunk could not be sent."""
        transfer = self.transfers.get(follower)
        if transfer is not None:
            transfer.next_offset = transfer.acked_offset
            transfer.sent_event_position = _NO_EVENT
            transfer.paused_until_ms = now + RETRY_MS

    @property
    def deadline(self) -> int:
        """The latest time at which `step` must be called."""
        return min((transfer.deadline for transfer in self.transfers.values()), default=NEVER)
