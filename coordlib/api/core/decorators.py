"""
What `@locked`, `@transactional` and `@leader_only` accept.

They protect a function while it runs. Code that it leaves for later would run without the protection. So they refuse such a
function: when they decorate it if that shows, and otherwise when it returns.
"""

from __future__ import annotations

import functools
import inspect
import os
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, TypeVar

from coordlib.errors import FlavourError, UsageError

__all__ = ["check_function", "check_result"]

T = TypeVar("T")


def check_function(function: Callable[..., Any], example: str, *, needs_async: bool = False) -> bool:
    """
    Check a function that is about to be decorated. Returns whether it is an `async def`.

    Args:
        example: How the decorator is written, for errors.
        needs_async: The decorator is that of an `AsyncCluster`.

    Raises:
        UsageError: It is no function.
        FlavourError: It is a generator, or a plain function that would block the event loop.
    """
    if inspect.isclass(function) and inspect.getmembers(function, inspect.isfunction):
        raise UsageError(
            f"{function.__name__} is a class, whose methods would not be protected: decorate each method"
        )
    if not callable(function):
        raise UsageError(f"this decorates a function; got {function!r}. Write it like {example}")
    called = function
    while isinstance(called, functools.partial):
        called = called.func
    bodies = (called, type(called).__call__)  # the second one is that of a callable object
    if any(inspect.isgeneratorfunction(body) or inspect.isasyncgenfunction(body) for body in bodies):
        raise FlavourError(
            f"{_name_of(function)} is a generator: its code would run after the call, without protection. Use a `with` "
            "block in it instead of the decorator"
        )
    is_async = any(map(inspect.iscoroutinefunction, bodies))
    if needs_async and not is_async:
        raise FlavourError(
            f"{_name_of(function)} is no `async def`: use a Cluster to decorate plain functions"
        )
    return is_async


def check_result(function: Callable[..., Any], result: T) -> T:
    """
    Returns the result of a decorated function.

    Raises:
        FlavourError: Its code has not run yet. It does not run later, if that can be prevented.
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
        getattr(result, "cancel", bool)()  # a task
        what = "an awaitable"
    else:
        return result
    raise FlavourError(
        f"{_name_of(function)} returned {what}: that code would run after the call, without protection. Put the decorator "
        "directly above the `def` or `async def` that does the work, or use a `with` block in it"
    )


def _is_unentered(result: object) -> bool:
    """Whether it is made for a `with` block. A file, a connection or a path is of use without one."""
    return isinstance(result, AbstractContextManager | AbstractAsyncContextManager) and not (
        hasattr(result, "close") or hasattr(result, "aclose") or isinstance(result, os.PathLike)
    )


def _hides_coroutine(function: Callable[..., Any]) -> bool:
    """Whether a plain function wraps an `async def`. Other functions may return data that can be awaited."""
    return inspect.iscoroutinefunction(inspect.unwrap(function)) and not inspect.iscoroutinefunction(function)


def _name_of(function: Callable[..., Any]) -> str:
    return getattr(function, "__name__", None) or repr(function)
