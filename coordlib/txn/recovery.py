"""
Recovery of prepared branches whose initiator has died or could not reach them.

A prepared branch holds its locks until it is told to commit or roll back. Normally the initiator does that, after it
has recorded the commit in the replicated log.

There are three ways to take over from the initiator:

* `retry_unfinished_gen` keeps trying to finish a transaction on which this process has given up as its initiator.
* `recover_gen` starts from a database, and asks the log about each branch that is prepared there.
* `recovery_sweep.sweep_gen` starts from the log, and checks each branch that was never reported as finished.

Recovery never guesses an outcome; it always asks the log (see `recovery_requests`). It has no clock and no schedule of
its own: `api.transactions.recovery.agent` decides when each of the three runs.

Invariant: a branch that the log has committed is never rolled back as a duplicate. A process that knows itself to be on
an unrelated server leaves it pending. One that merely cannot find it leaves a record, in case the branch turns up.

That record stays in the map `coordlib.swept` for a week. The branch is removed from the log's list, so its locks can
pass on before it has committed. The record also protects branches on servers that were cloned from one image, where a
transaction number from one server can look like proof on another.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from coordlib.errors import CoordError, FatalError, UsageError
from coordlib.machine.transaction_replies import TxStatus
from coordlib.operations.backoff import backoff
from coordlib.operations.request import Do, OpGen, Pause
from coordlib.txn.branches import Finish, PreparedBranch, Recoverable
from coordlib.txn.commit_context import Unfinished
from coordlib.txn.exports import Callee
from coordlib.txn.gtid import callee_name_in, text_of
from coordlib.txn.journal_resource import JournalResource
from coordlib.txn.participants import Participant, finish_all_gen
from coordlib.txn.recovery_requests import (
    IN_DOUBT,
    LoggedOutcome,
    Recovery,
    outcome_gen,
    record_heuristic_gen,
    record_note_gen,
    remove_note_gen,
    report_finish_gen,
    resolve_gen,
)

__all__ = [
    "UNDECIDED",
    "InDoubt",
    "recover_gen",
    "retry_unfinished_gen",
    "wait_for_outcome_gen",
    "warn_of_unclaimed_work",
]

log = logging.getLogger("coordlib")


ATTEMPT_TIMEOUT_MS: Final = 2000
"""How long one attempt to finish a transaction waits for its participants."""

PAUSE_SECONDS: Final = 0.05
PAUSE_SECONDS_MAX: Final = 5.0
"""The pause between those attempts grows from `PAUSE_SECONDS` to this length."""

OWNER_SECONDS: Final = 0.25
"""
How long a search leaves a decided branch to the process that has prepared it, which is normally about to finish.

The search would otherwise race every commit that it happens to see, and the loser's statement would fail.
"""

ATTEMPTS_MAX: Final = 24
"""
The number of attempts to finish a transaction (about 90 seconds).

After that, services ask for the outcome themselves, and `recover_gen` finds the branches that are left in databases.
"""


# Reasons why a branch remains in doubt.
UNDECIDED: Final = "not decided yet, and its initiator is alive"
_AFTER_FAILOVER: Final = (
    "its database has failed over, so it is either a commit that the standby missed, or a duplicate request. "
    "Check the data, then use `coordlib tx resolve`"
)
_TOO_OLD: Final = "too old: the log no longer keeps its outcome. Use `coordlib tx resolve`"


# -- transactions that this process could not finish ---------------------------------------------------------


def retry_unfinished_gen(unfinished: Unfinished, recovery: Recovery) -> OpGen[bool]:
    """
    Commit or roll back the remaining participants of a transaction, retrying with backoff.

    Return True if all of them have finished. Anything that remains is recovered later: services ask for the outcome,
    and `recover_gen` finds prepared branches.

    Raises:
        UsageError, FatalError: The node has stopped.
    """
    gtid = unfinished.gtid
    is_committed = unfinished.is_committed
    participants = list(unfinished.participants)
    must_resolve = _must_resolve(unfinished)
    for attempt in range(ATTEMPTS_MAX):
        if attempt:
            yield Pause(backoff(attempt - 1, PAUSE_SECONDS, PAUSE_SECONDS_MAX))
        try:
            if must_resolve:
                verdict = yield from resolve_gen(gtid, recovery)
                if verdict.status == TxStatus.UNKNOWN:  # the log has dropped the record, so an operator must decide
                    recovery.count("unresolved")
                    return False
                is_committed = verdict.status == TxStatus.COMMITTED
                must_resolve = False
            if is_committed:
                # A participant that has not prepared was read-only, and has ended.
                participants = [participant for participant in participants if participant.prepared]
            if participants:
                participants = yield from _send_outcome_gen(gtid, participants, bool(is_committed), recovery)
                # Do not retry callees. A callee asks for the outcome itself, and if its process has died, another
                # process of the same application finishes the branches.
                participants = [participant for participant in participants if not isinstance(participant, Callee)]
            if not participants:
                return True
        except UsageError, FatalError:
            raise  # the node has stopped
        except Exception:
            recovery.count("retries")  # the cluster cannot be reached now
    recovery.count("given_up")
    return False


def _must_resolve(unfinished: Unfinished) -> bool:
    """Return True if `resolve_gen` must run first. It aborts an undecided transaction, and returns the outcome."""
    if not unfinished.participants:
        return False
    if unfinished.is_one_phase:
        return False  # the log never records a one-phase commit, so it could wrongly declare the transaction aborted
    if unfinished.is_committed is None:
        return True  # only the log knows the outcome
    # Record a known abort too. Otherwise a participant that asks the log would have to wait until the deadline.
    return not unfinished.is_committed


def _send_outcome_gen(
    gtid: bytes, participants: Sequence[Participant], commit: bool, recovery: Recovery
) -> OpGen[list[Participant]]:
    """Send the outcome to `participants`, and return the participants that have not finished yet."""
    deadline_ms = recovery.clock() + ATTEMPT_TIMEOUT_MS
    waiting, finished, ended_against_decision = yield from finish_all_gen(participants, commit, deadline_ms)
    if finished:
        recovery.forget([(gtid, bqual) for bqual in finished])  # the log can stop tracking these branches
    for bqual, finish in ended_against_decision:  # for example, by hand; XA calls that a heuristic outcome
        yield from record_heuristic_gen(gtid, bqual, finish, recovery)
    return waiting


def wait_for_outcome_gen(gtid: bytes, recovery: Recovery, deadline_ms: int, branches_ms: int) -> OpGen[bool | None]:
    """
    Return whether a transaction of this process has committed, or None if the log no longer keeps its outcome.

    The transaction is aborted if it is still undecided, so its DECIDE must have asked the log to record the outcome.

    Args:
        branches_ms: How long to wait after a commit until the log lists no branch as pending.

    Raises:
        CoordError: The cluster has not answered by `deadline_ms`, or the node has stopped.
    """
    failures = 0
    while True:
        try:
            verdict = yield from resolve_gen(gtid, recovery)
            break
        except CoordError as error:
            if isinstance(error, UsageError | FatalError) or recovery.clock() >= deadline_ms:
                raise
        yield Pause(backoff(failures, PAUSE_SECONDS, PAUSE_SECONDS_MAX))
        failures += 1
    if verdict.status == TxStatus.COMMITTED:
        yield from _wait_for_branches_gen(gtid, recovery, recovery.clock() + branches_ms)
        return True
    return None if verdict.status == TxStatus.UNKNOWN else False


def _wait_for_branches_gen(gtid: bytes, recovery: Recovery, deadline_ms: int) -> OpGen[None]:
    """Wait until the log lists no branch of a committed transaction as pending, or until the deadline."""
    with suppress(CoordError):  # the outcome stands, even if the cluster has become unreachable again
        while recovery.clock() < deadline_ms:
            outcome = yield from outcome_gen(gtid, b"", recovery)
            if not outcome.pending:
                return
            yield Pause(PAUSE_SECONDS)


# -- branches that are prepared in a resource ----------------------------------------------------------------


class InDoubt(NamedTuple):
    """A prepared branch that cannot be finished yet, together with the reason."""

    branch: PreparedBranch
    why: str


def recover_gen(resource: Recoverable, recovery: Recovery, stalled: Mapping[bytes, int] = {}) -> OpGen[list[InDoubt]]:
    """
    Finish each prepared branch in `resource` whose outcome is known or whose initiator is dead.

    Return the branches that remain in doubt. One that fails to finish is among them, and does not hold up the others.

    Args:
        stalled: The deadlines, by gtid, of this process's own transactions whose event loop is blocked. Its own
            transactions are normally skipped, but these cannot finish their branches, so they are treated like those of
            another process.

    Raises:
        CoordError: The cluster is currently unreachable. Branches that were already finished are not affected.
        Exception: The resource is currently unreachable.
    """
    prepared: list[PreparedBranch] = yield Do(resource.prepared)
    in_doubt: list[InDoubt] = []
    decided: dict[PreparedBranch, LoggedOutcome] = {}
    for branch in prepared:
        if recovery.is_live(branch.gtid) and branch.gtid not in stalled:
            continue
        outcome = yield from _outcome_of_branch_gen(resource, branch, recovery, stalled.get(branch.gtid))
        if outcome.status is TxStatus.NONE:  # the transaction may still commit or abort
            in_doubt.append(InDoubt(branch, UNDECIDED))
        else:
            decided[branch] = outcome
    if decided:
        yield Pause(OWNER_SECONDS)
        # Another process may have finished a branch since the first listing, which also takes it off the log's list.
        still_prepared: list[PreparedBranch] = yield Do(resource.prepared)
        for branch in sorted(decided.keys() & still_prepared):
            why = yield from _recover_branch_gen(resource, branch, decided[branch], recovery)
            if why is not None:
                in_doubt.append(InDoubt(branch, why))
    return sorted(in_doubt)


def _outcome_of_branch_gen(
    resource: Recoverable, branch: PreparedBranch, recovery: Recovery, deadline_ms: int | None
) -> OpGen[LoggedOutcome]:
    """
    Ask the log about a prepared branch.

    Args:
        deadline_ms: The transaction's deadline, if it is known. A journal and a callee's branch supply their own.
    """
    callee_name = callee_name_in(branch.bqual)
    if isinstance(resource, JournalResource):
        deadline_ms = yield Do(partial(resource.deadline_ms, branch.gtid, branch.bqual))
    elif callee_name is not None:
        deadline_ms = callee_name.deadline_ms
    return (yield from outcome_gen(branch.gtid, branch.bqual, recovery, deadline_ms=deadline_ms))


def _recover_branch_gen(
    resource: Recoverable, branch: PreparedBranch, outcome: LoggedOutcome, recovery: Recovery
) -> OpGen[str | None]:
    """
    Finish a prepared branch of a decided transaction and return None, or return the reason why it remains in doubt.

    A branch normally ends as its transaction did. The branch of a callee needs more care, because the request that it
    served may have been executed twice. It commits only if the decision includes it. If the transaction has committed
    and the branch is *unlisted*, there are two explanations:

    * The initiator never received its vote, so it must be rolled back.
    * It has committed and the log has stopped listing it, but its database has then failed over and lost that commit.

    If the database has failed over, the two cannot be told apart. The branch is then reported, and waits for an
    operator.
    """
    is_callee = callee_name_in(branch.bqual) is not None
    is_unlisted = is_callee and outcome.status is TxStatus.COMMITTED and not outcome.includes(branch.bqual)
    should_commit = outcome.decision_by_hand if is_unlisted else outcome.is_committed
    if should_commit is None:  # neither the log nor an operator says how the branch must end
        has_failed_over = yield from _check_for_failover_gen(resource, branch, recovery)
        if outcome.status is TxStatus.UNKNOWN:  # the log has dropped the record
            return _TOO_OLD
        if has_failed_over:
            return _AFTER_FAILOVER
        should_commit = False  # without a failover, the initiator has never received its vote

    try:
        finish: Finish = yield Do(partial(resource.finish, branch, should_commit))
    except Exception as error:
        # For example, a connection still holds the branch, or a privilege is missing.
        return f"cannot be finished now: {error}"
    if finish in (Finish.UNVERIFIED, Finish.HAZARD):
        # The branch has just vanished, so another process has finished it. This process has no proof of how it ended,
        # so it reports nothing. A sweep follows up if the branch stays pending.
        return None
    if finish is Finish.DONE and is_callee and not should_commit:
        warn_of_unclaimed_work(branch.gtid, has_committed=is_unlisted)
    if finish is Finish.DONE and branch.bqual in outcome.missed:
        yield from remove_note_gen(branch.gtid, branch.bqual, recovery)  # it was a false alarm
    yield from report_finish_gen(branch, finish, recovery, counter="recovered")
    return None


def _check_for_failover_gen(resource: Recoverable, branch: PreparedBranch, recovery: Recovery) -> OpGen[bool]:
    """Return True if the database has failed over since `branch` was prepared, and record that for the operators."""
    has_failed_over: bool = yield Do(partial(resource.predates_failover, branch.bqual))
    if has_failed_over:
        # Ask again, so as not to overwrite a decision that an operator has made during the pause.
        latest = yield from outcome_gen(branch.gtid, branch.bqual, recovery)
        if latest.note != IN_DOUBT and latest.decision_by_hand is None:
            yield from record_note_gen(branch.gtid, branch.bqual, IN_DOUBT, recovery)
    return has_failed_over


def warn_of_unclaimed_work(gtid: bytes, *, has_committed: bool) -> None:
    """
    Log that a callee's prepared work is rolled back although its caller has not asked for that.

    Args:
        has_committed: Whether the log records a commit. If not, the caller may still have succeeded, because a
            transaction that knows of no writes commits without a record.
    """
    name = text_of(gtid)
    if has_committed:
        why = f"although transaction {name} has committed, because the caller got the vote of another execution"
    else:
        why = f"because transaction {name} has either aborted, or finished without this execution's vote"
    log.warning(
        "the work of a call is rolled back, %s. This is expected after a crash, a timeout, a lost response or a "
        "repeated request. Otherwise, check whether a gateway copies the transaction's header to several requests: "
        "only the one whose response it returns can commit, so give that gateway coordlib's middleware and transport",
        why,
        extra={"event": "transaction.unclaimed", "gtid": name},
    )
