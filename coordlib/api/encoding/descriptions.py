"""
Descriptions of types, with which `streams.snapshots` notices that a class has changed since a snapshot was stored.

A snapshot holds a hash of the description, so the description of a type must be the same in every release. That is why
it leaves out the type arguments of base classes, and the defaults that `Mode.DESCRIBE` refuses.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from dataclasses import MISSING, fields
from enum import Enum
from typing import Any, Literal, NamedTuple, get_args, get_origin

from coordlib.api.encoding.codec import encode_value
from coordlib.api.encoding.converters import Mode, converter_for
from coordlib.api.encoding.hints import field_names, field_types, resolve

__all__ = ["describe"]


def describe(kind: Any, outer: tuple[Any, ...] = ()) -> str:
    """
    Return a recursive description of a type, covering the names, types and defaults of fields and the members of enums.

    The description is the same in every process, and does not change when a class with fields is renamed. `outer` lists
    the enclosing types, so that recursive types can be described.

    Raises:
        UsageError: An annotation is not a type.
    """
    kind = resolve(kind)
    if kind in outer:  # a recursive type refers to the enclosing one by its depth
        return f"^{outer.index(kind)}"
    origin = get_origin(kind) or kind
    arguments = get_args(kind)
    outer = (*outer, kind)
    if origin is Literal:
        return repr(arguments)
    if isinstance(origin, type) and issubclass(origin, Enum):
        return repr({member.name: member.value for member in origin})
    if field_names(origin) is None:  # a plain type, a collection or a union, such as "list[int[]]"
        name = getattr(origin, "__name__", "")
        return f"{name}[{','.join(describe(argument, outer) for argument in arguments)}]"
    parts = [
        f"{field.name}:{describe(field.hint, outer)}={_describe_default(field)}"
        for field in _declared_fields(origin, arguments)
    ]
    return f"({','.join(parts)})"


class _Field(NamedTuple):
    """A field of one of the application's classes. Each library has its own marker for a missing default or factory."""

    name: str
    hint: Any
    default: Any
    default_factory: Any


def _declared_fields(kind: Any, arguments: tuple[Any, ...]) -> list[_Field]:
    """Return the fields of the class `kind`. If it is generic, `arguments` are its type arguments."""
    if hasattr(kind, "__pydantic_fields__"):
        infos = kind.__pydantic_fields__.items()
        return [_Field(name, info.annotation, info.default, info.default_factory) for name, info in infos]
    hints = field_types(kind, arguments, follows_bases=False)
    if hasattr(kind, "__dataclass_fields__"):
        declared = fields(kind)
    elif hasattr(kind, "__struct_fields__"):
        declared = sys.modules["msgspec"].structs.fields(kind)
    else:  # a named tuple or a TypedDict
        defaults = getattr(kind, "_field_defaults", {})
        return [_Field(name, hint, defaults.get(name, MISSING), default_factory=None) for name, hint in hints.items()]
    return [_Field(field.name, hints[field.name], field.default, field.default_factory) for field in declared]


def _describe_default(field: _Field) -> str:
    """Return a field's encoded default value in hex, or "" if there is no constant default (as with a random id)."""
    # Without a default, `field.default` is a library's marker, which normally fails to encode. The application's
    # factory may raise too.
    with suppress(Exception):
        if callable(field.default_factory):  # call it twice to find out whether its result is constant
            default = field.default_factory()
            default_again = field.default_factory()
        else:
            default = field.default
            default_again = field.default
        to_builtin_types = converter_for(field.hint, Mode.DESCRIBE)
        encoded = encode_value(to_builtin_types(default))
        is_constant = encoded == encode_value(to_builtin_types(default_again))
        if is_constant:
            return encoded.hex()
    return ""
