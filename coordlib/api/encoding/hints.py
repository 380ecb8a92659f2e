"""
Inspection of the application's type annotations, and of the fields of its classes.

`converters` and `value_types` use this to find out how to store a map's `value_type`. Throughout, `kind` is a type
annotation. A *class with fields* is a dataclass, a TypedDict, a pydantic model, a msgspec struct or a named tuple.
"""

from __future__ import annotations

from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterable
from dataclasses import fields
from functools import cache
from types import NoneType
from typing import (
    Annotated,
    Any,
    Final,
    NewType,
    TypeVar,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

from coordlib.errors import UsageError

__all__ = ["field_names", "field_types", "is_alias", "resolve", "target_of", "unsupported", "unwrap"]


def unwrap(kind: Any) -> Any:
    """
    Return the underlying type of a NewType, or of an `Annotated` or `Final` annotation.

    An annotation that says nothing about the value, such as `object`, becomes `Any`, and `None` becomes `NoneType`.
    """
    if isinstance(kind, NewType):
        return unwrap(kind.__supertype__)
    if get_origin(kind) in (Annotated, Final):
        return unwrap(get_args(kind)[0])
    if kind is object or kind is Final or isinstance(kind, TypeVar):
        return Any
    return NoneType if kind is None else kind


def is_alias(kind: Any) -> bool:
    """Return True if `kind` was defined by a `type` statement, or is such an alias with arguments, like `Page[int]`."""
    return type(get_origin(kind) or kind).__name__ == "TypeAliasType"  # typing_extensions has a class of its own


def target_of(alias: Any) -> Any:
    """Return the type that `alias` stands for. Raise UsageError if it refers to a name that is not defined."""
    declared = get_origin(alias) or alias
    try:
        target = declared.__value__
    except NameError as error:
        raise UsageError(f"{error}, which the type {alias} needs. Import it, but not under TYPE_CHECKING") from None
    if declared is alias:
        return target
    return _substitute(target, dict(zip(declared.__type_params__, get_args(alias), strict=False)))


def resolve(kind: Any) -> Any:
    """Return the underlying type like `unwrap`, but also follow type aliases."""
    kind = unwrap(kind)
    return resolve(target_of(kind)) if is_alias(kind) else kind


def _substitute(hint: Any, type_arguments: dict[Any, Any]) -> Any:
    """Replace the type variables in `hint` with their arguments, or with Any if they have none."""
    if isinstance(hint, TypeVar):
        return type_arguments.get(hint, Any)
    # A hint such as `list[T]` has variables of its own. A bare generic class has no origin, and is left as it is.
    variables = getattr(hint, "__parameters__", ()) if get_origin(hint) else ()
    if not variables:
        return hint
    return hint[tuple(_substitute(variable, type_arguments) for variable in variables)]


def _find_field_names(kind: Any) -> Iterable[str] | None:
    """Return the field names of `kind`, or None if it is not a class with fields."""
    if hasattr(kind, "__dataclass_fields__"):
        return [field.name for field in fields(kind)]
    if is_typeddict(kind):
        return list(get_annotations(kind, format=Format.FORWARDREF))
    for attribute in ("__pydantic_fields__", "__struct_fields__", "_fields"):  # pydantic, msgspec, named tuple
        if hasattr(kind, attribute):
            return list(getattr(kind, attribute))
    return None


field_names: Callable[[Any], Iterable[str] | None] = cache(_find_field_names)


def _find_field_types(kind: Any, arguments: tuple[Any, ...]) -> dict[str, Any]:
    """
    Return the type of each field of the class `kind`.

    If the class is generic, `arguments` are its type arguments.
    """
    names = field_names(kind)
    if names is None:
        raise unsupported(kind)
    try:
        hints = get_type_hints(kind)
    except NameError as error:
        raise UsageError(f"{error}, which {kind.__name__} needs. Define both in a module, not in a function") from None
    except (TypeError, AttributeError, SyntaxError) as error:
        raise UsageError(f"an annotation of {kind.__name__} is not a type: {error}") from None
    type_arguments = dict(zip(getattr(kind, "__parameters__", ()), arguments, strict=False))
    return {name: _substitute(hints.get(name, Any), type_arguments) for name in names}


field_types: Callable[[Any, tuple[Any, ...]], dict[str, Any]] = cache(_find_field_types)


def unsupported(kind: Any) -> UsageError:
    """Return the error for a type whose values cannot be stored."""
    return UsageError(
        f"there is no way to store values of type {kind}: use a dataclass, a pydantic model or a msgspec struct, or "
        "give the map a codec"
    )
