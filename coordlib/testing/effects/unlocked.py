"""
Noticing writes to a locked table that follow a read without a lock. See docs/reference/side-effects.md.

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
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, WeakSet, ref

from coordlib.api.context.scope import current_context
from coordlib.api.locks.acquisition import context_holds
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

_sessions: Final[WeakKeyDictionary[object, object]] = WeakKeyDictionary()
"""
For each transaction of SQLAlchemy, a marker for the session that it belongs to.

Two transactions have the same marker only if a query in the later one refreshes the objects that the earlier one has
loaded. For that, they must belong to one session, which must expire its objects when it commits.
"""


class _Statement(NamedTuple):
    """
    A statement that is being observed.

    Its transaction and its locks are weak references, which are only ever compared. Comparing them with `is` works,
    because `ref(x)` returns the existing reference to `x` if there is one.
    """

    sql: str
    dialect: Dialect
    parameters: Any
    keys: TableKeys  # the unique keys of each locked table
    transaction: object  # the result of `_lock_owner`, or None outside a database transaction
    # Every lock that is held during the statement. That means each `cluster.lock()` of the caller, and also
    # `transaction` if it has taken any lock in the database, because we do not track those locks individually.
    locks: frozenset[object]

    def rows_in(self, table: str) -> Rows:
        """Return the rows of `table` that the statement selects by key, or an empty set if they are not known."""
        return find_rows(self.sql, self.dialect, self.keys, table, self.parameters)


class _Read(NamedTuple):
    """A query's use of one table. It refers weakly to transactions and locks, so that it keeps none of them alive."""

    access: Access
    rows: Rows  # the rows that the query is known to have locked
    is_locked: bool  # True if the query has locked every row that it has read
    transaction: object  # as in `_Statement`
    locks: frozenset[object]  # as in `_Statement`
    session: object  # the marker from `_sessions`, or None if there is none, as with Django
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

    def __call__(self, block: LockingBlock, *statement: Any) -> None:
        while block.parent is not None:  # nested blocks share the history of the outermost one
            block = block.parent
        try:
            if statement_observers[-1:] == [self]:  # if several checks are on, only the latest one reports
                self._observe(block, *statement)
        except Exception:
            log.exception("the check for unlocked writes has skipped a statement of %r", block.name)

    def _observe(
        self,
        block: LockingBlock,
        tables: LockedTables,
        connection: OrmConnection,
        sql: str,
        parameters: Any,
        locked: frozenset[str],
    ) -> None:
        """Check a write or record a read. `locked` names the tables in which coordlib has locked rows for it."""
        history = self._histories.setdefault(block, _History())
        dialect = connection.dialect
        impact = describe(sql, dialect).impact

        # Collect the locks that are held during the statement, including any that it takes itself.
        owner = _lock_owner(connection)
        transaction = None if owner is None else ref(owner)
        if owner is not None and (locked or impact & Impact.LOCKS):
            history.locking_transactions.add(owner)
        locks: set[object] = {ref(hold) for hold in context_holds()}
        if owner in history.locking_transactions:
            locks.add(transaction)

        statement = _Statement(sql, dialect, parameters, tables.keys, transaction, frozenset(locks))
        if Impact.WRITES in impact:
            self._check_write(block.name, history, statement)
        else:
            _record_reads(history, statement, locked, _session_of(connection))

    def _check_write(self, request: str, history: _History, statement: _Statement) -> None:
        """Report each unprotected read that a write may depend on. `request` is the block's name, for the report."""
        for table, access in find_writes(statement.sql, statement.dialect, statement.keys):
            rows = statement.rows_in(table)
            unprotected = _find_unprotected(history.reads[table], statement, access, rows)
            for stack in dict.fromkeys(read.stack for read in unprotected):  # each place only once, in order
                self._reporter.report_write(request, table, stack, current_stack(with_views=True))
        # The statement may also read rows itself, in a subquery.
        target = find_reading_write(statement.sql, statement.dialect, statement.keys)
        if target and not statement.locks:
            self._reporter.report_reading_write(request, target, current_stack(with_views=True))


def _record_reads(history: _History, query: _Statement, locked: frozenset[str], session: object) -> None:
    for use in find_reads(query.sql, query.dialect, query.keys):
        # Outside a database transaction, the locks of a FOR UPDATE clause end with the query.
        is_locked_by_query = use.has_locking_clause and query.transaction is not None
        is_locked_by_coordlib = use.table in locked
        rows: Rows = frozenset()
        if is_locked_by_query or is_locked_by_coordlib:
            rows = query.rows_in(use.table)
        read = _Read(
            access=use.access,
            rows=rows,
            # coordlib only locks the rows that a query selects by key, so any other use of the table is unlocked.
            is_locked=is_locked_by_query or (is_locked_by_coordlib and use.is_by_key),
            transaction=query.transaction,
            locks=query.locks,
            session=session,
            stack=current_stack(with_views=True),
        )
        history.reads[use.table].append(read)


def _session_of(connection: OrmConnection) -> object:
    transaction = connection.transaction
    return _sessions.get(transaction) if transaction else None


@cache
def _watch_sessions() -> None:
    """Start to fill `_sessions`. Only the first call has an effect."""
    with fork.importing:
        from sqlalchemy import event, orm

    @event.listens_for(orm.Session, "after_begin")
    def note(session: orm.Session, _: object, connection: Any) -> None:
        # Without `expire_on_commit`, a later transaction does not refresh the objects, so each gets a unique value.
        identity = ref(session) if session.expire_on_commit else object()
        _sessions[connection.get_transaction()] = identity


def _lock_owner(connection: OrmConnection) -> object:
    """
    Return the object whose end releases the row locks of `connection`, or None outside a database transaction.

    That is normally the ORM's transaction. In a distributed transaction it is that transaction's scope, because the
    locks then remain after the ORM's session has committed.
    """
    block = current_context.get().block
    if block is not None and connection.is_distributed:
        return block.scope
    return connection.transaction


def _find_unprotected(reads: Iterable[_Read], write: _Statement, access: Access, rows: Rows) -> Iterator[_Read]:
    """
    Yield each of the earlier `reads` of a table whose result may be out of date when `write` changes the table.

    `access` is the kind of write, and `rows` are the rows that it changes, or an empty set if they are not known.
    """
    reads = list(reads)
    reads_still_locked = [read for read in reads if read.is_locked and read.transaction is write.transaction]
    rows_locked_so_far: set[tuple[str, str]] = set()
    for read in reads:
        is_same_transaction = read.transaction is write.transaction
        if is_same_transaction:
            rows_locked_so_far |= read.rows

        if read.is_locked and is_same_transaction:
            is_protected = True  # the read's locks are still held
        elif read.is_locked and reads_still_locked:
            # The read's locks ended with an earlier transaction. That is harmless if the writing transaction has locked
            # and read the same rows again, in a session in which that refreshes the objects from the first read.
            rows_at_risk = read.rows & rows
            is_protected = rows_at_risk <= _rows_read_in(read.session, reads_still_locked)
        elif read.access is Access.LOAD and access is Access.OVERWRITE:
            # Values that were loaded may be written back. The writing transaction must therefore have locked all the
            # written rows no later than this read, which we cannot confirm if we do not know the rows.
            is_protected = bool(rows) and rows <= rows_locked_so_far
        else:
            # For a count, an insert or a deletion, any lock that was held at both the read and the write will do.
            is_protected = bool(read.locks & write.locks)
        if not is_protected:
            yield read


def _rows_read_in(session: object, reads: list[_Read]) -> set[tuple[str, str]]:
    """Return the rows that were locked by those of `reads` that have the marker `session`."""
    rows: set[tuple[str, str]] = set()
    for read in reads:
        if read.session is session:
            rows |= read.rows
    return rows
