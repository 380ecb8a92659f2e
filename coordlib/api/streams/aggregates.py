"""
Aggregates, which are objects whose state is derived from their events.

Each aggregate has its own stream, named "<category>-<id>", such as "Account-alice". Loading an aggregate *applies* its
stored events, by running the event method of each. Calling an event method *records* a new event: it is applied at
once, and is appended to the stream when the aggregate is saved. The module `repositories` does the loading and saving.

Invariant: an edit is only saved if applying its events to a copy of the loaded state gives the edited state.
"""

from __future__ import annotations

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import MISSING, Field, dataclass, fields
from functools import cache
from typing import Any, ClassVar, Final, TypeVar, dataclass_transform

from coordlib.api.stored_names import NameUse
from coordlib.api.streams.event_methods import EventMethod
from coordlib.api.streams.event_types import category_of, has_explicit_category
from coordlib.api.streams.events import NewEvent, RecordedEvent
from coordlib.api.streams.states import find_difference
from coordlib.errors import UsageError, ValueUnreadable

__all__ = [
    "SNAPSHOT",
    "Aggregate",
    "attach_original",
    "attach_snapshot",
    "category_use",
    "classes_of_stream",
    "editing",
    "explain_difference",
    "finish_editing",
    "make_read_only",
    "methods_of",
    "replay",
    "schema_of",
]

A = TypeVar("A", bound="Aggregate")

# `Aggregate._refusal` is the error text for any attempt to record an event. An aggregate is in one of three states:
# writable (no text), read-only, or applying an event (any other text). It stays in the last if the event method raises.
_WRITABLE: Final = ""
_READ_ONLY: Final = "the aggregate can be changed only in `with aggregates.edit(id)`, or in `update`"

SNAPSHOT: Final = "$snapshot"
"""The event type of snapshots. The "$" keeps it apart from the names of classes and methods."""

_classes_by_category: Final[dict[str, list[type]]] = {}
"""The aggregate classes that this process has defined, newest first."""

_edits: Final[ContextVar[tuple[list[Aggregate], ...]]] = ContextVar("coordlib_edits", default=())
"""A list with the aggregate for each of the caller's edits. Emptying it ends the edit for child tasks too."""

_recording: Final = ContextVar("coordlib_recording", default="")
"""The name of the event method that is applying a new event, or "" if there is none."""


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

    An edit is refused if its events do not give its state, so an event method must depend only on its arguments and the
    fields. It runs twice for each new event. A field that is only a cache is exempt from the check if its name begins
    with "_" and it is declared with `field(compare=False)`.

    A subclass accepts two keyword arguments, as in `class Account(coordlib.Aggregate, category="account", schema=2)`:

    * category: The prefix of the stream names, so that "account" gives streams such as "account-alice". It defaults to
      the name of the class.
    * schema: Declare this number to let loads start from a snapshot, and increase it whenever you change how old events
      are applied. You do not need to when you add an upcaster, or change the names, types or defaults of fields at any
      depth. Without it, the first load replays all events, and uses a snapshot only if some are gone or unreadable.

    Snapshots are stored in the stream, as events of the type "$snapshot". When a load has to start from a snapshot, a
    correction to an event method affects only the events after that snapshot. A class that does not declare `schema`
    writes its snapshots as schema 1, so if you have ever corrected an event method, start with `schema` 2. Subclasses
    do not inherit `schema`.

    No snapshot is written if the state would not be restored exactly, and a warning gives the reason. Examples are an
    int in a float field, a `defaultdict`, and a list that two fields share.

    Fields and arguments can have any type that is valid as a map's `value_type`. An event method cannot record another
    event, and an aggregate that you construct during another aggregate's edit records no events. To change a parent and
    its child together, use a separate `edit` for each, inside one transaction.

    Event methods can be inherited from a base class or a mixin, which needs `@dataclass` if it has fields. If `Order`
    inherits `cancelled` from `Document`, the event is stored as "Document.cancelled":

    * In `types` or `handlers`, `Document.cancelled` selects that event in every stream. `Order.cancelled` selects it
      only in the streams of `Order` and of those subclasses that have been imported. If both match, the nearest class
      wins. Deploy a new subclass to the workers first, because they skip the events of an unknown category with a
      warning.
    * A method that overrides it needs its own decorator, and can call `super().cancelled()`. The override is a new
      event type. To keep the old type, declare it with `@coordlib.event("Document.cancelled")` and the same upcasters.
    * A subclass of an event class is also a new type. If two aggregates have a method for one event class, either
      method selects the events of both.

    Attributes:
        id: The name of the aggregate's stream, without the category. It is a str even if you passed an int or a UUID.
        version: The version of the stream, or 0 if it has no events yet or has been deleted.
        position: The position of the aggregate's last event among the events of all streams. See `Projection.wait`.
    """

    __slots__ = ("_caused", "_original_state", "_refusal", "_snapshot", "id", "position", "version")

    _category: ClassVar[str]
    _has_explicit_category: ClassVar[bool]
    _schema: ClassVar[int | None]

    id: str
    version: int
    position: int
    _caused: list[NewEvent]  # the events recorded since it was loaded
    _original_state: Aggregate | None  # during an edit, a second instance with the state that was loaded
    _refusal: str  # `_WRITABLE`, or else the text of the error that says why it cannot record an event
    _snapshot: list[NewEvent]  # one snapshot of the loaded state if one is due, and otherwise empty

    def __init_subclass__(cls, *, category: str = "", schema: int | None = None) -> None:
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
        self._original_state = None
        self._snapshot = []
        self._refusal = _WRITABLE
        return self

    @property
    def _is_applying(self) -> bool:
        """True while an event method is running, and after one has failed."""
        return self._refusal not in (_WRITABLE, _READ_ONLY)

    def _cause(self, method: EventMethod[Any], /, *args: Any, **kwargs: Any) -> None:
        """
        Apply and record a new event. A call such as `account.deposited(5)` arrives here.

        `method(...)` only builds the event object from the arguments. `method.apply` runs the body of the method.
        """
        name = method.__name__
        if self._is_applying and _overrides(type(self), method):
            # An overriding event method is calling `super().method()`. That is part of applying the override's event,
            # so run the inherited body without recording a second event.
            method.apply(self, method(*args, **kwargs))
            return
        if self._refusal != _WRITABLE:
            raise UsageError(f"{name}() was not recorded: {self._refusal}")
        _check_can_be_stored(self, name)
        event = method.type.encode(method(*args, **kwargs))
        if _overrides(type(self), method):  # reached through `super()` from a method that is not an event method
            raise UsageError(
                f"{name}() was not recorded: {type(self).__name__} overrides it, and could not load its event. Call "
                f"super().{name}() only in a method with `@coordlib.event`, or give the override another name"
            )
        # This stays set if the method raises, so that a partly changed aggregate cannot be saved.
        self._refusal = (
            f"it was called by {name}(), or after an error in {name}(). An event must not cause another one, and must "
            "not fail: check everything before"
        )
        token = _recording.set(name)
        try:
            # Apply the decoded event, so that the method gets the same arguments as it will on every later load.
            method.apply(self, method.type.decode(event))
        finally:
            _recording.reset(token)
        for attribute in vars(self):
            if attribute not in self.__dataclass_fields__:  # type: ignore[attr-defined]  # it is a dataclass
                raise UsageError(f"{name}() sets {attribute}, which {type(self).__name__} does not declare as a field")
        self._caused.append(event)
        self._refusal = _WRITABLE


def _check_can_be_stored(aggregate: Aggregate, name: str) -> None:
    """Raise UsageError if the event method `name` is called for a child of the aggregate that the caller is editing."""
    edited = [each for edit in _edits.get() for each in edit]
    if cause := _recording.get():
        why = f"it was called by the event method {cause}(), and an event must not cause another one"
    elif edited and not aggregate.id and not any(each is aggregate for each in edited):
        why = f"this {type(aggregate).__name__} was not loaded by `edit` or `update`, so nothing would store the event"
    else:
        return
    raise UsageError(f"{name}() was not recorded: {why}. Give each aggregate its own `edit`, in one transaction")


# -- inspecting aggregate classes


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
        for name, annotation in get_annotations(base, format=Format.STRING).items():
            default = attributes.get(name)
            is_mutable = isinstance(default, Field) or not isinstance(default, Hashable)
            if is_mutable and name not in declared and "ClassVar" not in annotation:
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


def schema_of(kind: type[Aggregate]) -> int | None:
    """Return the `schema` that the class was declared with, which versions its snapshots, or None if it has none."""
    return kind._schema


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
    """Return True if `kind` has overridden the inherited `method`, so `replay` would not pass events to `method`."""
    return methods_of(kind).get(method.type.names[0]) is not method


# -- loading and saving; these are not methods, so that they cannot clash with the names in an application's subclass


def replay(aggregate: A, events: Iterable[NewEvent | RecordedEvent]) -> A:
    """
    Apply stored events to `aggregate`, oldest first, and return the aggregate.

    Raises:
        ValueUnreadable: The class does not declare one of the events, or an event's fields do not match its
            declaration.
    """
    methods = methods_of(type(aggregate))
    aggregate._refusal = "an event must not cause another one"
    token = _edits.set(())  # stored events load even if their methods create children
    try:
        for event in events:
            method = methods.get(event.type)
            if method is None:
                raise ValueUnreadable(
                    f"{type(aggregate).__name__} has no event {event.type!r}. If a method was renamed or overridden, "
                    "give `event` the old name. To ignore such events, keep an empty method",
                    type=event.type,
                )
            method.apply(aggregate, method.type.decode(event))
    finally:
        _edits.reset(token)
    aggregate._refusal = _WRITABLE
    return aggregate


def make_read_only(aggregate: Aggregate) -> None:
    aggregate._refusal = _READ_ONLY


def attach_snapshot(aggregate: Aggregate, snapshot: NewEvent) -> None:
    """Keep the snapshot of a freshly loaded aggregate, until `finish_editing` returns it."""
    aggregate._snapshot = [snapshot]


def attach_original(aggregate: A, original: A) -> None:
    """Keep a second instance of a freshly loaded aggregate, with which `finish_editing` checks the edit."""
    # Event methods see these values during a load, so one that depends on them is found out.
    original.version = 0
    original.position = 0
    aggregate._original_state = original


@contextmanager
def editing(aggregate: Aggregate) -> Iterator[None]:
    """Mark the block as the application's edit of `aggregate`."""
    # The variable is not reset, because a FastAPI dependency leaves its block in another context than it entered.
    edit = [aggregate]
    _edits.set((*filter(None, _edits.get()), edit))
    try:
        yield
    finally:
        edit.clear()


def finish_editing(aggregate: Aggregate, stream: str) -> tuple[list[NewEvent], list[NewEvent]]:
    """
    Make `aggregate` read-only, and return two lists: its attached snapshot, if any, and the events it has recorded.

    Raises:
        UsageError: It is already read-only, one of its event methods has failed, or its events do not give its state.
    """
    refusal = aggregate._refusal
    original = aggregate._original_state
    aggregate._original_state = None
    make_read_only(aggregate)
    if refusal != _WRITABLE or original is None:
        raise UsageError(f"nothing was appended to {stream!r}: {refusal}")
    try:
        replay(original, aggregate._caused)
    except Exception as error:
        raise UsageError(
            f"nothing was appended to {stream!r}: applying its new events to the loaded state fails with {error!r}. "
            "Change fields only in event methods"
        ) from error
    if explanation := explain_difference(aggregate, original):
        raise UsageError(f"nothing was appended to {stream!r}: {explanation}")
    return aggregate._snapshot, aggregate._caused


def explain_difference(edited: A, replayed: A) -> str:
    """Return an error text if the state of `edited` is not the one that its events have given `replayed`, or ""."""
    difference = find_difference(edited, replayed)
    if difference is None:
        return ""
    return (
        f"{type(edited).__name__}{difference.place} is {difference.one!r:.80}, but its events give "
        f"{difference.other!r:.80}, and only events may change it. Change fields only in event methods, and pass "
        'times and random values to those as arguments. If the field is a cache, begin its name with "_" and declare '
        "it with `field(compare=False)`"
    )
