"""The application's functions of a projection or a consumer group: one for each type of events."""

from __future__ import annotations

import inspect
import threading
from asyncio import CancelledError, current_task
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

from coordlib.api.streams.events import reader_of
from coordlib.api.streams.stream import Event
from coordlib.errors import FlavourError, UsageError

__all__ = ["Handler", "Handlers", "call"]

Handler: TypeAlias = Callable[..., object]


def _not_awaited(handler: Handler) -> FlavourError:
    return FlavourError(
        f"{handler!r} is async, and nothing would await it. Use a plain function, or a consumer group of an AsyncCluster"
    )


def call(handler: Handler, *arguments: Any) -> None:
    """Call a plain function. Whatever it raises, it does not end a worker's thread."""
    try:
        result = handler(*arguments)
    except (SystemExit, KeyboardInterrupt, CancelledError) as error:
        if threading.current_thread() is threading.main_thread():
            raise  # it may come from a signal, and it ends the program
        raise RuntimeError(f"the function has raised {error!r}") from error
    if inspect.iscoroutine(result):
        result.close()
        raise _not_awaited(handler)


class Handlers:
    """
    The application's functions, by the type of events.

    Args:
        awaits: Whether they may be `async def`.
    """

    def __init__(self, handlers: Mapping[Any, Handler], *, awaits: bool = False) -> None:
        if not isinstance(handlers, Mapping) or not handlers or not all(map(callable, handlers.values())):
            raise UsageError(f"handlers is a dict with a function for each type of events; got {handlers!r}")
        for handler in handlers.values():
            if inspect.iscoroutinefunction(handler) and not awaits:
                raise _not_awaited(handler)
        self.types = list(handlers)
        self._by_name = {name: handler for kind, handler in handlers.items() for name in reader_of(kind)[0]}

    def call(self, event: Event, *view: Any) -> None:
        call(self._by_name[event.type], event, *view)

    async def call_async(self, event: Event) -> None:
        try:
            result = self._by_name[event.type](event)
            if inspect.isawaitable(result):
                await result
        except CancelledError as error:
            if (task := current_task()) is None or task.cancelling():
                raise
            # Nobody has cancelled the worker, so it must not end.
            raise RuntimeError("the function has awaited something that was cancelled") from error
