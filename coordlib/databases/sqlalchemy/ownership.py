"""
Passing a SQLAlchemy session from one transaction to the next, and cleaning it up in between.

A scoped or global session outlives a transaction. Each session has a `SessionOwnership`, which hands it over to its
next user or refuses. Each transaction has a `UsedSessions`, which cleans up its sessions when it ends. The terms are:

* *Plain* code is code that runs outside any transaction. A session's *user* is either plain code or a transaction.
* The *owner* is the transaction that used the session last, or None if plain code did.
* The *caller* is the transaction of the running code, or None if that code is plain.
* A transaction's `has_committed` is None while this process still works on it, and True only if it is known to have
  committed. So `not has_committed` means that it has aborted or still may.

Invariant: a session changes hands only while it has no uncommitted work, so one user never commits or discards the work
of another. Whenever a transaction's writes may differ from what the session has cached, its objects are *expired*,
which makes SQLAlchemy load them again.

Code that is refused the use of a session cannot roll it back or close it either. Otherwise, its error handling would
discard the work of the session's current user, whose `commit()` would then succeed with nothing to save. Objects are
expired by the session's next user, because the outcome arrives on another thread, and sessions are not thread-safe.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, ref

from coordlib.databases.base import cleaning_up
from coordlib.databases.outside import refusal
from coordlib.databases.sqlalchemy import internals
from coordlib.databases.sqlalchemy.borrowers import EARLIER_WORK
from coordlib.databases.sqlalchemy.pool import IN_USE
from coordlib.databases.sqlalchemy.registered import RegisteredEngine
from coordlib.databases.sqlalchemy.session_state import (
    changed_objects,
    checkouts_of,
    connected_engines,
    engine_of,
    engines_in_use,
    engines_to_flush,
    explain_earlier_work,
    has_unfinished_work,
)
from coordlib.operations.request import Do
from coordlib.txn.orms import CurrentTransaction

# isort: split
from sqlalchemy.orm import InstanceState, Session
from sqlalchemy.orm.attributes import instance_state

__all__ = ["SessionOwnership", "UsedSessions"]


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
    CLOSED = auto()  # the session's next user gets a new `SessionOwnership`


class SessionOwnership:
    """
    The owner of one session, and the transactions that have used the session since it was last closed.

    It is stored in the session's attribute `_coordlib`, from the first time that a transaction uses the session.
    `claim` hands the session over, and the `before_*` methods add what a particular kind of use needs.

    A session can change hands before its last transaction has an outcome, because a callee serves its next request as
    soon as it has voted. The session's objects may then have values that will be rolled back. They cannot be expired
    right away, because their user may be in the middle of reading them, and sessions are not thread-safe. Instead, the
    session is marked as *stale*, and its next query expires them. Until then, changing such an object is refused.

    Attributes:
        owner: The transaction that used the session last, or None if that was code without one.
        engines: The registered engines on which the session has been committed.
    """

    def __init__(self) -> None:
        self._state = _State.PLAIN
        self.owner: CurrentTransaction | None = None
        self.engines: set[RegisteredEngine] = set()
        self._lock = threading.RLock()  # a transaction often ends on another thread than the session's
        self._recent_owners: set[CurrentTransaction] = set()  # the owner, and earlier ones whose outcome may matter
        self._contenders: set[CurrentTransaction] = set()  # the transactions that have made the session CONTESTED
        self._loop: asyncio.AbstractEventLoop | None = None  # the loop in which the session was used last
        self._is_stale = False  # whether the next query has to expire the session's objects first
        # Maps each object whose loaded values may yet be rolled back to the earlier owner that may have written them.
        # The objects stay here until they are expired.
        self._uncertain_objects: WeakKeyDictionary[InstanceState[Any], CurrentTransaction] = WeakKeyDictionary()

    # -- changing hands

    def _is_current_user(self, caller: CurrentTransaction | None) -> bool:
        """Return True if the caller can use the session without a change of hands."""
        if self.owner is None:
            return caller is None or not caller.is_open  # a transaction that has ended counts as plain code
        if self._state is _State.RESETTING:
            return True  # coordlib is acting for the owner
        if caller is None:
            # After a callee's vote, the rest of its HTTP request, such as a streamed body, runs without a transaction.
            # That code still counts as the owner.
            return self.owner.is_current_request
        return caller == self.owner

    def _is_in_use_by_another(self, caller: CurrentTransaction | None) -> bool:
        """Return True if any uncommitted work in the session must belong to a user other than the caller."""
        if self._state is _State.CONTESTED:
            # The work is plain code's. Is the caller a transaction that was refused, or the rest of its HTTP request?
            return any(refused == caller or refused.is_current_request for refused in self._contenders.copy())
        owner = self.owner  # read it once, because another thread may clear it
        return owner is not None and owner.is_open and caller != owner

    def claim(self, session: Session, caller: CurrentTransaction | None) -> None:
        """Give the session to the caller, or raise `UsageError` if its last user still needs it."""
        with self._lock:
            self._loop = asyncio._get_running_loop()
            if self._is_current_user(caller):
                return
            if self.owner is None and caller is not None:
                self._state = _State.CONTESTED
                self._contenders.add(caller)  # `_change_hands` clears this, unless one of the next checks raises
            if engines_to_flush(session):
                why = EARLIER_WORK if self.owner is None else IN_USE
                raise refusal(caller, why)
            if session.in_transaction():
                for checkout in checkouts_of(session):
                    checkout.hand_to(caller)  # this raises if the connection has work that the caller cannot take over
            self._change_hands(session, caller)

    def _change_hands(self, session: Session, caller: CurrentTransaction | None) -> None:
        """Pass a session that its last user no longer needs to the caller. The lock must be held."""
        if self.owner is not None:
            self._take_from(self.owner, session)
        self._contenders.clear()
        if any(self._may_see_uncommitted_writes_of(session, earlier) for earlier in self._recent_owners):
            self._is_stale = True
        self._recent_owners = {earlier for earlier in self._recent_owners if earlier.has_committed is None}
        if caller is not None and caller.is_open:
            self._state = _State.OWNED
            self.owner = caller
            self._recent_owners.add(caller)
            UsedSessions.of(caller).ownerships[session] = self

    def _take_from(self, owner: CurrentTransaction, session: Session) -> None:
        """End the ownership of `owner`, and remember the loaded objects whose values it may yet roll back."""
        if owner.is_callee:
            with self.resetting(owner):
                _roll_back_lost_work(session)
        if self._may_see_uncommitted_writes_of(session, owner):
            states = session.identity_map.all_states()
            self._uncertain_objects.update({state: owner for state in states if not state.expired})
        self.release()

    def release(self) -> None:
        """Leave the session to its next user. The caller must hold the lock, as `resetting` does."""
        if self._state is not _State.CLOSED:
            self._state = _State.PLAIN
            self.owner = None

    def may_see_writes_of(self, session: Session, user: CurrentTransaction) -> bool:
        """Return True if `user` has written to a database that the session has used."""
        engines = self.engines | connected_engines(session)
        return any(registered.engine.dialect in user.written_databases for registered in engines)

    def _may_see_uncommitted_writes_of(self, session: Session, user: CurrentTransaction) -> bool:
        """Return True if the session may have loaded values that `user` has rolled back, or may yet roll back."""
        return not user.has_committed and self.may_see_writes_of(session, user)

    def _expire(self, session: Session) -> None:
        """Expire the session's objects. If some cannot be expired yet, as with unflushed changes, it stays stale."""
        self._is_stale = not internals.expire_unchanged(session)
        self._uncertain_objects.clear()

    # -- the uses of the session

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
            # For example, `account.balance += 1` would build on a balance that `writer` may yet roll back.
            raise refusal(caller, IN_USE)

    def before_commit(self, session: Session, caller: CurrentTransaction | None) -> None:
        self.claim(session, caller)
        self.engines = self.engines | engines_in_use(session)

    def before_rollback(self, session: Session, caller: CurrentTransaction | None) -> None:
        """
        Raise if a rollback would discard the uncommitted work of another user.

        A request that was refused the session typically calls `rollback()` in its error handling. The other user would
        not notice the loss, because its `commit()` would then succeed with nothing to save.
        """
        if self._is_in_use_by_another(caller) and has_unfinished_work(session):
            why = explain_earlier_work(session) if self.owner is None else IN_USE
            raise refusal(caller, why)

    def before_close(self, session: Session, caller: CurrentTransaction | None) -> None:
        """Forget the session's users. Closing also rolls back, so it is refused whenever a rollback would be."""
        with self._lock:
            self.before_rollback(session, caller)
            self._state = _State.CLOSED
            self.owner = None
            vars(session).pop("_coordlib", None)

    # -- cleaning up after a transaction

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
            if user == self.owner or self._state is _State.CLOSED or not self.may_see_writes_of(session, user):
                return
            loop = self._loop
            if loop is None or not loop.is_running() or _is_async(self.engines | connected_engines(session)):
                # Another thread or a suspended coroutine may be in the middle of a call of the session.
                self._is_stale = True
            elif loop is asyncio._get_running_loop():
                # The session's calls block this very loop, so none of them can be in progress now.
                self._expire(session)
            else:
                # The session is used by another thread's loop. Try again there, once the running code has reached an
                # `await`, so that its objects do not change under it.
                with suppress(RuntimeError):  # the loop has just been closed
                    loop.call_soon_threadsafe(self.note_outcome, session, user)


class UsedSessions:
    """
    The sessions that have been used in one transaction. This implements `coordlib.txn.orms.OrmSessions`.

    Inside a transaction, a session's commit is undone if the transaction aborts. The session takes it for a real
    commit, so an abort also has to undo what each flush did to the objects, such as marking them as saved.
    """

    def __init__(self, transaction: CurrentTransaction) -> None:
        self.ownerships: WeakKeyDictionary[Session, SessionOwnership] = WeakKeyDictionary()
        self._transaction = transaction
        # For each object that a flush has saved: the session that saved it first, and the function that makes the
        # object look unsaved again.
        self._flushed: WeakKeyDictionary[InstanceState[Any], tuple[ref[Session], Callable[..., None]]]
        self._flushed = WeakKeyDictionary()

    @classmethod
    def of(cls, transaction: CurrentTransaction) -> UsedSessions:
        """Return the instance for `transaction`, which is created on first use."""
        return transaction.sessions(partial(cls, transaction))

    def _lock_each_owned(self) -> Iterator[tuple[Session, SessionOwnership]]:
        """Yield each session that still belongs to the transaction, while holding the lock of its ownership."""
        for session, ownership in list(self.ownerships.items()):
            with ownership.resetting(self._transaction) as is_owned:
                if is_owned:
                    yield session, ownership

    def owned(self) -> list[Session]:
        return [session for session, _ in self._lock_each_owned()]

    def has_pending_changes(self) -> bool:
        # Unlike `any()`, this runs `_lock_each_owned` to its end, so that it cannot be left holding a lock.
        changed = [session for session, _ in self._lock_each_owned() if engines_to_flush(session)]
        return bool(changed)

    def note_flush(self, session: Session) -> None:
        """Record how to undo the first write of each object that `session` has just saved."""
        undo_insert = partial(internals.undo_insert, has_its_values=not session.expire_on_commit)
        states = [instance_state(instance) for instance in (*session.new, *session.dirty, *session.deleted)]
        mappers = {state.mapper for state in states}
        engines = {mapper: engine_of(session, mapper) for mapper in mappers}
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
                # The session is gone or unknown. Use a dummy without an owner, because `resetting` is still needed to
                # log any error of `undo`.
                ownership = SessionOwnership()
            with ownership.resetting(self._transaction) as is_owned:
                own_session = session if is_owned else None
                undo(state, own_session)

    def expire_objects(self) -> None:
        """Leave the sessions to their next users after a callee's vote, without values that may yet be rolled back."""
        for session, ownership in self._lock_each_owned():
            _roll_back_lost_work(session)
            if ownership.may_see_writes_of(session, self._transaction) and not changed_objects(session):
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
        for session, ownership in self._lock_each_owned():
            if not session.in_transaction() and not session.identity_map:
                continue
            engines = ownership.engines | engines_in_use(session)
            if not engines:
                continue
            reset = partial(self._reset, session, ownership)
            async_reset = partial(internals.greenlet_spawn, reset) if _is_async(engines) else None
            steps.append(Do(reset, async_reset))
        return steps

    def _reset(self, session: Session, ownership: SessionOwnership) -> None:
        with ownership.resetting(self._transaction) as is_owned:
            if is_owned:
                session.rollback()
                session.expire_all()
                ownership.release()


def _roll_back_lost_work(session: Session) -> None:
    """
    Roll the session back if it had unfinished work, such as locks or local settings, at the time of a callee's vote.

    That work has ended with the vote, so the session's connection refuses statements until a rollback. The next user
    knows nothing of that work, and should not get the error. An asynchronous session is skipped, because its rollback
    would have to be awaited.
    """
    needs_rollback = any(checkout.needs_rollback for checkout in checkouts_of(session))
    if needs_rollback and not _is_async(connected_engines(session)):
        session.rollback()


def _is_async(engines: set[RegisteredEngine]) -> bool:
    return any(registered.engine.dialect.is_async for registered in engines)
