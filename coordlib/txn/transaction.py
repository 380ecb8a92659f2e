"""
The initiator's record of a transaction, and the states that the transaction goes through.

`coordlib.api` fills in the initiator's `TransactionRecord` while the application works, and `commit` then runs the
commit protocol on it. The parts that a callee needs as well are in the base class, in `work`. The invariants of
transactions are in docs/internals/transaction-protocol.md.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from enum import Enum
from typing import Any, Final, NamedTuple

from coordlib.errors import UsageError, invariant
from coordlib.machine.streams import Streams
from coordlib.txn.branches import Branch, Recoverable
from coordlib.txn.gtid import BranchName, local_id, text_of
from coordlib.txn.locks import HeldLock
from coordlib.txn.participants import LocalParticipant, check_all_can_prepare, check_can_prepare
from coordlib.txn.work import BRANCHES_MAX, Stage, Work

__all__ = ["CommitResult", "State", "StateChange", "TransactionRecord"]


class State(Enum):
    """
    The state of a transaction from its initiator's point of view.

    A successful two-phase commit goes through ACTIVE, PREPARING, DECIDING, COMMITTED and ENDED. Its participants vote
    while it is PREPARING. While it is DECIDING, it sends the decision to the replicated log. A transaction with one
    participant and nothing else needs no decision, and commits in ONE_PHASE.
    """

    ACTIVE = "active"
    PREPARING = "preparing"
    ONE_PHASE = "one-phase"
    DECIDING = "deciding"
    COMMITTED = "committed"
    ABORTED = "aborted"
    UNKNOWN = "unknown"
    ENDED = "ended"


_TRANSITIONS: Final[dict[State, set[State]]] = {
    State.ACTIVE: {
        State.PREPARING,  # commit, with participants that must vote
        State.ONE_PHASE,  # commit, with one participant and nothing else
        State.DECIDING,  # commit, with only replicated changes or checks
        State.COMMITTED,  # commit, with nothing to do
        State.ABORTED,  # rollback, or a commit that is refused
    },
    State.PREPARING: {
        State.DECIDING,  # all have voted YES or READ_ONLY
        State.COMMITTED,  # all have voted READ_ONLY, and the log has nothing to write or check
        State.ABORTED,  # a NO, or a timeout
    },
    State.ONE_PHASE: {
        State.DECIDING,  # the participant is a service with several branches, so it has only prepared
        State.COMMITTED,
        State.ABORTED,
        State.UNKNOWN,  # the participant has not answered
    },
    State.DECIDING: {
        State.COMMITTED,
        State.ABORTED,
        State.UNKNOWN,  # the log has not answered
    },
    State.UNKNOWN: {State.COMMITTED, State.ABORTED},  # the outcome is learnt later
    State.COMMITTED: {State.ENDED},  # all participants have committed
    State.ABORTED: {State.ENDED},  # all participants have rolled back
    State.ENDED: set(),
}
"""The states that may follow each state, and the events that lead to them."""


class CommitResult(NamedTuple):
    """The result of a successful commit."""

    revision: int = 0  # revision of the replicated changes; 0 if there were none


class StateChange(NamedTuple):
    """
    What a decision checks and changes in the replicated state, such as maps. See `Transactions.decide`.

    Attributes:
        guards: The name and fencing token of each lock that must still be held.
        conditions: The checks that must pass, for example that a value has not changed since it was read.
        writes: The changes to apply.
    """

    guards: tuple[tuple[bytes, int], ...] = ()
    conditions: tuple[Any, ...] = ()
    writes: tuple[Any, ...] = ()

    @property
    def is_needed(self) -> bool:
        """
        True if there is anything to check or write.

        A transaction with participants then cannot commit in one phase.
        """
        return bool(self.guards or self.conditions or self.writes)

    @property
    def has_effect(self) -> bool:
        """
        True if there are writes or lock guards, as opposed to only conditions on values that were read.

        Reads alone need no log entry, because they were consistent when they were made.
        """
        return bool(self.guards or self.writes)

    @property
    def has_events(self) -> bool:
        """True if any of the writes appends events to a stream. A write is (method number, *arguments)."""
        return any(write[0] == Streams.append_events.number for write in self.writes)

    @property
    def streams(self) -> list[bytes]:
        """The names of the streams that it appends to or checks."""
        checks = (Streams.is_at.number, Streams.has_receipt.number)
        written = [write[1] for write in self.writes if write[0] == Streams.append_events.number]
        checked = [condition[1] for condition in self.conditions if condition[0] in checks]
        return list(dict.fromkeys([*written, *checked]))


class TransactionRecord(Work):
    """
    The state of a transaction that this process has initiated. Not thread-safe.

    Args:
        random_bytes: Returns the given number of random bytes, for `local_id`. The default returns zeros.

    Attributes:
        change: The replicated changes and checks, which are set before the commit.
        locks: The locks that were acquired inside or around the transaction, which are set before the commit.
        outcome: COMMITTED or ABORTED once the outcome is certain, and None until then.
        is_outcome_logged: Whether the log can be asked for the outcome. Setting it before the commit requests that for
            a transaction that only changes the replicated state.
        failed_condition: After a conflict, the index in `change.conditions` of the condition that failed. Otherwise -1.
        request_error: An exception that a web view raised inside the transaction. If there is one, the transaction
            aborts unless it has written nothing.
        is_read_only: Whether a write by any participant makes the transaction roll back.
        adopt_events: Called once the events of callees have been added to `change`, to treat them like the initiator's
            own. It raises `UsageError` if they cannot be part of the decision.
    """

    def __init__(
        self,
        gtid: bytes,
        node: str,
        node_tag: bytes,
        deadline_ms: int,
        expires_ms: int,
        timeout_ms: int = 0,
        random_bytes: Callable[[int], bytes] = bytes,
    ) -> None:
        super().__init__(gtid, node, node_tag, deadline_ms, expires_ms, timeout_ms)
        self._random_bytes = random_bytes
        self.change = StateChange()
        self.locks: list[HeldLock] = []
        self.state = State.ACTIVE
        self.outcome: State | None = None
        self.is_outcome_logged = False
        self.failed_condition = -1
        self.request_error: Exception | None = None
        self.is_read_only = False
        self.adopt_events: Callable[[], None] | None = None
        self._service_numbers: dict[str, int] = {}
        self._next_service_number = itertools.count()

    def __repr__(self) -> str:
        return f"<transaction {text_of(self.gtid)}, {self.state.value}, {len(self.participants)} branches>"

    def become(self, state: State) -> None:
        """Move to `state`, which must be a permitted successor of the current one."""
        invariant(state in _TRANSITIONS[self.state], "transaction cannot go from %s to %s", self.state, state)
        self.state = state
        if state in (State.COMMITTED, State.ABORTED):
            self.outcome = state

    @property
    def stage(self) -> Stage:
        return self.state.value

    def identify(self) -> bytes:
        if not self.gtid and not self.local_id:
            self.local_id = local_id(self._random_bytes)
        return self.gtid or self.local_id

    def describe_end(self) -> str:
        if self.outcome is None:
            return self.stage
        return "committed" if self.outcome is State.COMMITTED else "rolled back"

    def fail_request(self, error: Exception) -> None:
        # This does not doom the transaction. If it has written nothing, a response such as a 404 can still be sent.
        if self.request_error is None:
            self.request_error = error

    def number_service(self, name: str) -> int:
        """
        Return the number that identifies the service `name` in this transaction.

        Numbers are assigned on first use, starting at 0.
        """
        if name not in self._service_numbers:
            self._service_numbers[name] = next(self._next_service_number)
        return self._service_numbers[name]

    def name_branch(self, resource_tag: bytes) -> bytes:
        if self._branch_count >= BRANCHES_MAX:
            raise UsageError(f"a transaction has at most {BRANCHES_MAX} branches")
        self._branch_count += 1
        return BranchName(resource_tag, self.node_tag, self._branch_count).pack()

    def check_can_enlist(self, resource: Recoverable) -> None:
        # Only a resource that is alone in its transaction can do without two-phase commit.
        if self.participants or self.is_exported:
            check_all_can_prepare(self.participants)
            check_can_prepare(resource)

    def enlist(self, branch: Branch[Any]) -> None:
        invariant(self.state is State.ACTIVE, "cannot add a branch: transaction is %s", self.state)
        if len(self.participants) >= BRANCHES_MAX:
            raise UsageError(f"a transaction has at most {BRANCHES_MAX} branches")
        self.check_can_enlist(branch.resource)
        self.participants.append(LocalParticipant(branch, self.node))
