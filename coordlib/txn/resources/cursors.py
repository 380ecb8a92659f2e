"""psycopg cursors that notice statements which may have written. They read it from the tags of the server's answers.

This is a cheap heuristic: a SELECT that calls a writing function looks read-only. So a caller must also work with a wrong
guess.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, Self

import psycopg

__all__ = ["AsyncCursor", "Cursor", "begin_watch", "has_written", "install"]

_READS: Final = frozenset(
    ("SELECT", "SHOW", "SET", "FETCH", "DECLARE", "CLOSE", "SAVEPOINT", "RELEASE", "EXPLAIN")
)
_HAS_WRITTEN: Final = "_coordlib_has_written"
"""An attribute of a connection."""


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


def _note(cursor: Any) -> None:
    message = cursor.statusmessage  # None in a pipeline, where it is not known yet
    if message is None or message.partition(" ")[0] not in _READS:
        cursor.connection.__dict__[_HAS_WRITTEN] = True


def _note_written(cursor: Any) -> None:
    cursor.connection.__dict__[_HAS_WRITTEN] = True


class Cursor(psycopg.Cursor[Any]):
    """See `psycopg.Cursor`."""

    def execute(self, query: Any, params: Any = None, **options: Any) -> Self:
        super().execute(query, params, **options)
        _note(self)
        return self

    def executemany(self, query: Any, params_seq: Iterable[Any], **options: Any) -> None:
        _note_written(self)
        super().executemany(query, params_seq, **options)

    def copy(self, *args: Any, **options: Any) -> Any:
        _note_written(self)
        return super().copy(*args, **options)


class AsyncCursor(psycopg.AsyncCursor[Any]):
    """See `psycopg.AsyncCursor`."""

    async def execute(self, query: Any, params: Any = None, **options: Any) -> Self:
        await super().execute(query, params, **options)
        _note(self)
        return self

    async def executemany(self, query: Any, params_seq: Iterable[Any], **options: Any) -> None:
        _note_written(self)
        await super().executemany(query, params_seq, **options)

    def copy(self, *args: Any, **options: Any) -> Any:
        _note_written(self)
        return super().copy(*args, **options)
