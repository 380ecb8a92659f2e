"""
The record of a service branch, which is the work that one transaction does in one service of this process.

A callee gets a service branch for each request.

A service branch has participants of its own: the services and applications that it calls, and its database branches.
The module `service_branches` runs the commit protocol on these records.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Any, Final

from coordlib.errors import UsageError, invariant
from coordlib.operations.backoff import backoff
from coordlib.txn.branches import Branch, Recoverable
from coordlib.txn.callee_events import BufferedStreams
from coordlib.txn.exports import LISTENERS, Listener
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
"""The numbers for services' database branches. A bqual has one byte for the number; the initiator uses lower ones."""

Key = tuple[bytes, int]
"""The (gtid, branch_number) that names a service branch."""


class BranchState(Enum):
    """The state of a live branch. A branch that has ended is no longer in `ServiceBranches.live`."""

    # It has promised nothing, so it is rolled back at its timeout, or when a caller's session has ended. It commits
    # only on COMMIT_1P, with which the initiator leaves the decision to its only participant.
    ACTIVE = "active"
    # Once its YES vote may have been sent, it never decides for itself. It waits without a time limit for COMMIT or
    # ABORT, or for the replicated log's answer.
    PREPARED = "prepared"


class ServiceBranch(Work):
    """The work that one transaction does in a hosted service, or in one request to a callee."""

    def __init__(self, call: ServiceCall, node: str, node_tag: bytes, expires_ms: int, timeout_ms: int = 0) -> None:
        super().__init__(call.gtid, node, node_tag, call.deadline_ms, expires_ms, timeout_ms)
        self.key: Key = (call.gtid, call.branch_number)
        self.service = call.service
        self.state = BranchState.ACTIVE
        # A service that the initiator calls directly gets a small branch number from it. Any other branch has a random
        # number. `execution` puts the random number into the bquals, so that if a request is delivered twice, its two
        # executions give their database branches different names.
        self.has_random_number = call.branch_number >= EXECUTION_MIN
        self.execution = call.branch_number if self.has_random_number else 0

        # -- messages
        # Only one task works on a branch at a time. It sets `is_busy`, and only it may prepare or end the branch. In
        # the meantime, messages get BUSY and are repeated, and other tasks can only request an abort.
        self.is_busy = False
        self.is_abort_requested = False  # ABORT arrived while the branch was busy, or one of `sessions` has ended
        self.last_seq = 0  # the sequence number of the last CALL, PREPARE or COMMIT_1P that ran
        self.last_reply: ServiceReply | None = None  # the reply to that message, in case it is repeated

        # -- while it is ACTIVE
        self.locks: ServiceLocks | None = None  # those that the handlers have acquired; held until the branch ends
        self.is_secure: bool | None = None  # the result of `Participant.secure_gen`, once that has been asked
        self.caller_takes_events = False  # known from an HTTP request's header, or from the request for the vote
        self.has_conflict = False  # it must abort because of a conflict with another transaction
        # These are the sessions of the initiator, of the process that called the service, and of this process. If one
        # ends, the branch can no longer be asked to vote.
        self.sessions: set[int] = set()
        self.check_sessions_from_ms = 0  # when to start checking whether `sessions` have ended

        # -- the outcome
        self.next_question_ms = 0  # when the prepared branch next asks the log for the outcome
        self._question_count = 0
        self.decision: bool | None = None  # True to commit, False to roll back; it never changes once it is set
        # True if a database failover may have undone the commit of a database branch, so that recovery has to ask an
        # operator (see `ServiceBranches._end_unlisted_gen`).
        self.is_left_to_recovery = False
        # Runs the application's hooks once the branch has ended, if there are any. It receives True after a commit,
        # False after a rollback, or None if the outcome is unknown. It is not called if `ServiceBranches.vote_gen` ends
        # the branch, because that request is still running and calls its own hooks.
        self.on_outcome: Callable[[bool | None], None] | None = None

    @property
    def stage(self) -> Stage:
        return self.state.value

    @property
    def is_decided(self) -> bool:
        """True once the branch has begun to carry out the decision to commit or roll back."""
        return self.decision is not None

    def first_prepared_bqual(self) -> bytes:
        """Return the name of one of the database branches that this prepared branch is waiting to finish."""
        participant = self.participants[0]
        _resource, _node, bqual = participant.prepared[0]
        return bqual

    def is_due(self, now: int) -> bool:
        """Return True if it is time to roll this branch back or, if it has prepared, to ask for its outcome."""
        if self.state is BranchState.ACTIVE:
            return self.is_abort_requested or now >= self.expires_ms
        return now >= self.next_question_ms

    def schedule_next_question(self, now: int) -> None:
        """Set the time at which this prepared branch next asks for its outcome, using exponential backoff."""
        self._question_count += 1
        pause_ms = backoff(self._question_count, ASK_AFTER_MS, ASK_EVERY_MS_MAX)
        # Once the deadline has passed, asking the log can abort an undecided transaction, which frees this branch.
        if now < self.expires_ms:
            pause_ms = min(pause_ms, self.expires_ms - now)  # ask again at the deadline at the latest
        elif now < self.expires_ms + ASK_AFTER_MS:
            pause_ms = 0  # keep asking, because the log's clock may reach the deadline a little later than ours
        self.next_question_ms = now + pause_ms

    def keep_events(self, streams: BufferedStreams, session: int) -> None:
        """
        Record what the handler has done with streams, at the end of each call. The vote then brings its events.

        `session` is this process's session. It is only used if there are events.
        """
        had_events = bool(self.events.own.writes)
        self.events.note_served(streams)
        if streams.writes and not had_events:
            try:
                self.enlist(Listener(self.name_branch(LISTENERS.tag), session, has_events=True))
            except UsageError as error:
                self.refuse(f"{error}, and its events count as one")

    # -- adding database branches

    def check_can_enlist(self, resource: Recoverable) -> None:
        """Raise `ResourceNotTwoPhase` unless `resource` supports two-phase commit."""
        check_can_prepare(resource)

    def name_branch(self, resource_tag: bytes) -> bytes:
        """Return a bqual for a new database branch. Raise `UsageError` if this service already has too many."""
        if self._branch_count >= SERVICE_BRANCHES_MAX:
            raise UsageError(f"a service has at most {SERVICE_BRANCHES_MAX} branches in one transaction")
        # Each service has its own block of numbers, so that two services of one process can use the same database. A
        # random branch number wraps around and may share a block, but then `execution` makes the bqual unique.
        _, branch_number = self.key
        block_start = branch_number * SERVICE_BRANCHES_MAX
        number = _SERVICE_NUMBERS[(block_start + self._branch_count) % len(_SERVICE_NUMBERS)]
        self._branch_count += 1
        name = BranchName(resource_tag, self.node_tag, number, execution=self.execution, deadline_ms=self.deadline_ms)
        return name.pack()

    def enlist(self, branch: Branch[Any]) -> None:
        invariant(self.state is BranchState.ACTIVE, "cannot add a branch after prepare")
        check_can_prepare(branch.resource)
        self.participants.append(LocalParticipant(branch, self.node))
