"""Tests of projections whose handlers use a registered ORM. Each event must count once, or the write be refused."""

from __future__ import annotations

import asyncio
import signal
import sqlite3
from collections.abc import Callable
from contextlib import closing, nullcontext, suppress
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from django.db import connection
from sqlalchemy import NullPool, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import coordlib
from coordlib.databases import AsyncSQLAlchemy
from coordlib.errors import UsageError
from tests.support.clusters import environment_of
from tests.support.databases import Postgres, sql
from tests.support.engines import Application, Order, save
from tests.support.programs import Program, until

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")

INSERT = "INSERT INTO item VALUES ('a')"
COUNT = "SELECT count(*) FROM item"

on_one_driver = pytest.mark.parametrize("app", ["psycopg"], indirect=True)


def is_refused(cluster: coordlib.Cluster, handler: Callable[..., object], into: Any) -> bool:
    """Run a new projection over one new event, and return True if it is refused instead of being applied."""
    name = f"view-{uuid4().hex}"
    position = cluster.stream("till").append((name, {})).position
    with cluster.projection(name, {name: lambda _, *cursor: handler(*cursor)}, into=into, timeout=60) as projection:
        until(lambda: projection.error or projection.position() == position)
        error = projection.error
    if error is not None and not (isinstance(error, UsageError) and "only through the cursor" in str(error)):
        raise error
    return error is not None


@pytest.fixture
def view(tmp_path: Path) -> Any:
    return lambda: sqlite3.connect(tmp_path / "view.db")


def execute(app: Application, statement: str) -> None:
    with Session(app.engine) as session, session.begin():
        session.execute(text(statement))


def test_a_handler_may_read_through_sqlalchemy_but_not_write(app: Application, view: Any) -> None:
    assert not is_refused(app.cluster, lambda _: execute(app, "SELECT name FROM item FOR UPDATE"), view)
    assert is_refused(app.cluster, lambda _: save(app.session(), "a"), view)
    assert app.db.rows() == []


@on_one_driver
def test_indirect_writes_are_refused_too(app: Application, view: Any) -> None:
    sql(app.db.observer, f"CREATE OR REPLACE FUNCTION add_a() RETURNS void LANGUAGE sql AS $${INSERT}$$")
    database = app.db.register(app.cluster, app.db.make("plain"))

    def ignore_the_error(_: object) -> None:
        with suppress(UsageError):
            execute(app, INSERT)

    def use_a_raw_connection(_: object) -> None:
        with closing(app.engine.raw_connection()) as raw:
            raw.execute(INSERT)
            raw.commit()

    def enlist(statement: str) -> None:
        with app.committing() as tx:
            sql(tx.enlist(database), statement)

    def leave_the_flush_to_a_transaction(_: object) -> None:
        with app.committing() as tx:
            tx.enlist(app.resource).add(Order(name="a"))

    for handler in (ignore_the_error, use_a_raw_connection, leave_the_flush_to_a_transaction):
        assert is_refused(app.cluster, handler, view), handler
    assert is_refused(app.cluster, lambda _: execute(app, "SELECT add_a()"), view)
    assert is_refused(app.cluster, lambda _: enlist(INSERT), view)
    assert not is_refused(app.cluster, lambda _: enlist(COUNT), view)
    assert app.db.rows() == []


@on_one_driver
def test_the_cursor_independent_work_and_a_projection_without_a_view_may_write(app: Application) -> None:
    sql(app.db.observer, "CREATE OR REPLACE FUNCTION answer() RETURNS int LANGUAGE sql AS 'SELECT 42'")

    def handle(cursor: Any) -> None:
        execute(app, "SELECT answer()")
        cursor.execute(INSERT)
        with coordlib.independent():
            save(app.session(), "b")

    assert not is_refused(app.cluster, handle, app.engine.raw_connection)
    assert not is_refused(app.cluster, lambda: save(app.session(), "c"), None)
    assert app.db.rows() == ["a", "b", "c"]


@pytest.mark.parametrize(("driver", "has_transaction"), [("asyncpg", False), ("psycopg", False), ("asyncpg", True)])
def test_a_handler_may_read_through_an_async_engine_but_not_write(
    postgres: Postgres, view: Any, driver: str, has_transaction: bool
) -> None:
    engine = create_async_engine(postgres.url.replace("psycopg", driver), poolclass=NullPool)

    async def run(cluster: coordlib.AsyncCluster, statement: str) -> None:
        block = cluster.transaction() if has_transaction else nullcontext()
        async with block, AsyncSession(engine) as session, session.begin():
            await session.execute(text(statement))

    async def main(resource: AsyncSQLAlchemy) -> None:
        loop = asyncio.get_running_loop()

        def handle(event: Any, _: object) -> None:
            asyncio.run_coroutine_threadsafe(run(cluster, event.data["sql"]), loop).result()

        async with coordlib.AsyncCluster.local() as cluster:
            cluster.resource(resource)
            await cluster.stream("till").append([("Ran", {"sql": COUNT}), ("Ran", {"sql": INSERT})])
            async with cluster.projection("view", {"Ran": handle}, into=view, timeout=60) as projection:
                await asyncio.to_thread(until, lambda: projection.error or postgres.rows())
                assert "only through the cursor" in str(projection.error)
                assert await projection.position() == 1

    with closing(AsyncSQLAlchemy("items", engine, is_durable=False)) as resource:
        asyncio.run(main(resource))
    assert postgres.rows() == []


def test_a_handler_may_read_through_django_but_not_write(cluster: coordlib.Cluster, register: Any, view: Any) -> None:
    def connect() -> Any:
        return connection.get_new_connection(connection.get_connection_params())

    def write(_: object) -> None:
        sql(connection, "INSERT INTO django_row VALUES ('orm')")

    def read_and_use_the_cursor(cursor: Any) -> None:
        sql(connection, "SELECT name FROM django_row")
        cursor.execute("INSERT INTO django_row VALUES ('cursor')")

    register()
    assert is_refused(cluster, write, view)
    assert is_refused(cluster, cluster.transactional(write), view)
    assert not is_refused(cluster, read_and_use_the_cursor, connect)
    assert sql(connection, "SELECT name FROM django_row") == [("cursor",)]


MANAGEMENT_COMMAND = """
import django, sqlite3
from django.conf import settings
from django.db import connection
from tests.support.programs import until

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}, SETTING)
django.setup()
handlers = {"Sold": lambda *_: connection.cursor().execute("CREATE TABLE sales (total int)")}
with coordlib.local() as local:
    local.stream("till").append(("Sold", {}))
    with local.projection("sales", handlers, into=lambda: sqlite3.connect(os.environ["VIEW"])) as sales:
        until(lambda: sales.error or sales.position())
        print(sales.error, flush=True)
"""


@pytest.mark.parametrize(
    ("setting", "error"),
    [
        ('MIDDLEWARE=["coordlib.contrib.django.TransactionMiddleware"]', "only through the cursor"),
        ('COORDLIB_DATABASES={"default": {}}', "only through the cursor"),
        ("MIDDLEWARE=[]", "None"),
    ],
)
def test_a_database_in_djangos_settings_counts_as_registered_in_a_management_command(
    setting: str, error: str, tmp_path: Path
) -> None:
    environment = {**environment_of(tmp_path), "VIEW": str(tmp_path / "view.db")}
    with Program(MANAGEMENT_COMMAND.replace("SETTING", setting), environment) as command:
        assert error in command.line()


WORKER = """
import signal
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session
from coordlib.databases import SQLAlchemy
from coordlib.databases.orm import OrmBranch

def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)

def sold(event, _):
    with Session(engine) as session, session.begin():
        session.execute(text("INSERT INTO item VALUES (:name)"), {"name": f"{event.position}/{os.urandom(4).hex()}"})
    match os.environ["DEATH"], event.position:
        case "in a handler", 5:
            die()
        case "after preparing", 15:
            OrmBranch._voted = die
        case "after the decision", 15:
            OrmBranch.commit = OrmBranch.commit_stages = die

engine = create_engine(os.environ["URL"])
cluster.resource(SQLAlchemy("orders", engine, is_durable=False))
last = cluster.stream("till").append([("Sold", {})] * 20)
with cluster.projection("sales", {"Sold": sold}, into=cluster.map("sales")) as sales:
    print(sales.wait(last.position, timeout=60), flush=True)
    signal.pause()
"""


@pytest.mark.slow
def test_an_orm_in_a_projection_into_a_map_counts_each_event_once_when_workers_are_killed(
    postgres: Postgres, tmp_path: Path
) -> None:
    environment = {**environment_of(tmp_path), "COORDLIB_SESSION_TTL": "2", "URL": postgres.url}
    for death in ("in a handler", "after preparing", "after the decision"):
        with Program(WORKER, environment | {"DEATH": death}) as worker:
            assert worker.process.wait(60) == -signal.SIGKILL
    with Program(WORKER, environment | {"DEATH": "never"}) as worker:
        assert worker.line() == "True"
        until(lambda: not postgres.prepared(), 60)
    assert sorted(int(name.partition("/")[0]) for name in postgres.rows()) == list(range(1, 81))
