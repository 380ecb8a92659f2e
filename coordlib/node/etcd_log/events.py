"""
Keeps the events of streams when the log is in etcd. This module performs no I/O.

Every member keeps the retained events in memory, and every snapshot contains them, so that the state and its events are
replaced in etcd in one atomic step. Their size therefore has a limit, which `EventQuota` enforces.

A member of version 0.1 would leave the events out of its snapshots, so it must stop once streams are used. Two things
ensure that it does: the first append is preceded by `Streams.introduce`, a command that it does not know, and all later
snapshots begin with a format number that it does not know.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Final

from coordlib import cbor
from coordlib.machine.kind import EventSource
from coordlib.machine.machine import Machine
from coordlib.machine.snapshots import MAGIC, SnapshotSink, SnapshotSource
from coordlib.machine.streams import Streams
from coordlib.node.member.backup import event_pieces
from coordlib.node.member.group import ConsensusGroup
from coordlib.quotas import exceeded
from coordlib.storage.memory import MemoryEvents
from coordlib.wire.messages import Piece

__all__ = ["LIMIT_NAME", "EventQuota", "SnapshotLoader", "snapshot_blocks"]

LIMIT_NAME: Final = "etcd_events_limit"
_WITH_EVENTS: Final = MAGIC + (0x0101).to_bytes(2)  # the first block of a snapshot that includes events


def snapshot_blocks(machine: Machine, state: SnapshotSource, events: EventSource, size_bytes: int) -> Iterator[bytes]:
    """Return the blocks to store for the snapshot `state`, which `machine` has only just begun."""
    streams = machine.kind(Streams)
    first = streams.first
    end = streams.next
    size_bytes -= size_bytes // 16  # so that a block usually fits into one piece together with its encoding
    chunks = iter(lambda: state.next(size_bytes), None)
    were_streams_used = end != 1 or Streams.introduce.number in machine.applied_commands
    if not were_streams_used:
        return chunks

    def blocks() -> Iterator[bytes]:
        yield _WITH_EVENTS
        yield from (cbor.encode((Piece.STATE.value, chunk)) for chunk in chunks)
        state.close()
        yield from event_pieces(events, first, end, size_bytes)

    return blocks()


class SnapshotLoader:
    """
    Reads the blocks of `snapshot_blocks`.

    It passes the state to `sink`, and holds the events until `install_events`.
    """

    def __init__(self, sink: SnapshotSink) -> None:
        self._sink = sink
        self._has_events: bool | None = None  # known after the first block
        self._pages: list[tuple[int, list[bytes]]] = []  # the position of the first event, and the events

    def feed(self, block: bytes) -> None:
        if self._has_events is None:
            self._has_events = block == _WITH_EVENTS
            if self._has_events:
                return
        if not self._has_events:
            self._sink.feed(block)
            return
        kind, *fields = cbor.decode(block)
        if kind == Piece.STATE:
            self._sink.feed(fields[0])
        else:
            position, page = fields[:2]
            self._pages.append((position, page))

    def install_events(self, events: MemoryEvents) -> None:
        """Add the snapshot's events to `events`. Call this only after the last block, and then install the state."""
        for position, page in self._pages:
            events.append(position, page)


class EventQuota:
    """Refuses the appends that would take the retained events beyond `limit_bytes`, before they enter the log."""

    def __init__(self, group: ConsensusGroup, events: MemoryEvents, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self._group = group
        self._events = events
        self._admitted: deque[tuple[int, int]] = deque()  # the log index and size of each unapplied append
        self._admitted_bytes = 0
        self._refused_bytes = 0  # the size of the last append that was refused, until it would fit

    @property
    def used_bytes(self) -> int:
        return self._events.size_from(self._group.machine.kind(Streams).first)

    def admit(self, size_bytes: int) -> None:
        """Reserve room for events of the command that will be appended next, or raise `QuotaExceeded`."""
        while self._admitted:  # release the room of applied appends, whose events now count in `used_bytes`
            index, reserved_bytes = self._admitted[0]
            if index > self._group.machine.applied_index:
                break
            self._admitted.popleft()
            self._admitted_bytes -= reserved_bytes
        wanted = self.used_bytes + self._admitted_bytes + size_bytes
        if wanted > self.limit_bytes:
            self._refused_bytes = size_bytes
            self._forget_unappended()
            raise exceeded(LIMIT_NAME, self.limit_bytes, wanted)
        self._admitted.append((self._group.log.last_index + 1, size_bytes))
        self._admitted_bytes += size_bytes

    def _forget_unappended(self) -> None:
        """Release the room of the appends that were admitted, but are not in the log."""
        while self._admitted:
            index, reserved_bytes = self._admitted[-1]
            if index <= self._group.log.last_index:
                break
            self._admitted.pop()
            self._admitted_bytes -= reserved_bytes

    def tick(self, now: int) -> None:
        """Drop expired events while there is no room for appends. At other times, the appends themselves drop them."""
        self._forget_unappended()
        if self.used_bytes <= max(0, self.limit_bytes - self._refused_bytes):
            self._refused_bytes = 0
        elif self._group.machine.kind(Streams).keep_ms:
            self._group.service.propose_internal(Streams.tidy.encode(), now)
