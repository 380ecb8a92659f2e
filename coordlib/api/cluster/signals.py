"""Handling of termination signals that arrive while the application is waiting for the cluster to start."""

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
    Call `stop` if SIGINT or SIGTERM arrives during the `with` block, after the existing signal handler has returned.

    Servers such as uvicorn only record the signal, and would otherwise keep waiting for the application to start.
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
                with suppress(ValueError):  # only the main thread can set signal handlers
                    signal.signal(number, handle)
        yield
    finally:
        is_waiting = False
        for number, handler in handlers.items():
            if signal.getsignal(number) is handle:
                signal.signal(number, handler)
