"""How an exception of a service reaches its caller.

With `raises`, a service's method declares the exceptions that its callers may catch. The host sends the names of the
declared classes that the exception is an instance of, together with its arguments and attributes as plain values
(`report_error`). The caller looks these names up in its own declaration of the method (`error_for_caller`). It never
imports or unpickles anything, so a host cannot choose the code that runs in its callers. Every other exception arrives
as a `ServiceError`.

Source: the `throws` clause of Apache Thrift.

Both sides declare the exceptions. The host's declaration decides which exceptions may be sent with their data, and the
caller's decides which classes may be instantiated. A bare class name is therefore enough to match the two. Matching
against whichever classes are loaded would make the result depend on the caller's imports.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar

from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.errors import (
    CoordError,
    ServiceError,
    ServiceErrorInTransaction,
    ServiceErrorOutsideTransaction,
    UsageError,
)
from coordlib.txn.aborts import describe_abort, text_of_error
from coordlib.txn.service import ErrorReport

__all__ = ["declared_by", "error_for_caller", "raises", "report_error"]

F = TypeVar("F", bound=Callable[..., Any])
Declared = Mapping[str, type[Exception]]
"""The exception classes that a method declares, by their `__name__`."""

_DECLARED: Final = "_coordlib_raises"  # an attribute of decorated functions


def raises(*classes: type[Exception]) -> Callable[[F], F]:
    """
    Declare the exceptions of a service's method that its callers may catch by class.

    ::

        class Warehouse:
            @coordlib.raises(OutOfStock)
            def reserve(self, item: str) -> None: ...

    Both the hosted method and the one that the caller uses, for example in a Protocol, must declare the exception. The
    classes are matched by name, without their module. A caller that uses only the names of the service and the method
    has no declaration, and always gets `ServiceError`.

    The caller gets a new instance of its own class, with the `args` and the attributes of the original. `__init__` is
    not called. An instance of a subclass arrives as its nearest declared base class. If an argument or an attribute is
    not a value that a map can store, the exception arrives as a `ServiceError` that says so.

    A declared exception aborts the caller's transaction like any other, even if the caller catches it.

    Special fields of built-in exceptions, such as `OSError.filename`, are not sent.

    Raises:
        UsageError: A class cannot be declared, or two have the same name. coordlib's own errors cannot be declared,
            because they would describe the host and not the caller. Neither can `Exception`, `StopIteration` or
            `StopAsyncIteration`.
    """
    for kind in classes:
        if not (isinstance(kind, type) and issubclass(kind, Exception)):
            raise UsageError(f"raises() takes exception classes, as in @coordlib.raises(OutOfStock); got {kind!r}")
        if kind is Exception or issubclass(kind, CoordError | StopIteration | StopAsyncIteration):
            raise UsageError(
                f"a service cannot declare {kind.__name__}, because its caller would misinterpret it. Raise and "
                "declare an exception class of your own instead"
            )

    def declare(method: F) -> F:
        if not inspect.isfunction(method):
            raise UsageError(
                f"@raises(...) decorates a method, and goes below @staticmethod or @classmethod; got {method!r}"
            )
        declared = dict(declared_by(method))
        for kind in classes:
            if declared.setdefault(kind.__name__, kind) is not kind:
                raise UsageError(f"{method.__name__}() declares two classes named {kind.__name__}: rename one")
        setattr(method, _DECLARED, declared)
        return method

    return declare


def declared_by(method: object) -> Declared:
    """Return the exceptions that a method has declared with `raises`."""
    return getattr(method, _DECLARED, {})


def report_error(error: Exception, declared: Declared) -> ErrorReport:
    """Convert an exception from a hosted method into the report that is sent to the caller."""
    report = ErrorReport.of(error)
    names = [kind.__name__ for kind in type(error).__mro__ if declared.get(kind.__name__) is kind]
    # Some of coordlib's errors derive from built-in classes that a method may declare, such as ValueError. They
    # describe the host's situation, so the caller must not receive them as that class.
    if not names or isinstance(error, CoordError):
        return report
    try:
        fields = {"args": list(error.args), "attributes": _attributes_of(error)}
        state = encode_value(fields, "exception", keeps_order=True)
    except CoordError as failure:
        return report._replace(message=f"{report.message} (it is declared, but could not be sent: {failure})")
    return report._replace(class_names=names, state=state)


def _attributes_of(error: Exception) -> dict[str, Any]:
    """Return the instance attributes of `error`, including slots, but without special ones such as `__notes__`."""
    state: Any = object.__getstate__(error)  # the `__dict__`, or a pair of that and the slots
    in_dict, in_slots = state if isinstance(state, tuple) else (state, None)
    attributes = {**(in_dict or {}), **(in_slots or {})}
    return {name: value for name, value in attributes.items() if not name.startswith("__")}


def error_for_caller(report: ErrorReport, declared: Declared, operation: str, gtid: bytes) -> Exception:
    """
    Build the exception to raise in the caller from the error report that a service has sent.

    If the caller has declared the exception's class, the result is an instance of that class with a `ServiceError` as
    its cause. Otherwise, the result is the `ServiceError` itself.

    Args:
        declared: The exception classes that the caller has declared for the method.
        operation: The names of the service and the method, for the message.
        gtid: The id of the transaction that the exception has aborted. Empty if the call was outside of one.
    """
    message = f"{operation} raised {report.type_name}: {report.message}"
    kind = next((declared[name] for name in report.class_names if name in declared), None)
    error = None
    if kind is not None:
        try:
            error = _rebuild(kind, report.state)
        except Exception as failure:
            message += f" (it is declared, but could not be rebuilt here: {text_of_error(failure)})"
    elif report.type_name in declared:
        message += (
            " (to arrive as that class, it must also be declared by the hosted method, and hold only plain values)"
        )
    cause = _service_error(message, report.type_name, gtid)
    if error is None:
        return cause
    error.__cause__ = cause
    return error


def _service_error(message: str, type_name: str, gtid: bytes) -> ServiceError:
    if not gtid:
        return ServiceErrorOutsideTransaction(message, type_name=type_name)
    # A service whose method has raised votes against the commit, which is the abort reason "vote-no".
    error = ServiceErrorInTransaction(message, type_name=type_name, reason="vote-no", gtid=gtid, summary=message)
    error.extend_message(describe_abort(gtid, "vote-no"))
    return error


def _rebuild(kind: type[Exception], state: bytes) -> Exception:
    """
    Recreate an exception from its encoded state without calling `__init__`.

    The parameters of `__init__` often differ from `args`.
    """
    fields = decode_value(state)
    error = kind.__new__(kind, *fields["args"])
    error.args = tuple(fields["args"])
    for name, value in fields["attributes"].items():
        setattr(error, name, value)
    return error
