"""
Making the locks of a FastAPI or Starlette request cover all of it, for the rows of an ORM and for sequential maps.

**Contexts.** FastAPI runs a plain dependency on a worker thread of AnyIO, in a copy of the request's context, so the
view would not know of its locks. We add each such hold to the context of the task that is waiting for the worker. That
is done from inside the worker, because the first request of a process is already there when it first calls coordlib,
which is too late for a patch. The request then gets its threads from a second pool, as waiters may fill the first.

**Responses.** A dependency usually commits after the response has been sent, and a refusal would then roll back what
the client takes for a success. So we check beforehand that the commit can go ahead, and from then on none of the
request's locks is given up. See `api.locks.kept`.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from functools import cache, partial
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet, ref

from coordlib.api.locks.acquisition import moments
from coordlib.api.locks.deadlocks import loop_acquisitions
from coordlib.api.locks.holds import Hold, context_holds, hold_listeners, hold_references
from coordlib.api.locks.kept import end, kept_in, waiting_task
from coordlib.api.locks.rows import WorkUnit, current_unit, ensure_unit, mutex, open_writers
from coordlib.api.owners import current_owner
from coordlib.integrations.libraries import ANYIO, STARLETTE
from coordlib.operations.aio import asyncio, running_loop
from coordlib.patches import Function, PatchSet, PrivateName, When
from coordlib.system.triggers import LOCK, START

__all__ = ["cover_views"]

_SCOPE_KEY: Final = "coordlib.unit"

REQUESTS: Final = PatchSet(STARLETTE, When.LOCKS)
THREADS: Final = PatchSet(ANYIO, When.LOCKS)
_REASON: Final = "Finds the request for which a worker thread takes a lock."
WORKER_STATE: Final = PrivateName(ANYIO, "anyio._core._eventloop", "threadlocals", _REASON, is_essential=False)
INNER_SCOPES: Final = PrivateName(ANYIO, "anyio", "CancelScope._child_scopes", _REASON, is_essential=False)
HOST_TASK: Final = PrivateName(ANYIO, "anyio", "CancelScope._host_task", _REASON, is_essential=False)

_shared_holds: Final[WeakSet[Hold]] = WeakSet()
_holders_limiters: Final[WeakKeyDictionary[object, Any]] = WeakKeyDictionary()  # by default limiter or kept lock


@cache
def cover_views() -> None:
    """
    Install the patches now or, if Starlette has not been imported, at the first start or lock after that.

    Only a process with an ORM or a sequential map calls this. Its first such map needs no help with the locks that are
    already held, because the first read of a copy always catches up with the leader.
    """
    if "starlette" in sys.modules:
        _install()
    else:
        START.add("starlette", _install)
        LOCK.add("starlette", _install)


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
            task.get_loop().call_soon_threadsafe(_add_to_waiting_task, scope, hold, ensure_unit())


def _add_to_waiting_task(scope: Any, hold: Hold, unit: WorkUnit) -> None:
    """
    Add a worker's hold and unit to the context of the task that is waiting for that worker, before that task resumes.

    The task waits in a shielded cancel scope. AnyIO gives the worker the scope around that one, if there is any.
    """
    candidates = [inner for inner in INNER_SCOPES.read(scope, ()) if inner.shield] or [scope]
    task = HOST_TASK.read(candidates[0])
    if len(candidates) != 1 or task is None:
        return
    task.get_context().run(current_unit.set, unit)
    if hold.is_open:
        _shared_holds.add(hold)
        task.get_context().run(lambda: hold_references.set((*map(ref, context_holds()), ref(hold))))


@THREADS.wrapper(
    "anyio.to_thread",
    "run_sync",
    reason="Keeps a request that holds a lock from waiting for the threads of that lock's waiters.",
    is_essential=False,
)
def _wrap_run_sync(run_sync: Function) -> Function:
    async def run(*arguments: Any, limiter: Any = None, **options: Any) -> Any:
        kept = kept_in(current_unit.get())
        if limiter is None and (kept or not _shared_holds.isdisjoint(context_holds())):
            anyio = sys.modules["anyio"]
            default = anyio.to_thread.current_default_thread_limiter()
            key = kept[0] if kept else default  # its waiters may hold other locks, and fill a pool that holders share
            limiter = _holders_limiters.setdefault(key, anyio.CapacityLimiter(default.total_tokens))
        with waiting_task.set(current_owner()):
            return await run_sync(*arguments, limiter=limiter, **options)

    return run


# -- responses


@REQUESTS.wrapper(
    "starlette.applications",
    "Starlette.__call__",
    reason="Notices when a request begins, responds and ends.",
    is_essential=False,
)
def _wrap_application(serve: Function) -> Function:
    async def note_and_serve(app: object, /, scope: Any, receive: Any, send: Any) -> None:
        if _SCOPE_KEY in scope:  # a mounted application, whose response has yet to pass the outer middlewares
            await serve(app, scope, receive, send)
            return
        unit = WorkUnit(next(moments))
        scope[_SCOPE_KEY] = unit
        try:
            with current_unit.set(unit):
                await serve(app, scope, receive, partial(_note_and_send, unit, send))
        finally:
            scope.pop(_SCOPE_KEY, None)
            unit.is_responding = False
            # A test that overrides the session's dependency has removed the commit, and will roll back instead.
            if getattr(app, "dependency_overrides", None) and "PYTEST_CURRENT_TEST" in os.environ:
                for writer in list(unit.writers):
                    end(writer)

    return note_and_serve


def _note_and_send(unit: WorkUnit, send: Function, message: Any) -> Any:
    if message["type"] == "http.response.start":
        with mutex.get():
            unit.is_responding = True
        if unit.writers and (loop := running_loop()):  # their commits need this loop, so a blocking wait would not end
            loop_acquisitions.setdefault(loop, WeakSet()).update(kept.lock for kept in kept_in(unit))
        if message["status"] < 400:
            _check_kept(unit)  # again, because a middleware may have been slow
    return send(message)


@REQUESTS.wrapper(
    "starlette.responses",
    "Response.__call__",
    reason="Fails the request if the commit after its response would be refused.",
    is_essential=False,
    in_subclasses=True,
)
def _wrap_response(respond: Function) -> Function:
    async def check_and_respond(response: Any, /, scope: Any, *arguments: Any, **options: Any) -> Any:
        if running_loop() is not None:
            unit = ensure_unit()
            if _SCOPE_KEY not in scope and (task := asyncio.current_task()):  # it began before the patches
                unit.is_responding = True
                task.add_done_callback(lambda _: setattr(unit, "is_responding", False))
            if getattr(response, "status_code", 200) < 400:
                _check_held()
                _check_kept(unit)
        return await respond(response, scope, *arguments, **options)

    return check_and_respond


def _check_held() -> None:
    # Leave out the locks that the request has inherited, such as one around the whole server.
    locks = {hold.acquisition for hold in context_holds() if hold in _shared_holds or hold.owner is current_owner()}
    for lock in locks:
        for writer in open_writers(lock):
            writer.check_commit()
            writer.check_flush(lock)


def _check_kept(unit: WorkUnit) -> None:
    for writer in [writer for writer in unit.writers if writer.has_writes]:
        writer.check_commit()
