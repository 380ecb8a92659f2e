"""
One process's share of a transaction: its deadline, its participants, and the reasons why it cannot commit.

`Work` is what both an initiator and a callee record while the application runs. This module does no I/O apart from
logging.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from typing import Any, Final, Literal

from coordlib.errors import AbortReason, TransactionAborted
from coordlib.txn.aborts import TransactionFault, abort_error, describe_abort
from coordlib.txn.advisory import AdvisoryLocks
from coordlib.txn.branches import Branch, Recoverable, RowLock
from coordlib.txn.callee_events import EventHistory
from coordlib.txn.calls import CallHistory
from coordlib.txn.gtid import text_of
from coordlib.txn.participants import Participant
from coordlib.txn.remote_participant import RemoteParticipant
from coordlib.txn.reservations import Reservations
from coordlib.txn.timeouts import describe_times
from coordlib.txn.undone_calls import UndoneCalls

__all__ = ["BRANCHES_MAX", "BranchContext", "Stage", "Work", "warn_of_refusal"]

log = logging.getLogger("coordlib")

_LOGGED_MAX: Final = 16  # the size of `Work.logged_reasons`; a reason that has dropped out can be logged again

BRANCHES_MAX: Final = 64
"""
The maximum number of branches in a transaction.

It must fit in one byte of a bqual, and must not exceed `tx_participants_max`, the number of branches that the log entry
for a commit can list.
"""

Stage = Literal["active", "preparing", "prepared", "one-phase", "deciding", "committed", "aborted", "unknown", "ended"]
"""The values of an initiator's `transaction.State`, and of a callee's `service_record.BranchState`."""


def warn_of_refusal(gtid: bytes, why: str) -> None:
    name = text_of(gtid)
    log.warning("refused in transaction %s: %s", name, why, extra={"event": "transaction.refused", "gtid": name})


class Work(ABC):
    """
    The base class for one process's share of a transaction.

    This is a `TransactionRecord` on the initiator, and a `ServiceBranch` on a callee.

    The application may catch or wrap the error that doomed a transaction, so two causes are kept for the report of the
    abort. The *veto* is the first refusal by coordlib or a callee. The *fault* is the first timeout or failure of a
    callee.

    To record a problem, choose a method by what has happened:

    * `doom` prevents the commit and does nothing else. `fail` does the same, and also accepts an exception.
    * `refuse` is for an operation that coordlib does not allow. It dooms, sets the veto, and logs a warning.
    * `abort_later` is for an operation that has failed, for example by timing out. It dooms, sets the fault, and
      returns the error to raise. The rollback itself comes later.
    * `note_veto`, `note_fault` and `note_expiry` record a cause without dooming. Even so, an initiator does not commit
      once its fault is a timeout.
    """

    def __init__(
        self, gtid: bytes, node: str, node_tag: bytes, deadline_ms: int, expires_ms: int, timeout_ms: int
    ) -> None:
        # -- identity
        self.gtid = gtid  # the global id of the transaction, or b"" while an initiator has not needed one
        self.local_id = b""  # reported in place of a missing gtid; see `TransactionRecord.identify`
        self.node = node  # the name under which the replicated log lists this process
        self.node_tag = node_tag  # a short hash of that name, for the names of database branches (bquals)

        # -- time
        self.deadline_ms = deadline_ms  # the latest time to commit on the log's clock, as estimated at the beginning
        self.expires_ms = expires_ms  # the same deadline on this process's monotonic clock
        self.timeout_ms = timeout_ms  # the time that it was given; in a callee, the time that its caller had left
        self._began_ms = expires_ms - timeout_ms
        self._waits_ms: dict[str, int] = {}  # the time spent waiting, by what was awaited

        # -- participants
        # The database branches, and the services and callees that have been called. Each of them votes on the commit.
        self.participants: list[Participant] = []
        self.services: dict[str, RemoteParticipant] = {}  # the participants that are services, by name
        self.calls = CallHistory()  # detects a call that cannot see the uncommitted writes of another
        self.events = EventHistory()  # merges the events that callees append with those of this process
        self.undone_calls = UndoneCalls()  # the calls that did not do their work, and so rule out any writes
        # In a callee, the fingerprints of what it and its own callees have read, or None if its caller does not need
        # them. See `stale_reads`.
        self.reads_to_report: set[str] | None = None
        self.calls_in_progress: dict[str, object] = {}  # a marker per service, because calls to it must not overlap
        self.is_exported = False  # callees may have branches that we are unaware of, so a one-phase commit is ruled out
        self._branch_count = 0  # the number of database branches that have been named

        # -- locks
        self.advisory_locks = AdvisoryLocks()  # the session-level database locks that the application has used
        # The locks that protect its rows, as an ordered set. In a service, they include those of its callers.
        self.row_locks: dict[RowLock, None] = {}
        # Whether the cluster may have pinned locks for the transaction. If so, this process must report each finished
        # branch at once, to free the locks.
        self.has_pins = False

        # -- ORMs
        # Whether an ORM has taken part. A rollback does not restore an ORM's objects, so `@transactional` then does not
        # retry after a conflict, unless it was given `retries`.
        self.has_orm = False
        # The SQLAlchemy engines and Django aliases through which an ORM may have written. Each maps to the address of
        # its database, if that is known.
        self.written_databases: dict[object, object] = {}

        # -- why it cannot commit; each text is "" until there is such a reason
        self.doomed = ""  # the reason that prevents the commit
        self.veto = ""  # reported along with any later error, which is often just a framework's wrapper for it
        self.missing_vote_reason = ""  # describes a callee that answered without a vote, and so may have committed
        self.fault: TransactionFault | None = None
        self.logged_reasons: deque[str] = deque(maxlen=_LOGGED_MAX)  # so that a reason is not logged twice
        # Whether a service has raised an exception that it has declared with `@raises`. That service votes NO, but its
        # vote is then not reported as a fault.
        self.is_declined = False

        # -- how it has ended
        # None until this process has finished its share, and then whether that is known to have committed.
        self.has_committed: bool | None = None
        self.observers: list[Callable[[], object]] = []  # called once `has_committed` is set; must not block or raise
        self.unfinished: tuple[str, ...] = ()  # the labels of the participants that the commit could not finish in time

        # -- its share of this process's database connections
        self.rank = 0  # its priority in the queue for them, where higher ranks go first; see `api.context.ranks`
        self.reservations = Reservations()  # the capacity that it has been granted, and must give back

        self.notes: dict[Any, Any] = {}  # the application's own data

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

    # -- preventing the commit; the docstring of the class compares these methods

    def doom(self, why: str) -> None:
        """Mark the transaction as unable to commit. If this is called more than once, the first reason is kept."""
        if not self.doomed:
            self.doomed = why

    def refuse(self, why: str) -> None:
        """Prevent the commit, for a reason that must reach both the log and the initiator."""
        self.note_veto(why)
        self.doom(why)
        # Logging can be slow, so it comes last. Otherwise another thread could commit before `doom` is called.
        self.log_refusal(why)

    def log_refusal(self, why: str) -> None:
        """Log `why`, unless it has been logged already."""
        if why not in self.logged_reasons.copy():  # another thread may be appending to it
            self.logged_reasons.append(why)
            warn_of_refusal(self.identify(), why)

    def note_veto(self, why: str) -> None:
        """Record `why` as the `veto`, unless there is one already."""
        if not self.veto:
            self.veto = why

    def prefix_with_veto(self, failure: str) -> str:
        """
        Put the veto before the description of a failure, unless there is none or the description contains it already.

        The veto goes first, because the end of the text may be cut off when it is sent in a vote.
        """
        if not self.veto or self.veto in failure:
            return failure
        return f"{self.veto}. Also, {failure}"

    def fail(self, why: BaseException | str) -> None:
        """Prevent the commit because of an exception in an inner block, or for the reason that is given as text."""
        self.doom(why if isinstance(why, str) else f"an inner block raised {type(why).__name__}")

    def fail_request(self, error: Exception) -> None:
        """Record that a web view has raised `error`, which its framework may turn into an ordinary response."""
        self.doom(f"a view raised {type(error).__name__}")

    # -- timeouts and other faults, and the errors that report them

    @property
    def has_timed_out(self) -> bool:
        """True if an operation has failed because of the timeout."""
        return self.fault is not None and self.fault.reason == "deadline"

    def note_fault(self, fault: TransactionFault) -> None:
        """Record `fault`, unless there is one already."""
        if self.fault is None:
            self.fault = fault

    def note_wait(self, awaited: str, duration_ms: int) -> None:
        """Record a finished wait, such as for a lock or a callee, in case the transaction later runs out of time."""
        if duration_ms:
            self._waits_ms[awaited] = self._waits_ms.get(awaited, 0) + duration_ms

    def describe_abort(self, reason: AbortReason, now_ms: int) -> str:
        """Return the sentence that follows the cause in the report of an abort."""
        sentence = describe_abort(self.identify(), reason)
        return f"{sentence} {self._describe_times(now_ms)}" if reason == "deadline" else sentence

    def error_for(
        self, fault: TransactionFault, now_ms: int, kind: type[TransactionAborted] | None = None
    ) -> TransactionAborted:
        """
        Return the error that reports `fault` to the application. This does not prevent the commit.

        `kind` is the class of the error. By default, the class follows from the reason of the fault.
        """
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

        See `error_for` for `kind`, and `timeout_fault` for `since_ms`.
        """
        fault = self.timeout_fault(why, since_ms) if reason == "deadline" else TransactionFault(reason, why)
        self.doom(why)
        self.note_fault(fault)
        return self.error_for(fault, now_ms, kind)

    def timeout_fault(self, why: str = "", since_ms: int | None = None) -> TransactionFault:
        """
        Return the cause of a timeout.

        The last operation may have timed out only because little time was left for it. So if an earlier wait or earlier
        work has used more than half of the time, the text begins with "waiting for ... took" or "earlier work took".

        Args:
            why: What the transaction was waiting for when the time ran out, if anything.
            since_ms: When that wait began, if this is known.
        """
        waits = self._waits_ms.copy().items()  # other threads may be adding waits
        awaited, longest_wait_ms = max(waits, key=lambda wait: wait[1], default=("", 0))
        half_ms = self.timeout_ms / 2
        if longest_wait_ms > half_ms:
            cause = f"waiting for {awaited} took {longest_wait_ms / 1000:.2f} s, and then {why or 'the time ran out'}"
            return TransactionFault("deadline", cause)
        if since_ms is not None:
            earlier_work_ms = since_ms - self._began_ms
            if earlier_work_ms > half_ms:
                cause = f"earlier work took {earlier_work_ms / 1000:.2f} s, and then {why}"
                return TransactionFault("deadline", cause)
        return TransactionFault("deadline", why or "the application's own code and queries used up the time")

    def note_expiry(self, why: str = "") -> TransactionFault:
        """
        Record that the deadline has passed outside of any wait, and return the fault to report.

        If there is an earlier fault, its text is reported instead of `why`, but with the reason "deadline".
        """
        if self.fault is None:
            self.fault = self.timeout_fault(why)
        return self.fault._replace(reason="deadline")

    def _describe_times(self, now_ms: int) -> str:
        return describe_times(now_ms - self._began_ms, self.timeout_ms)


class BranchContext:
    """
    What a branch may know of its transaction.

    This is the argument `remaining_s` of `Resource.begin`, which is only a function as far as applications know.
    """

    __slots__ = ("_clock", "_work")

    def __init__(self, work: Work, clock: Callable[[], int]) -> None:
        self._work = work
        self._clock = clock

    def __call__(self) -> float:
        """Return the number of seconds until the transaction's timeout."""
        return max(0, self._work.expires_ms - self._clock()) / 1000

    @property
    def row_locks(self) -> list[RowLock]:
        return list(self._work.row_locks)

    def time_out(self, why: str) -> TransactionAborted:
        """Prevent the commit because a wait has lasted until the deadline, and return the error to raise."""
        return self._work.abort_later("deadline", why, self._clock())
