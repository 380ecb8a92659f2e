"""
Transaction outcomes in a sharded cluster. This module makes all shards appear as one log to the rest of `coordlib.txn`.

A transaction is committed by one log entry, DECIDE, which goes to the shard that holds the transaction's maps, because
it carries the writes to those maps. Recovery knows only the gtid, and that does not name the deciding shard, because
databases receive the gtid before the shard is known. A query for an outcome therefore goes to all shards. So does
RESOLVE, the command that aborts a transaction if it is still undecided.

The `ALL_*` constants at the end of this module are the destinations of such requests, for use as `Request.to`. Each has
a function that merges the shards' replies into one.

Invariant: a transaction has exactly one outcome, because DECIDE is sent to only one shard. The transaction counts as
committed if any shard has committed it. It counts as aborted if DECIDE itself has ended in an abort. Any other abort
counts only once every shard reports it, because until then DECIDE may still commit on one of the remaining shards.
`_Precedence` ranks the answers accordingly.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, Final

from coordlib.machine.transaction_replies import TxClock, TxPage, TxReport, TxRow, TxStatus, TxVerdict
from coordlib.operations.request import AllShards

__all__ = ["ALL_CLOCKS", "ALL_HIGHEST", "ALL_JOINED", "ALL_LISTED", "ALL_OUTCOMES", "is_presumed_abort"]

Replies = list[list[Any]]
"""The decoded replies of the shards, in the order of the shards."""

_IS_INITIATOR_ALIVE: Final = TxReport._fields.index("is_initiator_alive")
_ABORTED_BY_RESOLVE: Final = "resolved"  # the reason that RESOLVE records


class _Precedence(IntEnum):
    """What one shard knows about a transaction. Of all shards' answers, the highest is the true outcome."""

    ABORTED_HERE = 0  # by RESOLVE or by its age, which says nothing about the other shards
    UNKNOWN = 1  # the transaction is so old that this shard may have dropped the record of its commit
    UNDECIDED = 2  # this shard may still commit it
    DECIDE_FAILED = 3  # DECIDE has aborted it here, so this is the deciding shard, and no other can commit it
    COMMITTED = 4


def is_presumed_abort(status: int, revision: int) -> bool:
    """
    Return True if the log calls a transaction aborted only because it has no record of it.

    `revision` is the log index of the record, or 0 if there is none. A transaction that has prepared a database branch
    needs a record to commit, so it has really aborted. Any other transaction may have committed in one phase, which
    leaves no record.
    """
    return status == TxStatus.ABORTED and not revision


def _precedence(answer: TxVerdict | TxRow) -> _Precedence:
    if answer.status == TxStatus.COMMITTED:
        return _Precedence.COMMITTED
    if answer.status == TxStatus.NONE:
        return _Precedence.UNDECIDED
    if answer.status == TxStatus.UNKNOWN:
        return _Precedence.UNKNOWN
    # An abort is presumed from the transaction's age, or has been recorded by either RESOLVE or DECIDE.
    if is_presumed_abort(answer.status, answer.revision) or answer.reason == _ABORTED_BY_RESOLVE:
        return _Precedence.ABORTED_HERE
    return _Precedence.DECIDE_FAILED


def _reports_commit(reply: list[Any]) -> bool:
    return TxVerdict.from_fields(reply).status == TxStatus.COMMITTED


def _merge_outcomes(replies: Replies) -> list[Any]:
    """
    Return the reply with the highest precedence.

    `Transactions.resolve` replies with a `TxVerdict`, and `Transactions.state` with a `TxReport`, which appends fields.
    """
    merged = max(replies, key=lambda reply: _precedence(TxVerdict.from_fields(reply)))
    is_report = len(merged) > len(TxVerdict._fields)
    if is_report:
        # The initiator counts as alive while the session that the gtid names is open. That session belongs to shard 0,
        # so only the reply of that shard can be trusted. It may be missing after a commit, which ends the wait for the
        # other shards, but recovery then no longer needs the field.
        merged[_IS_INITIATOR_ALIVE] = replies[0][_IS_INITIATOR_ALIVE]
    return merged


def _merge_highest(replies: Replies) -> list[Any]:
    """Return a reply in which each field has the highest value that any shard has reported."""
    return [max(values) for values in zip(*replies, strict=True)]


def _merge_clocks(replies: Replies) -> list[Any]:
    """Return the highest value of each field of a `TxClock`, followed by the time of the slowest shard."""
    slowest_ms = min(TxClock(*reply).now_ms for reply in replies)
    return [*_merge_highest(replies), slowest_ms]


def _join_rows(replies: Replies) -> list[Any]:
    """Merge replies whose only field is a list of rows."""
    joined = []
    for (rows,) in replies:
        joined += rows
    return [joined]


def _merge_pages(replies: Replies) -> list[Any]:
    """Merge the shards' pages into a `TxPage` that has one row for each transaction, with its true outcome."""
    pages = [TxPage.from_fields(reply) for reply in replies]
    rows = [row for page in pages for row in page.rows]
    # If a shard has more rows, nothing is known about it beyond its last one, so the merged page has to end there.
    page_ends = [page.rows[-1].gtid for page in pages if page.has_more]
    if page_ends:
        last_gtid = min(page_ends)
        rows = [row for row in rows if row.gtid <= last_gtid]
    rows.sort(key=lambda row: (row.gtid, _precedence(row)))
    by_gtid = {row.gtid: row for row in rows}  # the row with the highest precedence comes last, and so remains
    return list(TxPage(list(by_gtid.values()), has_more=bool(page_ends)))


ALL_OUTCOMES: Final = AllShards(_merge_outcomes, is_final=_reports_commit)
"""The destination for `Transactions.state` and `resolve`, which merges the replies into the true outcome."""

ALL_CLOCKS: Final = AllShards(_merge_clocks)
"""
The destination for `Transactions.clock` if the caller also needs to know how far the shards' clocks are apart.

It takes each field's maximum. With several shards, it appends one more field, the time of the slowest shard.
"""

ALL_HIGHEST: Final = AllShards(_merge_highest)
"""
The destination for `Transactions.clock`, `catch_up`, `forget` and `heuristic`, which takes each field's maximum.

For `clock`, that is the time of the fastest shard. `forget` and `heuristic` report whether branches were pending,
which they can only be in the shard that decided their transaction.
"""

ALL_JOINED: Final = AllShards(_join_rows)
"""The destination for `Locks.pinning`, which concatenates the rows of all shards."""

ALL_LISTED: Final = AllShards(_merge_pages)
"""The destination for `Transactions.listing`, which merges the pages of all shards into one."""
