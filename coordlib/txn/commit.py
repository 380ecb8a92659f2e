"""
The initiator's side of a commit or an abort: the order of the steps, and the reaction to each answer.

The initiator runs `commit_gen` or `abort_gen` when the transaction's block ends. These generators do no I/O themselves,
but yield each step and receive its result.

The transaction's writes to the cluster's own data, such as maps, are in `tx.change`. DECIDE is the entry in the
replicated log that applies those writes, and so commits the transaction. RESOLVE is the entry that aborts it, unless
DECIDE came first. The events that callees have appended arrive with their votes, and are added to `tx.change`.

A participant answers PREPARE with its vote. Unless it refuses, `participant.prepared` then lists the branches that it
has prepared. If it has written nothing, it votes READ_ONLY and ends at once, and the list is empty.

There are three ways to commit::

    directly      The only participant commits in one phase, and the log has no entry.      `_commit_directly_gen`
    two-phase     PREPARE all participants ─▶ DECIDE ─▶ COMMIT those that have prepared     `_commit_prepared_gen`
    state only    No branch has prepared, so DECIDE only applies `tx.change`.               `_commit_state_only_gen`

Abort is presumed: a prepared branch can commit only if the log says so. The log therefore needs no entry for the
beginning of a transaction, and none for an abort while its initiator is alive.

With `read_only=True`, even a single participant votes, and the transaction rolls back if any has prepared a write. A
resource that cannot prepare is asked through `Branch.has_written` instead. `SET TRANSACTION READ ONLY` would fail
sooner, but the votes also cover custom resources, services and callees. A vote covers a whole branch and cannot
attribute a write to a nested block. A nested block that joins the outer transaction therefore inherits its `read_only`
setting, as in Spring.

A commit does not wait indefinitely for a participant, and does not raise if a participant cannot be reached. The
transaction has committed, so an exception would invite the caller to repeat it. If a database stops answering without
closing its connection, the wait ends two seconds after the transaction's timeout. Such participants are logged, and
listed in `tx.unfinished`.

See `participants` for how a participant performs each step, `locks` for how the locks of a transaction are checked, and
`recovery` for the work that remains when a participant cannot be reached.

Source: Gray and Lamport, "Consensus on Transaction Commit".
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, cast

from coordlib.errors import (
    AbortReason,
    ConfigError,
    CoordError,
    DefiniteError,
    HeuristicOutcome,
    LockLost,
    ResourceNotTwoPhase,
    TransactionAborted,
    TransactionOutcomeUnknown,
    UsageError,
    VoteMissing,
    invariant,
)
from coordlib.machine import commands
from coordlib.machine.transaction_replies import TxDecision, TxStatus
from coordlib.machine.transactions import NO_DEADLINE, Transactions
from coordlib.operations.request import Do, OpGen, Pause, Request, Together
from coordlib.operations.special_requests import Decision
from coordlib.txn.branches import BranchFailed, Finish
from coordlib.txn.callee_events import EventsClash
from coordlib.txn.calls import written_by
from coordlib.txn.commit_context import CommitContext, MeasuredRound, Unfinished
from coordlib.txn.commit_errors import (
    aborted_error,
    describe_locks,
    error_if_cannot_commit,
    explain_logged_abort,
    not_decided_error,
    not_read_only_error,
    unknown_outcome_error,
    voted_no_error,
)
from coordlib.txn.gtid import text_of
from coordlib.txn.locks import loss_of, pin_gen, unpin_request
from coordlib.txn.outcomes import ALL_HIGHEST, ALL_OUTCOMES
from coordlib.txn.participants import (
    RETRY_SECONDS,
    BranchKey,
    LocalParticipant,
    Participant,
    PrepareResult,
    check_all_can_prepare,
    finish_all_gen,
    note_failed_request,
    prepare_all_gen,
)
from coordlib.txn.remote_participant import RemoteParticipant
from coordlib.txn.transaction import CommitResult, State, TransactionRecord
from coordlib.wire.messages import RequestKind

__all__ = ["abort_gen", "commit_gen", "leave_to_recovery"]

GRACE_MS: Final = 2000
"""
How long each of the last steps of a commit may take, even if that exceeds the transaction's deadline.

It is the wait for the reply to DECIDE after the deadline, for the reply to RESOLVE, and for the participants to commit.
"""

ABORT_MS: Final = 1000
"""How long an abort waits for the participants. A participant that misses the abort asks for the outcome later."""

_UNRECORDED: Final = b""
"""The value that takes the place of the gtid in DECIDE if the log should keep no record of the outcome."""


# -- choosing how to commit ----------------------------------------------------------------------------------


def commit_gen(tx: TransactionRecord, context: CommitContext) -> OpGen[CommitResult]:
    """
    Commit an ACTIVE transaction atomically on all of its participants.

    When this returns, the transaction is permanently committed. Every participant has finished too, except for any that
    were unreachable for `GRACE_MS`. Those are listed in `tx.unfinished`, and recovery finishes them later.

    Raises:
        TransactionAborted: Nothing was changed. `reason` is "vote-no" (see the cause), "deadline", "lock-lost",
            "quota", "resolved" (recovery aborted the transaction first), "doomed" or "no-quorum".
        TransactionConflict: The transaction was aborted because a value that it had read has changed. It can be
            retried.
        TransactionOutcomeUnknown: The transaction has either committed or aborted, but no reply arrived in time.
        HeuristicOutcome: The transaction is committed, but some of its branches were rolled back by hand or have
            vanished.
        VoteMissing: The transaction was aborted, but a callee may have committed independently.
        ResourceNotTwoPhase: The transaction was aborted because it needs two-phase commit and a participant cannot
            prepare.
        TransactionRefused: The transaction was aborted because it is too large, or is read-only and has written.
    """
    invariant(tx.state is State.ACTIVE, "cannot commit: transaction is %s", tx.state)
    try:
        result = yield from _choose_way_and_commit_gen(tx, context)
    except GeneratorExit:
        # The generator was closed, so it can yield nothing more.
        leave_to_recovery(tx, context)
        raise
    except BaseException as error:
        _count_failure(context, error)
        # The commit was refused or interrupted, or an adapter has a bug. Nothing can have committed before DECIDE was
        # sent, so roll back. After that point, only the log knows the outcome.
        if tx.state in (State.ACTIVE, State.PREPARING):
            try:
                yield from abort_gen(tx, context)
            except HeuristicOutcome:
                pass  # must not hide the first error; `coordlib tx` shows it
        elif tx.state in (State.DECIDING, State.ONE_PHASE):
            leave_to_recovery(tx, context)
        raise
    context.count("committed")
    return result


def _count_failure(context: CommitContext, error: BaseException) -> None:
    if isinstance(error, TransactionAborted):
        context.count(f"aborted_{error.reason}")
    elif isinstance(error, UsageError | VoteMissing):
        context.count("aborted_refused")
    elif isinstance(error, TransactionOutcomeUnknown):
        context.count("unknown")
    elif isinstance(error, HeuristicOutcome):
        context.count("heuristic")
    else:
        context.count("interrupted")


def _choose_way_and_commit_gen(tx: TransactionRecord, context: CommitContext) -> OpGen[CommitResult]:
    """
    Choose the way to commit, and carry it out. If this raises before a rollback, `commit_gen` cleans up.

    A transaction commits directly if it has one participant, has nothing for the log to check or apply, and is not
    *exported*: it has not been passed to another application, for example in an HTTP header. Under a lock, the
    participant must also be able to secure that commit (see `locks`).

    A transaction that must not write asks even a single participant to vote, because the vote shows whether it has
    written. That is so with `read_only=True`, after an exception in a view, and after a call that did not do its work.
    """
    refusal = error_if_cannot_commit(tx, context)
    if refusal is not None:
        yield from abort_gen(tx, context)
        raise refusal
    if tx.request_error is not None:
        return (yield from _end_after_view_error_gen(tx, context))
    if tx.undone_calls:
        return (yield from _end_after_undone_call_gen(tx, context))
    if not tx.participants:
        return (yield from _commit_state_only_gen(tx, context))
    needs_vote = tx.is_exported or tx.calls.has_forbidden_writes
    if len(tx.participants) == 1 and not tx.change.is_needed and not needs_vote:
        (participant,) = tx.participants
        if not tx.is_read_only:
            if not tx.row_locks or (yield from _secure_gen(tx, participant, context)):
                return (yield from _commit_directly_gen(tx, participant, context))
        # A resource that cannot prepare cannot vote either, so ask its branch whether it has written.
        elif isinstance(participant, LocalParticipant) and not participant.branch.resource.can_prepare:
            may_have_written = yield Do(participant.branch.has_written)
            if may_have_written:
                raise not_read_only_error(participant.label, "may have written (see Branch.has_written)")
            return (yield from _commit_directly_gen(tx, participant, context))
    check_all_can_prepare(tx.participants)
    yield from _prepare_gen(tx, context)
    return (yield from _commit_prepared_gen(tx, context))


def _end_after_view_error_gen(tx: TransactionRecord, context: CommitContext) -> OpGen[CommitResult]:
    """
    End a transaction in which a web view has raised an exception that the framework has turned into a response.

    The view's writes must not be committed, so the transaction aborts if there are any. If it has written nothing, it
    commits without an error, so that a view that raises "not found" still produces its 404 response.
    """
    why = (
        f"a view raised {type(tx.request_error).__name__}, which the web framework turned into a response. To send "
        "that response, catch this error in your middleware, or begin the transaction in the view"
    )
    return (yield from _end_without_writes_gen(tx, context, why, tx.request_error))


def _end_after_undone_call_gen(tx: TransactionRecord, context: CommitContext) -> OpGen[CommitResult]:
    """End a transaction in which a call did not do its work. It aborts if it has written (see `undone_calls`)."""
    why = tx.undone_calls.explain()
    if _has_database_that_cannot_vote(tx):
        (participant,) = tx.participants  # such a database is alone in its transaction
        assert isinstance(participant, LocalParticipant)
        may_have_written = yield Do(participant.branch.has_written)
        if not may_have_written:
            return (yield from _commit_directly_gen(tx, participant, context))
    return (yield from _end_without_writes_gen(tx, context, why))


def _end_without_writes_gen(
    tx: TransactionRecord, context: CommitContext, why: str, cause: Exception | None = None
) -> OpGen[CommitResult]:
    """
    Commit a transaction if it has written nothing, which the participants' votes show. Otherwise abort it.

    Raises:
        TransactionAborted: The transaction has written, or has a database that cannot vote on whether it has. The error
            has the message `why` and the given `cause`.
    """
    if tx.change.writes or _has_database_that_cannot_vote(tx):
        yield from abort_gen(tx, context)
        raise aborted_error(tx, context, "doomed", why, cause)

    note_failed_request(tx.participants)  # so that an ORM does not prepare merely to keep its row locks
    try:
        yield from _prepare_gen(tx, context)
    except TransactionAborted as error:
        if _is_preparing_disabled(error.__cause__):
            # A branch only tries to prepare if it has written, so the transaction had to abort in any case. Report
            # `why`, because changing the database's configuration would not help.
            raise aborted_error(tx, context, "doomed", why) from cause
        raise
    if _prepared_branches(tx):
        read_only = [participant for participant in tx.participants if not participant.prepared]
        yield from abort_gen(tx, context, ended=read_only)
        raise aborted_error(tx, context, "doomed", why, cause)
    return (yield from _commit_state_only_gen(tx, context))


def _has_database_that_cannot_vote(tx: TransactionRecord) -> bool:
    try:
        check_all_can_prepare(tx.participants)
    except ResourceNotTwoPhase:
        return True
    return False


# -- the three ways to commit --------------------------------------------------------------------------------


def _commit_directly_gen(
    tx: TransactionRecord, participant: Participant, context: CommitContext
) -> OpGen[CommitResult]:
    """Commit a transaction that has a single participant, in one phase if the participant is able to."""
    context.count("one_phase")
    yield from _pin_and_check_locks_gen(tx, context)
    tx.become(State.ONE_PHASE)
    deadline_ms = tx.expires_ms + GRACE_MS
    # `Together` returns a step's error as a result instead of raising it, which is what `read_one_phase` expects.
    (outcome,) = yield Together([participant.commit_one_phase(deadline_ms)])
    vote = participant.read_one_phase(outcome)
    while vote.is_uncertain and participant.is_remote and context.clock() + RETRY_SECONDS * 1000 < deadline_ms:
        # Retrying is safe: a service answers a repeated call with its earlier reply instead of committing twice.
        yield Pause(RETRY_SECONDS)
        (outcome,) = yield Together([participant.commit_one_phase(deadline_ms)])
        vote = participant.read_one_phase(outcome)
    if vote.prepared:
        # The service has several branches, so it could only prepare them.
        return (yield from _commit_prepared_gen(tx, context))
    if vote.error is None:
        tx.become(State.COMMITTED)
        tx.become(State.ENDED)
        return CommitResult()
    if vote.is_uncertain:
        leave_to_recovery(tx, context)  # the branch may still hold its database locks
        raise unknown_outcome_error(tx, "its only participant did not confirm the commit", vote.error)
    is_late = context.clock() >= tx.expires_ms
    tx.become(State.ABORTED)
    ended = () if participant.is_remote else tx.participants  # a local branch that fails has rolled back
    yield from _send_abort_gen(tx, context, ended)
    raise voted_no_error(tx, context, participant, vote.error, is_late=is_late)


def _commit_prepared_gen(tx: TransactionRecord, context: CommitContext) -> OpGen[CommitResult]:
    """Log the decision and finish the branches, once all participants have prepared or voted READ_ONLY."""
    if not any(participant.prepared for participant in tx.participants):
        return (yield from _commit_state_only_gen(tx, context))
    yield from _add_callee_events_gen(tx, context)
    yield from _pin_and_check_locks_gen(tx, context)
    context.count("two_phase")
    context.count("log_entries")
    tx.is_outcome_logged = True
    tx.become(State.DECIDING)
    # The COMMIT for a remote participant travels with DECIDE, and the leader passes it on only if the transaction
    # commits. That saves a round trip while rows are locked. See `node.network.calls`.
    early_commits = [
        participant.commit_early(context.clock() + GRACE_MS)
        for participant in tx.participants
        if isinstance(participant, RemoteParticipant) and participant.prepared
    ]
    step = Decision(_decide_body(tx, tx.gtid), _reply_deadline_ms(tx, context), early_commits)
    try:
        with MeasuredRound(context, "decide"):
            reply = yield step
    except (DefiniteError, UsageError) as error:
        # DECIDE is not in the log and never will be. Abort is presumed, so it needs no entry.
        yield from abort_gen(tx, context)
        raise not_decided_error(tx, context, error) from error
    except CoordError as error:
        # DECIDE may or may not be in the log.
        result = yield from _resolve_gen(tx, context, error)
    else:
        try:
            result = _read_decision(tx, context, reply)
        except TransactionAborted:
            yield from _send_abort_gen(tx, context, ended=())
            raise
    yield from _send_commit_gen(tx, context)
    return result


def _commit_state_only_gen(tx: TransactionRecord, context: CommitContext) -> OpGen[CommitResult]:
    """
    Commit a transaction that has no prepared branches, by writing `tx.change` to the log.

    Either there are no participants, or none of them has written. DECIDE then costs as much as a put, and it is skipped
    if there is nothing to write or check.
    """
    yield from _pin_and_check_locks_gen(tx, context)
    # `has_effect` means that the change has writes, or locks to check. `is_needed` also counts its *conditions*, which
    # check that the values read from maps are unchanged. Participants that voted READ_ONLY have written nothing that
    # depends on those values, so they need no entry just for the conditions.
    needs_entry = tx.change.has_effect if tx.participants else tx.change.is_needed
    if not needs_entry:
        context.count("read_only")
        tx.become(State.COMMITTED)
        tx.become(State.ENDED)
        return CommitResult()
    context.count("state_only")
    context.count("log_entries")
    tx.become(State.DECIDING)
    # The log need not record the outcome, unless a call may have been delivered twice. The duplicate could have
    # prepared without our knowledge, and its process would send RESOLVE. If the log did not know the gtid, it would
    # then record this committed transaction as aborted.
    may_have_made_calls = tx.is_exported or bool(tx.services)
    tx.is_outcome_logged |= may_have_made_calls
    gtid = tx.gtid if tx.is_outcome_logged else _UNRECORDED
    step = Request(RequestKind.COMMAND, _decide_body(tx, gtid), _reply_deadline_ms(tx, context))
    try:
        with MeasuredRound(context, "decide"):
            reply = yield step
    except (DefiniteError, UsageError) as error:
        tx.become(State.ABORTED)
        raise not_decided_error(tx, context, error) from error
    except CoordError as error:
        tx.become(State.UNKNOWN)
        raise TransactionOutcomeUnknown(
            f"the reply to the commit of transaction {text_of(tx.identify())} was lost: all of its changes take "
            f"effect, or none. Read the values again before you repeat it. The cause was: {error}",
            gtid=tx.gtid,
        ) from error
    result = _read_decision(tx, context, reply)
    tx.become(State.ENDED)
    return result


# -- voting --------------------------------------------------------------------------------------------------


def _prepare_gen(tx: TransactionRecord, context: CommitContext) -> OpGen[None]:
    """
    Ask all participants to prepare, in parallel.

    Raises:
        TransactionAborted: A participant could not prepare, or may have missed another one's writes. All were rolled
            back.
        UsageError: A participant has written in a read-only transaction. All were rolled back.
    """
    tx.become(State.PREPARING)
    with MeasuredRound(context, "prepare", tx.participants):
        votes = yield from prepare_all_gen(tx.participants, tx.expires_ms, context.clock)
    errors = [vote.error for _, vote in votes if vote.error is not None]
    if errors:
        # If some work may have been committed, report that in preference to any other error. After an error such as a
        # conflict, the caller would retry the transaction and do that work twice.
        error = next(filter(_is_partial_commit, errors), errors[0])
        yield from _abort_and_raise_gen(tx, context, votes, error)
    if tx.is_read_only:
        writer = next(filter(written_by, tx.participants), None)
        if writer is not None:
            yield from abort_gen(tx, context, ended=[voter for voter, vote in votes if not vote.prepared])
            raise not_read_only_error(writer.label)
    # A called service cannot see uncommitted rows that this process or another call has written to the same database.
    # The votes show who has used which database, so check now whether a read may have missed such a write.
    local = [voter for voter, _ in votes if isinstance(voter, LocalParticipant)]
    problem = tx.calls.explain_missed_write(local) or tx.calls.explain_forbidden_write()
    if problem:
        yield from abort_gen(tx, context, ended=[voter for voter, vote in votes if not vote.prepared])
        raise aborted_error(tx, context, "doomed", problem)


def _abort_and_raise_gen(
    tx: TransactionRecord, context: CommitContext, votes: Sequence[tuple[Participant, PrepareResult]], error: Exception
) -> OpGen[None]:
    """Roll back because one of the `votes` is `error`, and raise the error that explains this to the application."""
    context.count("votes_no")
    ended = [voter for voter, vote in votes if not vote.prepared and not vote.is_uncertain]
    # `prepare_all_gen` stops asking for a missing vote up to one retry interval before the deadline, so a failure in
    # that interval counts as a timeout too.
    is_late = context.clock() + RETRY_SECONDS * 1000 >= tx.expires_ms
    yield from abort_gen(tx, context, ended)
    refuser = next(voter for voter, vote in votes if vote.error is error)
    if tx.is_read_only and _is_preparing_disabled(error):
        raise not_read_only_error(refuser.label)
    raise voted_no_error(tx, context, refuser, error, is_late=is_late)


def _is_preparing_disabled(error: BaseException | None) -> bool:
    """Return True if a branch has voted NO because its database is not configured for two-phase commit."""
    return isinstance(error, BranchFailed) and isinstance(error.for_caller, ConfigError)


def _is_partial_commit(error: BaseException) -> bool:
    """Return True if a branch has voted NO, but some of its work may have been committed all the same."""
    return isinstance(error, BranchFailed) and isinstance(error.for_caller, HeuristicOutcome)


def _add_callee_events_gen(tx: TransactionRecord, context: CommitContext) -> OpGen[None]:
    """
    Add the events that have arrived with the votes to `tx.change`. After an error, all branches have been rolled back.

    Raises:
        TransactionAborted: The events cannot be merged (see `callee_events`).
        UsageError: The transaction is read-only, or the events belong on another shard.
    """
    callee = tx.events.appending_callee()
    if callee is None:
        return
    read_only = [participant for participant in tx.participants if not participant.prepared]
    try:
        if tx.is_read_only:
            raise not_read_only_error(callee.label, "has appended events")
        writes, conditions = tx.events.merge_for_decision(tx.change.writes, tx.change.conditions)
        tx.change = tx.change._replace(writes=tuple(writes), conditions=tuple(conditions))
        if tx.adopt_events is not None:
            tx.adopt_events()
    except EventsClash as clash:
        yield from abort_gen(tx, context, ended=read_only)
        raise aborted_error(tx, context, "doomed", str(clash)) from None
    except UsageError:
        yield from abort_gen(tx, context, ended=read_only)
        raise


def _prepared_branches(tx: TransactionRecord) -> list[BranchKey]:
    return [key for participant in tx.participants for key in participant.prepared]


# -- locks ---------------------------------------------------------------------------------------------------


def _secure_gen(tx: TransactionRecord, participant: Participant, context: CommitContext) -> OpGen[bool]:
    """
    Make later holders of the locks wait for the participant's one-phase commit. Return False if it has to prepare.

    Raises:
        TransactionAborted: The participant cannot commit, and has been rolled back.
    """
    try:
        return (yield from participant.secure_gen(list(tx.row_locks), tx.expires_ms, context.clock))
    except Exception as error:
        is_late = context.clock() >= tx.expires_ms
        yield from abort_gen(tx, context, ended=[participant] if isinstance(error, BranchFailed) else [])
        failure = voted_no_error(tx, context, participant, error, is_late=is_late)
    raise failure


def _pin_and_check_locks_gen(tx: TransactionRecord, context: CommitContext) -> OpGen[None]:
    """
    Check that the transaction still holds its locks, just before it commits.

    Each lock has to be pinned, so that it does not pass to its next holder while a branch is unfinished. In a sharded
    cluster, each shard has its own log, and DECIDE pins only the locks of the shard that receives it. For those,
    `lock.shard` is None. The locks on other shards are pinned here.

    Raises:
        TransactionAborted: A lock was lost or could not be pinned. All branches have been rolled back.
    """
    if not tx.locks:
        return
    error = None
    branches = _prepared_branches(tx)
    on_other_shards = [lock for lock in tx.locks if lock.shard is not None]
    if branches and on_other_shards:
        tx.has_pins = True
        error = yield from pin_gen(tx.gtid, branches, on_other_shards, _reply_deadline_ms(tx, context))
    if error is None:
        error = loss_of(tx.locks)
    if error is not None:
        yield from abort_gen(tx, context)
        if isinstance(error, LockLost):
            raise aborted_error(tx, context, "lock-lost", str(error), error)
        why = f"the cluster did not confirm that {describe_locks(tx)} is still held: {error}"
        raise aborted_error(tx, context, "no-quorum", why, error)


def _guards(tx: TransactionRecord) -> list[tuple[bytes, int]]:
    """Return the *guards*: the distinct (lock, token) pairs that must still be held when DECIDE is applied."""
    held = [lock.guard for lock in tx.locks if lock.guard is not None and lock.shard is None]
    return list(dict.fromkeys([*tx.change.guards, *held]))


# -- the decision --------------------------------------------------------------------------------------------


def _decide_body(tx: TransactionRecord, gtid: bytes) -> bytes:
    """Encode DECIDE. `gtid` is the transaction's id, or `_UNRECORDED`, in which case no deadline applies."""
    change = tx.change
    deadline_ms = NO_DEADLINE if gtid == _UNRECORDED else tx.deadline_ms
    return Transactions.decide.encode(
        gtid,
        deadline_ms,
        participants=_prepared_branches(tx),
        guards=_guards(tx),
        conditions=change.conditions,
        writes=change.writes,
    )


def _reply_deadline_ms(tx: TransactionRecord, context: CommitContext) -> int:
    # Waiting beyond the deadline is safe, because a DECIDE that is applied too late aborts the transaction.
    return max(tx.expires_ms, context.clock()) + GRACE_MS


def _read_decision(tx: TransactionRecord, context: CommitContext, reply: bytes) -> CommitResult:
    """
    Update the transaction's state from a reply to DECIDE or RESOLVE, and return the result if it committed.

    Raises:
        TransactionAborted, TransactionConflict, TransactionOutcomeUnknown: The reply does not report a commit.
    """
    decision = TxDecision.from_fields(commands.decode_reply(reply))
    if decision.status == TxStatus.COMMITTED:
        tx.become(State.COMMITTED)
        return CommitResult(decision.revision)
    if decision.status == TxStatus.ABORTED:
        tx.become(State.ABORTED)
        tx.failed_condition = decision.failed_condition
        reason = cast(AbortReason, decision.reason)
        # RESOLVE has aborted the transaction. After the deadline, the timeout is the more useful explanation.
        if reason == "resolved" and context.clock() >= tx.expires_ms:
            reason = "deadline"
        raise aborted_error(tx, context, reason, explain_logged_abort(tx, reason))
    tx.become(State.UNKNOWN)
    leave_to_recovery(tx, context)  # this frees the application's connections
    raise unknown_outcome_error(tx, "it began so long ago that the log no longer keeps its outcome", None)


def _resolve_gen(tx: TransactionRecord, context: CommitContext, cause: CoordError) -> OpGen[CommitResult]:
    """
    Determine the outcome of a transaction after the reply to DECIDE was lost.

    This sends RESOLVE to all shards, which aborts the transaction unless DECIDE was applied first.
    """
    context.count("resolved")
    context.count("log_entries")
    deadline_ms = context.clock() + GRACE_MS
    try:
        reply = yield Request(RequestKind.COMMAND, Transactions.resolve.encode(tx.gtid), deadline_ms, to=ALL_OUTCOMES)
    except CoordError as error:
        tx.become(State.UNKNOWN)
        leave_to_recovery(tx, context)
        unknown = unknown_outcome_error(tx, "the cluster did not answer in time", error)
        unknown.extend_message(f"The cause was: {cause}")
        raise unknown from cause
    try:
        return _read_decision(tx, context, reply)
    except TransactionAborted as error:
        yield from _send_abort_gen(tx, context, ended=())
        raise error from cause


# -- sending the outcome to the participants -----------------------------------------------------------------


def _send_commit_gen(tx: TransactionRecord, context: CommitContext) -> OpGen[None]:
    """
    Send the commit decision to all prepared participants.

    When this returns, each participant has either finished or been passed to `context.finish_later`.

    Raises:
        HeuristicOutcome: Some branches were rolled back by hand or have vanished. The other branches still commit.
    """
    invariant(tx.state is State.COMMITTED, "cannot finish: transaction is %s", tx.state)
    waiting: list[Participant] = [participant for participant in tx.participants if participant.prepared]
    heuristics: list[tuple[bytes, Finish]] = []
    deadline_ms = context.clock() + GRACE_MS
    try:
        while waiting:
            waiting = yield from _send_outcome_once_gen(tx, waiting, deadline_ms, heuristics, context, commit=True)
            if not waiting or context.clock() + RETRY_SECONDS * 1000 >= deadline_ms:
                break
            yield Pause(RETRY_SECONDS)
    except CoordError:
        pass  # this process has lost contact with the cluster, which does not affect the outcome
    except BaseException:
        context.finish_later(Unfinished(tx.gtid, is_committed=True, participants=tuple(waiting)))
        raise
    if waiting:
        tx.unfinished = tuple(participant.label for participant in waiting)
        context.count("left_to_recovery")
        context.finish_later(Unfinished(tx.gtid, is_committed=True, participants=tuple(waiting)))
    else:
        tx.become(State.ENDED)
    yield from _report_heuristics_gen(tx, heuristics, context, is_committed=True)


def abort_gen(tx: TransactionRecord, context: CommitContext, ended: Sequence[Participant] = ()) -> OpGen[None]:
    """
    Roll back an undecided transaction. Participants that fail or are unreachable are left to recovery.

    Args:
        ended: The participants that have already ended and need no rollback.
    """
    invariant(
        tx.state in (State.ACTIVE, State.PREPARING, State.ONE_PHASE, State.DECIDING),
        "cannot abort: transaction is %s",
        tx.state,
    )
    tx.become(State.ABORTED)
    yield from _send_abort_gen(tx, context, ended)


def _send_abort_gen(tx: TransactionRecord, context: CommitContext, ended: Sequence[Participant]) -> OpGen[None]:
    """Send the abort once to all participants that have not `ended`, and leave any that miss it to recovery."""
    invariant(tx.state is State.ABORTED, "cannot roll back: transaction is %s", tx.state)
    waiting = [participant for participant in tx.participants if participant not in ended]
    heuristics: list[tuple[bytes, Finish]] = []
    try:
        if waiting:
            deadline_ms = context.clock() + ABORT_MS
            waiting = yield from _send_outcome_once_gen(tx, waiting, deadline_ms, heuristics, context, commit=False)
    except BaseException:
        context.finish_later(Unfinished(tx.gtid, is_committed=False, participants=tuple(waiting)))
        raise
    if waiting:
        context.finish_later(Unfinished(tx.gtid, is_committed=False, participants=tuple(waiting)))
    else:
        tx.become(State.ENDED)
    yield from _report_heuristics_gen(tx, heuristics, context, is_committed=False)


def _send_outcome_once_gen(
    tx: TransactionRecord,
    participants: Sequence[Participant],
    deadline_ms: int,
    heuristics: list[tuple[bytes, Finish]],
    context: CommitContext,
    *,
    commit: bool,
) -> OpGen[list[Participant]]:
    """
    Send the outcome to `participants`, and return the participants that have not finished yet.

    Any branch that did not end as decided, for example because an operator rolled it back, has a heuristic outcome.
    Its bqual and that outcome are appended to `heuristics`.
    """
    phase = "apply" if commit else "rollback"
    with MeasuredRound(context, phase, participants):
        waiting, finished, ended_by_hand = yield from finish_all_gen(participants, commit, deadline_ms)
    heuristics += ended_by_hand
    if not finished:
        return waiting
    branches = [(tx.gtid, bqual) for bqual in finished]
    # Report the finished branches to the log. `unpin_request` does that at once, and `forget` with the next batch.
    if tx.has_pins:
        yield unpin_request(branches)  # locks on other shards are waiting for the report, whatever the outcome
    elif commit:
        # Until the report arrives, the log holds back the transaction's locks and events.
        if _guards(tx) or tx.change.has_events:
            yield unpin_request(branches)
        else:
            context.forget(branches)
    return waiting


def _report_heuristics_gen(
    tx: TransactionRecord, heuristics: list[tuple[bytes, Finish]], context: CommitContext, *, is_committed: bool
) -> OpGen[None]:
    """
    Report any branches that did not end as decided, and record them in the log if the cluster is reachable.

    Raises:
        HeuristicOutcome: `heuristics` is not empty.
    """
    if not heuristics:
        return
    context.count("heuristics", len(heuristics))
    deadline_ms = context.clock() + GRACE_MS
    bodies = [Transactions.heuristic.encode(tx.gtid, bqual, finish.value, tx.node) for bqual, finish in heuristics]
    yield Together([Request(RequestKind.COMMAND, body, deadline_ms, to=ALL_HIGHEST) for body in bodies])
    outcome = "committed" if is_committed else "aborted"
    if any(finish is Finish.UNVERIFIED for _, finish in heuristics):
        problem = "vanished, and are unverified after a failover: check their data"
    elif any(finish is Finish.HAZARD for _, finish in heuristics):
        problem = "vanished, and it is not known how they ended: check their data"
    else:
        problem = "ended the other way, by hand or through a restore: repair their data"
    raise HeuristicOutcome(
        f"transaction {text_of(tx.gtid)} is {outcome}, but {len(heuristics)} of its branches have {problem}",
        gtid=tx.gtid,
        branches=[bqual.hex() for bqual, _ in heuristics],
    )


def leave_to_recovery(tx: TransactionRecord, context: CommitContext) -> None:
    """
    Hand an unfinished transaction over to background recovery.

    This does not block, and is safe to call more than once.
    """
    if tx.state in (State.ACTIVE, State.PREPARING):
        tx.become(State.ABORTED)
    elif tx.state in (State.ONE_PHASE, State.DECIDING):
        tx.become(State.UNKNOWN)
    if tx.state is State.UNKNOWN and tx.participants and not _prepared_branches(tx):
        # Nothing has prepared, as in a direct commit, which leaves no record in the log. If recovery asked, the log
        # would permanently declare the transaction aborted, although it may have committed. Roll back the local branch
        # instead, which has no effect if it has committed. A service rolls back automatically when the transaction
        # times out.
        local = tuple(participant for participant in tx.participants if not participant.is_remote)
        context.finish_later(Unfinished(tx.gtid, is_committed=False, participants=local, is_one_phase=True))
        return
    if tx.state is State.ENDED or not tx.participants:
        return
    is_committed = {State.COMMITTED: True, State.ABORTED: False}.get(tx.state)  # None if the outcome is unknown
    context.finish_later(Unfinished(tx.gtid, is_committed, tuple(tx.participants)))
