"""The decorator `@cluster.locked`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import wraps
from typing import Any, ParamSpec, TypeVar, cast

from coordlib.api.core.base import Node
from coordlib.api.core.decorators import check_function, check_result
from coordlib.api.locks.cache import AsyncKeptLock, KeptLock
from coordlib.api.locks.lock import AsyncLock, Lock, LockName

__all__ = ["locked"]

P = ParamSpec("P")
T = TypeVar("T")


def locked(
    node: Node, name: LockName, timeout: float | None, ttl: float | None, keep: bool, *, needs_async: bool
) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """See `Cluster.locked`. Wrong arguments raise now, and not at the first call."""
    plain, asynchronous = (KeptLock, AsyncKeptLock) if keep else (Lock, AsyncLock)
    options = (timeout, None, None, ttl)
    plain(node, "any" if callable(name) else name, *options)

    def name_for(*args: Any, **kwargs: Any) -> str:
        return name(*args, **kwargs) if callable(name) else name

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        is_async = check_function(function, '@cluster.locked("name")', needs_async=needs_async)

        @wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
            with plain(node, name_for(*args, **kwargs), *options):
                return check_result(function, function(*args, **kwargs))

        @wraps(function)
        async def awrapper(*args: P.args, **kwargs: P.kwargs) -> Any:
            async with asynchronous(node, name_for(*args, **kwargs), *options):
                return check_result(function, await cast(Awaitable[Any], function(*args, **kwargs)))

        return cast(Callable[P, T], awrapper) if is_async else wrapper

    return decorate
