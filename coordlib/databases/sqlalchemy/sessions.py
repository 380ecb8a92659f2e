"""
Keeping the objects that a SQLAlchemy session holds in memory consistent with the transactions that use the session.

A scoped or global session outlives a transaction, and keeps passing between transactions and *plain* code, which has no
transaction. `pool` and `sharing` protect the session's connection, but they cannot see its unflushed changes, its
loaded objects or its listeners. This module protects those.

A session belongs to the transaction, if any, of the code that used it last. That transaction is its *owner*, and the
transaction of the running code is the *caller*. For plain code, either is None.

Invariant: a session changes hands only while it has no uncommitted work, so one user never commits or discards the work
of another. Whenever a transaction's writes may differ from what the session has cached, its objects are *expired*,
which makes SQLAlchemy load them again.

Inside a transaction, a session's commit is *provisional*: it is undone if the transaction aborts. The session takes it
for a real commit, so an abort also has to undo what each flush did to the objects, such as marking them as saved.

A *callee* is a service that has joined a transaction that another process began. Its part ends when it *votes* on the
commit, and it learns the outcome only later, when its session may already be serving the next request.

The parts of this module are:

* `EnlistedSession`, the session from `Transaction.enlist`, which never changes hands;
* `_Ownership`, one for each other session, which hands the session over to the caller or refuses;
* `_UsedSessions`, one for each transaction, which cleans up the transaction's sessions when it ends;
* `_SessionWatcher` and `watch_sessions`, which patch `Session` so that each use is reported to its `_Ownership`.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from functools import cache, partial
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

from coordlib.databases.base import cleaning_up
from coordlib.databases.outside import refusal
from coordlib.databases.sqlalchemy import catalogue, internals
from coordlib.databases.sqlalchemy.pool import IN_USE, Checkout, RegisteredEngine, checkout_of
from coordlib.databases.sqlalchemy.sharing import DISCARDED, EARLIER_WORK
from coordlib.operations.request import Do
from coordlib.txn.frameworks import CurrentTransaction

# isort: split
from sqlalchemy import event
from sqlalchemy.engine import Connection
from sqlalchemy.orm import InstanceState, Mapper, Session, SessionTransaction, object_mapper
from sqlalchemy.orm.attributes import instance_state

__all__ = ["EnlistedSession", "watch_sessions"]

_EARLY_LISTENERS: Final = (
    "this session has after_commit listeners ({}), which would run before the distributed transaction has committed, "
    "and even if it aborts. Make those with outside effects call cluster.on_commit(), and then register the engine "
    "with early_listeners=True"
)


class EnlistedSession(Session):
    """
    The session from `Transaction.enlist`. It belongs to that transaction in any thread, and coordlib commits it.

    Args:
        refuse: Prevents the transaction from committing, given a message that says why.
    """

    def __init__(self, *, owner: CurrentTransaction, refuse: Callable[[str], Exception], **options: Any) -> None:
        # `close_resets_only=False` makes closing final. A statement after the end of the transaction then fails,
        # instead of beginning a database transaction that is never committed.
        super().__init__(expire_on_commit=False, close_resets_only=False, **options)
        self.owner = owner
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
        if _changed_objects(self) or any(checkout.has_changes for checkout in _checkouts(self)):
            self._refuse(
                "the session from enlist() was closed with uncommitted changes: leave it open, or commit first"
            )
            super().close()


@event.listens_for(EnlistedSession, "after_begin")
def _enlist_connection(session: EnlistedSession, _: object, connection: Connection) -> None:
    if (checkout := checkout_of(connection)) is not None:
        try:
            checkout.enlist(session.owner)
        except BaseException:
            connection.invalidate()  # otherwise the session's next statement would commit independently
            raise


@event.listens_for(EnlistedSession, "after_soft_rollback")
def _note_rollback(session: EnlistedSession, rolled_back: SessionTransaction) -> None:
    # The connection reports most rollbacks itself, but does not see one that only discards pending objects. A rollback
    # with a parent is not that of the whole session: it may only end a `begin_nested()` block.
    if rolled_back.parent is None:
        session.note_discarded_work()


class _State(Enum):
    """
    Who a session belongs to.

    ::

        PLAIN ──▶ CONTESTED ──▶ OWNED ◀──▶ RESETTING
          ▲                       │            │
          └───────────────────────┴────────────┘

    A session stays CONTESTED only if a transaction was refused, because plain code had left uncommitted work in it. The
    refused transaction's error handling may then call `rollback()`, which must not discard that work.

    An OWNED session can also pass directly to another transaction. `close()` leads from any state to CLOSED.
    """

    PLAIN = auto()  # code without a transaction has used it last, or its transaction has left it to the next user
    CONTESTED = auto()  # like PLAIN, but a transaction has asked for the session and has not got it
    OWNED = auto()  # a transaction has used it last, which may have ended since then
    RESETTING = auto()  # coordlib is cleaning it up for its owner, so the caller's context does not count
    CLOSED = auto()  # the session's next user gets a new `_Ownership`


class _Ownership:
    """
    The owner of one session, and the transactions that have used the session since it was last closed.

    It is stored in the session's attribute `_coordlib`, from the first time that a transaction uses the session.
    `claim` hands the session over, and the `before_*` methods add what a particular kind of use needs.

    A session can change hands before its last transaction has an outcome, so its objects may have values that will be
    rolled back. They cannot be expired right away, because their user may be in the middle of reading them, and
    sessions are not thread-safe. Instead, the session is marked as stale, and its next query expires them. Until then,
    changing such an object is refused.

    Attributes:
        owner: The transaction that used the session last, or None if that was code without one.
        engines: The registered engines on which the session has been committed.
    """

    def __init__(self) -> None:
        self._state = _State.PLAIN
        self.owner: CurrentTransaction | None = None
        self.engines: set[RegisteredEngine] = set()
        self._lock = threading.RLock()  # a transaction often ends on another thread than the session's
        self._users: set[CurrentTransaction] = set()  # the owner, and earlier owners whose outcome may still matter
        self._refused: set[CurrentTransaction] = set()  # the transactions that have made the session CONTESTED
        self._loop: asyncio.AbstractEventLoop | None = None  # the loop in which the session was used last
        self._is_stale = False  # whether the next query has to expire the session's objects first
        # The objects that an earlier owner left loaded, whose values it may yet roll back, each with that owner. They
        # stay here until they are expired.
        self._uncertain_objects: WeakKeyDictionary[InstanceState[Any], CurrentTransaction] = WeakKeyDictionary()

    def _is_owned_by(self, caller: CurrentTransaction | None) -> bool:
        """
        Return True if the caller can use the session without a change of hands.

        A transaction that has ended counts as plain code. The rest of a callee's request after its vote, such as a
        streamed body, has no transaction, but still counts as the owner.
        """
        if self.owner is None:
            return caller is None or not caller.is_open
        if self._state is _State.RESETTING:
            return True
        return caller == self.owner or (caller is None and self.owner.is_current_request)

    def _is_intruder(self, caller: CurrentTransaction | None) -> bool:
        """Return True if any uncommitted work in the session must belong to a user other than the caller."""
        if self._state is _State.CONTESTED:
            return any(refused == caller or refused.is_current_request for refused in self._refused.copy())
        owner = self.owner  # read it once, because another thread may clear it
        return owner is not None and owner.is_open and caller != owner

    def claim(self, session: Session, caller: CurrentTransaction | None) -> None:
        """Give the session to the caller, or raise `UsageError` if its last user still needs it."""
        with self._lock:
            self._loop = asyncio._get_running_loop()
            if self._is_owned_by(caller):
                return
            if self.owner is None and caller is not None:
                self._state = _State.CONTESTED
                self._refused.add(caller)  # this is cleared below, unless one of the next checks raises
            if _engines_of_changes(session):  # the session has changes that it has not flushed
                why = EARLIER_WORK if self.owner is None else IN_USE
                raise refusal(caller, why)
            if session.in_transaction():
                for checkout in _checkouts(session):
                    checkout.hand_to(caller)  # this raises if the connection has work that the caller cannot take over
            # The session is free, so it changes hands. `has_committed` is None until a transaction has an outcome.
            if self.owner is not None:
                self._take_from(self.owner, session)
            self._refused.clear()
            # The session may have cached the writes of an earlier user that has aborted, or still may.
            if any(not user.has_committed and self.is_affected_by(session, user) for user in self._users):
                self._is_stale = True
            self._users = {user for user in self._users if user.has_committed is None}
            if caller is not None and caller.is_open:
                self._state = _State.OWNED
                self.owner = caller
                self._users.add(caller)
                _UsedSessions.of(caller).ownerships[session] = self

    def _take_from(self, owner: CurrentTransaction, session: Session) -> None:
        """End the ownership of `owner`, and remember the loaded objects whose values it may yet roll back."""
        if owner.is_callee:
            with self.resetting(owner):
                _discard_leftovers(session)
        if not owner.has_committed and self.is_affected_by(session, owner):
            states = session.identity_map.all_states()
            self._uncertain_objects.update({state: owner for state in states if not state.expired})
        self.release()

    def release(self) -> None:
        """Leave the session to its next user. The caller must hold the lock, as `resetting` does."""
        if self._state is not _State.CLOSED:
            self._state = _State.PLAIN
            self.owner = None

    def is_affected_by(self, session: Session, user: CurrentTransaction) -> bool:
        """Return True if `user` has written to a database that the session has used."""
        engines = self.engines | _connected_engines(session)
        return any(registered.engine.dialect in user.written_databases for registered in engines)

    def _expire(self, session: Session) -> None:
        """Expire the session's objects. If some cannot be expired yet, as with unflushed changes, it stays stale."""
        self._is_stale = not internals.expire_unchanged(session)
        self._uncertain_objects.clear()

    def before_read(self, session: Session, caller: CurrentTransaction | None) -> None:
        self.claim(session, caller)
        if self._is_stale:
            self._expire(session)

    def before_change(self, session: Session, caller: CurrentTransaction | None, state: InstanceState[Any]) -> None:
        self.claim(session, caller)
        if state.expired or self._state is _State.RESETTING:
            return
        writer = self._uncertain_objects.get(state)
        if writer is not None and writer != self.owner and not writer.has_committed:
            raise refusal(caller, IN_USE)  # the new value may be derived from one that will be rolled back

    def before_commit(self, session: Session, caller: CurrentTransaction | None) -> None:
        self.claim(session, caller)
        self.engines = self.engines | _engines_in_use(session)

    def before_rollback(self, session: Session, caller: CurrentTransaction | None) -> None:
        """
        Keep the error handling of a request that was refused from discarding the other user's work.

        That user would not notice, because its `commit()` would then succeed with nothing to save.
        """
        if self._is_intruder(caller) and _has_work(session):
            why = _explain_earlier_work(session) if self.owner is None else IN_USE
            raise refusal(caller, why)

    def before_close(self, session: Session, caller: CurrentTransaction | None) -> None:
        """Forget the session's users. Closing also rolls back, so it is refused whenever a rollback would be."""
        with self._lock:
            if self._is_intruder(caller):
                self.before_rollback(session, caller)
            self._state = _State.CLOSED
            self.owner = None
            vars(session).pop("_coordlib", None)

    @contextmanager
    def resetting(self, user: CurrentTransaction) -> Iterator[bool]:
        """
        Keep the session from changing hands while coordlib cleans it up, and yield True if it still belongs to `user`.

        In that case, the block can use the session on behalf of `user`, whichever thread or transaction runs the block.
        """
        with self._lock, cleaning_up("SQLAlchemy"):
            is_owned = self.owner == user
            if is_owned:
                self._state = _State.RESETTING
            try:
                yield is_owned
            finally:
                if self._state is _State.RESETTING:
                    self._state = _State.OWNED

    def note_outcome(self, session: Session, user: CurrentTransaction) -> None:
        """
        Expire the session's objects as soon as that is safe, now that its earlier owner `user` has an outcome.

        What the session has loaded since it changed hands may not match that outcome.
        """
        with self._lock:
            if user == self.owner or self._state is _State.CLOSED or not self.is_affected_by(session, user):
                return
            # Another thread or a suspended coroutine may be in the middle of a call of the session, so it is usually
            # only marked as stale. The exception is a blocking session that is used in an event loop: code that runs in
            # the same loop cannot interrupt such a call.
            loop = self._loop
            if loop is None or not loop.is_running() or _is_async(self.engines | _connected_engines(session)):
                self._is_stale = True
            elif loop is asyncio._get_running_loop():
                self._expire(session)
            else:
                # The loop's running handler expects its objects to stay as they are until its next `await`.
                with suppress(RuntimeError):  # the loop has just been closed
                    loop.call_soon_threadsafe(self.note_outcome, session, user)


class _UsedSessions:
    """The sessions that have been used in one transaction. This implements `coordlib.txn.frameworks.OrmSessions`."""

    def __init__(self, transaction: CurrentTransaction) -> None:
        self.ownerships: WeakKeyDictionary[Session, _Ownership] = WeakKeyDictionary()
        self._transaction = transaction
        # For each object that a flush has saved: the session that saved it first, and the function that makes the
        # object look unsaved again.
        self._flushed: WeakKeyDictionary[InstanceState[Any], tuple[ref[Session], Callable[..., None]]]
        self._flushed = WeakKeyDictionary()

    @classmethod
    def of(cls, transaction: CurrentTransaction) -> _UsedSessions:
        """Return the instance for `transaction`, which is created on first use."""
        return transaction.sessions(partial(cls, transaction))

    def _owned(self) -> Iterator[tuple[Session, _Ownership]]:
        """Yield each session that still belongs to the transaction, while holding the lock of its ownership."""
        for session, ownership in list(self.ownerships.items()):
            with ownership.resetting(self._transaction) as is_owned:
                if is_owned:
                    yield session, ownership

    def owned(self) -> list[Session]:
        return [session for session, _ in self._owned()]

    def has_pending_changes(self) -> bool:
        # Unlike `any()`, this runs `_owned` to its end, so that it cannot be left holding a lock.
        changed = [session for session, _ in self._owned() if _engines_of_changes(session)]
        return bool(changed)

    def note_flush(self, session: Session) -> None:
        """Record how to undo the first write of each object that `session` has just saved."""
        undo_insert = partial(internals.undo_insert, has_its_values=not session.expire_on_commit)
        states = [instance_state(instance) for instance in (*session.new, *session.dirty, *session.deleted)]
        mappers = {state.mapper for state in states}
        engines = {mapper: _engine_of(session, mapper) for mapper in mappers}
        for state in states:
            if engines[state.mapper] is not None:
                # SQLAlchemy gives a new object its key only after this listener has run.
                undo = undo_insert if state.key is None else internals.undo_change
                self._flushed.setdefault(state, (ref(session), undo))

    def undo_flushes(self) -> None:
        """After an abort, correct the objects that were saved. A session that has changed hands is not modified."""
        for state, (saved_by, undo) in list(self._flushed.items()):
            session = state.session or saved_by()
            ownership = None if session is None else self.ownerships.get(session)
            if ownership is None:
                # The session is gone or unknown. A stand-in without an owner lets `resetting` log any error of `undo`,
                # as it does for the other objects.
                ownership = _Ownership()
            with ownership.resetting(self._transaction) as is_owned:
                own_session = session if is_owned else None
                undo(state, own_session)

    def expire_objects(self) -> None:
        """Leave the sessions to their next users after a callee's vote, without values that may yet be rolled back."""
        for session, ownership in self._owned():
            _discard_leftovers(session)
            if ownership.is_affected_by(session, self._transaction) and not _changed_objects(session):
                session.expire_all()
            ownership.release()

    def note_outcome(self) -> None:
        for session, ownership in list(self.ownerships.items()):
            ownership.note_outcome(session, self._transaction)

    def reset_steps(self) -> list[Do]:
        """
        Return a step for each session in use with a registered engine, which rolls it back and expires its objects.
        """
        steps = []
        for session, ownership in self._owned():
            if not session.in_transaction() and not session.identity_map:
                continue
            engines = ownership.engines | _engines_in_use(session)
            if not engines:
                continue
            reset = partial(self._reset, session, ownership)
            async_reset = partial(internals.greenlet_spawn, reset) if _is_async(engines) else None
            steps.append(Do(reset, async_reset))
        return steps

    def _reset(self, session: Session, ownership: _Ownership) -> None:
        with ownership.resetting(self._transaction) as is_owned:
            if is_owned:
                session.rollback()
                session.expire_all()
                ownership.release()


def _discard_leftovers(session: Session) -> None:
    """
    Roll the session back if it had unfinished work, such as locks or local settings, when its callee voted.

    That work has ended with the vote, so the session's connection refuses statements until a rollback. The next user
    knows nothing of that work, and should not get the error. An asynchronous session is skipped, because its rollback
    would have to be awaited.
    """
    needs_rollback = any(checkout.needs_rollback for checkout in _checkouts(session))
    if needs_rollback and not _is_async(_connected_engines(session)):
        session.rollback()


def _is_async(engines: set[RegisteredEngine]) -> bool:
    return any(registered.engine.dialect.is_async for registered in engines)


def _checkouts(session: Session) -> list[Checkout]:
    """Return the pool's objects for the connections that the session has open on registered engines."""
    return list(filter(None, map(checkout_of, internals.connections_of(session))))


def _has_work(session: Session) -> bool:
    return bool(_engines_of_changes(session)) or any(checkout.has_work for checkout in _checkouts(session))


def _explain_earlier_work(session: Session) -> str:
    for checkout in _checkouts(session):
        if checkout.has_work:
            return checkout.explain_earlier_work()
    return EARLIER_WORK


def _changed_objects(session: Session) -> list[object]:
    return [*session.new, *session.deleted, *filter(session.is_modified, session.dirty)]


def _engines_of_changes(session: Session) -> set[RegisteredEngine]:
    """Return the registered engines to which the session's next flush would write."""
    mappers = {object_mapper(instance) for instance in _changed_objects(session)}
    return set(filter(None, (_engine_of(session, mapper) for mapper in mappers)))


def _engine_of(session: Session, mapper: Mapper[Any]) -> RegisteredEngine | None:
    try:
        return RegisteredEngine.of(session.get_bind(mapper))
    except Exception:
        return None  # the session has no engine, or needs more than a mapper to choose one


def _connected_engines(session: Session) -> set[RegisteredEngine]:
    return set(filter(None, map(RegisteredEngine.of, internals.connections_of(session))))


def _engines_in_use(session: Session) -> set[RegisteredEngine]:
    """Return the registered engines to which the session is connected, or to which its next flush would write."""
    return _connected_engines(session) | _engines_of_changes(session)


class _SessionWatcher:
    """
    The wrappers and listeners that report each use of a session to its `_Ownership`.

    Args:
        find_transaction: Returns the caller's transaction, or None.
        peek: A much faster test for plain code, which returns None only if `find_transaction` would too.
    """

    def __init__(self, find_transaction: Callable[[], CurrentTransaction | None], peek: Callable[[], object]) -> None:
        self._find_transaction = find_transaction
        self._peek = peek

    def _report(self, session: Session, use: Callable[..., None], *arguments: object) -> CurrentTransaction | None:
        """Call `use`, a method of the session's `_Ownership`, and return the open transaction that owns the session."""
        caller = self._find_transaction()
        ownership = vars(session).get("_coordlib")
        if isinstance(session, EnlistedSession):  # it never changes hands
            if caller is not None and caller != session.owner and session.owner.is_open:
                raise caller.refuse("connection-in-use", IN_USE)
            return session.owner if session.owner.is_open else None
        if ownership is None:
            if caller is None:
                return None
            ownership = vars(session).setdefault("_coordlib", _Ownership())
        use(ownership, session, caller, *arguments)
        return caller if caller is not None and caller.is_open else None

    def wrap_method(self, use: Callable[..., None], method: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a method of `Session`, so that it first calls `use`, which is a method of `_Ownership`."""
        peek = self._peek

        def report_and_call(session: Session, /, *arguments: Any, **options: Any) -> Any:
            if peek() is not None or "_coordlib" in session.__dict__:
                if internals.loads_attribute(options):
                    # The query loads an attribute of an object, and expiring objects in the middle of that is unsafe.
                    # So only claim the session, which `before_read` would also expire if it is stale.
                    self._report(session, _Ownership.claim)
                else:
                    self._report(session, use)
            return method(session, *arguments, **options)

        return report_and_call

    def wrap_rollback(self, method: Callable[..., None]) -> Callable[..., None]:
        def report_and_roll_back(session: Session, /, **options: Any) -> None:
            self._report(session, _Ownership.before_rollback)
            method(session, **options)

        return report_and_roll_back

    def wrap_change(self, method: Callable[..., None]) -> Callable[..., None]:
        def report_and_change(state: InstanceState[Any], /, *arguments: Any, **options: Any) -> None:
            session = state.session if state.session_id else None
            if session is not None:
                self._report(session, _Ownership.before_change, state)
            method(state, *arguments, **options)

        return report_and_change

    def after_flush(self, session: Session, _: object) -> None:
        transaction = self._report(session, _Ownership.claim)
        if transaction is not None:
            _UsedSessions.of(transaction).note_flush(session)

    def before_commit(self, session: Session) -> None:
        """Report the commit, and refuse it if `after_commit` listeners would run before the real one."""
        transaction = self._report(session, _Ownership.before_commit)
        if transaction is None or not session.dispatch.after_commit:
            return
        for engine in _engines_in_use(session):
            resource = engine.resource_in(transaction)
            if resource is not None and not resource.early_listeners:
                listeners = session.dispatch.after_commit
                names = ", ".join(getattr(listener, "__qualname__", repr(listener)) for listener in listeners)
                raise transaction.refuse("configuration", _EARLY_LISTENERS.format(names))


@cache
def watch_sessions(
    find_transaction: Callable[[], CurrentTransaction | None], peek: Callable[[], object]
) -> dict[str, Callable[..., None]]:
    """
    Start tracking the owner of every session in the process, and return the added listeners by the name of their event.

    This is called for each engine that is registered. It is cached, so that the listeners are added only once.
    """
    watcher = _SessionWatcher(find_transaction, peek)
    for patch, use in (
        (catalogue.SESSION_BEGIN, _Ownership.claim),
        (catalogue.SESSION_CONNECTION, _Ownership.claim),
        (catalogue.SESSION_EXECUTE, _Ownership.before_read),
        (catalogue.SESSION_GET, _Ownership.before_read),
        (catalogue.SESSION_MERGE, _Ownership.before_read),
        (catalogue.SESSION_CLOSE, _Ownership.before_close),
    ):
        patch.install(partial(watcher.wrap_method, use))
    catalogue.SESSION_ROLLBACK.install(watcher.wrap_rollback)
    catalogue.SESSION_CHANGE.install(watcher.wrap_change)
    listeners: dict[str, Callable[..., None]] = {
        "after_flush": watcher.after_flush,
        "before_commit": watcher.before_commit,
    }
    for name, listener in listeners.items():
        event.listen(Session, name, listener, insert=True)  # ahead of the application's own listeners
    return listeners
