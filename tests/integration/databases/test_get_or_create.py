"""Tests of the isolation level at which an engine joins on MySQL and MariaDB, and of the races that depend on it."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest
from sqlalchemy import inspect, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

import coordlib
from tests.support.databases import INSERT, Maria, sql
from tests.support.engines import Application, Order, save

NAME = "é)"
REMEDY = r'create_engine\(url, isolation_level="READ COMMITTED"\)'


@pytest.fixture(params=["mariadb-pymysql", "mariadb-MySQLdb", "mysql-pymysql", "mysql-MySQLdb"])
def app(request: pytest.FixtureRequest, cluster: coordlib.Cluster) -> Iterator[Application]:
    server, driver = request.param.split("-")
    with closing(Maria(request.getfixturevalue(f"{server}_server"), driver)) as db:
        yield Application(cluster, db, driver)


def roll_back(session: Session) -> None:
    returning = "RETURNING name" if session.get_bind().dialect.insert_returning else ""
    with pytest.raises(IntegrityError):
        session.execute(text(f"INSERT INTO shop.`item` VALUES (:name) {returning}"), {"name": NAME})
    session.rollback()


def use_savepoint(session: Session) -> None:
    with pytest.raises(IntegrityError), session.begin_nested():
        session.add(Order(name=NAME))
    session.commit()


def ignore(session: Session) -> None:
    session.execute(text("INSERT IGNORE item VALUES (:name)"), {"name": NAME})
    session.commit()


def upsert(session: Session) -> None:
    session.execute(text("INSERT INTO item VALUES (:name) ON DUPLICATE KEY UPDATE name = name"), {"name": NAME})
    session.commit()


def on_connect(level: str) -> dict[str, Any]:
    """Return the options for an engine that leaves the level to the driver."""
    return {
        "isolation_level": None,
        "connect_args": {"init_command": f"SET SESSION TRANSACTION ISOLATION LEVEL {level}"},
    }


@pytest.mark.parametrize(
    ("engine_options", "session_options"),
    [
        ({"isolation_level": None}, {}),
        ({"isolation_level": "REPEATABLE READ"}, {}),
        ({"execution_options": {"isolation_level": "REPEATABLE READ"}}, {}),
        ({}, {"isolation_level": "REPEATABLE READ"}),
        (on_connect("REPEATABLE READ"), {}),
    ],
)
def test_repeatable_read_is_refused_before_the_first_write_but_only_in_a_transaction(
    app: Application, engine_options: dict[str, Any], session_options: dict[str, Any]
) -> None:
    def handler(name: str) -> None:
        with app.session() as session:
            session.connection(execution_options=session_options)
            save(session, name)

    def ignore_the_error() -> None:
        with pytest.raises(coordlib.ConfigError):
            handler("callee")

    app.register(**engine_options)
    with app.refusing(REMEDY):
        handler("initiator")
    with pytest.raises(coordlib.TransactionAborted, match=REMEDY), app.committing():
        app.call(ignore_the_error)
    handler("plain")
    assert app.db.rows() == ["plain"]


def test_an_enlisted_session_is_refused_at_repeatable_read_too(app: Application) -> None:
    app.register(isolation_level=None)
    with app.refusing(REMEDY) as tx:
        save(tx.enlist(app.resource), "a")
    assert app.db.rows() == []


def test_a_level_that_was_set_in_sql_before_the_transaction_is_not_overlooked(app: Application) -> None:
    for scope, message in (("SESSION", REMEDY), ("", "before the transaction began")):
        with app.session() as session:
            session.execute(text(f"SET {scope} TRANSACTION ISOLATION LEVEL REPEATABLE READ"))
            with app.refusing(message):
                save(session, "a")
    assert app.db.rows() == []


@pytest.mark.parametrize(
    ("engine_options", "session_options"),
    [(on_connect("READ COMMITTED"), {}), ({"isolation_level": None}, {"isolation_level": "READ COMMITTED"})],
)
def test_read_committed_can_also_be_set_by_the_driver_or_for_one_session(
    app: Application, engine_options: dict[str, Any], session_options: dict[str, Any]
) -> None:
    app.register(**engine_options)
    with app.committing(), app.session() as session:
        session.connection(execution_options=session_options)
        save(session, "a")
    assert app.db.rows() == ["a"]


@pytest.mark.parametrize("level", ["READ COMMITTED", "SERIALIZABLE"])
@pytest.mark.parametrize("insert", [roll_back, use_savepoint, ignore, upsert])
def test_the_loser_sees_a_row_that_is_newer_than_its_first_read(
    app: Application, insert: Callable[[Session], None], level: str
) -> None:
    app.register(isolation_level=level)
    sql(app.db.observer, INSERT, "a")
    with app.committing(), app.session() as session:
        assert session.get(Order, "a") is not None  # at REPEATABLE READ, this would take the snapshot
        save(session, "b")
        sql(app.db.observer, INSERT, NAME)
        insert(session)
        assert session.get(Order, NAME) is not None
    assert app.db.rows() == ["a", "b", NAME]


@pytest.mark.parametrize("level", ["READ COMMITTED", "SERIALIZABLE"])
def test_concurrent_callers_of_get_or_create_all_get_the_row(app: Application, level: str) -> None:
    """At SERIALIZABLE their lookups lock the gap, so the losers meet a deadlock instead, and run again."""
    app.register(isolation_level=level)
    barrier = threading.Barrier(3, timeout=60)

    def get_or_create(own: str) -> bool:
        waits = iter([barrier.wait, barrier.wait])  # only the first run keeps in step with the others

        @app.cluster.transactional(retries=20)
        def run() -> bool:
            with Session(app.engine) as session:
                save(session, own)
                next(waits, int)()
                if session.get(Order, NAME) is None:
                    next(waits, int)()
                    try:
                        save(session, NAME)
                    except IntegrityError:
                        session.rollback()
                return session.get(Order, NAME) is not None

        return run()

    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(get_or_create, "abc")) == [True] * 3
    assert app.db.rows() == ["a", "b", "c", NAME]


def test_looking_for_a_missing_table_is_no_failure(app: Application) -> None:
    with app.committing(), app.session() as session:
        session.execute(text("INSERT INTO item VALUES ('a')"))
        assert not inspect(session.connection()).has_table("absent")
        session.commit()
    assert app.db.rows() == ["a"]
