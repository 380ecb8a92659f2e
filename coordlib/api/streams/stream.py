"""
Event streams, which are append-only sequences of immutable events.

An event is either an instance of a class, such as a dataclass, or a (type name, dict) pair. The `events` module
converts events to and from their stored form. The classes in this module encode events, pass them to a *backend*, and
decode the results. The backend sends requests to the cluster, or buffers appends in a transaction (see `backends`).

* An event's *version* is its number within its stream, and its *position* is its number among the events of all
  streams. Each shard numbers its own events, so a position packs one *part* per shard into a single integer (see
  `feeds.positions`).
* A stream's *category* is its name up to the first "-", such as "order" for "order-1".
* A *revision* is an index in the cluster's log, which shows how up to date a member is.

The module has three sections: `Event` and the filter `Readers`, then the classes that read events page by page, and
finally `Stream` and `AsyncStream`.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple
from uuid import UUID

from coordlib.api.base import NOT_GIVEN, Node, ask_gen, encode_name
from coordlib.api.context.guards import Guard, guard_of
from coordlib.api.context.lookup import check_for_escape, current_buffer, unsupported_in_transaction
from coordlib.api.context.write_buffer import WriteBuffer
from coordlib.api.encoding.codec import encode_value
from coordlib.api.feeds.positions import part_of, widen_error, with_part
from coordlib.api.routing import ask_each_gen, count_gen, stream_shard
from coordlib.api.stored_names import StoredNames
from coordlib.api.streams.aggregates import classes_of_stream
from coordlib.api.streams.backends import ReplicatedStreams, streams_of, unpack
from coordlib.api.streams.events import NewEvent, RecordedEvent, reader_of, type_of
from coordlib.api.streams.selection import Selection
from coordlib.config.model import milliseconds, plain_name
from coordlib.errors import RevisionCompacted, UsageError
from coordlib.machine import streams as machine
from coordlib.machine.commands import UINT_MAX
from coordlib.machine.stream_replies import EventScan
from coordlib.operations.request import OpGen
from coordlib.wire.messages import RequestKind

__all__ = [
    "ANY",
    "EXISTS",
    "NO_STREAM",
    "Appended",
    "AsyncStream",
    "Event",
    "Readers",
    "ReadingAll",
    "Stream",
    "encode_category",
    "keep_events_gen",
]

log = logging.getLogger("coordlib")

REPORTED_MAX: Final = 1024  # warnings that a reader remembers; beyond this, it may repeat them

NO_STREAM: Final = machine.NO_STREAM
ANY: Final = machine.ANY
EXISTS: Final = machine.EXISTS

AGE_MS_MAX: Final = 100 * 366 * 86_400_000  # a century: the longest retention that `keep_events` accepts
_SCAN_GROWTH: Final = 8  # the factor by which each query of `ReadingAll` examines more events than the previous one
_PLAIN: Final = dict | tuple | list | str | bytes | int | float | None  # types that are not event classes


class Appended(NamedTuple):
    """The result of an append: the last event's version in its stream, and its position across all streams."""

    version: int
    position: int


class Event:
    """
    An event that has been read from a stream.

    `data` is an instance of the event's class if that class was listed in `types`, and a dict otherwise. It is decoded
    on first access, which raises ValueUnreadable if the stored fields do not match the class.

    .. versionadded:: 0.1
    """

    __slots__ = ("_data", "_read", "_recorded")

    def __init__(self, recorded: RecordedEvent, read: Callable[[RecordedEvent], Any]) -> None:
        self._recorded = recorded
        self._read: Callable[[RecordedEvent], Any] | None = read  # the decoder, or None once `_data` has its result
        self._data: Any = None

    def __repr__(self) -> str:
        return f"<coordlib.Event {self.type} {self.stream}@{self.version}, position {self.position}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Event) and self._recorded == other._recorded

    def __hash__(self) -> int:
        return hash(self._recorded.id)

    @property
    def data(self) -> Any:
        """The payload of the event, as an instance of its class or as a dict."""
        if self._read is not None:
            self._data = self._read(self._recorded)
            self._read = None
        return self._data

    @property
    def type(self) -> str:
        """The name of the event's type."""
        return self._recorded.type

    @property
    def stream(self) -> str:
        """The name of the stream that contains the event."""
        return self._recorded.stream

    @property
    def version(self) -> int:
        """The event's sequence number within its stream, starting at 1."""
        return self._recorded.version

    @property
    def position(self) -> int:
        """
        The event's position among the events of all streams.

        In a sharded cluster, the position can exceed 64 bits. See docs/operate/shards.md.
        """
        return self._recorded.position

    @property
    def time(self) -> datetime:
        """The time at which the event was appended, in UTC, according to the cluster's clock."""
        return datetime.fromtimestamp(self._recorded.time_ms / 1000, UTC)

    @property
    def id(self) -> UUID:
        """The unique id of the event, which stays the same when an append is retried."""
        return UUID(bytes=self._recorded.id)

    @property
    def metadata(self) -> Mapping[str, Any]:
        """The metadata that was stored with the event."""
        return self._recorded.metadata

    @property
    def schema(self) -> int:
        """The schema version that the event's fields had when it was appended. See `coordlib.event`."""
        return self._recorded.schema

    def as_cause(self) -> dict[str, Any]:
        """
        Return metadata that marks new events as caused by this event: `stream.append(..., metadata=event.as_cause())`.

        "causation_id" is the id of this event. "correlation_id" is shared by a whole chain of events. It is the id of
        the first event in the chain, unless that event had its own "correlation_id".
        """
        return {"causation_id": self.id, "correlation_id": self.metadata.get("correlation_id", self.id)}


class Readers:
    """
    A filter that selects events by type, together with the decoder for each type.

    Args:
        types: Event classes, event methods of aggregates, or type names. If it is empty, all events are selected and
            are decoded as dicts.
        is_confined: True if the events come from only one stream or category. This relaxes the check that no two
            classes use the same stored name, because the other class may belong to different streams.

    Attributes:
        names: The stored names of the selected types, or an empty list if all events are selected.
        depends_on_stream: True if the name of an event is not enough to select it. If the aggregates `Order` and
            `Invoice` inherit an event method, they store it under one name, and only the stream tells them apart.
    """

    def __init__(self, node: Node, types: Sequence[Any], *, is_confined: bool) -> None:
        if isinstance(types, str | type):
            raise UsageError(f"types must be a list of event types; got {types!r}")
        self._decoders: Selection[Callable[[RecordedEvent], Any]] = Selection(
            node.stored_names, is_confined=is_confined
        )
        for kind in types:
            _, decode = reader_of(kind)
            self._decoders.add(kind, decode)
        _, self._read_dict = reader_of("")  # the decoder for any type name, even an empty one, returns a dict
        self.names = self._decoders.names
        self.depends_on_stream = self._decoders.depends_on_stream
        self._reported: set[tuple[str, str]] = set()  # the (type, category) pairs that have had a warning

    def is_wanted(self, event: RecordedEvent) -> bool:
        """Return True if `event` is selected. Warn if a missing aggregate class makes that uncertain."""
        if not self.names or self._decoders.find(event.type, event.stream):
            return True
        if event.type not in self.names or classes_of_stream(event.stream):
            return False
        # The name is selected, but only for certain aggregates. This process knows no class for the event's stream, so
        # it cannot tell whether that stream belongs to a subclass of one of them.
        self._warn_of_unknown_aggregate(event)
        return False

    def _warn_of_unknown_aggregate(self, event: RecordedEvent) -> None:
        """Warn once for each type and category."""
        category, _, _ = event.stream.partition("-")
        unknown = (event.type, category)
        if unknown in self._reported:
            return
        if len(self._reported) == REPORTED_MAX:
            self._reported.clear()
        self._reported.add(unknown)
        log.warning(
            "the inherited event %r is ignored in %r and the rest of its category, because this process has not "
            "imported that aggregate's class. Import it, or select the event through the class that declares it",
            event.type,
            event.stream,
            extra={"event": "events.unknown-aggregate"},
        )

    def read(self, event: RecordedEvent) -> Event:
        """Wrap a selected event in the `Event` object that applications receive."""
        return Event(event, self._decoders.find(event.type, event.stream) or self._read_dict)


class _Reading:
    """
    A paginated read of events, which stops at the event that was the newest when the read started.

    The unread events lie strictly between the bounds `_after` and `_before`. Each page raises `_after` when reading
    forwards, and lowers `_before` when reading backwards.
    """

    def __init__(
        self, node: Node, after: int, is_backward: bool, limit: int | None, types: Sequence[Any], *, is_confined: bool
    ) -> None:
        for what, number in (("after", after), ("limit", limit)):
            if number is not None and (type(number) is not int or number < 0):
                raise UsageError(f"{what} must be a non-negative integer; got {number!r}")
        self._after = after
        self._before = UINT_MAX
        self._is_backward = is_backward
        self._left = UINT_MAX if limit is None else min(limit, UINT_MAX)  # events that may still be returned
        self._readers = Readers(node, types, is_confined=is_confined)
        # The leader serves the first page, while this is 0. It then holds the revision of the latest page, and any
        # member that has reached that revision can serve the next.
        self._revision = 0
        self._is_more = True

    def _page_gen(self) -> OpGen[list[RecordedEvent]]:
        """Read the next page and move the bounds past it."""
        raise NotImplementedError

    def next_gen(self) -> OpGen[list[Event]]:
        """Return the next batch of selected events, or an empty list at the end."""
        readers = self._readers
        batch: list[Event] = []
        while not batch and self._is_more and self._left:
            events = yield from self._page_gen()
            selected = [readers.read(event) for event in events if readers.is_wanted(event)]
            batch = selected[: self._left]
            self._left -= len(batch)
        return batch

    def iterate(self, node: Node) -> Iterator[Event]:
        batches = iter(lambda: node.run(self.next_gen(), "streams.next"), [])  # stops at the first empty batch
        return itertools.chain.from_iterable(batches)

    async def iterate_async(self, node: Node) -> AsyncIterator[Event]:
        while events := await node.arun(self.next_gen(), "streams.next"):
            for event in events:
                yield event


class _ReadingOne(_Reading):
    """A paginated read of a single stream, whose bounds are versions."""

    def __init__(
        self,
        node: Node,
        backend: ReplicatedStreams,
        stream: str,
        after: int,
        is_backward: bool,
        limit: int | None,
        types: Sequence[Any],
    ) -> None:
        super().__init__(node, after, is_backward, limit, types, is_confined=True)
        self._backend = backend
        self._stream = stream
        # The version up to which the stream was deleted, as of the first page.
        self._deleted_at_start: int | None = None

    def _page_gen(self) -> OpGen[list[RecordedEvent]]:
        # With a filter, it is not known how many events must be read to find enough.
        limit = machine.PAGE_EVENTS_MAX if self._readers.names else self._left
        page = yield from self._backend.page_gen(
            self._stream, self._after, self._before, is_backward=self._is_backward, limit=limit, revision=self._revision
        )
        self._revision = page.revision
        last_version = page.version or page.deleted  # `version` is 0 if the stream has had no event since its deletion
        if self._after > last_version:
            yield from self._check_not_restored_gen(last_version)
        self._check_not_deleted(page.deleted)

        self._is_more = page.is_more and bool(page.events)
        if page.events and self._is_backward:
            self._before = page.events[-1].version
        elif page.events:
            self._after = page.events[-1].version
            self._before = min(self._before, page.version + 1)  # ignore events that are appended during the read
        return page.events

    def _check_not_restored_gen(self, last_version: int) -> OpGen[None]:
        """Raise RevisionCompacted if restoring a backup may be the reason why the stream ends before `after`."""
        was_restored = yield from self._backend.was_restored_gen()
        if was_restored:
            raise RevisionCompacted(
                f"stream {self._stream!r} has no version {self._after}: it ends with {last_version}, and the "
                "cluster was restored. Anything that you have built from it may include events that were "
                "lost, so rebuild it",
                revision=self._after,
                oldest=last_version + 1,
                kept=last_version,
            )

    def _check_not_deleted(self, deleted: int) -> None:
        """Raise RevisionCompacted if versions after `after` have been deleted since the first page."""
        if self._deleted_at_start is None:
            self._deleted_at_start = deleted
        elif deleted > max(self._deleted_at_start, self._after):
            raise RevisionCompacted(
                f"stream {self._stream!r} was deleted while it was read", revision=self._after, oldest=deleted + 1
            )


class ReadingAll(_Reading):
    """
    A paginated read of the events of all streams or of one category, which visits one shard at a time.

    Its bounds, `_after` and `_before`, are positions within the current shard.

    Attributes:
        shards: The indexes of the shards that are still to be read, beginning with the current one. The first page
            fills in all shards, unless the caller has set this to select some.
    """

    def __init__(
        self, node: Node, category: str | None, after: int, is_backward: bool, limit: int | None, types: Sequence[Any]
    ) -> None:
        super().__init__(node, after, is_backward, limit, types, is_confined=category is not None)
        self._node = node
        self._category = encode_category(category)
        self._scan_size = self._left  # the number of events that the next query examines
        # The position with the parts of all shards. When reading forwards, it advances whenever a shard is finished.
        self._position = self._after
        self.shards: list[int] = []

    def _page_gen(self) -> OpGen[list[RecordedEvent]]:
        if not self.shards:
            shard_count = yield from count_gen(self._node)
            self.shards = sorted(range(shard_count), reverse=self._is_backward)
        index = self.shards[0]
        if not self._revision:  # the first page from this shard
            self._after = part_of(self._position, index)
            self._before = UINT_MAX

        body = machine.Streams.scan.encode(
            self._after, self._before, self._is_backward, self._category, self._readers.names, self._scan_size
        )
        kind = RequestKind.LOCAL_QUERY if self._revision else RequestKind.QUERY
        try:
            fields = yield from ask_gen(self._node, kind, body, self._revision, to=index)
        except RevisionCompacted as error:
            # The shard only reports its own part of the position, but the application needs all parts to resume.
            raise widen_error(error, with_part(self._position, index, self._after), index) from None

        scan = EventScan(*fields)
        self._revision = scan.revision
        self._after = scan.after
        self._before = scan.before
        # Each event's position includes the other shards' parts, so that the application can resume after that event.
        others = with_part(self._position, index, 0)
        if self._after + 1 >= self._before:  # this shard has nothing left between the bounds
            del self.shards[0]
            self._revision = 0
            self._is_more = bool(self.shards)
            self._position = with_part(self._position, index, self._after)
        # If another page is needed, few events may be matching the filter, so examine more of them next time.
        self._scan_size = min(_SCAN_GROWTH * self._scan_size, UINT_MAX)
        return [unpack(event, index, others) for event in scan.events]


def encode_category(category: str | None) -> bytes | None:
    """Validate and encode a stream category. None, which selects all streams, is returned unchanged."""
    name = None if category is None else encode_name(category, "category")
    if name and b"-" in name:
        raise UsageError(f"a category is the part of a stream's name before the first '-'; got {category!r}")
    return name


def _check_expected(expected: int) -> None:
    if type(expected) is not int or expected < EXISTS:  # the special values are 0, -1 and -2, and EXISTS is the lowest
        raise UsageError(f"expected must be a version, NO_STREAM, EXISTS or ANY; got {expected!r}")


class _StreamBase:
    """The base class of `Stream` and `AsyncStream`."""

    def __init__(self, node: Node, name: str, *, within: WriteBuffer | None = None) -> None:
        encode_name(name, "stream")
        self.name = plain_name(name)
        self._node = stream_shard(node, name)
        # A stream from `Transaction.stream` always uses that transaction's buffer. Any other stream uses the buffer of
        # the caller's current transaction, if there is one.
        self._within = within
        if within is not None:
            within.bind_to_shard(self._node)

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}>"

    @property
    def _backend(self) -> ReplicatedStreams:
        return streams_of(self._node, self._within)

    def _append_gen(
        self, events: Any, expected: int, id: UUID | None, metadata: Mapping[str, Any] | None, guard: Guard = NOT_GIVEN
    ) -> OpGen[Appended]:
        _check_expected(expected)
        stored_names = self._node.stored_names
        if type(events) is not list:
            events = [events]
        encoded = [_encode(event, stored_names) for event in events]
        if not encoded:
            raise UsageError("there is no event to append")
        if id is not None and not isinstance(id, UUID):
            raise UsageError(f"id must be a UUID; got {id!r}")
        guard_data = guard_of(guard, self._node)
        version, position = yield from self._backend.append_gen(
            self.name, expected, encoded, id, metadata or {}, guard_data
        )
        return Appended(version, position)

    def _version_gen(self) -> OpGen[int]:
        page = yield from self._backend.page_gen(self.name, after=UINT_MAX)  # a page without events
        return page.version

    def _delete_gen(self, expected: int) -> OpGen[int]:
        if self._within or current_buffer(self._node):
            raise unsupported_in_transaction("a stream cannot be deleted in a transaction")
        check_for_escape(self._node)  # also refuse in a transaction's pool job, or another cluster object's transaction
        _check_expected(expected)
        body = machine.Streams.delete.encode(encode_name(self.name, "stream"), expected)
        version, _revision = yield from ask_gen(self._node, RequestKind.COMMAND, body)
        return int(version)

    def _reading(self, after: int, backward: bool, limit: int | None, types: Sequence[Any]) -> _Reading:
        return _ReadingOne(self._node, self._backend, self.name, after, backward, limit, types)


def keep_events_gen(node: Node, count: int | None, seconds: float | None) -> OpGen[None]:
    """Set the event retention limits on every shard. This implements `Admin.keep_events`."""
    if count is not None and (type(count) is not int or count < 1):
        raise UsageError(f"count is the number of events to keep, and must be at least 1; got {count!r}")
    age_ms = 0 if seconds is None else milliseconds(seconds, "seconds", high=AGE_MS_MAX)
    body = machine.Streams.retain.encode(count or 0, age_ms)  # 0 means no limit
    yield from ask_each_gen(node, RequestKind.COMMAND, body)


def _encode(event: Any, stored_names: StoredNames) -> NewEvent:
    """Encode a (type name, dict) pair or an instance of an event class. Raise `UsageError` for anything else."""
    if type(event) is tuple and len(event) == 2:
        name, fields = event
        if isinstance(name, str) and type(fields) is dict:
            return NewEvent(plain_name(name), encode_value(fields, "event"))
    if isinstance(event, _PLAIN):
        raise UsageError(
            "an event must be an instance of a class, such as a dataclass, or a pair of a type's name "
            f"and a dict; got {event!r:.50}"
        )
    event_type = type_of(type(event))
    stored_names.add(event_type.uses)  # raises if another class has been used under the same default name
    return event_type.encode(event)


class Stream(_StreamBase):
    """
    An append-only stream of events. It comes into existence with its first event, so there is no need to create it.

    Get a stream from `Cluster.stream`::

        order = cluster.stream("order-1")
        order.append(("Paid", {"amount": 7}))
        for event in order.read():
            print(event.version, event.type, event.data)

    Any method may raise NoQuorum or Overloaded, in which case nothing happened. `append` and `delete` may also raise
    CommitTimeout or LeadershipLost, in which case the change may have taken effect or may still do so. `append` raises
    QuotaExceeded if a member's disk is nearly full, and a read raises EventDamaged if the members cannot repair a
    corrupt event.

    Inside a transaction on the same cluster object (see `Cluster.transaction`), `append` is deferred until the commit.
    If the transaction has read a stream or expected a version of it, it conflicts with other appends to that stream.

    .. versionadded:: 0.1
    """

    def append(
        self,
        events: Any,
        *,
        expected: int = ANY,
        id: UUID | None = None,
        metadata: Mapping[str, Any] | None = None,
        guard: Guard = NOT_GIVEN,
    ) -> Appended:
        """
        Atomically append an event or a list of events, and return the version and position of the last one.

        An append can contain up to 4,096 events of at most 1 MiB each, and at most 4 MiB in total. Anything larger
        raises `UsageError`.

        Inside a transaction, the returned position is 0 because it is not known until the commit. The version is also 0
        unless you pass `expected`.

        Args:
            events: Instances of classes such as dataclasses, or pairs of a type name and a dict of the event's fields,
                such as `("Paid", {"amount": 7})`.
            expected: The version that the stream must have, which is normally that of the last event you read. Use
                NO_STREAM to require a stream without events, EXISTS to require at least one event, or ANY to skip the
                check.
            id: The id of the append and of its first event. Pass an id so that you can safely retry, for example after
                a CommitTimeout. If the append has already succeeded, nothing is appended and the original result is
                returned. The cluster remembers the last 50,000 ids across all streams. If you pass an expected version,
                an older append is also recognised for as long as its events can be read. NoQuorum and Overloaded do not
                rule out that an earlier attempt succeeded, so keep retrying with the same id.
            metadata: A mapping with str keys that is stored with each event, for example to record which user caused
                it.
            guard: The grant of a lock. Nothing is appended unless this grant still holds the lock.

        Raises:
            VersionConflict: The stream is at a different version, which the error reports. Nothing was appended.
            StaleGrant: The guard no longer holds its lock. Nothing was appended.
            UsageError: Different events were already appended to this stream with the same id, or this cluster object
                has used another event class with the same default name. Nothing was appended.
        """
        return self._node.run(self._append_gen(events, expected, id, metadata, guard), "streams.append", self.name)

    def read(
        self, *, after: int = 0, backward: bool = False, limit: int | None = None, types: Sequence[Any] = ()
    ) -> Iterator[Event]:
        """
        Iterate over the stream's events, oldest first, up to the event that was the newest when the read started.

        Events are fetched in pages, so even a long stream needs little memory.

        Args:
            after: Return only the events after this version.
            backward: If True, return the newest events first.
            limit: The maximum number of events to return.
            types: Return only events of these types. Pass event classes to get instances, or type names to get dicts.

        Raises:
            RevisionCompacted: The next event has been dropped (see `Admin.keep_events`), or the stream was deleted
                during the read. To skip the missing events, read again with `after=error.oldest - 1`. The error is also
                raised if the cluster was restored and the stream now ends before `after`. Versions can be reused after
                a restore, so store positions instead.
        """
        return self._reading(after, backward, limit, types).iterate(self._node)

    def version(self) -> int:
        """
        Return the version of the stream's last event, or 0 if the stream does not exist or has been deleted.

        The version stays the same when the retention policy drops that event.
        """
        return self._node.run(self._version_gen(), "streams.version", self.name)

    def delete(self, *, expected: int = ANY) -> int:
        """
        Hide the stream's events from all readers, and return the version that the stream had.

        The stream then matches NO_STREAM. Its versions do not restart, so the next event follows the returned version.

        No data is erased. The events remain on disk and in new backups until `Admin.keep_events` drops them.

        Raises:
            VersionConflict: The stream is not at the expected version. Nothing was changed.
        """
        return self._node.run(self._delete_gen(expected), "streams.delete", self.name)


class AsyncStream(_StreamBase):
    """
    The asyncio version of `Stream`.

    A cancelled `append` may still take effect, just like one that raised CommitTimeout.

    .. versionadded:: 0.1
    """

    async def append(
        self,
        events: Any,
        *,
        expected: int = ANY,
        id: UUID | None = None,
        metadata: Mapping[str, Any] | None = None,
        guard: Guard = NOT_GIVEN,
    ) -> Appended:
        """Atomically append an event or a list of events. See `Stream.append`."""
        return await self._node.arun(
            self._append_gen(events, expected, id, metadata, guard), "streams.append", self.name
        )

    def read(
        self, *, after: int = 0, backward: bool = False, limit: int | None = None, types: Sequence[Any] = ()
    ) -> AsyncIterator[Event]:
        """Return an asynchronous iterator over the stream's events. See `Stream.read`."""
        return self._reading(after, backward, limit, types).iterate_async(self._node)

    async def version(self) -> int:
        """Return the version of the stream's last event, or 0 if there is none. See `Stream.version`."""
        return await self._node.arun(self._version_gen(), "streams.version", self.name)

    async def delete(self, *, expected: int = ANY) -> int:
        """Hide the stream's events from all readers, and return the version that it had. See `Stream.delete`."""
        return await self._node.arun(self._delete_gen(expected), "streams.delete", self.name)
