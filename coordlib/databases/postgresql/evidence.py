"""
Proving how a prepared branch ended, once it has *vanished* from the server's list of prepared transactions.

COMMIT PREPARED fails if the transaction has already ended, without saying how it ended. So a branch stores *evidence*
in its id, the bqual:

* The *transaction number* (xid), which the server assigns at a transaction's first write. `pg_xact_status` reports the
  outcome for that number.
* The server's system identifier and timeline (see `identity`). Either is `UNKNOWN` if the server refuses to reveal it.

The status is proof only if the number still belongs to the same transaction, which may not be so on another server or
after a failover. With proof, `Finish.found` compares the outcome with the decision. Without it, the result is
`Finish.UNVERIFIED` if a failover is the reason, and `Finish.HAZARD` otherwise.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from coordlib.databases.base import sqlstate_of
from coordlib.databases.flows import Flow
from coordlib.databases.postgresql.connection import DriverConnection
from coordlib.databases.postgresql.identity import FUNCTION_REFUSED, UNKNOWN, IdentifiedRow, select_with_identity_gen
from coordlib.txn.branches import Finish, ResourceBusy
from coordlib.txn.gtid import BranchName

__all__ = ["Evidence", "classify_vanished_gen"]

_EVIDENCE: Final = struct.Struct(">QII")  # the fields of `Evidence`
_INVALID_PARAMETER_VALUE: Final = "22023"

# The LSN up to which the server had replayed the WAL when it was promoted, or NULL. A restart after a crash also sets
# the replayed position, so the timestamp is tested first: only a replay that ends in a promotion sets that.
_PROMOTION_LSN: Final = (
    "CASE WHEN pg_last_xact_replay_timestamp() IS NOT NULL THEN (pg_last_wal_replay_lsn() - '0/0')::text END"
)


class Evidence(NamedTuple):
    """The part of a bqual that identifies the server's transaction. `system` and `timeline` may be `UNKNOWN`."""

    xid: int  # the transaction number
    system: int  # a hash of the system identifier
    timeline: int

    @classmethod
    def of(cls, bqual: bytes) -> Evidence | None:
        """Return the evidence that is stored in `bqual`, or None if it has none."""
        name = BranchName.unpack(bqual)
        if name is None or len(name.evidence) != _EVIDENCE.size:
            return None
        return cls(*_EVIDENCE.unpack(name.evidence))

    def pack(self) -> bytes:
        return _EVIDENCE.pack(*self)

    def predates(self, timeline: int) -> bool:
        """Return True if the branch is known to be from before a failover, given the server's current `timeline`."""
        are_both_known = self.timeline != UNKNOWN and timeline != UNKNOWN
        return are_both_known and self.timeline != timeline


def classify_vanished_gen(connection: DriverConnection, bqual: bytes, written_lsn: int, commit: bool) -> Flow[Finish]:
    """
    Determine whether a branch that is no longer prepared has ended as decided, using the evidence in `bqual`.

    A promoted standby begins a new timeline, and reuses the transaction numbers that it had not received. There,
    "committed" is proof only if the standby had replayed the branch's writes. Their position in the WAL does not fit
    into a bqual, so only the process that prepared the branch can check that.

    Args:
        written_lsn: A position in the WAL that follows the branch's writes, or `UNKNOWN`.
        commit: Whether the decision was to commit.

    Raises:
        ResourceBusy: The server is still working on the transaction.
    """
    evidence = Evidence.of(bqual)
    if evidence is None:
        return Finish.HAZARD
    server = yield from _select_status_gen(connection, evidence.xid)
    if server is None:
        return Finish.HAZARD
    (status,) = server.row
    if server.system != evidence.system:
        return Finish.HAZARD  # this may be a different server, where the number means something else
    has_failed_over = evidence.predates(server.timeline)

    # "aborted" counts only if the system identifier is known, because otherwise this may still be a different server.
    if status == "aborted" and server.system != UNKNOWN:
        if commit and has_failed_over:
            return Finish.UNVERIFIED  # the former primary may have committed it without the standby receiving that
        # This is true even if the number now belongs to another transaction, because ours was then lost.
        return Finish.found(was_committed=False, commit=commit)

    # Any other status counts only if the number is known to belong to our transaction.
    if has_failed_over:
        # The number is ours if the standby had replayed the branch's writes.
        inherited_lsn = yield from _inherited_lsn_gen(connection, evidence.timeline)
        has_replayed_writes = UNKNOWN not in (written_lsn, inherited_lsn) and written_lsn <= inherited_lsn
        if not has_replayed_writes:
            return Finish.UNVERIFIED  # the number may belong to another transaction
    elif server.timeline != evidence.timeline:
        return Finish.HAZARD  # one of the two timelines is unknown, so a failover cannot be ruled out
    if status == "in progress":
        raise ResourceBusy(f"transaction {evidence.xid} is still in progress")
    if status == "committed" and server.timeline != UNKNOWN:
        return Finish.found(was_committed=True, commit=commit)
    # Either the server hides its identity, or the transaction is so old that its status is no longer kept.
    return Finish.HAZARD


def _select_status_gen(connection: DriverConnection, xid: int) -> Flow[IdentifiedRow | None]:
    """Return a row with the status of the transaction `xid`, or None if the server refuses to report it."""
    try:
        return (yield from select_with_identity_gen(connection, f"SELECT pg_xact_status('{xid}')"))
    except connection.error_class as exc:
        if sqlstate_of(exc).startswith(FUNCTION_REFUSED):
            return None
        if sqlstate_of(exc) != _INVALID_PARAMETER_VALUE:
            raise
        # "Transaction ID is in the future": the server has lost the transaction in a crash or a restore, which counts
        # as an abort. This second query only serves to get the server's identity.
        return (yield from select_with_identity_gen(connection, "SELECT 'aborted'"))


def _inherited_lsn_gen(connection: DriverConnection, timeline: int) -> Flow[int]:
    """
    Return the position up to which the server had replayed the WAL of `timeline` when it was promoted, or `UNKNOWN`.

    The server reveals that only for the latest promotion, and only until it restarts.
    """
    try:
        server = yield from select_with_identity_gen(connection, f"SELECT {_PROMOTION_LSN}")
    except connection.error_class as exc:
        if not sqlstate_of(exc).startswith(FUNCTION_REFUSED):
            raise
        return UNKNOWN
    (lsn,) = server.row
    is_next_timeline = server.timeline == timeline + 1
    return int(lsn) if lsn and is_next_timeline else UNKNOWN
