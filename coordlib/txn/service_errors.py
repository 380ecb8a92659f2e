"""How the exception of a service reaches its caller: as a ServiceError that also has the class of the exception.

Wire: only text travels, ``[type name, message, class names]``. The class names are those of the exception's class and its
bases, the most general first. The caller looks for them among the classes that it has loaded. It imports and unpickles
nothing, and calls no `__init__`.

Source: Ray's `RayTaskError.as_instanceof_cause`.
"""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from coordlib.errors import CoordError, IndeterminateError, ServiceError, TransactionAborted
from coordlib.txn.service import text_of_error

__all__ = ["describe_error", "service_error"]

_NOT_INHERITED: Final = (CoordError, StopIteration, StopAsyncIteration)
"""An error of the host's handle says nothing about the caller's work. The other two would end a loop without an error."""


class _Raised(ServiceError):
    """The first base class. It hides the methods of the others, which need attributes that were not sent."""

    message = ""
    details: Any = None
    __str__ = BaseException.__str__
    __repr__ = BaseException.__repr__
    __eq__ = BaseException.__eq__
    __hash__ = BaseException.__hash__

    def __reduce__(self) -> tuple[Any, ...]:
        return service_error, (
            self.message,
            self.type_name,
            _class_names(self),
            self.details.get("gtid", b""),
        )


def _name_of(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _class_names(error: Exception) -> list[str]:
    return [_name_of(kind) for kind in reversed(type(error).__mro__)]


def describe_error(error: Exception) -> list[Any]:
    """Return the payload of a RAISED reply."""
    return [type(error).__name__, text_of_error(error), _class_names(error)]


def service_error(message: str, type_name: str, class_names: list[str], gtid: bytes) -> ServiceError:
    """
    Return a ServiceError that is also an instance of each of these classes that this process has.

    Args:
        gtid: Of the transaction that the exception aborts. Empty: the call was in none.
    """
    outcome = TransactionAborted if gtid else IndeterminateError
    details = (
        {"type_name": type_name, "reason": "vote-no", "gtid": gtid} if gtid else {"type_name": type_name}
    )
    bases: list[Any] = [Exception]
    for name in class_names:
        found = [kind for base in bases for kind in base.__subclasses__() if _name_of(kind) == name]
        bases[:0] = [kind for kind in dict.fromkeys(found) if not issubclass(kind, _NOT_INHERITED)]
    for first in range(len(bases) - 1):
        with suppress(Exception):  # it allows no subclass, or no instance without arguments: try its bases
            subclass = _subclass_of(outcome, *bases[first:])
            error = subclass.__new__(subclass)
            BaseException.__init__(error, message)
            vars(error).update(message=message, details=details)
            return error
    return _subclass_of(outcome)(message, **details)


@lru_cache(maxsize=256)
def _subclass_of(*bases: type) -> type[ServiceError]:
    return type("ServiceError", (_Raised, *bases), {"__module__": ServiceError.__module__})
