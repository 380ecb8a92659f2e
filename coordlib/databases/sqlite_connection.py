"""
The connections of the SQLite resource, which keep the application from undermining its transaction.

* The application could commit too early, through `with connection:`, `executescript()` or `commit()`.
  `SQLiteConnection.authorize` and `SQLiteProxy` refuse that.
* It could ignore a failed statement, after which SQLite continues the transaction. The cursors record such failures.
* It could keep the connection after its transaction has ended. It only gets a `SQLiteProxy`, which then stops working.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from typing import Any, Final, NoReturn

from coordlib.databases.failures import Failures

__all__ = ["SQLiteConnection", "SQLiteProxy", "select_value"]

_HAS_ENDED: Final = "this connection was lent to a transaction that has ended"

_NOT_AUTHORIZED: Final = "not authorized"  # SQLite's whole message when the authorizer refuses a statement
_NOT_AUTHORIZED_WHY: Final = (
    "in a transaction of coordlib: leave BEGIN, COMMIT and ROLLBACK to the block that enlisted the connection, and do "
    "not attach files or change how durable it is"
)
_PRAGMAS_REFUSED: Final = frozenset(
    ("journal_mode", "synchronous", "fullfsync", "locking_mode", "writable_schema", "journal_size_limit")
)


class SQLiteConnection(sqlite3.Connection):
    """A SQLite connection that records failed statements, and prevents the application from ending the transaction."""

    failures: Failures
    is_unrestricted = True  # true until the connection is set up, and while the resource runs its own statements
    proxy: SQLiteProxy | None = None  # the proxy of the branch that is using this connection
    _writable_blobs = 0  # the number of blobs that have ever been opened for writing

    def authorize(self, action: int, argument: str | None, value: str | None, *_: str | None) -> int:
        """
        Refuse a statement that would begin or end the transaction, or make it less durable.

        This is the connection's *authorizer*, which SQLite calls when it compiles a statement. A connection has only
        one, and there is no way to ask whether the application has set its own. That is why the resource never uses a
        connection of the application.

        For a PRAGMA, `argument` is its name, and `value` is its new value or None if it is only being read.
        """
        if self.is_unrestricted:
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
            cursor.proxy = self.proxy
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

    def write_counters(self) -> tuple[int, ...]:
        """
        Return counters that change with every write, so that two results differ if there was a write between them.

        `total_changes` only counts rows. The others cover blobs, the schema, and the two fields of the file's header
        that an application can set.
        """
        with self.own_statements():
            header = [
                select_value(self, f"PRAGMA {name}") for name in ("schema_version", "user_version", "application_id")
            ]
        return self.total_changes, self._writable_blobs, *header

    @contextlib.contextmanager
    def own_statements(self) -> Iterator[None]:
        """Let the resource run its own SQL, by temporarily allowing all statements and resetting the row factories."""
        # With `autocommit = True`, `commit()` and `rollback()` would silently do nothing.
        self.autocommit = sqlite3.LEGACY_TRANSACTION_CONTROL
        factories = self.row_factory, self.text_factory
        self.is_unrestricted = True
        self.row_factory = None
        self.text_factory = str
        try:
            yield
        finally:
            self.is_unrestricted = False
            self.row_factory, self.text_factory = factories


class SQLiteProxy(sqlite3.Connection):
    """The connection object given to the application. It stops working when its transaction ends, as do its cursors."""

    def __init__(self, connection: SQLiteConnection) -> None:
        # The base class is only there to make `isinstance` true, so its `__init__` is not called. Ordinary attributes
        # are forwarded to the real connection, so this class uses `vars(self)` and `SQLiteProxy._target(self)` to reach
        # its own.
        vars(self)["connection"] = connection

    def __getattribute__(self, name: str) -> Any:
        if name.startswith("__"):
            return super().__getattribute__(name)
        return getattr(SQLiteProxy._target(self), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(SQLiteProxy._target(self), name, value)

    def __enter__(self) -> NoReturn:
        raise sqlite3.ProgrammingError(f"`with connection` commits, which is {_NOT_AUTHORIZED} {_NOT_AUTHORIZED_WHY}")

    def _target(self) -> SQLiteConnection:
        connection: SQLiteConnection = vars(self)["connection"]
        if connection.proxy is not self:
            raise sqlite3.ProgrammingError(_HAS_ENDED)
        return connection


class _Cursor(sqlite3.Cursor):
    """A cursor that reports its statements to the connection's `failures`, and stops working with its transaction."""

    proxy: SQLiteProxy | None = None  # the connection's proxy at the time when the cursor was created

    def execute(self, *arguments: Any) -> Any:
        return self._run_and_record(super().execute, arguments)

    def executemany(self, *arguments: Any) -> Any:
        return self._run_and_record(super().executemany, arguments)

    def executescript(self, *arguments: Any) -> Any:
        return self._run_and_record(super().executescript, arguments)

    def _run_and_record(self, execute: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        connection = self.connection
        assert isinstance(connection, SQLiteConnection)
        is_of_current_branch = self.proxy is not None and self.proxy is connection.proxy
        if not is_of_current_branch and not connection.is_unrestricted:
            raise sqlite3.ProgrammingError(_HAS_ENDED)
        try:
            result = execute(*arguments)
        except sqlite3.Error as exc:
            if str(exc) == _NOT_AUTHORIZED:
                exc.args = (f"{exc} {_NOT_AUTHORIZED_WHY}",)
            connection.failures.note_failure(exc)
            raise
        if arguments and isinstance(arguments[0], str):
            connection.failures.note_success(arguments[0])
        return result


def select_value(connection: sqlite3.Connection, sql: str) -> Any:
    return connection.execute(sql).fetchone()[0]
