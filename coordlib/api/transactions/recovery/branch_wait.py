"""
How long a schema migration waits for a prepared branch.

A prepared branch keeps its database locks until it is committed or rolled back, and those locks can block a migration.
If the initiator has died, then recovery finishes the branch in the background. `migrations` waits for that, and
uses a `BranchWait` to decide when to stop waiting for a branch that is still prepared:

* The branch is *live*: its initiator is still working on the transaction, and will finish the branch itself. The
  migration can begin. The cluster takes a dead initiator for alive until its session expires, so this is only certain
  once the branch has been undecided for longer than the session TTL.
* The branch is *overdue*: recovery has had `PATIENCE_MS` and has not finished it. The migration fails.

A callee that has joined over HTTP prepares at the end of its request, so its branch may rightly stay prepared for the
transaction's whole timeout. Such a branch therefore gets a *grace period* of that length, during which it is not
overdue. The grace period ends early if recovery reports that the branch is stuck for any reason other than a missing
decision.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from coordlib.txn.branches import PreparedBranch
from coordlib.txn.gtid import BranchName, mint_ms_of
from coordlib.txn.recovery import UNDECIDED, InDoubt

__all__ = ["BranchWait"]

PATIENCE_MS: Final = 30_000
"""How long recovery gets to finish a branch, including the time to start a member and elect a leader."""

MARGIN_MS: Final = 5_000
"""The time that recovery needs to notice that a session or a transaction has expired."""


class BranchWait:
    """
    A migration's wait for one prepared branch.

    Attributes:
        resource: The name of the branch's resource.
        why: The latest reason why the branch is still prepared.
    """

    def __init__(self, resource: str, branch: PreparedBranch, now_ms: int) -> None:
        self.resource = resource
        self.branch = branch
        self.why = ""
        self._patience_ends_ms = now_ms + PATIENCE_MS
        self._grace_ends_ms = now_ms + _timeout_ms_of(branch) + MARGIN_MS
        self._undecided_since_ms: int | None = None

    def note_error(self, why: str) -> None:
        """Record that recovery cannot tell the state of the branch."""
        self.why = why

    def note_search(self, in_doubt: Iterable[InDoubt], now_ms: int) -> None:
        """Record recovery's latest search of the database. `in_doubt` lists the branches that it could not finish."""
        reasons = {(doubt.branch.gtid, doubt.branch.bqual): doubt.why for doubt in in_doubt}
        why = reasons.get((self.branch.gtid, self.branch.bqual))
        self.why = why or "recovery has not reached it"
        if why is None:
            return
        if why == UNDECIDED:
            # Recovery can do nothing until the initiator has decided, so the `PATIENCE_MS` countdown restarts.
            self._patience_ends_ms = now_ms + PATIENCE_MS
            if self._undecided_since_ms is None:
                self._undecided_since_ms = now_ms
        else:
            self._grace_ends_ms = now_ms  # the branch is stuck, and is not merely waiting for its initiator

    def is_live(self, now_ms: int, session_ttl_ms: int) -> bool:
        """Return True if the branch is waiting for an initiator that has provably survived."""
        if self.why != UNDECIDED or self._undecided_since_ms is None:
            return False
        return now_ms >= self._undecided_since_ms + session_ttl_ms + MARGIN_MS

    def is_overdue(self, now_ms: int) -> bool:
        """Return True if recovery has had enough time, and the branch's grace period is over."""
        return now_ms >= max(self._patience_ends_ms, self._grace_ends_ms)


def _timeout_ms_of(branch: PreparedBranch) -> int:
    """Return the timeout of a callee's transaction, or 0 for other branches, which only prepare during the commit."""
    name = BranchName.unpack(branch.bqual)
    if name is None or not name.execution:  # only a callee's branch has an execution number and a deadline
        return 0
    return name.deadline_ms - mint_ms_of(branch.gtid)  # from the creation of the transaction's id to its deadline
