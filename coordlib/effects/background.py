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
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import AsyncExitStack, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, NamedTuple

from coordlib.api.context.deferral import deferring_scope, is_deferring
from coordlib.api.context.independence import independent
from coordlib.api.context.scope import Scope, ScopeRole
from coordlib.api.locks.acquisition import context_holds, hold_references
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.lifecycle import leave_finished_transactions
from coordlib.patches import catalogue
from coordlib.patches.patch import Function

__all__ = ["install", "joined_request"]

log = logging.getLogger("coordlib")


class _JoinedRequest(NamedTuple):
    is_answered: Callable[[], bool]
    finished: asyncio.Event


class _Outcome(NamedTuple):
    """The outcome that a task depends on."""

    scope: Scope
    is_committed: Future[bool]


_request: Final[ContextVar[_JoinedRequest | None]] = ContextVar("coordlib_background_request", default=None)
_detached: Final[dict[Scope, _DetachedTasks]] = {}  # event loops keep only weak references to their tasks


@contextmanager
def joined_request(is_answered: Callable[[], bool]) -> Iterator[None]:
    """Serve a request that has joined a transaction. `is_answered` returns True once its caller can continue."""
    token = _request.set(request := _JoinedRequest(is_answered, asyncio.Event()))
    try:
        yield
    finally:
        request.finished.set()
        _request.reset(token)


def install() -> None:
    catalogue.STARLETTE_NEW_TASK.install(_wrap_init)
    catalogue.STARLETTE_RUN_TASK.install(_wrap_call)


def _current_outcome(task: Any) -> _Outcome | None:
    if (scope := deferring_scope()) is None:
        return None
    name = getattr(task.func, "__qualname__", type(task.func).__name__)
    return _Outcome(scope, scope.hooks.add_waiter(f"the background task {name}"))


def _wrap_init(init: Function) -> Function:
    def init_and_register(task: Any, /, *arguments: Any, **options: Any) -> None:
        init(task, *arguments, **options)
        if (outcome := _current_outcome(task)) is not None or _request.get() is not None:
            task._coordlib = outcome  # None marks it as independent

    return init_and_register


def _wrap_call(call: Function) -> Function:
    async def call_after_commit(task: Any) -> None:
        outcome = vars(task).pop("_coordlib") if "_coordlib" in vars(task) else _current_outcome(task)
        if outcome is None and _request.get() is None:
            await call(task)
            return
        run = partial(_run, call, task, outcome)
        if outcome is None or (outcome.scope not in _detached and await _wait_in_request(outcome)):
            await run()
        else:
            (_detached.get(outcome.scope) or _DetachedTasks(outcome.scope)).queue.append(run)

    return call_after_commit


async def _wait_in_request(outcome: _Outcome) -> bool:
    """Wait for the outcome if that holds nothing up, and return True if the task can run in the request."""
    if (request := _request.get()) is not None:
        if not request.is_answered() or context_holds():
            return False
        await asyncio.wait([asyncio.wrap_future(outcome.is_committed)], timeout=outcome.scope.outcome_timeout_seconds)
    return outcome.is_committed.done()


async def _run(call: Function, task: Any, outcome: _Outcome | None) -> None:
    if outcome is None or await asyncio.wrap_future(outcome.is_committed):
        if not is_deferring():
            leave_finished_transactions()  # for good, because a dependency may still commit what the task has done
        with independent():
            await call(task)


class _DetachedTasks:
    """The tasks of one transaction that run after their request. As in Starlette, a failure skips the rest."""

    def __init__(self, scope: Scope) -> None:
        self.queue: list[Callable[[], Awaitable[None]]] = []
        self._scope = scope
        self._sessions = []
        if scope.sessions is not None and scope.role is ScopeRole.HTTP_CALLEE:
            from coordlib.effects.sessions import RequestSession

            self._sessions = [RequestSession(each) for each in scope.sessions.owned()]
        self._is_committed = scope.hooks.add_waiter()
        self._runner = asyncio.create_task(self._run_and_log())
        _detached[scope] = self

    async def _run_and_log(self) -> None:
        hold_references.set(())
        try:
            with independent(), self._scope.node.component(Coordinator).running_hooks.track():
                await self._run()
        except asyncio.CancelledError:
            log.warning("the background tasks of a request were cancelled", extra={"event": "transaction.hook-failed"})
            raise
        except Exception:
            log.exception("a background task failed", extra={"event": "transaction.hook-failed"})
        finally:
            del _detached[self._scope]

    async def _run(self) -> None:
        if (request := _request.get()) is not None:
            await request.finished.wait()
            _request.set(None)
        closed = [each for each in self._sessions if each.end_request()]
        async with AsyncExitStack() as stack:
            if await asyncio.wrap_future(self._is_committed):
                for session in closed:
                    await stack.enter_async_context(session.reopened())
            for run in self.queue:
                await run()
