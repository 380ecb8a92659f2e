"""I/O of the application, several at once, for one waiting thread."""

from __future__ import annotations

import queue
import sys
from collections.abc import Callable, Generator, Mapping
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from inspect import GEN_SUSPENDED, getgeneratorstate
from itertools import zip_longest
from typing import Any, Final, TypeAlias

from coordlib import fork
from coordlib.errors import CoordError
from coordlib.ops.pool import WorkerPool

__all__ = ["Stages", "do_all"]

IDLE_SECONDS: Final = 1.0
"""How long a helper thread is kept for the next work. Starting one costs as much as the work."""

Stages: TypeAlias = Generator[None, None, Any]
"""Blocking I/O that yields after each message it sends, before it waits for the answer. It returns the result."""

Ended: TypeAlias = tuple[Any, Exception | None]
"""The result of some work, or its error."""


def do_all(steps: Mapping[int, Callable[[], Any] | Stages]) -> dict[int, Ended]:
    """
    Do all at once. Returns the results and errors under the same keys.

    This thread does all steps that have stages, one stage of each in turn. If there are none, it does the first step. Each
    other step gets a worker thread, with a copy of this context.

    Raises:
        BaseException: The interrupt of this thread, when no step runs any more. The next step may use the same connections.
    """
    ended: dict[int, Ended] = dict.fromkeys(steps, (None, CoordError("it was interrupted before it ended")))
    own = [place for place, step in steps.items() if not callable(step)] or list(steps)[:1]
    others = [place for place in steps if place not in own]
    unclaimed, running = dict.fromkeys(others, True), set(others)
    wake: queue.SimpleQueue[None] = queue.SimpleQueue()

    def do(place: int) -> Stages:
        step = steps[place]
        try:
            result = step() if callable(step) else (yield from step)
            ended[place] = result, None
        except Exception as error:
            ended[place] = None, error

    def do_as_helper(place: int) -> None:
        if unclaimed.pop(place, False):
            try:
                _interleave([do(place)])
            finally:
                running.discard(place)
                wake.put(None)

    own_stages = [do(place) for place in own]
    try:
        for place in others:
            _pool.get().submit(partial(copy_context().run, do_as_helper, place))
        _interleave(own_stages)
        while running:
            wake.get()
    except BaseException:
        # A step that has not begun is left out: it may never have reached the pool.
        running -= {place for place in others if unclaimed.pop(place, False)}
        while paused := [stages for stages in own_stages if getgeneratorstate(stages) == GEN_SUSPENDED]:
            with suppress(BaseException):
                _interleave(paused)
        while running:
            with suppress(BaseException):
                wake.get()
        raise
    return ended


def _interleave(steps: list[Stages]) -> None:
    """Do one stage of each step in turn, until all have ended."""
    for _ in zip_longest(*steps):
        pass


# No bound: a step must not wait for a thread, because it may hold a lock that the others wait for.
_pool: Final = fork.PerProcess(lambda: WorkerPool("coordlib-io", sys.maxsize, idle_seconds=IDLE_SECONDS))
