"""
The rules by which SQLAlchemy's sessions take turns on the single connection of a branch.

A branch has a single connection, although the application may open several sessions or connections, and expects them to
be independent. `pool.Checkout` reports each borrower's statements, commits and rollbacks to the branch's
`SharedConnection`, which either gives the borrower what a connection of its own would have given it, or refuses.

A borrower's commit is provisional (see `savepoints`). The real commit follows the branch's vote.

Invariant: everything after the savepoint belongs to one borrower, the *holder*, whose *turn* it is. So a commit or a
rollback affects only that borrower's work.

A borrower is refused a turn while another has unfinished work other than plain reads. A lock counts as such work: the
database sees only one connection, so it would let both borrowers have the lock. A call of a stored function counts too,
because it may have changed the connection's settings.

coordlib commits the enlisted session on the application's behalf.

These fields of a `Borrower` (see `borrowers`) are used throughout:

* `impact` has flags for what its statements have done since its last commit or rollback, and `history` for all of them.
  `WRITES` means that a statement has written, whereas `CHANGES` also covers statements that only may have.
* `apparent` is the database transaction that it believes it has, from its first statement to its commit or rollback.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from enum import Enum, auto
from typing import Any, Final

from coordlib.databases.base import sqlstate_of
from coordlib.databases.sqlalchemy import internals
from coordlib.databases.sqlalchemy.borrowers import (
    EARLIER_CURSOR,
    EARLIER_WORK,
    TIED_TO_CONNECTION,
    UNFINISHED,
    ApparentTransaction,
    Borrower,
    DriverCommit,
    ReadFreshness,
)
from coordlib.databases.sqlalchemy.earlier_use import EarlierUse, inspect_earlier_use
from coordlib.databases.sqlalchemy.savepoints import Savepoint
from coordlib.errors import RefusalReason, TransactionRefused, UsageError
from coordlib.sql.statements import DRIVER_ACCESS, Impact, Statement
from coordlib.txn.aborts import text_of_error
from coordlib.txn.advisory import RELEASED_EARLY
from coordlib.txn.orms import UNCOMMITTED
from coordlib.txn.refusals import as_refusal

# isort: split
from sqlalchemy.engine import Engine
from sqlalchemy.pool import NullPool, Pool, PoolProxiedConnection

__all__ = ["DISCARDED", "SharedConnection"]

_ISOLATION_LEVELS: Final = ("READ UNCOMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")  # weakest first
# The drivers that can commit without a call of commit(). See `DriverCommit`. psycopg commits at the end of a
# transaction() block, and so does asyncpg, which also commits each bare statement.
_DRIVERS_WITH_BLOCKS: Final = ("psycopg", "asyncpg")

# SQLSTATE codes
_SERIALIZATION_FAILURE: Final = "40001"
_IN_FAILED_TRANSACTION: Final = "25P02"  # after an error, PostgreSQL rejects every statement until a rollback

# The messages of refusals.
DISCARDED: Final = (
    "the work of the session from enlist() was rolled back, explicitly or after an error. To undo only a part of it, "
    "use begin_nested()"
)
_OVERLAP: Final = (
    "the sessions of a transaction share one connection, so they cannot overlap while one of them has {}. "
    "Commit or close the first session before you use the second, or do all the work on one connection, as with "
    "Session(connection). If the second's work should survive an abort, put it in `with coordlib.independent():`"
)
_OVERTAKEN: Final = (
    "the sessions of a transaction share one connection, so they cannot overlap {}: another session has committed "
    "changes since this one began to read, and an update could be lost. Commit or close each session before the next "
    "one writes, and run such tasks or threads one after another"
)
_LOST_BLOCK: Final = (
    "a rollback or close() has discarded work on the driver's connection that may have counted as committed, because "
    "the driver's transaction() block is only a savepoint inside a distributed transaction. Do that work in "
    "`with engine.begin():`, or call commit() on the result of raw_connection() afterwards. If you mean to roll back, "
    "run a statement through SQLAlchemy first"
)
_AUTOCOMMIT: Final = (
    'a connection in autocommit mode, as with isolation_level="AUTOCOMMIT", cannot take part in a transaction: '
    "use it before or after"
)
_EARLIER_STATE: Final = (
    "this session has settings, locks or a snapshot from before the transaction began, which already uses "
    "another connection. Close the session first, or use it before any other session"
)
_NOT_FRESH: Final = (
    "with NullPool, each checkout expects a new connection, but those of a transaction share one, so this session {}. "
    "Use SET LOCAL, a `connect` listener for constant settings, or a pool that reuses its connections"
)


class _State(Enum):
    """
    Whose turn it is on a shared connection.

    ::

        EMPTY ──▶ IDLE ◀──▶ HELD ◀──▶ RESERVED
          ▲        │         │           │
          └────────┴─────────┴─ release ─┘

    A statement begins a turn. It ends when the holder commits or rolls back, or when another borrower takes over. A
    borrower that brings its own connection skips IDLE, because it may already be in the middle of something.

    The branch can fail in any state, which is read from `failure`. No turn begins after that.
    """

    EMPTY = auto()  # there is no connection, before the first checkout and after `release`
    IDLE = auto()  # there are no statements after the savepoint
    HELD = auto()  # the statements after the savepoint belong to the holder
    RESERVED = auto()  # like IDLE, but the enlisted session has kept its local settings, which others must not inherit


class _Committed(Enum):
    """
    What the borrowers have committed so far, which decides how a rollback is done.

    The last state concerns advisory locks. Suppose that a session takes one, writes, commits provisionally and unlocks.
    If another process got the lock now, it would not see the write. So the branch *keeps* the lock until the real
    commit, by taking it again at transaction level. But a rollback to the savepoint frees the locks that were taken
    after it, so no such rollback may happen until the savepoint has moved forward.

    ::

        NO_CHANGES ──▶ CHANGES ◀──▶ CHANGES_UNDER_LOCK

    `note_kept_lock` leads from CHANGES to CHANGES_UNDER_LOCK, and the end of the turn leads back.
    """

    NO_CHANGES = auto()  # nothing before the savepoint has changed the database, so no lock has anything to protect
    CHANGES = auto()  # there may be changes before the savepoint
    CHANGES_UNDER_LOCK = auto()  # like CHANGES, and a rollback would free a kept lock that may protect those changes


class SharedConnection:
    """
    The pooled connection of a branch, which all sessions of the transaction use in turn.

    A borrower joins with `admit`, calls `before_statement` ahead of each statement, and ends its turn with `commit` or
    `rollback`. At the end of the transaction, the branch calls `before_vote` and then `release`.

    A branch that has *failed* can no longer commit. `fail` records an error that has already occurred, and `refuse`
    creates one for a use that is not allowed. A refusal fails the branch because an application that catches the error
    would otherwise commit only part of its work.

    Callers must hold `lock()` around every method that can use the database.

    Args:
        savepoint_on: Returns a `Savepoint` for a DB-API connection.
        begin_branch: Begins the database branch on the connection of a `Savepoint`, given its first statement, and
            returns it.

    Attributes:
        pooled: The connection, or None before the first checkout and after `release`.
        failure: The reason why the branch cannot commit, if there is one.
        history: The impact of all statements in the branch.
    """

    _savepoint: Savepoint  # set together with `pooled`

    def __init__(
        self,
        engine: Engine,
        lock: Callable[[], AbstractContextManager[object]],
        savepoint_on: Callable[[Any], Savepoint],
        begin_branch: Callable[[Savepoint, Statement], Any],
    ) -> None:
        self.pooled: PoolProxiedConnection | None = None
        self.failure: BaseException | None = None
        self.history = Impact.NONE
        self.lock = lock
        self._engine = engine
        self._savepoint_on = savepoint_on
        self._begin_branch = begin_branch

        # The connection, and the branch on it.
        self._state = _State.EMPTY
        self._committed = _Committed.NO_CHANGES
        self._branch: Any = None  # the database adapter's branch, which begins with the first statement
        self._options: dict[str, Any] = {}  # the execution options that have been applied to the connection

        # The borrowers.
        self._borrowers: list[Borrower] = []
        self._lender: Borrower | None = None  # the borrower that brought the connection into the transaction
        self._holder: Borrower | None = None  # set only in the state HELD
        self._statement_error: Exception | None = None  # of the holder's latest statement
        self._is_keeping_settings = False  # see `keeping_settings`
        self._last_tenant: object = None  # the database, search path and role that `_check_null_pool` has read
        self._report_refusal: Callable[[RefusalReason, str], object] = lambda *_: None  # see `admit`

    @property
    def is_idle(self) -> bool:
        """Whether there are no statements after the savepoint."""
        return self._state is not _State.HELD

    @property
    def has_unfinished_work(self) -> bool:
        return self._holder is not None and bool(self._holder.impact & UNFINISHED)

    @property
    def has_committed_changes(self) -> bool:
        return self._committed is not _Committed.NO_CHANGES

    # -- failures

    def fail(self, error: BaseException) -> None:
        """Prevent the branch from committing. Only the first reason is kept."""
        if not self.failure:
            self.failure = error if isinstance(error, Exception) else UsageError("a statement was interrupted")

    def refuse(self, reason: RefusalReason, why: str) -> UsageError:
        """Prevent the branch from committing, and return the error to raise."""
        if self.failure is None:
            self._report_refusal(reason, why)
        error = TransactionRefused(why, reason=reason)
        self.fail(error)
        return error

    def check_usable(self) -> None:
        if self.failure is not None:
            raise TransactionRefused(
                f"the transaction can no longer commit: {text_of_error(self.failure)}", reason="already-failed"
            ) from self.failure

    @contextmanager
    def _failing_on_error(self) -> Iterator[None]:
        """Run the block unless the branch has failed, and fail the branch if the block raises."""
        self.check_usable()
        try:
            yield
        except UsageError as error:
            self._report_refusal("cannot-join", str(error))
            self.fail(error)
            raise as_refusal("cannot-join", error) from error.__cause__
        except BaseException as error:
            self.fail(error)
            raise

    # -- joining

    def admit(
        self,
        borrower: Borrower,
        check_out: Callable[[], PoolProxiedConnection],
        report: Callable[[RefusalReason, str], object],
    ) -> bool:
        """
        Let `borrower` use the connection, and pass the reason for any refusal from now on to `report`.

        An application can set up each connection in a listener for the pool's `checkout` event, for example to select a
        tenant through settings such as the search path or the role. Return True if the caller still has to run those
        listeners on the shared connection for this borrower.

        Args:
            check_out: Takes a connection from the engine's pool.
        """
        is_first = self._state is _State.EMPTY
        pool = self._engine.pool
        self._report_refusal = report
        with self._failing_on_error():
            if isinstance(pool, NullPool):
                self._check_null_pool(borrower, check_out)
            if borrower.connection is not None:
                self._take_connection_from(borrower, borrower.connection)
                # The listeners have run on the borrower's own connection, which only the first borrower keeps using.
                needs_listeners = not is_first
            elif is_first:
                needs_listeners = self._check_out_first(pool, check_out)
            else:
                needs_listeners = True
        self._borrowers = [*self._others(borrower), borrower]
        return needs_listeners

    def _check_out_first(self, pool: Pool, check_out: Callable[[], PoolProxiedConnection]) -> bool:
        """Take the shared connection from the pool, and return True if the pool's listeners must run on it again."""
        self.pooled = check_out()  # this calls the listeners
        self._state = _State.IDLE
        self._savepoint = self._savepoint_on(self.pooled.dbapi_connection)
        has_listener_run_sql = self._savepoint.is_in_transaction
        if has_listener_run_sql:
            # Undo that SQL and have it repeated, so that it comes after the savepoint like any other work.
            self.pooled.rollback()
        # `_check_null_pool` has to know which settings the listeners change, and only sees their statements if they
        # run again on the shared connection.
        must_observe_listeners = isinstance(pool, NullPool) and bool(pool.dispatch.checkout)
        return has_listener_run_sql or must_observe_listeners

    def _check_null_pool(self, borrower: Borrower, check_out: Callable[[], PoolProxiedConnection]) -> None:
        """
        Refuse `borrower` if the new connection that it expects from a `NullPool` could differ from this one.

        A `NullPool` opens a new connection for each checkout, so the application may rely on starting without the
        settings of any earlier checkout.
        """
        if any(earlier.history & Impact.SETS_SESSION for earlier in self._borrowers):
            raise TransactionRefused(
                _NOT_FRESH.format("would inherit the settings of an earlier checkout"), reason="connection-in-use"
            )
        if not internals.has_custom_connections(self._engine):
            return
        # The application's code may choose a tenant for each new connection. So take a connection that this code has
        # set up for the borrower, and compare its tenant with that of the earlier borrowers.
        own_connection: AbstractContextManager[PoolProxiedConnection]
        own_connection = closing(check_out()) if borrower.connection is None else nullcontext(borrower.connection)
        with own_connection as pooled:
            earlier_tenant = self._last_tenant
            self._last_tenant = self._savepoint_on(pooled.dbapi_connection).read_tenant()
        if earlier_tenant not in (None, self._last_tenant):
            raise TransactionRefused(
                _NOT_FRESH.format("cannot have another database, search path or role"), reason="connection-in-use"
            )

    def _take_connection_from(self, borrower: Borrower, connection: PoolProxiedConnection) -> None:
        """
        Take away the connection that `borrower` checked out before the transaction, or refuse the borrower.

        If the branch has no connection yet, this one becomes the shared connection. Otherwise it returns to the pool.
        """
        if borrower.open_streams():
            raise TransactionRefused(EARLIER_CURSOR, reason="connection-in-use")
        savepoint = self._savepoint_on(connection.dbapi_connection)
        impact = inspect_earlier_use(borrower, savepoint, self._engine)
        earlier_use = EarlierUse.classify(impact, borrower.history)
        if earlier_use is EarlierUse.OPEN_CURSOR:
            raise TransactionRefused(borrower.explain_earlier_work(EARLIER_CURSOR), reason="connection-in-use")
        if earlier_use is EarlierUse.UNFINISHED_WORK:
            raise TransactionRefused(borrower.explain_earlier_work(EARLIER_WORK), reason="connection-in-use")

        borrower.history |= impact
        if self._state is _State.EMPTY:
            savepoint.adopt(impact)
            options = dict(borrower.options)
            self.pooled = connection
            self._savepoint = savepoint
            self._options = options
            self._state = _State.HELD
            self._holder = borrower
            self._lender = borrower
        elif earlier_use is EarlierUse.CONNECTION_STATE:
            raise TransactionRefused(borrower.explain_earlier_work(_EARLIER_STATE), reason="connection-in-use")
        else:
            # The borrower has only read, so it can give up its own connection and continue on the shared one.
            if savepoint.is_autocommit:
                borrower.options["isolation_level"] = "AUTOCOMMIT"  # so that its first statement is refused
            connection.close()
        borrower.connection = None
        borrower.impact = impact

    def _others(self, borrower: Borrower) -> list[Borrower]:
        """Return the borrowers that still use the connection, except for `borrower`."""
        return [other for other in self._borrowers if other is not borrower and not other.has_left]

    # -- statements

    def is_held_by(self, borrower: Borrower) -> bool:
        """Return True if it is the borrower's turn and the branch has begun. A lender is the holder before that."""
        return self._holder is borrower and self._branch is not None

    def before_statement(self, borrower: Borrower, statement: Statement) -> None:
        """Make `borrower` the holder, so that it can run `statement`. Raise `UsageError` if that is unsafe."""
        with self._failing_on_error():
            if statement.impact & Impact.ENDS_TRANSACTION:
                raise TransactionRefused(
                    "a statement such as COMMIT, ROLLBACK or RESET ALL would take the connection out of its "
                    "distributed transaction. Call the session's commit() or rollback() instead",
                    reason="unsupported",
                )
            if others := self._others(borrower):
                _check_overlap(statement, others)
            if self._state is _State.RESERVED:
                if not borrower.is_enlisted:
                    raise TransactionRefused(
                        _OVERLAP.format("local settings, as the session from enlist() does"), reason="connection-in-use"
                    )
                borrower.note(Impact.SETS_LOCAL)  # the settings that it has kept belong to its new turn
            if not self.is_held_by(borrower):
                self._begin_turn(borrower, statement)
            self._check_not_overtaken(borrower, statement)
            self._track_apparent_transaction(borrower, statement)
            is_bare_lock_table = statement.impact == Impact.READS | Impact.LOCKS_TABLE
            if is_bare_lock_table:
                # Check before the savepoint is set, because PostgreSQL always reports a snapshot inside a savepoint.
                self._check_no_snapshot()
                self._savepoint.before(statement)
            else:
                # For any other statement, `before` can run a query, which takes the snapshot. So check afterwards.
                self._savepoint.before(statement)
                if statement.impact & Impact.LOCKS_TABLE:
                    self._check_no_snapshot()
        borrower.note(statement.impact)
        # A borrower that has ever obtained the driver's connection can use it unnoticed in any of its turns.
        self.history |= statement.impact | (borrower.history & Impact.UNOBSERVED)
        self._statement_error = None

    def _begin_turn(self, borrower: Borrower, statement: Statement) -> None:
        """Begin the borrower's turn. First begin the branch, or end the previous holder's turn, if that is needed."""
        if borrower.options or self._options:
            self._configure_for(borrower)
        if self._branch is None:
            if self._savepoint.is_autocommit:
                raise TransactionRefused(_AUTOCOMMIT, reason="isolation-level")
            self._branch = self._begin_branch(self._savepoint, statement)
        holder = self._holder
        if holder is not None and holder.has_left:
            self._end_abandoned_turn(holder)
        elif holder is not None and holder is not borrower:
            if self._statement_error or holder.impact & self._savepoint.EXCLUSIVE:
                raise TransactionRefused(
                    _OVERLAP.format("an open cursor or a failed statement"), reason="connection-in-use"
                )
            # The previous holder has only read, or `_check_overlap` would have refused the statement.
            self._end_turn_keeping_work(holder)
        self._state = _State.HELD
        self._holder = borrower

    def _configure_for(self, borrower: Borrower) -> None:
        """Apply the options of the first borrower, and check that they are good enough for each later one."""
        wanted = borrower.options
        dialect = self._engine.dialect
        if wanted.get("isolation_level", internals.isolation_level_of(self._engine)) == "AUTOCOMMIT":
            raise TransactionRefused(_AUTOCOMMIT, reason="isolation-level")
        can_reconfigure = self._branch is None and self._lender in (None, borrower)
        if can_reconfigure and wanted != self._options:
            internals.apply_options(dialect, self.pooled, wanted)
            self._options = dict(wanted)
        if not _options_suffice(self._options, wanted, dialect.default_isolation_level):
            raise TransactionRefused(
                "the sessions of a transaction share one connection, whose isolation level and access mode cannot "
                "change after the first statement. Set them on the engine, or bind every session to one "
                "engine.execution_options()",
                reason="isolation-level",
            )

    def _track_apparent_transaction(self, holder: Borrower, statement: Statement) -> None:
        """
        Begin the holder's apparent transaction, and track whether it may believe that the driver has committed for it.

        On an idle connection, the driver's own `transaction()` block commits when it ends. On the shared connection it
        is only a savepoint, so a later rollback would silently undo it. `rollback` fails the branch in that case.
        """
        apparent = holder.apparent
        if apparent is None:
            has_blocks = self._engine.dialect.driver in _DRIVERS_WITH_BLOCKS
            if has_blocks and statement is DRIVER_ACCESS:  # the holder begins by obtaining the driver's connection
                holder.apparent = ApparentTransaction(DriverCommit.POSSIBLE)
            else:
                holder.apparent = ApparentTransaction(DriverCommit.RULED_OUT)
        elif apparent.driver_commit is DriverCommit.POSSIBLE:
            if statement is DRIVER_ACCESS or self._savepoint.is_in_driver_block:
                return
            # This is the holder's first statement through SQLAlchemy. From here on, even a connection of its own would
            # not be idle, so only the writes so far can count as committed by the driver.
            apparent.driver_commit = DriverCommit.ASSUMED if self._may_lose_commit(holder) else DriverCommit.RULED_OUT

    def note_implicit_lock(self, borrower: Borrower, table: str) -> None:
        """
        Record that coordlib has locked rows of `table` before `borrower` reads them, for the option `locked_tables`.

        Unlike a lock that the application asks for, this *implicit lock* does not keep other borrowers out. However, if
        several have locked rows of the same table, only one of them can write.
        """
        self.history |= Impact.LOCKS_ROWS
        if borrower.apparent is not None:
            borrower.apparent.implicit_locks.add(table)

    def _check_not_overtaken(self, borrower: Borrower, statement: Statement) -> None:
        """
        Refuse `statement` if a connection of its own would have protected the borrower from another one's commit.

        The database cannot isolate borrowers from each other. So a borrower that has read is *overtaken* when another
        commits changes, and must not continue if its isolation level or its locks would have protected those reads.
        """
        apparent = borrower.apparent
        if apparent is None or apparent.freshness is ReadFreshness.CURRENT:
            return
        # A query that applies an unknown function to a table could write, but rarely does, so it counts as a read.
        is_write = statement.impact & Impact.CHANGES and not statement.is_table_query
        if is_write and apparent.freshness is ReadFreshness.LOST_LOCK:  # both have locked rows of the same table
            raise TransactionRefused(_OVERTAKEN.format("if both write after locking a row"), reason="connection-in-use")
        if self._savepoint.has_repeatable_reads():
            raise TransactionRefused(_OVERTAKEN.format("at REPEATABLE READ or SERIALIZABLE"), reason="isolation-level")

    def _check_no_snapshot(self) -> None:
        """
        Refuse a LOCK TABLE if the branch already reads from a fixed snapshot, as at REPEATABLE READ after a query.

        The branch would get the lock, but would not see what the lock's previous holder has committed since the
        snapshot.
        """
        if self._branch.has_snapshot():
            raise TransactionRefused(
                "LOCK TABLE cannot protect a transaction that already has a snapshot. Send it on its own as the first "
                "statement, or use READ COMMITTED or cluster.lock()",
                reason="isolation-level",
            )

    def note_error(self, error: Exception) -> None:
        """Record that the holder's statement has failed."""
        self._statement_error = error
        if sqlstate_of(error) == _SERIALIZATION_FAILURE:
            self.fail(error)  # the application's own retry would read from the same snapshot, and fail again

    # -- commits and rollbacks

    def commit(self, borrower: Borrower) -> None:
        """Commit the borrower's work provisionally. If this raises, that work has been rolled back."""
        if self._holder is not borrower:
            return
        try:
            self.check_usable()
            self._end_turn_keeping_work(borrower)
            if borrower.impact & Impact.CHANGES:
                self._overtake_others(borrower)
        except Exception as error:
            earlier_error = self._statement_error
            self.note_error(error)
            self.rollback(borrower)
            if sqlstate_of(error) != _IN_FAILED_TRANSACTION:
                raise
            # An earlier statement has failed. PostgreSQL would turn a real COMMIT into a rollback, without an error.
            # That is harmless after reads, but the transaction must not commit if changes are lost in this way.
            if borrower.impact & Impact.CHANGES:
                refusal = self.refuse(
                    "discarded-work",
                    "a statement failed, and the session was committed anyway. To ignore an error, call rollback() or "
                    "run the statement in begin_nested()",
                )
                raise refusal from earlier_error

    def _overtake_others(self, writer: Borrower) -> None:
        """Record that `writer` has committed changes in the middle of the other borrowers' database transactions."""
        locked_tables = writer.apparent.implicit_locks if writer.apparent else set()
        for other in self._others(writer):
            apparent = other.apparent
            if apparent is None:
                continue
            if apparent.freshness is ReadFreshness.CURRENT:
                apparent.freshness = ReadFreshness.OVERTAKEN
            if not locked_tables.isdisjoint(apparent.implicit_locks):
                apparent.freshness = ReadFreshness.LOST_LOCK

    @contextmanager
    def keeping_settings(self) -> Iterator[None]:
        """
        Let the enlisted session's local settings outlast a commit in this block.

        A *local* setting, as from SET LOCAL, normally ends with the database transaction. But coordlib commits that
        session after each call of a hosted service. The application has not asked for that commit, so it expects its
        settings to still be in effect in the next call.
        """
        self._is_keeping_settings = True
        try:
            yield
        finally:
            self._is_keeping_settings = False

    def _end_turn_keeping_work(self, holder: Borrower) -> None:
        """End the holder's turn by moving the savepoint past its work."""
        keeps_settings = False
        if self._is_keeping_settings and holder.is_enlisted:
            keeps_settings = Impact.SETS_LOCAL in holder.impact or self._savepoint.has_hidden_settings()
        self._savepoint.commit(holder.impact, keeps_settings=keeps_settings)
        # CHANGES_UNDER_LOCK ends here, because the kept lock now precedes the savepoint, where no rollback can free it.
        if holder.impact & Impact.CHANGES or self._committed is _Committed.CHANGES_UNDER_LOCK:
            self._committed = _Committed.CHANGES
        self._state = _State.RESERVED if keeps_settings else _State.IDLE
        self._holder = None

    def rollback(self, borrower: Borrower) -> None:
        """Undo the borrower's uncommitted work. If that is impossible, fail the whole branch instead of raising."""
        if self._holder is not borrower or self.failure is not None:
            return
        try:
            self._undo_work_of(borrower)
        except Exception as error:
            # Prefer the statement's error, which may be the cause: on MariaDB, a deadlock also removes the savepoint.
            self.fail(self._statement_error or error)
        self._state = _State.IDLE
        self._holder = None
        if self._committed is _Committed.CHANGES_UNDER_LOCK:
            self._committed = _Committed.CHANGES

    def _undo_work_of(self, holder: Borrower) -> None:
        """Undo the holder's work, or fail the branch if the application counts on that work or on a kept lock."""
        if holder.is_enlisted:
            # The application never commits this session, so it would not notice that the work is lost.
            refusal = self.refuse("discarded-work", DISCARDED)
            refusal.__cause__ = self._statement_error
        elif self._may_lose_commit(holder):
            # Roll back before refusing. If the driver has sent a real COMMIT, the savepoint is gone and the rollback
            # raises, so the branch fails with that error and not with the false claim of discarded work.
            self._savepoint.rollback(is_urgent=True)
            self.refuse("discarded-work", _LOST_BLOCK)
        elif self._committed is _Committed.NO_CHANGES:
            self._savepoint.rollback(is_urgent=True)  # an urgent rollback is sent at once
        elif self._committed is _Committed.CHANGES:
            # A read after a commit, such as `refresh()`, is usually the last statement and leaves nothing to undo.
            # Sending its rollback together with the vote saves a round trip.
            can_wait = holder.impact == Impact.READS and not self._statement_error
            self._savepoint.rollback(is_urgent=not can_wait)
        else:
            self._roll_back_under_kept_lock(holder)

    def _roll_back_under_kept_lock(self, holder: Borrower) -> None:
        """
        Stand in for a rollback in the state CHANGES_UNDER_LOCK.

        Returning to the savepoint would free the advisory lock, which must last until the real commit. So the savepoint
        moves forward instead if there is nothing to undo, and otherwise the branch fails.
        """
        needs_undoing = self._statement_error or holder.impact & Impact.SETS_SESSION or self._may_have_written(holder)
        if needs_undoing:
            self.refuse("unsupported", RELEASED_EARLY)
        else:
            holder.impact &= ~Impact.CHANGES  # it wrote nothing after all
            self._end_turn_keeping_work(holder)

    def _may_have_written(self, holder: Borrower) -> bool:
        """Return True if the holder may have uncommitted writes. When in doubt, ask the server."""
        if holder.impact & Impact.WRITES:
            return True
        if not holder.impact & Impact.CHANGES:
            return False
        if self._statement_error:
            return True  # assume the worst, because the server may not answer after a failed statement
        return self._savepoint.has_new_writes()

    def has_evidence_of_writes(self, borrower: Borrower) -> bool:
        """Return True if the server confirms that the borrower has written in its turn, as through a function."""
        # Only PostgreSQL can tell, and it counts a row lock as a write.
        can_tell = self._engine.dialect.name == "postgresql" and Impact.LOCKS_ROWS not in borrower.impact
        if not can_tell or self._holder is not borrower or self._statement_error or self.failure:
            return False
        try:
            return self._savepoint.has_new_writes()
        except Exception:
            return False  # the rollback that follows either repairs the connection or fails the branch

    def _may_lose_commit(self, holder: Borrower) -> bool:
        """Return True if a rollback could undo writes that the driver would have committed outside a transaction."""
        apparent = holder.apparent
        if apparent is None or apparent.driver_commit is DriverCommit.RULED_OUT:
            return False
        if apparent.driver_commit is DriverCommit.ASSUMED:
            return True
        try:
            return bool(holder.impact & Impact.WRITES) or self._savepoint.has_new_writes()
        except Exception as error:
            if sqlstate_of(error) != _IN_FAILED_TRANSACTION:
                raise
            return True  # the server cannot be asked after a failed statement

    def note_kept_lock(self) -> None:
        """Record that the branch keeps an advisory lock that the application is releasing. See `_Committed`."""
        if self._committed is _Committed.CHANGES:
            self._committed = _Committed.CHANGES_UNDER_LOCK

    def _end_abandoned_turn(self, holder: Borrower) -> None:
        """End the turn of a holder that has neither committed nor rolled back. Refuse if that would lose writes."""
        if self._may_have_written(holder):
            raise TransactionRefused(UNCOMMITTED, reason="discarded-work") from self._statement_error
        holder.impact &= ~Impact.CHANGES  # it wrote nothing after all
        self.rollback(holder)

    # -- the end of the branch

    def before_vote(self) -> None:
        """Leave only committed work in the branch, or else set `failure`."""
        if self._branch is None or self.failure is not None:
            return
        try:
            if self._holder is not None:
                self._end_abandoned_turn(self._holder)
            self._savepoint.before_vote()
        except Exception as error:
            self.fail(error)

    def release(self, *, is_usable: bool, is_rolled_back: bool) -> None:
        """Return the connection to the pool, or to an open session that depends on its state."""
        pooled, self.pooled = self.pooled, None
        self._state = _State.EMPTY
        self._holder = None
        if pooled is None or not pooled.is_valid:
            return
        # A dependant has state on this connection, such as settings or advisory locks, or has brought the connection.
        # The first dependant keeps the connection, provided that it is configured with that borrower's options.
        dependants = [
            borrower
            for borrower in self._borrowers
            if not borrower.has_left and (borrower is self._lender or borrower.history & TIED_TO_CONNECTION)
        ]
        # After a failure, statements that should have reset a setting or released a lock may have been refused.
        if not is_usable or self.failure or not self._savepoint.is_reusable(is_rolled_back=is_rolled_back):
            pooled.invalidate()
        elif dependants and dependants[0].options == self._options:
            dependants[0].connection = pooled
        else:
            pooled.close()


def _check_overlap(statement: Statement, others: list[Borrower]) -> None:
    """Refuse `statement` if it could affect the other open borrowers, or be affected by them."""
    if statement.impact & Impact.SETS_SESSION or any(each.is_busy for each in others):
        work = "uncommitted changes, locks, settings or a savepoint, or has called a stored function"
        raise TransactionRefused(_OVERLAP.format(f"{work} or used the driver's connection"), reason="connection-in-use")


def _options_suffice(actual: dict[str, Any], wanted: dict[str, Any], default_level: Any) -> bool:
    """
    Return True if a borrower that has asked for the `wanted` options can use a connection with the `actual` ones.

    It may ask for the same isolation level or a weaker one. The other options are flags such as `postgresql_readonly`,
    which must match. A flag that is not given counts as false.
    """
    wanted_strength = _ISOLATION_LEVELS.index(wanted.get("isolation_level", default_level))
    actual_strength = _ISOLATION_LEVELS.index(actual.get("isolation_level", default_level))
    if wanted_strength > actual_strength:
        return False
    flags = {*wanted, *actual} - {"isolation_level"}
    return all(bool(wanted.get(flag)) == bool(actual.get(flag)) for flag in flags)
