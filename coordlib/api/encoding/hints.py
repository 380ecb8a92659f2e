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
from types import NoneType, get_original_bases
from typing import (
    Annotated,
    Any,
    Final,
    NewType,
    NotRequired,
    ReadOnly,
    Required,
    TypeVar,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

from coordlib.errors import UsageError

__all__ = ["field_names", "field_types", "is_alias", "resolve", "split_annotated", "target_of", "unsupported", "unwrap"]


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


def split_annotated(kind: Any) -> tuple[Any, list[Any]]:
    """Return the underlying type like `resolve`, and the metadata of every `Annotated` on the way to it."""
    metadata: list[Any] = []
    while True:
        if get_origin(kind) in (Annotated, Final, Required, NotRequired, ReadOnly):
            kind, *items = get_args(kind)
            metadata = items + metadata
        elif isinstance(kind, NewType):
            kind = kind.__supertype__
        elif is_alias(kind):
            kind = target_of(kind)
        else:
            return unwrap(kind), metadata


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


@cache
def field_types(
    kind: Any, arguments: tuple[Any, ...], *, include_extras: bool = False, follows_bases: bool = True
) -> dict[str, Any]:
    """
    Return the type of each field of the class `kind`.

    Args:
        arguments: The type arguments of `kind`, if it is generic.
        include_extras: If True, `Annotated` is kept.
        follows_bases: If False, the type arguments of a base class such as `Page[Line]` are ignored.
    """
    names = field_names(kind)
    if names is None:
        raise unsupported(kind)
    try:
        hints = get_type_hints(kind, include_extras=include_extras)
    except NameError as error:
        raise UsageError(f"{error}, which {kind.__name__} needs. Define both in a module, not in a function") from None
    except (TypeError, AttributeError, SyntaxError) as error:
        raise UsageError(f"an annotation of {kind.__name__} is not a type: {error}") from None
    type_arguments = dict(zip(getattr(kind, "__parameters__", ()), arguments, strict=False))
    types = {name: _substitute(hints.get(name, Any), type_arguments) for name in names}
    for base in reversed(get_original_bases(kind)) if follows_bases else ():
        origin = get_origin(base) or base
        if isinstance(origin, type) and field_names(origin) and _has_generic_base(base):
            base_arguments = tuple(_substitute(argument, type_arguments) for argument in get_args(base))
            # Bypass the cache, because an argument may have unhashable metadata.
            inherited = field_types.__wrapped__(origin, base_arguments, include_extras=include_extras)
            types.update({name: hint for name, hint in inherited.items() if _is_inherited(kind, origin, name)})
    return types


def _has_generic_base(base: Any) -> bool:
    return bool(get_args(base)) or (isinstance(base, type) and any(map(_has_generic_base, get_original_bases(base))))


def _is_inherited(kind: Any, base: Any, name: str) -> bool:
    """Return True if `kind` has the field `name` from `base`, and neither it nor another base declares it again."""
    if is_typeddict(kind):  # it copies the annotations of its bases, and may not change them
        return True

    def owner(subclass: type) -> type | None:
        return next((cls for cls in subclass.__mro__ if name in get_annotations(cls, format=Format.FORWARDREF)), None)

    return owner(kind) is owner(base)


def unsupported(kind: Any) -> UsageError:
    """Return the error for a type whose values cannot be stored."""
    return UsageError(
        f"there is no way to store values of type {kind}: use a dataclass, a pydantic model or a msgspec struct, or "
        "give the map a codec"
    )
