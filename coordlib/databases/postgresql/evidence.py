"""
Proving how a prepared branch ended, once it has *vanished* from the server's list of prepared transactions.

COMMIT PREPARED fails if the transaction has already ended, without saying how it ended. So a branch stores *evidence*
in its id, the bqual:

* The *transaction number* (xid), which the server assigns at a transaction's first write. `pg_xact_status` reports the
  outcome for that number.
* The server's system identifier and timeline (see `identity`). Either may be `UNKNOWN`.

The status is proof only if the number still belongs to the same transaction, which may not be so on another server or
after a failover. With proof, `Finish.found` compares the outcome with the decision. Without it, the result is
`Finish.UNVERIFIED` if a failover is the reason, and `Finish.HAZARD` otherwise. On an unrelated server, the branch has
not vanished at all, so its commit fails and is left to a process that reaches the right one.

A branch reads its transaction number just before PREPARE, and PREPARE makes the number durable. Reading it along with
BEGIN would take the snapshot, fix the isolation level, and make every branch look as if it had written. A marker table,
as on MariaDB, would need a table in every database and one more write in every branch. Without any evidence, we would
have to either overlook branches that were rolled back by hand, or raise a false alarm for each crash during COMMIT
PREPARED.

A SQLAlchemy session reads the number with its provisional commit, which saves a query. If the connection dies silently
after that, the failure looks like a lost PREPARE. The transaction aborts either way. However, it is reported as a
hazard if the server has since given the number to another transaction, or refuses to run `pg_xact_status`.

A promoted standby reuses the transaction numbers that it had not received, so on a new timeline a commit is proved by
its position in the WAL. The bqual has no room for that position, so only the process that prepared the branch knows it.
While that process's session is open, other processes leave a branch to it if they cannot prove the outcome.

Knowing that the primary had a synchronous standby is not proof, because a different standby may have been promoted. The
timeline's history file is no help either, because an application's role must not read the server's files.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from coordlib.databases.base import sqlstate_of
from coordlib.databases.flows import Flow
from coordlib.databases.pools import UnrelatedServer
from coordlib.databases.postgresql.connection import DriverConnection
from coordlib.databases.postgresql.identity import (
    FUNCTION_REFUSED,
    UNKNOWN,
    IdentifiedRow,
    is_stand_in,
    select_with_identity_gen,
)
from coordlib.txn.branches import Finish, ResourceBusy
from coordlib.txn.gtid import evidence_in

__all__ = ["Evidence", "classify_vanished_gen", "is_unrelated"]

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
        packed = evidence_in(bqual)
        return cls(*_EVIDENCE.unpack(packed)) if len(packed) == _EVIDENCE.size else None

    def pack(self) -> bytes:
        return _EVIDENCE.pack(*self)

    def predates(self, timeline: int) -> bool:
        """Return True if the branch is known to be from before a failover, given the server's current `timeline`."""
        are_comparable = self.timeline != UNKNOWN and is_stand_in(self.timeline) == is_stand_in(timeline)
        return are_comparable and self.timeline != timeline


def is_unrelated(bqual: bytes, system: int) -> bool:
    """Return True if a prepared branch is known to be from a server that is unrelated to the one with this `system`."""
    evidence = Evidence.of(bqual)
    if evidence is None:
        return bool(evidence_in(bqual))  # that of another kind of database
    return evidence.system != system and UNKNOWN not in (evidence.system, system)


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
        UnrelatedServer: The branch should commit, and was prepared on an unrelated server.
    """
    evidence = Evidence.of(bqual)
    server = yield from _select_status_gen(connection, evidence)
    if commit and is_unrelated(bqual, server.system):
        raise UnrelatedServer
    (status,) = server.row
    if evidence is None or not status:
        return Finish.HAZARD  # the server refuses to report the status, or no longer keeps it
    if server.system != evidence.system:
        return Finish.HAZARD  # this may be a different server, where the number means something else
    has_failed_over = evidence.predates(server.timeline)

    # "aborted" counts only if the system identifier or the start time shows that this is not a different server.
    if status == "aborted" and (server.system != UNKNOWN or server.timeline == evidence.timeline):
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
        return Finish.HAZARD  # the two timelines are not comparable, so a failover cannot be ruled out
    if status == "in progress":
        raise ResourceBusy(f"transaction {evidence.xid} is still in progress")
    return Finish.found(was_committed=status == "committed", commit=commit)


def _select_status_gen(connection: DriverConnection, evidence: Evidence | None) -> Flow[IdentifiedRow]:
    """Return a row with the status of the branch's transaction, which is NULL if the server does not report it."""
    status = "NULL"
    if evidence is not None:
        try:
            return (yield from select_with_identity_gen(connection, f"SELECT pg_xact_status('{evidence.xid}')"))
        except connection.error_class as exc:
            if sqlstate_of(exc) == _INVALID_PARAMETER_VALUE:
                # "Transaction ID is in the future": the server has lost the transaction in a crash or a restore.
                status = "'aborted'"
            elif not sqlstate_of(exc).startswith(FUNCTION_REFUSED):
                raise
    return (yield from select_with_identity_gen(connection, f"SELECT {status}"))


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
