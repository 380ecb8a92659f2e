"""
The rule that a class of a union never takes a record with which it shares no field.

A class whose fields all have defaults accepts any record, so it would take those of a class that a newer version of the
application has added to the union. An empty record is exempt, because the class may have gained its first field.
So is `X | None` if X does not store all of its fields, because a newer version of X may have stored only new ones.
"""

from __future__ import annotations

from types import NoneType
from typing import Any, Union, get_args, get_origin, is_typeddict

from coordlib.api.encoding.fields import has_translated_fields, is_model, objects, reachable, stored_fields
from coordlib.api.encoding.hints import field_names, resolve
from coordlib.api.encoding.unfit import UnknownClass

__all__ = ["check_unions", "is_exempt", "lenient_classes", "shares_no_field"]


def is_exempt(union: Any) -> bool:
    """Return True if `union` is `X | None`, where X is a TypedDict or a struct that omits its defaults."""
    options = [resolve(option) for option in get_args(union)]
    origins = [get_origin(option) or option for option in options if option is not NoneType]
    if len(origins) != 1:
        return False
    config = getattr(origins[0], "__struct_config__", None)
    return is_typeddict(origins[0]) or (config is not None and config.omit_defaults)


def shares_no_field(restored: Any, stored: Any) -> bool:
    """Return True if `stored` is a record with fields, and the object `restored` has taken none of them."""
    if type(stored) is not dict or not stored:
        return False
    if type(restored) is dict:  # perhaps a TypedDict
        return not restored
    kind = type(restored)
    if field_names(kind) is None or not stored.keys().isdisjoint(stored_fields(kind)):
        return False
    return not (is_model(kind) and restored.model_fields_set) and not has_translated_fields(restored, set(stored))


def lenient_classes(kind: Any) -> frozenset[type]:
    """Return the classes without required fields that pydantic or msgspec chooses from unions in values of `kind`."""
    found: set[type] = set()
    for owner in reachable(kind):
        origin = get_origin(owner) or owner
        if is_model(origin) or hasattr(origin, "__struct_fields__"):
            unions = [part for part in reachable(owner) if get_origin(part) is Union and not is_exempt(part)]
            options = [resolve(option) for union in unions for option in get_args(union)]
            found.update(filter(_is_lenient, [get_origin(option) or option for option in options]))
    return frozenset(dict if is_typeddict(lenient) else lenient for lenient in found)


def _is_lenient(kind: Any) -> bool:
    if not isinstance(kind, type) or field_names(kind) is None:
        return False
    return not any(field.is_required for field in stored_fields(kind).values())


def check_unions(lenient: frozenset[type], restored: Any, stored: Any) -> None:
    """Raise `UnknownClass` if one of the `lenient` classes has taken a record with which it shares no field."""
    for part, record, place in objects(restored, stored):
        if type(part) in lenient and shares_no_field(part, record):
            raise UnknownClass(record, place)
