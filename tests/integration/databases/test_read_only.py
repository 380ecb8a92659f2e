"""Check that `read_only=True` allows reads, and that it neither commits a write nor drops one silently."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import coordlib
from coordlib.databases import AsyncSQLAlchemy, SQLite
from tests.support import services
from tests.support.databases import INSERT, AnyDatabase, Postgres, sql
from tests.support.engines import Application, Order, save
from tests.support.resources import OnePhaseStore, Store

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")


@pytest.fixture
def cluster() -> Iterator[coordlib.Cluster]:
    with coordlib.local() as cluster:
        yield cluster


@pytest.fixture
def store(cluster: coordlib.Cluster) -> Iterator[Store]:
    yield (store := cluster.resource(Store("store")))
    assert store.held == {}


@contextmanager
def refused(cluster: coordlib.Cluster) -> Iterator[coordlib.Transaction]:
    with (
        pytest.raises(coordlib.UsageError, match=r"rolled back.*read_only=True"),
        cluster.transaction(read_only=True) as tx,
    ):
        yield tx


def test_a_driver_can_only_read(cluster: coordlib.Cluster, db: AnyDatabase) -> None:
    orders = db.register(cluster, db.make())
    with refused(cluster) as tx:
        tx.enlist(orders).cursor().execute(INSERT, ("a",))
    with refused(cluster) as tx:
        cluster.map("m").get("k")  # this rules out a commit in one phase
        tx.enlist(orders, using=db.stack.enter_context(closing(db.connect()))).cursor().execute(INSERT, ("a",))
    with cluster.transaction(read_only=True) as tx:
        assert sql(tx.enlist(orders), "SELECT name, COUNT(*) FROM item GROUP BY name") == []
    assert (db.rows(), db.prepared()) == ([], [])


def test_a_session_can_only_read(app: Application) -> None:
    with refused(app.cluster):
        save(app.session(), "committed")
    with refused(app.cluster) as tx:
        tx.enlist(app.resource).add(Order(name="pending"))
    with refused(app.cluster):
        app.call(lambda: save(app.session(), "remote"))
    with app.cluster.transaction(read_only=True), app.session() as session:
        app.call(lambda: app.session().get(Order, "a"))
        assert session.get(Order, "a") is None
        session.commit()
    assert (app.db.rows(), app.db.prepared()) == ([], [])


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_an_asynchronous_session_can_only_read(postgres: Postgres, driver: str) -> None:
    cluster = coordlib.AsyncCluster.local()
    engine = create_async_engine(postgres.url.replace("psycopg", driver))

    @cluster.transactional(read_only=True)
    async def report(*added: Order) -> None:
        async with AsyncSession(engine) as session, session.begin():
            assert await session.get(Order, "a") is None
            session.add_all(added)

    async def main() -> None:
        with closing(AsyncSQLAlchemy("orders", engine, is_durable=False)) as orders:
            async with cluster:
                cluster.resource(orders)
                with pytest.raises(coordlib.UsageError, match="read_only=True"):
                    await report(Order(name="a"))
                await report()
        await engine.dispose()

    asyncio.run(main())
    assert (postgres.rows(), postgres.prepared()) == ([], [])


def test_sqlite_can_only_read(cluster: coordlib.Cluster, tmp_path: Path) -> None:
    with closing(cluster.resource(SQLite("notes", path := tmp_path / "notes.db"))) as notes:
        with cluster.transaction() as tx:
            tx.enlist(notes).execute("CREATE TABLE note AS SELECT x'00' AS body")
        before = path.read_bytes()
        for statement in ("DELETE FROM note", "DELETE FROM note", "DROP TABLE note", "PRAGMA user_version = 1"):
            with refused(cluster) as tx:
                tx.enlist(notes).execute(statement)
        with refused(cluster) as tx, tx.enlist(notes).blobopen("note", "body", 1) as blob:
            blob.write(b"a")
        with cluster.transaction(read_only=True) as tx:
            connection = tx.enlist(notes)
            connection.row_factory = sqlite3.Row
            with connection.blobopen("note", "body", 1, readonly=True) as blob:
                assert connection.execute("SELECT * FROM note").fetchone()["body"] == blob.read()
    assert path.read_bytes() == before


def test_a_branch_that_cannot_tell_whether_it_wrote_is_refused(cluster: coordlib.Cluster) -> None:
    store = cluster.resource(OnePhaseStore("store"))
    with pytest.raises(coordlib.UsageError, match="has_written"), cluster.transaction(read_only=True) as tx:
        tx.enlist(store).append("a")
    assert store.log == ["rollback"]


def test_a_callee_that_only_waits_for_the_outcome_has_not_written(cluster: coordlib.Cluster) -> None:
    calls: list[str] = []
    with cluster.transaction(read_only=True):
        services.call(cluster, lambda tx: tx.on_commit(lambda: calls.append("committed")))
    assert calls == ["committed"]


def test_a_service_can_only_read(cluster: coordlib.Cluster, store: Store) -> None:
    @cluster.participant("shelf")
    class Shelf:
        def add(self, rows: list[str]) -> None:
            with cluster.transaction() as tx:
                tx.enlist(store).extend(rows)

    cluster.host_services()
    shelf = cluster.service("shelf")
    with refused(cluster):
        shelf.call("add", ["a"])
    with cluster.transaction(read_only=True):
        shelf.call("add", [])
    assert store.rows == []


def test_only_a_new_transaction_can_write_inside_a_read_only_one(cluster: coordlib.Cluster, store: Store) -> None:
    with refused(cluster) as tx:
        tx.on_commit(lambda: store.rows.append("hook"))
        with cluster.transaction() as inner:
            inner.enlist(store).append("joined")
        with cluster.transaction(propagation="requires_new") as inner:
            inner.enlist(store).append("independent")
    assert store.rows == ["independent"]


def test_a_transaction_that_writes_can_call_a_read_only_function(cluster: coordlib.Cluster, store: Store) -> None:
    with cluster.transaction() as tx:
        tx.enlist(store).append("a")
        with cluster.transaction(read_only=True) as inner:
            assert inner.enlist(store) == ["a"]
    assert store.rows == ["a"]
