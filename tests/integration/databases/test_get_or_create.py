"""Tests of handlers that lose the race to insert a row, at the default isolation level of MySQL and MariaDB."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, suppress

import pytest
from sqlalchemy import inspect, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

import coordlib
from coordlib.errors import TransactionAborted, TransactionConflict
from tests.support.databases import INSERT, Maria, sql
from tests.support.engines import Application, Order, save

NAME = "é)"
LOOKUP = "SELECT name FROM item WHERE name = :name"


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


def lose_race(app: Application, session: Session) -> None:
    if session.get(Order, NAME) is None:
        sql(app.db.observer, INSERT, NAME)


def test_the_loser_sees_the_row_if_it_had_committed_nothing(app: Application) -> None:
    with app.committing(), app.session() as session:
        lose_race(app, session)
        roll_back(session)
        assert session.get(Order, NAME) is not None
        sql(app.db.observer, "SELECT * FROM item FOR UPDATE NOWAIT")  # the read has locked nothing


@pytest.mark.parametrize("insert", [roll_back, use_savepoint, ignore, upsert])
def test_the_loser_runs_again_if_its_snapshot_lacks_the_row(
    app: Application, insert: Callable[[Session], None]
) -> None:
    """The second run meets the duplicate too. That is no conflict, because the row is then in its snapshot."""
    seen: list[object] = []

    def handler() -> None:
        seen.append("run")
        with app.session() as session:
            save(session, "a")
            lose_race(app, session)
            insert(session)
        with app.session() as session:
            assert session.get(Order, "absent") is None
            seen.append(session.scalar(text(LOOKUP), {"name": NAME}))

    @app.cluster.transactional(retries=1, timeout=60)
    def caller() -> None:
        app.call(handler)

    caller()
    assert (seen, app.db.rows()) == (["run", "run", NAME], ["a", NAME])


@pytest.mark.parametrize("insert", [roll_back, ignore])
def test_a_lookup_of_any_shape_is_a_conflict_that_cannot_be_ignored(
    app: Application, insert: Callable[[Session], None]
) -> None:
    queries = [
        f"{LOOKUP} LIMIT 1; -- a comment",
        f"SELECT EXISTS ({LOOKUP})",
        f"SELECT count(*) FROM ({LOOKUP}) AS found",
        f"WITH found AS ({LOOKUP}) SELECT * FROM found",
        f"SELECT 'b' FROM dual WHERE FALSE UNION ({LOOKUP}) ORDER BY 1",
        "SELECT name FROM item WHERE name IN ('a', :name)",
        "SELECT count(*) FROM item WHERE name IN ('a', :name)",
        "SELECT name, now(6) FROM item WHERE name IN ('a', :name)",
        f"SELECT ({LOOKUP})",
    ]
    missed = []
    with pytest.raises(TransactionAborted, match="READ COMMITTED"), app.committing(), app.session() as session:
        save(session, "a")
        lose_race(app, session)
        insert(session)
        for query in queries:
            with suppress(TransactionConflict):
                session.execute(text(query), {"name": NAME})
                missed.append(query)
            session.rollback()
    assert (missed, app.db.rows()) == ([], [NAME])


@pytest.mark.parametrize("columns", ["name", "max(name)"])
def test_a_query_that_the_loser_repeats_is_a_conflict_even_if_it_finds_rows(app: Application, columns: str) -> None:
    query = text(f"SELECT {columns} FROM item")
    with pytest.raises(TransactionConflict), app.committing(), app.session() as session:
        save(session, "a")
        session.execute(query)
        lose_race(app, session)
        roll_back(session)
        session.execute(query)


def test_a_result_that_varies_without_a_race_is_no_conflict(app: Application) -> None:
    sql(app.db.observer, INSERT, NAME)
    with app.committing(), app.session() as session:
        save(session, "a")
        for value in ("now(6)", "rand()", "uuid()") * 2:
            roll_back(session)
            session.execute(text(f"SELECT name, {value} FROM item"))


@pytest.mark.parametrize("insert", [roll_back, ignore, upsert])
def test_a_query_that_finds_its_rows_leaves_them_unlocked(app: Application, insert: Callable[[Session], None]) -> None:
    """Otherwise two handlers that both insert first, and then update what they find, would deadlock."""
    for name in ("a", NAME):
        sql(app.db.observer, INSERT, name)
    with app.committing(), app.session() as session:
        save(session, "b")
        insert(session)
        for query in ("* FROM item", "count(*) FROM item", "0 FROM item WHERE name IN ('a', concat(:name, ''))"):
            session.execute(text(f"SELECT {query}"), {"name": NAME})
        sql(app.db.observer, "SELECT * FROM item WHERE name = 'a' FOR UPDATE NOWAIT")


def test_a_search_for_other_values_locks_nothing(app: Application) -> None:
    for name in ("a", NAME):
        sql(app.db.observer, INSERT, name)
    with app.committing(), app.session() as session:
        save(session, "b")
        roll_back(session)
        assert session.scalar(text("SELECT 1 FROM item WHERE length(name) = 17 LIMIT 1")) is None
        sql(app.db.observer, "SELECT * FROM item WHERE name = 'a' FOR UPDATE NOWAIT")


@pytest.mark.parametrize("insert", [ignore, upsert])
def test_a_search_for_the_sibling_of_a_new_row_locks_nothing(
    app: Application, insert: Callable[[Session], None]
) -> None:
    sql(app.db.observer, INSERT, "a")
    with app.committing(), app.session() as session:
        save(session, "b")
        insert(session)
        assert session.scalar(text("SELECT 1 FROM item WHERE lower(name) = concat(:name, 'x')"), {"name": NAME}) is None
        sql(app.db.observer, "SELECT * FROM item WHERE name = 'a' FOR UPDATE NOWAIT")


def test_a_lookup_by_the_id_that_an_upsert_reports_is_a_conflict(app: Application) -> None:
    with pytest.raises(TransactionConflict), app.committing(), app.session() as session:
        lose_race(app, session)
        statement = "INSERT item VALUES (:name) ON DUPLICATE KEY UPDATE name = left(name, last_insert_id(3 * 5))"
        row_id = session.connection().execute(text(statement), {"name": NAME}).lastrowid
        session.commit()
        session.execute(text("SELECT * FROM item WHERE length(name) < :id"), {"id": row_id})


def test_looking_for_a_missing_table_is_no_failure(app: Application) -> None:
    with app.committing(), app.session() as session:
        session.execute(text("INSERT INTO item VALUES ('a')"))
        assert not inspect(session.connection()).has_table("absent")
        session.commit()
    assert app.db.rows() == ["a"]
