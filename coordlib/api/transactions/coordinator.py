"""The per-process coordinator that is shared by all transactions of a cluster object."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, Final

from coordlib.api.base import Node
from coordlib.api.context.scope import Scope
from coordlib.api.transactions.admission import Admission
from coordlib.api.transactions.agent import RecoveryAgent
from coordlib.api.transactions.stalls import StallMonitor
from coordlib.errors import CallTimeout, IndeterminateError, ServiceError, TransactionConflict
from coordlib.operations.request import OpGen
from coordlib.timeouts import add_timeout_note
from coordlib.txn.gtid import node_tag
from coordlib.txn.transaction import Work

__all__ = ["Coordinator"]

CAUSES_MAX: Final = 8


class Coordinator:
    """
    A thread-safe component that assigns transaction ids and recognises conflicts and timeouts.

    Attributes:
        agent: The background agent, which also keeps the registered resources.
        context: The clock, callbacks and counters that the commit protocol needs from this process.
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
        work = scope.work
        if work.gtid:
            return
        scope.buffer.forbid_queueing()  # a participant may lock rows that the head of a retry queue needs
        gtid, now_ms = yield from self.gtids.mint_gen()
        with self._gtid_lock:
            if not work.gtid:  # otherwise another task was faster, and participants may already know its gtid
                work.node = self.agent.process_name
                work.node_tag = node_tag(work.node)
                work.deadline_ms = now_ms + max(0, work.expires_ms - self._node.clock())
                work.gtid = gtid
                self.agent.began(gtid)

    def is_conflict(self, error: BaseException) -> bool:
        """Return True if `error` was caused by a conflict with another transaction, so that a retry may succeed."""
        if isinstance(error, BaseExceptionGroup):
            # In a TaskGroup, one task's conflict may have made the others fail.
            return error.subgroup(IndeterminateError) is None and any(map(self.is_conflict, error.exceptions))
        checks = [each.is_conflict for each in list(self.agent.resources.values())]
        cause: BaseException | None = error
        for _ in range(CAUSES_MAX):
            if isinstance(cause, IndeterminateError):
                return False  # it may have committed, and another run would then do the work twice
            if cause is None or isinstance(cause, ServiceError):
                return False  # a service's host would have reported a conflict as such
            if isinstance(cause, TransactionConflict) or any(check(cause) for check in checks):
                return True
            cause = cause.__cause__
        return False

    def explain_timeout(self, work: Work, error: BaseException) -> None:
        """Add an explanation to `error` if the timeout of the transaction `work` has caused it."""
        if work.gtid and self._node.clock() >= work.expires_ms:  # without a gtid, it has no participants
            add_timeout_note(error, self._is_timeout)

    def _is_timeout(self, error: BaseException) -> bool:
        checks = [each.is_timeout for each in list(self.agent.resources.values())]
        return isinstance(error, CallTimeout) or any(check(error) for check in checks)

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        self.stalls.close(timeout_seconds)
