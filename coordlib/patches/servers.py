"""
Letting a callee finish its transactions under the servers whose workers die without running exit handlers.

* After a SIGTERM, uvicorn finishes its requests and then raises the signal again, which kills the process.
* Hypercorn kills its remaining workers with SIGTERM as soon as the first one has stopped.
"""

from __future__ import annotations

import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from coordlib.patches import catalogue
from coordlib.patches.patch import Function
from coordlib.system.shutdown import is_multiprocessing_child, stop_hosting, wait_for_outcomes
from coordlib.system.threads import DaemonThread

__all__ = ["watch_server"]


def watch_server() -> None:
    """
    Make this process's server wait for joined transactions and hosted calls before it stops.

    Call this at every sign that the process may become a callee. One call is not enough, because the server may be
    imported later, and only the main thread can set a signal handler.
    """
    if sys.modules.get("uvicorn") is not None:
        catalogue.UVICORN_SHUTDOWN.install(_extend_shutdown)
    _watch_hypercorn()


def _extend_shutdown(original: Function) -> Function:
    async def shutdown(server: Any, *arguments: Any, **options: Any) -> None:
        import asyncio  # uvicorn has already imported it

        await original(server, *arguments, **options)
        # Do not close anything, because a program that embeds the server may continue to use its cluster object.
        is_terminated = signal.SIGTERM in getattr(server, "_captured_signals", ())
        executor = ThreadPoolExecutor(1, "coordlib-shutdown")  # the loop's own threads may all be busy
        finished = executor.submit(stop_hosting if is_terminated else wait_for_outcomes)
        executor.shutdown(wait=False)
        await asyncio.wrap_future(finished)

    return shutdown


def _watch_hypercorn() -> None:
    """In a worker of Hypercorn, delay the effect of SIGTERM until the joined transactions have finished."""

    def finish_and_exit() -> None:
        try:
            stop_hosting()
        finally:
            os._exit(128 + signal.SIGTERM)

    def handle(*_: object) -> None:
        with suppress(RuntimeError):  # the interpreter is already shutting down
            # Use a thread, because the transactions may need the event loop.
            DaemonThread(finish_and_exit, name="coordlib-shutdown").start()

    if "hypercorn" in sys.modules and is_multiprocessing_child() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        with suppress(ValueError):  # only the main thread can set signal handlers
            signal.signal(signal.SIGTERM, handle)
