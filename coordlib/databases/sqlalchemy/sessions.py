"""
The patches and listeners that report each use of a SQLAlchemy session to its `SessionOwnership`.

`pool` and `sharing` protect a session's connection, but they cannot see its unflushed changes, its loaded objects or
its listeners. To protect those, coordlib tracks which transaction owns each session. `ownership` has the rules.

`after_commit` listeners are not postponed until the decision, because by then their session is closed or reused.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final

from coordlib.databases.sqlalchemy import catalogue, commit_hooks, internals
from coordlib.databases.sqlalchemy.enlisted import EnlistedSession
from coordlib.databases.sqlalchemy.ownership import SessionOwnership, UsedSessions
from coordlib.databases.sqlalchemy.pool import IN_USE
from coordlib.databases.sqlalchemy.rollbacks import RollbackReporter
from coordlib.databases.sqlalchemy.session_state import engines_in_use
from coordlib.txn.orms import CurrentTransaction

# isort: split
from sqlalchemy import event
from sqlalchemy.orm import InstanceState, Session

__all__ = ["watch_sessions"]

_EARLY_LISTENERS: Final = (
    "this session has after_commit listeners ({}), which would run before the distributed transaction has committed, "
    "and even if it aborts. Make those with outside effects call cluster.on_commit(), and then register the engine "
    "with early_listeners=True"
)


class _SessionWatcher:
    """
    The wrappers and listeners that report each use of a session to its `SessionOwnership`.

    Args:
        find_transaction: Returns the caller's transaction, or None.
        peek: A much faster check. It returns None if the caller is certainly in no transaction, and anything else if
            it may be in one.
    """

    def __init__(self, find_transaction: Callable[[], CurrentTransaction | None], peek: Callable[[], object]) -> None:
        self._find_transaction = find_transaction
        self._peek = peek
        self.rollbacks = RollbackReporter(find_transaction)

    def _report(self, session: Session, use: Callable[..., None], *arguments: object) -> CurrentTransaction | None:
        """
        Report a use of the session, and return the open transaction that then owns it, or None.

        `use` is the method of `SessionOwnership` for this kind of use, such as `before_read`. It raises an error if the
        caller may not use the session. A session gets its `SessionOwnership`, in the attribute `_coordlib`, when a
        transaction first uses it.
        """
        caller = self._find_transaction()
        ownership = vars(session).get("_coordlib")
        if isinstance(session, EnlistedSession):  # it was created for one transaction, and cannot pass to another
            if caller is not None and caller != session.owner and session.owner.is_open:
                raise caller.refuse("connection-in-use", IN_USE)
            return session.owner if session.owner.is_open else None
        if ownership is None:
            if caller is None:
                return None
            ownership = vars(session).setdefault("_coordlib", SessionOwnership())
        use(ownership, session, caller, *arguments)
        return caller if caller is not None and caller.is_open else None

    def wrap_method(self, use: Callable[..., None], method: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a method of `Session`, so that it first calls `use`, which is a method of `SessionOwnership`."""
        peek = self._peek

        def report_and_call(session: Session, /, *arguments: Any, **options: Any) -> Any:
            commit_hooks.note_use(session)
            if peek() is not None or "_coordlib" in session.__dict__:
                if internals.loads_attribute(options):
                    # SQLAlchemy is in the middle of filling in an object, as in a lazy load. `before_read` might expire
                    # that object, so use `claim`, which only checks and updates the owner.
                    self._report(session, SessionOwnership.claim)
                else:
                    self._report(session, use)
            return method(session, *arguments, **options)

        return report_and_call

    def wrap_rollback(self, method: Callable[..., None]) -> Callable[..., None]:
        def report_and_roll_back(session: Session, /, **options: Any) -> None:
            self._report(session, SessionOwnership.before_rollback)
            method(session, **options)

        return report_and_roll_back

    def wrap_close(self, method: Callable[..., None]) -> Callable[..., None]:
        def report_and_close(session: Session, /, *arguments: Any, **options: Any) -> None:
            if self._peek() is not None or "_coordlib" in session.__dict__:
                self._report(session, SessionOwnership.before_close)
                self.rollbacks.before_close(session)
            method(session, *arguments, **options)

        return report_and_close

    def wrap_delete(self, method: Callable[..., None]) -> Callable[..., None]:
        def delete_and_report(session: Session, /, *arguments: Any, **options: Any) -> None:
            method(session, *arguments, **options)
            self.rollbacks.note_change(session)

        return delete_and_report

    def wrap_change(self, method: Callable[..., None]) -> Callable[..., None]:
        """Wrap the method that SQLAlchemy calls when an attribute of a mapped object is changed."""

        def report_and_change(state: InstanceState[Any], /, *arguments: Any, **options: Any) -> None:
            session = state.session if state.session_id else None
            if session is not None:
                commit_hooks.note_use(session)
                self._report(session, SessionOwnership.before_change, state)
                self.rollbacks.note_change(session)
            method(state, *arguments, **options)

        return report_and_change

    def after_flush(self, session: Session, _: object) -> None:
        transaction = self._report(session, SessionOwnership.claim)
        if transaction is not None:
            UsedSessions.of(transaction).note_flush(session)
            self.rollbacks.after_flush(session, transaction)

    def before_commit(self, session: Session) -> None:
        """Report the commit, and refuse it if `after_commit` listeners would run before the real one."""
        transaction = self._report(session, SessionOwnership.before_commit)
        if transaction is None:
            return
        listeners = commit_hooks.application_listeners(session)
        if not listeners:
            return
        for engine in engines_in_use(session):
            resource = engine.resource_in(transaction)
            if resource is not None and not resource.early_listeners:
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
        (catalogue.SESSION_BEGIN, SessionOwnership.claim),
        (catalogue.SESSION_CONNECTION, SessionOwnership.claim),
        (catalogue.SESSION_EXECUTE, SessionOwnership.before_read),
        (catalogue.SESSION_GET, SessionOwnership.before_read),
        (catalogue.SESSION_MERGE, SessionOwnership.before_read),
    ):
        patch.install(partial(watcher.wrap_method, use))
    catalogue.SESSION_CLOSE.install(watcher.wrap_close)
    catalogue.SESSION_DELETE.install(watcher.wrap_delete)
    catalogue.SESSION_ROLLBACK.install(watcher.wrap_rollback)
    catalogue.SESSION_CHANGE.install(watcher.wrap_change)
    listeners: dict[str, Callable[..., None]] = {
        "after_flush": watcher.after_flush,
        "before_commit": watcher.before_commit,
        "transient_to_pending": watcher.rollbacks.note_change,
        "after_transaction_create": watcher.rollbacks.after_transaction_create,
        "after_transaction_end": watcher.rollbacks.after_transaction_end,
        "after_rollback": watcher.rollbacks.after_rollback,
    }
    for name, listener in listeners.items():
        event.listen(Session, name, listener, insert=True)  # ahead of the application's own listeners
    commit_hooks.watch_commits()
    return listeners
