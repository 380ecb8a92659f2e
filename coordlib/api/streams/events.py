"""
Events as Python objects: how event types are declared, how events are stored, and how old versions of them are read.

An event is either an instance of a class (`@event class OrderPlaced`) or the arguments of an aggregate's method
(`@event def deposited(self, amount: int)`). Its fields are stored in the same way as map values (see `value_types`).
Each stored event records the name of its type and the schema version of its fields.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import MISSING, field, make_dataclass
from functools import cache, partial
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

from coordlib.api.encoding.codec import Unfit, decode_value, encode_value
from coordlib.api.encoding.value_types import codec_for
from coordlib.config.model import plain_name
from coordlib.errors import UsageError, ValueUnreadable
from coordlib.system import fork

__all__ = ["EventMethod", "EventType", "NewEvent", "RecordedEvent", "Upcaster", "event", "reader_of", "type_of"]

P = ParamSpec("P")
T = TypeVar("T")

Upcaster = Callable[[dict[str, Any]], Mapping[str, Any]]
"""A function that converts the fields of an old event to the next schema version."""

_MARK: Final = "__coordlib_event__"


class NewEvent(NamedTuple):
    """An encoded event that has not been appended yet."""

    type: str
    data: bytes
    schema: int = 1  # the version of its fields


class RecordedEvent(NamedTuple):
    """An encoded event as stored in a stream, with its version, position and metadata."""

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
    """The arguments that were passed to the `event` decorator."""

    name: str | None = None
    upcasters: tuple[Upcaster, ...] = ()
    formerly: tuple[str, ...] = ()


class EventType:
    """
    A declared event type, which encodes and decodes the events of one class.

    Attributes:
        names: The type names under which its events may be stored. New events use the first name.
        content: The class of the events.
        schema: The current schema version, which is the number of upcasters plus one.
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
        Encode `event` with the current type name and schema version.

        Raises:
            UsageError: The value of a field does not match its declared type.
        """
        return NewEvent(self.names[0], self._codec.encode(event), self.schema)

    def decode(self, stored: NewEvent | RecordedEvent) -> Any:
        """
        Decode a stored event, upcasting it first if it has an older schema version.

        Raises:
            ValueUnreadable: The event does not match this type, or was written by a newer version of the program.
        """
        data = stored.data
        if stored.schema > self.schema:
            raise _unreadable(
                stored,
                f"it has version {stored.schema}, and this program knows versions up to {self.schema}. Deploy the "
                "program that reads a new version before the one that writes it",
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
                stored, f"{unfit.place('event')}: {unfit.why}. Give new fields a default, or `event` an upcaster"
            ) from None


def _unreadable(stored: NewEvent | RecordedEvent, why: str) -> ValueUnreadable:
    return ValueUnreadable(
        f"an event of type {stored.type!r} cannot be read: {why}",
        type=stored.type,
        schema=stored.schema,
        value=decode_value(stored.data),
    )


type_of: Callable[[Any], EventType] = cache(EventType)
"""Return the `EventType` of an event class."""


def reader_of(kind: Any) -> tuple[Sequence[str], Callable[[RecordedEvent], Any]]:
    """
    Return the stored names of an event type, and a function that decodes the data of such an event.

    Args:
        kind: An event class, an aggregate's event method, or a type name. If it is a name, events are decoded as dicts.
    """
    if isinstance(kind, str):
        return (plain_name(kind),), lambda event: decode_value(event.data)
    event_type = kind.type if isinstance(kind, EventMethod) else type_of(kind)
    return event_type.names, event_type.decode


class _EventOwner(Protocol):
    """
    The part of `Aggregate` that `EventMethod` uses.

    The names are private because applications subclass `Aggregate`.
    """

    _category: ClassVar[str]

    def _cause(self, method: EventMethod[Any], /, *args: Any, **kwargs: Any) -> None: ...


class EventMethod(Generic[P]):
    """
    An aggregate's method that has been declared as an event. Its arguments are the fields of the event.

    Calling it on an instance, as in `account.deposited(100)`, records and applies the event. Calling it on the class,
    as in `Account.deposited(100)`, only returns the event object.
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
        """Build and return the event object without changing any aggregate."""
        if self._is_whole:
            return inspect.signature(self._function).bind(None, *args, **kwargs).args[1]
        return self.type.content(*args, **kwargs)

    @fork.cached_property
    def _fields(self) -> list[tuple[str, Any, Any]]:
        """The name, type and default of each of the method's parameters."""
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
                    f"{self.__name__} has the parameter {parameter}, but the fields of an event need names"
                )
            default = MISSING if parameter.default is parameter.empty else parameter.default
            is_keyword = parameter.kind is parameter.KEYWORD_ONLY
            kind = hints.get(parameter.name, Any)
            fields.append((parameter.name, kind, field(default=default, kw_only=is_keyword)))
        return fields

    @fork.cached_property
    def _is_whole(self) -> bool:
        """True if the method takes the whole event as a single argument, instead of one argument per field."""
        kinds = [kind for _, kind, _ in self._fields]
        return len(kinds) == 1 and isinstance(kinds[0], type) and _MARK in vars(kinds[0])

    @fork.cached_property
    def type(self) -> EventType:
        """The `EventType` that encodes and decodes this method's events."""
        if self._is_whole:
            if self._declared != Declaration():
                raise UsageError(f"{self.__name__} has an event of its own class: declare its name and upcasters there")
            return type_of(self._fields[0][1])
        name = f"{self._owner._category}.{self.__name__}"
        return type_of(_mark(make_dataclass(name, self._fields, frozen=True), self._declared))

    def apply(self, aggregate: _EventOwner, event: Any) -> None:
        """Apply `event` to `aggregate` by running the body of the method."""
        if self._is_whole:
            self._function(aggregate, event)
        else:
            self._function(aggregate, **vars(event))


def _mark(content: type[T], declared: Declaration) -> type[T]:
    setattr(content, _MARK, declared)
    return content


class _Declare(Protocol):
    """The decorator returned by `event(...)`, which declares a class or a method as an event."""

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
    Declare a method of an `Aggregate`, or a dataclass, pydantic model or msgspec struct, as an event.

    ::

        @coordlib.event
        @dataclass
        class OrderPlaced:
            total: int

    When you decorate a method, its arguments form the event and its body applies the event. The body runs again each
    time the aggregate is loaded, so it must only assign to the aggregate and must not depend on anything else. If the
    method's only argument is an instance of a declared event class, that instance is the event.

    Args:
        name: The stored name of the type. It defaults to the name of the class or, for a method, a name such as
            "Account.deposited". Set it before you rename the method or class, or old events will not be recognised.
        upcasters: Functions that upgrade the fields of old events, given as a dict. The first converts version 1 to
            version 2, the second converts version 2 to version 3, and so on. New events use the latest version. Never
            remove an upcaster.
        formerly: Earlier names under which events of this type were stored.

    .. versionadded:: 0.1
    """

    def declare(target: Any) -> Any:
        return _mark(target, declared) if isinstance(target, type) else EventMethod(target, declared)

    name = plain_name(target) if isinstance(target, str) else None
    declared = Declaration(name, tuple(upcasters), tuple(map(plain_name, formerly)))
    return declare(target) if callable(target) else declare
