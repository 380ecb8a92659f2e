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
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from coordlib.errors import FatalError, UsageError
from coordlib.machine import commands
from coordlib.machine.lock_replies import PinningBranch
from coordlib.machine.locks import Locks
from coordlib.machine.transaction_replies import TxClock, TxPage, TxReport, TxStatus, TxVerdict
from coordlib.machine.transactions import Transactions
from coordlib.operations.backoff import backoff
from coordlib.operations.request import AllShards, Do, OpGen, Pause, Request
from coordlib.txn.branches import Finish, PreparedBranch, Recoverable
from coordlib.txn.commit import Unfinished
from coordlib.txn.exports import LISTENERS, Callee, Listener
from coordlib.txn.gtid import BranchName, mint_ms_of, text_of
from coordlib.txn.journal import JournalResource
from coordlib.txn.outcomes import ALL_CLOCKS, ALL_HIGHEST, ALL_JOINED, ALL_LISTED, ALL_OUTCOMES
from coordlib.txn.participants import Participant, finish_all_gen
from coordlib.wire.messages import RequestKind

__all__ = [
    "IN_DOUBT",
    "UNDECIDED",
    "InDoubt",
    "LoggedOutcome",
    "Recovery",
    "complete_gen",
    "is_alive_gen",
    "is_listening_gen",
    "outcome_gen",
    "process_name_of",
    "recover_gen",
    "sweep_gen",
    "time_gen",
    "warn_of_unclaimed_work",
]

log = logging.getLogger("coordlib")

SHARD_LAG_MS_MAX: Final = 1000
"""The tolerated lag between the shards' clocks. A smaller lag merely gives a transaction a little more time."""

HANG_MS: Final = 2000
"""A sweep skips the remaining branches of a resource that takes this long to fail."""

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


_DECIDED_BY_HAND: Final = {Finish.HEURISTIC_COMMIT.value: True, Finish.HEURISTIC_ROLLBACK.value: False}
"""Whether to commit, by the note that an operator has recorded. It applies when the log no longer knows the branch."""

IN_DOUBT: Final = "in-doubt"
"""The note for a branch that is still prepared after a failover, and waits for an operator's decision."""

# Reasons why a branch remains in doubt.
UNDECIDED: Final = "not decided yet, and its initiator is alive"
_AFTER_FAILOVER: Final = (
    "its database has failed over, so it is either a commit that the standby missed, or a duplicate request. "
    "Check the data, then use `coordlib tx resolve`"
)
_TOO_OLD: Final = "too old: the log no longer keeps its outcome. Use `coordlib tx resolve`"

_SESSION_PREFIX: Final = "session "


class LoggedOutcome(NamedTuple):
    """
    The log's knowledge of a transaction and one of its branches.

    It comes from a single query, because the log may drop the record of a finished transaction at any time.
    """

    status: TxStatus
    pending: frozenset[bytes] = frozenset()  # the bquals of a committed transaction's unfinished branches
    note: str = ""  # the log's note about the branch: `IN_DOUBT`, the value of a `Finish`, or "" if there is none

    @property
    def is_committed(self) -> bool | None:
        """
        Whether the transaction has committed, or None if there is no answer.

        There is none while the transaction is undecided (`NONE`). If it is so old that the log has dropped its record
        (`UNKNOWN`), only an operator's note can give an answer.
        """
        if self.status is TxStatus.UNKNOWN:
            return _DECIDED_BY_HAND.get(self.note)
        if self.status is TxStatus.NONE:
            return None
        return self.status is TxStatus.COMMITTED


class InDoubt(NamedTuple):
    """A prepared branch that cannot be finished yet, together with the reason."""

    branch: PreparedBranch
    why: str


class _SweptBranch(NamedTuple):
    """A branch that the log lists as pending, and that this process is able to check."""

    gtid: bytes
    bqual: bytes
    resource: Recoverable
    prepared_by: str  # the name of a process, as returned by `process_name_of`


class Recovery(Protocol):
    """The interface that recovery needs from the process in which it runs."""

    def clock(self) -> int:
        """Return the process's monotonic time in milliseconds."""

    @property
    def process_name(self) -> str:
        """The name of this process, as shown to operators in the log's records."""

    @property
    def request_timeout_ms(self) -> int:
        """How long to wait for each of the cluster's replies."""

    def is_live(self, gtid: bytes) -> bool:
        """Return True if this process is still working on the transaction, so that recovery skips its branches."""

    def forget(self, branches: Sequence[tuple[bytes, bytes]]) -> None:
        """Queue the (gtid, bqual) pairs of finished branches for removal from the log. Must neither block nor raise."""

    def count(self, name: str, number: int = 1) -> None:
        """Add `number` to the counter with this name, for the statistics."""


def process_name_of(session: int) -> str:
    """Return the name under which decisions list the process that has `session`."""
    return f"{_SESSION_PREFIX}{session}"


def _request_gen(kind: RequestKind, body: bytes, recovery: Recovery, to: AllShards | int) -> OpGen[list[Any]]:
    reply = yield Request(kind, body, recovery.clock() + recovery.request_timeout_ms, to=to)
    return commands.decode_reply(reply)


def _report_gen(gtid: bytes, recovery: Recovery) -> OpGen[TxReport]:
    """Ask the log about a transaction, without deciding it."""
    fields = yield from _request_gen(RequestKind.QUERY, Transactions.state.encode(gtid), recovery, to=ALL_OUTCOMES)
    return TxReport.from_fields(fields)


def _resolve_gen(gtid: bytes, recovery: Recovery) -> OpGen[TxVerdict]:
    """Abort a transaction if it is undecided, and return its outcome."""
    fields = yield from _request_gen(RequestKind.COMMAND, Transactions.resolve.encode(gtid), recovery, to=ALL_OUTCOMES)
    return TxVerdict(*fields)


def time_gen(recovery: Recovery) -> OpGen[TxClock]:
    """
    Return the cluster's transaction time and the other fields of `TxClock`, with values that are valid for every shard.

    Each shard has a log and a time of its own, and that time can pause independently. A gtid contains the time of its
    creation, and a shard rejects a gtid that is too far in its future. Any shard that lags too far behind is therefore
    advanced first.
    """
    fields = yield from _request_gen(RequestKind.QUERY, Transactions.clock.encode(), recovery, to=ALL_CLOCKS)
    now_ms, lifetime_ms, horizon_ms, *slowest = fields  # the time of the slowest shard follows if there are several
    if slowest and now_ms - slowest[0] > SHARD_LAG_MS_MAX:
        yield from _request_gen(RequestKind.COMMAND, Transactions.catch_up.encode(now_ms), recovery, to=ALL_HIGHEST)
    return TxClock(now_ms, lifetime_ms, horizon_ms)


def outcome_gen(
    gtid: bytes, bqual: bytes, recovery: Recovery, *, deadline_ms: int | None = None
) -> OpGen[LoggedOutcome]:
    """
    Determine whether a transaction has committed, and abort it if no live process can still commit it.

    Args:
        bqual: The branch in doubt.
        deadline_ms: The transaction's deadline in transaction time, or None to use the maximum lifetime. The initiator
            cannot commit after the deadline, so the transaction may then be aborted even if the initiator is alive.

    Raises:
        CoordError: The cluster is currently unreachable.
    """
    report = yield from _report_gen(gtid, recovery)
    status = report.status
    if status == TxStatus.NONE:
        # `report.now_ms` is the time of the last log entry, which stands still while nothing is written. So ask for the
        # time that a new entry would get.
        clock = yield from time_gen(recovery)
        can_commit_until_ms = mint_ms_of(gtid) + clock.lifetime_ms
        if deadline_ms is not None:
            can_commit_until_ms = min(deadline_ms, can_commit_until_ms)
        if report.is_initiator_alive and clock.now_ms <= can_commit_until_ms:
            return LoggedOutcome(TxStatus.NONE)
        recovery.count("resolved")
        verdict = yield from _resolve_gen(gtid, recovery)
        status = verdict.status
        if status == TxStatus.COMMITTED:  # DECIDE came first; ask again, because a verdict lists no branches
            return (yield from outcome_gen(gtid, bqual, recovery, deadline_ms=deadline_ms))
    note = next((note.outcome for note in report.notes if note.bqual == bqual), "")
    pending = frozenset(branch.bqual for branch in report.pending)
    return LoggedOutcome(TxStatus(status), pending, note)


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


def is_listening_gen(bqual: bytes, recovery: Recovery) -> OpGen[bool]:
    """
    Return True if the process that owns the `Listener` branch `bqual` still has an open session.

    As long as the session is open, no other process removes the branch from the log.
    """
    return is_alive_gen(Listener.session_of(bqual), recovery)


def is_alive_gen(session: int, recovery: Recovery) -> OpGen[bool]:
    """Return True if `session` is still open."""
    body = Transactions.is_alive.encode(session)
    (is_alive,) = yield from _request_gen(RequestKind.QUERY, body, recovery, to=0)
    return bool(is_alive)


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
        commit = _DECIDED_BY_HAND.get(outcome.note)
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
    yield from _report_finish_gen(branch, finish, recovery, counter="recovered")
    return ""


def _note_failover_gen(
    resource: Recoverable, branch: PreparedBranch, outcome: LoggedOutcome, recovery: Recovery
) -> OpGen[bool]:
    """Return True if the database has failed over since `branch` was prepared, and record that for the operators."""
    has_failed_over: bool = yield Do(partial(resource.predates_failover, branch.bqual))
    if has_failed_over and outcome.note != IN_DOUBT:
        yield from _record_note_gen(branch.gtid, branch.bqual, IN_DOUBT, recovery)
    return has_failed_over


def _report_finish_gen(branch: PreparedBranch, finish: Finish, recovery: Recovery, *, counter: str) -> OpGen[None]:
    """Report to the log how a branch has ended. If it has ended as decided, it is counted under `counter`."""
    if finish in (Finish.DONE, Finish.ALREADY):
        recovery.count(counter)
        recovery.forget([(branch.gtid, branch.bqual)])  # even after a rollback, since it may pin a lock
    else:
        yield from heuristic_gen(branch.gtid, branch.bqual, finish, recovery)


def sweep_gen(
    resources: Mapping[str, Recoverable], node: str, seen: Collection[tuple[bytes, bytes]], recovery: Recovery
) -> OpGen[frozenset[tuple[bytes, bytes]]]:
    """
    Clean up the branches that the log still lists as pending although their transaction has committed.

    These are branches whose initiator never reported them as finished, and `Listener` branches whose process has died.

    Return the branches that were found pending, to be passed as `seen` to the next sweep. A branch is only checked if
    it was pending in both sweeps, because a newer branch is likely to be reported soon. A database that hangs is tried
    only once per sweep, so that it does not hold up the others.

    Args:
        resources: This process's resources, by name.
        node: The name under which decisions list this process. The branches of a journal are checked only by the
            process that owns the journal.

    Raises:
        CoordError: The cluster is currently unreachable.
    """
    reachable = {**resources, LISTENERS.name: LISTENERS}  # a resource that hangs is removed from this
    pending = yield from _list_pending_gen(reachable, node, recovery)
    for branch in pending:
        was_seen = (branch.gtid, branch.bqual) in seen
        if not was_seen or recovery.is_live(branch.gtid) or branch.resource.name not in reachable:
            continue
        has_hung = yield from _sweep_branch_gen(branch, node, recovery)
        if has_hung:
            del reachable[branch.resource.name]
    now_seen = frozenset((branch.gtid, branch.bqual) for branch in pending)
    yield from _sweep_pins_gen(reachable, node, now_seen, recovery)
    return now_seen


def _list_pending_gen(resources: Mapping[str, Recoverable], node: str, recovery: Recovery) -> OpGen[list[_SweptBranch]]:
    """Return the branches in `resources` that the log lists as pending, and that this process is able to check."""
    pending: list[_SweptBranch] = []
    after: bytes | None = None
    while True:
        body = Transactions.listing.encode(after, is_only_pending=True)
        fields = yield from _request_gen(RequestKind.QUERY, body, recovery, to=ALL_LISTED)
        page = TxPage.from_fields(fields)
        for row in page.rows:
            after = row.gtid
            for branch in row.pending:
                resource = resources.get(branch.resource)
                if resource is None:
                    continue
                if _can_check_branch(resource, branch.bqual, was_prepared_here=branch.node == node):
                    pending.append(_SweptBranch(row.gtid, branch.bqual, resource, prepared_by=branch.node))
        if not page.has_more:
            return pending


def _sweep_branch_gen(swept: _SweptBranch, node: str, recovery: Recovery) -> OpGen[bool]:
    """Try to commit a pending branch and remove it from the log. Return True if its resource has hung."""
    was_prepared_elsewhere = swept.prepared_by != node
    if swept.resource is LISTENERS and was_prepared_elsewhere:
        is_listening = yield from is_listening_gen(swept.bqual, recovery)
        if is_listening:
            return False  # the callee is only slow, and would take a missing record to mean that it must roll back
    branch = PreparedBranch(swept.gtid, swept.bqual, detail="pending")
    began_ms = recovery.clock()
    try:
        # A pending branch is always decided as committed, and `finish` is idempotent.
        finish: Finish = yield Do(partial(swept.resource.finish, branch, True))
    except Exception:
        recovery.count("retries")  # it stays pending, and the next sweep tries again
        return recovery.clock() - began_ms >= HANG_MS
    if finish is Finish.UNVERIFIED and was_prepared_elsewhere:
        is_running = yield from _is_running_gen(swept.prepared_by, recovery)
        if is_running:
            # The branch has vanished in a failover, and this process cannot prove that it committed. The process that
            # prepared it may have proof, so leave the branch to that process's own sweep.
            return False
    yield from _report_finish_gen(branch, finish, recovery, counter="swept")
    return False


def _is_running_gen(process_name: str, recovery: Recovery) -> OpGen[bool]:
    """Return True if `process_name` comes from `process_name_of`, and its session is still open."""
    session = process_name.removeprefix(_SESSION_PREFIX)
    if not session.isdecimal():
        return False
    return (yield from is_alive_gen(int(session), recovery))


def _can_check_branch(resource: Recoverable, bqual: bytes, was_prepared_here: bool) -> bool:
    """
    Return True if this process is able to check whether a branch has finished.

    Any process can query a database, but only the replica that owns a service journal can read it.
    """
    return not isinstance(resource, JournalResource) or was_prepared_here or resource.holds(bqual)


def _sweep_pins_gen(
    resources: Mapping[str, Recoverable], node: str, pending: Collection[tuple[bytes, bytes]], recovery: Recovery
) -> OpGen[None]:
    """
    Find finished branches that are still keeping a lock from being granted, and report them to the cluster.

    The branches in `pending` are skipped, because `sweep_gen` handles them. A pin can also belong to a branch that is
    not pending, for example if its transaction has aborted after pinning the lock.
    """
    body = Locks.pinning.encode(list(resources))
    (rows,) = yield from _request_gen(RequestKind.QUERY, body, recovery, to=ALL_JOINED)
    unreachable: set[str] = set()
    pins = [PinningBranch(*row) for row in rows]
    for pin in pins:
        resource = resources[pin.resource]
        key = (pin.gtid, pin.bqual)
        if key in pending or recovery.is_live(pin.gtid) or pin.resource in unreachable:
            continue
        if resource is LISTENERS:
            has_finished = yield from _can_unpin_listener_gen(pin.gtid, pin.bqual, recovery)
        elif _can_check_branch(resource, pin.bqual, was_prepared_here=pin.node == node):
            try:
                prepared: list[PreparedBranch] = yield Do(resource.prepared)
            except Exception:
                recovery.count("retries")
                unreachable.add(pin.resource)
                continue
            has_finished = not any((branch.gtid, branch.bqual) == key for branch in prepared)
        else:
            continue
        if has_finished:
            recovery.forget([key])


def _can_unpin_listener_gen(gtid: bytes, bqual: bytes, recovery: Recovery) -> OpGen[bool]:
    """
    Return True if the transaction has aborted, or has committed and is not waiting for the `Listener` branch `bqual`.

    Until then, the listener's locks must not pass to another holder.
    """
    name = BranchName.unpack(bqual)
    deadline_ms = None if name is None else name.deadline_ms
    outcome = yield from outcome_gen(gtid, bqual, recovery, deadline_ms=deadline_ms)
    return outcome.is_committed is not None and bqual not in outcome.pending


def heuristic_gen(gtid: bytes, bqual: bytes, finish: Finish, recovery: Recovery) -> OpGen[None]:
    """Record in the log that a branch did not end as decided. The branch then no longer counts as pending."""
    return _record_note_gen(gtid, bqual, finish.value, recovery)


def _record_note_gen(gtid: bytes, bqual: bytes, note: str, recovery: Recovery) -> OpGen[None]:
    recovery.count("heuristics")
    body = Transactions.heuristic.encode(gtid, bqual, note, recovery.process_name)
    yield from _request_gen(RequestKind.COMMAND, body, recovery, to=ALL_HIGHEST)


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
                verdict = yield from _resolve_gen(gtid, recovery)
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
