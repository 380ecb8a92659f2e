"""
The backends that append and read encoded events on behalf of streams, aggregates and consumers.

`streams_of` chooses one. Outside a transaction, `ReplicatedStreams` sends each request to the cluster. Inside one,
`TransactionStreams` buffers appends until the commit, and adds the buffered events to what the transaction reads.

A position packs one part per shard into a single int (see `feeds.positions`). A shard replies with only its own part,
and `with_part(0, shard_index, part)` turns that into a position.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

from coordlib.api.base import Node, ask_gen, encode_name
from coordlib.api.buffer.atomic import atomic
from coordlib.api.buffer.write_buffer import WriteBuffer
from coordlib.api.context.guards import EncodedGuard
from coordlib.api.context.lookup import check_for_escape, current_buffer
from coordlib.api.feeds.positions import join, part_of, parts_of, widen_error, with_part
from coordlib.api.routing import Shard, ask_each_gen, count_gen
from coordlib.api.streams.events import NewEvent, RecordedEvent
from coordlib.api.streams.packing import as_recorded, digest_of, pack, unpack
from coordlib.errors import LockLost, QuotaExceeded, RevisionCompacted, VersionConflict
from coordlib.machine import commands
from coordlib.machine.commands import UINT_MAX, Part
from coordlib.machine.restore_gaps import check_not_lost, without_gaps
from coordlib.machine.stream_events import EventFields, id_of
from coordlib.machine.stream_replies import AppendReceipt, EventSpan, StreamAppendReply, StreamPage
from coordlib.machine.streams import ANY, EXISTS, NO_STREAM, Streams, check_digest, is_expected, version_query
from coordlib.operations.request import OpGen, Request
from coordlib.wire.messages import RequestKind

__all__ = ["Page", "ReplicatedStreams", "streams_of"]

_NO_DIGEST: Final = 0
"""The digest of an append without an id, and of a receipt that does not exist. `digest_of` never returns it."""


class Page(NamedTuple):
    """
    One page of events read from a stream, together with the state of the stream at that time.

    Deleting a stream hides its events, but the numbering continues. After 5 events have been deleted, `version` is 0,
    `deleted_up_to` is 5, and the next event has version 6.
    """

    version: int  # the stream's version, or 0 if it has had no event since it was last deleted
    deleted_up_to: int  # the version of the last deleted event, or 0 if the stream has never been deleted
    revision: int  # the cluster's revision (log index) when the page was read
    is_more: bool  # further events are in the requested range
    events: list[RecordedEvent]


def streams_of(node: Node, within: WriteBuffer | None = None) -> ReplicatedStreams:
    """Return the backend for the transaction whose buffer is `within`, or else for the caller's transaction, if any."""
    buffer = within or current_buffer(node)
    return ReplicatedStreams(node) if buffer is None else TransactionStreams(node, buffer)


class ReplicatedStreams:
    """The stream backend used outside transactions, which sends commands and queries directly to the cluster."""

    def __init__(self, node: Node) -> None:
        self._node = node

    @property
    def _shard_index(self) -> int:
        """The index of the node's shard, which is only known after the first reply."""
        return self._node.index if isinstance(self._node, Shard) else 0

    # -- appending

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
            expected: The version that the stream must have, or else NO_STREAM, EXISTS or ANY.
            id: An id that makes the append safe to repeat. The cluster then keeps a *receipt* for a while, with the
                result and a *digest* (hash) of the events, and a repetition returns the same result.

        Raises:
            VersionConflict: The stream is not at the expected version.
        """
        packed = pack(stream, events, id, metadata)
        digest = _NO_DIGEST if id is None else digest_of(events)
        try:
            return (yield from self._write_gen(stream, expected, packed, digest, guard))
        except VersionConflict, LockLost, QuotaExceeded:
            if id is None:  # without an id, this cannot be the repetition of an earlier append
                raise
            # The error would be misleading if an earlier attempt with the same id has succeeded.
            earlier_result = yield from self._find_earlier_attempt_gen(stream, expected, packed, digest)
            if earlier_result is None:
                raise
            return earlier_result

    def _write_gen(
        self, stream: str, expected: int, events: list[EventFields], digest: int, guard: EncodedGuard
    ) -> OpGen[tuple[int, int]]:
        """Send an append to the cluster, and return the version and position of its last event."""
        # Refuse the write if the caller works for a transaction that this backend is not a part of.
        check_for_escape(self._node)
        body = Streams.append.encode_guarded(guard, encode_name(stream, "stream"), expected, events, digest)
        fields = yield from ask_gen(self._node, RequestKind.COMMAND, body)
        reply = StreamAppendReply(*fields)
        return reply.version, with_part(0, self._shard_index, reply.position)

    def _find_earlier_attempt_gen(
        self, stream: str, expected: int, events: list[EventFields], digest: int
    ) -> OpGen[tuple[int, int] | None]:
        """
        Check whether an earlier attempt of this append succeeded.

        Return the version and position of its last event if it did, or None if no such attempt is found.

        If the cluster no longer remembers the id, the events are looked up at the expected version.
        """
        body = Streams.receipt.encode(encode_name(stream, "stream"), id_of(events[0]))
        fields = yield from ask_gen(self._node, RequestKind.QUERY, body)
        receipt = AppendReceipt(*fields)
        if receipt.digest == digest:
            return receipt.version, with_part(0, self._shard_index, receipt.position)
        if expected in (ANY, EXISTS):  # the events could be at any version
            return None
        with suppress(RevisionCompacted):  # the events at that version have been dropped
            return (yield from self._find_at_expected_version_gen(stream, expected, events))
        return None

    def _find_at_expected_version_gen(
        self, stream: str, expected: int, events: list[EventFields]
    ) -> OpGen[tuple[int, int] | None]:
        """Return the version and position of the last of `events` if it is stored where this append would put it."""
        base_version = expected
        if expected == NO_STREAM:  # the events would follow the deleted ones, if there are any
            empty_page = yield from self.page_gen(stream, after=UINT_MAX)  # only reads the stream's state
            base_version = empty_page.deleted_up_to
        last_version = base_version + len(events)
        page = yield from self.page_gen(stream, after=last_version - 1, limit=1)
        if page.events:
            stored = page.events[0]
            id, type, data, _metadata = events[-1]
            if (stored.id, stored.type, stored.data) == (id, type, data):
                return stored.version, stored.position
        return None

    # -- reading one stream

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
        # Name the shard, because a consumer group reads streams in operations that run on a shard of its own.
        to = self._shard_index if self._node.shard_count > 1 else None
        reply = yield Request(kind, body, deadline_ms, sequence=revision, to=to)
        page = StreamPage(*commands.decode_reply(reply))
        index = self._shard_index
        events = [unpack(event, index) for event in page.events]
        return Page(page.version, page.deleted, page.revision, page.is_more, events)

    def uncommitted_gen(self, stream: str, after: int) -> OpGen[list[RecordedEvent]]:
        """Return the events after the version `after` that the transaction has buffered, if there is a transaction."""
        return []
        yield  # unreachable, but makes this function a generator

    # -- the positions of all streams
    #
    # Old events are *dropped* by the retention limits. Restoring a backup skips some positions, which leaves a *gap*.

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
            # `span.oldest > 1` would be wrong if a restore has skipped positions before the very first event.
            has_dropped = without_gaps(span.gaps, span.oldest) > 1
            parts.append(span.oldest - 1 if has_dropped else 0)
        return join(parts)

    def counts_gen(self, position: int) -> OpGen[tuple[int, int]]:
        """
        Return the number of events up to `position`, and the number of all events that have been appended.

        A count is a position without the gaps that restores have left. Like a position, it has one part per shard, so
        the functions of `feeds.positions` apply to it. The `distance` between the two counts is the number of events
        after `position`.
        """
        count_up_to_position = position  # the loop replaces each of its parts
        total_count = 0
        spans = yield from self._spans_gen()
        for index, span in enumerate(spans):
            count_in_shard = without_gaps(span.gaps, part_of(position, index))
            count_up_to_position = with_part(count_up_to_position, index, count_in_shard)
            total_count = with_part(total_count, index, without_gaps(span.gaps, span.newest))
        return count_up_to_position, total_count

    def check_position_gen(self, position: int) -> OpGen[None]:
        """Raise RevisionCompacted if `position` was lost in a restore."""
        parts = parts_of(position)
        shard_count = yield from count_gen(self._node)
        for index, part in enumerate(parts[:shard_count]):
            if part:  # a part of 0 is before the shard's first event, and cannot have been lost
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

    The buffer holds queries, conditions and writes as `Part` tuples, which `Streams.<method>.part(...)` builds. They
    become parts of the commit command, and have nothing to do with the parts of a position.
    """

    def __init__(self, node: Node, buffer: WriteBuffer) -> None:
        super().__init__(node)
        self.buffer = buffer

    def _stored_version_gen(self, name: bytes) -> OpGen[tuple[int, int]]:
        """
        Return `version` and `deleted_up_to` (see `Page`) of a stream, and make the commit depend on them.

        Events that this transaction has only buffered are not counted.
        """

        def commit_condition(*fields: Any) -> Part:
            seen = StreamPage.from_fields(fields)
            return Streams.is_at.part(name, seen.version, seen.deleted)

        self.buffer.event_history.note_read(name)
        fields = yield from self.buffer.ask_gen(version_query(name), commit_condition)
        page = StreamPage.from_fields(fields)
        return page.version, page.deleted

    def _receipt_gen(self, name: bytes, append_id: bytes) -> OpGen[AppendReceipt]:
        """Return the cluster's receipt for an append, and make the commit depend on it."""

        def commit_condition(*fields: int) -> Part:
            return Streams.has_receipt.part(name, append_id, AppendReceipt(*fields).digest)

        fields = yield from self.buffer.ask_gen(Streams.receipt.part(name, append_id), commit_condition)
        return AppendReceipt(*fields)

    def _buffered_events(self, name: bytes) -> list[EventFields]:
        """Return the events that this transaction has buffered for a stream."""
        write = self.buffer.written(version_query(name))
        if write is None:
            return []
        _operation, _stream, events = write  # a call of `Streams.append_events`
        return cast("list[EventFields]", events)

    def _buffered_digest(self, name: bytes, append_id: bytes) -> int:
        """Return the digest of the append that this transaction has buffered under `append_id`, or `_NO_DIGEST`."""
        write = self.buffer.written(Streams.receipt.part(name, append_id))
        if write is None:
            return _NO_DIGEST
        _operation, _stream, _append_id, digest, _last_id = write  # a call of `Streams.remember`
        return int(digest)

    @atomic
    def _write_gen(
        self, stream: str, expected: int, events: list[EventFields], digest: int, guard: EncodedGuard
    ) -> OpGen[tuple[int, int]]:
        """
        Buffer an append and return its version and position.

        The returned position is 0, because it is not known until the commit. If `expected` is ANY, the
        returned version is also 0.
        """
        name = encode_name(stream, "stream")
        append_id = id_of(events[0])
        last_id = id_of(events[-1])
        has_id = digest != _NO_DIGEST
        if has_id:  # the append may have been committed before this transaction
            earlier = yield from self._receipt_gen(name, append_id)
            if earlier.digest != _NO_DIGEST:
                check_digest(earlier.digest, digest)
                return earlier.version, with_part(0, self._shard_index, earlier.position)

        if expected == ANY:  # reading the version would make the transaction conflict with other appends
            stored_version = deleted_up_to = 0
        else:
            stored_version, deleted_up_to = yield from self._stored_version_gen(name)
        base_version = stored_version or deleted_up_to  # the buffered events follow this, even in a deleted stream
        buffered = self._buffered_events(name)

        buffered_digest = self._buffered_digest(name, append_id)
        is_already_buffered = buffered_digest != _NO_DIGEST
        if is_already_buffered:  # the transaction repeats one of its appends, so return the same result
            check_digest(buffered_digest, digest)  # raises if the id was used for other events
            buffered_ids = [id_of(event) for event in buffered]
            last_version = base_version + buffered_ids.index(last_id) + 1
        else:
            version = base_version + len(buffered) if buffered else stored_version
            if not is_expected(version, expected):
                raise VersionConflict(
                    f"stream {stream!r} is at version {version} in this transaction, but another version was expected",
                    version=version,
                )
            last_version = base_version + len(buffered) + len(events)
            # The buffer keeps one write per stream, under the query that reads the stream, so extend that write.
            self.buffer.write(version_query(name), Streams.append_events.part(name, [*buffered, *events]), guard)
            self.buffer.event_history.note_append(name, append_id, expects_version=expected != ANY)
            if has_id:
                store_receipt = Streams.remember.part(name, append_id, digest, last_id)
                self.buffer.write(Streams.receipt.part(name, append_id), store_receipt)
        if expected == ANY:
            return 0, 0
        return last_version, 0

    @atomic
    def uncommitted_gen(self, stream: str, after: int) -> OpGen[list[RecordedEvent]]:
        name = encode_name(stream, "stream")
        stored_version, deleted_up_to = yield from self._stored_version_gen(name)
        base_version = stored_version or deleted_up_to
        skipped = max(0, after - base_version)
        return as_recorded(name, self._buffered_events(name)[skipped:], first_version=base_version + skipped + 1)

    @atomic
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
        """Read a page as `ReplicatedStreams` does, as if the buffered events followed the stored ones."""
        name = encode_name(stream, "stream")
        stored_version, deleted_up_to = yield from self._stored_version_gen(name)
        base_version = stored_version or deleted_up_to  # the buffered events follow this, even in a deleted stream
        buffered = as_recorded(name, self._buffered_events(name), first_version=base_version + 1)
        version = buffered[-1].version if buffered else stored_version
        before = before or UINT_MAX
        buffered_in_range = [event for event in buffered if after < event.version < before]
        if is_backward and buffered_in_range:  # the stored events come on later pages
            return Page(version, deleted_up_to, revision, is_more=True, events=buffered_in_range[::-1][:limit])
        if stored_version == 0:  # there are no stored events
            return Page(version, deleted_up_to, revision, is_more=False, events=buffered_in_range)

        before = min(before, stored_version + 1)  # ignore what was appended after the transaction read the version
        page = yield from super().page_gen(
            stream, after, before, is_backward=is_backward, limit=limit, revision=revision
        )
        if page.deleted_up_to > deleted_up_to:
            raise self.buffer.conflict(f"stream {stream!r} was deleted while the transaction was reading it")
        events = page.events if page.is_more else page.events + buffered_in_range
        return Page(version, deleted_up_to, page.revision, page.is_more, events)
