"""Check that several coordinated instances of APScheduler or Celery beat behave like a single standard scheduler."""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from copy import copy
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import DEFAULT, Mock
from zoneinfo import ZoneInfo

import pytest
from apscheduler import events
from apscheduler.executors.base import MaxInstancesReachedError
from apscheduler.executors.debug import DebugExecutor
from apscheduler.executors.pool import ThreadPoolExecutor
from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.combining import OrTrigger
from apscheduler.triggers.date import DateTrigger
from celery import Celery
from celery.beat import PersistentScheduler
from celery.schedules import BaseSchedule, crontab

import coordlib
from coordlib.api.recipes.runs import RETRY_SECONDS, RunRecord, Runs
from coordlib.contrib.apscheduler import OnceExecutor
from coordlib.contrib.celery import Scheduler
from tests.support.programs import Background, until

pytestmark = pytest.mark.threads_only("the adapter takes a Cluster")

START = datetime(2020, 10, 24, 22, 10, tzinfo=UTC)  # summer time ends three hours later in Berlin
BERLIN = ZoneInfo("Europe/Berlin")
DAY = timedelta(days=1)
WAIT_SECONDS = 60


def logged(caplog: pytest.LogCaptureFixture) -> list[str]:
    names = [getattr(record, "event", "") for record in caplog.records]
    return [name for name in names if name.startswith("schedule.")]


# -- claims


def test_only_one_process_claims_a_run_and_not_before_the_clusters_date(cluster: coordlib.Cluster) -> None:
    first, second, deliver = Runs(cluster._node, "runs"), Runs(cluster._node, "runs"), Mock()
    assert first.read() == second.read() == {}
    assert not first.claim("job", None, RunRecord.new(first.now() + DAY), deliver)
    assert [runs.claim("job", None, RunRecord.new(START), deliver) for runs in (first, second)] == [True, False]
    assert deliver.call_count == 1


@pytest.mark.parametrize("winner", ["this", "this, but late", "another"])
def test_a_claim_that_succeeded_without_a_reply_is_released(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch, winner: str
) -> None:
    runs, other, mine = Runs(cluster._node, "runs"), Runs(cluster._node, "runs"), RunRecord.new(START)
    runs.read()
    with monkeypatch.context() as patch, pytest.raises(coordlib.CommitTimeout):
        patch.setattr(runs, "replace", Mock(side_effect=coordlib.CommitTimeout("no reply")))
        runs.claim("job", None, mine, pytest.fail)
    if winner == "this, but late":
        runs.read()
    other.replace("job", None, RunRecord.new(START) if winner == "another" else mine)
    assert ("job" in runs.read()) == (winner == "another")


def test_a_record_dated_in_the_future_does_not_block_its_job(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.map("runs")["job"] = (datetime.now(UTC) + DAY).isoformat()
    assert (Runs(cluster._node, "runs").read(), logged(caplog)) == ({}, ["schedule.reset"])


def test_a_map_with_other_data_is_refused(cluster: coordlib.Cluster) -> None:
    cluster.map("runs")["ada"] = {"age": 36}
    with pytest.raises(coordlib.ConfigError, match="a map of its own"):
        Runs(cluster._node, "runs").read()


# -- APScheduler

Start = Callable[..., Any]


@pytest.fixture
def start() -> Iterator[Start]:
    """
    Yield a function that starts a paused scheduler with the given executor.

    Because the scheduler is paused, a job runs only when the test submits it. The outcome (executed, failed or missed)
    is put on the `scheduler.outcomes` queue as an APScheduler event code.
    """
    with ExitStack() as stack:

        def start(executor: Any, timezone: Any = UTC) -> Any:
            scheduler = BackgroundScheduler(
                executors={"default": executor}, timezone=timezone, job_defaults={"misfire_grace_time": None}
            )
            scheduler.outcomes = queue.SimpleQueue()
            mask = events.EVENT_JOB_EXECUTED | events.EVENT_JOB_ERROR | events.EVENT_JOB_MISSED
            scheduler.add_listener(lambda event: scheduler.outcomes.put(event.code), mask)
            scheduler.start(paused=True)
            stack.callback(lambda: scheduler.running and scheduler.shutdown())
            return scheduler

        yield start


def submit(job: Any, *times: datetime) -> None:
    job._scheduler._lookup_executor("default").submit_job(job, list(times))


def outcome(scheduler: Any) -> int:
    return int(scheduler.outcomes.get(timeout=WAIT_SECONDS))


@pytest.mark.parametrize("jitter", [None, 60])
@pytest.mark.parametrize("trigger", [{"trigger": "cron", "minute": 0}, {"trigger": "interval", "hours": 1}])
def test_apscheduler_runs_a_job_once_while_its_processes_die(
    cluster: coordlib.Cluster, start: Start, trigger: dict[str, Any], jitter: int | None
) -> None:
    done: list[int] = []
    runs = []
    for number in range(3):
        begin = START + timedelta(minutes=10 * number)
        # With a jitter, the cron trigger itself repeats times when summer time ends.
        job = BackgroundScheduler(timezone=UTC if jitter else BERLIN).add_job(
            print, start_date=begin, jitter=jitter, **trigger
        )
        time = None
        for _ in range(2 + 2 * number):
            time = job.trigger.get_next_fire_time(time, time or begin)
            runs.append((time, job.trigger))
    for time, trigger in sorted(runs, key=lambda run: run[0].timestamp()):
        scheduler = start(OnceExecutor(cluster))
        submit(scheduler.add_job(done.append, trigger, [1], id="job"), time)
        scheduler.shutdown()
    assert len(done) == 6


def test_apscheduler_runs_each_date_once(cluster: coordlib.Cluster, start: Start) -> None:
    done: list[int] = []
    for days in (0, 0, 1, 1):
        scheduler, date = start(OnceExecutor(cluster)), START + timedelta(days, microseconds=1)
        submit(scheduler.add_job(done.append, "date", [1], run_date=date, id="job"), date)
        scheduler.shutdown()
    assert len(done) == 2


def test_the_last_run_of_a_trigger_with_a_jitter_happens_once(cluster: coordlib.Cluster, start: Start) -> None:
    done: list[int] = []
    for jitter in (1, 2):
        scheduler, trigger = start(OnceExecutor(cluster)), OrTrigger([DateTrigger(START)], jitter=60)
        submit(scheduler.add_job(done.append, trigger, [jitter], id="job"), START + timedelta(seconds=jitter))
        scheduler.shutdown()
    assert done == [1]


def test_a_job_that_is_modified_to_run_now_gets_an_extra_run(cluster: coordlib.Cluster, start: Start) -> None:
    scheduler = start(OnceExecutor(cluster))
    job = scheduler.add_job(int, "interval", days=1, id="job", max_instances=2)
    for _ in range(2):
        submit(job, job.modify(next_run_time=datetime.now(UTC)).next_run_time)
        assert outcome(scheduler) == events.EVENT_JOB_EXECUTED


@pytest.mark.parametrize("coalesce", [True, False])
@pytest.mark.parametrize("grace", [None, 5400])
def test_late_runs_are_coalesced_and_missed_as_in_plain_apscheduler(
    cluster: coordlib.Cluster, start: Start, coalesce: bool, grace: int | None
) -> None:
    first, seen = datetime.now(UTC) - timedelta(hours=3, minutes=10), []
    for executor in (DebugExecutor(), OnceExecutor(cluster)):
        scheduler = start(executor)
        reports: list[Any] = []
        scheduler.add_listener(reports.append, events.EVENT_JOB_EXECUTED | events.EVENT_JOB_MISSED)
        options = {"coalesce": coalesce, "misfire_grace_time": grace, "next_run_time": first}
        scheduler.add_job(int, "interval", hours=1, id="job", **options)
        scheduler.resume()
        outcome(scheduler)
        scheduler.shutdown()
        seen.append([(report.code, report.scheduled_run_time) for report in reports])
    assert seen[0] == seen[1]


def test_the_wait_for_the_cluster_blocks_no_scheduler_and_uses_no_grace_time(
    cluster: coordlib.Cluster, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    executor, is_back = OnceExecutor(cluster), threading.Event()
    read = executor._records.read
    monkeypatch.setattr(executor._records, "read", lambda jobs: is_back.wait(WAIT_SECONDS) and read(jobs))
    scheduler = start(executor)
    job = scheduler.add_job(int, "cron", second="*", id="job", misfire_grace_time=3600)
    submit(job, datetime.now(UTC) - timedelta(minutes=30))
    job.modify(misfire_grace_time=1)  # as if the wait had used up the grace time
    is_back.set()
    assert outcome(scheduler) == events.EVENT_JOB_EXECUTED


def test_a_scheduler_whose_clock_is_ahead_claims_nothing(cluster: coordlib.Cluster, start: Start) -> None:
    schedulers = [start(OnceExecutor(cluster)) for _ in range(2)]
    for scheduler, ahead in zip(schedulers, (DAY, -DAY), strict=True):
        submit(scheduler.add_job(int, "interval", seconds=1, id="job"), datetime.now(UTC) + ahead)
        scheduler.shutdown()
    assert list(map(outcome, schedulers)) == [events.EVENT_JOB_MISSED, events.EVENT_JOB_EXECUTED]


@pytest.mark.parametrize("state", ["busy", "broken"])
def test_a_process_that_cannot_start_a_run_leaves_it_to_another(
    cluster: coordlib.Cluster, start: Start, state: str
) -> None:
    pool, may_end = ThreadPoolExecutor(1), threading.Event()
    unable, healthy = start(OnceExecutor(cluster, executor=pool)), start(OnceExecutor(cluster))
    if state == "busy":
        pool.submit_job(unable.add_job(may_end.wait, args=[WAIT_SECONDS], id="slow"), [START])
    else:
        pool.shutdown()
    executor = unable._lookup_executor("default")
    submit(unable.add_job(int, id="job"), START)
    executor._stop_at = 0  # make the executor try once more and then stop without waiting for the pool
    executor._submitted.put(("", []))
    executor._thread.join()
    may_end.set()
    submit(healthy.add_job(int, id="job"), START)
    assert outcome(healthy) == events.EVENT_JOB_EXECUTED


def test_an_asyncio_scheduler_runs_coroutines_in_its_loop(cluster: coordlib.Cluster) -> None:
    async def main() -> None:
        scheduler = AsyncIOScheduler(executors={"default": OnceExecutor(cluster)}, timezone=UTC)
        loops: asyncio.Queue[Any] = asyncio.Queue()

        async def job() -> None:
            loops.put_nowait(asyncio.get_running_loop())

        scheduler.add_job(job, id="job", misfire_grace_time=None)
        scheduler.start()
        try:
            assert await asyncio.wait_for(loops.get(), WAIT_SECONDS) is asyncio.get_running_loop()
        finally:
            scheduler.shutdown()
            await asyncio.to_thread(scheduler._lookup_executor("default")._thread.join)

    asyncio.run(main())


@pytest.mark.parametrize("failure", [coordlib.NoQuorum("no leader"), False], ids=["outage", "changed record"])
def test_a_run_whose_claim_fails_is_claimed_again(
    cluster: coordlib.Cluster, start: Start, monkeypatch: pytest.MonkeyPatch, failure: object
) -> None:
    monkeypatch.setattr("coordlib.contrib.apscheduler.RETRY_SECONDS", 0.01)
    executor = OnceExecutor(cluster)
    monkeypatch.setattr(executor._records, "claim", Mock(wraps=executor._records.claim, side_effect=[failure, DEFAULT]))
    scheduler = start(executor)
    submit(scheduler.add_job(int, id="job"), START)
    assert outcome(scheduler) == events.EVENT_JOB_EXECUTED


def test_an_overdue_run_is_reported_as_missed_during_an_outage(
    cluster: coordlib.Cluster, start: Start, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(Runs, "read", Mock(side_effect=coordlib.NoQuorum("no leader")))
    scheduler = start(OnceExecutor(cluster))
    submit(scheduler.add_job(int, id="job", misfire_grace_time=1), START)
    assert (outcome(scheduler), logged(caplog)) == (events.EVENT_JOB_MISSED, ["schedule.waiting"])
    assert "was missed: no leader" in caplog.text


def test_the_oldest_run_is_missed_if_too_many_are_waiting(
    cluster: coordlib.Cluster, start: Start, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("coordlib.contrib.apscheduler.WAITING_MAX", 1)
    scheduler = start(OnceExecutor(cluster))
    job = scheduler.add_job(int, "interval", days=1, id="job")
    submit(job, START, START + DAY)
    assert [outcome(scheduler), outcome(scheduler)] == [events.EVENT_JOB_MISSED, events.EVENT_JOB_EXECUTED]
    assert f'{START} of job "{job}" was missed: too many runs' in caplog.text


def test_a_run_beyond_max_instances_is_refused_without_being_claimed(cluster: coordlib.Cluster, start: Start) -> None:
    pool, may_end = ThreadPoolExecutor(2), threading.Event()
    scheduler = start(OnceExecutor(cluster, executor=pool))
    job = scheduler.add_job(may_end.wait, args=[WAIT_SECONDS], id="job")
    pool.submit_job(job, [START])
    with pytest.raises(MaxInstancesReachedError):
        submit(job, START + DAY)
    may_end.set()
    scheduler.shutdown()
    assert "job" not in cluster.map("apscheduler")


def test_a_run_that_cannot_be_started_in_the_event_loop_is_given_back(
    cluster: coordlib.Cluster, start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    pool = ThreadPoolExecutor(1)
    scheduler = start(OnceExecutor(cluster, executor=pool))
    pool.shutdown()

    async def main() -> None:
        submit(scheduler.add_job(int, id="job"), START)
        await asyncio.to_thread(until, lambda: "schedule.failed" in logged(caplog))

    asyncio.run(main())
    assert "cannot schedule new futures" in caplog.text
    assert "job" not in cluster.map("apscheduler")


def test_an_apscheduler_job_needs_an_explicit_id(cluster: coordlib.Cluster, start: Start) -> None:
    with pytest.raises(coordlib.UsageError, match="random id"):
        submit(start(OnceExecutor(cluster)).add_job(print), START)


# -- Celery beat


class Deployment:
    """
    A group of Celery beat schedulers that share a fake clock, `now`, with the cluster.

    Due tasks are appended to the `sent` list and never reach a broker.
    """

    def __init__(self, cluster: coordlib.Cluster, folder: Path) -> None:
        self.cluster, self.folder, self.now = cluster, folder, START
        self.sent: list[tuple[datetime, str]] = []

    def beat(
        self, schedules: dict[str, Any], kind: Any = Scheduler, ahead: timedelta = timedelta(), **settings: Any
    ) -> Any:
        app = Celery(settings.pop("main", "shop"), broker="memory://", set_as_current=False)
        entries = {name: {"task": name, "schedule": copy(schedule)} for name, schedule in schedules.items()}
        app.conf.update(coordlib_cluster=self.cluster, result_expires=None, beat_schedule=entries, **settings)
        app.now = lambda: (self.now + ahead).astimezone(app.timezone)
        app.send_task = lambda name, *_, **__: self.sent.append((self.now, name))
        app.set_current()  # for the schedules that Celery loads from its file
        return kind(app, schedule_filename=str(self.folder / "schedule"))

    def run(self, beats: list[Any], minutes: int) -> None:
        """Advance the clock by `minutes`, letting each scheduler send its due tasks every half hour."""
        for _ in range(0, minutes, 30):
            for beat in beats:
                while beat.tick() == 0:
                    pass
            self.now += timedelta(minutes=30)


@pytest.fixture
def deployment(cluster: coordlib.Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Deployment:
    deployment = Deployment(cluster, tmp_path)
    monkeypatch.setattr(Runs, "now", lambda _: deployment.now)
    monkeypatch.setattr("celery._state._tls.current_app", None)  # restores Celery's current app after the test
    return deployment


class AlwaysDue(BaseSchedule):  # type: ignore[misc]  # Celery has no types
    def is_due(self, last_run_at: datetime) -> tuple[bool, float]:
        return True, 3600

    def __reduce__(self) -> tuple[Any, ...]:
        return AlwaysDue, ()


Deploy = tuple[dict[str, Any], dict[str, Any], int, int]  # schedules, settings, minutes up, minutes down
DEPLOYS: dict[str, list[Deploy]] = {
    "summer time ends": [({"cron": crontab(minute=0), "interval": 3600}, {"timezone": BERLIN}, 300, 0)],
    "restarts": [({"cron": crontab(minute=0), "interval": 5400}, {}, 60, down) for down in (0, 0, 600, 0)],
    "an entry comes back": [(schedules, {}, 60, 600) for schedules in ({"interval": 1800}, {}, {"interval": 1800})],
    "a schedule changes": [({"cron": crontab(0, hour)}, {}, 120, 0) for hour in (23, 0, 3)],
    "the time zone changes": [
        ({"cron": crontab(0, 23)}, {"timezone": zone}, 120, 600) for zone in ("UTC", "America/New_York")
    ],
    "a schedule ignores its last run": [({"always": AlwaysDue()}, {}, 120, 0)],
    "a deadline passes": ([({"cron": crontab(0, 0)}, {"beat_cron_starting_deadline": 900}, 30, 600)] * 2),
}


@pytest.mark.parametrize("scenario", DEPLOYS)
def test_beats_with_wrong_clocks_send_what_one_celery_beat_sends(deployment: Deployment, scenario: str) -> None:
    sent = []
    for kind, clocks in ((PersistentScheduler, [0]), (Scheduler, [1, -1, 0])):
        deployment.now, deployment.sent = START, []
        for schedules, settings, up, down in DEPLOYS[scenario]:
            beats = [deployment.beat(schedules, kind, days * DAY, **settings) for days in clocks]
            deployment.run(beats, up)
            for beat in beats:
                beat.close()
            deployment.now += timedelta(minutes=down)
        sent.append(sorted(deployment.sent))
    assert sent[0] == sent[1]


def test_a_record_is_kept_while_a_beat_or_another_app_has_its_entry(deployment: Deployment) -> None:
    other = deployment.beat({"other": 3600}, main="blog")
    other.tick()
    other.close()
    old, new = deployment.beat({"old": 3600}), deployment.beat({"new": 3600})
    deployment.run([old, new], 90)
    assert [name for _, name in deployment.sent] == ["old", "new"]
    old.close()
    new.tick()
    assert set(deployment.cluster.map("celery-beat")) == {"new", "other"}


def test_a_beat_gives_back_a_run_that_it_cannot_send_and_sends_the_others(
    deployment: Deployment, caplog: pytest.LogCaptureFixture
) -> None:
    failing, healthy = (deployment.beat({"first": 1800, "second": 1800}) for _ in range(2))
    deployment.run([failing, healthy], 30)
    failing.app.send_task = Mock(side_effect=[ConnectionError, None])
    connection = failing.connection
    assert failing.tick() == RETRY_SECONDS
    healthy.tick()
    refused = failing.app.send_task.call_args_list[0].args[0]
    assert ([name for _, name in deployment.sent], logged(caplog)[-1]) == ([refused], "schedule.failed")
    assert failing.connection is not connection


def test_a_beat_that_has_read_an_old_record_sends_nothing(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    deployment.run([deployment.beat({"job": 1800})], 30)
    old = Runs(deployment.cluster._node, "celery-beat").read()
    monkeypatch.setattr(Runs, "read", Mock(side_effect=[old, old, coordlib.NoQuorum("no leader")]))
    pauses = [deployment.beat({"job": 1800}).tick() for _ in range(3)]
    assert (len(deployment.sent), pauses[-1]) == (1, RETRY_SECONDS)


def test_a_beat_sends_a_run_as_soon_as_an_outage_is_over(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    beat = deployment.beat({"job": 1800})
    deployment.run([beat], 30)
    with monkeypatch.context() as patch:
        patch.setattr(Runs, "replace", Mock(side_effect=coordlib.NoQuorum("no leader")))
        assert beat.tick() == RETRY_SECONDS
    assert (deployment.sent, logged(caplog)) == ([], ["schedule.waiting"])
    beat.tick()
    assert deployment.sent == [(deployment.now, "job")]


def test_a_beat_backs_off_after_it_has_failed_to_send_a_task(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("RETRY_SECONDS", "BACKOFF_SECONDS_MAX"):
        monkeypatch.setattr(f"coordlib.contrib.celery.{name}", 3600)
    beat = deployment.beat({"job": 1800})
    deployment.run([beat], 30)
    beat.app.send_task = Mock(side_effect=ConnectionError)
    beat.tick()
    beat.tick()
    assert beat.app.send_task.call_count == 1


def test_a_beat_keeps_a_record_that_another_beat_has_just_created(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    deployment.run([deployment.beat({"job": 1800})], 30)
    records = deployment.cluster.map("celery-beat")
    before = records["job"]
    monkeypatch.setattr(Runs, "read", Mock(return_value={}))
    assert deployment.beat({"job": 1800}).tick() == 0
    assert (records["job"], deployment.sent) == (before, [])


@pytest.mark.parametrize("is_async", [False, True], ids=["thread", "task"])
def test_closing_lets_a_claimed_run_finish_and_claims_no_more(is_async: bool) -> None:
    cluster = coordlib.local()
    counts = []

    def report() -> None:
        cluster.close(timeout=None, wait=False)
        with pytest.raises(coordlib.ClusterClosed, match="a scheduled run"):
            Background(Runs(cluster._node, "other").read).result()
        with cluster.lock("reports"):
            counts.append(cluster.counter("reports").add())

    async def report_async() -> None:
        await asyncio.to_thread(report)

    async def main() -> None:
        has_run = asyncio.Event()
        scheduler = AsyncIOScheduler(executors={"default": OnceExecutor(cluster)}, timezone="UTC")
        scheduler.add_listener(lambda event: has_run.set(), events.EVENT_JOB_EXECUTED | events.EVENT_JOB_ERROR)
        scheduler.add_job(report_async if is_async else report, id="report", misfire_grace_time=None)
        scheduler.start()
        await has_run.wait()
        scheduler.shutdown()

    with cluster:
        asyncio.run(main())
    assert counts == [1]
