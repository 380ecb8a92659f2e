"""
The backends of streams.

`ReplicatedStreams` sends requests to the cluster, and `TransactionStreams` uses a transaction.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import Any, Final, NamedTuple
from uuid import UUID, uuid4, uuid5

from coordlib.api.base import Node, ask_gen, encode_name
from coordlib.api.context.guards import EncodedGuard
from coordlib.api.context.scope import check_for_escape, current_buffer
from coordlib.api.context.write_buffer import WriteBuffer
from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.feeds.positions import join, part_of, parts_of, widen_error, with_part
from coordlib.api.routing import Shard, ask_each_gen, count_gen
from coordlib.api.streams.events import NewEvent, RecordedEvent
from coordlib.errors import LockLost, QuotaExceeded, RevisionCompacted, UsageError, VersionConflict
from coordlib.machine import commands
from coordlib.machine.commands import UINT_MAX, Part
from coordlib.machine.restore_gaps import check_not_lost, without_gaps
from coordlib.machine.streams import (
    ANY,
    EXISTS,
    AppendReceipt,
    EventFields,
    EventSpan,
    StoredEvent,
    StreamAppendReply,
    StreamPage,
    Streams,
    check_digest,
    fields_of,
    version_query,
)
from coordlib.operations.request import OpGen, Request
from coordlib.wire.messages import RequestKind

__all__ = ["TRANSACTION", "Page", "ReplicatedStreams", "streams_of", "unpack"]

SCHEMA: Final = "schema"
"""The metadata key under which an event's schema version is stored."""

TRANSACTION: Final = "coordlib.tx"
"""The metadata key under which the gtid of an event's transaction is stored, if it had participants. See `gate`."""

_ID_MAX: Final = (1 << 128) - 1


class Page(NamedTuple):
    """One page of events read from a stream, together with the state of the stream at that time."""

    version: int  # the stream's version, or 0 if it has had no event since it was last deleted
    deleted: int  # the version up to which the stream is deleted
    revision: int  # the cluster's revision when the page was read
    is_more: bool
    events: list[RecordedEvent]


class ReplicatedStreams:
    """The stream backend used outside transactions, which sends commands and queries directly to the cluster."""

    def __init__(self, node: Node) -> None:
        self._node = node

    @property
    def _index(self) -> int:
        """The index of the node's shard, which is only known after the first reply."""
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
        Append `events` to `stream`, and return the version and position of the last event.

        Args:
            id: The idempotency id of the append. If an append with this id has already succeeded, its result is
                returned again. None generates a new id.

        Raises:
            VersionConflict: The stream is not at the expected version.
        """
        packed = _pack(stream, events, id, metadata)
        digest = 0 if id is None else _digest(events)
        try:
            return (yield from self._write_gen(stream, expected, packed, digest, guard))
        except (VersionConflict, LockLost, QuotaExceeded):
            # The error would be misleading if an earlier attempt with the same id has succeeded.
            where = (yield from self._find_gen(stream, expected, packed, digest)) if digest else None
            if where is None:
                raise
            return where

    def _write_gen(
        self, stream: str, expected: int, events: list[EventFields], digest: int, guard: EncodedGuard
    ) -> OpGen[tuple[int, int]]:
        check_for_escape(self._node)
        body = Streams.append.encode_guarded(guard, encode_name(stream, "stream"), expected, events, digest)
        fields = yield from ask_gen(self._node, RequestKind.COMMAND, body)
        reply = StreamAppendReply(*fields)
        return reply.version, with_part(0, self._index, reply.position)

    def _find_gen(
        self, stream: str, expected: int, events: list[EventFields], digest: int
    ) -> OpGen[tuple[int, int] | None]:
        """
        Check whether an earlier attempt of this append succeeded.

        Return the version and position of its last event if it did, or None if no such attempt is found.

        If the cluster no longer remembers the id, the events are looked up at the expected version.
        """
        body = Streams.receipt.encode(encode_name(stream, "stream"), events[0][0])
        fields = yield from ask_gen(self._node, RequestKind.QUERY, body)
        receipt = AppendReceipt(*fields)
        if receipt.digest == digest:
            return receipt.version, with_part(0, self._index, receipt.position)
        if expected >= 0:
            with suppress(RevisionCompacted):
                start = expected or (yield from self.page_gen(stream, UINT_MAX)).deleted
                page = yield from self.page_gen(stream, start + len(events) - 1, limit=1)
                for event in page.events[:1]:
                    if (event.id, event.type, event.data) == events[-1][:3]:
                        return event.version, event.position
        return None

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
        Read a page of the events between the versions `after` and `before`, omitting deleted events.

        Args:
            revision: Allow any member that has reached this revision to answer. If it is 0, the leader answers.

        Raises:
            RevisionCompacted: The first requested event has been dropped.
        """
        body = Streams.read.encode(
            encode_name(stream, "stream"), after, before or UINT_MAX, is_backward, limit_events=limit
        )
        kind = RequestKind.LOCAL_QUERY if revision else RequestKind.QUERY
        deadline_ms = self._node.clock() + self._node.request_timeout_ms
        reply = yield Request(kind, body, deadline_ms, sequence=revision)
        page = StreamPage(*commands.decode_reply(reply))
        index = self._index
        events = [unpack(event, index) for event in page.events]
        return Page(page.version, page.deleted, page.revision, page.is_more, events)

    def _spans_gen(self) -> OpGen[list[EventSpan]]:
        """Return the range of retained events on each shard."""
        replies = yield from ask_each_gen(self._node, RequestKind.QUERY, Streams.span.encode())
        return [EventSpan.from_fields(fields) for fields in replies]

    def newest_gen(self) -> OpGen[int]:
        """Return the position of the newest event in any stream, or 0 if there are no events."""
        spans = yield from self._spans_gen()
        return join(span.newest for span in spans)

    def dropped_gen(self) -> OpGen[int]:
        """Return the position up to which events have been dropped, or 0 if all of them are still kept."""
        spans = yield from self._spans_gen()
        parts = []
        for span in spans:
            has_dropped = without_gaps(span.gaps, span.oldest) > 1
            parts.append(span.oldest - 1 if has_dropped else 0)
        return join(parts)

    def counts_gen(self, position: int) -> OpGen[tuple[int, int]]:
        """
        Convert `position` and the position of the newest event to event counts, and return both.

        Restoring a backup leaves gaps in the positions. The counts exclude those gaps, so their difference is the
        number of events after `position`.
        """
        newest = 0
        spans = yield from self._spans_gen()
        for index, span in enumerate(spans):
            position = with_part(position, index, without_gaps(span.gaps, part_of(position, index)))
            newest = with_part(newest, index, without_gaps(span.gaps, span.newest))
        return position, newest

    def check_position_gen(self, position: int) -> OpGen[None]:
        """Raise RevisionCompacted if `position` was lost in a restore."""
        parts = parts_of(position)
        shard_count = yield from count_gen(self._node)
        for index, part in enumerate(parts[:shard_count]):
            if part:
                fields = yield from ask_gen(self._node, RequestKind.QUERY, Streams.span.encode(), to=index)
                try:
                    check_not_lost(EventSpan.from_fields(fields).gaps, "position", part)
                except RevisionCompacted as error:
                    raise widen_error(error, position, index) from None

    def was_restored_gen(self) -> OpGen[bool]:
        """Return True if restoring a backup has left a gap in the positions of this shard."""
        fields = yield from ask_gen(self._node, RequestKind.QUERY, Streams.span.encode())
        return bool(EventSpan.from_fields(fields).gaps)


class TransactionStreams(ReplicatedStreams):
    """
    The stream backend used inside a transaction.

    New events are buffered until the commit, and each stream version that the transaction reads becomes a condition of
    the commit. Because stored events never change, they are read in the usual way, up to that version.
    """

    def __init__(self, node: Node, buffer: WriteBuffer) -> None:
        super().__init__(node)
        self._buffer = buffer

    def _version_gen(self, question: Part) -> OpGen[tuple[int, int]]:
        """
        Run the query `question`, and return the stream's `version` and `deleted` fields (see `Page`).

        Events that this transaction has only buffered are not counted.
        """
        _, name, *_ = question

        def is_unchanged(*fields: Any) -> Part:
            seen = StreamPage.from_fields(fields)
            return Streams.is_at.part(name, seen.version, seen.deleted)

        fields = yield from self._buffer.ask_gen(question, is_unchanged)
        page = StreamPage.from_fields(fields)
        return page.version, page.deleted

    def _waiting(self, question: Part) -> list[Any]:
        """Return the events that this transaction has buffered for the stream."""
        written = self._buffer.written(question)
        return [] if written is None else written[2]

    def _write_gen(
        self, stream: str, expected: int, events: list[EventFields], digest: int, guard: EncodedGuard
    ) -> OpGen[tuple[int, int]]:
        """
        Buffer an append and return its version and position.

        The returned position is 0, because it is not known until the commit. If `expected` is ANY, the
        returned version is also 0.
        """
        name = encode_name(stream, "stream")
        id = events[0][0]
        last = events[-1][0]
        question = version_query(name)
        receipt = Streams.receipt.part(name, id)
        if digest:
            fields = yield from self._buffer.ask_gen(
                receipt, lambda *fields: Streams.has_receipt.part(name, id, AppendReceipt(*fields).digest)
            )
            earlier = AppendReceipt(*fields)
            if earlier.digest:
                check_digest(earlier.digest, digest)
                return earlier.version, with_part(0, self._index, earlier.position)
        version, deleted = (0, 0) if expected == ANY else (yield from self._version_gen(question))
        waiting = self._waiting(question)
        start = version or deleted
        if (remembered := self._buffer.written(receipt)) is not None:
            check_digest(remembered[3], digest)
            count = [event[0] for event in waiting].index(last) + 1
        else:
            version = start + len(waiting) if waiting else version
            if expected not in (ANY, version) and not (expected == EXISTS and version):
                raise VersionConflict(
                    f"stream {stream!r} is at version {version} in this transaction, but another version was expected",
                    version=version,
                )
            count = len(waiting) + len(events)
            self._buffer.write(question, Streams.append_events.part(name, [*waiting, *events]), guard)
            if digest:
                self._buffer.write(receipt, Streams.remember.part(name, id, digest, last))
        return 0 if expected == ANY else start + count, 0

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
        question = version_query(encode_name(stream, "stream"))
        version, deleted = yield from self._version_gen(question)
        own = [
            _recorded(StoredEvent(0, place, 0, id, question[1], type, metadata, data))
            for place, (id, type, data, metadata) in enumerate(self._waiting(question), (version or deleted) + 1)
        ]
        newest = own[-1].version if own else version
        own = [event for event in own if after < event.version < (before or UINT_MAX)]
        if is_backward and own:
            return Page(newest, deleted, revision, True, own[::-1][:limit])
        if not version:
            return Page(newest, deleted, revision, False, own)
        before = min(before or UINT_MAX, version + 1)
        page = yield from super().page_gen(
            stream, after, before, is_backward=is_backward, limit=limit, revision=revision
        )
        if version and page.deleted > deleted:
            raise self._buffer.conflict(f"stream {stream!r} was deleted while the transaction was reading it")
        events = page.events if page.is_more else page.events + own
        return Page(newest, deleted, page.revision, page.is_more, events)


def streams_of(node: Node, within: WriteBuffer | None = None) -> ReplicatedStreams:
    """Return the stream backend for the caller, which depends on whether a transaction is active."""
    buffer = within or current_buffer(node)
    return ReplicatedStreams(node) if buffer is None else TransactionStreams(node, buffer)


def _digest(events: Sequence[NewEvent]) -> int:
    """
    Return a non-zero hash of `events`, used to detect an id that is reused for different events.

    Metadata is left out, because values such as trace ids may change when an append is retried.
    """
    digest = blake2b(digest_size=7)
    for type, data, _ in events:
        digest.update(b"%a%d:%b" % (type, len(data), data))
    return int.from_bytes(digest.digest()) + 1


def _pack(stream: str, events: Sequence[NewEvent], id: UUID | None, metadata: Mapping[str, Any]) -> list[EventFields]:
    """Convert `events` to the format that the state machine expects. The first event is given the id of the append."""
    for key in (SCHEMA, TRANSACTION):
        if key in metadata:
            raise UsageError(f"{key!r} is a reserved key in the metadata: choose another key")
    plain = encode_value(dict(metadata), "metadata") if metadata else b""
    first = id or uuid4()
    # The numbers that follow a caller's id may be the ids of other appends, so derive a different base.
    numbers = first if id is None or len(events) == 1 else uuid5(id, stream)
    return [
        (
            ((numbers.int + place) & _ID_MAX).to_bytes(16) if place else first.bytes,
            type,
            data,
            plain if schema == 1 else encode_value({**metadata, SCHEMA: schema}),
        )
        for place, (type, data, schema) in enumerate(events)
    ]


def unpack(stored: bytes, index: int = 0, others: int = 0) -> RecordedEvent:
    """
    Decode a stored event from shard `index`.

    A position has one component per shard. `others` supplies the components for all the other shards.
    """
    event = _recorded(fields_of(stored))
    return event._replace(position=with_part(others, index, event.position)) if index or others else event


def _recorded(event: tuple[Any, ...]) -> RecordedEvent:
    position, version, time_ms, id, stream, type, metadata, data = event
    known = decode_value(metadata) if metadata else {}
    known.pop(TRANSACTION, None)
    fields = type, data, known.pop(SCHEMA, 1), stream.decode(), version, position, time_ms, id, known
    return tuple.__new__(RecordedEvent, fields)  # twice as fast as the constructor
