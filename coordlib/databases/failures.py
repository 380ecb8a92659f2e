"""
Remembering that a statement has failed, so that its transaction does not commit.

SQLite, MySQL and MariaDB continue a transaction after a failed statement. An application that ignored the error would
then commit only a part of its work.
"""

from __future__ import annotations

from coordlib.sql.statements import Dialect, read_savepoint
from coordlib.txn.aborts import text_of_error

__all__ = ["Failures"]


class Failures:
    """
    A record of whether a transaction contains a failed statement, for databases that continue after such a failure.

    A failure is cleared by rolling back to a savepoint that was set before it.
    """

    def __init__(self, dialect: Dialect = Dialect.OTHER) -> None:
        self.error: Exception | None = None
        self._dialect = dialect
        self._savepoints: list[str] = []  # their names, oldest first
        self._savepoints_at_failure = 0  # how many of them were set before the statement failed

    def note_failure(self, error: Exception) -> None:
        """Record that a statement failed with `error`. Only the first failure is kept."""
        if self.error is None:
            savepoint_count = len(self._savepoints)
            self.error = error
            self._savepoints_at_failure = savepoint_count

    def note_success(self, sql: str) -> None:
        """
        Update the list of savepoints after the statement `sql` has succeeded.

        Rolling back to a savepoint clears a failure that occurred after the savepoint was set.
        """
        command = read_savepoint(sql, self._dialect)
        if command is None:
            return
        verb, name = command
        if verb == "savepoint":
            self._savepoints.append(name)
            return
        if name not in self._savepoints:
            return
        # The statement affects the newest savepoint with this name, and all later savepoints.
        later_count = self._savepoints[::-1].index(name)
        position = len(self._savepoints) - 1 - later_count
        if verb == "release":
            del self._savepoints[position:]
            self._savepoints_at_failure = min(self._savepoints_at_failure, position)
            return
        del self._savepoints[position + 1 :]  # a rollback keeps the savepoint itself
        if self.error is not None and position < self._savepoints_at_failure:
            self.error = None

    def problem(self) -> str | None:
        """Return the reason why the transaction must not commit, or None."""
        if self.error is None:
            return None
        return (
            f"a statement failed in it ({text_of_error(self.error)}), and the application continued. To ignore an "
            "error, run the statement in a savepoint and roll back to it"
        )
