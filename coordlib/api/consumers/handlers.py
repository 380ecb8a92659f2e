"""
Validating and calling *handlers*, the functions that an application gives to a projection or a consumer group.

There is one handler for each event type. The worker retries an event whose handler raises an `Exception`. Anything else
that is raised, such as SystemExit, would stop the worker. This module therefore converts those exceptions to
RuntimeError, unless they may be a real request to stop.

Each call has its own context (see `operations.isolation`).

Invariant: a call for an event succeeds only once the messages that the handler's transactions have deferred are
published (see `owed_messages`). A view's handlers are exempt, because they commit together with its checkpoint.
"""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable, Mapping
from contextvars import copy_context
from functools import partial
from typing import Any, Final, TypeAlias

from coordlib.api.base import Node
from coordlib.api.context.owed_messages import OwedMessages
from coordlib.api.streams.events import Event
from coordlib.api.streams.selection import Selection
from coordlib.errors import FlavourError, UsageError
from coordlib.operations.aio import asyncio
from coordlib.operations.isolation import in_own_context
from coordlib.operations.request import Do, OpGen, run
from coordlib.operations.tasks import arun

__all__ = ["Handler", "Handlers", "call", "check_handler"]

Handler: TypeAlias = Callable[..., object]

OWING_EVENTS_MAX: Final = 10_000
"""The maximum number of events whose unpublished messages are kept. The oldest one's handler is then called again."""


def _not_awaited(handler: Handler) -> FlavourError:
    return FlavourError(
        f"{handler!r} is async, and nothing would await it. Use a plain function, "
        "or a consumer group of an AsyncCluster"
    )


def check_handler(handler: Handler, *, awaits: bool = False) -> None:
    """Reject a handler whose body would never run: a generator function or, unless `awaits`, a coroutine function."""
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise UsageError(f"{handler!r} has a `yield`, and nothing would iterate it. Use a function without one")
    if inspect.iscoroutinefunction(handler) and not awaits:
        raise _not_awaited(handler)


def call(handler: Handler, *arguments: Any) -> None:
    """
    Call a synchronous event handler with `arguments`.

    On a worker thread, exceptions such as SystemExit are converted to RuntimeError so that they cannot kill the thread.
    """
    try:
        result = handler(*arguments)
    except Exception:  # an ordinary failure needs no conversion
        raise
    except BaseException as error:
        if threading.current_thread() is threading.main_thread() or type(error).__name__ == "GreenletExit":
            raise  # a signal may be terminating the program, or gevent is killing the worker
        raise RuntimeError(f"the function has raised {error!r}") from error
    if inspect.iscoroutine(result):
        result.close()
        raise _not_awaited(handler)


class Handlers:
    """
    A table that dispatches each event to the application's handler for its type.

    Args:
        handlers: The function for each event type. A type is an event class, an aggregate's event method or a name.
        category: The only category of streams ("order" for "order-17") whose events the handlers receive, or None.
        awaits: If True, the handlers may be coroutine functions.
    """

    def __init__(
        self, node: Node, handlers: Mapping[Any, Handler], *, category: str | None = None, awaits: bool = False
    ) -> None:
        if not isinstance(handlers, Mapping) or not handlers or not all(map(callable, handlers.values())):
            raise UsageError(f"handlers must be a dict with a function for each event type; got {handlers!r}")
        for handler in handlers.values():
            check_handler(handler, awaits=awaits)
        self.types = list(handlers)
        self._node = node
        self._owed: dict[tuple[int, object], OwedMessages] = {}  # by the event's position and id, oldest first
        self._owed_lock = threading.Lock()
        self._selection: Selection[Handler] = Selection(node.stored_names, is_confined=category is not None)
        # Two keys can mean the same stored type, as a class and its name do. `add` returns the handlers it replaces.
        for kind, handler in handlers.items():
            for name, other in self._selection.add(kind, handler).items():
                if other != handler:
                    raise UsageError(f"handlers has two functions for events of type {name!r}: combine them into one")

    def _handler_of(self, event: Event) -> Handler:
        handler = self._selection.find(event.type, event.stream)
        assert handler is not None  # the worker only fetches events of `self.types`
        return handler

    @property
    def labels(self) -> list[str]:
        """The types that have a handler, in a form that other processes can compare."""
        return self._selection.labels

    def call(self, event: Event, *view: Any) -> None:
        """Call the event's handler on this thread. `view` is the map or cursor that a projection updates, if any."""
        if view:
            copy_context().run(call, self._handler_of(event), event, *view)
        else:
            self._node.run(self.call_gen(event))

    def call_gen(self, event: Event) -> OpGen[None]:
        """
        Call the event's handler as a step of an operation. In a task, an async handler is awaited.

        Raise `CoordError` if a message that the handler has deferred is not published. The next call for the event
        first tries that message again, and does not call a handler that has already returned.
        """
        owed = self._take(event) or OwedMessages()
        call_handler = in_own_context(partial(self._call, event), partial(self._call_async, event))
        try:
            yield from owed.attempt_gen(call_handler, self._isolate)
        except Exception:
            self._keep(event, owed)
            raise
        owed.is_open = False

    def _isolate(self, operation: OpGen[None]) -> Do:
        return in_own_context(partial(run, self._node, operation), partial(arun, self._node, operation))

    def _take(self, event: Event) -> OwedMessages | None:
        """Remove and return what the previous attempt at `event` has left."""
        if not self._owed:
            return None
        with self._owed_lock:
            return self._owed.pop((event.position, event.id), None)

    def _keep(self, event: Event, owed: OwedMessages) -> None:
        """Keep what a failed attempt has left for the next one."""
        if owed.is_blank:
            owed.is_open = False
            return
        with self._owed_lock:
            self._owed[event.position, event.id] = owed
            if len(self._owed) > OWING_EVENTS_MAX:
                oldest = self._owed.pop(next(iter(self._owed)))
                oldest.is_open = False

    def _call(self, event: Event) -> None:
        call(self._handler_of(event), event)

    async def _call_async(self, event: Event) -> None:
        """Call the event's handler in the worker's task, and await its result if that is awaitable."""
        try:
            result = self._handler_of(event)(event)
            if inspect.isawaitable(result):
                await result
        except asyncio.CancelledError as error:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            # The worker itself was not cancelled, so it must keep running.
            raise RuntimeError("the function awaited something that was cancelled") from error
        except Exception, GeneratorExit, KeyboardInterrupt, SystemExit:
            raise  # an ordinary failure, or the coroutine is being closed, or the program is exiting
        except BaseException as error:
            raise RuntimeError(f"the function has raised {error!r}") from error
