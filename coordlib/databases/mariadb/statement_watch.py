"""
Watching the application's statements during a branch, for anything that must prevent the branch from committing.

MariaDB and MySQL let a transaction continue after a failed statement, but a branch in which the application has ignored
an error must not commit. So the adapter intercepts the connection's statements and their results. A rollback to an
earlier savepoint clears the error.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from coordlib.databases.failures import Failures
from coordlib.databases.mariadb import error_codes
from coordlib.databases.mariadb.session import ServerSession, code_of, message_of
from coordlib.sql.statements import Dialect, Impact, describe, may_use_tables, releases_advisory_lock
from coordlib.txn.advisory import RELEASED_EARLY

__all__ = ["StatementWatch"]

_RMFAIL_ADVICE: Final = (
    "leave BEGIN, COMMIT and ROLLBACK to the block that enlisted the connection, and run statements that commit "
    "implicitly, such as CREATE, outside of it"
)


class StatementWatch:
    """
    A monitor that intercepts the statements on a connection, in order to detect failures, table access and unlocks.

    An *unlock* releases one of the application's advisory locks, which it has taken with `GET_LOCK`. If the branch has
    written by then, the lock's next holder would not see those uncommitted rows, so the branch must not commit.

    Attributes:
        has_used_tables: Whether a statement may have read or written a table.
    """

    def __init__(self, session: ServerSession, has_written: Callable[[], bool]) -> None:
        self.has_used_tables = False
        self._has_written = has_written
        self._has_lost_lock = False  # whether an advisory lock was released while there may be uncommitted writes
        self._session = session
        self._failures = Failures(Dialect.MARIADB)
        self._latest_sql = ""
        session.intercept(self._watched_query, self._watched_read)

    def stop(self) -> None:
        self._session.stop_intercepting()

    @property
    def error(self) -> Exception | None:
        return self._failures.error

    def problem(self) -> str | None:
        """Return the reason why the branch must not commit, or None."""
        if not self._session.is_open:
            return "its connection is lost"
        failure = self._failures.problem()
        if failure is not None:
            return failure
        return RELEASED_EARLY if self._has_lost_lock else None

    def _watched_query(self, query: Callable[..., Any], sql: str | bytes, *arguments: Any, **options: Any) -> Any:
        text = sql.decode("latin-1") if isinstance(sql, bytes | bytearray) else sql
        self._latest_sql = text
        if not self.has_used_tables:
            self.has_used_tables = may_use_tables(text, Dialect.MARIADB)
        if releases_advisory_lock(text, Dialect.MARIADB):
            may_also_write = describe(text, Dialect.MARIADB).impact & Impact.CHANGES
            if may_also_write or self._has_written():
                self._has_lost_lock = True
        try:
            result = self._session.exchange(query, sql, *arguments, **options)
        except self._session.Error as exc:
            if code_of(exc) == error_codes.XAER_RMFAIL:
                self._explain_refusal(exc)
            self._note_failure(exc)
            raise
        self._failures.note_success(text)
        return result

    def _explain_refusal(self, refusal: Exception) -> None:
        """Rewrite an XAER_RMFAIL error, whose own message names only the state of the XA transaction."""
        if code_of(self.error) in error_codes.ROLLED_BACK:
            refusal.args = (code_of(self.error), f"an earlier error rolled back the transaction: {self.error}")
        else:
            refusal.args = (error_codes.XAER_RMFAIL, f"{message_of(refusal)}: {_RMFAIL_ADVICE}")

    def _watched_read(self, read: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        try:
            return self._session.exchange(read, *arguments, **options)
        except self._session.Error as exc:
            self._note_failure(exc)
            raise

    def _note_failure(self, error: Exception) -> None:
        if code_of(error) == error_codes.NO_SUCH_TABLE and self._latest_sql.startswith("DESCRIBE "):
            return  # this is how SQLAlchemy asks whether a table exists
        self._failures.note_failure(error)
