"""`Unfit`, the internal error for a value that cannot be stored or restored, and the checks that raise it."""

from __future__ import annotations

from collections import abc
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime
from typing import Any

from coordlib.errors import UsageError

__all__ = ["Unfit", "UnknownClass", "call_or_refuse", "expect", "invalid"]


class Unfit(Exception):
    """
    Raised when part of a value cannot be stored or does not match its declared type.

    `path` locates that part, innermost step first, as in ["[3]", ".lines"].
    """

    def __init__(self, why: str, place: str = "") -> None:
        self.why = why
        self.path = [place] if place else []

    def place(self, root: str = "value") -> str:
        """Return the location of the part as an expression, such as "value.lines[3]"."""
        return root + "".join(reversed(self.path))

    def refusal(self, root: str = "value") -> UsageError:
        """Return the error that the application receives when it tries to store the value."""
        return UsageError(f"{self.place(root)} cannot be stored: {self.why}. Nothing was sent")


class UnknownClass(Unfit):
    """Raised when a stored record has no field in common with the class of a union that would otherwise take it."""

    def __init__(self, stored: dict[str, Any], place: str = "") -> None:
        super().__init__(f"no class of its union has any of its fields, {', '.join(map(repr, stored)):.200}", place)


def expect(kind: type, value: Any) -> Any:
    """Return `value` if it is an instance of `kind`, and raise `Unfit` otherwise."""
    # Type checkers accept a datetime as a date, but it never compares equal to one.
    if not isinstance(value, kind) or (kind is date and isinstance(value, datetime)):
        name = "dict" if kind is abc.Mapping else kind.__name__
        raise Unfit(f"it must be {name}, and is {type(value).__name__}")
    return value


def call_or_refuse(what: str, function: Callable[[Any], Any], argument: Any) -> Any:
    """Call `function`, which runs the application's own validation code, and convert any exception to Unfit."""
    try:
        return function(argument)
    except Exception as error:
        raise invalid(what, error) from None


def invalid(what: str, error: Exception) -> Unfit:
    """Return the Unfit that reports an exception from the application's own code, such as a validator."""
    reason = str(error)
    with suppress(AttributeError, LookupError, TypeError):  # only the first error that pydantic found
        first = error.errors()[0]  # type: ignore[attr-defined]
        place = ".".join(map(str, first["loc"]))
        reason = f"{place}: {first['msg']}" if place else first["msg"]
    return Unfit(f"it is not a valid {what}: {reason}")
