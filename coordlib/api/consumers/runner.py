"""
The supervisor that runs the worker of a projection or a consumer group, on a thread or in a task.

The public classes of both inherit `run`, `start` and `close` from `ThreadRunner` or `TaskRunner`. A runner executes
rounds in a loop, and backs off after an error, while a monitor thread watches for a hung handler (see `hung_calls`).
While an error or a hung handler holds the worker up, the runner reports that in `error`, in the log, and in the cluster
object's `StuckConsumers`, which feeds the metrics.
"""

from __future__ import annotations

import contextvars
import logging
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from typing import Final, Self, TypeVar

from coordlib.api.activities import HUNG_MS, Activities, Activity, ActivityKind
from coordlib.api.base import AsyncBlock, Node, ensure_running
from coordlib.api.block_exit import enclosing_locks, wait_while_gen
from coordlib.api.consumers.hung_calls import HungCallDetector
from coordlib.api.consumers.stuck import StuckConsumers
from coordlib.api.consumers.worker import Worker
from coordlib.api.context.independence import IndependentBlock
from coordlib.api.routing import root_of
from coordlib.api.streams.backends import ReplicatedStreams
from coordlib.api.streams.subscriptions import BatchSubscription
from coordlib.config.model import plain_name
from coordlib.errors import ClusterClosed, ForkedError
from coordlib.operations.aio import asyncio
from coordlib.operations.backoff import backoff
from coordlib.operations.request import OpGen, Pause, run
from coordlib.operations.tasks import arun
from coordlib.system import uwsgi
from coordlib.system.threads import DaemonThread, may_wait

__all__ = ["Runner", "TaskRunner", "ThreadRunner", "WorkerActivity", "in_thread"]

log = logging.getLogger("coordlib")

T = TypeVar("T")

PAUSE_MS: Final = 100
PAUSE_MS_MAX: Final = 30_000
"""The initial and maximum pause after an error. The pause doubles with each consecutive error."""

CHECK_SECONDS: Final = 0.1
"""The interval at which a waiting runner checks whether it should stop."""

ANNOUNCEMENT_MS: Final = 1000
"""How long `start` waits for the new worker to announce its types."""


async def in_thread(function: Callable[[], T]) -> T:
    """
    Call `function` on a new thread and return its result, without occupying the event loop's thread pool.

    If the task is cancelled, it does not wait for the thread to finish.
    """
    result: Future[T] = Future()
    result.set_running_or_notify_cancel()  # a running future cannot be cancelled, so the thread can always complete it

    def call() -> None:
        try:
            result.set_result(function())
        except BaseException as error:
            result.set_exception(error)

    DaemonThread(call, name="coordlib-runner").start()
    return await asyncio.wrap_future(result)


class WorkerActivity(Activity):
    """
    A worker's entry in the cluster object's record of the work in progress.

    `Cluster.close` asks the worker to stop. It then waits for the events in progress.
    """

    def __init__(self, record: Activities, name: str, worker: Worker, runner: Runner) -> None:
        super().__init__(record, ActivityKind.HANDLER, name)
        self.runner = runner
        self._worker = worker

    @property
    def is_running(self) -> bool:
        return self._worker.is_busy

    def is_hung(self, now_ms: int) -> bool:
        return self.runner._hung_calls.error is not None

    def ask_to_stop(self) -> None:
        self._worker.stop()


class Runner:
    """The base class of `ThreadRunner` and `TaskRunner`, which supervises a worker and reports its errors."""

    # Subclasses set or override these.
    _kind: str  # what the runner is called in logs and metrics, such as "projection"
    _blocked_seconds = HUNG_MS / 1000  # a handler that takes longer counts as hung
    _pause_ms_max = PAUSE_MS_MAX

    def __init__(self, node: Node, name: str) -> None:
        self.name = plain_name(name)
        self._node = node
        self._is_closed = False  # True from `close` until the next start
        self._failure: Exception | None = None  # the error of the latest round, or the reason why the worker stopped
        self._failure_count = 0  # the number of errors since the worker last ran cleanly
        self._hung_calls = HungCallDetector()
        # The latest worker, and a flag that is set when that worker has ended.
        self._monitored: tuple[Worker, threading.Event] | None = None

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}>"

    @property
    def error(self) -> Exception | None:
        """
        The error that is holding up this process's worker, or None.

        A hung handler is reported as a TimeoutError, and so is a wait of more than 3 seconds for a transaction.
        """
        subscription = self._subscription()
        error = self._hung_calls.error or self._failure
        if error:
            return error
        return None if subscription is None else subscription.error

    @property
    def waiting_for(self) -> str | None:
        """
        The id of the transaction whose databases must commit before this process's worker continues, or None.

        Pass it to `coordlib tx show`.
        """
        subscription = self._subscription()
        return None if subscription is None else subscription.waiting_for

    def _subscription(self) -> BatchSubscription | None:
        if self._monitored is None:
            return None
        worker, has_ended = self._monitored
        return None if has_ended.is_set() else worker.subscription

    @property
    def _is_working(self) -> bool:
        """True until the latest worker has left its last round. Its thread, if any, can outlast its task."""
        if self._monitored is None:
            return False
        _worker, has_ended = self._monitored
        return not has_ended.is_set()

    def _has_backlog(self) -> bool:
        """Return True if some of the cluster's events have not been processed yet. `coordlib.testing` asks this."""
        newest = self._node.run(ReplicatedStreams(self._node).newest_gen())
        return not self._node.run(self._wait_gen(newest, timeout=0))

    # -- what projections and consumer groups implement

    def _new_worker(self) -> Worker:
        """Create the worker for one `run` or `start`."""
        raise NotImplementedError

    def _wait_gen(self, position: int, timeout: float | None) -> OpGen[bool]:
        """Wait until the events up to `position` have been processed. Return False if `timeout` passes first."""
        raise NotImplementedError

    # -- running the worker

    def _work(self, worker: Worker) -> None:
        """Run the worker on this thread, until it is stopped or the cluster is closed."""
        has_ended = self._start_monitor(worker)
        with closing(worker), self._stopping_with_cluster(worker):
            try:
                while not worker.is_stopped:
                    self._node.run(self._round_with_backoff_gen(worker))
            finally:
                has_ended.set()
                self._node.run(worker.leave_gen())

    def _wait_for_announcement_gen(self, worker: Worker) -> OpGen[None]:
        """Wait briefly until the other workers know the types of `worker`, so that the caller can append them."""
        end_ms = self._node.clock() + ANNOUNCEMENT_MS
        while not worker.is_announced and not worker.is_stopped and self._node.clock() < end_ms:
            yield Pause(0.002)

    def _round_with_backoff_gen(self, worker: Worker) -> OpGen[None]:
        """Run one round of `worker`. If it fails, log the error and back off."""
        try:
            try:
                yield from worker.round_gen()
            except Exception:
                # If the cluster object has been closed, that is the real cause, so raise ClusterClosed instead.
                ensure_running(self._node)
                raise
        except (ClusterClosed, ForkedError) as error:
            self._failure = error
            raise
        except Exception as error:
            pause_ms = backoff(self._failure_count, PAUSE_MS, self._pause_ms_max)
            self._failure = error
            self._failure_count += 1
            self._warn(f"tries again in {pause_ms} ms", error)
        else:
            # The round has not raised, but the worker may have caught a handler's error in order to retry that event.
            self._failure = worker.failure
            pause_ms = 0
            if worker.failure is None:
                self._failure_count = 0
        # Pause in short steps, so that stopping the worker or closing the cluster object ends the pause early.
        end_ms = self._node.clock() + pause_ms
        while self._node.clock() < end_ms and not worker.is_stopped:
            yield Pause(CHECK_SECONDS)
            ensure_running(self._node)

    def _warn(self, text: str, error: Exception) -> None:
        extra = {"event": "consumer.stuck"}
        log.warning("%s %r %s: %s", self._kind, self.name, text, error, exc_info=error, extra=extra)

    def _start_monitor(self, worker: Worker) -> threading.Event:
        """
        Start a thread that detects hung handlers and reports the worker's errors to the metrics.

        Set the returned event to stop the thread.
        """
        has_ended = threading.Event()
        stuck_consumers = root_of(self._node).component(StuckConsumers)
        self._monitored = (worker, has_ended)

        def watch() -> None:
            stuck_consumers.sources[worker] = (self._kind, self.name, lambda: self.error)
            self._hung_calls.watch(worker, has_ended, self._blocked_seconds, self._warn)
            del stuck_consumers.sources[worker]

        DaemonThread(watch, name=f"coordlib-monitor-{self.name}").start()
        return has_ended

    # -- closing the cluster object

    @contextmanager
    def _stopping_with_cluster(self, worker: Worker) -> Iterator[None]:
        """Record `worker` as an activity for the duration of the block, and stop it when the cluster object closes."""
        activities = self._node.activities
        activity = WorkerActivity(activities, f"{self._kind} {self.name!r}", worker, self)
        if not activities.try_add(activity):  # the cluster object is already shutting down
            worker.stop()
        try:
            activity.enter()
            with suppress(ClusterClosed):
                yield
        finally:
            activity.end()
            is_shutting_down = not activities.accepts(activity.kind)
            if is_shutting_down:
                self._failure = ClusterClosed(f"{activity.name} has stopped together with its cluster object")

    def _wait_for_cluster_shutdown_gen(self) -> OpGen[None]:
        """
        If the cluster object is closing, wait until its work in progress has finished, or this runner is closed.

        A program usually exits when `run` returns, which would interrupt the work on its other threads or tasks.
        Closing the runner ends the wait to avoid a deadlock: the cluster object may be waiting for the very code that
        has called `close` and is now waiting for `run` to return.
        """
        return self._node.activities.wait_until_drained_gen(lambda: self._is_closed)


class ThreadRunner(Runner):
    """A runner that executes its worker on the calling thread or on a background thread."""

    _worker: Worker | None = None
    _thread: threading.Thread | None = None

    def run(self) -> None:
        """
        Process events on this thread until another thread or a signal handler calls `close`.

        The call also returns when the cluster object is closed, once its work in progress has finished.
        """
        worker = self._new_worker()
        self._worker = worker
        if not self._is_closed:
            with IndependentBlock():  # the worker must not join the caller's transaction
                self._work(worker)
            # The node's own method for running operations would raise if the cluster object is closed, so bypass it.
            run(self._node, self._wait_for_cluster_shutdown_gen())

    def start(self) -> None:
        """
        Start processing events on a background thread until `close` is called.

        The call waits for up to a second, until the other workers know which types of events this one handles. It does
        nothing if the worker is already running.
        """
        if self._thread is not None and self._thread.is_alive() and not self._is_closed:
            return
        uwsgi.check_threads_are_safe()
        worker = self._new_worker()
        self._is_closed = False
        self._worker = worker
        name = f"coordlib-{type(self).__name__.lower()}-{self.name}"
        self._thread = DaemonThread(self._work, self._worker, name=name)
        self._thread.start()
        run(self._node, self._wait_for_announcement_gen(worker))

    def close(self) -> None:
        """
        Stop the worker, and wait for its background thread to finish the events in progress.

        This does not wait for a hung handler, which the `error` property reports as a TimeoutError, unless the caller
        holds a lock or leads an election. The handler would otherwise run beside the next holder.
        """
        self._is_closed = True
        thread = self._thread
        if self._worker is not None:
            self._worker.stop()
        if thread is None:
            return
        if thread is threading.current_thread():  # called by a handler, which must not wait for itself
            return
        if not may_wait():  # called by the garbage collector, on a thread that coordlib needs to serve the worker
            return
        while thread.is_alive() and self._hung_calls.error is None and not sys.is_finalizing():
            thread.join(CHECK_SECONDS)
        if enclosing_locks():
            run(self._node, wait_while_gen(thread.is_alive))

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


_calling_worker: Final = contextvars.ContextVar[Worker]("coordlib.worker")
"""The worker that called the currently running handler."""


class TaskRunner(Runner, AsyncBlock):
    """A runner that executes its worker in an asyncio task."""

    _worker_and_task: tuple[Worker, asyncio.Task[None]] | None = None

    def _ensure_worker(self) -> tuple[Worker, asyncio.Task[None]]:
        """Return the running worker and its task, starting a new worker if there is none."""
        if self._worker_and_task is not None:
            worker, task = self._worker_and_task
            if not task.done() and not worker.is_stopped:
                return worker, task
        worker = self._new_worker()
        self._is_closed = False
        # Use an empty context, because the worker must not join the caller's transaction.
        task = asyncio.create_task(self._awork(worker), context=contextvars.Context())
        self._worker_and_task = (worker, task)
        return worker, task

    async def _awork(self, worker: Worker) -> None:
        _calling_worker.set(worker)
        has_ended = self._start_monitor(worker)
        with self._stopping_with_cluster(worker):
            try:
                while not worker.is_stopped:
                    await self._node.arun(self._round_with_backoff_gen(worker))
            finally:
                has_ended.set()
                await self._node.arun(worker.leave_gen())

    async def start(self) -> None:
        """Start processing events in a background task until `close` is called. The call waits as with threads."""
        worker, _task = self._ensure_worker()
        await arun(self._node, self._wait_for_announcement_gen(worker))

    async def run(self) -> None:
        """
        Process events until `close` is called or this task is cancelled.

        After a cancellation, unfinished events are delivered again later. The call also returns when the cluster object
        is closed, once its work in progress has finished.
        """
        _worker, task = self._ensure_worker()
        try:
            await task
        except asyncio.CancelledError:
            await self._wait_under_lock(task)
            raise
        # The node's own method for running operations would raise if the cluster object is closed, so bypass it.
        await arun(self._node, self._wait_for_cluster_shutdown_gen())

    async def close(self) -> None:
        """
        Stop the worker, and wait for it to finish the events in progress. Cancel its task if a handler hangs.

        If the caller holds a lock or leads an election, this then waits until the handler has really ended, even if the
        caller is cancelled. The handler would otherwise run beside the next holder.
        """
        if self._worker_and_task is None:
            return
        worker, task = self._worker_and_task
        self._is_closed = True
        worker.stop()
        if _calling_worker.get(None) is worker:  # called by one of its handlers, which must not wait for itself
            return
        try:
            while not task.done() and self._hung_calls.error is None:
                await asyncio.wait([task], timeout=CHECK_SECONDS)
        finally:
            task.cancel()  # the task is still running if a handler hangs, or if this call was itself cancelled
            await self._wait_under_lock(task)
        if task.done() and not task.cancelled():
            task.result()  # raises the task's exception, if any

    async def _wait_under_lock(self, task: asyncio.Task[None]) -> None:
        """If the caller holds a lock, wait until neither the cancelled `task` nor its thread is running a handler."""
        if enclosing_locks():
            await arun(self._node, wait_while_gen(lambda: not task.done() or self._is_working))

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
