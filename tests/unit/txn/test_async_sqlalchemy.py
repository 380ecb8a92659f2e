"""`AsyncSession` in transactions, on psycopg and asyncpg, with a real PostgreSQL server."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing
from contextvars import Context
from typing import Any, assert_type

import psycopg
import pytest
from sqlalchemy import Column, MetaData, Table, Text, event, select, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from sqlalchemy.util import await_only

from coordlib import AsyncCluster
from coordlib.errors import TransactionAborted, UsageError
from coordlib.txn.branches import Finish, Vote
from coordlib.txn.resources.sqlalchemy import AsyncSQLAlchemy
from tests.unit.txn.databases import CLUSTER, Postgres, names, sql

pytestmark = pytest.mark.usefixtures("patient")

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
    """Run a scenario with an engine that has these options. Return the committed rows."""

    async def main(scenario: Scenario, options: dict[str, Any]) -> None:
        engine = create_async_engine(postgres.url.replace("psycopg", request.param), **options)
        with closing(AsyncSQLAlchemy("rows", engine, is_durable=False)) as rows:
            async with AsyncCluster.local() as cluster:
                await scenario(cluster, await cluster.resource(rows))
        assert engine.pool.checkedout() == 0  # type: ignore[attr-defined]
        await engine.dispose()

    def run(scenario: Scenario, **options: Any) -> list[str]:
        postgres.look.execute(
            "CREATE TABLE IF NOT EXISTS async_row (name text PRIMARY KEY, number int UNIQUE DEFERRABLE INITIALLY "
            "DEFERRED); DELETE FROM async_row"
        )
        asyncio.run(main(scenario, options))
        return [name for (name,) in sql(postgres.look, "SELECT name FROM async_row ORDER BY name")]

    return run


@pytest.mark.parametrize("has_two_phases", [False, True])
def test_a_decorated_function_uses_the_session_of_its_transaction(run: Run, has_two_phases: bool) -> None:
    """Its result can be read afterwards. Errors of constraints keep their class, also those of deferred ones."""

    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        @cluster.transactional
        async def add(name: str, number: int) -> Row:
            session = await cluster.current_transaction().enlist(rows)
            assert_type(session, AsyncSession)
            session.add(row := Row(name=name, number=number))
            if has_two_phases:
                await cluster.map("m").put("last", number)
            return row

        assert (await add("a", 1)).number == 1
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


def test_the_application_gives_its_session_or_connection(run: Run) -> None:
    """Savepoints, streams and listeners work. An ignored error and a commit of the application do not."""

    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        insert, heard = text("INSERT INTO async_row VALUES ('a')"), []
        async with AsyncSession(rows.engine, twophase=True) as session:
            event.listen(session.sync_session, "after_commit", lambda _: heard.append("commit"))
            async with cluster.transaction() as tx:
                await (await tx.enlist(rows, using=session)).execute(insert)
                with pytest.raises(IntegrityError):
                    async with session.begin_nested():
                        await session.execute(insert)
                assert [name async for name in await session.stream_scalars(select(Row.name))] == ["a"]
                await cluster.map("m").put("k", 1)
            with pytest.raises(UsageError, match="leave that to the transaction"):
                async with cluster.transaction() as tx:
                    (await tx.enlist(rows, using=session)).add(Row(name="b"))
                    await session.commit()
        assert heard == ["commit"]
        async with rows.engine.connect() as connection:
            with pytest.raises(TransactionAborted):
                async with cluster.transaction() as tx:
                    await tx.enlist(rows, using=connection)
                    await connection.execute(text("INSERT INTO async_row VALUES ('c')"))
                    with pytest.raises(DBAPIError):
                        await connection.execute(insert)

    assert run(scenario) == ["a"]


def test_an_application_that_ends_the_branch_itself_is_told_and_leaves_the_pool_usable(run: Run) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        with pytest.raises(UsageError, match="leave that to the transaction"):
            async with cluster.transaction() as tx:
                await (await (await tx.enlist(rows)).connection()).commit()
        with pytest.raises(UsageError, match="rolled back or closed"):
            async with cluster.transaction() as tx:
                session = await tx.enlist(rows)
                await session.rollback()
                await session.execute(text("INSERT INTO async_row VALUES ('a')"))
        async with cluster.transaction() as tx:
            (await tx.enlist(rows)).add(Row(name="b"))

    assert run(scenario, pool_size=1, max_overflow=0) == ["b"]


def test_a_conflict_runs_the_function_again(run: Run) -> None:
    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        runs = 0

        async def execute(statement: str) -> None:
            async with rows.engine.begin() as connection:
                await connection.execute(text(statement))

        @cluster.transactional(timeout=60, retries=1)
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
            async with asyncio.timeout(None) as timeout, cluster.transaction(timeout=60) as tx:
                session = await tx.enlist(rows)
                await session.execute(text("INSERT INTO async_row VALUES ('a')"))
                timeout.reschedule(0)
                await session.execute(text("SELECT pg_sleep(1)"))

    assert run(scenario) == []


def test_a_block_that_ends_after_its_timeout_raises_no_error_of_the_driver(run: Run) -> None:
    """A slow callee has used up the time, and the server has closed the idle connection. Nothing is flushed to it."""

    async def scenario(cluster: AsyncCluster, rows: AsyncSQLAlchemy) -> None:
        with pytest.raises(TransactionAborted, match="deadline"):
            async with cluster.transaction(timeout=60) as tx:
                session = await tx.enlist(rows)
                await session.execute(text("SET LOCAL idle_in_transaction_session_timeout = 1"))
                session.add(Row(name="a", number=2**40))  # a flush fails even if the server is late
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


@pytest.mark.parametrize("finisher", ["recovery", "branch"])
def test_a_prepared_branch_outlives_its_connection(run: Run, finisher: str) -> None:
    async def scenario(cluster: AsyncCluster, registered: AsyncSQLAlchemy) -> None:
        rows = AsyncSQLAlchemy("other", registered.engine, is_durable=False)
        rows.open(CLUSTER)
        branch = await rows.abegin(*names(rows))
        await branch.session.execute(text("INSERT INTO async_row VALUES ('a')"))
        server = await branch.session.scalar(text("SELECT pg_backend_pid()"))
        assert await branch.aprepare() is Vote.YES
        async with rows.engine.connect() as other:
            await other.execute(text(f"SELECT pg_terminate_backend({server}, 60000)"))
        if finisher == "recovery":
            (found,) = await asyncio.to_thread(rows.prepared)
            assert await asyncio.to_thread(rows.finish, found, True) is Finish.DONE
        try:
            await branch.acommit()
        except psycopg.OperationalError:  # the driver notices it only now
            await branch.acommit()
        rows.close()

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


def test_a_column_mints_its_default(run: Run) -> None:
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
        async with cluster.transaction(timeout=60) as tx:
            session = await tx.enlist(rows)
            await session.execute(lock)
            session.add(Row(name="kept"))
            assert await session.scalar(unlock)
            assert sql(postgres.look, "SELECT pg_try_advisory_xact_lock(7)") == [(False,)]
            await cluster.map("m").put("k", 1)
        with pytest.raises(TransactionAborted, match="advisory lock"):
            async with cluster.transaction(timeout=60) as tx, rows.engine.connect() as other:
                await other.execute(lock)
                session = await tx.enlist(rows)
                session.add(Row(name="refused"))
                await session.flush()
                await other.execute(unlock)

    assert run(scenario) == ["kept"]
