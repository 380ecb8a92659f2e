"""
Runs several blocking I/O calls concurrently while the calling thread waits for all of them.

For example, a transaction prepares all of its databases at the same time. Each call is a *step*, in one of two forms:

* A plain function blocks, so it needs a thread to itself. A *helper* is a thread from a pool that runs such a step.
* A generator (see `Stages`) yields before it waits. The calling thread *interleaves* such steps by advancing each in
  turn, so that all their messages are sent before it waits for the first reply. This avoids the cost of threads.

The steps that the calling thread runs itself are called its *own* steps.
"""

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
"""The calls to run, each of which is a blocking function or a generator. The caller chooses the keys."""

Outcome: TypeAlias = tuple[Any, Exception | None]
"""The outcome of a step, as a pair of its result and its exception (None if it succeeded)."""


def do_all(steps: Steps) -> dict[int, Outcome]:
    """
    Run all `steps` concurrently, and return a (result, exception) pair for each of their keys.

    The calling thread interleaves all steps that are generators, or runs the first step if there are none. Every other
    step runs in a helper thread with a copy of the current context.

    Raises:
        BaseException: The calling thread was interrupted. This is only raised once no step is running any longer, so
            that the caller can safely reuse the same connections.
    """
    outcomes: dict[int, Outcome] = dict.fromkeys(steps, (None, None))  # in the order of `steps`
    own_keys = [key for key, step in steps.items() if not callable(step)]
    if not own_keys:  # run one function here, because this thread would otherwise only wait
        own_keys = list(steps)[:1]
    own_stages = [_run_step(steps, key, outcomes) for key in own_keys]
    if len(own_keys) < len(steps):
        helper_keys = [key for key in steps if key not in own_keys]
        _interleave_with_helpers(own_stages, helper_keys, steps, outcomes)
        return outcomes
    try:
        _interleave(own_stages)
    except BaseException:
        _finish_started(own_stages)
        raise
    return outcomes


def _run_step(steps: Steps, key: int, outcomes: dict[int, Outcome]) -> Stages:
    """Return a generator that runs the step with this key, in either form, and stores its outcome in `outcomes`."""
    step = steps[key]
    try:
        if callable(step):
            result = step()
        else:
            result = yield from step
        outcomes[key] = result, None
    except Exception as error:
        outcomes[key] = None, error


def _interleave_with_helpers(
    own_stages: list[Stages], helper_keys: list[int], steps: Steps, outcomes: dict[int, Outcome]
) -> None:
    """Interleave `own_stages` in this thread, while helper threads run the steps in `helper_keys`."""
    interrupted = (None, CoordError("it was interrupted before it ended"))
    outcomes.update(dict.fromkeys(helper_keys, interrupted))  # each step replaces this when it finishes
    # A thread claims a step by popping its key from `unclaimed`, which is atomic, so only one thread succeeds. A helper
    # claims a step in order to run it. The calling thread, if it is interrupted, claims a step in order to skip it.
    unclaimed = dict.fromkeys(helper_keys, True)
    running = set(helper_keys)  # the steps that the calling thread must still wait for
    wake: queue.SimpleQueue[None] = queue.SimpleQueue()  # receives an item whenever a helper finishes its step

    def run_as_helper(key: int) -> None:
        if unclaimed.pop(key, False):
            try:
                _interleave([_run_step(steps, key, outcomes)])
            finally:
                running.discard(key)
                wake.put(None)

    try:
        for key in helper_keys:
            _pool.get().submit(partial(copy_context().run, run_as_helper, key))
        _interleave(own_stages)
        while running:
            wake.get()
    except BaseException:
        # Skip the steps that have not started. The interrupt may have come before they were submitted, and waiting for
        # them would then hang. Let the others finish, and ignore further interrupts until they have.
        running -= {key for key in helper_keys if unclaimed.pop(key, False)}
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
    for _ in zip_longest(*steps):  # each iteration advances every unfinished generator once
        pass


# The pool is unbounded, because a step that had to wait for a thread could deadlock: its transaction may hold a lock in
# a database for which the running steps are waiting.
_pool: Final = fork.PerProcess(lambda: WorkerPool("coordlib-io", sys.maxsize, idle_seconds=IDLE_SECONDS))
