"""The thread pool for background work, and helpers that run a single call in a thread of its own."""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context, copy_context
from typing import TypeAlias, TypeVar

from coordlib.system.threads import DaemonThread, may_wait

__all__ = ["WorkerPool", "clean_up", "clean_up_later", "join", "start_thread"]

log = logging.getLogger("coordlib")

T = TypeVar("T")
Work: TypeAlias = Callable[[], None]


def join(thread: threading.Thread, timeout_seconds: float) -> None:
    """
    Wait up to `timeout_seconds` for `thread` to finish.

    Unlike `Thread.join`, this returns immediately if `thread` is the current thread or has not started yet.
    """
    with suppress(RuntimeError):  # raised in both cases
        thread.join(timeout_seconds)


def start_thread(function: Callable[[], T], name: str) -> Future[T]:
    """
    Call `function` in a new daemon thread with a copy of the current context.

    The returned future cannot be cancelled.
    """
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    DaemonThread(copy_context().run, run, name=name).start()
    return future


def clean_up(work: Work) -> None:
    """
    Call `work`, such as a release or a rollback. Do so in the background if the current thread must not wait.

    The garbage collector can run clean-up code on one of coordlib's own threads, such as the one that talks to the
    cluster. That thread would deadlock if it waited for an answer from the cluster.
    """
    if may_wait():
        work()
    else:
        clean_up_later(work)


def clean_up_later(work: Work) -> None:
    """
    Call `work` in a new daemon thread, and log any error.

    The thread has an empty context, so `work` runs outside the caller's transaction and lock blocks.
    """

    def run() -> None:
        try:
            work()
        except Exception as error:
            log.warning("a clean-up in the background failed: %s", error, extra={"event": "worker.clean-up-failed"})

    DaemonThread(Context().run, run, name="coordlib-clean-up").start()


def _log_bug(error: BaseException) -> None:
    log.error("work in the background failed", exc_info=error, extra={"event": "worker.bug"})


class WorkerPool:
    """
    A pool of daemon threads that are started on demand. Work starts in the order in which it was submitted.

    The pool is thread-safe. It is also safe to use from a signal handler that has interrupted `submit`, because the
    pool's lock is re-entrant and its threads never wait for that lock. A forked child must create its own pool.

    Args:
        name: The name of the pool's threads, which should start with "coordlib-".
        threads_max: The maximum number of threads. If this is 1, work also finishes in order.
        idle_seconds: How long a thread stays idle before it exits, or None to keep it until `close`.
        on_error: Called with any exception that the work raises, including SystemExit. The thread keeps running.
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
        # None in the queue tells the threads that the pool is closed.
        self._queue: queue.SimpleQueue[Work | None] = queue.SimpleQueue()
        self._lock = threading.RLock()
        self._threads: set[threading.Thread] = set()
        # The length of this list is the `backlog`. Unlike an int, it needs no lock, as `append` and `pop` are atomic.
        self._unfinished: list[None] = []
        self._is_closed = False
        self._drops_work = False  # the pool was closed without `drain`, so queued work is skipped

    @property
    def backlog(self) -> int:
        """The number of work items that have been submitted and have not finished yet."""
        return len(self._unfinished)

    def submit(self, work: Work) -> None:
        """
        Queue `work` and return immediately. If the pool is closed, the work is silently dropped.

        Raises:
            RuntimeError: The pool has no threads and could not start one. The work was not queued.
        """
        with self._lock:
            if self._is_closed:
                return
            self._unfinished.append(None)
            if len(self._threads) < min(self.backlog, self._threads_max):
                self._start_thread()
            self._queue.put(work)  # done last, so that an interrupt cannot leave queued work without a thread

    def _start_thread(self) -> None:
        thread = DaemonThread(self._work, name=self._name)
        try:
            thread.start()
        except BaseException as error:
            if isinstance(error, RuntimeError) and self._threads:
                return  # no new thread is available, but an existing one will get to the work
            self._unfinished.pop()  # `submit` has counted the work, but will not queue it now
            raise
        else:
            self._threads.add(thread)

    def close(self, timeout_seconds: float, *, drain: bool = False) -> bool:
        """
        Stop accepting work and wait for the threads to exit. Return True if all of them exited within the timeout.

        It is safe to call this more than once.

        Args:
            drain: Run the work that is still queued, instead of dropping it.
        """
        with self._lock:
            if not self._is_closed:
                self._is_closed = True
                self._drops_work = not drain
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
            del work  # do not keep the work's objects alive while idle
            self._unfinished.pop()

    def _next_work(self) -> Work | None:
        """Wait for the next work item, or return None if this thread should exit."""
        while True:
            try:
                work = self._queue.get(timeout=self._idle_seconds)
            except queue.Empty:
                if self._retire():
                    return None
            else:
                if work is None:
                    self._queue.put(None)  # put the signal back, so that the next thread exits too
                return work

    def _retire(self) -> bool:
        """
        Try to remove the current idle thread from the pool.

        Return False if it may be needed for newly submitted work.
        """
        if not self._lock.acquire(blocking=False):
            return False  # `submit` may be running, and counting on this thread
        try:
            thread = threading.current_thread()
            # Stay if the other threads are too few for the backlog. If `_start_thread` was interrupted, this thread is
            # not in the set. `submit` has then never counted on it, so it may always exit.
            if thread in self._threads and len(self._threads) <= self.backlog:
                return False
            self._threads.discard(thread)
            return True
        finally:
            self._lock.release()
