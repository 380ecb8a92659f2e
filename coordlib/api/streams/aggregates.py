"""
Aggregates, which are objects whose state is derived from their events.

The application subclasses `Aggregate`, and loads and saves instances through `Aggregates` or `AsyncAggregates`. Each
aggregate has its own stream, named "<category>-<id>", such as "Account-alice". An event's *version* is its number in
that stream, and its *position* is its number among the events of all streams.

Loading an aggregate *applies* its stored events, by running the event method of each. Calling an event method *records*
a new event: it is applied at once, and is appended to the stream when the aggregate is saved.

Two things spare a load from applying every event. It reads the stream backwards, and stops at the first of them:

* A *snapshot* is a special event in the same stream, which holds the state after all the events before it. When one is
  due, a save appends it just ahead of the new events, so it can never be ahead of its stream or disagree with it.
* The *cache* of each `Aggregates` object keeps, in memory, the results of recent loads that were expensive.
"""

from __future__ import annotations

import inspect
import logging
import threading
from collections.abc import AsyncIterator, Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from copy import deepcopy
from dataclasses import MISSING, Field, dataclass, fields
from functools import cache
from itertools import chain
from typing import Any, ClassVar, Final, Generic, NamedTuple, TypeVar, dataclass_transform
from uuid import UUID

from coordlib.api.base import Node
from coordlib.api.routing import stream_shard
from coordlib.api.stored_names import NameUse
from coordlib.api.streams.backends import streams_of
from coordlib.api.streams.events import EventMethod, NewEvent, RecordedEvent, category_of, has_explicit_category
from coordlib.api.streams.snapshots import Snapshots
from coordlib.config.model import plain_name
from coordlib.errors import CoordError, FlavourError, UsageError, ValueUnreadable, VersionConflict
from coordlib.machine.limits import Limits
from coordlib.operations.request import OpGen

__all__ = ["Aggregate", "Aggregates", "AsyncAggregates", "category_use", "classes_of_stream", "methods_of", "replay"]

A = TypeVar("A", bound="Aggregate")
T = TypeVar("T")
log = logging.getLogger("coordlib")

_READ_ONLY: Final = "the aggregate can be changed only in `with aggregates.edit(id)`, or in `update`"
"""The `_refusal` of an aggregate that was loaded with `get`, or whose changes have been saved."""

_IMMUTABLE: Final = frozenset([type(None), bool, int, float, str, bytes])
SNAPSHOT: Final = "$snapshot"
"""The event type of snapshots. The "$" keeps it apart from the names of classes and methods."""

CACHE_AFTER_EVENTS: Final = 10
"""
The number of events that a load must apply before its result is cached, unless it has decoded a snapshot.

A cached state must be copied for each load, which costs as much as applying a few events.
"""

_classes_by_category: Final[dict[str, list[type]]] = {}
"""The aggregate classes that this process has defined, newest first."""


@dataclass_transform()
class Aggregate:
    """
    The base class for objects whose state is derived from events.

    Declare the state as fields, as in a dataclass, and change it only in methods decorated with `coordlib.event`::

        class Account(coordlib.Aggregate):
            balance: int = 0

            @coordlib.event
            def deposited(self, amount: int) -> None:
                self.balance += amount

    Every field needs a default, because an aggregate starts with no events. An event records a fact, so do all
    validation before you call its method.

    A subclass accepts two keyword arguments, as in `class Account(coordlib.Aggregate, category="account", schema=2)`:

    * category: The prefix of the stream names, so that "account" gives streams such as "account-alice". It defaults to
      the name of the class.
    * schema: Increase this number when you change how old events are applied, so that old snapshots are no longer used.
      You do not need to when you add an upcaster, or change the names, types or defaults of fields at any depth.

    Attributes:
        id: The name of the aggregate's stream, without the category. It is a str even if you passed an int or a UUID.
        version: The version of the stream, or 0 if it has no events yet or has been deleted.
        position: The position of the aggregate's last event among the events of all streams. See `Projection.wait`.

    .. versionadded:: 0.1
    """

    __slots__ = ("_caused", "_refusal", "_snapshot", "id", "position", "version")

    _category: ClassVar[str]
    _has_explicit_category: ClassVar[bool]
    _schema: ClassVar[int]

    id: str
    version: int
    position: int
    _caused: list[NewEvent]  # the events recorded since it was loaded
    # Why the aggregate cannot record events, as the text of the error. This also tells its three states apart:
    # "" if it can record events, `_READ_ONLY`, or any other text while an event is being applied or after that failed.
    _refusal: str
    _snapshot: list[NewEvent]  # one snapshot of the loaded state if one is due, and otherwise empty

    def __init_subclass__(cls, *, category: str = "", schema: int = 1) -> None:
        cls._category = category or cls.__name__
        cls._has_explicit_category = bool(category)
        cls._schema = schema
        if "-" in cls._category:
            raise UsageError(
                f"the category {cls._category!r} must not contain '-', which ends the category in a stream's name"
            )
        dataclass(cls)
        for field in fields(cls):  # type: ignore[arg-type]  # it is a dataclass now
            if field.name in Aggregate.__slots__:
                raise UsageError(f"{cls.__name__}.{field.name} is a reserved attribute: choose another name")
            if field.default is MISSING and field.default_factory is MISSING:
                raise UsageError(f"{cls.__name__}.{field.name} needs a default: an aggregate begins without events")
        _check_mixins(cls)
        _classes_by_category[cls._category] = [cls, *_classes_by_category.get(cls._category, ())]

    def __new__(cls, *_: Any, **__: Any) -> Any:
        # These attributes are set here because `dataclass` generates each subclass's `__init__`.
        self = super().__new__(cls)
        self.id = ""
        self.version = 0
        self.position = 0
        self._caused = []
        self._snapshot = []
        self._refusal = ""
        return self

    @property
    def _is_applying(self) -> bool:
        """True while an event method is running, and after one has failed."""
        return self._refusal not in ("", _READ_ONLY)

    def _cause(self, method: EventMethod[Any], /, *args: Any, **kwargs: Any) -> None:
        """Apply and record a new event. This is what calling an event method on an instance does."""
        name = method.__name__
        if self._is_applying and _overrides(type(self), method):
            # An overriding event method is calling `super().method()`. That is part of applying the override's event,
            # so run the inherited body without recording a second event.
            method.apply(self, method(*args, **kwargs))
            return
        if self._refusal:
            raise UsageError(f"{name}() was not recorded: {self._refusal}")
        event = method.type.encode(method(*args, **kwargs))  # calling `method` itself only builds the event object
        if _overrides(type(self), method):
            raise UsageError(
                f"{name}() was not recorded: {type(self).__name__} overrides it, and could not load its event. Call "
                f"super().{name}() only in a method with `@coordlib.event`, or give the override another name"
            )
        # This stays set if the method raises, so that a partly changed aggregate cannot be saved.
        self._refusal = (
            f"it was called by {name}(), or after an error in {name}(). An event must not cause another one, and must "
            "not fail: check everything before"
        )
        # Apply the decoded event, so that the method gets the same arguments as it will on every later load.
        method.apply(self, method.type.decode(event))
        for attribute in vars(self):
            if attribute not in self.__dataclass_fields__:  # type: ignore[attr-defined]  # it is a dataclass
                raise UsageError(f"{name}() sets {attribute}, which {type(self).__name__} does not declare as a field")
        self._caused.append(event)
        self._refusal = ""


def _check_mixins(kind: type[Any]) -> None:
    """
    Raise UsageError if all instances of `kind` would share a mutable attribute of a mixin that has event methods.

    If a mixin is not a dataclass, an attribute such as `tags: list[str] = []` does not become a field. It remains a
    class attribute, so an event that changes it would change every aggregate.
    """
    declared = {field.name for field in fields(kind)}
    for base in kind.__mro__:
        attributes = vars(base)
        if "__dataclass_fields__" in attributes:  # the base is itself a dataclass
            continue
        has_events = any(isinstance(attribute, EventMethod) for attribute in attributes.values())
        if not has_events:
            continue
        for name, annotation in inspect.get_annotations(base).items():
            default = attributes.get(name)
            is_mutable = isinstance(default, Field) or not isinstance(default, Hashable)
            if is_mutable and name not in declared and "ClassVar" not in str(annotation):
                raise UsageError(
                    f"every {kind.__name__} would share one {base.__name__}.{name}. Decorate {base.__name__} with "
                    "`@dataclass`, and use `field(default_factory=...)`"
                )


def classes_of_stream(stream: str) -> Sequence[type]:
    """Return the aggregate classes that this process has defined for the category of `stream`, newest first."""
    category, _, _ = stream.partition("-")
    return _classes_by_category.get(category, ())


def category_use(kind: type) -> NameUse:
    """Return the category of an aggregate class in the form that `StoredNames` checks for clashes."""
    return NameUse("category", category_of(kind), kind, has_explicit_category(kind))


def _find_methods(kind: type[Aggregate]) -> dict[str, EventMethod[Any]]:
    methods: dict[str, EventMethod[Any]] = {}
    for attribute in dir(kind):
        method = inspect.getattr_static(kind, attribute)
        if isinstance(method, EventMethod):
            for name in method.type.names:
                if name in methods:
                    other = methods[name]
                    raise UsageError(f"{method.__name__} and {other.__name__} both have events of type {name!r}")
                methods[name] = method
    return methods


methods_of: Callable[[Any], dict[str, EventMethod[Any]]] = cache(_find_methods)
"""Return the event methods of an aggregate class, keyed by the names of their event types."""


def _overrides(kind: type[Aggregate], method: EventMethod[Any]) -> bool:
    """Return True if `kind` has overridden the inherited `method`, which a load therefore never calls directly."""
    return methods_of(kind).get(method.type.names[0]) is not method


def replay(aggregate: A, events: Iterable[NewEvent | RecordedEvent]) -> A:
    """
    Apply stored events to `aggregate`, oldest first, and return the aggregate.

    Raises:
        ValueUnreadable: The class does not declare one of the events, or an event's fields do not match its
            declaration.
    """
    methods = methods_of(type(aggregate))
    aggregate._refusal = "an event must not cause another one"
    for event in events:
        method = methods.get(event.type)
        if method is None:
            raise ValueUnreadable(
                f"{type(aggregate).__name__} has no event {event.type!r}. If a method was renamed or overridden, give "
                "`event` the old name. To ignore such events, keep an empty method",
                type=event.type,
            )
        method.apply(aggregate, method.type.decode(event))
    aggregate._refusal = ""
    return aggregate


def _text_of(id: object) -> str:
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


def _copy(aggregate: A) -> A:
    """
    Return a deep copy of `aggregate`.

    Lists and dicts of immutable items are copied directly, because `deepcopy` is slow.
    """
    # `deepcopy` takes the objects in its memo as already copied.
    memo = {id(value): value.copy() for value in vars(aggregate).values() if _is_flat(value)}
    return deepcopy(aggregate, memo)


def _is_flat(value: Any) -> bool:
    """Return True if `value` is a list or dict that contains only immutable items."""
    if type(value) is list:
        return _IMMUTABLE.issuperset(map(type, value))
    if type(value) is dict:
        return _IMMUTABLE.issuperset(map(type, chain(value, value.values())))
    return False


class _State(NamedTuple):
    """The state of an aggregate immediately after a particular event in its stream."""

    # The version alone would not identify the event. After a backup is restored, another event may get that version.
    event: RecordedEvent
    snapshot_version: int  # the version of the newest snapshot, or the version before the first event if there is none
    aggregate: Any


class _AggregatesBase(Generic[A]):
    """The base class of `Aggregates` and `AsyncAggregates`."""

    def __init__(self, node: Node, kind: type[A], snapshot_every: int = 100, cache_size: int = 1000) -> None:
        self._node = node
        self._kind = kind
        self._snapshot_every = snapshot_every
        self._cache_size = cache_size
        self._cache: dict[str, _State] = {}  # least recently used first
        self._lock = threading.Lock()
        methods = methods_of(kind)  # raises if two events have the same type
        node.stored_names.add([category_use(kind)])
        # Check that no other class uses the same names. An aggregate reads only its own streams, so its use of an event
        # type's name is "confined", and a clash with another aggregate is only a warning.
        for method in methods.values():
            node.stored_names.add(use._replace(is_confined=True) for use in method.type.uses)
        self._snapshots = Snapshots(kind, kind._schema, methods)

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} of {self._kind.__name__}>"

    def _stream(self, id: str) -> str:
        return f"{self._kind._category}-{id}"

    def _shard(self, id: str) -> Node:
        return stream_shard(self._node, self._stream(id))

    def _load_gen(self, id: str, refusal: str = "") -> OpGen[A]:
        """
        Read a stream backwards to its latest snapshot or cached state, and apply the events that came after that.

        Args:
            refusal: Why the aggregate may not record events, or empty if it may.
        """
        stream = self._stream(id)
        cached = self._cache.get(id)
        events: list[RecordedEvent] = []  # newest first
        # The leader answers for the first page. Any member that has reached its revision may answer for the others.
        revision = 0
        while True:
            before = events[-1].version if events else None
            after = cached.event.version - 1 if cached else 0  # include the cached event, to check that it is there
            # The limit is chosen so that the first page usually reaches the latest snapshot.
            page = yield from streams_of(self._shard(id)).page_gen(
                stream, after, before, is_backward=True, limit=self._snapshot_every + 1, revision=revision
            )
            revision = page.revision
            # `page.deleted` is the version up to which the stream has been deleted, or 0.
            if events and page.deleted >= events[0].version:  # the stream was deleted during the read, so start again
                events = []
                continue
            for event in page.events:
                if cached and event == cached.event:
                    state = cached._replace(aggregate=_copy(cached.aggregate))
                    return self._build(id, state, events, refusal)
                if event.type == SNAPSHOT:
                    restored = self._snapshots.read(event)
                    if restored is not None:  # otherwise this version of the class cannot use the snapshot
                        return self._build(id, _State(event, event.version, restored), events, refusal)
                events.append(event)
            if not page.is_more:
                if after <= page.deleted:  # the read has reached the beginning of the stream
                    return self._build(id, None, events, refusal)
                cached = None  # the read stopped where the cached event should be, without finding it; read further

    def _build(self, id: str, state: _State | None, events: list[RecordedEvent], refusal: str) -> A:
        """
        Build an aggregate by applying `events`, which are listed newest first, to `state`.

        If `state` is None, start from a new instance. Also cache the result if the load was expensive, and prepare a
        snapshot if one is due.
        """
        aggregate: A = state.aggregate if state else self._kind()
        aggregate.id = id
        replay(aggregate, [event for event in reversed(events) if event.type != SNAPSHOT])
        if state is not None:
            last_event = events[0] if events else state.event
            snapshot_version = state.snapshot_version
        elif events:
            last_event = events[0]
            snapshot_version = events[-1].version - 1  # there is no snapshot, so count from the first event
        else:  # the stream is empty
            aggregate._refusal = refusal
            return aggregate

        is_from_snapshot = state is not None and state.event.type == SNAPSHOT
        was_costly = len(events) >= CACHE_AFTER_EVENTS or is_from_snapshot
        # An event at position 0 is only buffered by a transaction that may still abort, so do not cache its result.
        if was_costly and self._cache_size and last_event.position:
            with suppress(Exception):  # if the aggregate cannot be copied, the next load applies the events again
                self._add_to_cache(id, _State(last_event, snapshot_version, _copy(aggregate)))
        is_snapshot_due = last_event.version - snapshot_version >= self._snapshot_every
        if is_snapshot_due and not refusal:  # a read-only aggregate is never saved, so it needs no snapshot
            self._prepare_snapshot(aggregate, last_event.stream)
        aggregate.version = last_event.version
        aggregate.position = last_event.position
        aggregate._refusal = refusal
        return aggregate

    def _prepare_snapshot(self, aggregate: A, stream: str) -> None:
        """Encode the loaded state now, so that `_save_gen` can append it ahead of the new events."""
        try:
            data = self._snapshots.write(aggregate)
            aggregate._snapshot = [NewEvent(SNAPSHOT, data, self._kind._schema)]
        except CoordError as error:
            log.warning("no snapshot of %r can be stored, so loading it will be slower: %s", stream, error)

    def _add_to_cache(self, id: str, state: _State) -> None:
        with self._lock:
            self._cache.pop(id, None)  # move it to the end
            self._cache[id] = state
            if len(self._cache) > self._cache_size:
                del self._cache[next(iter(self._cache))]

    def _save_gen(self, aggregate: A, metadata: Mapping[str, Any] | None) -> OpGen[None]:
        if aggregate._refusal:
            raise UsageError(f"nothing was appended to {self._stream(aggregate.id)!r}: {aggregate._refusal}")
        aggregate._refusal = _READ_ONLY
        if aggregate._caused:
            events = [*aggregate._snapshot, *aggregate._caused]
            if not _fits_in_one_append(events):
                events = aggregate._caused  # leave the snapshot to a later, smaller append
            backend = streams_of(self._shard(aggregate.id))
            aggregate.version, aggregate.position = yield from backend.append_gen(
                self._stream(aggregate.id), expected=aggregate.version, events=events, id=None, metadata=metadata or {}
            )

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
    A repository that loads and saves the aggregates of one class. It is thread-safe.

    Create one with `Cluster.aggregates`, passing a subclass of `Aggregate`::

        accounts = cluster.aggregates(Account)
        with accounts.edit("alice") as account:
            account.deposited(100)
        print(accounts.get("alice").balance)

    An id is a non-empty str, an int such as `Ids.mint` returns, or a UUID. It becomes part of the stream's name as
    `str(id)`, so `7` and `"7"` are the same aggregate, whose `id` is `"7"`. Any other id raises `UsageError`.

    .. versionadded:: 0.1

    .. versionchanged:: 0.5
        An id can be an int or a UUID.
    """

    def get(self, id: str | int | UUID) -> A:
        """
        Load an aggregate for reading. Its `version` is 0 if it has no events or its stream has been deleted.

        Raises:
            ValueUnreadable: The class does not declare one of the events, or an event's fields do not match its
                declaration.
            RevisionCompacted: Old events have been dropped, and no later snapshot exists.
        """
        id = _text_of(id)
        return self._shard(id).run(self._load_gen(id, _READ_ONLY), "aggregates.load")

    @contextmanager
    def edit(self, id: str | int | UUID, *, metadata: Mapping[str, Any] | None = None) -> Iterator[A]:
        """
        Load an aggregate for a `with` block, and atomically append the events that the block records.

        If the block raises an exception, nothing is appended. `metadata` is stored with each event.

        Raises:
            VersionConflict: Another event was appended after the block started. Nothing was changed.
            CommitTimeout, LeadershipLost: The events may have been appended, or may still be. Read the aggregate again
                to find out.
        """
        id = _text_of(id)
        aggregate = self._shard(id).run(self._load_gen(id), "aggregates.load")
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

        Raises:
            VersionConflict: Every attempt ended in a conflict. Nothing was changed.
            CommitTimeout, LeadershipLost: The outcome is unknown, as in `edit`. These errors are not retried.
        """
        id = _text_of(id)
        return self._shard(id).run(self._update_gen(id, change, retries, metadata), "aggregates.update")


class AsyncAggregates(_AggregatesBase[A]):
    """
    The asyncio version of `Aggregates`.

    .. versionadded:: 0.1
    """

    async def get(self, id: str | int | UUID) -> A:
        """Load an aggregate for reading. See `Aggregates.get`."""
        id = _text_of(id)
        return await self._shard(id).arun(self._load_gen(id, _READ_ONLY), "aggregates.load")

    @asynccontextmanager
    async def edit(self, id: str | int | UUID, *, metadata: Mapping[str, Any] | None = None) -> AsyncIterator[A]:
        """Load an aggregate for an `async with` block, and append the events that it records. See `Aggregates.edit`."""
        id = _text_of(id)
        aggregate = await self._shard(id).arun(self._load_gen(id), "aggregates.load")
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
        id = _text_of(id)
        return await self._shard(id).arun(self._update_gen(id, change, retries, metadata), "aggregates.update")
