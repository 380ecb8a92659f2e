"""
A wrapper for DB-API cursors that lets coordlib check each statement before the driver runs it.

The SQLAlchemy adapter hands out these cursors in place of the driver's, together with a *guard*. That is a function
which receives the description of a statement. It either refuses the statement by raising an error, or returns a context
manager to run it in. A *guarded connection* is the ORM's connection object whose `cursor()` returns such a wrapper.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import cached_property, partial
from typing import Any, Final, Self

from coordlib.sql.statements import OPAQUE, Dialect, Statement, describe

__all__ = ["STATEMENT_METHODS", "GuardedCursor", "call_sql"]

STATEMENT_METHODS: Final = ("execute", "executemany", "executescript", "copy", "copy_expert", "stream")
"""The methods of the drivers' cursors whose first argument is SQL."""

_OPAQUE_METHODS: Final = ("callproc", "copy_from", "copy_to")
"""The methods that run a statement whose text is not available."""


def call_sql(procname: str, parameters: Any) -> str:
    """Return a statement that stands for `callproc(procname, parameters)`, and reveals the settings that it changes."""
    placeholders = ", ".join("%s" for _ in parameters or ())
    return f"CALL {procname}({placeholders})"


class GuardedCursor:
    """
    A DB-API cursor that runs each statement inside `guard(statement)`.

    Args:
        connection: The guarded connection that has created the cursor.
        open_cursor: Returns the driver's cursor, or raises an error to refuse it. It is not called until the cursor is
            first used, because SQLAlchemy would wrap an error from `connection.cursor()` in a `StatementError`.
        before_fetch: Called before rows are fetched.
    """

    def __init__(
        self,
        connection: object,
        dialect: Dialect,
        open_cursor: Callable[[], Any],
        guard: Callable[[Statement], AbstractContextManager[None]],
        before_fetch: Callable[[], None] | None = None,
    ) -> None:
        self._guarded_connection = connection
        self._dialect = dialect
        self._open_cursor = open_cursor
        self._guard = guard
        self._before_fetch = before_fetch

    @cached_property
    def _driver_cursor(self) -> Any:
        return self._open_cursor()

    @property
    def connection(self) -> Any:
        return _ConnectionOfCursor(self._driver_cursor.connection, self._guarded_connection)

    def _run(self, method: str, /, *arguments: Any, **options: Any) -> Any:
        cursor = self._driver_cursor
        statement = OPAQUE  # without its text, we must assume that the statement may write
        if arguments and method in STATEMENT_METHODS:
            sql = arguments[0]
            has_parameters = method == "execute" and len(arguments) > 1
            parameters = arguments[1] if has_parameters else None
            statement = describe(sql, self._dialect, parameters)
        elif arguments and method == "callproc":
            parameters = arguments[1] if len(arguments) > 1 else None
            statement = describe(call_sql(arguments[0], parameters), self._dialect, parameters)
        with self._guard(statement):
            result = getattr(cursor, method)(*arguments, **options)
        return self if result is cursor else result  # chained calls must stay guarded

    def close(self) -> None:
        # The cached property is only in `vars` once the driver's cursor is open. Do not open one just to close it.
        if "_driver_cursor" in vars(self):
            self._driver_cursor.close()

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._driver_cursor, name)
        if self._before_fetch is not None and name.startswith("fetch"):
            self._before_fetch()
        if name in STATEMENT_METHODS or name in _OPAQUE_METHODS:
            return partial(self._run, name)
        return attribute

    def __setattr__(self, name: str, value: object) -> None:
        """
        Set a private attribute on this wrapper, and a public one, such as `arraysize`, on the driver's cursor.
        """
        if name.startswith("_"):
            super().__setattr__(name, value)
        else:
            setattr(self._driver_cursor, name, value)

    def __iter__(self) -> Iterator[Any]:
        yield from self._driver_cursor

    def __next__(self) -> Any:
        return next(self._driver_cursor)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _ConnectionOfCursor:
    """
    The value of `cursor.connection`.

    Its data and its `get_*` methods, which tracing libraries use, come from the driver's connection. All other methods
    come from the guarded connection, so that the application cannot bypass the guard.
    """

    __slots__ = ("_driver", "_guarded")

    def __init__(self, driver: object, guarded: object) -> None:
        self._driver = driver
        self._guarded = guarded

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._driver, name)
        if callable(attribute) and not name.startswith("get_"):
            return getattr(self._guarded, name)
        return attribute
