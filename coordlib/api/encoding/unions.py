"""
The rule that a class of a union never takes a record with which it shares no field.

A class whose fields all have defaults accepts any record, so it would take those of a class that a newer version of the
application has added to the union. An empty record is exempt, because the class may have gained its first field.
So is `X | None` if X does not store all of its fields, because a newer version of X may have stored only new ones.
"""

from __future__ import annotations

import sys
from types import NoneType
from typing import Any, Union, get_args, get_origin, is_typeddict

from coordlib.api.encoding.fields import has_fields, has_translated_fields, is_model, reachable, stored_fields
from coordlib.api.encoding.hints import field_names, resolve
from coordlib.api.encoding.records import objects, place_of
from coordlib.api.encoding.unfit import UnknownClass

__all__ = ["check_unions", "is_exempt", "lenient_classes", "shares_no_field"]


def is_exempt(union: Any) -> bool:
    """Return True if `union` is `X | None`, where X is a TypedDict or a struct that may omit fields."""
    options = [resolve(option) for option in get_args(union)]
    origins = [get_origin(option) or option for option in options if option is not NoneType]
    if len(origins) != 1:
        return False
    (kind,) = origins
    if not hasattr(kind, "__struct_fields__"):
        return is_typeddict(kind)
    unset = sys.modules["msgspec"].UNSET
    return kind.__struct_config__.omit_defaults or any(default is unset for default in kind.__struct_defaults__)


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
    owners = [part for part in reachable(kind) if _is_built_by_library(get_origin(part) or part)]
    unions = [part for part in reachable(*owners) if get_origin(part) is Union and not is_exempt(part)]
    options = [resolve(option) for union in unions for option in get_args(union)]
    found = filter(_is_lenient, [get_origin(option) or option for option in options])
    return frozenset(dict if is_typeddict(lenient) else lenient for lenient in found)


def _is_built_by_library(kind: Any) -> bool:
    return is_model(kind) or hasattr(kind, "__struct_fields__")


def _is_lenient(kind: Any) -> bool:
    return has_fields(kind) and not any(field.is_required for field in stored_fields(kind).values())


def check_unions(lenient: frozenset[type], restored: Any, stored: Any) -> None:
    """Raise `UnknownClass` if one of the `lenient` classes has taken a record with which it shares no field."""
    for part, record in objects(restored, stored):
        if type(part) in lenient and shares_no_field(part, record):
            raise UnknownClass(record, place_of(record, stored))
