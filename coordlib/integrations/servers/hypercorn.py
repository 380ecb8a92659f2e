"""
Letting a Hypercorn worker wait for the transactions that it has joined before it stops.

A worker that serves a joined request learns the outcome only after it has responded, and then runs the request's
`on_commit` or `on_abort` hooks. Hypercorn kills its remaining workers with SIGTERM as soon as the first one has
stopped, which would lose those hooks. So we handle that signal.
"""

from __future__ import annotations

import os
import signal
from contextlib import suppress

from coordlib.system.shutdown import is_multiprocessing_child, stop_handlers
from coordlib.system.threads import DaemonThread

__all__ = ["delay_termination"]


def delay_termination() -> bool:
    """
    In a worker, delay the effect of SIGTERM until the joined transactions have finished.

    Return False if that cannot be arranged from this thread. `coordlib.system.triggers` then calls this again later.
    """
    if not is_multiprocessing_child() or signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
        return True  # this is not a worker, or the signal already has a handler
    try:
        signal.signal(signal.SIGTERM, _handle_signal)
    except ValueError:  # only the main thread can set signal handlers
        return False
    return True


def _handle_signal(*_: object) -> None:
    with suppress(RuntimeError):  # the interpreter is already shutting down
        # A signal handler blocks the main thread, whose event loop the transactions may need. So wait in another one.
        DaemonThread(_finish_and_exit, name="coordlib-shutdown").start()


def _finish_and_exit() -> None:
    try:
        stop_handlers()
    finally:
        os._exit(128 + signal.SIGTERM)  # the status that a shell reports for a process that this signal has killed
