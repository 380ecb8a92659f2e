"""
Watching the statements and the commits of SQLAlchemy's connections. This does not need `sqlalchemy.orm`.

The events of the dialect report the statements. Listening for `begin` or `commit` would slow down every query, so those
two are patches.

A test may *join* its sessions to a transaction that it began on a connection, and that it will roll back. A joined
session's transaction then stands for the real one, so that the test is refused whatever would be refused in production.
The real one is checked only if it does commit.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.holds import row_locks
from coordlib.api.locks.rows import UNSEEN, Snapshot, WatchedStatements, snapshot_after
from coordlib.databases.sqlalchemy.catalogue import SQLALCHEMY
from coordlib.errors import CoordError, UsageError
from coordlib.patches import Function, PatchSet, PrivateName, When
from coordlib.sql.lexer import Dialect
from coordlib.sql.snapshots import first_word

# isort: split
from sqlalchemy import event
from sqlalchemy.engine import Connection, Engine, ExceptionContext, RootTransaction

__all__ = [
    "PATCHES",
    "check_commit",
    "check_write",
    "ignored_locks",
    "install",
    "name_database",
    "remedy_for",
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

ignored_locks: Final = ContextVar[Sequence[Acquisition]]("coordlib_ignored_locks", default=())
"""The locks that the caller's statements have nothing to do with, although it holds them."""


class _Transaction(WatchedStatements):
    """
    A real transaction on a connection, or that of a joined session.

    Attributes:
        joined: The transaction that stands for this one, once a session has joined it.
    """

    joined: _Transaction | None = None
    is_replaced = False

    def __init__(self, connection: Connection, root: RootTransaction, snapshot: Snapshot | None) -> None:
        super().__init__(Dialect.named(connection.dialect.name), snapshot)
        self.root = ref(root)
        self._engine = connection.engine

    def would_commit(self, lock: Acquisition) -> bool:
        root = self.root()
        return root is not None and root.is_valid and self.joined is None and not self.is_replaced

    def describe(self) -> str:
        return f"the SQLAlchemy session or connection for {name_database(self._engine)}"

    def remedy(self, name: str) -> str:
        return remedy_for(name)


def name_database(engine: Engine) -> str:
    """Name the database of an engine, without the rest of its URL, which may have secrets."""
    return f"{engine.name} database {engine.url.database!r}" if engine.url.database else f"a {engine.name} database"


def remedy_for(name: str) -> str:
    return f"Commit inside the block: `with cluster.lock({name!r}): ...; session.commit()`"


def install() -> None:
    PATCHES.install()
    event.listen(Engine, "do_execute", _note_statement)
    event.listen(Engine, "do_executemany", _note_statement)
    event.listen(Engine, "do_execute_no_params", lambda cursor, sql, context: _note_statement(cursor, sql, (), context))
    event.listen(Engine, "handle_error", _note_error)


def _current_transaction(connection: Connection) -> _Transaction | None:
    root = connection.get_transaction()
    if root is None:
        return None
    state = getattr(connection, _WATCHED, UNSEEN)
    if type(state) is _Transaction:
        return state
    transaction = _Transaction(connection, root, state)
    setattr(connection, _WATCHED, transaction)
    return transaction


def restart_joined(connection: Connection, *, is_end: bool) -> None:
    """Record that a joined session has begun or ended its transaction."""
    real = _current_transaction(connection)
    root = connection.get_transaction()
    if real is None or root is None:
        return
    if real.joined is not None:
        if real.joined.has_writes and not is_end:  # they belong to another joined session, which is still open
            return
        real.joined.is_replaced = True
    real.joined = _Transaction(connection, root, None)
    real.shared_reads = WeakKeyDictionary()  # a test's snapshot must not count against the application


def check_commit(connection: Connection, *, is_joined: bool) -> None:
    """Raise an error if a session must not commit its work on `connection`."""
    real = getattr(connection, _WATCHED, None)
    if type(real) is _Transaction:
        transaction = real.joined if is_joined else real
        (transaction or real).check_commit()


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
    word = first_word(sql)
    if real.is_ended_by(sql, word):
        real.is_replaced = True
        setattr(connection, _WATCHED, None)
        return
    locks = [lock for lock in row_locks(real.used_locks) if lock not in ignored_locks.get()]
    if locks and not _commits_later(connection):
        locks = []
    ask = partial(_ask, connection)
    if real.joined is None:
        real.note_statement(sql, word, locks, ask)
    else:
        real.joined.ignore_snapshot_before_request()
        real.joined.note_statement(sql, word, locks, ask)
        with suppress(UsageError):  # it is raised again if the real transaction commits
            real.note_statement(sql, word, locks, ask)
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


def _note_error(error: ExceptionContext) -> None:
    for transaction in _awaiting_result(error.connection):
        if getattr(error.execution_context, "executemany", True):  # the earlier rows may have been written
            transaction.settle(has_written=True)
        else:
            transaction.note_failure(error.statement or "")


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


@_on_transaction("RootTransaction.commit", reason="Refuses the commit if a lock was released or lost.")
def _wrap_commit(commit: Function) -> Function:
    def checked(root: RootTransaction, /, *arguments: Any, **options: Any) -> None:
        if root.is_active:
            try:
                check_commit(root.connection, is_joined=False)
            except CoordError:
                # As after any failed commit, the application or its `with` block still has to end the transaction.
                with suppress(Exception):
                    root.connection.dialect.do_rollback(root.connection.connection)
                raise
        commit(root, *arguments, **options)

    return checked
