"""Several instances of APScheduler and of Celery beat run each job once. The tests say what time it is."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import Mock
from zoneinfo import ZoneInfo

import pytest
from apscheduler.schedulers.background import BackgroundScheduler
from celery import Celery
from celery.schedules import crontab, schedule

import coordlib
from coordlib.contrib.apscheduler import OnceExecutor
from coordlib.contrib.celery import RETRY_SECONDS, Scheduler

pytestmark = pytest.mark.threads_only("the adapter takes a Cluster")

START = datetime(2030, 10, 26, 22, 10, tzinfo=UTC)  # summer time ends three hours later in Berlin
BERLIN = ZoneInfo("Europe/Berlin")


@pytest.mark.parametrize("jitter", [None, 60])
@pytest.mark.parametrize("trigger", [{"trigger": "cron", "minute": 0}, {"trigger": "interval", "hours": 1}])
def test_apscheduler_runs_a_job_once_while_its_processes_die(
    cluster: coordlib.Cluster, trigger: dict[str, Any], jitter: int | None
) -> None:
    pool, runs = Mock(), []
    for number in range(3):
        start = START + timedelta(minutes=10 * number)
        # With a jitter, the cron trigger itself repeats times when summer time ends.
        scheduler = BackgroundScheduler(timezone=UTC if jitter else BERLIN)
        job = scheduler.add_job(print, id="job", start_date=start, jitter=jitter, **trigger)
        time = None
        for _ in range(2 + 2 * number):
            time = job.trigger.get_next_fire_time(time, time or start)
            runs.append((time, job))
    for time, job in sorted(runs, key=lambda run: run[0].timestamp()):
        OnceExecutor(cluster, executor=pool).submit_job(job, [time])
    assert pool.submit_job.call_count == 6


def test_apscheduler_runs_each_date_once(cluster: coordlib.Cluster) -> None:
    pool = Mock()
    for days in (0, 0, 1, 1):
        date = START + timedelta(days)
        job = BackgroundScheduler(timezone=UTC).add_job(print, "date", run_date=date, id="job")
        OnceExecutor(cluster, executor=pool).submit_job(job, [date])
    assert pool.submit_job.call_count == 2


def test_apscheduler_needs_the_id_of_a_job(cluster: coordlib.Cluster) -> None:
    with pytest.raises(coordlib.UsageError, match="random id"):
        OnceExecutor(cluster).submit_job(BackgroundScheduler(timezone=UTC).add_job(print), [START])


class Beat(Scheduler):
    producer = None

    def __init__(self, cluster: coordlib.Cluster, sent: list[str], now: datetime = START) -> None:
        self.now, self.sent = now, sent
        app = Celery(broker="memory://", set_as_current=False)
        app.conf.update(coordlib_cluster=cluster, result_expires=None)
        app.conf.beat_schedule = {
            "cron": {"task": "cron", "schedule": crontab(minute=0, nowfun=lambda: self.now)},
            "interval": {"task": "interval", "schedule": schedule(1800, nowfun=lambda: self.now)},
        }
        super().__init__(app)

    def send_task(self, name: str, *args: Any, **kwargs: Any) -> None:
        self.sent.append(name)


def test_beats_with_different_clocks_send_a_task_once_also_over_restarts(cluster: coordlib.Cluster) -> None:
    sent: list[str] = []
    for minutes in range(0, 190, 10):
        for skew in (2, -2, 0):
            assert Beat(cluster, sent, START + timedelta(minutes=minutes, seconds=skew)).tick() > 0
    assert (sent.count("cron"), sent.count("interval")) == (3, 6)


def test_a_beat_that_has_read_an_old_time_sends_nothing(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[str] = []
    Beat(cluster, sent).tick()
    old = cluster.map("celery-beat").snapshot()
    monkeypatch.setattr(
        coordlib.Map, "snapshot", Mock(side_effect=[old, old, coordlib.NoQuorum("no leader")])
    )
    pauses = [Beat(cluster, sent, START + timedelta(minutes=30)).tick() for _ in range(3)]
    assert (sent, pauses[-1]) == (["interval"], RETRY_SECONDS)
