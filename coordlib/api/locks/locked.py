"""The decorator `@cluster.locked`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import wraps
from typing import Any, ParamSpec, TypeVar, cast

from coordlib.api.core.base import Node
from coordlib.api.core.decorators import check_function, check_result
from coordlib.api.locks.async_lock import AsyncLock
from coordlib.api.locks.lock import Lock, LockBase
from coordlib.api.locks.spec import LockName, LockSpec, lock_spec

__all__ = ["locked"]

P = ParamSpec("P")
T = TypeVar("T")


class _SingleUse(LockBase):
    """A lock object that serves one call, so that everything it holds can be released when the call ends."""

    def abandon(self) -> None:
        """Release the lock if an interrupt has kept the `with` statement from doing so."""
        for hold in self._holds:
            hold.abandon()


class _CallLock(_SingleUse, Lock):
    pass


class _AsyncCallLock(_SingleUse, AsyncLock):
    pass


def locked(
    node: Node, name: LockName, timeout: float | None, ttl: float | None, *, needs_async: bool
) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """See `Cluster.locked`."""
    # Reject bad arguments right away.
    lock_spec(node, "any" if callable(name) else name, timeout=timeout, ttl=ttl)

    def spec_for(*args: Any, **kwargs: Any) -> LockSpec:
        return lock_spec(node, name(*args, **kwargs) if callable(name) else name, timeout=timeout, ttl=ttl)

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        is_async = check_function(function, '@cluster.locked("name")', needs_async=needs_async)

        @wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
            lock = _CallLock(spec_for(*args, **kwargs))
            try:
                with lock:
                    return check_result(function, function(*args, **kwargs))
            finally:
                lock.abandon()

        @wraps(function)
        async def async_wrapper(*args: P.args, **kwargs: P.kwargs) -> Any:
            lock = _AsyncCallLock(spec_for(*args, **kwargs))
            try:
                async with lock:
                    return check_result(function, await cast(Awaitable[Any], function(*args, **kwargs)))
            finally:
                lock.abandon()

        return cast(Callable[P, T], async_wrapper) if is_async else wrapper

    return decorate
