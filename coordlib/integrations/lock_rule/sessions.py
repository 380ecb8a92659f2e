"""
Watching SQLAlchemy's sessions for changes that they have not flushed. `connections` watches what they send.

There is no event for a deletion before its flush, and none for a changed attribute except one listener for each
attribute of each class. A listener for `before_commit` cannot roll back. No event tells an autoflush from
a flush. So those four are patches.
"""

from __future__ import annotations

import os
from functools import partial
from typing import Any, Final
from weakref import WeakSet, ref

from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.holds import hold_references, row_locks
from coordlib.api.locks.rows import WatchedTransaction, stale_reads
from coordlib.databases.sqlalchemy.catalogue import SQLALCHEMY
from coordlib.errors import CoordError, UsageError
from coordlib.integrations.lock_rule import connections
from coordlib.patches import Function, PatchSet, PrivateName, When

# isort: split
from sqlalchemy import event
from sqlalchemy.engine import Connection, NestedTransaction
from sqlalchemy.orm import InstanceState, Session, SessionTransaction

__all__ = ["PATCHES", "install"]

PATCHES: Final = PatchSet(SQLALCHEMY, When.LOCKS)
_on_session: Final = partial(PATCHES.wrapper, "sqlalchemy.orm", is_essential=False)
CONNECTIONS: Final = PrivateName(
    SQLALCHEMY,
    "sqlalchemy.orm",
    "SessionTransaction._connections",
    "Tells whether a session has joined the transaction of a test.",
    is_essential=False,
)

_WATCHED: Final = "coordlib_changes"  # the attribute of a `Session` that has its `_Changes`, until its transaction ends


class _Changes(WatchedTransaction):
    """
    The objects that a session's current transaction has added, changed or deleted under each lock.

    Attributes:
        unflushed: The locks that were released before their changes had been flushed.
    """

    def __init__(self, session: Session) -> None:
        super().__init__(_identity_of(session))
        self.unflushed: list[Acquisition] = []
        self._session = ref(session)
        self._states: dict[Acquisition, WeakSet[InstanceState[Any]]] = {}

    def add(self, state: InstanceState[Any], locks: list[Acquisition]) -> None:
        self.note_write(locks)
        for lock in locks:
            if lock not in self._states:
                self._states[lock] = WeakSet()
            self._states[lock].add(state)

    def needs(self, lock: Acquisition) -> bool:
        if not super().needs(lock) or not self._has_unflushed_changes(lock):
            return False  # the connection knows of any change that has been flushed
        try:
            self.check_flush(lock)  # now, because the flush will not be under the lock
        except UsageError as error:
            self.refusal = error.message
        self.unflushed.append(lock)
        return True

    def forget(self, lock: Acquisition) -> None:
        super().forget(lock)
        self._states.pop(lock, None)

    def _has_unflushed_changes(self, lock: Acquisition) -> bool:
        session = self._session()
        if session is None:
            return False
        deleted = session.deleted
        for state in self._states.get(lock, ()):
            instance = state.obj()
            if state.session is not session or instance is None:
                continue
            if state.pending or instance in deleted or session.is_modified(instance):
                return True
        return False

    def check_flush(self, lock: Acquisition) -> None:
        session = self._session()
        transaction = None if session is None else session.get_transaction()
        if transaction is None or not self._has_unflushed_changes(lock):
            return
        for connection, _ in _connections_of(transaction):
            connections.check_write(connection, lock)
        if problem := stale_reads.get(lock):
            raise UsageError(problem)


def _identity_of(session: Session) -> int:
    bind = session.bind
    return getattr(bind, connections.SESSION, id(bind)) if isinstance(bind, Connection) else id(session)


def install() -> None:
    PATCHES.install()
    event.listen(Session, "after_attach", _note_attachment, raw=True)
    event.listen(Session, "after_begin", _note_begin)
    event.listen(Session, "after_flush", _note_flush)
    event.listen(Session, "after_commit", _note_commit, insert=True)  # the application's listener may release the lock
    event.listen(Session, "after_transaction_end", _note_end, insert=True)


def _note_change(session: Session | None, state: InstanceState[Any]) -> None:
    locks = row_locks()
    if session is None or (not locks and _WATCHED not in vars(session)) or _takes_part(session, state):
        return
    if _WATCHED not in vars(session):
        vars(session)[_WATCHED] = _Changes(session)
    vars(session)[_WATCHED].add(state, locks)


def _takes_part(session: Session, state: InstanceState[Any]) -> bool:
    """Return True if the object's row is in a database that takes part in the caller's coordlib transaction."""
    try:
        bind = session.get_bind(state.mapper)
    except Exception:
        return False  # the session has no engine, or needs more than a mapper to choose one
    return connections.takes_part(bind)


def _note_attachment(session: Session, state: InstanceState[Any]) -> None:
    if state.key is None or state.modified:
        _note_change(session, state)


@_on_session("InstanceState._modified_event", reason="Notices that an object is changed under a lock.")
def _wrap_change(change: Function) -> Function:
    def watched(state: InstanceState[Any], /, *arguments: Any, **options: Any) -> None:
        change(state, *arguments, **options)
        if state.session_id and hold_references.get() and state.modified:
            _note_change(state.session, state)

    return watched


@_on_session("Session._delete_impl", reason="Notices that an object is deleted under a lock.")
def _wrap_delete(delete: Function) -> Function:
    def watched(session: Session, state: InstanceState[Any], /, *arguments: Any, **options: Any) -> None:
        delete(session, state, *arguments, **options)
        _note_change(session, state)

    return watched


@_on_session("Session._autoflush", reason="Lets a query under a lock flush the changes that were made before it.")
def _wrap_autoflush(autoflush: Function) -> Function:
    def flush(session: Session) -> None:
        locks = row_locks()
        if not locks:
            autoflush(session)
            return
        changes = vars(session).get(_WATCHED)
        unrelated = [lock for lock in locks if changes is None or not changes.may_commit(lock)]
        with connections.ignored_locks.set(unrelated):
            autoflush(session)

    return flush


def _connections_of(transaction: SessionTransaction) -> list[tuple[Connection, bool]]:
    """
    Return each connection of a session's outermost transaction, and whether the session has joined a test on it.

    Without a savepoint, and outside pytest, a joined transaction is taken to be real, as that of a migration is.
    """
    return [
        (connection, type(begun) is NestedTransaction or (not should_commit and "PYTEST_CURRENT_TEST" in os.environ))
        for key, (connection, begun, should_commit, _) in CONNECTIONS.read(transaction, {}).copy().items()
        if key is connection  # each is also listed under its engine
    ]


def _note_begin(session: Session, transaction: SessionTransaction, begun: Connection) -> None:
    setattr(begun, connections.SESSION, _identity_of(session))
    if transaction.parent is None and (begun, True) in _connections_of(transaction):
        connections.restart_joined(begun, is_end=False)


def _note_flush(session: Session, _: object) -> None:
    changes = vars(session).get(_WATCHED)
    transaction = session.get_transaction()
    if changes is not None and transaction is not None and changes.unflushed:
        for connection, _ in _connections_of(transaction):
            connections.note_flush(connection, list(filter(changes.may_commit, changes.unflushed)))
        changes.unflushed = []


@_on_session("SessionTransaction.commit", reason="Checks all of a session's databases before the first one commits.")
def _wrap_commit(commit: Function) -> Function:
    def checked(transaction: SessionTransaction, /, *arguments: Any, **options: Any) -> None:
        if transaction.parent is None and transaction.is_active:
            try:
                _check_commit(transaction)
            except CoordError:
                transaction.rollback()
                raise
        commit(transaction, *arguments, **options)

    return checked


def _check_commit(transaction: SessionTransaction) -> None:
    if changes := vars(transaction.session).get(_WATCHED):
        changes.check_commit()
    for connection, is_joined in _connections_of(transaction):
        connections.check_commit(connection, is_joined=is_joined)


def _note_commit(session: Session) -> None:
    transaction = session.get_transaction()
    if transaction is not None and not session.in_nested_transaction():
        _note_end(session, transaction)


def _note_end(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        if changes := vars(session).pop(_WATCHED, None):
            connections.end(changes)
        for connection, is_joined in _connections_of(transaction):
            if is_joined:
                connections.restart_joined(connection, is_end=True)
