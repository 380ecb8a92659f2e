"""
The enlisted session, which is the one that `Transaction.enlist` returns.

The application need not commit it, because coordlib does so at the end of the transaction. Anything that discards its
work therefore has to abort the whole transaction.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coordlib.databases.sqlalchemy.pool import checkout_of
from coordlib.databases.sqlalchemy.session_state import changed_objects, checkouts_of
from coordlib.databases.sqlalchemy.sharing import DISCARDED
from coordlib.txn.orms import CurrentTransaction

# isort: split
from sqlalchemy import event
from sqlalchemy.engine import Connection
from sqlalchemy.orm import Session, SessionTransaction

__all__ = ["EnlistedSession"]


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
        if changed_objects(self) or any(checkout.has_changes for checkout in checkouts_of(self)):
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
