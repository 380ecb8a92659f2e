"""
The threads and asyncio tasks that run the application's code.

An *owner* is the thread or task that holds a lock, or that does some other work which `close()` waits for. These
functions let the code that tracks such work treat threads and tasks alike.

A *deputy* is a task that does part of an owner's work while that owner waits for it, and so counts as that owner.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, TypeAlias
from weakref import WeakKeyDictionary

from coordlib.operations.aio import asyncio, running_loop

__all__ = [
    "Owner",
    "can_run",
    "cancel_owner",
    "current_owner",
    "deputising_for",
    "describe_owner",
    "has_finished",
    "loop_runs_in_parallel",
    "runs_in_parallel",
]

Owner: TypeAlias = "threading.Thread | asyncio.Task[Any]"

_owners_by_deputy: Final[WeakKeyDictionary[Owner, Owner]] = WeakKeyDictionary()


def current_owner() -> Owner:
    """Return the current asyncio task, or the current thread if no task is running. A deputy gets its owner."""
    runner = _current_task_or_thread()
    return _owners_by_deputy.get(runner, runner)


def _current_task_or_thread() -> Owner:
    task = asyncio.current_task() if running_loop() is not None else None
    return task or threading.current_thread()


@contextmanager
def deputising_for(owner: Owner) -> Iterator[None]:
    """Make the current task a deputy of `owner` for the duration of the block."""
    deputy = _current_task_or_thread()
    _owners_by_deputy[deputy] = owner
    try:
        yield
    finally:
        _owners_by_deputy.pop(deputy, None)


def cancel_owner(owner: asyncio.Task[Any]) -> bool:
    """Cancel the task that is doing the work of `owner`, which may be a deputy. Return False if it has finished."""
    deputies = [deputy for deputy, its_owner in _owners_by_deputy.copy().items() if its_owner is owner]
    task = deputies[-1] if deputies else owner
    assert isinstance(task, asyncio.Task)
    return task.cancel()


def describe_owner(owner: Owner) -> str:
    if isinstance(owner, threading.Thread):
        return f"thread {owner.name!r}"
    return f"task {owner.get_name()!r}"


def has_finished(owner: Owner) -> bool:
    if isinstance(owner, threading.Thread):
        return not owner.is_alive()
    return owner.done()


def can_run(owner: Owner) -> bool:
    """Return True if the thread `owner` is alive, or the event loop of that task is running."""
    if isinstance(owner, threading.Thread):
        return owner.is_alive()
    return owner.get_loop().is_running()


def runs_in_parallel(owner: Owner) -> bool:
    """Return True if the thread `owner`, or the event loop of that task, keeps running while this thread is blocked."""
    if isinstance(owner, threading.Thread):
        return owner.is_alive() and owner is not threading.current_thread()
    return loop_runs_in_parallel(owner.get_loop())


def loop_runs_in_parallel(loop: asyncio.AbstractEventLoop) -> bool:
    """Return True if `loop` is running in another thread, so that blocking this thread does not stop it."""
    return loop.is_running() and loop is not running_loop()
