"""
Session-level advisory locks, such as `pg_advisory_lock` and MariaDB's `GET_LOCK`.

Applications take such a lock, write, commit and unlock. Inside a distributed transaction the real commit comes later,
so the lock's next holder would not see the rows.

Invariant: a transaction does not commit if an advisory lock can pass to its next holder before the writes made under it
are visible. On PostgreSQL, a branch takes the same lock at transaction level just before the application unlocks it,
and a prepared transaction keeps that lock. This protects only that branch, because the others may commit a moment
later. If there may be writes that it does not protect, the transaction aborts.

The unlock statement runs even then, because otherwise a pooled connection would keep the lock indefinitely.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from coordlib.sql.statements import Impact, Statement
from coordlib.txn.participants import LocalParticipant, Participant, framework_branches

__all__ = ["HELD_AT_VOTE", "HELD_OUTSIDE", "RELEASED_EARLY", "AdvisoryLocks", "may_have_written"]

_ADVICE: Final = "Use cluster.lock(), or pg_advisory_xact_lock() if it protects only its own connection's writes"
RELEASED_EARLY: Final = (
    "a session-level advisory lock was released before the transaction's writes were committed, so its next holder "
    f"could read stale rows. {_ADVICE}"
)
HELD_OUTSIDE: Final = (
    "an advisory lock was taken on a connection that is not part of the transaction, so it cannot be kept until the "
    f"outcome is known. {_ADVICE}"
)
HELD_AT_VOTE: Final = (
    "a session-level advisory lock was still held when the transaction had to prepare, and cannot be kept until the "
    f"outcome is known. {_ADVICE}"
)


class AdvisoryLocks:
    """
    The advisory locks that an application uses through an ORM during one transaction.

    Attributes:
        outside_holders: The connections outside the transaction that have requested a lock and have not unlocked it.
    """

    def __init__(self) -> None:
        self.outside_holders: set[object] = set()
        self._finished_earlier: list[Participant] | None = None  # the callees that voted before the first lock

    def protect(self, statement: Statement, connection: object, participants: Sequence[Participant]) -> bool:
        """Prepare for `statement` to run on an ORM's `connection`. Return False if the transaction must not commit."""
        own = next((each for each in framework_branches(participants) if each.connection is connection), None)
        if Impact.RELEASES_ADVISORY not in statement.impact:
            if self._finished_earlier is None:
                self._finished_earlier = [each for each in participants if each.prepared]
            if own is None:
                self.outside_holders.add(connection)
            elif Impact.ACQUIRES_ADVISORY in statement.impact:
                own.note_advisory_lock()
            return True
        self.outside_holders.discard(connection)
        exposed = [each for each in participants if each not in (self._finished_earlier or ())]
        if own is not None and own.keep_advisory_locks() and Impact.ACQUIRES_ADVISORY not in statement.impact:
            exposed = [each for each in exposed if not (isinstance(each, LocalParticipant) and each.branch is own)]
        elif statement.impact & Impact.CHANGES:
            return False
        return not may_have_written(exposed)


def may_have_written(participants: Sequence[Participant]) -> bool:
    return any(not isinstance(each, LocalParticipant) or each.branch.has_written() for each in participants)
