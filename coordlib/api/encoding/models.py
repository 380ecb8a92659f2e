"""
The stored form of msgspec's *structs* and pydantic's *models*, which those libraries convert and validate themselves.

This module imports neither library, because an application that has such a class has already imported it.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable
from datetime import datetime
from functools import partial
from typing import Any
from zoneinfo import ZoneInfo

from coordlib.api.encoding.codec import encode_value
from coordlib.api.encoding.plain_types import NOT_JSON, PLAIN_TYPES
from coordlib.api.encoding.unfit import invalid

__all__ = ["dump_model", "dump_struct", "struct_builder", "validate_model"]


def struct_builder(kind: Any, arguments: tuple[Any, ...]) -> Callable[[Any], Any]:
    """Return a function that validates a stored form, and builds a msgspec struct of the class `kind` from it."""
    annotation = kind[arguments] if arguments else kind
    return partial(sys.modules["msgspec"].convert, type=annotation, builtin_types=NOT_JSON, str_keys=True)


def dump_struct(struct: Any, *, keeps_order: bool) -> Any:
    order = None if keeps_order else "deterministic"
    try:
        return sys.modules["msgspec"].to_builtins(struct, builtin_types=NOT_JSON, str_keys=True, order=order)
    except Exception as error:
        raise invalid(type(struct).__name__, error) from None


def validate_model(kind: Any, stored: Any) -> Any:
    """Build a model, or a pydantic dataclass, from its fields by name. `renames` has already applied the aliases."""
    if hasattr(kind, "model_validate"):
        return kind.model_validate(stored, strict=False, by_alias=False, by_name=True)
    # Like the constructor of a dataclass, give its validators `ArgsKwargs` and an instance, and ignore their result.
    instance = kind.__new__(kind, **stored)
    arguments = sys.modules["pydantic_core"].ArgsKwargs((), stored)
    validate = kind.__pydantic_validator__.validate_python
    validate(arguments, self_instance=instance, strict=False, by_alias=False, by_name=True)
    return instance


def dump_model(model: Any) -> Any:
    return _to_storable(model.model_dump(by_alias=False, round_trip=True, warnings="error"))


def _to_storable(value: Any) -> Any:
    """Convert the values that pydantic's dump leaves unconverted, such as sets and URLs, to storable types."""
    kind = type(value)
    if kind in PLAIN_TYPES:
        return value
    if kind is dict:
        converted = {}
        for key, part in value.items():
            name = key if type(key) is str else str(_to_storable(key))
            converted[name] = part if type(part) in PLAIN_TYPES else _to_storable(part)
        return converted
    if kind in (list, tuple):
        return kind(map(_to_storable, value))
    if isinstance(value, set | frozenset):
        return sorted(map(_to_storable, value), key=encode_value)
    if _has_named_zone(value):  # an `OrderedDict` or a `deque`, for example, whose JSON would have only the offset
        return _to_storable(dict(value) if isinstance(value, dict) else list(value))
    return sys.modules["pydantic_core"].to_jsonable_python(value)


def _has_named_zone(value: Any) -> bool:
    """Return True if `value` is a collection that contains a datetime with a `ZoneInfo`, at any depth."""
    if not isinstance(value, dict | list | tuple | set | frozenset | deque):
        return False
    parts = value.values() if isinstance(value, dict) else value
    return any(
        (isinstance(part, datetime) and isinstance(part.tzinfo, ZoneInfo)) or _has_named_zone(part) for part in parts
    )
