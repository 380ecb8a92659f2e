"""
Hooks that wait for a session's own commit, for calls of `cluster.on_commit` outside coordlib's transactions.

SQLAlchemy has no current session, so the *caller's sessions* are those that have been used in its context. A hook only
waits for those that have unflushed or uncommitted writes to a registered engine. A session that has merely read may
never commit: for example, loading `order.id` after a commit begins such a transaction.

A hook is stored on the session's innermost transaction. Releasing a savepoint passes it to the enclosing transaction,
and a rollback or `close()` drops it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Final
from weakref import ref

from coordlib.databases.sqlalchemy import internals
from coordlib.databases.sqlalchemy.enlisted import EnlistedSession
from coordlib.databases.sqlalchemy.pool import checkout_of
from coordlib.databases.sqlalchemy.session_state import changed_objects, engine_of
from coordlib.frameworks import CommitRegistrar, orm_transaction_finders

# isort: split
from sqlalchemy import event
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.orm import Session, SessionTransaction, object_mapper

__all__ = ["application_listeners", "note_use", "watch_commits"]

_WAITING: Final = "_coordlib_waiting"  # the attribute of a `SessionTransaction` that holds its `_Waiting`

_used_sessions: Final[ContextVar[tuple[ref[Session], ...]]] = ContextVar("coordlib_used_sessions", default=())
"""The caller's sessions. The value is immutable, so that concurrent tasks do not wait for each other's sessions."""


@dataclass
class _Waiting:
    """The hooks of one transaction or savepoint."""

    hooks: list[Callable[[], None]] = field(default_factory=list)
    has_committed: bool = False


def watch_commits() -> None:
    """Make `cluster.on_commit` wait for sessions from now on. Call this once."""
    event.listen(Session, "after_commit", _note_commit, insert=True)
    event.listen(Session, "after_transaction_end", _end_hooks)
    orm_transaction_finders.append(_find_transactions)


def application_listeners(session: Session) -> list[Callable[..., object]]:
    """Return the session's `after_commit` listeners, without coordlib's own."""
    listeners = session.dispatch.after_commit
    return [each for each in listeners if not str(getattr(each, "__module__", "")).startswith("coordlib.")]


def note_use(session: Session) -> None:
    """
    Count `session` among the caller's sessions.

    Doing this only when its transaction begins would not be enough, because that may happen in another context, such as
    that of a FastAPI dependency.
    """
    reference = ref(session)
    if reference not in _used_sessions.get():
        _used_sessions.set((reference, *map(ref, _sessions_in_transaction())))


def _sessions_in_transaction() -> list[Session]:
    sessions = [reference() for reference in _used_sessions.get()]
    return [session for session in sessions if session is not None and session.in_transaction()]


def _find_transactions() -> list[CommitRegistrar]:
    sessions = [session for session in _sessions_in_transaction() if not _is_provisional(session)]
    return [partial(_add_hook, session) for session in sessions if _has_unflushed(session) or _has_flushed(session)]


def _is_provisional(session: Session) -> bool:
    """Return True if the session works for a transaction of coordlib, which `independent()` hides from the caller."""
    holder = session if isinstance(session, EnlistedSession) else vars(session).get("_coordlib")
    owner = None if holder is None else holder.owner
    return owner is not None and owner.is_open


def _has_unflushed(session: Session) -> bool:
    mappers = {object_mapper(instance) for instance in changed_objects(session)}
    return any(engine_of(session, mapper) and not _is_autocommit(session.get_bind(mapper)) for mapper in mappers)


def _has_flushed(session: Session) -> bool:
    # On a connection that the application has given to the session, the writes may outlast the session's commit.
    for connection in internals.connections_opened_by(session):
        checkout = checkout_of(connection)
        if checkout is not None and checkout.has_own_writes and not _is_autocommit(connection):
            return True
    return False


def _is_autocommit(bind: Engine | Connection) -> bool:
    level = bind.get_execution_options().get("isolation_level") or internals.isolation_level_of(bind.engine)
    return level.upper() == "AUTOCOMMIT"


def _add_hook(session: Session, hook: Callable[[], None]) -> None:
    _innermost_waiting(session).hooks.append(hook)


def _note_commit(session: Session) -> None:
    _innermost_waiting(session).has_committed = True


def _innermost_waiting(session: Session) -> _Waiting:
    transaction = session.get_nested_transaction() or session.get_transaction()
    waiting: _Waiting = vars(transaction).setdefault(_WAITING, _Waiting())
    return waiting


def _end_hooks(session: Session, transaction: SessionTransaction) -> None:
    """Run, pass on or drop the hooks of `transaction`. Unlike in `after_commit`, they can use the session by now."""
    waiting: _Waiting | None = vars(transaction).pop(_WAITING, None)
    if waiting is None or not waiting.has_committed or not waiting.hooks:
        return
    if transaction.nested:
        _innermost_waiting(session).hooks += waiting.hooks
        return
    with internals.outside_begin_block(session), ExitStack() as stack:
        for hook in reversed(waiting.hooks):
            stack.callback(hook)  # a hook that raises does not keep the later ones from running
