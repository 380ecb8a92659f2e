"""
Waiting for a callback at the end of the block that has started it.

Invariant: the block does not end while the callback is running, because an enclosing lock or election may be protecting
it. Only an interrupt such as Ctrl-C, or the end of the interpreter, cuts the wait short.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

from coordlib.api.activities import POLL_SECONDS
from coordlib.api.locks.grants import GrantState
from coordlib.api.locks.holds import context_holds
from coordlib.operations.aio import asyncio, running_loop
from coordlib.operations.request import OpGen, Pause

__all__ = ["enclosing_locks", "wait_while_gen"]


def enclosing_locks() -> list[str]:
    """
    Return the names of the locks and elections that the caller still holds, oldest first.

    A lost lock protects nothing any more, and one from `acquire()` may have been forgotten long ago.
    """
    acquisitions = [hold.acquisition for hold in context_holds()]
    return [each.spec.name for each in acquisitions if each.state in (GrantState.HELD, GrantState.SUSPENDED)]


def wait_while_gen(is_running: Callable[[], bool]) -> OpGen[None]:
    """Wait while `is_running` returns True. A cancellation is only raised afterwards, as by a `TaskGroup`."""
    cancellation = None
    with _anyio_shield():
        # Once Python is finalising, daemon threads no longer run, although they still count as alive.
        while is_running() and not sys.is_finalizing():
            try:
                yield Pause(POLL_SECONDS)
            except BaseException as error:
                if running_loop() is None or not isinstance(error, asyncio.CancelledError):
                    raise
                cancellation = error
    if cancellation is not None:
        raise cancellation


def _anyio_shield() -> AbstractContextManager[object]:
    """Return a block that anyio does not cancel. It would otherwise do so in every turn of the event loop."""
    cancel_scope = getattr(sys.modules.get("anyio"), "CancelScope", None)
    is_in_task = running_loop() is not None and asyncio.current_task() is not None
    return cancel_scope(shield=True) if cancel_scope is not None and is_in_task else nullcontext()
