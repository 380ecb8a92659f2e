"""Check that an error says so if, and only if, the transaction's timeout has caused it."""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from contextlib import closing, suppress
from pathlib import Path
from traceback import format_exception_only
from typing import Any

import flask
import psycopg
import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine

import coordlib
from coordlib.api.consumers.tables import Checkpoint, DatabaseView
from coordlib.databases import AsyncSQLAlchemy, SQLite
from tests.support.databases import INSERT, AnyDatabase, Postgres, sql
from tests.support.engines import Application, save
from tests.support.programs import until

TIMES = " s, with a timeout of "
TIMEOUT = 0.5


def is_explained(error: BaseException) -> bool:
    return "".join(format_exception_only(error)).count(TIMES) == 1


def lock_row(db: AnyDatabase) -> None:
    sql(db.stack.enter_context(closing(db.connect())), INSERT, "locked")


def wait_until_disconnected(postgres: Postgres, connection: Any) -> None:
    session = postgres.session_of(connection)
    until(lambda: not sql(postgres.observer, "SELECT 1 FROM pg_stat_activity WHERE pid = %s", session))


def test_a_wait_for_a_row_keeps_its_error_class_and_is_explained_once(app: Application) -> None:
    lock_row(app.db)
    with pytest.raises(DBAPIError) as caught, app.cluster.transaction(timeout=TIMEOUT), app.cluster.transaction():
        app.session().execute(text("INSERT INTO item VALUES ('locked')"))
    assert is_explained(caught.value)


def test_an_endless_loop_of_quick_statements_is_explained(app: Application) -> None:
    @app.cluster.transactional(timeout=TIMEOUT)
    def loop() -> None:
        session = app.session()
        until(lambda: session.scalar(text("SELECT 0")))

    with pytest.raises(DBAPIError, match=TIMES):
        loop()


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_a_slow_statement_in_a_task_group_is_explained(postgres: Postgres, driver: str) -> None:
    async def main() -> None:
        engine = create_async_engine(postgres.url.replace("psycopg", driver))
        with closing(AsyncSQLAlchemy("orders", engine, is_durable=False)) as orders:
            async with coordlib.AsyncCluster.local(transaction_timeout=TIMEOUT) as cluster:
                cluster.resource(orders)
                with pytest.raises(ExceptionGroup) as caught:
                    async with cluster.transaction() as tx, asyncio.TaskGroup() as tasks:
                        tasks.create_task((await tx.enlist(orders)).execute(text("SELECT pg_sleep(60)")))
        await engine.dispose()
        assert is_explained(caught.value.exceptions[0])

    asyncio.run(main())


def test_an_interrupted_sqlite_statement_is_explained(cluster: coordlib.Cluster, tmp_path: Path) -> None:
    with (
        closing(cluster.resource(SQLite("notes", tmp_path / "notes.db"))) as notes,
        pytest.raises(sqlite3.OperationalError, match=TIMES),
        cluster.transaction(timeout=TIMEOUT) as tx,
    ):
        tx.enlist(notes).execute("WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x FROM c) SELECT count(*) FROM c")


def test_a_late_commit_is_explained(cluster: coordlib.Cluster) -> None:
    with pytest.raises(coordlib.TransactionAborted, match=TIMES), cluster.transaction(timeout=0.01) as tx:
        until(lambda: not tx.remaining())


@pytest.mark.parametrize("is_callee", [False, True])
def test_a_web_framework_logs_the_explanation(
    cluster: coordlib.Cluster, postgres: Postgres, caplog: pytest.LogCaptureFixture, is_callee: bool
) -> None:
    app, site = Application(cluster, postgres, "psycopg"), flask.Flask("shop")
    site.get("/")(lambda: save(app.session(), "locked").name)
    lock_row(postgres)

    def request() -> None:
        assert site.test_client().get("/").status_code == 500

    with pytest.raises(coordlib.TransactionAborted, match=TIMES), cluster.transaction(timeout=1):
        app.call(request) if is_callee else request()
    assert TIMES in caplog.text


def test_both_a_service_and_its_caller_get_the_explanation(
    cluster: coordlib.Cluster, postgres: Postgres, caplog: pytest.LogCaptureFixture
) -> None:
    orders = postgres.register(cluster, postgres.make())

    @cluster.participant("reports")
    class Reports:
        def build(self) -> None:
            cluster.current_transaction().enlist(orders).execute("SELECT pg_sleep(60)")

    cluster.host_services()
    with pytest.raises(coordlib.TransactionAborted, match=TIMES), cluster.transaction(timeout=1):
        cluster.service("reports").call("build")
    until(lambda: TIMES in caplog.text)


def test_a_pause_in_a_projection_is_explained(postgres: Postgres) -> None:
    with closing(DatabaseView("paused", postgres.connect, 60)) as view:
        view.prepare()
    with closing(DatabaseView("paused", postgres.connect, TIMEOUT)) as view, pytest.raises(psycopg.Error, match=TIMES):
        view.advance(
            Checkpoint(), Checkpoint(1), lambda cursor: wait_until_disconnected(postgres, cursor.connection), None
        )


def test_the_applications_own_statement_timeout_is_not_blamed_on_the_transaction(
    cluster: coordlib.Cluster, postgres: Postgres
) -> None:
    orders = postgres.register(cluster, postgres.make())
    with pytest.raises(psycopg.errors.QueryCanceled) as caught, cluster.transaction(timeout=60) as tx:
        tx.enlist(orders).execute("SET LOCAL statement_timeout = 10; SELECT pg_sleep(60)")
    assert not is_explained(caught.value)


@pytest.mark.parametrize(
    "error", [KeyError("bug"), psycopg.errors.UniqueViolation(), psycopg.OperationalError("connection refused")]
)
def test_an_unrelated_error_after_the_deadline_is_not_blamed_on_it(
    cluster: coordlib.Cluster, postgres: Postgres, error: Exception
) -> None:
    orders = postgres.register(cluster, postgres.make())
    with suppress(type(error)), cluster.transaction(timeout=TIMEOUT) as tx:
        wait_until_disconnected(postgres, tx.enlist(orders))
        raise error
    assert not is_explained(error)


def test_a_deadlock_with_a_lock_of_the_application_is_reported_with_one_id_on_both_sides(
    app: Application, caplog: pytest.LogCaptureFixture
) -> None:
    files, site = threading.Lock(), flask.Flask("shop")
    sql(app.db.observer, INSERT, "a")

    def neighbour() -> None:
        try:
            sql(app.db.observer, "SELECT 1 FROM item FOR UPDATE")
        finally:
            files.release()

    @site.get("/")
    def view() -> str:
        session = app.session()
        session.execute(text("UPDATE item SET name = 'b'"))
        files.acquire()  # on behalf of the neighbour, which gets there first
        threading.Thread(target=neighbour).start()
        with files:
            return save(session, "c").name

    with pytest.raises(coordlib.TransactionAborted) as caught, app.cluster.transaction(timeout=2):
        app.call(lambda: site.test_client().get("/"))
    assert is_explained(caught.value)
    events = {vars(record)["event"] for record in caplog.records if vars(record).get("gtid") == caught.value.gtid.hex()}
    assert events == {"transaction.late-call", "transaction.aborted"}
