"""Runs several blocking I/O calls concurrently while the calling thread waits for all of them."""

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

from coordlib.errors import CoordError
from coordlib.operations.pool import WorkerPool
from coordlib.system import fork

__all__ = ["Stages", "do_all"]

IDLE_SECONDS: Final = 1.0
"""How long an idle helper thread is kept for reuse. Starting a thread costs about as much as the work that it does."""

Stages: TypeAlias = Generator[None, None, Any]
"""
A blocking I/O call written as a generator, so that one thread can interleave several such calls.

The generator yields after sending each message, before it waits for the reply. It returns the call's result.
"""

Steps: TypeAlias = Mapping[int, Callable[[], Any] | Stages]

Ended: TypeAlias = tuple[Any, Exception | None]
"""The outcome of a step, as a pair of its result and its exception (None if it succeeded)."""


def do_all(steps: Steps) -> dict[int, Ended]:
    """
    Run all `steps` concurrently, and return a (result, exception) pair for each of their keys.

    The calling thread interleaves all steps that are generators, or runs the first step if there are none. Every other
    step runs in a worker thread with a copy of the current context.

    Raises:
        BaseException: The calling thread was interrupted. This is only raised once no step is running any longer, so
            that the caller can safely reuse the same connections.
    """
    ended: dict[int, Ended] = dict.fromkeys(steps, (None, None))  # in the order of `steps`
    own = [place for place, step in steps.items() if not callable(step)] or list(steps)[:1]
    own_stages = [_do(steps, place, ended) for place in own]
    if len(own) < len(steps):
        _interleave_with_helpers(own_stages, [place for place in steps if place not in own], steps, ended)
        return ended
    try:
        _interleave(own_stages)
    except BaseException:
        _finish_started(own_stages)
        raise
    return ended


def _do(steps: Steps, place: int, ended: dict[int, Ended]) -> Stages:
    """Run the step at `place`, and store its outcome in `ended`."""
    step = steps[place]
    try:
        result = step() if callable(step) else (yield from step)
        ended[place] = result, None
    except Exception as error:
        ended[place] = None, error


def _interleave_with_helpers(
    own_stages: list[Stages], others: list[int], steps: Steps, ended: dict[int, Ended]
) -> None:
    """Interleave `own_stages`, while worker threads run the steps at the places in `others`."""
    ended.update(dict.fromkeys(others, (None, CoordError("it was interrupted before it ended"))))
    unclaimed = dict.fromkeys(others, True)
    running = set(others)
    wake: queue.SimpleQueue[None] = queue.SimpleQueue()

    def do_as_helper(place: int) -> None:
        if unclaimed.pop(place, False):
            try:
                _interleave([_do(steps, place, ended)])
            finally:
                running.discard(place)
                wake.put(None)

    try:
        for place in others:
            _pool.get().submit(partial(copy_context().run, do_as_helper, place))
        _interleave(own_stages)
        while running:
            wake.get()
    except BaseException:
        # Skip the steps that have not started, because they may never have reached the pool.
        running -= {place for place in others if unclaimed.pop(place, False)}
        _finish_started(own_stages)
        while running:
            with suppress(BaseException):
                wake.get()
        raise


def _finish_started(steps: list[Stages]) -> None:
    """Run the generators that have started to their end, whatever interrupts them."""
    while paused := [stages for stages in steps if getgeneratorstate(stages) == GEN_SUSPENDED]:
        with suppress(BaseException):
            _interleave(paused)


def _interleave(steps: list[Stages]) -> None:
    """Advance the generators in round-robin order until all of them have finished."""
    for _ in zip_longest(*steps):
        pass


# The pool is unbounded. A step must never wait for a thread, because it may hold a lock that the running steps need.
_pool: Final = fork.PerProcess(lambda: WorkerPool("coordlib-io", sys.maxsize, idle_seconds=IDLE_SECONDS))
