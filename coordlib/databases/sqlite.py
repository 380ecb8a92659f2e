"""
The resource for SQLite databases, which uses the standard library's driver.

SQLite has no two-phase commit, so it must be alone in its transaction. `SQLite` is the object that the application
registers, and `SQLiteBranch` is a transaction's branch in the database. Each branch borrows one of the resource's own
connections. See `sqlite_connection` for what the application may do with it.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

from coordlib.config.model import milliseconds
from coordlib.credentials import hides_credentials
from coordlib.databases.base import BranchBase, Phase, ResourceBase, check_configure, error_of
from coordlib.databases.failures import Failures
from coordlib.databases.pools import IdleConnections
from coordlib.databases.sqlite_connection import SQLiteConnection, SQLiteProxy, select_value
from coordlib.databases.watchdog import watchdog
from coordlib.errors import ConfigError, UsageError
from coordlib.txn.aborts import text_of_error
from coordlib.txn.branches import BranchFailed, Finish, PreparedBranch, Vote

__all__ = ["SQLite", "SQLiteBranch"]

# Values of PRAGMA synchronous
_FULL: Final = 2
_EXTRA: Final = 3

_PRIMARY_CODE_MASK: Final = 0xFF  # the other bits of an extended result code only add detail
_BUSY_CODES: Final = (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)


class SQLite(ResourceBase[sqlite3.Connection]):
    """
    A SQLite database that can be used in transactions.

    Enlisting the resource returns a `sqlite3.Connection`::

        notes = cluster.resource(SQLite("notes", "notes.db"))
        with cluster.transaction() as tx:
            tx.enlist(notes).execute("CREATE TABLE IF NOT EXISTS notes (text)")

    SQLite has no two-phase commit, so it must be alone in its transaction. Using another database, a service, an HTTP
    call, replicated state or a guard in the same transaction raises `ResourceNotTwoPhase`. Locks may be held in or
    around it.

    Even reading replicated state is refused, because the commit could not check that the value is still current. Read
    such values before the block. A callee cannot enlist SQLite in its caller's transaction. Attached databases are
    refused, because a commit over several files is not atomic in WAL mode. `synchronous` must be FULL, or EXTRA with
    the journal mode DELETE.

    Args:
        name: The name of the resource, which must be unique within the cluster object.
        path: The path of the file, or a URI that begins with `file:`.
        configure: Called with each new connection.
        timeout: The number of seconds to wait for other connections' locks outside a transaction.
        idle_max: The maximum number of idle connections to keep.
    """

    can_prepare = False

    @hides_credentials
    def __init__(
        self,
        name: str,
        path: str | Path,
        *,
        configure: Callable[[sqlite3.Connection], object] | None = None,
        timeout: float = 5.0,
        idle_max: int = 4,
    ) -> None:
        super().__init__(name)
        self._path = str(path)
        check_configure(name, configure)
        self._configure = configure
        self._timeout = milliseconds(timeout, "timeout", low=0) / 1000
        self._idle: IdleConnections[SQLiteConnection] = IdleConnections(idle_max, SQLiteConnection.close)

    def close(self) -> None:
        """Close the idle connections. Connections that are in use by a branch stay open."""
        self._idle.clear()

    def is_timeout(self, error: BaseException) -> bool:
        """Return True if `error` is one that a transaction's timeout can cause in SQLite."""
        return _primary_code(error) in (sqlite3.SQLITE_INTERRUPT, sqlite3.SQLITE_BUSY)

    def is_conflict(self, error: BaseException) -> bool:
        """Return True if the database was locked, so that the transaction may succeed if it runs again."""
        return _primary_code(error_of(sqlite3.Error, error)) in _BUSY_CODES

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> SQLiteBranch:
        """
        Begin a branch, and lock the database for writing.

        Raises:
            ConfigError: The database is not a durable file. The message names the setting.
            sqlite3.OperationalError: The file cannot be opened, or another connection held the lock until the timeout.
        """
        self.check_bqual(bqual)
        connection = self._idle.take() or self._connect()
        try:
            return SQLiteBranch(self, connection, gtid, bqual, remaining_s, self._idle.give)
        except BaseException:
            with contextlib.suppress(sqlite3.Error), connection.own_statements():
                # Closing alone would not release the write lock while a traceback still refers to a cursor.
                connection.rollback()
            connection.close()
            raise

    def prepared(self) -> list[PreparedBranch]:
        """Return an empty list, because SQLite never prepares."""
        return []

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        """
        Raise `UsageError`, because SQLite has no prepared branches.

        This can only be called if a different database has been registered under the same name.
        """
        raise UsageError(f"{self.name!r} is a SQLite database, and has no prepared branches")

    def is_any_unrelated(self, bquals: Collection[bytes]) -> bool:
        """Return True if there are any branches, because only another database can have prepared them."""
        return bool(bquals)

    def _connect(self) -> SQLiteConnection:
        try:
            connection = sqlite3.connect(
                self._path,
                timeout=self._timeout,
                isolation_level=None,
                # The commit may run on another thread, but only one thread at a time uses a branch.
                check_same_thread=False,
                factory=SQLiteConnection,
                uri=self._path.startswith("file:"),
            )
        except sqlite3.OperationalError as exc:
            exc.args = (f"{self.name!r} at {self._path}: {exc}",)
            raise
        try:
            connection.failures = Failures()
            connection.execute("PRAGMA fullfsync = ON")  # on macOS, a plain fsync does not flush the drive's cache
            journal = select_value(connection, "PRAGMA journal_mode")
            connection.execute(f"PRAGMA synchronous = {_durable_synchronous(journal)}")
            if self._configure is not None:
                self._configure(connection)
            with connection.own_statements():
                self._check_durability(connection)
            connection.set_authorizer(connection.authorize)
        except BaseException:
            connection.close()
            raise
        return connection

    def _check_durability(self, connection: SQLiteConnection) -> None:
        """Raise `ConfigError` unless a commit on this connection is atomic and durable."""
        name = self.name
        databases = {alias: file for _, alias, file in connection.execute("PRAGMA database_list")}
        if not databases.get("main"):
            raise ConfigError(f"{name!r} is in memory, so each connection would have its own data: use a file")
        others = sorted(set(databases) - {"main", "temp"})
        if others:  # in WAL mode, each file commits separately
            raise ConfigError(
                f"{name!r} has {', '.join(others)} attached, and a commit is not atomic over several files: keep the "
                "tables in one file"
            )
        if connection.isolation_level is not None or connection.in_transaction:
            raise ConfigError(f"configure() of {name!r} must leave isolation_level at None and no transaction open")
        journal = select_value(connection, "PRAGMA journal_mode")
        synchronous = select_value(connection, "PRAGMA synchronous")
        if journal not in ("wal", "delete", "truncate", "persist"):
            raise ConfigError(
                f"{name!r} has journal_mode = {journal}: a crash during a commit may destroy the database. Use wal"
            )
        if synchronous < _durable_synchronous(journal):
            need = "EXTRA (or another journal_mode)" if journal == "delete" else "FULL"
            raise ConfigError(
                f"{name!r} has synchronous = {synchronous} with journal_mode = {journal}, and may lose a commit at a "
                f"power failure: set synchronous to {need}"
            )


class SQLiteBranch(BranchBase[SQLite, sqlite3.Connection]):
    """A transaction in a SQLite database. It can only commit in one phase, or roll back."""

    OPTIONS = ("row_factory", "text_factory")

    def __init__(
        self,
        resource: SQLite,
        connection: SQLiteConnection,
        gtid: bytes,
        bqual: bytes,
        remaining_s: Callable[[], float],
        give_back: Callable[[SQLiteConnection], None],
    ) -> None:
        connection.proxy = SQLiteProxy(connection)
        super().__init__(resource, connection.proxy, gtid, bqual, remaining_s)
        self._connection = connection
        self._give_back = give_back
        connection.failures = Failures()
        with connection.own_statements():
            self._limit_lock_wait()
            # Take the write lock now. A transaction that starts by reading cannot write once another has written.
            connection.execute("BEGIN IMMEDIATE")
        self._counters_at_begin = connection.write_counters()
        # SQLite has no statement timeout, so the watchdog's timer thread interrupts a statement that runs too long.
        self._timer_number = watchdog.get().call_after(remaining_s(), self._interrupt)

    def _interrupt(self) -> float:
        """
        Interrupt the running statement, because the transaction has timed out.

        The result is the delay after which the watchdog calls this again. It keeps doing so until the branch ends,
        which catches later statements too.
        """
        with contextlib.suppress(sqlite3.ProgrammingError):  # the application has closed the connection
            self._connection.interrupt()
        return 0.0

    def has_written(self) -> bool:
        try:
            return self._connection.write_counters() != self._counters_at_begin
        except sqlite3.Error:
            return True

    def prepare(self) -> Vote:
        raise UsageError(f"{self.resource.name!r} is a SQLite database, and cannot prepare")

    def commit(self) -> None:
        raise UsageError(f"{self.resource.name!r} is a SQLite database, and has no prepared branches")

    def rollback(self) -> None:
        if self.phase is Phase.ENDED:
            return
        self._cancel_timer()
        connection = self._connection
        try:
            with connection.own_statements():
                connection.rollback()
        except sqlite3.Error:
            connection.close()
            self.phase = Phase.ENDED
        else:
            self._end()

    def commit_one_phase(self) -> None:
        if self.phase is Phase.ENDED:
            raise BranchFailed(f"the branch in {self.resource.name!r} has rolled back")
        self._cancel_timer()
        connection = self._connection
        name = self.resource.name
        problem = connection.failures.problem()
        cause = connection.failures.error
        if problem is None and not connection.in_transaction:
            # SQLite does this after a full disk or an I/O error.
            problem = "SQLite has rolled it back"
        if problem is not None:
            self.rollback()
            raise BranchFailed(f"the branch in {name!r} was rolled back: {problem}") from cause
        try:
            with connection.own_statements():
                self._limit_lock_wait()
                connection.commit()
        except sqlite3.Error as exc:
            if connection.in_transaction:  # so the commit has certainly not happened
                self.rollback()
                raise BranchFailed(f"{name!r} did not commit: {text_of_error(exc)}") from exc
            connection.close()
            self.phase = Phase.ENDED
            raise self._unknown_commit_error(str(exc)) from exc
        self._end()

    def _limit_lock_wait(self) -> None:
        """Limit the wait for other connections' locks to the time that the transaction has left."""
        self._connection.execute(f"PRAGMA busy_timeout = {self._remaining_ms()}")

    def _release_connection(self) -> None:
        self._restore_options()
        self._connection.proxy = None
        self._give_back(self._connection)


def _durable_synchronous(journal_mode: str) -> int:
    """Return the lowest value of `synchronous` with which a commit survives a power failure."""
    # In journal mode DELETE, a power failure could undo the last commit even with FULL.
    return _EXTRA if journal_mode == "delete" else _FULL


def _primary_code(error: BaseException | None) -> int:
    """Return SQLite's primary result code for `error`, or 0 if it has none."""
    return getattr(error, "sqlite_errorcode", 0) & _PRIMARY_CODE_MASK
