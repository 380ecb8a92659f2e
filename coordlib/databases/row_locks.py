"""
Preventing lost updates in code that reads a row, changes it and saves it, by locking the row before it is read.

This protection applies to the locked tables, in a locking block. There, the Django and SQLAlchemy adapters pass each
statement to `LockedTables.before_statement`. That method finds the statement's *lookups*, which are the rows that it
selects by a primary or unique key, and locks them first. For example, `SELECT * FROM item WHERE id = 7` is preceded by
a query like `SELECT ... FROM item WHERE id IN (7) FOR UPDATE`.

Invariant: in a locking block, a query that selects rows of a locked table by key starts only once its database
transaction holds their locks. At READ COMMITTED it therefore sees their latest versions, which no other transaction
can change until this one ends. A read in autocommit mode or from a replica cannot keep a lock. It is recorded as an
*unlocked read*, and a later write that may depend on it is refused.

The lookups are found in the SQL, so that one implementation serves both ORMs and handwritten queries without a patch.
The locks can add deadlocks, which we accept because a deadlock is an error, whereas a lost update is silent. Stricter
isolation is not used because it fails many requests, and REPEATABLE READ defeats the lock on a parent row. Tables must
be named because locking every `get()` would lock the user's row in each request. An unlocked read is itself allowed,
because middleware and hooks often only look at a row.

See also docs/guide/row-locks.md.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from functools import lru_cache
from itertools import dropwhile
from typing import Any, Final, NamedTuple, Self
from weakref import WeakValueDictionary

from coordlib.databases.locking_queries import OWN_QUERY_MARK, OrmConnection, build_select, lock_rows, quote_name
from coordlib.errors import ConfigError, UsageError
from coordlib.sql.keys import Lookup, TableKeys, find_lookups, find_sources, find_write_lookups, split_queries
from coordlib.sql.lexer import Dialect, Lexer
from coordlib.sql.statements import Impact, describe
from coordlib.txn.exports import SAFE_METHODS

__all__ = [
    "LockedTables",
    "LockingBlock",
    "Parent",
    "current_block",
    "explain_earlier_lock",
    "locking_rows",
    "statement_observers",
]

# A query with SKIP LOCKED, NOWAIT or WAIT limits its own wait. It gets no lock from us, which would ignore that limit.
_WAIT_POLICIES: Final = frozenset({"skip", "nowait", "wait"})
_CACHED_LENGTH_MAX: Final = 32 * 1024  # the plans of longer statements are not cached
_TARGET_SEARCH_LENGTH: Final = 500  # how many characters of a write are searched for the table that it writes to


class LockingBlock:
    """
    A context manager for a request or a `locking_rows` block, which also records the reads that happen in it.

    Attributes:
        name: A description such as "POST /orders".
        is_locking: Whether reads take locks. It is False for a request with a safe method such as GET, and once a
            response has started.
        parent: The request or block around a `locking_rows` block, if any.
        unlocked_tables: The tables whose latest read by key was an unlocked read.
        last_unlocked_tables: The tables of the latest statement, if that was an unlocked read. Django's adapter uses
            this to recognise the objects that are built from its rows.
        unlocked_objects: The Django objects that unlocked reads have loaded, by their `id()`.
        tables_by_transaction: For each of SQLAlchemy's transactions that has taken locks, the tables of those locks.
            Nested blocks share one dictionary.
    """

    def __init__(self, name: str, *, is_locking: bool, is_request: bool = False) -> None:
        outer = current_block.get()
        self.name = name
        self.is_locking = is_locking
        self.parent: LockingBlock | None = None if is_request else outer
        self.unlocked_tables: set[str] = set()
        self.last_unlocked_tables: frozenset[str] = frozenset()
        self.unlocked_objects: WeakValueDictionary[int, Any] = WeakValueDictionary()
        self.tables_by_transaction: dict[Any, set[str]] = {} if outer is None else outer.tables_by_transaction

    @classmethod
    def for_request(cls, method: str, path: str) -> Self:
        return cls(f"{method} {path}", is_locking=method not in SAFE_METHODS, is_request=True)

    @property
    def holds_rows(self) -> bool:
        """Whether a SQLAlchemy transaction that has locked rows in this block is still open."""
        return any(transaction.is_active for transaction in self.tables_by_transaction.copy())

    def __enter__(self) -> Self:
        self._token = current_block.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        self.is_locking = False  # a task that was started in the block still sees it, and must stop locking
        # `reset` raises if it runs in another context, as happens when the garbage collector destroys a pending task.
        with suppress(ValueError):
            current_block.reset(self._token)


current_block: Final[ContextVar[LockingBlock | None]] = ContextVar("coordlib_row_locks", default=None)

_Observer = Callable[[LockingBlock, "LockedTables", OrmConnection, str, Any, frozenset[str]], None]
statement_observers: Final[list[_Observer]] = []
"""
The functions through which `coordlib.testing` sees each statement in a block.

Their last three arguments are the statement's SQL, its parameters, and the tables whose rows were locked for it.
"""


def locking_rows() -> AbstractContextManager[object]:
    """
    Return a context manager in which rows are locked before they are read by key, as in a request that may write.

    Use it in workers, commands, services and background tasks. Each lock lasts until its database transaction ends::

        with locking_rows(), transaction.atomic():
            item = Item.objects.get(pk=number)   # waits for any transaction that has changed the row
            item.count -= 1
            item.save()

    The tables are those in the setting `COORDLIB_LOCKED_TABLES`, or in the `locked_tables` of a SQLAlchemy resource.
    Their database must be registered in this process. In a coroutine, use it with an ordinary `with`.
    PostgreSQL closes a connection that holds such locks once it has been idle for 60 seconds, unless you have set
    `idle_in_transaction_session_timeout`.

    Locked tables are an experimental feature: they may change in any minor release.

    The block follows the context, so it reaches `asyncio.to_thread` and `sync_to_async`, but not a thread pool or a new
    thread. In a request, locking ends when the response starts. The rest of this description applies to requests too.

    A query locks a row if it compares the row's primary or unique key using `=` or `IN`, even in a subquery or through
    an equality in a join. Rows are locked in key order. With model inheritance, the parent's row is locked first,
    provided that both tables are listed as locked tables and are in the same schema. In SQLAlchemy, list the child's
    class for this, not its `Table`. If an `UPDATE` or `DELETE` by key has a subquery or a join, it locks its rows
    before it runs, except in autocommit mode. The following take no locks:

    * any other filter, such as a foreign key, a range, an expression or `= ANY(...)`;
    * a row that is loaded along with another, as by `select_related`;
    * a key that is applied to a subquery's result, as for SQLAlchemy's `aliased(Child)`;
    * an inline key other than an unsigned integer, a boolean, or a string of letters, digits and `_.:@-`;
    * a query with `SKIP LOCKED` or `NOWAIT`, beyond what it asks for itself.

    A write is refused if it follows a read by key that ran in autocommit mode or on a replica. Even with
    `ATOMIC_REQUESTS`, Django uses autocommit mode for middleware, for rendering a `TemplateResponse` and for
    `on_commit` hooks. If you read a row there, load it again with `get()` in the `atomic()` block that writes it.

    This check is not exact. Once the table has been read again, it misses stale values that you write with `update()`
    or `bulk_update()`. It can also refuse harmless code, such as an insert after `exists()`. Making the whole view
    atomic solves both problems.

    A distributed transaction cannot take over the lock of an earlier read, so begin the transaction before you read.
    Django's `TestCase` hides the resulting refusal, whereas `TransactionTestCase` shows it.

    In a distributed transaction, a read waits for a locked row until the transaction times out. Outside one, the wait
    is limited by `innodb_lock_wait_timeout`, or by PostgreSQL's `lock_timeout`, which is 20 seconds unless you have set
    it. Any settings that coordlib makes last only until the end of the database transaction.

    A SQLAlchemy session holds its locks until it commits, rolls back or closes. `refresh()` after a commit locks the
    row again. If a second session in the same request needs one of those rows, it fails. On PostgreSQL, that takes 3
    seconds. In FastAPI, use `Depends(get_session, scope="function")`, or the locks last until the background tasks have
    finished. Do not use a blocking session in an `async def` handler, because while that session waits for a row, it
    blocks the event loop, and the request that holds the row cannot run.

    If a request locks a row and then updates it through a second connection, the update waits for the request's own
    lock. On MySQL and MariaDB, it fails after `innodb_lock_wait_timeout`. In a distributed transaction, on any server,
    the update can instead take effect once the transaction has timed out, unless coordlib refuses it. PostgreSQL's
    `idle_in_transaction_session_timeout` cannot end the wait while the first connection stays busy, for example with a
    half-read `COPY`. To cover that case, set a `lock_timeout` for your role.

    Raises:
        ConfigError: No tables are named, or a read in the block is not at READ COMMITTED. At start-up, it is raised for
            an unknown table, a table without a primary key, SQLite, or an engine at another isolation level.
        UsageError: The block writes after a read in autocommit mode. That write has not run.
    """
    if not LockedTables.exist:
        raise ConfigError(
            "this process has no locked tables, so locking_rows() would lock nothing. Register a SQLAlchemy resource "
            "with locked_tables=, or set COORDLIB_LOCKED_TABLES and call coordlib.contrib.django.register_databases()"
        )
    return LockingBlock("a locking_rows() block", is_locking=True)


class Parent(NamedTuple):
    """
    The table of a model that another inherits from, in the same schema.

    Attributes:
        links: Maps each column of the parent's key to the child's column for it, as in {"id": "item_ptr_id"}.
    """

    table: str
    links: Mapping[str, str]


class _Plan(NamedTuple):
    """What must happen before a statement runs. It depends only on the statement's text, so it can be cached."""

    lookups: tuple[Lookup, ...] = ()  # in the order in which they are locked
    read_tables: frozenset[str] = frozenset()  # the locked tables that a query reads by key
    written_table: str | None = None  # the locked table that the statement writes to, if any


class LockedTables:
    """
    The locked tables of one database, which an ORM's adapter consults before each statement.

    Args:
        keys: The columns of the primary and unique keys of each locked table.
        parents: The direct parents of each locked table and of its ancestors, which need not be locked tables
            themselves.

    Attributes:
        exist: A class attribute, which is True once this process has created any `LockedTables`.
    """

    exist = False

    def __init__(self, keys: TableKeys, parents: Mapping[str, Sequence[Parent]]) -> None:
        LockedTables.exist = True
        self.keys = keys
        self._parents = parents
        # A quick test for the name of any locked table, which saves analysing most statements.
        self._any_table_name = re.compile("|".join(map(re.escape, keys)), re.IGNORECASE)
        self._cached_plan = lru_cache(maxsize=512)(self._make_plan)

    def before_statement(
        self, block: LockingBlock, connection: OrmConnection, sql: str, parameters: Any, *, is_many: bool
    ) -> frozenset[str]:
        """Lock the rows that `sql` is about to read by key, and return their tables. `is_many` means `executemany`."""
        if sql.endswith(OWN_QUERY_MARK):  # one of our own locking queries
            return frozenset()
        locked: frozenset[str] = frozenset()
        if block.is_locking:
            make_plan = self._cached_plan if len(sql) <= _CACHED_LENGTH_MAX else self._make_plan
            parameter_sets = parameters if is_many else [parameters]
            plan = make_plan(sql, connection.dialect)
            locked = _carry_out(plan, block, connection, parameter_sets)
        for observe in statement_observers:
            observe(block, self, connection, sql, parameters, locked)
        return locked

    def _make_plan(self, sql: str, dialect: Dialect) -> _Plan:
        if not self._any_table_name.search(sql):
            return _Plan()
        statement = describe(sql, dialect)
        if statement.impact & Impact.WRITES:
            return self._make_write_plan(sql, dialect)
        if statement.impact & Impact.LOCKS_ROWS and _has_wait_policy(sql, dialect):
            return _Plan()
        if statement.impact & Impact.MAY_WRITE and not statement.is_table_query:
            return _Plan()  # a bare call such as `SELECT f()`, which is probably run for its side effects
        lookups = list(find_lookups(sql, dialect, self.keys))
        read = frozenset(lookup.source.table for lookup in lookups)
        return _Plan(self._in_locking_order(lookups, dialect), read_tables=read)

    def _make_write_plan(self, sql: str, dialect: Dialect) -> _Plan:
        """
        Find the locked table that a write changes, and the rows to lock first if it has a subquery or a join.

        Without our lock, such an UPDATE or DELETE might have to wait for its target row after it has started. It would
        then combine the new version of that row with the versions that the other rows had before the wait.
        """
        first_query = split_queries(sql[:_TARGET_SEARCH_LENGTH], dialect)[0]
        targets = {source.table.lower() for source in find_sources(first_query)}
        written = next((table for table in self.keys if table.lower() in targets), None)
        lookups = find_write_lookups(sql, dialect, self.keys)
        if lookups and _has_wait_policy(sql, dialect):
            return _Plan(written_table=written)
        return _Plan(self._in_locking_order(lookups, dialect), written_table=written)

    def _in_locking_order(self, lookups: Iterable[Lookup], dialect: Dialect) -> tuple[Lookup, ...]:
        """Return each lookup once. If a model inherits from another, the parent's row comes before the child's."""
        ordered: list[Lookup] = []
        for lookup in lookups:
            for candidate in self._with_parents(lookup, dialect):
                if candidate.source.table in self.keys and candidate not in ordered:
                    ordered.append(candidate)
        return tuple(ordered)

    def _with_parents(self, child: Lookup, dialect: Dialect) -> Iterator[Lookup]:
        """
        Yield the lookups of the rows that `child` inherits from, the remotest ancestor first, and then `child` itself.

        The ancestors are included even if the query does not mention their tables. Table aliases are dropped, so that
        two lookups of the same rows compare equal.
        """
        for parent in self._parents.get(child.source.table, ()):
            parent_key = {}
            for column, link in parent.links.items():
                values = child.key.get(link)
                if not values:  # the child is selected by another key, so a subquery has to find the parent's
                    values = [build_select(quote_name(link, dialect), child, dialect)]
                parent_key[column] = values
            parent_lookup = Lookup(child.source._replace(table=parent.table), parent_key)
            yield from self._with_parents(parent_lookup, dialect)
        yield Lookup(child.source._replace(alias=""), child.key)


def _has_wait_policy(sql: str, dialect: Dialect) -> bool:
    """Return True if the statement's locking clause limits its wait, with SKIP LOCKED, NOWAIT or WAIT."""
    locking_clause = dropwhile(lambda token: token not in ("for", "lock"), Lexer(sql, dialect))
    return not _WAIT_POLICIES.isdisjoint(locking_clause)


def _carry_out(plan: _Plan, block: LockingBlock, connection: OrmConnection, parameter_sets: Any) -> frozenset[str]:
    """Take the locks of `plan` and return their tables. If they could not be kept, record an unlocked read instead."""
    if plan.written_table and block.unlocked_tables:
        _check_write_after_unlocked_read(plan.written_table, block, connection)
    if not plan.lookups or connection.transaction is None:
        # Without a transaction (in autocommit mode, or on a replica), a lock would not last, so record an unlocked
        # read. Without lookups, `read_tables` is empty, and this merely resets `last_unlocked_tables`.
        block.unlocked_tables |= plan.read_tables
        block.last_unlocked_tables = plan.read_tables
        return frozenset()
    block.last_unlocked_tables = frozenset()
    # Lock the rows again for every read, because a rollback to a savepoint may have released earlier locks.
    for parameters in parameter_sets:
        for lookup in plan.lookups:
            lock_rows(connection, lookup, parameters)
    block.unlocked_tables -= plan.read_tables
    return frozenset(lookup.source.table for lookup in plan.lookups)


def _check_write_after_unlocked_read(table: str, block: LockingBlock, connection: OrmConnection) -> None:
    """Raise `UsageError` if a write to the locked table `table` may depend on an unlocked read in `block`."""
    # A write to the table that was read is always suspect. A write to another locked table is only suspect if it runs
    # outside a database transaction too.
    if table in block.unlocked_tables or connection.transaction is None:
        raise UsageError(
            f"{min(block.unlocked_tables)} was read in autocommit mode or from a replica, where a row cannot stay "
            f"locked, so this write to {table} could erase another request's change. Read the row by its key in the "
            "database transaction that writes, such as an atomic() block on the primary, or inside "
            "cluster.transaction() if you use that. This is required for locked tables"
        )


def explain_earlier_lock(table: str) -> str:
    """Return the error message for a transaction that cannot use a connection because we have locked rows on it."""
    return (
        f"{table} is one of the locked tables, so coordlib locked the rows that were read from it before this "
        "transaction began, and a transaction cannot take over earlier locks. Begin the transaction first and read the "
        "rows inside it, for example by decorating the view with @cluster.transactional"
    )
