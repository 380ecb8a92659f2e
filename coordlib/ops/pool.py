"""The pool of worker threads for all work in the background."""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from typing import TypeAlias, TypeVar

__all__ = ["WorkerPool", "join", "start_thread"]

log = logging.getLogger("coordlib")

T = TypeVar("T")
Work: TypeAlias = Callable[[], None]


def join(thread: threading.Thread, timeout_seconds: float) -> None:
    """Wait for the end of a thread, unless it is this one, or this is a signal handler that interrupts its start."""
    with suppress(RuntimeError):  # raised in both cases
        thread.join(timeout_seconds)


def start_thread(function: Callable[[], T], name: str) -> Future[T]:
    """Call a function on a new daemon thread, with a copy of this context. The future cannot be cancelled."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=copy_context().run, args=[run], name=name, daemon=True).start()
    return future


def _log_bug(error: BaseException) -> None:
    log.error("work in the background failed", exc_info=error, extra={"event": "worker.bug"})


class WorkerPool:
    """
    Daemon threads that are started when work needs them. Work begins in the order in which it was submitted.

    Thread-safe. A signal handler may use it at every moment, because a worker never waits for the pool's lock.
    A forked child must make its own pool.

    Args:
        name: Of each thread. It begins with "coordlib-".
        threads_max: With 1, work also ends in order.
        idle_seconds: A thread ends after so long without work. None: it stays until `close`.
        on_error: Gets every error of the work, also SystemExit. The thread goes on.
    """

    def __init__(
        self,
        name: str,
        threads_max: int,
        *,
        idle_seconds: float | None = None,
        on_error: Callable[[BaseException], None] = _log_bug,
    ) -> None:
        self._name = name
        self._threads_max = threads_max
        self._idle_seconds = idle_seconds
        self._on_error = on_error
        self._queue: queue.SimpleQueue[Work | None] = queue.SimpleQueue()  # None: the pool is closed
        self._lock = threading.RLock()
        self._threads: set[threading.Thread] = set()
        self._unfinished: list[None] = []  # a counter that needs no lock: `append` and `pop` are atomic
        self._is_closed = False
        self._drops_work = False

    @property
    def backlog(self) -> int:
        """The work that was submitted and has not ended yet."""
        return len(self._unfinished)

    def submit(self, work: Work) -> None:
        """
        Queue the work, without waiting for it. A closed pool drops it.

        Raises:
            RuntimeError: The pool has no thread, and the system gives it none. The work is not queued.
        """
        with self._lock:
            if self._is_closed:
                return
            self._unfinished.append(None)
            if len(self._threads) < min(self.backlog, self._threads_max):
                self._start_thread()
            self._queue.put(work)  # last: after an interrupt, no work is left without a thread

    def _start_thread(self) -> None:
        thread = threading.Thread(target=self._work, name=self._name, daemon=True)
        try:
            thread.start()
        except BaseException as error:
            if not (isinstance(error, RuntimeError) and self._threads):
                self._unfinished.pop()
                raise
        else:
            self._threads.add(thread)

    def close(self, timeout_seconds: float, *, drain: bool = False) -> bool:
        """
        Take no more work, and wait for the threads within the timeout. Returns whether all have ended. Idempotent.

        Args:
            drain: Do the work that has not begun yet. Otherwise it is dropped.
        """
        with self._lock:
            if not self._is_closed:
                self._is_closed, self._drops_work = True, not drain
                self._queue.put(None)
            threads = list(self._threads)
        deadline = time.monotonic() + timeout_seconds
        for thread in threads:
            join(thread, max(0.0, deadline - time.monotonic()))
        return not any(thread.is_alive() for thread in threads)

    def _work(self) -> None:
        while (work := self._next_work()) is not None:
            try:
                if not self._drops_work:
                    work()
            except BaseException as error:
                self._on_error(error)
            del work  # an idle thread keeps nothing alive
            self._unfinished.pop()

    def _next_work(self) -> Work | None:
        """Wait for work. None: this thread is to end."""
        while True:
            try:
                work = self._queue.get(timeout=self._idle_seconds)
            except queue.Empty:
                if self._retire():
                    return None
            else:
                if work is None:
                    self._queue.put(None)  # for the next thread
                return work

    def _retire(self) -> bool:
        """Take this idle thread out of the pool, unless a `submit` counts on it."""
        if not self._lock.acquire(blocking=False):
            return False
        try:
            thread = threading.current_thread()
            if thread in self._threads and len(self._threads) <= self.backlog:
                return False
            self._threads.discard(thread)
            return True
        finally:
            self._lock.release()
