"""Starlette and FastAPI support for `ASGIMiddleware`, which hooks into their exception handlers and adds worker threads."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from anyio.to_thread import current_default_thread_limiter
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.middleware.errors import ServerErrorMiddleware
from starlette.middleware.exceptions import ExceptionMiddleware
from starlette.routing import Router

from coordlib.contrib.common import fail_request

__all__ = ["extra_thread", "watch_exception_handlers"]


@contextmanager
def extra_thread() -> Iterator[None]:
    """
    Add one thread to the application's thread pool while it serves a request that is part of a transaction.

    Such a request holds its database connection until the response starts, and FastAPI needs a thread to validate the
    response. With a fixed pool, a burst of requests could deadlock, with every thread waiting for a connection that is
    held by a request that is waiting for a thread.
    """
    limiter = current_default_thread_limiter()
    limiter.total_tokens += 1
    try:
        yield
    finally:
        limiter.total_tokens -= 1


def watch_exception_handlers(app: object) -> None:
    """Wrap the exception handlers of `app` and its mounted applications, so that handled exceptions fail the transaction."""
    for layer in _layers(app):
        if isinstance(layer, Starlette):
            _watch(layer)
        if isinstance(layer, Starlette | Router):
            for route in layer.routes:
                watch_exception_handlers(route)
            return


def _watch(app: Starlette) -> None:
    if app.middleware_stack is None:
        app.middleware_stack = app.build_middleware_stack()
    for layer in _layers(app.middleware_stack):
        if isinstance(layer, ServerErrorMiddleware) and layer.handler is not None:
            layer.handler = _reporting(layer.handler)
        elif isinstance(layer, ExceptionMiddleware):
            for key, handler in {HTTPException: layer.http_exception, **app.exception_handlers}.items():
                if key not in (500, Exception):  # these belong to ServerErrorMiddleware
                    layer.add_exception_handler(key, _reporting(handler))
            return
    warnings.warn(
        "coordlib cannot reach the exception handlers of this application, because one of its middlewares has no attribute "
        "`app`. A handler that answers with a status below 400 must call cluster.current_transaction().fail(error)",
        RuntimeWarning,
        stacklevel=1,
    )


def _layers(app: object) -> Iterator[object]:
    """Yield an ASGI application and each layer that it wraps, by following the conventional `app` attribute."""
    while app is not None:
        yield app
        app = getattr(app, "app", None)


def _reporting(handler: Callable[..., Any]) -> Callable[..., Any]:
    async def report_and_handle(request: object, error: Exception) -> Any:
        fail_request(error)
        if inspect.iscoroutinefunction(handler):
            return await handler(request, error)
        response = await run_in_threadpool(handler, request, error)
        return await response if inspect.isawaitable(response) else response

    return report_and_handle
