"""
Event streams, which are append-only sequences of immutable events.

`Stream` and `AsyncStream` check their arguments, encode the events, and pass them to a *backend*. The backend sends
requests to the cluster, or buffers the appends of a transaction (see `backends`).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple
from uuid import UUID

from coordlib.api.base import NOT_GIVEN, Node, ask_gen, encode_name
from coordlib.api.buffer.write_buffer import WriteBuffer
from coordlib.api.context.guards import Guard, guard_of
from coordlib.api.context.lookup import check_for_escape, current_buffer, unsupported_in_transaction
from coordlib.api.encoding.codec import encode_value
from coordlib.api.routing import ask_each_gen, stream_shard
from coordlib.api.stored_names import StoredNames
from coordlib.api.streams.backends import ReplicatedStreams, streams_of
from coordlib.api.streams.event_types import type_of
from coordlib.api.streams.events import Event, NewEvent
from coordlib.api.streams.reading import Reading, ReadingOne
from coordlib.config.model import milliseconds, plain_name
from coordlib.errors import UsageError
from coordlib.machine import streams as machine
from coordlib.machine.commands import UINT_MAX
from coordlib.operations.request import OpGen
from coordlib.wire.messages import RequestKind

__all__ = ["ANY", "EXISTS", "NO_STREAM", "Appended", "AsyncStream", "Stream", "keep_events_gen"]

NO_STREAM: Final = machine.NO_STREAM
ANY: Final = machine.ANY
EXISTS: Final = machine.EXISTS

AGE_MS_MAX: Final = 100 * 366 * 86_400_000  # a century: the longest retention that `keep_events` accepts

_NOT_EVENT_CLASSES: Final = dict | tuple | list | str | bytes | int | float | None


class Appended(NamedTuple):
    """The result of an append: the last event's version in its stream, and its position across all streams."""

    version: int
    position: int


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

    def _reading(self, after: int, backward: bool, limit: int | None, types: Sequence[Any]) -> Reading:
        return ReadingOne(self._node, self._backend, self.name, after, backward, limit, types)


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

        An append can contain up to 4,096 events of at most 1 MiB each, and at most 4 MiB in total. An event and its
        metadata can each be nested 12 levels deep. Anything larger or deeper raises `UsageError`.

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

        New backups omit the events' data and metadata. The members' disks keep them until `Admin.keep_events` drops
        the events.

        A subscription may still deliver the deleted events if it has already fetched them, or if its member is slightly
        behind. Projections keep whatever they have stored.

        Raises:
            VersionConflict: The stream is not at the expected version. Nothing was changed.
        """
        return self._node.run(self._delete_gen(expected), "streams.delete", self.name)


class AsyncStream(_StreamBase):
    """
    The asyncio version of `Stream`.

    A cancelled `append` may still take effect, just like one that raised CommitTimeout.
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


def keep_events_gen(node: Node, count: int | None, seconds: float | None) -> OpGen[None]:
    """Set the event retention limits on every shard. This implements `Admin.keep_events`."""
    if count is not None and (type(count) is not int or count < 1):
        raise UsageError(f"count is the number of events to keep, and must be at least 1; got {count!r}")
    age_ms = 0 if seconds is None else milliseconds(seconds, "seconds", high=AGE_MS_MAX)
    body = machine.Streams.retain.encode(count or 0, age_ms)  # 0 means no limit
    yield from ask_each_gen(node, RequestKind.COMMAND, body)


def _check_expected(expected: int) -> None:
    if type(expected) is not int or expected < EXISTS:  # the special values are 0, -1 and -2, and EXISTS is the lowest
        raise UsageError(f"expected must be a version, NO_STREAM, EXISTS or ANY; got {expected!r}")


def _encode(event: Any, stored_names: StoredNames) -> NewEvent:
    """Encode a (type name, dict) pair or an instance of an event class. Raise `UsageError` for anything else."""
    if type(event) is tuple and len(event) == 2:
        name, fields = event
        if isinstance(name, str) and type(fields) is dict:
            return NewEvent(plain_name(name), encode_value(fields, "event"))
    if isinstance(event, _NOT_EVENT_CLASSES):
        raise UsageError(
            "an event must be an instance of a class, such as a dataclass, or a pair of a type's name "
            f"and a dict; got {event!r:.50}"
        )
    event_type = type_of(type(event))
    stored_names.add(event_type.uses)  # raises if another class has been used under the same default name
    return event_type.encode(event)
