"""
Events as Python objects: how a type of events is declared, stored, and read after it has changed.

An event is an object of a class (`@event class OrderPlaced`), or the arguments of an aggregate's method (`@event def
deposited(self, amount: int)`). Its fields are stored as those of values are: see `value_types`. A stored event keeps the name
of its type and the version of its fields.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import MISSING, field, make_dataclass
from functools import cache, cached_property, partial
from typing import (
    Any,
    ClassVar,
    Concatenate,
    Final,
    Generic,
    NamedTuple,
    ParamSpec,
    Protocol,
    Self,
    TypeVar,
    get_type_hints,
    overload,
)

from coordlib.api.core.codec import Unfit, decode_value, encode_value
from coordlib.api.core.value_types import codec_for
from coordlib.config import plain_name
from coordlib.errors import UsageError, ValueUnreadable

__all__ = [
    "EventMethod",
    "EventType",
    "NewEvent",
    "RecordedEvent",
    "Upcaster",
    "event",
    "reader_of",
    "type_of",
]

P = ParamSpec("P")
T = TypeVar("T")

Upcaster = Callable[[dict[str, Any]], Mapping[str, Any]]
"""Converts the fields of an old event to those of the next version."""

_MARK: Final = "__coordlib_event__"


class NewEvent(NamedTuple):
    """An event that is to be appended."""

    type: str
    data: bytes
    schema: int = 1  # the version of its fields


class RecordedEvent(NamedTuple):
    """An event in its stream."""

    type: str
    data: bytes
    schema: int
    stream: str
    version: int
    position: int
    time_ms: int = 0
    id: bytes = b""
    metadata: Mapping[str, Any] = {}


class Declaration(NamedTuple):
    """The arguments of `event`."""

    name: str | None = None
    upcasters: tuple[Upcaster, ...] = ()
    formerly: tuple[str, ...] = ()


class EventType:
    """
    A type of events.

    Attributes:
        names: Under which its events are stored. New ones have the first name.
        content: The class of the events.
        schema: The version of the fields: one more than there are upcasters.
    """

    def __init__(self, content: type[Any]) -> None:
        declared = vars(content).get(_MARK, Declaration())
        self.names = (declared.name or content.__name__, *declared.formerly)
        self.content = content
        self.schema = len(declared.upcasters) + 1
        self._upcasters = declared.upcasters
        self._codec = codec_for(content)

    def encode(self, event: Any) -> NewEvent:
        """
        Raises:
            UsageError: A field has another type than its declaration says.
        """
        return NewEvent(self.names[0], self._codec.encode(event), self.schema)

    def decode(self, stored: NewEvent | RecordedEvent) -> Any:
        """
        Raises:
            ValueUnreadable: It does not fit this type, or a later version of the program has written it.
        """
        data = stored.data
        if stored.schema > self.schema:
            raise _unreadable(
                stored,
                f"it has version {stored.schema}, and this program knows versions up to {self.schema}. Deploy the program that "
                "reads a new version before the one that writes it",
            )
        if stored.schema < self.schema:
            fields = decode_value(data)
            try:
                for upcast in self._upcasters[stored.schema - 1 :]:
                    fields = dict(upcast(fields))
                data = encode_value(fields)
            except Exception as error:
                raise _unreadable(stored, f"an upcaster has failed with {error!r}") from error
        try:
            return self._codec.decode(data)
        except Unfit as unfit:
            raise _unreadable(
                stored,
                f"{unfit.place('event')}: {unfit.why}. Give new fields a default, or `event` an upcaster",
            ) from None


def _unreadable(stored: NewEvent | RecordedEvent, why: str) -> ValueUnreadable:
    return ValueUnreadable(
        f"an event of type {stored.type!r} cannot be read: {why}",
        type=stored.type,
        schema=stored.schema,
        value=decode_value(stored.data),
    )


type_of: Callable[[Any], EventType] = cache(EventType)
"""The type of the events that are objects of a class."""


def reader_of(kind: Any) -> tuple[Sequence[str], Callable[[RecordedEvent], Any]]:
    """
    The names of a type of events, and a function that returns what such an event tells.

    Args:
        kind: A class of events, a method of an aggregate, or just a name. By the name alone, events are read as dicts.
    """
    if isinstance(kind, str):
        return (plain_name(kind),), lambda event: decode_value(event.data)
    event_type = kind.type if isinstance(kind, EventMethod) else type_of(kind)
    return event_type.names, event_type.decode


class _EventOwner(Protocol):
    """What an `EventMethod` needs from an `Aggregate`. The names are private because applications subclass it."""

    _category: ClassVar[str]

    def _cause(self, method: EventMethod[Any], /, *args: Any, **kwargs: Any) -> None: ...


class EventMethod(Generic[P]):
    """
    An event whose fields are the arguments of an aggregate's method.

    `account.deposited(100)` causes the event. `Account.deposited(100)` is the event, as an object.
    """

    _owner: type[_EventOwner]

    def __init__(self, function: Callable[Concatenate[Any, P], None], declared: Declaration) -> None:
        self._function: Callable[..., None] = function
        self._declared = declared
        self.__doc__ = function.__doc__
        self.__name__ = function.__name__

    def __set_name__(self, owner: type[_EventOwner], name: str) -> None:
        self._owner = owner

    def __repr__(self) -> str:
        return f"<event {self.type.names[0]}>"

    @overload
    def __get__(self, aggregate: None, owner: type[_EventOwner]) -> Self: ...

    @overload
    def __get__(self, aggregate: _EventOwner, owner: type[_EventOwner]) -> Callable[P, None]: ...

    def __get__(self, aggregate: _EventOwner | None, owner: type[_EventOwner]) -> Self | Callable[P, None]:
        return self if aggregate is None else partial(aggregate._cause, self)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Any:
        """The event. Nothing happens to any aggregate."""
        if self._is_whole:
            return inspect.signature(self._function).bind(None, *args, **kwargs).args[1]
        return self.type.content(*args, **kwargs)

    @cached_property
    def _fields(self) -> list[tuple[str, Any, Any]]:
        """Name, type and default of each parameter."""
        try:
            hints = get_type_hints(self._function)
        except NameError as error:
            raise UsageError(
                f"{error}, which the event {self.__name__} needs. Define both in a module, not in a function"
            ) from None
        fields = []
        for parameter in list(inspect.signature(self._function).parameters.values())[1:]:
            if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
                raise UsageError(
                    f"{self.__name__} has the parameter {parameter}, and fields of events need names"
                )
            default = MISSING if parameter.default is parameter.empty else parameter.default
            is_keyword = parameter.kind is parameter.KEYWORD_ONLY
            kind = hints.get(parameter.name, Any)
            fields.append((parameter.name, kind, field(default=default, kw_only=is_keyword)))
        return fields

    @cached_property
    def _is_whole(self) -> bool:
        """Whether the only argument is an event itself."""
        kinds = [kind for _, kind, _ in self._fields]
        return len(kinds) == 1 and isinstance(kinds[0], type) and _MARK in vars(kinds[0])

    @cached_property
    def type(self) -> EventType:
        """How it is stored."""
        if self._is_whole:
            if self._declared != Declaration():
                raise UsageError(
                    f"{self.__name__} has an event of its own class: declare its name and upcasters there"
                )
            return type_of(self._fields[0][1])
        name = f"{self._owner._category}.{self.__name__}"
        return type_of(_mark(make_dataclass(name, self._fields, frozen=True), self._declared))

    def apply(self, aggregate: _EventOwner, event: Any) -> None:
        """Let an aggregate change as the event says."""
        if self._is_whole:
            self._function(aggregate, event)
        else:
            self._function(aggregate, **vars(event))


def _mark(content: type[T], declared: Declaration) -> type[T]:
    setattr(content, _MARK, declared)
    return content


class _Declare(Protocol):
    """Declares a class or a method as an event."""

    @overload
    def __call__(self, target: type[T], /) -> type[T]: ...

    @overload
    def __call__(self, target: Callable[Concatenate[Any, P], None], /) -> EventMethod[P]: ...


@overload
def event(target: type[T], /) -> type[T]: ...


@overload
def event(target: Callable[Concatenate[Any, P], None], /) -> EventMethod[P]: ...


@overload
def event(
    name: str | None = None, /, *, upcasters: Sequence[Upcaster] = (), formerly: Sequence[str] = ()
) -> _Declare: ...


def event(target: Any = None, /, *, upcasters: Sequence[Upcaster] = (), formerly: Sequence[str] = ()) -> Any:
    """
    Declare an event: decorate a method of an `Aggregate`, or a dataclass, pydantic model or msgspec struct.

    The arguments of the method are the event, and its body applies it. The body runs again whenever the aggregate is loaded. So
    it only assigns to the aggregate, and depends on nothing else. A method whose only argument is an object of a declared class
    has this object as its event.

    Args:
        name: The type's name, as stored: by default "Account.deposited", or the name of the class. Set it before you rename
            the method or the class, or old events are not found.
        upcasters: Functions that convert the fields of old events, as a dict. The first one makes version 2 from version 1, the
            next one version 3, and so on. New events have the last version. Never remove one.
        formerly: Other names under which such events are stored.

    .. versionadded:: 0.1
    """

    def declare(target: Any) -> Any:
        return _mark(target, declared) if isinstance(target, type) else EventMethod(target, declared)

    name = plain_name(target) if isinstance(target, str) else None
    declared = Declaration(name, tuple(upcasters), tuple(map(plain_name, formerly)))
    return declare(target) if callable(target) else declare
