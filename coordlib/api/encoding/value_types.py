"""
Encoding of values with a declared type, as in `cluster.map("orders", value_type=Order)`.

The type can be anything that `codec` supports, a dataclass, a named tuple, a TypedDict, a pydantic model, a msgspec
struct, an Enum, or a list, tuple, set, dict or union of these. An object is stored as a dict of its fields, which has
two consequences:

* A field that is missing from an old value gets its default. For stored fields that the class lacks, see `versions`.
* If the same map is opened without a `value_type`, its values are dicts.

Invariant: decoding a value gives an equal value. Each value is decoded again before it is stored, and rejected if it
differs.

pydantic and msgspec convert and validate their own objects. This module does not import them, because an application
that has such a class has already imported the library.
"""

from __future__ import annotations

import sys
from collections import abc
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import MISSING, fields
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import cache, partial
from itertools import groupby
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NewType,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)
from uuid import UUID

from coordlib.api.encoding.codec import DECIMAL_DIGITS_MAX, Codec, Unfit, decode_value, encode_value
from coordlib.errors import UsageError

__all__ = ["TypedCodec", "codec_for", "describe", "field_names"]


def _unpatched(kind: type) -> type:
    """Return the real class of `datetime`. This module may be loaded while freezegun has swapped it for a subclass."""
    return next(base for base in kind.__mro__ if base.__module__ == "datetime")


_NOT_JSON: Final = (bytes, _unpatched(datetime), _unpatched(date), Decimal, UUID)
_PLAIN: Final[dict[type, Callable[[Any], Any]]] = {
    NoneType: lambda _: None,
    bool: bool,
    int: int.__int__,
    float: float.__float__,
    str: str.__str__,
    bytes: bytes.__bytes__,
    _unpatched(datetime): lambda value: datetime.combine(value.date(), value.timetz()),
    _unpatched(date): lambda value: date(value.year, value.month, value.day),
    Decimal: Decimal,
    UUID: lambda value: UUID(int=value.int),
}
"""The types that `codec` stores, each with a function that converts an instance of a subclass to the exact type."""

EQUAL_HASHES_MAX: Final = 64
"""The maximum number of items in one set, or keys in one dict, that may have the same hash."""

_DICTS: Final = (dict, abc.Mapping, abc.MutableMapping)
_SETS: Final[dict[type, Any]] = {set: set, frozenset: frozenset, abc.Set: frozenset, abc.MutableSet: set}
_SEQUENCES: Final = (list, tuple, abc.Sequence, abc.MutableSequence)
_BUILT_IN: Final = frozenset([*_PLAIN, *_DICTS, *_SETS, *_SEQUENCES, Any, Union, UnionType])


class TypedCodec(Codec):
    """
    The codec for a map's `value_type`.

    Attributes:
        has_classes: True if values may contain instances of the application's classes, which can exist in several
            versions.
    """

    has_classes: bool


def codec_for(value_type: Any, root: str = "value") -> TypedCodec:
    """
    Return a codec for values of `value_type`. `root` is the name of the value in error messages.

    The codec's `encode` raises UsageError if a value has the wrong type, would not be decoded as an equal value, or has
    a type that cannot be stored. Its `decode` raises Unfit if the data does not match the type.
    """

    def decode(data: bytes) -> Any:
        return _convert(value_type, decode_value(data), is_stored=True)

    def encode(value: Any) -> bytes:
        try:
            data = encode_value(_convert(value_type, value, is_stored=False), root)
            _check_equal(value, decode(data))
        except Unfit as unfit:
            raise unfit.refusal(root) from None
        except RecursionError:
            raise UsageError("the value is nested too deeply, or contains itself. Nothing was sent") from None
        return data

    codec = TypedCodec(encode, decode)
    codec.has_classes = _has_classes(value_type)
    return codec


def _resolve(kind: Any) -> Any:
    """Return the underlying type of a NewType, type alias, or `Annotated` or `Final` annotation."""
    if isinstance(kind, NewType):
        return _resolve(kind.__supertype__)
    if type(kind).__name__ == "TypeAliasType":  # the `type` statement of Python 3.12
        return _resolve(kind.__value__)
    if get_origin(kind) in (Annotated, Final):
        return _resolve(get_args(kind)[0])
    if kind is object or kind is Final or isinstance(kind, TypeVar):
        return Any
    return NoneType if kind is None else kind


def _has_classes(kind: Any) -> bool:
    try:
        kind = _resolve(kind)
        origin = get_origin(kind) or kind
        is_class = isinstance(origin, type) and origin not in _BUILT_IN
        return is_class or any(map(_has_classes, get_args(kind)))
    except RecursionError:  # an alias that contains itself
        return True


def _convert(kind: Any, value: Any, *, is_stored: bool) -> Any:
    """
    Convert a value of type `kind` to a form that `codec` can store or, if `is_stored` is true, convert it back.

    Raises:
        Unfit: The value does not match the type.
        UsageError: The type cannot be stored.
    """
    if kind is type(value) and kind in _PLAIN:
        return value
    origin, arguments = kind, ()
    # Skipped for plain classes, where it would take a fifth of the replay time.
    if type(kind) is not type or kind is object:
        kind = _resolve(kind)
        origin, arguments = get_origin(kind) or kind, get_args(kind)
    if kind is Any:
        return value
    if origin in (Union, UnionType):
        return _convert_union(kind, value, is_stored)
    if origin is Literal:
        return _convert_literal(arguments, value, is_stored)
    if not isinstance(origin, type):
        raise _unknown(kind)
    if origin in _PLAIN:
        return _convert_plain(origin, value)
    if origin in _DICTS:
        return _convert_dict(arguments, _expect(abc.Mapping, value), is_stored)
    if origin in _SETS or origin in _SEQUENCES:
        return _convert_items(origin, arguments, value, is_stored)
    return _restore(origin, arguments, value) if is_stored else _to_stored(origin, arguments, value)


def _expect(kind: type, value: Any) -> Any:
    # Type checkers accept a datetime as a date, but it never compares equal to one.
    if not isinstance(value, kind) or (kind is date and isinstance(value, datetime)):
        name = "dict" if kind is abc.Mapping else kind.__name__
        raise Unfit(f"it must be {name}, and is {type(value).__name__}")
    return value


def _convert_plain(kind: type, value: Any) -> Any:
    if kind is float and isinstance(value, int):  # type checkers accept an int as a float
        return float(value) if abs(value) <= 1 << 53 else int(value)  # a float would round a larger one
    return _PLAIN[kind](_expect(kind, value))


def _convert_literal(options: tuple[Any, ...], value: Any, is_stored: bool) -> Any:
    for option in options:
        stored = option.value if isinstance(option, Enum) else option
        if value == (stored if is_stored else option):
            return option if is_stored else stored
    raise Unfit(f"it must be one of {options}, and is {value!r:.50}")


def _convert_dict(arguments: tuple[Any, ...], value: Any, is_stored: bool) -> dict[Any, Any]:
    """
    Convert the keys and values of a dict to or from their stored form.

    Integer keys are stored as strings, as in JSON.
    """
    key_kind, kind = (*arguments, Any, Any)[:2]

    def convert_key(key: Any) -> Any:
        try:
            key = _convert(key_kind, key, is_stored=is_stored)
        except Unfit as unfit:
            is_number = type(key) is str and len(key) <= DECIMAL_DIGITS_MAX and key.removeprefix("-").isdecimal()
            if not (is_stored and is_number):
                raise Unfit(f"its key {key!r:.50} has a wrong type: {unfit.why}") from None
            return _convert(key_kind, int(key), is_stored=True)
        return str(key) if type(key) is int and not is_stored else key

    parts = _convert_parts(value.items(), lambda _: kind, "[{!r:.50}]", is_stored)
    keys = list(map(convert_key, parts))
    _check_hashes(keys)
    return dict(zip(keys, parts.values(), strict=True))


def _check_hashes(items: Collection[Any]) -> None:
    """
    Raise `Unfit` if too many items have the same hash, because building a set of them would take quadratic time.

    An attacker could choose such items, because the hashes of numbers and UUIDs are predictable.
    """
    if len(items) > EQUAL_HASHES_MAX:
        hashes = _call(lambda: sorted(map(hash, items)), "set")
        if any(len(list(equal)) > EQUAL_HASHES_MAX for _, equal in groupby(hashes)):
            raise Unfit(f"more than {EQUAL_HASHES_MAX} of its items have the same hash; use a list")


def _convert_items(origin: type, arguments: tuple[Any, ...], value: Any, is_stored: bool) -> Any:
    """Convert a sequence or a set to or from its stored form. A set is stored as a sorted list."""
    is_set = origin in _SETS
    _expect(list if is_set and is_stored else origin, value)
    if origin is tuple and arguments and arguments[-1] is not ...:
        if len(value) != len(arguments):
            raise Unfit(f"it must have {len(arguments)} items, and has {len(value)}")
    else:
        arguments = (*arguments, Any)[:1] * len(value)
    items = _convert_parts(enumerate(value), arguments.__getitem__, "[{}]", is_stored).values()
    if is_set and is_stored:
        _check_hashes(items)
        return _call(partial(_SETS[origin], items), "set")
    if is_set:
        return sorted(items, key=encode_value)
    if isinstance(value, str | bytes):  # these are sequences, too
        return value
    return tuple(items) if isinstance(value, tuple) else list(items)


def _convert_parts(
    parts: Iterable[tuple[Any, Any]], kind_of: Callable[[Any], Any], place: str, is_stored: bool
) -> dict[Any, Any]:
    """Convert each field or item of a value. `place` is the format string that shows its name in an error's path."""
    converted = {}
    for name, value in parts:
        try:
            converted[name] = _convert(kind_of(name), value, is_stored=is_stored)
        except Unfit as unfit:
            unfit.path.append(place.format(name))
            raise
    return converted


def _convert_union(union: Any, value: Any, is_stored: bool) -> Any:
    """
    Convert `value` to or from its stored form, using the member of `union` that matches it best.

    The value's own type is tried first. Classes are tried in order of how closely their fields match.
    """

    def distance(kind: Any) -> tuple[bool, int]:
        names = field_names(get_origin(kind) or kind) if type(value) is dict else None
        return kind is not type(value), 0 if names is None else len(value.keys() ^ names)

    refusals = []
    for kind in sorted(map(_resolve, get_args(union)), key=distance):
        try:
            return _convert(kind, value, is_stored=is_stored)
        except Unfit as unfit:
            refusals.append(unfit)
    refusal = max(refusals, key=lambda unfit: len(unfit.path))
    raise refusal if refusal.path else Unfit(f"it must be {union}, and is {type(value).__name__}")


def _check_equal(value: Any, back: Any) -> None:
    """
    Check that `back`, the result of encoding and decoding `value`, is equal to `value`.

    Objects are compared field by field, because their own `==` may compare identities or ignore some fields.

    Raises:
        Unfit: The values differ.
    """
    parts: Iterable[tuple[str, Any, Any]] = ()
    names = None if isinstance(value, tuple) else field_names(type(value))
    if names is not None:
        if type(back) is not type(value):
            raise Unfit(f"it would come back as another type, {type(back).__name__}")
        names = [*names, "__pydantic_private__", "__pydantic_extra__"]
        parts = [(f".{name}", getattr(value, name, None), getattr(back, name, None)) for name in names]
    elif isinstance(value, abc.Mapping) and isinstance(back, dict) and value.keys() == back.keys():
        parts = [(f"[{key!r:.50}]", value[key], back[key]) for key in value]
    elif isinstance(value, list | tuple) and isinstance(value, type(back)) and len(value) == len(back):
        parts = [(f"[{place}]", item, back[place]) for place, item in enumerate(value)]
    elif not _call(lambda: bool(value == back), "value"):
        raise Unfit(f"it would come back changed, as {back!r:.50}")
    for place, part, other in parts:
        try:
            if part is not other:
                _check_equal(part, other)
        except Unfit as unfit:
            unfit.path.append(place)
            raise


# --- classes ----------------------------------------------------------------------------------------------


def _to_stored(kind: Any, arguments: tuple[Any, ...], value: Any) -> Any:
    """Convert an instance of the class `kind` to its stored form, which is normally a dict of its fields."""
    if is_typeddict(kind):
        kinds = _fields(kind, arguments)
        parts = _expect(dict, value).items()
        return _convert_parts(parts, lambda name: kinds.get(name, Any), "[{!r:.50}]", is_stored=False)
    if field_names(kind) is None and not issubclass(kind, Enum):
        raise Unfit(str(_unknown(kind)))  # another type of a union may fit
    if type(value) is not kind:  # an instance of a subclass would be decoded as the base class
        raise Unfit(f"it must be {kind.__name__}, and is {type(value).__name__}")
    if isinstance(value, Enum):
        return value.value
    if hasattr(kind, "model_dump"):
        dump = partial(value.model_dump, by_alias=False, round_trip=True, warnings="error")
        return _call(lambda: _plain(dump()), kind.__name__)
    if hasattr(kind, "__struct_fields__"):
        # A struct does not validate its fields when it is constructed.
        return _struct_parts(_restore(kind, arguments, _struct_parts(value)))
    kinds = _fields(kind, arguments)
    parts = _call(lambda: [(name, getattr(value, name)) for name in kinds], kind.__name__)
    return _convert_parts(parts, kinds.__getitem__, ".{}", is_stored=False)


def _restore(kind: Any, arguments: tuple[Any, ...], stored: Any) -> Any:
    """Build an instance of the class `kind` from its stored form."""
    if issubclass(kind, Enum):
        make = partial(kind, stored)
    elif hasattr(kind, "model_validate"):
        make = partial(kind.model_validate, stored, strict=False, by_alias=False, by_name=True)
    elif hasattr(kind, "__struct_fields__"):
        whole = kind[arguments] if arguments else kind
        make = partial(sys.modules["msgspec"].convert, stored, whole, builtin_types=_NOT_JSON, str_keys=True)
    else:
        kinds = _fields(kind, arguments)
        known = [(name, part) for name, part in _expect(dict, stored).items() if name in kinds]
        make = partial(_construct, kind, _convert_parts(known, kinds.__getitem__, ".{}", is_stored=True))
    return _call(make, kind.__name__)


def _construct(kind: Any, parts: dict[str, Any]) -> Any:
    """
    Create an instance of the class `kind` from the field values in `parts`.

    Dataclass fields with `init=False` are set after construction, even if the class is frozen.
    """
    if missing := sorted(getattr(kind, "__required_keys__", set()) - parts.keys()):
        raise ValueError(f"it lacks {missing[0]!r}")
    declared = getattr(kind, "__dataclass_fields__", {})
    later = {name: parts.pop(name) for name, field in declared.items() if not field.init and name in parts}
    made = kind(**parts)
    for name, part in later.items():
        object.__setattr__(made, name, part)
    return made


def _find_field_names(kind: Any) -> Iterable[str] | None:
    """Return the field names of `kind`, or None if it is not a class with fields."""
    if hasattr(kind, "__dataclass_fields__"):
        return [field.name for field in fields(kind)]
    if is_typeddict(kind):
        return list(kind.__annotations__)
    for attribute in ("__pydantic_fields__", "__struct_fields__", "_fields"):
        if hasattr(kind, attribute):
            return list(getattr(kind, attribute))
    return None


field_names: Callable[[Any], Iterable[str] | None] = cache(_find_field_names)


def _find_fields(kind: Any, arguments: tuple[Any, ...]) -> dict[str, Any]:
    """
    Return the type of each field of the class `kind`.

    If the class is generic, `arguments` are its type arguments.
    """
    names = field_names(kind)
    if names is None:
        raise _unknown(kind)
    try:
        hints = get_type_hints(kind)
    except NameError as error:
        raise UsageError(f"{error}, which {kind.__name__} needs. Define both in a module, not in a function") from None
    except (TypeError, AttributeError, SyntaxError) as error:
        raise UsageError(f"an annotation of {kind.__name__} is not a type: {error}") from None
    given = dict(zip(getattr(kind, "__parameters__", ()), arguments, strict=False))

    def substitute(hint: Any) -> Any:
        if isinstance(hint, TypeVar):
            return given.get(hint, Any)
        variables = getattr(hint, "__parameters__", ()) if get_origin(hint) else ()
        return hint[tuple(map(substitute, variables))] if variables else hint

    return {name: substitute(hints.get(name, Any)) for name in names}


_fields: Callable[[Any, tuple[Any, ...]], dict[str, Any]] = cache(_find_fields)


def describe(kind: Any, outer: tuple[Any, ...] = ()) -> str:
    """
    Return a recursive description of a type, covering the names, types and defaults of fields and the members of enums.

    The description is the same in every process, and does not change when a class with fields is renamed. `outer` lists
    the enclosing types, so that recursive types can be described.

    Raises:
        UsageError: An annotation is not a type.
    """
    kind = _resolve(kind)
    if kind in outer:
        return f"^{outer.index(kind)}"
    origin, arguments, outer = get_origin(kind) or kind, get_args(kind), (*outer, kind)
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
    hints = _fields(kind, arguments)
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
        first, second = (encode_value(_convert(kind, value, is_stored=False)) for value in values)
        if first == second:
            return first.hex()
    return ""


def _struct_parts(struct: Any) -> Any:
    to_builtins = partial(sys.modules["msgspec"].to_builtins, builtin_types=_NOT_JSON, str_keys=True)
    return _call(partial(to_builtins, struct, order="deterministic"), type(struct).__name__)


def _plain(value: Any) -> Any:
    """Convert the values that pydantic's dump leaves unconverted, such as sets and URLs, to storable types."""
    if isinstance(value, set | frozenset):
        return sorted(map(_plain, value), key=encode_value)
    if type(value) in (list, tuple):
        return type(value)(map(_plain, value))
    if type(value) is dict:
        return {str(_plain(key)): _plain(part) for key, part in value.items()}
    return value if type(value) in _PLAIN else sys.modules["pydantic_core"].to_jsonable_python(value)


def _call(function: Callable[[], Any], what: str) -> Any:
    """Call `function`, which runs the application's own validation code, and convert any exception to Unfit."""
    try:
        return function()
    except Exception as error:
        reason = str(error)
        with suppress(AttributeError, LookupError, TypeError):  # only the first error that pydantic found
            first = error.errors()[0]  # type: ignore[attr-defined]
            reason = f"{'.'.join(map(str, first['loc']))}: {first['msg']}"
        raise Unfit(f"it is not a valid {what}: {reason}") from None


def _unknown(kind: Any) -> UsageError:
    return UsageError(
        f"there is no way to store values of type {kind}: use a dataclass, a pydantic model or a msgspec struct, or "
        "give the map a codec"
    )
