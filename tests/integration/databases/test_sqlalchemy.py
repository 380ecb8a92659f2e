"""
Tests of ordinary SQLAlchemy code inside transactions, with real PostgreSQL and MariaDB servers.

See also test_sqlalchemy_settings.py, test_async_sqlalchemy.py and test_random_handlers.py.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from contextlib import closing, suppress
from contextvars import Context, copy_context
from functools import partial
from typing import Any
from unittest.mock import Mock

import flask
import flask_sqlalchemy
import psycopg
import pytest
from sqlalchemy import create_engine, event, func, select, text
from sqlalchemy.exc import DBAPIError, IntegrityError, InvalidRequestError, OperationalError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import coordlib
from coordlib.contrib.web import independent_calls
from coordlib.databases.sqlalchemy.postgresql_savepoint import PostgreSQLSavepoint
from coordlib.databases.sqlalchemy.resource import AsyncSQLAlchemy, SQLAlchemy
from coordlib.errors import ConfigError, FlavourError, HeuristicOutcome, TransactionAborted, UsageError
from coordlib.wire.keys import generate_secret
from tests.support.databases import CLUSTER, AnyDatabase, sql
from tests.support.engines import Application, Order, save
from tests.support.programs import pause, service_of, until

COUNT = select(func.count()).select_from(Order)
INSERT = text("INSERT INTO item VALUES (:name)")
ONE_CONNECTION: dict[str, Any] = {"pool_size": 1, "max_overflow": 0, "pool_timeout": 0.01}

on_postgresql = pytest.mark.parametrize("app", ["psycopg", "psycopg2"], indirect=True)
on_one_driver = pytest.mark.parametrize("app", ["psycopg"], indirect=True)


# --- provisional commits ----------------------------------------------------------------------------------


def write_in_every_way(app: Application) -> None:
    session = app.session()
    session.refresh(save(session, "a"))
    with app.engine.execution_options(stream_results=False).begin() as connection:
        connection.execute(INSERT, {"name": "b"})
    with closing(app.engine.raw_connection()) as raw:
        sql(raw, "INSERT INTO item VALUES ('c')")
        raw.commit()
        sql(raw, "INSERT INTO item VALUES ('discarded')")
    assert (session.scalar(COUNT), app.db.rows()) == (3, [])


@pytest.mark.parametrize("is_callee", [False, True])
def test_commits_follow_the_outcome_of_the_transaction(app: Application, is_callee: bool) -> None:
    app.register(**ONE_CONNECTION)
    app.engine.dispose()  # this replaces the pool, as servers do after a fork
    for block, rows in (app.aborting, []), (app.committing, ["a", "b", "c"]):
        with block():
            app.call(partial(write_in_every_way, app)) if is_callee else write_in_every_way(app)
        assert app.db.rows() == rows


def test_a_callee_returns_its_connection_to_the_pool_when_it_votes(app: Application) -> None:
    app.register(**ONE_CONNECTION)
    with app.committing(), independent_calls():
        app.call(lambda: save(app.session(), "a").name)
        app.call(lambda: save(app.session(), "b").name)
    assert app.db.rows() == ["a", "b"]


@pytest.mark.parametrize("is_flushed", [False, True])
def test_uncommitted_changes_abort_the_transaction_and_cannot_be_committed_later(
    app: Application, is_flushed: bool
) -> None:
    session = app.session()
    with pytest.raises(TransactionAborted, match="uncommitted changes"), app.committing():
        session.add(Order(name="late"))
        if is_flushed:
            session.flush()
    save(session, "a")
    assert app.db.rows() == ["a"]


def test_a_connection_reports_that_its_uncommitted_changes_were_lost(app: Application) -> None:
    with app.engine.connect() as connection:
        with app.aborting():
            connection.execute(INSERT, {"name": "a"})
        for use in partial(connection.execute, COUNT), connection.commit:
            with pytest.raises(UsageError, match="ended with the distributed transaction"):
                use()
        connection.rollback()
        assert connection.scalar(COUNT) == 0


@on_postgresql
def test_the_database_is_asked_whether_a_function_has_written(app: Application) -> None:
    sql(
        app.db.observer,
        "CREATE OR REPLACE FUNCTION add_f() RETURNS void LANGUAGE sql AS $$INSERT INTO item VALUES ('f')$$",
    )
    with app.committing():
        save(session := app.session(), "a")
        session.execute(text("SELECT md5('harmless')"))
    session.commit()
    with pytest.raises(TransactionAborted, match="uncommitted changes"), app.committing():
        session.execute(text("SELECT add_f()"))
    assert app.db.rows() == ["a"]


@on_one_driver
def test_an_ordinary_handler_does_not_read_pg_locks(app: Application, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(PostgreSQLSavepoint, "has_new_writes")
    with app.committing():
        session = app.session()
        session.refresh(save(session, "a"), with_for_update=True)
        assert session.scalar(COUNT) == 1
    assert app.db.rows() == ["a"]


def test_committing_after_an_ignored_error_aborts_the_transaction(app: Application) -> None:
    with pytest.raises(TransactionAborted, match="a statement failed"), app.committing(), suppress(UsageError):
        session = app.session()
        session.execute(INSERT, {"name": "a"})
        with pytest.raises(DBAPIError):
            session.execute(text("SELECT * FROM missing"))
        session.commit()
    assert app.db.rows() == []


def test_ignoring_a_failed_flush_of_an_enlisted_session_aborts_the_transaction(app: Application) -> None:
    save(app.session(), "a")
    with pytest.raises(TransactionAborted, match="after an error"), app.committing() as tx:
        session = tx.enlist(app.resource)
        session.add_all([Order(name="b"), Order(name="a")])
        with pytest.raises(IntegrityError):
            session.flush()
    assert (app.db.rows(), app.cluster.map("m").get("k")) == (["a"], None)


def test_ways_of_committing_independently_are_refused(app: Application) -> None:
    with app.refusing("twophase"):
        save(app.session(twophase=True), "a")
    with app.refusing("AUTOCOMMIT"), app.engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
        connection.execute(INSERT, {"name": "a"})
    with app.refusing("such as COMMIT"):
        save(session := app.session(), "a")
        session.execute(text("/* now */ commit"))
    with coordlib.local() as other, pytest.raises(UsageError, match="another cluster object"), other.transaction():
        assert session.scalar(COUNT) == 0
        save(session, "a")
    assert app.db.rows() == []


@on_postgresql
def test_a_raw_connection_cannot_switch_to_autocommit(app: Application) -> None:
    with app.refusing("cannot switch to autocommit"), closing(app.engine.raw_connection()) as raw:
        sql(raw, "INSERT INTO item VALUES ('a')")
        raw.autocommit = True  # type: ignore[attr-defined]
    assert app.db.rows() == []


@pytest.mark.parametrize("app", ["pymysql", "mysqldb"], indirect=True)
def test_a_raw_connection_to_mariadb_cannot_switch_to_autocommit(app: Application) -> None:
    error = app.engine.dialect.loaded_dbapi.Error
    with pytest.raises(error, match="XAER_RMFAIL"), app.committing(), closing(app.engine.raw_connection()) as raw:
        raw.autocommit(True)


@pytest.mark.parametrize("is_first", [False, True])
def test_a_connection_that_is_already_in_autocommit_mode_is_refused(app: Application, is_first: bool) -> None:
    """Its user never commits, so closing it would discard the rows."""
    with closing(app.engine.raw_connection()) as raw:
        if app.engine.driver == "psycopg2":
            raw.set_session(autocommit=True)
        else:
            (raw.set_autocommit if app.engine.driver == "psycopg" else raw.autocommit)(True)
        with app.refusing("autocommit mode"):
            if not is_first:
                save(app.session(), "a")
            sql(raw, "INSERT INTO item VALUES ('b')")


def test_an_engine_in_autocommit_mode_is_refused_even_after_a_session_with_another_level(app: Application) -> None:
    app.register(isolation_level="AUTOCOMMIT")
    with app.refusing("autocommit mode"), app.engine.connect() as connection:
        with Session(app.engine.execution_options(isolation_level="READ COMMITTED")) as session:
            save(session, "a")
        connection.execute(INSERT, {"name": "b"})


@on_one_driver
def test_the_shared_connection_cannot_be_detached_from_its_pool(app: Application) -> None:
    with app.committing(), app.engine.begin() as connection:
        connection.execute(INSERT, {"name": "a"})
        with pytest.raises(UsageError, match="cannot be detached"):
            connection.detach()
    assert app.db.rows() == ["a"]


@on_one_driver
def test_a_closed_connection_cannot_join_a_transaction(app: Application) -> None:
    raw = app.engine.raw_connection()
    raw.close()
    with app.committing(), pytest.raises(UsageError, match="has been closed"):
        sql(raw, "INSERT INTO item VALUES ('a')")
    assert app.db.rows() == []


@on_one_driver
def test_a_connection_that_was_opened_before_its_engine_was_registered_is_refused(app: Application) -> None:
    engine = create_engine(app.url)
    app.db.stack.callback(engine.dispose)
    with engine.connect() as connection:
        app.db.register(app.cluster, SQLAlchemy("late", engine, is_durable=False))
        with app.refusing("opened before its engine was registered"):
            connection.execute(INSERT, {"name": "a"})
        connection.commit()
    assert app.db.rows() == []


@on_one_driver
def test_a_failing_checkout_listener_does_not_harm_the_other_sessions(app: Application) -> None:
    event.listen(app.engine, "checkout", listener := Mock(spec=lambda *_: None))
    with app.committing():
        save(app.session(), "a")
        listener.side_effect = LookupError("no such tenant")
        with app.session() as session, pytest.raises(LookupError, match="no such tenant"):
            save(session, "b")
        listener.side_effect = None
        save(app.session(), "c")
    assert app.db.rows() == ["a", "c"]


@on_postgresql
def test_a_deferred_constraint_raises_sqlalchemys_integrity_error(app: Application) -> None:
    with pytest.raises(IntegrityError, match="duplicate key"), app.committing(), app.engine.begin() as connection:
        connection.execute(INSERT, {"name": "a"})
        connection.execute(text("CREATE TABLE twice (n int UNIQUE INITIALLY DEFERRED)"))
        connection.execute(text("INSERT INTO twice VALUES (1), (1)"))
    assert (app.db.rows(), app.cluster.map("m").get("k")) == ([], None)


@on_postgresql
def test_a_constraint_that_fails_only_at_the_vote_raises_sqlalchemys_integrity_error(app: Application) -> None:
    observer = app.db.observer
    sql(observer, "CREATE TABLE tree (id int PRIMARY KEY, parent int REFERENCES tree INITIALLY DEFERRED)")
    sql(observer, "INSERT INTO tree VALUES (1, NULL)")
    with pytest.raises(IntegrityError, match="foreign key"), app.committing():
        with app.engine.begin() as connection:
            connection.execute(text("INSERT INTO tree VALUES (2, 1)"))
        sql(observer, "DELETE FROM tree WHERE id = 1")
    assert (sql(observer, "SELECT id FROM tree"), app.cluster.map("m").get("k")) == ([], None)
    sql(observer, "DROP TABLE tree")


def test_statements_on_the_drivers_connection_are_part_of_the_transaction(app: Application) -> None:
    for block, rows in (app.aborting, []), (app.committing, ["a"]):
        with block(), closing(app.engine.raw_connection()) as raw:
            sql(driver := raw.driver_connection, "INSERT INTO item VALUES ('a')")
            raw.commit()
            sql(raw, "SELECT 1")  # from here on, no driver would commit independently
            sql(driver, "INSERT INTO item VALUES ('discarded')")
        assert app.db.rows() == rows


def insert_in_block(raw: Any) -> None:
    with raw.transaction():
        raw.execute("INSERT INTO item VALUES ('a')")


def insert_in_drivers_block(raw: Any) -> None:
    insert_in_block(raw.driver_connection)


def insert_in_block_after_commit(raw: Any) -> None:
    driver = raw.driver_connection
    sql(raw, "SELECT 1")
    raw.commit()
    insert_in_block(driver)


def copy_in_block(raw: Any) -> None:
    with raw.transaction(), raw.driver_connection.cursor().copy("COPY item FROM STDIN") as copy:
        copy.write_row(["a"])


def insert_in_pipeline(raw: Any) -> None:
    with raw.pipeline():
        insert_in_block(raw)


def insert_in_block_and_read(raw: Any) -> None:
    insert_in_drivers_block(raw)
    sql(raw, "SELECT 1")


BLOCKS = [
    insert_in_block,
    insert_in_drivers_block,
    insert_in_block_after_commit,
    insert_in_block_and_read,
    copy_in_block,
    insert_in_pipeline,
]


@pytest.mark.slow
@on_one_driver
@pytest.mark.parametrize("write", BLOCKS)
def test_the_rows_of_a_psycopg_block_are_saved_by_a_commit_or_else_the_transaction_aborts(
    app: Application, write: Callable[[Any], None]
) -> None:
    for end in "close", "rollback":
        with pytest.raises(TransactionAborted, match="only a savepoint"), app.committing():
            write(raw := app.engine.raw_connection())
            getattr(raw, end)()
    with pytest.raises(TransactionAborted, match="uncommitted changes"), app.committing():
        write(app.engine.raw_connection())
    with app.committing(), closing(app.engine.raw_connection()) as raw:
        write(raw)
        raw.commit()
    assert app.db.rows() == ["a"]


@on_one_driver
def test_a_rollback_after_a_later_error_does_not_silently_undo_a_psycopg_block(app: Application) -> None:
    def handler() -> None:
        with closing(app.engine.raw_connection()) as raw:
            insert_in_drivers_block(raw)
            with pytest.raises(psycopg.IntegrityError):
                sql(raw.driver_connection, "INSERT INTO item VALUES ('a')")

    with pytest.raises(TransactionAborted, match="only a savepoint"), app.committing():
        app.call(handler)


def test_a_connection_can_still_roll_back_after_it_has_committed_the_drivers_work(app: Application) -> None:
    with app.committing(), app.engine.connect() as connection:
        with connection.begin():
            sql(connection.connection.driver_connection, "INSERT INTO item VALUES ('a')")
        with pytest.raises(IntegrityError), connection.begin():
            connection.execute(INSERT, [{"name": "b"}, {"name": "a"}])
    assert app.db.rows() == ["a"]


def test_the_drivers_connection_can_be_closed_without_a_commit_after_reading(app: Application) -> None:
    with app.committing():
        save(app.session(), "a")
        with closing(app.engine.raw_connection()) as raw:
            assert sql(raw.driver_connection, "SELECT name FROM item") == [("a",)]
    assert app.db.rows() == ["a"]


@on_postgresql
def test_the_drivers_connection_cannot_commit_as_a_context_manager(app: Application) -> None:
    error = app.engine.dialect.loaded_dbapi.ProgrammingError
    with pytest.raises(error, match="two-phase"), app.committing(), closing(app.engine.raw_connection()) as raw:
        driver: Any = raw.driver_connection
        with driver:
            sql(driver, "INSERT INTO item VALUES ('a')")
    assert (app.db.rows(), app.cluster.map("m").get("k")) == ([], None)


def test_the_driver_refuses_to_commit_the_shared_connection(app: Application) -> None:
    with app.aborting(), closing(app.engine.raw_connection()) as raw:
        driver: Any = raw.driver_connection
        sql(driver, "INSERT INTO item VALUES ('a')")
        with pytest.raises(app.engine.dialect.loaded_dbapi.Error):
            driver.commit()
    assert app.db.rows() == []


@on_postgresql
def test_a_commit_in_sql_on_the_drivers_connection_is_not_reported_as_an_abort(app: Application) -> None:
    with pytest.raises(HeuristicOutcome), app.committing(), closing(app.engine.raw_connection()) as raw:
        sql(raw.driver_connection, "INSERT INTO item VALUES ('a'); COMMIT")


@on_one_driver
def test_a_failed_callee_does_not_send_its_parameters_to_the_caller(app: Application) -> None:
    def handler() -> None:
        with suppress(IntegrityError), app.cluster.transaction():
            for _ in range(2):
                save(app.session(), "secret")

    with pytest.raises(TransactionAborted, match="duplicate key") as caught, app.committing():
        app.call(handler)
    assert "secret" not in str(caught.value)


# --- several sessions, threads and transactions -----------------------------------------------------------


def test_a_second_session_is_refused_while_the_first_has_uncommitted_changes(app: Application) -> None:
    with app.refusing("cannot overlap"):
        app.session().execute(INSERT, {"name": "a"})
        app.session().scalar(COUNT)


@pytest.mark.parametrize("app", ["pymysql", "mysqldb"], indirect=True)
def test_a_second_session_cannot_truncate_a_streamed_result_on_mariadb(app: Application) -> None:
    with app.refusing("cannot overlap"), app.session().execute(COUNT, execution_options={"stream_results": True}):
        app.session().scalar(COUNT)


@pytest.mark.parametrize("is_first", [False, True])
def test_a_session_that_has_only_read_joins_a_later_transaction(app: Application, is_first: bool) -> None:
    session = app.session()
    for block, rows in (app.aborting, []), (app.committing, ["a"]):
        assert session.scalar(COUNT) == 0
        with block():
            if not is_first:
                app.session().scalar(COUNT)
            session.refresh(save(session, "a"))
        assert app.db.rows() == rows
    save(session, "b")
    assert app.db.rows() == ["a", "b"]


@on_one_driver
@pytest.mark.parametrize("is_deleted", [False, True])
def test_an_abort_undoes_changes_to_an_object_that_was_loaded_earlier(app: Application, is_deleted: bool) -> None:
    session = app.session()
    session.refresh(order := save(session, "a"))
    with app.aborting():
        if is_deleted:
            session.delete(order)
        else:
            order.name = "changed"
    session.commit()
    assert app.db.rows() == ["a"]


@on_one_driver
def test_objects_do_not_look_saved_after_an_abort(app: Application) -> None:
    deleted = save(session := app.session(), "a")
    with app.aborting() as tx:
        session.delete(deleted)
        expired, intact = save(session, "b"), save(tx.enlist(app.resource), "c")
    with pytest.raises(InvalidRequestError, match="has been deleted"):
        session.add(expired)
    session.add(intact)
    deleted.name = "renamed"
    session.commit()
    assert app.db.rows() == ["c", "renamed"]


@on_one_driver
@pytest.mark.parametrize("is_reassigned", [False, True])
def test_a_callees_session_does_not_remember_rows_that_its_caller_rolled_back(
    app: Application, is_reassigned: bool
) -> None:
    session, loaded = app.session(expire_on_commit=False), []

    def handler() -> None:
        loaded.append(order := save(session, "a"))
        if is_reassigned:
            order.name = "a"  # this marks the object as dirty without changing it

    with app.aborting():
        app.call(handler)
    assert session.get(Order, "a") is None


@pytest.mark.parametrize("app", ["pymysql", "mysqldb"], indirect=True)
def test_a_read_under_a_lock_is_current_on_mariadb(app: Application) -> None:
    with app.committing(), app.session() as session:
        session.scalar(COUNT)
        session.commit()
        sql(app.db.observer, "INSERT INTO item VALUES ('a')")
        session.get(Order, "a", with_for_update=True)
        counts = [session.scalar(COUNT)]
        save(session, "b")
        session.get(Order, "a", with_for_update=True)
        counts.append(session.scalar(COUNT))
    assert counts == [1, 2]


@on_one_driver
def test_a_streamed_result_cannot_be_read_after_its_transaction(app: Application) -> None:
    with app.committing():
        result = app.session().execute(text("SELECT generate_series(1, 9)"), execution_options={"yield_per": 1})
    with pytest.raises(UsageError, match="has ended"):
        result.all()


def test_a_session_that_is_streaming_is_refused_and_keeps_its_result(app: Application) -> None:
    for name in "abcd":
        save(app.session(), name)
    reader = app.session()
    names = []
    for order in reader.scalars(select(Order).order_by(Order.name).execution_options(yield_per=1)):
        with app.refusing("server-side cursor"):
            reader.scalar(COUNT)
        names.append(order.name)
    assert names == list("abcd")


@on_one_driver
def test_a_connection_can_join_only_after_closing_a_cursor_that_it_declared(app: Application) -> None:
    with app.engine.connect() as connection:
        connection.execute(text("DECLARE batch CURSOR FOR SELECT 1"))
        with app.refusing("server-side cursor"):
            connection.scalar(COUNT)
        connection.execute(text("CLOSE batch"))
        connection.execute(COUNT, execution_options={"yield_per": 1}).all()
        with app.committing():
            assert connection.scalar(COUNT) == 0


def test_a_session_with_earlier_writes_cannot_commit_inside_a_transaction(app: Application) -> None:
    session = app.session()
    session.execute(INSERT, {"name": "a"})
    with app.refusing("before the transaction began"):
        session.commit()
    assert app.db.rows() == []


def test_an_independent_transaction_needs_its_own_session(app: Application) -> None:
    with app.aborting():
        outer = app.session()
        outer.execute(INSERT, {"name": "outer"})
        with app.cluster.transaction(propagation="requires_new"), app.session() as inner:
            assert inner.scalar(COUNT) == 0
            save(inner, "inner")
        for use in partial(outer.scalar, COUNT), partial(outer.add, Order(name="stray")):
            with (
                pytest.raises(UsageError, match="in use by another"),
                app.cluster.transaction(propagation="requires_new"),
            ):
                use()
    assert app.db.rows() == ["inner"]


@on_one_driver
def test_an_enlisted_session_that_fails_to_join_on_another_thread_cannot_commit_independently(app: Application) -> None:
    def work() -> None:
        with pytest.MonkeyPatch.context() as patch, pytest.raises(TimeoutError):
            patch.setattr(app.resource, "connection_in", Mock(side_effect=TimeoutError))
            session.execute(INSERT, {"name": "a"})
        with pytest.raises(InvalidRequestError, match="invalid transaction"):
            session.execute(INSERT, {"name": "a"})

    with app.aborting() as tx:
        session = tx.enlist(app.resource)
        Context().run(work)
    assert app.db.rows() == []


def test_code_that_outlives_its_transaction_can_read_but_not_write(app: Application) -> None:
    with app.committing():
        late = copy_context()
    assert late.run(app.session().scalar, COUNT) == 0
    with pytest.raises(UsageError, match="has ended"):
        late.run(save, app.session(), "a")


def test_a_scoped_session_in_a_service_carries_nothing_over_to_another_transaction(app: Application) -> None:
    scoped = scoped_session(sessionmaker(app.engine, expire_on_commit=False), scopefunc=lambda: "one thread")
    loaded = []  # these references keep the objects in the identity map

    @app.cluster.participant("orders")
    class Orders:
        def add(self, name: str) -> None:
            loaded.append(save(scoped(), name))

        def fail(self) -> None:
            scoped.add(Order(name="failed"))
            raise ValueError

        def exists(self, name: str) -> bool:
            return scoped.get(Order, name) is not None

    app.cluster.host_services()
    orders = app.cluster.service("orders")
    with app.committing():
        orders.add("a")
        assert orders.exists("a")
        with pytest.raises(coordlib.ServiceError), app.cluster.transaction(propagation="requires_new"):
            assert not orders.exists("a")
            orders.fail()
        orders.add("b")
    assert app.db.rows() == ["a", "b"]


@on_one_driver
def test_flask_sqlalchemy_works_in_a_transaction_that_surrounds_the_request(app: Application) -> None:
    web = flask.Flask("orders")
    web.config["SQLALCHEMY_DATABASE_URI"] = app.url
    db = flask_sqlalchemy.SQLAlchemy(web)
    with web.app_context():
        app.db.stack.callback(db.engine.dispose)
        app.db.register(app.cluster, SQLAlchemy("orders", db.engine, is_durable=False))
    web.post("/")(lambda: save(db.session(), "a").name)
    for block, rows in (app.aborting, []), (app.committing, ["a"]):
        with block():
            assert web.test_client().post("/").text == "a"
        assert app.db.rows() == rows


# --- listeners and hooks ----------------------------------------------------------------------------------


@on_one_driver
def test_after_commit_listeners_are_refused_inside_a_transaction_by_default(app: Application) -> None:
    session, calls = app.session(), list[Session]()
    event.listen(session, "after_commit", lambda _: calls.append(session))
    with app.refusing("early_listeners=True"):
        save(session, "a")
    save(session, "b")
    assert (len(calls), app.db.rows()) == (1, ["b"])


@on_one_driver
def test_on_commit_waits_for_the_real_commit_and_also_works_outside_a_transaction(app: Application) -> None:
    app.register(early_listeners=True)
    session, seen = app.session(), []
    event.listen(session, "after_commit", lambda _: app.cluster.on_commit(lambda: seen.append(app.db.rows())))
    assert not app.cluster.in_transaction()
    save(session, "a")
    for block in app.aborting, app.committing:
        with block():
            assert app.cluster.in_transaction()
            app.call(partial(save, session, "b"))
    assert seen == [["a"], ["a", "b"]]


@on_one_driver
def test_a_listener_in_a_service_can_wait_for_the_real_commit(app: Application) -> None:
    app.register(early_listeners=True)
    sessions, seen = sessionmaker(app.engine), []
    event.listen(sessions, "after_commit", lambda _: app.cluster.on_commit(lambda: seen.append(app.db.rows())))

    def add(name: str) -> None:
        with sessions.begin() as session:
            session.add(Order(name=name))

    app.cluster.participant("orders")(service_of(add=add))
    app.cluster.host_services()
    for block in app.aborting, app.committing:
        with block():
            app.cluster.service("orders").add("a")
            app.cluster.service("orders").add("b")
    until(lambda: len(seen) >= 2)
    assert seen == [["a", "b"], ["a", "b"]]


# --- the session from enlist() ----------------------------------------------------------------------------


def test_an_enlisted_session_is_committed_at_the_end_of_the_block(app: Application) -> None:
    with app.committing() as tx:
        save(tx.enlist(app.resource), "a")
        tx.enlist(app.resource).add(order := Order(name="b"))
    assert (order.name, app.db.rows()) == ("b", ["a", "b"])


def fail_a_flush_and_close(session: Any) -> None:
    with pytest.raises(DBAPIError), session:
        session.add(Order(name=text("no_such_column")))
        session.flush()


DISCARDS: dict[str, Callable[[Any], object]] = {
    "rollback": lambda session: session.rollback(),
    "reset": lambda session: session.reset(),
    "invalidate": lambda session: session.invalidate(),
    "transaction": lambda session: session.get_transaction().rollback(),
    "dbapi": lambda session: session.connection().connection.rollback(),
    "failed flush": fail_a_flush_and_close,
}


@pytest.mark.slow
@pytest.mark.parametrize("way", DISCARDS)
def test_discarding_the_work_of_an_enlisted_session_aborts_the_transaction(app: Application, way: str) -> None:
    with pytest.raises(TransactionAborted, match="begin_nested"), app.committing() as tx:
        app.cluster.map("charges")["a"] = 10
        session = tx.enlist(app.resource)
        session.execute(INSERT, {"name": "a"})
        DISCARDS[way](session)
    assert (app.cluster.map("charges").snapshot(), app.db.rows()) == ({}, [])


@pytest.mark.parametrize("way", ["rollback", "reset", "invalidate", "transaction"])
def test_discarding_unflushed_objects_of_an_enlisted_session_aborts_the_transaction(app: Application, way: str) -> None:
    with pytest.raises(TransactionAborted, match="begin_nested"), app.committing() as tx:
        app.cluster.map("charges")["a"] = 10
        session = tx.enlist(app.resource)
        session.add(Order(name="a"))
        DISCARDS[way](session)
    assert (app.cluster.map("charges").snapshot(), app.db.rows()) == ({}, [])


def test_an_enlisted_session_that_is_closed_after_a_read_still_saves_later_changes(app: Application) -> None:
    sql(app.db.observer, "INSERT INTO item (name) VALUES ('a')")
    with app.committing() as tx:
        with tx.enlist(app.resource) as session:
            order = session.get_one(Order, "a")
        order.name = "b"
    assert app.db.rows() == ["b"]


def test_an_enlisted_session_can_roll_back_to_a_savepoint(app: Application) -> None:
    with app.committing() as tx:
        session = tx.enlist(app.resource)
        session.add(Order(name="a"))
        with pytest.raises(LookupError), session.begin_nested():
            session.execute(INSERT, {"name": "b"})
            raise LookupError
    assert app.db.rows() == ["a"]


def test_closing_an_enlisted_session_with_changes_aborts_the_transaction(app: Application) -> None:
    with (
        pytest.raises(TransactionAborted, match="was closed"),
        app.committing() as tx,
        tx.enlist(app.resource) as session,
    ):
        session.execute(INSERT, {"name": "a"})


@on_one_driver
def test_enlisting_ones_own_session_explains_what_to_do_instead(app: Application) -> None:
    with pytest.raises(UsageError, match="automatically"), app.committing() as tx:
        tx.enlist(app.resource, using=app.session())


@on_one_driver
def test_an_enlisted_session_takes_a_connection_only_for_a_statement(app: Application) -> None:
    app.register(**ONE_CONNECTION)
    with app.engine.connect(), app.committing() as tx:
        tx.enlist(app.resource)


@on_one_driver
def test_a_function_that_uses_a_session_is_retried_only_on_request(app: Application) -> None:
    session, runs = app.session(), []

    def work() -> None:
        runs.append(save(session, "a"))
        if len(runs) == 1:
            # If `retries` is set, this busy lock causes a retry. Otherwise the function waits for the lock.
            app.cluster.lock("busy").acquire(timeout=0.2)

    holder = app.cluster.lock("busy")
    Context().run(holder.acquire)
    for retries, run_count in (None, 1), (1, 2):
        runs.clear()
        sql(app.db.observer, "DELETE FROM item")
        app.cluster.transactional(retries=retries)(work)()
        assert (len(runs), app.db.rows()) == (run_count, ["a"])
    holder.release()


@on_one_driver
def test_a_function_that_has_used_a_session_can_call_once_per_unless_it_asks_for_retries(app: Application) -> None:
    session = app.session()

    def work() -> bool:
        save(session, "a")
        return app.cluster.once_per("a", 600)

    with pytest.raises(coordlib.UsageError, match="may retry"):
        app.cluster.transactional(retries=1)(work)()
    assert app.cluster.transactional(work)()


# --- registration -----------------------------------------------------------------------------------------


def test_a_sqlite_engine_works_outside_transactions_only(cluster: coordlib.Cluster) -> None:
    engine = create_engine("sqlite://")
    cluster.resource(SQLAlchemy("orders", engine))
    Order.metadata.create_all(engine)
    with Session(engine) as session:
        save(session, "a")
        with pytest.raises(ConfigError, match="only outside transactions"), cluster.transaction():
            save(session, "b")
    engine.dispose()
    with pytest.raises(FlavourError, match="AsyncEngine"):
        SQLAlchemy("orders", object())  # type: ignore[arg-type]


@pytest.mark.parametrize("value", [0, 1.5, "5"])
def test_the_connect_timeout_must_be_a_positive_integer(value: Any) -> None:
    with pytest.raises(ConfigError, match="connect_timeout must be a whole number"):
        SQLAlchemy("orders", create_engine("postgresql+psycopg://"), connect_timeout=value)


def test_the_async_resource_refuses_a_blocking_engine() -> None:
    with pytest.raises(FlavourError, match="for an Engine use SQLAlchemy"):
        AsyncSQLAlchemy("orders", create_engine("postgresql+psycopg://"))  # type: ignore[arg-type]


@on_one_driver
def test_an_async_engine_is_refused_in_a_blocking_transaction(app: Application) -> None:
    engine = create_async_engine(app.url)
    app.db.register(app.cluster, AsyncSQLAlchemy("async", engine, is_durable=False))

    async def write() -> None:
        with app.cluster.transaction():
            async with engine.begin() as connection:
                await connection.execute(INSERT, {"name": "a"})

    with pytest.raises(FlavourError, match="'async' is asynchronous"):
        asyncio.run(write())
    assert app.db.rows() == []


def test_plain_requests_do_not_start_the_cluster(db: AnyDatabase, silent_port: int) -> None:
    cluster = coordlib.connect(f"tcp://127.0.0.1:{silent_port}", cluster="shop", secret=generate_secret(os.urandom))
    app = Application(cluster, db, "psycopg")
    cluster.on_commit(partial(save, app.session(twophase=True), "a"))
    assert (cluster.in_transaction(), cluster._node.is_launched(), db.rows()) == (False, False, ["a"])


@on_one_driver
def test_a_second_engine_cannot_miss_what_the_first_has_written_to_its_database(app: Application) -> None:
    earlier = app.session()
    app.register()
    with app.refusing("independent_calls"):
        save(earlier, "a")
        app.session().scalar(COUNT)


@on_one_driver
def test_an_application_factory_can_run_again(app: Application) -> None:
    earlier = app.session()
    app.register()
    for block, rows in (app.aborting, []), (app.committing, ["a", "b"]):
        with block(), independent_calls():
            save(earlier, "a")
            save(app.session(), "b")
        assert app.db.rows() == rows
    app.url = app.url.replace("/postgres?", "/template1?")
    app.register()
    with pytest.raises(UsageError, match="has taken its name"), app.committing():
        save(earlier, "c")


@on_one_driver
def test_recovery_runs_the_connect_listeners_but_leaves_the_rest_of_the_engine_alone(app: Application) -> None:
    engine, events = create_engine(app.url), []
    for name in "connect", "checkout":
        event.listen(engine, name, lambda *_, name=name: events.append(name))
    with closing(SQLAlchemy("other", engine, is_durable=False)) as resource:
        resource.open(CLUSTER)
        assert resource.prepared() == []
    assert (events, engine.dialect.server_version_info) == (["connect"], None)


def test_an_application_factory_can_run_twice_before_the_cluster_starts(db: AnyDatabase) -> None:
    app = Application(coordlib.local(), db, "psycopg")
    earlier = app.session()
    app.register()
    with app.committing():
        save(earlier, "a")
    assert db.rows() == ["a"]


# --- lost connections -------------------------------------------------------------------------------------


def test_a_dead_connection_makes_the_pool_replace_all_of_them(app: Application) -> None:
    with app.engine.connect() as one, app.engine.connect() as other:
        sessions = [app.db.session_of(each.connection.driver_connection) for each in (one, other)]
    for session in sessions:
        app.db.disconnect(session)
    with pytest.raises(DBAPIError) as caught, app.committing():
        save(app.session(), "lost")
    with app.committing():
        save(app.session(), "a")
    assert (caught.value.connection_invalidated, app.db.rows()) == (True, ["a"])


def test_a_handler_cannot_reconnect_after_losing_its_provisional_commits(app: Application) -> None:
    with pytest.raises(TransactionAborted), app.committing():
        save(session := app.session(), "a")
        app.db.disconnect(app.db.session_of(session.connection().connection.driver_connection))
        with pytest.raises(DBAPIError):
            save(session, "b")
        session.rollback()
        with pytest.raises(UsageError, match="can no longer commit"):
            save(session, "b")
    assert app.db.rows() == []


# --- a server that hangs ----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["psycopg", "pymysql", "psycopg_async", "asyncpg", "creator", "async_creator"])
def test_connecting_to_a_server_that_never_answers_times_out(silent_port: int, driver: str) -> None:
    address = f"://user@127.0.0.1:{silent_port}/shop"

    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            kind: Any = AsyncSQLAlchemy if "async" in driver else SQLAlchemy
            url = f"{'mariadb' if driver == 'pymysql' else 'postgresql'}+{'psycopg' if 'creator' in driver else driver}"
            connect = psycopg.AsyncConnection.connect if "async" in driver else psycopg.connect
            options: Any = {driver: partial(connect, "postgresql" + address)} if "creator" in driver else {}
            engine = (create_async_engine if "async" in driver else create_engine)(url + address, **options)
            resource = cluster.resource(kind("orders", engine, connect_timeout=2))
            with pytest.raises((OperationalError, TimeoutError)):
                async with cluster.transaction(timeout=600) as tx:
                    (await tx.enlist(resource)).add(Order(name="a"))

    asyncio.run(main())


@pytest.mark.parametrize("db", ["postgres"], indirect=True)
def test_the_ping_of_a_frozen_connection_times_out(cluster: coordlib.Cluster, db: AnyDatabase) -> None:
    engine = create_engine(db.url, pool_pre_ping=True, **db.engine_options)
    db.stack.callback(engine.dispose)
    orders = db.register(cluster, SQLAlchemy("orders", engine, is_durable=False, connect_timeout=1))
    with engine.connect() as connection:
        process = db.session_of(connection.connection.driver_connection)
    pause(process)
    db.stack.callback(os.kill, process, signal.SIGCONT)
    with cluster.transaction(timeout=60) as tx:
        tx.enlist(orders).add(Order(name="a"))
    assert db.rows() == ["a"]


@pytest.mark.parametrize("app", ["pymysql", "mysqldb"], indirect=True)
def test_a_commit_on_mariadb_keeps_a_write_that_is_hidden_in_a_view(app: Application) -> None:
    sql(
        app.db.observer,
        "CREATE FUNCTION IF NOT EXISTS write_item() RETURNS INT DETERMINISTIC "
        "BEGIN INSERT INTO item VALUES ('hidden'); RETURN 1; END",
    )
    sql(app.db.observer, "CREATE OR REPLACE VIEW writer AS SELECT write_item()")
    with app.committing(), app.engine.begin() as connection:
        connection.execute(text("SELECT * FROM writer"))
    assert app.db.rows() == ["hidden"]


@pytest.mark.parametrize("app", ["pymysql", "mysqldb"], indirect=True)
def test_a_commit_on_mariadb_ends_the_snapshot_if_all_earlier_writes_were_rolled_back(app: Application) -> None:
    with app.cluster.transaction(), app.session() as session:
        session.execute(text("INSERT INTO item VALUES ('undone')"))
        session.rollback()
        assert session.scalar(text("SELECT name FROM item")) is None
        session.commit()
        sql(app.db.observer, "INSERT INTO item VALUES ('a')")
        assert session.scalar(text("SELECT name FROM item")) == "a"
