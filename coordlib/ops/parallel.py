"""I/O of the application, several at once, for one waiting thread. Loaded with the first transaction that needs it."""

from __future__ import annotations

import queue
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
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
        BaseException: The interrupt of this thread, when no step runs any more. The next step may use the same connections.
    """
    ended: dict[int, Ended] = dict.fromkeys(steps, (None, CoordError("it was interrupted before it ended")))
    places = list(steps)
    unclaimed, running = dict.fromkeys(places[1:], True), set(places[1:])
    wake: queue.SimpleQueue[None] = queue.SimpleQueue()

    def do(place: int) -> None:
        try:
            ended[place] = steps[place](), None
        except Exception as error:
            ended[place] = None, error

    def do_as_helper(place: int) -> None:
        if unclaimed.pop(place, False):
            try:
                do(place)
            finally:
                running.discard(place)
                wake.put(None)

    try:
        for place in places[1:]:
            _pool.get().submit(partial(copy_context().run, do_as_helper, place))
        for place in places[:1]:
            do(place)
        while running:
            wake.get()
    except BaseException:
        # A step that has not begun is left out: it may never have reached the pool.
        running -= {place for place in places if unclaimed.pop(place, False)}
        while running:
            with suppress(BaseException):
                wake.get()
        raise
    return ended


# No bound: a step must not wait for a thread, because it may hold a lock that the others wait for.
_pool: Final = fork.PerProcess(lambda: WorkerPool("coordlib-io", sys.maxsize, idle_seconds=IDLE_SECONDS))
