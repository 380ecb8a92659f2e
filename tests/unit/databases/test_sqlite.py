"""Tests of SQLite as a transaction resource, including the safeguards against lost and partial commits."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordlib.databases.failures import Failures
from coordlib.databases.sqlite import SQLite, SQLiteBranch
from coordlib.errors import ConfigError, UsageError
from coordlib.txn.branches import AsyncBranch, BranchFailed, BranchUnknown, PreparedBranch
from tests.support.databases import CLUSTER, branch_arguments, new_gtid

in_each_journal_mode = pytest.mark.parametrize("path", ["wal", "delete", "truncate"], indirect=True)


@pytest.fixture
def path(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    file = tmp_path / "ledger.db"
    with contextlib.closing(sqlite3.connect(file)) as connection:
        connection.execute(f"PRAGMA journal_mode = {getattr(request, 'param', 'wal')}")
        connection.execute("CREATE TABLE entry (name TEXT PRIMARY KEY)")
    return file


@pytest.fixture
def ledger(path: Path) -> Iterator[SQLite]:
    with contextlib.closing(SQLite("ledger", path, timeout=0.01)) as resource:
        resource.open(CLUSTER)
        yield resource


def _begin(resource: SQLite) -> SQLiteBranch:
    return resource.begin(*branch_arguments(resource))


def _begin_and_insert(resource: SQLite, name: str = "a") -> SQLiteBranch:
    branch = _begin(resource)
    branch.connection.execute("INSERT INTO entry VALUES (?)", (name,))
    return branch


def _rows(path: Path, table: str = "entry") -> list[object]:
    with contextlib.closing(sqlite3.connect(path)) as connection:
        return [row[0] for row in connection.execute(f"SELECT * FROM {table} ORDER BY 1")]


@in_each_journal_mode
def test_a_branch_commits_in_one_phase_and_returns_its_connection(ledger: SQLite, path: Path) -> None:
    branch = _begin_and_insert(ledger)
    assert not isinstance(branch, AsyncBranch)
    assert branch.resource is ledger
    branch.commit_one_phase()
    assert _rows(path) == ["a"]
    second = _begin_and_insert(ledger, "b")
    assert second._connection is branch._connection
    assert second.connection.execute("SELECT DISTINCT tbl_name FROM sqlite_master").fetchall() == [("entry",)]
    second.rollback()


@in_each_journal_mode
def test_rollback_is_idempotent(ledger: SQLite, path: Path) -> None:
    branch = _begin_and_insert(ledger)
    branch.rollback()
    branch.rollback()
    assert _rows(path) == []
    with pytest.raises(BranchFailed):
        branch.commit_one_phase()


def test_a_sqlite_branch_cannot_be_prepared(ledger: SQLite) -> None:
    branch = _begin(ledger)
    for wrong in (branch.prepare, branch.commit):
        with pytest.raises(UsageError):
            wrong()
    assert ledger.prepared() == []
    with pytest.raises(UsageError, match="no prepared branches"):
        ledger.finish(PreparedBranch(new_gtid(), branch.bqual, ""), True)
    branch.rollback()


def _use_as_context_manager(connection: sqlite3.Connection) -> None:
    with connection:
        pass


@pytest.mark.parametrize(
    "end",
    [
        lambda connection: connection.commit(),
        lambda connection: connection.rollback(),
        lambda connection: connection.execute("COMMIT"),
        lambda connection: connection.execute("ROLLBACK"),
        lambda connection: connection.executescript("INSERT INTO entry VALUES ('b')"),
        _use_as_context_manager,
        lambda connection: connection.execute("ATTACH 'x' AS other"),
        lambda connection: connection.execute("PRAGMA synchronous = OFF"),
        lambda connection: connection.execute("PRAGMA journal_mode = MEMORY"),
    ],
)
def test_the_application_cannot_end_or_weaken_the_transaction(
    ledger: SQLite, path: Path, end: Callable[[sqlite3.Connection], object]
) -> None:
    # Try twice, because the driver may have cached the statement by the second time.
    for name in "ab":
        branch = _begin_and_insert(ledger, name)
        with pytest.raises(sqlite3.DatabaseError):
            end(branch.connection)
        assert branch.connection.in_transaction
        assert name not in _rows(path)
        branch.rollback()
    assert _rows(path) == []


def test_an_ignored_statement_error_makes_the_commit_fail(ledger: SQLite, path: Path) -> None:
    """Left to itself, SQLite would commit the statements that succeeded."""
    statements: tuple[Callable[[sqlite3.Connection], object], ...] = (
        lambda connection: connection.execute("INSERT INTO entry VALUES ('a')"),
        lambda connection: connection.executemany("INSERT INTO entry VALUES (?)", [("a",)]),
        lambda connection: connection.cursor().execute("INSERT INTO entry VALUES ('a')"),
    )
    for again in statements:
        branch = _begin_and_insert(ledger)
        with pytest.raises(sqlite3.IntegrityError):
            again(branch.connection)
        with pytest.raises(BranchFailed, match="a statement failed in it") as failed:
            branch.commit_one_phase()
        assert isinstance(failed.value.__cause__, sqlite3.IntegrityError)
        assert not ledger.is_conflict(failed.value)
    assert _rows(path) == []


def test_a_rollback_to_an_earlier_savepoint_clears_an_error(ledger: SQLite, path: Path) -> None:
    branch = _begin_and_insert(ledger)
    branch.connection.execute("SAVEPOINT early")
    with pytest.raises(sqlite3.IntegrityError):
        branch.connection.execute("INSERT INTO entry VALUES ('a')")
    branch.connection.execute("ROLLBACK TO early")
    branch.commit_one_phase()
    assert _rows(path) == ["a"]


@pytest.mark.parametrize(
    ("statements", "can_commit"),
    [
        (["!"], False),
        (["SAVEPOINT a", "!", "ROLLBACK TO a"], True),
        (["SAVEPOINT a", "!", "rollback transaction to savepoint A"], True),
        (["SAVEPOINT a", "!", "ROLLBACK WORK TO `a`"], True),
        (["!", "SAVEPOINT a", "ROLLBACK TO a"], False),
        (["SAVEPOINT a", "!", "SAVEPOINT b", "ROLLBACK TO b"], False),
        (["SAVEPOINT a", "!", "SAVEPOINT b", 'ROLLBACK TO "a"'], True),
        (["SAVEPOINT a", "SAVEPOINT a", "!", "ROLLBACK TO a", "ROLLBACK TO a"], True),
        (["SAVEPOINT a", "!", "RELEASE a"], False),
        (["SAVEPOINT a", "!", "RELEASE a", "SAVEPOINT b", "ROLLBACK TO b"], False),
        (["SAVEPOINT a", "SAVEPOINT b", "!", "RELEASE b", "ROLLBACK TO a"], True),
        (["SAVEPOINT a", "SAVEPOINT b", "RELEASE SAVEPOINT a", "!", "ROLLBACK TO [b]"], False),
        (["SAVEPOINT a", "!", "!", "ROLLBACK TO a", "!"], False),
        (["SELECT 'SAVEPOINT a'", "!"], False),
    ],
)
def test_only_savepoints_from_before_the_first_failure_clear_it(statements: list[str], can_commit: bool) -> None:
    failures = Failures()
    for statement in statements:
        if statement == "!":
            failures.note_failure(ValueError("x"))
        else:
            failures.note_success(statement)
    assert (failures.problem() is None) == can_commit


@in_each_journal_mode
def test_waiting_for_another_writer_times_out_as_a_conflict(ledger: SQLite) -> None:
    holder = _begin_and_insert(ledger)
    with pytest.raises(sqlite3.OperationalError, match="locked") as locked:
        ledger.begin(*branch_arguments(ledger, seconds=0.01))
    assert ledger.is_conflict(locked.value)
    holder.rollback()


def test_a_reader_can_make_a_commit_fail_with_a_rollback_journal(tmp_path: Path) -> None:
    path = tmp_path / "ledger.db"
    with contextlib.closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE entry (name TEXT PRIMARY KEY)")
    with (
        contextlib.closing(SQLite("ledger", path)) as ledger,
        contextlib.closing(sqlite3.connect(path, isolation_level=None)) as reader,
    ):
        ledger.open(CLUSTER)
        branch = _begin_and_insert(ledger)
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM entry").fetchall()
        branch._remaining_s = lambda: 0.01
        with pytest.raises(BranchFailed, match="locked") as failed:
            branch.commit_one_phase()
        assert ledger.is_conflict(failed.value)
        reader.execute("COMMIT")
        assert _rows(path) == []


@in_each_journal_mode
def test_a_failed_commit_has_an_unknown_outcome(ledger: SQLite, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for happened in (True, False):
        branch = _begin_and_insert(ledger, str(happened))
        connection = branch._connection

        def commit(happened: bool = happened, connection: sqlite3.Connection = connection) -> None:
            sqlite3.Connection.commit(connection) if happened else sqlite3.Connection.rollback(connection)
            raise sqlite3.OperationalError("disk I/O error")

        monkeypatch.setattr(connection, "commit", commit, raising=False)
        with pytest.raises(BranchUnknown):
            branch.commit_one_phase()
        branch.rollback()
    assert _rows(path) == ["True"]


@in_each_journal_mode
def test_the_commit_fails_after_an_automatic_rollback(ledger: SQLite, path: Path) -> None:
    """SQLite can roll a transaction back on its own, after an OR ROLLBACK clause or when the disk is full."""
    branch = _begin_and_insert(ledger)
    with pytest.raises(sqlite3.IntegrityError):
        branch.connection.execute("INSERT OR ROLLBACK INTO entry VALUES ('a')")
    with pytest.raises(BranchFailed):
        branch.commit_one_phase()
    assert _rows(path) == []


def test_the_commit_fails_after_a_rollback_that_no_statement_reported(ledger: SQLite, path: Path) -> None:
    branch = _begin_and_insert(ledger)
    with branch._connection.own_statements():
        branch.connection.rollback()
    with pytest.raises(BranchFailed, match="SQLite has rolled it back"):
        branch.commit_one_phase()
    assert _rows(path) == []


def test_a_connection_that_cannot_roll_back_is_replaced(
    ledger: SQLite, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    branch = _begin_and_insert(ledger)
    monkeypatch.setattr(branch._connection, "rollback", Mock(side_effect=sqlite3.OperationalError("disk I/O error")))
    branch.rollback()
    _begin_and_insert(ledger, "b").commit_one_phase()
    assert _rows(path) == ["b"]


def test_the_applications_connection_cannot_be_used_in_a_with_statement(ledger: SQLite, path: Path) -> None:
    branch = _begin_and_insert(ledger)
    with pytest.raises(sqlite3.ProgrammingError, match="`with connection` commits"):
        _use_as_context_manager(branch.connection)
    branch.rollback()
    assert _rows(path) == []


@pytest.mark.parametrize(
    ("configure", "message"),
    [
        (lambda c: c.execute("PRAGMA synchronous = NORMAL"), "synchronous"),
        (lambda c: c.execute("PRAGMA synchronous = OFF"), "synchronous"),
        # synchronous=FULL does not sync the removal of the journal, so a power cut can undo the last commit.
        (lambda c: c.execute("PRAGMA synchronous = FULL"), "EXTRA"),
        (lambda c: c.execute("PRAGMA journal_mode = MEMORY"), "journal_mode = memory"),
        (lambda c: c.execute("PRAGMA journal_mode = OFF"), "journal_mode = off"),
        (lambda c: c.execute("ATTACH ':memory:' AS other"), "other attached"),
        (lambda c: setattr(c, "isolation_level", "DEFERRED"), "isolation_level"),
        (lambda c: c.execute("BEGIN"), "no transaction open"),
    ],
)
def test_settings_that_may_lose_a_commit_are_refused(
    tmp_path: Path, configure: Callable[[sqlite3.Connection], object], message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        _begin(SQLite("ledger", tmp_path / "ledger.db", configure=configure))


@pytest.mark.parametrize("path", [":memory:", "", "file:x?mode=memory&cache=shared"])
def test_in_memory_databases_are_refused(path: str) -> None:
    with pytest.raises(ConfigError, match="in memory"):
        _begin(SQLite("ledger", path))


def test_a_connection_and_its_cursors_cannot_be_used_after_their_transaction(ledger: SQLite, path: Path) -> None:
    branch = _begin(ledger)
    kept, cursor = branch.connection, branch.connection.cursor()
    branch.rollback()
    with pytest.raises(sqlite3.ProgrammingError, match="lent to a transaction that has ended"):
        cursor.connection.execute("INSERT INTO entry VALUES ('late')")
    second = _begin_and_insert(ledger)
    assert second._connection is branch._connection
    for late in (kept, cursor):
        with pytest.raises(sqlite3.ProgrammingError, match="lent to a transaction that has ended"):
            late.execute("INSERT INTO entry VALUES ('late')")
    second.commit_one_phase()
    assert _rows(path) == ["a"]


@pytest.mark.parametrize("statement", ["COMMIT", "ROLLBACK", "PRAGMA synchronous = OFF", "ATTACH 'x' AS y"])
def test_a_refused_statement_says_why(ledger: SQLite, statement: str) -> None:
    branch = _begin(ledger)
    with pytest.raises(
        sqlite3.DatabaseError, match=r"^not authorized in a transaction of coordlib: leave BEGIN, COMMIT"
    ) as caught:
        branch.connection.execute(statement)
    assert caught.value.sqlite_errorcode == sqlite3.SQLITE_AUTH
    branch.rollback()


def test_the_error_names_a_file_that_cannot_be_opened(tmp_path: Path) -> None:
    path = tmp_path / "no such folder" / "ledger.db"
    with pytest.raises(sqlite3.OperationalError, match=f"^'ledger' at {path}: unable to open database file$"):
        _begin(SQLite("ledger", path))


@pytest.mark.parametrize("is_configured", [True, False])
def test_a_branch_commits_and_rolls_back_although_autocommit_was_set(path: Path, is_configured: bool) -> None:
    """With that attribute, the driver's `commit()` and `rollback()` silently do nothing."""

    def set_autocommit(connection: sqlite3.Connection) -> None:
        connection.autocommit = True

    with contextlib.closing(SQLite("ledger", path, configure=set_autocommit if is_configured else None)) as ledger:
        for name, end in ("rolled back", SQLiteBranch.rollback), ("committed", SQLiteBranch.commit_one_phase):
            branch = _begin_and_insert(ledger, name)
            if not is_configured:
                with pytest.raises(sqlite3.DatabaseError, match="not authorized"):
                    set_autocommit(branch.connection)
            end(branch)
        assert _rows(path) == ["committed"]
