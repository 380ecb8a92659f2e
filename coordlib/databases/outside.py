"""
Checks for statements that a transaction's code runs on a connection that is not part of the transaction.

That happens with a SQLAlchemy engine or a Django database alias that is not registered, in a job of a thread pool, and
in a task that outlives its transaction. An abort would not undo such a statement, so anything but a read is refused.
To *refuse* a statement is to raise `UsageError` instead of running it, and to prevent the transaction from committing.

Invariant: such a statement neither writes nor takes a lock that would end before the real commit. It may read, unless
it would miss what the transaction has written through the same engine or alias, or would look in the same database
or its replica for what the application believes it has committed.

The Django and SQLAlchemy adapters describe each statement by its `Impact`, a set of flags for what its text shows.
`WRITES` is a certain write, `MAY_WRITE` is for example a call of a stored function, and `UNOBSERVED` is direct use of
the driver's connection. `CHANGES` stands for all three. The adapters then call one of these:

* `OutsideConnection.running` applies the rule above.
* `note_statement` is for a statement inside the transaction, which could miss the writes of a second engine.
* `beside_batch` applies a similar rule to a projection, each of whose batches is one database transaction. A write on
  another connection would be repeated whenever its batch is retried.

The code of a request that has voted, such as a streamed body, is only refused writes. See `contrib.web.after_vote`.

On PostgreSQL, a statement with an unknown function runs in read-only mode, so that the server rejects it if it writes.
MariaDB cannot switch modes inside a transaction, so on MariaDB such a statement is refused.

An unregistered database counts as a replica if its server reports the same database name, and is a standby, read-only,
or the primary itself. Each connection is asked once. Other shards therefore stay readable if they are writable, but a
read from another shard's replica may be refused.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from coordlib.databases.base import sqlstate_of, unwrap
from coordlib.databases.instances import MYSQL_INSTANCE, MYSQL_IS_READ_ONLY, POSTGRESQL_SHARD
from coordlib.databases.postgresql.writes import HAS_FOREIGN_WRITES
from coordlib.databases.view_batches import running_batch
from coordlib.errors import RefusalReason, UsageError
from coordlib.patches.thread_pools import PoolJob, Submitter, running_job
from coordlib.sql.statements import Dialect, Impact, Statement
from coordlib.txn.orms import CurrentTransaction, DatabaseName

__all__ = ["OutsideConnection", "beside_batch", "note_statement", "refusal"]

log = logging.getLogger("coordlib")

_FORBIDDEN: Final = Impact.WRITES | Impact.UNOBSERVED | Impact.LOCKS
"""What is always refused: writes, unchecked use of the driver's connection, and locks that end with a transaction."""

_READS_NO_ROWS: Final = Impact.ADVISORY_LOCK | Impact.SAVEPOINT | Impact.SETS_TRANSACTION | Impact.ENDS_TRANSACTION
"""The statements that cannot miss a committed row. Some of them would fail if a query came first."""

_SELECT_DATABASE: Final = {
    Dialect.POSTGRESQL: (
        "SELECT current_database()::text, CASE WHEN NOT pg_is_in_recovery() "
        f"AND current_setting('default_transaction_read_only') = 'off' THEN {POSTGRESQL_SHARD} END"
    ),
    Dialect.MARIADB: f"SELECT DATABASE(), IF({MYSQL_IS_READ_ONLY}, NULL, {MYSQL_INSTANCE})",
}
"""Queries that select the `name` and the `shard` of a connection's `DatabaseName`."""

_NOT_UNDERSTOOD: Final = (1064, 1193)
"""The codes of MySQL for a syntax error and for an unknown variable."""

_databases: Final[WeakKeyDictionary[object, DatabaseName | None]] = WeakKeyDictionary()
"""The answers to those queries, by the driver's connection."""

_MISSES_COMMIT: Final = (
    "a replica, or a second engine or alias for the database, cannot see the rows that have just been committed, "
    "because a commit is only provisional until the distributed transaction ends. Read through the one that has "
    "written. In a router, begin db_for_read() or get_bind() with `if cluster.in_transaction(): return primary`. If "
    "old rows are acceptable, read them in `with coordlib.independent():`"
)

# SQLSTATE codes
_IN_FAILED_TRANSACTION: Final = "25P02"
_READ_ONLY_TRANSACTION: Final = "25006"


def refusal(transaction: CurrentTransaction | None, why: str, reason: RefusalReason = "connection-in-use") -> Exception:
    """Log a refusal, abort the transaction on whose behalf the caller runs, if any, and return the error to raise."""
    if transaction is not None:
        return transaction.refuse(reason, why)
    job = running_job()
    if job is not None and not job.is_after_vote:
        # The real mistake is that the job runs outside its transaction, so the error explains that instead of `why`.
        return job.refuse("a session or connection")
    log.warning("refused because of another transaction: %s", why, extra={"event": "transaction.refused"})
    return UsageError(why)


def note_statement(transaction: CurrentTransaction, engine: object, address: object, statement: Statement) -> None:
    """
    Record a statement that `engine` runs inside the transaction, in the database that `address` identifies.

    Refuse it if another engine has written to that database, because it would not see those uncommitted writes.
    """
    written = transaction.written_databases  # each engine that may have written -> the address of its database
    others = [other_address for writer, other_address in written.copy().items() if writer is not engine]
    misses_writes = address and address in others  # an unknown address is empty, and matches nothing
    if misses_writes and not transaction.has_independent_calls:
        raise transaction.refuse(
            "missed-write",
            "this engine cannot see what the transaction has written to the same database through another engine. Use "
            "one engine for both. If neither needs the other's rows, use the second in `with independent_calls():`, "
            "from coordlib.contrib.web",
        )
    if statement.impact & Impact.CHANGES:
        written[engine] = address


class OutsideConnection(NamedTuple):
    """
    An ORM's connection that is not part of the caller's transaction.

    Attributes:
        database: The key of its engine or alias in `CurrentTransaction.written_databases`.
        problem: Why it is not part of the transaction, as a clause.
        remedy: What the application can do about that, as a sentence.
    """

    dbapi_connection: Any
    dialect: Dialect
    database: object
    problem: str
    remedy: str

    def running(self, statement: Statement, transaction: CurrentTransaction | None) -> AbstractContextManager[None]:
        """Return a context manager in which the driver may run `statement`, or raise `UsageError` if it must not."""
        impact = statement.impact
        if transaction is None:
            job = running_job()
            if job is not None and job.is_after_vote:
                return _refusing_writes(self.dbapi_connection, self.dialect, statement, partial(job.refuse, "a write"))
            if job is not None:
                self._check_job(job, statement)
            return nullcontext()
        refuse = partial(self._refuse, transaction)
        misses_writes = transaction.is_open and self.database in transaction.written_databases
        if impact & _FORBIDDEN:
            raise refuse()
        # Releasing an advisory lock (one of the database's named locks) reads no rows, so it cannot miss a write.
        if misses_writes and Impact.RELEASES_ADVISORY not in impact:
            raise refuse()
        if self._misses_commit(transaction, statement):
            raise transaction.refuse("missed-write", _MISSES_COMMIT)
        if impact & Impact.ADVISORY_LOCK:  # it acquires or releases one
            # The transaction tracks these locks, because releasing one before the commit may be unsafe.
            transaction.before_lock_statement(statement, self.dbapi_connection)
        if Impact.MAY_WRITE not in impact:
            return nullcontext()
        # Only the server can tell whether the statement writes. On PostgreSQL we find out by running it in read-only
        # mode, unless it contains a COMMIT or the like, which would end that mode.
        if self.dialect is not Dialect.POSTGRESQL or Impact.ENDS_TRANSACTION in impact:
            raise refuse()
        return _read_only(self.dbapi_connection, refuse)

    def _misses_commit(self, transaction: CurrentTransaction | Submitter, statement: Statement) -> bool:
        """Return True if a statement would read a database, or its replica, without a provisionally committed write."""
        if not (transaction.is_open and transaction.written_databases):
            return False
        if statement.impact & _READS_NO_ROWS or statement.is_only_set:  # SET TRANSACTION may still follow a SET
            return False
        database = self._reached_database()
        return database is not None and transaction.has_committed_writes(database)

    def _reached_database(self) -> DatabaseName | None:
        """Return the connection's database, or None if its server cannot tell. Each connection is asked once."""
        query = _SELECT_DATABASE.get(self.dialect)
        if query is None:
            return None
        # SQLAlchemy's wrappers for asynchronous drivers do not support weak references.
        driver = unwrap(getattr(self.dbapi_connection, "driver_connection", self.dbapi_connection))
        if driver not in _databases:
            row = self._select_if_understood(query)
            _databases[driver] = None if row is None else DatabaseName(self.dialect, row[0], row[1])
        return _databases[driver]

    def _select_if_understood(self, query: str) -> Any:
        """Return a query's row, or None if the server merely speaks MySQL's protocol, as Sphinx does."""
        with closing(self.dbapi_connection.cursor()) as cursor:
            try:
                cursor.execute(query)
            except Exception as error:
                if error.args and error.args[0] in _NOT_UNDERSTOOD:
                    return None
                raise
            return cursor.fetchone()

    def commit(self, transaction: CurrentTransaction | None) -> None:
        """
        Commit the connection, unless it has written in a way that `running` did not see and would have refused.

        Such writes are rolled back and refused. Only PostgreSQL is asked whether there are any.
        """
        try:
            if self.dialect is Dialect.POSTGRESQL and self._has_written():
                if transaction is not None:
                    raise self._refuse(transaction)
                if (job := running_job()) is not None:
                    job.check("a statement")  # see `_check_job`
        except UsageError:
            self.dbapi_connection.rollback()
            raise
        self.dbapi_connection.commit()

    def _has_written(self) -> bool:
        with closing(self.dbapi_connection.cursor()) as cursor:
            try:
                cursor.execute(f"SELECT 1 WHERE txid_current_if_assigned() IS NOT NULL OR {HAS_FOREIGN_WRITES}")
            except Exception as error:
                if sqlstate_of(error) != _IN_FAILED_TRANSACTION:
                    raise
                return False  # the commit will roll back
            return cursor.fetchone() is not None

    def _check_job(self, job: PoolJob, statement: Statement) -> None:
        """
        Check a statement of a thread pool's job, which has no transaction of its own but was submitted by one.

        A statement that writes, locks, or would miss that transaction's writes is allowed only after it has committed.
        `job.check` waits for the outcome if the commit has begun, and raises unless the transaction has committed.
        """
        impact = statement.impact
        misses_writes = self.database in job.submitter.written_databases and Impact.RELEASES_ADVISORY not in impact
        # MAY_WRITE counts as a write here. If we asked the server, as `running` does, the transaction could commit on
        # its own thread before the answer arrived.
        writes_or_locks = impact & (_FORBIDDEN | Impact.MAY_WRITE | Impact.ACQUIRES_ADVISORY)
        if misses_writes or writes_or_locks or self._misses_commit(job.submitter, statement):
            job.check("a statement")

    def _refuse(self, transaction: CurrentTransaction) -> Exception:
        transaction.check_open()  # if the transaction has ended, that is the error to report
        return transaction.refuse(
            "unregistered",
            f"{self.problem}, so this statement would run outside the transaction. {self.remedy}. For a single piece "
            "of work that should survive an abort, use `with coordlib.independent():`",
        )


def beside_batch(dbapi_connection: Any, dialect: Dialect, statement: Statement) -> AbstractContextManager[None]:
    """
    Return a context manager in which a registered ORM may run `statement` outside a transaction.

    Raise `UsageError` if a projection is applying a batch of events, and the statement would write on a connection
    other than the batch's own. See `databases.view_batches`.
    """
    batch = running_batch()
    if batch is None or dbapi_connection is batch.connection:
        return nullcontext()
    return _refusing_writes(dbapi_connection, dialect, statement, batch.refuse)


def _refusing_writes(
    dbapi_connection: Any, dialect: Dialect, statement: Statement, refuse: Callable[[], Exception]
) -> AbstractContextManager[None]:
    """Return a context manager in which `statement` may read or lock, and raise the result of `refuse` if it writes."""
    impact = statement.impact
    if Impact.WRITES in impact:
        raise refuse()
    if Impact.MAY_WRITE in impact:
        if dialect is Dialect.POSTGRESQL and Impact.ENDS_TRANSACTION not in impact:
            return _read_only(dbapi_connection, refuse)
        # The server cannot be asked. A query that applies a function to a table's rows rarely writes, so it is allowed,
        # whereas a bare call such as `SELECT f()` is not.
        if not statement.is_table_query:
            raise refuse()
    return nullcontext()


@contextmanager
def _read_only(dbapi_connection: Any, refuse: Callable[[], Exception]) -> Iterator[None]:
    """Let PostgreSQL reject the block's writes, because the text does not show whether a function has any."""
    if dbapi_connection.autocommit:
        begin = ["BEGIN READ ONLY"]
        end = "COMMIT"
        undo = "ROLLBACK"
    else:
        begin = ["SAVEPOINT coordlib_read", "SET TRANSACTION READ ONLY"]  # the mode ends with the savepoint
        end = "RELEASE coordlib_read"
        undo = "ROLLBACK TO coordlib_read"
    _run(dbapi_connection, *begin)
    try:
        yield
    except BaseException as error:
        with suppress(Exception):  # the connection may be lost
            _run(dbapi_connection, undo)
        if _READ_ONLY_TRANSACTION in (sqlstate_of(error), sqlstate_of(error.__cause__ or error)):
            raise refuse() from error
        raise
    _run(dbapi_connection, end)


def _run(dbapi_connection: Any, *statements: str) -> None:
    with closing(dbapi_connection.cursor()) as cursor:
        for sql in statements:
            cursor.execute(sql)
