"""
Events as Python objects: how event types are declared, how events are stored, and how old versions of them are read.

The application declares an event type with the decorator `event`, in one of two ways:

* On a class (`@event class OrderPlaced`), whose instances are the events.
* On a method of an *aggregate*, which is an object whose state is built from its events
  (`@event def deposited(self, amount: int)`). The method becomes an `EventMethod`, which generates a dataclass with one
  field for each parameter.

Either way, an `EventType` encodes and decodes the instances of that class, in the same way as map values (see
`value_types`). Each stored event records the *stored name* of its type, and the *schema version* of its fields.
*Upcasters* are the application's functions that convert the fields of old events to the current schema version.

The default stored name of a method is "<category>.<method>", such as "Account.deposited". An aggregate's *category* is
the prefix of the names of its streams, and defaults to the name of its class.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import MISSING, field, make_dataclass
from functools import cache, partial
from typing import (
    Any,
    Concatenate,
    Final,
    Generic,
    NamedTuple,
    ParamSpec,
    Protocol,
    TypeVar,
    get_type_hints,
    overload,
)

from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.encoding.unfit import Unfit
from coordlib.api.encoding.value_types import TypedCodec
from coordlib.api.stored_names import NameUse
from coordlib.config.model import plain_name
from coordlib.errors import UsageError, ValueUnreadable
from coordlib.system import fork

__all__ = [
    "EventMethod",
    "EventType",
    "NewEvent",
    "RecordedEvent",
    "Upcaster",
    "category_of",
    "event",
    "has_explicit_category",
    "reader_of",
    "type_of",
]

P = ParamSpec("P")
T = TypeVar("T")

Upcaster = Callable[[dict[str, Any]], Mapping[str, Any]]
"""A function that converts the fields of an old event to the next schema version."""

_DECLARATION_ATTRIBUTE: Final = "__coordlib_event__"  # the attribute of an event class that holds its `Declaration`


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
    """The arguments of the `event` decorator and, for an event method, where it was declared."""

    name: str | None = None
    upcasters: tuple[Upcaster, ...] = ()
    formerly: tuple[str, ...] = ()
    owner: type | None = None  # the aggregate class or mixin that declares the method; None for an event class
    # The owner's category, with which `StoredNames` detects that two aggregates use one name by accident. It is empty
    # for an event class, and for a method that shares its name on purpose (see `EventMethod.is_shared`).
    category: str = ""


class EventType:
    """
    A declared event type, which encodes and decodes the events of one class.

    Attributes:
        names: The type names under which its events may be stored. New events use the first name.
        uses: The same names, each with the class that declares it. `StoredNames` checks these for clashes.
        content: The class of the events.
        schema: The current schema version, which is the number of upcasters plus one.
    """

    def __init__(self, content: type[Any]) -> None:
        if inspect.isfunction(content):
            raise UsageError(f"{content.__qualname__} is not an event: decorate it with `@coordlib.event`")
        declared = vars(content).get(_DECLARATION_ATTRIBUTE, Declaration())
        self.names = (declared.name or content.__name__, *declared.formerly)
        origin = declared.owner or content
        is_explicit = bool(declared.name) or has_explicit_category(declared.owner)
        current = NameUse("event type", self.names[0], origin, is_explicit, declared.category)
        former = [current._replace(name=name, is_explicit=True, renamed_to=current.name) for name in declared.formerly]
        self.uses = [current, *former]
        self.content = content
        self.schema = len(declared.upcasters) + 1
        self._upcasters = declared.upcasters
        self._codec = TypedCodec(content)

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
                for upcast in self._upcasters[stored.schema - 1 :]:  # the upcaster at index 0 reads version 1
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


def category_of(owner: type) -> str:
    """Return the category of an aggregate class. A mixin has none, so its name is used instead."""
    return getattr(owner, "_category", owner.__name__)


def has_explicit_category(owner: type | None) -> bool:
    """Return True if `owner` is an aggregate class that was declared with `category=`."""
    return getattr(owner, "_has_explicit_category", False)


class _FieldSpec(NamedTuple):
    """One field of a generated event class, in the form that `make_dataclass` takes."""

    name: str
    annotation: Any
    options: Any  # the result of `dataclasses.field`


class EventMethod(Generic[P]):
    """
    An aggregate's method that has been declared as an event. Its arguments are the fields of the event.

    Calling it on an instance, as in `account.deposited(100)`, records and applies the event. Calling it on the class,
    as in `Account.deposited(100)`, only returns the event object.

    The method also serves as a key in a dict of handlers. If `Order` and `Invoice` inherit `cancelled`, they may need
    different handlers, so `Order.cancelled` and `Invoice.cancelled` each return their own `_InheritedMethod`.
    """

    def __init__(self, function: Callable[Concatenate[Any, P], None], declared: Declaration) -> None:
        self._function: Callable[..., None] = function
        self._declared = declared
        # The classes whose bodies contain this method. The first one defines it. Any others have borrowed it with an
        # assignment such as `cancelled = Order.cancelled`.
        self._owners: list[type] = []
        self._inherited: dict[type, EventMethod[P]] = {}  # this method as seen through each subclass
        self.__doc__ = function.__doc__
        self.__name__ = function.__name__

    def __set_name__(self, owner: type, name: str) -> None:
        self._owners.append(owner)

    def __repr__(self) -> str:
        return f"<event {self.type.names[0]}>"

    @overload
    def __get__(self, aggregate: None, owner: type) -> EventMethod[P]: ...

    @overload
    def __get__(self, aggregate: object, owner: type) -> Callable[P, None]: ...

    def __get__(self, aggregate: Any, owner: type) -> EventMethod[P] | Callable[P, None]:
        if aggregate is not None:
            return partial(aggregate._cause, self)
        if not self._owners or owner is self.reached_through:
            return self
        inherited = self._inherited.get(owner)
        if inherited is None:  # if two threads get here together, `setdefault` gives both the same object
            inherited = self._inherited.setdefault(owner, _InheritedMethod(self, owner))
        return inherited

    @property
    def reached_through(self) -> type:
        """The class through which the method was reached, such as `Order` for `Order.cancelled`."""
        # This object is reached only through its first owner, because `__get__` gives other classes their own object.
        return self._owners[0]

    def is_shared(self, name: str) -> bool:
        """
        Return True if the stored name `name` is not enough to tell that an event belongs to this method's class.

        That is the case if another class has borrowed the method, if the method overrides one with the same stored
        name, or if it is inherited (see `_InheritedMethod`).
        """
        if len(self._owners) > 1:
            return True
        return any(name in method.type.names for method in self._overridden_methods())

    def _overridden_methods(self) -> Iterator[EventMethod[Any]]:
        """Yield the event methods of base classes that have the same name as this one."""
        for owner in self._owners:
            for base in owner.__mro__[1:]:
                for attribute in vars(base).values():
                    if isinstance(attribute, EventMethod) and attribute.__name__ == self.__name__:
                        yield attribute

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Build and return the event object without changing any aggregate."""
        # An override might call `Base.deposited(self, amount)` to run the inherited body, which would not work.
        is_given_aggregate = bool(args) and isinstance(args[0], tuple(self._owners))
        if is_given_aggregate and getattr(args[0], "_is_applying", False):
            raise UsageError(
                f"{self.reached_through.__name__}.{self.__name__}(self) only builds an event, and does not run the "
                f"method. Use super().{self.__name__}()"
            )
        if self._takes_event_object:
            # The only argument is the event, but it may have been passed by keyword. None stands in for `self`.
            bound = inspect.signature(self._function).bind(None, *args, **kwargs)
            return bound.args[1]  # the argument after `self`
        return self.type.content(*args, **kwargs)

    @fork.cached_property
    def _fields(self) -> list[_FieldSpec]:
        """The fields of the event, one for each of the method's parameters."""
        try:
            hints = get_type_hints(self._function)
        except NameError as error:
            raise UsageError(
                f"{error}, which the event {self.__name__} needs. Define both in a module, not in a function"
            ) from None
        fields = []
        parameters = list(inspect.signature(self._function).parameters.values())
        for parameter in parameters[1:]:  # skip `self`
            if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
                raise UsageError(
                    f"{self.__name__} has the parameter {parameter}, but the fields of an event need names"
                )
            default = MISSING if parameter.default is parameter.empty else parameter.default
            is_keyword = parameter.kind is parameter.KEYWORD_ONLY
            annotation = hints.get(parameter.name, Any)
            fields.append(_FieldSpec(parameter.name, annotation, field(default=default, kw_only=is_keyword)))
        return fields

    @fork.cached_property
    def _takes_event_object(self) -> bool:
        """True if the method takes the whole event as a single argument, instead of one argument per field."""
        if len(self._fields) != 1:
            return False
        annotation = self._fields[0].annotation
        return isinstance(annotation, type) and _DECLARATION_ATTRIBUTE in vars(annotation)

    @fork.cached_property
    def type(self) -> EventType:
        """The `EventType` that encodes and decodes this method's events."""
        if self._takes_event_object:
            if self._declared != Declaration():
                raise UsageError(f"{self.__name__} has an event of its own class: declare its name and upcasters there")
            event_class = self._fields[0].annotation
            return type_of(event_class)
        # A borrowed method is named after the last class that has borrowed it by the time of this first use.
        owner = self._owners[-1]
        default_name = f"{category_of(owner)}.{self.__name__}"
        stored_name = self._declared.name or default_name
        category = "" if self.is_shared(stored_name) else category_of(owner)
        declared = self._declared._replace(owner=owner, category=category)
        event_class = make_dataclass(default_name, self._fields, frozen=True)
        return type_of(_attach_declaration(event_class, declared))

    def apply(self, aggregate: object, event: Any) -> None:
        """Apply `event` to `aggregate` by running the body of the method."""
        if self._takes_event_object:
            self._function(aggregate, event)
        else:
            self._function(aggregate, **vars(event))


class _InheritedMethod(EventMethod[P]):
    """
    An event method as seen through a class that inherits it.

    It has the same events as the original, but is a separate key in a dict of handlers. See `selection`.
    """

    def __init__(self, original: EventMethod[P], reached_through: type) -> None:
        super().__init__(original._function, original._declared)
        self._original = original
        self._owners.append(reached_through)

    def __set_name__(self, owner: type, name: str) -> None:
        self._original.__set_name__(owner, name)

    def is_shared(self, name: str) -> bool:
        return True

    @fork.cached_property
    def type(self) -> EventType:
        return self._original.type


def _attach_declaration(content: type[T], declared: Declaration) -> type[T]:
    setattr(content, _DECLARATION_ATTRIBUTE, declared)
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
        name: The stored name of the type, passed by position, as in `@coordlib.event("Deposited")`. It defaults to the
            name of the class or, for a method, a name such as "Account.deposited". Set it before you rename the method
            or class, or old events will not be recognised.
            Names are cluster-wide, so a cluster object raises UsageError for a second class with the same default name.
        upcasters: Functions that upgrade the fields of old events, given as a dict. The first converts version 1 to
            version 2, the second converts version 2 to version 3, and so on. New events use the latest version. Never
            remove an upcaster.
        formerly: Earlier names under which events of this type were stored.

    .. versionadded:: 0.1
    """

    def declare(target: Any) -> Any:
        if isinstance(target, type):
            return _attach_declaration(target, declared)
        return EventMethod(target, declared)

    # `target` is the `name` in `@event("name")`, the class or method in a bare `@event`, and otherwise None.
    name = plain_name(target) if isinstance(target, str) else None
    declared = Declaration(name, tuple(upcasters), tuple(map(plain_name, formerly)))
    if callable(target):  # used as `@event`, without parentheses
        return declare(target)
    return declare
