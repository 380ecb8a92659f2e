"""A SQLAlchemy transaction that has written under a lock commits only while that lock is held."""

from __future__ import annotations

import asyncio
import gc
import sqlite3
import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext, suppress
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, event, insert, make_url, select, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import coordlib
from coordlib.errors import LockLost, StaleGrant, UsageError
from tests.support.databases import AnyDatabase, Postgres, sql
from tests.support.engines import Application, Base, Order, save

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")

READ = select(Order.name).order_by(Order.name)

WRITES: dict[str, Callable[[Session, Order], object]] = {
    "add": lambda session, order: session.add(Order(name="new")),
    "change": lambda session, order: setattr(order, "name", "new"),
    "delete": lambda session, order: session.delete(order),
    "merge": lambda session, order: session.merge(Order(name="new")),
    "flush": lambda session, order: (session.add(Order(name="new")), session.flush()),
    "many": lambda session, order: session.execute(insert(Order), [{"name": "new"}, {"name": "newer"}]),
    "text": lambda session, order: session.execute(text("UPDATE item SET name = 'new'")),
}

on_postgresql = pytest.mark.parametrize("engine", ["postgres"], indirect=True)
on_servers = pytest.mark.parametrize("engine", ["postgres", "maria", "mysql"], indirect=True)


def refused(message: str = "'a' was released before") -> AbstractContextManager[Any]:
    return pytest.raises(UsageError, match=message)


@pytest.fixture(params=["postgres", "maria", "mysql", "sqlite"])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Engine]:
    """An engine that is not registered, at the server's own isolation level."""
    url = f"sqlite:///{tmp_path}/shop" if request.param == "sqlite" else request.getfixturevalue(request.param).url
    engine = create_engine(url, connect_args={"autocommit": False} if request.param == "sqlite" else {})
    Base.metadata.create_all(engine)
    yield engine
    engine.dispose()


@pytest.fixture(params=["production", "test"])
def session(request: pytest.FixtureRequest, engine: Engine) -> Iterator[Session]:
    """A plain session, or one that has joined a transaction that the test will roll back."""
    with ExitStack() as stack:
        bind: Any = engine
        if request.param == "test":
            bind = stack.enter_context(engine.connect())
            bind.execute(READ)
        yield stack.enter_context(Session(bind, join_transaction_mode="create_savepoint", expire_on_commit=False))


def rows(session: Session) -> list[str]:
    names = list(session.scalars(READ))
    session.rollback()
    return names


@pytest.mark.parametrize("write", WRITES)
def test_an_early_release_rolls_back_even_if_it_is_caught(
    cluster: coordlib.Cluster, session: Session, write: str
) -> None:
    order = save(session, "old")
    with refused(r"released before the SQLAlchemy session.*session\.commit\(\)"), cluster.lock("a"):
        WRITES[write](session, order)
    with refused():
        session.commit()
    session.commit()  # nothing is left
    assert rows(session) == ["old"]

    with cluster.lock("a"):
        WRITES[write](session, order)
        session.commit()
        session.scalars(READ).all()  # this begins a transaction that only reads
    save(session, "later")
    assert "later" in rows(session)


@on_postgresql
@pytest.mark.parametrize("write", WRITES)
def test_a_block_that_raises_keeps_its_error_and_cannot_commit(
    cluster: coordlib.Cluster, session: Session, write: str
) -> None:
    order = save(session, "old")
    with refused(), session.begin(), pytest.raises(KeyError), cluster.lock("a"):
        WRITES[write](session, order)
        raise KeyError
    assert rows(session) == ["old"]


@on_postgresql
@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("undo", ["rollback", "close", "savepoint"])
def test_writes_that_were_undone_inside_the_lock_do_not_count(
    cluster: coordlib.Cluster, session: Session, write: str, undo: str
) -> None:
    order = save(session, "old")
    with cluster.lock("a"):
        end = session.begin_nested().rollback if undo == "savepoint" else getattr(session, undo)
        WRITES[write](session, order)
        end()
    save(session, "later")
    assert rows(session) == ["later", "old"]


@on_postgresql
def test_releasing_a_savepoint_is_no_commit(cluster: coordlib.Cluster, session: Session) -> None:
    with refused(), cluster.lock("a"), session.begin_nested():
        session.add(Order(name="a"))


@on_postgresql
def test_a_block_that_changes_nothing_is_unaffected(cluster: coordlib.Cluster, session: Session) -> None:
    order = save(session, "old")
    session.add(Order(name="flushed"))
    session.flush()
    session.add(Order(name="pending"))
    with cluster.lock("a"), session.no_autoflush:
        order.name = "old"
        session.scalars(READ.with_for_update()).all()
    with cluster.lock("a", protects_rows=False), cluster.semaphore("b", 2), cluster.rwlock("c").read():
        session.add(Order(name="unprotected"))
        session.flush()
    session.commit()
    assert rows(session) == ["flushed", "old", "pending", "unprotected"]


@on_postgresql
def test_a_query_may_flush_only_the_changes_from_before_the_lock(cluster: coordlib.Cluster, session: Session) -> None:
    with cluster.lock("outer"):
        session.add(Order(name="earlier"))
        with cluster.lock("a"):
            assert list(session.scalars(READ)) == ["earlier"]
        session.commit()
    with refused(), cluster.lock("a"):
        session.add(Order(name="late"))
        session.scalars(READ).all()
    session.rollback()
    assert rows(session) == ["earlier"]


@on_postgresql
@pytest.mark.parametrize("write", ["change", "flush"])
def test_a_lost_lock_stops_the_commit(cluster: coordlib.Cluster, session: Session, write: str) -> None:
    order = save(session, "old")
    with pytest.raises(LockLost), cluster.lock("a"):
        WRITES[write](session, order)
        cluster.lock("a").break_()
        with pytest.raises(StaleGrant):
            session.commit()
    assert rows(session) == ["old"]


@on_postgresql
def test_a_listener_may_release_the_lock_after_the_commit(cluster: coordlib.Cluster, session: Session) -> None:
    lock = cluster.lock("a")
    lock.acquire()
    event.listen(session, "after_commit", lambda _: lock.release(), once=True)
    save(session, "a")
    assert not lock.locked()


@on_postgresql
@pytest.mark.parametrize("mode", ["conditional_savepoint", "create_savepoint"])
def test_a_joined_transaction_is_exempt_only_if_it_never_commits(
    cluster: coordlib.Cluster, engine: Engine, mode: Any
) -> None:
    with refused(), engine.begin() as connection:
        for name in "xy":
            with cluster.lock("a"), Session(connection, join_transaction_mode=mode) as session:
                save(session, name)
        assert list(connection.scalars(READ)) == ["x", "y"]
    with engine.connect() as connection:
        assert list(connection.scalars(READ)) == []


def test_a_connection_follows_the_rule(cluster: coordlib.Cluster, engine: Engine) -> None:
    with engine.connect() as connection:
        with cluster.lock("a"):
            connection.execute(insert(Order).values(name="inside"))
            connection.commit()
        with refused(f"{engine.name} database.*INSERT INTO item"), cluster.lock("a"):
            connection.exec_driver_sql("INSERT INTO item VALUES ('late')")
        with refused():
            connection.exec_driver_sql("COMMIT")
        with refused():
            connection.commit()
        assert list(connection.scalars(READ)) == ["inside"]


@on_postgresql
def test_a_scoped_session_follows_the_rule(cluster: coordlib.Cluster, engine: Engine) -> None:
    session = scoped_session(sessionmaker(engine))
    with refused(), cluster.lock("a"):
        session.add(Order(name="late"))
    session.remove()
    with cluster.lock("a"):
        session.add(Order(name="inside"))
        session.commit()
    assert list(session.scalars(READ)) == ["inside"]
    session.remove()


@on_postgresql
def test_a_session_commits_none_of_its_databases_if_one_is_refused(
    cluster: coordlib.Cluster, engine: Engine, tmp_path: Path
) -> None:
    other = create_engine(f"sqlite:///{tmp_path}/other")
    Base.metadata.create_all(other)
    for early, locked in (engine, other), (other, engine):
        with refused(), Session() as session, session.begin():
            session.execute(insert(Order).values(name="a"), bind_arguments={"bind": early})
            with suppress(UsageError), cluster.lock("a"):
                session.execute(insert(Order).values(name="a"), bind_arguments={"bind": locked})
        with Session(early) as session:
            assert rows(session) == []
    other.dispose()


@pytest.mark.parametrize("place", ["engine", "connection", "driver"])
def test_autocommit_is_unaffected(cluster: coordlib.Cluster, engine: Engine, place: str) -> None:
    options: dict[str, Any] = {
        "engine": {"isolation_level": "AUTOCOMMIT"},
        "connection": {"execution_options": {"isolation_level": "AUTOCOMMIT"}},
        "driver": {"connect_args": {"autocommit": True}},
    }
    automatic = create_engine(engine.url, **options[place])
    with automatic.connect() as connection:
        connection.execute(READ)
        with cluster.lock("a"):
            connection.execute(READ)
            connection.execute(insert(Order).values(name="a"))
    automatic.dispose()
    with Session(engine) as session:
        assert rows(session) == ["a"]


def test_sqlite_with_its_own_begin_is_not_taken_for_autocommit(cluster: coordlib.Cluster) -> None:
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as driver:
        engine = create_engine("sqlite://", creator=lambda: driver)
        with engine.connect() as connection, cluster.lock("a"):
            Base.metadata.create_all(connection)
        event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
        with refused(), engine.begin() as connection, cluster.lock("a"):
            connection.execute(insert(Order).values(name="a"))


def test_a_transaction_of_coordlib_exempts_only_the_databases_that_take_part(app: Application, tmp_path: Path) -> None:
    audit = create_engine(f"sqlite:///{tmp_path}/audit")
    app.db.stack.callback(audit.dispose)
    Base.metadata.create_all(audit)
    coordlib.independent(audit)
    session = app.session()
    session.execute(READ)
    with refused(), Session(audit) as log, log.begin(), app.committing():
        with app.cluster.lock("a"):
            session.execute(insert(Order).values(name="flushed"))
            session.add(Order(name="kept"))
            log.add(Order(name="late"))
        session.commit()
    assert app.db.rows() == ["flushed", "kept"]
    with refused(), app.cluster.lock("a"):  # outside a transaction, a registered engine is like any other
        session.execute(insert(Order).values(name="late"))
    session.rollback()


@on_postgresql
def test_a_session_that_never_ends_does_not_keep_every_lock(cluster: coordlib.Cluster, session: Session) -> None:
    with cluster.lock("a") as grant:
        session.execute(READ)
    first = weakref.ref(grant._acquisition)
    del grant
    with cluster.lock("b"):
        session.execute(READ)
    gc.collect()
    assert first() is None


# --- asyncio ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize("write", ["add", "flush"])
def test_an_async_session_follows_the_rule(postgres: Postgres, driver: str, write: str) -> None:
    engine = create_async_engine(postgres.url.replace("psycopg", driver), isolation_level="REPEATABLE READ")
    session = AsyncSession(engine)

    async def add(name: str) -> None:
        await session.execute(READ)
        session.add(Order(name=name))
        if write == "flush":
            await session.flush()

    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster, session:
            with refused():
                async with cluster.lock("a"):
                    await asyncio.create_task(add("late"))
            with refused():
                await session.commit()
            await session.execute(READ)
            with refused("snapshot"):
                async with cluster.lock("a"):
                    await add("stale")
                    await session.commit()
            await session.rollback()
            async with cluster.lock("a"), session.begin():
                await add("inside")
        await engine.dispose()

    asyncio.run(main())
    assert postgres.rows() == ["inside"]


def test_a_task_that_the_block_does_not_wait_for_is_not_under_the_lock(postgres: Postgres) -> None:
    engine = create_async_engine(postgres.url)
    has_written = asyncio.Event()
    is_released = asyncio.Event()

    async def audit() -> None:
        async with AsyncSession(engine) as session, session.begin():
            session.add(Order(name="audit"))
            await session.flush()
            has_written.set()
            await is_released.wait()

    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster, asyncio.TaskGroup() as tasks:
            async with cluster.lock("a"):
                tasks.create_task(audit())
                await has_written.wait()
            is_released.set()
        await engine.dispose()

    asyncio.run(main())
    assert postgres.rows() == ["audit"]


# --- snapshots --------------------------------------------------------------------------------------------

COUNT = "SELECT count(*) FROM item"
LOCKING = "SELECT name FROM item WHERE name = 'seat' FOR UPDATE"
SELL = "INSERT INTO item VALUES ('sold')"


@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
@pytest.mark.parametrize(
    ("before", "under"),
    [
        ("SELECT 1", COUNT),
        ("SAVEPOINT early", COUNT),
        ("SHOW ALL", COUNT),
        ("/* login */ (SELECT name FROM item WHERE name = 'user')", COUNT),
        ("SELECT name FROM item WHERE name = 'user' FOR UPDATE", COUNT),
        ("INSERT INTO item VALUES ('visit')", COUNT),
        (COUNT, LOCKING),
    ],
)
def test_a_write_is_refused_exactly_if_a_read_under_the_lock_can_miss_a_row(
    cluster: coordlib.Cluster, db: AnyDatabase, level: str, before: str, under: str
) -> None:
    """The server itself shows whether the read is stale, so this checks coordlib's model of each server."""
    if not isinstance(db, Postgres):
        before = before.replace("SHOW ALL", "SHOW VARIABLES")
    sql(db.observer, "INSERT INTO item VALUES ('user')")
    engine = create_engine(db.url, isolation_level=level)
    db.stack.callback(engine.dispose)
    with engine.connect() as connection:
        connection.exec_driver_sql(before)
        sql(db.observer, "INSERT INTO item VALUES ('seat')")  # as the previous holder would
        with cluster.lock("a"):
            result = connection.exec_driver_sql(under.replace(COUNT, f"{COUNT} WHERE name = 'seat'")).scalar()
            with nullcontext() if result else refused("from a snapshot that `.*` took before the lock"):
                connection.exec_driver_sql(SELL)
            connection.rollback()


@on_servers
def test_the_error_names_the_statement_that_took_the_snapshot(cluster: coordlib.Cluster, engine: Engine) -> None:
    with Session(engine.execution_options(isolation_level="REPEATABLE READ")) as session:
        session.execute(text("SELECT 1 FROM item WHERE name IN (:name, concat(4711), 'secret')"), {"name": "hidden"})
        with refused(r"`SELECT \? FROM item WHERE name IN") as caught, cluster.lock("a"):
            session.execute(READ)
            save(session, "a")
        assert not any(secret in str(caught.value) for secret in ("hidden", "4711", "secret"))
        session.rollback()
        assert rows(session) == []


@on_servers
def test_an_older_snapshot_is_harmless_unless_a_read_under_the_lock_precedes_a_write(
    cluster: coordlib.Cluster, engine: Engine
) -> None:
    with Session(engine.execution_options(isolation_level="REPEATABLE READ")) as session:
        session.execute(READ)
        with cluster.lock("a"):
            session.execute(READ)
        with cluster.lock("a"):
            save(session, "blind")
        session.execute(READ)
        with cluster.lock("a"):
            session.rollback()
            session.execute(READ)
            save(session, "fresh")
        assert rows(session) == ["blind", "fresh"]


@on_servers
@pytest.mark.parametrize("writer", ["same session", "another session"])
def test_a_stale_read_stops_other_transactions_until_one_has_read_again(
    cluster: coordlib.Cluster, engine: Engine, writer: str
) -> None:
    with Session(engine.execution_options(isolation_level="REPEATABLE READ")) as reader, Session(engine) as other:
        session = reader if writer == "same session" else other
        reader.execute(READ)
        with cluster.lock("a"):
            reader.execute(READ.execution_options(stream_results=True)).all()
            reader.commit()
            with refused("snapshot"):
                save(session, "stale")
            session.rollback()
            session.execute(READ)
            save(session, "fresh")
        assert rows(session) == ["fresh"]


@on_postgresql
def test_a_write_can_itself_read_from_the_snapshot(cluster: coordlib.Cluster, engine: Engine) -> None:
    with engine.connect() as connection:
        connection.execute(text("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"))
        connection.execute(READ)
        with refused("snapshot"), cluster.lock("a"):
            connection.execute(text("INSERT INTO item SELECT 'a' WHERE NOT EXISTS (SELECT * FROM item)"))


@pytest.mark.parametrize("engine", ["maria", "mysql"], indirect=True)
def test_only_the_applications_own_snapshot_counts_in_a_test(cluster: coordlib.Cluster, session: Session) -> None:
    with cluster.lock("a"):
        session.execute(READ)
        save(session, "fresh")
    session.execute(READ)
    with refused("snapshot"), cluster.lock("a"):
        session.execute(READ)
        save(session, "stale")


def test_a_statement_that_changes_no_rows_is_no_write(cluster: coordlib.Cluster, session: Session) -> None:
    save(session, "old")
    with cluster.lock("a"):
        session.execute(text("DELETE FROM item WHERE name = 'missing'"))
    session.commit()
    with pytest.raises(IntegrityError), session.begin_nested(), cluster.lock("a"):
        session.execute(insert(Order).values(name="old"))
    session.commit()


@pytest.mark.parametrize("order", [("old", "missing"), ("missing", "old")])
def test_a_statement_that_changes_no_rows_hides_no_other_write(
    cluster: coordlib.Cluster, session: Session, order: tuple[str, str]
) -> None:
    save(session, "old")
    with refused(), cluster.lock("a"):
        for name in order:
            session.execute(text("DELETE FROM item WHERE name = :name"), {"name": name})


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_postgresql_is_asked_whether_a_function_has_written(postgres: Postgres, driver: str) -> None:
    body = "INSERT INTO item SELECT 'new' WHERE $1; SELECT 7"
    create = f"CREATE FUNCTION pg_temp.add_if(boolean) RETURNS int LANGUAGE sql AS $$ {body} $$"

    async def main() -> None:
        engine = create_async_engine(make_url(postgres.url).set(drivername=f"postgresql+{driver}"))
        async with coordlib.AsyncCluster.local() as cluster, engine.connect() as db:
            await db.execute(text(create))
            await db.commit()
            async with cluster.lock("a"):
                assert await db.scalar(text("SELECT pg_temp.add_if(false)")) == 7
            with refused():
                async with cluster.lock("a"):
                    await db.execute(text("SELECT pg_temp.add_if(true)"))
        await engine.dispose()

    asyncio.run(main())
