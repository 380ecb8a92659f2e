"""A lock from `acquire()` covers the request or task that took it, but not the later work of that thread."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import celery
import dramatiq
import flask
import huey
import pytest
from celery.app.trace import build_tracer
from django.conf import settings
from django.core.signals import request_finished, request_started
from dramatiq.brokers.stub import StubBroker
from sqlalchemy import Connection, create_engine, text

import coordlib

type Work = Callable[[], object]


def in_django(work: Work) -> None:
    if not settings.configured:
        settings.configure(LOGGING_CONFIG=None, TIME_ZONE="UTC")
    request_started.send(None)
    work()
    request_finished.send(None)


def in_flask(work: Work) -> None:
    app = flask.Flask(__name__)
    app.testing = True
    app.get("/", endpoint="work")(lambda: str(work()))
    app.test_client().get("/")


def in_celery(work: Work, *, is_eager: bool = False) -> None:
    with celery.Celery(set_as_current=False) as app:

        @app.task(shared=False, lazy=False)
        def task() -> None:
            work()

        if is_eager:
            task.apply(throw=True)
        else:  # this is how a worker runs a task
            build_tracer(task.name, task, app=app, propagate=True)("id", (), {}, {})


def in_huey(work: Work) -> None:
    queue = huey.MemoryHuey()
    result = queue.task(name="work")(lambda: str(work()))()
    worker, _ = queue.create_consumer().worker_threads[0]
    worker.loop()
    assert result.get() is not None


@pytest.fixture
def db(tmp_path: Path) -> Iterator[Connection]:
    engine = create_engine(f"sqlite:///{tmp_path}/shop")
    with engine.connect() as connection:
        connection.execute(text("CREATE TABLE item (name TEXT)"))
        connection.commit()
        yield connection
    engine.dispose()


def insert(db: Connection) -> None:
    db.execute(text("INSERT INTO item VALUES ('a')"))


@pytest.mark.parametrize("serve", [in_django, in_flask, in_celery, in_huey])
def test_a_lock_that_is_handed_over_does_not_cover_the_next_request(
    cluster: coordlib.Cluster, db: Connection, serve: Callable[[Work], None]
) -> None:
    lock = cluster.lock("export")
    serve(lock.acquire)
    serve(lambda: insert(db))
    with ThreadPoolExecutor() as pool:
        pool.submit(lock.release).result()
    assert not lock.locked()
    db.commit()
    assert db.scalar(text("SELECT count(*) FROM item")) == 1


def test_a_lock_that_is_handed_over_does_not_cover_the_next_message(cluster: coordlib.Cluster, db: Connection) -> None:
    lock = cluster.lock("export")
    steps = [lock.acquire, lambda: insert(db)]
    broker = StubBroker(middleware=[])

    @dramatiq.actor(broker=broker)
    def actor() -> None:
        steps.pop(0)()

    worker = dramatiq.Worker(broker, worker_threads=1, worker_timeout=10)
    worker.start()
    try:
        actor.send()
        actor.send()
        broker.join(actor.queue_name, fail_fast=True)
        lock.release()
    finally:
        worker.stop()
    assert not lock.locked()
    db.commit()
    assert db.scalar(text("SELECT count(*) FROM item")) == 1


@pytest.mark.parametrize("serve", [in_django, in_flask, in_celery, in_huey])
def test_a_block_around_several_requests_covers_them(
    cluster: coordlib.Cluster, db: Connection, serve: Callable[[Work], None]
) -> None:
    with cluster.lock("export"):
        serve(list)
        serve(lambda: insert(db))
    assert cluster.lock("export").locked()


def test_a_lock_that_a_pool_has_handed_over_waits_for_the_commit_of_its_next_job(
    cluster: coordlib.Cluster, db: Connection
) -> None:
    lock = cluster.lock("export")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lock.acquire).result()
        pool.submit(insert, db).result()
        lock.release()
        assert cluster.lock("export").acquire(blocking=False) is None  # the transaction is not this thread's
        pool.submit(db.commit).result()
    assert not lock.locked()


def render_twice() -> None:
    for _ in range(2):
        with flask.Flask(__name__).test_request_context():
            in_celery(list, is_eager=True)


@pytest.mark.parametrize("detour", [render_twice, lambda: in_django(list)], ids=["eager tasks", "test client"])
def test_a_request_inside_a_job_does_not_uncover_it(cluster: coordlib.Cluster, db: Connection, detour: Work) -> None:
    lock = cluster.lock("export")
    lock.acquire()
    detour()
    insert(db)
    lock.release()
    assert lock.locked()
