"""
The *plain* classes, which only declare their members or fields, so that nothing can change a value that they receive.

Each test here answers False when in doubt, which costs only time (see `shapes`).
"""

from __future__ import annotations

import sys
from annotationlib import Format
from enum import Enum
from inspect import getattr_static, isdatadescriptor, ismemberdescriptor, signature
from types import FunctionType
from typing import Any, Final

from coordlib.api.encoding.fields import is_model, stored_fields

__all__ = ["is_plain_dataclass", "is_plain_enum", "is_plain_model", "is_plain_struct"]

# The nodes of pydantic's core schema that cannot change a value, and the keys that they may have. A union is not
# among them, because it converts a value to its next option if a constraint refuses it.
_PLAIN_NODES: Final = {
    *("model", "model-fields", "model-field", "default", "definitions", "definition-ref"),
    *("none", "bool", "int", "float", "str", "bytes", "datetime", "date", "decimal", "uuid", "enum", "literal"),
    *("list", "tuple", "dict", "nullable", "any"),
    None,  # a model's configuration
}
_CHILD_KEYS: Final = {
    *("schema", "fields", "definitions", "config"),
    *("items_schema", "keys_schema", "values_schema"),
}
_PLAIN_KEYS: Final = {
    *_CHILD_KEYS,
    *("type", "cls", "ref", "schema_ref", "generic_origin", "model_name", "title", "metadata"),
    *("members", "sub_type", "expected", "microseconds_precision", "variadic_item_index"),
    *("default", "default_factory", "frozen", "strict", "from_attributes", "extra_fields_behavior"),
    *("validation_alias", "serialization_alias", "validate_by_name", "validate_by_alias"),
    *("gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length", "pattern", "max_digits", "decimal_places"),
}


def is_plain_enum(kind: Any) -> bool:
    """Return True for an Enum whose values are all str or all int, and that turns only those into members."""
    return (
        type(kind) is type(Enum)
        and _inherits(kind, Enum, "_missing_")
        and {type(member.value) for member in kind} in ({str}, {int})
        and all(member.value in kind and kind(member.value) is member for member in kind)
    )


def is_plain_dataclass(kind: Any) -> bool:
    """Return True for a dataclass whose constructor takes exactly its fields, and does nothing but set them."""
    if type(kind) is not type or "__dataclass_fields__" not in vars(kind) or _has_hooks(kind):
        return False
    names = stored_fields(kind).keys()
    attributes = [getattr_static(kind, name, None) for name in names]
    init = vars(kind).get("__init__")
    return (
        type(init) is FunctionType
        and init.__code__.co_qualname.startswith("__create_fn__.")  # `dataclasses` has generated it
        and signature(kind, annotation_format=Format.FORWARDREF).parameters.keys() == names
        and _inherits(kind, object, "__new__", "__getattribute__")
        and (_inherits(kind, object, "__setattr__") or vars(kind)["__dataclass_params__"].frozen)
        and all(ismemberdescriptor(attribute) or not isdatadescriptor(attribute) for attribute in attributes)
    )


def is_plain_model(kind: Any) -> bool:
    """Return True for a pydantic model that has no validator, serializer or option that could change a value."""
    return (
        is_model(kind)
        and kind.__pydantic_complete__
        and kind.model_config.get("extra") != "allow"
        and _inherits(kind, sys.modules["pydantic"].BaseModel, "model_dump", "model_validate", "__getattribute__")
        and _is_plain_schema(kind.__pydantic_core_schema__)
    )


def _is_plain_schema(schema: Any) -> bool:
    if type(schema) is not dict:
        return type(schema) is list and all(map(_is_plain_schema, schema))
    used = {key: part for key, part in schema.items() if part}
    if type(used.get("fields")) is dict:  # by name
        used["fields"] = list(used["fields"].values())
    children = [used[key] for key in _CHILD_KEYS if key in used]
    return used.get("type") in _PLAIN_NODES and used.keys() <= _PLAIN_KEYS and _is_plain_schema(children)


def is_plain_struct(kind: Any) -> bool:
    """Return True for a msgspec struct that is stored as a dict of all its fields, and that runs no code of its own."""
    if not hasattr(kind, "__struct_fields__") or _has_hooks(kind):
        return False
    config = kind.__struct_config__
    return not (config.array_like or config.omit_defaults) and _inherits(kind, object, "__getattribute__")


def _has_hooks(kind: Any) -> bool:
    """Return True if a dataclass or struct has a method that runs when it is stored or restored."""
    return any(hasattr(kind, name) for name in ("__post_init__", "model_dump", "model_validate"))


def _inherits(kind: Any, base: type, *methods: str) -> bool:
    """Return True if `kind` does not override these methods of `base`."""
    return all(getattr_static(kind, name) is getattr_static(base, name) for name in methods)
