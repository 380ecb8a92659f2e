"""
Recovery of prepared branches whose initiator has died or could not reach them.

A *branch* is a transaction's work in one database, or *resource*. A *gtid* names a transaction, and a *bqual* one of
its branches. Once a branch has prepared, it holds its locks until it is told to commit or roll back. Normally the
*initiator*, which began the transaction, does that, after DECIDE has recorded the commit in the replicated *log*. The
log lists the branches of a commit as *pending* until they are reported as finished. There are three ways to take over:

* `complete_gen` keeps trying to finish a transaction on which this process has given up as its initiator.
* `recover_gen` starts from a database, and asks the log about each branch that is prepared there.
* `sweep_gen` starts from the log, and checks each branch that is still listed there as pending.

This module has no clock and no schedule. `api.transactions.agent` decides when each of them runs.

Recovery never guesses the outcome of a branch that is in doubt; it always asks the log (`outcome_gen`). If nothing has
been decided yet and the initiator is alive, the branch waits. A process counts as alive while its *session* with the
cluster is open. If the initiator is dead or the deadline has passed, recovery sends RESOLVE, which aborts the
transaction so that a later DECIDE fails. Deadlines are in *transaction time*, which is the log's own clock.

A *callee* is a process that has joined the transaction to serve a call. A call may be executed twice, unless the
initiator has made it directly to a hosted service. The branch of any other callee, for example over HTTP, therefore
commits only if the decision lists it. If it is not listed, the initiator never received its vote, and it is rolled
back. The exception is a branch whose database has failed over since it was prepared. It may have committed on the old
primary, after which the log stopped listing it. Such a branch is reported, and waits for an operator.

Other terms:

* A branch has a *heuristic* outcome if it did not end as decided, for example because an operator rolled it back. The
  log keeps a *note* about such a branch. An operator's decision about a branch in doubt is a note too.
* A branch *pins* its transaction's locks: they do not pass to their next holders until it is reported as finished.
* A *listener* is an empty branch that exists only in a callee's memory, so that the callee is sent the outcome.
* A *journal* is the file in which a hosted service without a database keeps its prepared branches.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from coordlib.errors import FatalError, UsageError
from coordlib.machine.transaction_replies import TxStatus
from coordlib.operations.backoff import backoff
from coordlib.operations.request import Do, OpGen, Pause
from coordlib.txn.branches import Finish, PreparedBranch, Recoverable
from coordlib.txn.commit_context import Unfinished
from coordlib.txn.exports import Callee
from coordlib.txn.gtid import BranchName, text_of
from coordlib.txn.journal_resource import JournalResource
from coordlib.txn.participants import Participant, finish_all_gen
from coordlib.txn.recovery_requests import (
    DECIDED_BY_HAND,
    IN_DOUBT,
    LoggedOutcome,
    Recovery,
    heuristic_gen,
    outcome_gen,
    record_note_gen,
    report_finish_gen,
    resolve_gen,
)

__all__ = ["UNDECIDED", "InDoubt", "complete_gen", "recover_gen", "warn_of_unclaimed_work"]

log = logging.getLogger("coordlib")


TELL_MS: Final = 2000
"""How long one attempt to finish a transaction waits for its participants."""

PAUSE_SECONDS: Final = 0.05
PAUSE_SECONDS_MAX: Final = 5.0
"""The pause between those attempts grows from `PAUSE_SECONDS` to this length."""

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


def complete_gen(unfinished: Unfinished, recovery: Recovery) -> OpGen[bool]:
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
    # RESOLVE finds out the outcome if it is unknown (None). It also records a known abort, because a participant in
    # doubt would otherwise wait until the deadline. A one-phase commit has no record, so RESOLVE could wrongly declare
    # it aborted.
    must_resolve = bool(participants) and not is_committed and not unfinished.is_one_phase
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
        except (UsageError, FatalError):
            raise  # the node has stopped
        except Exception:
            recovery.count("retries")  # the cluster cannot be reached now
    recovery.count("given_up")
    return False


def _send_outcome_gen(
    gtid: bytes, participants: Sequence[Participant], commit: bool, recovery: Recovery
) -> OpGen[list[Participant]]:
    """Send the outcome to `participants`, and return the participants that have not finished yet."""
    deadline_ms = recovery.clock() + TELL_MS
    waiting, finished, heuristics = yield from finish_all_gen(participants, commit, deadline_ms)
    if finished:
        recovery.forget([(gtid, bqual) for bqual in finished])
    for bqual, finish in heuristics:
        yield from heuristic_gen(gtid, bqual, finish, recovery)
    return waiting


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
    for branch in sorted(prepared):
        if recovery.is_live(branch.gtid) and branch.gtid not in stalled:
            continue
        why = yield from _recover_branch_gen(resource, branch, recovery, stalled.get(branch.gtid))
        if why:
            in_doubt.append(InDoubt(branch, why))
    return in_doubt


def _recover_branch_gen(
    resource: Recoverable, branch: PreparedBranch, recovery: Recovery, deadline_ms: int | None
) -> OpGen[str]:
    """
    Finish a prepared branch and return "", or return the reason why it remains in doubt.

    `deadline_ms` is the transaction's deadline if the caller knows it.
    """
    name = BranchName.unpack(branch.bqual)
    is_callee = name is not None and name.execution != 0
    # A journal stores the transaction's deadline, and a callee's branch has it in its name.
    if isinstance(resource, JournalResource):
        deadline_ms = yield Do(partial(resource.deadline_ms, branch.gtid, branch.bqual))
    elif name is not None and is_callee:
        deadline_ms = name.deadline_ms
    outcome = yield from outcome_gen(branch.gtid, branch.bqual, recovery, deadline_ms=deadline_ms)
    if outcome.status is TxStatus.NONE:
        return UNDECIDED

    # `commit` is None if neither the log nor an operator says how the branch must end.
    commit = outcome.is_committed
    is_unlisted = is_callee and outcome.status is TxStatus.COMMITTED and branch.bqual not in outcome.pending
    if is_unlisted:
        commit = DECIDED_BY_HAND.get(outcome.note)
    if not commit:
        # Before rolling back or raising an alarm, make sure that the caller's list of branches is not out of date.
        still_prepared: list[PreparedBranch] = yield Do(resource.prepared)
        if branch not in still_prepared:
            # Another process has finished the branch in the meantime, which may be why the log no longer lists it.
            return ""
    if commit is None:
        has_failed_over = yield from _note_failover_gen(resource, branch, outcome, recovery)
        if outcome.status is TxStatus.UNKNOWN:
            return _TOO_OLD
        if has_failed_over:
            return _AFTER_FAILOVER
        commit = False  # the branch is unlisted because the initiator never received its vote

    try:
        finish: Finish = yield Do(partial(resource.finish, branch, commit))
    except Exception as error:
        # For example, a connection still holds the branch, or a privilege is missing.
        return f"cannot be finished now: {error}"
    if finish is Finish.UNVERIFIED and commit:
        # The branch has just vanished, so another process has finished it. This process has no proof of how it ended,
        # so it reports nothing. A sweep follows up if the branch stays pending.
        return ""
    if finish is Finish.DONE and is_callee and not commit:
        warn_of_unclaimed_work(branch.gtid, has_committed=is_unlisted)
    yield from report_finish_gen(branch, finish, recovery, counter="recovered")
    return ""


def _note_failover_gen(
    resource: Recoverable, branch: PreparedBranch, outcome: LoggedOutcome, recovery: Recovery
) -> OpGen[bool]:
    """Return True if the database has failed over since `branch` was prepared, and record that for the operators."""
    has_failed_over: bool = yield Do(partial(resource.predates_failover, branch.bqual))
    if has_failed_over and outcome.note != IN_DOUBT:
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
