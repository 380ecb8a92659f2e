"""Tests of writes that start in a transaction but would not be part of it, and of `coordlib.independent`."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from contextvars import copy_context
from typing import Any

import httpx
import pytest
from asgiref.sync import async_to_sync
from sqlalchemy import Engine, create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

import coordlib
from coordlib.api.context.scope import Scope
from coordlib.contrib.httpx import Transport
from coordlib.databases import SQLAlchemy
from coordlib.errors import RefusalReason, TransactionAborted, UsageError
from tests.support.databases import sql
from tests.support.engines import Application, save

INSERT = "INSERT INTO item VALUES ('a')"
COUNT = "SELECT count(*) FROM item"

on_postgresql = pytest.mark.parametrize("app", ["psycopg", "psycopg2"], indirect=True)
on_one_driver = pytest.mark.parametrize("app", ["psycopg"], indirect=True)


@pytest.fixture
def other(app: Application) -> Engine:
    """Return an engine that is not registered."""
    engine = create_engine(app.url)
    app.db.stack.callback(engine.dispose)
    return engine


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(2) as pool:
        yield pool


def execute(engine: Engine, statement: str) -> Any:
    with engine.begin() as connection:
        result = connection.execute(text(statement))
        return result.scalar() if result.returns_rows else None


def create_functions(app: Application) -> None:
    sql(app.db.observer, "CREATE OR REPLACE FUNCTION answer() RETURNS int LANGUAGE sql AS 'SELECT 42'")
    sql(app.db.observer, f"CREATE OR REPLACE FUNCTION add_a() RETURNS void LANGUAGE sql AS $${INSERT}$$")


# --- engines that are not registered ----------------------------------------------------------------------


@pytest.mark.parametrize("statement", [INSERT, "SELECT name FROM item FOR UPDATE"])
def test_an_unregistered_engine_can_read_but_not_write_or_lock(app: Application, other: Engine, statement: str) -> None:
    with app.committing():
        assert execute(other, COUNT) == 0
    with app.refusing("coordlib.independent"):
        execute(other, statement)
    assert app.db.rows() == []


RAW_WRITES: dict[str, Callable[[Any], object]] = {
    "cursor": lambda raw: sql(raw, INSERT),
    "shortcut": lambda raw: raw.execute(INSERT),
    "driver": lambda raw: sql(raw.driver_connection, INSERT),
    "old name": lambda raw: sql(raw.connection, INSERT),
    "cursor's connection": lambda raw: sql(raw.cursor().connection, INSERT),
}


@on_one_driver
@pytest.mark.parametrize("way", RAW_WRITES)
def test_a_write_on_a_raw_connection_follows_the_outcome_or_is_refused(
    app: Application, other: Engine, way: str
) -> None:
    with app.refusing("not registered"), closing(other.raw_connection()) as raw:
        RAW_WRITES[way](raw)
    for block, rows in (app.aborting, []), (app.committing, ["a"]):
        with block(), app.engine.raw_connection() as raw:
            RAW_WRITES[way](raw)
            raw.commit()
        assert app.db.rows() == rows


@on_postgresql
def test_an_unregistered_engine_cannot_commit_an_unseen_write(app: Application, other: Engine) -> None:
    with other.connect() as connection:
        with app.refusing("not registered"), connection.begin():
            sql(connection.connection.dbapi_connection, INSERT)
        assert connection.scalar(text(COUNT)) == 0


RAW_CURSORS: dict[str, Callable[[Any], Any]] = {
    "pooled": lambda raw: raw.cursor(),
    "driver": lambda raw: raw.driver_connection.cursor(),
}


@pytest.mark.parametrize("way", RAW_CURSORS)
@pytest.mark.parametrize("has_committed", [False, True])
def test_an_unseen_write_on_a_cursor_from_before_the_transaction_is_refused(
    app: Application, way: str, has_committed: bool
) -> None:
    with closing(app.engine.raw_connection()) as raw:
        cursor = RAW_CURSORS[way](raw)
        if has_committed:
            raw.commit()
        with app.refusing("before the transaction began"):
            cursor.execute(INSERT)
            raw.commit()


@pytest.mark.parametrize("way", RAW_CURSORS)
def test_a_session_with_an_unseen_write_can_join_only_after_it_has_committed(app: Application, way: str) -> None:
    with Session(app.engine) as session:
        RAW_CURSORS[way](session.connection().connection).execute(INSERT)
        assert session.scalar(text(COUNT)) == 1
        with app.refusing("before the transaction began"):
            session.scalar(text(COUNT))
        session.commit()
        with app.committing():
            session.execute(text("INSERT INTO item VALUES ('b')"))
            session.commit()
    assert app.db.rows() == ["a", "b"]


@pytest.mark.parametrize("way", RAW_CURSORS)
def test_a_cursor_from_before_the_transaction_follows_it_once_its_connection_has_joined(
    app: Application, way: str
) -> None:
    for block, rows in (app.aborting, []), (app.committing, ["a"]):
        raw = app.engine.raw_connection()
        cursor = RAW_CURSORS[way](raw)
        with block(), closing(raw):
            raw.commit()
            cursor.execute(INSERT)
            raw.commit()
        assert app.db.rows() == rows


@on_postgresql
@pytest.mark.parametrize("level", ["READ COMMITTED", "AUTOCOMMIT"])
def test_postgresql_decides_whether_a_function_writes(app: Application, other: Engine, level: str) -> None:
    create_functions(app)
    with other.connect().execution_options(isolation_level=level) as connection:
        with app.committing():
            assert connection.scalar(text("SELECT answer()")) == 42
        with app.refusing("not registered"):
            connection.execute(text("SELECT add_a()"))
        connection.execute(text(INSERT))
        connection.commit()
    assert app.db.rows() == ["a"]


@on_one_driver
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_an_asynchronous_engine_is_guarded_until_it_is_marked(app: Application, driver: str) -> None:
    create_functions(app)
    engine = create_async_engine(app.url.replace("psycopg", driver))

    async def write() -> None:
        async with app.cluster.transaction(), engine.begin() as connection:
            assert await connection.scalar(text("SELECT answer()")) == 42
            await connection.execute(text("SELECT add_a()"))

    async def main() -> None:
        with pytest.raises(UsageError, match="not registered"):
            await write()
        coordlib.independent(engine)
        await write()
        await engine.dispose()

    asyncio.run(main())
    assert app.db.rows() == ["a"]


@on_one_driver
def test_an_advisory_lock_that_ends_with_its_connection_aborts_the_transaction(app: Application, other: Engine) -> None:
    with pytest.raises(TransactionAborted, match="advisory lock"), app.committing():
        execute(other, "SELECT pg_advisory_lock(7)")
        save(app.session(), "a")
        other.dispose()


# --- thread pools -----------------------------------------------------------------------------------------


def client() -> httpx.Client:
    return httpx.Client(
        transport=Transport("http://shop", transport=httpx.MockTransport(lambda _: httpx.Response(200)))
    )


JOBS: dict[str, Callable[[Application], object]] = {
    "session": lambda app: save(app.session(), "a"),
    "map": lambda app: app.cluster.map("jobs").put("a", 1),
    "transaction": lambda app: app.cluster.transactional(execute)(app.engine, INSERT),
    "request": lambda app: client().post("http://shop/"),
    "hook": lambda app: app.cluster.on_commit(lambda: execute(app.engine, INSERT)),
}


@on_one_driver
@pytest.mark.parametrize("job", JOBS)
def test_a_job_that_writes_aborts_its_transaction_even_if_its_error_is_never_read(
    app: Application, pool: ThreadPoolExecutor, job: str, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(TransactionAborted, match="thread pool"), app.committing():
        pool.submit(lambda: pool.submit(JOBS[job], app).exception()).result()
    assert (app.db.rows(), list(app.cluster.map("jobs"))) == ([], [])
    assert "coordlib.independent(pool)" in caplog.text
    pool.submit(JOBS[job], app).result()


def test_a_job_can_read_unless_it_would_miss_the_transactions_writes(
    app: Application, pool: ThreadPoolExecutor
) -> None:
    with app.committing():
        assert pool.submit(execute, app.engine, COUNT).result() == 0
    with app.refusing("thread pool"):
        save(app.session(), "a")
        pool.submit(execute, app.engine, COUNT).result()


@on_one_driver
def test_a_job_takes_part_if_it_gets_the_context_or_the_enlisted_session(
    app: Application, pool: ThreadPoolExecutor
) -> None:
    for block, rows in (app.aborting, []), (app.committing, ["a", "b"]):
        with block() as tx:
            pool.submit(copy_context().run, save, app.session(), "a").result()
            pool.submit(save, tx.enlist(app.resource), "b").result()
        assert app.db.rows() == rows


@on_one_driver
@pytest.mark.parametrize("is_committed", [False, True])
def test_a_job_that_writes_after_the_vote_follows_the_outcome(
    app: Application, pool: ThreadPoolExecutor, is_committed: bool
) -> None:
    has_voted, jobs = threading.Event(), list[Future[Any]]()
    with app.committing() if is_committed else app.aborting():
        app.call(lambda: jobs.append(pool.submit(lambda: has_voted.wait(60) and execute(app.engine, INSERT))))
        has_voted.set()
    assert (jobs[0].exception() is None, app.db.rows()) == (is_committed, ["a"] * is_committed)


def test_a_job_whose_refusal_comes_too_late_to_abort_is_not_lost(
    cluster: coordlib.Cluster, pool: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_refusing, has_committed, refuse = threading.Event(), threading.Event(), Scope.refuse

    def refuse_late(scope: Scope, reason: RefusalReason, why: str) -> UsageError:
        is_refusing.set()
        has_committed.wait(60)
        return refuse(scope, reason, why)

    monkeypatch.setattr(Scope, "refuse", refuse_late)
    with cluster.transaction():
        job = pool.submit(cluster.map("jobs").put, "a", 1)
        is_refusing.wait(60)
    has_committed.set()
    assert (job.exception(), list(cluster.map("jobs"))) == (None, ["a"])


def test_the_callback_of_a_job_cannot_write_either(cluster: coordlib.Cluster) -> None:
    may_finish = threading.Event()
    with pytest.raises(TransactionAborted, match="thread pool"), cluster.transaction(), ThreadPoolExecutor() as pool:
        pool.submit(may_finish.wait, 60).add_done_callback(lambda _: cluster.map("jobs").put("a", 1))
        may_finish.set()
    assert list(cluster.map("jobs")) == []


def test_a_request_can_be_exempted_around_and_inside_a_job(cluster: coordlib.Cluster, pool: ThreadPoolExecutor) -> None:
    def look_up() -> None:
        with coordlib.independent():
            client().get("http://shop/")

    with cluster.transaction():
        with coordlib.independent():
            pool.submit(client().get, "http://shop/").result()
        pool.submit(look_up).result()


@on_one_driver
def test_asgirefs_thread_pool_does_not_leave_the_calling_thread_marked(app: Application) -> None:
    with app.aborting():
        async_to_sync(asyncio.sleep)(0)
    save(app.session(), "a")


# --- independent work -------------------------------------------------------------------------------------


def test_independent_work_survives_an_abort(app: Application, other: Engine, pool: ThreadPoolExecutor) -> None:
    with app.aborting():
        save(session := app.session(), "aborted")
        with coordlib.independent():
            assert not app.cluster.in_transaction()
            app.cluster.map("log")["block"] = 1
            save(session, "block")
            pool.submit(save, app.session(), "job").result()
        execute(coordlib.independent(other).execution_options(logging_token="copy"), INSERT)
        coordlib.independent(pool).submit(save, app.session(), "pool").result()
        save(session, "also aborted")
    assert (app.db.rows(), list(app.cluster.map("log"))) == (["a", "block", "job", "pool"], ["block"])


@on_one_driver
def test_an_engine_cannot_be_both_registered_and_independent(app: Application, other: Engine) -> None:
    with pytest.raises(UsageError, match="create_engine"):
        coordlib.independent(app.engine.execution_options(logging_token="copy"))
    with pytest.raises(UsageError, match="cannot be registered"):
        app.cluster.resource(SQLAlchemy("other", coordlib.independent(other)))


@pytest.mark.parametrize("target", [None, print])
def test_independent_rejects_what_it_cannot_mark(target: object) -> None:
    with pytest.raises(UsageError, match="none of them"):
        coordlib.independent(target)
