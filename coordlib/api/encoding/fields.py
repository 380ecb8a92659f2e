"""
The fields of the application's classes as they are stored, in the same terms for each kind of class.

A *record* is a dict in a stored value that stands for an instance of a class with fields. `records` finds them by
following the annotations, before the value is restored, and `objects` pairs them with the instances afterwards.
"""

from __future__ import annotations

import math
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from contextlib import suppress
from dataclasses import MISSING, Field, fields
from functools import cache, partial
from itertools import repeat
from types import NoneType
from typing import Any, Final, Literal, NamedTuple, NotRequired, Union, get_args, get_origin

from coordlib.api.encoding.hints import field_names, field_types, resolve
from coordlib.errors import UsageError

__all__ = [
    "Record",
    "StoredField",
    "has_translated_fields",
    "is_model",
    "objects",
    "reachable",
    "records",
    "stored_fields",
]

_CONTAINERS: Final = (dict, list, tuple)


class StoredField(NamedTuple):
    """A field of a class. Its `default` is `MISSING` unless that is a constant."""

    attribute: str
    is_required: bool
    default: Any = MISSING
    default_factory: Callable[..., Any] | None = None
    aliases: tuple[tuple[str | int, ...], ...] = ()  # pydantic's other places for the field, each as a path of keys


def is_model(kind: Any) -> bool:
    """Return True if `kind` is a pydantic model."""
    return hasattr(kind, "model_validate")


def _find_stored_fields(kind: Any) -> dict[str, StoredField]:
    """Return the fields of the class `kind`, by the names under which they are stored."""
    if is_model(kind):
        return {name: _pydantic_field(name, info, kind.model_config) for name, info in _model_fields(kind).items()}
    if hasattr(kind, "__struct_fields__"):
        return _struct_fields(kind)
    if hasattr(kind, "__dataclass_fields__"):
        return {field.name: _dataclass_field(kind, field) for field in fields(kind)}
    names = field_names(kind) or ()
    if hasattr(kind, "_field_defaults"):  # a named tuple
        defaults = kind._field_defaults
        return {name: StoredField(name, name not in defaults, defaults.get(name, MISSING)) for name in names}
    required = set(kind.__required_keys__)  # a TypedDict
    with suppress(UsageError):  # Python does not see a `NotRequired` in an annotation that is a string
        hints = field_types(kind, (), include_extras=True)
        required -= {name for name, hint in hints.items() if get_origin(hint) is NotRequired}
    return {name: StoredField(name, name in required) for name in names}


stored_fields: Callable[[Any], dict[str, StoredField]] = cache(_find_stored_fields)


def _model_fields(kind: Any) -> dict[str, Any]:
    kind.model_rebuild(raise_errors=False)  # resolves forward references, if pydantic has not done so yet
    infos: dict[str, Any] = kind.__pydantic_fields__
    return infos


def _pydantic_field(name: str, info: Any, config: Mapping[str, Any]) -> StoredField:
    alias = info.validation_alias if config.get("validate_by_alias", True) else None
    choices = [] if alias is None else getattr(alias, "choices", [alias])  # `AliasChoices`
    paths = [tuple(getattr(choice, "path", [choice])) for choice in choices]  # `AliasPath`
    default = MISSING if info.is_required() or info.default_factory else info.default
    aliases = tuple(path for path in paths if path != (name,))
    return StoredField(name, info.is_required(), default, info.default_factory, aliases)


def _dataclass_field(kind: Any, field: Field[Any]) -> StoredField:
    if field.init and (info := getattr(kind, "__pydantic_fields__", {}).get(field.name)):
        return _pydantic_field(field.name, info, getattr(kind, "__pydantic_config__", {}))
    factory = None if field.default_factory is MISSING else field.default_factory
    return StoredField(field.name, field.init and field.default is MISSING and not factory, field.default, factory)


def _struct_fields(kind: Any) -> dict[str, StoredField]:
    msgspec = sys.modules["msgspec"]
    config = kind.__struct_config__
    declared = {}
    if config.tag_field:
        declared[config.tag_field] = StoredField(config.tag_field, is_required=False, default=config.tag)
    for info in msgspec.structs.fields(kind):
        default = MISSING if info.default is msgspec.NODEFAULT else info.default
        factory = None if info.default_factory is msgspec.NODEFAULT else info.default_factory
        declared[info.encode_name] = StoredField(info.name, info.required, default, factory)
    return declared


@cache
def _stored_hints(kind: Any, arguments: tuple[Any, ...]) -> dict[str, Any]:
    """Return the type of each field by its stored name. If `kind` is generic, `arguments` are its type arguments."""
    if is_model(kind):
        return {name: info.annotation for name, info in _model_fields(kind).items()}
    try:
        hints = field_types(kind, arguments)
    except UsageError:  # a converter reports this, unless the class is inside a model, and pydantic can resolve it
        return {}
    declared = {name: hints.get(field.attribute, Any) for name, field in stored_fields(kind).items()}
    if hasattr(kind, "__struct_fields__") and (config := kind.__struct_config__).tag_field:
        declared[config.tag_field] = Literal[config.tag]
    return declared


def _split(kind: Any) -> tuple[Any, tuple[Any, ...]]:
    """Return the origin and the arguments of the type that `kind` stands for."""
    if isinstance(kind, type) and kind is not object:
        return kind, ()
    kind = resolve(kind)
    return get_origin(kind) or kind, get_args(kind)


def _has_fields(kind: Any) -> bool:
    return isinstance(kind, type) and field_names(kind) is not None


def _is_root_model(kind: Any) -> bool:
    """Return True for pydantic's `RootModel`, which is stored as its only field and not as a record."""
    return getattr(kind, "__pydantic_root_model__", False)


def reachable(kind: Any) -> list[Any]:
    """Return `kind` and the types of all its parts, at any depth."""
    found: list[Any] = []
    pending = [kind]
    while pending:
        try:
            kind = resolve(pending.pop())
        except UsageError:  # a converter reports this if a value needs the type
            continue
        origin = get_origin(kind) or kind
        if kind not in found and origin is not Literal:
            found.append(kind)
            pending += _stored_hints(origin, get_args(kind)).values() if _has_fields(origin) else get_args(kind)
    return found


# --- before a value is restored ---------------------------------------------------------------------------


class Record(NamedTuple):
    kind: Any
    stored: dict[str, Any]
    place: str  # such as "['lines'][0]", or "" for the whole value
    # Expressions that lead to all such records. Each but the last is iterated, and the next begins with its item.
    path: tuple[str, ...]
    is_in_union: bool  # at any depth; `X | None` does not count


def records(
    kind: Any, stored: Any, place: str = "", path: tuple[str, ...] = ("",), *, is_in_union: bool = False
) -> Iterator[Record]:
    """Yield the records in a stored value of type `kind`. The caller may change each before its fields are visited."""
    if type(stored) not in _CONTAINERS:
        return

    def extended(step: str) -> tuple[str, ...]:
        return (*path[:-1], path[-1] + step)

    origin, arguments = _split(kind)
    is_choice = origin is Union and len(arguments) - (NoneType in arguments) > 1
    visit = partial(records, is_in_union=is_in_union or is_choice)
    if origin is Union:
        # Like a converter, assume the class whose fields match most closely.
        yield from visit(min(arguments, key=partial(_mismatch, stored)), stored, place, path)
    elif _is_root_model(origin):
        yield from visit(_stored_hints(origin, ())["root"], stored, place, path)
    elif _has_fields(origin):
        hints = _stored_hints(origin, arguments)
        if type(stored) is dict:
            yield Record(origin, stored, place, path, is_in_union)
            for name, hint in hints.items():
                if type(stored.get(name)) in _CONTAINERS:
                    yield from visit(hint, stored[name], f"{place}[{name!r}]", extended(f".get({name!r}, {{}})"))
        else:  # pydantic and msgspec store a named tuple by position
            for index, (hint, item) in enumerate(zip(hints.values(), stored, strict=False)):
                yield from visit(hint, item, f"{place}[{index}]", extended(f"[{index}]"))
    elif type(stored) is dict and len(arguments) == 2:
        for key, item in stored.items():
            yield from visit(arguments[1], item, f"{place}[{key!r}]", (*extended(".values()"), ""))
    elif type(stored) is not dict and arguments:
        has_fixed_length = origin is tuple and arguments[-1] is not ...
        item_hints = arguments if has_fixed_length else repeat(arguments[0])
        for index, (hint, item) in enumerate(zip(item_hints, stored, strict=False)):
            item_path = extended(f"[{index}]") if has_fixed_length else (*path, "")
            yield from visit(hint, item, f"{place}[{index}]", item_path)


def _mismatch(stored: Any, option: Any) -> tuple[float, ...]:
    """Return a key that sorts the types of a union by how closely they match `stored`, or a list's first item."""
    origin, arguments = _split(option)
    if origin is Union:
        return min(_mismatch(stored, inner) for inner in arguments)
    is_dict = origin in (dict, Mapping, MutableMapping)
    if type(stored) is not dict:
        if type(stored) in _CONTAINERS and stored and arguments and not is_dict and origin is not Literal:
            return min(_mismatch(stored[0], arguments[0]), (sys.maxsize,))
        return (math.inf,)
    if is_dict or origin is Any or _is_root_model(origin):
        return 0, 0, 0
    if not _has_fields(origin):
        return (math.inf,)
    declared = stored_fields(origin)
    wrong_literals = 0
    for name, hint in _stored_hints(origin, arguments).items():
        if get_origin(hint) is Literal and name in stored:
            wrong_literals += stored[name] not in [getattr(member, "value", member) for member in get_args(hint)]
    renamed = {path[0]: name for name, field in declared.items() for path in field.aliases if path[0] not in declared}
    with_aliases = {renamed.get(name, name) for name in stored}
    return wrong_literals, len(with_aliases ^ declared.keys()), len(stored.keys() ^ declared.keys())


# --- after a value has been restored, or stored -----------------------------------------------------------


def objects(value: Any, stored: Any, place: str = "") -> Iterator[tuple[Any, Any, str]]:
    """
    Yield (object, stored form, place) for each dict and each instance of a class with fields in `value`.

    The dicts in `stored` must be in the order of those in `value`, if their keys have been converted. A set is yielded
    instead of its items, whose order is lost. A part to which a serializer gave another shape is left out.
    """
    kind = type(value)
    if type(stored) not in _CONTAINERS:
        return
    if _is_root_model(kind):
        yield from objects(value.root, stored, place)
        return
    keys = stored.keys() if type(stored) is dict else range(len(stored))
    nested = [key for key in keys if type(stored[key]) in _CONTAINERS]
    parts: Mapping[Any, Any]
    if field_names(kind) is not None:
        yield value, stored, place
        declared: Mapping[Any, StoredField] = stored_fields(kind)
        if type(stored) is not dict:
            declared = dict(enumerate(declared.values()))
        parts = {key: getattr(value, declared[key].attribute, None) for key in nested if key in declared}
    elif isinstance(value, Mapping) and type(stored) is dict:
        yield value, stored, place
        parts = value if value.keys() <= stored.keys() else dict(zip(keys, value.values(), strict=False))
    elif isinstance(value, list | tuple | deque) and type(stored) is not dict and len(value) == len(stored):
        parts = dict(enumerate(value))
    else:
        if isinstance(value, set | frozenset):
            yield value, stored, place
        return
    for key in nested:
        if key in parts:
            yield from objects(parts[key], stored[key], f"{place}[{key!r:.50}]")


def has_translated_fields(value: Any, names: set[str]) -> bool:
    """Return True if a validator has given `value` fields that are not among the `names` in its record."""
    if is_model(type(value)):
        return not value.model_fields_set <= names
    return any(field.is_required and name not in names for name, field in stored_fields(type(value)).items())
