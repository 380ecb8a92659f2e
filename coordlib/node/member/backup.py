"""
The leader's side of a backup: it hands out its state in pieces, one for each request. Sans-I/O.

A backup begins like a linearizable read, so it has every write that had ended before. The replicated state and its events
are those of one log index. Eventual maps have no such moment: each key is at least as new as it was here at the beginning.

Disk: backup files hold the pieces as they are. See docs/internals/formats-disk.md.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing
from dataclasses import dataclass
from typing import Final

from coordlib.cbor import encode
from coordlib.errors import ConditionFailed
from coordlib.eventual.replica import Replica
from coordlib.machine.commands import Reply
from coordlib.machine.kind import EventSource, EventUnavailable
from coordlib.machine.streams import Streams
from coordlib.node.member.group import ConsensusGroup
from coordlib.wire.messages import Piece

__all__ = ["Backups"]

OPEN_MAX: Final = 4
"""Backups at a time. Each keeps old values in memory. One more ends the one that has been idle for longest."""

IDLE_MS_MAX: Final = 30_000
EVENTS_MAX: Final = 4096  # in one piece


@dataclass(slots=True)
class _Backup:
    pieces: Generator[bytes, None, None]
    used_ms: int
    number: int = -1  # of the last piece, which is kept: its reply may be lost
    last: bytes = b""


class Backups:
    """The backups that this leader is handing out."""

    def __init__(self, events: EventSource, replica: Replica, piece_size_bytes: int) -> None:
        self._events = events
        self._replica = replica
        self._size_bytes = piece_size_bytes
        self._open: dict[str, _Backup] = {}
        self._begun = 0

    def piece(self, group: ConsensusGroup, cluster_uuid: bytes, number: int, name: str, now: int) -> Reply:
        """
        Reply: name of the backup, its piece with this number (empty after the last one). An empty name begins a backup.

        Raises:
            ConditionFailed: This leader does not have the backup any more. Begin another one.
            EventDamaged: No backup can be made until the event is repaired.
        """
        if not name:
            if len(self._open) >= OPEN_MAX:
                self._open.pop(min(self._open, key=lambda other: self._open[other].used_ms)).pieces.close()
            self._begun += 1
            name = f"{group.log.term}.{self._begun}"  # no other leader gives this name
            self._open[name] = _Backup(self._pieces(group, cluster_uuid), now)
        backup = self._open.get(name)
        if backup is None or number not in (backup.number, backup.number + 1):
            raise ConditionFailed(
                "the leader has changed, or has given the backup up. No backup was made; try again"
            )
        if number > backup.number:
            del self._open[name]  # after an error, the generator would look complete
            try:
                backup.number, backup.last = number, next(backup.pieces, b"")
            except EventUnavailable:
                raise ConditionFailed(
                    "the leader is repairing a damaged file of events. No backup was made; try again"
                ) from None
            self._open[name] = backup
        backup.used_ms = now
        return name, backup.last

    def _pieces(self, group: ConsensusGroup, cluster_uuid: bytes) -> Generator[bytes, None, None]:
        machine, streams = group.machine, group.machine.kind(Streams)
        position, end = streams.first, streams.next
        with closing(machine.begin_snapshot()) as state, group.keeping_events():
            yield encode((Piece.HEADER.value, cluster_uuid, machine.applied_index, machine.date_ms))
            while (data := state.next(self._size_bytes)) is not None:
                yield encode((Piece.STATE.value, data))
            state.close()
            while position < end:
                events = self._events.read(position, min(end - position, EVENTS_MAX), self._size_bytes)
                yield encode((Piece.EVENTS.value, position, events))
                position += len(events)
        since, is_complete = 0, False
        while not is_complete:
            rows, since, is_complete = self._replica.changes(since, self._size_bytes)
            yield encode((Piece.EVENTUAL.value, rows))

    def close(self, now: int | None = None) -> None:
        """Give up the backups that are idle at this time, or all."""
        for name, backup in list(self._open.items()):
            if now is None or now - backup.used_ms > IDLE_MS_MAX:
                self._open.pop(name).pieces.close()
