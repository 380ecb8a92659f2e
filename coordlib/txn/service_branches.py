"""The participant's side: services of this process that take part in other applications' transactions.

The *initiator*, which began a transaction, calls a service that this process hosts. Later it sends PREPARE, to which
the service replies with its *vote*, and then COMMIT or ABORT. If the service is the only participant, COMMIT_1P
replaces both steps. `coordlib.txn.service` defines these messages, which may be late, repeated or lost.
`api.transactions.hosting` passes each of them to `ServiceBranches`, and manages the handlers and threads.

A *service branch*, here just "branch", is one transaction's work in one service. It is named by the transaction's id,
the *gtid*, and a `branch_number`. Its *participants* are its own *database branches*, each named by a *bqual*, and the
services and applications that it calls. Its vote lists the database branches of all of them::

    ACTIVE ──PREPARE──▶ PREPARED ──COMMIT──▶ committed ─┐
       │        │            └─────ABORT───▶ aborted    ├─▶ ended, and remembered: a late message is refused,
       │        ├─ NO, READ_ONLY ─────────────────────▶ │   a repeated one gets the same reply
       ├─COMMIT_1P, ABORT, timeout ───────────────────▶ ┘

A *callee* is a process that joins a transaction to serve a call. Where this module contrasts it with a service, it is
one that joins for a single request, for example over HTTP. Such a callee has a branch too, which has no service, and
votes at the end of the request (`vote_gen`).

Other terms:

* The *log* is the cluster's replicated log. Its record of a commit *lists* the database branches of the votes that the
  initiator has received. They are *pending* there until they are reported as finished.
* A *session* is the cluster's record that a process is alive. It ends when the process dies or stays out of contact.
* To *pin* a lock is to keep it from passing to its next holder until the database branches have finished.
* A *hook* is a function of the application that runs after the outcome. A branch that needs the outcome has a
  *listener*, an empty database branch that votes YES, so that the outcome is sent to it even if it wrote nothing.

The following invariants make a branch end as its transaction does.

1. Only one task works on a branch at a time. It sets `is_busy` in `_begin`, `due` or `add`, and only it may prepare or
   end the branch. In the meantime, messages get BUSY and are repeated, and other tasks can only request an abort.
2. Calls run in order and at most once. A repeat of the last call gets the stored reply, and a call that is out of order
   is refused. Only the first CALL begins a branch, so a restarted process cannot vote YES for work that it has lost.
3. An ACTIVE branch has promised nothing, so it is rolled back at its timeout, or when a caller's session has ended. It
   commits only on COMMIT_1P, with which the initiator leaves the decision to its only participant.
4. A branch becomes PREPARED, and votes YES, only once all its participants have prepared or were read-only, and its
   locks are pinned (`_prepare_gen`). Any other vote ends the branch.
5. Once its vote may have been sent, a PREPARED branch never decides for itself. It waits without a time limit for
   COMMIT or ABORT, or for the log's answer (`inquire_gen`). Its `is_abort_requested` can only mean that ABORT has
   arrived, because preparing clears the flag, and `check_callers_gen` sets it only while ACTIVE, under the same lock.
6. `decision` never changes once it is set. After a commit, the branch stays live and repeats the decision until all its
   participants have finished.
7. A request may be executed twice, but only the execution whose vote reached the initiator may commit. A branch with an
   `execution` that learns of a commit from the log therefore checks that the log lists it (`_apply_outcome_gen`).
   If it is not listed and its database has failed over, it is left to recovery, which asks an operator.
8. An ended branch never begins again. The newest `ENDED_MAX` ended branches are remembered. If older ones were
   forgotten, no transaction as old as those may begin here. Gtids sort by age, so this needs no clock.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from coordlib.errors import CoordError, invariant
from coordlib.machine.transactions import Transactions, TxStatus
from coordlib.operations.request import Do, OpGen, Request, Together
from coordlib.txn.aborts import quote_error, text_of_error
from coordlib.txn.advisory import HELD_OUTSIDE
from coordlib.txn.branches import Branch, BranchFailed, Finish
from coordlib.txn.exports import LISTENERS
from coordlib.txn.gtid import session_of
from coordlib.txn.locks import loss_of, pin_gen, unpin_request
from coordlib.txn.outcomes import ALL_OUTCOMES
from coordlib.txn.participants import (
    BranchKey,
    LocalParticipant,
    Participant,
    finish_all_gen,
    note_failed_request,
    prepare_all_gen,
)
from coordlib.txn.recovery import (
    LoggedOutcome,
    Recovery,
    heuristic_gen,
    is_alive_gen,
    is_listening_gen,
    outcome_gen,
    warn_of_unclaimed_work,
)
from coordlib.txn.service import (
    ErrorReport,
    ServiceCall,
    ServiceReply,
    Status,
    Verb,
)
from coordlib.txn.service_record import ASK_AFTER_MS, ASK_EVERY_MS_MAX, BranchState, Key, ServiceBranch
from coordlib.wire.messages import RequestKind

__all__ = ["ENDED_MAX", "LIVE_MAX", "ServiceBranches"]

LIVE_MAX: Final = 10_000
"""The maximum number of live branches. At this limit, calls that would begin a new branch are refused."""

ENDED_MAX: Final = 100_000
"""The number of ended branches that are remembered, so that late and repeated messages get the right reply."""

CHECK_CALLERS_AFTER_MS: Final = 1000
"""The age from which an unprepared branch checks that its callers are alive. Shorter transactions cost no queries."""

_NUMBERED_VERBS: Final = (Verb.CALL, Verb.PREPARE, Verb.COMMIT_1P)
"""The messages that run in the order of their `seq`, and whose reply is stored in case they are repeated."""


@dataclass(slots=True)
class _EndedBranch:
    """What is remembered of a branch that has ended."""

    is_committed: bool
    seq: int  # the sequence number of the last call
    reply: ServiceReply  # the reply to the last call


_ENDED_REPLY: Final = ServiceReply(Status.ENDED, [[], []])
"""The reply that reports the end of a branch without listing any of its database branches."""

Execute = Callable[[ServiceBranch, str, bytes], Do]
"""Takes a branch, an operation's name and its encoded arguments, and returns the step that runs the operation."""


def _report_as_undeclared(call: ServiceCall, error: Exception) -> ErrorReport:
    return ErrorReport.of(error)


def _explain_no(branch: ServiceBranch, why: str) -> str:
    """Log a warning about a NO vote, which the handler never sees, and return the reason to send to the caller."""
    if not branch.logged:  # otherwise the original cause has been logged, and `why` is only its consequence
        branch.log_refusal(why)
    return branch.with_veto(why)


def _refusal_to_prepare(branch: ServiceBranch) -> ServiceReply | None:
    """Return the vote of a branch that is already unable to commit, or None if it may prepare."""
    if branch.missing_vote:
        return ServiceReply(Status.UNSURE, branch.missing_vote)
    if branch.doomed or branch.is_abort_requested:
        status = Status.CONFLICT if branch.has_conflict else Status.NO
        return ServiceReply(status, branch.doomed or "it was told to abort")
    return None


def _secure_locks_gen(branch: ServiceBranch, prepared: list[BranchKey]) -> OpGen[Exception | None]:
    """Make sure that the branch's locks are held, and stay held until `prepared` have finished, or return the error."""
    # A connection outside the transaction holds an advisory lock of the database, which it could release before the
    # prepared writes are visible.
    if prepared and branch.advisory_locks.outside_holders:
        return BranchFailed(HELD_OUTSIDE)
    locks = [] if branch.locks is None else branch.locks.held()
    if prepared and locks:
        branch.has_pins = True
        error = yield from pin_gen(branch.gtid, prepared, locks, branch.expires_ms)
        if error is not None:
            return error
    return loss_of(locks)


def _may_be_prepared_again(gtid: bytes, branch: Branch[Any]) -> bool:
    """Return True if a failover may have undone the commit of a database branch, and left it prepared."""
    resource = branch.resource
    try:
        if not resource.predates_failover(branch.bqual):
            return False
        return any(prepared.gtid == gtid and prepared.bqual == branch.bqual for prepared in resource.prepared())
    except Exception:
        return True  # the database may be failing over now, and the recovery search logs the error


def _is_listed(participant: Participant, outcome: LoggedOutcome) -> bool:
    """Return True if the log lists any of the participant's branches as pending."""
    return any(bqual in outcome.pending for _resource, _node, bqual in participant.prepared)


class ServiceBranches:
    """
    The table of this process's service branches, which runs the participant's side of the commit protocol.

    It has three groups of callers:

    * The host of a service passes each message to `handle_gen`.
    * A callee calls `add` when its request begins, and `vote_gen` or `give_up` when the request ends.
    * A background agent polls `due` and `callers_to_check`, and passes their results to `inquire_gen` and
      `check_callers_gen`. This ends the branches whose initiator has fallen silent.

    Args:
        node, node_tag: The name under which the log lists this process, and its short hash for use in bquals.
        recovery: Provides the clock, the counters and access to the log.
        lock: Protects the tables. It is never held during I/O.
        is_conflict: Returns True if a transaction that failed with the given error could succeed when retried.
        report_error: Converts an exception raised by a call to a report for the caller.
        on_begin, on_end: Called when a branch begins, and when it has ended and its hooks have been called.
    """

    def __init__(
        self,
        node: str,
        node_tag: bytes,
        recovery: Recovery,
        lock: AbstractContextManager[Any],
        *,
        is_conflict: Callable[[BaseException], bool] = lambda error: False,
        report_error: Callable[[ServiceCall, Exception], ErrorReport] = _report_as_undeclared,
        on_begin: Callable[[ServiceBranch], None] = lambda branch: None,
        on_end: Callable[[ServiceBranch], None] = lambda branch: None,
        ended_max: int = ENDED_MAX,
    ) -> None:
        self._node = node
        self._node_tag = node_tag
        self._recovery = recovery
        self._lock = lock
        self._is_conflict = is_conflict
        self._report_error = report_error
        self._on_begin = on_begin
        self._on_end = on_end
        self._ended_max = ended_max
        self.live: dict[Key, ServiceBranch] = {}
        self._ended: OrderedDict[Key, _EndedBranch] = OrderedDict()
        self._forgotten_max = b""  # highest gtid among forgotten branches; no gtid up to it may begin

    def is_live(self, gtid: bytes) -> bool:
        """Return True if a branch here still awaits this transaction's outcome, so that recovery can skip it."""
        # The lock is not taken, because the node thread also calls this.
        return any(
            branch.gtid == gtid and branch.decision is None and not branch.is_left_to_recovery
            for branch in self.live.copy().values()
        )

    def prepared(self) -> set[bytes]:
        """Return the gtids of the prepared branches, which are waiting for an outcome."""
        with self._lock:
            return {branch.gtid for branch in self.live.values() if branch.state is BranchState.PREPARED}

    # -- messages and requests

    def handle_gen(
        self, call: ServiceCall, budget_ms: int, execute: Execute, caller: int = 0, host: int = 0
    ) -> OpGen[ServiceReply]:
        """
        Process a message to a service and return the reply. Errors from handlers and resources are turned into replies.

        Args:
            budget_ms: The time that remains until the transaction times out.
            execute: Runs one of the service's operations within a branch, and returns the result as bytes.
            caller: The session that sent the message, or 0 if it is unknown.
            host: This process's session, to which the branch's later messages will be addressed, or 0.
        """
        branch = self._begin(call, budget_ms, {caller, host})
        if isinstance(branch, ServiceReply):
            return branch
        try:
            if call.verb == Verb.CALL:
                reply = yield from self._call_gen(branch, call, execute)
            elif call.verb == Verb.PREPARE:
                reply = yield from self._prepare_gen(branch)
            elif call.verb == Verb.COMMIT_1P:
                reply = yield from self._one_phase_gen(branch)
            else:
                reply = yield from self._finish_gen(branch, commit=call.verb == Verb.COMMIT)
            if reply.status == Status.NO:
                reply = reply._replace(payload=_explain_no(branch, reply.payload))

            if call.verb in _NUMBERED_VERBS:
                # Store the reply for a repeat of this message, even if the message has ended the branch.
                with self._lock:
                    branch.seq = call.seq
                    branch.replies = {call.seq: reply}
                    ended = self._ended.get(branch.key)
                    if ended is not None:
                        ended.seq = call.seq
                        ended.reply = reply
                if ended is not None and branch.on_outcome is not None:
                    # This message has ended the branch without running its hooks. A branch with hooks only commits
                    # after voting YES and receiving the outcome, so this one has been rolled back.
                    yield Do(partial(branch.on_outcome, False))

            # Carry out an abort that was requested while the branch was busy.
            if branch.is_abort_requested and branch.state is BranchState.ACTIVE and branch.key in self.live:
                yield from self._finish_gen(branch, commit=False)
        except BaseException as error:
            if call.verb == Verb.PREPARE:
                # There is no vote to repeat, and a resent PREPARE must not prepare the same participants again.
                branch.doom(f"preparing was interrupted by {type(error).__name__}")
            raise
        finally:
            branch.is_busy = False
        return reply

    def add(self, branch: ServiceBranch) -> None:
        """
        Register the branch of an incoming request.

        It stays marked as busy until `vote_gen` or `give_up` is called.
        """
        branch.is_busy = True
        with self._lock:
            self.live[branch.key] = branch
            self._on_begin(branch)

    def vote_gen(
        self, branch: ServiceBranch, failure: str, explain_oversize: Callable[[ServiceReply], str]
    ) -> OpGen[ServiceReply]:
        """
        Prepare a callee's branch and return its vote.

        Args:
            failure: The reason why the request failed, or "". After a failure, a branch that wrote nothing still votes
                READ_ONLY, and any other branch is rolled back and does not vote YES.
            explain_oversize: Returns an error message if a vote is too large to send, or else "". A vote that is too
                large becomes NO.
        """
        try:
            is_late = self._recovery.clock() >= branch.expires_ms
            # A timeout or a conflict makes the branch vote against the commit even if it wrote nothing.
            if is_late or branch.has_conflict:
                branch.doom(failure or "its timeout expired")
            if failure:
                note_failed_request(branch.participants)
            reply = yield from self._prepare_gen(branch)
            if reply.status == Status.READ_ONLY:
                oversize = explain_oversize(reply)
                if oversize:
                    return ServiceReply(Status.NO, _explain_no(branch, oversize))
            elif reply.status == Status.VOTED:
                # A failed request is rolled back only now, because preparing is the only reliable way to find out
                # whether a database has written anything.
                objection = failure or explain_oversize(reply)
                if objection:
                    reply = yield from self._reject_gen(branch, ServiceReply(Status.NO, objection))
            if reply.status == Status.NO:
                why = branch.with_veto(failure) if failure else _explain_no(branch, reply.payload)
                return ServiceReply(Status.LATE if is_late else Status.NO, why)
            return reply
        finally:
            self.give_up(branch)

    def give_up(self, branch: ServiceBranch) -> None:
        """
        Record that the incoming request has finished using `branch`.

        If the branch has not voted, it is rolled back soon.
        """
        if branch.state is BranchState.ACTIVE:
            branch.expires_ms = 0  # it has timed out from now on, so `due` returns it
        branch.is_busy = False

    def _begin(self, call: ServiceCall, budget_ms: int, sessions: set[int]) -> ServiceBranch | ServiceReply:
        """
        Find or create the branch for `call` and mark it as busy.

        Return a reply instead if the message must not run, for example because it is repeated, late or out of order.
        `sessions` are added to those of a new branch.
        """
        key = (call.gtid, call.branch_number)
        with self._lock:
            ended = self._ended.get(key)
            if ended is not None:
                return self._reply_of_ended(call, ended)
            branch = self.live.get(key)
            if branch is None:
                is_first_call = call.verb == Verb.CALL and call.seq == 1
                if not is_first_call:
                    return self._reply_of_unknown(call, key)
                if call.gtid <= self._forgotten_max:
                    return ServiceReply(Status.REFUSED, "the transaction is too old to begin here")
                if len(self.live) >= LIVE_MAX:
                    return ServiceReply(Status.REFUSED, f"this process has {LIVE_MAX} live transactions")
                now = self._recovery.clock()
                branch = ServiceBranch(call, self._node, self._node_tag, now + budget_ms, budget_ms)
                self.live[key] = branch
                branch.sessions = {session_of(call.gtid), *sessions} - {0}  # 0 stands for an unknown session
                branch.next_question_ms = now + CHECK_CALLERS_AFTER_MS
                self._on_begin(branch)
            elif branch.service != call.service:
                return ServiceReply(Status.REFUSED, "another service has this branch number")

            if branch.is_busy:
                if call.verb == Verb.ABORT:
                    branch.is_abort_requested = True
                return ServiceReply(Status.BUSY)
            if call.verb in _NUMBERED_VERBS:
                if call.seq in branch.replies:
                    return branch.replies[call.seq]
                if branch.state is not BranchState.ACTIVE:
                    return ServiceReply(Status.REFUSED, "the branch has prepared already")
                if call.seq != branch.seq + 1:
                    return ServiceReply(Status.REFUSED, f"out of order: call {call.seq} after {branch.seq}")
            elif call.verb == Verb.COMMIT and branch.state is not BranchState.PREPARED:
                return ServiceReply(Status.REFUSED, "cannot commit: the branch has not prepared")
            branch.is_busy = True
            return branch

    def _reply_of_unknown(self, call: ServiceCall, key: Key) -> ServiceReply:
        """Return the reply to a message that finds no branch and cannot begin one. The caller holds the lock."""
        if call.verb == Verb.ABORT:
            # Remember the abort, so that a late CALL or PREPARE does not begin the branch.
            self._remember(key, _EndedBranch(is_committed=False, seq=call.seq, reply=_ENDED_REPLY))
            return _ENDED_REPLY
        # Earlier calls are missing: this process was restarted, or the messages came out of order.
        status = Status.NO if call.verb == Verb.PREPARE else Status.REFUSED
        return ServiceReply(status, "the transaction is not known here")

    def _reply_of_ended(self, call: ServiceCall, ended: _EndedBranch) -> ServiceReply:
        """Return the reply to a late or repeated message for a branch that has ended."""
        if call.verb == Verb.COMMIT:
            if not ended.is_committed:
                return ServiceReply(Status.REFUSED, "it was rolled back")
            # The first reply may have been lost, so repeat it. It may list branches that did not end as decided.
            return ended.reply if ended.reply.status == Status.ENDED else _ENDED_REPLY
        if call.verb == Verb.ABORT:
            return ServiceReply(Status.REFUSED, "it was committed") if ended.is_committed else _ENDED_REPLY
        if call.verb == Verb.COMMIT_1P and ended.reply.status == Status.ENDED:
            # The service had several branches, so it could only prepare. It has since finished as decided.
            return _ENDED_REPLY if ended.is_committed else ServiceReply(Status.NO, "it was rolled back")
        if call.seq == ended.seq:
            return ended.reply
        status = Status.NO if call.verb == Verb.PREPARE else Status.REFUSED
        return ServiceReply(status, "it has ended")

    def _remember(self, key: Key, ended: _EndedBranch) -> None:
        self._ended[key] = ended
        while len(self._ended) > self._ended_max:
            oldest_key, _ = self._ended.popitem(last=False)
            gtid, _branch_number = oldest_key
            self._forgotten_max = max(self._forgotten_max, gtid)

    def _end(self, branch: ServiceBranch, reply: ServiceReply, *, is_committed: bool) -> ServiceReply:
        """End a branch without running the application's hooks, and return `reply`."""
        try:
            self._conclude(branch, is_committed, reply)
        finally:
            self._on_end(branch)
        return reply

    def _conclude(self, branch: ServiceBranch, is_committed: bool, reply: ServiceReply) -> None:
        """Move a branch from the live to the ended ones, and release everything that it holds."""
        with self._lock:
            removed = self.live.pop(branch.key, None)
            invariant(removed is branch, "a service branch ended twice")
            self._remember(branch.key, _EndedBranch(is_committed, branch.seq, reply))
        branch.reservations.release()
        # A read-only branch ends before the decision, so it does not know whether the transaction has committed.
        branch.conclude(has_committed=is_committed and reply.status != Status.READ_ONLY)
        if branch.locks is not None:
            branch.locks.abandon()

    # -- the phases of a branch, which the caller has marked as busy

    def _call_gen(self, branch: ServiceBranch, call: ServiceCall, execute: Execute) -> OpGen[ServiceReply]:
        """Run one of the service's operations in the branch, and return its result or its error as a reply."""
        try:
            result: bytes = yield execute(branch, call.operation, call.payload)
        except Exception as error:
            # The operation may be half done. The transaction must abort even if the caller ignores this error.
            branch.doomed = f"{call.service}.{call.operation} raised {quote_error(error)}"
            branch.logged.append(branch.doomed)  # the host has logged the error already, with its traceback
            if branch.missing_vote:
                return ServiceReply(Status.UNSURE, branch.missing_vote)
            if self._is_conflict(error):
                branch.has_conflict = True
                return ServiceReply(Status.CONFLICT, branch.doomed)
            report = self._report_error(call, error)
            return report._replace(message=branch.with_veto(report.message)).as_reply()
        if branch.missing_vote:
            return ServiceReply(Status.UNSURE, branch.missing_vote)
        return ServiceReply(Status.RETURNED, result)

    def _prepare_gen(self, branch: ServiceBranch) -> OpGen[ServiceReply]:
        """Prepare the branch and return its vote. Afterwards, the branch is either PREPARED or has ended."""
        refusal = _refusal_to_prepare(branch)
        if refusal is not None:
            return (yield from self._reject_gen(branch, refusal))

        votes = yield from prepare_all_gen(branch.participants, branch.expires_ms, self._recovery.clock)
        error = next((vote.error for _, vote in votes if vote.error is not None), None)
        prepared = [key for participant in branch.participants for key in participant.prepared]
        local = [voter for voter, _ in votes if isinstance(voter, LocalParticipant)]
        databases_read = branch.calls.databases_read(local)
        if error is None:
            # Each call has its own database transaction, so it may have read stale rows that another has changed.
            missed_write = branch.calls.explain_missed_write(local)
            if missed_write:
                branch.refuse(missed_write)
                error = BranchFailed(missed_write)
            else:
                error = yield from _secure_locks_gen(branch, prepared)
        if error is not None:
            return (yield from self._reject_gen(branch, self._vote_no(error)))

        # The participants that were read-only have ended.
        branch.participants = [participant for participant in branch.participants if participant.prepared]
        if not branch.participants:
            return self._end(branch, ServiceReply(Status.READ_ONLY, databases_read=databases_read), is_committed=True)
        with self._lock:
            branch.state = BranchState.PREPARED
            branch.is_abort_requested = False  # from now on, a caller's death is not a reason to roll back
            branch.next_question_ms = self._recovery.clock() + ASK_AFTER_MS
        return ServiceReply(Status.VOTED, [list(key) for key in prepared], databases_read)

    def _reject_gen(self, branch: ServiceBranch, vote: ServiceReply) -> OpGen[ServiceReply]:
        """Roll back and end a branch that has not sent a YES vote, and return `vote`."""
        # If a database stays prepared because its rollback fails, recovery finds it in its resource.
        yield from self._send_outcome_gen(branch, commit=False)
        return self._end(branch, vote, is_committed=False)

    def _one_phase_gen(self, branch: ServiceBranch) -> OpGen[ServiceReply]:
        """Commit the branch at once if it has a single database and nothing else. Otherwise prepare it and vote."""
        if branch.locks is not None:
            loss = loss_of(branch.locks.held())
            if loss is not None:
                branch.doom(str(loss))
        # Callees and services that this branch has called, and its own hooks, all wait for an outcome from the log.
        has_dependants = branch.is_exported or branch.services or branch.on_outcome
        is_alone = len(branch.participants) == 1 and not has_dependants
        if not is_alone or branch.doomed or branch.is_abort_requested:
            return (yield from self._prepare_gen(branch))
        (participant,) = branch.participants
        (outcome,) = yield Together([participant.commit_one_phase(branch.expires_ms)])
        vote = participant.read_one_phase(outcome)
        if vote.error is None:
            return self._end(branch, _ENDED_REPLY, is_committed=True)
        if vote.is_uncertain:
            # The database may have committed. NO would claim a rollback, whereas the initiator takes REFUSED to mean
            # that the outcome is unknown.
            return self._end(branch, ServiceReply(Status.REFUSED, text_of_error(vote.error)), is_committed=False)
        return self._end(branch, self._vote_no(vote.error), is_committed=False)

    def _vote_no(self, error: Exception) -> ServiceReply:
        status = Status.CONFLICT if self._is_conflict(error) else Status.NO
        return ServiceReply(status, text_of_error(error))

    def _finish_gen(self, branch: ServiceBranch, commit: bool) -> OpGen[ServiceReply]:
        """Commit or roll back the branch according to the decision, and return the reply for the initiator."""
        invariant(branch.decision in (None, commit), "a service branch was told two outcomes")
        invariant(not commit or branch.state is BranchState.PREPARED, "cannot commit: the branch has not prepared")
        branch.decision = commit
        waiting, finished, heuristics = yield from self._send_outcome_gen(branch, commit)
        heuristic_rows = [[bqual, finish.value] for bqual, finish in heuristics]
        payload = [finished, heuristic_rows]  # see `Status.ENDED`
        if not commit:
            # A rollback need not wait for remote participants, because they ask the log for the outcome themselves.
            waiting = [participant for participant in waiting if not participant.is_remote]
        # A prepared branch stays live, so that `inquire_gen` can try the remaining participants again.
        if waiting and branch.state is BranchState.PREPARED:
            branch.participants = waiting
            return ServiceReply(Status.PENDING, payload)
        reply = ServiceReply(Status.ENDED, payload)
        yield from self._end_with_hooks_gen(branch, commit, reply)
        return reply

    def _end_with_hooks_gen(self, branch: ServiceBranch, is_committed: bool | None, reply: ServiceReply) -> OpGen[None]:
        """End a branch, and then run the application's hooks. `is_committed` is None if the outcome is unknown."""
        try:
            self._conclude(branch, bool(is_committed), reply)
            if branch.on_outcome is not None:
                yield Do(partial(branch.on_outcome, is_committed))
        finally:
            self._on_end(branch)

    def _end_unlisted_gen(self, branch: ServiceBranch) -> OpGen[None]:
        """
        End a branch whose transaction has committed, but which the log does not list as pending.

        There are two possible reasons:

        1. The initiator never received the branch's vote, so the branch must roll back.
        2. Recovery in another process has already committed its database branches, and reported them as finished.

        This method rolls back. That is correct in the first case. In the second, it changes nothing, and the database
        reports that the branch had committed. The exception is a failover that has undone that commit and left the
        branch prepared, so such a branch is left to recovery instead.

        Services and callees further down the call chain learn the outcome independently.
        """
        local = [participant for participant in branch.participants if isinstance(participant, LocalParticipant)]
        for participant in local:
            may_be_undone = yield Do(partial(_may_be_prepared_again, branch.gtid, participant.branch))
            if may_be_undone:
                branch.is_left_to_recovery = True
                return

        listeners = {participant.branch.bqual for participant in local if participant.branch.resource is LISTENERS}
        was_never_listed = False
        if listeners:
            # While a listener's session is open, no other process can have removed it from the log. So if it is open,
            # the log has never listed this branch. One listener is enough, because a vote is listed as a whole.
            was_never_listed = yield from is_listening_gen(min(listeners), self._recovery)

        branch.participants = list(local)
        waiting, finished, heuristics = yield from self._send_outcome_gen(branch, commit=False)
        branch.participants = waiting
        if waiting:
            return  # the branch stays live, so the next inquiry tries again

        has_rolled_back_a_database = not listeners.issuperset(finished)
        is_committed: bool | None
        if any(finish is Finish.HEURISTIC_COMMIT for _, finish in heuristics):
            is_committed = True  # the rollback found that recovery had committed the branch
        elif was_never_listed or has_rolled_back_a_database:
            is_committed = False
            warn_of_unclaimed_work(branch.gtid, has_committed=True)
        else:
            is_committed = None  # nothing shows which of the two cases this is
        yield from self._end_with_hooks_gen(branch, is_committed, _ENDED_REPLY)

    def _send_outcome_gen(
        self, branch: ServiceBranch, commit: bool
    ) -> OpGen[tuple[list[Participant], list[bytes], list[tuple[bytes, Finish]]]]:
        """Ask the branch's participants to commit or roll back, and return the same lists as `finish_all_gen`."""
        deadline_ms = self._recovery.clock() + ASK_EVERY_MS_MAX
        waiting, finished, heuristics = yield from finish_all_gen(branch.participants, commit, deadline_ms)
        if branch.has_pins and finished:
            yield unpin_request([(branch.gtid, bqual) for bqual in finished])
        is_unprepared_service = branch.state is BranchState.ACTIVE and not branch.execution
        if is_unprepared_service and any(not participant.is_remote for participant in waiting):
            # The rollback has failed in a database, which may have prepared although the service never voted YES. The
            # initiator is told that this branch has ended, so it will not record the abort in the log. Record it here,
            # so that recovery can roll the database back at once. Otherwise the rows would stay locked for a
            # transaction's maximum lifetime, because only a bqual with an `execution` tells recovery the actual
            # deadline.
            body = Transactions.resolve.encode(branch.gtid)
            yield Request(RequestKind.COMMAND, body, is_detached=True, to=ALL_OUTCOMES)
        return waiting, finished, heuristics

    # -- background work

    def callers_to_check(self) -> set[int]:
        """Return the sessions for which unprepared branches have waited for `CHECK_CALLERS_AFTER_MS` or longer."""
        now = self._recovery.clock()
        sessions: set[int] = set()
        with self._lock:
            for branch in self.live.values():
                is_waiting = branch.state is BranchState.ACTIVE and not branch.is_abort_requested
                if is_waiting and now >= branch.next_question_ms:
                    sessions |= branch.sessions
        return sessions

    def check_callers_gen(self, sessions: set[int]) -> OpGen[bool]:
        """
        Find out which of `sessions` have ended, and mark their unprepared branches for rollback.

        Return True if any has ended.

        A marked branch is returned by `due`, or is rolled back when its running call returns. This is safe even if the
        caller is still running: a branch that has not voted has promised nothing, and from now on it can only vote NO.
        A branch that is already preparing ignores the mark, and waits for the outcome as usual.

        The branches are not marked as busy, so that a slow query delays neither their calls nor their timeouts.
        """
        ended = set()
        with suppress(CoordError):  # the cluster cannot be reached now, so leave the rest to the next check
            for session in sorted(sessions):
                is_alive = yield from is_alive_gen(session, self._recovery)
                if not is_alive:
                    ended.add(session)
        with self._lock:
            for branch in self.live.values():
                if branch.state is BranchState.ACTIVE and branch.sessions & ended:
                    branch.doom("the session of its caller or its host has ended")
                    branch.is_abort_requested = True
        return bool(ended)

    def due(self) -> list[ServiceBranch]:
        """
        Return the branches that have timed out, have lost their caller, or are due to ask for their outcome.

        The branches are marked as busy, so the caller must run `inquire_gen` on each of them.
        """
        now = self._recovery.clock()
        with self._lock:
            branches = [branch for branch in self.live.values() if not branch.is_busy and branch.is_due(now)]
            for branch in branches:
                branch.is_busy = True
        return branches

    def inquire_gen(self, branch: ServiceBranch) -> OpGen[None]:
        """Roll back an unprepared branch, or ask for the outcome of a prepared branch and finish it accordingly."""
        try:
            if branch.state is BranchState.ACTIVE:
                self._recovery.count("expired")
                yield from self._finish_gen(branch, commit=False)
                return
            branch.schedule_next_question(self._recovery.clock())
            if branch.decision is None and branch.is_left_to_recovery:
                yield from self._end_unlisted_gen(branch)
                return
            # After a commit, the log shows whether remote participants that do not answer have finished.
            awaits_remote_commit = branch.decision and any(participant.is_remote for participant in branch.participants)
            if branch.decision is None or awaits_remote_commit:
                outcome = yield from self._ask_gen(branch)
                yield from self._apply_outcome_gen(branch, outcome)
            else:
                yield from self._finish_and_report_gen(branch, commit=branch.decision)
        finally:
            branch.is_busy = False

    def _ask_gen(self, branch: ServiceBranch) -> OpGen[LoggedOutcome]:
        """Ask the log about the branch's transaction, which counts as undecided while the cluster is unreachable."""
        # `outcome_gen` needs the name of one database branch, to look up an operator's decision about it.
        _resource, _node, bqual = branch.participants[0].prepared[0]
        try:
            return (yield from outcome_gen(branch.gtid, bqual, self._recovery, deadline_ms=branch.deadline_ms))
        except CoordError:
            return LoggedOutcome(TxStatus.NONE)

    def _apply_outcome_gen(self, branch: ServiceBranch, outcome: LoggedOutcome) -> OpGen[None]:
        """Commit or roll back a prepared branch according to the log's `outcome`, unless it is still in doubt."""
        if outcome.status is TxStatus.COMMITTED:
            listed = [participant for participant in branch.participants if _is_listed(participant, outcome)]
            if not listed and branch.execution and branch.decision is None:
                # The commit may belong to another execution of the same request. See invariant 7.
                yield from self._end_unlisted_gen(branch)
                return
            # Drop remote participants that are no longer pending. They have finished, and cannot confirm that if their
            # process has died.
            branch.participants = [
                participant for participant in branch.participants if participant in listed or not participant.is_remote
            ]
        # Both `decision` and `is_committed` are None while the outcome is unknown.
        if branch.decision or outcome.is_committed:
            yield from self._finish_and_report_gen(branch, commit=True)
        elif branch.is_abort_requested:  # ABORT arrived while the branch was busy, and may not be sent again
            yield from self._finish_and_report_gen(branch, commit=False)
        elif outcome.is_committed is False:
            if branch.execution:
                warn_of_unclaimed_work(branch.gtid, has_committed=False)
            yield from self._finish_and_report_gen(branch, commit=False)

    def _finish_and_report_gen(self, branch: ServiceBranch, commit: bool) -> OpGen[None]:
        """Finish the branch and report the result to the log, because no initiator is waiting to do that."""
        reply = yield from self._finish_gen(branch, commit)
        finished, heuristics = reply.payload
        if commit:
            self._recovery.forget([(branch.gtid, bqual) for bqual in finished])
        for bqual, name in heuristics:
            yield from heuristic_gen(branch.gtid, bqual, Finish(name), self._recovery)
