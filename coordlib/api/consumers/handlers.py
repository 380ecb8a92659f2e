"""What projections and consumer groups share: a function for each type of events, and a thread that calls them."""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable, Mapping
from typing import Any, Self, TypeAlias

from coordlib.api.streams.events import reader_of
from coordlib.api.streams.stream import Event
from coordlib.errors import FlavourError, UsageError

__all__ = ["Background", "Handler", "Handlers"]

Handler: TypeAlias = Callable[..., object]


def _not_awaited(handler: Handler) -> FlavourError:
    return FlavourError(
        f"{handler!r} is async, and nothing would await it. Use a plain function, or a consumer group of an AsyncCluster"
    )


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
        result = self._by_name[event.type](event, *view)
        if inspect.iscoroutine(result):
            result.close()
            raise _not_awaited(self._by_name[event.type])

    async def call_async(self, event: Event) -> None:
        from asyncio import CancelledError, current_task  # a program without tasks does not load it

        try:
            result = self._by_name[event.type](event)
            if inspect.isawaitable(result):
                await result
        except CancelledError as error:
            if (task := current_task()) is None or task.cancelling():
                raise
            # Nobody has cancelled the worker, so it must not end.
            raise RuntimeError("the function has awaited something that was cancelled") from error


class Background:
    """Runs `run` on a thread of its own."""

    name: str

    def __init__(self) -> None:
        self._is_closed = threading.Event()
        self._thread: threading.Thread | None = None
        self._interrupt: Callable[[], None] = lambda: None  # ends the wait for events

    def run(self) -> None:
        raise NotImplementedError

    def start(self) -> None:
        """Run it on a thread of its own, until `close`. If it runs already, do nothing."""
        if self._thread is not None and self._thread.is_alive():
            return
        self._is_closed.clear()
        name = f"coordlib-{type(self).__name__.lower()}-{self.name}"
        self._thread = threading.Thread(target=self.run, name=name, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop it after the events that it is just handling, and wait for its thread."""
        self._is_closed.set()
        self._interrupt()
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
