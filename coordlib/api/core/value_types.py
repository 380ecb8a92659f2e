"""
Values of a declared type: `cluster.map("orders", value_type=Order)`.

The type is one that `codec` stores, a dataclass, a pydantic model, a msgspec struct, an Enum, or a list, tuple, set, dict or
union of such types. An object is stored as the dict of its fields. Therefore:

* A field that an old value does not have gets its default. A field that the class does not have is ignored.
* Equal objects have the same bytes, so `compare_and_set` finds them.
* Without a `value_type` the values of the same map are dicts.

pydantic and msgspec convert and check their own objects. This module does not import them: an application with such a class
has imported its library.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from dataclasses import fields
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import cache, partial
from types import NoneType, UnionType
from typing import Any, Final, Literal, NewType, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from coordlib.api.core.codec import Codec, Unfit, decode_value, encode_value
from coordlib.errors import UsageError

__all__ = ["codec_for"]

_NOT_JSON: Final = (bytes, datetime, date, Decimal, UUID)
_PLAIN: Final = (NoneType, bool, int, float, str, *_NOT_JSON)
_CONTAINERS: Final = (dict, list, tuple, set, frozenset)


def codec_for(value_type: Any) -> Codec:
    """
    The codec for values of a type.

    `encode` raises UsageError if a value has another type, or if there is no way to store the type. `decode` raises Unfit if
    the data does not fit the type.
    """

    def encode(value: Any) -> bytes:
        try:
            return encode_value(_convert(value_type, value, is_stored=False))
        except Unfit as unfit:
            raise unfit.refusal() from None
        except RecursionError:
            raise UsageError("the value is nested too deeply, or contains itself. Nothing was sent") from None

    return Codec(encode, lambda data: _convert(value_type, decode_value(data), is_stored=True))


def _convert(kind: Any, value: Any, *, is_stored: bool) -> Any:
    """
    Convert a value of type `kind` to one that `codec` stores, or back if it `is_stored`.

    Raises:
        Unfit: It does not have this type.
        UsageError: There is no way to store this type.
    """
    if kind is Any:
        return value
    if kind is float and type(value) is int:  # as type checkers have it
        return float(value)
    if kind in _PLAIN:
        return _expect(kind, value)
    if isinstance(kind, type) and kind not in _CONTAINERS:
        return _restore(kind, value) if is_stored else _take_apart(kind, _expect(kind, value))
    if isinstance(kind, NewType):
        return _convert(kind.__supertype__, value, is_stored=is_stored)
    container, arguments = get_origin(kind) or kind, get_args(kind)
    if container in (Union, UnionType):
        return _convert_union(kind, value, is_stored)
    if container is Literal:
        if value not in arguments:
            raise Unfit(f"it must be one of {arguments}, and is {value!r:.50}")
        return value
    if container is dict:
        of = (*arguments, Any, Any)[1]
        return _convert_parts(_expect(dict, value).items(), lambda _: of, "[{!r:.50}]", is_stored)
    if container in (list, tuple, set, frozenset):
        is_set = container not in (list, tuple)
        _expect(list if is_set and is_stored else container, value)
        if container is tuple and arguments and arguments[-1] is not ...:
            if len(value) != len(arguments):
                raise Unfit(f"it must have {len(arguments)} items, and has {len(value)}")
        else:
            arguments = (*arguments, Any)[:1] * len(value)
        items = _convert_parts(enumerate(value), arguments.__getitem__, "[{}]", is_stored).values()
        return sorted(items, key=encode_value) if is_set and not is_stored else container(items)
    raise _unknown(kind)


def _expect(kind: type, value: Any) -> Any:
    # A subclass is refused, too: it would not come back as one.
    if type(value) is not kind:
        raise Unfit(f"it must be {kind.__name__}, and is {type(value).__name__}")
    return value


def _convert_parts(
    parts: Iterable[tuple[Any, Any]], kind_of: Callable[[Any], Any], place: str, is_stored: bool
) -> dict[Any, Any]:
    """Convert the fields or items of a value. `place` is how an error shows the name of a part."""
    converted = {}
    for name, value in parts:
        try:
            converted[name] = _convert(kind_of(name), value, is_stored=is_stored)
        except Unfit as unfit:
            unfit.path.append(place.format(name))
            raise
    return converted


def _convert_union(union: Any, value: Any, is_stored: bool) -> Any:
    """Convert by the first of its types that fits."""
    refusals = []
    for kind in sorted(get_args(union), key=lambda kind: kind is not type(value)):
        try:
            converted = _convert(kind, value, is_stored=is_stored)
        except Unfit as unfit:
            refusals.append(unfit)
            continue
        if not is_stored and type(_convert(union, converted, is_stored=True)) is not type(value):
            raise Unfit(f"it would come back as another type of {union}: they have the same fields")
        return converted
    refusal = max(refusals, key=lambda unfit: len(unfit.path))
    raise refusal if refusal.path else Unfit(f"it must be {union}, and is {type(value).__name__}")


# --- classes ----------------------------------------------------------------------------------------------


def _take_apart(kind: Any, value: Any) -> Any:
    """Convert an object to what is stored."""
    if issubclass(kind, Enum):
        return value.value
    if hasattr(kind, "__dataclass_fields__"):
        kinds = _fields(kind)
        parts = [(name, getattr(value, name)) for name in kinds]
        return _convert_parts(parts, kinds.__getitem__, ".{}", is_stored=False)
    if hasattr(kind, "model_dump"):
        try:
            parts = _model_parts(value)
            stored = _plain(parts)
        except ValueError as error:
            raise Unfit(f"it is not a valid {kind.__name__}: {error}") from None
        if _model_parts(_restore(kind, stored)) != parts:
            raise Unfit("it would come back changed")  # as a SecretStr, which becomes asterisks
        return stored
    if hasattr(kind, "__struct_fields__"):
        # A struct does not check its fields when it is made.
        return _struct_parts(_restore(kind, _struct_parts(value)))
    raise _unknown(kind)


def _restore(kind: Any, stored: Any) -> Any:
    """Make an object from what was stored."""
    if issubclass(kind, Enum):
        make = partial(kind, stored)
    elif hasattr(kind, "__dataclass_fields__"):
        kinds = _fields(kind)
        parts = [(name, part) for name, part in _expect(dict, stored).items() if name in kinds]
        make = partial(kind, **_convert_parts(parts, kinds.__getitem__, ".{}", is_stored=True))
    elif hasattr(kind, "model_validate"):
        make = partial(kind.model_validate, stored, strict=False, by_alias=False, by_name=True)
    elif hasattr(kind, "__struct_fields__"):
        make = partial(sys.modules["msgspec"].convert, stored, kind, builtin_types=_NOT_JSON, str_keys=True)
    else:
        raise _unknown(kind)
    try:
        return make()
    except Exception as error:  # classes check their fields as they like
        raise Unfit(f"it is not a valid {kind.__name__}: {_reason(error)}") from None


@cache
def _fields(kind: Any) -> dict[str, Any]:
    """The fields of a dataclass that its constructor takes, with their types."""
    try:
        hints = get_type_hints(kind)
    except NameError as error:
        raise UsageError(
            f"{error}, which {kind.__name__} needs. Define both in a module, not in a function"
        ) from None
    return {field.name: hints[field.name] for field in fields(kind) if field.init}


def _struct_parts(struct: Any) -> Any:
    to_builtins = sys.modules["msgspec"].to_builtins
    try:
        return to_builtins(struct, builtin_types=_NOT_JSON, str_keys=True, order="deterministic")
    except TypeError as error:
        raise Unfit(f"it has a set whose elements have no order, or an unknown type ({error})") from None


def _model_parts(model: Any) -> Any:
    return model.model_dump(by_alias=False, round_trip=True, warnings="error")


def _plain(value: Any) -> Any:
    """Convert what pydantic leaves as it is, for example sets and URLs."""
    if isinstance(value, set | frozenset):
        return sorted(map(_plain, value), key=encode_value)
    if type(value) in (list, tuple):
        return type(value)(map(_plain, value))
    if type(value) is dict:
        return {str(_plain(key)): _plain(part) for key, part in value.items()}
    return value if type(value) in _PLAIN else sys.modules["pydantic_core"].to_jsonable_python(value)


def _reason(error: Exception) -> str:
    """The first error that pydantic found, or the whole text of any other."""
    if not hasattr(error, "errors"):
        return str(error)
    first = error.errors()[0]
    return f"{'.'.join(map(str, first['loc']))}: {first['msg']}"


def _unknown(kind: Any) -> UsageError:
    return UsageError(
        f"there is no way to store values of type {kind}: use a dataclass, a pydantic model or a msgspec struct, or give the "
        "map a codec"
    )
