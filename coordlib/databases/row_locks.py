"""
Locking the rows of named tables before they are read by key. See docs/reference/row-locks.md and ADR 62.

Invariant: in a locking block, a query that selects rows of a named table by key starts only once its database
transaction holds their locks. At READ COMMITTED it therefore sees their latest versions, which no other can change
until that transaction ends. A read in autocommit mode or from a replica cannot keep a lock, so a write that may depend
on it is refused.

The lock is a statement of its own, because FOR UPDATE cannot be added to a query with aggregates or outer joins. It is
repeated for every read, because a rollback to a savepoint may have released it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from functools import lru_cache
from typing import Any, Final, NamedTuple, Protocol, Self

from coordlib.errors import ConfigError, UsageError
from coordlib.sql.keys import PLACEHOLDER, Lookup, TableKeys, find_lookups, find_sources, parameter_of, split_queries
from coordlib.sql.lexer import Dialect, Lexer
from coordlib.sql.statements import Effect, describe

__all__ = [
    "SAFE_METHODS",
    "LockedTables",
    "LockingBlock",
    "OrmConnection",
    "check_isolation",
    "current_block",
    "locking_rows",
    "statement_observers",
]

SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})  # RFC 9110, section 9.2.1
_WAIT_POLICIES: Final = frozenset({"skip", "nowait", "wait"})  # our lock would wait although the query must not
_CACHED_LENGTH_MAX: Final = 32 * 1024
_MARK: Final = "/* coordlib: locked table */"

# PostgreSQL would wait forever by default. These apply until the transaction ends, unless the application has its own.
_LIMITS: Final = {
    "lock_timeout": "20s",  # web servers commonly kill a worker after 30 seconds
    # The request may wait for its own lock on a connection that we cannot see, so the holder needs a limit too. This is
    # the longer one, so that a waiter that has a limit fails first.
    "idle_in_transaction_session_timeout": "60s",
}
_LIMIT_WAIT: Final = " AND ".join(
    f"(SELECT set_config('{name}', coalesce(nullif(current_setting('{name}'), '0'), '{limit}'), true)) <> ''"
    for name, limit in _LIMITS.items()
)


class LockingBlock:
    """
    A context manager for a request or a `locking_rows` block.

    Attributes:
        name: A description such as "POST /orders".
        is_locking: False for a request with a safe method, and once a response has started.
        parent: The request or block around a `locking_rows` block, if any.
        unlocked: The tables whose latest read by key could not keep a lock.
        holders: SQLAlchemy's transactions that have taken locks, and their tables. Nested blocks share it.
    """

    def __init__(self, name: str, *, is_locking: bool, is_request: bool = False) -> None:
        outer = current_block.get()
        self.name = name
        self.is_locking = is_locking
        self.parent: LockingBlock | None = None if is_request else outer
        self.unlocked: set[str] = set()
        self.holders: dict[Any, set[str]] = {} if outer is None else outer.holders

    @classmethod
    def for_request(cls, method: str, path: str) -> Self:
        return cls(f"{method} {path}", is_locking=method not in SAFE_METHODS, is_request=True)

    @property
    def holds_rows(self) -> bool:
        """Whether one of its SQLAlchemy sessions still has the locks that were taken for it."""
        return any(transaction.is_active for transaction in self.holders.copy())

    def __enter__(self) -> Self:
        self._token = current_block.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        self.is_locking = False  # for tasks that have inherited the context
        with suppress(ValueError):  # a destroyed task unwinds in another context
            current_block.reset(self._token)


class OrmConnection(Protocol):
    """The ORM's connection on which a statement is about to run."""

    @property
    def dialect(self) -> Dialect: ...

    @property
    def is_mariadb(self) -> bool:
        """Whether the server is MariaDB rather than MySQL. Finding out may take a query."""

    @property
    def transaction(self) -> object | None:
        """The ORM's object for the current database transaction, or None if it cannot keep a lock."""

    @property
    def is_distributed(self) -> bool:
        """Whether it is in a distributed transaction, whose timeout limits every wait."""

    @property
    def has_numbered_parameters(self) -> bool:
        """Whether the driver expects `$1` instead of `%s`."""

    def lock(self, table: str, sql: str, parameters: Sequence[object]) -> Sequence[Sequence[Any]]:
        """Run a query that locks rows of `table`, and return its result."""


current_block: Final[ContextVar[LockingBlock | None]] = ContextVar("coordlib_row_locks", default=None)

_Observer = Callable[[LockingBlock, "LockedTables", OrmConnection, str, Any, frozenset[str]], None]
statement_observers: Final[list[_Observer]] = []
"""The functions that see each statement in a block, its parameters, and the tables that were locked for it."""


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

    Raises:
        ConfigError: No tables are named, or a read in the block is not at READ COMMITTED.
        UsageError: The block writes after a read in autocommit mode. That write has not run.

    .. versionadded:: 0.4
    """
    if not LockedTables.exist:
        raise ConfigError(
            "this process has no locked tables, so locking_rows() would lock nothing. Register a SQLAlchemy resource "
            "with locked_tables=, or set COORDLIB_LOCKED_TABLES and call coordlib.contrib.django.register_databases()"
        )
    return LockingBlock("a locking_rows() block", is_locking=True)


class _Plan(NamedTuple):
    lookups: tuple[Lookup, ...] = ()
    written: str = ""  # the locked table that the statement writes to


class LockedTables:
    """
    The named tables of one database, which an ORM's hook consults before each statement.

    Attributes:
        exist: Whether this process has named any tables.
    """

    exist = False

    def __init__(self, keys: TableKeys) -> None:
        LockedTables.exist = True
        self.keys = keys
        self._mention = re.compile("|".join(map(re.escape, keys)), re.IGNORECASE)
        self._cached_plan = lru_cache(maxsize=512)(self._plan)

    def before(self, block: LockingBlock, connection: OrmConnection, sql: str, parameters: Any) -> frozenset[str]:
        """Lock the rows that `sql` is about to read by key, and return their tables."""
        if sql.endswith(_MARK):
            return frozenset()
        locked: frozenset[str] = frozenset()
        if block.is_locking:
            make_plan = self._cached_plan if len(sql) <= _CACHED_LENGTH_MAX else self._plan
            locked = _follow(make_plan(sql, connection.dialect), block, connection, parameters)
        for observe in statement_observers:
            observe(block, self, connection, sql, parameters, locked)
        return locked

    def _plan(self, sql: str, dialect: Dialect) -> _Plan:
        if not self._mention.search(sql):
            return _Plan()
        effects, _, is_table_query = describe(sql, dialect)
        if effects & Effect.WRITES:
            targets = {each.table.lower() for each in find_sources(split_queries(sql[:500], dialect)[0])}
            return _Plan(written=next((table for table in self.keys if table.lower() in targets), ""))
        is_impatient = effects & Effect.LOCKS_ROWS and not _WAIT_POLICIES.isdisjoint(Lexer(sql, dialect))
        if is_impatient or (effects & Effect.MAY_WRITE and not is_table_query):
            return _Plan()
        return _Plan(tuple(find_lookups(sql, dialect, self.keys)))


def _follow(plan: _Plan, block: LockingBlock, connection: OrmConnection, parameters: Any) -> frozenset[str]:
    if plan.written and block.unlocked and (plan.written in block.unlocked or connection.transaction is None):
        raise UsageError(
            f"{min(block.unlocked)} was read in autocommit mode or from a replica, where a row cannot stay locked, so "
            f"this write to {plan.written} could erase another request's change. Read the row by its key in the "
            "database transaction that writes, such as an atomic() block on the primary"
        )
    tables = frozenset(lookup.source.table for lookup in plan.lookups)
    if tables and connection.transaction is None:
        block.unlocked |= tables
        return frozenset()
    for lookup in plan.lookups:
        _lock(connection, lookup, parameters)
    block.unlocked -= tables
    return tables


def _lock(connection: OrmConnection, lookup: Lookup, parameters: Any) -> None:
    bound: list[object] = []

    def bind(placeholder: re.Match[str]) -> str:
        bound.append(parameter_of(placeholder, parameters))
        return f"${len(bound)}" if connection.has_numbered_parameters else "%s"

    def quote(name: str) -> str:
        return f'"{name}"' if is_postgresql else f"`{name}`"

    is_postgresql = connection.dialect is Dialect.POSTGRESQL
    conditions = [
        f"{quote(column)} IN ({PLACEHOLDER.sub(bind, ', '.join(values))})" for column, values in lookup.key.items()
    ]
    if is_postgresql:
        isolation, mode = "current_setting('transaction_isolation')", "NO KEY UPDATE"  # others can refer to the rows
        conditions += [] if connection.is_distributed else [_LIMIT_WAIT]
    else:
        isolation, mode = "@@tx_isolation" if connection.is_mariadb else "@@transaction_isolation", "UPDATE"
    table = ".".join(quote(name) for name in (lookup.source.schema, lookup.source.table) if name)
    order = ", ".join(map(quote, lookup.key))  # so that two such queries cannot deadlock
    sql = f"SELECT {isolation} FROM {table} WHERE {' AND '.join(conditions)} ORDER BY {order} FOR {mode} {_MARK}"
    for (level,) in connection.lock(lookup.source.table, sql, bound)[:1]:
        check_isolation(level)


def check_isolation(level: str) -> None:
    """Raise `ConfigError` unless `level` is some spelling of READ COMMITTED."""
    if (name := re.sub("[-_]", " ", level).upper()) != "READ COMMITTED":
        raise ConfigError(
            f"locked tables need the isolation level READ COMMITTED, because at {name} a lock does not ensure that a "
            "request works on the latest rows. Set isolation_level in create_engine(), or in the OPTIONS of DATABASES"
        )
