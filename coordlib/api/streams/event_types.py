"""
Event types, which convert between the instances of an event class and their stored form.

The fields of an event are encoded in the same way as map values (see `value_types`). Each stored event also records
the name of its type and the *schema version* of its fields. If that version is an old one, the application's
*upcasters* convert the fields to the current version before they are decoded.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from functools import cache
from typing import (
    Any,
    Final,
    NamedTuple,
    TypeVar,
)

from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.encoding.records import Each
from coordlib.api.encoding.renames import Rename, find_rename
from coordlib.api.encoding.unfit import Unfit, UnknownClass
from coordlib.api.encoding.value_types import TypedCodec
from coordlib.api.stored_names import NameUse
from coordlib.api.streams.events import NewEvent, RecordedEvent
from coordlib.errors import UsageError, ValueUnreadable

__all__ = [
    "Declaration",
    "EventType",
    "Upcaster",
    "attach_declaration",
    "category_of",
    "has_explicit_category",
    "is_event_class",
    "type_of",
]

T = TypeVar("T")

Upcaster = Callable[[dict[str, Any]], Mapping[str, Any]]
"""A function that converts the fields of an old event to the next schema version."""

_DECLARATION_ATTRIBUTE: Final = "__coordlib_event__"  # the attribute of an event class that holds its `Declaration`


class Declaration(NamedTuple):
    """The arguments of the `event` decorator and, for an event method, where it was declared."""

    name: str | None = None
    upcasters: tuple[Upcaster, ...] = ()
    formerly: tuple[str, ...] = ()
    owner: type | None = None  # the aggregate class or mixin that declares the method; None for an event class
    # The owner's category, with which `StoredNames` detects that two aggregates use one name by accident. It is empty
    # for an event class, and for a method that shares its name on purpose (see `EventMethod.is_shared`).
    category: str = ""


def attach_declaration(event_class: type[T], declared: Declaration) -> type[T]:
    setattr(event_class, _DECLARATION_ATTRIBUTE, declared)
    return event_class


def is_event_class(annotation: object) -> bool:
    """Return True for a class that has itself been decorated with `event`."""
    return isinstance(annotation, type) and _DECLARATION_ATTRIBUTE in vars(annotation)


class EventType:
    """
    A declared event type, which encodes and decodes the events of one class.

    Attributes:
        names: The type names under which its events may be stored. New events use the first name.
        uses: The same names, each with the class that declares it. `StoredNames` checks these for clashes.
        schema: The current schema version, which is the number of upcasters plus one.
    """

    def __init__(self, event_class: type[Any]) -> None:
        if inspect.isfunction(event_class):
            raise UsageError(f"{event_class.__qualname__} is not an event: decorate it with `@coordlib.event`")
        declared = vars(event_class).get(_DECLARATION_ATTRIBUTE, Declaration())
        self.names = (declared.name or event_class.__name__, *declared.formerly)
        origin = declared.owner or event_class
        is_explicit = bool(declared.name) or has_explicit_category(declared.owner)
        current = NameUse("event type", self.names[0], origin, is_explicit, declared.category)
        former = [current._replace(name=name, is_explicit=True, renamed_to=current.name) for name in declared.formerly]
        self.uses = [current, *former]
        self.event_class = event_class
        self.schema = len(declared.upcasters) + 1
        self._upcasters = declared.upcasters
        self._codec = TypedCodec(event_class)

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
                data = encode_value(fields, keeps_order=True)
            except Exception as error:
                raise _unreadable(stored, f"an upcaster has failed with {error!r}") from error
        try:
            return self._codec.decode(data)
        except Unfit as unfit:
            if rename := find_rename(self.event_class, decode_value(data)):
                raise _unreadable(stored, _upcaster_advice(rename)) from None
            advice = "Give new fields a default, or `event` an upcaster"
            if isinstance(unfit, UnknownClass):
                advice = "Use the version that wrote it, or give `event` an upcaster"
            raise _unreadable(stored, f"{unfit.place('event')}: {unfit.why}. {advice}") from None


def _upcaster_advice(rename: Rename) -> str:
    """Return the error text for a field that seems to have been renamed, whose value a default would hide."""
    old = rename.unknown[0]
    new = rename.missing[0]
    body = []
    indent = "    "
    holder = "fields"
    for step in rename.path:
        if isinstance(step, Each):
            body.append(f"{indent}for item in {holder}{'.values()' if step is Each.VALUE else ''} or ():")
            indent += "    "
            holder = "item"
        else:
            holder += f"[{step}]" if isinstance(step, int) else f".get({step!r}, {{}})"
    if rename.place:
        body.append(f"{indent}part = {holder}")
        holder = "part"
    type_check = "isinstance(part, dict) and " if rename.place else ""
    body.append(f"{indent}if {type_check}{old!r} in {holder}:")
    body.append(f"{indent}    {holder}[{new!r}] = {holder}.pop({old!r})")
    return (
        f"{rename.describe('the event')}. If a field was renamed, add an upcaster like this one at the end of "
        f"`@coordlib.event(upcasters=[...])`:\n\n{'\n'.join(['def upcast(fields):', *body, '    return fields'])}"
    )


def _unreadable(stored: NewEvent | RecordedEvent, why: str) -> ValueUnreadable:
    return ValueUnreadable(
        f"an event of type {stored.type!r} cannot be read: {why}",
        type=stored.type,
        schema=stored.schema,
        value=decode_value(stored.data),
    )


type_of: Callable[[Any], EventType] = cache(EventType)
"""Return the `EventType` of an event class."""


def category_of(owner: type) -> str:
    """Return the category of an aggregate class, which begins the names of its streams. For a mixin, use its name."""
    return getattr(owner, "_category", owner.__name__)


def has_explicit_category(owner: type | None) -> bool:
    """Return True if `owner` is an aggregate class that was declared with `category=`."""
    return getattr(owner, "_has_explicit_category", False)
