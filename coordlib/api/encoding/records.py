"""
The search for the *records* in a stored value, which are the dicts that stand for instances of classes with fields.

Before the value is restored, `records` finds them by following the annotations, and has to guess which class of a union
will take each. Afterwards, `objects` pairs them with the instances. Neither builds the text that an error needs to
locate a record, which is left to `place_of`.
"""

from __future__ import annotations

import math
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from enum import Enum, auto
from functools import cache, partial
from types import NoneType
from typing import Any, Final, Literal, NamedTuple, Union, get_args, get_origin

from coordlib.api.encoding.fields import StoredField, has_fields, stored_fields, stored_hints
from coordlib.api.encoding.hints import resolve

__all__ = ["Each", "Path", "Record", "objects", "place_of", "records"]

_CONTAINERS: Final = frozenset([dict, list, tuple])


class Each(Enum):
    """A step to all the parts of a collection."""

    ITEM = auto()
    VALUE = auto()  # of a dict


type Path = tuple[str | int | Each, ...]
"""The steps to the records at one position in a type. A str is the name of a field, and an int an index in a tuple."""


class Record(NamedTuple):
    kind: Any
    stored: dict[str, Any]
    path: Path
    is_in_union: bool  # at any depth; `X | None` does not count


def records(kind: Any, stored: Any, path: Path = (), *, is_in_union: bool = False) -> Iterator[Record]:
    """Yield the records in a stored value of type `kind`. The caller may change each before its fields are visited."""
    if type(stored) not in _CONTAINERS:
        return
    origin, arguments = _split(kind)
    parts: Iterable[tuple[Any, Any, str | int | Each]] = ()  # each with its type before it, and its step after it
    if origin is Union:
        options = [option for option in arguments if option is not NoneType]
        # Like a converter, assume the class whose fields match most closely.
        closest = options[0] if len(options) == 1 else min(options, key=partial(_mismatch, stored))
        yield from records(closest, stored, path, is_in_union=is_in_union or len(options) > 1)
    elif _is_root_model(origin):
        yield from records(stored_hints(origin, ())["root"], stored, path, is_in_union=is_in_union)
    elif has_fields(origin) and type(stored) is dict:
        yield Record(origin, stored, path, is_in_union)
        hints = stored_hints(origin, arguments)
        parts = [(hints[name], stored[name], name) for name in hints if type(stored.get(name)) in _CONTAINERS]
    elif type(stored) is dict:
        if len(arguments) == 2:
            parts = [(arguments[1], item, Each.VALUE) for item in stored.values() if type(item) in _CONTAINERS]
    elif has_fields(origin):  # pydantic and msgspec store a named tuple by position
        parts = zip(stored_hints(origin, arguments).values(), stored, range(len(stored)), strict=False)
    elif origin is tuple and ... not in arguments:
        parts = zip(arguments, stored, range(len(stored)), strict=False)
    elif arguments:
        parts = [(arguments[0], item, Each.ITEM) for item in stored if type(item) in _CONTAINERS]
    for hint, part, step in parts:
        yield from records(hint, part, (*path, step), is_in_union=is_in_union)


def _split(kind: Any) -> tuple[Any, tuple[Any, ...]]:
    """Return the origin and the arguments of the type that `kind` stands for."""
    if isinstance(kind, type) and kind is not object:
        return kind, ()
    kind = resolve(kind)
    return get_origin(kind) or kind, get_args(kind)


def _is_root_model(kind: Any) -> bool:
    """Return True for pydantic's `RootModel`, which is stored as its only field and not as a record."""
    return getattr(kind, "__pydantic_root_model__", False)


def _mismatch(stored: Any, option: Any) -> tuple[float, ...]:
    """Return a key that sorts the types of a union by how closely they match `stored`, or a list's first item."""
    origin, arguments = _split(option)
    if origin is Union:
        return min(_mismatch(stored, inner) for inner in arguments)
    is_dict = origin in (dict, Mapping, MutableMapping)
    if type(stored) is not dict:
        if type(stored) in _CONTAINERS and stored and arguments and not is_dict and origin is not Literal:
            return min(_mismatch(stored[0], arguments[0]), (sys.maxsize,))
        return (math.inf,)
    if is_dict or origin is Any or _is_root_model(origin):
        return 0, 0, 0
    if not has_fields(origin):
        return (math.inf,)
    declared = stored_fields(origin)
    wrong_literals = 0
    for name, hint in stored_hints(origin, arguments).items():
        if get_origin(hint) is Literal and name in stored:
            wrong_literals += stored[name] not in [getattr(member, "value", member) for member in get_args(hint)]
    renamed = {path[0]: name for name, field in declared.items() for path in field.aliases if path[0] not in declared}
    with_aliases = {renamed.get(name, name) for name in stored}
    return wrong_literals, len(with_aliases ^ declared.keys()), len(stored.keys() ^ declared.keys())


def objects(value: Any, stored: Any) -> Iterator[tuple[Any, Any]]:
    """
    Yield each dict and each instance of a class with fields in `value`, with its part of the stored form.

    The dicts in `stored` must be in the order of those in `value`, if their keys have been converted. A set is yielded
    instead of its items, whose order is lost. A part to which a serializer gave another shape is left out.
    """
    pending = deque([(value, stored)] if type(stored) in _CONTAINERS else [])
    while pending:
        value, stored = pending.popleft()
        kind: Any = type(value)
        declared = _record_fields(kind)
        pairs: Iterable[tuple[Any, Any]] = ()
        if declared is not None:
            yield value, stored
            for name, part in stored.items() if type(stored) is dict else zip(declared, stored, strict=False):
                if type(part) in _CONTAINERS and name in declared:
                    pending.append((getattr(value, declared[name].attribute, None), part))
            continue
        if _is_root_model(kind):
            pairs = [(value.root, stored)]
        elif type(stored) is dict:
            if isinstance(value, Mapping):
                yield value, stored
                has_same_keys = value.keys() <= stored.keys()
                pairs = zip(value.values(), map(stored.get, value) if has_same_keys else stored.values(), strict=False)
        elif isinstance(value, (list, tuple, deque)) and len(value) == len(stored):
            pairs = zip(value, stored, strict=True)
        elif isinstance(value, (set, frozenset)):
            yield value, stored
        for pair in pairs:
            if type(pair[1]) in _CONTAINERS:
                pending.append(pair)


@cache
def _record_fields(kind: Any) -> dict[str, StoredField] | None:
    """Return the fields of a class whose instances are stored as records, or None for any other class."""
    return stored_fields(kind) if has_fields(kind) and not _is_root_model(kind) else None


def place_of(record: Any, stored: Any) -> str:
    """Return the subscripts that lead from `stored` to its part `record`, such as "['lines'][0]"."""
    pending = [(stored, "")]
    while True:
        part, place = pending.pop()
        if part is record:
            return place
        items = part.items() if type(part) is dict else enumerate(part)
        pending += [(item, f"{place}[{key!r:.50}]") for key, item in items if type(item) in _CONTAINERS]
