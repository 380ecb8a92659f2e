"""
Making SIGINT and SIGTERM interrupt `Cluster.start`, which may wait a long time for the cluster.

Servers such as uvicorn install signal handlers that only set a flag, which they check once the application has started.
If the application is waiting in `start()`, Ctrl-C would therefore have no effect until `start_timeout` has passed.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any, Final

__all__ = ["stopped_by_signals"]

_STOP_SIGNALS: Final[tuple[int, ...]] = (signal.SIGINT, signal.SIGTERM)


@contextmanager
def stopped_by_signals(stop: Callable[[], object]) -> Iterator[None]:
    """Call `stop` if SIGINT or SIGTERM arrives during the `with` block, after the existing handler has returned."""
    is_waiting = True
    handlers: dict[int, Any] = {}  # the handlers that were installed before, by signal number

    def handle(number: int, frame: FrameType | None) -> None:
        handlers[number](number, frame)
        # A handler that was installed during the block may keep calling this function after the block has ended.
        if is_waiting:
            stop()

    try:
        for number in _STOP_SIGNALS:
            handler = signal.getsignal(number)
            # The other cases need no help: Python's default handler raises KeyboardInterrupt, SIG_DFL terminates the
            # process, and SIG_IGN means that the signal should have no effect.
            if callable(handler) and handler is not signal.default_int_handler:
                handlers[number] = handler
                with suppress(ValueError):  # only the main thread can set signal handlers
                    signal.signal(number, handle)
        yield
    finally:
        is_waiting = False
        for number, handler in handlers.items():
            if signal.getsignal(number) is handle:  # do not overwrite a handler that was installed during the block
                signal.signal(number, handler)
