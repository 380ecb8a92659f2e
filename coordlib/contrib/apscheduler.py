"""
APScheduler 3 in many processes: `BackgroundScheduler(executors={"default": OnceExecutor(cluster)})`.

A map has the scheduled time of the last run of each job. The process that replaces this time by compare-and-set runs the job.
There is no leader, and no clocks are compared.
"""

from __future__ import annotations

import re
from copy import copy
from datetime import UTC, datetime
from typing import Any

from apscheduler.executors.base import BaseExecutor
from apscheduler.executors.pool import ThreadPoolExecutor

from coordlib.api.cluster.cluster import Cluster
from coordlib.api.core.base import ABSENT
from coordlib.api.maps.map import Map
from coordlib.contrib.common import cluster_of
from coordlib.errors import UsageError

__all__ = ["OnceExecutor"]


class OnceExecutor(BaseExecutor):  # type: ignore[misc]  # APScheduler has no types
    """
    Runs each scheduled run of a job in at most one process. A job needs an `id`, the same in all processes.

    If the cluster does not answer, the scheduler logs the error, and this process skips the run.

    Args:
        cluster: A `Cluster` or its import path. By default a client from the environment.
        executor: Runs the jobs. By default a pool of threads.
        name: Of the map. Applications that share a cluster need different ones.
    """

    def __init__(
        self, cluster: Cluster | str | None = None, *, executor: Any = None, name: str = "apscheduler"
    ) -> None:
        super().__init__()
        self._executor = executor or ThreadPoolExecutor()
        self._last_runs: Map[str, datetime] = cluster_of(cluster).map(name)

    def start(self, scheduler: Any, alias: str) -> None:
        super().start(scheduler, alias)
        self._executor.start(scheduler, alias)

    def shutdown(self, wait: bool = True) -> None:
        self._executor.shutdown(wait)

    def submit_job(self, job: Any, run_times: list[datetime]) -> None:
        if re.fullmatch("[0-9a-f]{32}", job.id):
            raise UsageError(
                f'job {job.name!r} has a random id, and would run in every process: use add_job(..., id="a name")'
            )
        while True:
            last = self._last_runs.get(job.id)
            new = [time for time in run_times if last is None or _follows(job.trigger, last, time)]
            if not new:
                return
            if self._last_runs.compare_and_set(job.id, last or ABSENT, new[-1].astimezone(UTC)):
                self._do_submit_job(job, new)
                return

    def _do_submit_job(self, job: Any, run_times: list[datetime]) -> None:
        self._executor.submit_job(job, run_times)


def _follows(trigger: Any, last: datetime, time: datetime) -> bool:
    """Whether `time` is a later run than `last`. With an interval or a jitter, each process has its own time for a run."""
    local = last.astimezone(time.tzinfo)
    earliest = _without_jitter(trigger).get_next_fire_time(local, local)
    if earliest is None:
        return time > last and not getattr(
            trigger, "end_date", None
        )  # a job with a new date, or the last run
    return bool(time >= earliest.astimezone(UTC))


def _without_jitter(trigger: Any) -> Any:
    exact = copy(trigger)
    if hasattr(exact, "jitter"):
        exact.jitter = None
    if hasattr(exact, "triggers"):
        exact.triggers = [_without_jitter(part) for part in exact.triggers]
    return exact
