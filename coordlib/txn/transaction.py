"""One transaction on its initiator: its participants, its changes and its state.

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

The invariants T1 to T10 of transactions are in docs/internals/transaction-protocol.md.

What must not live here: the protocol steps (`commit`, `service_branches`, `recovery`).
"""

from __future__ import annotations

from enum import Enum
from typing import Any, Final, NamedTuple

from coordlib.errors import UsageError, invariant
from coordlib.txn.branches import Branch, Resource
from coordlib.txn.gtid import BranchName, text_of
from coordlib.txn.locks import HeldLock
from coordlib.txn.participants import LocalParticipant, Participant, check_all_can_prepare, check_can_prepare

__all__ = ["BRANCHES_MAX", "CommitResult", "State", "StateChange", "TransactionRecord"]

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


class TransactionRecord:
    """
    A transaction that this process began. Not thread-safe.

    Attributes:
        gtid: The transaction's name.
        deadline_ms: Last moment to commit, in transaction time as estimated at the beginning.
        expires_ms: The same moment by this process's monotonic clock. No vote is waited for longer.
        change: Replicated changes and checks, set before commit.
        locks: The locks in and around it, set before commit.
        has_pins: Whether locks may wait for its branches.
        outcome: COMMITTED or ABORTED once that is certain, else None.
        doomed: Why the transaction must abort, or "".
        is_exported: Callees may have branches that it has not heard of. So it never commits in one phase.
        missing_vote: Which callee answered without a vote, or "".
        failed_condition: After a conflict, its place in `change.conditions`. Otherwise -1.
    """

    __slots__ = (
        "_branch_count",
        "change",
        "deadline_ms",
        "doomed",
        "expires_ms",
        "failed_condition",
        "gtid",
        "has_pins",
        "is_exported",
        "locks",
        "missing_vote",
        "node",
        "node_tag",
        "outcome",
        "participants",
        "state",
    )

    def __init__(self, gtid: bytes, node: str, node_tag: bytes, deadline_ms: int, expires_ms: int) -> None:
        self.gtid = gtid
        self.node = node
        self.node_tag = node_tag
        self.deadline_ms = deadline_ms
        self.expires_ms = expires_ms
        self.participants: list[Participant] = []
        self.change = StateChange()
        self.locks: list[HeldLock] = []
        self.has_pins = self.is_exported = False
        self.state = State.ACTIVE
        self.outcome: State | None = None
        self.doomed = self.missing_vote = ""
        self.failed_condition = -1
        self._branch_count = 0

    def __repr__(self) -> str:
        return f"<transaction {text_of(self.gtid)}, {self.state.value}, {len(self.participants)} branches>"

    def become(self, state: State) -> None:
        invariant(state in _TRANSITIONS[self.state], "transaction cannot go from %s to %s", self.state, state)
        self.state = state
        if state in (State.COMMITTED, State.ABORTED):
            self.outcome = state

    def name_branch(self, resource_tag: bytes) -> bytes:
        """
        Return a bqual for a new branch.

        Raises:
            UsageError: The transaction has too many branches.
        """
        if self._branch_count >= BRANCHES_MAX:
            raise UsageError(f"a transaction has at most {BRANCHES_MAX} branches")
        self._branch_count += 1
        return BranchName(resource_tag, self.node_tag, self._branch_count).pack()

    def check_can_enlist(self, resource: Resource) -> None:
        """Raise ResourceNotTwoPhase if a branch in `resource` would require two-phase commit of a resource that lacks it."""
        if self.participants or self.is_exported:
            check_all_can_prepare(self.participants)
            check_can_prepare(resource)

    def enlist(self, branch: Branch) -> None:
        """
        Add a branch of this process as a participant.

        Raises:
            UsageError: The transaction has too many participants.
            ResourceNotTwoPhase: See `check_can_enlist`.
        """
        invariant(self.state is State.ACTIVE, "cannot add a branch: transaction is %s", self.state)
        if len(self.participants) >= BRANCHES_MAX:
            raise UsageError(f"a transaction has at most {BRANCHES_MAX} branches")
        self.check_can_enlist(branch.resource)
        self.participants.append(LocalParticipant(branch, self.node))
