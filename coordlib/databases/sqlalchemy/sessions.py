"""
The parts of a SQLAlchemy session that its connection does not show: pending objects, loaded objects and listeners.

Invariant: objects that were added or changed inside a transaction are not saved by a commit outside it. If they are
still pending at its end, the transaction aborts, and an abort rolls back the sessions that were used.

A session takes a provisional commit for a real one, so its objects can describe rows that will never exist. An abort
therefore also undoes what each flush did to those objects. A callee learns the outcome too late for that, so it expires
them instead.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

from coordlib.databases.base import cleaning_up
from coordlib.databases.orm import CurrentTransaction
from coordlib.databases.sqlalchemy import internals
from coordlib.databases.sqlalchemy.pool import ANOTHER_TRANSACTION, RegisteredEngine, checkout_of
from coordlib.databases.sqlalchemy.sharing import DISCARDED
from coordlib.operations.request import Do
from coordlib.sql.statements import Dialect, Effect, describe

# isort: split
from sqlalchemy import event
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.orm import InstanceState, Mapper, Session, SessionTransaction, object_mapper
from sqlalchemy.orm.attributes import instance_state

__all__ = ["EnlistedSession", "SessionListeners", "listen_to_sessions"]

_EARLY_LISTENERS: Final = (
    "this session has after_commit listeners ({}), which would run before the distributed transaction has committed, "
    "and even if it aborts. Make those with outside effects call cluster.on_commit(), and then register the engine "
    "with early_listeners=True"
)


class EnlistedSession(Session):
    """The session that `Transaction.enlist` returns, which coordlib commits and closes."""

    def __init__(self, *, refuse: Callable[[str], Exception], **options: Any) -> None:
        # A late statement must fail, instead of beginning a database transaction that is never committed.
        super().__init__(expire_on_commit=False, close_resets_only=False, **options)
        self._refuse = refuse

    def note_discarded_work(self) -> None:
        """Abort the whole transaction, whose other participants would otherwise commit without this session's work."""
        self._refuse(DISCARDED)

    def rollback(self) -> None:
        self.note_discarded_work()
        super().rollback()

    def reset(self) -> None:
        self.note_discarded_work()
        super().reset()

    def invalidate(self) -> None:
        self.note_discarded_work()
        super().invalidate()

    def close(self) -> None:
        """Abort the transaction if the session has changes. Otherwise, stay open until the transaction ends."""
        checkouts = filter(None, map(checkout_of, internals.connections_of(self)))
        if _changed_objects(self) or any(each.has_changes for each in checkouts):
            self._refuse(
                "the session from enlist() was closed with uncommitted changes: leave it open, or commit first"
            )
            super().close()


class _UsedSessions:
    """The sessions that have been used in one transaction. This implements `coordlib.txn.frameworks.OrmSessions`."""

    def __init__(self, transaction: CurrentTransaction) -> None:
        self.transaction = transaction
        self._engines: WeakKeyDictionary[Session, set[RegisteredEngine]] = WeakKeyDictionary()
        self._undo: WeakKeyDictionary[InstanceState[Any], Callable[[InstanceState[Any]], None]] = WeakKeyDictionary()

    @classmethod
    def of(cls, transaction: CurrentTransaction) -> _UsedSessions:
        return transaction.sessions(partial(cls, transaction))

    def add(self, session: Session, engines: set[RegisteredEngine]) -> None:
        if not isinstance(session, EnlistedSession):
            self._engines.setdefault(session, set()).update(engines)

    def has_pending_changes(self) -> bool:
        return any(map(_engines_of_changes, list(self._engines)))

    def note_flush(self, session: Session) -> None:
        """
        Record the objects that `session` has just written.

        Only the first write of each one matters for `undo_flushes`.
        """
        reference = (lambda: None) if isinstance(session, EnlistedSession) else ref(session)
        undo_insert = partial(internals.undo_insert, has_its_values=not session.expire_on_commit)
        engine_of = cache(partial(_engine_of, session))

        def undo_change(state: InstanceState[Any]) -> None:
            internals.undo_change(state, reference())

        for state in map(instance_state, [*session.new, *session.dirty, *session.deleted]):
            if engine_of(state.mapper) is not None:
                self._undo.setdefault(state, undo_insert if state.key is None else undo_change)

    def undo_flushes(self) -> None:
        for state, undo in list(self._undo.items()):
            with cleaning_up("SQLAlchemy"):
                undo(state)

    def expire_objects(self) -> None:
        for session, engines in list(self._engines.items()):
            if engines and not _changed_objects(session):
                session.expire_all()

    def reset_steps(self) -> list[Do]:
        steps = []
        for session, used in list(self._engines.items()):
            is_empty = not session.in_transaction() and not session.identity_map
            if not is_empty and (engines := used or _engines_of_changes(session)):
                reset = partial(_reset, session)
                is_async = any(each.engine.dialect.is_async for each in engines)
                steps.append(Do(reset, partial(internals.greenlet_spawn, reset) if is_async else None))
        return steps


def _reset(session: Session) -> None:
    with cleaning_up("SQLAlchemy"):
        session.rollback()
        session.expire_all()


def _changed_objects(session: Session) -> list[object]:
    return [*session.new, *session.deleted, *filter(session.is_modified, session.dirty)]


def _engines_of_changes(session: Session) -> set[RegisteredEngine]:
    """Return the registered engines to which the session's next flush would write."""
    mappers = {object_mapper(each) for each in _changed_objects(session)}
    return set(filter(None, (_engine_of(session, mapper) for mapper in mappers)))


def _engine_of(session: Session, mapper: Mapper[Any]) -> RegisteredEngine | None:
    try:
        return RegisteredEngine.of(session.get_bind(mapper))
    except Exception:
        return None  # the session has no engine, or needs more than a mapper to choose one


def _connected_engines(session: Session) -> set[RegisteredEngine]:
    return set(filter(None, map(RegisteredEngine.of, internals.connections_of(session))))


class SessionListeners:
    """The listeners on all sessions and engines of the process, which record the transaction that uses each session."""

    def __init__(self, find_transaction: Callable[[], CurrentTransaction | None]) -> None:
        self._find_transaction = find_transaction
        self._users: WeakKeyDictionary[Session, ref[_UsedSessions]] = WeakKeyDictionary()
        self.session_listeners: dict[str, Callable[..., object]] = {
            "after_transaction_create": self._after_transaction_create,
            "before_attach": self._claim,
            "after_begin": self._after_begin,
            "after_flush": self._after_flush,
            "after_soft_rollback": self._after_soft_rollback,
            "before_commit": self._before_commit,
        }
        for name, listener in self.session_listeners.items():
            event.listen(Session, name, listener, insert=True)
        event.listen(Engine, "before_cursor_execute", self._before_cursor_execute)
        internals.watch_changes(self._claim)

    def assign(self, session: Session, transaction: CurrentTransaction) -> None:
        """Record that `session` is being used by `transaction`."""
        used = _UsedSessions.of(transaction)
        used.add(session, _connected_engines(session))
        self._users[session] = ref(used)

    def _user_of(self, session: Session) -> CurrentTransaction | None:
        reference = self._users.get(session)
        used = None if reference is None else reference()
        return used.transaction if used is not None and used.transaction.is_open else None

    def _claim(self, session: Session, *_: object) -> CurrentTransaction | None:
        """
        Assign `session` to the caller's transaction, and return that transaction.

        A session that is passed to a thread without a transaction stays in the one that has been using it.
        """
        current, user = self._find_transaction(), self._user_of(session)
        if current is None or not current.is_open or current == user:
            return user
        if user is not None and (
            isinstance(session, EnlistedSession) or _connected_engines(session) or _engines_of_changes(session)
        ):
            raise current.refuse(ANOTHER_TRANSACTION)
        self.assign(session, current)
        return current

    def _after_transaction_create(self, session: Session, created: SessionTransaction) -> None:
        if created.parent is None and not isinstance(session, EnlistedSession):
            current = self._find_transaction()
            if current is not None and current.is_open:
                self.assign(session, current)

    def _after_begin(self, session: Session, _: object, connection: Connection) -> None:
        if (checkout := checkout_of(connection)) is None:
            return
        if isinstance(session, EnlistedSession):
            checkout.mark_as_enlisted()
        checkout.on_join = partial(self._after_join, ref(session))
        if (transaction := self._claim(session)) is not None:
            self.assign(session, transaction)
            if not checkout.is_shared:
                try:
                    checkout.join(transaction)
                except BaseException:
                    connection.invalidate()  # otherwise the session's next statement would commit independently
                    raise

    def _after_join(self, reference: ref[Session], transaction: CurrentTransaction) -> None:
        if (session := reference()) is not None:
            self.assign(session, transaction)

    def _after_flush(self, session: Session, _: object) -> None:
        if (transaction := self._claim(session)) is not None:
            _UsedSessions.of(transaction).note_flush(session)

    def _after_soft_rollback(self, session: Session, rolled_back: SessionTransaction) -> None:
        # The connection does not see a rollback that only discards objects that have not been flushed.
        if isinstance(session, EnlistedSession) and rolled_back.parent is None:
            session.note_discarded_work()

    def _before_commit(self, session: Session) -> None:
        transaction = self._claim(session)
        if transaction is None or not session.dispatch.after_commit:
            return
        for engine in _connected_engines(session) | _engines_of_changes(session):
            if (resource := engine.resource_in(transaction)) is not None and not resource.early_listeners:
                names = (getattr(each, "__qualname__", repr(each)) for each in session.dispatch.after_commit)
                raise transaction.refuse(_EARLY_LISTENERS.format(", ".join(names)))

    def _before_cursor_execute(
        self, connection: Connection, cursor: object, sql: str, parameters: object, *_: object
    ) -> None:
        transaction, checkout = self._find_transaction(), checkout_of(connection)
        if checkout is not None:
            if transaction is None and not checkout.is_shared:
                checkout.observe(sql, parameters)
        elif transaction is not None:
            if RegisteredEngine.of(connection) is not None:
                raise transaction.refuse(
                    "this connection was opened before its engine was registered, so it would commit independently: "
                    "close it"
                )
            statement = describe(sql, Dialect.named(connection.dialect.name))
            if statement.effects & Effect.ANY_ADVISORY:  # libraries for such locks often have an engine of their own
                transaction.before_lock_statement(statement, connection)


@cache
def listen_to_sessions(find_transaction: Callable[[], CurrentTransaction | None]) -> SessionListeners:
    """Install the listeners on first use, and return them."""
    return SessionListeners(find_transaction)
