"""Starlette and FastAPI support for `ASGIMiddleware`, which adds worker threads and defers background tasks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from anyio import CapacityLimiter
from anyio.to_thread import current_default_thread_limiter

from coordlib.databases.row_locks import LockingBlock, current_block
from coordlib.integrations.starlette.background import joined_request
from coordlib.operations.aio import running_loop
from coordlib.patches import Function, Library, PatchSet, When

__all__ = ["THREADS", "serving"]

THREADS: Final = PatchSet(Library("AnyIO", "4.16"), When.CALLEE)


class _OwnThreads(NamedTuple):
    limiter: CapacityLimiter
    loop: object  # the only one in which the limiter works
    has_responded: Callable[[], bool]


_threads: ContextVar[_OwnThreads | None] = ContextVar("coordlib_thread_limiter", default=None)
_locking_threads: Final[WeakKeyDictionary[LockingBlock, dict[object, CapacityLimiter]]] = WeakKeyDictionary()  # by loop


@contextmanager
def serving(scope: Mapping[str, Any], has_responded: Callable[[], bool]) -> Iterator[None]:
    """
    Serve a request that is part of a transaction.

    Until it has responded, the request uses worker threads without queueing behind other requests. It holds its rows,
    and FastAPI needs a thread to validate the response. In the shared pool, every thread might be waiting for them.
    """
    limiter = CapacityLimiter(current_default_thread_limiter().total_tokens)
    token = _threads.set(_OwnThreads(limiter, running_loop(), has_responded))
    # Test clients, which name no version, only deliver the response when the application has returned.
    is_server = "spec_version" in scope.get("asgi", ())
    try:
        with joined_request(scope, lambda: is_server and has_responded()):
            yield
    finally:
        _threads.reset(token)


@THREADS.wrapper(
    "anyio.to_thread",
    "run_sync",
    reason="Keeps a request that holds rows from waiting for the threads of other requests, which may wait for them.",
    is_essential=False,
)
def _with_own_limiter(run_sync: Function) -> Function:
    async def run(*arguments: Any, limiter: CapacityLimiter | None = None, **options: Any) -> Any:
        if limiter is None and (own := _threads.get()) and own.loop is running_loop() and not own.has_responded():
            limiter = own.limiter
        return await run_sync(*arguments, limiter=limiter or _limiter_while_locking(), **options)

    return run


def _limiter_while_locking() -> CapacityLimiter | None:
    """Return a plain request's own limiter if it holds rows of a locked table, for the reason given in `serving`."""
    if (block := current_block.get()) is None or not block.holds_rows:
        return None
    limiters = _locking_threads.setdefault(block, {})
    return limiters.setdefault(running_loop(), CapacityLimiter(current_default_thread_limiter().total_tokens))
