"""
Keeping a request from inheriting the context of an earlier one on the same connection.

uvicorn resumes reading, and starts a pipelined request, inside the application's `receive()` and `send()`. The tasks of
later requests then get a copy of that context (https://github.com/python/cpython/issues/140947). A middleware cannot
tell such a transaction from one that an outer middleware has begun, so we act where the server starts the request.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from coordlib.patches import catalogue
from coordlib.patches.patch import Function, defer

__all__ = ["isolate_requests"]


def isolate_requests(clear_context: Callable[[], None]) -> None:
    """Arrange for each request's task to call `clear_context` first, starting with the first transaction."""

    def wrap(run_asgi: Function) -> Function:
        async def clear_and_run(*arguments: Any, **options: Any) -> Any:
            clear_context()
            return await run_asgi(*arguments, **options)

        return clear_and_run

    for patch in (
        catalogue.UVICORN_H11,
        catalogue.UVICORN_HTTPTOOLS,
        catalogue.UVICORN_ZTTP,
        catalogue.UVICORN_ZTTP_H2,
    ):
        defer(patch.module, partial(patch.install, wrap))
