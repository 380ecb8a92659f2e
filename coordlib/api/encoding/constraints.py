"""
The constraints in `Annotated` types, such as pydantic's `PositiveInt`, which a host checks before it runs a method.

They come from annotated_types, msgspec's `Meta`, or pydantic. This module imports none of these libraries. A constraint
only accepts or refuses: the method gets the value that was sent, even if a validator would return another.

Maps and events check no constraints, apart from those that a model or struct checks itself, because a stored value has
to stay readable when a constraint is added.
"""

from __future__ import annotations

import inspect
import math
import operator
import re
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache, partial
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin, is_typeddict

from coordlib.api.encoding.fields import has_fields, stored_fields
from coordlib.api.encoding.hints import field_types, resolve, split_annotated
from coordlib.api.encoding.plain_types import PLAIN_TYPES
from coordlib.api.encoding.unfit import Unfit, call_or_refuse
from coordlib.errors import UsageError

__all__ = ["checker_for"]

type Checker = Callable[[Any], object]


def _is_multiple(value: Any, factor: Any) -> bool:
    if isinstance(value, float) or isinstance(factor, float):  # 0.3 % 0.1 is not zero
        quotient = float(value) / float(factor)
        return math.isclose(quotient, round(quotient), rel_tol=1e-14, abs_tol=1e-9)
    return bool(value % factor == 0)


# The tests by the attribute that holds their argument, which has the same name in annotated_types and msgspec.
_TESTS: Final[dict[str, Callable[[Any, Any], object]]] = {
    "gt": operator.gt,
    "ge": operator.ge,
    "lt": operator.lt,
    "le": operator.le,
    "multiple_of": _is_multiple,
    "min_length": lambda value, length: len(value) >= length,
    "max_length": lambda value, length: len(value) <= length,
    "pattern": lambda value, pattern: re.search(pattern, value),
    "tz": lambda value, tz: (value.tzinfo is not None) == bool(tz),
}

# pydantic's own kinds of constraint. Its other metadata is about parsing raw input, or about serializing.
_PYDANTIC_CONSTRAINTS: Final = ("AfterValidator", "UuidVersion", "_PydanticGeneralMetadata")


def checker_for(kind: Any) -> Checker | None:
    """Return a function that raises `Unfit` if a value of type `kind` violates a constraint, or None if it has none."""
    return _checker(kind) if _has_constraints(kind, []) else None


def _has_constraints(kind: Any, seen: list[Any]) -> bool:
    with suppress(UsageError):  # a converter reports a type that is not defined, if a value needs it
        kind, metadata = split_annotated(kind)
        if _own_checkers(metadata):
            return True
        if kind not in seen:
            seen.append(kind)
            parts = _field_hints(kind).values() or get_args(kind)
            return any(_has_constraints(part, seen) for part in parts)
    return False


def _field_hints(kind: Any) -> dict[str, Any]:
    """Return the annotations of the fields of `kind`, unless it has none or pydantic has already checked them."""
    origin = get_origin(kind) or kind
    if not has_fields(origin) or hasattr(origin, "__pydantic_fields__"):
        return {}
    return field_types.__wrapped__(origin, get_args(kind), include_extras=True)  # metadata may be unhashable


def _checker(annotation: Any) -> Checker:
    """Return a checker that inspects the parts of `annotation` on first use, because it may refer to itself."""

    @cache
    def checkers() -> list[Checker]:
        if not _has_constraints(annotation, []):
            return []
        kind, metadata = split_annotated(annotation)
        return [*_own_checkers(metadata), _parts_checker(kind)]

    def check(value: Any) -> None:
        if value is not None:  # `Annotated[int | None, Gt(0)]` allows None
            for checker in checkers():
                checker(value)

    return check


# --- the parts of a value ---------------------------------------------------------------------------------


def _parts_checker(kind: Any) -> Checker:
    origin = get_origin(kind) or kind
    arguments = get_args(kind)
    if origin is Union:
        return partial(_check_union, [(_matcher(option), _checker(option)) for option in arguments])
    if hints := _field_hints(kind):
        defaults = {field.attribute: field.default for field in stored_fields(origin).values()}
        return partial(_check_fields, {name: _checker(hint) for name, hint in hints.items()}, defaults)
    if not isinstance(origin, type) or not issubclass(origin, Collection) or not arguments:
        return lambda _: None
    return partial(_check_items, [_checker(argument) for argument in arguments if argument is not ...])


def _matcher(option: Any) -> Callable[[Any], bool]:
    """Return a function that says whether an option of a union may have restored a value."""
    kind = resolve(option)
    origin = get_origin(kind) or kind
    if origin is Literal:
        return lambda value: value in get_args(kind)
    if origin in (Any, Union) or not isinstance(origin, type):
        return lambda _: True
    restored_class = dict if is_typeddict(origin) else origin
    return lambda value: isinstance(value, restored_class)


def _check_union(options: list[tuple[Callable[[Any], bool], Checker]], value: Any) -> None:
    """Accept a value that satisfies one of the options that it matches."""
    refusal = None
    for matches, check in options:
        if matches(value):
            try:
                check(value)
                return
            except Unfit as unfit:
                refusal = refusal or unfit
    if refusal is not None:
        raise refusal


def _check_fields(checkers: dict[str, Checker], defaults: dict[str, Any], value: Any) -> None:
    for name, check in checkers.items():
        part = value.get(name) if isinstance(value, dict) else getattr(value, name, None)
        # Like pydantic and msgspec, trust a class's own default.
        if type(part) is not type(defaults[name]) or part != defaults[name]:
            _check_part(check, part, ".{}", name)


def _check_items(checkers: list[Checker], value: Any) -> None:
    """Check a dict's keys and values, or a collection's items, which have either one checker each or one for all."""
    if isinstance(value, Mapping):
        for key, item in value.items():
            _check_part(checkers[0], key, "[{!r:.50}]", key)
            _check_part(checkers[-1], item, "[{!r:.50}]", key)
    elif isinstance(value, Collection):  # a field of a generic base class can have any built-in value
        for index, item in enumerate(value):
            _check_part(checkers[index % len(checkers)], item, "[{}]", index)


def _check_part(check: Checker, part: Any, step_format: str, key: Any) -> None:
    try:
        check(part)
    except Unfit as unfit:
        unfit.path.append(step_format.format(key))
        raise


# --- the constraints of one annotation --------------------------------------------------------------------


def _library_of(item: object) -> str:
    return type(item).__module__.partition(".")[0]


def _own_checkers(metadata: Iterable[Any]) -> list[Checker]:
    """Return a checker for each constraint in the metadata of an `Annotated` type."""
    items = list(_flatten(metadata))
    if any(_library_of(item) == "pydantic" for item in items):
        validator_for: Callable[[Any], Checker] = cache(partial(_validator, items))
        return [partial(call_or_refuse, "value", lambda value: validator_for(type(value))(value))]
    return [partial(_check_constraint, item) for item in items]


def _flatten(metadata: Iterable[Any]) -> Iterator[Any]:
    for item in metadata:
        if getattr(item, "__is_annotated_types_grouped_metadata__", False):  # such as `Interval`
            yield from _flatten(item)
        elif _library_of(item) == "pydantic" and type(item).__name__ == "FieldInfo":
            yield from _flatten(item.metadata)
        elif _library_of(item) == "pydantic":
            if (
                type(item).__name__ in _PYDANTIC_CONSTRAINTS
                and not hasattr(item, "union_mode")
                and not _takes_info(item)
            ):
                yield item
        elif _library_of(item) in ("annotated_types", "msgspec"):
            yield item


def _takes_info(item: Any) -> bool:
    """Return True for a validator that takes a `ValidationInfo`, which has no data or context outside a model."""
    try:
        parameters = list(inspect.signature(item.func).parameters.values())
    except AttributeError, ValueError:  # not a validator, or a built-in function
        return False
    return any(other.default is other.empty and other.kind <= other.POSITIONAL_OR_KEYWORD for other in parameters[1:])


def _validator(items: list[Any], kind: type) -> Checker:
    """Return pydantic's validator for values of the class `kind`, whose parts it need not check."""
    base = kind if kind in PLAIN_TYPES or kind in (list, tuple, dict, set, frozenset) else Any
    for engine in ("rust-regex", "python-re"):  # the first takes linear time, but has no lookaround
        with suppress(Exception):
            adapter = sys.modules["pydantic"].TypeAdapter(Annotated[base, *items], config={"regex_engine": engine})
            return partial(_validate, adapter)
    return lambda _: None  # a constraint that pydantic cannot build says nothing about the value


def _validate(adapter: Any, value: Any) -> None:
    try:
        adapter.validate_python(value)
    except TypeError as error:  # from a validator, or from a constraint such as `decimal_places` on a float
        if not str(error).startswith("Unable to apply constraint"):
            raise


def _check_constraint(constraint: Any, value: Any) -> None:
    if not call_or_refuse("value", partial(_satisfies, constraint), value):
        raise Unfit(f"it must satisfy {constraint!r}, and is {value!r:.50}")


def _satisfies(constraint: Any, value: Any) -> bool:
    if type(constraint).__name__ == "Predicate":
        return bool(constraint.func(value))
    if type(constraint).__name__ == "Not":
        return not constraint.func(value)
    if type(constraint).__name__ == "Timezone" and constraint.tz is None:
        return value.tzinfo is None
    arguments = {name: getattr(constraint, name, None) for name in _TESTS}
    try:
        return all(_TESTS[name](value, argument) for name, argument in arguments.items() if argument is not None)
    except TypeError:  # it does not apply to this value, as with a naive bound and an aware datetime
        return True
