"""
Keeping a transaction from writing through an engine that is not registered with `cluster.resource()`.

Such an engine commits independently, so an abort would not undo its writes. `guard_engines` patches the class of
SQLAlchemy's pooled connections, so that `databases.outside` checks their statements: it allows reads, and refuses
writes and locks. The guard applies to code inside a transaction, and to its *jobs*, which are the functions that it has
given to a thread pool. `coordlib.independent(engine)` exempts an engine.

An engine is identified by its `dialect` object, which is reachable from a pooled connection. Each `create_engine()`
makes a new one, which is shared only with the copies from `execution_options()`.

The guard applies to every program that has both transactions and SQLAlchemy, so it must not require SQLAlchemy 2.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final
from weakref import WeakSet

from sqlalchemy.engine import Engine

from coordlib.databases.cursors import STATEMENT_METHODS, GuardedCursor
from coordlib.databases.outside import OutsideConnection
from coordlib.databases.sqlalchemy import catalogue
from coordlib.errors import UsageError
from coordlib.patches.thread_pools import current_job
from coordlib.sql.statements import DRIVER_ACCESS, Dialect, Statement
from coordlib.txn.orms import CurrentTransaction

__all__ = ["guard_engines", "independent_dialects", "mark_as_independent"]

_REGISTERED: Final = "_coordlib"  # the attribute that `RegisteredEngine` sets on the dialect of its engine

independent_dialects: Final[WeakSet[object]] = WeakSet()  # the dialects of the engines that are exempt


def mark_as_independent(target: object) -> bool:
    """Exempt an engine from the guard. Return False if `target` is not an engine."""
    engine = getattr(target, "sync_engine", target)  # an AsyncEngine wraps an Engine
    if not isinstance(engine, Engine):
        return False
    if _REGISTERED in vars(engine.dialect):
        raise UsageError("a registered engine and its copies cannot be independent: call create_engine() again")
    independent_dialects.add(engine.dialect)
    return True


def guard_engines(find_transaction: Callable[[], CurrentTransaction | None]) -> None:
    """
    Guard SQLAlchemy's own pooled connections. A registered engine hands out a `pool.Checkout` instead.

    There are three ways to run a statement on a pooled connection, and each has a wrapper: a cursor, a method such as
    `execute()` that `__getattr__` forwards to the driver, and the driver's own connection.
    """

    def is_guarded(pooled: Any) -> bool:
        """Return True if the caller is in a transaction or in one of its jobs, and the engine is not exempt."""
        if find_transaction() is None and current_job.get() is None:
            return False
        return pooled._pool._dialect not in independent_dialects

    def running(pooled: Any, statement: Statement) -> AbstractContextManager[None]:
        """Return a context manager in which `statement` may run, or raise `UsageError` if it is refused."""
        return _describe(pooled).running(statement, find_transaction())

    def wrap_cursor(original: Callable[..., Any]) -> Callable[..., Any]:
        def cursor(pooled: Any, *arguments: Any, **options: Any) -> Any:
            opened = original(pooled, *arguments, **options)
            if not is_guarded(pooled):
                return opened
            return GuardedCursor(pooled, _describe(pooled).dialect, lambda: opened, partial(running, pooled))

        return cursor

    def wrap_getattr(original: Callable[..., Any]) -> Callable[..., Any]:
        def get(pooled: Any, name: str) -> Any:
            attribute = original(pooled, name)
            if name == "commit" and is_guarded(pooled):
                # This version of `commit` first checks for writes that have bypassed the wrappers.
                return partial(_describe(pooled).commit, find_transaction())
            if name in STATEMENT_METHODS and is_guarded(pooled):
                return getattr(pooled.cursor(), name)  # the method of a guarded cursor, from `wrap_cursor`
            return attribute

        return get

    def wrap_driver(original: Callable[..., Any]) -> Callable[..., Any]:
        def get(pooled: Any) -> Any:
            # A registered engine is exempt here, because its `Checkout` reads this attribute after its own checks.
            if _REGISTERED in vars(pooled._pool._dialect) or not is_guarded(pooled):
                return original(pooled)
            # coordlib cannot see what is done with the driver's connection, so obtaining it counts as a write.
            with running(pooled, DRIVER_ACCESS):
                return original(pooled)

        return get

    catalogue.SQLALCHEMY_CURSOR.install(wrap_cursor)
    catalogue.SQLALCHEMY_SHORTCUTS.install(wrap_getattr)
    catalogue.SQLALCHEMY_DRIVER.install(wrap_driver)
    catalogue.SQLALCHEMY_OLD_DRIVER.install(wrap_driver)


def _describe(pooled: Any) -> OutsideConnection:
    """Describe a pooled connection, with the reason why it is not part of the transaction and the remedy."""
    dialect = pooled._pool._dialect
    name = getattr(dialect, "name", "a database")  # a pool can be used without an engine
    problem = f"this engine for {name} is not registered"
    remedy = "Register it with cluster.resource(), or exempt it with coordlib.independent(engine)"
    if _REGISTERED in vars(dialect):
        problem = "this connection was opened before its engine was registered"
        remedy = "Close it"
    # `Dialect` is coordlib's name for the flavour of SQL. SQLAlchemy's `dialect` object only identifies the engine.
    return OutsideConnection(
        pooled.dbapi_connection, dialect=Dialect.named(name), database=dialect, problem=problem, remedy=remedy
    )
