"""Starlette and FastAPI support for `ASGIMiddleware`, which adds worker threads."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from anyio import CapacityLimiter
from anyio.to_thread import current_default_thread_limiter

from coordlib import deprecated
from coordlib.operations.aio import running_loop
from coordlib.patches import catalogue
from coordlib.patches.patch import Function

__all__ = ["own_threads"]

__getattr__ = deprecated.module_getattr(__name__)

# The request's limiter, and the only event loop in which it works.
_limiter: ContextVar[tuple[object, CapacityLimiter] | None] = ContextVar("coordlib_thread_limiter", default=None)


@contextmanager
def own_threads() -> Iterator[None]:
    """
    Let a request that is part of a transaction use worker threads without queueing behind other requests.

    Such a request holds its rows until the response starts, and FastAPI needs a thread to validate the response. In the
    shared pool, every thread might be waiting for one of those rows.
    """
    catalogue.ANYIO_RUN_SYNC.install(_with_own_limiter)
    token = _limiter.set((running_loop(), CapacityLimiter(current_default_thread_limiter().total_tokens)))
    try:
        yield
    finally:
        _limiter.reset(token)


def _with_own_limiter(run_sync: Function) -> Function:
    async def run(*arguments: Any, limiter: CapacityLimiter | None = None, **options: Any) -> Any:
        if limiter is None and (own := _limiter.get()) is not None and own[0] is running_loop():
            limiter = own[1]
        return await run_sync(*arguments, limiter=limiter, **options)

    return run
