"""
The hooks of an initiator whose block has ended before its transaction did.

After `TransactionOutcomeUnknown`, or if an interrupt has cut the commit or the rollback short, recovery finishes the
participants. `LateHooks` waits for the outcome and for that work, and then runs the hooks as a callee does.

Invariant: the hooks of a scope that is added either run or are logged as dropped, unless the process is killed.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from coordlib.api.activities import Activity, ActivityKind
from coordlib.api.base import Node
from coordlib.api.context.scope import Scope
from coordlib.api.on_commit.background_hooks import WaitingHooks
from coordlib.api.on_commit.hook_runner import HookRunner
from coordlib.api.transactions.recovery.agent import RecoveryAgent
from coordlib.errors import CoordError
from coordlib.operations.pool import WorkerPool
from coordlib.operations.request import OpGen, Pause
from coordlib.txn.recovery import wait_for_outcome_gen
from coordlib.txn.transaction import TransactionRecord

__all__ = ["LateHooks"]

TRANSACTIONS_MAX: Final = 10_000
"""The maximum number of transactions whose hooks are waiting. The hooks of any others are dropped."""

OUTCOME_MS: Final = 3_600_000
"""How long hooks wait for the cluster to tell the outcome."""

BRANCHES_MS: Final = 10_000
"""How long hooks wait for the branches to finish. As after any commit, they then run even if some have not."""

CLOSE_MS: Final = 5_000
"""For how long after the block has ended `close()` still waits for the outcome."""

THREADS: Final = 8
POLL_SECONDS: Final = 0.05

_CLOSED: Final = "the cluster object was closed before its transaction had finished"


class LateHooks:
    """A thread-safe component that runs the hooks of unfinished transactions once their outcome is known."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._agent = node.component(RecoveryAgent)
        self._pool = WorkerPool("coordlib-late-hooks", THREADS, idle_seconds=1.0)
        # Whichever thread removes a scope must run or drop its hooks.
        self._waiting: dict[Scope, Activity] = {}
        self._is_closed = False

    def add(self, scope: Scope, record: TransactionRecord, is_committed: bool | None) -> None:
        """
        Take over the hooks of `scope`, and the call of `record.conclude`. This neither blocks nor raises.

        Args:
            is_committed: The outcome, or None if it is not known yet.
        """
        now_ms = self._node.clock()
        activity = Activity(self._node.activities, ActivityKind.HOOK, "the hooks of a transaction", now_ms + CLOSE_MS)
        self._node.activities.add(activity)
        self._waiting[scope] = activity
        if is_committed is None and not record.is_outcome_logged:
            self._give_up(scope, "the outcome of its transaction is unknown, and the cluster has no record of it")
        elif self._is_closed:
            self._give_up(scope, _CLOSED)
        elif len(self._waiting) > TRANSACTIONS_MAX:
            self._give_up(scope, f"the hooks of {TRANSACTIONS_MAX} transactions are already waiting for an outcome")
        else:
            HookRunner(scope).prepare_for_background()
            try:
                self._pool.submit(partial(self._wait_and_run, scope, record.gtid, is_committed, now_ms))
            except RuntimeError as error:
                self._give_up(scope, f"no thread could be started: {error}")

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """Drop the hooks that are still waiting."""
        self._is_closed = True
        for scope in self._waiting.copy():
            self._give_up(scope, _CLOSED)
        self._pool.close(timeout_seconds)

    def _wait_and_run(self, scope: Scope, gtid: bytes, is_committed: bool | None, added_ms: int) -> None:
        try:
            is_committed = self._node.run(self._wait_gen(gtid, is_committed, added_ms))
        except CoordError as error:
            self._give_up(scope, f"this process has not learnt the outcome of its transaction: {error}")
            return
        if is_committed is None:
            self._give_up(scope, "the cluster no longer keeps the outcome of its transaction")
        elif activity := self._waiting.pop(scope, None):
            try:
                scope.work.conclude(has_committed=is_committed)
                hooks = WaitingHooks(self._node, wait_seconds=0)
                hooks.scopes[scope] = scope.loop if scope.is_async else None
                hooks(is_committed)
            finally:
                activity.end()

    def _wait_gen(self, gtid: bytes, is_committed: bool | None, added_ms: int) -> OpGen[bool | None]:
        """Wait for the outcome and then for the branches. Return None if the log no longer keeps the outcome."""
        branches_deadline_ms = added_ms + BRANCHES_MS
        if is_committed is None:
            is_committed = yield from wait_for_outcome_gen(gtid, self._agent, added_ms + OUTCOME_MS, BRANCHES_MS)
        while self._agent.is_finishing(gtid) and self._node.clock() < branches_deadline_ms:
            yield Pause(POLL_SECONDS)
        return is_committed

    def _give_up(self, scope: Scope, why: str) -> None:
        if activity := self._waiting.pop(scope, None):
            scope.work.conclude(has_committed=False)
            HookRunner(scope).give_up(why)
            activity.end()
