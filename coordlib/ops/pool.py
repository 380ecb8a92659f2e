"""Threads for work in the background."""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from coordlib.errors import ClusterClosed, CoordError, FatalError, ForkedError

__all__ = ["WorkerPool", "join"]

log = logging.getLogger("coordlib")

Work = Callable[[], None]


def join(thread: threading.Thread, timeout_seconds: float) -> None:
    """Wait for the end of a thread, unless it is this one, or this is a signal handler that interrupts its start."""
    with suppress(RuntimeError):  # raised in both cases
        thread.join(timeout_seconds)


class WorkerPool:
    """
    Daemon threads, at most `threads_max`, started when they are needed. Thread-safe. `submit` neither blocks nor raises.

    Work that fails because the cluster was closed ends silently. Other errors are logged.
    """

    def __init__(self, name: str, threads_max: int) -> None:
        self._name = name
        self._threads_max = threads_max
        self._queue: queue.SimpleQueue[Work | None] = queue.SimpleQueue()
        self._lock = threading.RLock()
        self._threads: list[threading.Thread] = []
        self._unfinished = 0
        self._is_closed = False

    @property
    def backlog(self) -> int:
        """The work that was submitted and has not ended yet."""
        return self._unfinished

    def submit(self, work: Work) -> None:
        """Dropped when the pool is closed."""
        with self._lock:
            if self._is_closed:
                return
            self._unfinished += 1
            self._queue.put(work)
            if len(self._threads) < min(self._unfinished, self._threads_max):
                thread = threading.Thread(target=self._work, name=self._name, daemon=True)
                self._threads.append(thread)
                thread.start()

    def close(self, timeout_seconds: float) -> None:
        """Drop work that has not begun, and wait for the rest, within the timeout. Idempotent."""
        with self._lock:
            if self._is_closed:
                return
            self._is_closed = True
            threads = list(self._threads)
        while True:
            try:
                self._queue.get_nowait()
            except queue.Empty:
                break
        for _ in threads:
            self._queue.put(None)
        deadline = time.monotonic() + timeout_seconds
        for thread in threads:
            join(thread, max(0.0, deadline - time.monotonic()))

    def _work(self) -> None:
        while (work := self._queue.get()) is not None:
            try:
                work()
            except (ClusterClosed, ForkedError, FatalError):
                pass  # other processes with the same resources finish the work
            except CoordError as error:
                log.warning("transactions: %s", error, extra={"event": "transaction.agent"})
            except BaseException:
                # Also sys.exit() in code of the application: other work needs this thread.
                log.exception("transactions: a bug", extra={"event": "transaction.bug"})
            with self._lock:
                self._unfinished -= 1
