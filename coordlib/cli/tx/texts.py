"""The descriptions of transactions, branches and heuristic notes that `coordlib tx` prints."""

from __future__ import annotations

from typing import Final

from coordlib.cli.output import format_time
from coordlib.cli.tx.client import NO_RECORD, TxBranch, TxState
from coordlib.machine.transaction_replies import HeuristicRow, TxStatus
from coordlib.txn.branches import Finish
from coordlib.txn.recovery_requests import IN_DOUBT

# The explanation of each reason for an abort that the log can record.
ABORT_REASONS: Final = {
    "resolved": (
        "it had no decision when its initiator gave up on a call, timed out or died, so a process recorded the abort. "
        "`coordlib tx resolve` records the same reason"
    ),
    "deadline": "its decision reached the log after its timeout",
    "conflict": "a value that it had read was changed before it could commit",
    "lock-lost": "it no longer held one of its locks",
    "quota": "its writes would have exceeded one of the cluster's limits",
}
# The labels for the outcomes of heuristic notes that follow a failover. Other notes are labelled as manual.
_FAILOVER_LABELS: Final = {
    IN_DOUBT: "still prepared, and unverified after a failover",
    Finish.UNVERIFIED.value: "unverified after a failover",
}


def describe_outcome(state: TxState) -> str:
    """Describe the outcome of a transaction for the operator."""
    if state.is_undecided:
        initiator = "is alive" if state.is_initiator_alive else "has ended, so recovery rolls back any prepared branch"
        return (
            "undecided, or finished in one phase or aborted by its initiator, which leaves no record; its initiator "
            f"{initiator}"
        )
    if state.reason == NO_RECORD:
        return (
            "unknown: the log has no record of it. If it prepared a branch, it did not commit. Otherwise check its "
            "data, because a commit in one phase leaves no record"
        )
    if state.status is TxStatus.UNKNOWN:
        return "unknown: it is too old to be remembered, or from before a restore from a backup"
    if state.status is TxStatus.COMMITTED:
        unfinished = len(state.pending) + len(state.in_doubt)
        progress = f"unfinished branches: {unfinished}" if unfinished else "all branches are finished"
        return f"committed at log index {state.revision}; {progress}"
    where = f" at log index {state.revision}" if state.revision else ""
    why = f": {ABORT_REASONS[state.reason]}" if state.reason in ABORT_REASONS else ""
    return f"aborted{where} ({state.reason}){why}"


def describe_branch(branch: TxBranch) -> str:
    where = f"{branch.resource} on {branch.node}" if branch.resource else "of an unknown resource"
    return f"branch {branch.bqual.hex()} ({where})"


def label_of(note: HeuristicRow) -> str:
    return _FAILOVER_LABELS.get(note.outcome, "ended by hand")


def describe_note(note: HeuristicRow) -> str:
    return f"branch {note.bqual.hex()}: {note.outcome}, {format_time(note.date_ms)}, {note.person}"
