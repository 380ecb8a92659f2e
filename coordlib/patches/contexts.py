"""
Context variables: carrying them over to a hook, and keeping a request from inheriting those of an earlier one.

uvicorn resumes reading, and starts a pipelined request, inside the application's `receive()` and `send()`. The tasks of
later requests then get a copy of that context (https://github.com/python/cpython/issues/140947). A middleware cannot
tell such a transaction from one that an outer middleware has begun, so we act where the server starts the request.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, Final

from coordlib.patches import catalogue
from coordlib.patches.patch import Function, defer

__all__ = ["capture_variables", "isolate_requests"]

_NOT_CARRIED: Final = (
    "coordlib",  # transactions and locks, which have ended by the time the hook runs
    "current_async_library_cvar",  # sniffio's and asgiref's descriptions of the running thread
    "async_single_thread_context",
    "deadlock_context",
    "thread_sensitive_context",
)


def capture_variables() -> Callable[[], AbstractContextManager[None]]:
    """
    Return a function for a `with` block in which the application's context variables have their present values.

    `Context.run` would not do, because an asynchronous hook has to run in the task that owns the transaction's locks.
    """
    values = {key: value for key, value in copy_context().items() if not key.name.startswith(_NOT_CARRIED)}
    return partial(_restored, values)


@contextmanager
def _restored(values: dict[ContextVar[Any], object]) -> Iterator[None]:
    tokens = [variable.set(value) for variable, value in values.items() if variable.get(...) is not value]
    try:
        # asgiref's Local, which holds Django's language and time zone, ignores values from another thread.
        if adopt := getattr(sys.modules.get("asgiref.sync"), "_restore_context", None):
            adopt(copy_context())
        yield
    finally:
        with suppress(ValueError):  # a destroyed task unwinds in another context
            for token in tokens:
                token.var.reset(token)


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
