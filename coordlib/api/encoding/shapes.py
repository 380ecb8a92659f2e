"""
The values for which the checks of a typed value cannot fail, so that those checks are skipped.

A type has a `Shape` if storing and restoring its values runs no code of the application, and transforms nothing. It
then consists of plain types, lists, tuples, dicts, and `plain_classes`.

A value *fits* the shape if every part has exactly its declared type, and it then comes back equal. A stored form fits
if it also has exactly the declared fields, and it is then restored in full. Other values are checked in the usual way.
A shape ignores constraints such as `gt=0`, so a model or a struct still has to validate the value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import MISSING
from datetime import datetime
from functools import partial
from types import NoneType
from typing import Any, Final, Literal, Union, get_args, get_origin

from coordlib.api.encoding.fields import classes_in, is_model, reachable, stored_fields, stored_hints
from coordlib.api.encoding.hints import resolve
from coordlib.api.encoding.plain_classes import is_plain_dataclass, is_plain_enum, is_plain_model, is_plain_struct
from coordlib.api.encoding.plain_types import EXACT_FLOAT_MAX, PLAIN_TYPES
from coordlib.api.encoding.tags import has_exact_zone
from coordlib.errors import UsageError

__all__ = ["Shape", "fits", "shape_of"]

type Shape = dict[type, Callable[[Any], bool] | None]
"""Each class that a value may have, with the test that its instances must pass, if any. If empty, nothing fits."""


def shape_of(kind: Any, *, is_stored: bool) -> Shape:
    """Return the shape of the values of type `kind`, or of their stored forms. It is empty if the type has none."""
    try:
        return _ShapeFinder(is_stored).find(kind)
    except _NoShape, RecursionError, UsageError:  # or an alias contains itself, or a name is not defined yet
        return {}


def fits(shape: Shape, value: Any) -> bool:
    """Return True if `value` fits `shape`."""
    test = shape.get(type(value), _never)
    return test is None or test(value)


def _never(_: Any) -> bool:
    return False


def _all_fit(shape: Shape, items: Iterable[Any]) -> bool:
    for item in items:  # without calling `fits`, which would double the time
        test = shape.get(type(item), _never)
        if test is not None and not test(item):
            return False
    return True


def _dict_fits(shape: Shape, value: dict[Any, Any]) -> bool:
    return {str}.issuperset(map(type, value)) and _all_fit(shape, value.values())


_PLAIN: Final[Shape] = {kind: has_exact_zone if issubclass(kind, datetime) else None for kind in PLAIN_TYPES}
_ANYTHING: Final = _PLAIN.copy()
_ANYTHING[list] = _ANYTHING[tuple] = partial(_all_fit, _ANYTHING)
_ANYTHING[dict] = partial(_dict_fits, _ANYTHING)


class _NoShape(Exception):
    """Raised when a type, or one of its parts, has no shape."""


class _ShapeFinder:
    def __init__(self, is_stored: bool) -> None:
        self._is_stored = is_stored
        self._classes: dict[Any, Shape] = {}  # a class may refer to itself

    def find(self, kind: Any) -> Shape:
        kind = resolve(kind)
        origin = get_origin(kind) or kind
        arguments = get_args(kind)
        if kind is Any:
            return _ANYTHING
        if origin is Union:
            return self._union(list(map(resolve, arguments)))
        if origin is Literal and all(type(option) is str for option in arguments):
            return {str: frozenset(arguments).__contains__}
        if not isinstance(origin, type):
            raise _NoShape
        if origin is float and not self._is_stored:
            return {float: None, int: lambda number: abs(number) <= EXACT_FLOAT_MAX}
        if origin in PLAIN_TYPES:
            return {origin: _PLAIN[origin]}
        if origin is tuple and arguments and arguments[-1] is not ...:
            shapes = list(map(self.find, arguments))
            return {tuple: lambda value: len(value) == len(shapes) and all(map(fits, shapes, value, strict=True))}
        if origin in (list, tuple):
            return {origin: partial(_all_fit, self.find(arguments[0] if arguments else Any))}
        if origin is dict and (not arguments or resolve(arguments[0]) in (str, Any)):
            return {dict: partial(_dict_fits, self.find(arguments[1] if len(arguments) > 1 else Any))}
        if is_plain_enum(origin):
            values = frozenset(member.value for member in kind)
            return dict.fromkeys(map(type, values), values.__contains__) if self._is_stored else {origin: None}
        return self._classes.get(kind) or self._class(kind, origin)

    def _union(self, options: list[Any]) -> Shape:
        """Return the shape of a union, if the type of a stored value shows which option it is."""
        if all(option in list(PLAIN_TYPES) for option in options):  # a list, because an option may be unhashable
            return {option: _PLAIN[option] for option in options}
        others = [option for option in options if option is not NoneType]
        if len(others) != 1:
            raise _NoShape
        return {**self.find(others[0]), NoneType: None}

    def _class(self, kind: Any, origin: Any) -> Shape:
        if is_model(origin) or hasattr(origin, "__struct_fields__"):
            # Their library converts the classes inside them by its own rules, and may know more about what is `Any`
            # here, such as the bound of a type variable.
            is_plain_part = is_plain_model if is_model(origin) else is_plain_struct
            is_plain = Any not in reachable(kind) and all(map(is_plain_part, classes_in(kind)))
        else:
            is_plain = is_plain_dataclass(origin)
        if not is_plain:
            raise _NoShape
        parts: list[tuple[str, Shape]] = []
        is_stored = self._is_stored
        get: Callable[[Any, str, Any], Any] = dict.get if is_stored else getattr

        def test(record: Any) -> bool:
            for name, shape in parts:
                part = get(record, name, MISSING)
                test_part = shape.get(type(part), _never)
                if test_part is not None and not test_part(part):
                    return False
            return not is_stored or len(record) == len(parts)

        self._classes[kind] = {dict if is_stored else origin: test}
        hints = stored_hints(origin, get_args(kind))
        for name, field in stored_fields(origin).items():
            if name not in hints:  # an annotation cannot be resolved yet
                raise _NoShape
            parts.append((name if is_stored else field.attribute, self.find(hints[name])))
        if is_model(origin) and not is_stored:  # an instance can have extra fields even if its class ignores them
            parts.append(("__pydantic_extra__", {NoneType: None}))
        return self._classes[kind]
