"""I/O of the application, several at once, for one waiting thread. Loaded with the first transaction that needs it."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Mapping
from contextvars import copy_context
from functools import partial
from typing import Any, Final, TypeAlias

from coordlib import fork
from coordlib.errors import CoordError
from coordlib.ops.pool import WorkerPool

__all__ = ["do_all"]

IDLE_SECONDS: Final = 1.0
"""How long a helper thread is kept for the next work. Starting one costs as much as the work."""

Ended: TypeAlias = tuple[Any, Exception | None]
"""The result of some work, or its error."""


def do_all(steps: Mapping[int, Callable[[], Any]]) -> dict[int, Ended]:
    """
    Do all at once. Returns the results and errors under the same keys.

    This thread does the first step, and each other step gets a worker thread, with a copy of this context.

    Raises:
        BaseException: The interrupt of this thread, after all have ended. The next step may use the same connections.
    """
    ended: dict[int, Ended] = dict.fromkeys(steps, (None, CoordError("it was interrupted before it ended")))
    helped: list[threading.Lock] = []
    interrupt: BaseException | None = None

    def do(place: int) -> None:
        try:
            ended[place] = steps[place](), None
        except Exception as error:
            ended[place] = None, error

    try:
        places = list(steps)
        for place in places[1:]:
            helped.append(_begin(partial(copy_context().run, do, place)))
        for place in places[:1]:
            do(place)
    except BaseException as error:
        interrupt = error
    for helper_ended in helped:
        while True:
            try:
                helper_ended.acquire()
                break
            except BaseException as error:
                interrupt = error
    if interrupt is not None:
        raise interrupt
    return ended


def _begin(work: Callable[[], None]) -> threading.Lock:
    """Begin the work on another thread. The returned lock is released when it has ended."""
    ended = threading.Lock()
    ended.acquire()

    def work_and_tell() -> None:
        try:
            work()
        finally:
            ended.release()

    _pool.get().submit(work_and_tell)
    return ended


# No bound: a step must not wait for a thread, because it may hold a lock that the others wait for.
_pool: Final = fork.PerProcess(lambda: WorkerPool("coordlib-io", sys.maxsize, idle_seconds=IDLE_SECONDS))
