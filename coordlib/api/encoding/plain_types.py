"""The *plain* types, such as int, str and datetime, which `codec` stores as they are and which have no parts."""

from __future__ import annotations

from collections.abc import Callable
from datetime import date, datetime
from decimal import Decimal
from types import NoneType
from typing import Any, Final
from uuid import UUID

from coordlib.api.encoding.unfit import expect

__all__ = ["EXACT_FLOAT_MAX", "NOT_JSON", "PLAIN_TYPES", "plain_converter"]


def _unpatched(kind: type) -> type:
    """Return the real `datetime` or `date` class, even while freezegun has replaced `kind` with a subclass."""
    return next(base for base in kind.__mro__ if base.__module__ == "datetime")


NOT_JSON: Final = (bytes, _unpatched(datetime), _unpatched(date), Decimal, UUID)
"""The types that `codec` stores although JSON cannot, which msgspec must therefore leave as they are."""

PLAIN_TYPES: Final[dict[type, Callable[[Any], Any]]] = {
    NoneType: lambda _: None,
    bool: bool,
    int: int.__int__,
    float: float.__float__,
    str: str.__str__,
    bytes: bytes.__bytes__,
    _unpatched(datetime): lambda value: datetime.combine(value.date(), value.timetz()),
    _unpatched(date): lambda value: date(value.year, value.month, value.day),
    Decimal: Decimal,
    UUID: lambda value: UUID(int=value.int),
}
"""The types that `codec` stores, each with a function that converts an instance of a subclass to the exact type."""

EXACT_FLOAT_MAX: Final = 1 << 53  # a float may round a larger integer


def plain_converter(kind: type) -> Callable[[Any], Any]:
    """Return a converter for one of the `PLAIN_TYPES`, which works in both directions."""

    def convert(value: Any) -> Any:
        if type(value) is kind:
            return value
        if kind is float and isinstance(value, int):  # type checkers accept an int as a float
            return float(value) if abs(value) <= EXACT_FLOAT_MAX else int(value)
        return PLAIN_TYPES[kind](expect(kind, value))

    return convert
