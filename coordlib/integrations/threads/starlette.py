"""
Giving a request that holds database rows its own worker threads in Starlette and FastAPI.

These frameworks run blocking code through AnyIO, where all requests share one limit on the number of threads. That can
deadlock: request A has locked a row, other requests fill all threads while they wait for the row, and A cannot get a
thread to finish its work. So a patch of AnyIO's `run_sync` gives A a `CapacityLimiter` of its own, which allows as many
threads as the shared one. This applies in two cases:

* The request has joined its caller's transaction.
* The request holds rows of a locked table. A `LockingBlock` stands for such a request. See
  `coordlib.databases.row_locks`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from anyio import CapacityLimiter
from anyio.to_thread import current_default_thread_limiter

from coordlib.databases.row_locks import LockingBlock, current_block
from coordlib.integrations.deferral.starlette import joined_request
from coordlib.integrations.libraries import ANYIO
from coordlib.operations.aio import running_loop
from coordlib.patches import Function, PatchSet, When

__all__ = ["THREADS", "serving"]

# Applied when the process prepares to take part in the transactions of its callers.
THREADS: Final = PatchSet(ANYIO, When.CALLEE)


class _OwnThreads(NamedTuple):
    """The limiter of a joined request, which it uses until it has responded."""

    limiter: CapacityLimiter
    loop: object  # the only event loop in which the limiter works
    has_responded: Callable[[], bool]


_threads: ContextVar[_OwnThreads | None] = ContextVar("coordlib_thread_limiter", default=None)

_limiters_by_block: Final[WeakKeyDictionary[LockingBlock, dict[object, CapacityLimiter]]] = WeakKeyDictionary()
"""The limiters of each request that holds rows of a locked table, by event loop."""


@contextmanager
def serving(asgi_scope: Mapping[str, Any], has_responded: Callable[[], bool]) -> Iterator[None]:
    """
    Serve a request that has joined a transaction. `ASGIMiddleware` calls the application in this block.

    The request has its own worker threads until it has responded, because FastAPI needs a thread even to validate the
    response. The block also makes the request's background tasks wait for the commit (see `deferral.starlette`).
    """
    limiter = CapacityLimiter(current_default_thread_limiter().total_tokens)
    token = _threads.set(_OwnThreads(limiter, running_loop(), has_responded))
    is_test_client = "spec_version" not in asgi_scope.get("asgi", ())  # real servers set this key

    def caller_has_response() -> bool:
        # A test client delivers the response only after the application has returned. If a background task waited for
        # the commit before that, it would deadlock with the caller, which needs the response in order to commit.
        return not is_test_client and has_responded()

    try:
        with joined_request(asgi_scope, caller_has_response):
            yield
    finally:
        _threads.reset(token)


@THREADS.wrapper(
    "anyio.to_thread",
    "run_sync",
    reason="Keeps a request that holds rows from waiting for the threads of other requests, which may wait for them.",
    is_essential=False,
)
def _wrap_run_sync(run_sync: Function) -> Function:
    async def run(*arguments: Any, limiter: CapacityLimiter | None = None, **options: Any) -> Any:
        limiter = limiter or _limiter_while_joined() or _limiter_while_locking()
        return await run_sync(*arguments, limiter=limiter, **options)

    return run


def _limiter_while_joined() -> CapacityLimiter | None:
    """Return the request's own limiter if it has joined a transaction and has not responded yet."""
    own = _threads.get()
    if own is None or own.loop is not running_loop() or own.has_responded():
        return None
    return own.limiter


def _limiter_while_locking() -> CapacityLimiter | None:
    """Return the request's own limiter if it holds rows of a locked table."""
    block = current_block.get()
    if block is None or not block.holds_rows:
        return None
    limiters = _limiters_by_block.setdefault(block, {})
    return limiters.setdefault(running_loop(), CapacityLimiter(current_default_thread_limiter().total_tokens))
