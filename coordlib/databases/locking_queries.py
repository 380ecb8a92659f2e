"""
The queries with which coordlib locks rows before an application reads them, in order to prevent lost updates.

This applies to the locked tables. `row_locks` finds the rows that a statement selects by key, and describes them as a
`Lookup`: a table, and the possible values of each key column as fragments of SQL.

A lock is taken by a query of its own, because FOR UPDATE cannot be added to an application's query that has aggregates
or outer joins.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final, Protocol

from coordlib.errors import ConfigError
from coordlib.sql.keys import PLACEHOLDER, Lookup, parameter_of
from coordlib.sql.lexer import Dialect

__all__ = ["OWN_QUERY_MARK", "OrmConnection", "build_select", "check_isolation", "lock_rows", "quote_name"]

# This ends each of our locking queries, so that `LockedTables.before_statement` can recognise and skip them.
OWN_QUERY_MARK: Final = "/* coordlib: locked table */"

# By default, PostgreSQL would wait for a lock forever. So a locking query also sets these timeouts until the end of the
# transaction, except for those that the application has already set.
_TIMEOUTS: Final = {
    "lock_timeout": "20s",  # web servers commonly kill a worker after 30 seconds
    # A request may lock a row on one connection, and then update it on a second one that has no `lock_timeout`. It
    # would wait for itself forever, unless the server closes the first connection for being idle. This limit is longer
    # than `lock_timeout`, so that in an ordinary wait the waiter fails, and not the holder. Limiting the second
    # connection instead would take a session setting in autocommit mode, which PgBouncer passes on to other clients.
    "idle_in_transaction_session_timeout": "60s",
}


def _build_timeout_condition(name: str, default: str) -> str:
    """Return an SQL condition that is always true, and sets the timeout `name` as a side effect."""
    value = f"coalesce(nullif(current_setting('{name}'), '0'), '{default}')"  # keep any value but '0' (no limit)
    return f"(SELECT set_config('{name}', {value}, true)) <> ''"


# Setting the timeouts in the WHERE clause of the locking query saves a round trip.
_SET_TIMEOUTS: Final = " AND ".join(_build_timeout_condition(name, default) for name, default in _TIMEOUTS.items())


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


def lock_rows(connection: OrmConnection, lookup: Lookup, parameters: Any) -> None:
    """
    Lock the rows of `lookup`, and raise `ConfigError` if the isolation level is not READ COMMITTED.

    The locking query needs no column of the rows. It selects the isolation level instead, which saves a round trip.
    """
    bound: list[object] = []  # the statement's parameters that the locking query uses, in its own order

    def bind(placeholder: re.Match[str]) -> str:
        """Add the placeholder's value to `bound`, and return the placeholder that the driver expects for it."""
        bound.append(parameter_of(placeholder, parameters))
        return f"${len(bound)}" if connection.has_numbered_parameters else "%s"

    dialect = connection.dialect
    if dialect is Dialect.POSTGRESQL:
        isolation = "current_setting('transaction_isolation')"
        mode = "NO KEY UPDATE"  # unlike UPDATE, this lets others insert rows with foreign keys to the locked ones
    else:
        isolation = "@@tx_isolation" if connection.is_mariadb else "@@transaction_isolation"
        mode = "UPDATE"
    query = PLACEHOLDER.sub(bind, build_select(isolation, lookup, dialect))
    if dialect is Dialect.POSTGRESQL and not connection.is_distributed:
        query += f" AND {_SET_TIMEOUTS}"
    # Lock the rows in the order of their keys, so that two such queries cannot deadlock.
    order = ", ".join(quote_name(column, dialect) for column in lookup.key)
    rows = connection.lock(lookup.source.table, f"{query} ORDER BY {order} FOR {mode} {OWN_QUERY_MARK}", bound)
    if rows:
        (level,) = rows[0]
        check_isolation(level)


def build_select(expression: str, lookup: Lookup, dialect: Dialect) -> str:
    """Return a query for the rows of `lookup`, such as `SELECT <expression> FROM "item" WHERE "id" IN (7, $1)`."""
    table = ".".join(quote_name(name, dialect) for name in (lookup.source.schema, lookup.source.table) if name)
    conditions = []
    for column, sql_values in lookup.key.items():
        value_list = ", ".join(sql_values)
        conditions.append(f"{quote_name(column, dialect)} IN ({value_list})")
    where = " AND ".join(conditions)
    return f"SELECT {expression} FROM {table} WHERE {where}"


def quote_name(name: str, dialect: Dialect) -> str:
    return f'"{name}"' if dialect is Dialect.POSTGRESQL else f"`{name}`"


def check_isolation(level: str) -> None:
    """Raise `ConfigError` unless `level` is some spelling of READ COMMITTED."""
    name = re.sub("[-_]", " ", level).upper()
    if name != "READ COMMITTED":
        raise ConfigError(
            f"locked tables need the isolation level READ COMMITTED, because at {name} a lock does not ensure that a "
            "request works on the latest rows. Set isolation_level in create_engine(), or in the OPTIONS of DATABASES"
        )
