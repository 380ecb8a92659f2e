"""
Making the background tasks of Starlette and FastAPI wait for the commit of the transaction that created them.

Starlette runs a request's background tasks after it has sent the response, and before FastAPI closes the dependencies
with `yield`. The caller of a joined request commits only after it has the response, so the outcome is not known yet
when the tasks would run. So we patch `BackgroundTask`: a task remembers its transaction when it is created, and runs
only if that transaction commits.

A task runs in one of two places:

* **In the request,** where Starlette calls it. We prefer this, because the task still has the request's files, clients
  and sessions.
* **Detached,** in an asyncio task of its own that begins its work after the request. This is necessary if the outcome,
  or the release of a lock, may depend on the application returning first. See `_wait_in_request` and `_DetachedTasks`.

A task that was created in `with coordlib.independent():` is *independent*, and runs whatever the outcome is.

A task that is created outside any transaction, or is called a second time, depends on the transaction that calls it.

In this module, a `Scope` is coordlib's state of a transaction. The ASGI scope is always called `asgi_scope`.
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
from coordlib.api.context.independence import IndependentBlock
from coordlib.api.context.lookup import innermost_scope
from coordlib.api.context.scope import Scope, ScopeRole, current_context, leave_finished_transactions
from coordlib.api.locks.holds import context_holds, hold_references
from coordlib.api.on_commit.deferral import deferring_scope, is_deferring
from coordlib.integrations.libraries import STARLETTE
from coordlib.patches import Function, Library, PatchSet, PrivateName, When
from coordlib.patches.thread_pools import leave_voted_request
from coordlib.system import fork

if TYPE_CHECKING:
    from coordlib.integrations.deferral.starlette_sessions import RequestSession

__all__ = ["TASKS", "joined_request"]

log = logging.getLogger("coordlib")

TASKS: Final = PatchSet(STARLETTE, When.TRANSACTION)
UPLOADS: Final = PrivateName(
    Library("FastAPI", "0.168 to 0.173"),
    "fastapi.middleware.asyncexitstack",
    "scope.fastapi_middleware_astack",
    "Closes the uploaded files, which have to stay open for a task that runs after its request.",
    is_essential=False,
)

_TaskCall = Callable[[], Awaitable[None]]


class _JoinedRequest(NamedTuple):
    """A request that has joined its caller's transaction."""

    asgi_scope: Mapping[str, Any]
    is_answered: Callable[[], bool]  # True once the caller has the whole response, and so can go on to commit
    finished: asyncio.Event  # set when the application has returned


class _Outcome(NamedTuple):
    """The outcome of the transaction that a task depends on."""

    scope: Scope
    is_committed: Future[bool]

    @property
    def is_known(self) -> bool:
        return self.is_committed.done()


_request: Final[ContextVar[_JoinedRequest | None]] = ContextVar("coordlib_background_request", default=None)
"""The joined request that the current context is serving, if any."""

_detached: Final[dict[Scope, _DetachedTasks]] = {}
"""The detached tasks of each transaction. This also keeps them alive, because an event loop refers to tasks weakly."""


@contextmanager
def joined_request(asgi_scope: Mapping[str, Any], is_answered: Callable[[], bool]) -> Iterator[None]:
    """Serve a request that has joined a transaction. `is_answered` returns True once its caller can continue."""
    request = _JoinedRequest(asgi_scope, is_answered, asyncio.Event())
    token = _request.set(request)
    try:
        yield
    finally:
        request.finished.set()
        _request.reset(token)


# -- the patches


@TASKS.wrapper(
    "starlette.background",
    "BackgroundTask.__init__",
    reason="Ties a background task to the transaction that creates it.",
)
def _wrap_init(init: Function) -> Function:
    def init_and_register(task: Any, /, *arguments: Any, **options: Any) -> None:
        init(task, *arguments, **options)
        outcome = _subscribe_to_outcome(task)
        if outcome is not None:
            task._coordlib_outcome = outcome
        elif _request.get() is not None:
            task._coordlib_outcome = None  # an independent task, which must not be tied to the transaction later

    return init_and_register


@TASKS.wrapper("starlette.background", "BackgroundTask.__call__", reason="Makes that task wait for the commit.")
def _wrap_call(call: Function) -> Function:
    async def call_after_commit(task: Any, /, *arguments: Any, **options: Any) -> None:
        start = partial(call, task, *arguments, **options)
        outcome = _take_outcome(task)
        if outcome is None and _request.get() is None:
            await start()  # no transaction is involved
        else:
            await _run_or_detach(start, outcome)

    return call_after_commit


@TASKS.wrapper(
    "starlette.background",
    "BackgroundTasks.__call__",
    reason="Also runs the tasks that such a task adds.",
    in_subclasses=True,
)
def _wrap_call_all(call: Function) -> Function:
    async def call_all(task_list: Any, /, *arguments: Any, **options: Any) -> None:
        # Once a joined request has responded, its transaction's block has ended, so `innermost_scope` returns None.
        scope = innermost_scope() or _scope_of_joined_request()
        await call(task_list, *arguments, **options)
        if scope in _detached:
            _detached[scope].note_end_of_list(task_list)

    return call_all


# -- deciding whether and where a task runs


def _scope_of_joined_request() -> Scope | None:
    """Return the transaction that the current request has joined, if any, even after the response has been sent."""
    return current_context.get().request


def _subscribe_to_outcome(task: Any) -> _Outcome | None:
    """Return the outcome of the current transaction for `task` to wait for, or None if there is nothing to wait for."""
    scope = deferring_scope()
    if scope is None:
        return None
    name = getattr(task.func, "__qualname__", type(task.func).__name__)
    return _Outcome(scope, scope.hooks.add_waiter(f"the background task {name}"))


def _take_outcome(task: Any) -> _Outcome | None:
    """
    Return the outcome that this call of `task` depends on, if any, and make the task forget it for later calls.

    The task's `_coordlib_outcome` is the outcome of the transaction that created it, or None if it is an independent
    task of a joined request. Any other task lacks the attribute, and depends on the transaction that calls it.
    """
    if "_coordlib_outcome" not in vars(task):
        return _subscribe_to_outcome(task)
    outcome: _Outcome | None = vars(task).pop("_coordlib_outcome")
    return outcome


async def _run_or_detach(start: _TaskCall, outcome: _Outcome | None) -> None:
    """Run a task in the request if that is possible, and otherwise queue it to run after the request."""
    run = partial(_run_if_committed, start, outcome)
    # An independent task has no transaction of its own, but keeps its place among the other tasks of the request.
    scope = _scope_of_joined_request() if outcome is None else outcome.scope
    if scope in _detached:
        _detached[scope].add(run)  # an earlier task has been detached, and this one must not overtake it
        return
    if outcome is None:
        await run()
        return
    with _new_activity(outcome.scope):
        can_run_now = await _wait_in_request(outcome)
        if can_run_now:
            await run()
        else:
            sessions = await _watch_sessions(outcome.scope)
            detached = _DetachedTasks(outcome.scope, sessions)
            detached.start()
            detached.add(run)


async def _wait_in_request(outcome: _Outcome) -> bool:
    """Wait for the outcome, unless that could delay the commit. Return True if the task can now run in the request."""
    request = _request.get()
    if request is None:
        # The application has begun the transaction itself, and may end it only after this call has returned.
        return outcome.is_known
    if not request.is_answered():
        return False  # the caller cannot commit before it has the response
    if context_holds():
        return False  # the request would keep its locks while it waits, and the caller may need them to finish
    with _logging_cancellation():
        decision = asyncio.wrap_future(outcome.is_committed)
        await asyncio.wait([decision], timeout=outcome.scope.jobs.outcome_timeout_seconds)
    return outcome.is_known


async def _run_if_committed(start: _TaskCall, outcome: _Outcome | None) -> None:
    """Wait for the outcome, and run the task outside the transaction unless that has aborted."""
    if outcome is not None:
        is_committed = await asyncio.wrap_future(outcome.is_committed)
        if not is_committed:
            return
    # A dependency with `yield` may commit the task's writes after the task has returned, and so outside the
    # `IndependentBlock` below. That commit must not be taken for a part of the request or of its transaction.
    leave_voted_request()
    if not is_deferring():  # the transaction has committed, or there is none
        leave_finished_transactions()
    with IndependentBlock():
        await start()


def _new_activity(scope: Scope) -> Activity:
    """Return a context manager that marks background tasks as work in progress, which `Cluster.close` waits for."""
    return Activity(scope.node.activities, ActivityKind.HOOK, "the background tasks of a request")


@contextmanager
def _logging_cancellation() -> Iterator[None]:
    try:
        yield
    except asyncio.CancelledError:
        log.warning("the background tasks of a request were cancelled", extra={"event": "transaction.hook-failed"})
        raise


# -- running tasks after the request


class _DetachedTasks:
    """The tasks of one transaction that run after their request. As in Starlette, a failure skips the rest."""

    def __init__(self, scope: Scope, sessions: list[RequestSession]) -> None:
        self._queue: list[_TaskCall] = []
        self._list_lengths: dict[Any, int] = {}  # by `BackgroundTasks` object; see `note_end_of_list`
        self._scope = scope
        self._sessions = sessions
        self._uploads = _take_uploads()
        self._is_committed = scope.hooks.add_waiter()

    def start(self) -> None:
        """Start the asyncio task that will run the tasks. This object stays in `_detached` until that has finished."""
        self._runner = asyncio.create_task(self._run_and_log())
        _detached[self._scope] = self

    def add(self, run: _TaskCall) -> None:
        self._queue.append(run)

    def note_end_of_list(self, task_list: Any) -> None:
        """
        Record how many tasks a `BackgroundTasks` object had when Starlette finished iterating over it.

        A running task may add further tasks to that list. Starlette no longer sees those, so we have to run them.
        """
        self._list_lengths[task_list] = len(task_list.tasks)

    async def _run_and_log(self) -> None:
        # This asyncio task has a copy of the request's context, which lists the request's locks. It does not hold them.
        hold_references.set(())
        try:
            with _logging_cancellation(), IndependentBlock(), _new_activity(self._scope):
                await self._run_after_request()
        except Exception:
            log.exception("a background task failed", extra={"event": "transaction.hook-failed"})
        finally:
            del _detached[self._scope]

    async def _run_after_request(self) -> None:
        """Wait for the end of the request and for the outcome, and run the tasks with the request's resources."""
        request = _request.get()
        if request is not None:
            await request.finished.wait()
            _request.set(None)  # a task that these tasks add no longer belongs to a joined request

        closed_sessions = []
        for session in self._sessions:
            was_closed = session.end_request()
            if was_closed:
                closed_sessions.append(session)

        async with self._uploads as resources:
            is_committed = await asyncio.wrap_future(self._is_committed)
            if is_committed:
                for session in closed_sessions:
                    await resources.enter_async_context(session.reopened())
            # Go through the queue even after an abort, for the independent tasks. The others check their own outcome.
            for run in self._queue:
                await run()
            await self._run_added_tasks()

    async def _run_added_tasks(self) -> None:
        """Run the tasks that the queued tasks have added to Starlette's lists."""
        for task_list, length in self._list_lengths.items():
            for task in islice(task_list.tasks, length, None):  # unlike a slice, this also sees later additions
                await task()


async def _watch_sessions(scope: Scope) -> list[RequestSession]:
    """Record the state of a joined request's SQLAlchemy sessions, so that detached tasks can have them reopened."""
    if scope.sessions is None or scope.role is not ScopeRole.HTTP_CALLEE:
        return []
    with fork.importing:
        from coordlib.integrations.deferral.starlette_sessions import RequestSession

    sessions = [RequestSession(session) for session in scope.sessions.owned()]
    for session in sessions:
        await session.watch()
    return sessions


def _take_uploads() -> AsyncExitStack:
    """Keep FastAPI from closing the request's uploaded files, and return an exit stack that closes them instead."""
    request = _request.get()
    fastapi = sys.modules.get("fastapi")
    if request is None or fastapi is None:
        return AsyncExitStack()
    if not isinstance(request.asgi_scope.get("app"), fastapi.FastAPI):
        return AsyncExitStack()
    # FastAPI keeps its exit stack under a key of the ASGI scope, but `UPLOADS.read` looks for an attribute.
    attributes = SimpleNamespace(**request.asgi_scope)
    stack: AsyncExitStack = UPLOADS.read(attributes, default=AsyncExitStack())
    return stack.pop_all()
