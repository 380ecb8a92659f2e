"""Signals that ask the application to end while it waits for the cluster."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any, Final

__all__ = ["stopped_by_signals"]

_ENDING: Final[tuple[int, ...]] = (signal.SIGINT, signal.SIGTERM)


@contextmanager
def stopped_by_signals(stop: Callable[[], object]) -> Iterator[None]:
    """
    Within the block, call `stop` after a SIGINT or SIGTERM whose handler has returned.

    Servers such as uvicorn only take note of the signal. Then they wait until the application has started.
    """
    is_waiting = True
    handlers: dict[int, Any] = {}

    def handle(number: int, frame: FrameType | None) -> None:
        handlers[number](number, frame)
        if is_waiting:  # another handler may still call this one after the block
            stop()

    try:
        for number in _ENDING:
            handler = signal.getsignal(number)
            if callable(handler) and handler is not signal.default_int_handler:
                handlers[number] = handler
                with suppress(ValueError):  # this is not the main thread, which alone can do it
                    signal.signal(number, handle)
        yield
    finally:
        is_waiting = False
        for number, handler in handlers.items():
            if signal.getsignal(number) is handle:
                signal.signal(number, handler)
