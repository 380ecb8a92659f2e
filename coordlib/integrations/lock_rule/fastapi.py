"""
Making a lock that a FastAPI dependency holds cover its view, for the rows of an ORM and for sequential maps.

**Contexts.** FastAPI runs a plain dependency on a worker thread of AnyIO, in a copy of the request's context, so the
view would not know of its locks. We add each such hold to the context of the task that is waiting for the worker. That
is done from inside the worker, because the first request of a process is already there when it first calls coordlib,
which is too late for a patch. The request then gets its threads from a second pool, as waiters may fill the first.

**Commits.** A dependency usually commits after the response has been sent, and a refusal would then roll back what the
client takes for a success. So a request that has responded keeps each lock that it releases, even in a background task,
until the writes under it have been committed or rolled back. A lock that ends before the response is refused like any
other. See `api.locks.rows`.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from functools import cache
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet, ref

from coordlib.api.locks.acquisition import Acquisition, moments
from coordlib.api.locks.holds import Hold, context_holds, hold_listeners, hold_references
from coordlib.api.locks.rows import forget_writers, late_commit_keeper, open_writers, request_moment
from coordlib.api.locks.spec import LockSpec
from coordlib.api.owners import current_owner
from coordlib.errors import CoordError, UsageError
from coordlib.integrations.libraries import ANYIO, STARLETTE
from coordlib.operations.aio import asyncio, running_loop
from coordlib.patches import Function, PatchSet, PrivateName, When
from coordlib.system.triggers import LOCK, START

__all__ = ["cover_views"]

KEEP_SECONDS_MAX: Final = 30
"""How long a lock waits for a commit after the response. It is then released, and that commit is refused."""

POLL_SECONDS: Final = 0.005

_SCOPE_KEY: Final = "coordlib.responded"

REQUESTS: Final = PatchSet(STARLETTE, When.LOCKS)
THREADS: Final = PatchSet(ANYIO, When.LOCKS)
_REASON: Final = "Finds the request for which a worker thread takes a lock."
WORKER_STATE: Final = PrivateName(ANYIO, "anyio._core._eventloop", "threadlocals", _REASON, is_essential=False)
INNER_SCOPES: Final = PrivateName(ANYIO, "anyio", "CancelScope._child_scopes", _REASON, is_essential=False)
HOST_TASK: Final = PrivateName(ANYIO, "anyio", "CancelScope._host_task", _REASON, is_essential=False)

_shared_holds: Final[WeakSet[Hold]] = WeakSet()
_holders_limiters: Final[WeakKeyDictionary[object, Any]] = WeakKeyDictionary()  # by the default limiter of each loop


@cache
def cover_views() -> None:
    """
    Install the patches now or, if FastAPI has not been imported, at the first start or lock after that.

    Only a process with an ORM or a sequential map calls this. Its first such map needs no help with the locks that are
    already held, because the first read of a copy always catches up with the leader.
    """
    if "fastapi" in sys.modules:
        _install()
    else:
        START.add("fastapi", _install)
        LOCK.add("fastapi", _install)


@cache
def _install() -> None:
    REQUESTS.install()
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


@REQUESTS.wrapper(
    "starlette.applications",
    "Starlette.__call__",
    reason="Tells a request's reads from those of a test that shares its session.",
    is_essential=False,
)
def _wrap_application(serve: Function) -> Function:
    async def note_and_serve(*arguments: Any, **options: Any) -> None:
        with request_moment.set(next(moments)):
            await serve(*arguments, **options)

    return note_and_serve


@REQUESTS.wrapper(
    "starlette.responses",
    "Response.__call__",
    reason="Keeps a dependency's lock until the commit, or fails the request if that commit would be refused.",
    is_essential=False,
    in_subclasses=True,
)
def _wrap_response(respond: Function) -> Function:
    async def respond_and_keep(response: Any, /, scope: Any, *arguments: Any, **options: Any) -> Any:
        if running_loop() is not None:
            _begin_response(scope, is_success=getattr(response, "status_code", 200) < 400)
        return await respond(response, scope, *arguments, **options)

    return respond_and_keep


def _begin_response(scope: Any, *, is_success: bool) -> None:
    # Leave out the locks that the request has inherited, such as one around the whole server.
    locks = {hold.acquisition for hold in context_holds() if hold in _shared_holds or hold.owner is current_owner()}
    if is_success:
        for lock in locks:
            for writer in open_writers(lock):
                writer.check_commit()
                writer.check_flush(lock)
    request = scope.get(_SCOPE_KEY)  # a middleware may pass the response on in one of its own
    if request is None:
        request = _RespondedRequest(scope.get("app"))
        scope[_SCOPE_KEY] = request
        if stack := scope.get("fastapi_middleware_astack"):  # FastAPI closes this after all dependencies
            request.keeps_all_locks = is_success  # an error response may come when it is closed already
            stack.push_async_callback(request.finish)
    request.locks |= locks
    late_commit_keeper.set(request)


class _RespondedRequest:
    """
    A request whose response has begun. It is a `LateCommitKeeper`, whose methods a worker thread may call.

    Attributes:
        locks: The locks that it held at that moment.
        keeps_all_locks: Whether it also keeps the locks that it takes later. This ends with its dependencies, because
            a test client may run the request in the test's own task.
    """

    def __init__(self, app: object) -> None:
        self.locks: set[Acquisition] = set()
        self.keeps_all_locks = False
        self._app = app
        self._loop = asyncio.get_running_loop()
        self._kept: list[Hold] = []

    def keep_until_commit(self, lock: Acquisition) -> None:
        if not (self.keeps_all_locks or lock in self.locks) or not open_writers(lock) or self._loop.is_closed():
            return
        hold = Hold(lock=None, owner=None, acquisition=lock, is_block=False)
        if lock.retain(hold):
            self._kept.append(hold)
            waiting = asyncio.run_coroutine_threadsafe(_wait_for_commit(hold), self._loop)
            waiting.add_done_callback(lambda _: hold.abandon())

    def check_acquisition(self, spec: LockSpec) -> None:
        self._kept = [hold for hold in self._kept if hold.is_open]
        for hold in self._kept:
            lock = hold.acquisition
            # Locks that the application takes one after the other would overlap, and deadlock only under load.
            can_deadlock = spec.keys == lock.spec.keys or (spec.protects_rows and not spec.is_internal)
            if not open_writers(lock):
                hold.abandon()  # now, because the caller's wait may block the loop that polls
            elif can_deadlock and lock not in self.locks:
                raise UsageError(
                    f"lock {spec.name!r} was not acquired, because this request has responded, and must keep lock "
                    f"{lock.name!r} until the changes made under it are committed. Commit inside that lock's block"
                )

    async def finish(self) -> None:
        """Release the locks whose transactions have ended with the dependencies."""
        self.keeps_all_locks = False
        # A test that overrides the session's dependency has removed the commit, and will roll back instead.
        may_never_commit = getattr(self._app, "dependency_overrides", None) and "PYTEST_CURRENT_TEST" in os.environ
        for hold in self._kept:
            lock = hold.acquisition
            if may_never_commit:
                forget_writers(lock)
            if not open_writers(lock):
                with suppress(CoordError):  # the application's own hold has reported any loss
                    await lock.spec.node.arun(hold.release_gen())


async def _wait_for_commit(hold: Hold) -> None:
    """Poll, because nothing reports a commit by a middleware."""
    with suppress(TimeoutError):
        async with asyncio.timeout(KEEP_SECONDS_MAX):
            while hold.is_open and open_writers(hold.acquisition):
                await asyncio.sleep(POLL_SECONDS)
