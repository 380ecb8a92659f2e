"""The fields of the application's classes as they are stored, in the same terms for each kind of class."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import MISSING, Field, fields
from functools import cache
from typing import Any, Literal, NamedTuple, NotRequired, get_args, get_origin

from coordlib.api.encoding.hints import field_names, field_types, is_alias, split_annotated, target_of, unwrap
from coordlib.errors import UsageError

__all__ = [
    "StoredField",
    "classes_in",
    "has_fields",
    "has_translated_fields",
    "is_model",
    "reachable",
    "stored_fields",
    "stored_hints",
]


class StoredField(NamedTuple):
    """A field of a class. Its `default` is `MISSING` unless that is a constant."""

    attribute: str
    is_required: bool
    default: Any = MISSING
    default_factory: Callable[..., Any] | None = None
    aliases: tuple[tuple[str | int, ...], ...] = ()  # pydantic's other places for the field, each as a path of keys


def has_fields(kind: Any) -> bool:
    """Return True if `kind` is a class with fields."""
    return isinstance(kind, type) and field_names(kind) is not None


def is_model(kind: Any) -> bool:
    """Return True if `kind` is a pydantic model, and not merely a class that imitates how models are converted."""
    return hasattr(kind, "__pydantic_root_model__")  # which every model has, as True or False


def _find_stored_fields(kind: Any) -> dict[str, StoredField]:
    """Return the fields of the class `kind`, by the names under which they are stored."""
    if is_model(kind):
        return {name: _pydantic_field(kind, name, info) for name, info in _model_fields(kind).items()}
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
    return {name: StoredField(name, name in required, aliases=_annotated_aliases(kind, name)) for name in names}


stored_fields: Callable[[Any], dict[str, StoredField]] = cache(_find_stored_fields)


def _model_fields(kind: Any) -> dict[str, Any]:
    kind.model_rebuild(raise_errors=False)  # resolves forward references, if pydantic has not done so yet
    infos: dict[str, Any] = kind.__pydantic_fields__
    return infos


def _pydantic_field(kind: Any, name: str, info: Any) -> StoredField:
    default = MISSING if info.is_required() or info.default_factory else info.default
    return StoredField(name, info.is_required(), default, info.default_factory, _aliases(kind, info.validation_alias))


def _aliases(kind: Any, alias: Any) -> tuple[tuple[str | int, ...], ...]:
    """Return the paths of a `validation_alias` in the class `kind`, apart from those that are the names of fields."""
    config = getattr(kind, "model_config" if is_model(kind) else "__pydantic_config__", {})
    if alias is None or not config.get("validate_by_alias", True):
        return ()
    if getattr(kind, "__pydantic_custom_init__", False) and not config.get("validate_by_name"):
        return ()  # pydantic passes the record to `__init__`, which finds a field only under its alias
    choices = getattr(alias, "choices", [alias])  # `AliasChoices`
    paths = [tuple(getattr(choice, "path", [choice])) for choice in choices]  # `AliasPath`
    return tuple(path for path in paths if len(path) > 1 or path[0] not in (field_names(kind) or ()))


def _annotated_aliases(kind: Any, name: str, default: Any = MISSING) -> tuple[tuple[str | int, ...], ...]:
    """Return the aliases that pydantic's `Field` gives to a field of a TypedDict or of an ordinary dataclass."""
    metadata: list[Any] = []
    with suppress(UsageError):  # a converter reports a type that is not defined
        _, metadata = split_annotated(field_types(kind, (), include_extras=True)[name])
    aliases = [getattr(item, "validation_alias", None) for item in (default, *reversed(metadata))]
    return _aliases(kind, next(filter(None, aliases), None))


def _dataclass_field(kind: Any, field: Field[Any]) -> StoredField:
    if field.init and (info := getattr(kind, "__pydantic_fields__", {}).get(field.name)):
        return _pydantic_field(kind, field.name, info)
    factory = None if field.default_factory is MISSING else field.default_factory
    is_required = field.init and field.default is MISSING and not factory
    aliases = _annotated_aliases(kind, field.name, field.default)
    return StoredField(field.name, is_required, field.default, factory, aliases)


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
def stored_hints(kind: Any, arguments: tuple[Any, ...]) -> dict[str, Any]:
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


def reachable(*kinds: Any) -> list[Any]:
    """Return `kinds` and the types of all their parts, at any depth."""
    found = []
    expanded = set()  # a type can refer to itself only through a class or an alias
    pending = list(kinds)
    while pending:
        kind = unwrap(pending.pop())
        origin = get_origin(kind) or kind
        if has_fields(origin) or is_alias(kind):
            if kind in expanded:
                continue
            expanded.add(kind)
        if is_alias(kind):
            with suppress(UsageError):  # a converter reports this if a value needs the type
                pending.append(target_of(kind))
        elif origin is not Literal:
            found.append(kind)
            pending += stored_hints(origin, get_args(kind)).values() if has_fields(origin) else get_args(kind)
    return found


def classes_in(kind: Any) -> list[Any]:
    """Return the classes with fields that values of type `kind` may contain."""
    return list(filter(has_fields, [get_origin(part) or part for part in reachable(kind)]))


def has_translated_fields(value: Any, names: set[str]) -> bool:
    """Return True if a validator has given `value` fields that are not among the `names` in its record."""
    if is_model(type(value)):
        return not value.model_fields_set <= names
    return any(field.is_required and name not in names for name, field in stored_fields(type(value)).items())
