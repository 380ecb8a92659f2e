"""psycopg cursors that notice statements which may have written. They read it from the tags of the server's answers.

This is a cheap heuristic: a SELECT that calls a writing function looks read-only. So a caller must also work with a wrong
guess. The cursors also refuse a connection that is idle in the pool, if the application has kept it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, Self

import psycopg

from coordlib.txn.resources.common import HAS_ENDED

__all__ = ["AsyncCursor", "Cursor", "begin_watch", "has_written", "install", "mark_idle", "mark_lent"]

_READS: Final = frozenset(
    ("SELECT", "SHOW", "SET", "FETCH", "DECLARE", "CLOSE", "SAVEPOINT", "RELEASE", "EXPLAIN")
)
_HAS_WRITTEN: Final = "_coordlib_has_written"
"""Attribute of a connection: True or False; None while it is idle in the pool."""


def install(connection: Any) -> None:
    """Let a new connection make these cursors, unless the application has set others."""
    if connection.cursor_factory is psycopg.Cursor:
        connection.cursor_factory = Cursor
    elif connection.cursor_factory is psycopg.AsyncCursor:
        connection.cursor_factory = AsyncCursor


def begin_watch(connection: Any) -> None:
    """Notice writes from now on. Without our cursors, a connection counts as one that has written."""
    connection.__dict__[_HAS_WRITTEN] = connection.cursor_factory not in (Cursor, AsyncCursor)


def has_written(connection: Any) -> bool:
    """Whether the connection may have written since `begin_watch`."""
    return bool(connection.__dict__.get(_HAS_WRITTEN, True))


def mark_idle(connection: Any) -> None:
    """Refuse statements until `mark_lent`."""
    connection.__dict__[_HAS_WRITTEN] = None


def mark_lent(connection: Any) -> None:
    connection.__dict__.pop(_HAS_WRITTEN, None)


def _check_lent(cursor: Any) -> None:
    if cursor.connection.__dict__.get(_HAS_WRITTEN, True) is None:
        raise psycopg.ProgrammingError(HAS_ENDED)


def _note(cursor: Any) -> None:
    message = cursor.statusmessage  # None in a pipeline, where it is not known yet
    if message is None or message.partition(" ")[0] not in _READS:
        cursor.connection.__dict__[_HAS_WRITTEN] = True


def _note_written(cursor: Any) -> None:
    cursor.connection.__dict__[_HAS_WRITTEN] = True


class Cursor(psycopg.Cursor[Any]):
    """See `psycopg.Cursor`."""

    def execute(self, query: Any, params: Any = None, **options: Any) -> Self:
        _check_lent(self)
        super().execute(query, params, **options)
        _note(self)
        return self

    def executemany(self, query: Any, params_seq: Iterable[Any], **options: Any) -> None:
        _check_lent(self)
        _note_written(self)
        super().executemany(query, params_seq, **options)

    def copy(self, *args: Any, **options: Any) -> Any:
        _check_lent(self)
        _note_written(self)
        return super().copy(*args, **options)


class AsyncCursor(psycopg.AsyncCursor[Any]):
    """See `psycopg.AsyncCursor`."""

    async def execute(self, query: Any, params: Any = None, **options: Any) -> Self:
        _check_lent(self)
        await super().execute(query, params, **options)
        _note(self)
        return self

    async def executemany(self, query: Any, params_seq: Iterable[Any], **options: Any) -> None:
        _check_lent(self)
        _note_written(self)
        await super().executemany(query, params_seq, **options)

    def copy(self, *args: Any, **options: Any) -> Any:
        _check_lent(self)
        _note_written(self)
        return super().copy(*args, **options)
