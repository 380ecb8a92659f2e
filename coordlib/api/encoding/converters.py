"""
Conversion between values of a declared type and their *stored form*, which consists of the types that `codec` supports.

For example, the stored form of a dataclass is a dict of its fields, and that of a set is a sorted list.

A *converter* is a function that either stores a value or restores it, depending on its `Mode`. `converter_for`
inspects an annotation once, and composes a converter from the converters of its parts. A converter raises `Unfit` if
the value does not match the type, and each enclosing converter adds its field or index to the error's `path`.

Throughout, `kind` is a type annotation, such as `list[int]`. Its `origin` is `list`, and its `arguments` are `(int,)`.

cattrs is not used because by default it drops fields with `init=False`, reads 1.9 as the int 1, and checks nothing when
it writes. msgspec refuses a union of two dataclasses, or of `str` and `UUID`.
"""

from __future__ import annotations

from collections import abc
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from datetime import date
from enum import Enum, IntEnum, auto
from functools import cache, partial
from itertools import count, groupby, islice
from operator import call, methodcaller
from typing import Any, Final, Literal, NamedTuple, NoReturn, TypeAlias, Union, get_args, get_origin, is_typeddict
from uuid import UUID

from coordlib.api.encoding.codec import encode_value
from coordlib.api.encoding.fields import classes_in, stored_fields
from coordlib.api.encoding.hints import field_names, field_types, is_alias, resolve, target_of, unsupported, unwrap
from coordlib.api.encoding.models import dump_model, dump_struct, struct_builder, validate_model
from coordlib.api.encoding.plain_types import PLAIN_TYPES, plain_converter
from coordlib.api.encoding.texts import TEXT_FORMS, parse_key
from coordlib.api.encoding.unfit import Unfit, UnknownClass, call_or_refuse, expect, invalid
from coordlib.api.encoding.unions import is_exempt, shares_no_field
from coordlib.errors import UsageError

__all__ = ["Converter", "Mode", "converter_for", "has_classes"]

Converter: TypeAlias = Callable[[Any], Any]


class Mode(IntEnum):  # part of a cache's key, and an int has the faster hash
    RESTORE = auto()
    STORE = auto()
    STORE_IN_ORDER = auto()  # for `keeps_order`; only msgspec sorts anything before `codec` does
    DESCRIBE = auto()  # like STORE, but without `texts` other than integer keys, or generic bases (see `descriptions`)


EQUAL_HASHES_MAX: Final = 64
"""The maximum number of items in one set, or keys in one dict, that may have the same hash."""

_DICTS: Final = (dict, abc.Mapping, abc.MutableMapping)
# Each annotation for a set, with the class of the set that is restored.
_SETS: Final[dict[type, Any]] = {set: set, frozenset: frozenset, abc.Set: frozenset, abc.MutableSet: set}
_SEQUENCES: Final = (list, tuple, abc.Sequence, abc.MutableSequence)
_BUILT_IN: Final = frozenset([*PLAIN_TYPES, *TEXT_FORMS, *_DICTS, *_SETS, *_SEQUENCES, Any, Union])


def converter_for(kind: Any, mode: Mode) -> Converter:
    """
    Return a function that converts a value of type `kind` to its stored form, or back.

    The function raises Unfit if a value does not match the type. A type that cannot be stored is only refused, with
    Unfit or UsageError, when a value needs it.

    The result cannot be cached by `kind`, because `A | B` equals `B | A` although the order decides how a value is
    converted. Only the converters for the target of an alias and for the fields of a class are cached.
    """
    kind = unwrap(kind)
    origin = get_origin(kind) or kind
    arguments = get_args(kind)
    if kind is Any:
        return lambda value: value
    if is_alias(kind):
        return partial(_follow_alias, kind, mode)  # resolved on first use, because it may refer to itself
    if origin is Union:
        return _union_converter(kind, mode)
    if origin is Literal:
        return _literal_converter(arguments, mode)
    if not isinstance(origin, type):
        return partial(_raise_unsupported, kind)  # not a class, so there is no way to store it
    if origin in PLAIN_TYPES:
        return plain_converter(origin)
    if origin in TEXT_FORMS and mode is not Mode.DESCRIBE:
        return _text_converter(origin, mode)
    if origin in _DICTS:
        return _dict_converter(arguments, mode)
    if origin in _SETS:
        return _set_converter(origin, arguments, mode)
    if origin in _SEQUENCES:
        return _sequence_converter(origin, arguments, mode)
    if mode is Mode.RESTORE:
        return _class_restorer(origin, arguments)
    return _class_storer(origin, arguments, mode)


def has_classes(kind: Any) -> bool:
    """Return True if values of type `kind` may contain instances of the application's classes."""
    try:
        kind = resolve(kind)
        origin = get_origin(kind) or kind
        is_class = isinstance(origin, type) and origin not in _BUILT_IN
        return is_class or any(map(has_classes, get_args(kind)))
    except RecursionError, UsageError:  # an alias that contains itself, or a class that is not defined yet
        return True


def _unchanged_types(kind: Any) -> frozenset[type]:
    """Return types whose instances every converter for `kind` returns as they are, so that a loop can skip the call."""
    kind = unwrap(kind)
    if kind is Any:
        return frozenset(PLAIN_TYPES)
    options = list(map(unwrap, get_args(kind))) if get_origin(kind) is Union else [kind]
    return frozenset(plain for plain in PLAIN_TYPES if plain in options)


def _text_converter(kind: type, mode: Mode) -> Converter:
    form = TEXT_FORMS[kind]
    if mode is Mode.RESTORE:
        return lambda text: call_or_refuse(kind.__name__, form.parse, expect(str, text))
    return lambda value: form.format(expect(kind, value))


# --- aliases, literals and unions -------------------------------------------------------------------------


def _follow_alias(alias: Any, mode: Mode, value: Any) -> Any:
    return _alias_converter(alias, mode)(value)


@cache
def _alias_converter(alias: Any, mode: Mode) -> Converter:
    return converter_for(target_of(alias), mode)


def _literal_converter(options: tuple[Any, ...], mode: Mode) -> Converter:
    """Return a converter that accepts only the `options` of a `Literal`. An Enum member is stored as its value."""
    stored = [option.value if isinstance(option, Enum) else option for option in options]
    inputs = stored if mode is Mode.RESTORE else options
    outputs = options if mode is Mode.RESTORE else stored
    pairs = list(zip(inputs, outputs, strict=True))

    def convert(value: Any) -> Any:
        for expected, converted in pairs:
            if value == expected:
                return converted
        raise Unfit(f"it must be one of {options}, and is {value!r:.50}")

    return convert


class _Option(NamedTuple):
    """One of the types of a union."""

    kind: Any
    origin: Any  # `kind` without its type arguments
    convert: Converter

    def dict_mismatch(self, value: dict[Any, Any]) -> tuple[bool, int]:
        """Return a key that sorts `dict` itself first, and classes by how closely their fields match `value`."""
        names = field_names(self.origin)
        mismatched_fields = 0 if names is None else len(value.keys() ^ names)
        return self.kind is not dict, mismatched_fields


def _union_converter(union: Any, mode: Mode) -> Converter:
    """
    Return a converter that uses the first type in `union` that accepts a value.

    The value's own type is tried first, so `float | int` keeps 1 an int. For a dict, classes are tried in order of how
    closely their fields match, so with `Card | Transfer`, a dict that has the fields of `Transfer` tries that first. A
    class never takes a stored dict with which it shares no field.
    """
    options = []
    for argument in get_args(union):
        kind = resolve(argument)
        options.append(_Option(kind, get_origin(kind) or kind, converter_for(argument, mode)))
    # The order in which to try the options, by the class of the value: the option for that very class comes first.
    classes = [option.kind for option in options if isinstance(option.kind, type)]
    options_by_class = {kind: sorted(options, key=lambda option: option.kind is not kind) for kind in classes}
    # A dict never matches a plain type such as int. Search a list, because a kind may be unhashable.
    options_for_dicts = [option for option in options if option.kind not in list(PLAIN_TYPES)]
    needs_shared_field = mode is Mode.RESTORE and not is_exempt(union)

    def convert(value: Any) -> Any:
        if type(value) is not dict:
            candidates = options_by_class.get(type(value), options)
        elif len(options_for_dicts) > 1:
            candidates = sorted(options_for_dicts, key=methodcaller("dict_mismatch", value))
        else:
            candidates = options_for_dicts
        refusals = []
        for option in candidates:
            try:
                converted = option.convert(value)
            except Unfit as unfit:
                if unfit.path or isinstance(unfit, UnknownClass):  # the type matched, but one of its parts did not
                    refusals.append(unfit)
                continue
            if not (needs_shared_field and type(value) is dict and shares_no_field(converted, value)):
                return converted
            refusals.append(UnknownClass(value))
        if refusals:  # report the option that got furthest into the value
            raise max(refusals, key=lambda unfit: len(unfit.path))
        raise Unfit(f"it must be {union}, and is {type(value).__name__}")

    return convert


# --- collections ------------------------------------------------------------------------------------------


def _dict_converter(arguments: tuple[Any, ...], mode: Mode) -> Converter:
    key_kind = arguments[0] if arguments else Any
    item_kind = arguments[1] if len(arguments) > 1 else Any
    convert_key = _key_converter(key_kind, mode)
    convert_items = _items_converter(item_kind, mode)
    keeps_str_keys = str in _unchanged_types(key_kind)

    def convert(value: Any) -> dict[Any, Any]:
        mapping = value if type(value) is dict else dict(expect(abc.Mapping, value).items())
        items = convert_items(mapping.values(), mapping)
        keys: Collection[Any] = mapping
        if not (keeps_str_keys and {str}.issuperset(map(type, keys))):
            keys = list(map(convert_key, keys))
            _check_hashes(keys)
        return dict(zip(keys, items, strict=True))

    return convert


def _key_converter(kind: Any, mode: Mode) -> Converter:
    """Return a converter for the keys of a dict. Integers, UUIDs and dates are stored as strings, as in JSON."""
    convert = converter_for(kind, mode)
    stored_as_text = (int,) if mode is Mode.DESCRIBE else (int, UUID, date)

    def store(key: Any) -> Any:
        try:
            stored = convert(key)
        except Unfit as unfit:
            raise _wrong_key(key, unfit) from None
        return str(stored) if type(stored) in stored_as_text else stored

    def restore(key: Any) -> Any:
        try:
            return convert(key)
        except Unfit as unfit:
            # A stored key such as "7" does not fit an integer type as it is, so try it again as a number.
            for parsed in parse_key(key) if type(key) is str else ():
                with suppress(Unfit):
                    return convert(parsed)
            raise _wrong_key(key, unfit) from None

    return restore if mode is Mode.RESTORE else store


def _set_converter(origin: type, arguments: tuple[Any, ...], mode: Mode) -> Converter:
    """Return a converter for a set, which is stored as a sorted list."""
    convert_items = _items_converter(arguments[0] if arguments else Any, mode)

    def store(value: Any) -> list[Any]:
        return sorted(convert_items(expect(origin, value), count()), key=encode_value)

    def restore(stored: Any) -> Any:
        items = convert_items(expect(list, stored), count())
        _check_hashes(items)
        return call_or_refuse("set", _SETS[origin], items)

    return restore if mode is Mode.RESTORE else store


def _sequence_converter(origin: type, arguments: tuple[Any, ...], mode: Mode) -> Converter:
    """Return a converter for a list or tuple. A tuple like `tuple[int, str]` has one converter for each item."""
    has_fixed_length = origin is tuple and bool(arguments) and arguments[-1] is not ...
    converters = [converter_for(kind, mode) for kind in arguments] if has_fixed_length else []
    convert_items = _items_converter(arguments[0] if arguments and not has_fixed_length else Any, mode)

    def convert(value: Any) -> Any:
        if type(value) is not origin:
            expect(origin, value)
        if not has_fixed_length:
            items = convert_items(value, count())
        elif len(value) == len(arguments):
            items = _collect(map(call, converters, value, strict=True), count())
        else:
            raise Unfit(f"it must have {len(arguments)} items, and has {len(value)}")
        if isinstance(value, (str, bytes)):  # these match `Sequence` too, but must not be split into a list
            return value
        return tuple(items) if isinstance(value, tuple) else items

    return convert


def _items_converter(kind: Any, mode: Mode) -> Callable[[Collection[Any], Iterable[Any]], list[Any]]:
    """Return a function that converts items of type `kind`, given their indexes or keys."""
    convert_item = converter_for(kind, mode)
    unchanged = _unchanged_types(kind)

    def convert(items: Collection[Any], keys: Iterable[Any]) -> list[Any]:
        if unchanged.issuperset(map(type, items)):
            return list(items)
        return _collect(map(convert_item, items), keys)

    return convert


def _collect(items: Iterable[Any], keys: Iterable[Any]) -> list[Any]:
    """Return the results of a lazy conversion. If one of them fails, add its index or key to the error."""
    collected = []
    try:
        for item in items:
            collected.append(item)
    except Unfit as unfit:
        key = next(islice(keys, len(collected), None))
        unfit.path.append(f"[{key!r:.50}]")
        raise
    return collected


def _check_hashes(items: Collection[Any]) -> None:
    """
    Raise `Unfit` if too many items have the same hash, because building a set of them would take quadratic time.

    An attacker could choose such items, because the hashes of numbers and UUIDs are predictable.
    """
    if len(items) > EQUAL_HASHES_MAX:
        hashes = call_or_refuse("set", sorted, map(hash, items))  # an item may be unhashable
        if any(len(list(equal)) > EQUAL_HASHES_MAX for _, equal in groupby(hashes)):
            raise Unfit(f"more than {EQUAL_HASHES_MAX} of its items have the same hash; use a list")


# --- classes ----------------------------------------------------------------------------------------------


def _class_storer(kind: Any, arguments: tuple[Any, ...], mode: Mode) -> Converter:
    """Return a converter from an instance of `kind` to its stored form, which is normally a dict of its fields."""
    if is_typeddict(kind):
        return _typed_dict_storer(kind, arguments, mode)
    if issubclass(kind, Enum):
        return lambda member: _expect_exactly(kind, member).value
    if hasattr(kind, "model_dump"):  # pydantic
        return lambda model: call_or_refuse(kind.__name__, dump_model, _expect_exactly(kind, model))
    if hasattr(kind, "__struct_fields__"):  # msgspec
        return _struct_storer(kind, arguments, mode)
    return _record_storer(kind, arguments, mode)  # a *record* is a dataclass or a named tuple


def _class_restorer(kind: Any, arguments: tuple[Any, ...]) -> Converter:
    """Return a converter that builds an instance of `kind` from its stored form."""
    if issubclass(kind, Enum):
        build = kind
    elif hasattr(kind, "model_validate"):  # pydantic
        build = partial(validate_model, kind)
    elif hasattr(kind, "__struct_fields__"):  # msgspec
        build = struct_builder(kind, arguments)
    else:
        return _record_restorer(kind, arguments)
    return partial(call_or_refuse, kind.__name__, build)


type _Field = tuple[str, frozenset[type], Converter]
"""A field's name, its `_unchanged_types` and its converter. A plain tuple is the fastest to unpack."""


@cache
def _field_converters(kind: Any, arguments: tuple[Any, ...], mode: Mode) -> dict[str, _Field]:
    """
    Return the converter for each field of the class `kind`.

    This is only called when the first value arrives, because a field may refer to a class that is defined later.
    """
    own_hints = field_types(kind, arguments, follows_bases=False)
    fields = {}
    for name, hint in field_types(kind, arguments).items():
        convert = converter_for(own_hints[name], mode)
        if hint != own_hints[name] and mode is not Mode.DESCRIBE:
            convert = _inherited_converter(hint, mode, convert)
        fields[name] = name, _unchanged_types(hint), convert
    return fields


def _inherited_converter(hint: Any, mode: Mode, convert_as_any: Converter) -> Converter:
    """
    Return the converter for a field whose type depends on the type argument of a base class, as in `Page[Line]`.

    Stored data may have any built-in value there, so one that the argument cannot convert is left as it is. A dict or
    list that does not fit a class is still refused, because it may stand for another version of that class.
    """
    convert_as_declared = converter_for(hint, mode)
    expects_objects = any(not is_typeddict(kind) for kind in classes_in(hint))

    def convert(value: Any) -> Any:
        try:
            return convert_as_declared(value)
        except UsageError:  # the argument is not a type that can be stored, or is in quotes
            return convert_as_any(value)
        except Unfit:
            if expects_objects and mode is Mode.RESTORE and type(value) in (dict, list):
                raise
            with suppress(Unfit, UsageError):
                stored = convert_as_any(value)
                encode_value(stored)  # if it is not a built-in value either, the first error is the clearer one
                return stored
            raise

    return convert


def _typed_dict_storer(kind: Any, arguments: tuple[Any, ...], mode: Mode) -> Converter:
    convert_undeclared = converter_for(Any, mode)

    def store(value: Any) -> dict[Any, Any]:
        fields = _field_converters(kind, arguments, mode)
        converters = [fields[name][2] if name in fields else convert_undeclared for name in expect(dict, value)]
        return dict(zip(value, _collect(map(call, converters, value.values(), strict=True), value), strict=True))

    return store


def _struct_storer(kind: Any, arguments: tuple[Any, ...], mode: Mode) -> Converter:
    """Return a converter from a msgspec struct to its stored form."""
    restore = _class_restorer(kind, arguments)
    dump = partial(dump_struct, keeps_order=mode is Mode.STORE_IN_ORDER)

    def store(struct: Any) -> Any:
        _expect_exactly(kind, struct)
        # A struct does not validate its fields when it is constructed, only when it is restored.
        validated = restore(dump(struct))
        return dump(validated)

    return store


def _record_storer(kind: Any, arguments: tuple[Any, ...], mode: Mode) -> Converter:
    """Return a converter from a dataclass or named tuple to a dict."""

    exact_type = kind if field_names(kind) is not None else None

    def store(value: Any) -> dict[str, Any]:
        if type(value) is not exact_type:
            _expect_exactly(kind, value)
        parts = {}
        for name, unchanged, convert in _field_converters(kind, arguments, mode).values():
            try:
                part = getattr(value, name)
            except Exception as error:
                raise invalid(kind.__name__, error) from None
            try:
                parts[name] = part if type(part) in unchanged else convert(part)
            except Unfit as unfit:
                unfit.path.append(f".{name}")
                raise
        return parts

    return store


def _record_restorer(kind: Any, arguments: tuple[Any, ...]) -> Converter:
    """Return a converter from a dict to a dataclass, named tuple or TypedDict. It ignores undeclared fields."""
    construct = _constructor(kind)

    def restore(stored: Any) -> Any:
        fields = _field_converters(kind, arguments, Mode.RESTORE)
        if type(stored) is not dict:
            expect(dict, stored)
        parts = {}
        for key, part in stored.items():
            if key in fields:
                name, unchanged, convert = fields[key]  # unlike `key`, `name` is interned, which speeds up the call
                try:
                    parts[name] = part if type(part) in unchanged else convert(part)
                except Unfit as unfit:
                    unfit.path.append(f".{name}")
                    raise
        try:
            return construct(**parts)
        except Exception as error:
            raise invalid(kind.__name__, error) from None

    return restore


def _constructor(kind: Any) -> Callable[..., Any]:
    """
    Return a function that creates an instance of the class `kind` from keyword arguments.

    Unlike the class itself, it insists on the required keys of a TypedDict, and accepts dataclass fields with
    `init=False`. Those are set after construction, even if the class is frozen.
    """
    has_required_keys = bool(getattr(kind, "__required_keys__", ()))
    not_in_init = [name for name, field in getattr(kind, "__dataclass_fields__", {}).items() if not field.init]
    # The constructor of a pydantic dataclass expects the aliases of its fields, but a subclass may replace it.
    owner = next(base for base in kind.__mro__ if "__init__" in vars(base))
    aliased = [name for name, info in getattr(kind, "__pydantic_fields__", {}).items() if info.validation_alias]
    expects_aliases = bool(aliased) and "__pydantic_fields__" in vars(owner)

    def construct(**parts: Any) -> Any:
        if has_required_keys and not kind.__required_keys__ <= parts.keys():
            missing = [name for name, field in stored_fields(kind).items() if field.is_required and name not in parts]
            if missing:
                raise ValueError(f"it lacks {min(missing)!r}")
        set_later = {name: parts.pop(name) for name in not_in_init if name in parts}
        if expects_aliases:
            instance = validate_model(kind, parts)
        else:
            instance = kind(**parts)
            if lost := [name for name in aliased if name in parts and getattr(instance, name) != parts[name]]:
                raise ValueError(f"its own __init__ does not accept {lost[0]!r} by that name")
        for name, part in set_later.items():
            object.__setattr__(instance, name, part)
        return instance

    return construct if has_required_keys or not_in_init or aliased else kind


# --- refusals ---------------------------------------------------------------------------------------------


def _wrong_key(key: Any, unfit: Unfit) -> Unfit:
    return Unfit(f"its key {key!r:.50} has a wrong type: {unfit.why}")


def _raise_unsupported(kind: Any, _: Any) -> NoReturn:
    raise unsupported(kind)


def _expect_exactly(kind: type, value: Any) -> Any:
    """Return `value` if its class is `kind`, and instances of that class can be stored."""
    if field_names(kind) is None and not issubclass(kind, Enum):
        raise Unfit(str(unsupported(kind)))  # another type of a union may fit
    if type(value) is not kind:  # an instance of a subclass would be decoded as the base class
        raise Unfit(f"it must be {kind.__name__}, and is {type(value).__name__}")
    return value
