"""The record of a service branch."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Any, Final

from coordlib.errors import UsageError, invariant
from coordlib.operations.backoff import backoff
from coordlib.txn.branches import Branch, Recoverable
from coordlib.txn.gtid import BranchName
from coordlib.txn.locks import ServiceLocks
from coordlib.txn.participants import (
    LocalParticipant,
    check_can_prepare,
)
from coordlib.txn.service import (
    EXECUTION_MIN,
    ServiceCall,
    ServiceReply,
)
from coordlib.txn.work import BRANCHES_MAX, Stage, Work

__all__ = ["ASK_AFTER_MS", "ASK_EVERY_MS_MAX", "BranchState", "Key", "ServiceBranch"]

ASK_AFTER_MS: Final = 1000
"""The delay between a branch's vote and its first query for the outcome. The delay doubles after each query."""

ASK_EVERY_MS_MAX: Final = 5000
"""The longest delay between a branch's queries for the outcome, and the longest wait for participants to finish."""

SERVICE_BRANCHES_MAX: Final = BRANCHES_MAX // 8
"""The maximum number of database branches that one service or callee has in a transaction."""

_SERVICE_NUMBERS: Final = range(BRANCHES_MAX, 256)
"""The numbers for those branches. A bqual has one byte for the number, and the initiator uses the lower ones."""

Key = tuple[bytes, int]
"""The (gtid, branch_number) that names a service branch."""


class BranchState(Enum):
    """The state of a live branch. A branch that has ended is no longer in `ServiceBranches.live`."""

    ACTIVE = "active"
    PREPARED = "prepared"


class ServiceBranch(Work):
    """
    The work that one transaction does in a hosted service, or in one request to a callee.

    A branch that is still ACTIVE at `expires_ms` is rolled back.

    Who is calling it:
        execution: A random number that tells two executions of a repeated request apart, or 0 if the initiator has
            called the service directly. It is part of the bquals.
        sessions: The sessions of the initiator, of the process that called the service, and of this process. If any of
            them ends, the branch can no longer be asked to vote.

    Its work:
        is_busy: Whether a task is working on the branch. See invariant 1.
        is_abort_requested: Whether ABORT arrived while the branch was busy, or one of its `sessions` has ended.
        has_conflict: Whether the branch must abort because of a conflict with another transaction.
        locks: The locks that the handlers have acquired, which are held until the branch ends.

    Its outcome:
        decision: True to commit, False to roll back, or None while the outcome is unknown.
        is_left_to_recovery: Whether the branch waits for recovery to finish it in its databases, because the log does
            not list it and one of them may have failed over. See invariant 7.
        on_outcome: The function that runs the application's hooks once the branch has ended, if there are any. It
            receives True after a commit, False after a rollback, or None if the outcome is unknown. It is not called if
            `vote_gen` ends the branch, because that request is still running and calls its own hooks.
        next_question_ms: When the branch next asks the log: about its `sessions` while it is ACTIVE, and about the
            outcome once it has prepared.
        questions: The number of times that it has asked about the outcome.
    """

    def __init__(self, call: ServiceCall, node: str, node_tag: bytes, expires_ms: int, timeout_ms: int = 0) -> None:
        super().__init__(call.gtid, node, node_tag, call.deadline_ms, expires_ms, timeout_ms)
        self.key: Key = (call.gtid, call.branch_number)
        self.service = call.service
        self.execution = call.branch_number if call.branch_number >= EXECUTION_MIN else 0
        self.state = BranchState.ACTIVE
        self.sessions: set[int] = set()
        self.seq = 0  # the sequence number of the last call that ran
        self.replies: dict[int, ServiceReply] = {}  # the last reply, keyed by its sequence number
        self.is_busy = False
        self.is_abort_requested = False
        self.has_conflict = False
        self.locks: ServiceLocks | None = None
        self.decision: bool | None = None
        self.is_left_to_recovery = False
        self.on_outcome: Callable[[bool | None], None] | None = None
        self.next_question_ms = 0
        self.questions = 0

    @property
    def stage(self) -> Stage:
        return self.state.value

    def is_due(self, now: int) -> bool:
        """Return True if it is time to roll this branch back or, if it has prepared, to ask for its outcome."""
        if self.state is BranchState.ACTIVE:
            return self.is_abort_requested or now >= self.expires_ms
        return now >= self.next_question_ms

    def schedule_next_question(self, now: int) -> None:
        """Set the time at which this prepared branch next asks for its outcome, using exponential backoff."""
        self.questions += 1
        pause_ms = backoff(self.questions, ASK_AFTER_MS, ASK_EVERY_MS_MAX)
        # After the deadline, a question can abort an undecided transaction, so the pause ends there at the latest.
        # `expires_ms` only estimates the log's deadline, so there is no pause for a short time after it either.
        if now < self.expires_ms + ASK_AFTER_MS:
            pause_ms = min(pause_ms, max(0, self.expires_ms - now))
        self.next_question_ms = now + pause_ms

    def check_can_enlist(self, resource: Recoverable) -> None:
        check_can_prepare(resource)

    def name_branch(self, resource_tag: bytes) -> bytes:
        if self._branch_count >= SERVICE_BRANCHES_MAX:
            raise UsageError(f"a service has at most {SERVICE_BRANCHES_MAX} branches in one transaction")
        # Each service has its own block of numbers, so that two services of one process can use the same database. A
        # random branch number wraps around and may share a block, but then `execution` makes the bqual unique.
        _, branch_number = self.key
        position = branch_number * SERVICE_BRANCHES_MAX + self._branch_count
        number = _SERVICE_NUMBERS[position % len(_SERVICE_NUMBERS)]
        self._branch_count += 1
        name = BranchName(resource_tag, self.node_tag, number, execution=self.execution, deadline_ms=self.deadline_ms)
        return name.pack()

    def enlist(self, branch: Branch[Any]) -> None:
        invariant(self.state is BranchState.ACTIVE, "cannot add a branch after prepare")
        check_can_prepare(branch.resource)
        self.participants.append(LocalParticipant(branch, self.node))
