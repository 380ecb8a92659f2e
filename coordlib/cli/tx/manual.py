"""
`tx resolve`, `tx forget` and `tx skip`: the actions that record an operator's manual decisions.

None of them can change a decision that is in the log. `resolve --abort` aborts an undecided transaction that has a
prepared branch. In all other cases, `resolve` only writes a heuristic note, which says that an operator has finished a
branch manually, or is about to. Recovery follows that note if the log no longer knows the branch, as after a database
failover. `forget` removes the note.

These commands use *in doubt* in a narrow sense, for a branch that is still prepared after a database failover and waits
for an operator's decision.
"""

from __future__ import annotations

import argparse
from typing import Final

from coordlib.cli.options import time_ms
from coordlib.cli.output import format_time, show
from coordlib.cli.tx.client import TxBranch, TxClient, TxState, parse_bqual
from coordlib.cli.tx.texts import describe_branch, describe_note, describe_outcome
from coordlib.errors import ConditionFailed, KeyMissing, UsageError
from coordlib.machine.transaction_replies import TxStatus, TxVerdict
from coordlib.machine.transactions import Transactions
from coordlib.node.loop import wall_ms
from coordlib.txn.branches import Finish
from coordlib.txn.gtid import BranchName, text_of
from coordlib.txn.outcomes import ALL_OUTCOMES

_NOT_FORCED: Final = """nothing was changed. With --force this will:

{what}

A manual decision can contradict the other branches, which leaves the transaction half done until you repair the data.
Use it only for a branch that can never finish, because its database is lost or the outcome is no longer known.
Recovery finishes all other branches within seconds, once the cluster has a quorum and the databases can be reached.
If you are sure, repeat this with --force"""


def _parse_target(arguments: argparse.Namespace, client: TxClient) -> tuple[bytes, bytes | None]:
    """Return the gtid that the operator has named, and the bqual from the same name or from `--branch`, if any."""
    gtid, bqual = client.parse_name(arguments.transaction)
    if arguments.branch is not None:
        bqual = parse_bqual(arguments.branch)
    return gtid, bqual


# --- tx resolve ---------------------------------------------------------------------------------------------


def run_resolve(arguments: argparse.Namespace, client: TxClient) -> int:
    """Abort the transaction if it is undecided, and otherwise record that its branches are finished manually."""
    gtid, bqual = _parse_target(arguments, client)
    state = client.state(gtid, bqual)
    if bqual is not None and BranchName.unpack(bqual) is None:
        raise UsageError(f"{bqual.hex()} is not the name of a branch: see `coordlib tx show` or `tx in-doubt`")
    if state.is_undecided:
        return _abort_undecided(arguments, client, state, bqual)
    return _record_manual_finish(arguments, client, state, bqual)


def _abort_undecided(arguments: argparse.Namespace, client: TxClient, state: TxState, bqual: bytes | None) -> int:
    """Record an abort decision for an undecided transaction, provided that `--force` was given."""
    name = text_of(state.gtid)
    if arguments.is_commit:
        raise ConditionFailed(
            f"transaction {name} is undecided and cannot be committed by hand: only its initiator knows "
            "whether all branches are prepared, and has the replicated changes. Wait for the initiator "
            "to commit it, or abort it with --abort"
        )
    if bqual is None:
        raise UsageError(
            f"the log has no record of transaction {name}, which may commit or have committed in one phase. Nothing "
            "was changed. To abort it, name a branch that it has prepared: give a name from pg_prepared_xacts or "
            "XA RECOVER as ID, or --branch with the digits from the application's warning that the branch is in doubt"
        )
    alive = " (its initiator is alive and will be told)" if state.is_initiator_alive else ""
    if not arguments.force:
        raise UsageError(_NOT_FORCED.format(what=f"    abort the undecided transaction {name}{alive}"))
    verdict = TxVerdict(*client.command(Transactions.resolve.encode(state.gtid), to=ALL_OUTCOMES))
    if verdict.status != TxStatus.ABORTED:
        outcome = TxStatus(verdict.status).name.lower()
        raise ConditionFailed(f"transaction {name} was decided in the meantime: {outcome}. Nothing was changed")
    show(f"transaction {name} is aborted ({verdict.reason}){alive}; recovery rolls back its prepared branches")
    return 0


def _record_manual_finish(arguments: argparse.Namespace, client: TxClient, state: TxState, bqual: bytes | None) -> int:
    """Record that branches are being finished manually, and print the SQL statements that finish them."""
    name = text_of(state.gtid)
    branches = _branches_to_resolve(state, bqual)
    if not branches:
        show(
            f"nothing to do: the log has no unfinished branches of transaction {name}",
            f"outcome: {describe_outcome(state)}",
        )
        return 0
    verb = "committed" if arguments.is_commit else "rolled back"
    if not arguments.force:
        what = "\n".join(
            f"    record that branch {branch.bqual.hex()} of {name} was {verb} by hand, and no longer wait for it"
            for branch in branches
        )
        # The decision does not say what should happen to a branch in doubt, so neither choice contradicts it.
        is_in_doubt = any(branch in state.in_doubt for branch in branches)
        if _contradicts_decision(state, bqual, is_commit=arguments.is_commit) and not is_in_doubt:
            what += f"\n\nThis CONTRADICTS the decision: the transaction is {describe_outcome(state)}."
        raise UsageError(_NOT_FORCED.format(what=what))
    outcome = Finish.HEURISTIC_COMMIT if arguments.is_commit else Finish.HEURISTIC_ROLLBACK
    for branch in branches:
        client.write_note(branch, outcome)
        if branch in state.in_doubt:
            show(
                f"recorded: branch {branch.bqual.hex()} will be {verb} by any process that has registered its database"
            )
        else:
            show(
                f"recorded: {describe_branch(branch)} was {verb} by hand. If its database still has it prepared, "
                "end it there (if the outcome is unknown, recovery does it):",
                *client.statements(branch, is_commit=arguments.is_commit),
            )
    show(f"after the repair, run: coordlib tx forget {name}")
    return 0


def _branches_to_resolve(state: TxState, bqual: bytes | None) -> list[TxBranch]:
    """Return the branch `bqual`, even if the log does not list it, or all unfinished branches if `bqual` is None."""
    branches = [*state.pending, *state.in_doubt]
    if bqual is not None:
        branches = [branch for branch in branches if branch.bqual == bqual]
        if not branches:
            return [TxBranch(state.gtid, bqual)]
    if state.in_doubt and len(branches) > 1:
        raise UsageError(
            f"transaction {text_of(state.gtid)} has several unfinished branches after a failover, and one may be a "
            "duplicate of another. Nothing was changed. Resolve each with --branch: see `coordlib tx show`"
        )
    return branches


def _contradicts_decision(state: TxState, bqual: bytes | None, *, is_commit: bool) -> bool:
    """Return True if the operator wants the opposite of what recovery would do."""
    if bqual is not None and state.omits_callee_branch(bqual):
        # The transaction has committed without this branch of a called service, so recovery would roll the branch back.
        return is_commit
    if state.status is TxStatus.COMMITTED:
        return not is_commit
    if state.status is TxStatus.ABORTED:
        return is_commit
    return False


# --- tx forget and tx skip ----------------------------------------------------------------------------------


def run_forget(arguments: argparse.Namespace, client: TxClient) -> int:
    """Remove the heuristic notes of one branch, or of all the transaction's branches if none is named."""
    gtid, bqual = _parse_target(arguments, client)
    state = client.state(gtid, bqual)
    notes = [note for note in state.notes if bqual is None or note.bqual == bqual]
    if not notes:
        advice = ". Unfinished branches cannot be forgotten: see `coordlib tx resolve`" if state.pending else ""
        raise KeyMissing(f"transaction {text_of(gtid)} has no branch that was ended by hand{advice}")
    for note in notes:
        client.remove_note(note)
        show(f"forgotten: {describe_note(note)}")
    return 0


def run_skip(arguments: argparse.Namespace, client: TxClient) -> int:
    """
    After a backup has been restored, stop recovery from rolling back transactions that the backup may lack.

    Recovery normally treats a transaction without a record as aborted. But if its gtid has a timestamp before the
    cluster's horizon, the outcome counts as unknown, and recovery leaves its branches alone. This command raises the
    horizon past every gtid that the original cluster may have committed after the backup was taken.
    """
    clock = client.clock()
    not_before_ms = 0 if arguments.not_before is None else time_ms(arguments.not_before)
    # Suppose that the backup was taken at 10:00, and the original ran until 10:30. This cluster's clock may still show
    # 10:00, but the date is at least 10:30. If the original's clocks were ahead, `--not-before` gives their time.
    now_ms = max(clock.now_ms, wall_ms())
    original_stopped_by_ms = max(now_ms, not_before_ms)
    # The original accepted gtids whose timestamps were up to `lifetime_ms` ahead of its own clock.
    new_horizon_ms = original_stopped_by_ms + clock.lifetime_ms

    client.advance_clock(now_ms)  # `skip` refuses a horizon that is too far ahead of the clock
    replies = [client.command(Transactions.skip.encode(new_horizon_ms), shard) for shard in client.shards]
    # Each shard replies with its resulting horizon, and whether this command has raised it.
    horizon = format_time(max(horizon_ms for horizon_ms, _is_raised in replies))
    if not any(is_raised for _horizon_ms, is_raised in replies):
        show(f"nothing to do: the outcome of unknown transactions from before {horizon} is already unknown")
        return 0
    show(
        f"transactions from before {horizon} that are not in this log now have an unknown outcome, and recovery leaves "
        "their prepared branches alone. Applications may run now. Compare the databases for each such branch, then use "
        "`coordlib tx show` and `coordlib tx resolve`"
    )
    return 0
