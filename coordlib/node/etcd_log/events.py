"""
Stream events with the log in etcd. This module performs no I/O.

Every member keeps the retained events in memory, and every snapshot contains them, so that one label commits both the
state and its events. Their size therefore has a limit.

Version 0.1 would apply appends, but leave their events out of its snapshots. It stops instead, because the first append
is preceded by a command that it does not know, and all later snapshots begin with a format number that it does not
know.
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
_WITH_EVENTS: Final = MAGIC + (0x0101).to_bytes(2)


def snapshot_blocks(machine: Machine, state: SnapshotSource, events: EventSource, size_bytes: int) -> Iterator[bytes]:
    """Return the blocks to store for the snapshot `state`, which `machine` has only just begun."""
    streams = machine.kind(Streams)
    first = streams.first
    end = streams.next
    size_bytes -= size_bytes // 16  # so that a block usually fits into one piece together with its encoding
    chunks = iter(lambda: state.next(size_bytes), None)
    if end == 1 and Streams.introduce.number not in machine.applied_commands:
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
        self._pages: list[tuple[int, list[bytes]]] = []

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
            self._pages.append((fields[0], fields[1]))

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
        while self._admitted and self._admitted[0][0] <= self._group.machine.applied_index:
            self._admitted_bytes -= self._admitted.popleft()[1]
        wanted = self.used_bytes + self._admitted_bytes + size_bytes
        if wanted > self.limit_bytes:
            self._refused_bytes = size_bytes
            self._forget_unappended()
            raise exceeded(LIMIT_NAME, self.limit_bytes, wanted)
        self._admitted.append((self._group.log.last_index + 1, size_bytes))
        self._admitted_bytes += size_bytes

    def _forget_unappended(self) -> None:
        while self._admitted and self._admitted[-1][0] > self._group.log.last_index:
            self._admitted_bytes -= self._admitted.pop()[1]

    def tick(self, now: int) -> None:
        """Drop the events that are past their age while appends, which normally do that, are being refused."""
        self._forget_unappended()
        if self.used_bytes <= max(0, self.limit_bytes - self._refused_bytes):
            self._refused_bytes = 0
        elif self._group.machine.kind(Streams).keep_ms:
            self._group.service.propose_internal(Streams.tidy.encode(), now)
