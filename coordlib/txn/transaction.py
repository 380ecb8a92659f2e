"""What a process keeps about a transaction, and the states that the transaction goes through on its initiator.

::

    ACTIVE ──commit──▶ PREPARING ──all YES──▶ DECIDING ──COMMITTED──▶ COMMITTED ──all finished──▶ ENDED
      │                  │    │                 │  │
      │                  │    └─all READ_ONLY───┼──┼────────────────▶ COMMITTED
      │ rollback         │ a NO, a timeout      │  └─no answer──▶ UNKNOWN ──asked again──▶ COMMITTED or ABORTED
      ▼                  ▼                      ▼ ABORTED
    ABORTED ◀────────────┴──────────────────────┘
      │
      └──all rolled back──▶ ENDED
    ACTIVE ──commit, one branch and nothing else──▶ ONE_PHASE ──▶ COMMITTED, ABORTED or UNKNOWN

The invariants T1 to T12 of transactions are in docs/internals/transaction-protocol.md.

What must not live here: the protocol steps (`commit`, `service_branches`, `recovery`).
"""

from __future__ import annotations

import itertools
from abc import ABC, abstractmethod
from enum import Enum
from typing import Any, Final, NamedTuple

from coordlib.errors import TransactionAborted, UsageError, invariant
from coordlib.txn.branches import Branch, Resource
from coordlib.txn.gtid import BranchName, text_of
from coordlib.txn.locks import HeldLock
from coordlib.txn.participants import LocalParticipant, Participant, check_all_can_prepare, check_can_prepare
from coordlib.txn.service import RemoteParticipant

__all__ = ["BRANCHES_MAX", "CommitResult", "State", "StateChange", "TransactionRecord", "Work"]

BRANCHES_MAX: Final = 64
"""Fits the replicated limit of branches, and the one byte for the branch's number in a bqual."""


class State(Enum):
    """State of a transaction, as its initiator knows it."""

    ACTIVE = "active"
    PREPARING = "preparing"
    ONE_PHASE = "one-phase"
    DECIDING = "deciding"
    COMMITTED = "committed"
    ABORTED = "aborted"
    UNKNOWN = "unknown"
    ENDED = "ended"


_TRANSITIONS: Final[dict[State, frozenset[State]]] = {
    State.ACTIVE: frozenset(
        (State.PREPARING, State.ONE_PHASE, State.DECIDING, State.COMMITTED, State.ABORTED)
    ),
    State.PREPARING: frozenset((State.DECIDING, State.COMMITTED, State.ABORTED)),
    State.ONE_PHASE: frozenset((State.DECIDING, State.COMMITTED, State.ABORTED, State.UNKNOWN)),
    State.DECIDING: frozenset((State.COMMITTED, State.ABORTED, State.UNKNOWN)),
    State.UNKNOWN: frozenset((State.COMMITTED, State.ABORTED)),
    State.COMMITTED: frozenset((State.ENDED,)),
    State.ABORTED: frozenset((State.ENDED,)),
    State.ENDED: frozenset(),
}


class CommitResult(NamedTuple):
    """Result of a commit."""

    revision: int = 0  # revision of the replicated changes; 0 if there were none


class StateChange(NamedTuple):
    """Replicated changes and checks that the decision carries. See `Transactions.decide`."""

    guards: tuple[tuple[bytes, int], ...] = ()
    conditions: tuple[Any, ...] = ()
    writes: tuple[Any, ...] = ()

    @property
    def is_needed(self) -> bool:
        """Whether there is anything to check or change. If so, and if there are participants, the log must decide."""
        return bool(self.guards or self.conditions or self.writes)

    @property
    def has_effect(self) -> bool:
        """Whether there is more than conditions on reads. Reads alone need no entry: they were consistent when made."""
        return bool(self.guards or self.writes)


class Work(ABC):
    """
    One process's part in a transaction: a `TransactionRecord` on the initiator, or a `ServiceBranch` on a callee.

    Attributes:
        gtid: The global id of the transaction.
        node, node_tag: The name of this process in the decision's list of branches, and the short form of that name.
        deadline_ms: The last moment to commit, in transaction time as estimated at the beginning.
        expires_ms: The same moment on this process's monotonic clock.
        participants: Its database branches, and the services and callees that it has called.
        services: The services among the participants, by name.
        calls_in_progress: A marker for each service that is being called, because such calls must not overlap.
        doomed: The reason why it cannot commit, or "".
        missing_vote: A description of the callee that answered without a vote, or "".
        is_exported: Whether callees may have branches that it does not know of, which rules out a direct commit.
        has_pins: Whether locks may be waiting for its branches.
        has_orm: Whether an ORM has taken part, whose objects a rollback does not restore.
        unfinished: The labels of the participants that its commit could not finish in time.
        notes: The application's own data.
    """

    def __init__(self, gtid: bytes, node: str, node_tag: bytes, deadline_ms: int, expires_ms: int) -> None:
        self.gtid = gtid
        self.node = node
        self.node_tag = node_tag
        self.deadline_ms = deadline_ms
        self.expires_ms = expires_ms
        self.participants: list[Participant] = []
        self.services: dict[str, RemoteParticipant] = {}
        self.calls_in_progress: dict[str, object] = {}
        self.doomed = self.missing_vote = ""
        self.is_exported = self.has_pins = self.has_orm = False
        self.unfinished: tuple[str, ...] = ()
        self.notes: dict[Any, Any] = {}
        self._branch_count = 0

    @property
    @abstractmethod
    def stage(self) -> str:
        """Its state in the commit protocol, as text."""

    @abstractmethod
    def name_branch(self, resource_tag: bytes) -> bytes:
        """Return a bqual for a new database branch. Raise `UsageError` if there are too many."""

    @abstractmethod
    def check_can_enlist(self, resource: Resource) -> None:
        """Raise `ResourceNotTwoPhase` if a branch in `resource` would need two-phase commit from a resource that lacks it."""

    @abstractmethod
    def enlist(self, branch: Branch) -> None:
        """Add a branch of this process as a participant. Raises as `name_branch` and `check_can_enlist` do."""

    def describe_end(self) -> str:
        return self.stage

    def doom(self, why: str) -> None:
        """Prevent a commit. The first reason is kept."""
        self.doomed = self.doomed or why

    def fail(self, why: BaseException | str) -> None:
        self.doom(why if isinstance(why, str) else f"an inner block raised {type(why).__name__}")

    def abort_later(self, reason: str, why: str) -> TransactionAborted:
        """Prevent a commit, and return the error that tells the application so."""
        self.doom(why)
        return TransactionAborted(
            f"the transaction was aborted ({reason}): {why}", reason=reason, gtid=self.gtid
        )


class TransactionRecord(Work):
    """
    A transaction that this process began. Not thread-safe.

    Attributes:
        change: Its replicated changes and checks, set before the commit.
        locks: The locks in and around it, set before the commit.
        outcome: COMMITTED or ABORTED once that is certain, and otherwise None.
        failed_condition: After a conflict, the index of the cause in `change.conditions`. Otherwise -1.
    """

    def __init__(self, gtid: bytes, node: str, node_tag: bytes, deadline_ms: int, expires_ms: int) -> None:
        super().__init__(gtid, node, node_tag, deadline_ms, expires_ms)
        self.change = StateChange()
        self.locks: list[HeldLock] = []
        self.state = State.ACTIVE
        self.outcome: State | None = None
        self.failed_condition = -1
        self._service_numbers: dict[str, int] = {}
        self._next_service_number = itertools.count()

    def __repr__(self) -> str:
        return f"<transaction {text_of(self.gtid)}, {self.state.value}, {len(self.participants)} branches>"

    def become(self, state: State) -> None:
        invariant(state in _TRANSITIONS[self.state], "transaction cannot go from %s to %s", self.state, state)
        self.state = state
        if state in (State.COMMITTED, State.ABORTED):
            self.outcome = state

    @property
    def stage(self) -> str:
        return self.state.value

    def describe_end(self) -> str:
        if self.outcome is None:
            return self.stage
        return "committed" if self.outcome is State.COMMITTED else "rolled back"

    def number_service(self, name: str) -> int:
        """Return the number of a service in this transaction, counting from 0."""
        if name not in self._service_numbers:
            self._service_numbers[name] = next(self._next_service_number)
        return self._service_numbers[name]

    def name_branch(self, resource_tag: bytes) -> bytes:
        if self._branch_count >= BRANCHES_MAX:
            raise UsageError(f"a transaction has at most {BRANCHES_MAX} branches")
        self._branch_count += 1
        return BranchName(resource_tag, self.node_tag, self._branch_count).pack()

    def check_can_enlist(self, resource: Resource) -> None:
        if self.participants or self.is_exported:
            check_all_can_prepare(self.participants)
            check_can_prepare(resource)

    def enlist(self, branch: Branch) -> None:
        invariant(self.state is State.ACTIVE, "cannot add a branch: transaction is %s", self.state)
        if len(self.participants) >= BRANCHES_MAX:
            raise UsageError(f"a transaction has at most {BRANCHES_MAX} branches")
        self.check_can_enlist(branch.resource)
        self.participants.append(LocalParticipant(branch, self.node))
