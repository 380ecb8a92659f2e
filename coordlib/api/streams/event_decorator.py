"""The decorator `coordlib.event`, which declares a class, or a method of an aggregate, as an event."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import (
    Any,
    Concatenate,
    ParamSpec,
    Protocol,
    TypeVar,
    overload,
)

from coordlib.api.streams.event_methods import EventMethod
from coordlib.api.streams.event_types import Declaration, Upcaster, attach_declaration
from coordlib.config.model import plain_name

__all__ = ["event"]

P = ParamSpec("P")
T = TypeVar("T")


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

    To let two classes share a name, declare that name explicitly on both. Redefining a class is always allowed. In the
    following cases, a name clash logs a warning instead of raising an error:

    * Only one of the two classes declares the name explicitly.
    * A subclass has the same name as its base class.
    * Both classes list the name in `formerly`.
    * Methods of unrelated aggregates declare the same name.
    * Both classes are used only within a single stream, category or aggregate.

    Args:
        name: The stored name of the type, passed by position, as in `@coordlib.event("Deposited")`. It defaults to the
            name of the class or, for a method, a name such as "Account.deposited". Set it before you rename the method
            or class, or old events will not be recognised.
            Names are cluster-wide, so a cluster object raises UsageError for a second class with the same default name.
        upcasters: Functions that upgrade the fields of old events, given as a dict. The first converts version 1 to
            version 2, the second converts version 2 to version 3, and so on. New events use the latest version. Never
            remove an upcaster.
        formerly: Earlier names under which events of this type were stored.

    Raises:
        FlavourError: The method is an `async def` or a generator, or wraps one.
    """

    def declare(target: Any) -> Any:
        if isinstance(target, type):
            return attach_declaration(target, declared)
        return EventMethod(target, declared)

    # `target` is the `name` in `@event("name")`, the class or method in a bare `@event`, and otherwise None.
    name = plain_name(target) if isinstance(target, str) else None
    declared = Declaration(name, tuple(upcasters), tuple(map(plain_name, formerly)))
    if callable(target):  # used as `@event`, without parentheses
        return declare(target)
    return declare
