"""
Aggregates: objects whose state follows from their events. Each has a stream of its own.

A snapshot is an event in the same stream. It has the state before the events that are appended with it. So it can be neither
newer than its stream nor differ from it, and loading reads one stream: from its end back to a snapshot.
"""

from __future__ import annotations

import inspect
import logging
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from copy import deepcopy
from dataclasses import MISSING, dataclass, fields
from functools import cache
from itertools import chain
from typing import Any, ClassVar, Final, Generic, NamedTuple, TypeVar, dataclass_transform

from coordlib.api.core.base import Node
from coordlib.api.core.routing import stream_shard
from coordlib.api.streams.backends import streams_of
from coordlib.api.streams.events import EventMethod, NewEvent, RecordedEvent
from coordlib.api.streams.snapshots import Snapshots
from coordlib.config import plain_name
from coordlib.errors import (
    CoordError,
    FlavourError,
    UsageError,
    ValueUnreadable,
    VersionConflict,
)
from coordlib.machine.limits import Limits
from coordlib.ops.request import OpGen

__all__ = ["Aggregate", "Aggregates", "AsyncAggregates", "methods_of", "replay"]

A = TypeVar("A", bound="Aggregate")
T = TypeVar("T")
log = logging.getLogger("coordlib")

_LOADED: Final = "the aggregate can be changed only in `with aggregates.edit(id)`, or in `update`"
_IMMUTABLE: Final = frozenset([type(None), bool, int, float, str, bytes])
SNAPSHOT: Final = "$snapshot"
"""The type of the events that are snapshots. No method has such a name."""

CACHE_AFTER_EVENTS: Final = 10
"""Loading keeps the state if it has applied so many events. To copy a state takes as long as to apply some."""


@dataclass_transform()
class Aggregate:
    """
    The base of classes whose state follows from events.

    The state is in fields, as in a dataclass. Each has a default, because an aggregate begins without events. Only methods
    that are decorated with `coordlib.event` change it. An event is a fact, so check everything before you cause it.

    The class takes two keyword arguments, `class Account(coordlib.Aggregate, category="account", schema=2)`:

    * category: "account" makes the streams "account-alice" and so on. By default it is the name of the class.
    * schema: Increase it when old events are applied differently than before. Then old snapshots are not used any more. This is
      not necessary for a new upcaster, or when names, types or defaults of fields have changed, at any depth.

    Attributes:
        id: The name of its stream, without the category.
        version: The version of its stream. 0: there are no events yet, or the stream is deleted.
        position: That of its last event among the events of all streams. See `Projection.wait`.

    .. versionadded:: 0.1
    """

    __slots__ = ("_caused", "_refusal", "_snapshot", "id", "position", "version")

    _category: ClassVar[str]
    _schema: ClassVar[int]

    id: str
    version: int
    position: int
    _caused: list[NewEvent]  # since it was loaded
    _refusal: str  # why it can cause no events
    _snapshot: list[NewEvent]  # of the state that was loaded, if one is due

    def __init_subclass__(cls, *, category: str = "", schema: int = 1) -> None:
        cls._category = category or cls.__name__
        cls._schema = schema
        if "-" in cls._category:
            raise UsageError(
                f"the category {cls._category!r} has a '-', which ends the category in names of streams"
            )
        dataclass(cls)
        for field in fields(cls):  # type: ignore[arg-type]  # it is a dataclass now
            if field.name in Aggregate.__slots__:
                raise UsageError(f"{cls.__name__}.{field.name} has a meaning already: choose another name")
            if field.default is MISSING and field.default_factory is MISSING:
                raise UsageError(
                    f"{cls.__name__}.{field.name} needs a default: an aggregate begins without events"
                )

    def __new__(cls, *_: Any, **__: Any) -> Any:
        self = super().__new__(cls)
        self.id, self.version, self.position = "", 0, 0
        self._caused, self._snapshot, self._refusal = [], [], ""
        return self

    def _cause(self, method: EventMethod[Any], /, *args: Any, **kwargs: Any) -> None:
        name = method.__name__
        if self._refusal:
            raise UsageError(f"{name}() was not recorded: {self._refusal}")
        event = method.type.encode(method(*args, **kwargs))
        self._refusal = (
            f"it was called by {name}(), or after an error in {name}(). An event must not cause another one, and must not "
            "fail: check everything before"
        )
        # The method gets what was stored, as it will whenever the aggregate is loaded.
        method.apply(self, method.type.decode(event))
        for attribute in vars(self):
            if attribute not in self.__dataclass_fields__:  # type: ignore[attr-defined]  # it is a dataclass
                raise UsageError(
                    f"{name}() sets {attribute}, which {type(self).__name__} does not declare as a field"
                )
        self._caused.append(event)
        self._refusal = ""


def _find_methods(kind: type[Aggregate]) -> dict[str, EventMethod[Any]]:
    found: dict[str, EventMethod[Any]] = {}
    for attribute in dir(kind):
        method = inspect.getattr_static(kind, attribute)
        if isinstance(method, EventMethod):
            for name in method.type.names:
                if name in found:
                    raise UsageError(
                        f"{method.__name__} and {found[name].__name__} both have events of type {name!r}"
                    )
                found[name] = method
    return found


methods_of: Callable[[Any], dict[str, EventMethod[Any]]] = cache(_find_methods)
"""The events of a class of aggregates, by the name of their type."""


def replay(aggregate: A, events: Iterable[NewEvent | RecordedEvent]) -> A:
    """
    Apply stored events, the oldest first.

    Raises:
        ValueUnreadable: The class has no such event, or its fields do not fit.
    """
    methods = methods_of(type(aggregate))
    aggregate._refusal = "an event must not cause another one"
    for event in events:
        method = methods.get(event.type)
        if method is None:
            raise ValueUnreadable(
                f"{type(aggregate).__name__} has no event {event.type!r}. If a method was renamed, give `event` the old name. "
                "To ignore such events, keep an empty method",
                type=event.type,
            )
        method.apply(aggregate, method.type.decode(event))
    aggregate._refusal = ""
    return aggregate


def _fits_well(events: list[NewEvent]) -> bool:
    """Whether one append can have these events, with room for their metadata."""
    limits = Limits()
    size_bytes = sum(len(event.data) for event in events)
    return len(events) <= limits.append_events_max and size_bytes <= limits.entry_size_bytes_max // 2


def _copy(aggregate: A) -> A:
    """`deepcopy`, which is slow for each item. So lists and dicts of immutable items are copied beforehand."""
    copies = {
        id(part): part.copy()
        for part in vars(aggregate).values()
        if type(part) in (list, dict)
        and _IMMUTABLE.issuperset(map(type, chain(part, part.values()) if type(part) is dict else part))
    }
    return deepcopy(aggregate, copies)


class _State(NamedTuple):
    """An aggregate after an event of its stream."""

    event: RecordedEvent  # not only its version: after a restore, another event may have that
    snapshot: int  # the version of the newest snapshot
    aggregate: Any


class _AggregatesBase(Generic[A]):
    """What `Aggregates` and `AsyncAggregates` share."""

    def __init__(self, node: Node, kind: type[A], snapshot_every: int = 100, cache_size: int = 1000) -> None:
        self._node = node
        self._kind = kind
        self._snapshot_every = snapshot_every
        self._cache_size = cache_size
        self._cache: dict[str, _State] = {}  # the last used one is last
        self._lock = threading.Lock()
        methods = methods_of(kind)  # raises if two events have the same type
        self._snapshots = Snapshots(kind, kind._schema, methods)

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} of {self._kind.__name__}>"

    def _stream(self, id: str) -> str:
        if not isinstance(id, str) or not id:
            raise UsageError(f"the id of an aggregate must be a non-empty str; got {id!r}")
        return f"{self._kind._category}-{plain_name(id)}"

    def _shard(self, id: str) -> Node:
        return stream_shard(self._node, self._stream(id))

    def _load_gen(self, id: str, refusal: str = "") -> OpGen[A]:
        """Read back from the end to a known state, and apply the events since then."""
        stream, cached = self._stream(id), self._cache.get(id)
        events: list[RecordedEvent] = []  # the newest first
        revision = 0
        while True:
            before = events[-1].version if events else None
            after = cached.event.version - 1 if cached else 0
            page = yield from streams_of(self._shard(id)).page_gen(
                stream, after, before, is_backward=True, limit=self._snapshot_every + 1, revision=revision
            )
            revision = page.revision
            if events and page.deleted >= events[0].version:  # meanwhile
                events = []
                continue
            for event in page.events:
                if cached and event == cached.event:
                    return self._build(
                        id, cached._replace(aggregate=_copy(cached.aggregate)), events, refusal
                    )
                if event.type == SNAPSHOT and (found := self._snapshots.read(event)) is not None:
                    return self._build(id, _State(event, event.version, found), events, refusal)
                events.append(event)
            if not page.is_more:
                if after <= page.deleted:
                    return self._build(id, None, events, refusal)
                cached = None

    def _build(self, id: str, state: _State | None, events: list[RecordedEvent], refusal: str) -> A:
        """Apply events, the newest first, to the aggregate of a state, or to a new one."""
        aggregate: A = state.aggregate if state else self._kind()
        aggregate.id = id
        replay(aggregate, [event for event in reversed(events) if event.type != SNAPSHOT])
        if last := events[0] if events else state and state.event:
            snapshot = state.snapshot if state else events[-1].version - 1
            # Without a position it is from a transaction, which may abort.
            if len(events) >= CACHE_AFTER_EVENTS and last.position:
                with suppress(Exception):  # it cannot be copied, so the next load applies the events again
                    self._keep(id, _State(last, snapshot, _copy(aggregate)))
            if last.version - snapshot >= self._snapshot_every and not refusal:
                try:
                    data = self._snapshots.write(aggregate)
                    aggregate._snapshot = [NewEvent(SNAPSHOT, data, self._kind._schema)]
                except CoordError as error:
                    log.warning("%r gets no snapshot, so loading it is slower: %s", last.stream, error)
            aggregate.version, aggregate.position = last.version, last.position
        aggregate._refusal = refusal
        return aggregate

    def _keep(self, id: str, state: _State) -> None:
        with self._lock:
            self._cache.pop(id, None)  # so that it comes last
            self._cache[id] = state
            if len(self._cache) > self._cache_size:
                del self._cache[next(iter(self._cache))]

    def _save_gen(self, aggregate: A, metadata: Mapping[str, Any] | None) -> OpGen[None]:
        if aggregate._refusal:
            raise UsageError(f"nothing was appended to {self._stream(aggregate.id)!r}: {aggregate._refusal}")
        aggregate._refusal = _LOADED
        if aggregate._caused:
            events = [*aggregate._snapshot, *aggregate._caused]
            if not _fits_well(events):
                events = aggregate._caused  # a smaller append takes the snapshot
            aggregate.version, aggregate.position = yield from streams_of(
                self._shard(aggregate.id)
            ).append_gen(self._stream(aggregate.id), aggregate.version, events, None, metadata or {})

    def _update_gen(
        self, id: str, change: Callable[[A], T], retries: int, metadata: Mapping[str, Any] | None
    ) -> OpGen[T]:
        while True:
            aggregate = yield from self._load_gen(id)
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
    All aggregates of one class: see `Cluster.aggregates`. Any thread may use it.

    .. versionadded:: 0.1
    """

    def get(self, id: str) -> A:
        """
        The aggregate, to be read. Its `version` is 0 if it has no events, or if its stream is deleted.

        Raises:
            ValueUnreadable: An event has a type that the class does not know, or its fields do not fit.
            RevisionCompacted: Old events are no longer kept, and there is no snapshot since then.
        """
        return self._shard(id).run(self._load_gen(id, _LOADED))

    @contextmanager
    def edit(self, id: str, *, metadata: Mapping[str, Any] | None = None) -> Iterator[A]:
        """
        Load the aggregate for a `with` block, and append the events that the block causes, all or none.

        An exception that leaves the block appends nothing. `metadata` is stored with each event.

        Raises:
            VersionConflict: Another event was appended since the block began. Nothing was changed.
            CommitTimeout, LeadershipLost: No answer has come. It may have happened, or still may: read the aggregate again.
        """
        aggregate = self._shard(id).run(self._load_gen(id))
        yield aggregate
        self._shard(id).run(self._save_gen(aggregate, metadata))

    def update(
        self,
        id: str,
        change: Callable[[A], T],
        *,
        retries: int = 10,
        metadata: Mapping[str, Any] | None = None,
    ) -> T:
        """
        Load the aggregate, call `change` with it, and append the events. Returns what `change` returns.

        After a conflict all of it is done again with the new events, at most `retries` times. So `change` does nothing else.

        Raises:
            VersionConflict: There were more conflicts than retries. Nothing was changed.
            CommitTimeout, LeadershipLost: As of `edit`. It is not done again then.
        """
        return self._shard(id).run(self._update_gen(id, change, retries, metadata))


class AsyncAggregates(_AggregatesBase[A]):
    """
    `Aggregates` for tasks.

    .. versionadded:: 0.1
    """

    async def get(self, id: str) -> A:
        """See `Aggregates.get`."""
        return await self._shard(id).arun(self._load_gen(id, _LOADED))

    @asynccontextmanager
    async def edit(self, id: str, *, metadata: Mapping[str, Any] | None = None) -> AsyncIterator[A]:
        """See `Aggregates.edit`."""
        aggregate = await self._shard(id).arun(self._load_gen(id))
        yield aggregate
        await self._shard(id).arun(self._save_gen(aggregate, metadata))

    async def update(
        self,
        id: str,
        change: Callable[[A], T],
        *,
        retries: int = 10,
        metadata: Mapping[str, Any] | None = None,
    ) -> T:
        """See `Aggregates.update`. `change` is a plain function."""
        return await self._shard(id).arun(self._update_gen(id, change, retries, metadata))
