"""
The errors with which a failed commit is reported to the application.

These functions only build an error or its text. The protocol in `commit` rolls the transaction back and raises it.
"""

from __future__ import annotations

from typing import Final, cast

from coordlib.errors import (
    AbortReason,
    CoordError,
    PermissionDenied,
    TransactionAborted,
    TransactionOutcomeUnknown,
    TransactionRefused,
    UsageError,
    VoteMissing,
)
from coordlib.txn.aborts import TransactionFault, text_of_error
from coordlib.txn.commit_context import CommitContext
from coordlib.txn.gtid import text_of
from coordlib.txn.locks import loss_of
from coordlib.txn.participants import (
    Participant,
)
from coordlib.txn.transaction import TransactionRecord

__all__ = [
    "aborted_error",
    "describe_locks",
    "error_if_cannot_commit",
    "explain_logged_abort",
    "not_decided_error",
    "not_read_only_error",
    "unknown_outcome_error",
    "voted_no_error",
]


def error_if_cannot_commit(tx: TransactionRecord, context: CommitContext) -> CoordError | None:
    """Return the error to raise if the transaction is already unable to commit, or None if it may try."""
    # An application that was called has answered without a vote, so it may have committed its work independently.
    if tx.missing_vote_reason:
        return VoteMissing.of(tx.missing_vote_reason, tx.gtid)
    now_ms = context.clock()
    if tx.has_timed_out:  # an earlier operation has failed because of the timeout
        return tx.error_for(tx.note_expiry(), now_ms)
    if now_ms >= tx.expires_ms:
        # `tx.doomed` describes an earlier failure that rules out a commit. If there is one, report it as the cause.
        fault = TransactionFault("deadline", tx.doomed) if tx.doomed else tx.note_expiry()
        return tx.error_for(fault, now_ms)
    if tx.doomed:
        return aborted_error(tx, context, "doomed", tx.doomed)
    return None


def aborted_error(
    tx: TransactionRecord, context: CommitContext, reason: AbortReason, why: str, cause: BaseException | None = None
) -> TransactionAborted:
    """Return the error that reports an abort to the application. This does not roll anything back."""
    fault = tx.timeout_fault(why) if reason == "deadline" else TransactionFault(reason, why)
    error = tx.error_for(fault, context.clock())
    error.__cause__ = cause
    return error


def not_read_only_error(label: str, action: str = "has written or locked data") -> UsageError:
    """Return the error for a read-only transaction in which the participant `label` has written."""
    return TransactionRefused(
        f"the transaction was rolled back, because {label} {action} despite read_only=True. Remove the write or that "
        "option",
        reason="configuration",
    )


def unknown_outcome_error(tx: TransactionRecord, why: str, cause: BaseException | None) -> TransactionOutcomeUnknown:
    """Return the error for a transaction whose outcome this process could not determine."""
    error = TransactionOutcomeUnknown(
        f"transaction {text_of(tx.gtid)} has committed everywhere or nowhere, but it is not known which: {why}. "
        "Read its data again before you repeat it",
        gtid=tx.gtid,
    )
    error.__cause__ = cause
    return error


def voted_no_error(
    tx: TransactionRecord, context: CommitContext, voter: Participant, error: Exception, *, is_late: bool
) -> TransactionAborted:
    """Return the error for a participant that failed to prepare or commit. If `is_late`, report it as a timeout."""
    why = text_of_error(error)
    if not why.startswith(voter.label):  # otherwise the message already names the participant
        problem = "did not vote in time" if is_late else "could not commit"
        why = f"{voter.label} {problem}: {why}"
    return aborted_error(tx, context, "deadline" if is_late else "vote-no", why, error)


def not_decided_error(tx: TransactionRecord, context: CommitContext, error: CoordError) -> CoordError:
    """Return the error to raise when DECIDE has failed with `error`, and is certainly not in the log."""
    # A transaction that exceeds a size limit or lacks a permission would fail again, so it is not reported as an abort,
    # which the application might retry.
    if isinstance(error, UsageError) and "limit" in error.details:
        return TransactionRefused(
            f"the transaction was rolled back, because {error}", reason="too-large", **error.details
        )
    if isinstance(error, PermissionDenied):
        return PermissionDenied(f"the transaction was rolled back, because {error}", **error.details)
    return aborted_error(
        tx, context, cast(AbortReason, error.code), f"the cluster did not accept the decision: {error}", error
    )


# The explanation for each reason that the log can give for an abort, other than a lost lock.
_LOGGED_ABORTS: Final = {
    "deadline": "the cluster did not record the decision in time",
    "conflict": "a value was changed after the transaction had read it",
    "quota": "the writes would exceed one of the cluster's limits",
    "resolved": "the abort was recorded before the decision reached the cluster",
}


def explain_logged_abort(tx: TransactionRecord, reason: str) -> str:
    if reason == "lock-lost":
        return str(loss_of(tx.locks) or f"{describe_locks(tx)} was no longer held at the commit")
    return _LOGGED_ABORTS.get(reason, "the cluster refused the decision")


def describe_locks(tx: TransactionRecord) -> str:
    guards = [*tx.change.guards, *(lock.guard for lock in tx.locks if lock.guard is not None)]
    names = sorted({name.decode(errors="backslashreplace") for name, _ in guards})
    return f"lock {' or '.join(map(repr, names))}"
