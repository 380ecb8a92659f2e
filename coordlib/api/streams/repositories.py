"""
The repositories `Aggregates` and `AsyncAggregates`, which load and save the aggregates of one class.

A load does not have to apply every event of the aggregate. It reads the stream backwards until it finds a *checkpoint*,
and applies only the events after that. A checkpoint comes from one of two places:

* A *snapshot* is a special event in the same stream, which holds the state after all the events before it. When one is
  due, a save appends it just ahead of the new events, so it can never be ahead of its stream or disagree with it.
* The *cache* of each repository keeps, in memory, the results of recent loads that were expensive.

A snapshot may have been written by other code, such as an event method that has since been corrected. It is therefore
only a checkpoint if the class vouches for it by declaring `schema`, or if earlier events are gone or unreadable. The
newest one is then used, so that the state does not change as further events are dropped. If a load replays past the
newest snapshot and finds it *stale*, the next save writes a new one.
"""

from __future__ import annotations

import inspect
import logging
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, Final, Generic, NamedTuple, TypeVar
from uuid import UUID

from coordlib.api.base import Node
from coordlib.api.routing import stream_shard
from coordlib.api.streams.aggregates import (
    SNAPSHOT,
    Aggregate,
    attach_original,
    attach_snapshot,
    category_use,
    editing,
    finish_editing,
    make_read_only,
    methods_of,
    replay,
    schema_of,
)
from coordlib.api.streams.backends import ReplicatedStreams, streams_of
from coordlib.api.streams.event_types import category_of
from coordlib.api.streams.events import NewEvent, RecordedEvent
from coordlib.api.streams.snapshots import Snapshots
from coordlib.api.streams.states import copy_state, find_difference, make_twins
from coordlib.config.model import plain_name
from coordlib.errors import CoordError, FlavourError, RevisionCompacted, UsageError, VersionConflict
from coordlib.machine.limits import Limits
from coordlib.machine.streams import PAGE_EVENTS_MAX, SCAN_EVENTS_MAX
from coordlib.operations.request import OpGen

__all__ = ["Aggregates", "AsyncAggregates"]

A = TypeVar("A", bound="Aggregate")
T = TypeVar("T")
log = logging.getLogger("coordlib")

CACHE_AFTER_EVENTS: Final = 10
"""
The number of events that a load must apply before its result is cached, unless it has decoded a snapshot.

A cached state must be copied for each load, which costs as much as applying a few events.
"""


class _Checkpoint(NamedTuple):
    """The state of an aggregate immediately after one event in its stream, from a snapshot or from the cache."""

    # The version alone would not identify the event. After a backup is restored, another event may get that version.
    event: RecordedEvent
    snapshot_version: int  # the version of the newest snapshot, or the version before the first event if there is none
    aggregate: Any  # never changed, because threads share the cache


class _History(NamedTuple):
    """What a load has read from a stream."""

    checkpoint: _Checkpoint | None  # None if `events` begin with the stream's first event
    events: list[RecordedEvent]  # the events after the checkpoint, newest first, without the data of snapshots
    snapshot: _Checkpoint | None = None  # the newest snapshot among `events` that the class can read


class _AggregatesBase(Generic[A]):
    """The base class of `Aggregates` and `AsyncAggregates`."""

    def __init__(self, node: Node, kind: type[A], snapshot_every: int = 100, cache_size: int = 1000) -> None:
        self._node = node
        self._kind = kind
        self._category = category_of(kind)
        self._snapshot_every = snapshot_every
        self._cache_size = cache_size
        self._cache: dict[str, _Checkpoint] = {}  # least recently used first
        self._lock = threading.Lock()
        methods = methods_of(kind)  # raises if two events have the same type
        # Register the names of the category and of the event types, which raises if they clash with another class's.
        # `is_confined` reduces a clash with another aggregate's event to a warning, as each reads only its own streams.
        node.stored_names.add([category_use(kind)])
        for method in methods.values():
            node.stored_names.add(use._replace(is_confined=True) for use in method.type.uses)
        self._snapshots = Snapshots(kind, schema_of(kind), methods)
        self._trusts_snapshots = schema_of(kind) is not None

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} of {self._kind.__name__}>"

    def _stream(self, id: str) -> str:
        return f"{self._category}-{id}"

    def _shard(self, id: str) -> Node:
        return stream_shard(self._node, self._stream(id))

    # -- loading

    def _load_gen(self, id: str, *, is_read_only: bool = False) -> OpGen[A]:
        history = yield from self._read_back_gen(id)
        checkpoint, events = self._replay_to_snapshot(id, history)
        # Add what other tasks of the caller's transaction have appended during those requests. Otherwise, only one of
        # several concurrent updates would succeed in each round of retries.
        checkpoint_version = checkpoint.event.version if checkpoint else 0
        version = events[0].version if events else checkpoint_version
        newer = yield from streams_of(self._shard(id)).uncommitted_gen(self._stream(id), after=version)
        events = [*reversed(newer), *events]
        # A read-only aggregate is never saved, so it needs no snapshot.
        may_snapshot = not is_read_only and all(event.type != SNAPSHOT for event in newer)
        aggregate = self._build(id, checkpoint, events, may_snapshot=may_snapshot)
        if is_read_only:
            make_read_only(aggregate)
            return aggregate
        original = None
        if aggregate.version:  # a new aggregate is created twice instead, which reveals a random default
            with suppress(Exception):
                aggregate, original = make_twins(aggregate)
        attach_original(aggregate, self._replay(id, checkpoint, events) if original is None else original)
        return aggregate

    def _read_back_gen(self, id: str) -> OpGen[_History]:
        """Read a stream backwards to its latest checkpoint, or to its first event if it has none."""
        stream = self._stream(id)
        cached = self._cache.get(id)
        events: list[RecordedEvent] = []  # newest first
        snapshot = None
        # If snapshots are checkpoints, the first page usually reaches the latest one.
        limit = self._snapshot_every + 1 if self._trusts_snapshots else SCAN_EVENTS_MAX
        # The leader answers for the first page. Any member that has reached its revision may answer for the others.
        revision = 0
        while True:
            # Read the versions between these two bounds. Include the cached event, to check that it still exists.
            before = events[-1].version if events else None
            after = cached.event.version - 1 if cached else 0
            # Earlier events never change, so they are read outside the caller's transaction. A long load then reaches
            # the cache even if the transaction runs out of time, and the next one succeeds.
            is_past_buffer = bool(events) and events[-1].position != 0
            backend = ReplicatedStreams(self._shard(id)) if is_past_buffer else streams_of(self._shard(id))
            try:
                page = yield from backend.page_gen(
                    stream, after, before, is_backward=True, limit=limit, revision=revision
                )
            except RevisionCompacted:
                if snapshot is None:
                    raise
                return _History(snapshot, _after(snapshot, events))
            revision = page.revision
            if events and page.deleted_up_to >= events[-1].version:
                events = []  # the stream has been deleted since the first page, so start again
                snapshot = None
                continue
            for event in page.events:
                if cached and event == cached.event:
                    self._add_to_cache(id, cached)  # it is now the most recently used
                    return _History(cached, events, snapshot)
                if event.type != SNAPSHOT:
                    events.append(event)
                    continue
                snapshot = snapshot or self._read_snapshot(event)
                if snapshot and self._trusts_snapshots:
                    return _History(snapshot, events)
                events.append(event._replace(data=b"") if events else event)  # the cache needs the newest one whole
            if page.is_more:
                continue
            has_read_whole_stream = after <= page.deleted_up_to  # `deleted_up_to` is 0 if it was never deleted
            if has_read_whole_stream:
                return _History(None, events, snapshot)
            cached = None  # the stream does not contain the cached event, so ignore the cache and read further back

    def _read_snapshot(self, event: RecordedEvent) -> _Checkpoint | None:
        """Return the state in a snapshot event, or None if this version of the class cannot use it."""
        restored = self._snapshots.read(event)
        return None if restored is None else _Checkpoint(event, event.version, restored)

    def _replay_to_snapshot(self, id: str, history: _History) -> tuple[_Checkpoint | None, list[RecordedEvent]]:
        """Apply the events before the history's snapshot, if any. Return the resulting checkpoint and the others."""
        checkpoint, events, snapshot = history
        if snapshot is None:
            return checkpoint, events
        later = _after(snapshot, events)
        try:
            aggregate = self._replay(id, checkpoint, events[len(later) :])
        except Exception as error:  # an event is unreadable, or its method no longer accepts it
            log.warning("%r is loaded from a snapshot, and not from its events: %r", self._stream(id), error)
            return snapshot, later
        is_stale = find_difference(aggregate, snapshot.aggregate) is not None
        # A stale snapshot counts as long overdue, because loads would return to it once earlier events are dropped.
        snapshot_version = -self._snapshot_every if is_stale else snapshot.snapshot_version
        checkpoint = _Checkpoint(snapshot.event, snapshot_version, aggregate)
        if len(events) > PAGE_EVENTS_MAX and snapshot.event.position != 0 and self._cache_size:
            self._add_to_cache(id, checkpoint)  # in case the rest of this load fails
        return checkpoint, later

    def _replay(self, id: str, checkpoint: _Checkpoint | None, events: list[RecordedEvent]) -> A:
        """Apply `events`, which are listed newest first, to a copy of `checkpoint`, or else to a new instance."""
        aggregate: A = copy_state(checkpoint.aggregate) if checkpoint else self._kind()
        aggregate.id = id
        return replay(aggregate, [event for event in reversed(events) if event.type != SNAPSHOT])

    def _build(self, id: str, checkpoint: _Checkpoint | None, events: list[RecordedEvent], *, may_snapshot: bool) -> A:
        """Build an aggregate like `_replay`, cache it if that was expensive, and prepare a snapshot if one is due."""
        aggregate = self._replay(id, checkpoint, events)
        if checkpoint is not None:
            last_event = events[0] if events else checkpoint.event
            snapshot_version = checkpoint.snapshot_version
        elif events:
            last_event = events[0]
            snapshot_version = events[-1].version - 1  # there is no snapshot, so count from the first event
        else:  # the stream is empty
            return aggregate

        is_from_snapshot = checkpoint is not None and checkpoint.event.type == SNAPSHOT
        was_costly = len(events) >= CACHE_AFTER_EVENTS or is_from_snapshot
        is_committed = last_event.position != 0  # otherwise it is only buffered, by a transaction that may still abort
        if was_costly and is_committed and self._cache_size:
            with suppress(Exception):  # if the aggregate cannot be copied, the next load applies the events again
                self._add_to_cache(id, _Checkpoint(last_event, snapshot_version, copy_state(aggregate)))
        is_snapshot_due = last_event.version - snapshot_version >= self._snapshot_every
        if is_snapshot_due and may_snapshot:
            self._prepare_snapshot(aggregate, last_event.stream)
        aggregate.version = last_event.version
        aggregate.position = last_event.position
        return aggregate

    def _prepare_snapshot(self, aggregate: A, stream: str) -> None:
        """Encode the loaded state now, so that `_save_gen` can append it ahead of the new events."""
        try:
            attach_snapshot(aggregate, self._snapshots.write(aggregate))
        except CoordError as error:
            log.warning("no snapshot of %r can be stored, so loading it needs all its events: %s", stream, error)

    def _add_to_cache(self, id: str, state: _Checkpoint) -> None:
        with self._lock:
            self._cache.pop(id, None)  # move it to the end
            self._cache[id] = state
            if len(self._cache) > self._cache_size:
                del self._cache[next(iter(self._cache))]

    # -- saving

    def _save_gen(self, aggregate: A, metadata: Mapping[str, Any] | None) -> OpGen[None]:
        stream = self._stream(aggregate.id)
        snapshot, recorded = finish_editing(aggregate, stream)  # two lists of events; the first is usually empty
        if not recorded:
            return
        events = [*snapshot, *recorded]
        if not _fits_in_one_append(events):
            events = recorded  # leave the snapshot to a later, smaller append
        backend = streams_of(self._shard(aggregate.id))
        aggregate.version, aggregate.position = yield from backend.append_gen(
            stream, expected=aggregate.version, events=events, id=None, metadata=metadata or {}
        )

    def _update_gen(
        self, id: str, change: Callable[[A], T], retries: int, metadata: Mapping[str, Any] | None
    ) -> OpGen[T]:
        if type(retries) is not int or retries < 0:
            raise UsageError(f"retries must be a whole number that is not negative; got {retries!r}")
        while True:
            aggregate = yield from self._load_gen(id)
            with editing(aggregate):
                result = change(aggregate)
            if inspect.iscoroutine(result):
                result.close()
                raise FlavourError(
                    "change is async, and nothing would await it. Nothing was appended. Use a plain function, or `edit`"
                )
            try:
                yield from self._save_gen(aggregate, metadata)
            except VersionConflict:
                if not retries:
                    raise
                retries -= 1
            else:
                return result


class Aggregates(_AggregatesBase[A]):
    """
    A repository that loads and saves the aggregates of one class. It is thread-safe.

    Create one with `Cluster.aggregates`, passing a subclass of `Aggregate`::

        accounts = cluster.aggregates(Account)
        with accounts.edit("alice") as account:
            account.deposited(100)
        print(accounts.get("alice").balance)

    An id is a non-empty str, an int such as `Ids.mint` returns, or a UUID. It becomes part of the stream's name as
    `str(id)`, so `7` and `"7"` are the same aggregate, whose `id` is `"7"`. Any other id raises `UsageError`.
    """

    def get(self, id: str | int | UUID) -> A:
        """
        Load an aggregate for reading. Its `version` is 0 if it has no events or its stream has been deleted.

        Raises:
            ValueUnreadable: The class does not declare one of the events, or an event's fields do not match its
                declaration.
            RevisionCompacted: Old events have been dropped, and no later snapshot exists.
        """
        id = _id_as_text(id)
        return self._shard(id).run(self._load_gen(id, is_read_only=True), "aggregates.load")

    @contextmanager
    def edit(self, id: str | int | UUID, *, metadata: Mapping[str, Any] | None = None) -> Iterator[A]:
        """
        Load an aggregate for a `with` block, and atomically append the events that the block records.

        If the block raises an exception, nothing is appended. `metadata` is stored with each event.

        Raises:
            UsageError: The recorded events do not give the state that the block has left, as after a plain assignment
                or a random value in an event method. Nothing was changed.
            VersionConflict: Another event was appended after the block started. Nothing was changed.
            CommitTimeout, LeadershipLost: The events may have been appended, or may still be. Read the aggregate again
                to find out.
        """
        id = _id_as_text(id)
        aggregate = self._shard(id).run(self._load_gen(id), "aggregates.load")
        with editing(aggregate):
            yield aggregate
        self._shard(id).run(self._save_gen(aggregate, metadata), "aggregates.save")

    def update(
        self,
        id: str | int | UUID,
        change: Callable[[A], T],
        *,
        retries: int = 10,
        metadata: Mapping[str, Any] | None = None,
    ) -> T:
        """
        Load an aggregate, pass it to `change`, append the recorded events, and return the result of `change`.

        After a conflict, the aggregate is reloaded and `change` is called again, up to `retries` times. `change` should
        therefore have no other side effects.

        A dozen simultaneous updates can use up the default retries. Update such a busy aggregate in a
        `Cluster.transactional` function, whose retries take turns.

        Raises:
            UsageError: `retries` is negative or not an integer, or the events do not give the state, as in `edit`.
                Nothing was changed.
            VersionConflict: Every attempt ended in a conflict. Nothing was changed.
            CommitTimeout, LeadershipLost: The outcome is unknown, as in `edit`. These errors are not retried.
        """
        id = _id_as_text(id)
        return self._shard(id).run(self._update_gen(id, change, retries, metadata), "aggregates.update")


class AsyncAggregates(_AggregatesBase[A]):
    """
    The asyncio version of `Aggregates`.
    """

    async def get(self, id: str | int | UUID) -> A:
        """Load an aggregate for reading. See `Aggregates.get`."""
        id = _id_as_text(id)
        return await self._shard(id).arun(self._load_gen(id, is_read_only=True), "aggregates.load")

    @asynccontextmanager
    async def edit(self, id: str | int | UUID, *, metadata: Mapping[str, Any] | None = None) -> AsyncIterator[A]:
        """Load an aggregate for an `async with` block, and append the events that it records. See `Aggregates.edit`."""
        id = _id_as_text(id)
        aggregate = await self._shard(id).arun(self._load_gen(id), "aggregates.load")
        with editing(aggregate):
            yield aggregate
        await self._shard(id).arun(self._save_gen(aggregate, metadata), "aggregates.save")

    async def update(
        self,
        id: str | int | UUID,
        change: Callable[[A], T],
        *,
        retries: int = 10,
        metadata: Mapping[str, Any] | None = None,
    ) -> T:
        """Load an aggregate, pass it to the plain function `change`, and append the events. See `Aggregates.update`."""
        id = _id_as_text(id)
        return await self._shard(id).arun(self._update_gen(id, change, retries, metadata), "aggregates.update")


def _after(checkpoint: _Checkpoint, events: list[RecordedEvent]) -> list[RecordedEvent]:
    return [event for event in events if event.version > checkpoint.event.version]


def _id_as_text(id: object) -> str:
    """Return an aggregate's id as it appears in the name of its stream."""
    if isinstance(id, UUID):
        return str(id)
    if isinstance(id, int) and not isinstance(id, bool):
        return str(int(id))  # an enum would give its name
    if isinstance(id, str) and id:
        return plain_name(id)
    raise UsageError(f"the id of an aggregate must be a non-empty str, an int or a UUID; got {id!r}")


def _fits_in_one_append(events: list[NewEvent]) -> bool:
    """Return True if `events` fit in a single append, with room to spare for their metadata."""
    limits = Limits()
    size_bytes = sum(len(event.data) for event in events)
    return len(events) <= limits.append_events_max and size_bytes <= limits.entry_size_bytes_max // 2
