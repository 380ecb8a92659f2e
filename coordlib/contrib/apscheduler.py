"""
An APScheduler 3 executor that lets many processes share one schedule without running a job twice.

A *run* is one scheduled execution of a job. A replicated map has a *record* of each job's last run (see `Runs`). To
*claim* a run is to replace that record, which only one process can do.

`OnceExecutor` does not execute jobs itself, but wraps an ordinary *underlying executor*. Every scheduler submits every
run according to its own clock. A background thread then claims the run once it is due according to the cluster's clock
and the underlying executor has capacity for it. The scheduler itself therefore never waits for the cluster.
"""

from __future__ import annotations

import asyncio
import logging
import math
import queue
import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import contextmanager, suppress
from copy import copy
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final

from apscheduler.events import EVENT_JOB_MISSED, EVENT_JOB_MODIFIED, JobExecutionEvent
from apscheduler.executors.base import BaseExecutor, MaxInstancesReachedError
from apscheduler.executors.pool import BasePoolExecutor, ProcessPoolExecutor
from apscheduler.job import Job
from apscheduler.util import iscoroutinefunction_partial

from coordlib import Cluster
from coordlib.api.activities import Activities, Activity, ActivityKind
from coordlib.api.recipes.runs import OUTAGES, RETRY_SECONDS, RunRecord, Runs
from coordlib.contrib.common import cluster_of, short
from coordlib.errors import CoordError, UsageError
from coordlib.system import uwsgi
from coordlib.system.threads import DaemonThread, may_wait

__all__ = ["OnceExecutor"]

log = logging.getLogger("coordlib")

# How often we check again while the underlying executor or the event loop is busy.
POLL_SECONDS: Final = 0.1
# How long we keep a run that another process has claimed. If that process cannot start the run, it *gives it back* by
# restoring the old record, and we can still claim it.
GIVE_BACK_SECONDS: Final = 2.0
# The maximum number of waiting runs per job. Beyond it, the oldest is reported as missed.
WAITING_MAX: Final = 10_000
# How long a job's record is kept after the time of its next run, so that the records of finished jobs expire.
RECORD_KEPT: Final = timedelta(days=7)


@dataclass(eq=False)
class _Run:
    """A run of a job that the scheduler has submitted."""

    job: Job
    time: datetime  # when the run is scheduled
    is_extra: bool  # requested in this process, outside the job's schedule; see `_note_extra_run`
    grace_seconds: float  # how late it may still start: what was left of `misfire_grace_time` on submission

    # These times are on the monotonic clock.
    due_at: float  # the time of submission, or later if this host's clock is ahead
    busy_since: float | None = None  # when the underlying executor first had no capacity for the run
    claimed_elsewhere_at: float | None = None  # when we first saw that another process had claimed the run


class OnceExecutor(BaseExecutor):  # type: ignore[misc]  # APScheduler has no types
    """
    An APScheduler executor that executes each scheduled run of a job in at most one process.

    Give every job an explicit `id` that is the same in all processes::

        scheduler = BackgroundScheduler(executors={"default": OnceExecutor(cluster)})
        scheduler.add_job(send_report, "cron", hour=6, id="daily-report")
        scheduler.start()

    If the cluster is unavailable, a run waits for up to `request_timeout` beyond its `misfire_grace_time`, and is then
    reported as missed. `Cluster.close` waits for the jobs that are running in this process, and no more are claimed.

    * Keep the default in-memory job store. A one-off job needs the same `run_date` in every process.
    * A run never starts before it is due by the cluster's date, but a scheduler whose clock is behind wakes up late.
      The scheduler logs a warning if its clock is off by more than a minute. If the cluster's date goes back by more
      than a minute, the schedules start afresh.
    * A process claims a run only if it has a free worker, and gives up the claim if it then fails to start the run. A
      run is lost if the process is killed after claiming it.
    * A run is skipped if it follows the previous one sooner than the trigger allows, so `add_job(...,
      next_run_time=now)` does not run the job once per process. For an extra run, call `job.modify(next_run_time=now)`.
    * Every process receives `EVENT_JOB_SUBMITTED`, but only the one that runs the job receives `EVENT_JOB_EXECUTED` or
      `EVENT_JOB_ERROR`.
    * The cluster keeps the record of a run until one week after the next run was due.

    Args:
        cluster: A `Cluster` or its import path. Defaults to a client that is configured from the environment.
        executor: The executor that actually runs the jobs. Defaults to the scheduler's default executor.
        name: The name of the map that records the runs. Applications that share a cluster need different names.
    """

    def __init__(
        self, cluster: Cluster | str | None = None, *, executor: Any = None, name: str = "apscheduler"
    ) -> None:
        super().__init__()
        cluster = cluster_of(cluster)
        self._node = cluster._node
        self._records = Runs(cluster._node, name)
        self._cluster_wait_seconds = cluster._node.request_timeout_ms / 1000
        self._given_executor = executor
        self._thread = threading.Thread()  # a placeholder until `start`

    def start(self, scheduler: Any, alias: str) -> None:
        uwsgi.check_threads_are_safe()
        # If the scheduler is restarted after `shutdown(wait=False)`, the previous thread may still be running.
        if self._thread.is_alive():
            self._thread.join()
        self._loop: asyncio.AbstractEventLoop | None = None  # the scheduler's event loop, if it has one
        super().start(scheduler, alias)
        self._underlying = self._given_executor or scheduler._create_default_executor()
        self._underlying.start(scheduler, alias)
        self._alias = alias
        self._extra_times: dict[str, datetime] = {}  # keyed by job id; see `_note_extra_run`
        scheduler.add_listener(self._note_extra_run, EVENT_JOB_MODIFIED)

        # Runs pass from the scheduler's thread to the background thread through `_submitted`, and then stay in
        # `_waiting`. Both identify a job by its key in the map of records, which is its id, shortened if necessary.
        self._submitted: queue.SimpleQueue[tuple[str, list[_Run]]] = queue.SimpleQueue()
        self._waiting: dict[str, list[_Run]] = {}  # only used by the background thread
        # The monotonic time at which waiting runs are given up. It is infinite until `shutdown` is called.
        self._stop_at = math.inf
        self._thread = DaemonThread(self._serve_until_shutdown, name="coordlib-apscheduler")
        self._thread.start()

    def shutdown(self, wait: bool = True) -> None:
        """
        Shut down the executor.

        If `wait` is true, pending runs get one more second to start before they are reported as missed.
        """
        self._scheduler.remove_listener(self._note_extra_run)
        wait = wait and may_wait()  # some of coordlib's own threads must never wait for the cluster
        should_drain = wait and self._loop is None  # like APScheduler's executor, never block an event loop
        drain_seconds = RETRY_SECONDS if should_drain else 0
        self._stop_at = time.monotonic() + drain_seconds
        self._submitted.put(("", []))  # a submission without runs, which only wakes the background thread
        if should_drain:
            self._thread.join()
        self._underlying.shutdown(wait)

    @property
    def _is_shutting_down(self) -> bool:
        return self._stop_at < math.inf

    # -- receiving runs from the scheduler

    def submit_job(self, job: Job, run_times: list[datetime]) -> None:
        if re.fullmatch("[0-9a-f]{32}", job.id):  # the form of the id that APScheduler generates if none is given
            raise UsageError(
                f'job {job.name!r} has a random id, and would run in every process: use add_job(..., id="a name")'
            )
        if self._underlying._instances.get(job.id, 0) >= job.max_instances:
            raise MaxInstancesReachedError(job)
        self._do_submit_job(job, run_times)

    def _do_submit_job(self, job: Job, run_times: list[datetime]) -> None:
        with suppress(RuntimeError):  # only an asynchronous scheduler calls this in an event loop
            self._loop = asyncio.get_running_loop()
        grace = job.misfire_grace_time or math.inf  # None means that a run may start however late it is
        now = datetime.now(UTC)
        extra_time = self._extra_times.pop(job.id, None)
        runs = [
            _Run(
                job,
                run_time,
                is_extra=run_time == extra_time,
                grace_seconds=grace - (now - run_time).total_seconds(),
                due_at=time.monotonic(),
            )
            for run_time in run_times
        ]
        self._submitted.put((short(job.id), runs))

    def _note_extra_run(self, event: Any) -> None:
        """Record a run that was requested with `job.modify(next_run_time=now)`, outside the job's regular schedule."""
        job = self._scheduler.get_job(event.job_id, event.jobstore)
        if not job or job.executor != self._alias:
            return
        if job.next_run_time and job.next_run_time <= datetime.now(UTC):
            self._extra_times[job.id] = job.next_run_time

    # -- the background thread

    def _serve_until_shutdown(self) -> None:
        """Receive runs and start them when they are due, until the executor is shut down."""
        pause_seconds = math.inf
        while not self._is_shutting_down:
            # While runs are waiting, check regularly whether another process has given one back.
            timeout = min(pause_seconds, RETRY_SECONDS) if self._waiting else None
            self._collect_submissions(timeout)
            pause_seconds = self._check_waiting_runs()
        self._drain()

    def _drain(self) -> None:
        """Start the waiting runs that can still start before `_stop_at`, and report the others as missed."""
        self._collect_submissions(timeout=0)
        while True:
            now = time.monotonic()
            pause_seconds = self._check_waiting_runs()  # infinite if no run is left to start
            if now + pause_seconds >= self._stop_at:
                break
            time.sleep(pause_seconds)
        for runs in self._waiting.values():
            for run in runs.copy():
                self._drop_as_missed(runs, run, "the scheduler has stopped")

    def _collect_submissions(self, timeout: float | None) -> None:
        """Wait up to `timeout` seconds for a submission, then move all submitted runs to the waiting lists."""
        with suppress(queue.Empty):
            while True:
                key, submitted = self._submitted.get(timeout=timeout)
                for run in submitted:
                    runs = self._waiting.setdefault(key, [])
                    runs.append(run)
                    if len(runs) > WAITING_MAX:
                        self._drop_as_missed(runs, runs[0], "too many runs of the job are waiting")
                timeout = 0  # take the remaining submissions without waiting for more

    def _check_waiting_runs(self) -> float:
        """
        Start the waiting runs that are due, and drop those that are too late or were claimed by another process.

        Return the number of seconds until the next check, or infinity if no run is waiting to start.
        """
        waiting = self._waiting
        try:
            records = self._records.read(waiting) if waiting else {}
            pauses = [self._check_job(key, runs, records.get(key)) for key, runs in waiting.items()]
        except CoordError as error:
            log.warning("scheduled runs wait for the cluster: %s", error, extra={"event": "schedule.waiting"})
            pauses = [RETRY_SECONDS]
            for runs in waiting.values():
                overdue = [run for run in runs if self._has_waited_too_long_for_cluster(run)]
                for run in overdue:
                    self._drop_as_missed(runs, run, str(error))
        self._waiting = {key: runs for key, runs in waiting.items() if runs}
        return min(pauses, default=math.inf)

    def _check_job(self, key: str, runs: list[_Run], last_record: RunRecord | None) -> float:
        """
        Start or drop the waiting `runs` of one job, and return the number of seconds until they need another check.

        Args:
            key: The job's key in the map of records.
            runs: The job's waiting runs. Those that no longer have to wait are removed from this list.
            last_record: The record of the job's last claimed run, if there is one.
        """
        now = time.monotonic()
        cluster_now = self._records.now()
        pause_seconds = math.inf
        ready = []  # the runs that are due, unclaimed and not too late
        try:
            for run in runs.copy():
                early_seconds = (run.time - cluster_now).total_seconds()
                if early_seconds > 0:  # this host's clock is ahead of the cluster's
                    run.due_at = now + early_seconds
                    pause_seconds = min(pause_seconds, early_seconds)
                    continue
                is_claimed = last_record is not None and not _is_later_run(run, last_record.time)
                if is_claimed:
                    _expire_claimed_run(runs, run, now)
                elif _has_waited_too_long_for_capacity(run, now) or self._has_waited_too_long_for_cluster(run):
                    self._drop_as_missed(runs, run, "it is later than misfire_grace_time allows")
                else:
                    ready.append(run)
            if not ready:
                return pause_seconds
            if self._lacks_capacity_for(ready[-1].job):
                _note_executor_is_busy(ready, now)
                return POLL_SECONDS
            if not self._claim_and_start(key, last_record, ready):
                return 0  # the record has probably changed, so read it again at once
        except OUTAGES:
            raise  # the cluster is unavailable, which `_check_waiting_runs` handles for all jobs
        except Exception:  # as in APScheduler, one job must not stop the others
            log.exception("job %r could not be started here", key, extra={"event": "schedule.failed"})
            if not ready:
                # The error came from examining the runs. Drop them all, or it would recur at every check.
                runs.clear()
        # The ready runs have either started or failed to start, and are not tried again.
        runs[:] = [run for run in runs if run not in ready]
        return pause_seconds

    def _has_waited_too_long_for_cluster(self, run: _Run) -> bool:
        """Return True if `run` has used up both its grace time and the time that it may wait for the cluster."""
        return time.monotonic() > run.due_at + run.grace_seconds + self._cluster_wait_seconds

    def _lacks_capacity_for(self, job: Job) -> bool:
        """Return True if the underlying executor would reject or queue a run of `job` instead of starting it."""
        running = self._underlying._instances.copy()  # the number of running instances, by job id
        workers = math.inf
        if isinstance(self._underlying, BasePoolExecutor):
            workers = self._underlying._pool._max_workers
        return bool(running.get(job.id, 0) >= job.max_instances or sum(running.values()) >= workers)

    def _claim_and_start(self, key: str, last_record: RunRecord | None, ready: list[_Run]) -> bool:
        """Claim the `ready` runs of a job and pass them to the underlying executor. Return False if the claim fails."""
        times = _distinct_times(ready)
        latest = times[-1]
        job = _without_grace_time(ready[-1].job)
        ttl_seconds = _record_lifetime(job, latest).total_seconds()
        times_to_run = [latest] if job.coalesce else times  # `coalesce` merges a backlog into one run
        start_job = partial(self._underlying.submit_job, job, times_to_run)
        if self._loop is not None:
            start_job = partial(self._call_in_loop, self._loop, start_job)
        claim = partial(self._records.claim, key, last_record, RunRecord.new(latest), start_job, ttl_seconds)
        if isinstance(self._underlying, ProcessPoolExecutor):
            # The job is pickled, so its function cannot be wrapped. It runs in another process and does not use this
            # one's session, so `Cluster.close` need not wait for it.
            return claim()
        # An `Activity` is work for which `Cluster.close` waits. This one covers the claim, and the job has its own.
        with Activity(self._node.activities, ActivityKind.APPLICATION, f"job {job.id!r}") as claiming:
            claiming.loop = self._loop  # the claim cannot finish while that loop is blocked
            has_begun = _make_close_wait_for(job, self._node.activities)
            is_claimed = claim()
            if is_claimed:
                # If this activity ended before the job's had begun, `Cluster.close` could return without waiting.
                has_begun.wait(RETRY_SECONDS)
            return is_claimed

    def _call_in_loop(self, loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
        """
        Call `function` in the scheduler's event loop, and wait for it to return.

        If this raises, then `function` either was never called or raised the exception itself. That matters because
        the run is then given back, and must not also start here.
        """
        result: futures.Future[object] = futures.Future()

        def call() -> None:
            if not self._is_shutting_down and result.set_running_or_notify_cancel():
                try:
                    result.set_result(function())
                except Exception as error:
                    result.set_exception(error)

        loop.call_soon_threadsafe(call)
        while not futures.wait([result], POLL_SECONDS).done:
            is_stopping = self._is_shutting_down or loop.is_closed()
            if is_stopping and result.cancel():  # cancelling fails if the call has already begun
                break
        result.result()  # raises if the call has failed or was cancelled

    def _drop_as_missed(self, runs: list[_Run], run: _Run, why: str) -> None:
        """Drop a run, and report it as missed in the same way as APScheduler, unless another process has claimed it."""
        runs.remove(run)
        if run.claimed_elsewhere_at is None:
            job = run.job
            self._logger.warning('Run time %s of job "%s" was missed: %s', run.time, job, why)
            event = JobExecutionEvent(EVENT_JOB_MISSED, job.id, job._jobstore_alias, run.time)
            report = partial(self._scheduler._dispatch_event, event)
            if self._loop is None or self._loop.is_closed():
                report()
            else:
                self._loop.call_soon_threadsafe(report)


# --- runs and jobs -----------------------------------------------------------------------------------------


def _expire_claimed_run(runs: list[_Run], run: _Run, now: float) -> None:
    """Remove `run` from `runs` once `GIVE_BACK_SECONDS` have passed since we saw that another process claimed it."""
    if run.claimed_elsewhere_at is None:
        run.claimed_elsewhere_at = now
    if now - run.claimed_elsewhere_at >= GIVE_BACK_SECONDS:
        runs.remove(run)


def _note_executor_is_busy(runs: list[_Run], now: float) -> None:
    for run in runs:
        if run.busy_since is None:
            run.busy_since = now


def _has_waited_too_long_for_capacity(run: _Run, now: float) -> bool:
    """Return True if `run` had no grace time left, or has used it up while the underlying executor was busy."""
    busy_seconds = 0.0 if run.busy_since is None else now - run.busy_since
    return busy_seconds > run.grace_seconds


def _distinct_times(runs: list[_Run]) -> list[datetime]:
    """Return the times of `runs` in order. They are compared in UTC, because a local time can occur twice."""
    by_utc = {run.time.astimezone(UTC): run.time for run in runs}
    return [by_utc[utc] for utc in sorted(by_utc)]


def _without_grace_time(job: Job) -> Job:
    """
    Return a copy of `job` without a misfire grace time.

    Once we have claimed a run, no other process will execute it, so the executor must not drop it for being late. We
    cannot use `copy`, because it rejects jobs that cannot be pickled.
    """
    duplicate = Job.__new__(Job)
    for name in set(Job.__slots__) - {"__weakref__"}:
        setattr(duplicate, name, getattr(job, name))
    duplicate.misfire_grace_time = None
    return duplicate


def _make_close_wait_for(job: Job, activities: Activities) -> threading.Event:
    """
    Wrap the function of `job`, so that `Cluster.close` waits for each call of it.

    Return an event that is set when the first call has begun.
    """
    function = job.func
    name = f"job {job.id!r}"
    has_begun = threading.Event()

    @contextmanager
    def as_activity() -> Iterator[None]:
        activity = Activity(activities, ActivityKind.APPLICATION, name)
        try:
            activity.begin_accepted()  # even if the cluster object is closing, because the run is already claimed
            has_begun.set()
            yield
        finally:
            activity.end()

    def call(*args: Any, **kwargs: Any) -> Any:
        with as_activity():
            return function(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        with as_activity():
            return await function(*args, **kwargs)

    job.func = call_async if iscoroutinefunction_partial(function) else call
    return has_begun


# --- triggers ----------------------------------------------------------------------------------------------


def _is_later_run(run: _Run, last_time: datetime) -> bool:
    """
    Return True if `run` comes after the run that was recorded at `last_time`, rather than being the same run.

    Comparing the times is not enough, because an interval or jitter gives each process a different time for the same
    run. Instead, `run` must be no earlier than the trigger's next time after `last_time`, calculated without jitter.
    """
    if run.is_extra:
        return run.time > last_time
    trigger = _without_jitter(run.job.trigger)
    local = last_time.astimezone(run.time.tzinfo)
    earliest = trigger.get_next_fire_time(local, local)
    if earliest is not None:
        return bool(run.time >= earliest.astimezone(UTC))
    # The trigger has no further time after a run at `last_time`. If it has an end date, its schedule is over.
    if getattr(trigger, "end_date", None):
        return False
    # A one-off trigger never has a time after a previous run, even if the job has since been given a later date. Ask
    # for its first time instead.
    first = trigger.get_next_fire_time(None, local)
    return bool(first and first > last_time and run.time > last_time)


def _record_lifetime(job: Job, run_time: datetime) -> timedelta:
    """Return how long to keep the record of the run at `run_time`, which is until well after the next run."""
    next_time = _without_jitter(job.trigger).get_next_fire_time(run_time, run_time) or run_time
    return max(next_time - run_time, timedelta()) + RECORD_KEPT


def _without_jitter(trigger: Any) -> Any:
    """Return a copy of `trigger`, and of any triggers that it combines, that adds no random delay."""
    exact = copy(trigger)
    if hasattr(exact, "jitter"):
        exact.jitter = None
    if hasattr(exact, "triggers"):
        exact.triggers = [_without_jitter(part) for part in exact.triggers]
    return exact
