"""
Reporting why a transaction has failed, in the process that began it.

A failure gets one warning with the transaction's id, and the exception that leaves the block gets the same id. The
application's own exceptions, including those that a service has declared, are not failures of the transaction. But if a
callee has failed or the time has run out, that is reported whichever exception the application raises in the end.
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
from coordlib.timeouts import add_explanation
from coordlib.txn.aborts import TransactionFault, fault_of, text_of_error
from coordlib.txn.gtid import text_of
from coordlib.txn.transaction import State, TransactionRecord

__all__ = ["diagnose", "report"]

log = logging.getLogger("coordlib")

# coordlib's other errors, such as `KeyMissing` and `VersionConflict`, are answers that the application has asked for.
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
        faults = (diagnose(coordinator, record, member) for member in error.exceptions)
        return next(filter(None, faults), None)
    if isinstance(error, ServiceError):
        return record.fault  # there is none if the service has declared the exception
    if isinstance(error, TransactionAborted):
        fault = fault_of(error)
        return record.fault if record.is_declined and fault.reason == "vote-no" else fault
    if isinstance(error, WaitTimeout) and coordinator.context.clock() >= record.expires_ms:
        return TransactionFault("deadline", text_of_error(error))
    if isinstance(error, _FAILURES):
        return TransactionFault(cast(AbortReason, error.code), text_of_error(error))
    if record.fault is None and coordinator.is_conflict(error):
        return TransactionFault("conflict", coordinator.describe_conflict(record, error))
    return record.fault


def report(record: TransactionRecord, error: BaseException, fault: TransactionFault, now_ms: int) -> None:
    """Log the failure of a transaction, and add the transaction's id to `error` if it lacks it."""
    name = text_of(record.identify())
    if record.outcome is not State.ABORTED:
        log.warning("%s", fault.for_log, extra={"event": "transaction.indeterminate", "gtid": name})
        return
    ending = record.describe_abort(fault.reason, now_ms)
    if not _mentions(error, name):
        is_cause = _mentions(error, fault.summary)
        add_explanation(error, ending if is_cause else f"{fault.summary}. {ending}")
    if not (isinstance(error, TransactionRefused) and record.logged):  # otherwise the refusal has been logged
        extra = {"event": "transaction.aborted", "gtid": name, "reason": fault.reason}
        log.warning("%s. %s", fault.for_log, ending, extra=extra)


def _mentions(error: BaseException, text: str) -> bool:
    return any(text in str(part) for part in (getattr(error, "message", ""), *getattr(error, "__notes__", ())))
