"""
Recognising a renamed field in stored data that its class cannot read.

A missing field usually needs a default. But if the data also has a field that the class does not declare, one may be
the old name of the other, and a default would silently replace the stored value. The error then gives other advice.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator, Mapping, MutableMapping
from dataclasses import MISSING, fields
from functools import partial
from itertools import repeat
from typing import Any, NamedTuple, Union, get_args, get_origin

from coordlib.api.encoding.codec import decode_value
from coordlib.api.encoding.hints import field_names, field_types, resolve
from coordlib.errors import UsageError

__all__ = ["Rename", "find_rename"]


class Rename(NamedTuple):
    """A part of a stored value that lacks required fields and has unknown ones."""

    place: str  # such as "['lines'][0]", or "" for the whole value
    missing: list[str]
    unknown: list[str]
    # Expressions that lead to all such parts. Each but the last is iterated, and the next begins with one of its items.
    path: tuple[str, ...]

    def describe(self, whole: str) -> str:
        """Describe the mismatch for an error message. `whole` names the value, such as "the event"."""
        place = f" at {self.place}" if self.place else ""
        missing = ", ".join(map(repr, self.missing))
        unknown = ", ".join(map(repr, self.unknown))
        return f"{whole}{place} lacks {missing}, and has {unknown:.200}, which its class does not declare"


class _StoredField(NamedTuple):
    hint: Any
    is_required: bool


def find_rename(kind: Any, data: bytes) -> Rename | None:
    """Return the first part of the encoded value `data` that seems to have a renamed field, if `kind` is its type."""
    try:
        return next(_renames(kind, decode_value(data), "", ("",)), None)
    except UsageError:  # the type of some other part is not defined
        return None


def _renames(kind: Any, stored: Any, place: str, path: tuple[str, ...]) -> Iterator[Rename]:
    def extended(step: str) -> tuple[str, ...]:
        return (*path[:-1], path[-1] + step)

    kind = resolve(kind)
    origin = get_origin(kind) or kind
    arguments = get_args(kind)
    if origin is Union:
        options = [resolve(option) for option in arguments]
        if type(stored) is dict:  # like a converter, assume the class whose fields match most closely
            options = [min(options, key=partial(_mismatch, stored))]
        for option in options:
            yield from _renames(option, stored, place, path)
    elif type(stored) is dict and isinstance(origin, type) and field_names(origin) is not None:
        declared = _stored_fields(origin, arguments)
        missing = [name for name, field in declared.items() if field.is_required and name not in stored]
        unknown = [name for name in stored if name not in declared]
        if missing and unknown:
            yield Rename(place, missing, unknown, path)
        for name, field in declared.items():
            yield from _renames(field.hint, stored.get(name), f"{place}[{name!r}]", extended(f".get({name!r}, {{}})"))
    elif type(stored) is dict and arguments:
        for key, item in stored.items():
            yield from _renames(arguments[-1], item, f"{place}[{key!r}]", (*extended(".values()"), ""))
    elif type(stored) in (list, tuple) and arguments:
        has_fixed_length = origin is tuple and arguments[-1] is not ...
        hints = arguments if has_fixed_length else repeat(arguments[0])
        for index, (hint, item) in enumerate(zip(hints, stored, strict=False)):
            item_path = extended(f"[{index}]") if has_fixed_length else (*path, "")
            yield from _renames(hint, item, f"{place}[{index}]", item_path)


def _mismatch(stored: dict[str, Any], option: Any) -> float:
    """Return the number of fields in which `stored` differs from one of the types of a union."""
    origin = get_origin(option) or option
    if origin in (Any, dict, Mapping, MutableMapping):
        return 0
    names = field_names(origin)
    return math.inf if names is None else len(stored.keys() ^ names)


def _stored_fields(kind: Any, arguments: tuple[Any, ...]) -> dict[str, _StoredField]:
    """Return the fields of the class `kind`, by the names under which they are stored."""
    if hasattr(kind, "__pydantic_fields__"):
        infos = kind.__pydantic_fields__.items()
        return {name: _StoredField(info.annotation, info.is_required()) for name, info in infos}
    if hasattr(kind, "__struct_fields__"):
        infos = sys.modules["msgspec"].structs.fields(kind)
        declared = {info.encode_name: _StoredField(info.type, info.required) for info in infos}
        if tag_field := kind.__struct_config__.tag_field:
            declared[tag_field] = _StoredField(Any, is_required=False)
        return declared
    hints = field_types(kind, arguments)
    if hasattr(kind, "__dataclass_fields__"):
        without_default = (field for field in fields(kind) if field.default is field.default_factory is MISSING)
        required = {field.name for field in without_default if field.init}
    elif hasattr(kind, "_field_defaults"):  # a named tuple
        required = hints.keys() - kind._field_defaults
    else:  # a TypedDict
        required = kind.__required_keys__
    return {name: _StoredField(hint, name in required) for name, hint in hints.items()}
