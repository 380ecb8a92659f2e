"""
The option `locked_tables`, which makes an engine lock rows before the application reads them by key.

That prevents lost updates in code that reads a row, changes it and saves it. It applies inside a locking block. A *key*
is a table's primary key or any other unique key.

`coordlib.databases.row_locks` decides which rows a statement needs locked, for any ORM. This module connects it to
SQLAlchemy. The resource calls `lock_tables`, which reads the tables' keys from SQLAlchemy's metadata and adds two
listeners to the engine. One takes the locks before each statement. The other adds a note to the errors that these locks
may have caused, because the application did not ask for the locks and would not suspect them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import nullcontext
from typing import Any, Final, NamedTuple

from coordlib.databases.base import sqlstate_of
from coordlib.databases.locking_queries import check_isolation
from coordlib.databases.row_locks import LockedTables, LockingBlock, Parent, current_block
from coordlib.databases.sqlalchemy.internals import isolation_level_of
from coordlib.databases.sqlalchemy.pool import checkout_of
from coordlib.errors import ConfigError
from coordlib.sql.lexer import Dialect

# isort: split
from sqlalchemy import BinaryExpression, Column, Table, UniqueConstraint, event, inspect
from sqlalchemy.engine import Connection, Engine, ExceptionContext
from sqlalchemy.orm import Mapper
from sqlalchemy.sql import visitors

__all__ = ["lock_tables"]

# The errors that can end a wait for a lock: the lock timeout or, in a distributed transaction, the statement timeout.
_POSTGRESQL_TIMEOUTS: Final = ("55P03", "57014")  # lock_not_available, query_canceled
_MARIADB_TIMEOUTS: Final = (1205, 1969, 3024)  # lock wait timeout, and the statement timeouts of MariaDB and MySQL
_SHORTEN_WAIT: Final = "SET LOCAL lock_timeout = '3s'"

# The notes that are added to a timeout and to a lost connection. Each names one table, the first in alphabetical order.
_OWN_LOCK_NOTE: Final = (
    "Another session of this request has locked rows of {} by reading them, and may be what this statement was waiting "
    "for. Use one session, or commit or close the first one before the second is used. For a background task of "
    'FastAPI, declare the first with Depends(..., scope="function").'
)
_IDLE_HOLDER_NOTE: Final = (
    "This session had locked rows of {} by reading them, so PostgreSQL may have closed it for being idle. That happens "
    "if the request updates such a row through a second connection, or does slow work. Update the row in this session. "
    "To allow more time, set idle_in_transaction_session_timeout, or a distributed transaction's timeout."
)


def lock_tables(engine: Engine, named: Iterable[object]) -> None:
    """
    Make `engine` lock the rows that it reads from `named`, which lists mapped classes or `Table` objects.

    Raise `ConfigError` if an entry is neither, or if the locks would not work on this engine.
    """
    entries = list(named) if isinstance(named, Iterable) and not isinstance(named, str) else [named]
    keys: dict[str, list[tuple[str, ...]]] = {}
    for entry in entries:
        keys.update(_keys_of(entry))
    if not keys:
        return
    if Dialect.named(engine.dialect.name) is Dialect.OTHER:
        raise ConfigError(f"locked_tables needs PostgreSQL, MySQL or MariaDB; this engine is for {engine.dialect.name}")
    level = engine.get_execution_options().get("isolation_level") or isolation_level_of(engine)
    if level:
        # If the engine sets no isolation level, the server's level is checked later, when the first row is locked.
        check_isolation(level)
    parents: dict[str, list[Parent]] = {}
    for entry in entries:
        parents.update(_parents_of(entry))
    _add_listeners(engine, LockedTables(keys, parents))


def _add_listeners(engine: Engine, tables: LockedTables) -> None:
    @event.listens_for(engine, "before_cursor_execute")
    def lock(connection: Connection, cursor: object, sql: str, parameters: Any, context: object, many: bool) -> None:
        block = current_block.get()
        if block is None or sql == _SHORTEN_WAIT:
            return  # our own `_SHORTEN_WAIT` also passes through this listener
        orm_connection = _OrmConnection(connection)
        # If a request has locked a row in one session and needs it in another, it waits for itself. The server sees two
        # unrelated connections and detects no deadlock, so make such a wait fail soon. A distributed transaction
        # already limits every wait with its own timeout.
        may_wait_for_itself = orm_connection.dialect is Dialect.POSTGRESQL and _held_by_others(block, connection, sql)
        if may_wait_for_itself and not orm_connection.is_distributed:
            connection.exec_driver_sql(_SHORTEN_WAIT)
        # This locks the rows that `sql` is about to read, which may wait, and returns the names of their tables.
        locked = tables.before_statement(block, orm_connection, sql, parameters, is_many=many)
        if locked:
            # Remember which database transaction has locked which tables, for `_held_by_others` and `explain`.
            block.tables_by_transaction.setdefault(connection.get_transaction(), set()).update(locked)

    @event.listens_for(engine, "handle_error")
    def explain(context: ExceptionContext) -> None:
        block = current_block.get()
        error = context.sqlalchemy_exception
        if not (block and error and context.connection):
            return
        if _is_lock_timeout(context.original_exception):
            held = _held_by_others(block, context.connection, context.statement or "")
            if held:
                error.add_note(_OWN_LOCK_NOTE.format(min(held)))
        elif context.is_disconnect and Dialect.named(engine.dialect.name) is Dialect.POSTGRESQL:
            locked = block.tables_by_transaction.get(context.connection.get_transaction())
            if locked:
                error.add_note(_IDLE_HOLDER_NOTE.format(min(locked)))


def _keys_of(entry: object) -> Iterable[tuple[str, list[tuple[str, ...]]]]:
    """Yield the name and the keys of each table of `entry`, which should be a mapped class or a `Table`."""
    inspected: object = inspect(entry, raiseerr=False)
    tables = inspected.tables if isinstance(inspected, Mapper) else [inspected]
    for table in tables:
        if not isinstance(table, Table):
            raise ConfigError(f"locked_tables must list mapped classes or Table objects, like [Item]; got {entry!r}")
        primary_key: Any = table.primary_key.columns
        if not primary_key and isinstance(inspected, Mapper):
            primary_key = inspected.primary_key  # a mapper can declare a key that its table lacks
        if not primary_key:
            raise ConfigError(f"the rows of {table.name} cannot be locked, because it has no primary key")
        yield table.name, _unique_keys(table, primary_key)


def _unique_keys(table: Table, primary_key: Any) -> list[tuple[str, ...]]:
    """Return the column names of `primary_key`, and then those of the table's other unique keys in sorted order."""
    constraints = [constraint.columns for constraint in table.constraints if isinstance(constraint, UniqueConstraint)]
    indexes = [index.expressions for index in table.indexes if index.unique and not _is_partial(index)]
    candidates: list[Any] = [primary_key, *constraints, *indexes]
    keys = []
    for key in candidates:
        if all(isinstance(part, Column) for part in key):  # an index can also be on expressions
            keys.append(tuple(column.name for column in key))
    first, *others = keys
    return [first, *sorted(others)]


def _parents_of(entry: object) -> Iterable[tuple[str, list[Parent]]]:
    """
    Yield the name and the parent tables of each table of a mapped class that uses joined inheritance.

    Such an object has a row in its own table and one in each parent's. The parent's row is always locked first.
    """
    inspected: object = inspect(entry)
    if not isinstance(inspected, Mapper):
        return
    for mapper in inspected.iterate_to_root():
        child = mapper.local_table
        if mapper.inherit_condition is None or not isinstance(child, Table):
            continue
        # For each parent table, this maps the parent's columns to the child's columns that they are joined with.
        links: dict[str, dict[str, str]] = {}
        for own, other in _compared_columns(mapper.inherit_condition):
            if own.table is child and other.table is not child and other.table.schema == child.schema:
                links.setdefault(other.table.name, {})[other.name] = own.name
        yield child.name, [Parent(table, columns) for table, columns in links.items()]


def _compared_columns(condition: Any) -> Iterable[tuple[Column[Any], Column[Any]]]:
    """Yield each pair of columns that a join's condition compares, in both orders."""
    for node in visitors.iterate(condition):
        if isinstance(node, BinaryExpression) and isinstance(node.left, Column) and isinstance(node.right, Column):
            yield node.left, node.right
            yield node.right, node.left


def _is_lock_timeout(error: BaseException) -> bool:
    if sqlstate_of(error) in _POSTGRESQL_TIMEOUTS:
        return True
    return bool(error.args) and error.args[0] in _MARIADB_TIMEOUTS


def _is_partial(index: Any) -> bool:
    """Return True if the index has a WHERE clause, so that it is unique only among some of the rows."""
    return index.dialect_kwargs.get("postgresql_where") is not None


def _held_by_others(block: LockingBlock, connection: Connection, sql: str) -> set[str]:
    """
    Return the tables in which other open sessions of `block` have locked rows, and whose names occur in `sql`.

    This also removes the database transactions that have ended from `block.tables_by_transaction`.
    """
    held: set[str] = set()
    for transaction, tables in block.tables_by_transaction.copy().items():
        if not transaction.is_active:
            block.tables_by_transaction.pop(transaction, None)
        elif transaction.connection is not connection:
            held.update(table for table in tables.copy() if table in sql)
    return held


class _OrmConnection(NamedTuple):
    """The implementation of `coordlib.databases.locking_queries.OrmConnection` for SQLAlchemy."""

    connection: Connection

    @property
    def dialect(self) -> Dialect:
        return Dialect.named(self.connection.dialect.name)

    @property
    def is_mariadb(self) -> bool:
        return bool(getattr(self.connection.dialect, "is_mariadb", False))

    @property
    def transaction(self) -> object | None:
        """The current database transaction, or None in autocommit mode, where a lock would end with its statement."""
        if not self.is_distributed:
            pooled: Any = self.connection.connection
            is_autocommit = pooled.autocommit if self.dialect is Dialect.POSTGRESQL else pooled.get_autocommit()
            if is_autocommit:
                return None
        return self.connection.get_transaction()

    @property
    def is_distributed(self) -> bool:
        """Whether the connection is part of a distributed transaction, whose sessions all share one connection."""
        checkout = checkout_of(self.connection)
        return checkout is not None and checkout.is_shared

    @property
    def has_numbered_parameters(self) -> bool:
        return self.connection.dialect.paramstyle == "numeric_dollar"

    def lock(self, table: str, sql: str, parameters: Sequence[object]) -> Sequence[Sequence[Any]]:
        checkout = checkout_of(self.connection)
        options = {"stream_results": False}
        # When the application locks a row in one session, coordlib's pool refuses the transaction's other sessions.
        # The application has not asked for this lock, so tell the pool not to refuse them because of it.
        locking = nullcontext() if checkout is None else checkout.locking_implicitly(table)
        with locking:
            return self.connection.exec_driver_sql(sql, tuple(parameters), execution_options=options).all()
