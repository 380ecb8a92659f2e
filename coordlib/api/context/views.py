"""
Noticing the exceptions that web frameworks turn into responses.

A transaction that surrounds a framework's error handling sees only an ordinary response, and would commit a
half-finished request. That applies to a callee, and to a transaction that the application begins in its own middleware.

In the second case we have no reference to the application, and no framework has a signal for a handled exception. So,
as error trackers do, we wrap the methods through which exceptions pass. Outside a transaction, the wrappers have no
effect.
"""

from __future__ import annotations

import inspect
import sys
import warnings
from collections.abc import Callable
from functools import wraps
from importlib import import_module
from operator import attrgetter
from typing import Any, Final

from coordlib.api.context.scope import innermost_scope
from coordlib.system import fork

__all__ = ["watch_views"]

Function = Callable[..., Any]


def watch_views() -> None:
    """
    Make the web frameworks that have been imported report exceptions to the current transaction.

    This is idempotent.
    """
    for name, hooks in _HOOKS.items():
        if name in sys.modules and name not in _watched:
            module = import_module(name)  # another thread may still be importing it
            with fork.importing:
                if name not in _watched:
                    _install(module, hooks)
                    _watched.add(name)


def _install(module: Any, hooks: dict[str, Callable[[Function], Function]]) -> None:
    for path, wrap in hooks.items():
        class_name, _, name = path.rpartition(".")
        try:
            original = attrgetter(path)(module)
        except AttributeError:
            warnings.warn(
                f"coordlib cannot see the exceptions of views, because this version of {module.__name__} has no "
                f"{path}. Decorate them with @cluster.transactional, so that a failed request does not commit",
                RuntimeWarning,
                stacklevel=1,
            )
        else:
            setattr(getattr(module, class_name) if class_name else module, name, wraps(original)(wrap(original)))


def _report(error: Exception) -> None:
    if (scope := innermost_scope()) is not None and scope.is_open:
        scope.fail_request(error)


def _wrap_dispatcher(dispatch: Function) -> Function:
    """Wrap a function that calls a view, so that it reports the exception that it raises."""

    def dispatch_and_report(*arguments: Any, **options: Any) -> Any:
        try:
            return dispatch(*arguments, **options)
        except Exception as error:
            _report(error)
            raise

    return dispatch_and_report


def _wrap_handler(handle: Function) -> Function:
    """Wrap a function that a framework calls in an `except` clause, so that it reports the exception being handled."""

    def report_and_handle(*arguments: Any, **options: Any) -> Any:
        if isinstance(error := sys.exception(), Exception):
            _report(error)
        return handle(*arguments, **options)

    return report_and_handle


def _wrap_url_resolver(resolve: Function) -> Function:
    """Check for frameworks again once Django has resolved a URL, because its first request imports the views."""

    def resolve_and_watch(*arguments: Any, **options: Any) -> Any:
        match = resolve(*arguments, **options)
        watch_views()
        return match

    return resolve_and_watch


class _StarletteHandler:
    """A wrapper around one of Starlette's exception handlers, which may be blocking or asynchronous."""

    def __init__(self, handler: Function) -> None:
        self._handler = handler

    async def __call__(self, request: object, error: Exception) -> Any:
        from starlette.concurrency import run_in_threadpool

        _report(error)
        if inspect.iscoroutinefunction(self._handler):
            return await self._handler(request, error)
        response = await run_in_threadpool(self._handler, request, error)
        return await response if inspect.isawaitable(response) else response


def _wrap_exception_middleware(call: Function) -> Function:
    """Report the exceptions of a Starlette application's routes, whether or not they have a handler."""

    async def call_and_report(middleware: Any, scope: object, receive: object, send: object) -> None:
        if innermost_scope() is not None:
            for handlers in (middleware._status_handlers, middleware._exception_handlers):
                for key, handler in handlers.items():
                    if not isinstance(handler, _StarletteHandler):
                        handlers[key] = _StarletteHandler(handler)
        try:
            await call(middleware, scope, receive, send)
        except Exception as error:
            _report(error)
            raise

    return call_and_report


def _wrap_server_error_middleware(call: Function) -> Function:
    """Report the exceptions of a Starlette application's middleware, whose handler may respond with any status code."""

    async def call_and_report(middleware: Any, scope: object, receive: object, send: object) -> None:
        if innermost_scope() is not None and not isinstance(middleware.handler, _StarletteHandler | None):
            middleware.handler = _StarletteHandler(middleware.handler)
        await call(middleware, scope, receive, send)

    return call_and_report


_HOOKS: Final[dict[str, dict[str, Callable[[Function], Function]]]] = {
    "django.core.handlers.base": {
        "BaseHandler.resolve_request": _wrap_url_resolver,
        "BaseHandler.process_exception_by_middleware": _wrap_handler,
    },
    "django.core.handlers.exception": {"handle_uncaught_exception": _wrap_handler},
    "rest_framework.views": {"APIView.handle_exception": _wrap_handler},
    "ninja.main": {"NinjaAPI.on_exception": _wrap_handler},
    "flask.app": {
        "Flask.preprocess_request": _wrap_dispatcher,
        "Flask.dispatch_request": _wrap_dispatcher,
        "Flask.full_dispatch_request": _wrap_dispatcher,
    },
    "starlette.middleware.exceptions": {"ExceptionMiddleware.__call__": _wrap_exception_middleware},
    "starlette.middleware.errors": {"ServerErrorMiddleware.__call__": _wrap_server_error_middleware},
}
"""The functions to wrap, by the name of their module."""

_watched: Final[set[str]] = set()  # the wrappers apply to the whole process
