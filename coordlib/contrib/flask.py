"""Flask support for `WSGIMiddleware`, which gives an application context to the hooks that run after a request."""

from __future__ import annotations

from flask import Flask, request_started

from coordlib.contrib.common import request_scope

__all__ = ["watch_requests"]


def watch_requests() -> None:
    """Subscribe to the requests of all Flask applications in this process. Calling this again has no effect."""
    request_started.connect(_watch)


def _watch(app: Flask, **_: object) -> None:
    if (scope := request_scope()) is not None:
        scope.hook_context = app.app_context
