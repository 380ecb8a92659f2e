"""
Tests of how projections maintain their tables in real databases.

See tests/contract/consumers/test_projections.py for projections as a whole.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from coordlib.api.consumers.tables import Checkpoint, DatabaseView
from coordlib.api.feeds.positions import join
from coordlib.errors import ConditionFailed, UsageError
from coordlib.txn.branches import BranchFailed

NO_GRANT: Any = None


@pytest.fixture(params=["postgres", "maria", "mysql", "sqlite"])
def connect(request: pytest.FixtureRequest, tmp_path: Path) -> Any:
    if request.param == "sqlite":
        return lambda: sqlite3.connect(tmp_path / "views.db")
    return request.getfixturevalue(request.param).connect


def test_the_view_and_its_mark_change_together(connect: Any) -> None:
    with closing(connect()) as connection:
        connection.cursor().execute("CREATE TABLE totals (total INTEGER NOT NULL)")
        connection.commit()

    def add(cursor: Any) -> None:
        cursor.execute("INSERT INTO totals VALUES (1)")

    def fail(cursor: Any) -> None:
        add(cursor)
        raise ZeroDivisionError

    with closing(DatabaseView("totals", connect, 60)) as view:
        assert view.read() == Checkpoint()
        view.prepare()
        view.advance(Checkpoint(), Checkpoint(3), add, NO_GRANT)
        with closing(DatabaseView("totals", connect, 60)) as other:
            other.prepare()
            assert other.read() == Checkpoint(3)
            with pytest.raises(ConditionFailed):
                other.advance(Checkpoint(), Checkpoint(3), add, NO_GRANT)
        with pytest.raises(ZeroDivisionError):
            view.advance(Checkpoint(3), Checkpoint(4), fail, NO_GRANT)
    with closing(DatabaseView("totals", connect, 60)) as view:
        view.prepare()
        assert view.read() == Checkpoint(3)
        view.advance(Checkpoint(3), Checkpoint(3, True), add, NO_GRANT)
        assert view.read() == Checkpoint(3, True)
    with closing(connect()) as connection:
        cursor = connection.cursor()
        cursor.execute("SELECT count(*) FROM totals")
        assert cursor.fetchone() == (2,)


@pytest.mark.parametrize("verb", ["commit", "rollback"])
@pytest.mark.parametrize("is_sql", [False, True])
def test_a_handler_cannot_commit_the_view_separately_from_its_mark(connect: Any, verb: str, is_sql: bool) -> None:
    """
    A view and its mark must be committed together. The mark is the position of the last event applied to the view.

    Here, the handler tries to commit or roll back halfway through a batch, and ignores the resulting error.
    """
    table = f"{verb}_{is_sql}"
    with closing(connect()) as connection:
        connection.cursor().execute(f"CREATE TABLE {table} (number INTEGER)")
        connection.commit()

    def change(cursor: Any) -> None:
        cursor.execute(f"INSERT INTO {table} VALUES (1)")
        with suppress(cursor.connection.Error):
            cursor.execute(verb) if is_sql else getattr(cursor.connection, verb)()
        cursor.execute(f"INSERT INTO {table} VALUES (2)")

    with closing(DatabaseView(table, connect, 60)) as view:
        view.prepare()
        with suppress(BranchFailed, UsageError):
            view.advance(Checkpoint(), Checkpoint(2), change, NO_GRANT)
        mark = view.read()
    with closing(connect()) as connection:
        cursor = connection.cursor()
        cursor.execute(f"SELECT count(*) FROM {table}")
        assert cursor.fetchone() == (mark.position,)


@pytest.mark.parametrize("connect", ["postgres", "maria", "mysql"], indirect=True)
def test_a_frozen_process_blocks_no_successor(connect: Any) -> None:
    def freeze(cursor: Any) -> None:
        successor.advance(Checkpoint(), Checkpoint(2), id, NO_GRANT)

    with closing(DatabaseView("frozen", connect, 60)) as successor:
        successor.prepare()
        with (
            closing(DatabaseView("frozen", connect, 0.3)) as frozen,
            pytest.raises((BranchFailed, frozen._connection.Error)),
        ):
            frozen.advance(Checkpoint(), Checkpoint(1), freeze, NO_GRANT)
        assert successor.read().position != 1


def test_names_that_differ_in_case_have_separate_marks(connect: Any) -> None:
    with closing(DatabaseView("case", connect, 60)) as lower, closing(DatabaseView("Case", connect, 60)) as upper:
        lower.prepare()
        upper.prepare()
        lower.advance(Checkpoint(), Checkpoint(1), id, NO_GRANT)
        assert (lower.read(), upper.read()) == (Checkpoint(1), Checkpoint())


def test_a_driver_without_a_resource_is_refused() -> None:
    with pytest.raises(UsageError, match="psycopg 3, PyMySQL, mysqlclient or sqlite3"):
        DatabaseView("sums", object, 60)


def test_the_mark_has_a_row_for_each_shard(connect: Any) -> None:
    first, second = Checkpoint(join([0, 0, 2])), Checkpoint(join([1, 0, 3]))
    with closing(DatabaseView("shards", connect, 60)) as view:
        view.prepare()
        view.advance(Checkpoint(), first, id, NO_GRANT)
        with pytest.raises(ConditionFailed):
            view.advance(Checkpoint(), first, id, NO_GRANT)
        assert view.read() == first
        view.advance(first, second, id, NO_GRANT)
        assert view.read() == second
