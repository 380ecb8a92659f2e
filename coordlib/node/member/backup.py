"""
The leader's side of a backup, which serves the state in pieces, one per request. This module performs no I/O.

A *piece* is a byte string of limited size. The client asks for the pieces 0, 1, 2 and so on until it gets an empty one,
and the member's kernel passes each request to `Backups.piece`. The pieces hold a header, the replicated state, the
events of the streams, and the eventual maps, in that order.

A backup starts like a linearizable read, so it contains every write that completed before it. The replicated state and
its events correspond to a single log index. Eventual maps have no such point in time, but each key is at least as
recent as it was on this member when the backup started.

The events of deleted streams are *blanked*: their data and metadata are overwritten with zeros. They cannot be left
out, because positions are consecutive. The state still marks them as deleted, so a restore does not show them.

Backup files store the pieces as they are, so their format must not change. See docs/internals/formats-disk.md.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Final

from coordlib.cbor import encode
from coordlib.errors import ConditionFailed
from coordlib.eventual.replica import Replica
from coordlib.machine.commands import Reply
from coordlib.machine.kind import EventSource, EventUnavailable
from coordlib.machine.stream_events import StoredEvent
from coordlib.machine.streams import Streams
from coordlib.machine.table import TableView
from coordlib.node.member.group import ConsensusGroup
from coordlib.wire.messages import Piece

__all__ = ["Backups", "event_pieces"]

OPEN_MAX: Final = 4
"""
The maximum number of concurrent backups. Each one keeps the old values of whatever is overwritten while it runs.

At the limit, a new backup aborts the one that has been idle the longest.
"""

IDLE_MS_MAX: Final = 30_000  # a backup is aborted if its client asks for nothing for this long
EVENTS_MAX: Final = 4096  # per piece


def event_pieces(
    events: EventSource, position: int, end: int, size_bytes: int, deleted: TableView | None = None
) -> Iterator[bytes]:
    """
    Yield the events from `position` up to, but not including, `end` in pieces of about `size_bytes`.

    If `deleted` is given, it is a view of `Streams.deleted`, and the events that it hides are blanked.
    """
    while position < end:
        page = events.read(position, min(end - position, EVENTS_MAX), size_bytes)
        if deleted is not None:
            page = [_blank_if_deleted(event, deleted) for event in page]
        yield encode((Piece.EVENTS.value, position, page))
        position += len(page)


def _blank_if_deleted(event: bytes, deleted: TableView) -> bytes:
    stored = StoredEvent.unpack(event)
    if stored.version > int.from_bytes(deleted.get(stored.stream) or b""):
        return event
    size = len(stored.metadata) + len(stored.data)  # these two come last
    return event[: len(event) - size] + bytes(size)


@dataclass(slots=True)
class _Backup:
    """A backup in progress."""

    pieces: Generator[bytes]
    used_ms: int  # when the client last asked for a piece
    # The last piece that was served, which is kept in case its reply is lost.
    last_number: int = -1  # -1 until piece 0 has been served
    last_piece: bytes = b""


class Backups:
    """The backups that this leader is currently serving."""

    def __init__(self, events: EventSource, replica: Replica, piece_size_bytes: int) -> None:
        self._events = events
        self._replica = replica
        self._size_bytes = piece_size_bytes
        self._open: dict[str, _Backup] = {}  # by name
        self._begun = 0  # the number of backups started so far

    def piece(self, group: ConsensusGroup, cluster_uuid: bytes, number: int, name: str, now: int) -> Reply:
        """
        Return (name, data) for piece `number` of the backup `name`. Empty data marks the end of the backup.

        Pass an empty `name` to start a new backup, and the returned name with all later requests. `number` must be that
        of the next piece, or that of the last piece again if its reply was lost.

        Raises:
            ConditionFailed: This leader no longer has the backup. Start a new one.
            EventDamaged: No backup can be made until the event has been repaired.
        """
        if not name:
            name = self._begin(group, cluster_uuid, now)
        backup = self._open.get(name)
        if backup is None or number not in (backup.last_number, backup.last_number + 1):
            raise ConditionFailed("the leader has changed, or has abandoned the backup. No backup was made; try again")
        if number > backup.last_number:
            # Remove the backup now, and put it back only if the piece is produced. A generator that has raised yields
            # nothing more, so a retry would get the empty piece, and take the truncated backup for a complete one.
            del self._open[name]
            try:
                backup.last_piece = next(backup.pieces, b"")
            except EventUnavailable:
                raise ConditionFailed(
                    "the leader is repairing a damaged file of events. No backup was made; try again"
                ) from None
            backup.last_number = number
            self._open[name] = backup
        backup.used_ms = now
        return name, backup.last_piece

    def _begin(self, group: ConsensusGroup, cluster_uuid: bytes, now: int) -> str:
        """Start a backup, and return its name."""
        if len(self._open) >= OPEN_MAX:
            idlest = min(self._open, key=lambda name: self._open[name].used_ms)
            self._open.pop(idlest).pieces.close()
        self._begun += 1
        name = f"{group.log.term}.{self._begun}"  # unique across leaders
        self._open[name] = _Backup(self._pieces(group, cluster_uuid), now)
        return name

    def _pieces(self, group: ConsensusGroup, cluster_uuid: bytes) -> Generator[bytes]:
        """Yield a header, the replicated state, its events, and finally the eventual maps."""
        machine = group.machine
        streams = group.machine.kind(Streams)
        position = streams.first
        end = streams.next
        deleted_end = max(position, streams.last_hidden + 1)  # no event from here on is deleted
        with (
            closing(machine.begin_snapshot()) as state,
            closing(streams.deleted.view()) as deleted,  # a stream that is deleted later is still whole in `state`
            group.keeping_events(),
        ):
            yield encode((Piece.HEADER.value, cluster_uuid, machine.applied_index, machine.date_ms))
            while (data := state.next(self._size_bytes)) is not None:
                yield encode((Piece.STATE.value, data))
            state.close()  # stop keeping old values in memory while the events are sent
            yield from event_pieces(self._events, position, deleted_end, self._size_bytes, deleted)
            yield from event_pieces(self._events, deleted_end, end, self._size_bytes)
        since = 0  # the number of the last change to the eventual maps that has been sent
        is_complete = False
        while not is_complete:
            rows, since, is_complete = self._replica.changes(since, self._size_bytes)
            yield encode((Piece.EVENTUAL.value, rows))

    def close(self, now: int | None = None) -> None:
        """Abort the backups that have been idle for too long at time `now`, or all backups if `now` is None."""
        for name, backup in list(self._open.items()):
            if now is None or now - backup.used_ms > IDLE_MS_MAX:
                self._open.pop(name).pieces.close()
