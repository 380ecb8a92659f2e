"""
The threads and asyncio tasks that run the application's code.

An *owner* is the thread or task that holds a lock, or that does some other work which `close()` waits for. These
functions let the code that tracks such work treat threads and tasks alike.
"""

from __future__ import annotations

import threading
from typing import Any, TypeAlias

from coordlib.operations.aio import asyncio, running_loop

__all__ = ["Owner", "current_owner", "describe_owner", "has_finished", "loop_runs_in_parallel", "runs_in_parallel"]

Owner: TypeAlias = "threading.Thread | asyncio.Task[Any]"


def current_owner() -> Owner:
    """Return the current asyncio task, or the current thread if no task is running."""
    task = asyncio.current_task() if running_loop() is not None else None
    return task or threading.current_thread()


def describe_owner(owner: Owner) -> str:
    if isinstance(owner, threading.Thread):
        return f"thread {owner.name!r}"
    return f"task {owner.get_name()!r}"


def has_finished(owner: Owner) -> bool:
    if isinstance(owner, threading.Thread):
        return not owner.is_alive()
    return owner.done()


def runs_in_parallel(owner: Owner) -> bool:
    """Return True if the thread `owner`, or the event loop of that task, keeps running while this thread is blocked."""
    if isinstance(owner, threading.Thread):
        return owner.is_alive() and owner is not threading.current_thread()
    return loop_runs_in_parallel(owner.get_loop())


def loop_runs_in_parallel(loop: asyncio.AbstractEventLoop) -> bool:
    """Return True if `loop` is running in another thread, so that blocking this thread does not stop it."""
    return loop.is_running() and loop is not running_loop()
