"""
Inspection of the application's type annotations, and of the fields of its classes.

`converters` and `value_types` use this to find out how to store a map's `value_type`. Throughout, `kind` is a type
annotation. A *class with fields* is a dataclass, a TypedDict, a pydantic model, a msgspec struct or a named tuple.
"""

from __future__ import annotations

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

__all__ = ["field_names", "field_types", "is_alias", "resolve", "unsupported", "unwrap"]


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
    """Return True if `kind` was defined by the `type` statement of Python 3.12."""
    return type(kind).__name__ == "TypeAliasType"


def resolve(kind: Any) -> Any:
    """Return the underlying type like `unwrap`, but also follow type aliases."""
    kind = unwrap(kind)
    return resolve(kind.__value__) if is_alias(kind) else kind


def _find_field_names(kind: Any) -> Iterable[str] | None:
    """Return the field names of `kind`, or None if it is not a class with fields."""
    if hasattr(kind, "__dataclass_fields__"):
        return [field.name for field in fields(kind)]
    if is_typeddict(kind):
        return list(kind.__annotations__)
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

    def substitute(hint: Any) -> Any:
        """Replace the type variables in `hint` with the class's type arguments, or with Any if it has none."""
        if isinstance(hint, TypeVar):
            return type_arguments.get(hint, Any)
        # A hint such as `list[T]` has variables of its own. A bare generic class has no origin, and is left as it is.
        variables = getattr(hint, "__parameters__", ()) if get_origin(hint) else ()
        if not variables:
            return hint
        return hint[tuple(map(substitute, variables))]

    return {name: substitute(hints.get(name, Any)) for name in names}


field_types: Callable[[Any, tuple[Any, ...]], dict[str, Any]] = cache(_find_field_types)


def unsupported(kind: Any) -> UsageError:
    """Return the error for a type whose values cannot be stored."""
    return UsageError(
        f"there is no way to store values of type {kind}: use a dataclass, a pydantic model or a msgspec struct, or "
        "give the map a codec"
    )
