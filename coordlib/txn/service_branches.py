"""
The participant's side of the commit protocol: services of this process in other applications' transactions.

The initiator calls a service that this process hosts. Later it sends PREPARE, to which the service replies with its
vote, and then COMMIT or ABORT. If the service is the only participant, COMMIT_1P replaces both steps.
`coordlib.txn.service` defines these messages, which may be late, repeated or lost. If the outcome does not arrive, the
service asks the replicated log.

One transaction's work in one service is a `ServiceBranch`, here just *branch*. Its work in a single database is always
called a *database branch*. A branch goes through these states::

    ACTIVE ──PREPARE──▶ PREPARED ──COMMIT──▶ committed ─┐
       │        │            └─────ABORT───▶ aborted    ├─▶ ended, and remembered: a late message is refused,
       │        ├─ NO, READ_ONLY ─────────────────────▶ │   a repeated one gets the same reply
       ├─COMMIT_1P, ABORT, timeout ───────────────────▶ ┘

A callee that joins a transaction for a single request, for example over HTTP, has a branch too. It receives no CALL,
and votes at the end of the request. It only receives PREPARE if its caller has to fetch events.

Each call and each phase has a sequence number. A repeated one gets the same reply without running again, and one that
is out of order is refused. The caller can therefore repeat a PREPARE whose connection has broken.

A branch that has been ACTIVE for a second checks once a second whether the sessions of its initiator and its direct
caller are still open. If either has ended, the branch rolls back as soon as none of its calls is running. This needs no
log entry, and is safe even if the caller is alive, because the branch has promised nothing and will vote NO.

These terms are used below:

* A branch's own *participants* are its database branches, and the services and callees that it has called.
* A vote of *YES* is a reply with the status VOTED. A doomed branch can only vote against the commit. Its *veto* is the
  first refusal by coordlib or by a callee, and is reported before any later error.
* A service that the initiator calls directly gets its branch number from the initiator. Any other branch, such as a
  callee's, has a random number (`has_random_number`). If its request is delivered twice, the number tells the two
  executions apart.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any, Final

from coordlib.errors import CoordError, invariant
from coordlib.machine.transaction_replies import TxStatus
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import Do, OpGen, Request, Together
from coordlib.txn.aborts import quote_error, text_of_error
from coordlib.txn.advisory import HELD_OUTSIDE
from coordlib.txn.branches import Branch, BranchFailed, Finish
from coordlib.txn.callee_events import EventsClash
from coordlib.txn.exports import FETCH_SEQ, LISTENERS
from coordlib.txn.gtid import session_of
from coordlib.txn.locks import loss_of, pin_gen, unpin_request, wait_for_earlier_holders_gen
from coordlib.txn.outcomes import ALL_OUTCOMES
from coordlib.txn.participants import (
    BranchKey,
    LocalParticipant,
    Participant,
    finish_all_gen,
    note_failed_request,
    prepare_all_gen,
)
from coordlib.txn.recovery import warn_of_unclaimed_work
from coordlib.txn.recovery_requests import (
    LoggedOutcome,
    Recovery,
    is_alive_gen,
    is_listening_gen,
    outcome_gen,
    record_heuristic_gen,
    remove_note_gen,
)
from coordlib.txn.service import (
    TAKES_EVENTS,
    CallReport,
    ErrorReport,
    ServiceCall,
    ServiceReply,
    Status,
    Verb,
)
from coordlib.txn.service_endings import ENDED_MAX, ENDED_REPLY, KEEP_MS, EndedBranch, EndedBranches, finish_reply
from coordlib.txn.service_record import ASK_AFTER_MS, ASK_EVERY_MS_MAX, BranchState, Key, ServiceBranch
from coordlib.txn.stale_reads import shorten
from coordlib.wire.messages import BODY_SIZE_BYTES_MAX, RequestKind

__all__ = ["LIVE_MAX", "ServiceBranches"]

LIVE_MAX: Final = 10_000
"""The maximum number of live branches. At this limit, calls that would begin a new branch are refused."""

CHECK_CALLERS_AFTER_MS: Final = 1000
"""The age from which an unprepared branch checks that its callers are alive. Shorter transactions cost no queries."""

READS_MAX: Final = 4096
"""The maximum number of reads that the reply to one call lists. See `stale_reads.shorten` for what happens to more."""

_UNKNOWN_SESSION: Final = 0

_NUMBERED_VERBS: Final = (Verb.CALL, Verb.PREPARE, Verb.COMMIT_1P)
"""The messages that run in the order of their `seq`, and whose reply is stored in case they are repeated."""


Execute = Callable[[ServiceBranch, str, bytes], Do]
"""Takes a branch, an operation's name and its encoded arguments, and returns the step that runs the operation."""


def _report_as_undeclared(call: ServiceCall, error: Exception) -> ErrorReport:
    return ErrorReport.of(error)


class ServiceBranches:
    """
    The table of this process's service branches, which runs the participant's side of the commit protocol.

    It has three groups of callers:

    * The host of a service (`api.transactions.callees.hosting`) passes each message to `handle_gen`.
    * A callee calls `add` when its request begins, and `vote_gen` or `give_up` when the request ends.
    * A background agent polls `due` and `callers_to_check`, and passes their results to `inquire_gen` and
      `check_callers_gen`. This ends the branches whose initiator has fallen silent. It also polls `forget_old`.

    Args:
        node, node_tag: The name under which the log lists this process, and its short hash for use in bquals.
        recovery: Provides the clock, the counters and access to the log.
        lock: Protects the tables. It is never held during I/O.
        is_conflict: Returns True if a transaction that failed with the given error could succeed when retried.
        report_error: Converts an exception raised by a call to a report for the caller.
        on_begin, on_end: Called when a branch begins, and when it has ended and the application's hooks have run.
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
        keep_ms: int = KEEP_MS,
    ) -> None:
        self._node = node
        self._node_tag = node_tag
        self._recovery = recovery
        self._lock = lock
        self._is_conflict = is_conflict
        self._report_error = report_error
        self._on_begin = on_begin
        self._on_end = on_end
        self.live: dict[Key, ServiceBranch] = {}
        self._ended = EndedBranches(ended_max, keep_ms)

    def is_live(self, gtid: bytes) -> bool:
        """Return True if a branch here still awaits this transaction's outcome, so that recovery can skip it."""
        # The lock is not taken, because the node thread also calls this.
        return any(
            branch.gtid == gtid and not branch.is_decided and not branch.is_left_to_recovery
            for branch in self.live.copy().values()
        )

    def prepared(self) -> set[bytes]:
        """Return the gtids of the prepared branches, which are waiting for an outcome."""
        with self._lock:
            return {branch.gtid for branch in self.live.values() if branch.state is BranchState.PREPARED}

    def forget_old(self) -> int:
        """Forget the ended branches that are no longer needed, and return their number. Call this every second."""
        with self._lock:
            return self._ended.forget_old(self._recovery.clock())

    # -- messages to a service

    def handle_gen(
        self,
        call: ServiceCall,
        budget_ms: int,
        execute: Execute,
        caller: int = _UNKNOWN_SESSION,
        host: int = _UNKNOWN_SESSION,
    ) -> OpGen[ServiceReply]:
        """
        Process a message to a service and return the reply. Errors from handlers and resources are turned into replies.

        Args:
            budget_ms: The time that remains until the transaction times out.
            execute: Runs one of the service's operations within a branch, and returns the result as bytes.
            caller: The session that sent the message.
            host: This process's session, to which the branch's later messages will be addressed.
        """
        claimed = self._claim_branch(call, budget_ms, {caller, host})
        if isinstance(claimed, ServiceReply):
            return claimed
        branch = claimed
        if call.verb in (Verb.PREPARE, Verb.COMMIT_1P):
            branch.caller_takes_events = call.payload == TAKES_EVENTS
        try:
            if call.verb == Verb.CALL:
                reply = yield from self._call_gen(branch, call, execute)
            elif call.verb == Verb.PREPARE:
                reply = yield from self._prepare_gen(branch)
            elif call.verb == Verb.COMMIT_1P:
                reply = yield from self._one_phase_gen(branch)
            elif call.verb == Verb.SECURE:
                is_secure = yield from self._secure_gen(branch)
                reply = ServiceReply(Status.RETURNED, is_secure)
            else:
                reply = yield from self._apply_decision_gen(branch, commit=call.verb == Verb.COMMIT)
            if reply.status == Status.NO:
                reply = reply._replace(payload=_log_and_explain_no(branch, reply.payload))

            if call.verb in _NUMBERED_VERBS:
                has_ended = self._store_reply(branch, call.seq, reply)
                if has_ended and branch.on_outcome is not None:
                    # This message has ended the branch without running its hooks. A branch with hooks only commits
                    # after voting YES and receiving the outcome, so this one has been rolled back.
                    yield Do(partial(branch.on_outcome, False))

            # Carry out an abort that was requested while the branch was busy.
            if branch.is_abort_requested and branch.state is BranchState.ACTIVE and branch.key in self.live:
                yield from self._apply_decision_gen(branch, commit=False)
        except BaseException as error:
            if call.verb == Verb.PREPARE:
                # There is no vote to repeat, and a resent PREPARE must not prepare the same participants again.
                branch.doom(f"preparing was interrupted by {type(error).__name__}")
            raise
        finally:
            branch.is_busy = False
        return reply

    def _claim_branch(self, call: ServiceCall, budget_ms: int, sessions: set[int]) -> ServiceBranch | ServiceReply:
        """
        Find or begin the branch for `call`, and mark it as busy. If the message must not run, return its reply instead.

        Calls run in order and at most once: a repeat of the last call gets the stored reply, and a call that is out of
        order is refused. `sessions` are added to those of a new branch.
        """
        key = (call.gtid, call.branch_number)
        with self._lock:
            ended = self._ended.get(key)
            if ended is not None:
                return ended.reply_to(call)
            branch = self.live.get(key)
            if branch is None:
                # Only the first CALL begins a branch, so a restarted process cannot vote YES for work that it has lost.
                is_first_call = call.verb == Verb.CALL and call.seq == 1
                if not is_first_call:
                    return self._reply_to_unknown(call, key)
                if self._ended.may_have_forgotten(call.gtid):
                    return ServiceReply(Status.REFUSED, "the transaction is too old to begin here")
                if len(self.live) >= LIVE_MAX:
                    return ServiceReply(Status.REFUSED, f"this process has {LIVE_MAX} live transactions")
                branch = self._begin_branch(call, budget_ms, sessions)
            elif branch.service != call.service:
                return ServiceReply(Status.REFUSED, "another service has this branch number")

            if branch.is_busy:
                if call.verb == Verb.ABORT:
                    branch.is_abort_requested = True
                return ServiceReply(Status.BUSY)
            if call.verb in _NUMBERED_VERBS:
                if call.seq == branch.last_seq and branch.last_reply is not None:
                    return branch.last_reply
                if branch.state is not BranchState.ACTIVE:
                    return ServiceReply(Status.REFUSED, "the branch has prepared already")
                if call.seq != branch.last_seq + 1:
                    return ServiceReply(Status.REFUSED, f"out of order: call {call.seq} after {branch.last_seq}")
            elif call.verb == Verb.COMMIT and branch.state is not BranchState.PREPARED:
                return ServiceReply(Status.REFUSED, "cannot commit: the branch has not prepared")
            branch.is_busy = True
            return branch

    def _begin_branch(self, call: ServiceCall, budget_ms: int, sessions: set[int]) -> ServiceBranch:
        """Create a live branch for the first call of a transaction. The caller holds the lock."""
        now = self._recovery.clock()
        branch = ServiceBranch(call, self._node, self._node_tag, now + budget_ms, budget_ms)
        self.live[branch.key] = branch
        branch.sessions = {session_of(call.gtid), *sessions} - {_UNKNOWN_SESSION}
        branch.check_sessions_from_ms = now + CHECK_CALLERS_AFTER_MS
        self._on_begin(branch)
        return branch

    def _reply_to_unknown(self, call: ServiceCall, key: Key) -> ServiceReply:
        """Return the reply to a message that finds no branch and cannot begin one. The caller holds the lock."""
        if call.verb == Verb.ABORT:
            # Remember the abort, so that a late CALL or PREPARE does not begin the branch.
            self._ended.remember(key, EndedBranch(is_committed=False, last_seq=call.seq, last_reply=ENDED_REPLY))
            return ENDED_REPLY
        # Earlier calls are missing: this process was restarted, or the messages came out of order.
        status = Status.NO if call.verb == Verb.PREPARE else Status.REFUSED
        return ServiceReply(status, "the transaction is not known here")

    def _store_reply(self, branch: ServiceBranch, seq: int, reply: ServiceReply) -> bool:
        """Keep `reply` in case message number `seq` is repeated. Return True if that message has ended the branch."""
        with self._lock:
            branch.last_seq = seq
            branch.last_reply = reply
            ended = self._ended.get(branch.key)
            if ended is not None:
                ended.last_seq = seq
                ended.last_reply = reply
        return ended is not None

    def _call_gen(self, branch: ServiceBranch, call: ServiceCall, execute: Execute) -> OpGen[ServiceReply]:
        """Run one of the service's operations in the branch, and return its result or its error as a reply."""
        reads: set[str] = set()
        branch.reads_to_report = reads
        earlier_calls = branch.undone_calls.mark()
        new_locks = [lock for lock in call.locks if lock not in branch.row_locks]
        try:
            if new_locks:
                branch.row_locks.update(dict.fromkeys(new_locks))
                yield from wait_for_earlier_holders_gen(branch, new_locks)
            result: bytes = yield execute(branch, call.operation, call.payload)
        except Exception as error:
            # The operation may be half done. The transaction must abort even if the caller ignores this error.
            branch.doomed = f"{call.service}.{call.operation} raised {quote_error(error)}"
            branch.logged_reasons.append(branch.doomed)  # the host has logged the error already, with its traceback
            if branch.missing_vote_reason:
                return ServiceReply(Status.UNSURE, branch.missing_vote_reason)
            if self._is_conflict(error):
                branch.has_conflict = True
                return ServiceReply(Status.CONFLICT, branch.doomed)
            report = self._report_error(call, error)
            return report._replace(message=branch.prefix_with_veto(report.message)).as_reply()
        if branch.missing_vote_reason:
            return ServiceReply(Status.UNSURE, branch.missing_vote_reason)
        failure = branch.undone_calls.explain(since=earlier_calls)
        return CallReport(failure, shorten(reads, READS_MAX), branch.events.has_events).with_result(result)

    # -- requests to a callee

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
        Prepare a callee's branch, and return its vote. The first of these cases that applies determines the status:

        * UNSURE: an application that the request has called answered without a vote.
        * CONFLICT: the request had a conflict with another transaction.
        * LATE: the transaction has timed out.
        * NO: the branch cannot prepare, its vote is too large to send, or the request has failed after writing.
        * READ_ONLY: the branch has nothing to commit. The request may have failed.
        * VOTED: the branch has prepared.

        Args:
            failure: The reason why the request failed, or "" if it succeeded.
            explain_oversize: Returns an error message if a vote is too large to send, or else "".
        """
        try:
            is_late = self._recovery.clock() >= branch.expires_ms
            # A timeout or a conflict makes the branch vote against the commit even if it wrote nothing.
            if is_late or branch.has_conflict:
                branch.doom(failure or "its timeout expired")
            if failure:
                note_failed_request(branch.participants)  # so that an ORM does not prepare merely to keep its row locks
            vote = yield from self._prepare_gen(branch)

            if vote.status == Status.READ_ONLY:
                oversize = explain_oversize(vote)
                if oversize:
                    return ServiceReply(Status.NO, _log_and_explain_no(branch, oversize))
                return vote

            if vote.status == Status.VOTED:
                objection = failure or explain_oversize(vote)
                if not objection:
                    if vote.events is not None:
                        self._store_reply(branch, FETCH_SEQ, vote)  # the fetch then counts as a repeated PREPARE
                    return vote
                # A failed request is rolled back only now, because preparing is the only reliable way to find out
                # whether a database has written anything.
                vote = yield from self._vote_against_gen(branch, ServiceReply(Status.NO, objection))

            if vote.status == Status.NO:
                why = branch.prefix_with_veto(failure) if failure else _log_and_explain_no(branch, vote.payload)
                return ServiceReply(Status.LATE if is_late else Status.NO, why)
            return vote  # UNSURE or CONFLICT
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

    # -- voting, on a branch that the caller has marked as busy

    def _prepare_gen(self, branch: ServiceBranch) -> OpGen[ServiceReply]:
        """
        Prepare the branch, and return its vote.

        The branch becomes PREPARED, and votes YES, only once all its participants have prepared or were read-only, and
        its locks are pinned. That vote lists the database branches of all participants. Any other vote ends the branch.
        """
        refusal = _vote_if_doomed(branch)
        if refusal is not None:
            return (yield from self._vote_against_gen(branch, refusal))

        undone_call = branch.undone_calls.explain()
        if undone_call:
            note_failed_request(branch.participants)  # so that an ORM does not prepare merely to keep its row locks
        votes = yield from prepare_all_gen(branch.participants, branch.expires_ms, self._recovery.clock)
        error = next((vote.error for _, vote in votes if vote.error is not None), None)
        prepared = [key for participant in branch.participants for key in participant.prepared]
        local = [voter for voter, _ in votes if isinstance(voter, LocalParticipant)]
        databases_read = branch.calls.databases_read(local)
        yes = ServiceReply(Status.VOTED, [list(key) for key in prepared], databases_read)
        if error is None:
            # Each call has its own database transaction, so it may have read stale rows that another has changed.
            problem = branch.calls.explain_missed_write(local) or branch.calls.explain_forbidden_write()
            if not problem:
                yes, problem = _with_events(branch, yes)
            if problem:
                branch.refuse(problem)
                error = BranchFailed(problem)
            elif undone_call and prepared:
                error = BranchFailed(undone_call)
            else:
                error = yield from _secure_locks_gen(branch, prepared)
        if error is not None:
            return (yield from self._vote_against_gen(branch, self._negative_vote(error)))

        # The participants that were read-only have ended.
        branch.participants = [participant for participant in branch.participants if participant.prepared]
        if not branch.participants:
            yield from _release_before_hooks_gen(branch)
            return self._end_without_hooks(
                branch, ServiceReply(Status.READ_ONLY, databases_read=databases_read), is_committed=True
            )
        with self._lock:
            branch.state = BranchState.PREPARED
            branch.is_abort_requested = False  # from now on, a caller's death is not a reason to roll back
            branch.next_question_ms = self._recovery.clock() + ASK_AFTER_MS
        return yes

    def _vote_against_gen(self, branch: ServiceBranch, vote: ServiceReply) -> OpGen[ServiceReply]:
        """Roll back and end a branch that has not sent a YES vote, and return the negative `vote` to send."""
        # If a database stays prepared because its rollback fails, recovery finds it in its resource.
        yield from self._finish_participants_gen(branch, commit=False)
        yield from _release_before_hooks_gen(branch)
        return self._end_without_hooks(branch, vote, is_committed=False)

    def _secure_gen(self, branch: ServiceBranch) -> OpGen[bool]:
        """Return True if the branch may commit in one phase, for which later holders of its locks will then wait."""
        # Callees and services that this branch has called, and its own hooks and events, all need the log's decision.
        has_dependants = branch.is_exported or branch.services or branch.on_outcome or branch.events.has_events
        needs_two_phases = len(branch.participants) != 1 or has_dependants or branch.state is not BranchState.ACTIVE
        if needs_two_phases or branch.doomed or branch.is_abort_requested or branch.undone_calls:
            return False
        if not branch.row_locks:
            return True
        if branch.is_secure is None:
            (participant,) = branch.participants
            locks = list(branch.row_locks)
            try:
                branch.is_secure = yield from participant.secure_gen(locks, branch.expires_ms, self._recovery.clock)
            except Exception as error:
                branch.has_conflict = self._is_conflict(error)
                branch.doom(text_of_error(error))
        return bool(branch.is_secure)

    def _one_phase_gen(self, branch: ServiceBranch) -> OpGen[ServiceReply]:
        """Commit the branch at once if it has a single database and nothing else. Otherwise prepare it and vote."""
        is_secure = yield from self._secure_gen(branch)
        if branch.locks is not None:
            loss = loss_of(branch.locks.held())
            if loss is not None:
                branch.doom(str(loss))
        if not is_secure or branch.doomed or branch.is_abort_requested:
            return (yield from self._prepare_gen(branch))
        (participant,) = branch.participants
        (outcome,) = yield Together([participant.commit_one_phase(branch.expires_ms)])
        vote = participant.read_one_phase(outcome)
        if vote.error is None:
            return self._end_without_hooks(branch, ENDED_REPLY, is_committed=True)
        if vote.is_uncertain:
            # The database may have committed. NO would claim a rollback, whereas the initiator takes REFUSED to mean
            # that the outcome is unknown.
            return self._end_without_hooks(
                branch, ServiceReply(Status.REFUSED, text_of_error(vote.error)), is_committed=False
            )
        return self._end_without_hooks(branch, self._negative_vote(vote.error), is_committed=False)

    def _negative_vote(self, error: Exception) -> ServiceReply:
        status = Status.CONFLICT if self._is_conflict(error) else Status.NO
        return ServiceReply(status, text_of_error(error))

    # -- committing, rolling back and ending a branch that the caller has marked as busy

    def _apply_decision_gen(self, branch: ServiceBranch, commit: bool) -> OpGen[ServiceReply]:
        """
        Commit or roll back the branch, and return the reply for the initiator.

        The reply is PENDING if the branch stays live, so that `inquire_gen` can repeat the decision to the participants
        that have not finished. Otherwise it is ENDED.
        """
        invariant(branch.decision in (None, commit), "a service branch was told two outcomes")
        invariant(not commit or branch.state is BranchState.PREPARED, "cannot commit: the branch has not prepared")
        branch.decision = commit
        waiting, finished, heuristics = yield from self._finish_participants_gen(branch, commit)
        if not commit:
            # A rollback need not wait for remote participants, because they ask the log for the outcome themselves.
            waiting = [participant for participant in waiting if not participant.is_remote]
        if waiting and branch.state is BranchState.PREPARED:
            branch.participants = waiting
            return finish_reply(Status.PENDING, finished, heuristics)
        reply = finish_reply(Status.ENDED, finished, heuristics)
        yield from self._end_with_hooks_gen(branch, commit, reply)
        return reply

    def _finish_participants_gen(
        self, branch: ServiceBranch, commit: bool
    ) -> OpGen[tuple[list[Participant], list[bytes], list[tuple[bytes, Finish]]]]:
        """
        Ask the branch's participants to commit or roll back.

        Return the participants that have not finished, the names of the database branches that ended as decided, and
        the heuristic outcomes of those that ended differently.
        """
        deadline_ms = self._recovery.clock() + ASK_EVERY_MS_MAX
        waiting, finished, heuristics = yield from finish_all_gen(branch.participants, commit, deadline_ms)
        if branch.has_pins and finished:
            yield unpin_request([(branch.gtid, bqual) for bqual in finished])
        is_unprepared_direct_call = branch.state is BranchState.ACTIVE and not branch.has_random_number
        if is_unprepared_direct_call and any(not participant.is_remote for participant in waiting):
            # A database has failed to roll back, and may have prepared although this branch never voted YES. Recovery
            # can only roll it back once the log says that the transaction has aborted, so record the abort now.
            # Otherwise the rows would stay locked for a transaction's maximum lifetime: the initiator records nothing,
            # because it is told that this branch has ended, and recovery does not know the actual deadline, because a
            # bqual contains it only if the branch has a random number.
            body = Transactions.resolve.encode(branch.gtid)
            yield Request(RequestKind.COMMAND, body, is_detached=True, to=ALL_OUTCOMES)
        return waiting, finished, heuristics

    def _end_with_hooks_gen(self, branch: ServiceBranch, is_committed: bool | None, reply: ServiceReply) -> OpGen[None]:
        """End a branch, and then run the application's hooks. `is_committed` is None if the outcome is unknown."""
        yield from _release_before_hooks_gen(branch)
        try:
            self._move_to_ended(branch, bool(is_committed), reply)
            if branch.on_outcome is not None:
                yield Do(partial(branch.on_outcome, is_committed))
        finally:
            self._on_end(branch)

    def _end_without_hooks(self, branch: ServiceBranch, reply: ServiceReply, *, is_committed: bool) -> ServiceReply:
        """End a branch without running the application's hooks, and return `reply`."""
        try:
            self._move_to_ended(branch, is_committed, reply)
        finally:
            self._on_end(branch)
        return reply

    def _move_to_ended(self, branch: ServiceBranch, is_committed: bool, reply: ServiceReply) -> None:
        """Move a branch from the live to the ended ones, and release everything that it holds."""
        with self._lock:
            removed = self.live.pop(branch.key, None)
            invariant(removed is branch, "a service branch ended twice")
            self._ended.remember(branch.key, EndedBranch(is_committed, branch.last_seq, reply))
        branch.reservations.release()  # gives back the capacity that the branch was granted
        # A read-only branch ends before the decision, so it does not know whether the transaction has committed.
        branch.conclude(has_committed=is_committed and reply.status != Status.READ_ONLY)
        if branch.locks is not None:
            branch.locks.abandon()  # releases them without blocking

    # -- background work, for branches whose initiator has fallen silent

    def callers_to_check(self) -> set[int]:
        """Return the sessions for which unprepared branches have waited for `CHECK_CALLERS_AFTER_MS` or longer."""
        now = self._recovery.clock()
        sessions: set[int] = set()
        with self._lock:
            for branch in self.live.values():
                is_waiting = branch.state is BranchState.ACTIVE and not branch.is_abort_requested
                if is_waiting and now >= branch.check_sessions_from_ms:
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
        """Roll back an unprepared branch, or ask the log for the outcome of a prepared branch and carry it out."""
        try:
            if branch.state is BranchState.ACTIVE:
                self._recovery.count("expired")
                yield from self._apply_decision_gen(branch, commit=False)
                return
            branch.schedule_next_question(self._recovery.clock())
            if branch.decision is not None:
                yield from self._repeat_decision_gen(branch, commit=branch.decision)
            elif branch.is_left_to_recovery:
                # An earlier call of `_end_unlisted_gen` could not end the branch. Recovery may have finished it since.
                yield from self._end_unlisted_gen(branch)
            else:
                outcome = yield from self._ask_log_gen(branch)
                yield from self._follow_log_gen(branch, outcome)
        finally:
            branch.is_busy = False

    def _repeat_decision_gen(self, branch: ServiceBranch, *, commit: bool) -> OpGen[None]:
        """Try again to finish the participants that an earlier commit or rollback has left unfinished."""
        if not (commit and any(participant.is_remote for participant in branch.participants)):
            yield from self._apply_decision_and_report_gen(branch, commit)
        if commit and self.live.get(branch.key) is branch:
            # The log shows whether participants that do not answer have finished.
            outcome = yield from self._ask_log_gen(branch)
            yield from self._follow_log_gen(branch, outcome)

    def _ask_log_gen(self, branch: ServiceBranch) -> OpGen[LoggedOutcome]:
        """Ask the log about the branch's transaction, which counts as undecided while the cluster is unreachable."""
        # `outcome_gen` needs the name of one database branch, to look up an operator's decision about it.
        bqual = branch.first_prepared_bqual()
        try:
            return (yield from outcome_gen(branch.gtid, bqual, self._recovery, deadline_ms=branch.deadline_ms))
        except CoordError:
            return LoggedOutcome(TxStatus.NONE)

    def _follow_log_gen(self, branch: ServiceBranch, outcome: LoggedOutcome) -> OpGen[None]:
        """
        Commit or roll back a prepared branch according to the log's `outcome`, unless it is still in doubt.

        The log's record of a commit *lists* the database branches of the votes that the initiator has received, until
        they are reported as finished. If a request was executed twice, only the execution whose vote reached the
        initiator may commit. A branch with a random number may be the other execution, so it commits only if the log
        lists it.
        """
        if outcome.status is TxStatus.COMMITTED:
            is_included = any(outcome.includes(bqual) for each in branch.participants for bqual in _bquals_of(each))
            if not is_included and branch.has_random_number and not branch.is_decided:
                yield from self._end_unlisted_gen(branch)
                return
            branch.participants = [each for each in branch.participants if _must_wait_for(each, branch, outcome)]

        if branch.decision is True or outcome.is_committed is True:
            finished = yield from self._apply_decision_and_report_gen(branch, commit=True)
            for bqual in sorted(outcome.missed.intersection(finished)):
                yield from remove_note_gen(branch.gtid, bqual, self._recovery)  # it was a false alarm
        elif branch.is_abort_requested:
            # ABORT arrived while the branch was busy, and may not be sent again. A caller's death also sets this flag,
            # but only on an ACTIVE branch, and `_prepare_gen` clears it. So here it always comes from the initiator.
            yield from self._apply_decision_and_report_gen(branch, commit=False)
        elif outcome.is_committed is False:
            if branch.has_random_number:
                warn_of_unclaimed_work(branch.gtid, has_committed=False)
            yield from self._apply_decision_and_report_gen(branch, commit=False)
        # Otherwise the outcome is still unknown, and the branch asks again later.

    def _apply_decision_and_report_gen(self, branch: ServiceBranch, commit: bool) -> OpGen[list[bytes]]:
        """Commit or roll back, report that to the log for lack of an initiator, and return the finished bquals."""
        reply = yield from self._apply_decision_gen(branch, commit)
        finished, heuristics = reply.payload  # see `finish_reply`
        if commit:
            self._recovery.forget([(branch.gtid, bqual) for bqual in finished])
        for bqual, name in heuristics:
            yield from record_heuristic_gen(branch.gtid, bqual, Finish(name), self._recovery)
        return list(finished)

    def _end_unlisted_gen(self, branch: ServiceBranch) -> OpGen[None]:
        """
        End a branch whose transaction has committed, but which the log does not list.

        There are two possible reasons:

        1. The initiator never received the branch's vote, so the branch must roll back.
        2. Recovery in another process has already committed its database branches, and reported them as finished.

        This method rolls back. That is correct in the first case. In the second, it changes nothing, and the database
        reports that the branch had committed. The exception is a failover that has undone that commit and left the
        database branch prepared. Such a branch is left to recovery instead, which asks an operator.

        Services and callees further down the call chain learn the outcome independently.
        """
        local = [participant for participant in branch.participants if isinstance(participant, LocalParticipant)]
        database_branches = [participant.branch for participant in local]
        for database_branch in database_branches:
            may_be_undone = yield Do(partial(_may_be_prepared_again, branch.gtid, database_branch))
            if may_be_undone:
                branch.is_left_to_recovery = True
                return

        listener_bquals = {each.bqual for each in database_branches if each.resource is LISTENERS}
        was_never_listed = yield from self._was_never_listed_gen(listener_bquals)

        branch.participants = list(local)
        waiting, finished, heuristics = yield from self._finish_participants_gen(branch, commit=False)
        branch.participants = waiting
        if waiting:
            return  # the branch stays live, so the next inquiry tries again

        had_committed = any(finish is Finish.HEURISTIC_COMMIT for _, finish in heuristics)
        has_rolled_back_a_database = any(bqual not in listener_bquals for bqual in finished)
        is_committed: bool | None
        if had_committed:  # reason 2
            is_committed = True
        elif was_never_listed or has_rolled_back_a_database:  # reason 1
            is_committed = False
            warn_of_unclaimed_work(branch.gtid, has_committed=True)
        else:  # nothing shows which reason applies, so the hooks are told that the outcome is unknown
            is_committed = None
        yield from self._end_with_hooks_gen(branch, is_committed, ENDED_REPLY)

    def _was_never_listed_gen(self, listener_bquals: set[bytes]) -> OpGen[bool]:
        """
        Return True if the listeners of an unlisted branch prove that the log has never listed it.

        A *listener* is an empty database branch that votes YES, so that even a branch that wrote nothing receives the
        outcome. Rolling it back reveals nothing, but its session does: no other process removes a listener from the log
        while its owner's session is open.
        """
        if not listener_bquals:
            return False
        one_listener = min(listener_bquals)  # one is enough, because a vote is listed as a whole
        return (yield from is_listening_gen(one_listener, self._recovery))


def _log_and_explain_no(branch: ServiceBranch, why: str) -> str:
    """Log a warning about a NO vote, which the handler never sees, and return the reason to send to the caller."""
    if not branch.logged_reasons:  # otherwise the original cause has been logged, and `why` is only its consequence
        branch.log_refusal(why)
    return branch.prefix_with_veto(why)


def _vote_if_doomed(branch: ServiceBranch) -> ServiceReply | None:
    """Return the vote of a branch that is already unable to commit, or None if it may prepare."""
    if branch.missing_vote_reason:
        return ServiceReply(Status.UNSURE, branch.missing_vote_reason)
    if branch.doomed or branch.is_abort_requested:
        status = Status.CONFLICT if branch.has_conflict else Status.NO
        return ServiceReply(status, branch.doomed or "it was told to abort")
    return None


def _with_events(branch: ServiceBranch, vote: ServiceReply) -> tuple[ServiceReply, str]:
    """Return a YES `vote` with the branch's events, and the reason why they cannot commit, which is normally ""."""
    try:
        events = branch.events.merge_for_vote()
    except EventsClash as clash:
        return vote, str(clash)
    if events is None:
        return vote, ""
    if not branch.caller_takes_events:
        return vote, "it has appended events, which its caller's version of coordlib cannot commit: upgrade the caller"
    vote = vote._replace(events=events)
    size = len(vote.encode())
    if size > BODY_SIZE_BYTES_MAX:
        return vote, f"its events have {size} bytes, which is more than one transaction can store"
    return vote, ""


def _release_before_hooks_gen(branch: ServiceBranch) -> OpGen[None]:
    """Release the locks of an ending branch that has hooks, because a hook or a task that it sends may need them."""
    if branch.locks is not None and branch.on_outcome is not None:
        yield from branch.locks.release_gen()


def _secure_locks_gen(branch: ServiceBranch, prepared: list[BranchKey]) -> OpGen[Exception | None]:
    """
    Check that the branch still holds its locks, and pin them. Return the error if that fails.

    A pinned lock does not pass to its next holder until the database branches in `prepared` have finished.
    """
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


def _may_be_prepared_again(gtid: bytes, database_branch: Branch[Any]) -> bool:
    """Return True if a failover may have undone the commit of a database branch, and left it prepared."""
    resource = database_branch.resource
    bqual = database_branch.bqual
    try:
        if not resource.predates_failover(bqual):
            return False
        return any(prepared.gtid == gtid and prepared.bqual == bqual for prepared in resource.prepared())
    except Exception:
        return True  # the database may be failing over now, and the recovery search logs the error


def _must_wait_for(participant: Participant, branch: ServiceBranch, outcome: LoggedOutcome) -> bool:
    """Return False if the log shows that a participant of a commit has finished, which it may be unable to confirm."""
    bquals = _bquals_of(participant)
    if participant.is_remote:  # its process may have died
        return not bquals.isdisjoint(outcome.pending)
    # Once our own commit has failed, another process or an operator may take over, as when the database has moved.
    return not branch.is_decided or not bquals.isdisjoint(outcome.pending | outcome.missed)


def _bquals_of(participant: Participant) -> set[bytes]:
    return {bqual for _resource, _node, bqual in participant.prepared}
