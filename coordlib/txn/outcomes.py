"""
Transaction outcomes in a sharded cluster. This module makes all shards appear as one log to the rest of `coordlib.txn`.

A transaction is decided by the shard that holds its maps, because the decision carries the writes to those maps.
Databases receive the gtid before that shard is known, so the gtid cannot identify it. A query for an outcome therefore
goes to all shards. This module defines the destinations of such requests (see `Request.to`), and how their replies are
merged.

Invariant: a transaction has exactly one outcome, because DECIDE is sent to only one shard. The transaction counts as
committed if any shard has committed it. It counts as aborted only if DECIDE has failed, or if every shard, including
the deciding shard, has aborted it.
"""

from __future__ import annotations

from typing import Any, Final

from coordlib.machine.transactions import TxStatus
from coordlib.operations.request import AllShards

__all__ = ["ALL_CLOCKS", "ALL_HIGHEST", "ALL_JOINED", "ALL_LISTED", "ALL_OUTCOMES", "is_presumed_abort"]

Replies = list[list[Any]]


def is_presumed_abort(status: int, revision: int) -> bool:
    """
    Return True if the log calls a transaction aborted only because it has no record of it.

    That is the right answer for a prepared branch, which cannot commit without a record. It proves nothing about other
    transactions, because a commit in one phase leaves no record either.
    """
    return status == TxStatus.ABORTED and not revision


def _weight(outcome: list[Any]) -> int:
    """Rank one shard's report of a transaction's outcome. The report with the highest rank is the true outcome."""
    status, reason, revision, *_ = outcome
    if status == TxStatus.ABORTED:
        return 3 if revision and reason != "resolved" else 0  # 3 means that DECIDE failed on this shard
    return {TxStatus.UNKNOWN: 1, TxStatus.NONE: 2, TxStatus.COMMITTED: 4}[status]


def _outcome(replies: Replies) -> list[Any]:
    outcome = max(replies, key=_weight)
    # Only shard 0 knows whether the initiator is alive, because the session in the gtid belongs to that shard.
    outcome[3:4] = replies[0][3:4]
    return outcome


def _highest(replies: Replies) -> list[Any]:
    return [max(values) for values in zip(*replies, strict=True)]


def _clocks(replies: Replies) -> list[Any]:
    return [*_highest(replies), min(now_ms for now_ms, _, _ in replies)]


def _listing(replies: Replies) -> list[Any]:
    # Collect the last gtid of each shard that has more rows. The merged page ends at the lowest of these.
    ends = [rows[-1][0] for rows, is_more in replies if is_more]
    found = [row for rows, _ in replies for row in rows if not ends or row[0] <= min(ends)]
    found.sort(key=lambda row: (row[0], _weight(row[1:])))
    return [list({row[0]: row for row in found}.values()), bool(ends)]


ALL_OUTCOMES: Final = AllShards(_outcome, is_final=lambda reply: reply[0] == TxStatus.COMMITTED)
"""The destination for `Transactions.state` and `resolve`, which merges the replies into the true outcome."""

ALL_CLOCKS: Final = AllShards(_clocks)
"""
Like `ALL_HIGHEST`, but for `Transactions.clock` only.

With several shards, it appends the time of the slowest shard.
"""

ALL_HIGHEST: Final = AllShards(_highest)
"""The destination for `Transactions.clock`, `catch_up`, `forget` and `heuristic`, which takes each field's maximum."""

ALL_JOINED: Final = AllShards(lambda replies: [[row for (rows,) in replies for row in rows]])
"""The destination for `Locks.pinning`, which concatenates the rows of all shards."""

ALL_LISTED: Final = AllShards(_listing)
"""The destination for `Transactions.listing`, which merges the pages of all shards into one."""
