"""Tasks that wait for the commit, with a real Redis server and a real worker of each queue."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import celery
import celery_once
import celery_singleton
import dramatiq
import pytest
import rq
from celery.signals import before_task_publish
from dramatiq.brokers.stub import StubBroker
from dramatiq.results import Results
from dramatiq.results.backends.stub import StubBackend
from psycopg.conninfo import conninfo_to_dict

import coordlib
from coordlib import Cluster, TransactionAborted, TransactionRefused, UsageError
from coordlib.api.on_commit.deferral import deferring_scope
from tests.support.databases import Postgres
from tests.support.programs import ROOT, until
from tests.support.queues_app import Queues, echo
from tests.support.services import call


class Library(NamedTuple):
    send: Callable[[Queues, object], Any]
    wait: Callable[[Queues, Any, int], object]  # with a timeout in seconds
    poll: Callable[[Queues, Any], object]


LIBRARIES = {
    "celery": Library(
        lambda q, value: q.celery_echo.delay(value),
        lambda q, sent, seconds: sent.get(timeout=seconds),
        lambda q, sent: sent.ready(),
    ),
    "rq": Library(
        lambda q, value: q.rq.enqueue(echo, value),
        lambda q, sent, seconds: sent.latest_result(timeout=seconds).return_value,
        lambda q, sent: sent.is_finished,
    ),
    "dramatiq": Library(
        lambda q, value: q.dramatiq_echo.send(value),
        lambda q, sent, seconds: sent.get_result(backend=q.results, block=True, timeout=seconds * 1000),
        lambda q, sent: dramatiq.pipeline([sent], broker=q.dramatiq).completed,
    ),
    "huey": Library(
        lambda q, value: q.huey_echo(value),
        lambda q, sent, seconds: sent(blocking=True, timeout=seconds),
        lambda q, sent: sent(),
    ),
}
each_library = pytest.mark.parametrize("name", LIBRARIES)


@pytest.fixture
def q(redis_socket: Path) -> Iterator[Queues]:
    queues = Queues(str(redis_socket))
    coordlib.defer_until_commit("celery", "rq", "dramatiq", "huey")
    dramatiq.set_broker(queues.dramatiq)
    yield queues
    queues.close()


@contextmanager
def aborting(cluster: Cluster) -> Iterator[None]:
    with pytest.raises(ZeroDivisionError), cluster.transaction():
        yield
        raise ZeroDivisionError


def send_workflows(q: Queues) -> list[tuple[Callable[[int], object], object]]:
    """Send tasks in many ways. For each, return a function that waits for the result, and the expected result."""
    value = ["original"]
    sent = [(name, library.send(q, value), ["original"]) for name, library in LIBRARIES.items()]
    value[0] = "changed"
    task, actor = q.celery_echo, q.dramatiq_echo
    pipeline = dramatiq.pipeline([actor.message(1), actor.message(), actor.message()], broker=q.dramatiq).run()
    (first,) = q.rq.enqueue_many([q.rq.prepare_data(echo, [1])])
    workflows: list[tuple[str, Any, object]] = [
        *sent,
        ("celery", q.celery.send_task("echo", [1], countdown=0.001), 1),
        ("celery", q.celery.AsyncResult((task.s(1) | task.s() | task.s()).delay().id), 1),
        ("celery", celery.group(task.s(1), task.s(2)).delay(), [1, 2]),
        ("celery", celery.chord([task.s(1), task.s(2)])(task.s()), [1, 2]),
        ("celery", (task.s(1) | celery.group(task.s(), task.s()) | task.s()).delay(), [1, 1]),
        ("rq", first, 1),
        ("rq", q.rq.enqueue(echo, 2, depends_on=first), 2),
        ("dramatiq", pipeline.messages[-1], 1),
        ("huey", q.huey_echo.map([1, 2]), [1, 2]),
        ("huey", list(q.huey.enqueue(q.huey_echo.s(1).then(q.huey_echo)))[-1], 1),
    ]
    return [(partial(LIBRARIES[name].wait, q, result), expected) for name, result, expected in workflows]


def test_workers_receive_tasks_only_after_the_commit(cluster: Cluster, q: Queues) -> None:
    with cluster.transaction():
        workflows = send_workflows(q)
        retried = q.celery_retry.delay()
        assert q.redis.keys() == []
    program = f"from tests.support.queues_app import Queues; Queues({q.socket!r}).run_workers()"
    with subprocess.Popen([sys.executable, "-c", program], cwd=ROOT) as workers:
        try:
            assert [wait(60) for wait, _ in workflows] == [expected for _, expected in workflows]
            assert retried.get(timeout=60) == 1
        finally:
            workers.kill()


def test_waiting_for_a_result_is_refused_and_an_abort_leaves_nothing_in_the_broker(cluster: Cluster, q: Queues) -> None:
    q.celery.conf.task_send_sent_event = True
    with aborting(cluster):
        for wait, _ in send_workflows(q):
            with pytest.raises(UsageError, match="after the commit"):
                wait(1)
    assert q.redis.keys() == []


@each_library
def test_polling_for_a_result_ends_at_the_deadline(cluster: Cluster, q: Queues, name: str) -> None:
    with aborting(cluster):
        sent = LIBRARIES[name].send(q, 1)
        assert not LIBRARIES[name].poll(q, sent)
        scope = deferring_scope()
        assert scope is not None
        scope.work.expires_ms = 0
        with pytest.raises(UsageError, match="after the commit"):
            LIBRARIES[name].poll(q, sent)


def test_a_view_that_handles_celerys_timeout_can_still_commit(cluster: Cluster, q: Queues) -> None:
    with cluster.transaction(timeout=60), pytest.raises(celery.exceptions.TimeoutError, match="after the commit"):
        q.celery_echo.delay(1).get(timeout=60)
    assert q.redis.llen("celery") == 1


def test_delayed_tasks_keep_their_delay(cluster: Cluster, q: Queues) -> None:
    with cluster.transaction():
        q.celery_echo.apply_async([1], countdown=3600)
        job = q.rq.enqueue_in(timedelta(hours=1), echo, 1)
        q.dramatiq_echo.send_with_options(args=(1,), delay=3_600_000)
        q.huey_echo.schedule((1,), delay=3600)
        assert job.is_scheduled and q.redis.keys() == []
    assert json.loads(q.redis.lpop("celery"))["headers"]["eta"]
    assert q.rq.scheduled_job_registry.get_job_ids() == [job.id]
    assert q.redis.llen("dramatiq:default.DQ") == 1
    assert q.huey.dequeue().eta


def test_the_sender_gets_serialisation_errors(cluster: Cluster, q: Queues) -> None:
    with cluster.transaction():
        for library in LIBRARIES.values():
            with pytest.raises(Exception, match=r"serializable|pickle"):
                library.send(q, threading.Lock())
    assert q.redis.keys() == []


@each_library
def test_independent_tasks_are_sent_at_once(cluster: Cluster, q: Queues, name: str) -> None:
    with aborting(cluster):
        with coordlib.independent():
            LIBRARIES[name].send(q, 1)
        assert q.redis.keys()
        q.redis.flushdb()
        coordlib.independent(getattr(q, name))
        LIBRARIES[name].send(q, 1)
        assert q.redis.keys()


def test_tasks_from_a_thread_pool_wait_too(cluster: Cluster, q: Queues) -> None:
    with ThreadPoolExecutor(1) as pool, cluster.transaction():
        for library in LIBRARIES.values():
            pool.submit(library.send, q, 1).result()
        assert q.redis.keys() == []
    assert q.redis.llen("celery") == len(q.rq) == q.redis.llen("dramatiq:default") == len(q.huey) == 1


def test_tasks_are_published_when_the_broker_accepts_them_again(
    cluster: Cluster, q: Queues, caplog: pytest.LogCaptureFixture
) -> None:
    with cluster.transaction():
        for library in LIBRARIES.values():
            library.send(q, 1)
        q.redis.config_set("min-replicas-to-write", 1)
    delays = [each.getMessage() for each in caplog.records if vars(each).get("event") == "transaction.publish-delayed"]
    assert ["echo" in each for each in delays] == [True] * 4
    q.redis.config_set("min-replicas-to-write", 0)
    until(lambda: q.redis.llen("celery") == len(q.rq) == q.redis.llen("dramatiq:default") == len(q.huey) == 1)


@each_library
def test_an_event_is_handled_only_once_the_broker_has_its_task(cluster: Cluster, q: Queues, name: str) -> None:
    @cluster.transactional
    def handle(event: Any) -> None:
        cluster.counter("calls").add(1)
        LIBRARIES[name].send(q, 1)

    q.redis.config_set("min-replicas-to-write", 1)
    position = cluster.stream("order").append(("Paid", {})).position
    with cluster.consumer_group("tasks", {"Paid": handle}) as group:
        until(lambda: "NOREPLICAS" in str(group.error))
        assert not group.wait(position, timeout=0)
        q.redis.config_set("min-replicas-to-write", 0)
        assert group.wait(position, timeout=60)
    assert q.redis.llen("celery") + len(q.rq) + q.redis.llen("dramatiq:default") + len(q.huey) == 1
    assert cluster.counter("calls").value() == 1


def make_eager(q: Queues) -> None:
    q.celery.conf.task_always_eager = q.huey.immediate = True
    q.rq = rq.Queue(connection=q.redis, is_async=False)


def test_eager_tasks_run_in_the_transaction_and_what_they_send_is_deferred(cluster: Cluster, q: Queues) -> None:
    results = []

    def notify() -> None:
        q.dramatiq_echo.send(1)
        # A worker would be allowed to wait.
        results.extend([q.celery_echo.delay(1).get(disable_sync_subtasks=False), q.huey_echo(1)(blocking=True)])

    make_eager(q)
    with aborting(cluster):
        q.celery.task(shared=False)(notify).delay()
        q.huey.task()(notify)()
        assert results == [1] * 4
        assert q.rq.enqueue(echo, 1).return_value() == 1
    assert q.redis.keys("dramatiq*") == []


@pytest.mark.filterwarnings("ignore::celery.exceptions.AlwaysEagerIgnored")
def test_the_refusals_also_apply_to_eager_tasks(cluster: Cluster, q: Queues) -> None:
    make_eager(q)
    q.dramatiq = StubBroker()
    q.results = StubBackend()
    q.dramatiq.add_middleware(Results(backend=q.results, store_results=True))
    q.dramatiq_echo = dramatiq.actor(broker=q.dramatiq)(echo)
    with aborting(cluster):
        for wait, _ in send_workflows(q):
            with pytest.raises(UsageError, match="after the commit"):
                wait(1)
        with pytest.raises(UsageError, match="cannot reply"):
            q.celery_echo.delay(1).revoke(wait=True)
        with pytest.raises(UsageError, match="pipeline"):
            q.rq.enqueue(echo, 1, pipeline=q.redis.pipeline())
        assert q.celery_echo.apply([1]).get() == 1  # this never uses the queue


def test_signals_and_middleware_run_once_in_the_request(cluster: Cluster, q: Queues) -> None:
    def add_tenant(headers: dict[str, object], **_: object) -> None:
        headers["tenant"] = tenant

    class AddTenant(dramatiq.Middleware):
        def before_enqueue(self, broker: object, message: Any, delay: object) -> None:
            add_tenant(message.options)

    q.dramatiq.add_middleware(AddTenant())
    before_task_publish.connect(add_tenant)
    with cluster.transaction():
        tenant = "acme"
        q.celery_echo.delay(1)
        q.dramatiq_echo.send(1)
        tenant = "another"
    before_task_publish.disconnect(add_tenant)
    assert json.loads(q.redis.lpop("celery"))["headers"]["tenant"] == "acme"
    assert json.loads(*q.redis.hvals("dramatiq:default.msgs"))["options"]["tenant"] == "acme"


def early_steps(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if vars(each).get("event") == "transaction.undeferred-step"]


@pytest.fixture(params=[celery_singleton.Singleton, celery_once.QueueOnce])
def unique(request: pytest.FixtureRequest, q: Queues, monkeypatch: pytest.MonkeyPatch) -> Any:
    """A unique task, behind a base class of the application's own."""

    class Traced(request.param):  # type: ignore[misc, name-defined]
        def apply_async(self, *arguments: Any, **options: Any) -> Any:
            return super().apply_async(*arguments, **options)

    backend = celery_singleton.backends.RedisBackend("redis://")
    backend.redis = q.redis
    monkeypatch.setattr("celery_once.backends.redis.redis", q.redis)
    q.celery.conf.ONCE = {"backend": "celery_once.backends.Redis", "settings": {}}
    return q.celery.task(name="unique", base=Traced, shared=False, _singleton_backend=backend)(echo)


def test_a_unique_task_is_refused_even_if_it_is_eager(cluster: Cluster, q: Queues, unique: Any) -> None:
    make_eager(q)
    with pytest.raises(TransactionRefused, match="unique task"), cluster.transaction():
        unique.delay(1)


def test_a_unique_task_is_refused_before_it_takes_its_lock(cluster: Cluster, q: Queues, unique: Any) -> None:
    first, other = unique.s(1), q.celery_echo.si(1)
    for work in (first, first | other, celery.group(other, first), celery.chord([first, other], other)):
        refused = pytest.raises(TransactionRefused, match=r"unique task .* cluster\.on_commit")
        with pytest.raises(TransactionAborted), cluster.transaction() as tx, refused, tx.savepoint():
            work.delay()
        assert q.redis.keys() == []
    unique.delay(1)
    assert q.redis.llen("celery") == 1
    with pytest.raises(TransactionRefused), cluster.transaction():
        unique.delay(1)  # the task that is already queued might run before the commit


def test_a_unique_task_can_be_sent_from_a_hook(cluster: Cluster, q: Queues, unique: Any) -> None:
    with aborting(cluster):
        cluster.on_commit(partial(unique.delay, 1))
    with cluster.transaction():
        cluster.on_commit(partial(unique.delay, 1))
    assert q.redis.llen("celery") == 1


def test_a_unique_task_is_allowed_where_an_abort_cannot_strand_its_lock(
    cluster: Cluster, q: Queues, unique: Any
) -> None:
    with aborting(cluster):
        (q.celery_echo.s(1) | unique.s()).delay()
        assert q.redis.keys() == []
        with coordlib.independent():
            unique.delay(2)
        coordlib.independent(q.celery)
        unique.delay(3)
    assert q.redis.llen("celery") == 2


def test_a_task_with_its_own_apply_async_is_deferred_with_one_warning(
    cluster: Cluster, q: Queues, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    class WithTenant(celery.Task):  # type: ignore[misc]
        def apply_async(self, *arguments: Any, **options: Any) -> Any:
            return super().apply_async(*arguments, headers={"tenant": tenant}, **options)

    def traced(*arguments: Any, **options: Any) -> Any:
        return original(*arguments, **options)

    original = celery.Task.apply_async
    monkeypatch.setattr(celery.Task, "apply_async", traced)  # as Sentry does
    monkeypatch.setattr("coordlib.integrations.deferral.queues._early_steps", set())
    plain = q.celery.task(name="plain", shared=False)(echo)
    task = q.celery.task(name="invoice", base=WithTenant, shared=False)(echo)
    with cluster.transaction():
        tenant = "acme"
        for each in (task, task, plain):
            each.delay(1)
        tenant = "another"
        assert q.redis.keys() == []
    assert json.loads(q.redis.rpop("celery"))["headers"]["tenant"] == "acme"
    (warning,) = early_steps(caplog)
    assert "invoice" in warning and "WithTenant.apply_async()" in warning


def test_a_dramatiq_middleware_that_may_take_a_lock_causes_a_warning(
    cluster: Cluster, q: Queues, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Unique(dramatiq.Middleware):
        def before_enqueue(self, broker: object, message: Any, delay: object) -> None:
            q.redis.setnx("queued", message.message_id)

    monkeypatch.setattr("coordlib.integrations.deferral.queues._early_steps", set())
    q.dramatiq.add_middleware(Unique())
    with aborting(cluster):
        q.dramatiq_echo.send(1)
    (warning,) = early_steps(caplog)
    assert "Unique.before_enqueue()" in warning


@contextmanager
def in_worker(task: Any) -> Iterator[None]:
    task.push_request(id="running", args=[1], kwargs={}, called_directly=False)
    yield
    task.pop_request()


def test_a_task_can_be_sent_while_another_thread_is_binding_it(
    cluster: Cluster, q: Queues, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(q.celery_echo, "request_stack", None)  # Celery sets this last
    with cluster.transaction():
        q.celery_echo.delay(1)
        assert q.redis.llen("celery") == 0
    assert q.redis.llen("celery") == 1


def test_a_retry_survives_the_abort_even_if_the_task_postpones_itself(cluster: Cluster, q: Queues) -> None:
    class AfterCommit(celery.Task):  # type: ignore[misc]
        def apply_async(self, *arguments: Any, **options: Any) -> None:
            cluster.on_commit(partial(super().apply_async, *arguments, **options))

    for task in (q.celery_echo, q.celery.task(name="late", base=AfterCommit, shared=False)(echo)):
        with in_worker(task), pytest.raises(celery.exceptions.Retry), cluster.transaction():
            task.delay(2)
            task.retry()
        assert [json.loads(each)["headers"]["id"] for each in q.redis.lpop("celery", 2)] == ["running"]


def test_a_task_can_only_be_replaced_after_its_transaction(cluster: Cluster, q: Queues) -> None:
    task = q.celery_echo
    with in_worker(task):
        for replacement in (task.s(1), celery.group(task.s(1), task.s(2))):
            with pytest.raises(TransactionRefused, match=r"replace\(\) after"), cluster.transaction():
                task.replace(replacement)
        assert q.redis.keys() == []
        with pytest.raises(celery.exceptions.Ignore):
            task.replace(task.s(1))
    assert q.redis.llen("celery") == 1


def test_an_eager_task_commits_together_with_its_replacement(cluster: Cluster, q: Queues) -> None:
    def hand_over(task: Any) -> object:
        with cluster.transaction():
            cluster.map("orders")["7"] = "paid"
            return task.replace(q.celery_echo.s(1))

    assert q.celery.task(bind=True, shared=False)(hand_over).apply().get() == 1
    assert cluster.map("orders")["7"] == "paid"


UNDEFERRED_REPLACEMENT = """
import celery, coordlib

@celery.Celery(broker="memory://").task(bind=True)
def hand_over(self):
    with coordlib.local() as cluster, cluster.transaction():
        self.replace(self.s())

hand_over()
"""


def test_replacing_a_task_is_refused_even_if_tasks_are_not_deferred() -> None:
    command = [sys.executable, "-c", UNDEFERRED_REPLACEMENT]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert "TransactionRefused: " in done.stderr and "cannot be replaced" in done.stderr


def test_celery_publishes_to_the_broker_that_the_sender_chose(cluster: Cluster, q: Queues) -> None:
    app = celery.Celery(broker="memory://", set_as_current=False)
    with cluster.transaction(), q.celery.connection_for_write() as connection:
        app.send_task("echo", [1], connection=connection)
        assert q.redis.keys() == []
    assert q.redis.llen("celery") == 1


def test_an_rq_job_can_be_read_and_changed_before_the_commit(cluster: Cluster, q: Queues) -> None:
    with cluster.transaction():
        job, cancelled, deleted = (q.rq.enqueue(echo, number) for number in range(3))
        job.meta["user"] = "ada"
        job.save_meta()
        job.meta["user"] = "never saved"
        cancelled.cancel()
        deleted.delete()
        assert q.rq.fetch_job(job.id).get_meta() == {"user": "ada"}
        assert job.is_queued and q.rq.enqueue(echo, 1, depends_on=job).is_deferred
        assert q.redis.keys() == []
    assert [(each.id, each.meta) for each in q.rq.jobs] == [(job.id, {"user": "ada"})]
    assert cancelled.is_canceled and q.rq.fetch_job(deleted.id) is None


def test_an_rq_job_is_requeued_after_the_commit(cluster: Cluster, q: Queues) -> None:
    job = q.rq.enqueue_in(timedelta(hours=1), echo, 1)
    with cluster.transaction():
        q.rq.scheduled_job_registry.requeue(job.id)
        assert q.rq.job_ids == []
    assert q.rq.job_ids == [job.id]


@pytest.mark.parametrize("commits", [True, False])
def test_an_earlier_task_is_revoked_only_by_a_commit(cluster: Cluster, q: Queues, commits: bool) -> None:
    moved, restored = q.huey_echo(1), q.huey_echo(2)
    restored.revoke()
    with cluster.transaction() if commits else aborting(cluster):
        moved.reschedule(delay=3600)
        assert restored.restore()
        q.celery.control.revoke("an earlier task")
    has_broadcast = "cmdstat_publish" in q.redis.info("commandstats")
    assert [len(q.huey) == 3, moved.is_revoked(), not restored.is_revoked(), has_broadcast] == [commits] * 4


def test_an_earlier_rq_job_can_only_be_withdrawn_in_a_hook(cluster: Cluster, q: Queues) -> None:
    job, registry = q.rq.enqueue_in(timedelta(hours=1), echo, 1), q.rq.scheduled_job_registry
    with pytest.raises(TransactionAborted), cluster.transaction():
        for withdraw in (job.cancel, job.delete, partial(q.rq.remove, job), partial(registry.remove, job.id)):
            with pytest.raises(UsageError, match="on_commit"):
                withdraw()
    assert job in registry
    with cluster.transaction():
        assert q.rq.fetch_job("expired") is None  # this removes the id from the queue
        cluster.on_commit(job.cancel)
    assert job not in registry


def test_what_cannot_wait_is_refused(cluster: Cluster, q: Queues) -> None:
    with pytest.raises(TransactionAborted), cluster.transaction():
        with pytest.raises(UsageError, match="cannot reply"):
            q.celery_echo.delay(1).revoke(wait=True)
        with pytest.raises(UsageError, match="pipeline"):
            q.rq.enqueue(echo, 1, pipeline=q.redis.pipeline())
    assert q.redis.keys() == []


def test_only_a_callee_defers_by_default(cluster: Cluster, q: Queues, monkeypatch: pytest.MonkeyPatch) -> None:
    def send_all(*_: object) -> None:
        for library in LIBRARIES.values():
            library.send(q, 1)

    def lengths() -> list[int]:
        return [q.redis.llen("celery"), len(q.rq), q.redis.llen("dramatiq:default"), len(q.huey)]

    monkeypatch.setattr("coordlib.integrations.deferral.queues._deferred_in_initiators", set())
    with aborting(cluster):
        call(cluster, send_all)
    with cluster.transaction():
        call(cluster, send_all)
        assert lengths() == [0] * 4
    until(lambda: lengths() == [1] * 4)
    with aborting(cluster):
        send_all()
        assert lengths() == [2] * 4


HOSTED_SERVICE = """
import celery, coordlib, huey

{change}
tasks, others = celery.Celery(broker="memory://"), huey.MemoryHuey()
notify = others.task()(print)

with coordlib.local() as cluster, tasks.connection() as broker, broker.SimpleQueue("celery") as queue:
    @cluster.participant("billing")
    class Billing:
        def notify(self):
            notify()

        def charge(self):
            tasks.send_task("capture")

    cluster.host_services()
    with cluster.transaction(timeout=60):
        cluster.service("billing").notify()
        print(len(others))
    try:
        with cluster.transaction(timeout=60) as tx:
            cluster.service("billing").charge()
            tx.doom("declined")
    except coordlib.CoordError as error:
        print(queue.qsize(), "cannot defer" in str(error))
print(len(others))
"""


@pytest.mark.parametrize("fits", [True, False])
def test_a_hosted_service_defers_what_it_has_imported_or_is_refused_the_send(fits: bool) -> None:
    change = "" if fits else "import celery.result; del celery.result.AsyncResult._get_task_meta"
    command = [sys.executable, "-c", HOSTED_SERVICE.format(change=change)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.stdout.split() == ["0", "0", str(not fits), "1"], done.stderr


def test_an_unknown_or_missing_library_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(UsageError, match="'django-mail'; got 'mail'"):
        coordlib.defer_until_commit("mail")  # type: ignore[arg-type]
    monkeypatch.delitem(sys.modules, "coordlib.integrations.deferral.rq", raising=False)
    monkeypatch.setitem(sys.modules, "rq", None)
    with pytest.raises(coordlib.ConfigError, match="cannot defer 'rq'"):
        coordlib.defer_until_commit("rq")


DJANGO_CALLEE = """

import coordlib
coordlib.defer_until_commit("django-mail")  # as in settings.py, Django is not configured yet

import httpx, rq
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import transaction
from django.http import JsonResponse
from django.urls import path
from coordlib.contrib.httpx import Transport

settings.configure(
    ROOT_URLCONF="__main__",
    ALLOWED_HOSTS=["*"],
    MIDDLEWARE=["coordlib.contrib.django.TransactionMiddleware"],
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "OPTIONS": OPTIONS}},
    COORDLIB_HANDLE=(cluster := coordlib.local()),
    COORDLIB_PATHS=["/"],
    COORDLIB_DATABASES={"default": {"is_durable": False}},
    RQ_QUEUES={"default": {"UNIX_SOCKET_PATH": SOCKET, "DB": 0}},
)

def view(request):
    import datetime, django_rq, huey
    django_rq.get_queue(commit_mode="request_finished").enqueue(print, "at the end")
    assert django_rq.get_queue().enqueue_in(datetime.timedelta(days=1), print, "later").id
    with transaction.atomic():
        django_rq.enqueue(print, "rolled back")
        transaction.set_rollback(True)
    return JsonResponse({"id": django_rq.enqueue(print, "plain").id})

urlpatterns = [path("", view)]
client = httpx.Client(transport=Transport("http://shop", transport=httpx.WSGITransport(get_wsgi_application())))
try:
    with cluster.transaction(timeout=60) as tx:
        client.post("http://shop/").raise_for_status()
        tx.doom("declined")
except coordlib.TransactionAborted:
    with cluster.transaction(timeout=60):
        print(client.post("http://shop/").json()["id"])
"""


def test_a_django_callee_defers_django_rq_and_warns_once_of_a_queue_that_is_imported_late(
    q: Queues, postgres: Postgres
) -> None:
    program = f"SOCKET, OPTIONS = {q.socket, conninfo_to_dict(postgres.conninfo)}{DJANGO_CALLEE}"
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False)
    assert [job.args for job in q.rq.jobs] == [("at the end",), ("plain",)], done.stderr
    assert q.rq.job_ids[-1] == done.stdout.strip()
    assert q.rq.scheduled_job_registry.count == 1
    assert re.findall(r"(\w+) was imported after", done.stderr) == ["huey"]


PYRAMID_CALLEE = """
import coordlib, httpx, transaction
from coordlib.contrib.httpx import Transport
from coordlib.contrib.web import WSGIMiddleware

def view(environ, start_response):
    with transaction.manager:
        start_response("200 OK", [])
    return []

with coordlib.local() as cluster:
    app = WSGIMiddleware(view, cluster, paths=["/"])
    client = httpx.Client(transport=Transport("http://shop", transport=httpx.WSGITransport(app)))
    for _ in range(2):
        with cluster.transaction(timeout=60):
            client.post("http://shop/").raise_for_status()
"""


def test_a_callee_warns_once_of_the_hooks_of_pyramids_transaction_manager() -> None:
    done = subprocess.run([sys.executable, "-c", PYRAMID_CALLEE], cwd=ROOT, capture_output=True, text=True, check=True)
    assert len(re.findall(r"has imported transaction.*after-commit hooks.*cluster\.on_commit", done.stderr)) == 1
