"""
Copying and comparing the states of aggregates.

Every edit does both, so the common types take a short path. The state need not be storable: an aggregate may hold NaN,
a `defaultdict` or an object without `==`, and then merely has no snapshots.

The *state* of an object with declared fields consists of all its attributes, except for these caches:

* The result of a `functools.cached_property`.
* An attribute whose name begins with "_", if it is not a field or is declared with `field(compare=False)`.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Set
from contextlib import suppress
from copy import deepcopy
from dataclasses import fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache, cached_property
from inspect import getattr_static
from types import BuiltinMethodType, MemberDescriptorType, MethodType, MethodWrapperType, NoneType
from typing import Any, Final, NamedTuple
from uuid import UUID
from weakref import ReferenceType

from coordlib.api.encoding.hints import field_names

__all__ = ["Difference", "copy_state", "find_difference", "make_twins"]

_IMMUTABLE: Final = frozenset([NoneType, bool, int, float, str, bytes, Decimal, UUID, date, datetime, time, timedelta])
_BOUND: Final = (
    MethodType,
    BuiltinMethodType,
    MethodWrapperType,
    ReferenceType,
)  # `==` compares their targets' identity
_COPY_HOOKS: Final = ("__deepcopy__", "__reduce_ex__", "__reduce__", "__getstate__", "__setstate__", "__getnewargs__")


def _is_flat(values: Iterable[Any]) -> bool:
    return _IMMUTABLE.issuperset(map(type, values))


# -- copying


def copy_state[T](value: T) -> T:
    """Return a deep copy of `value`, like `deepcopy` but several times faster for lists, dicts and dataclasses."""
    copied: T = _copy(value, {})
    return copied


def make_twins[T](value: T) -> tuple[T, T]:
    """Return two equal states that share nothing, and whose sets have the same order. The first may be `value`."""
    memo: dict[int, Any] = {}
    copied = _copy(value, memo)
    # A copy of a set can differ in order from its source, but two copies agree.
    has_sets = any(isinstance(part, set | frozenset) for part in memo.values())
    return (copy_state(value) if has_sets else value), copied


def _copy(value: Any, memo: dict[int, Any]) -> Any:
    """Copy `value`. As in `deepcopy`, `memo` has the copies so far, so that shared objects remain shared."""
    kind = type(value)
    if kind in _IMMUTABLE or isinstance(value, Enum):
        return value
    if id(value) in memo:
        return memo[id(value)]
    if kind is list:
        copied = memo[id(value)] = value.copy()
        if not _is_flat(value):
            copied[:] = [_copy(item, memo) for item in value]
    elif kind is set and _is_flat(value):
        copied = memo[id(value)] = value.copy()
    elif kind is dict and _is_flat(value):
        copied = memo[id(value)] = value.copy()
        _copy_values(copied, memo)
    elif (slots := _slots_if_plain_dataclass(kind)) is not None:
        copied = memo[id(value)] = object.__new__(kind)
        for name in slots:
            if hasattr(value, name):
                object.__setattr__(copied, name, _copy(getattr(value, name), memo))
        if attributes := getattr(value, "__dict__", None):
            vars(copied).update(attributes)
            _copy_values(vars(copied), memo)
    else:
        copied = deepcopy(value, memo)
    return copied


def _copy_values(items: dict[Any, Any], memo: dict[int, Any]) -> None:
    if not _is_flat(items.values()):
        for key, item in items.items():
            items[key] = _copy(item, memo)


def _find_slots(kind: type) -> list[str]:
    attributes = (item for base in kind.__mro__ for item in vars(base).items())
    return [name for name, attribute in attributes if isinstance(attribute, MemberDescriptorType)]


def _find_slots_if_plain_dataclass(kind: type) -> list[str] | None:
    """Return the slots of a dataclass whose instances are copied attribute by attribute, or None for other classes."""
    if not is_dataclass(kind) or issubclass(kind, (list, tuple, dict, set, frozenset, str, bytes, int, float)):
        return None
    if any(getattr(kind, hook, None) is not getattr(object, hook, None) for hook in _COPY_HOOKS):
        return None
    return _find_slots(kind)


_slots_if_plain_dataclass: Callable[[Any], list[str] | None] = cache(_find_slots_if_plain_dataclass)


# -- comparing


class Difference(NamedTuple):
    """The path at which two states differ, such as ".lines[3].count", and their two values."""

    place: str
    one: Any
    other: Any

    def within(self, step: str) -> Difference:
        return self._replace(place=step + self.place)


class _Absent:
    """The stand-in for an attribute or key that only the other state has."""

    def __repr__(self) -> str:
        return "nothing"


_ABSENT: Final = _Absent()


def find_difference(one: Any, other: Any) -> Difference | None:
    """
    Return the first difference between two states, or None if there is none.

    Objects are compared attribute by attribute, because their own `==` may compare identities or ignore some fields.
    NaN equals NaN, and the order of a set or a plain dict does not matter.
    """
    return _Comparison().values(one, other)


class _Comparison:
    def __init__(self) -> None:
        self._open: set[tuple[int, int]] = set()  # the pairs that are being compared, because a state may have cycles

    def values(self, one: Any, other: Any) -> Difference | None:
        if one is other:
            return None
        if type(one) in _IMMUTABLE or type(other) in _IMMUTABLE or isinstance(one, Enum):
            return None if _is_equal(one, other) else Difference("", one, other)
        pair = (id(one), id(other))
        if pair in self._open:
            return None
        self._open.add(pair)
        try:
            return self._parts(one, other)
        except RecursionError:
            return None  # the end of a chain of hundreds of objects is not compared
        finally:
            self._open.remove(pair)

    def _parts(self, one: Any, other: Any) -> Difference | None:
        kind = type(one)
        if kind is not type(other):
            is_same = _is_equal(one, other)
        elif issubclass(kind, (list, tuple, deque)):
            return self._sequences(one, other)
        elif issubclass(kind, dict):
            return self._dicts(one, other)
        elif issubclass(kind, (set, frozenset)):
            is_same = self._are_same_sets(one, other)
        elif field_names(kind) is not None or _is_compared_by_identity(kind) or kind in _BOUND:
            return self._objects(one, other)
        else:  # `==` may compare only an id, but it alone knows which of the private attributes matter
            is_same = _is_equal(one, other)
            if is_same:
                return self._objects(one, other, only_public=True)
        return None if is_same else Difference("", one, other)

    def _sequences(self, one: Any, other: Any) -> Difference | None:
        if len(one) != len(other):
            return Difference("", one, other)
        if _is_flat(one) and one == other:
            return None
        for index, pair in enumerate(zip(one, other, strict=True)):
            if difference := self.values(*pair):
                return difference.within(f"[{index}]")
        return None

    def _dicts(self, one: dict[Any, Any], other: dict[Any, Any]) -> Difference | None:
        if _is_flat(one.values()) and one == other:
            return None
        has_identity_keys = len(one) == len(other) and one.keys() != other.keys() and not _is_flat(one)
        if has_identity_keys or isinstance(one, OrderedDict):
            return self._sequences(list(one.items()), list(other.items()))
        # Merely reading a key of a `defaultdict` adds it, which changes nothing that a later read could see.
        absent = one.default_factory() if isinstance(one, defaultdict) and one.default_factory else _ABSENT
        for key in {**one, **other}:
            if difference := self.values(one.get(key, absent), other.get(key, absent)):
                return difference.within(f"[{key!r:.50}]")
        return None

    def _are_same_sets(self, one: Set[Any], other: Set[Any]) -> bool:
        if not _is_flat(one):
            equal_items = {item: item for item in other}
            if any(self.values(item, equal_items[item]) for item in one if item in equal_items):
                return False
        unmatched = list(other - one)  # an item that is hashed by its identity differs from its copy
        for item in one - other:
            matches = (index for index, candidate in enumerate(unmatched) if not self.values(item, candidate))
            index = next(matches, None)
            if index is None:
                return False
            del unmatched[index]
        return not unmatched

    def _objects(self, one: Any, other: Any, *, only_public: bool = False) -> Difference | None:
        if callable(one) and field_names(type(one)) is None:  # the attributes of a class or function are not its state
            is_same = getattr(one, "__qualname__", None) == getattr(other, "__qualname__", None)
            return None if is_same else Difference("", one, other)
        ones = _attributes(one)
        others = _attributes(other)
        if _is_flat(ones.values()) and ones == others:
            return None
        for name in {**ones, **others}:
            if only_public and (name.startswith("_") or name not in ones or name not in others):
                continue  # it may be a cache, which only one of them has filled
            difference = self.values(ones.get(name, _ABSENT), others.get(name, _ABSENT))
            if difference and not _is_cache(type(one), name):
                return difference.within(f".{name}")
        return None


def _is_compared_by_identity(kind: Any) -> bool:
    return kind.__eq__ is object.__eq__


def _is_equal(one: Any, other: Any) -> bool:
    with suppress(Exception):
        are_both_nan = one != one and other != other
        return bool(are_both_nan or one == other)
    return repr(one) == repr(other)  # `==` has failed, as it does for an array of numpy


def _find_attributes_outside_dict(kind: type) -> list[str]:
    """Return the attributes of the instances of `kind` that count as state, but need not be in their `__dict__`."""
    names = field_names(kind)
    if names is None:
        return _find_slots(kind)
    return [*names, "__pydantic_extra__"] if hasattr(kind, "__pydantic_extra__") else list(names)


_attributes_outside_dict: Callable[[Any], list[str]] = cache(_find_attributes_outside_dict)


def _attributes(value: Any) -> Mapping[str, Any]:
    attributes: dict[str, Any] = getattr(value, "__dict__", {})
    for name in _attributes_outside_dict(type(value)):
        if name not in attributes:
            attributes = {**attributes, name: getattr(value, name, _ABSENT)}
    return attributes


def _is_cache(kind: Any, name: str) -> bool:
    if isinstance(getattr_static(kind, name, None), cached_property):
        return True
    if not name.startswith("_") or field_names(kind) is None:
        return False
    if is_dataclass(kind):
        return not any(field.name == name and field.compare for field in fields(kind))
    return name not in _attributes_outside_dict(kind)
