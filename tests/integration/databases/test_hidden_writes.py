"""Writes for which PostgreSQL assigns no transaction number: those to foreign tables, and NOTIFY."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from django.core.handlers.base import BaseHandler
from django.db import connection
from sqlalchemy import create_engine, text

import coordlib
from coordlib.databases import Django
from coordlib.txn.branches import BranchFailed, Vote
from tests.support.databases import Postgres, sql
from tests.support.engines import Application
from tests.support.postgresql_adapters import ADAPTERS, transactions_through
from tests.support.programs import until

Transact = Callable[..., None]

WRITE = "INSERT INTO far.item VALUES ('a')"

only_postgresql = pytest.mark.parametrize("database", ["postgresql"], indirect=True)


@pytest.fixture(autouse=True)
def foreign_tables(postgres: Postgres) -> None:
    """Create the schema `far`, in which everything leads to the table `item` through postgres_fdw."""
    sql(
        postgres.observer,
        f"""
        CREATE SCHEMA far;
        CREATE EXTENSION postgres_fdw SCHEMA far;
        CREATE SERVER far FOREIGN DATA WRAPPER postgres_fdw
            OPTIONS (host '{postgres.server.directory}', dbname 'postgres');
        CREATE USER MAPPING FOR coordlib SERVER far OPTIONS (user 'coordlib');
        CREATE FOREIGN TABLE far.item (name text) SERVER far OPTIONS (schema_name 'public');
        CREATE VIEW far.item_view AS TABLE far.item;
        CREATE TABLE far.parent (name text) PARTITION BY LIST (name);
        CREATE FOREIGN TABLE far.part PARTITION OF far.parent DEFAULT SERVER far
            OPTIONS (schema_name 'public', table_name 'item');
        CREATE FUNCTION far.add() RETURNS void LANGUAGE sql AS $$ {WRITE} $$
        """,
    )
    postgres.stack.callback(sql, postgres.observer, "DROP SCHEMA far CASCADE")


@pytest.fixture(params=ADAPTERS)
def transact(
    request: pytest.FixtureRequest, postgres: Postgres, cluster: coordlib.Cluster, register: Callable[..., Django]
) -> Transact:
    return transactions_through(request.param, postgres.server.directory, postgres, cluster, register)


@only_postgresql
def test_a_foreign_table_can_be_written_only_in_one_phase(postgres: Postgres, transact: Transact) -> None:
    for statement in (WRITE, "SELECT far.add()"):
        with pytest.raises(coordlib.TransactionAborted, match="foreign tables"):
            transact(statement, is_two_phase=True)
    assert postgres.rows() == []
    transact("SELECT * FROM far.item", is_two_phase=True)
    transact(WRITE, is_two_phase=False)
    assert postgres.rows() == ["a"]


@pytest.mark.parametrize(
    "statement",
    [
        "INSERT INTO far.item_view VALUES ('a')",
        "INSERT INTO far.parent VALUES ('a')",
        "UPDATE far.parent SET name = 'a'",
        "DELETE FROM far.item",
        "COPY far.parent FROM PROGRAM 'echo a'",
        f"SAVEPOINT s; {WRITE}; RELEASE s",
    ],
)
def test_no_kind_of_write_to_a_foreign_table_commits_at_the_vote(postgres: Postgres, statement: str) -> None:
    sql(postgres.observer, "INSERT INTO item VALUES ('old')")
    branch = postgres.begin()
    sql(branch.connection, statement)
    assert branch.has_written()
    with pytest.raises(BranchFailed, match="foreign tables"):
        branch.prepare()
    assert postgres.rows() == ["old"]


@pytest.mark.parametrize("statement", ["SELECT * FROM far.parent FOR UPDATE", f"SAVEPOINT s; {WRITE}; ROLLBACK TO s"])
def test_a_branch_that_leaves_a_foreign_table_unchanged_only_reads(postgres: Postgres, statement: str) -> None:
    branch = postgres.begin()
    sql(branch.connection, statement)
    assert branch.prepare() is Vote.READ_ONLY
    assert postgres.rows() == []


@only_postgresql
def test_a_foreign_write_under_atomic_requests_is_not_committed_early(
    postgres: Postgres, cluster: coordlib.Cluster, register: Callable[..., Django]
) -> None:
    def view() -> None:
        sql(connection, "SELECT far.add() FROM pg_database LIMIT 1")
        with cluster.transaction():
            sql(connection, "SELECT 1")

    register(ATOMIC_REQUESTS=True)
    with pytest.raises(coordlib.UsageError, match="has already written"):
        BaseHandler().make_view_atomic(view)()
    assert postgres.rows() == []


@pytest.mark.parametrize("app", ["psycopg"], indirect=True)
def test_a_session_does_not_silently_lose_the_foreign_write_of_a_function(app: Application) -> None:
    with pytest.raises(coordlib.CoordError, match="uncommitted changes"), app.committing():
        app.session().execute(text("SELECT far.add()"))
    assert app.db.rows() == []


@pytest.mark.parametrize("app", ["psycopg"], indirect=True)
def test_an_unregistered_engine_cannot_commit_an_unseen_foreign_write(app: Application) -> None:
    other = create_engine(app.url)
    app.db.stack.callback(other.dispose)
    with other.connect() as outside, app.refusing("not registered"), outside.begin():
        sql(outside.connection.dbapi_connection, WRITE)
    assert app.db.rows() == []


@only_postgresql
def test_a_notification_is_not_sent_before_the_decision(postgres: Postgres, transact: Transact) -> None:
    received: list[str] = []
    postgres.observer.add_notify_handler(lambda notification: received.append(notification.payload))
    sql(postgres.observer, "LISTEN news")
    for statement in ("NOTIFY news, 'early'", "SELECT pg_notify('news', 'early')", "DO $$ BEGIN NOTIFY news; END $$"):
        with pytest.raises(coordlib.TransactionAborted, match="NOTIFY"):
            transact(statement, is_two_phase=True)
    transact("SELECT 'notify'", is_two_phase=True)
    transact("NOTIFY news, 'alone'", is_two_phase=False)
    until(lambda: sql(postgres.observer, "SELECT 1") and received)
    assert received == ["alone"]
