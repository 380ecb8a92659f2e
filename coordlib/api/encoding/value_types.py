"""
Encoding of values with a declared type, as in `cluster.map("orders", value_type=Order)`.

The type can be anything that `codec` supports, a dataclass, a named tuple, a TypedDict, a pydantic model, a msgspec
struct, an Enum, or a list, tuple, set, dict or union of these. An object is stored as a dict of its fields, which has
two consequences:

* A field that is missing from an old value gets its default. For stored fields that the class lacks, see `versions`.
* If the same map is opened without a `value_type`, its values are dicts.

Invariant: decoding a value gives an equal value. Each value is decoded again before it is stored, and rejected if it
differs.
"""

from __future__ import annotations

import sys
from collections import abc
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import MISSING, fields
from enum import Enum
from functools import cache
from types import UnionType
from typing import (
    Any,
    Final,
    Literal,
    get_args,
    get_origin,
)

from coordlib.api.encoding.codec import Unfit, decode_value, encode_value
from coordlib.api.encoding.converters import converter_for, has_classes, invalid
from coordlib.api.encoding.hints import field_names, field_types, resolve
from coordlib.errors import UsageError

__all__ = ["TypedCodec", "describe"]

_SCALARS: Final = frozenset([str, int, float, bytes])


class TypedCodec:
    """
    The encoder and decoder for values of `value_type`. `root` is the name of the value in error messages.

    Attributes:
        has_classes: True if values may contain instances of the application's classes, which can exist in several
            versions.
        restore: Like `decode`, but for a result of `decode_value`.
    """

    def __init__(self, value_type: Any, root: str = "value") -> None:
        self.has_classes = has_classes(value_type)
        self.restore = converter_for(value_type, is_stored=True)
        self._store = converter_for(value_type, is_stored=False)
        self.root = root

    def encode(self, value: Any, *, source: bytes | None = None) -> bytes:
        """
        Encode `value`, and check that the result is decoded as an equal value.

        Args:
            source: The data that `value` has just been decoded from. If the result is the same, it needs no check.

        Raises:
            UsageError: The value has the wrong type, would come back changed, or has a type that cannot be stored.
        """
        try:
            data = encode_value(self._store(value), self.root)
            if data != source:
                _check_equal(value, self.decode(data))
        except Unfit as unfit:
            raise unfit.refusal(self.root) from None
        except RecursionError:
            raise UsageError("the value is nested too deeply, or contains itself. Nothing was sent") from None
        return data

    def decode(self, data: bytes) -> Any:
        """Decode a value. Raise `Unfit` if the data does not match the type."""
        return self.restore(decode_value(data))


def _check_equal(value: Any, back: Any) -> None:
    """
    Check that `back`, the result of encoding and decoding `value`, is equal to `value`.

    Objects are compared field by field, because their own `==` may compare identities or ignore some fields.

    Raises:
        Unfit: The values differ.
    """
    kind = type(value)
    if value is back or (kind in _SCALARS and kind is type(back) and value == back):
        return
    names = _compared_attributes(kind)
    if names is not None:
        _check_attributes(value, back, names)
    elif isinstance(back, dict) and isinstance(value, abc.Mapping) and value.keys() == back.keys():
        _check_items(value, back, value)
    elif isinstance(value, (list, tuple)) and isinstance(value, type(back)) and len(value) == len(back):
        _check_items(value, back, range(len(value)))
    else:
        try:
            is_equal = bool(value == back)
        except Exception as error:
            raise invalid("value", error) from None
        if not is_equal:
            raise Unfit(f"it would come back changed, as {back!r:.50}")


def _find_compared_attributes(kind: type) -> list[str] | None:
    """Return the attributes by which instances of `kind` are compared, or None if they are compared in another way."""
    names = None if issubclass(kind, tuple) else field_names(kind)
    if names is None:
        return None
    hidden = [name for name in ("__pydantic_private__", "__pydantic_extra__") if hasattr(kind, name)]
    return [*names, *hidden]


_compared_attributes: Callable[[Any], list[str] | None] = cache(_find_compared_attributes)


def _check_attributes(value: Any, back: Any, names: Iterable[str]) -> None:
    if type(back) is not type(value):
        raise Unfit(f"it would come back as another type, {type(back).__name__}")
    for name in names:
        try:
            _check_equal(getattr(value, name, None), getattr(back, name, None))
        except Unfit as unfit:
            unfit.path.append(f".{name}")
            raise


def _check_items(value: Any, back: Any, keys: Iterable[Any]) -> None:
    for key in keys:
        try:
            _check_equal(value[key], back[key])
        except Unfit as unfit:
            unfit.path.append(f"[{key!r:.50}]")
            raise


def describe(kind: Any, outer: tuple[Any, ...] = ()) -> str:
    """
    Return a recursive description of a type, covering the names, types and defaults of fields and the members of enums.

    The description is the same in every process, and does not change when a class with fields is renamed. `outer` lists
    the enclosing types, so that recursive types can be described.

    Raises:
        UsageError: An annotation is not a type.
    """
    kind = resolve(kind)
    if kind in outer:
        return f"^{outer.index(kind)}"
    origin = get_origin(kind) or kind
    arguments = get_args(kind)
    outer = (*outer, kind)
    if origin is Literal:
        return repr(arguments)
    if isinstance(origin, type) and issubclass(origin, Enum):
        return repr({member.name: member.value for member in origin})
    if field_names(origin) is None:
        name = "Union" if origin is UnionType else getattr(origin, "__name__", "")
        return f"{name}[{','.join(describe(argument, outer) for argument in arguments)}]"
    parts = [
        f"{name}:{describe(hint, outer)}={_describe_default(hint, default, factory)}"
        for name, hint, default, factory in _declarations(origin, arguments)
    ]
    return f"({','.join(parts)})"


def _declarations(kind: Any, arguments: tuple[Any, ...]) -> list[tuple[str, Any, Any, Any]]:
    """Return the name, type, default and default factory of each field of the class `kind`."""
    if hasattr(kind, "__pydantic_fields__"):
        infos = kind.__pydantic_fields__.items()
        return [(name, info.annotation, info.default, info.default_factory) for name, info in infos]
    hints = field_types(kind, arguments)
    if hasattr(kind, "__dataclass_fields__"):
        declared = fields(kind)
    elif hasattr(kind, "__struct_fields__"):
        declared = sys.modules["msgspec"].structs.fields(kind)
    else:
        defaults = getattr(kind, "_field_defaults", {})
        return [(name, hint, defaults.get(name, MISSING), None) for name, hint in hints.items()]
    return [(each.name, hints[each.name], each.default, each.default_factory) for each in declared]


def _describe_default(kind: Any, default: Any, factory: Any) -> str:
    """Return a field's encoded default value in hex, or "" if there is no constant default (as with a random id)."""
    with suppress(Exception):  # the application's factory may raise too
        values = (factory(), factory()) if callable(factory) else (default, default)
        store = converter_for(kind, is_stored=False)
        first, second = (encode_value(store(value)) for value in values)
        if first == second:
            return first.hex()
    return ""
