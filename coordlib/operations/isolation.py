"""
Running the application's code in a context of its own.

coordlib reuses its threads and tasks, so a context variable that one callback has set, such as its tenant, would
otherwise still be set for the next one.

Invariant: a callback runs in a copy of the context of the thread or task that calls it. It sees the values that are set
there, and whatever it sets is discarded with the copy. Blocking code only needs `copy_context().run` for that.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from contextvars import copy_context
from functools import partial
from typing import Any

from coordlib.operations.request import Do

__all__ = ["in_own_context"]


def in_own_context(run: Callable[[], Any], arun: Callable[[], Coroutine[Any, Any, Any]]) -> Do:
    """Return the equivalent of `Do(run, arun)` that runs in a copy of the current context."""
    return Do(partial(_run_in_copy, run), partial(_AwaitedInCopy, arun))


def _run_in_copy(function: Callable[[], Any]) -> Any:
    return copy_context().run(function)


class _AwaitedInCopy:
    """
    An awaitable that runs a coroutine in the current task, but in a copy of that task's context.

    A new task would have its own context too. But it would not own the current task's locks, would take two turns of
    the event loop, and would leave an entry behind in registries by task, such as SQLAlchemy's `async_scoped_session`.
    """

    def __init__(self, function: Callable[[], Coroutine[Any, Any, Any]]) -> None:
        self._function = function

    def __await__(self) -> Generator[Any, Any, Any]:
        context = copy_context()
        coroutine = context.run(self._function)
        resume: Callable[[Any], Any] = coroutine.send
        result: Any = None
        while True:
            try:
                awaited = context.run(resume, result)
            except StopIteration as stop:
                return stop.value
            finally:
                result = None  # an exception kept here would form a reference cycle with this frame, via its traceback
            try:
                result = yield awaited
                resume = coroutine.send
            except BaseException as error:  # a cancellation, or GeneratorExit if the task is being destroyed
                result = error
                resume = coroutine.throw
