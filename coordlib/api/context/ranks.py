"""
Ranks, which keep transactions that wait for capacity from deadlocking. Only this module sets `Work.rank`.

A transaction keeps its slot (see `api.transactions.admission`) while it waits for other work, such as a call. If that
work needed one of the same slots, a burst of callers could take them all, and none would ever finish. Two rules
prevent this:

1. Work ranks higher than any transaction that is waiting for it. This module ensures that.
2. Work only waits for a slot while one is held by work of the same or a higher rank. `ConnectionLimit` ensures that.

Consider the highest-ranking work that is waiting for a slot, in any process. By rule 2, there is a holder that ranks at
least as high. By rule 1, whatever that holder is waiting for ranks higher still, and is therefore not waiting for a
slot. So the holder finishes and frees its slot, and the queue moves.

Rule 1 is exact for nested transactions and for HTTP calls. But we cannot know who is waiting for a lock or a row, so
its owner only rises above the transactions at its own depth. Any deadlock that remains ends at the deadline.
"""

from __future__ import annotations

from typing import Final

from coordlib.api.context.scope import current_context, innermost_scope
from coordlib.txn.service_branches import ServiceBranch
from coordlib.txn.transaction import Work

__all__ = ["promote_lock_holder", "rank_callee", "rank_in_context", "rank_initiator", "rank_of_call", "rank_service"]

_SERVICE_RANK: Final = 256


def rank_in_context() -> int:
    """Return the lowest rank for work that begins now, for which an enclosing transaction may be waiting."""
    outer = innermost_scope()
    if outer is not None and outer.is_open:
        return outer.work.rank + 1
    return current_context.get().rank_min


def rank_of_call(caller: Work, *, holds_lock: bool) -> int:
    """Return the rank to send with an HTTP request that `caller` is about to make."""
    rank = caller.rank + 1
    # The requests that occupy the callee's slots may be waiting for something that the caller only releases after this
    # call: a lock, or the rows of an earlier call that has prepared.
    if holds_lock:
        rank += 1
    prepared_calls = [participant for participant in caller.participants if participant.prepared]
    return rank + len(prepared_calls)


def rank_initiator(work: Work) -> None:
    """Set the rank of a transaction that this process begins."""
    work.rank = rank_in_context()


def rank_callee(branch: ServiceBranch, sent_rank: int) -> None:
    """Set the rank of a joined request, given its caller's `rank_of_call`."""
    branch.rank = max(sent_rank, rank_in_context())  # an outer middleware may have joined already


def rank_service(branch: ServiceBranch) -> None:
    """Give a hosted service's work a fixed, high rank, because a call to a service does not carry the caller's rank."""
    branch.rank = _SERVICE_RANK


def promote_lock_holder(work: Work) -> None:
    """Raise the rank of `work` before it waits for a slot, because the slots' holders may be waiting for its lock."""
    work.rank += 1
