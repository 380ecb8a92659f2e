"""Tests of handlers that lose the race to insert a row, at the default isolation level of MySQL and MariaDB."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, suppress

import pytest
from sqlalchemy import text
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
        f"SELECT 'b' UNION ({LOOKUP}) ORDER BY 1",
        "SELECT name FROM item WHERE name IN ('a', :name)",
        "SELECT count(*) FROM item",
        "SELECT max(name) FROM item",
        "SELECT name FROM item ORDER BY name DESC LIMIT 1",
        "SELECT name, now(6) FROM item",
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


def test_a_result_that_varies_without_a_race_is_no_conflict(app: Application) -> None:
    sql(app.db.observer, INSERT, NAME)
    with app.committing(), app.session() as session:
        save(session, "a")
        roll_back(session)
        for value in ("now(6)", "rand()", "uuid()"):
            session.execute(text(f"SELECT name, {value} FROM item"))


@pytest.mark.parametrize("insert", [ignore, upsert])
def test_an_insert_without_a_duplicate_leaves_other_rows_unlocked(
    app: Application, insert: Callable[[Session], None]
) -> None:
    sql(app.db.observer, INSERT, "a")
    with app.committing(), app.session() as session:
        save(session, "b")
        insert(session)
        session.execute(text("SELECT * FROM item"))
        sql(app.db.observer, "SELECT * FROM item WHERE name = 'a' FOR UPDATE NOWAIT")
