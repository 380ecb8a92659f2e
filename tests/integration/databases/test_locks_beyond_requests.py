"""A lock from `acquire()` covers the request or task that took it, but not the later work of that thread."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import celery
import flask
import pytest
from celery.app.trace import build_tracer
from django.conf import settings
from django.core.signals import request_finished
from sqlalchemy import Connection, create_engine, text

import coordlib

type Work = Callable[[], object]


def in_django(work: Work) -> None:
    if not settings.configured:
        settings.configure(LOGGING_CONFIG=None, TIME_ZONE="UTC")
    work()
    request_finished.send(None)


def in_flask(work: Work) -> None:
    with flask.Flask(__name__).test_request_context():
        work()


def in_celery(work: Work, *, is_eager: bool = False) -> None:
    with celery.Celery(set_as_current=False) as app:

        @app.task(shared=False, lazy=False)
        def task() -> None:
            work()

        if is_eager:
            task.apply(throw=True)
        else:  # this is how a worker runs a task
            build_tracer(task.name, task, app=app, propagate=True)("id", (), {}, {})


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


@pytest.mark.parametrize("serve", [in_django, in_flask, in_celery])
def test_a_lock_that_is_handed_over_does_not_fail_the_next_request(
    cluster: coordlib.Cluster, db: Connection, serve: Callable[[Work], None]
) -> None:
    lock = cluster.lock("export")
    serve(lock.acquire)
    insert(db)
    with ThreadPoolExecutor() as pool:
        pool.submit(lock.release).result()
    db.commit()
    assert db.scalar(text("SELECT count(*) FROM item")) == 1


@pytest.mark.parametrize("serve", [in_django, in_flask, in_celery])
def test_a_block_around_a_request_still_covers_what_follows(
    cluster: coordlib.Cluster, db: Connection, serve: Callable[[Work], None]
) -> None:
    with pytest.raises(coordlib.UsageError, match="was released before"), cluster.lock("export"):
        serve(list)
        insert(db)


def test_an_eager_task_does_not_end_its_callers_request(cluster: coordlib.Cluster, db: Connection) -> None:
    lock = cluster.lock("export")
    lock.acquire()
    in_celery(list, is_eager=True)
    insert(db)
    with pytest.raises(coordlib.UsageError, match="was released before"):
        lock.release()
