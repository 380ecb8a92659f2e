"""
The methods of aggregates that are declared as events::

    class Account(coordlib.Aggregate):
        @coordlib.event
        def deposited(self, amount: int) -> None: ...

The decorator replaces `deposited` with an `EventMethod`, which generates an event class with the field `amount`. By
default, these events are stored under the name "Account.deposited": the aggregate's category, followed by the method's
name.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from dataclasses import MISSING, field, make_dataclass
from functools import cached_property, partial
from typing import (
    Any,
    Concatenate,
    Generic,
    NamedTuple,
    ParamSpec,
    get_type_hints,
    overload,
)

from coordlib.api.streams.event_types import (
    Declaration,
    EventType,
    attach_declaration,
    category_of,
    is_event_class,
    type_of,
)
from coordlib.errors import FlavourError, UsageError

__all__ = ["EventMethod"]

P = ParamSpec("P")


class _FieldSpec(NamedTuple):
    """One field of a generated event class, in the form that `make_dataclass` takes."""

    name: str
    annotation: Any
    options: Any  # the result of `dataclasses.field`


def _defers_its_body(function: Callable[..., Any]) -> bool:
    checks = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
    return any(check(function) for check in checks)


class EventMethod(Generic[P]):
    """
    An aggregate's method that has been declared as an event. Its arguments are the fields of the event.

    Calling it on an instance, as in `account.deposited(100)`, records and applies the event. Calling it on the class,
    as in `Account.deposited(100)`, only returns the event object.

    The method also serves as a key in a dict of handlers. If `Order` and `Invoice` inherit `cancelled`, they may need
    different handlers, so `Order.cancelled` and `Invoice.cancelled` each return their own `_InheritedMethod`.
    """

    def __init__(self, function: Callable[Concatenate[Any, P], None], declared: Declaration) -> None:
        if _defers_its_body(inspect.unwrap(function, stop=_defers_its_body)):
            raise FlavourError(
                f"the event method {function.__name__} is an `async def` or a generator, so its body would never run. "
                "Use a plain `def` without `yield`, even with an AsyncCluster, and do any I/O before you call it"
            )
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
            return partial(aggregate._cause, self)  # calling this records and applies the event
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
        Return True if several aggregate classes may store events under `name` through this method or one it overrides.

        A reader must then use the category of an event's stream to tell whose event it is. That happens if the method
        appears in the bodies of several classes, overrides one with the same stored name, or is inherited.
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
        return self.type.event_class(*args, **kwargs)

    @cached_property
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

    @cached_property
    def _takes_event_object(self) -> bool:
        """True if the method takes the whole event as a single argument, instead of one argument per field."""
        return len(self._fields) == 1 and is_event_class(self._fields[0].annotation)

    @cached_property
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
        # The category is used to detect two aggregates that use one name by accident. A shared name is no accident.
        category = "" if self.is_shared(stored_name) else category_of(owner)
        declared = self._declared._replace(owner=owner, category=category)
        event_class = make_dataclass(default_name, self._fields, frozen=True)
        return type_of(attach_declaration(event_class, declared))

    def apply(self, aggregate: object, event: Any) -> None:
        """Apply `event` to `aggregate` by running the body of the method."""
        if self._takes_event_object:
            self._function(aggregate, event)
        else:
            self._function(aggregate, **vars(event))


class _InheritedMethod(EventMethod[P]):
    """
    An event method as seen through a class that inherits it.

    It has the same events as the original, but is a separate key in a dict of handlers.
    """

    def __init__(self, original: EventMethod[P], reached_through: type) -> None:
        super().__init__(original._function, original._declared)
        self._original = original
        self._owners.append(reached_through)

    def __set_name__(self, owner: type, name: str) -> None:
        self._original.__set_name__(owner, name)

    def is_shared(self, name: str) -> bool:
        return True

    @cached_property
    def type(self) -> EventType:
        return self._original.type
