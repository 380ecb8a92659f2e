"""A process's record of a transaction, and the states that the transaction goes through on its initiator.

`Work` holds what every process that takes part needs to know: the participants, the deadline, and any reason why the
transaction is *doomed*, which means that it can no longer commit. `TransactionRecord` adds what only the initiator
needs, including its `State`::

    ACTIVE ──commit──▶ PREPARING ──all YES──▶ DECIDING ──COMMITTED──▶ COMMITTED ──all finished──▶ ENDED
      │                  │    │                 │  │
      │                  │    └─all READ_ONLY───┼──┼────────────────▶ COMMITTED
      │ rollback         │ a NO, a timeout      │  └─no answer──▶ UNKNOWN ──asked again──▶ COMMITTED or ABORTED
      ▼                  ▼                      ▼ ABORTED
    ABORTED ◀────────────┴──────────────────────┘
      │
      └──all rolled back──▶ ENDED
    ACTIVE ──commit, one branch and nothing else──▶ ONE_PHASE ──▶ COMMITTED, ABORTED or UNKNOWN

The invariants of transactions are in docs/internals/transaction-protocol.md.

The steps of the protocol are implemented in `commit`, `service_branches` and `recovery`.
"""

from __future__ import annotations

import itertools
import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from enum import Enum
from typing import Any, Final, Literal, NamedTuple

from coordlib.errors import AbortReason, TransactionAborted, UsageError, invariant
from coordlib.machine.streams import Streams
from coordlib.timeouts import describe_times
from coordlib.txn.aborts import TransactionFault, abort_error, describe_abort
from coordlib.txn.advisory import AdvisoryLocks
from coordlib.txn.branches import Branch, Recoverable
from coordlib.txn.calls import CallHistory
from coordlib.txn.gtid import BranchName, local_id, text_of
from coordlib.txn.locks import HeldLock
from coordlib.txn.participants import LocalParticipant, Participant, check_all_can_prepare, check_can_prepare
from coordlib.txn.reservations import Reservations
from coordlib.txn.service import RemoteParticipant

__all__ = [
    "BRANCHES_MAX",
    "CommitResult",
    "Stage",
    "State",
    "StateChange",
    "TransactionRecord",
    "Work",
    "warn_of_refusal",
]

log = logging.getLogger("coordlib")

_LOGGED_MAX: Final = 16  # an older reason is logged again if it recurs

BRANCHES_MAX: Final = 64
"""The maximum number of branches in a transaction. It fits the replicated limit, and the one-byte number in a bqual."""

Stage = Literal["active", "preparing", "prepared", "one-phase", "deciding", "committed", "aborted", "unknown", "ended"]
"""The values of `State`, and of a callee's `BranchState`."""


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
    """The replicated writes, conditions and lock guards that a decision carries. See `Transactions.decide`."""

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
        """True if any of the writes appends events to a stream. A write begins with the number of its method."""
        return any(write[0] == Streams.append_events.number for write in self.writes)


def warn_of_refusal(gtid: bytes, why: str) -> None:
    name = text_of(gtid)
    log.warning("refused in transaction %s: %s", name, why, extra={"event": "transaction.refused", "gtid": name})


class Work(ABC):
    """
    The base class for one process's share of a transaction.

    This is a `TransactionRecord` on the initiator, and a `ServiceBranch` on a callee.

    Attributes:
        gtid: The global id of the transaction.
        node, node_tag: The name under which the decision lists this process, and the short form of that name.
        deadline_ms: The latest time at which the transaction can commit, in transaction time as estimated when it
            began.
        expires_ms: The same deadline on this process's monotonic clock.
        timeout_ms: The time that the transaction was given. In a callee, this is the time that its caller had left.
        local_id: The id of a transaction that has failed without a gtid. See `identify`.
        participants: The database branches, and the services and callees that have been called.
        services: The participants that are services, by name.
        calls: The calls that have been made, for detecting one that has missed the writes of another.
        calls_in_progress: A marker for each service that is being called, because calls to one service must not
            overlap.
        advisory_locks: The session-level database locks that the application has used.
        doomed: The reason why the transaction cannot commit, or "".
        fault: The first timeout or failure of a callee, which is reported even if the application catches its error.
        veto: The first refusal by coordlib or by a callee, or "". It is reported along with any other failure, which is
            often just a framework's wrapper for it.
        logged: The latest reasons for not committing that have been logged.
        missing_vote: A description of the callee that answered without a vote, or "".
        is_declined: Whether a service has raised an exception that it has declared.
        is_exported: Whether callees may have branches that this process is unaware of, which rules out a direct commit.
        has_pins: Whether locks may be waiting for the branches to finish.
        has_orm: Whether an ORM has taken part. A rollback does not restore an ORM's objects.
        written_databases: The engines and aliases through which an ORM may have written, with their addresses.
        has_committed: None until this process has finished its share, and then whether that is known to have committed.
        observers: Functions that are called once `has_committed` is set. They must not block or raise.
        unfinished: The labels of the participants that the commit could not finish in time.
        rank: Its precedence when it waits for capacity. See `api.context.ranks`.
        reservations: The capacity that it occupies in this process.
        notes: The application's own data.
    """

    def __init__(
        self, gtid: bytes, node: str, node_tag: bytes, deadline_ms: int, expires_ms: int, timeout_ms: int
    ) -> None:
        # Its identity and its time.
        self.gtid = gtid
        self.local_id = b""
        self.node = node
        self.node_tag = node_tag
        self.deadline_ms = deadline_ms
        self.expires_ms = expires_ms
        self.timeout_ms = timeout_ms
        self._began_ms = expires_ms - timeout_ms
        self._waits_ms: dict[str, int] = {}  # the time spent waiting, by what was awaited

        # What takes part in it.
        self.participants: list[Participant] = []
        self.services: dict[str, RemoteParticipant] = {}
        self.calls = CallHistory()
        self.calls_in_progress: dict[str, object] = {}
        self.advisory_locks = AdvisoryLocks()
        self.is_exported = False
        self.has_pins = False
        self.has_orm = False
        self.written_databases: dict[object, object] = {}
        self._branch_count = 0  # the number of database branches that have been named

        # Why it cannot commit.
        self.doomed = ""
        self.veto = ""
        self.missing_vote = ""
        self.fault: TransactionFault | None = None
        self.logged: deque[str] = deque(maxlen=_LOGGED_MAX)
        self.is_declined = False

        # How it has ended.
        self.has_committed: bool | None = None
        self.observers: list[Callable[[], object]] = []
        self.unfinished: tuple[str, ...] = ()

        # Its share of this process's capacity, and the application's data.
        self.rank = 0
        self.reservations = Reservations()
        self.notes: dict[Any, Any] = {}

    @property
    @abstractmethod
    def stage(self) -> Stage:
        """The name of the current state in the commit protocol, such as "active"."""

    @abstractmethod
    def name_branch(self, resource_tag: bytes) -> bytes:
        """Return a bqual for a new database branch. Raise `UsageError` if the transaction has too many branches."""

    @abstractmethod
    def check_can_enlist(self, resource: Recoverable) -> None:
        """Raise `ResourceNotTwoPhase` if adding `resource` requires two-phase commit and any resource lacks it."""

    @abstractmethod
    def enlist(self, branch: Branch[Any]) -> None:
        """Add a local branch as a participant. This raises the same errors as `name_branch` and `check_can_enlist`."""

    def identify(self) -> bytes:
        """Return the id under which a failure of this transaction is reported."""
        return self.gtid

    def describe_end(self) -> str:
        """Return a word or two for error messages about how the transaction has ended."""
        return self.stage

    def conclude(self, *, has_committed: bool) -> None:
        """Record that this process has finished its share, and call each of the `observers` once."""
        self.has_committed = has_committed
        while self.observers:
            observer = self.observers.pop()
            observer()

    def doom(self, why: str) -> None:
        """Mark the transaction as unable to commit. If this is called more than once, the first reason is kept."""
        if not self.doomed:
            self.doomed = why

    def refuse(self, why: str) -> None:
        """Prevent the commit, for a reason that must reach both the log and the initiator."""
        self.note_veto(why)
        self.doom(why)
        self.log_refusal(why)  # last, because another thread may be about to commit

    def log_refusal(self, why: str) -> None:
        """Log `why`, unless it has been logged already."""
        if why not in self.logged.copy():  # another thread may be appending to it
            self.logged.append(why)
            warn_of_refusal(self.identify(), why)

    def note_veto(self, why: str) -> None:
        """Record `why` as the `veto`, unless there is one already."""
        if not self.veto:
            self.veto = why

    def with_veto(self, failure: str) -> str:
        """Add the veto, if any, to the description of a failure. It goes first, because a vote may be truncated."""
        return failure if self.veto in failure else f"{self.veto}. Also, {failure}"

    def fail(self, why: BaseException | str) -> None:
        """Prevent the commit because of an exception in an inner block, or for the reason that is given as text."""
        self.doom(why if isinstance(why, str) else f"an inner block raised {type(why).__name__}")

    def fail_request(self, error: Exception) -> None:
        """Record that a view has raised `error`, which its web framework may turn into an ordinary response."""
        self.doom(f"a view raised {type(error).__name__}")

    @property
    def has_timed_out(self) -> bool:
        """True if an operation has failed because of the timeout."""
        return self.fault is not None and self.fault.reason == "deadline"

    def note_fault(self, fault: TransactionFault) -> None:
        """Record `fault`, unless there is one already."""
        if self.fault is None:
            self.fault = fault

    def note_wait(self, awaited: str, duration_ms: int) -> None:
        """Record a finished wait for a lock or a callee, in case the transaction later runs out of time."""
        if duration_ms:
            self._waits_ms[awaited] = self._waits_ms.get(awaited, 0) + duration_ms

    def describe_abort(self, reason: AbortReason, now_ms: int) -> str:
        """Return the sentence that follows the cause in the report of an abort."""
        sentence = describe_abort(self.identify(), reason)
        return f"{sentence} {self._describe_times(now_ms)}" if reason == "deadline" else sentence

    def error_for(
        self, fault: TransactionFault, now_ms: int, kind: type[TransactionAborted] | None = None
    ) -> TransactionAborted:
        """Return the error that reports `fault` to the application. This does not prevent the commit."""
        times = self._describe_times(now_ms) if fault.reason == "deadline" else ""
        return abort_error(self.identify(), fault, times, kind)

    def abort_later(
        self,
        reason: AbortReason,
        why: str,
        now_ms: int,
        kind: type[TransactionAborted] | None = None,
        *,
        since_ms: int | None = None,
    ) -> TransactionAborted:
        """
        Mark the transaction as unable to commit, and return the error to raise to the application.

        See `timeout_fault` for `since_ms`.
        """
        fault = self.timeout_fault(why, since_ms) if reason == "deadline" else TransactionFault(reason, why)
        self.doom(why)
        self.note_fault(fault)
        return self.error_for(fault, now_ms, kind)

    def timeout_fault(self, why: str = "", since_ms: int | None = None) -> TransactionFault:
        """
        Return the cause of a timeout. If something earlier has used most of the time, the cause opens with that.

        Args:
            why: What the transaction was waiting for when the time ran out, if anything.
            since_ms: When that wait began, if this is known.
        """
        waits = self._waits_ms.copy().items()  # other threads may be adding waits
        awaited, longest_wait_ms = max(waits, key=lambda wait: wait[1], default=("", 0))
        half_ms = self.timeout_ms / 2
        if longest_wait_ms > half_ms:
            why = f"waiting for {awaited} took {longest_wait_ms / 1000:.2f} s, and then {why or 'the time ran out'}"
        elif since_ms is not None:
            earlier_work_ms = since_ms - self._began_ms
            if earlier_work_ms > half_ms:
                why = f"earlier work took {earlier_work_ms / 1000:.2f} s, and then {why}"
        return TransactionFault("deadline", why or "the application's own code and queries used up the time")

    def note_expiry(self, why: str = "") -> TransactionFault:
        """Record that the deadline has passed outside of any wait, and return the cause to report for that."""
        if self.fault is None:
            self.fault = self.timeout_fault(why)
        return self.fault._replace(reason="deadline")

    def _describe_times(self, now_ms: int) -> str:
        return describe_times(now_ms - self._began_ms, self.timeout_ms)


class TransactionRecord(Work):
    """
    The state of a transaction that this process has initiated. Not thread-safe.

    Args:
        random_bytes: The source of its local id. The default returns zeros.

    Attributes:
        change: The replicated changes and checks, which are set before the commit.
        locks: The locks that were acquired inside or around the transaction, which are set before the commit.
        outcome: COMMITTED or ABORTED once the outcome is certain, and None until then.
        failed_condition: After a conflict, the index in `change.conditions` of the condition that failed. Otherwise -1.
        request_error: An exception that a view raised inside the transaction. If there is one, nothing may be written.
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
        if self.participants or self.is_exported:
            check_all_can_prepare(self.participants)
            check_can_prepare(resource)

    def enlist(self, branch: Branch[Any]) -> None:
        invariant(self.state is State.ACTIVE, "cannot add a branch: transaction is %s", self.state)
        if len(self.participants) >= BRANCHES_MAX:
            raise UsageError(f"a transaction has at most {BRANCHES_MAX} branches")
        self.check_can_enlist(branch.resource)
        self.participants.append(LocalParticipant(branch, self.node))
