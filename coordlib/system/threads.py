"""The threads that coordlib starts in an application's process."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable

from coordlib.system import uwsgi

__all__ = ["DaemonThread"]


class DaemonThread(threading.Thread):
    """
    A daemon thread that leaves uWSGI's stop signals to the main thread.

    The kernel may deliver a signal to any thread that has not blocked it. uWSGI's handlers shut Python down on that
    thread, which hangs unless it is the main one. Other programs' signals are not blocked, because a child process
    inherits the signal mask.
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
