"""
Keeping a database's session-level advisory locks, such as `pg_advisory_lock` and MariaDB's `GET_LOCK`, safe to use.

Applications take such a lock, write, commit and unlock. Inside a distributed transaction, the application's commit is
deferred to the end of the transaction. The unlock would then come first, and the lock's next holder would not see the
rows. To prevent this, `AdvisoryLocks.protect` is called before an ORM runs a statement that locks or unlocks.

The participants are this process's branches and the services that it has called.

Invariant: a transaction does not commit if an advisory lock can pass to its next holder before the writes made under it
are visible. On PostgreSQL, a branch can *keep* the lock: it takes the same lock at transaction level just before the
application unlocks it, and then holds it until the branch has finished. This protects only the writes of that branch,
because the other participants may commit a moment later. If any other writes are possible, the transaction aborts.

The unlock statement runs even if the transaction must abort, because otherwise a pooled connection would hold the lock
indefinitely.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from coordlib.sql.statements import Impact, Statement
from coordlib.txn.orms import FrameworkBranch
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
            Such a lock cannot be kept, so a transaction that may have written does not commit while there are any.
    """

    def __init__(self) -> None:
        self.outside_holders: set[object] = set()
        # The callees that had already voted when the first lock was requested, or None until that request. They did
        # not write under the lock, so their writes need no protection.
        self._voted_before_lock: list[Participant] | None = None

    def protect(self, statement: Statement, connection: object, participants: Sequence[Participant]) -> bool:
        """
        Handle a `statement` that is about to take or release an advisory lock on an ORM's `connection`.

        Return False if the transaction must not commit.
        """
        branches = framework_branches(participants)
        own_branch = next((branch for branch in branches if branch.connection is connection), None)
        if Impact.RELEASES_ADVISORY in statement.impact:
            self.outside_holders.discard(connection)
            keeper = _keep_locks(statement, own_branch)
            return not self._exposes_writes(statement, keeper, participants)

        # The statement requests a lock, either at session level or at transaction level.
        if self._voted_before_lock is None:
            self._voted_before_lock = [participant for participant in participants if participant.prepared]
        is_session_level = Impact.ACQUIRES_ADVISORY in statement.impact
        if own_branch is None:
            self.outside_holders.add(connection)  # a lock of either level may end before our commit
        elif is_session_level:
            own_branch.note_advisory_lock()
        return True

    def _exposes_writes(
        self, unlock: Statement, keeper: FrameworkBranch | None, participants: Sequence[Participant]
    ) -> bool:
        """
        Return True if a write could still be invisible when the next holder gets the lock that `unlock` releases.

        Two kinds of participant are safe: those that voted before the lock was requested, and `keeper`, the branch that
        keeps the lock, if there is one.
        """
        voted_before_lock = self._voted_before_lock or ()
        exposed = [participant for participant in participants if participant not in voted_before_lock]
        if keeper is not None:
            exposed = [participant for participant in exposed if not _is_participant_for(participant, keeper)]
        elif unlock.impact & Impact.CHANGES:
            return True  # the statement itself may write
        return may_have_written(exposed)


def _keep_locks(unlock: Statement, branch: FrameworkBranch | None) -> FrameworkBranch | None:
    """Ask `branch` to keep the locks that `unlock` releases. Return it if it keeps all of them, and otherwise None."""
    if branch is None or not branch.keep_advisory_locks():
        return None
    if Impact.ACQUIRES_ADVISORY in unlock.impact:
        return None  # the statement takes another lock, and may release that one too before it can be kept
    return branch


def _is_participant_for(participant: Participant, branch: FrameworkBranch) -> bool:
    return isinstance(participant, LocalParticipant) and participant.branch is branch


def may_have_written(participants: Sequence[Participant]) -> bool:
    """Return True if any of `participants` has written or is a callee, whose writes this process cannot see."""
    return any(
        not isinstance(participant, LocalParticipant) or participant.branch.has_written()
        for participant in participants
    )
