"""The application's functions of a projection or a consumer group: one for each type of events."""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, TypeAlias

from coordlib.api.streams.events import reader_of
from coordlib.api.streams.stream import Event
from coordlib.errors import FlavourError, UsageError
from coordlib.ops.aio import asyncio
from coordlib.ops.request import Do, OpGen

__all__ = ["Handler", "Handlers", "call", "check_handler"]

Handler: TypeAlias = Callable[..., object]


def _not_awaited(handler: Handler) -> FlavourError:
    return FlavourError(
        f"{handler!r} is async, and nothing would await it. Use a plain function, or a consumer group of an AsyncCluster"
    )


def check_handler(handler: Handler, *, awaits: bool = False) -> None:
    """Refuse a function whose body would never run."""
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise UsageError(
            f"{handler!r} has a `yield`, and nothing would iterate it. Use a function without one"
        )
    if inspect.iscoroutinefunction(handler) and not awaits:
        raise _not_awaited(handler)


def call(handler: Handler, *arguments: Any) -> None:
    """Call a plain function. Whatever it raises, it does not end a worker's thread."""
    try:
        result = handler(*arguments)
    except Exception:
        raise
    except BaseException as error:
        if threading.current_thread() is threading.main_thread() or type(error).__name__ == "GreenletExit":
            raise  # a signal may end the program, or gevent kills the worker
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
            check_handler(handler, awaits=awaits)
        self.types = list(handlers)
        self._by_name: dict[str, Handler] = {}
        for kind, handler in handlers.items():
            for name in reader_of(kind)[0]:
                if self._by_name.setdefault(name, handler) != handler:
                    raise UsageError(
                        f"handlers has two functions for events of type {name!r}: make one of them"
                    )

    def call(self, event: Event, *view: Any) -> None:
        call(self._by_name[event.type], event, *view)

    def call_gen(self, event: Event) -> OpGen[None]:
        """Call the event's handler as a step of an operation. In a task, an async handler is awaited."""
        yield Do(partial(self.call, event), partial(self._call_async, event))

    async def _call_async(self, event: Event) -> None:
        try:
            result = self._by_name[event.type](event)
            if inspect.isawaitable(result):
                await result
        except asyncio.CancelledError as error:
            if (task := asyncio.current_task()) is None or task.cancelling():
                raise
            # Nobody has cancelled the worker, so it must not end.
            raise RuntimeError("the function has awaited something that was cancelled") from error
        except (Exception, GeneratorExit, KeyboardInterrupt, SystemExit):
            raise
        except BaseException as error:
            raise RuntimeError(f"the function has raised {error!r}") from error
