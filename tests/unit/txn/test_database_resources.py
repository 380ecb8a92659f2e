"""What holds for PostgreSQL and for MariaDB as resources, with real servers. Each has its own module for the rest."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial
from typing import Any

import psycopg
import pymysql
import pytest

from coordlib.txn.branches import AsyncBranch, Branch, BranchFailed, Resource, Vote
from coordlib.txn.resources.mariadb import MariaDB
from coordlib.txn.resources.postgresql import PostgreSQL
from tests.unit.txn import test_mariadb, test_postgresql
from tests.unit.txn.conftest import Names
from tests.unit.txn.test_mariadb import _until_detached

LOST = (psycopg.OperationalError, pymysql.OperationalError)
STATEMENTS = {
    "prepare": ("PREPARE TRANSACTION", "XA PREPARE"),
    "commit": ("COMMIT PREPARED", "XA COMMIT"),
    "one phase": ("COMMIT", "XA COMMIT"),
}


def sql(connection: Any, text: str, *parameters: object) -> list[Any]:
    with connection.cursor() as cursor:
        cursor.execute(text, parameters)
        return list(cursor.fetchall()) if cursor.description else []


class Database:
    """A resource with an empty table, and an observer's connection."""

    def __init__(self, resource: PostgreSQL | MariaDB, look: Any, names: Names) -> None:
        self.resource, self.look, self.names = resource, look, names
        sql(look, "CREATE TABLE IF NOT EXISTS item (name VARCHAR(99) PRIMARY KEY, amount INT NOT NULL)")
        sql(look, "DELETE FROM item")
        resource.open(names.cluster)

    def begin(self) -> Any:
        names = self.names
        return self.resource.begin(names.gtid(), names.bqual(self.resource.name), names.remaining_s)

    def written(self) -> Any:
        branch = self.begin()
        sql(branch.connection, "INSERT INTO item VALUES ('a', 1)")
        return branch

    def rows(self) -> list[str]:
        return [name for (name,) in sql(self.look, "SELECT name FROM item ORDER BY name")]

    def session_of(self, connection: Any) -> int:
        """The server's number for a connection."""
        is_postgresql = isinstance(self.resource, PostgreSQL)
        return int(connection.info.backend_pid if is_postgresql else connection.thread_id())

    def disconnect(self, session: int) -> None:
        """Let the server end a connection."""
        is_postgresql = isinstance(self.resource, PostgreSQL)
        sql(self.look, "SELECT pg_terminate_backend(%s, 10000)" if is_postgresql else "KILL %s", session)

    def cut(self, branch: Any, step: str, monkeypatch: pytest.MonkeyPatch, *, is_done: bool) -> None:
        """End the branch's connection in this step: before the server gets the statement, or after it has run."""
        postgresql, mariadb = STATEMENTS[step]
        if isinstance(self.resource, PostgreSQL):
            test_postgresql._Cut(branch, self.look, monkeypatch, postgresql, is_done=is_done)
        else:
            test_mariadb._cut(branch, self.look, mariadb, is_done=is_done)


@pytest.fixture(params=["postgresql_server", "mariadb_server"])
def database(request: pytest.FixtureRequest, names: Names) -> Iterator[Database]:
    """After each test, nothing is prepared."""
    server = request.getfixturevalue(request.param)
    look: Any
    make: Any
    if request.param == "postgresql_server":
        look = psycopg.connect(server.dsn(), autocommit=True)
        make = partial(PostgreSQL, "orders", server.dsn())
    else:
        look = pymysql.connect(**server.options(), autocommit=True)
        sql(look, "CREATE DATABASE IF NOT EXISTS shop")
        sql(look, "USE shop")
        make = partial(MariaDB, "orders", **server.options("shop"))
    with look, contextlib.closing(make(is_durable=False)) as resource:
        yield Database(resource, look, names)
        assert resource.prepared() == []


def test_the_classes_match_their_protocols(database: Database) -> None:
    """A blocking branch does not pass for an asynchronous one."""
    resource: Resource = database.resource
    names = database.names
    branch: Branch = database.resource.begin(names.gtid(), names.bqual("orders"), names.remaining_s)
    assert resource is branch.resource
    assert not isinstance(branch, AsyncBranch)
    assert not branch.is_last_resource
    branch.rollback()


@pytest.mark.parametrize(("end", "rows"), [("commit", ["a"]), ("rollback", [])])
def test_a_branch_is_prepared_and_ended(database: Database, end: str, rows: list[str]) -> None:
    """It is listed while it is prepared, and invisible until it is committed. Both ends are idempotent."""
    branch = database.written()
    assert branch.prepare() is Vote.YES
    assert database.rows() == []
    (found,) = database.resource.prepared()
    assert (found.gtid, found.bqual) == (branch._gtid, branch.bqual)
    for _ in range(2):
        getattr(branch, end)()
        assert database.rows() == rows


def test_one_phase_commit_prepares_nothing(database: Database) -> None:
    database.written().commit_one_phase()
    assert database.rows() == ["a"]


def test_a_branch_is_rolled_back_before_its_vote(database: Database) -> None:
    """Its connection serves the next branch."""
    branch = database.written()
    session = database.session_of(branch.connection)
    branch.rollback()
    assert database.rows() == []
    again = database.begin()
    assert database.session_of(again.connection) == session
    again.rollback()


def test_waiting_for_a_lock_ends_at_the_timeout(database: Database) -> None:
    """This also ends deadlocks between databases. The branch votes NO."""
    sql(database.look, "INSERT INTO item VALUES ('a', 1)")
    holder = database.begin()
    sql(holder.connection, "UPDATE item SET amount = 2")
    waiter = database.begin()
    # Only now does the time run out: with a short timeout, a pause of the machine would end the branch as it begins.
    if isinstance(database.resource, PostgreSQL):
        assert sql(waiter.connection, "SHOW statement_timeout") == [("30s",)]
        sql(waiter.connection, "SET LOCAL statement_timeout = 50")
    else:
        assert sql(waiter.connection, "SELECT @@max_statement_time") == [(30,)]
        sql(waiter.connection, "SET max_statement_time = 0.05")
    with pytest.raises((psycopg.errors.QueryCanceled, pymysql.OperationalError)):
        sql(waiter.connection, "UPDATE item SET amount = 3")
    with pytest.raises(BranchFailed):
        waiter.prepare()
    holder.rollback()


def test_an_idle_connection_that_the_server_closed_is_replaced(database: Database) -> None:
    branch = database.begin()
    session = database.session_of(branch.connection)
    branch.rollback()
    database.disconnect(session)
    database.written().commit_one_phase()
    assert database.rows() == ["a"]


def test_a_lost_connection_before_the_vote_is_a_no(database: Database) -> None:
    """The server has rolled the branch back."""
    branch = database.written()
    database.disconnect(database.session_of(branch.connection))
    with pytest.raises(BranchFailed):
        branch.prepare()
    branch.rollback()
    assert database.rows() == []


@pytest.mark.parametrize("step", ["prepare", "commit_one_phase"])
def test_an_ignored_error_is_a_vote_of_no(database: Database, step: str) -> None:
    """Otherwise PostgreSQL would roll back but report success, and MariaDB would commit the rest."""
    branch = database.written()
    for name in "ab":
        with contextlib.suppress(psycopg.Error, pymysql.IntegrityError):
            sql(branch.connection, "INSERT INTO item VALUES (%s, 2)", name)
    with pytest.raises(BranchFailed, match="a statement failed in it"):
        getattr(branch, step)()
    assert database.rows() == []
    branch.rollback()


@pytest.mark.parametrize("is_done", [True, False])
def test_the_reply_to_prepare_is_lost(
    database: Database, is_done: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The branch may be prepared. Rolling back uses another connection, and leaves nothing behind."""
    branch = database.written()
    database.cut(branch, "prepare", monkeypatch, is_done=is_done)
    with pytest.raises(LOST):
        branch.prepare()
    assert len(database.resource.prepared()) == is_done
    _until_detached(branch.rollback)
    assert database.rows() == []


@pytest.mark.parametrize("is_done", [True, False])
def test_the_connection_is_lost_during_a_one_phase_commit(
    database: Database, is_done: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The adapter finds out whether the branch committed."""
    branch = database.written()
    database.cut(branch, "one phase", monkeypatch, is_done=is_done)
    with contextlib.nullcontext() if is_done else pytest.raises(BranchFailed, match="nothing was committed"):
        branch.commit_one_phase()
    assert database.rows() == (["a"] if is_done else [])


@pytest.mark.parametrize("is_done", [True, False])
def test_the_connection_is_lost_during_commit(
    database: Database, is_done: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second call commits, or finds that the branch has committed."""
    branch = database.written()
    branch.prepare()
    database.cut(branch, "commit", monkeypatch, is_done=is_done)
    with pytest.raises(LOST):
        branch.commit()
    _until_detached(branch.commit)
    assert database.rows() == ["a"]
