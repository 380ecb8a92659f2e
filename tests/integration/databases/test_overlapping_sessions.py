"""Tests of SQLAlchemy sessions that overlap in one transaction, where the database cannot isolate them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from typing import Any

import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

from coordlib.errors import TransactionAborted, TransactionRefused
from tests.support.databases import sql
from tests.support.engines import Application, Order, save

OVERLAP = "cannot overlap at REPEATABLE READ or SERIALIZABLE"


@pytest.fixture(autouse=True)
def account(app: Application) -> Iterator[None]:
    sql(app.db.observer, "CREATE TABLE overlap_account (id int PRIMARY KEY, balance int)")
    sql(app.db.observer, "INSERT INTO overlap_account VALUES (1, 100)")
    yield
    app.db.stack.close()
    sql(app.db.observer, "DROP TABLE overlap_account")


def read(session: Session) -> int:
    return int(session.scalar(text("SELECT balance FROM overlap_account WHERE id = 1")))


def write(session: Session, balance: int) -> None:
    session.execute(text("UPDATE overlap_account SET balance = :balance WHERE id = 1"), {"balance": balance})
    session.commit()


def debit(session: Session) -> None:
    write(session, read(session) - 10)


def committed_balance(app: Application) -> int:
    return int(sql(app.db.observer, "SELECT balance FROM overlap_account")[0][0])


def set_on_engine(app: Application) -> Engine:
    app.register(isolation_level="SERIALIZABLE")
    return app.engine


def set_in_options(app: Application) -> Engine:
    return app.engine.execution_options(isolation_level="SERIALIZABLE")


def set_on_server(app: Application) -> Engine:
    app.register(isolation_level=None)
    scope = "SESSION CHARACTERISTICS AS" if app.engine.name == "postgresql" else "SESSION"

    @event.listens_for(app.engine, "connect")
    def set_default(connection: Any, _: object) -> None:
        sql(connection, f"SET {scope} TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        connection.commit()

    return app.engine


@pytest.mark.parametrize("set_level", [set_on_engine, set_in_options, set_on_server])
def test_a_session_cannot_write_after_another_has_overtaken_it_at_serializable(
    app: Application, set_level: Callable[[Application], Engine]
) -> None:
    engine = set_level(app)
    with app.refusing(OVERLAP), Session(engine) as first, Session(engine) as second:
        balance = read(first)
        debit(second)
        write(first, balance - 10)
    assert committed_balance(app) == 100


@pytest.mark.parametrize("app", ["psycopg", "psycopg2"], indirect=True)
def test_a_session_cannot_see_the_commit_of_another_thread_at_repeatable_read(app: Application) -> None:
    with app.refusing(OVERLAP), ThreadPoolExecutor() as pool:
        (session := app.session()).execute(text("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"))
        session.commit()
        read(session)
        pool.submit(copy_context().run, debit, app.session()).result()
        read(session)


def test_an_enlisted_session_that_was_overtaken_aborts_the_transaction_when_it_is_flushed(app: Application) -> None:
    set_on_engine(app)
    with pytest.raises((TransactionAborted, TransactionRefused), match=OVERLAP), app.committing() as tx:
        session = tx.enlist(app.resource)
        session.add(Order(name=f"saw {read(session)}"))
        with app.session() as other:
            debit(other)
    assert (committed_balance(app), app.db.rows()) == (100, [])


def test_sessions_can_overlap_at_serializable_unless_one_continues_after_anothers_changes(app: Application) -> None:
    set_on_engine(app)
    first, second, idle = app.session(), app.session(), app.session()
    with app.committing():
        for session in idle, first, second:
            read(session)
        second.commit()  # it has only read
        second.execute(text("DELETE FROM overlap_account"))
        second.rollback()
        debit(first)
        debit(second)
        debit(first)
        idle.rollback()
        debit(idle)
    assert committed_balance(app) == 60


def test_an_overtaken_session_can_continue_at_read_committed(app: Application) -> None:
    with app.committing(), app.session() as session:
        read(session)
        save(app.session(), "a")
        with pytest.raises(IntegrityError), session.begin_nested():
            session.add(Order(name="a"))
        debit(session)
    assert (committed_balance(app), app.db.rows()) == (90, ["a"])


@pytest.mark.parametrize("app", ["pymysql", "mysqldb"], indirect=True)
def test_a_serializable_read_from_before_the_transaction_does_not_silently_lose_its_lock(app: Application) -> None:
    with Session(set_on_engine(app)) as session:
        balance = read(session)
        with app.refusing("before the transaction began"):
            write(session, balance - 10)
        session.rollback()
        with app.committing():
            debit(session)
    assert committed_balance(app) == 90
