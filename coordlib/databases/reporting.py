"""Reporting an ORM's statements to their transaction, which has to know what a rollback undoes. See `txn.effects`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from coordlib.databases.base import sqlstate_of
from coordlib.sql.statements import Statement
from coordlib.txn.savepoints import Savepoints

__all__ = ["is_duplicate_key", "reporting"]

_UNIQUE_VIOLATION: Final = "23505"  # PostgreSQL's SQLSTATE
_DUPLICATE_ENTRY: Final = 1062  # the error number of MariaDB and MySQL
_SQLALCHEMY_SAVEPOINT: Final = "sa_savepoint_"  # the beginning of the names that SQLAlchemy gives its savepoints


@contextmanager
def reporting(
    savepoints: Savepoints, connection: object, database: str, statement: Statement, sql: str = ""
) -> Iterator[None]:
    """Report the `statement` that the block runs on `connection`. See `Effects.note_statement`."""
    effect = savepoints.effects.note_statement(connection, database, statement, sql)
    try:
        yield
    except Exception as error:
        savepoints.effects.note_failure(connection, effect, is_duplicate=is_duplicate_key(error))
        raise
    match statement.savepoint:
        case ("savepoint", name):
            savepoints.begin(connection, name)
        case ("release", name):
            savepoints.release(connection, name)
        case ("rollback", name):
            savepoints.roll_back(connection, name)
            # In SQL, the savepoint continues. SQLAlchemy never releases it, so those of a loop would pile up.
            if not name.startswith(_SQLALCHEMY_SAVEPOINT):
                savepoints.begin(connection, name)


def is_duplicate_key(error: BaseException) -> bool:
    """Return True if a driver's `error`, or Django's wrapper for it, says that a row with the same key exists."""
    errors = filter(None, (error, error.__cause__))
    return any(sqlstate_of(each) == _UNIQUE_VIOLATION or each.args[:1] == (_DUPLICATE_ENTRY,) for each in errors)
