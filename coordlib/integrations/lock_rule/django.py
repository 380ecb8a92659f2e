"""
Watching the statements and the commits of Django's connections.

Django has no hook before a commit or after a rollback, and `execute_wrapper()` cannot reach the connections that other
threads have already opened. So this module wraps public methods.

`TestCase` never commits. There, the application's outermost `atomic()` block stands for the transaction, so that locks
behave as they would in production.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final
from weakref import proxy

from coordlib.api.locks import kept
from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.holds import row_locks
from coordlib.api.locks.rows import UNSEEN, Snapshot, WatchedStatements, snapshot_after
from coordlib.databases.django.catalogue import DJANGO
from coordlib.errors import CoordError
from coordlib.patches import Function, PatchSet, When
from coordlib.sql.lexer import Dialect, text_of

# isort: split
from django.db import Error

__all__ = ["PATCHES"]

PATCHES: Final = PatchSet(DJANGO, When.LOCKS)
_on_cursor: Final = partial(PATCHES.wrapper, "django.db.backends.utils", is_essential=False)
_on_connection: Final = partial(PATCHES.wrapper, "django.db.backends.base.base", is_essential=False)

# The attribute of Django's connection that has its `_Transaction`. Until that meets a lock, it has its snapshot.
_WATCHED: Final = "coordlib_transaction"
_DRIVER_METHODS: Final = frozenset({"copy", "copy_expert", "copy_from", "executescript", "stream"})


class _Transaction(WatchedStatements):
    """The transaction that is open on `db`, one of Django's connections."""

    def __init__(self, db: Any, snapshot: Snapshot | None) -> None:
        super().__init__(threading.get_ident(), Dialect.named(db.vendor), snapshot)
        self._db = proxy(db)
        self._driver_connection = db.connection

    @property
    def is_open(self) -> bool:
        return getattr(self._db, _WATCHED) is self and self._db.connection is self._driver_connection


class _BlockInTest(_Transaction):
    """The application's outermost `atomic()` block inside a `TestCase`. `depth` blocks of the test are around it."""

    def __init__(self, db: Any, depth: int) -> None:
        super().__init__(db, None)
        # A decorator enters the same block at each call, so only the savepoint identifies it.
        self.savepoint = db.savepoint_ids[len(db.savepoint_ids) - len(db.atomic_blocks) + depth]

    def needs(self, lock: Acquisition) -> bool:
        return self.is_open and super().needs(lock)

    @property
    def is_open(self) -> bool:
        # A block without a savepoint never counts, because nothing would report its end.
        is_inside = self.savepoint is not None and self.savepoint in self._db.savepoint_ids
        return is_inside and super().is_open


def _current_transaction(db: Any) -> _Transaction | None:
    """Return the application's transaction on a connection that is not in autocommit mode, if it has one."""
    joining = getattr(db, "coordlib", None)  # see `databases.django.internals.Connection`
    if joining is not None and joining.owner is not None:
        return None
    state = getattr(db, _WATCHED, UNSEEN)
    if isinstance(state, _Transaction):
        if state.is_open:
            return state
        kept.end(state)  # as when a block in a test has been left
        state = None
    depth = max((index + 1 for index, block in enumerate(db.atomic_blocks) if block._from_testcase), default=0)
    if depth == 0:
        transaction: _Transaction | None = _Transaction(db, state)
    else:
        transaction = _BlockInTest(db, depth) if len(db.atomic_blocks) > depth else None
    setattr(db, _WATCHED, transaction)
    return transaction


def _note_statement(cursor: Any, sql: object) -> _Transaction | None:
    """Report a statement that is about to run, and return its transaction if that is being watched."""
    db = cursor.db
    text = sql if type(sql) is str else text_of(sql)
    state = getattr(db, _WATCHED, UNSEEN)
    if (state is None or type(state) is tuple) and not row_locks():
        setattr(db, _WATCHED, snapshot_after(state, text, Dialect.named(db.vendor)))
        return None
    transaction = _current_transaction(db)
    if transaction is not None:
        transaction.note_statement(text, row_locks(transaction.used_locks), partial(_ask, db))
    return transaction


def _ask(db: Any, query: str) -> Sequence[object]:
    """Run a statement on the driver's cursor, so that Django's query log and `assertNumQueries` do not see it."""
    db.validate_no_broken_transaction()
    with db.wrap_database_errors, db.connection.cursor() as cursor:
        cursor.execute(query)
        row: Sequence[object] = cursor.fetchone() if cursor.description else ()
        return row


@_on_cursor("CursorWrapper.execute", reason="Notices reads and writes under a lock.")
def _wrap_execute(execute: Function) -> Function:
    def watched(cursor: Any, /, sql: object, *arguments: Any, **options: Any) -> Any:
        if cursor.db.autocommit:
            return execute(cursor, sql, *arguments, **options)
        transaction = _note_statement(cursor, sql)
        # A named cursor runs its query only when the rows are fetched.
        if transaction is None or not transaction.awaits_result or getattr(cursor.cursor, "name", None):
            return execute(cursor, sql, *arguments, **options)
        try:
            result = execute(cursor, sql, *arguments, **options)
        except Error:
            transaction.note_failure(text_of(sql))
            raise
        transaction.note_result(text_of(sql), cursor.cursor, partial(_ask, cursor.db))
        if transaction.is_ending:
            _note_end(cursor.db)
        return result

    return watched


@_on_cursor("CursorWrapper.executemany", reason="Does the same.")
def _wrap_executemany(execute: Function) -> Function:
    def watched(cursor: Any, /, sql: object, *arguments: Any, **options: Any) -> Any:
        if not cursor.db.autocommit:
            _note_statement(cursor, sql)
        return execute(cursor, sql, *arguments, **options)

    return watched


@_on_cursor("CursorWrapper.callproc", reason="Does the same for a stored procedure.")
def _wrap_callproc(callproc: Function) -> Function:
    def watched(cursor: Any, /, procname: str, *arguments: Any, **options: Any) -> Any:
        if not cursor.db.autocommit:
            _note_statement(cursor, f"CALL {procname}()")
        return callproc(cursor, procname, *arguments, **options)

    return watched


@_on_cursor("CursorWrapper.__getattr__", reason="Does the same for the driver's own methods, such as `copy`.")
def _wrap_getattr(get: Function) -> Function:
    def call(cursor: Any, name: str, /, *arguments: Any, **options: Any) -> Any:
        if not cursor.db.autocommit:
            has_text = arguments and name != "copy_from"
            _note_statement(cursor, arguments[0] if has_text else "COPY ... FROM")
        return get(cursor, name)(*arguments, **options)

    def watched(cursor: Any, name: str) -> Any:
        attribute = get(cursor, name)
        return partial(call, cursor, name) if name in _DRIVER_METHODS else attribute

    return watched


@_on_cursor("CursorDebugWrapper.debug_sql", reason="Does the same for `copy` with `DEBUG`, which bypasses that method.")
def _wrap_debug_sql(debug_sql: Function) -> Function:
    def watched(cursor: Any, /, sql: object = None, *arguments: Any, **options: Any) -> Any:
        if not arguments and not options and not cursor.db.autocommit:  # `execute` and `executemany` pass more
            _note_statement(cursor, sql)
        return debug_sql(cursor, sql, *arguments, **options)

    return watched


def _check_commit(db: Any, check: Callable[[], None], roll_back: Callable[[], None]) -> None:
    try:
        check()
    except CoordError:
        try:
            roll_back()  # `atomic()` does this only after a DatabaseError
        except Error:
            db.close()
        raise


def _before_commit(db: Any) -> None:
    transaction = getattr(db, _WATCHED, None)
    if type(transaction) is _Transaction and transaction.is_open:
        _check_commit(db, partial(transaction.begin_commit, partial(_ask, db)), db.rollback)


def _note_end(db: Any) -> None:
    transaction = getattr(db, _WATCHED, None)
    setattr(db, _WATCHED, None)
    if isinstance(transaction, _Transaction):
        kept.end(transaction)


@_on_connection("BaseDatabaseWrapper.commit", reason="Refuses the commit if a lock was lost, and releases kept locks.")
def _wrap_commit(commit: Function) -> Function:
    def checked(db: Any, /, *arguments: Any, **options: Any) -> Any:
        if db.in_atomic_block:  # Django refuses the call, and the transaction continues
            return commit(db, *arguments, **options)
        _before_commit(db)
        result = commit(db, *arguments, **options)
        _note_end(db)
        return result

    return checked


@_on_connection("BaseDatabaseWrapper.set_autocommit", reason="Does the same, because this commits in MySQL and SQLite.")
def _wrap_set_autocommit(set_autocommit: Function) -> Function:
    def checked(db: Any, /, autocommit: bool, *arguments: Any, **options: Any) -> Any:
        is_boundary = (autocommit or db.autocommit) and not db.in_atomic_block
        if is_boundary:
            _before_commit(db)
        result = set_autocommit(db, autocommit, *arguments, **options)
        if is_boundary or not hasattr(db, _WATCHED):
            _note_end(db)
        return result

    return checked


@_on_connection("BaseDatabaseWrapper.savepoint_commit", reason="Does the same for the outermost block in a `TestCase`.")
def _wrap_savepoint_commit(release: Function) -> Function:
    def checked(db: Any, /, sid: str, *arguments: Any, **options: Any) -> Any:
        transaction = getattr(db, _WATCHED, None)
        if type(transaction) is _BlockInTest and transaction.savepoint == sid:
            _check_commit(db, transaction.check_commit, partial(db.savepoint_rollback, sid))
        return release(db, sid, *arguments, **options)

    return checked


@_on_connection("BaseDatabaseWrapper.rollback", reason="Releases the locks that were kept for the transaction.")
def _wrap_rollback(rollback: Function) -> Function:
    def watched(db: Any, /, *arguments: Any, **options: Any) -> Any:
        result = rollback(db, *arguments, **options)
        _note_end(db)
        return result

    return watched


_on_connection("BaseDatabaseWrapper.close", reason="Does the same.")(_wrap_rollback)
