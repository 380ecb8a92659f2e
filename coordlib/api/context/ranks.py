"""
Ranks, which keep transactions that wait for database connections from deadlocking.

A process limits the transactions that run at once to what its connection pools can serve, so each transaction needs a
*slot* (see `api.transactions.admission`). `Work` is one process's part of a transaction, and its *rank* is its priority
in the queue for a slot. Higher ranks go first. Only this module sets `Work.rank`.

Suppose that 8 transactions hold all 8 slots, and each then begins a nested transaction. The nested ones wait for a
slot, and the outer ones wait for the nested ones, so none would ever finish. The same can happen with HTTP calls. Two
rules prevent this:

1. Work ranks higher than any transaction that is waiting for it. Here, the outer transactions have rank 0, and the
   nested ones have rank 1. This module ensures that.
2. If every slot is held by work of a lower rank, `ConnectionLimit` grants an extra slot instead of making the work
   wait. So a nested transaction runs, and its outer transaction can then finish.

In general, the highest-ranking work that is waiting for a slot, in any process, waits for a holder that ranks at least
as high (rule 2). Whatever that holder is waiting for ranks higher still (rule 1), and is therefore not waiting for a
slot. So the holder finishes, and the queue moves.

Rule 1 always holds for nested transactions and for HTTP calls, because the waiting transaction is known. But we cannot
know which transactions are waiting for a lock or a row. A transaction that holds a lock or a row therefore just gains
one rank. That is not enough if a more deeply nested transaction waits for it, and such a deadlock only ends at the
transactions' deadline.
"""

from __future__ import annotations

from typing import Final

from coordlib.api.context.lookup import innermost_scope
from coordlib.api.context.scope import current_context
from coordlib.txn.service_record import ServiceBranch
from coordlib.txn.work import Work

__all__ = ["promote_lock_holder", "rank_callee", "rank_in_context", "rank_initiator", "rank_of_call", "rank_service"]

_SERVICE_RANK: Final = 256  # far above any rank that nesting and HTTP calls reach in practice


def rank_in_context() -> int:
    """Return the lowest rank for work that begins now, for which an enclosing transaction may be waiting."""
    outer = innermost_scope()
    if outer is not None and outer.is_open:
        return outer.work.rank + 1
    return current_context.get().rank_min  # 0, unless `coordlib.independent()` hides an enclosing transaction


def rank_of_call(caller: Work, *, holds_lock: bool) -> int:
    """Return the rank to send with an HTTP request that `caller` is about to make."""
    rank = caller.rank + 1
    # The requests that occupy the callee's slots may be waiting for something that the caller only releases after this
    # call: a lock, or the rows that an earlier call has written and keeps locked until the commit. Each adds a rank.
    if holds_lock:
        rank += 1
    prepared_calls = [participant for participant in caller.participants if participant.prepared]
    return rank + len(prepared_calls)


def rank_initiator(work: Work) -> None:
    """Set the rank of a transaction that this process begins."""
    work.rank = rank_in_context()


def rank_callee(branch: ServiceBranch, sent_rank: int) -> None:
    """Set the rank of an HTTP request that joins a transaction. `sent_rank` is the caller's `rank_of_call`."""
    # An outer middleware may have joined a transaction already, which then waits for this one too.
    branch.rank = max(sent_rank, rank_in_context())


def rank_service(branch: ServiceBranch) -> None:
    """Give a call of `cluster.service` a fixed, high rank, because such a call does not carry the caller's rank."""
    branch.rank = _SERVICE_RANK


def promote_lock_holder(work: Work) -> None:
    """Raise the rank of `work` before it waits for a slot, because the slots' holders may be waiting for its lock."""
    work.rank += 1
