"""
Reporting to the current transaction the exceptions that Starlette turns into responses.

Otherwise the transaction would see only the response, and could commit a half-finished request. See
`coordlib.integrations.failures`.

Two of Starlette's middlewares hold the application's exception handlers. When a request passes through one of them in a
transaction, we replace its handlers with wrappers that report the exception first. The wrappers then stay in place, and
report nothing for a request that has no transaction.
"""

from __future__ import annotations

import inspect
from functools import partial
from typing import Any, Final

from starlette.concurrency import run_in_threadpool
from starlette.middleware.errors import ServerErrorMiddleware
from starlette.middleware.exceptions import ExceptionMiddleware
from starlette.routing import Router

from coordlib.api.context.lookup import innermost_scope
from coordlib.integrations.failures.reporting import report_failure
from coordlib.integrations.libraries import STARLETTE
from coordlib.patches import Function, PatchSet, PrivateName, When

__all__ = ["install"]

ERRORS: Final = PatchSet(STARLETTE, When.TRANSACTION)

_handler_attribute: Final = partial(PrivateName, STARLETTE, reason="Holds exception handlers, which are wrapped.")
STATUS_HANDLERS: Final = _handler_attribute("starlette.middleware.exceptions", "ExceptionMiddleware._status_handlers")
EXCEPTION_HANDLERS: Final = _handler_attribute(
    "starlette.middleware.exceptions", "ExceptionMiddleware._exception_handlers"
)
SERVER_HANDLER: Final = _handler_attribute("starlette.middleware.errors", "ServerErrorMiddleware.handler")


def install() -> None:
    """Install the patches, and check that Starlette's middlewares have the attributes that those rely on."""
    ERRORS.install()
    # Only instances have these attributes, so create some. If `read` misses an attribute, it records that this version
    # of Starlette is unsupported, which then shows before the first transaction instead of in the middle of one.
    routes = ExceptionMiddleware(Router())
    server = ServerErrorMiddleware(Router())
    STATUS_HANDLERS.read(routes)
    EXCEPTION_HANDLERS.read(routes)
    SERVER_HANDLER.read(server)


class _ReportingHandler:
    """A wrapper that reports an exception before it calls Starlette's handler, which may be blocking or async."""

    def __init__(self, handler: Function) -> None:
        self._handler = handler

    async def __call__(self, request: object, error: Exception) -> Any:
        report_failure(error)
        if inspect.iscoroutinefunction(self._handler):
            return await self._handler(request, error)
        response = await run_in_threadpool(self._handler, request, error)
        # `iscoroutinefunction` does not recognise every async handler, such as an object with an async `__call__`.
        if inspect.isawaitable(response):
            return await response
        return response


def _wrap_handlers(handlers: dict[object, Function]) -> None:
    for key, handler in handlers.items():
        if not isinstance(handler, _ReportingHandler):
            handlers[key] = _ReportingHandler(handler)


@ERRORS.wrapper(
    "starlette.middleware.exceptions",
    "ExceptionMiddleware.__call__",
    reason="Notices that a route has raised, whether or not its exception has a handler.",
)
def _wrap_exception_middleware(call: Function) -> Function:
    async def call_and_report(middleware: Any, /, *arguments: Any, **options: Any) -> None:
        if innermost_scope() is not None:
            by_status = STATUS_HANDLERS.read(middleware, default={})
            by_exception = EXCEPTION_HANDLERS.read(middleware, default={})
            _wrap_handlers(by_status)
            _wrap_handlers(by_exception)
        try:
            await call(middleware, *arguments, **options)
        except Exception as error:
            report_failure(error)
            raise

    return call_and_report


@ERRORS.wrapper(
    "starlette.middleware.errors",
    "ServerErrorMiddleware.__call__",
    reason="Notices that a middleware has raised. The handler for status 500 may respond with any status.",
)
def _wrap_server_error_middleware(call: Function) -> Function:
    async def call_and_report(middleware: Any, /, *arguments: Any, **options: Any) -> None:
        if innermost_scope() is not None:
            handler = SERVER_HANDLER.read(middleware)
            if handler is not None and not isinstance(handler, _ReportingHandler):
                middleware.handler = _ReportingHandler(handler)
        await call(middleware, *arguments, **options)

    return call_and_report
