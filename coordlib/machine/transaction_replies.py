"""
The replies to the commands and queries in `transactions`. The fields are sent in this order, which must not change.
"""

from collections.abc import Sequence
from enum import IntEnum
from typing import Any, NamedTuple, Self

__all__ = [
    "HeuristicNote",
    "HeuristicRow",
    "PendingBranch",
    "TxClock",
    "TxDecision",
    "TxPage",
    "TxReport",
    "TxRow",
    "TxStatus",
    "TxVerdict",
]


class TxStatus(IntEnum):
    """The status of a transaction, as the number used in replies. Every status except `NONE` is final."""

    NONE = 0  # undecided: it may still commit or abort
    COMMITTED = 1
    ABORTED = 2
    UNKNOWN = 3  # too old for a record to exist, so nothing can be concluded


class TxVerdict(NamedTuple):
    """The reply to `Transactions.resolve`. The replies to `decide` and `state` begin with the same fields."""

    status: int  # a `TxStatus`
    reason: str  # why the transaction was aborted or its outcome is unknown, and otherwise ""
    revision: int  # the log index of the deciding command, or 0 if there is no record

    @classmethod
    def from_fields(cls, fields: Sequence[Any]) -> Self:
        """Return the verdict with which a decoded reply to `resolve`, `decide` or `state` begins."""
        return cls(*fields[: len(cls._fields)])


class TxDecision(NamedTuple):
    """The reply to `Transactions.decide`, which extends `TxVerdict`."""

    status: int
    reason: str
    revision: int
    alternative: int = 0  # 1 if it committed with the `otherwise` writes that were passed to `decide`, and 0 if not
    failed_condition: int = -1  # the index of the first condition that did not hold, or -1

    @classmethod
    def from_fields(cls, fields: Sequence[Any]) -> Self:
        """Convert a decoded reply to `decide`, or one to `resolve`, which leaves the last fields at their defaults."""
        return cls(*fields[: len(cls._fields)])


class PendingBranch(NamedTuple):
    """A branch of a committed transaction that has not been reported as finished."""

    resource: str  # the name of its database or journal
    node: str  # the process that prepared it
    bqual: bytes


class HeuristicNote(NamedTuple):
    """The record of a branch that did not simply follow the decision. See `Transactions.heuristic`."""

    bqual: bytes
    outcome: str  # what has become of the branch, such as "heuristic-rollback"
    person: str  # the operator or the process that recorded it
    date_ms: int  # since 1970


class HeuristicRow(NamedTuple):
    """A row of `Transactions.heuristics_listing`: a gtid, followed by the fields of a `HeuristicNote`."""

    gtid: bytes
    bqual: bytes
    outcome: str
    person: str
    date_ms: int


class TxReport(NamedTuple):
    """The reply to `Transactions.state`, which extends `TxVerdict`."""

    status: int
    reason: str
    revision: int
    is_initiator_alive: bool  # whether the session in the gtid is still open
    now_ms: int  # the transaction time of the last command
    pending: list[PendingBranch]
    notes: list[HeuristicNote]

    @classmethod
    def from_fields(cls, fields: Sequence[Any]) -> Self:
        """Convert a decoded reply, including its rows."""
        status, reason, revision, is_initiator_alive, now_ms, pending, notes = fields
        pending = [PendingBranch(*row) for row in pending]
        notes = [HeuristicNote(*row) for row in notes]
        return cls(status, reason, revision, is_initiator_alive, now_ms, pending, notes)


class TxRow(NamedTuple):
    """A row of `Transactions.listing`. See `TxVerdict` for `status`, `reason` and `revision`."""

    gtid: bytes
    status: int
    reason: str
    revision: int
    pending: list[PendingBranch]

    @classmethod
    def from_fields(cls, fields: Sequence[Any]) -> Self:
        """Convert a decoded row, including its branches."""
        gtid, status, reason, revision, pending = fields
        return cls(gtid, status, reason, revision, [PendingBranch(*branch) for branch in pending])


class TxPage(NamedTuple):
    """The reply to `Transactions.listing`."""

    rows: list[TxRow]
    has_more: bool

    @classmethod
    def from_fields(cls, fields: Sequence[Any]) -> Self:
        """Convert a decoded reply, including its rows."""
        rows, has_more = fields
        return cls([TxRow.from_fields(row) for row in rows], has_more)


class TxClock(NamedTuple):
    """The reply to `Transactions.clock`."""

    now_ms: int  # the transaction time
    lifetime_ms: int  # how long after it was minted a transaction can still commit
    horizon_ms: int  # the records of commits that were minted before this time may have been dropped
