"""
Finding and checking the methods of a service's *handler*, which is the object that the application hosts.

Its public methods are the *operations* that other applications may call. A service without a database takes part in a
commit through the methods `prepare`, `commit`, `abort` and `restore` (see `journal_resource.Handler`), and its prepared
work is stored in a *journal*. If a handler has `prepare`, only coordlib may call these four methods.
"""

from __future__ import annotations

import inspect
from functools import partial, partialmethod, singledispatchmethod
from typing import Any, Final

from coordlib.api.transactions.calls.signatures import Operation
from coordlib.errors import (
    FlavourError,
    UsageError,
)

__all__ = ["operations_of"]

_HANDLER_METHODS: Final = frozenset(("prepare", "restore", "commit", "abort"))


def operations_of(name: str, handler: Any, *, is_async: bool) -> dict[str, Operation]:
    """
    Return the methods of `handler` that callers may invoke, by name.

    Raises:
        UsageError: The handler has `prepare`, but lacks one of the other methods of `Handler`.
        FlavourError: A method is an `async def` where only a plain function can be run.
    """
    has_journal = hasattr(handler, "prepare")
    instance_attributes = getattr(handler, "__dict__", ())
    methods = {}
    # Only the class's methods count: a callable in an attribute is usually a dependency, which callers must not reach.
    for method_name, _ in inspect.getmembers_static(type(handler), partial(_is_method, handler_class=type(handler))):
        is_private = method_name.startswith("_")
        is_for_journal = has_journal and method_name in _HANDLER_METHODS
        is_hidden_by_instance = method_name in instance_attributes
        if is_private or is_for_journal or is_hidden_by_instance:
            continue
        methods[method_name] = getattr(handler, method_name)
    if not is_async:
        _check_none_is_async(methods)
    if has_journal:
        _check_journal_methods(name, handler)
    return {method_name: Operation(method_name, method) for method_name, method in methods.items()}


def _is_method(attribute: object, handler_class: type) -> bool:
    """Return True if `attribute` is a method defined with `def` in `handler_class` or one of its base classes."""
    function = attribute.__func__ if isinstance(attribute, staticmethod | classmethod) else attribute
    if isinstance(function, partialmethod | singledispatchmethod):
        return _is_method(function.func, handler_class)
    if callable(function) and not inspect.isfunction(function):
        # A decorator has replaced the method with an object, as `functools.cache` does. Judge the original function if
        # the decorator has kept it.
        wrapped = inspect.getattr_static(function, "__wrapped__", None)
        if not inspect.isfunction(wrapped):
            return _is_third_party_method(attribute)
        function = wrapped
    if not inspect.isfunction(function) or function.__name__ == "<lambda>":
        return False
    # For a qualified name such as "Shop.Inventory.reserve", the function was defined in "Inventory".
    enclosing_path, _, _ = function.__qualname__.rpartition(".")
    _, _, defined_in = enclosing_path.rpartition(".")
    if defined_in == "<locals>":
        # This may be the wrapper of a decorator without `functools.wraps`, which hides where the method was defined.
        # Accept it if it takes `self` or `cls`.
        return not isinstance(attribute, staticmethod)
    return any(defined_in == base.__name__ for base in handler_class.__mro__)


def _is_third_party_method(attribute: object) -> bool:
    """Return True if `attribute` is an object from outside the standard library that binds `self` as a method does."""
    if isinstance(attribute, staticmethod | classmethod):
        return False
    binds_self = inspect.ismethoddescriptor(attribute)
    is_from_standard_library = type(attribute).__module__ in ("builtins", "functools")
    return binds_self and not is_from_standard_library


def _check_none_is_async(methods: dict[str, Any]) -> None:
    for name, method in methods.items():
        if inspect.iscoroutinefunction(method):
            raise FlavourError(
                f"{name} is an `async def`: host the service with an AsyncCluster, or make it a plain function"
            )


def _check_journal_methods(service: str, handler: Any) -> None:
    """Check that `handler` has all four methods of `Handler`, and that they are plain functions."""
    for name in sorted(_HANDLER_METHODS):
        if inspect.iscoroutinefunction(getattr(handler, name, None)):
            raise FlavourError(f"{name}() must be a plain function, because it is called from a thread")
    missing = [name for name in sorted(_HANDLER_METHODS) if not hasattr(handler, name)]
    if missing:
        raise UsageError(f"service {service!r} has prepare(), so it also needs {', '.join(missing)}()")
