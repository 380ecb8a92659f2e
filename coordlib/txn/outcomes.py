"""
The outcomes of transactions in a cluster with shards. To `coordlib.txn`, all shards look like one log.

The shard of a transaction's maps decides it, because the decision carries their writes. Databases get the gtid before that
shard is known, so the gtid cannot name it. Hence a question about an outcome goes to all shards. This module
has the destinations of such requests: see `Request.to`.

Invariant: a transaction has one outcome. Why: DECIDE goes to one shard only. The transaction counts as committed if any shard
has committed it. It counts as aborted only if DECIDE has failed, or if every shard has aborted it, the deciding one too.
"""

from __future__ import annotations

from typing import Any, Final

from coordlib.machine.transactions import TxStatus
from coordlib.ops.request import AllShards

__all__ = ["ALL_CLOCKS", "ALL_HIGHEST", "ALL_JOINED", "ALL_LISTED", "ALL_OUTCOMES"]

Replies = list[list[Any]]


def _weight(outcome: list[Any]) -> int:
    """Of the outcomes of a transaction in all shards, the one with the highest weight is true."""
    status, reason, revision, *_ = outcome
    if status == TxStatus.ABORTED:
        return 3 if revision and reason != "resolved" else 0  # 3: DECIDE has failed here
    return {TxStatus.UNKNOWN: 1, TxStatus.NONE: 2, TxStatus.COMMITTED: 4}[status]


def _outcome(replies: Replies) -> list[Any]:
    outcome = max(replies, key=_weight)
    outcome[3:4] = replies[0][3:4]  # whether the initiator lives: the gtid has its session of shard 0
    return outcome


def _highest(replies: Replies) -> list[Any]:
    return [max(values) for values in zip(*replies, strict=True)]


def _clocks(replies: Replies) -> list[Any]:
    return [*_highest(replies), min(now_ms for now_ms, _, _ in replies)]


def _listing(replies: Replies) -> list[Any]:
    ends = [rows[-1][0] for rows, is_more in replies if is_more]  # the next page begins after the first one
    found = [row for rows, _ in replies for row in rows if not ends or row[0] <= min(ends)]
    found.sort(key=lambda row: (row[0], _weight(row[1:])))
    return [list({row[0]: row for row in found}.values()), bool(ends)]


ALL_OUTCOMES: Final = AllShards(_outcome, is_final=lambda reply: reply[0] == TxStatus.COMMITTED)
"""For `Transactions.state` and `resolve`."""

ALL_CLOCKS: Final = AllShards(_clocks)
"""For `Transactions.clock`: as `ALL_HIGHEST`. With several shards, the time of the slowest one follows."""

ALL_HIGHEST: Final = AllShards(_highest)
"""For `Transactions.clock`, `catch_up`, `forget` and `heuristic`."""

ALL_JOINED: Final = AllShards(lambda replies: [[row for (rows,) in replies for row in rows]])
"""For `Locks.pinning`."""

ALL_LISTED: Final = AllShards(_listing)
"""For `Transactions.listing`."""
