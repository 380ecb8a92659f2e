"""
Checks on the functions passed to `@locked`, `@transactional` and `@leader_only`.

These decorators hold a lock, a transaction or the leadership only until the function returns. A function that returns
before doing its work, as a generator function does, would therefore do that work unprotected. `check_function` rejects
such a function when it is decorated. That cannot always be detected, so `check_result` also checks what it returns.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from contextlib import AsyncContextDecorator, ContextDecorator
from typing import Any, Final, TypeVar

from coordlib.errors import FlavourError, UsageError
from coordlib.frameworks import task_detectors, view_detectors
from coordlib.system.triggers import DECORATION

__all__ = ["check_function", "check_result"]

T = TypeVar("T")

# The maximum number of wrappers to look through. A bound is needed because an object such as an RPC proxy returns a new
# proxy for any attribute, so that its chain of `__wrapped__` never ends.
_WRAPPERS_MAX: Final = 100


def check_function(function: Callable[..., Any], example: str, *, needs_async: bool = False) -> bool:
    """
    Check that `function` can be decorated, and return True if it is a coroutine function.

    Args:
        example: An example of the decorator's usage, for error messages.
        needs_async: True if the decorator belongs to an `AsyncCluster`.

    Raises:
        UsageError: The argument is not a function, or a task queue or a route has already registered it.
        FlavourError: The function is a generator, or is a plain function that would block the event loop.
    """
    # This check comes first because a Celery task can be a lazy proxy. The other checks would inspect that proxy, which
    # makes Celery finalise its application too early.
    if _wraps_any(function, task_detectors):
        raise UsageError(
            "a worker would bypass this decorator, because the task queue has already registered the function. "
            "Put it below the task's decorator, directly above the `def`"
        )
    DECORATION.fire()
    if _wraps_any(function, view_detectors):
        raise UsageError(
            f"requests would bypass this decorator, because a route has already registered {_name_of(function)}. Put "
            "it below every route's decorator, directly above the `def`. If the route should stay unprotected, "
            "decorate a second function that calls this one"
        )
    if inspect.isclass(function) and inspect.getmembers(function, inspect.isfunction):
        raise UsageError(f"{function.__name__} is a class, whose methods would not be protected: decorate each method")
    if isinstance(function, staticmethod | classmethod):
        raise UsageError(f"put this decorator below @{type(function).__name__}, directly above the `def`")
    if not callable(function):
        raise UsageError(f"this decorates a function; got {function!r}. Write it like {example}")
    called = function
    while isinstance(called, functools.partial):
        called = called.func
    # The code that a call runs is that of `called` itself if it is a function, and its class's `__call__` otherwise.
    bodies = (called, type(called).__call__)
    if any(inspect.isgeneratorfunction(body) or inspect.isasyncgenfunction(body) for body in bodies):
        raise FlavourError(
            f"{_name_of(function)} is a generator: its code would run after the call, without protection. Use a `with` "
            "block in it instead of the decorator"
        )
    is_async = any(map(inspect.iscoroutinefunction, bodies))
    if needs_async and not is_async:
        raise FlavourError(f"{_name_of(function)} is not an `async def`: use a Cluster to decorate plain functions")
    return is_async


def check_result(function: Callable[..., Any], result: T) -> T:
    """
    Return the result of a decorated function, after checking that the function has not deferred its work.

    Raises:
        FlavourError: The result is a coroutine, generator or similar object whose code has not run yet. Where possible,
            it is closed or cancelled so that the code never runs.
    """
    if result is None:
        return result
    if isinstance(result, Coroutine | Generator):
        result.close()
        what = "a coroutine or a generator"
    elif isinstance(result, AsyncGenerator):
        what = "a generator"
    elif _is_unentered(result):
        what = "a context manager"
    elif inspect.isawaitable(result) and _hides_coroutine(function):
        # A synchronous wrapper has scheduled the `async def` that it wraps, instead of running it to the end.
        if hasattr(result, "cancel"):  # a task or a future
            result.cancel()
        what = "an awaitable"
    else:
        return result
    raise FlavourError(
        f"{_name_of(function)} returned {what}: that code would run after the call, without protection. Put the "
        "decorator directly above the `def` or `async def` that does the work, or use a `with` block in it. Anything "
        "that the function has already done outside a transaction remains in effect"
    )


def _wraps_any(function: object, detectors: list[Callable[[object], bool]]) -> bool:
    """Return True if one of `detectors` recognises `function`, or anything that it wraps."""
    for _ in range(_WRAPPERS_MAX):
        if any(detects(function) for detects in detectors):
            return True
        if type(function) is functools.partial:
            function = function.func
        else:
            function = getattr(function, "__wrapped__", None)
        if function is None:
            break
    return False


def _is_unentered(result: object) -> bool:
    """
    Return True if `result` comes from a function with `@contextmanager` or `@asynccontextmanager`.

    The body of such a function only runs when the result is entered. contextlib keeps the body's generator in the
    attribute `gen`. Other context managers, such as files, locks and memory views, are legitimate results.
    """
    is_from_contextlib = isinstance(result, ContextDecorator | AsyncContextDecorator)
    return is_from_contextlib and isinstance(getattr(result, "gen", None), Generator | AsyncGenerator)


def _hides_coroutine(function: Callable[..., Any]) -> bool:
    """Return True if `function` is a synchronous wrapper around an `async def` function."""
    return inspect.iscoroutinefunction(inspect.unwrap(function)) and not inspect.iscoroutinefunction(function)


def _name_of(function: Callable[..., Any]) -> str:
    return getattr(function, "__name__", None) or repr(function)
