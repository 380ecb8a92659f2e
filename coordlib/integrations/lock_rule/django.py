"""
Watching the statements and the commits of Django's connections.

Django has no hook before a commit or after a rollback, and `execute_wrapper()` cannot reach the connections that other
threads have already opened. So this module wraps public methods.

`TestCase` never commits. There, the application's outermost `atomic()` block stands for the transaction, so that a test
is refused whatever would be refused in production.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final
from weakref import proxy

from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.holds import row_locks
from coordlib.api.locks.rows import UNSEEN, Snapshot, WatchedStatements, snapshot_after
from coordlib.databases.django.catalogue import DJANGO
from coordlib.errors import CoordError
from coordlib.patches import Function, PatchSet, When
from coordlib.sql.lexer import Dialect, text_of
from coordlib.sql.snapshots import first_word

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
        super().__init__(Dialect.named(db.vendor), snapshot)
        self._db = proxy(db)
        self._alias = db.alias
        self._driver_connection = db.connection

    @property
    def is_open(self) -> bool:
        return getattr(self._db, _WATCHED) is self and self._db.connection is self._driver_connection

    def would_commit(self, lock: Acquisition) -> bool:
        return self.is_open and not self._db.needs_rollback

    def describe(self) -> str:
        if self._db.settings_dict["ATOMIC_REQUESTS"]:
            return f"the transaction of Django's database {self._alias!r}, which has ATOMIC_REQUESTS,"
        if self._db.settings_dict["AUTOCOMMIT"] and self._db.commit_on_exit and self._db.in_atomic_block:
            return f"the enclosing atomic() block of Django's database {self._alias!r}"
        return f"the transaction of Django's database {self._alias!r}"

    def remedy(self, name: str) -> str:
        using = "" if self._alias == "default" else f"using={self._alias!r}"
        remedy = (
            "Take the lock before any atomic() block, including those of get_or_create() and the admin: "
            f"`with cluster.lock({name!r}), transaction.atomic({using}):`"
        )
        if self._db.settings_dict["ATOMIC_REQUESTS"]:
            remedy += f", in a view with @transaction.non_atomic_requests({using})"
        return remedy


class _BlockInTest(_Transaction):
    """The application's outermost `atomic()` block inside a `TestCase`. `depth` blocks of the test are around it."""

    def __init__(self, db: Any, depth: int) -> None:
        super().__init__(db, None)
        self._depth = depth
        # A decorator enters the same block at each call, so the savepoint is part of the identity. It may be None.
        self._index = len(db.savepoint_ids) - len(db.atomic_blocks) + depth
        self._block = db.atomic_blocks[depth]
        self.savepoint = db.savepoint_ids[self._index]

    @property
    def is_open(self) -> bool:
        if not super().is_open or len(self._db.atomic_blocks) <= self._depth:
            return False
        if self.savepoint is None:
            return self._db.atomic_blocks[self._depth] is self._block
        return bool(self._db.savepoint_ids[self._index] == self.savepoint)


def _current_transaction(db: Any) -> _Transaction | None:
    """Return the application's transaction on a connection that is not in autocommit mode, if it has one."""
    joining = getattr(db, "coordlib", None)  # see `databases.django.internals.Connection`
    if joining is not None and joining.owner is not None:
        return None
    state = getattr(db, _WATCHED, UNSEEN)
    if isinstance(state, _Transaction):
        if state.is_open:
            return state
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
    if transaction is None:
        return None
    word = first_word(text)
    if transaction.is_ended_by(text, word):
        setattr(db, _WATCHED, None)
        return None
    transaction.note_statement(text, word, row_locks(transaction.used_locks), partial(_ask, db))
    return transaction


def _ask(db: Any, query: str) -> Sequence[object]:
    """Run a query on the driver's cursor, so that it is neither logged nor counted by `assertNumQueries`."""
    db.validate_no_broken_transaction()
    with db.wrap_database_errors, db.connection.cursor() as cursor:
        cursor.execute(query)
        row: Sequence[object] = cursor.fetchone()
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


def _check_commit(db: Any, transaction: _Transaction, roll_back: Callable[[], None]) -> None:
    try:
        transaction.check_commit()
    except CoordError:
        try:
            roll_back()  # `atomic()` does this only after a DatabaseError
        except Error:
            db.close()
        raise


def _before_commit(db: Any) -> None:
    transaction = getattr(db, _WATCHED, None)
    if type(transaction) is _Transaction and transaction.is_open:
        _check_commit(db, transaction, db.rollback)


@_on_connection("BaseDatabaseWrapper.commit", reason="Refuses the commit if a lock was released or lost.")
def _wrap_commit(commit: Function) -> Function:
    def checked(db: Any, /, *arguments: Any, **options: Any) -> Any:
        if db.in_atomic_block:  # Django refuses the call, and the transaction continues
            return commit(db, *arguments, **options)
        _before_commit(db)
        result = commit(db, *arguments, **options)
        setattr(db, _WATCHED, None)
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
            setattr(db, _WATCHED, None)
        return result

    return checked


@_on_connection("BaseDatabaseWrapper.savepoint_commit", reason="Does the same for the outermost block in a `TestCase`.")
def _wrap_savepoint_commit(release: Function) -> Function:
    def checked(db: Any, /, sid: str, *arguments: Any, **options: Any) -> Any:
        transaction = getattr(db, _WATCHED, None)
        if type(transaction) is _BlockInTest and transaction.savepoint == sid:
            _check_commit(db, transaction, partial(db.savepoint_rollback, sid))
        return release(db, sid, *arguments, **options)

    return checked


@_on_connection("BaseDatabaseWrapper.rollback", reason="Notices that a transaction has ended.")
def _wrap_rollback(rollback: Function) -> Function:
    def watched(db: Any, /, *arguments: Any, **options: Any) -> Any:
        result = rollback(db, *arguments, **options)
        setattr(db, _WATCHED, None)
        return result

    return watched


_on_connection("BaseDatabaseWrapper.close", reason="Does the same.")(_wrap_rollback)
