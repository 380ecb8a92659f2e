"""Where a stream sends its requests: `ReplicatedStreams` to the cluster, `TransactionStreams` to the caller's transaction."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple
from uuid import UUID

from coordlib.api.core.base import Node, ask_gen
from coordlib.api.core.codec import decode_value, encode_name, encode_value
from coordlib.api.core.guards import EncodedGuard
from coordlib.api.core.positions import join, with_part
from coordlib.api.core.routing import Shard, ask_each_gen
from coordlib.api.core.write_buffer import Enclosing, WriteBuffer, enclosing
from coordlib.api.streams.events import NewEvent, RecordedEvent
from coordlib.errors import UsageError, VersionConflict
from coordlib.ids.uuid7 import uuid7
from coordlib.machine import commands
from coordlib.machine.commands import UINT_MAX, Part
from coordlib.machine.streams import ANY, EXISTS, Event, StoredEvent, Streams, fields_of
from coordlib.ops.request import OpGen, Request
from coordlib.wire.messages import RequestKind

__all__ = ["Page", "ReplicatedStreams", "streams_of", "unpack"]

SCHEMA: Final = "schema"
"""The key in the metadata under which the version of an event's fields is stored."""

_ID_MAX: Final = (1 << 128) - 1


class Page(NamedTuple):
    """Some events of a stream."""

    version: int  # of the stream
    revision: int  # of the cluster, when the page was read
    is_more: bool
    events: list[RecordedEvent]


class ReplicatedStreams:
    """The event streams of the cluster."""

    def __init__(self, node: Node) -> None:
        self._node = node

    @property
    def _index(self) -> int:
        """Of the shard. It is known after the first reply."""
        return self._node.index if isinstance(self._node, Shard) else 0

    def append_gen(
        self,
        stream: str,
        expected: int,
        events: Sequence[NewEvent],
        id: UUID | None,
        metadata: Mapping[str, Any],
        guard: EncodedGuard = None,
    ) -> OpGen[tuple[int, int]]:
        """
        Append events, and return version and position of the last one.

        If these events were appended before, which their ids tell, the first result is returned.

        Args:
            id: Of the first event. The others have the following numbers. None: a new one.

        Raises:
            VersionConflict: The stream is not as expected.
        """
        packed = _pack(events, id, metadata)
        body = Streams.append.encode_guarded(guard, encode_name(stream, "stream"), expected, packed)
        try:
            version, position, _ = yield from ask_gen(self._node, RequestKind.COMMAND, body)
        except VersionConflict as conflict:
            last = expected + len(events)
            if expected < 0 or conflict.version <= last or id is None:
                raise
            # Others have gone on from there. Is the last of these events at its place?
            page = yield from self.page_gen(stream, last - 1, last + 1)
            if [event.id for event in page.events] != [packed[-1][0]]:
                raise
            return last, page.events[-1].position
        return version, with_part(0, self._index, position)

    def page_gen(
        self,
        stream: str,
        after: int = 0,
        before: int | None = None,
        *,
        is_backward: bool = False,
        limit: int = 1000,
        revision: int = 0,
    ) -> OpGen[Page]:
        """
        Some events between two versions. Events that are no longer kept are left out.

        Args:
            revision: Any member may answer that has reached it. 0: the leader answers.
        """
        body = Streams.read.encode(
            encode_name(stream, "stream"), after, before or UINT_MAX, is_backward, limit_events=limit
        )
        kind = RequestKind.LOCAL_QUERY if revision else RequestKind.QUERY
        deadline_ms = self._node.clock() + self._node.request_timeout_ms
        version, revision, is_more, events = commands.decode_reply(
            (yield Request(kind, body, deadline_ms, sequence=revision))
        )
        index = self._index
        return Page(version, revision, is_more, [unpack(event, index) for event in events])

    def newest_gen(self) -> OpGen[int]:
        """The position of the newest event of all streams, or 0."""
        spans = yield from ask_each_gen(self._node, RequestKind.QUERY, Streams.span.encode())
        return join(newest for _, newest, *_ in spans)


class TransactionStreams(ReplicatedStreams):
    """
    Streams inside a transaction. The versions that it has seen are conditions of the commit, and new events wait for it.

    Stored events never change. So they are read as usual, up to that version.
    """

    def __init__(self, node: Node, buffer: WriteBuffer) -> None:
        super().__init__(node)
        self._buffer = buffer

    def _version_gen(self, question: Part) -> OpGen[int]:
        _, name, *_ = question
        version, *_ = yield from self._buffer.ask_gen(
            question, lambda version, *_: Streams.is_at.part(name, version)
        )
        return int(version)

    def _waiting(self, question: Part) -> list[Any]:
        """The events that wait for the commit."""
        written = self._buffer.written(question)
        return [] if written is None else written[2]

    def append_gen(
        self,
        stream: str,
        expected: int,
        events: Sequence[NewEvent],
        id: UUID | None,
        metadata: Mapping[str, Any],
        guard: EncodedGuard = None,
    ) -> OpGen[tuple[int, int]]:
        """Neither the position is known yet, nor the version if any one was expected: these are 0."""
        name = encode_name(stream, "stream")
        question = _question(name)
        waiting = self._waiting(question)
        version = 0
        if expected != ANY:
            version = (yield from self._version_gen(question)) + len(waiting)
            if expected != version and not (expected == EXISTS and version):
                raise VersionConflict(
                    f"stream {stream!r} is at version {version} in this transaction, and another one was expected",
                    version=version,
                )
            version += len(events)
        new = _pack(events, id, metadata)
        self._buffer.write(question, Streams.append_events.part(name, [*waiting, *new]), guard)
        return version, 0

    def page_gen(
        self,
        stream: str,
        after: int = 0,
        before: int | None = None,
        *,
        is_backward: bool = False,
        limit: int = 1000,
        revision: int = 0,
    ) -> OpGen[Page]:
        question = _question(encode_name(stream, "stream"))
        version = yield from self._version_gen(question)
        own = [
            _recorded(StoredEvent(0, place, 0, id, question[1], type, metadata, data))
            for place, (id, type, data, metadata) in enumerate(self._waiting(question), version + 1)
        ]
        newest = version + len(own)
        own = [event for event in own if after < event.version < (before or UINT_MAX)]
        if is_backward and own:
            return Page(newest, revision, True, own[::-1][:limit])
        before = min(before or UINT_MAX, version + 1)
        page = yield from super().page_gen(
            stream, after, before, is_backward=is_backward, limit=limit, revision=revision
        )
        events = page.events if page.is_more else page.events + own
        return Page(newest, page.revision, page.is_more, events)


def _question(name: bytes) -> Part:
    """A question about nothing but the version of a stream."""
    return Streams.read.part(name, UINT_MAX)


def streams_of(node: Node, within: Enclosing | None = None) -> ReplicatedStreams:
    """The streams as the caller sees them, who may be in a transaction."""
    found = within or enclosing(node)
    return ReplicatedStreams(node) if found is None else TransactionStreams(node, found.buffer)


def _pack(events: Sequence[NewEvent], id: UUID | None, metadata: Mapping[str, Any]) -> list[Event]:
    """Events as the machine takes them."""
    if SCHEMA in metadata:
        raise UsageError(f"{SCHEMA!r} has a meaning already in the metadata: choose another key")
    plain = encode_value(dict(metadata), "metadata") if metadata else b""
    return [
        (
            (number & _ID_MAX).to_bytes(16),
            type,
            data,
            plain if schema == 1 else encode_value({**metadata, SCHEMA: schema}),
        )
        for number, (type, data, schema) in enumerate(events, (id or uuid7()).int)
    ]


def unpack(stored: bytes, index: int = 0, others: int = 0) -> RecordedEvent:
    """An event as the shard with this index returns it. Its position gets the other parts of `others`."""
    event = _recorded(fields_of(stored))
    return event._replace(position=with_part(others, index, event.position)) if index or others else event


def _recorded(event: tuple[Any, ...]) -> RecordedEvent:
    position, version, time_ms, id, stream, type, metadata, data = event
    known = decode_value(metadata) if metadata else {}
    fields = type, data, known.pop(SCHEMA, 1), stream.decode(), version, position, time_ms, id, known
    return tuple.__new__(RecordedEvent, fields)  # twice as fast as the constructor
