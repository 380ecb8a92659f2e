"""
Flask support for `WSGIMiddleware`.

An exception fails the transaction even if an error handler catches it, and hooks that run after the request get an application
context.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from flask import Flask, got_request_exception, request_started

from coordlib.contrib.common import fail_request, request_scope

__all__ = ["watch_requests"]


def watch_requests() -> None:
    """Subscribe to the requests of all Flask applications in this process. Calling this again has no effect."""
    request_started.connect(_watch)
    got_request_exception.connect(_report)


def _watch(app: Flask, **_: object) -> None:
    if (scope := request_scope()) is not None:
        scope.hook_context = app.app_context
    # Flask has no signal for an exception that has a handler, but it passes each of them to this method.
    if "coordlib" not in app.extensions:
        vars(app)["handle_user_exception"] = _reporting(app.handle_user_exception)
        app.extensions["coordlib"] = True


def _reporting(handle: Callable[[Exception], Any]) -> Callable[[Exception], Any]:
    def report_and_handle(error: Exception) -> Any:
        fail_request(error)
        return handle(error)

    return report_and_handle


def _report(app: Flask, exception: Exception, **_: object) -> None:
    fail_request(exception)
