"""
Reporting to a transaction the work and the rollbacks of a session that its connection does not see.

`pool` reports statements (see `databases.reporting`). But a session keeps its changes in memory until a flush, and
`begin_nested()` sends its SAVEPOINT only with the block's first statement. `txn.effects` has the rules.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from coordlib.databases.sqlalchemy.enlisted import EnlistedSession
from coordlib.databases.sqlalchemy.registered import RegisteredEngine
from coordlib.databases.sqlalchemy.session_state import changed_objects, connected_engines, engines_to_flush
from coordlib.txn.orms import CurrentTransaction
from coordlib.txn.participants import label_of

# isort: split
from sqlalchemy.orm import Session, SessionTransaction

__all__ = ["RollbackReporter"]


class RollbackReporter:
    """The listeners for all sessions. `find_transaction` returns the caller's transaction, or None."""

    def __init__(self, find_transaction: Callable[[], CurrentTransaction | None]) -> None:
        self._find_transaction = find_transaction

    def note_change(self, session: Session, *_: object) -> None:
        """Report that an object has been added, changed or deleted."""
        if (transaction := self._find_transaction()) is None:
            return
        effects = transaction.savepoints.effects
        if isinstance(session, EnlistedSession):  # coordlib will flush it; other sessions' changes prevent the commit
            effects.before_write()
        effects.note_change(session)

    @staticmethod
    def after_flush(session: Session, transaction: CurrentTransaction) -> None:
        transaction.savepoints.effects.after_flush(session, _labels(connected_engines(session), transaction))

    def after_transaction_create(self, session: Session, block: SessionTransaction) -> None:
        if block.parent is None or (transaction := self._find_transaction()) is None:
            return
        if block.nested:
            transaction.savepoints.begin(block)
        else:  # a flush runs in a subtransaction
            transaction.savepoints.effects.before_flush(session)

    def after_transaction_end(self, session: Session, block: SessionTransaction) -> None:
        is_subtransaction = block.parent is not None and not block.nested
        if is_subtransaction or (transaction := self._find_transaction()) is None:
            return
        if block.nested:
            transaction.savepoints.release(block)
        else:
            # Forget any change that never needed a flush, such as that of an object that was expunged.
            transaction.savepoints.effects.discard_changes(session, databases=())

    def after_rollback(self, session: Session) -> None:
        """Report the rollback of the innermost block or of the whole session, which still has its changes."""
        if (transaction := self._find_transaction()) is not None:
            _discard_changes(session, transaction)
            if (block := session.get_nested_transaction()) is not None:
                transaction.savepoints.roll_back(block)

    def before_close(self, session: Session) -> None:
        """Report the rollbacks that closing implies, for which SQLAlchemy has no event."""
        if (transaction := self._find_transaction()) is None:
            return
        _discard_changes(session, transaction)
        block = session.get_nested_transaction()
        while block is not None:
            transaction.savepoints.roll_back(block)
            block = block.parent


def _discard_changes(session: Session, transaction: CurrentTransaction) -> None:
    effects = transaction.savepoints.effects
    if effects.has_changes(session):
        databases = _labels(engines_to_flush(session), transaction)
        effects.discard_changes(session, databases, is_one_object=len(changed_objects(session)) == 1)


def _labels(engines: Iterable[RegisteredEngine], transaction: CurrentTransaction) -> list[str]:
    resources = (engine.resource_in(transaction) for engine in engines)
    return [label_of(resource.name) for resource in resources if resource is not None]
