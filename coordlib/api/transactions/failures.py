"""
Reporting why a transaction has failed, in the process that began it.

When an exception ends a transaction, `TransactionInitiator` calls `diagnose` to find the cause, which is called a
*fault*. If there is one, `report` logs a warning with the transaction's id, and adds the same id to the exception.

The application's own exceptions are not faults. Neither is an exception that a service has *declared*, which means
listed for its method with `raises`.

A timeout, or a failed call to another service, is stored in `TransactionRecord.fault` when it happens. So it is still
reported if the application catches that error and raises one of its own.
"""

from __future__ import annotations

import logging
from typing import Final, cast

from coordlib.api.transactions.coordinator import Coordinator
from coordlib.errors import (
    AbortReason,
    IndeterminateError,
    LockLost,
    LockTimeout,
    NoQuorum,
    Overloaded,
    QuotaExceeded,
    ServiceError,
    ServiceUnreachable,
    TransactionAborted,
    TransactionRefused,
    WaitTimeout,
)
from coordlib.txn.aborts import TransactionFault, fault_of, text_of_error
from coordlib.txn.gtid import text_of
from coordlib.txn.timeouts import add_explanation
from coordlib.txn.transaction import State, TransactionRecord

__all__ = ["diagnose", "report"]

log = logging.getLogger("coordlib")

# The errors that count as a fault. Others, such as `KeyMissing` and `VersionConflict`, are ordinary results of an
# operation, and are treated like the application's own exceptions.
_FAILURES: Final = (
    IndeterminateError,
    LockLost,
    LockTimeout,
    NoQuorum,
    Overloaded,
    QuotaExceeded,
    ServiceUnreachable,
    TransactionRefused,
    WaitTimeout,
)


def diagnose(coordinator: Coordinator, record: TransactionRecord, error: BaseException) -> TransactionFault | None:
    """Return the reason why `record` has ended with `error`, or None if that was the application's own doing."""
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            if fault := diagnose(coordinator, record, member):
                return fault
        return None
    if isinstance(error, ServiceError):
        return record.fault  # the failed call has recorded a fault, unless the service declared the exception
    if isinstance(error, TransactionAborted):
        fault = fault_of(error)
        # `is_declined` means that a service has raised a declared exception. Its NO vote is then not a fault.
        if record.is_declined and fault.reason == "vote-no":
            return record.fault
        return fault
    if isinstance(error, WaitTimeout) and coordinator.context.clock() >= record.expires_ms:
        return TransactionFault("deadline", text_of_error(error))
    if isinstance(error, _FAILURES):
        return TransactionFault(cast(AbortReason, error.code), text_of_error(error))
    if record.fault is None and coordinator.is_conflict(error):
        return TransactionFault("conflict", coordinator.describe_conflict(record, error))
    return record.fault


def report(record: TransactionRecord, error: BaseException, fault: TransactionFault, now_ms: int) -> None:
    """Log the failure of a transaction, and add the transaction's id to `error` if it lacks it."""
    gtid_text = text_of(record.identify())
    if record.outcome is not State.ABORTED:  # it has committed or may have, so it must not be described as aborted
        log.warning("%s", fault.for_log, extra={"event": "transaction.indeterminate", "gtid": gtid_text})
        return
    ending = record.describe_abort(fault.reason, now_ms)  # "Transaction <id> was aborted (<reason>)"
    if not _mentions(error, gtid_text):  # add the id, and also the cause unless the error states it already
        if _mentions(error, fault.summary):
            add_explanation(error, ending)
        else:
            add_explanation(error, f"{fault.summary}. {ending}")
    # A refused operation is usually logged at once, and noted in `logged_reasons`. It then needs no second warning.
    is_logged_refusal = isinstance(error, TransactionRefused) and bool(record.logged_reasons)
    if not is_logged_refusal:
        extra = {"event": "transaction.aborted", "gtid": gtid_text, "reason": fault.reason}
        log.warning("%s. %s", fault.for_log, ending, extra=extra)


def _mentions(error: BaseException, text: str) -> bool:
    """Return True if `text` occurs in the `message` attribute of `error` or in one of its notes."""
    message = getattr(error, "message", "")
    notes = getattr(error, "__notes__", ())
    return any(text in str(part) for part in (message, *notes))
