"""
Letting cluster objects finish their work before the process exits.

Each cluster object is registered here when it starts, and is closed when the process exits. The integrations with
servers and task queues can also call one of three functions earlier, which act on all registered objects. From the
mildest to the strictest, they are `wait_for_outcomes`, `stop_handlers` and `close_all`.

A process *joins* a transaction when it serves a call within another application's transaction. That application decides
the *outcome*, commit or abort, only after the call has returned. The process should stay alive until then, in order to
run its *hooks*, the `on_commit` and `on_abort` functions.

`atexit` alone is not enough, for these reasons:

* A child of `multiprocessing` calls it before it has waited for its own children.
* Some servers and task queues stop their workers in other ways. `coordlib.integrations` deals with those.
* `atexit` runs after thread pools have stopped accepting work, and the hooks of a transaction may need one.
"""

from __future__ import annotations

import atexit
import concurrent.futures.thread  # noqa: F401 - it must register its exit hook before we register ours
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import cache, partial
from typing import Final, Protocol

from coordlib.system import fork, triggers

__all__ = ["close_all", "is_multiprocessing_child", "register", "stop_handlers", "wait_for_outcomes"]

QUIET_SECONDS: Final = 1.0
"""How long a stopping process waits silently. If a wait takes longer, it logs what it is waiting for."""


class Stoppable(Protocol):
    """An object that has work to finish before its process exits. Each method returns within a bounded time."""

    def wait_for_outcomes(self) -> None:
        """Wait until the transactions that were joined over HTTP have finished. The object remains usable."""

    def stop_handlers(self) -> None:
        """Stop hosted services, consumers and watches, and wait for their work and for joined transactions."""

    def close_at_exit(self) -> None:
        """Wait for the work in progress, and close the object for good."""


_registered: Final = fork.PerProcess[set[Stoppable]](set)


def register(owner: Stoppable) -> Callable[[], object]:
    """Let `owner` finish its work when this process stops. Return a function that undoes the registration."""
    undo = ExitStack()
    undo.callback(_call_at_exit(owner.close_at_exit))
    undo.callback(_registered.get().discard, owner)
    _registered.get().add(owner)
    _watch_interpreter()
    triggers.START.fire()  # lets `coordlib.integrations` hook into the shutdown of Celery's workers
    return undo.close


def is_multiprocessing_child() -> bool:
    process = sys.modules.get("multiprocessing.process")
    return process is not None and process.parent_process() is not None


@cache
def _watch_interpreter() -> None:
    """Arrange, only once, for `wait_for_outcomes` to run at exit while thread pools still accept work."""
    # The exit functions of `threading` run before those of `atexit`, and in reverse order. Ours therefore precedes the
    # one that stops the thread pools, which was registered when `concurrent.futures.thread` was imported above.
    with suppress(RuntimeError):  # the interpreter is already shutting down
        threading._register_atexit(wait_for_outcomes)  # type: ignore[attr-defined]


def wait_for_outcomes() -> None:
    for owner in _registered.get().copy():
        owner.wait_for_outcomes()


def stop_handlers() -> None:
    for owner in _registered.get().copy():
        owner.stop_handlers()


def close_all() -> None:
    for owner in _registered.get().copy():
        owner.close_at_exit()


def _call_at_exit(function: Callable[[], None]) -> Callable[[], object]:
    """Call `function` when this process exits. Return a function that cancels the call."""
    if not is_multiprocessing_child():
        atexit.register(function)
        return partial(atexit.unregister, function)
    from multiprocessing.util import Finalize

    # A negative priority runs last. Unlike `atexit`, it runs after the wait for this process's own children.
    return Finalize(None, function, exitpriority=-1).cancel
