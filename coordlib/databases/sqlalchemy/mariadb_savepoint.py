"""Provisional commits on MariaDB and MySQL. See `savepoints` for the idea and the interface."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ClassVar

from coordlib.databases.sqlalchemy.savepoints import ROLL_BACK_TO_SAVEPOINT, SET_SAVEPOINT
from coordlib.sql.statements import Impact, Statement

if TYPE_CHECKING:  # it needs a driver
    from coordlib.databases.mariadb.resource import MariaDB, MariaDBBranch


__all__ = ["MariaDBSavepoint"]


class MariaDBSavepoint:
    """
    The `Savepoint` of a MariaDB or MySQL connection.

    MariaDB has neither deferred constraints nor local settings. It cannot tell cheaply what has been written since a
    savepoint, so every statement that may have written counts as a write.

    There is no snapshot that a commit would have to end, because the adapter refuses REPEATABLE READ.
    """

    EXCLUSIVE: ClassVar[Impact] = Impact.STREAMS  # the next statement would discard the rest of the rows
    # This is always reported as False, because an open transaction holds no settings here, and `adopt` ends it.
    is_in_transaction = False
    is_in_driver_block = False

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
        # A branch cannot continue an ordinary transaction, so `adopt` rolls that back. Any locks, cursors or isolation
        # level would be lost with it. They are reported as writes, for which the caller refuses the connection.
        is_lost = bool(impact & (Impact.WRITES | Impact.LOCKS | Impact.STREAMS | Impact.SETS_TRANSACTION))
        if impact & Impact.MAY_WRITE and not is_lost:
            is_lost = self._adapter.is_in_transaction(self._connection)
        is_lost = is_lost or self._adapter.has_read_locks(self._connection)
        if is_lost:
            return impact | Impact.WRITES
        return impact & ~Impact.MAY_WRITE

    def adopt(self, impact: Impact) -> None:
        self._connection.rollback()

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float], first: Statement) -> MariaDBBranch:
        self._branch = self._adapter.enlist(self._connection, gtid, bqual, remaining_s)
        return self._branch

    def before(self, statement: Statement) -> None:
        if not self._is_set:
            self._run(SET_SAVEPOINT)  # a new savepoint replaces the one of the same name
            self._is_set = True

    def has_new_writes(self) -> bool:
        return True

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
        return True

    def _run(self, sql: str) -> object:
        with self._connection.cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchone()
