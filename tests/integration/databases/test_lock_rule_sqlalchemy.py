"""A SQLAlchemy transaction that has written under a lock keeps that lock until it ends, and commits only with it."""

from __future__ import annotations

import asyncio
import gc
import sqlite3
import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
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


def refused(message: str) -> AbstractContextManager[Any]:
    return pytest.raises(UsageError, match=message)


def is_held(cluster: coordlib.Cluster) -> bool:
    return cluster.lock("a").locked()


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
def test_a_lock_is_kept_until_the_commit(cluster: coordlib.Cluster, session: Session, write: str) -> None:
    order = save(session, "old")
    with cluster.lock("a"):
        WRITES[write](session, order)
    assert is_held(cluster)
    session.commit()
    assert not is_held(cluster)
    assert rows(session) != ["old"]


@on_postgresql
@pytest.mark.parametrize("write", WRITES)
def test_a_commit_inside_the_block_keeps_nothing(cluster: coordlib.Cluster, session: Session, write: str) -> None:
    order = save(session, "old")
    with cluster.lock("a"):
        WRITES[write](session, order)
        session.commit()
        session.scalars(READ).all()  # this begins a transaction that only reads
    assert not is_held(cluster)


@on_postgresql
@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("end", ["rollback", "close"])
def test_a_block_that_raises_keeps_the_lock_until_the_rollback(
    cluster: coordlib.Cluster, session: Session, write: str, end: str
) -> None:
    order = save(session, "old")
    with pytest.raises(KeyError), cluster.lock("a"):
        WRITES[write](session, order)
        raise KeyError
    assert is_held(cluster)
    getattr(session, end)()
    assert not is_held(cluster)
    assert rows(session) == ["old"]


@on_postgresql
@pytest.mark.parametrize("first", ["add", "flush", "text"])
def test_a_session_can_enter_its_kept_lock_again(cluster: coordlib.Cluster, session: Session, first: str) -> None:
    order = save(session, "old")
    with cluster.lock("a") as grant:
        WRITES[first](session, order)
    with cluster.lock("a", timeout=0) as again:
        assert again is grant
        session.add(Order(name="added"))
        session.execute(insert(Order).values(name="inserted"))
    assert is_held(cluster)
    session.commit()
    assert not is_held(cluster)
    assert {"added", "inserted", "new"} <= set(rows(session))


@on_postgresql
@pytest.mark.parametrize("first", ["add", "flush"])
@pytest.mark.parametrize("second", ["add", "text"])
def test_a_second_session_cannot_write_under_a_kept_lock(
    cluster: coordlib.Cluster, engine: Engine, first: str, second: str
) -> None:
    with Session(engine) as one, Session(engine) as other:
        with cluster.lock("a"):
            WRITES[first](one, Order())
        with refused("another session had not committed"), cluster.lock("a"):
            WRITES[second](other, Order())
        with refused("another session"):
            other.commit()
        save(other, "outside the lock")
        one.commit()
        assert rows(one) == ["new", "outside the lock"]


@on_postgresql
@pytest.mark.parametrize("write", ["add", "text"])
@pytest.mark.parametrize("starts_again", [False, True])
def test_a_second_session_cannot_write_after_reading_under_a_kept_lock(
    cluster: coordlib.Cluster, engine: Engine, write: str, starts_again: bool
) -> None:
    """A thread pool can run an unrelated job between the block and the commit of another."""
    with Session(engine) as one, Session(engine) as other:
        with cluster.lock("a"):
            one.add(Order(name="first"))
        with refused("another session"), cluster.lock("a"):
            assert not other.scalars(READ).all()
            one.commit()
            if starts_again:
                other.commit()
            WRITES[write](other, Order())
        assert rows(one) == ["first"]


@on_postgresql
def test_a_connection_in_autocommit_mode_is_a_second_session(cluster: coordlib.Cluster, engine: Engine) -> None:
    with Session(engine) as session, engine.execution_options(isolation_level="AUTOCOMMIT").connect() as other:
        with cluster.lock("a"):
            session.add(Order(name="first"))
        with refused("another session"), cluster.lock("a"):
            other.execute(insert(Order).values(name="second"))


@on_servers
def test_a_session_with_two_phases_keeps_the_lock(cluster: coordlib.Cluster, engine: Engine) -> None:
    with Session(engine, twophase=True) as session:
        with cluster.lock("a"):
            session.add(Order(name="a"))
        assert is_held(cluster)
        session.commit()
        assert not is_held(cluster)
    with Session(engine) as session:
        assert rows(session) == ["a"]


@on_postgresql
def test_a_lock_is_kept_until_the_last_of_its_writers_has_ended(cluster: coordlib.Cluster, engine: Engine) -> None:
    with Session(engine) as one, Session(engine) as other:
        with cluster.lock("a"):
            one.add(Order(name="one"))
            other.execute(insert(Order).values(name="other"))
        one.commit()
        assert is_held(cluster)
        other.commit()
        assert not is_held(cluster)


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
    assert not is_held(cluster)
    save(session, "later")
    assert rows(session) == ["later", "old"]


@on_postgresql
def test_releasing_a_savepoint_is_no_commit(cluster: coordlib.Cluster, session: Session) -> None:
    with session.begin_nested(), cluster.lock("a"):
        session.add(Order(name="a"))
    assert is_held(cluster)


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
    assert not is_held(cluster)
    session.commit()
    assert rows(session) == ["flushed", "old", "pending", "unprotected"]


@on_postgresql
def test_the_autoflush_of_earlier_changes_keeps_no_lock(cluster: coordlib.Cluster, session: Session) -> None:
    with cluster.lock("outer"):
        session.add(Order(name="earlier"))
        with cluster.lock("a"):
            assert list(session.scalars(READ)) == ["earlier"]
        assert not is_held(cluster)
        session.commit()
    with cluster.lock("a"):
        session.add(Order(name="late"))
        session.scalars(READ).all()
    assert is_held(cluster)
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
@pytest.mark.parametrize("write", ["change", "flush"])
@pytest.mark.parametrize("moment", ["before", "during the flush"])
def test_a_kept_lock_that_is_lost_stops_the_commit(
    cluster: coordlib.Cluster, engine: Engine, write: str, moment: str
) -> None:
    with Session(engine) as session:
        order = save(session, "old")
        with cluster.lock("a"):
            WRITES[write](session, order)
        if moment == "before":
            cluster.lock("a").break_()
        else:
            event.listen(session, "before_commit", lambda _: cluster.lock("a").break_())
        with pytest.raises(StaleGrant):
            session.commit()
    with Session(engine) as session:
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
def test_a_tests_transaction_is_exempt_only_if_it_never_commits(
    cluster: coordlib.Cluster, engine: Engine, mode: Any
) -> None:
    with refused("'a' was released before.*around the whole transaction"), engine.begin() as connection:
        for name in "xy":
            with cluster.lock("a"), Session(connection, join_transaction_mode=mode) as session:
                save(session, name)
        assert list(connection.scalars(READ)) == ["x", "y"]
    with engine.connect() as connection:
        assert list(connection.scalars(READ)) == []


@on_postgresql
def test_a_commit_statement_is_checked_after_a_session_has_joined(cluster: coordlib.Cluster, engine: Engine) -> None:
    with engine.connect() as connection, connection.begin() as transaction:
        with cluster.lock("a"), Session(connection, join_transaction_mode="create_savepoint") as session:
            save(session, "a")
        with refused("'a' was released before"):
            connection.exec_driver_sql("COMMIT")
        transaction.rollback()


@on_postgresql
def test_outside_tests_a_lock_is_kept_for_the_transaction_that_a_session_has_joined(
    cluster: coordlib.Cluster, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This is how a migration of Alembic uses the ORM."""
    monkeypatch.delenv("PYTEST_CURRENT_TEST")
    with engine.begin() as connection:
        for name in "xy":
            with Session(connection) as session:
                with cluster.lock("a", timeout=0):
                    session.add(Order(name=name))
                session.commit()
            assert is_held(cluster)
    assert not is_held(cluster)
    with Session(engine) as session:
        assert rows(session) == ["x", "y"]


@pytest.mark.parametrize("end", ["commit", "rollback", "close", "COMMIT", "ROLLBACK"])
def test_a_connection_follows_the_rule(cluster: coordlib.Cluster, engine: Engine, end: str) -> None:
    with engine.connect() as connection:
        with cluster.lock("a"):
            connection.exec_driver_sql("INSERT INTO item VALUES ('late')")
        assert is_held(cluster)
        if end.isupper():
            connection.exec_driver_sql(end)
        else:
            getattr(connection, end)()
        assert not is_held(cluster)
        if end.isupper() and engine.name == "sqlite":
            connection.exec_driver_sql("BEGIN")  # its driver insists on an open transaction
    with Session(engine) as session:
        assert rows(session) == (["late"] if end.lower() == "commit" else [])


@on_postgresql
def test_a_scoped_session_follows_the_rule(cluster: coordlib.Cluster, engine: Engine) -> None:
    session = scoped_session(sessionmaker(engine))
    with cluster.lock("a"):
        session.add(Order(name="late"))
    assert is_held(cluster)
    session.remove()
    assert not is_held(cluster)


@on_postgresql
def test_a_commit_that_fails_raises_its_own_error_and_releases_the_lock(
    cluster: coordlib.Cluster, engine: Engine
) -> None:
    with pytest.raises(IntegrityError), Session(engine) as session, session.begin(), cluster.lock("a"):
        session.execute(text("CREATE TEMPORARY TABLE seat (number int UNIQUE INITIALLY DEFERRED)"))
        session.execute(text("INSERT INTO seat VALUES (7), (7)"))
    assert not is_held(cluster)


@on_postgresql
def test_a_session_commits_none_of_its_databases_if_one_is_refused(
    cluster: coordlib.Cluster, engine: Engine, tmp_path: Path
) -> None:
    other = create_engine(f"sqlite:///{tmp_path}/other")
    Base.metadata.create_all(other)
    for early, locked in (engine, other), (other, engine):
        with pytest.raises(StaleGrant), Session() as session, session.begin():
            session.execute(insert(Order).values(name="a"), bind_arguments={"bind": early})
            with cluster.lock("a"):
                session.execute(insert(Order).values(name="a"), bind_arguments={"bind": locked})
            cluster.lock("a").break_()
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
        assert not is_held(cluster)
    automatic.dispose()
    with Session(engine) as session:
        assert rows(session) == ["a"]


def test_sqlite_with_its_own_begin_is_not_taken_for_autocommit(cluster: coordlib.Cluster) -> None:
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as driver:
        engine = create_engine("sqlite://", creator=lambda: driver)
        with engine.connect() as connection, cluster.lock("a"):
            Base.metadata.create_all(connection)
        event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
        with engine.begin() as connection:
            with cluster.lock("a"):
                connection.execute(insert(Order).values(name="a"))
            assert is_held(cluster)


def test_a_transaction_of_coordlib_exempts_only_the_databases_that_take_part(app: Application, tmp_path: Path) -> None:
    audit = create_engine(f"sqlite:///{tmp_path}/audit")
    app.db.stack.callback(audit.dispose)
    Base.metadata.create_all(audit)
    coordlib.independent(audit)
    session = app.session()
    session.execute(READ)
    with Session(audit) as log, log.begin():
        with app.committing():
            with app.cluster.lock("a"):
                session.execute(insert(Order).values(name="flushed"))
                session.add(Order(name="kept"))
                log.add(Order(name="late"))
            session.commit()
        assert is_held(app.cluster)
    assert not is_held(app.cluster)
    assert app.db.rows() == ["flushed", "kept"]
    with app.cluster.lock("a"):  # outside a transaction, a registered engine is like any other
        session.execute(insert(Order).values(name="late"))
    assert is_held(app.cluster)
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
            async with cluster.lock("a"):
                await asyncio.create_task(add("late"))
            assert await cluster.lock("a").locked()
            await session.commit()
            assert not await cluster.lock("a").locked()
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
    assert postgres.rows() == ["inside", "late"]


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
            assert not await cluster.lock("a").locked()
            is_released.set()
        await engine.dispose()

    asyncio.run(main())
    assert postgres.rows() == ["audit"]


def test_a_task_that_starts_after_the_block_waits_for_the_commit(postgres: Postgres) -> None:
    engine = create_async_engine(postgres.url)

    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster, AsyncSession(engine) as session:
            async with cluster.lock("a"):
                session.add(Order(name="a"))
            assert await asyncio.create_task(cluster.lock("a").acquire(blocking=False)) is None
        await engine.dispose()

    asyncio.run(main())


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


SEAT = "SELECT name FROM item WHERE name = 'seat'"
USER = "FROM item AS a WHERE a.name = 'user'"


@pytest.mark.parametrize(
    "query",
    [
        f"SELECT ({SEAT}) {USER} FOR UPDATE",
        f"SELECT a.name {USER} AND EXISTS ({SEAT}) FOR UPDATE",
        f"SELECT a.name {USER} AND EXISTS ({SEAT} FOR UPDATE) FOR UPDATE",
        f"SELECT name FROM ({SEAT} LIMIT 1) AS seats FOR UPDATE",
        f"SELECT count(*) FROM ({SEAT} FOR UPDATE) AS seats",
        f"SELECT EXISTS ({SEAT} FOR UPDATE)",
        "SELECT b.name FROM item AS a JOIN item AS b WHERE a.name = 'user' AND b.name = 'seat' FOR UPDATE OF a",
        f"{SEAT} FOR UPDATE OF item",
        "SELECT find_seat()",
        f"SELECT find_seat() {USER} FOR UPDATE",
    ],
)
def test_subqueries_and_stored_functions_read_from_the_snapshot(
    cluster: coordlib.Cluster, db: AnyDatabase, query: str
) -> None:
    engine = create_engine(db.url, isolation_level="REPEATABLE READ")
    db.stack.callback(engine.dispose)
    body = "LANGUAGE sql" if isinstance(db, Postgres) else "READS SQL DATA"
    sql(db.observer, f"CREATE FUNCTION find_seat() RETURNS text {body} RETURN ({SEAT})")
    db.stack.callback(sql, db.observer, "DROP FUNCTION find_seat")
    sql(db.observer, "INSERT INTO item VALUES ('user')")
    with engine.connect() as connection:
        if engine.name == "postgresql":
            query = query.replace("JOIN", "CROSS JOIN")
        elif engine.dialect.is_mariadb:
            query = query.partition(" OF ")[0]  # it has no such clause

        def sell(*, is_checked: bool) -> object:
            connection.exec_driver_sql(COUNT)
            sql(db.observer, "INSERT INTO item VALUES ('seat')")
            with cluster.lock("a", protects_rows=is_checked):
                result = connection.exec_driver_sql(query).scalar()
                connection.exec_driver_sql(SELL)
            return result

        is_fresh = sell(is_checked=False)
        connection.rollback()
        sql(db.observer, "DELETE FROM item WHERE name = 'seat'")
        with nullcontext() if is_fresh else refused("from a snapshot"):
            sell(is_checked=True)


@pytest.mark.parametrize("engine", ["maria", "mysql"], indirect=True)
def test_setting_a_variable_can_read_from_the_snapshot(cluster: coordlib.Cluster, engine: Engine) -> None:
    with engine.connect() as connection:
        connection.exec_driver_sql(COUNT)
        with refused("from a snapshot"), cluster.lock("a"):
            connection.exec_driver_sql(f"SET @seats = ({COUNT})")
            connection.exec_driver_sql(SELL)


@on_servers
def test_a_stale_read_stops_the_commit_of_a_change_that_is_flushed_after_the_block(
    cluster: coordlib.Cluster, engine: Engine
) -> None:
    with Session(engine.execution_options(isolation_level="REPEATABLE READ")) as session:
        session.execute(READ)
        with cluster.lock("a"):
            session.execute(READ)
            session.add(Order(name="stale"))
        with refused("snapshot"):
            session.commit()
        assert rows(session) == [] and not is_held(cluster)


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
    with cluster.lock("a"):
        session.execute(text("DELETE FROM item WHERE name = 'missing'"))
    assert not is_held(cluster)
    save(session, "old")
    with pytest.raises(IntegrityError), session.begin_nested(), cluster.lock("a"):
        session.execute(insert(Order).values(name="old"))
    assert not is_held(cluster)


@pytest.mark.parametrize("order", [("old", "missing"), ("missing", "old")])
def test_a_statement_that_changes_no_rows_hides_no_other_write(
    cluster: coordlib.Cluster, session: Session, order: tuple[str, str]
) -> None:
    save(session, "old")
    with cluster.lock("a"):
        for name in order:
            session.execute(text("DELETE FROM item WHERE name = :name"), {"name": name})
    assert is_held(cluster)


@on_postgresql
def test_a_row_that_a_rule_redirects_is_a_write(cluster: coordlib.Cluster, engine: Engine) -> None:
    with engine.connect() as connection:
        connection.execute(text("CREATE TEMPORARY TABLE trash AS SELECT 'deleted' AS name"))
        connection.execute(text("CREATE RULE keep AS ON DELETE TO trash DO INSTEAD INSERT INTO item VALUES (old.name)"))
        connection.commit()
        with cluster.lock("a"):
            assert connection.execute(text("DELETE FROM trash")).rowcount == 0
        assert is_held(cluster)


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
            assert not await cluster.lock("a").locked()
            async with cluster.lock("a"):
                await db.execute(text("SELECT pg_temp.add_if(true)"))
            assert await cluster.lock("a").locked()
        await engine.dispose()

    asyncio.run(main())
