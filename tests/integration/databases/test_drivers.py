"""Tests of transactions with psycopg2, with traced connections, and with servers that refuse some SQL functions."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import Any
from unittest.mock import Mock

import psycopg
import psycopg2
import psycopg2.extras
import pytest
import wrapt

from coordlib.databases.orm import make_adapter
from coordlib.testing.databases import PostgreSQLServer
from coordlib.txn.branches import BranchFailed, Finish, Vote
from tests.support.database_servers import running
from tests.support.databases import INSERT, AnyDatabase, Postgres, branch_arguments, opened, sql

DRIVERS: dict[str, Any] = {"psycopg": psycopg, "psycopg2": psycopg2}


def adapter_for(db: AnyDatabase, driver: str, connect: Any) -> Any:
    return db.stack.enter_context(closing(opened(make_adapter(driver, "orders", connect, "", is_durable=False))))


# -- psycopg2


@pytest.mark.parametrize("method", ["enlist", "enlist_managed"])
@pytest.mark.parametrize(
    "steps", ["rollback", "commit_one_phase", "prepare commit", "prepare rollback", "prepare detach commit"]
)
def test_psycopg2_is_ready_for_an_ordinary_transaction_after_a_branch(
    postgres: Postgres, method: str, steps: str
) -> None:
    connect = partial(psycopg2.connect, postgres.conninfo, cursor_factory=psycopg2.extras.RealDictCursor)
    adapter = adapter_for(postgres, "psycopg2", connect)
    with closing(connect()) as connection:
        connection.set_session(isolation_level="SERIALIZABLE")
        if method == "enlist":
            branch = adapter.enlist(connection, *branch_arguments(adapter))
        else:
            branch, _ = adapter.enlist_managed(connection, *branch_arguments(adapter), "")
        assert sql(connection, "SHOW transaction_isolation") == [{"transaction_isolation": "serializable"}]
        sql(connection, INSERT, "a")
        for step in steps.split():
            getattr(branch, step)()
        sql(connection, INSERT, "rolled back")
        connection.rollback()
        assert connection.notices == []
    assert postgres.rows() == (["a"] if "commit" in steps else [])


@pytest.mark.parametrize("vote", ["prepare", "commit_one_phase"])
def test_psycopg2_refuses_to_commit_until_a_failed_branch_has_ended(postgres: Postgres, vote: str) -> None:
    connect = partial(psycopg2.connect, postgres.conninfo)
    adapter = adapter_for(postgres, "psycopg2", connect)
    with closing(connect()) as connection:
        branch = adapter.enlist(connection, *branch_arguments(adapter))
        sql(connection, "CREATE TABLE twice (n int UNIQUE INITIALLY DEFERRED); INSERT INTO twice VALUES (1), (1)")
        with pytest.raises(psycopg2.ProgrammingError):
            connection.commit()
        with pytest.raises(BranchFailed, match="duplicate key"):
            getattr(branch, vote)()
        sql(connection, INSERT, "a")
        connection.commit()
    assert postgres.rows() == ["a"]


def test_a_psycopg2_branch_commits_even_if_its_connection_fails_just_after_prepare(postgres: Postgres) -> None:
    class FailingConnection(psycopg2.extensions.connection):
        tpc_rollback = Mock(side_effect=psycopg2.OperationalError("the connection was lost"))

    connect = partial(psycopg2.connect, postgres.conninfo)
    adapter = adapter_for(postgres, "psycopg2", connect)
    with closing(connect(connection_factory=FailingConnection)) as connection:
        branch = adapter.enlist(connection, *branch_arguments(adapter))
        sql(connection, INSERT, "a")
        assert branch.prepare() is Vote.YES
        assert connection.closed
        branch.commit()
    assert (postgres.rows(), adapter.prepared()) == (["a"], [])


@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
def test_the_snapshot_check_of_a_failed_branch_relies_on_the_drivers_isolation_level(
    postgres: Postgres, driver: str, level: str
) -> None:
    connect = partial(DRIVERS[driver].connect, postgres.conninfo)
    adapter = adapter_for(postgres, driver, connect)
    with closing(connect()) as connection:
        connection.isolation_level = level if driver == "psycopg2" else psycopg.IsolationLevel[level.replace(" ", "_")]
        branch = adapter.enlist(connection, *branch_arguments(adapter))
        with pytest.raises(DRIVERS[driver].DataError):
            sql(connection, "SELECT 1 / 0")
        assert branch.has_snapshot() is (level != "READ COMMITTED")
        branch.rollback()


WITHOUT_PSYCOPG = """
import sys
sys.modules["psycopg"] = None
import django.conf, django.db, sqlalchemy, coordlib
from sqlalchemy.ext.asyncio import create_async_engine
from coordlib.databases import AsyncSQLAlchemy, Django, SQLAlchemy

host, url = sys.argv[1:]
database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "coordlib", "HOST": host}
django.conf.settings.configure(DATABASES={"default": database}, TIME_ZONE="UTC")
with coordlib.local() as cluster:
    first = cluster.resource(Django(is_durable=False))
    engine = sqlalchemy.create_engine(url.replace("+psycopg", "+psycopg2"))
    second = cluster.resource(SQLAlchemy("second", engine, is_durable=False))
    with cluster.transaction() as tx:
        django.db.connection.cursor().execute("INSERT INTO item VALUES ('django')")
        tx.enlist(second).execute(sqlalchemy.text("INSERT INTO item VALUES ('sqlalchemy')"))
    engine = create_async_engine(url.replace("+psycopg", "+asyncpg"))
    third = AsyncSQLAlchemy("third", engine, is_durable=False)
    third.open(first.cluster)
    assert first.prepared() == second.prepared() == third.prepared() == []
"""


def test_the_orms_work_without_psycopg_3(postgres: Postgres) -> None:
    subprocess.run(
        [sys.executable, "-c", WITHOUT_PSYCOPG, postgres.server.directory, postgres.url], check=True, timeout=60
    )
    assert postgres.rows() == ["django", "sqlalchemy"]


FORK_DURING_RECOVERY = """
import os, signal, sys, threading, time
import django.conf, coordlib
from coordlib.databases import Django

class SlowImport:
    def find_spec(name, path, target=None):
        if name == "coordlib.databases.postgresql.resource":
            is_importing.set()
            time.sleep(0.2)

is_importing = threading.Event()
sys.meta_path.insert(0, SlowImport)
database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "coordlib", "HOST": sys.argv[1]}
django.conf.settings.configure(DATABASES={"default": database}, TIME_ZONE="UTC")
with coordlib.local() as cluster:
    resource = cluster.resource(Django(is_durable=False))
    is_importing.wait()
    if not os.fork():
        signal.alarm(30)
        resource.prepared()
        os._exit(0)
    assert os.wait()[1] == 0
"""


def test_django_works_in_a_child_that_was_forked_while_recovery_loaded_the_adapter(postgres: Postgres) -> None:
    subprocess.run([sys.executable, "-c", FORK_DURING_RECOVERY, postgres.server.directory], check=True, timeout=60)


@pytest.mark.parametrize(
    ("name", "driver"),
    [("PostgreSQL", "psycopg"), ("MySQL", "pymysql"), ("SQLAlchemy", "sqlalchemy"), ("Django", "django")],
)
def test_importing_an_adapter_without_its_driver_says_what_to_install(name: str, driver: str) -> None:
    program = f"import sys; sys.modules.update({driver}=None, MySQLdb=None); from coordlib.databases import {name}"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False, timeout=60)
    error = result.stderr.splitlines()[-1]
    assert error.startswith("ImportError: coordlib.databases.")
    assert error.endswith(f"pip install 'coordlib[{name.lower()}]'")


# -- tracing


class Traced(wrapt.ObjectProxy):  # type: ignore[type-arg]
    """The kind of proxy that Datadog and OpenTelemetry put around a connection."""


def test_a_traced_connection_is_lent_and_reused_and_its_failures_are_noticed(db: AnyDatabase) -> None:
    driver = "psycopg" if isinstance(db, Postgres) else "pymysql"
    options = {"init_command": "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED"} if driver == "pymysql" else {}
    adapter = adapter_for(db, driver, lambda: Traced(db.connect(**options)))
    first = db.written("a", adapter)
    first.prepare()
    first.commit()
    second = db.written("b", adapter)
    assert type(second.connection) is Traced and second.connection is first.connection
    with pytest.raises(db.observer.IntegrityError):
        sql(second.connection, INSERT, "a")
    with pytest.raises(BranchFailed):
        second.prepare()
    assert db.rows() == ["a"]


def test_a_prepared_branch_survives_the_closing_of_its_traced_connection(db: AnyDatabase) -> None:
    with closing(Traced(db.connect())) as connection:
        branch = db.enlist(connection)
        sql(connection, INSERT, "a")
        branch.prepare()
        branch.detach()
    branch.commit()
    assert db.rows() == ["a"]


# -- managed servers


@pytest.fixture(scope="module")
def managed_server() -> Iterator[PostgreSQLServer]:
    with running(lambda: PostgreSQLServer(fsync="off")) as server:
        with closing(Postgres(server)) as admin:
            sql(admin.observer, "CREATE ROLE shop LOGIN; GRANT ALL ON item TO shop")
        yield server


@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("is_missing", [False, True])
@pytest.mark.parametrize(
    ("function", "after_rollback"),
    [
        ("pg_current_wal_lsn", Finish.HEURISTIC_ROLLBACK),
        ("pg_walfile_name", Finish.HEURISTIC_ROLLBACK),
        ("pg_control_system", Finish.HAZARD),
        ("pg_xact_status", Finish.HAZARD),
    ],
)
def test_a_server_without_a_diagnostic_function_commits_but_reports_more_hazards(
    managed_server: PostgreSQLServer, driver: str, is_missing: bool, function: str, after_rollback: Finish
) -> None:
    connect = partial(DRIVERS[driver].connect, managed_server.dsn(user="shop"))
    with closing(Postgres(managed_server)) as db, closing(connect()) as connection:
        if is_missing:
            sql(db.observer, f"ALTER FUNCTION {function} RENAME TO hidden")
            db.stack.callback(sql, db.observer, f"ALTER FUNCTION hidden RENAME TO {function}")
        else:
            sql(db.observer, f"REVOKE EXECUTE ON FUNCTION {function} FROM PUBLIC")
            db.stack.callback(sql, db.observer, f"GRANT EXECUTE ON FUNCTION {function} TO PUBLIC")
        adapter = adapter_for(db, driver, connect)
        for name, commit, expected in ("a", True, Finish.HAZARD), ("b", False, after_rollback):
            sql(connection, INSERT, name)  # the refusal must not spoil a transaction that has already begun
            branch, _ = adapter.enlist_managed(connection, *branch_arguments(adapter), "")
            assert branch.prepare() is Vote.YES
            branch.detach()
            (found,) = adapter.prepared()
            assert adapter.finish(found, commit) is Finish.DONE
            assert adapter.finish(found, True) is expected
        assert db.rows() == ["a"]
