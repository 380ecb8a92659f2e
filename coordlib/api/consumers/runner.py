"""
The supervisor of the application's functions, for projections and consumer groups, on a thread or in a task.

A runner repeats the rounds of a `Worker`. After an error it backs off. While the worker is stuck, the runner says why: in
`error`, in the log, and in the handle's `Stalls`, from which the metrics come.

What must not live here: positions, views and partitions.
"""

from __future__ import annotations

import contextvars
import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import closing, suppress
from typing import Final, Protocol, Self, TypeAlias, TypeVar

from coordlib.api.core.base import AsyncBlock, Node, Stalls, ensure_running
from coordlib.api.core.routing import root_of
from coordlib.backoff import backoff
from coordlib.config import plain_name
from coordlib.errors import ClusterClosed, ForkedError
from coordlib.ops.aio import asyncio
from coordlib.ops.request import OpGen, Pause

__all__ = ["Runner", "TaskRunner", "ThreadRunner", "Warn", "Worker", "in_thread"]

log = logging.getLogger("coordlib")

T = TypeVar("T")

PAUSE_MS: Final = 100
PAUSE_MS_MAX: Final = 30_000
"""After an error, a runner waits for the first time, then twice as long each time, up to the second."""

CHECK_SECONDS: Final = 0.1
"""While it waits, a runner checks so often whether it can stop."""

LOOKS: Final = 5
"""A runner looks at its worker so often within the time after which a function counts as blocked."""


class Worker(Protocol):
    """
    The work of a runner.

    Attributes:
        current: The event or the call that the application's code is busy with, or None.
        failure: The error of an event that the worker will try again.
    """

    current: object
    failure: Exception | None

    @property
    def is_stopped(self) -> bool: ...

    def stop(self) -> None:
        """End the round soon. Any thread may call this."""

    def round_gen(self) -> OpGen[None]:
        """Do some work, or wait a while for some. After an error the next round goes on."""

    def leave_gen(self) -> OpGen[None]:
        """Give up the work, so that other workers can take it."""

    def close(self) -> None:
        """Release what the worker holds on its thread. Unlike `leave_gen`, this also runs if the cluster is closed."""


Warn: TypeAlias = Callable[[str, Exception], None]
"""Logs a warning about a runner: the rest of a sentence that begins with the runner's name, and the error."""


async def in_thread(function: Callable[[], T]) -> T:
    """Call a function on a new thread, which leaves the event loop's pool free. A cancelled task does not wait for it."""
    result: Future[T] = Future()
    result.set_running_or_notify_cancel()

    def call() -> None:
        try:
            result.set_result(function())
        except BaseException as error:
            result.set_exception(error)

    threading.Thread(target=call, name="coordlib-runner", daemon=True).start()
    return await asyncio.wrap_future(result)


class Runner:
    """What `ThreadRunner` and `TaskRunner` share."""

    _kind: str
    _blocked_seconds = 10.0  # a function that takes longer counts as blocked
    _pause_ms_max = PAUSE_MS_MAX

    def __init__(self, node: Node, name: str) -> None:
        self.name = plain_name(name)
        self._node = node
        self._failure: Exception | None = None
        self._failures = 0  # since the worker was last free of errors
        self._blocked: tuple[Worker, object, TimeoutError] | None = None

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}>"

    @property
    def error(self) -> Exception | None:
        """Why it is stuck in this process, or None. For a function that does not return, it is a TimeoutError."""
        return self._blockage() or self._failure

    def _blockage(self) -> TimeoutError | None:
        blocked = self._blocked
        return blocked[2] if blocked is not None and blocked[0].current is blocked[1] else None

    def _new_worker(self) -> Worker:
        raise NotImplementedError

    def _supervise_gen(self, worker: Worker) -> OpGen[None]:
        """One round. After an error it logs the error and backs off."""
        try:
            try:
                yield from worker.round_gen()
            except Exception:
                ensure_running(self._node)  # ClusterClosed explains all other errors
                raise
        except (ClusterClosed, ForkedError) as error:
            self._failure = error
            raise
        except Exception as error:
            pause_ms = backoff(self._failures, PAUSE_MS, self._pause_ms_max)
            self._failure, self._failures = error, self._failures + 1
            self._warn(f"tries again in {pause_ms} ms", error)
        else:
            self._failure, pause_ms = worker.failure, 0
            if worker.failure is None:
                self._failures = 0
        end_ms = self._node.clock() + pause_ms
        while self._node.clock() < end_ms and not worker.is_stopped:
            yield Pause(CHECK_SECONDS)
            ensure_running(self._node)

    def _warn(self, text: str, error: Exception) -> None:
        extra = {"event": "consumer.stuck"}
        log.warning("%s %r %s: %s", self._kind, self.name, text, error, exc_info=error, extra=extra)

    def _monitor(self, worker: Worker) -> threading.Event:
        """Watch the worker from another thread, and let the metrics see its error, until the returned event is set."""
        has_ended, stalls = threading.Event(), root_of(self._node).component(Stalls)

        def watch() -> None:
            stalls.sources[worker] = self._kind, self.name, lambda: self.error
            seen, looks = None, 0
            while not has_ended.wait(self._blocked_seconds / LOOKS):
                current = worker.current
                seen, looks = current, looks + 1 if current is seen else 0
                if current is not None and looks == LOOKS:
                    error = TimeoutError(
                        f"the function for {current} has not returned for {self._blocked_seconds:g} s, and later "
                        "events wait. Give its requests a timeout"
                    )
                    self._warn("is blocked", error)
                    self._blocked = worker, current, error
            del stalls.sources[worker]

        threading.Thread(target=watch, name=f"coordlib-monitor-{self.name}", daemon=True).start()
        return has_ended

    def _work(self, worker: Worker) -> None:
        """Run the worker on this thread, until it is stopped or the cluster is closed."""
        has_ended = self._monitor(worker)
        with closing(worker), suppress(ClusterClosed):
            try:
                while not worker.is_stopped:
                    self._node.run(self._supervise_gen(worker))
            finally:
                has_ended.set()
                self._node.run(worker.leave_gen())


class ThreadRunner(Runner):
    """A runner for threads."""

    _worker: Worker | None = None
    _thread: threading.Thread | None = None
    _is_closed = False

    def run(self) -> None:
        """Work on this thread, until another thread or a signal handler calls `close`, or the cluster is closed."""
        worker = self._worker = self._new_worker()
        if not self._is_closed:
            self._work(worker)

    def start(self) -> None:
        """Work on a thread of its own, until `close`. If it runs already, do nothing."""
        if self._thread is not None and self._thread.is_alive() and not self._is_closed:
            return
        self._is_closed, self._worker = False, self._new_worker()
        name = f"coordlib-{type(self).__name__.lower()}-{self.name}"
        self._thread = threading.Thread(target=self._work, args=[self._worker], name=name, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop after the events that are being handled, and wait for that, unless `error` says that a function is blocked."""
        self._is_closed, thread = True, self._thread
        if self._worker is not None:
            self._worker.stop()
        if thread is not None and thread is not threading.current_thread():
            while thread.is_alive() and self._blockage() is None:
                thread.join(CHECK_SECONDS)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


_working: Final = contextvars.ContextVar[Worker]("coordlib.worker")
"""The worker that has called the present function."""


class TaskRunner(Runner, AsyncBlock):
    """A runner for tasks."""

    _running: tuple[Worker, asyncio.Task[None]] | None = None

    def _task(self) -> asyncio.Task[None]:
        if self._running is None or self._running[1].done() or self._running[0].is_stopped:
            worker = self._new_worker()
            # An empty context: the worker must not join a transaction of the caller.
            self._running = worker, asyncio.create_task(self._awork(worker), context=contextvars.Context())
        return self._running[1]

    async def _awork(self, worker: Worker) -> None:
        _working.set(worker)
        has_ended = self._monitor(worker)
        with suppress(ClusterClosed):
            try:
                while not worker.is_stopped:
                    await self._node.arun(self._supervise_gen(worker))
            finally:
                has_ended.set()
                await self._node.arun(worker.leave_gen())

    async def start(self) -> None:
        """Work in a task of its own, until `close`. If it runs already, do nothing."""
        self._task()

    async def run(self) -> None:
        """Work until `close` is called, or this task is cancelled. Events that were not finished come again."""
        await self._task()

    async def close(self) -> None:
        """Stop after the events that are being handled, and wait for that. If a function is blocked, cancel the work."""
        if self._running is None:
            return
        worker, task = self._running
        worker.stop()
        if _working.get(None) is worker:
            return
        try:
            while not task.done() and self._blockage() is None:
                await asyncio.wait([task], timeout=CHECK_SECONDS)
        finally:
            task.cancel()
        if task.done() and not task.cancelled():
            task.result()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
