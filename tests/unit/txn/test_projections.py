"""The tables of projections in real databases. See tests/contract/consumers/test_projections.py for projections as a whole."""

from __future__ import annotations

from contextlib import closing
from typing import Any

import psycopg
import pymysql
import pytest

from coordlib.api.consumers.projections import DatabaseView, Mark
from coordlib.api.core.positions import join
from coordlib.errors import ConditionFailed, UsageError
from coordlib.testing.databases import MariaDBServer, PostgreSQLServer

NO_GRANT: Any = None


@pytest.fixture(params=["postgresql", "mariadb"])
def connect(request: pytest.FixtureRequest) -> Any:
    """Makes a connection. Its argument turns autocommit on."""
    if request.param == "postgresql":
        postgresql: PostgreSQLServer = request.getfixturevalue("postgresql_server")
        return lambda autocommit=False: psycopg.connect(postgresql.dsn(), autocommit=autocommit)
    mariadb: MariaDBServer = request.getfixturevalue("mariadb_server")
    return lambda autocommit=False: pymysql.connect(**mariadb.options("mysql"), autocommit=autocommit)


def test_the_view_and_its_mark_change_together(connect: Any) -> None:
    with closing(connect()) as connection:
        connection.cursor().execute("CREATE TABLE totals (total INTEGER NOT NULL)")
        connection.commit()

    def add(cursor: Any) -> None:
        cursor.execute("INSERT INTO totals VALUES (1)")

    def fail(cursor: Any) -> None:
        add(cursor)
        raise ZeroDivisionError

    with closing(DatabaseView("totals", connect())) as view:
        assert view.read() == Mark()
        view.prepare()
        view.advance(Mark(), Mark(3), add, NO_GRANT)
        with closing(DatabaseView("totals", connect())) as other:
            other.prepare()
            assert other.read() == Mark(3)
            with pytest.raises(ConditionFailed):
                other.advance(Mark(), Mark(3), add, NO_GRANT)
        with pytest.raises(ZeroDivisionError):
            view.advance(Mark(3), Mark(4), fail, NO_GRANT)
    with closing(DatabaseView("totals", connect())) as view:
        view.prepare()
        assert view.read() == Mark(3)
        view.advance(Mark(3), Mark(3, True), add, NO_GRANT)
        assert view.read() == Mark(3, True)
    with closing(connect()) as connection:
        cursor = connection.cursor()
        cursor.execute("SELECT count(*) FROM totals")
        assert cursor.fetchone() == (2,)


def test_a_connection_that_commits_by_itself_is_refused(connect: Any) -> None:
    with closing(DatabaseView("sums", connect(autocommit=True))) as view:
        for _ in range(2):
            with pytest.raises(UsageError, match="autocommit"):
                view.prepare()


def test_the_mark_has_a_row_for_each_shard(connect: Any) -> None:
    first, second = Mark(join([0, 0, 2])), Mark(join([1, 0, 3]))
    with closing(DatabaseView("shards", connect())) as view:
        view.prepare()
        view.advance(Mark(), first, id, NO_GRANT)
        with pytest.raises(ConditionFailed):
            view.advance(Mark(), first, id, NO_GRANT)
        assert view.read() == first
        view.advance(first, second, id, NO_GRANT)
        assert view.read() == second
