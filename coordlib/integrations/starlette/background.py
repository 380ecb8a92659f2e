"""
Starlette's and FastAPI's background tasks, which wait for the commit of the transaction that created them.

Starlette runs them in the request, after the response and before the dependencies with `yield` are closed. Where it
can, a task waits for the outcome right there, so that it still has the request's files, clients and sessions. But
sometimes the outcome, or the release of a lock, depends on the application returning first. The task is then
*detached*, and runs after the request.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import AsyncExitStack, contextmanager
from contextvars import ContextVar
from functools import partial
from itertools import islice
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from coordlib.api.activities import Activity, ActivityKind
from coordlib.api.context.deferral import deferring_scope, is_deferring
from coordlib.api.context.independence import IndependentBlock
from coordlib.api.context.scope import Scope, ScopeRole, current_context, innermost_scope, leave_finished_transactions
from coordlib.api.locks.acquisition import context_holds, hold_references
from coordlib.integrations.starlette import STARLETTE
from coordlib.patches import Function, Library, PatchSet, PrivateName, When
from coordlib.system import fork

if TYPE_CHECKING:
    from coordlib.integrations.starlette.sessions import RequestSession

__all__ = ["TASKS", "joined_request"]

log = logging.getLogger("coordlib")

TASKS: Final = PatchSet(STARLETTE, When.TRANSACTION)
UPLOADS: Final = PrivateName(
    Library("FastAPI", "0.168"),
    "fastapi.middleware.asyncexitstack",
    "scope.fastapi_middleware_astack",
    "Closes the uploaded files, which have to stay open for a task that runs after its request.",
    is_essential=False,
)


class _JoinedRequest(NamedTuple):
    asgi_scope: Mapping[str, Any]
    is_answered: Callable[[], bool]
    finished: asyncio.Event


class _Outcome(NamedTuple):
    """The outcome that a task depends on."""

    scope: Scope
    is_committed: Future[bool]


_request: Final[ContextVar[_JoinedRequest | None]] = ContextVar("coordlib_background_request", default=None)
_detached: Final[dict[Scope, _DetachedTasks]] = {}  # event loops keep only weak references to their tasks


@contextmanager
def joined_request(asgi_scope: Mapping[str, Any], is_answered: Callable[[], bool]) -> Iterator[None]:
    """Serve a request that has joined a transaction. `is_answered` returns True once its caller can continue."""
    token = _request.set(request := _JoinedRequest(asgi_scope, is_answered, asyncio.Event()))
    try:
        yield
    finally:
        request.finished.set()
        _request.reset(token)


def _current_outcome(task: Any) -> _Outcome | None:
    if (scope := deferring_scope()) is None:
        return None
    name = getattr(task.func, "__qualname__", type(task.func).__name__)
    return _Outcome(scope, scope.hooks.add_waiter(f"the background task {name}"))


@TASKS.wrapper(
    "starlette.background",
    "BackgroundTask.__init__",
    reason="Ties a background task to the transaction that creates it.",
)
def _wrap_init(init: Function) -> Function:
    def init_and_register(task: Any, /, *arguments: Any, **options: Any) -> None:
        init(task, *arguments, **options)
        if (outcome := _current_outcome(task)) is not None or _request.get() is not None:
            task._coordlib = outcome  # None marks it as independent

    return init_and_register


@TASKS.wrapper("starlette.background", "BackgroundTask.__call__", reason="Makes that task wait for the commit.")
def _wrap_call(call: Function) -> Function:
    async def call_after_commit(task: Any, /, *arguments: Any, **options: Any) -> None:
        start = partial(call, task, *arguments, **options)
        outcome = vars(task).pop("_coordlib") if "_coordlib" in vars(task) else _current_outcome(task)
        if outcome is None and _request.get() is None:
            await start()
            return
        run = partial(_run, start, outcome)
        if (scope := current_context.get().request if outcome is None else outcome.scope) in _detached:
            _detached[scope].queue.append(run)  # even an independent task keeps its place in the order
        elif outcome is None:
            await run()
        else:
            with _new_activity(outcome.scope):
                if await _wait_in_request(outcome):
                    await run()
                else:
                    _DetachedTasks(outcome.scope, await _watch_sessions(outcome.scope)).queue.append(run)

    return call_after_commit


@TASKS.wrapper(
    "starlette.background",
    "BackgroundTasks.__call__",
    reason="Also runs the tasks that such a task adds.",
    in_subclasses=True,
)
def _wrap_call_all(call: Function) -> Function:
    async def call_all(tasks: Any, /, *arguments: Any, **options: Any) -> None:
        scope = innermost_scope() or current_context.get().request
        await call(tasks, *arguments, **options)
        if scope in _detached:
            _detached[scope].lengths[tasks] = len(tasks.tasks)

    return call_all


def _new_activity(scope: Scope) -> Activity:
    return Activity(scope.node.activities, ActivityKind.HOOK, "the background tasks of a request")


async def _watch_sessions(scope: Scope) -> list[RequestSession]:
    if scope.sessions is None or scope.role is not ScopeRole.HTTP_CALLEE:
        return []
    with fork.importing:
        from coordlib.integrations.starlette.sessions import RequestSession

    sessions = [RequestSession(each) for each in scope.sessions.owned()]
    for session in sessions:
        await session.watch()
    return sessions


@contextmanager
def _logging_cancellation() -> Iterator[None]:
    try:
        yield
    except asyncio.CancelledError:
        log.warning("the background tasks of a request were cancelled", extra={"event": "transaction.hook-failed"})
        raise


async def _wait_in_request(outcome: _Outcome) -> bool:
    """Wait for the outcome if that holds nothing up, and return True if the task can run in the request."""
    if (request := _request.get()) is not None:
        if not request.is_answered() or context_holds():
            return False
        with _logging_cancellation():
            is_committed = asyncio.wrap_future(outcome.is_committed)
            await asyncio.wait([is_committed], timeout=outcome.scope.outcome_timeout_seconds)
    return outcome.is_committed.done()


async def _run(start: Callable[[], Awaitable[None]], outcome: _Outcome | None) -> None:
    if outcome is None or await asyncio.wrap_future(outcome.is_committed):
        if not is_deferring():
            leave_finished_transactions()  # for good, because a dependency may still commit what the task has done
        with IndependentBlock():
            await start()


def _take_uploads() -> AsyncExitStack:
    """Take over the duty of closing the request's uploaded files from FastAPI."""
    request = _request.get()
    fastapi = sys.modules.get("fastapi")
    if request is None or fastapi is None or not isinstance(request.asgi_scope.get("app"), fastapi.FastAPI):
        return AsyncExitStack()
    stack: AsyncExitStack = UPLOADS.read(SimpleNamespace(**request.asgi_scope), AsyncExitStack())
    return stack.pop_all()


class _DetachedTasks:
    """The tasks of one transaction that run after their request. As in Starlette, a failure skips the rest."""

    def __init__(self, scope: Scope, sessions: list[RequestSession]) -> None:
        self.queue: list[Callable[[], Awaitable[None]]] = []
        self.lengths: dict[Any, int] = {}  # those of Starlette's lists, to which a running task may add
        self._scope = scope
        self._sessions = sessions
        self._resources = _take_uploads()
        self._is_committed = scope.hooks.add_waiter()
        self._runner = asyncio.create_task(self._run_and_log())
        _detached[scope] = self

    async def _run_and_log(self) -> None:
        hold_references.set(())
        try:
            with _logging_cancellation(), IndependentBlock(), _new_activity(self._scope):
                await self._run()
        except Exception:
            log.exception("a background task failed", extra={"event": "transaction.hook-failed"})
        finally:
            del _detached[self._scope]

    async def _run(self) -> None:
        if (request := _request.get()) is not None:
            await request.finished.wait()
            _request.set(None)
        closed = [each for each in self._sessions if each.end_request()]
        async with self._resources as stack:
            if await asyncio.wrap_future(self._is_committed):
                for session in closed:
                    await stack.enter_async_context(session.reopened())
            for run in self.queue:
                await run()
            for tasks, length in self.lengths.items():
                for task in islice(tasks.tasks, length, None):
                    await task()
