"""
Noticing writes to a locked table that follow a read without a lock. See docs/guide/row-locks.md.

A *locked table* is one whose rows coordlib locks when a request reads them by key (see `databases.row_locks`). If a
request reads it in some other way and then writes to it, another request may change the rows in between, and that
change may be lost. So we remember the reads of each request, and at each write we report those that were not protected.

A row that is overwritten needs its own lock, because that is the only lock that every other request takes. No row lock
can protect a count or an insert, so for those we accept any lock, such as that of a parent row. In both cases, the lock
must last from the read to the write.

The ORM adapters show each statement to `UnlockedWriteCheck`, together with its *block*, which is the request or the
`locking_rows` block in which it runs. `accesses` interprets the SQL text, and `_find_unprotected` has the rules.
"""

from __future__ import annotations

import logging
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import cache, partial
from importlib.util import find_spec
from typing import Any, Final, NamedTuple, NewType, TypeAlias
from weakref import ReferenceType, WeakKeyDictionary, WeakSet, ref

from coordlib.api.context.scope import current_context
from coordlib.api.locks.holds import context_holds
from coordlib.databases.locking_queries import OrmConnection
from coordlib.databases.row_locks import LockedTables, LockingBlock, statement_observers
from coordlib.sql.keys import TableKeys
from coordlib.sql.lexer import Dialect
from coordlib.sql.statements import Impact, describe
from coordlib.system import fork
from coordlib.testing.effects.accesses import Access, Rows, find_reading_write, find_reads, find_rows, find_writes
from coordlib.testing.effects.reports import Reporter
from coordlib.testing.effects.stacks import Stack, current_stack

__all__ = ["UnlockedWriteCheck"]

log = logging.getLogger("coordlib")

_READS_MAX: Final = 1000  # for each table in a block; the oldest are forgotten

# Transactions and locks are only ever compared, so we refer to them weakly, which keeps none of them alive. Comparing
# the references with `is` works, because `ref(x)` returns the existing reference to `x` if there is one.
_TransactionRef: TypeAlias = ReferenceType[object]
"""A reference to a result of `_transaction_of`."""

_LockRef: TypeAlias = ReferenceType[object]
"""A reference to the `Hold` of a `cluster.lock()`, or to a transaction, which stands for all its database locks."""

_SessionId = NewType("_SessionId", object)
"""
A marker for the SQLAlchemy session that a transaction belongs to.

`_is_refreshed` compares markers to tell whether reading a row again has updated the object that an earlier transaction
loaded. SQLAlchemy does that only within one session, and only with `expire_on_commit`. Without that option, each
transaction gets a marker of its own.
"""

_session_ids: Final[WeakKeyDictionary[object, _SessionId]] = WeakKeyDictionary()  # by SQLAlchemy's transaction


class _Statement(NamedTuple):
    """A statement that is being observed."""

    sql: str
    dialect: Dialect
    parameters: Any
    keys: TableKeys  # the unique keys of each locked table
    transaction: _TransactionRef | None  # None outside a database transaction
    held_locks: frozenset[_LockRef]  # all that are held during the statement, including any that it takes itself

    def rows_in(self, table: str) -> Rows | None:
        """Return the rows of `table` that the statement selects by key, or None if they are not known."""
        return find_rows(self.sql, self.dialect, self.keys, table, self.parameters) or None


class _Read(NamedTuple):
    """A query's use of one table."""

    access: Access
    locked_rows: Rows  # the rows that the query is known to have locked
    is_fully_locked: bool  # True if the query has locked every row that it has read, even if we do not know which
    transaction: _TransactionRef | None
    held_locks: frozenset[_LockRef]  # of any kind, and not only those on this table
    session: _SessionId | None  # None if the transaction has no session, as with Django
    stack: Stack


@dataclass
class _History:
    """What one request or `locking_rows` block has done: its reads by table, and its transactions that took locks."""

    reads: dict[str, deque[_Read]] = field(default_factory=lambda: defaultdict(partial(deque, maxlen=_READS_MAX)))
    locking_transactions: WeakSet[object] = field(default_factory=WeakSet)


class UnlockedWriteCheck:
    """The observer of SQL statements that reports unprotected writes. It is one of the `statement_observers`."""

    def __init__(self, reporter: Reporter) -> None:
        self._reporter = reporter
        self._histories: WeakKeyDictionary[LockingBlock, _History] = WeakKeyDictionary()
        if find_spec("sqlalchemy"):
            _watch_sessions()

    def __call__(
        self,
        block: LockingBlock,
        tables: LockedTables,
        connection: OrmConnection,
        sql: str,
        parameters: Any,
        tables_just_locked: frozenset[str],
    ) -> None:
        """Observe a statement, for which coordlib has just locked rows in `tables_just_locked`."""
        while block.parent is not None:  # nested blocks share the history of the outermost one
            block = block.parent
        latest_check = next(reversed(statement_observers), None)
        if latest_check is not self:  # if several checks are on, only the latest one reports
            return
        try:
            self._check_or_record(block, tables, connection, sql, parameters, tables_just_locked)
        except Exception:
            log.exception("the check for unlocked writes has skipped a statement of %r", block.name)

    def _check_or_record(
        self,
        block: LockingBlock,
        tables: LockedTables,
        connection: OrmConnection,
        sql: str,
        parameters: Any,
        tables_just_locked: frozenset[str],
    ) -> None:
        """Check the statement if it writes, and otherwise record its reads."""
        history = self._histories.setdefault(block, _History())
        dialect = connection.dialect
        impact = describe(sql, dialect).impact

        # Collect the cluster's locks, and add the transaction if this or an earlier statement in it has taken a lock.
        transaction = _transaction_of(connection)
        held_locks: set[_LockRef] = {ref(hold) for hold in context_holds()}
        transaction_ref: _TransactionRef | None = None
        if transaction is not None:
            transaction_ref = ref(transaction)
            if tables_just_locked or impact & Impact.LOCKS:
                history.locking_transactions.add(transaction)
            if transaction in history.locking_transactions:
                held_locks.add(transaction_ref)

        statement = _Statement(sql, dialect, parameters, tables.keys, transaction_ref, frozenset(held_locks))
        if Impact.WRITES in impact:
            self._check_write(block.name, history, statement)
        else:
            _record_reads(history, statement, tables_just_locked, _session_of(connection))

    def _check_write(self, block_name: str, history: _History, statement: _Statement) -> None:
        """Report each unprotected read that a write may depend on."""
        for table, access in find_writes(statement.sql, statement.dialect, statement.keys):
            written_rows = statement.rows_in(table)
            unprotected = _find_unprotected(history.reads[table], statement, access, written_rows)
            for read_stack in dict.fromkeys(read.stack for read in unprotected):  # each place only once, in order
                self._reporter.report_write(block_name, table, read_stack, current_stack(with_views=True))
        # The write may also depend on rows that it reads itself, in a subquery or a join. Any lock will do for those.
        written_table = find_reading_write(statement.sql, statement.dialect, statement.keys)
        if written_table and not statement.held_locks:
            self._reporter.report_reading_write(block_name, written_table, current_stack(with_views=True))


# -- recording reads and their transactions --------------------------------------------------------


def _record_reads(
    history: _History, query: _Statement, tables_just_locked: frozenset[str], session: _SessionId | None
) -> None:
    for table_read in find_reads(query.sql, query.dialect, query.keys):
        # Outside a database transaction, the locks of a FOR UPDATE clause end with the query.
        is_locked_by_query = table_read.has_locking_clause and query.transaction is not None
        is_locked_by_coordlib = table_read.table in tables_just_locked
        locked_rows: Rows | None = None
        if is_locked_by_query or is_locked_by_coordlib:
            locked_rows = query.rows_in(table_read.table)
        read = _Read(
            access=table_read.access,
            locked_rows=locked_rows or frozenset(),
            # coordlib only locks the rows that a query selects by key, so any other use of the table is unlocked.
            is_fully_locked=is_locked_by_query or (is_locked_by_coordlib and table_read.is_by_key),
            transaction=query.transaction,
            held_locks=query.held_locks,
            session=session,
            stack=current_stack(with_views=True),
        )
        history.reads[table_read.table].append(read)


def _session_of(connection: OrmConnection) -> _SessionId | None:
    transaction = connection.transaction
    return _session_ids.get(transaction) if transaction else None


@cache
def _watch_sessions() -> None:
    """Start to fill `_session_ids`. Only the first call has an effect."""
    with fork.importing:
        from sqlalchemy import event, orm

    @event.listens_for(orm.Session, "after_begin")
    def record_session(session: orm.Session, _: object, connection: Any) -> None:
        identity = ref(session) if session.expire_on_commit else object()
        _session_ids[connection.get_transaction()] = _SessionId(identity)


def _transaction_of(connection: OrmConnection) -> object:
    """
    Return the object whose end releases the row locks of `connection`, or None outside a database transaction.

    That is normally the ORM's transaction. In a distributed transaction it is that transaction's scope, because the
    locks then remain after the ORM's session has committed.
    """
    transaction_block = current_context.get().block
    if transaction_block is not None and connection.is_distributed:
        return transaction_block.scope
    return connection.transaction


# -- the rules -------------------------------------------------------------------------------------


def _find_unprotected(
    reads: Iterable[_Read], write: _Statement, write_access: Access, written_rows: Rows | None
) -> Iterator[_Read]:
    """
    Yield each of the earlier `reads` of a table whose result may be out of date when `write` changes the table.

    `written_rows` is None if we do not know which rows the write changes.
    """
    reads = list(reads)
    reads_still_locked = [read for read in reads if read.is_fully_locked and read.transaction is write.transaction]
    rows_locked_so_far: set[tuple[str, str]] = set()  # by the writing transaction, up to and including `read`
    for read in reads:
        is_same_transaction = read.transaction is write.transaction
        if is_same_transaction:
            rows_locked_so_far |= read.locked_rows

        if read.is_fully_locked and is_same_transaction:
            is_protected = True  # the read's locks are still held
        elif read.is_fully_locked and reads_still_locked:
            # The request has locked and read rows, committed, and then locked and read again before writing. The old
            # read is harmless if the written rows were reloaded. If we do not know those rows, we assume so.
            is_protected = written_rows is None or _is_refreshed(read, written_rows, reads_still_locked)
        elif read.access is Access.LOAD and write_access is Access.OVERWRITE:
            # The write may store values that this read has loaded, and so erase a change made in between. That is
            # impossible if the written rows were already locked at the read. If we do not know those rows, we report.
            is_protected = written_rows is not None and written_rows.issubset(rows_locked_so_far)
        else:
            # For a count, an insert or a deletion, any lock that was held at both the read and the write will do.
            is_protected = not read.held_locks.isdisjoint(write.held_locks)
        if not is_protected:
            yield read


def _is_refreshed(old_read: _Read, written_rows: Rows, new_reads: list[_Read]) -> bool:
    """Return True if `new_reads` have locked and reloaded every written row of `old_read`, in the same session."""
    stale_rows = old_read.locked_rows & written_rows
    for new_read in new_reads:
        if new_read.session is old_read.session:
            stale_rows -= new_read.locked_rows
    return not stale_rows
