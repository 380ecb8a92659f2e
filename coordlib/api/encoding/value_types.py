"""
Encoding of values with a declared type, as in `cluster.map("orders", value_type=Order)`.

The type can be anything that `codec` supports, a dataclass, a named tuple, a TypedDict, a pydantic model, a msgspec
struct, an Enum, or a list, tuple, set, dict or union of these. An object is stored as a dict of its fields, which has
two consequences:

* A field that is missing from an old value gets its default. For stored fields that the class lacks, see `versions`.
* If the same map is opened without a `value_type`, its values are dicts.

`TypedCodec` turns a value into built-in types with `converters`, and encodes the result with `codec`. A part of a value
that does not match its type raises the internal `Unfit`, which records where in the value that part is. The module also
has `describe`, with which `streams.snapshots` notices that a class has changed since a snapshot of it was stored.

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
from typing import (
    Any,
    Final,
    Literal,
    NamedTuple,
    get_args,
    get_origin,
)

from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.encoding.converters import converter_for, has_classes
from coordlib.api.encoding.hints import field_names, field_types, resolve
from coordlib.api.encoding.unfit import Unfit, invalid
from coordlib.errors import UsageError

__all__ = ["TypedCodec", "describe"]

_SCALARS: Final = frozenset([str, int, float, bytes])


class TypedCodec:
    """
    The encoder and decoder for values of `value_type`. `root` is the name of the value in error messages.

    Attributes:
        has_classes: True if values may contain instances of the application's classes, which can exist in several
            versions.
        restore: A function that builds the typed value from built-in types, which is the second step of `decode`.
    """

    def __init__(self, value_type: Any, root: str = "value") -> None:
        self.has_classes = has_classes(value_type)
        self.restore = converter_for(value_type, is_restoring=True)
        self._store = converter_for(value_type, is_restoring=False)  # the inverse: typed value -> built-in types
        self.root = root
        self.value_type = value_type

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


def _check_equal(value: Any, decoded: Any) -> None:
    """
    Check that `decoded`, the result of encoding and decoding `value`, is equal to `value`.

    Objects are compared field by field, because their own `==` may compare identities or ignore some fields.

    Raises:
        Unfit: The values differ.
    """
    kind = type(value)
    if value is decoded or (kind in _SCALARS and kind is type(decoded) and value == decoded):
        return
    names = _compared_attributes(kind)
    if names is not None:
        _check_attributes(value, decoded, names)
    elif isinstance(decoded, dict) and isinstance(value, abc.Mapping) and value.keys() == decoded.keys():
        _check_items(value, decoded, keys=value)
    elif isinstance(value, (list, tuple)) and isinstance(value, type(decoded)) and len(value) == len(decoded):
        # `value` may be of a subclass of the decoded type, but a list must not come back as a tuple, or the reverse.
        _check_items(value, decoded, keys=range(len(value)))
    else:
        try:
            is_equal = bool(value == decoded)
        except Exception as error:
            raise invalid("value", error) from None
        if not is_equal:
            raise Unfit(f"it would come back changed, as {decoded!r:.50}")


def _find_compared_attributes(kind: type) -> list[str] | None:
    """Return the attributes by which instances of `kind` are compared, or None if they are compared in another way."""
    names = None if issubclass(kind, tuple) else field_names(kind)  # a named tuple is compared item by item
    if names is None:
        return None
    # pydantic keeps private attributes and extra fields apart from the declared fields.
    hidden = [name for name in ("__pydantic_private__", "__pydantic_extra__") if hasattr(kind, name)]
    return [*names, *hidden]


_compared_attributes: Callable[[Any], list[str] | None] = cache(_find_compared_attributes)


def _check_attributes(value: Any, decoded: Any, names: Iterable[str]) -> None:
    if type(decoded) is not type(value):
        raise Unfit(f"it would come back as another type, {type(decoded).__name__}")
    for name in names:
        try:
            _check_equal(getattr(value, name, None), getattr(decoded, name, None))
        except Unfit as unfit:
            unfit.path.append(f".{name}")
            raise


def _check_items(value: Any, decoded: Any, keys: Iterable[Any]) -> None:
    for key in keys:
        try:
            _check_equal(value[key], decoded[key])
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
    hints = field_types(kind, arguments)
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
        to_builtin_types = converter_for(field.hint, is_restoring=False)
        encoded = encode_value(to_builtin_types(default))
        is_constant = encoded == encode_value(to_builtin_types(default_again))
        if is_constant:
            return encoded.hex()
    return ""
