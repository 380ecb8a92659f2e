"""
Making a lock that a FastAPI dependency holds cover its view, for the rows of an ORM and for sequential maps.

**Contexts.** FastAPI runs a plain dependency on a worker thread of AnyIO, in a copy of the request's context, so the
view would not know of its locks. We add each such hold to the context of the task that is waiting for the worker. That
is done from inside the worker, because the first request of a process is already there when it first calls coordlib,
which is too late for a patch. The request then gets its threads from a second pool, as waiters may fill the first.

**Commits.** A dependency usually ends after the response has been sent, and a refusal would then roll back what the
client takes for a success. So a request that has responded keeps its locks until its writes under them have been
committed or rolled back. A lock that ends before the response is refused like any other. See `api.locks.rows`.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from functools import cache
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet, ref

from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.holds import Hold, context_holds, hold_listeners, hold_references
from coordlib.api.locks.rows import open_writers
from coordlib.api.owners import current_owner
from coordlib.errors import CoordError
from coordlib.integrations.starlette import STARLETTE
from coordlib.operations.aio import asyncio, running_loop
from coordlib.patches import Function, Library, PatchSet, PrivateName, When
from coordlib.system.triggers import LOCK

__all__ = ["cover_views"]

KEEP_SECONDS_MAX: Final = 30
"""How long a lock waits for a commit after the response. It is then released, and that commit is refused."""

POLL_SECONDS: Final = 0.005

ANYIO: Final = Library("AnyIO", "4.16 to 4.17")
RESPONSES: Final = PatchSet(STARLETTE, When.LOCKS)
THREADS: Final = PatchSet(ANYIO, When.LOCKS)
_REASON: Final = "Finds the request for which a worker thread takes a lock."
WORKER_STATE: Final = PrivateName(ANYIO, "anyio._core._eventloop", "threadlocals", _REASON, is_essential=False)
INNER_SCOPES: Final = PrivateName(ANYIO, "anyio", "CancelScope._child_scopes", _REASON, is_essential=False)
HOST_TASK: Final = PrivateName(ANYIO, "anyio", "CancelScope._host_task", _REASON, is_essential=False)

_shared_holds: Final[WeakSet[Hold]] = WeakSet()
_holders_limiters: Final[WeakKeyDictionary[object, Any]] = WeakKeyDictionary()  # by the default limiter of each loop
_keeping: Final[set[asyncio.Task[None]]] = set()  # an event loop refers to its tasks only weakly


@cache
def cover_views() -> None:
    """
    Install the patches now or, if FastAPI has not been imported, at the first lock after that.

    Only a process with an ORM or a sequential map calls this. Its first such map needs no help with the locks that are
    already held, because the first read of a copy always catches up with the leader.
    """
    if "fastapi" in sys.modules:
        _install()
    else:
        LOCK.add("fastapi", _install)


def _install() -> None:
    RESPONSES.install()
    THREADS.install()
    hold_listeners.append(_share_with_request)


# -- contexts


def _share_with_request(hold: Hold) -> None:
    worker_state = WORKER_STATE.read(sys.modules.get(WORKER_STATE.module))
    scope = getattr(worker_state, "current_cancel_scope", None)
    if scope is None or (hold.acquisition.spec.is_internal and not hold.is_block):
        return  # a campaign is for the whole process
    task = HOST_TASK.read(scope)
    if task is not None:
        with suppress(RuntimeError):  # the loop has been closed
            task.get_loop().call_soon_threadsafe(_add_to_waiting_task, scope, hold)  # runs before the task resumes


def _add_to_waiting_task(scope: Any, hold: Hold) -> None:
    """
    Add a worker's hold to the context of the task that is waiting for that worker.

    The task waits in a shielded cancel scope. AnyIO gives the worker the scope around that one, if there is any.
    """
    candidates = [inner for inner in INNER_SCOPES.read(scope, ()) if inner.shield] or [scope]
    task = HOST_TASK.read(candidates[0])
    if len(candidates) == 1 and task is not None and hold.is_open:
        _shared_holds.add(hold)
        task.get_context().run(lambda: hold_references.set((*map(ref, context_holds()), ref(hold))))


@THREADS.wrapper(
    "anyio.to_thread",
    "run_sync",
    reason="Keeps a request whose dependency holds a lock from waiting for the threads of that lock's waiters.",
    is_essential=False,
)
def _wrap_run_sync(run_sync: Function) -> Function:
    async def run(*arguments: Any, limiter: Any = None, **options: Any) -> Any:
        if limiter is None and not _shared_holds.isdisjoint(context_holds()):
            anyio = sys.modules["anyio"]
            default = anyio.to_thread.current_default_thread_limiter()
            limiter = _holders_limiters.setdefault(default, anyio.CapacityLimiter(default.total_tokens))
        return await run_sync(*arguments, limiter=limiter, **options)

    return run


# -- commits


@RESPONSES.wrapper(
    "starlette.responses",
    "Response.__call__",
    reason="Keeps a dependency's lock until the commit, or fails the request if that commit would be refused.",
    is_essential=False,
    in_subclasses=True,
)
def _wrap_response(respond: Function) -> Function:
    async def respond_and_keep(response: Any, /, scope: Any, *arguments: Any, **options: Any) -> Any:
        locks = _locks_of_request()
        if getattr(response, "status_code", 200) < 400:
            for lock in locks:
                for writer in open_writers(lock):
                    writer.check_commit()
                    await writer.check_flush(lock)
        try:
            return await respond(response, scope, *arguments, **options)  # includes streaming and background tasks
        finally:
            for lock in filter(open_writers, locks):
                _keep_until_commit(lock, scope)

    return respond_and_keep


def _locks_of_request() -> set[Acquisition]:
    """Return the caller's locks, except those that it has inherited, such as one around the whole server."""
    holds = context_holds() if running_loop() is not None else []
    return {hold.acquisition for hold in holds if hold in _shared_holds or hold.owner is current_owner()}


def _keep_until_commit(lock: Acquisition, scope: Any) -> None:
    hold = Hold(lock=None, owner=None, acquisition=lock, is_block=False)
    if not lock.retain(hold):
        return

    async def release_if_finished() -> None:
        if not open_writers(lock):
            with suppress(CoordError):  # the application's own hold has reported any loss
                await lock.spec.node.arun(hold.release_gen())

    async def wait_for_middleware() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(KEEP_SECONDS_MAX):
                while hold.is_open and open_writers(lock):
                    await asyncio.sleep(POLL_SECONDS)

    # FastAPI closes this stack after all dependencies. A middleware commits later still, and nothing reports that.
    if stack := scope.get("fastapi_middleware_astack"):
        stack.push_async_callback(release_if_finished)
    waiting = asyncio.create_task(wait_for_middleware())
    _keeping.add(waiting)
    waiting.add_done_callback(_keeping.discard)
    waiting.add_done_callback(lambda _: hold.abandon())
