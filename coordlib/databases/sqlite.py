"""
The resource for SQLite databases, which uses the standard library's driver.

SQLite has no two-phase commit, so it must be alone in its transaction. `SQLite` is the object that the application
registers, and `SQLiteBranch` is one transaction's work in the database, which is called a *branch*. Each branch borrows
one of the resource's connections, and the application receives a `_Proxy` that stops working when the branch ends.

The pitfalls, and how this adapter avoids them:

* A commit must survive a power failure, so `synchronous` is set to FULL. Journal mode DELETE needs EXTRA, or a power
  failure could undo the last commit. Lower settings are refused, and so are journals or databases in memory. Attached
  files are refused too, because in WAL mode a commit is not atomic over several files.
* The application could commit too early, through `with connection:`, `executescript()` or `commit()`. So we install an
  *authorizer*, a callback with which SQLite checks each statement. It refuses those that would begin or end the
  transaction, or make it less durable. A connection has only one authorizer, and there is no way to ask whether the
  application has set one. The resource therefore uses only its own connections.
* SQLite continues a transaction after a failed statement, but coordlib must not commit one whose error was ignored. So
  the cursors record failures. A rollback to an earlier savepoint clears the failure.
* SQLite has no statement timeout, so the `watchdog`, a timer thread, interrupts statements that run past the
  transaction's timeout.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NoReturn

from coordlib.config.model import milliseconds
from coordlib.databases.base import (
    BranchBase,
    Failures,
    IdleConnections,
    Phase,
    ResourceBase,
    check_configure,
    error_of,
)
from coordlib.databases.watchdog import watchdog
from coordlib.errors import ConfigError, UsageError
from coordlib.txn.aborts import text_of_error
from coordlib.txn.branches import BranchFailed, Finish, PreparedBranch, Vote

__all__ = ["SQLite", "SQLiteBranch"]

_HAS_ENDED: Final = "this connection was lent to a transaction that has ended"

# Values of PRAGMA synchronous
_FULL: Final = 2
_EXTRA: Final = 3

_PRIMARY_CODE_MASK: Final = 0xFF  # the other bits of an extended result code only add detail
_NOT_AUTHORIZED: Final = "not authorized"  # SQLite's whole message when the authorizer refuses a statement
_NOT_AUTHORIZED_WHY: Final = (
    "in a transaction of coordlib: leave BEGIN, COMMIT and ROLLBACK to the block that enlisted the connection, and do "
    "not attach files or change how durable it is"
)
_BUSY_CODES: Final = (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)
_PRAGMAS_REFUSED: Final = frozenset(
    ("journal_mode", "synchronous", "fullfsync", "locking_mode", "writable_schema", "journal_size_limit")
)


class _Connection(sqlite3.Connection):
    """A SQLite connection that records failed statements, and prevents the application from ending the transaction."""

    failures: Failures
    allows_all = True  # true until the connection is set up, and while the resource runs its own statements
    lent_as: _Proxy | None = None  # the proxy of the branch that is using this connection
    _writable_blobs = 0  # the number of blobs that have ever been opened for writing

    def authorize(self, action: int, argument: str | None, value: str | None, *_: str | None) -> int:
        """
        Decide whether a statement may perform `action`. SQLite calls this when it compiles the statement.

        For a PRAGMA, `argument` is its name, and `value` is its new value or None if it is only being read.
        """
        if self.allows_all:
            return sqlite3.SQLITE_OK
        if action in (sqlite3.SQLITE_TRANSACTION, sqlite3.SQLITE_ATTACH, sqlite3.SQLITE_DETACH):
            return sqlite3.SQLITE_DENY
        sets_pragma = action == sqlite3.SQLITE_PRAGMA and value is not None
        if sets_pragma and (argument or "").lower() in _PRAGMAS_REFUSED:
            return sqlite3.SQLITE_DENY
        return sqlite3.SQLITE_OK

    def cursor(self, factory: Any = None) -> Any:
        cursor = super().cursor(factory or _Cursor)
        if isinstance(cursor, _Cursor):
            cursor.lent_as = self.lent_as
        return cursor

    # The inherited shortcuts would bypass `cursor` above, and with it the checks of `_Cursor`.

    def execute(self, *arguments: Any) -> Any:
        return self.cursor().execute(*arguments)

    def executemany(self, *arguments: Any) -> Any:
        return self.cursor().executemany(*arguments)

    def executescript(self, *arguments: Any) -> Any:
        return self.cursor().executescript(*arguments)

    def blobopen(self, *arguments: Any, readonly: bool = False, **options: Any) -> sqlite3.Blob:
        if not readonly:
            self._writable_blobs += 1
        return super().blobopen(*arguments, readonly=readonly, **options)

    def write_marks(self) -> tuple[int, ...]:
        """
        Return counters that change with every write, so that two results differ if there was a write between them.

        `total_changes` only counts rows. The others cover blobs, the schema, and the two fields of the file's header
        that an application can set.
        """
        with self.own_statements():
            header = [
                _select_value(self, f"PRAGMA {name}") for name in ("schema_version", "user_version", "application_id")
            ]
        return self.total_changes, self._writable_blobs, *header

    @contextlib.contextmanager
    def own_statements(self) -> Iterator[None]:
        """Let the resource run its own SQL, by temporarily allowing all statements and resetting the row factories."""
        factories = self.row_factory, self.text_factory
        self.allows_all = True
        self.row_factory = None
        self.text_factory = str
        try:
            yield
        finally:
            self.allows_all = False
            self.row_factory, self.text_factory = factories


class _Proxy(sqlite3.Connection):
    """The connection object given to the application. It stops working when its transaction ends, as do its cursors."""

    def __init__(self, connection: _Connection) -> None:
        # The base class is only there to make `isinstance` true, so its `__init__` is not called. Ordinary attributes
        # are forwarded to the real connection, so this class uses `vars(self)` and `_Proxy._target(self)` to reach its
        # own.
        vars(self)["connection"] = connection

    def __getattribute__(self, name: str) -> Any:
        if name.startswith("__"):
            return super().__getattribute__(name)
        return getattr(_Proxy._target(self), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(_Proxy._target(self), name, value)

    def __enter__(self) -> NoReturn:
        raise sqlite3.ProgrammingError(f"`with connection` commits, which is {_NOT_AUTHORIZED} {_NOT_AUTHORIZED_WHY}")

    def _target(self) -> _Connection:
        connection: _Connection = vars(self)["connection"]
        if connection.lent_as is not self:
            raise sqlite3.ProgrammingError(_HAS_ENDED)
        return connection


class _Cursor(sqlite3.Cursor):
    """A cursor that reports its statements to the connection's `failures`, and stops working with its transaction."""

    lent_as: _Proxy | None = None  # the connection's proxy at the time when the cursor was created

    def execute(self, *arguments: Any) -> Any:
        return self._watched(super().execute, arguments)

    def executemany(self, *arguments: Any) -> Any:
        return self._watched(super().executemany, arguments)

    def executescript(self, *arguments: Any) -> Any:
        return self._watched(super().executescript, arguments)

    def _watched(self, execute: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        connection = self.connection
        assert isinstance(connection, _Connection)
        is_of_current_branch = self.lent_as is not None and self.lent_as is connection.lent_as
        if not is_of_current_branch and not connection.allows_all:
            raise sqlite3.ProgrammingError(_HAS_ENDED)
        try:
            result = execute(*arguments)
        except sqlite3.Error as exc:
            if str(exc) == _NOT_AUTHORIZED:
                exc.args = (f"{exc} {_NOT_AUTHORIZED_WHY}",)
            connection.failures.note(exc)
            raise
        if arguments and isinstance(arguments[0], str):
            connection.failures.statement(arguments[0])
        return result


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

    Args:
        name: The name of the resource, which must be unique within the cluster object.
        path: The path of the file, or a URI that begins with `file:`.
        configure: Called with each new connection.
        timeout: The number of seconds to wait for other connections' locks outside a transaction.
        idle_max: The maximum number of idle connections to keep.
    """

    can_prepare = False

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
        self._idle: IdleConnections[_Connection] = IdleConnections(idle_max, _Connection.close)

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

    def _connect(self) -> _Connection:
        try:
            connection = sqlite3.connect(
                self._path,
                timeout=self._timeout,
                isolation_level=None,
                # The commit may run on another thread, but only one thread at a time uses a branch.
                check_same_thread=False,
                factory=_Connection,
                uri=self._path.startswith("file:"),
            )
        except sqlite3.OperationalError as exc:
            exc.args = (f"{self.name!r} at {self._path}: {exc}",)
            raise
        try:
            connection.failures = Failures()
            connection.execute("PRAGMA fullfsync = ON")  # on macOS, a plain fsync does not flush the drive's cache
            journal = _select_value(connection, "PRAGMA journal_mode")
            connection.execute(f"PRAGMA synchronous = {_durable_synchronous(journal)}")
            if self._configure is not None:
                self._configure(connection)
            with connection.own_statements():
                self._check(connection)
            connection.set_authorizer(connection.authorize)
        except BaseException:
            connection.close()
            raise
        return connection

    def _check(self, connection: _Connection) -> None:
        """Raise `ConfigError` unless a commit on this connection is atomic and durable."""
        name = self.name
        databases = {alias: file for _, alias, file in connection.execute("PRAGMA database_list")}
        if not databases.get("main"):
            raise ConfigError(f"{name!r} is in memory, so each connection would have its own data: use a file")
        others = sorted(set(databases) - {"main", "temp"})
        if others:
            raise ConfigError(
                f"{name!r} has {', '.join(others)} attached, and a commit is not atomic over several files: keep the "
                "tables in one file"
            )
        if connection.isolation_level is not None or connection.in_transaction:
            raise ConfigError(f"configure() of {name!r} must leave isolation_level at None and no transaction open")
        journal = _select_value(connection, "PRAGMA journal_mode")
        synchronous = _select_value(connection, "PRAGMA synchronous")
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
        connection: _Connection,
        gtid: bytes,
        bqual: bytes,
        remaining_s: Callable[[], float],
        give_back: Callable[[_Connection], None],
    ) -> None:
        connection.lent_as = _Proxy(connection)
        super().__init__(resource, connection.lent_as, gtid, bqual, remaining_s)
        self._connection = connection
        self._give_back = give_back
        connection.failures = Failures()
        with connection.own_statements():
            self._limit_waiting()
            # Take the write lock now. A transaction that starts by reading cannot write once another has written.
            connection.execute("BEGIN IMMEDIATE")
        self._write_marks = connection.write_marks()
        self._watched = watchdog.get().call_after(remaining_s(), self._interrupt)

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
            return self._connection.write_marks() != self._write_marks
        except sqlite3.Error:
            return True

    def prepare(self) -> Vote:
        raise UsageError(f"{self.resource.name!r} is a SQLite database, and cannot prepare")

    def commit(self) -> None:
        raise UsageError(f"{self.resource.name!r} is a SQLite database, and has no prepared branches")

    def rollback(self) -> None:
        if self.phase is Phase.ENDED:
            return
        self._unwatch()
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
        self._unwatch()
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
                self._limit_waiting()
                connection.commit()
        except sqlite3.Error as exc:
            if connection.in_transaction:  # so the commit has certainly not happened
                self.rollback()
                raise BranchFailed(f"{name!r} did not commit: {text_of_error(exc)}") from exc
            connection.close()
            self.phase = Phase.ENDED
            raise self._unknown(str(exc)) from exc
        self._end()

    def _limit_waiting(self) -> None:
        """Limit the wait for other connections' locks to the time that the transaction has left."""
        self._connection.execute(f"PRAGMA busy_timeout = {self._remaining_ms()}")

    def _release(self) -> None:
        self._restore_options()
        self._connection.lent_as = None
        self._give_back(self._connection)


def _durable_synchronous(journal_mode: str) -> int:
    """Return the lowest value of `synchronous` with which a commit survives a power failure."""
    return _EXTRA if journal_mode == "delete" else _FULL


def _primary_code(error: BaseException | None) -> int:
    """Return SQLite's primary result code for `error`, or 0 if it has none."""
    return getattr(error, "sqlite_errorcode", 0) & _PRIMARY_CODE_MASK


def _select_value(connection: sqlite3.Connection, sql: str) -> Any:
    return connection.execute(sql).fetchone()[0]
