"""
The ways in which a process stops gracefully. `atexit` alone is not enough, for these reasons:

* The children of `multiprocessing` and of Celery exit without calling it.
* After a SIGTERM, uvicorn finishes its requests and then raises the signal again, which kills the process.
* Hypercorn kills its remaining workers with SIGTERM as soon as the first one has stopped.
* It runs after thread pools have stopped accepting work, and the hooks of a transaction may need one.
"""

from __future__ import annotations

import atexit
import os
import signal
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import cache, partial, wraps
from typing import Any, Final, Protocol

from coordlib.system import fork, uwsgi
from coordlib.system.threads import DaemonThread

__all__ = ["expect_votes", "register"]


class Stoppable(Protocol):
    """An object that has work to finish before its process exits. Each method returns within a bounded time."""

    def wait_for_outcomes(self) -> None:
        """Wait until the transactions that were joined over HTTP have finished. The object remains usable."""

    def stop_hosting(self) -> None:
        """Refuse new calls to hosted services, and wait until all calls and joined transactions have finished."""

    def close_at_exit(self) -> None: ...


_registered: Final = fork.PerProcess[set[Stoppable]](set)


def register(owner: Stoppable) -> Callable[[], object]:
    """Let `owner` finish its work when this process stops. Return a function that undoes the registration."""
    undo = ExitStack()
    undo.callback(_call_at_exit(owner.close_at_exit))
    undo.callback(_registered.get().discard, owner)
    _registered.get().add(owner)
    _watch_interpreter()
    _watch_uvicorn()
    _watch_hypercorn()
    if celery_signals := sys.modules.get("celery.signals"):
        celery_signals.worker_process_shutdown.connect(_close_all)  # connecting again has no effect
    return undo.close


def expect_votes() -> None:
    """Check the server again when a transaction is joined, in case `register` ran too early or on another thread."""
    _watch_uvicorn()
    _watch_hypercorn()
    uwsgi.warn_of_abrupt_stop()


def _watch_uvicorn() -> None:
    """Extend uvicorn's shutdown, if the application has imported uvicorn by now."""
    if server_class := getattr(sys.modules.get("uvicorn"), "Server", None):
        _extend_shutdown(server_class)


@cache
def _extend_shutdown(server_class: Any) -> None:
    original = server_class.shutdown

    @wraps(original)
    async def shutdown(server: Any, *arguments: Any, **options: Any) -> None:
        import asyncio  # uvicorn has already imported it

        await original(server, *arguments, **options)
        # Do not close anything, because a program that embeds the server may continue to use its cluster object.
        is_terminated = signal.SIGTERM in getattr(server, "_captured_signals", ())
        executor = ThreadPoolExecutor(1, "coordlib-shutdown")  # the loop's own threads may all be busy
        finished = executor.submit(_stop_hosting if is_terminated else _wait_for_outcomes)
        executor.shutdown(wait=False)
        await asyncio.wrap_future(finished)

    server_class.shutdown = shutdown


def _watch_hypercorn() -> None:
    """In a worker of Hypercorn, delay the effect of SIGTERM until the joined transactions have finished."""

    def finish_and_exit() -> None:
        try:
            _stop_hosting()
        finally:
            os._exit(128 + signal.SIGTERM)

    def handle(*_: object) -> None:
        with suppress(RuntimeError):  # the interpreter is already shutting down
            # Use a thread, because the transactions may need the event loop.
            DaemonThread(finish_and_exit, name="coordlib-shutdown").start()

    if (
        "hypercorn" in sys.modules
        and _is_multiprocessing_child()
        and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    ):
        with suppress(ValueError):  # only the main thread can set signal handlers
            signal.signal(signal.SIGTERM, handle)


def _is_multiprocessing_child() -> bool:
    process = sys.modules.get("multiprocessing.process")
    return process is not None and process.parent_process() is not None


@cache
def _watch_interpreter() -> None:
    # These hooks run in reverse order, so ours precedes the one that was registered by importing ThreadPoolExecutor.
    with suppress(RuntimeError):  # the interpreter is already shutting down
        threading._register_atexit(_wait_for_outcomes)  # type: ignore[attr-defined]


def _wait_for_outcomes() -> None:
    for owner in _registered.get().copy():
        owner.wait_for_outcomes()


def _stop_hosting() -> None:
    for owner in _registered.get().copy():
        owner.stop_hosting()


def _close_all(**_: object) -> None:
    for owner in _registered.get().copy():
        owner.close_at_exit()


def _call_at_exit(function: Callable[[], None]) -> Callable[[], object]:
    """Call `function` when this process exits. Return a function that cancels the call."""
    if not _is_multiprocessing_child():
        atexit.register(function)
        return partial(atexit.unregister, function)
    from multiprocessing.util import Finalize  # children of multiprocessing skip `atexit`

    def call_after_threads() -> None:
        # Older versions of Python join the application's threads only after the finalizers, with this same call.
        threading._shutdown()  # type: ignore[attr-defined]
        function()

    return Finalize(None, call_after_threads, exitpriority=-1).cancel
