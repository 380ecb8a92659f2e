"""
The inspection of a connection that a session checked out before the transaction began.

What the session has left on that connection decides whether `SharedConnection.admit` lets it join the transaction.
"""

from __future__ import annotations

from enum import Enum, auto

from coordlib.databases.sqlalchemy.borrowers import TIED_TO_CONNECTION, Borrower
from coordlib.databases.sqlalchemy.savepoints import Savepoint
from coordlib.sql.statements import Impact

# isort: split
from sqlalchemy.engine import Engine

__all__ = ["EarlierUse", "inspect_earlier_use"]


class EarlierUse(Enum):
    """What a borrower has left on a connection that it checked out before the transaction began."""

    NOTHING = auto()  # it has only read, so it can continue on any connection
    CONNECTION_STATE = auto()  # settings, locks or a snapshot, so it can continue only on this connection
    UNFINISHED_WORK = auto()  # writes or a savepoint, which must not become part of the transaction
    OPEN_CURSOR = auto()  # a server-side cursor, which the end of the transaction would close

    @staticmethod
    def classify(impact: Impact, history: Impact) -> EarlierUse:
        if impact & Impact.STREAMS:
            return EarlierUse.OPEN_CURSOR
        if impact & (Impact.WRITES | Impact.SAVEPOINT):
            return EarlierUse.UNFINISHED_WORK
        if impact & ~Impact.READS or history & TIED_TO_CONNECTION:
            return EarlierUse.CONNECTION_STATE
        return EarlierUse.NOTHING


def inspect_earlier_use(borrower: Borrower, savepoint: Savepoint, engine: Engine) -> Impact:
    """Return the impact of the borrower's work on its own connection, asking the server where that is uncertain."""
    suspected = borrower.impact
    if borrower.history & Impact.UNOBSERVED:
        suspected |= Impact.MAY_WRITE  # the application may have kept the driver's connection, and written on it
    finished = borrower.history & ~suspected
    if engine.pool.dispatch.checkout or finished & Impact.MAY_WRITE:
        # A listener or a stored function may have selected a tenant. This flag makes `inspect` ask the server about
        # that, and is removed from the result again.
        suspected |= Impact.UNOBSERVED
    return savepoint.inspect(suspected) & ~Impact.UNOBSERVED
