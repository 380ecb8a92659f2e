"""
Watching the statements and the commits of SQLAlchemy's connections. This does not need `sqlalchemy.orm`.

The events of the dialect report the statements. Listening for `begin` or `commit` would slow down every query, so the
beginning and the end of a transaction are patches.

A test may *join* its sessions to a transaction that it began on a connection, and that it will roll back. A joined
session's transaction then stands for the real one, so that locks behave as they would in production. The real one keeps
no locks, and is checked only if it does commit.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import closing, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from coordlib.api.locks import kept
from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.holds import row_locks
from coordlib.api.locks.rows import UNSEEN, Snapshot, WatchedStatements, WatchedTransaction, snapshot_after
from coordlib.databases.sqlalchemy.catalogue import SQLALCHEMY
from coordlib.errors import CoordError, UsageError
from coordlib.patches import Function, PatchSet, PrivateName, When
from coordlib.sql.lexer import Dialect
from coordlib.sql.snapshots import first_word
from coordlib.sql.vocabulary import ROW_CHANGES

# isort: split
from sqlalchemy import event
from sqlalchemy.engine import Connection, Engine, ExceptionContext, RootTransaction, TwoPhaseTransaction
from sqlalchemy.util import await_only

__all__ = [
    "PATCHES",
    "SESSION",
    "check_commit",
    "check_write",
    "end",
    "ignored_locks",
    "install",
    "is_awaited",
    "note_flush",
    "restart_joined",
    "takes_part",
]

PATCHES: Final = PatchSet(SQLALCHEMY, When.LOCKS)
_on_transaction: Final = partial(PATCHES.wrapper, "sqlalchemy.engine", is_essential=False)
IS_AUTOCOMMIT: Final = PrivateName(
    SQLALCHEMY,
    "sqlalchemy.engine",
    "Connection._is_autocommit_isolation",
    "Tells whether a write under a lock needs a commit.",
    is_essential=False,
)

# The attribute of a `Connection` that has its latest real `_Transaction`. Until that meets a lock or a joined session,
# it has its snapshot or None.
_WATCHED: Final = "coordlib_transaction"

SESSION: Final = "coordlib_session"
"""The attribute of a `Connection` that has the `id` of the session that has opened it, if any."""

ignored_locks: Final = ContextVar[Sequence[Acquisition]]("coordlib_ignored_locks", default=())
"""The locks that the caller's statements have nothing to do with, although it holds them."""


class _Transaction(WatchedStatements):
    """
    A real transaction on a connection, or that of a joined session.

    Attributes:
        joined: The transaction that stands for this one, once a session has joined it.
    """

    joined: _Transaction | None = None

    def __init__(self, connection: Connection, snapshot: Snapshot | None) -> None:
        super().__init__(getattr(connection, SESSION, id(connection)), Dialect.named(connection.dialect.name), snapshot)

    def may_commit(self, lock: Acquisition) -> bool:
        return self.joined is None and super().may_commit(lock)


def is_awaited() -> bool:
    """Return True if the caller runs inside an awaited method of an `AsyncSession` or an `AsyncConnection`."""
    greenlet = sys.modules.get("greenlet")
    return greenlet is not None and type(greenlet.getcurrent()).__module__.startswith("sqlalchemy.")


def end(transaction: WatchedTransaction) -> None:
    """Release the locks that were kept for a transaction, without blocking the event loop of an `AsyncSession`."""
    kept.end(transaction, (lambda node, operation: await_only(node.arun(operation))) if is_awaited() else None)


def install() -> None:
    PATCHES.install()
    event.listen(Engine, "do_execute", _note_statement)
    event.listen(Engine, "do_executemany", _note_statement)
    event.listen(Engine, "do_execute_no_params", lambda cursor, sql, context: _note_statement(cursor, sql, (), context))
    event.listen(Engine, "handle_error", _note_error)


def _current_transaction(connection: Connection) -> _Transaction | None:
    if connection.get_transaction() is None:
        return None
    state = getattr(connection, _WATCHED, UNSEEN)
    if type(state) is _Transaction:
        return state
    transaction = _Transaction(connection, state)
    setattr(connection, _WATCHED, transaction)
    return transaction


def restart_joined(connection: Connection, *, is_end: bool) -> None:
    """Record that a joined session has begun or ended its transaction."""
    real = _current_transaction(connection)
    if real is None:
        return
    if real.joined is not None:
        if real.joined.has_writes and not is_end:  # they belong to another joined session, which is still open
            return
        end(real.joined)
    real.joined = _Transaction(connection, None)
    real.shared_reads = WeakKeyDictionary()  # a test's snapshot must not count against the application


def check_commit(connection: Connection, *, is_joined: bool) -> None:
    """Raise an error if a session must not commit its work on `connection`."""
    real = getattr(connection, _WATCHED, None)
    if type(real) is _Transaction:
        transaction = real.joined if is_joined else real
        (transaction or real).check_commit()


def note_flush(connection: Connection, locks: list[Acquisition]) -> None:
    """Record that a session has flushed changes that it made under `locks`, whose blocks have ended."""
    real = _current_transaction(connection)
    if real is not None and _commits_later(connection):
        for transaction in filter(None, (real, real.joined)):
            transaction.note_write(locks)
        (real.joined or real).kept.update(locks)


def check_write(connection: Connection, lock: Acquisition) -> None:
    """Raise `UsageError` if a write under `lock` would be refused."""
    real = getattr(connection, _WATCHED, None)
    if type(real) is _Transaction:
        (real.joined or real).refuse_stale_write([lock])


def _note_statement(cursor: Any, sql: str, parameters: object, context: Any) -> None:
    if context is None:
        return
    connection = context.root_connection
    state = getattr(connection, _WATCHED, UNSEEN)
    if type(state) is not _Transaction and not row_locks():
        setattr(connection, _WATCHED, snapshot_after(state, sql, Dialect.named(connection.dialect.name)))
        return
    real = _current_transaction(connection)
    if real is None:
        return
    locks = [lock for lock in row_locks(real.used_locks) if lock not in ignored_locks.get()]
    if locks and not _commits_later(connection):
        if first_word(sql) in ROW_CHANGES and not takes_part(connection):
            real.refuse_second_session(locks)
        locks = []
    ask = partial(_ask, connection)
    if real.joined is None:
        real.note_statement(sql, locks, ask)
    else:
        if first_word(sql) in ("commit", "end"):
            real.check_commit()
        real.joined.ignore_snapshot_before_request()
        real.joined.note_statement(sql, locks, ask)
        with suppress(UsageError):  # it is raised again if the real transaction commits
            real.note_statement(sql, locks, ask)
    # A listener on the engine would slow down every query.
    if _awaiting_result(connection) and not event.contains(connection, "after_cursor_execute", _note_result):
        event.listen(connection, "after_cursor_execute", _note_result)


def _awaiting_result(connection: Connection | None) -> list[_Transaction]:
    real = getattr(connection, _WATCHED, None)
    if type(real) is not _Transaction:
        return []
    return [transaction for transaction in (real, real.joined) if transaction and transaction.awaits_result]


def _note_result(connection: Connection, cursor: Any, sql: str, _: object, context: Any, is_many: bool) -> None:
    for transaction in _awaiting_result(connection):
        # In these cases, the cursor has only part of the result.
        if is_many or context is None or context.execution_options.get("stream_results"):
            transaction.settle(has_written=True)
        else:
            transaction.note_result(sql, cursor, partial(_ask, connection))
        if transaction.is_ending:
            _note_end(connection)


def _note_error(error: ExceptionContext) -> None:
    for transaction in _awaiting_result(error.connection):
        if getattr(error.execution_context, "executemany", True):  # the earlier rows may have been written
            transaction.settle(has_written=True)
        else:
            transaction.note_failure(error.statement or "")


def _note_end(connection: Connection) -> None:
    real = getattr(connection, _WATCHED, None)
    setattr(connection, _WATCHED, None)
    if type(real) is _Transaction:
        end(real.joined or real)


def _ask(connection: Connection, query: str) -> Sequence[object]:
    with closing(connection.connection.cursor()) as cursor:  # the statement's own may be a server-side cursor
        cursor.execute(query)
        row: Sequence[object] = cursor.fetchall()[0]
        return row


def takes_part(bind: Engine | Connection) -> bool:
    """Return True if the database takes part in the caller's coordlib transaction."""
    registered = getattr(bind.dialect, "_coordlib", None)  # see `databases.sqlalchemy.registered`
    if registered is None:
        return False
    transaction = registered.find_transaction()
    return transaction is not None and registered.resource_in(transaction) is not None


def _commits_later(connection: Connection) -> bool:
    """Return False if the connection is in autocommit mode, or takes part in one of coordlib's transactions."""
    pooled = connection.connection
    if IS_AUTOCOMMIT.read(connection, bool)():
        return False
    if hasattr(type(pooled), "is_shared"):  # a registered engine, which must not hand out the driver's methods
        return not (getattr(pooled, "is_shared", False) or takes_part(connection))
    # The application may have set the mode in the driver, without telling SQLAlchemy.
    if hasattr(pooled, "get_autocommit"):
        return not pooled.get_autocommit()
    if connection.dialect.name == "sqlite" and getattr(pooled, "isolation_level", "") is None:
        return bool(getattr(pooled, "in_transaction", True))  # a listener may have sent BEGIN
    return getattr(pooled, "autocommit", False) is not True


@_on_transaction("RootTransaction.__init__", reason="Notices that a transaction begins, and so has no snapshot yet.")
def _wrap_begin(begin: Function) -> Function:
    def watched(root: RootTransaction, /, connection: Connection, *arguments: Any, **options: Any) -> None:
        setattr(connection, _WATCHED, None)
        begin(root, connection, *arguments, **options)

    return watched


@_on_transaction("RootTransaction.commit", reason="Refuses the commit if a lock was lost, and releases kept locks.")
def _wrap_commit(commit: Function) -> Function:
    def checked(root: RootTransaction, /, *arguments: Any, **options: Any) -> None:
        real = getattr(root.connection, _WATCHED, None)
        if root.is_active and type(real) is _Transaction:
            try:
                # A prepared transaction has checked its constraints, and must run no further statement.
                real.begin_commit(None if isinstance(root, TwoPhaseTransaction) else root.connection.exec_driver_sql)
            except CoordError:
                # As after any failed commit, the application or its `with` block still has to end the transaction.
                with suppress(Exception):
                    root.connection.dialect.do_rollback(root.connection.connection)
                raise
        commit_and_release(root, *arguments, **options)

    commit_and_release = _wrap_end(commit)
    return checked


@_on_transaction("RootTransaction.rollback", reason="Releases the locks that were kept for the transaction.")
def _wrap_end(finish: Function) -> Function:
    def watched(root: RootTransaction, /, *arguments: Any, **options: Any) -> None:
        was_active = root.is_active
        try:
            finish(root, *arguments, **options)
        finally:
            if was_active:
                _note_end(root.connection)

    return watched


_on_transaction("RootTransaction.close", reason="Does the same.")(_wrap_end)
