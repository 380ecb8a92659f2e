"""Tests of `AsyncSession` in transactions, on psycopg and asyncpg, with a real PostgreSQL server."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing, nullcontext
from contextvars import Context
from functools import partial
from typing import Any, assert_type
from unittest.mock import AsyncMock

import httpx
import pytest
from fastapi import Depends, FastAPI, HTTPException, Response
from sqlalchemy import Column, MetaData, NullPool, Table, Text, select, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from sqlalchemy.util import await_only

from coordlib import AsyncCluster
from coordlib.contrib.httpx import AsyncTransport
from coordlib.contrib.web import ASGIMiddleware
from coordlib.databases.sqlalchemy.resource import AsyncSQLAlchemy
from coordlib.errors import TransactionAborted, TransactionConflict, UsageError
from tests.support.databases import Postgres, sql
from tests.support.notes_app.base import asgi_server

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")

Scenario = Callable[[AsyncCluster, AsyncSQLAlchemy], Awaitable[None]]
Run = Callable[..., list[str]]


class Base(DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "async_row"
    name: Mapped[str] = mapped_column(primary_key=True)
    number: Mapped[int | None]


@pytest.fixture(params=["psycopg", "asyncpg"])
def run(request: pytest.FixtureRequest, postgres: Postgres) -> Run:
    """
    Return a function that runs an async scenario against an empty table.

    The function passes its keyword arguments to `create_async_engine()`, and returns the names of the committed rows.
    """

    async def main(scenario: Scenario, options: dict[str, Any]) -> None:
        engine = create_async_engine(postgres.url.replace("psycopg", request.param), **options)
        with closing(AsyncSQLAlchemy("rows", engine, is_durable=False)) as rows:
            async with AsyncCluster.local() as cluster:
                await scenario(cluster, cluster.resource(rows))
        assert engine.pool.checkedout() == 0  # type: ignore[attr-defined]
        await engine.dispose()

    def run(scenario: Scenario, **options: Any) -> list[str]:
        postgres.observer.execute(
            "CREATE TABLE IF NOT EXISTS async_row (name text PRIMARY KEY, number int UNIQUE DEFERRABLE INITIALLY "
            "DEFERRED); DELETE FROM async_row"
        )
        asyncio.run(main(scenario, options))
        return [name for (name,) in sql(postgres.observer, "SELECT name FROM async_row ORDER BY name")]

    return run


def test_a_session_can_join_only_after_it_has_finished_streaming(run: Run) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        async with AsyncSession(rows.engine) as session:
            numbers = await session.stream_scalars(text("SELECT generate_series(1, 200)"))
            with pytest.raises(UsageError, match="server-side cursor"):
                async with cluster.transaction():
                    await session.get(Row, "a")
            assert len(await numbers.all()) == 200
            async with cluster.transaction():
                session.add(Row(name="a"))
                await session.commit()

    assert run(scenario) == ["a"]


@pytest.mark.parametrize("has_two_phases", [False, True])
def test_a_decorated_function_uses_the_session_of_its_transaction(run: Run, has_two_phases: bool) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        @cluster.transactional
        async def add(name: str, number: int) -> Row:
            session = await cluster.current_transaction().enlist(rows)
            assert_type(session, AsyncSession)
            session.add(row := Row(name=name, number=number))
            if has_two_phases:
                await cluster.map("m").put("last", number)
            return row

        # As with a plain session, the returned object can be read after the commit.
        assert (await add("a", 1)).number == 1
        # Violating a constraint raises `IntegrityError`, even if the constraint is deferred.
        for name, number in ("a", 2), ("b", 1):
            with pytest.raises(IntegrityError):
                await add(name, number)
        assert await cluster.map("m").get("last", 1) == 1
        await add("c", 3)
        with pytest.raises(UsageError, match="no transaction here"):
            cluster.current_transaction()
        async with AsyncSession(rows.engine) as session:  # the pool's connection works as before
            session.add(Row(name="rolled back"))
            await session.flush()

    assert run(scenario, pool_size=1, max_overflow=0) == ["a", "c"]


def test_concurrent_tasks_can_read_while_a_session_streams(run: Run) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        async def read() -> object:
            async with AsyncSession(rows.engine) as session:
                return await session.scalar(select(Row.name))

        async with cluster.transaction(), AsyncSession(rows.engine) as session:
            assert await asyncio.gather(*(read() for _ in range(3))) == [None] * 3
            session.add(Row(name="a"))
            await session.commit()
            assert [(name, await read()) async for name in await session.stream_scalars(select(Row.name))] == [
                ("a", "a")
            ]

    assert run(scenario, pool_size=1, max_overflow=0) == ["a"]


def test_the_drivers_connection_is_available_once_the_database_transaction_has_begun(run: Run) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        with pytest.raises(TransactionAborted):
            async with cluster.transaction() as tx, rows.engine.begin() as connection:
                raw: Any = await connection.get_raw_connection()
                with pytest.raises(UsageError, match="run a statement"):
                    await raw.driver_connection.execute("INSERT INTO async_row VALUES ('a')")
                await connection.execute(text("SELECT 1"))
                await raw.driver_connection.execute("INSERT INTO async_row VALUES ('b')")
                tx.doom()

    assert run(scenario) == []


def test_the_rows_of_a_drivers_block_are_saved_by_a_commit_or_else_the_transaction_aborts(run: Run) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        async def insert(*, commits: bool) -> None:
            async with cluster.transaction(), rows.engine.connect() as connection:
                await connection.execute(text("SELECT 1"))
                driver: Any = (await connection.get_raw_connection()).driver_connection
                await connection.commit()
                async with driver.transaction():
                    await driver.execute("INSERT INTO async_row VALUES ('a')")
                if commits:
                    await connection.begin()
                    await connection.commit()

        with pytest.raises(TransactionAborted, match="only a savepoint"):
            await insert(commits=False)
        await insert(commits=True)

    assert run(scenario) == ["a"]


@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE"])
def test_two_tasks_cannot_both_change_a_row_that_both_have_read(run: Run, level: str) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        both_have_read, writing = asyncio.Barrier(2), asyncio.Lock()

        async def debit() -> None:
            async with AsyncSession(rows.engine) as session:
                row = (await session.scalars(select(Row))).one()
                await both_have_read.wait()
                async with writing:
                    row.number = (row.number or 0) - 1
                    await session.commit()

        with pytest.raises(TransactionAborted, match="cannot overlap at REPEATABLE READ"):
            async with cluster.transaction():
                async with AsyncSession(rows.engine) as session, session.begin():
                    session.add(Row(name="a", number=10))
                await asyncio.gather(debit(), debit(), return_exceptions=True)

    assert run(scenario, isolation_level=level) == []


@pytest.mark.parametrize("run", ["asyncpg"], indirect=True)
def test_an_asyncpg_branch_commits_even_if_its_connection_fails_just_after_prepare(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        rollback = AsyncMock(side_effect=ConnectionResetError)
        with monkeypatch.context() as patch:
            async with cluster.transaction() as tx:
                session = await tx.enlist(rows)
                await session.execute(text("INSERT INTO async_row VALUES ('a')"))
                await cluster.map("m").put("k", 1)
                patch.setattr("asyncpg.transaction.Transaction.rollback", rollback)
        rollback.assert_awaited()
        async with cluster.transaction() as tx:
            (await tx.enlist(rows)).add(Row(name="b"))

    assert run(scenario, pool_size=1, max_overflow=0) == ["a", "b"]


@pytest.mark.parametrize("is_flushed", [False, True])
def test_a_fastapi_dependency_can_commit_after_the_handler_has_responded(run: Run, is_flushed: bool) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        async def open_session() -> AsyncIterator[AsyncSession]:
            async with AsyncSession(rows.engine) as session, session.begin():
                yield session

        async def add(name: str, session: Any = Depends(open_session)) -> Response:  # noqa: B008
            session.add(Row(name=name))
            if is_flushed:
                await session.flush()
            return Response(bytes(17 << 20) if name == "huge" else name)

        app = FastAPI()
        app.add_middleware(ASGIMiddleware, cluster=cluster, paths=["/"])
        app.post("/{name}")(add)
        client = httpx.AsyncClient(transport=AsyncTransport("http://rows", transport=asgi_server(app)))
        async with cluster.transaction():
            assert (await client.post("http://rows/a")).text == "a"
        for name, reason in ("a", "IntegrityError"), ("b", "doom"), ("huge", "uncommitted"):
            with pytest.raises(TransactionAborted, match=reason):
                async with cluster.transaction() as tx:
                    await client.post(f"http://rows/{name}")
                    if name == "b":
                        tx.doom()

    assert run(scenario) == ["a"]


def test_an_async_hook_runs_with_or_without_a_transaction(run: Run) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        calls = asyncio.Queue[str]()
        async with cluster.transaction():
            cluster.on_commit(partial(calls.put, "inside"))
            await calls.put("block")
        cluster.on_commit(partial(calls.put, "outside"))
        assert [await calls.get() for _ in range(3)] == ["block", "inside", "outside"]

    run(scenario)


def test_a_conflict_runs_the_function_again(run: Run) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        runs = 0

        async def execute(statement: str) -> None:
            async with rows.engine.begin() as connection:
                await connection.execute(text(statement))

        @cluster.transactional(retries=1)
        async def rename() -> None:
            nonlocal runs
            runs += 1
            session = await cluster.current_transaction().enlist(rows)
            row = await session.get_one(Row, "a")
            if runs == 1:
                await asyncio.create_task(execute("UPDATE async_row SET number = 5"), context=Context())
            row.name = f"run {runs}"

        await execute("INSERT INTO async_row VALUES ('a')")
        await rename()

    assert run(scenario, isolation_level="REPEATABLE READ") == ["run 2"]


def test_a_cancelled_task_rolls_back(run: Run) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(None) as timeout, cluster.transaction() as tx:
                session = await tx.enlist(rows)
                await session.execute(text("INSERT INTO async_row VALUES ('a')"))
                timeout.reschedule(0)
                await session.execute(text("SELECT pg_sleep(1)"))

    assert run(scenario) == []


def test_a_block_that_exits_after_its_deadline_raises_transaction_aborted_not_a_driver_error(run: Run) -> None:
    """By the deadline, the server may have closed the connection, so a flush would raise a driver error."""

    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        with pytest.raises(TransactionAborted, match="deadline"):
            async with cluster.transaction(timeout=60) as tx:
                session = await tx.enlist(rows)
                await session.execute(text("SET LOCAL idle_in_transaction_session_timeout = 1"))
                session.add(Row(name="a", number=2**40))  # makes a flush fail even if the connection is still open
                tx._scope.buffer.expires_ms = 0

    assert run(scenario) == []


def test_an_async_service_uses_the_session_of_its_callers_transaction(run: Run) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        @cluster.participant("rows")
        class Rows:
            async def add(self, name: str) -> None:
                (await cluster.current_transaction().enlist(rows)).add(Row(name=name))

        await cluster.host_services()
        async with cluster.transaction():
            await cluster.service("rows").add("a")
            await cluster.map("m").put("k", 1)

    assert run(scenario) == ["a"]


def test_a_prepared_branch_outlives_its_connection(run: Run, postgres: Postgres) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        async with cluster.transaction():
            call = await cluster.export_transaction("call")
            async with await cluster.join_transaction(call.header, "call") as callee, rows.engine.begin() as connection:
                server = await connection.scalar(text("INSERT INTO async_row VALUES ('a') RETURNING pg_backend_pid()"))
            call.receive(callee.vote)
            await asyncio.to_thread(postgres.disconnect, server)

    assert run(scenario) == ["a"]


@pytest.mark.parametrize("write", ["", "session", "driver"])
def test_a_404_after_a_row_lock_aborts_the_caller_only_if_the_endpoint_has_written(
    run: Run, postgres: Postgres, write: str
) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        app, insert = FastAPI(), "INSERT INTO async_row VALUES ('b')"
        sql(postgres.observer, "INSERT INTO async_row VALUES ('a')")

        @app.post("/")
        async def endpoint() -> None:
            async with AsyncSession(rows.engine) as session:
                await session.execute(text("SELECT set_config('lock_timeout', '60s', true)"))
                await session.execute(text("SELECT 1 FROM async_row WHERE name IN ('a') FOR NO KEY UPDATE"))
                if write == "session":
                    await session.execute(text(insert))
                elif write == "driver":
                    pooled: Any = await (await session.connection()).get_raw_connection()
                    await pooled.driver_connection.execute(insert)
                raise HTTPException(404)

        callee = asgi_server(ASGIMiddleware(app, cluster, paths=["/"]))
        async with httpx.AsyncClient(transport=AsyncTransport("http://rows", transport=callee)) as client:
            with pytest.raises(TransactionAborted) if write else nullcontext():
                async with cluster.transaction():
                    for _ in range(1 if write else 2):
                        assert (await client.post("http://rows/")).status_code == 404
                        assert sql(postgres.observer, "SELECT name FROM async_row FOR UPDATE NOWAIT") == [("a",)]

    assert run(scenario) == ["a"]


def test_a_dead_connection_is_discarded_from_the_pool(run: Run, postgres: Postgres) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        async with cluster.transaction() as tx:
            postgres_pid = await (await tx.enlist(rows)).scalar(text("SELECT pg_backend_pid()"))
        await asyncio.to_thread(postgres.disconnect, postgres_pid)
        with pytest.raises(DBAPIError):
            async with cluster.transaction() as tx:
                await (await tx.enlist(rows)).execute(text("SELECT 1"))
        async with cluster.transaction() as tx:
            (await tx.enlist(rows)).add(Row(name="a"))

    assert run(scenario, pool_size=1, max_overflow=0) == ["a"]


def test_losing_the_connection_before_the_vote_aborts_the_transaction(run: Run, postgres: Postgres) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        with pytest.raises(TransactionAborted, match="'rows'"):
            async with cluster.transaction():
                await cluster.map("m").put("k", 1)
                async with rows.engine.begin() as connection:
                    pid = await connection.scalar(text("INSERT INTO async_row VALUES ('a') RETURNING pg_backend_pid()"))
                postgres.disconnect(pid)  # blocks the event loop, so that the driver cannot notice yet
        assert await cluster.map("m").get("k") is None

    assert run(scenario) == []


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_acquiring_a_lock_after_a_statement_is_a_conflict_only_if_there_is_a_snapshot(
    run: Run, has_snapshot: bool
) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        with pytest.raises(TransactionConflict, match="had taken its snapshot") if has_snapshot else nullcontext():
            async with cluster.transaction() as tx:
                session = await tx.enlist(rows)
                await session.execute(select(Row))
                async with cluster.lock("rows"):
                    session.add(Row(name="a"))

    level = "REPEATABLE READ" if has_snapshot else "READ COMMITTED"
    assert run(scenario, isolation_level=level) == ([] if has_snapshot else ["a"])


def test_a_column_default_can_mint_an_id(run: Run) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        ids = cluster.ids()
        name = Column("name", Text, default=lambda: str(await_only(ids.mint())))
        async with cluster.transaction() as tx:
            await (await tx.enlist(rows)).execute(Table("async_row", MetaData(), name).insert())

    assert [name.isdecimal() for name in run(scenario)] == [True]


def test_an_advisory_lock_is_kept_on_the_sessions_connection_and_refused_on_another(
    run: Run, postgres: Postgres
) -> None:
    lock, unlock = (text(f"SELECT pg_advisory_{verb}(:key)").bindparams(key=7) for verb in ("lock", "unlock"))

    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        async with cluster.transaction() as tx:
            session = await tx.enlist(rows)
            await session.execute(lock)
            session.add(Row(name="kept"))
            assert await session.scalar(unlock)
            assert sql(postgres.observer, "SELECT pg_try_advisory_xact_lock(7)") == [(False,)]
            await cluster.map("m").put("k", 1)
        unregistered = create_async_engine(rows.engine.url, poolclass=NullPool)
        with pytest.raises(TransactionAborted, match="advisory lock"):
            async with cluster.transaction() as tx, unregistered.connect() as other:
                await other.execute(lock)
                session = await tx.enlist(rows)
                session.add(Row(name="refused"))
                await session.flush()
                await other.execute(unlock)

    assert run(scenario) == ["kept"]


@pytest.mark.parametrize("value", ["", "é'\"\\N\t\r\n\b; SELECT 1", "x" * 200_000], ids=["empty", "special", "long"])
def test_a_provisional_commit_restores_any_value_of_a_setting(run: Run, value: str) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        async with cluster.transaction(), rows.engine.connect() as connection:
            await connection.execute(text("SELECT set_config('app.note', :value, false)"), {"value": value})
            await connection.execute(text("SET LOCAL app.note = 'local'"))
            await connection.commit()
            assert await connection.scalar(text("SHOW app.note")) == value

    run(scenario)


def test_a_tenant_that_a_function_has_chosen_ends_at_the_commit(run: Run) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        async with cluster.transaction(), rows.engine.connect() as connection:
            await connection.execute(text("CREATE FUNCTION act() RETURNS text RETURN set_config('a.b', 'c', true)"))
            await connection.execute(text("SELECT act()"))
            await connection.commit()
            assert await connection.scalar(text("SHOW a.b")) == ""
            await connection.execute(text("DROP FUNCTION act"))
            await connection.commit()

    run(scenario)
