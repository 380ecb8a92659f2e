"""
The initiator's side of a transaction: beginning it, and then committing it or rolling it back.

`join_or_begin` creates a `TransactionInitiator`, whose methods `Lifecycle` calls at the end of the block. After a
successful block, `flush_gen` runs the before-commit hooks and `finish_gen` commits. After an exception, `fail_gen`
rolls back. Both paths then *conclude*: they release the transaction's locks, and call its outcome hooks.
"""

from __future__ import annotations

import logging
import os
from dataclasses import dataclass
from functools import partial
from typing import Final, Literal, NamedTuple, TypedDict

from coordlib.api.base import Node, ask_gen, ensure_running
from coordlib.api.context.ranks import promote_lock_holder, rank_initiator
from coordlib.api.context.retry_queue import RetryTicket
from coordlib.api.context.scope import Scope, ScopeRole, check_for_escape, current_scope
from coordlib.api.context.write_buffer import WriteBuffer
from coordlib.api.locks.acquisition import context_holds, enter_keeper
from coordlib.api.maps.backends import reach_writes_gen
from coordlib.api.routing import count_gen, once_routable, sender
from coordlib.api.streams.gate import with_transaction
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.failures import diagnose, report
from coordlib.api.transactions.lifecycle import NestedBlock
from coordlib.api.transactions.locks import LockHistory, TransactionLocks
from coordlib.api.transactions.stalls import without_loop_gen
from coordlib.config.model import TRANSACTION_TIMEOUT_MS_MAX, milliseconds
from coordlib.errors import (
    CommitTimeout,
    ConditionFailed,
    CoordError,
    TransactionAborted,
    TransactionOutcomeUnknown,
    UsageError,
)
from coordlib.frameworks import frameworks
from coordlib.machine.transactions import NO_DEADLINE, Transactions, TxStatus, TxVerdict
from coordlib.operations.aio import asyncio
from coordlib.operations.instruments import Result, ignore_result
from coordlib.operations.request import Do, OpGen
from coordlib.timeouts import add_explanation
from coordlib.txn.aborts import TransactionFault, text_of_error
from coordlib.txn.advisory import HELD_OUTSIDE, may_have_written
from coordlib.txn.branches import BranchFailed
from coordlib.txn.commit import abort_gen, commit_gen, leave_to_recovery
from coordlib.txn.gtid import text_of
from coordlib.txn.outcomes import ALL_OUTCOMES, is_presumed_abort
from coordlib.txn.participants import labels_of
from coordlib.txn.refusals import as_refusal
from coordlib.txn.transaction import State, TransactionRecord
from coordlib.txn.view_batches import running_batch
from coordlib.wire.messages import RequestKind

__all__ = [
    "Options",
    "Outcome",
    "Propagation",
    "TransactionInitiator",
    "TransactionOptions",
    "join_or_begin",
    "outcome_gen",
]

log = logging.getLogger("coordlib")

Propagation = Literal["join", "requires_new"]
"""The values of the option `propagation`. See `TransactionOptions`."""

Outcome = Literal["committed", "aborted", "none", "unknown"]
"""The results of `Cluster.outcome`."""


class TransactionOptions(TypedDict, total=False):
    """
    The options of `Cluster.transaction` and `Cluster.transactional`.

    Attributes:
        timeout: The number of seconds after which an undecided transaction is aborted, at most 600. The default is the
            setting `transaction_timeout`, or 5. For a decorated function it covers all runs.
        read_only: If True, writes to maps, counters and streams raise `UsageError`. If a database, a service or a
            callee has written, the commit rolls everything back and raises `UsageError`. PostgreSQL counts a row lock
            as a write. Locks, leases, ids, outcome hooks and independent work are not restricted.
        propagation: What to do inside another transaction: "join" it, which is the default, or begin an independent one
            ("requires_new"). A block that joins has the outer transaction's `timeout` and `read_only`, not its own.
    """

    timeout: float
    read_only: bool
    propagation: Propagation


class Options(NamedTuple):
    """The validated form of `TransactionOptions`. `spent_ms` is the part of the timeout that earlier runs have used."""

    timeout_ms: int
    is_read_only: bool
    requires_new: bool
    spent_ms: int = 0

    @classmethod
    def of(
        cls, node: Node, /, timeout: object = ..., read_only: bool = False, propagation: str = "join", **unknown: object
    ) -> Options:
        """Validate the application's options. Raise `UsageError` if one is unknown or has an invalid value."""
        if unknown:
            raise UsageError(
                f"a transaction has no option {min(unknown)!r}; its options are timeout, read_only and propagation"
            )
        if propagation not in ("join", "requires_new"):
            raise UsageError(f"propagation must be 'join' or 'requires_new'; got {propagation!r}")
        timeout_ms = node.transaction_timeout_ms
        if timeout is not ...:
            timeout_ms = milliseconds(timeout, "timeout", high=TRANSACTION_TIMEOUT_MS_MAX)
        return cls(timeout_ms, bool(read_only), propagation == "requires_new")


def join_or_begin(
    node: Node,
    options: Options,
    *,
    is_async: bool,
    ticket: RetryTicket | None = None,
    history: LockHistory | None = None,
) -> NestedBlock | TransactionInitiator:
    """
    Join the caller's current transaction, or begin a new one if there is none or `options` require it.

    `ticket` and `history` carry state between the attempts of a `@transactional` function.
    """
    if not options.requires_new:
        outer = current_scope(node)
        if outer is not None and not outer.is_inherited:
            return NestedBlock(outer)
        check_for_escape(node, "a transaction")
    return TransactionInitiator(node, options, is_async=is_async, ticket=ticket, history=history)


@dataclass(slots=True)
class _InitiatorFailures:
    """The `FailureRecorder` of a transaction that this process has begun."""

    _coordinator: Coordinator
    _record: TransactionRecord

    def fail(self, why: BaseException | str) -> None:
        self._record.fail(why)

    def fail_request(self, error: Exception) -> None:
        self._coordinator.explain_timeout(self._record, error)  # the web framework is about to log it
        self._record.fail_request(error)


def _add_veto_note(error: BaseException, record: TransactionRecord) -> None:
    """
    Add the transaction's veto, which is the first refusal by coordlib or a callee, to an error that does not show it.

    An error such as that of `raise_for_status()` leaves the block before the commit can report the veto.
    """
    for mentioned in (error, error.__cause__):
        if mentioned is not None and record.veto in text_of_error(mentioned):
            return
    add_explanation(error, f"Transaction {text_of(record.identify())} could not have committed: {record.veto}")


def _warn_of_unfinished(record: TransactionRecord) -> None:
    log.warning(
        "transaction %s has committed, but %s did not confirm it in time. Its changes there may remain "
        "invisible until recovery has finished them",
        text_of(record.gtid),
        " and ".join(record.unfinished),
        extra={"event": "transaction.unfinished", "gtid": text_of(record.gtid)},
    )


class TransactionInitiator:
    """The `Finisher` that commits or rolls back a transaction that this process has begun."""

    owns_scope = True

    def __init__(
        self, node: Node, options: Options, *, is_async: bool, ticket: RetryTicket | None, history: LockHistory | None
    ) -> None:
        expires_ms = node.clock() + options.timeout_ms - options.spent_ms
        # The record only gets a gtid when a database or a service takes part. See `Coordinator.ensure_gtid_gen`.
        self.record = TransactionRecord(
            gtid=b"",
            node="",
            node_tag=b"\0\0",
            deadline_ms=NO_DEADLINE,
            expires_ms=expires_ms,
            timeout_ms=options.timeout_ms,
            random_bytes=os.urandom,
        )
        self.record.is_read_only = options.is_read_only
        buffer = WriteBuffer(node, is_read_only=options.is_read_only, work=self.record, ticket=ticket)
        self._coordinator = node.component(Coordinator)
        failures = _InitiatorFailures(self._coordinator, self.record)
        self.scope = Scope(node, self.record, buffer, ScopeRole.INITIATOR, failures, is_async=is_async)
        self.locks = TransactionLocks(node, self.record, history)
        self._node = node
        self._driver = sender(node, lambda: buffer.shard)
        self._ticket = ticket
        # `@transactional` reports a failure and ends its measurement, once it knows whether the failure is final.
        self._is_decorated = history is not None
        self._is_concluded = False
        self._fault: TransactionFault | None = None
        rank_initiator(self.record)
        enter_keeper(self.locks)
        self._finish_measurement = node.instruments.begin("transaction")

    def enter_loop_gen(self, loop: asyncio.AbstractEventLoop) -> OpGen[None]:
        self.scope.loop = loop
        has_queued = self._ticket is not None and self._ticket.subjects  # so it may hold a queue lock
        if context_holds() or has_queued:
            promote_lock_holder(self.record)
        self._coordinator.stalls.watch(loop, self.record, self.locks)
        return self._coordinator.admission.admit_initiator_gen(self.record)

    def flush_gen(self) -> OpGen[None]:
        ensure_running(self._node)  # the cluster object may have been closed during the block
        for framework in frameworks:
            if why := framework.explain_rollback():
                raise self.record.abort_later("vote-no", why, self._node.clock())
        yield from self.scope.before_commit_gen()
        participants = self.record.participants
        if self.record.advisory_locks.outside_holders:
            # An advisory lock is held on a connection outside the transaction. It cannot protect the writes, because
            # that connection may have been closed, which releases the lock unnoticed.
            has_written = yield Do(partial(may_have_written, participants))
            if has_written:
                self.record.refuse(HELD_OUTSIDE)
        if (batch := running_batch()) is not None:
            yield Do(partial(batch.check_transaction, participants))

    def finish_gen(self) -> OpGen[None]:
        commit = self._commit_gen()
        if self._node.instruments.is_enabled:
            commit = self._node.instruments.measure(commit, "transactions.commit", labels_of(self.record.participants))
        yield from without_loop_gen(self.scope, self._driver, commit)
        yield from self._conclude_gen()
        self.end_measurement()

    def _commit_gen(self) -> OpGen[None]:
        """Collect the buffered writes and the locks, and run the commit protocol."""
        record = self.record
        buffer = self.scope.buffer
        record.change = buffer.change(has_branches=bool(record.participants))
        if record.participants and record.change.writes:
            record.change = with_transaction(record.change, record.gtid)
        record.locks = self.locks.collect(buffer.shard)
        try:
            result = yield from once_routable(buffer.shard, commit_gen(record, self._coordinator.context))
        except TransactionOutcomeUnknown:
            self._coordinator.gtids.invalidate_time()
            raise
        except TransactionAborted as error:
            if error.reason in ("deadline", ConditionFailed.code) and self._node.clock() < record.expires_ms:
                # There is time left by the local clock, so the estimate of transaction time may be wrong.
                self._coordinator.gtids.invalidate_time()
            if error.reason == "conflict" and record.failed_condition >= 0:
                outdated_read = buffer.read_at(record.failed_condition)
                raise buffer.conflict_over(outdated_read) from error.__cause__
            if isinstance(error.__cause__, BranchFailed):
                orm_error = error.__cause__.for_caller  # what the ORM's own commit would have raised
                if orm_error:
                    raise orm_error from orm_error.__cause__
            raise
        except UsageError as error:
            raise as_refusal("unsupported", error) from error.__cause__
        self.scope.revision = result.revision
        if record.unfinished:
            _warn_of_unfinished(record)
        if record.change.writes:
            yield from self._reach_writes_gen()

    def _reach_writes_gen(self) -> OpGen[None]:
        """Let this process's sequential maps catch up with the commit, so that it reads its own writes."""
        # A write is a tuple of its number and its arguments, and the first argument of a write to a map is its name.
        written = [write[1] for write in self.record.change.writes]
        try:
            yield from reach_writes_gen(self.scope.buffer.shard, written, self.scope.revision)
        except CommitTimeout as error:  # the caller would take it for an unknown outcome
            log.warning("a transaction has committed: %s", error, extra={"event": "transaction.unfinished"})

    def fail_gen(self, error: BaseException) -> OpGen[None]:
        self._fault = diagnose(self._coordinator, self.record, error)
        if self.record.state is State.ACTIVE:
            rollback = self._node.instruments.measure(self._roll_back_gen(), "transactions.roll_back")
            yield from without_loop_gen(self.scope, self._driver, rollback)
        elif self.record.state is State.COMMITTED:
            # Some participants have not received the decision yet.
            leave_to_recovery(self.record, self._coordinator.context)
        is_veto_reported = self._fault is not None and self.record.veto in self._fault.summary
        if self.record.veto and not is_veto_reported:
            _add_veto_note(error, self.record)
        if not self._is_decorated:
            self.report_failure(error)
        yield from self._conclude_gen()
        if not self._is_decorated:
            self.end_measurement()

    def report_failure(self, error: BaseException) -> None:
        """Log why the transaction has failed, unless the application caused that. `error` is what its caller gets."""
        if self._fault is None:
            return
        self._fault = diagnose(self._coordinator, self.record, error) or self._fault
        report(self.record, error, self._fault, self._node.clock())

    def end_measurement(self) -> None:
        """End the transaction's span and record its metrics, unless that has been done already."""
        finish = self._finish_measurement
        if finish is ignore_result:
            return
        self._finish_measurement = ignore_result
        record = self.record
        outcome = "unknown" if record.outcome is None else record.outcome.value
        if self._fault is None:
            finish(Result(gtid=record.gtid or record.local_id, outcome=outcome))
        else:
            finish(Result(self._fault.reason, self._fault.for_log, record.identify(), outcome))

    def _roll_back_gen(self) -> OpGen[None]:
        self._coordinator.context.count("rolled_back")
        try:
            yield from abort_gen(self.record, self._coordinator.context)
        except CoordError as failure:  # it must not hide the exception that caused the rollback
            name = text_of(self.record.identify())
            extra = {"event": "transaction.rollback-failed", "gtid": name}
            log.warning("the rollback of transaction %s failed: %s", name, failure, extra=extra)

    def _conclude_gen(self) -> OpGen[None]:
        """Release the transaction's locks and then call its outcome hooks, which may need to acquire the same locks."""
        if self._is_concluded:
            return
        self.record.reservations.release()
        if self.record.gtid:
            self._coordinator.agent.ended(self.record.gtid)
        yield from self.locks.release_gen()
        self._is_concluded = True
        yield from self._announce_outcome_gen()

    def _announce_outcome_gen(self) -> OpGen[None]:
        """Record the outcome, reset the ORM sessions unless it is a commit, and call the hooks that wait for it."""
        is_committed = None  # the outcome is unknown
        if self.record.outcome is not None:
            is_committed = self.record.outcome is State.COMMITTED
        if self.record.request_error is not None:
            is_committed = False  # even if there was nothing to roll back, its on-commit hooks must not run
        if is_committed is not None:
            self._node.count_transaction(is_committed=is_committed)
        self.record.conclude(has_committed=bool(is_committed))
        if not is_committed:
            yield from self.scope.reset_sessions_gen(is_aborted=is_committed is False)
        if self.scope.hooks.need_outcome:
            if self._ticket is not None:
                self._ticket.end()  # a hook may be slow, or may need the queue lock itself
            yield from self.scope.outcome_hooks_gen(is_committed)

    def abandon(self) -> None:
        if not self._is_concluded:
            leave_to_recovery(self.record, self._coordinator.context)
            self._coordinator.agent.ended(self.record.gtid)
            self.record.reservations.release()
            self.record.conclude(has_committed=False)
            self.locks.abandon()
        if not self._is_decorated:
            self.end_measurement()


_OUTCOMES: Final[dict[TxStatus, Outcome]] = {
    TxStatus.NONE: "none",
    TxStatus.COMMITTED: "committed",
    TxStatus.ABORTED: "aborted",
    TxStatus.UNKNOWN: "unknown",
}


def outcome_gen(node: Node, gtid: bytes) -> OpGen[Outcome]:
    """
    Look up the recorded outcome of a transaction.

    An undecided transaction stays undecided. See `Cluster.outcome`.
    """
    if type(gtid) is not bytes or len(gtid) != 16:
        raise UsageError(
            f"a gtid is 16 bytes; got {gtid!r}. Log messages show it as 32 digits, which bytes.fromhex() converts. A "
            "transaction without a database or a service has no gtid"
        )
    yield from count_gen(node)
    query = Transactions.state.encode(gtid)
    fields = yield from ask_gen(node, RequestKind.QUERY, query, to=ALL_OUTCOMES)
    verdict = TxVerdict.from_fields(fields)
    if is_presumed_abort(verdict.status, verdict.revision):
        return "unknown"
    return _OUTCOMES[TxStatus(verdict.status)]
