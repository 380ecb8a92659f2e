"""
Event streams: events are appended, read, and never changed.

An event is an object of a class, such as a dataclass, or a pair of a type's name and a dict. `events` stores and reads it.
The handles encode, ask a backend (see `backends`), and decode.
"""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple
from uuid import UUID

from coordlib.api.core.base import Node, ask_gen
from coordlib.api.core.codec import encode_name, encode_value
from coordlib.api.core.guards import Guard, guard_of
from coordlib.api.core.positions import part_of, widen_error, with_part
from coordlib.api.core.routing import ask_each_gen, count_gen, stream_shard
from coordlib.api.core.scope import current_buffer
from coordlib.api.core.write_buffer import WriteBuffer
from coordlib.api.streams.backends import ReplicatedStreams, streams_of, unpack
from coordlib.api.streams.events import NewEvent, RecordedEvent, reader_of, type_of
from coordlib.config import milliseconds, plain_name
from coordlib.errors import RevisionCompacted, UsageError
from coordlib.machine import streams as machine
from coordlib.machine.commands import UINT_MAX
from coordlib.ops.request import OpGen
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

NO_STREAM: Final = machine.NO_STREAM
ANY: Final = machine.ANY
EXISTS: Final = machine.EXISTS

AGE_MS_MAX: Final = 100 * 366 * 86_400_000
_PLAIN: Final = dict | tuple | list | str | bytes | int | float | None


class Appended(NamedTuple):
    """Where the last of the appended events is: in its stream, and among the events of all streams."""

    version: int
    position: int


class Event:
    """
    An event, as it was appended.

    `data` is an object of the event's class if `types` had this class, and else a dict. It is decoded when it is first wanted:
    then it raises ValueUnreadable if it does not fit the class.

    .. versionadded:: 0.1
    """

    __slots__ = ("_data", "_read", "_recorded")

    def __init__(self, recorded: RecordedEvent, read: Callable[[RecordedEvent], Any]) -> None:
        self._recorded = recorded
        self._read: Callable[[RecordedEvent], Any] | None = read
        self._data: Any = None

    def __repr__(self) -> str:
        return f"<coordlib.Event {self.type} {self.stream}@{self.version}, position {self.position}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Event) and self._recorded == other._recorded

    def __hash__(self) -> int:
        return hash(self._recorded.id)

    @property
    def data(self) -> Any:
        """What was appended."""
        if self._read is not None:
            self._data, self._read = self._read(self._recorded), None
        return self._data

    @property
    def type(self) -> str:
        """The name of its type."""
        return self._recorded.type

    @property
    def stream(self) -> str:
        """The name of its stream."""
        return self._recorded.stream

    @property
    def version(self) -> int:
        """Its place in its stream, from 1 on."""
        return self._recorded.version

    @property
    def position(self) -> int:
        """Its place among the events of all streams. With shards it can have more than 64 bits: see docs/operate/shards.md."""
        return self._recorded.position

    @property
    def time(self) -> datetime:
        """The cluster's time when it was appended, in UTC."""
        return datetime.fromtimestamp(self._recorded.time_ms / 1000, UTC)

    @property
    def id(self) -> UUID:
        """Its identity, which a repeated append does not change."""
        return UUID(bytes=self._recorded.id)

    @property
    def metadata(self) -> Mapping[str, Any]:
        """What was appended beside the data."""
        return self._recorded.metadata

    @property
    def schema(self) -> int:
        """The version that its fields had when it was appended: see `coordlib.event`."""
        return self._recorded.schema

    def as_cause(self) -> dict[str, Any]:
        """
        Metadata for the events that this one causes: `stream.append(..., metadata=event.as_cause())`.

        "causation_id" is the id of this event. "correlation_id" is the same for a whole chain of causes: the id of its first
        event, unless that one had a "correlation_id" of its own.
        """
        return {"causation_id": self.id, "correlation_id": self.metadata.get("correlation_id", self.id)}


class Readers:
    """
    Which types of events are wanted, and how they are read.

    Args:
        types: Classes of events, methods of aggregates, or names. None given: all, as dicts.
    """

    def __init__(self, types: Sequence[Any]) -> None:
        if isinstance(types, str | type):
            raise UsageError(f"types is a list of types of events; got {types!r}")
        self._by_name: dict[str, Callable[[RecordedEvent], Any]] = {}
        for kind in types:
            names, read = reader_of(kind)
            self._by_name.update(dict.fromkeys(names, read))
        _, self._read_dict = reader_of("")

    @property
    def names(self) -> list[str]:
        return list(self._by_name)

    def is_wanted(self, event: RecordedEvent) -> bool:
        return not self._by_name or event.type in self._by_name

    def read(self, event: RecordedEvent) -> Event:
        """A wanted event, for users."""
        return Event(event, self._by_name.get(event.type, self._read_dict))


class _Reading:
    """Reads page by page, up to the event that was the newest one at the beginning."""

    def __init__(self, after: int, is_backward: bool, limit: int | None, types: Sequence[Any]) -> None:
        for what, number in (("after", after), ("limit", limit)):
            if number is not None and (type(number) is not int or number < 0):
                raise UsageError(f"{what} is a number of events; got {number!r}")
        self._after = after
        self._before = UINT_MAX
        self._is_backward = is_backward
        self._left = UINT_MAX if limit is None else min(limit, UINT_MAX)
        self._readers = Readers(types)
        self._revision = 0  # of the last page. Any member that has reached it can return the next one
        self._is_more = True

    def _page_gen(self) -> OpGen[list[RecordedEvent]]:
        """Read a page, and move the bounds past it."""
        raise NotImplementedError

    def next_gen(self) -> OpGen[list[Event]]:
        """The next events. None of them: this is the end."""
        readers = self._readers
        found: list[Event] = []
        while not found and self._is_more and self._left:
            events = yield from self._page_gen()
            found = [readers.read(event) for event in events if readers.is_wanted(event)][: self._left]
            self._left -= len(found)
        return found

    def iterate(self, node: Node) -> Iterator[Event]:
        return itertools.chain.from_iterable(iter(lambda: node.run(self.next_gen()), []))

    async def iterate_async(self, node: Node) -> AsyncIterator[Event]:
        while events := await node.arun(self.next_gen()):
            for event in events:
                yield event


class _ReadingOne(_Reading):
    """Reads one stream. The bounds are versions."""

    def __init__(self, backend: ReplicatedStreams, stream: str, *how: Any) -> None:
        super().__init__(*how)
        self._backend = backend
        self._stream = stream
        self._deleted: int | None = None  # the version up to which it was deleted at the first page

    def _page_gen(self) -> OpGen[list[RecordedEvent]]:
        version, deleted, self._revision, is_more, events = yield from self._backend.page_gen(
            self._stream,
            self._after,
            self._before,
            is_backward=self._is_backward,
            limit=machine.PAGE_EVENTS_MAX if self._readers.names else self._left,
            revision=self._revision,
        )
        if self._after > (last := version or deleted) and (yield from self._backend.was_restored_gen()):
            raise RevisionCompacted(
                f"stream {self._stream!r} has no version {self._after}: it ends with {last}, and the cluster was restored. "
                "What you have built from it may have events that are gone: build it anew",
                revision=self._after,
                oldest=last + 1,
                kept=last,
            )
        if self._deleted is None:
            self._deleted = deleted
        elif deleted > max(self._deleted, self._after):
            raise RevisionCompacted(
                f"stream {self._stream!r} was deleted while it was read",
                revision=self._after,
                oldest=deleted + 1,
            )
        self._is_more = is_more and bool(events)
        if events and self._is_backward:
            self._before = events[-1].version
        elif events:
            self._after, self._before = events[-1].version, min(self._before, version + 1)
        return events


class ReadingAll(_Reading):
    """Reads all streams, or those of a category. It reads shard after shard. The bounds are positions in one of them."""

    def __init__(self, node: Node, category: str | None, *how: Any) -> None:
        super().__init__(*how)
        self._node = node
        self._category = encode_category(category)
        self._count = self._left
        self._position = self._after  # forward: with all events of the shards that were read
        self.shards: list[int] = []  # still to be read; at the beginning, none means all

    def _page_gen(self) -> OpGen[list[RecordedEvent]]:
        if not self.shards:
            self.shards = sorted(range((yield from count_gen(self._node))), reverse=self._is_backward)
        index = self.shards[0]
        if not self._revision:
            self._after, self._before = part_of(self._position, index), UINT_MAX
        body = machine.Streams.scan.encode(
            self._after, self._before, self._is_backward, self._category, self._readers.names, self._count
        )
        kind = RequestKind.LOCAL_QUERY if self._revision else RequestKind.QUERY
        try:
            reply = yield from ask_gen(self._node, kind, body, self._revision, to=index)
        except RevisionCompacted as error:
            raise widen_error(error, with_part(self._position, index, self._after), index) from None
        self._revision, self._after, self._before, events = reply
        others = with_part(self._position, index, 0)
        if self._after + 1 >= self._before:
            del self.shards[0]
            self._revision, self._is_more = 0, bool(self.shards)
            self._position = with_part(self._position, index, self._after)
        self._count = min(8 * self._count, UINT_MAX)  # if this page is not enough, few events are wanted
        return [unpack(event, index, others) for event in events]


def encode_category(category: str | None) -> bytes | None:
    """Encode the category of streams. None stands for all streams."""
    name = None if category is None else encode_name(category, "category")
    if name and b"-" in name:
        raise UsageError(f"a category is the part of a stream's name before the first '-'; got {category!r}")
    return name


class _StreamBase:
    """What `Stream` and `AsyncStream` share."""

    def __init__(self, node: Node, name: str, *, within: WriteBuffer | None = None) -> None:
        encode_name(name, "stream")
        self.name = plain_name(name)
        self._node = stream_shard(node, name)
        self._within = within  # set by `Transaction.stream`
        if within is not None:
            within.use(self._node)

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}>"

    @property
    def _backend(self) -> ReplicatedStreams:
        return streams_of(self._node, self._within)

    def _append_gen(
        self,
        events: Any,
        expected: int,
        id: UUID | None,
        metadata: Mapping[str, Any] | None,
        guard: Guard | None,
    ) -> OpGen[Appended]:
        if type(expected) is not int or expected < EXISTS:
            raise UsageError(f"expected is a version, NO_STREAM, EXISTS or ANY; got {expected!r}")
        new = [_encode(event) for event in (events if type(events) is list else [events])]
        if not new:
            raise UsageError("there is no event to append")
        if id is not None and not isinstance(id, UUID):
            raise UsageError(f"id is a UUID; got {id!r}")
        guard_data = guard_of(guard, self._node)
        where = yield from self._backend.append_gen(self.name, expected, new, id, metadata or {}, guard_data)
        return Appended(*where)

    def _version_gen(self) -> OpGen[int]:
        page = yield from self._backend.page_gen(self.name, UINT_MAX)
        return page.version

    def _delete_gen(self, expected: int) -> OpGen[int]:
        if self._within or current_buffer(self._node):
            raise UsageError("a stream cannot be deleted in a transaction")
        body = machine.Streams.delete.encode(encode_name(self.name, "stream"), expected)
        version, _ = yield from ask_gen(self._node, RequestKind.COMMAND, body)
        return int(version)

    def _reading(self, after: int, backward: bool, limit: int | None, types: Sequence[Any]) -> _Reading:
        return _ReadingOne(self._backend, self.name, after, backward, limit, types)


def keep_events_gen(node: Node, count: int | None, seconds: float | None) -> OpGen[None]:
    """See `Cluster.keep_events`."""
    if count is not None and (type(count) is not int or count < 1):
        raise UsageError(f"count is the number of events to keep, 1 at least; got {count!r}")
    age_ms = 0 if seconds is None else milliseconds(seconds, "seconds", high=AGE_MS_MAX)
    body = machine.Streams.retain.encode(count or 0, age_ms)
    yield from ask_each_gen(node, RequestKind.COMMAND, body)


def _encode(event: Any) -> NewEvent:
    if type(event) is tuple and len(event) == 2 and isinstance(event[0], str) and type(event[1]) is dict:
        name, fields = event
        return NewEvent(plain_name(name), encode_value(fields, "event"))
    if isinstance(event, _PLAIN):
        raise UsageError(
            f"an event is an object of a class, such as a dataclass, or a pair of a type's name and a dict; got {event!r:.50}"
        )
    return type_of(type(event)).encode(event)


class Stream(_StreamBase):
    """
    A stream of events. It begins with its first event, and need not be created.

    Every method may raise NoQuorum and Overloaded: nothing happened. `append` and `delete` may raise CommitTimeout and
    LeadershipLost: it may have happened, or still may. `append` raises QuotaExceeded if a member's disk is nearly full, and a
    read raises EventDamaged if the members cannot repair an event.

    In a transaction of the same handle (see `Cluster.transaction`) `append` waits for the commit. The transaction conflicts
    with others that append to a stream which it has read, or whose version it has expected.

    .. versionadded:: 0.1
    """

    def append(
        self,
        events: Any,
        *,
        expected: int = ANY,
        id: UUID | None = None,
        metadata: Mapping[str, Any] | None = None,
        guard: Guard | None = None,
    ) -> Appended:
        """
        Append an event or a list of events: all of them or none. Returns where the last one is.

        One append may have 4,096 events of up to 1 MiB each, and 4 MiB in total. Anything larger raises `UsageError`.

        In a transaction, the position is 0, because it is not known before the commit; and so is the version, unless one was
        expected.

        Args:
            events: Objects of classes, such as dataclasses; or pairs of a type's name and a dict: `("Paid", {"amount": 7})`.
            expected: The version that the stream must have: that of the last event that you have read. NO_STREAM: it must
                have no event. EXISTS: it must have one. ANY: it does not matter.
            id: Of the append, and of its first event. Give one to repeat an append, for example after a CommitTimeout: if it
                was made already, nothing is appended, and the first result is returned. The cluster remembers the last
                50,000 ids, of all streams together. With an expected version an append is also found later, while its events
                can be read. NoQuorum and Overloaded say nothing about earlier attempts: go on with the same id.
            metadata: Stored with each event, for example who has caused it. Its keys are str.
            guard: A grant. Nothing is appended unless the lock is still held by it.

        Raises:
            VersionConflict: The stream has another version, which the error names. Nothing was appended.
            StaleGrant: The guard did not hold; nothing was appended.
            UsageError: Other events were appended to this stream with this id. Nothing was appended.
        """
        return self._node.run(self._append_gen(events, expected, id, metadata, guard))

    def read(
        self, *, after: int = 0, backward: bool = False, limit: int | None = None, types: Sequence[Any] = ()
    ) -> Iterator[Event]:
        """
        The events of the stream, the oldest first, up to the newest one at the beginning.

        They come in pages, so a long stream needs little memory.

        Args:
            after: Only events after this version.
            backward: The newest ones come first.
            limit: At most so many.
            types: Only events of these types. Give the classes of events to get their objects, or names to get dicts.

        Raises:
            RevisionCompacted: The next event was dropped (see `Cluster.keep_events`), or the stream was deleted meanwhile.
                To go on without these events, read `after=error.oldest - 1`. Or the cluster was restored, and the stream ends
                before `after`. Versions can repeat after a restore, so store positions instead.
        """
        return self._reading(after, backward, limit, types).iterate(self._node)

    def version(self) -> int:
        """The version of its last event, also if that was dropped. 0: there is no such stream, or it is deleted."""
        return self._node.run(self._version_gen())

    def delete(self, *, expected: int = ANY) -> int:
        """
        Hide the events of the stream from all readers, and return the version that it had.

        It then counts as NO_STREAM. Versions do not begin again: its next event has the one after the returned one.

        This erases no bytes. They stay on the disks, and in new backups, until `Cluster.keep_events` drops them.

        Raises:
            VersionConflict: The stream has another version. Nothing was changed.
        """
        return self._node.run(self._delete_gen(expected))


class AsyncStream(_StreamBase):
    """
    `Stream` for tasks. A cancelled `append` may still happen, as after a CommitTimeout.

    .. versionadded:: 0.1
    """

    async def append(
        self,
        events: Any,
        *,
        expected: int = ANY,
        id: UUID | None = None,
        metadata: Mapping[str, Any] | None = None,
        guard: Guard | None = None,
    ) -> Appended:
        """See `Stream.append`."""
        return await self._node.arun(self._append_gen(events, expected, id, metadata, guard))

    def read(
        self, *, after: int = 0, backward: bool = False, limit: int | None = None, types: Sequence[Any] = ()
    ) -> AsyncIterator[Event]:
        """See `Stream.read`. For `async for`."""
        return self._reading(after, backward, limit, types).iterate_async(self._node)

    async def version(self) -> int:
        """See `Stream.version`."""
        return await self._node.arun(self._version_gen())

    async def delete(self, *, expected: int = ANY) -> int:
        """See `Stream.delete`."""
        return await self._node.arun(self._delete_gen(expected))
