"""
The record of what each SQLAlchemy session or connection has done, from which `sharing` decides what it may do next.

Outside a coordlib transaction, a borrower has a pooled connection of its *own*. Inside one, it takes turns with the
other borrowers on the transaction's single *shared* connection.

The impact `UNOBSERVED` means that the application has obtained the driver's connection, on which it can run statements
that coordlib does not see.

An *implicit lock* is a row lock that coordlib takes before a borrower reads a table from the option `locked_tables`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Final
from weakref import ref

from coordlib.databases.row_locks import explain_earlier_lock
from coordlib.databases.sqlalchemy import internals
from coordlib.sql.statements import Impact, Statement

# isort: split
from sqlalchemy.pool import PoolProxiedConnection

__all__ = [
    "EARLIER_CURSOR",
    "EARLIER_WORK",
    "TIED_TO_CONNECTION",
    "UNFINISHED",
    "ApparentTransaction",
    "Borrower",
    "DriverCommit",
    "ReadFreshness",
]

UNFINISHED: Final = Impact.CHANGES | Impact.LOCKS | Impact.SETS | Impact.SAVEPOINT
"""The kinds of work that a session would miss if its database transaction ended without its knowledge."""

_EXCLUSIVE_UNTIL_CLOSED: Final = Impact.SETS_SESSION | Impact.UNOBSERVED
"""The kinds of work that outlast a commit, so that they keep other borrowers out until this one is closed."""

TIED_TO_CONNECTION: Final = _EXCLUSIVE_UNTIL_CLOSED | Impact.ADVISORY_LOCK | Impact.STREAMS
"""The kinds of work after which a borrower would notice if it were given another connection."""

# The messages of refusals.
EARLIER_WORK: Final = (
    "this session has uncommitted changes, row locks or a savepoint from before the transaction began, or from another "
    "request. Commit or roll back first, move that work into the transaction, or give each request a session of its own"
)
EARLIER_CURSOR: Final = (
    "this session opened a server-side cursor before the transaction began, as yield_per and stream_results do, and "
    "the transaction would close it. Do not use this session inside the transaction, even for a lazy load: load what "
    "you need beforehand, or use another session. If you have finished with the cursor, commit the session first"
)


@dataclass(eq=False)
class Borrower:
    """
    What is known about one session or connection, from its checkout until it is closed or its transaction ends.

    Attributes:
        impact: The impact of its statements since its last commit or rollback.
        history: The impact of all its statements, including those that it has committed or rolled back.
        options: The execution options that configure its database transactions, such as the isolation level.
        connection: Its own connection, if it has one.
        apparent: The unfinished database transaction that it believes it has on the shared connection, if any.
        lock_count: The number of session-level advisory locks that it has requested and not released.
        locked_table: A table in which `connection` holds implicit locks, or "". It is only used in error messages.
        streams: SQLAlchemy's execution contexts for the results that `connection` has streamed since its last commit or
            rollback.
        first_savepoints: The names of the savepoints on `connection` that precede all of its writes.
        has_left: Whether it has stopped using the shared connection.
        is_enlisted: Whether it is the session from `Transaction.enlist`. The application never commits that session,
            so it would not notice if its work were lost. Any rollback of it therefore fails the branch.
    """

    impact: Impact = Impact.NONE
    history: Impact = Impact.NONE
    options: dict[str, Any] = field(default_factory=dict)
    connection: PoolProxiedConnection | None = None
    apparent: ApparentTransaction | None = None
    lock_count: int = 0
    locked_table: str = ""
    streams: list[ref[Any]] = field(default_factory=list)
    first_savepoints: set[str] = field(default_factory=set)
    has_left: bool = False
    is_enlisted: bool = False

    def note(self, impact: Impact) -> None:
        """Record the impact of one of its statements."""
        self.impact |= impact
        self.history |= impact
        if impact & Impact.ADVISORY_LOCK:
            lock_count = self.lock_count
            if Impact.ACQUIRES_ADVISORY in impact:
                lock_count += 1
            if Impact.RELEASES_ADVISORY in impact:
                lock_count -= 1
            self.lock_count = max(0, lock_count)

    def note_own_statement(self, statement: Statement) -> None:
        """Record a statement on its own connection. A rollback of all its writes takes `WRITES` out of `impact`."""
        self.note(statement.impact)
        if statement.savepoint is None:
            return
        verb, name = statement.savepoint
        if verb == "rollback" and name in self.first_savepoints:
            self.impact &= ~Impact.WRITES
        self.first_savepoints.discard(name)
        if verb == "savepoint" and Impact.WRITES not in self.impact:
            self.first_savepoints.add(name)

    @property
    def is_busy(self) -> bool:
        """Whether it has unfinished work other than plain reads, which keeps the other borrowers out."""
        if self.impact & (UNFINISHED | Impact.SETS_TRANSACTION):
            return True  # until it commits or rolls back
        if self.history & _EXCLUSIVE_UNTIL_CLOSED:
            return True
        return self.lock_count != 0  # until it releases its advisory locks

    def note_stream(self, context: object) -> None:
        """Record the execution context of a streamed result, and forget those that have been garbage collected."""
        self.streams = [reference for reference in self.streams if reference() is not None]
        self.streams.append(ref(context))

    def open_streams(self) -> list[Any]:
        """Return the execution contexts whose server-side cursors are still open."""
        contexts = [reference() for reference in self.streams]
        return [context for context in contexts if context is not None and internals.is_streaming(context)]

    def explain_earlier_work(self, default: str = EARLIER_WORK) -> str:
        """Return the reason why a transaction cannot take over its connection, as precisely as that is known."""
        if self.open_streams():
            return EARLIER_CURSOR
        if self.locked_table and not self.impact & Impact.WRITES:
            return explain_earlier_lock(self.locked_table)
        return default

    def leave(self) -> Borrower:
        """
        Stop using the shared connection, and return the record with which the session or connection continues.

        If `SharedConnection.release` has handed the connection to this borrower, the new record inherits that
        connection, together with the history and the advisory locks that belong to it.
        """
        self.has_left = True
        connection, self.connection = self.connection, None
        if connection is None:
            return Borrower(options=self.options)
        return Borrower(history=self.history, options=self.options, connection=connection, lock_count=self.lock_count)


class DriverCommit(Enum):
    """
    Whether a borrower may believe that the driver has committed its writes, without a call of `commit()`.

    On an idle connection, psycopg and asyncpg commit at the end of a `transaction()` block. The shared connection is
    never idle, so there such a block is only a savepoint, and a later rollback would silently undo it.

    With these drivers, a borrower that begins by using the driver's connection starts as POSSIBLE. Its first statement
    through SQLAlchemy outside such a block would open a transaction, and so decides between the other two states.
    """

    POSSIBLE = auto()  # a connection of its own could still be idle, so its next block could commit
    ASSUMED = auto()  # it may have written while the state was POSSIBLE, and may regard those writes as committed
    RULED_OUT = auto()  # the driver has no such blocks, or the borrower wrote nothing before it used SQLAlchemy


class ReadFreshness(Enum):
    """How the commits of other borrowers have affected a borrower's reads. It only ever moves down this list."""

    CURRENT = auto()  # no other borrower has committed changes
    OVERTAKEN = auto()  # another borrower has committed changes
    LOST_LOCK = auto()  # another borrower has committed changes, and both had implicit locks in the same table


@dataclass
class ApparentTransaction:
    """
    The database transaction that a borrower believes it has, from its first statement to its commit or rollback.

    Attributes:
        implicit_locks: The tables in which the borrower has implicit locks.
    """

    driver_commit: DriverCommit
    freshness: ReadFreshness = ReadFreshness.CURRENT
    implicit_locks: set[str] = field(default_factory=set)
