"""
The threads that coordlib starts in an application's process.

Background threads are `DaemonThread`s. A few are `CriticalThread`s, which requests to the cluster need in order to
complete. If such a thread waited for a request itself, it would deadlock.

Invariant: no call waits for the cluster on a `CriticalThread`. Such a thread never calls the application, but Python
runs finalisers on whichever thread happens to collect the garbage, and they can call anything: a `__del__` method, or
the `with` and `finally` blocks of an abandoned generator. Calls therefore check which thread they are on. One that
gives something up, such as a release or a rollback, asks `may_wait`, and if necessary continues in the background. Any
other call is refused by `check_may_wait`.

`gc.callbacks` could recognise a collection on any thread, but Python discards an exception that a signal handler raises
in such a callback, and Ctrl-C with it.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable

from coordlib.errors import UsageError
from coordlib.system import uwsgi

__all__ = ["CriticalThread", "DaemonThread", "check_may_wait", "may_wait"]


class DaemonThread(threading.Thread):
    """
    A daemon thread that leaves uWSGI's stop signals to the main thread.

    The kernel may deliver a signal to any thread that has not blocked it. uWSGI's handlers shut Python down on that
    thread, which hangs unless it is the main one. So the thread blocks those signals. Outside uWSGI it blocks none,
    because a subprocess that the thread starts would inherit the mask, and would not react to them either.
    """

    def __init__(self, target: Callable[..., object], *args: object, name: str) -> None:
        super().__init__(target=target, args=args, name=name, daemon=True)

    def start(self) -> None:
        if not uwsgi.is_running():
            super().start()
            return
        stop_signals = {signal.SIGHUP, signal.SIGINT, signal.SIGTERM}
        already_blocked = signal.pthread_sigmask(signal.SIG_BLOCK, stop_signals)  # the new thread inherits the mask
        try:
            super().start()
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, stop_signals - already_blocked)


class CriticalThread(DaemonThread):
    """A thread without which requests to the cluster cannot complete. It must therefore never wait for a request."""


def may_wait() -> bool:
    """Return False if the current thread must not wait for the cluster."""
    return not isinstance(threading.current_thread(), CriticalThread)


def check_may_wait() -> None:
    """Raise `UsageError` if the current thread must not wait for the cluster."""
    if not may_wait():
        raise UsageError(
            "this call did nothing, because the garbage collector made it on a thread that coordlib needs in order to "
            "answer it. Close generators explicitly, and do not use the cluster in __del__"
        )
