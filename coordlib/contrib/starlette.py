"""Starlette and FastAPI support for `ASGIMiddleware`, which adds worker threads."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from anyio.to_thread import current_default_thread_limiter

from coordlib import deprecated

__all__ = ["extra_thread"]

__getattr__ = deprecated.module_getattr(__name__)


@contextmanager
def extra_thread() -> Iterator[None]:
    """
    Add one thread to the application's thread pool while it serves a request that is part of a transaction.

    Such a request holds its rows until the response starts, and FastAPI needs a thread to validate the
    response. With a fixed pool, a burst of requests could deadlock, with every thread waiting for a row that is
    held by a request that is waiting for a thread.
    """
    limiter = current_default_thread_limiter()
    limiter.total_tokens += 1
    try:
        yield
    finally:
        limiter.total_tokens -= 1
