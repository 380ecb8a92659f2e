"""A process's record of a transaction, and the states that the transaction goes through on its initiator.

The process that begins and commits a transaction is its *initiator*. A *callee* is a process that joins it, because the
initiator has called one of its hosted services, or has *exported* the transaction to it, for example with an HTTP
request. `coordlib.api` fills in the record while the application works. `commit` and `service_branches` then run the
commit protocol on it. This module does no I/O apart from logging.

Terms:

* A *branch* is the transaction's work in one database. A *gtid* names a transaction, and a *bqual* one of its branches.
* A *participant* is a branch, or a service or callee that has been called. It *votes* on whether it can commit.
* The *decision* is the entry of the replicated log that commits or aborts the transaction. A transaction with one
  participant and nothing else needs no decision, and commits *directly*, in one phase.
* *Transaction time* is the clock of the replicated log, in milliseconds. It is the same for all processes.
* A transaction is *doomed* if it is still running, but can no longer commit.

`Work` holds what both an initiator and a callee need to know. `TransactionRecord` adds what only the initiator needs,
including its `State`. A successful two-phase commit goes through ACTIVE, PREPARING, DECIDING, COMMITTED and ENDED.
These are all the transitions:

=========  ====================================================================  ====================
from       event                                                                 to
=========  ====================================================================  ====================
ACTIVE     commit, with participants that must vote                              PREPARING
ACTIVE     commit directly                                                       ONE_PHASE
ACTIVE     commit, with only replicated changes or checks                        DECIDING
ACTIVE     commit, with nothing to do                                            COMMITTED
ACTIVE     rollback, or a commit that is refused                                 ABORTED
PREPARING  all have voted YES or READ_ONLY                                       DECIDING
PREPARING  all have voted READ_ONLY, and the log has nothing to write or check   COMMITTED
PREPARING  a NO, or a timeout                                                    ABORTED
ONE_PHASE  the participant answers                                               COMMITTED or ABORTED
ONE_PHASE  the participant is a service with several branches, and has prepared  DECIDING
ONE_PHASE  no answer                                                             UNKNOWN
DECIDING   the log answers                                                       COMMITTED or ABORTED
DECIDING   no answer                                                             UNKNOWN
UNKNOWN    the outcome is learnt later                                           COMMITTED or ABORTED
COMMITTED  all participants have committed                                       ENDED
ABORTED    all participants have rolled back                                     ENDED
=========  ====================================================================  ====================

The invariants of transactions are in docs/internals/transaction-protocol.md.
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
    """The state of a transaction from its initiator's point of view."""

    ACTIVE = "active"
    PREPARING = "preparing"
    ONE_PHASE = "one-phase"
    DECIDING = "deciding"
    COMMITTED = "committed"
    ABORTED = "aborted"
    UNKNOWN = "unknown"
    ENDED = "ended"


_TRANSITIONS: Final[dict[State, frozenset[State]]] = {
    State.ACTIVE: frozenset((State.PREPARING, State.ONE_PHASE, State.DECIDING, State.COMMITTED, State.ABORTED)),
    State.PREPARING: frozenset((State.DECIDING, State.COMMITTED, State.ABORTED)),
    State.ONE_PHASE: frozenset((State.DECIDING, State.COMMITTED, State.ABORTED, State.UNKNOWN)),
    State.DECIDING: frozenset((State.COMMITTED, State.ABORTED, State.UNKNOWN)),
    State.UNKNOWN: frozenset((State.COMMITTED, State.ABORTED)),
    State.COMMITTED: frozenset((State.ENDED,)),
    State.ABORTED: frozenset((State.ENDED,)),
    State.ENDED: frozenset(),
}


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


class TransactionRecord(Work):
    """
    The state of a transaction that this process has initiated. Not thread-safe.

    Args:
        random_bytes: Returns the given number of random bytes, for `local_id`. The default returns zeros.

    Attributes:
        change: The replicated changes and checks, which are set before the commit.
        locks: The locks that were acquired inside or around the transaction, which are set before the commit.
        outcome: COMMITTED or ABORTED once the outcome is certain, and None until then.
        failed_condition: After a conflict, the index in `change.conditions` of the condition that failed. Otherwise -1.
        request_error: An exception that a web view raised inside the transaction. If there is one, the transaction
            aborts unless it has written nothing.
        is_read_only: Whether a write by any participant makes the transaction roll back.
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
        self.failed_condition = -1
        self.request_error: Exception | None = None
        self.is_read_only = False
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
