"""A flag that threads can wait for, even while a signal handler is running."""

import contextlib
import threading
import time
from typing import Final

__all__ = ["SIGNAL_LATENCY_SECONDS", "Flag"]

SIGNAL_LATENCY_SECONDS: Final = 0.25  # the longest single wait, so that a pending signal is handled soon


class Flag:
    """
    A one-shot equivalent of `threading.Event` that is safe to use from a signal handler.

    An `Event` contains a lock. If a signal handler interrupts the thread that holds that lock, any other thread that
    calls `set` blocks until the handler returns, which is a deadlock if the handler is waiting for that thread.
    """

    def __init__(self) -> None:
        self._is_set = False
        self._waiting = threading.Lock()  # held until the flag is set, so that waiters can block on it
        self._waiting.acquire()

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        with contextlib.suppress(RuntimeError):  # the flag was already set
            self._waiting.release()

    def wait(self, timeout_seconds: float) -> bool:
        """Wait up to `timeout_seconds` for the flag to be set, and return True if it is."""
        deadline = time.monotonic() + timeout_seconds
        while not self._is_set and (left_seconds := deadline - time.monotonic()) > 0:
            # Use short waits, because Python handles a signal that arrives just before a wait only after that wait.
            if self._waiting.acquire(timeout=min(left_seconds, SIGNAL_LATENCY_SECONDS)):
                self.set()  # the flag is set; release the lock again, so that the next waiting thread wakes up too
        return self._is_set
