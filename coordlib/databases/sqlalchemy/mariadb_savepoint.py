"""
Provisional commits on MariaDB and MySQL.

A branch cannot really commit when the application's session does. So a commit only moves a savepoint forward, and a
rollback returns to it. `savepoints.Savepoint` documents the methods.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ClassVar

from coordlib.databases.sqlalchemy.savepoints import ROLL_BACK_TO_SAVEPOINT, SET_SAVEPOINT
from coordlib.sql.statements import Impact, Statement

if TYPE_CHECKING:  # it needs a driver
    from coordlib.databases.mariadb.branch import MariaDBBranch
    from coordlib.databases.mariadb.resource import MariaDB


__all__ = ["MariaDBSavepoint"]


class MariaDBSavepoint:
    """
    The `Savepoint` of a MariaDB or MySQL connection.

    It has little to imitate. MariaDB has no deferred constraints to check at a commit, and no settings that end with a
    transaction. There is no snapshot to end either, because the adapter refuses REPEATABLE READ.
    """

    # While one session streams a result, a statement of another session would discard the rest of its rows.
    EXCLUSIVE: ClassVar[Impact] = Impact.STREAMS
    # True would make the caller roll back the SQL of the pool's checkout listeners, and run it again in the branch.
    # That is not needed here, because MariaDB's settings do not belong to a transaction.
    is_in_transaction = False
    is_in_driver_block = False  # only PostgreSQL's drivers have `transaction()` blocks

    def __init__(self, adapter: MariaDB, connection: Any) -> None:
        self._adapter = adapter
        self._connection = connection
        # Whether the savepoint is in place. A commit only clears this flag, and the next statement sets the savepoint
        # again. So the last commit of a branch costs no round trip.
        self._is_set = False

    @property
    def is_autocommit(self) -> bool:
        return bool(self._connection.get_autocommit())

    def read_tenant(self) -> object:
        return self._run("SELECT DATABASE(), CURRENT_USER(), CURRENT_ROLE()")

    def inspect(self, impact: Impact) -> Impact:
        """Return the impact of the connection's earlier use, with `WRITES` if `adopt` would destroy any of its work."""
        if self._would_rollback_lose_work(impact):
            return impact | Impact.WRITES  # this makes the caller refuse the connection
        return impact & ~Impact.MAY_WRITE

    def _would_rollback_lose_work(self, impact: Impact) -> bool:
        """Return True if a rollback could lose writes, locks, cursors or an isolation level. May query the server."""
        if impact & (Impact.WRITES | Impact.LOCKS | Impact.STREAMS | Impact.SETS_TRANSACTION):
            return True
        if impact & Impact.MAY_WRITE and self._adapter.is_in_transaction(self._connection):
            return True
        return self._adapter.has_read_locks(self._connection)

    def adopt(self, impact: Impact) -> None:
        """End the connection's ordinary transaction, which a branch cannot continue."""
        self._connection.rollback()

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float], first: Statement) -> MariaDBBranch:
        self._branch = self._adapter.enlist(self._connection, gtid, bqual, remaining_s)
        return self._branch

    def before(self, statement: Statement) -> None:
        if not self._is_set:
            self._run(SET_SAVEPOINT)  # a new savepoint replaces the one of the same name
            self._is_set = True

    def has_new_writes(self) -> bool:
        return True  # MariaDB cannot tell cheaply what has been written since a savepoint

    def has_hidden_settings(self) -> bool:
        return False

    def has_repeatable_reads(self) -> bool:
        return self._branch.is_serializable

    def commit(self, impact: Impact, *, keeps_settings: bool) -> None:
        self._is_set = False

    def rollback(self, *, is_urgent: bool) -> None:
        if self._is_set:
            self._run(ROLL_BACK_TO_SAVEPOINT)

    def before_vote(self) -> None:
        pass

    def is_reusable(self, *, is_rolled_back: bool) -> bool:
        return True  # the end of a branch does not change MariaDB's settings

    def _run(self, sql: str) -> object:
        with self._connection.cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchone()
