"""Tests of transactions with psycopg2, with traced connections, and with servers that refuse some SQL functions."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psycopg
import psycopg2
import psycopg2.extras
import pytest
import wrapt

from coordlib.databases.orm import make_adapter
from coordlib.testing.databases import PostgreSQLServer
from coordlib.txn.branches import Branch, BranchFailed, Finish, Vote
from tests.support.database_servers import running
from tests.support.databases import INSERT, AnyDatabase, Postgres, branch_arguments, opened, sql

DRIVERS: dict[str, Any] = {"psycopg": psycopg, "psycopg2": psycopg2}
PROGRAMS = Path(__file__).with_name("programs")


def adapter_for(db: AnyDatabase, driver: str, connect: Any) -> Any:
    """Return an open adapter that makes its connections with `connect`, and is closed together with `db`."""
    adapter = opened(make_adapter(driver, "orders", connect, "", is_durable=False))
    return db.stack.enter_context(closing(adapter))


def enlist(adapter: Any, connection: Any) -> Any:
    """Begin a branch on a connection that the application has passed in."""
    return adapter.enlist(connection, *branch_arguments(adapter))


def enlist_managed(adapter: Any, connection: Any) -> Any:
    """Begin a branch on a connection that an ORM manages."""
    branch, _ = adapter.enlist_managed(connection, *branch_arguments(adapter), "")
    return branch


def run_program(name: str, *arguments: str | Path) -> None:
    """Run a script from `PROGRAMS` in a new interpreter, in which no driver has been imported yet."""
    subprocess.run([sys.executable, PROGRAMS / name, *arguments], check=True, timeout=60)


# -- the ways in which a branch can finish


def roll_back(branch: Branch[Any]) -> None:
    branch.rollback()


def commit_in_one_phase(branch: Branch[Any]) -> None:
    branch.commit_one_phase()


def prepare(branch: Branch[Any]) -> None:
    branch.prepare()


def prepare_and_commit(branch: Branch[Any]) -> None:
    branch.prepare()
    branch.commit()


def prepare_and_roll_back(branch: Branch[Any]) -> None:
    branch.prepare()
    branch.rollback()


def commit_after_detaching(branch: Any) -> None:
    branch.prepare()
    branch.detach()
    branch.commit()


# -- psycopg2


@pytest.mark.parametrize("begin", [enlist, enlist_managed])
@pytest.mark.parametrize(
    ("finish", "expected_rows"),
    [
        (roll_back, []),
        (commit_in_one_phase, ["a"]),
        (prepare_and_commit, ["a"]),
        (prepare_and_roll_back, []),
        (commit_after_detaching, ["a"]),
    ],
)
def test_psycopg2_is_ready_for_an_ordinary_transaction_after_a_branch(
    postgres: Postgres,
    begin: Callable[[Any, Any], Any],
    finish: Callable[[Branch[Any]], None],
    expected_rows: list[str],
) -> None:
    connect = partial(psycopg2.connect, postgres.conninfo, cursor_factory=psycopg2.extras.RealDictCursor)
    adapter = adapter_for(postgres, "psycopg2", connect)
    with closing(connect()) as connection:
        connection.set_session(isolation_level="SERIALIZABLE")
        branch = begin(adapter, connection)
        assert sql(connection, "SHOW transaction_isolation") == [{"transaction_isolation": "serializable"}]
        sql(connection, INSERT, "a")
        finish(branch)
        sql(connection, INSERT, "rolled back")
        connection.rollback()
        assert connection.notices == []
    assert postgres.rows() == expected_rows


@pytest.mark.parametrize("vote", [prepare, commit_in_one_phase])
def test_psycopg2_refuses_to_commit_until_a_failed_branch_has_ended(
    postgres: Postgres, vote: Callable[[Branch[Any]], None]
) -> None:
    connect = partial(psycopg2.connect, postgres.conninfo)
    adapter = adapter_for(postgres, "psycopg2", connect)
    with closing(connect()) as connection:
        branch = enlist(adapter, connection)
        # The constraint is deferred, so the duplicate is only found when the branch votes.
        sql(connection, "CREATE TABLE twice (n int UNIQUE INITIALLY DEFERRED); INSERT INTO twice VALUES (1), (1)")
        with pytest.raises(psycopg2.ProgrammingError):
            connection.commit()
        with pytest.raises(BranchFailed, match="duplicate key"):
            vote(branch)
        sql(connection, INSERT, "a")
        connection.commit()
    assert postgres.rows() == ["a"]


def test_a_psycopg2_branch_commits_even_if_its_connection_fails_just_after_prepare(postgres: Postgres) -> None:
    class FailingConnection(psycopg2.extensions.connection):
        tpc_rollback = Mock(side_effect=psycopg2.OperationalError("the connection was lost"))

    connect = partial(psycopg2.connect, postgres.conninfo)
    adapter = adapter_for(postgres, "psycopg2", connect)
    with closing(connect(connection_factory=FailingConnection)) as connection:
        branch = enlist(adapter, connection)
        sql(connection, INSERT, "a")
        assert branch.prepare() is Vote.YES
        assert connection.closed
        branch.commit()
    assert postgres.rows() == ["a"]
    assert adapter.prepared() == []


@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
def test_the_snapshot_check_of_a_failed_branch_relies_on_the_drivers_isolation_level(
    postgres: Postgres, driver: str, level: str
) -> None:
    connect = partial(DRIVERS[driver].connect, postgres.conninfo)
    adapter = adapter_for(postgres, driver, connect)
    with closing(connect()) as connection:
        if driver == "psycopg2":
            connection.isolation_level = level
        else:
            connection.isolation_level = psycopg.IsolationLevel[level.replace(" ", "_")]
        branch = enlist(adapter, connection)
        with pytest.raises(DRIVERS[driver].DataError):
            sql(connection, "SELECT 1 / 0")
        assert branch.has_snapshot() is (level != "READ COMMITTED")
        branch.rollback()


# -- importing drivers


def test_the_orms_work_without_psycopg_3(postgres: Postgres) -> None:
    run_program("orms_without_psycopg.py", postgres.server.directory, postgres.url)
    assert postgres.rows() == ["django", "sqlalchemy"]


def test_django_works_in_a_child_that_was_forked_while_recovery_loaded_the_adapter(postgres: Postgres) -> None:
    run_program("fork_during_recovery.py", postgres.server.directory)


@pytest.mark.parametrize(
    ("name", "driver"),
    [("PostgreSQL", "psycopg"), ("MySQL", "pymysql"), ("SQLAlchemy", "sqlalchemy"), ("Django", "django")],
)
def test_importing_an_adapter_without_its_driver_says_what_to_install(name: str, driver: str) -> None:
    command = [sys.executable, str(PROGRAMS / "import_without_driver.py"), name, driver]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    error = result.stderr.splitlines()[-1]
    assert error.startswith("ImportError: coordlib.databases.")
    assert error.endswith(f"pip install 'coordlib[{name.lower()}]'")


# -- tracing


class Traced(wrapt.ObjectProxy):  # type: ignore[type-arg]
    """The kind of proxy that Datadog and OpenTelemetry put around a connection."""


def test_a_traced_connection_is_lent_and_reused_and_its_failures_are_noticed(db: AnyDatabase) -> None:
    if isinstance(db, Postgres):
        driver = "psycopg"
        options = {}
    else:
        driver = "pymysql"
        options = {"init_command": "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED"}
    adapter = adapter_for(db, driver, lambda: Traced(db.connect(**options)))
    first = db.written("a", adapter)
    prepare_and_commit(first)
    second = db.written("b", adapter)
    assert type(second.connection) is Traced
    assert second.connection is first.connection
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
    """A server with the role "shop", which is not a superuser, as on a cloud provider's database."""
    with running(lambda: PostgreSQLServer(fsync="off")) as server:
        with closing(Postgres(server)) as admin:
            sql(admin.observer, "CREATE ROLE shop LOGIN; GRANT ALL ON item TO shop")
        yield server


def forbid_function(db: Postgres, function: str) -> None:
    """Deny ordinary roles the use of an SQL function until `db` is closed."""
    sql(db.observer, f"REVOKE EXECUTE ON FUNCTION {function} FROM PUBLIC")
    db.stack.callback(sql, db.observer, f"GRANT EXECUTE ON FUNCTION {function} TO PUBLIC")


def hide_function(db: Postgres, function: str) -> None:
    """Make an SQL function appear not to exist until `db` is closed."""
    sql(db.observer, f"ALTER FUNCTION {function} RENAME TO hidden")
    db.stack.callback(sql, db.observer, f"ALTER FUNCTION hidden RENAME TO {function}")


@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("take_away", [forbid_function, hide_function])
@pytest.mark.parametrize("function", ["pg_current_wal_lsn", "pg_walfile_name", "pg_control_system", "pg_xact_status"])
def test_a_server_without_a_diagnostic_function_commits_and_proves_that_if_it_reports_the_status(
    managed_server: PostgreSQLServer, driver: str, take_away: Callable[[Postgres, str], None], function: str
) -> None:
    has_proof = function != "pg_xact_status"
    connect = partial(DRIVERS[driver].connect, managed_server.dsn(user="shop"))
    with closing(Postgres(managed_server)) as db, closing(connect()) as connection:
        take_away(db, function)
        adapter = adapter_for(db, driver, connect)

        def leave_prepared(row: str) -> Any:
            """Prepare a branch that inserts `row`, and return that branch as recovery finds it."""
            sql(connection, INSERT, row)  # the refusal must not spoil a transaction that has already begun
            branch = enlist_managed(adapter, connection)
            assert branch.prepare() is Vote.YES
            branch.detach()
            (found,) = adapter.prepared()
            return found

        committed = leave_prepared("a")
        assert adapter.finish(committed, commit=True) is Finish.DONE
        assert adapter.finish(committed, commit=True) is (Finish.ALREADY if has_proof else Finish.HAZARD)

        rolled_back = leave_prepared("b")
        assert adapter.finish(rolled_back, commit=False) is Finish.DONE
        assert adapter.finish(rolled_back, commit=True) is (Finish.HEURISTIC_ROLLBACK if has_proof else Finish.HAZARD)
        assert db.rows() == ["a"]


def test_a_restart_counts_as_a_failover_if_the_server_hides_its_timeline() -> None:
    with running(lambda: PostgreSQLServer(fsync="off")) as server, closing(Postgres(server)) as db:
        sql(db.observer, "CREATE ROLE shop LOGIN; GRANT ALL ON item TO shop")
        sql(db.observer, "REVOKE EXECUTE ON FUNCTION pg_walfile_name, pg_control_system FROM PUBLIC")
        adapter = adapter_for(db, "psycopg", partial(DRIVERS["psycopg"].connect, server.dsn(user="shop")))
        branch = db.written("a", adapter)
        branch.prepare()
        (found,) = adapter.prepared()
        assert not adapter.predates_failover(found.bqual)
        db.restart()
        assert adapter.predates_failover(found.bqual)
        assert not adapter.is_any_unrelated([found.bqual])
        assert adapter.finish(found, commit=True) is Finish.DONE
        assert adapter.finish(found, commit=True) is Finish.UNVERIFIED
        branch.connection.close()
