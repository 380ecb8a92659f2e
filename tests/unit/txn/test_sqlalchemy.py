"""SQLAlchemy sessions and connections as branches, with real PostgreSQL and MariaDB servers."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from contextvars import Context
from functools import partial
from typing import Any

import psycopg
import pytest
from sqlalchemy import create_engine, event, select, text
from sqlalchemy.engine import Engine
from sqlalchemy.exc import DBAPIError, IntegrityError, OperationalError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker
from sqlalchemy.pool import NullPool
from sqlalchemy.types import String

import coordlib
from coordlib.contrib.web import independent_calls
from coordlib.errors import ConfigError, FlavourError, UsageError
from coordlib.txn.branches import BranchFailed, Finish, Vote
from coordlib.txn.resources.sqlalchemy import AsyncSQLAlchemy, SQLAlchemy, SQLAlchemyBranch
from tests.programs import pause
from tests.unit.txn.databases import CLUSTER, Either, names


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "item"
    name: Mapped[str] = mapped_column(String(99), primary_key=True)


@pytest.fixture
def engine(db: Either) -> Iterator[Engine]:
    engine = create_engine(db.url)
    yield engine
    engine.dispose()


@pytest.fixture
def orders(engine: Engine) -> Iterator[SQLAlchemy]:
    with closing(SQLAlchemy("orders", engine, is_durable=False)) as resource:
        resource.open(CLUSTER)
        yield resource


@pytest.fixture
def session(orders: SQLAlchemy) -> Iterator[Session]:
    with Session(orders.engine) as session:
        yield session


def _enlisted(resource: SQLAlchemy, target: Any) -> SQLAlchemyBranch:
    return resource.enlist(target, *names(resource))


def test_a_session_is_prepared_and_committed_under_our_name(
    db: Either, orders: SQLAlchemy, engine: Engine
) -> None:
    """The vote flushes new objects. Objects expire and listeners run as after any commit."""
    heard: list[str] = []
    with Session(engine, twophase=True) as session:
        for name in ("before_commit", "after_commit"):
            event.listen(session, name, lambda _, name=name: heard.append(name))
        branch = _enlisted(orders, session)
        session.add(order := Order(name="a"))
        assert branch.prepare() is Vote.YES
        assert heard == ["before_commit"]
        (found,) = orders.prepared()
        assert (found.gtid, found.bqual) == (branch.gtid, branch.bqual)
        assert db.rows() == []
        branch.commit()
        branch.commit()
        assert heard == ["before_commit", "after_commit"]
        assert not session.in_transaction()
        assert order.name == "a"  # read again, in a new transaction
        session.commit()
    assert db.rows() == ["a"]
    with Session(engine, twophase=True) as session:  # the pool's connection works as before
        session.add(Order(name="b"))
        session.commit()
    assert db.rows() == ["a", "b"]


def test_a_prepared_session_is_rolled_back(db: Either, orders: SQLAlchemy, session: Session) -> None:
    """It can be used again."""
    branch = _enlisted(orders, session)
    session.add(Order(name="a"))
    branch.prepare()
    branch.rollback()
    branch.rollback()
    assert db.rows() == []
    again = _enlisted(orders, session)
    session.add(Order(name="b"))
    again.commit_one_phase()
    assert db.rows() == ["b"]


def test_the_resource_can_open_the_session(db: Either, orders: SQLAlchemy) -> None:
    """Two phases, one phase and rollback. The session is closed with the branch."""
    first = orders.begin(*names(orders))
    assert first.session is not None
    first.session.add(Order(name="a"))
    first.commit_one_phase()
    second = orders.begin(*names(orders))
    assert second.session is not None
    second.session.execute(text("INSERT INTO item VALUES ('b')"))
    second.prepare()
    second.commit()
    third = orders.begin(*names(orders))
    assert third.session is not None
    third.session.execute(text("INSERT INTO item VALUES ('c')"))
    third.rollback()
    assert db.rows() == ["a", "b"]


def test_a_connection_can_be_enlisted_without_a_session(
    db: Either, orders: SQLAlchemy, engine: Engine
) -> None:
    with engine.connect() as connection:
        branch = _enlisted(orders, connection)
        connection.execute(text("INSERT INTO item VALUES ('a')"))
        assert branch.prepare() is Vote.YES
        branch.commit()
        again = _enlisted(orders, connection)
        connection.execute(text("INSERT INTO item VALUES ('b')"))
        again.rollback()
        third = _enlisted(orders, connection)
        connection.execute(text("INSERT INTO item VALUES ('c')"))
        third.commit_one_phase()
    assert db.rows() == ["a", "c"]


def test_a_branch_that_only_read_ends_with_its_vote(orders: SQLAlchemy, session: Session) -> None:
    """The session is free again."""
    branch = _enlisted(orders, session)
    session.scalars(select(Order)).all()
    assert branch.prepare() is Vote.READ_ONLY
    assert not session.in_transaction()


@pytest.mark.parametrize("end", [Session.commit, Session.rollback, Session.close])
def test_a_session_that_the_application_ended_votes_no(
    db: Either, orders: SQLAlchemy, session: Session, end: Callable[[Session], None]
) -> None:
    """Its commit is refused, and nothing is committed."""
    branch = _enlisted(orders, session)
    session.add(Order(name="a"))
    session.flush()
    if end is Session.commit:
        with pytest.raises(UsageError, match="leave that to the transaction"):
            end(session)
    else:
        end(session)
    with pytest.raises(BranchFailed):
        branch.prepare()
    branch.rollback()
    assert db.rows() == []


def test_an_error_in_a_flush_is_a_no(db: Either, orders: SQLAlchemy, engine: Engine) -> None:
    """Constraints often fail only at the vote."""
    with Session(engine) as session:
        session.add(Order(name="a"))
        session.commit()
    with Session(engine) as session:
        branch = _enlisted(orders, session)
        session.add(Order(name="a"))
        with pytest.raises(BranchFailed) as failed:
            branch.prepare()
        assert isinstance(failed.value.__cause__, IntegrityError)
        assert not orders.is_conflict(failed.value)
        branch.rollback()
    assert db.rows() == ["a"]


def test_an_ignored_error_is_a_no_unless_a_savepoint_clears_it(
    db: Either, orders: SQLAlchemy, engine: Engine
) -> None:
    """A nested transaction of the session is a savepoint."""
    with Session(engine) as session:
        branch = _enlisted(orders, session)
        session.execute(text("INSERT INTO item VALUES ('a')"))
        with pytest.raises(IntegrityError), session.begin_nested():
            session.execute(text("INSERT INTO item VALUES ('a')"))
        assert branch.prepare() is Vote.YES
        branch.commit()
    with Session(engine) as session:
        branch = _enlisted(orders, session)
        session.execute(text("INSERT INTO item VALUES ('b')"))
        with pytest.raises(DBAPIError):
            session.execute(text("SELECT * FROM no_such_table"))
        with pytest.raises(BranchFailed):
            branch.prepare()
    assert db.rows() == ["a"]


def _refuse(_: Session) -> None:
    raise RuntimeError("not today")


@pytest.mark.parametrize("step", ["prepare", "commit_one_phase"])
def test_a_listeners_error_rolls_back(db: Either, orders: SQLAlchemy, session: Session, step: str) -> None:
    """That is certain, so it is a vote of NO."""
    event.listen(session, "before_commit", _refuse)
    branch = _enlisted(orders, session)
    session.add(Order(name="a"))
    with pytest.raises(BranchFailed, match="not today"):
        getattr(branch, step)()
    branch.rollback()
    assert db.rows() == []


@pytest.mark.parametrize("steps", [["prepare", "commit"], ["commit_one_phase"]])
def test_a_listeners_error_after_the_commit_is_only_logged(
    orders: SQLAlchemy, session: Session, steps: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    event.listen(session, "after_commit", _refuse)
    branch = _enlisted(orders, session)
    session.add(Order(name="a"))
    for step in steps:
        getattr(branch, step)()
    assert session.scalars(select(Order.name)).all() == ["a"]
    assert "not today" in caplog.text


def test_another_process_finishes_the_branch_of_a_dead_one(
    db: Either, orders: SQLAlchemy, session: Session
) -> None:
    """Recovery needs no session."""
    branch = _enlisted(orders, session)
    session.add(Order(name="a"))
    branch.prepare()
    (found,) = orders.prepared()
    if orders.engine.dialect.name == "postgresql":  # on MariaDB the branch belongs to its connection
        assert orders.finish(found, True) is Finish.DONE
    branch.commit()
    if orders.engine.dialect.name == "postgresql":
        assert orders.finish(found, True) is Finish.ALREADY
    assert db.rows() == ["a"]


def test_some_sessions_and_connections_cannot_be_enlisted(orders: SQLAlchemy, engine: Engine) -> None:
    """They are in a transaction, or belong to another engine."""
    with Session(engine) as session:
        session.scalars(select(Order)).all()
        with pytest.raises(UsageError, match="in a transaction already"):
            _enlisted(orders, session)
    other = create_engine(engine.url, poolclass=NullPool)
    with other.connect() as connection, pytest.raises(UsageError, match="must be from its engine"):
        _enlisted(orders, connection)
    with pytest.raises(FlavourError):
        _enlisted(orders, object())
    with Session(engine) as session:
        branch = _enlisted(orders, session)
        with pytest.raises(UsageError, match="one session for each"):
            session.connection(bind_arguments={"bind": other})
        branch.rollback()
    other.dispose()


def test_some_engines_are_refused() -> None:
    """At once, and the message says what to use instead."""
    with pytest.raises(ConfigError, match="For SQLite use"):
        SQLAlchemy("x", create_engine("sqlite://"))
    with pytest.raises(FlavourError, match="AsyncEngine"):
        SQLAlchemy("x", object())  # type: ignore[arg-type]


# --- in transactions --------------------------------------------------------------------------------------

Register = Callable[..., SQLAlchemy]


@pytest.fixture
def register(cluster: coordlib.Cluster, db: Either, patient: None) -> Register:
    """Register an engine that has these options."""

    def register(**options: Any) -> SQLAlchemy:
        engine = create_engine(db.url, **options)
        db.stack.callback(engine.dispose)
        return db.register(cluster, SQLAlchemy("orders", engine, is_durable=False))

    return register


def call(cluster: coordlib.Cluster, handler: Callable[[Any], object]) -> None:
    """Run a handler as a callee of the current transaction."""

    def serve(header: str) -> str:
        with suppress(IntegrityError), (tx := cluster.join_transaction(header, "call")):
            handler(tx)
        return tx.vote

    with cluster.export_transaction("call") as exported:
        exported.receive(Context().run(serve, exported.header))


def test_a_session_takes_a_connection_only_for_a_statement(
    cluster: coordlib.Cluster, db: Either, register: Register
) -> None:
    orders = register(pool_size=1, max_overflow=0, pool_timeout=0.01)
    with orders.engine.connect(), cluster.transaction() as tx:
        tx.enlist(orders)
        cluster.map("m")["k"] = 1
    assert cluster.map("m")["k"] == 1


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_callee_frees_its_scoped_session_and_its_connection_at_the_vote(
    cluster: coordlib.Cluster, db: Either, register: Register, is_removed: bool
) -> None:
    """So one connection is enough for several calls. The listeners wait for the outcome."""
    orders, heard = register(pool_size=1, max_overflow=0, pool_timeout=0.01), []
    scoped = scoped_session(factory := sessionmaker(orders.engine))
    for name in ("after_commit", "after_rollback"):
        event.listen(factory, name, lambda _, name=name: heard.append(name))

    def add(name: str, tx: Any) -> None:
        assert tx.enlist(orders, using=scoped) is tx.enlist(orders, using=scoped)
        scoped.add(Order(name=name))
        if is_removed:
            scoped.remove()

    with cluster.transaction():
        with independent_calls():
            call(cluster, partial(add, "a"))
            call(cluster, partial(add, "b"))
        assert (heard, db.rows()) == ([], [])
    assert (heard, db.rows()) == (["after_commit"] * 2, ["a", "b"])
    with pytest.raises(coordlib.TransactionAborted, match="IntegrityError"), cluster.transaction():
        call(cluster, partial(add, "c"))
        call(cluster, partial(add, "a"))
    assert (heard[2:], db.rows()) == (["after_rollback"] * 2, ["a", "b"])


def test_a_commit_that_escapes_the_transaction_gives_a_warning(
    cluster: coordlib.Cluster, db: Either, register: Register
) -> None:
    """If the warning is turned into an error, the pool does not get a connection with uncommitted rows."""
    orders = register(pool_size=1)

    def add(name: str) -> None:
        with Session(orders.engine) as session:
            session.add(Order(name=name))
            session.commit()

    with cluster.transaction() as tx:
        with pytest.raises(RuntimeWarning, match="without having been enlisted"):
            add("refused")
        with pytest.warns(RuntimeWarning, match="without having been enlisted"):
            add("escaped")
        with cluster.transaction(propagation="requires_new") as inner:
            inner.enlist(orders).add(Order(name="independent"))
        tx.on_commit(partial(add, "hook"))
    assert db.rows() == ["escaped", "hook", "independent"]


def test_a_session_that_writes_inside_a_transaction_and_commits_after_it_gets_the_warning(
    cluster: coordlib.Cluster, register: Register
) -> None:
    """A dependency of FastAPI commits this late."""
    with Session(register().engine) as session:
        with cluster.transaction():
            session.add(Order(name="escaped"))
            session.flush()
        with pytest.warns(RuntimeWarning, match="without having been enlisted"):
            session.commit()
        session.add(Order(name="unrelated"))
        session.commit()


@pytest.mark.parametrize("db", ["postgres"], indirect=True)
@pytest.mark.parametrize("when", ["checkout", "begin"])
def test_the_state_that_listeners_give_a_connection_applies(
    cluster: coordlib.Cluster, register: Register, when: str
) -> None:
    orders, choose = register(), "SET LOCAL search_path = tenant"
    listeners = {
        "checkout": lambda driver, *_: driver.execute(choose),
        "begin": lambda own: own.execute(text(choose)),
    }
    with Session(orders.engine.execution_options(logging_token="copy")) as session:
        event.listen(orders.engine, when, listeners[when])
        with cluster.transaction() as tx:
            assert tx.enlist(orders, using=session).scalar(text("SHOW search_path")) == "tenant"


def test_a_dead_connection_makes_the_pool_replace_all_of_them(
    cluster: coordlib.Cluster, db: Either, register: Register
) -> None:
    orders = register()
    with orders.engine.connect() as one, orders.engine.connect() as other:
        sessions = [db.session_of(each.connection.driver_connection) for each in (one, other)]
    for session in sessions:
        db.disconnect(session)
    with pytest.raises(OperationalError) as caught, cluster.transaction() as tx:
        tx.enlist(orders).add(Order(name="lost"))
    with cluster.transaction() as tx:
        tx.enlist(orders).add(Order(name="a"))
    assert (caught.value.connection_invalidated, db.rows()) == (True, ["a"])


@pytest.mark.parametrize("db", ["postgres"], indirect=True)
def test_a_function_with_a_session_is_not_run_again_so_it_waits_for_locks(
    cluster: coordlib.Cluster, register: Register
) -> None:
    """One that may run again gives up after a moment. A connection has no objects, so it does not count."""
    orders, runs = register(), []

    def work(using: Any) -> None:
        runs.append(using)
        cluster.current_transaction().enlist(orders, using=using)
        if len(runs) == 1:
            with cluster.lock("busy", timeout=0.2):
                pass

    with Session(orders.engine) as session, orders.engine.connect() as connection:
        holder = cluster.lock("busy")
        Context().run(holder.acquire)
        with pytest.raises(coordlib.LockTimeout):
            cluster.transactional(work)(session)
        assert len(runs) == 1
        for using, options in (session, {"retries": 1}), (connection, {}):
            runs.clear()
            cluster.transactional(**options)(work)(using)  # type: ignore[call-overload]
            assert len(runs) == 2
        holder.release()


# --- a server that hangs ----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "driver", ["psycopg", "pymysql", "psycopg_async", "asyncpg", "creator", "async_creator"]
)
def test_connecting_to_a_server_that_never_answers_ends(silent_port: int, driver: str) -> None:
    address = f"://user@127.0.0.1:{silent_port}/shop"

    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            kind: Any = AsyncSQLAlchemy if "async" in driver else SQLAlchemy
            url = f"{'mariadb' if driver == 'pymysql' else 'postgresql'}+{'psycopg' if 'creator' in driver else driver}"
            connect = psycopg.AsyncConnection.connect if "async" in driver else psycopg.connect
            options: Any = {driver: partial(connect, "postgresql" + address)} if "creator" in driver else {}
            engine = (create_async_engine if "async" in driver else create_engine)(url + address, **options)
            resource = await cluster.resource(kind("orders", engine, connect_timeout=2))
            with pytest.raises((OperationalError, TimeoutError)):
                async with cluster.transaction(timeout=600) as tx:
                    (await tx.enlist(resource)).add(Order(name="a"))

    asyncio.run(main())


@pytest.mark.parametrize("db", ["postgres"], indirect=True)
def test_the_ping_of_a_frozen_connection_ends(cluster: coordlib.Cluster, db: Either) -> None:
    engine = create_engine(db.url, pool_pre_ping=True)
    db.stack.callback(engine.dispose)
    orders = db.register(cluster, SQLAlchemy("orders", engine, is_durable=False, connect_timeout=1))
    with engine.connect() as connection:
        process = db.session_of(connection.connection.driver_connection)
    pause(process)
    db.stack.callback(os.kill, process, signal.SIGCONT)
    with cluster.transaction(timeout=60) as tx:
        tx.enlist(orders).add(Order(name="a"))
    assert db.rows() == ["a"]
