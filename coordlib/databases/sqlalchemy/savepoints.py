"""
Provisional commits, which imitate COMMIT and ROLLBACK inside a branch.

A branch cannot really commit when the application's session does. It commits only after its vote. Until then, one
savepoint separates the work that the application has committed from the work that it has not. A commit moves the
savepoint forward, and a rollback returns to it. `SharedConnection` decides when to do either, and passes in the impact
of the statements.

A provisional commit must also imitate the effect of a real one on the connection's *settings*, such as PostgreSQL's
search path and role. A real commit ends the *local* settings, which are made with SET LOCAL.

This module has the interface, which `postgresql_savepoint` and `mariadb_savepoint` implement.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar, Final, Protocol

from coordlib.databases.base import AdapterBranch
from coordlib.sql.statements import Impact, Statement

__all__ = ["ROLL_BACK_TO_SAVEPOINT", "SET_SAVEPOINT", "Savepoint"]

SET_SAVEPOINT: Final = "SAVEPOINT coordlib"
ROLL_BACK_TO_SAVEPOINT: Final = "ROLLBACK TO SAVEPOINT coordlib"


class Savepoint(Protocol):
    """
    The moving savepoint on one DB-API connection. Its methods raise the driver's errors.

    If a session was already using the connection before the transaction, `inspect` and `adopt` are called first. Then
    come `begin`, and any number of calls of `before`, `commit` and `rollback`. `before_vote` and `is_reusable` come
    last.

    Attributes:
        EXCLUSIVE: The impact flags with which a session keeps other sessions off the connection, for reasons specific
            to this kind of database. In MariaDB, for example, a second statement would cut a streamed result short.
    """

    EXCLUSIVE: ClassVar[Impact]

    @property
    def is_in_transaction(self) -> bool: ...

    @property
    def is_autocommit(self) -> bool: ...

    @property
    def is_in_driver_block(self) -> bool:
        """Whether the application is in a `transaction()` or `pipeline()` block of psycopg."""

    def read_tenant(self) -> object:
        """Return a value that identifies the connection's database, schema and role."""

    def inspect(self, impact: Impact) -> Impact:
        """
        Return the real impact of the statements that ran on the connection before the transaction.

        `impact` is the estimate from their text. This may query the server to correct it.
        """

    def adopt(self, impact: Impact) -> None:
        """Prepare to take over a database transaction whose statements had `impact`, which includes no writes."""

    def begin(
        self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float], first: Statement
    ) -> AdapterBranch[Any, Any]:
        """
        Begin the branch on the connection, through the adapter for this kind of database, and return it.

        Args:
            gtid, bqual: The ids of the transaction and of the branch, as in X/Open XA.
            remaining_s: Returns the time until the transaction's timeout.
            first: The application's first statement. The next call of `before` must be for this statement.
        """

    def before(self, statement: Statement) -> None:
        """
        Prepare for one of the application's statements, for example by setting the savepoint.

        Raises:
            UsageError: coordlib cannot tell which settings the statement would have had after real commits.
        """

    def has_new_writes(self) -> bool:
        """Return False if it is certain that nothing has been written since the savepoint."""

    def has_hidden_settings(self) -> bool:
        """Return True if a stored function or a DO block may have selected a tenant until the next commit."""

    def has_repeatable_reads(self) -> bool:
        """Return True if the branch is at REPEATABLE READ or SERIALIZABLE. Call this only after its first statement."""

    def commit(self, impact: Impact, *, keeps_settings: bool) -> None:
        """
        Move the savepoint past statements whose combined impact is `impact`. After an error, call `rollback`.

        If `keeps_settings` is true, local settings stay in effect until the next commit.
        """

    def rollback(self, *, is_urgent: bool) -> None:
        """Return to the savepoint. Unless `is_urgent`, this may be put off until the next statement or the vote."""

    def before_vote(self) -> None:
        """
        Prepare for the vote, which must not include work whose rollback has been put off.

        Raises:
            UsageError: The real commit could run deferred triggers under other settings than the provisional one had.
        """

    def is_reusable(self, *, is_rolled_back: bool) -> bool:
        """Return True if the connection has the settings the application expects, now that the branch has ended."""
