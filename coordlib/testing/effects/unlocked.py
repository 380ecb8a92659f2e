"""
Noticing writes to a locked table that follow a read without a lock. See docs/reference/side-effects.md.

A row that is overwritten needs its own lock, because that is the only lock that every other request takes. No row lock
can protect a count or an insert, so for those we accept any lock, such as that of a parent row. In both cases, the lock
must last from the read to the write.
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
from coordlib.databases.row_locks import LockedTables, LockingBlock, OrmConnection, statement_observers
from coordlib.sql.statements import Impact, describe
from coordlib.system import fork
from coordlib.testing.effects.accesses import Access, Rows, find_reading_write, find_reads, find_rows, find_writes
from coordlib.testing.effects.reports import Reporter
from coordlib.testing.effects.stacks import Stack, current_stack

__all__ = ["UnlockedWriteCheck"]

log = logging.getLogger("coordlib")

_READS_MAX: Final = 1000  # for each table in a block; the oldest are forgotten

_sessions: Final[WeakKeyDictionary[object, object]] = WeakKeyDictionary()  # each transaction's `_Read.session`


class _Read(NamedTuple):
    """A query's use of one table. It refers weakly to transactions and locks, so that it keeps none of them alive."""

    access: Access
    rows: Rows  # those that it is known to have locked
    is_locked: bool  # whether it has locked all of its rows
    transaction: object
    locks: frozenset[object]  # the cluster's locks that were held, and the transaction if it held any
    session: object  # the same for two transactions only if the second one's queries refresh the first one's objects
    stack: Stack


@dataclass
class _History:
    reads: dict[str, deque[_Read]] = field(default_factory=lambda: defaultdict(partial(deque, maxlen=_READS_MAX)))
    locking_transactions: WeakSet[object] = field(default_factory=WeakSet)


class UnlockedWriteCheck:
    """One of the `statement_observers`."""

    def __init__(self, reporter: Reporter) -> None:
        self._reporter = reporter
        self._histories: WeakKeyDictionary[LockingBlock, _History] = WeakKeyDictionary()
        if find_spec("sqlalchemy"):
            _watch_sessions()

    def __call__(self, block: LockingBlock, *statement: Any) -> None:
        while block.parent is not None:
            block = block.parent
        try:
            if statement_observers[-1:] == [self]:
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
        history = self._histories.setdefault(block, _History())
        dialect = connection.dialect
        impact = describe(sql, dialect).impact
        owner = _lock_owner(connection)
        transaction = None if owner is None else ref(owner)
        if owner is not None and (locked or impact & Impact.LOCKS):
            history.locking_transactions.add(owner)
        locks = frozenset(map(ref, [*context_holds(), *({owner} & set(history.locking_transactions))]))
        if Impact.WRITES in impact:
            for table, access in find_writes(sql, dialect, tables.keys):
                rows = find_rows(sql, dialect, tables.keys, table, parameters)
                unprotected = _find_unprotected(history.reads[table], access, rows, transaction, locks)
                for stack in dict.fromkeys(read.stack for read in unprotected):
                    self._reporter.report_write(block.name, table, stack, current_stack(with_views=True))
            target = find_reading_write(sql, dialect, tables.keys)
            if target and not locks:
                self._reporter.report_reading_write(block.name, target, current_stack(with_views=True))
            return
        session = _sessions.get(own) if (own := connection.transaction) else None
        for table, access, is_keyed, has_clause in find_reads(sql, dialect, tables.keys):
            is_own = has_clause and transaction is not None
            rows = find_rows(sql, dialect, tables.keys, table, parameters) if is_own or table in locked else frozenset()
            is_locked = is_own or (table in locked and is_keyed)
            stack = current_stack(with_views=True)
            history.reads[table].append(_Read(access, rows, is_locked, transaction, locks, session, stack))


@cache
def _watch_sessions() -> None:
    with fork.importing:
        from sqlalchemy import event, orm

    @event.listens_for(orm.Session, "after_begin")
    def note(session: orm.Session, _: object, connection: Any) -> None:
        _sessions[connection.get_transaction()] = ref(session) if session.expire_on_commit else object()


def _lock_owner(connection: OrmConnection) -> object:
    """Return what keeps the row locks of `connection`. A distributed transaction keeps them after a session commits."""
    block = current_context.get().block
    return block.scope if block is not None and connection.is_distributed else connection.transaction


def _find_unprotected(
    reads: Iterable[_Read], access: Access, rows: Rows, transaction: object, locks: frozenset[object]
) -> Iterator[_Read]:
    """Yield each read whose result may be out of date when `transaction` writes to `rows`."""
    reads = list(reads)
    current = [read for read in reads if read.is_locked and read.transaction is transaction]
    locked_earlier: set[tuple[str, str]] = set()
    for read in reads:
        if read.transaction is transaction:
            locked_earlier |= read.rows
        if read.is_locked and read.transaction is transaction:
            is_protected = True
        elif read.is_locked and current:  # its lock has ended, but this transaction has done its own reading
            fresh = [each for each in current if each.session is read.session]
            is_protected = read.rows & rows <= {row for each in fresh for row in each.rows}
        elif read.access is Access.LOAD and access is Access.OVERWRITE:
            is_protected = bool(rows) and rows <= locked_earlier
        else:
            is_protected = bool(read.locks & locks)
        if not is_protected:
            yield read
