"""
The coordinator, which holds what all transactions of a cluster object share.

It has two jobs of its own. It gives a transaction its gtid once a database or a service takes part. It also interprets
the exceptions of database drivers, by asking each registered resource whether it recognises the exception as a conflict
or a timeout.

A transaction's `Work.fault` is the first recorded cause of its failure, such as a timeout.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from coordlib.api.base import Node
from coordlib.api.context.scope import Scope
from coordlib.api.transactions.admission import Admission
from coordlib.api.transactions.recovery.agent import RecoveryAgent
from coordlib.api.transactions.stalls import StallMonitor
from coordlib.errors import IndeterminateError, ServiceError, TransactionConflict
from coordlib.operations.request import OpGen
from coordlib.txn.aborts import causes_of, quote_error, text_of_error
from coordlib.txn.branches import Recoverable
from coordlib.txn.gtid import node_tag
from coordlib.txn.participants import LocalParticipant
from coordlib.txn.timeouts import TIMED_OUT, add_timeout_note
from coordlib.txn.work import Work

__all__ = ["Coordinator"]


class Coordinator:
    """
    A thread-safe component that assigns transaction ids and recognises conflicts and timeouts.

    Attributes:
        agent: The background agent, which also keeps the registered resources.
        gtids: The source of gtids and of the cluster's time.
        context: The clock, callbacks and counters that the commit protocol needs from this process.
        admission: Limits the transactions that run at once to what the connection pools can serve.
        stalls: Finishes the transactions whose event loop is blocked.
    """

    def __init__(self, node: Node) -> None:
        self.agent = node.component(RecoveryAgent)
        self.gtids = self.agent.gtids
        self.context = self.agent.context
        self.admission = Admission(node)
        self.stalls = StallMonitor(self.agent)
        self._node = node
        self._gtid_lock = threading.RLock()

    def ensure_gtid_gen(self, scope: Scope) -> OpGen[None]:
        """Assign the transaction a global id if it has none yet. Participants use the id to look up the outcome."""
        scope.check_active()
        if scope.work.gtid:
            return
        # To avoid conflicts, a read in a `@transactional` function may queue behind other transactions. This one is
        # about to lock rows in a database or a service, so it could end up waiting for a transaction that needs them.
        scope.buffer.forbid_queueing()
        yield from self.assign_gtid_gen(scope.work)

    def assign_gtid_gen(self, work: Work) -> OpGen[None]:
        """Give `work` a global id. Unlike `ensure_gtid_gen`, this also works once its block has ended."""
        gtid, now_ms = yield from self.gtids.mint_gen()
        with self._gtid_lock:
            if not work.gtid:  # otherwise another task was faster, and participants may already know its gtid
                work.node = self.agent.process_name
                work.node_tag = node_tag(work.node)
                # `expires_ms` is the deadline on the local clock, and `deadline_ms` is the same on the cluster's clock.
                work.deadline_ms = now_ms + max(0, work.expires_ms - self._node.clock())
                work.gtid = gtid
                self.agent.began(gtid)  # recovery leaves a running transaction alone

    def is_conflict(self, error: BaseException) -> bool:
        """Return True if `error` was caused by a conflict with another transaction, so that a retry may succeed."""
        if isinstance(error, BaseExceptionGroup):
            # In a TaskGroup, one task's conflict may have made the others fail, so a single conflict is enough. But a
            # retry is unsafe if any task's operation may have taken effect.
            return error.subgroup(IndeterminateError) is None and any(map(self.is_conflict, error.exceptions))
        checks = [resource.is_conflict for resource in list(self.agent.resources.values())]
        for cause in causes_of(error):
            if isinstance(cause, IndeterminateError):
                return False  # the operation may have taken effect, and a retry would then do the work twice
            if isinstance(cause, ServiceError):
                return False  # a conflict inside a service arrives as `TransactionConflict` instead
            if isinstance(cause, TransactionConflict) or any(check(cause) for check in checks):
                return True
        return False

    def describe_conflict(self, work: Work, error: BaseException) -> str:
        """Describe the conflict behind `error` for the message of an abort. `is_conflict` must be true for `error`."""
        # The application may have wrapped the error in one of its own.
        causes = [cause for cause in causes_of(error) if self.is_conflict(cause)] or [error]
        # Prefer coordlib's own error, and otherwise take the innermost one.
        coordlib_conflicts = [cause for cause in causes if isinstance(cause, TransactionConflict)]
        source = coordlib_conflicts[0] if coordlib_conflicts else causes[-1]
        names = self._name_resources(work, lambda resource: resource.is_conflict(source))
        if not names:
            return text_of_error(source)
        return f"{names} had a conflict: {quote_error(source)}"

    def explain_timeout(self, work: Work, error: BaseException) -> None:
        """Add an explanation to `error` if the timeout of the transaction `work` has caused it."""
        # A transaction without a gtid has used no database, so no database can have enforced its timeout.
        if work.gtid and self._node.clock() >= work.expires_ms:
            # This calls `_note_timeout` for `error` and the exceptions behind it, until one of them yields a note.
            add_timeout_note(error, partial(self._note_timeout, work))

    def _note_timeout(self, work: Work, error: BaseException) -> str:
        """
        Return a note that explains `error`, or "" if no resource recognises it as a timeout.

        A recognised timeout also becomes the `fault` of `work`, unless there is one already.
        """
        names = self._name_resources(work, lambda resource: resource.is_timeout(error))
        if not names:
            return ""
        # If a fault is already recorded, the transaction had failed before the statement that raised `error`.
        place = "in" if work.fault is None else "before this use of"
        work.note_fault(work.timeout_fault(f"{names} enforced the timeout: {quote_error(error)}"))
        return f"{TIMED_OUT} {place} {names}. {work.describe_abort('deadline', self._node.clock())}"

    def _name_resources(self, work: Work, accepts: Callable[[Recoverable], bool]) -> str:
        """
        Return text such as "resource 'a' or resource 'b'" for the resources that `accepts` selects, or "" for none.

        Resources with the same driver recognise the same errors. So if `work` has used any of the selected resources,
        only those are named.
        """
        accepted = {resource.name for resource in list(self.agent.resources.values()) if accepts(resource)}
        enlisted = {
            participant.branch.resource.name
            for participant in work.participants
            if isinstance(participant, LocalParticipant)
        }
        names = (accepted & enlisted) or accepted
        return " or ".join(f"resource {name!r}" for name in sorted(names))

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """Stop the stall monitor. The cluster object calls this when it closes (see `managed.Component`)."""
        self.stalls.close(timeout_seconds)
