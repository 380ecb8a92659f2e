"""The requests that `coordlib tx` sends to the cluster, and the parsing of the names of transactions and branches."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from typing import Any, Final, NamedTuple

from coordlib import system
from coordlib.cli.client import PAGE, Client
from coordlib.errors import KeyMissing, UsageError
from coordlib.machine.transaction_replies import HeuristicRow, TxClock, TxReport, TxRow, TxStatus
from coordlib.machine.transactions import Transactions
from coordlib.node.loop import wall_ms
from coordlib.txn.branches import Finish
from coordlib.txn.gtid import (
    FORMAT_ID,
    GTID_SIZE,
    GTRID_LENGTH,
    bqual_text,
    callee_name_in,
    cluster_tag,
    gtrid_of,
    is_local_id,
    parse_postgresql_gid,
    parse_xa_data,
    postgresql_gid,
)
from coordlib.txn.outcomes import ALL_HIGHEST, ALL_LISTED, ALL_OUTCOMES, is_presumed_abort
from coordlib.txn.recovery_requests import IN_DOUBT, is_missed

# This command's own reason for an unknown outcome. The cluster never sends it. See `TxClient.state`.
NO_RECORD: Final = "no-record"


class TxBranch(NamedTuple):
    """A transaction branch, with the names that an operator needs to find it in its database."""

    gtid: bytes
    bqual: bytes
    resource: str = ""  # the name of its database or service, or "" if unknown
    node: str = ""  # the process that prepared it, or "" if unknown


class TxState(NamedTuple):
    """The state of one transaction as recorded in the cluster, including its outcome and unfinished branches."""

    gtid: bytes
    status: TxStatus
    reason: str  # why it was aborted or its outcome is unknown, and otherwise ""
    revision: int  # the log index of the decision, or 0 if there is no record of one
    is_initiator_alive: bool
    pending: tuple[TxBranch, ...]  # after a commit, the branches that have not been committed yet
    # A *heuristic note* records that a branch did not simply follow the decision: an operator has finished it, or a
    # database failover has made its fate uncertain.
    notes: tuple[HeuristicRow, ...]

    @property
    def is_undecided(self) -> bool:
        return self.status is TxStatus.NONE

    @property
    def in_doubt(self) -> list[TxBranch]:
        """The branches that are still prepared after a failover, and wait for an operator's decision."""
        return [TxBranch(self.gtid, note.bqual) for note in self.notes if note.outcome == IN_DOUBT]

    def omits_callee_branch(self, bqual: bytes) -> bool:
        """
        Return True if `bqual` is a callee's branch that the commit decision omits, or no longer lists.

        The decision omits a callee's branch if the initiator never received its vote, and stops listing a branch once
        it has finished.
        """
        is_of_callee = callee_name_in(bqual) is not None
        is_pending = any(branch.bqual == bqual for branch in self.pending)
        was_missed = any(note.bqual == bqual and is_missed(note) for note in self.notes)
        return self.status is TxStatus.COMMITTED and is_of_callee and not is_pending and not was_missed


class TxClient(Client):
    """
    A client with the transaction queries that `coordlib tx` needs.

    Any shard may have decided a transaction. The destinations `ALL_OUTCOMES`, `ALL_LISTED` and `ALL_HIGHEST` therefore
    send a request to every shard. They differ only in how they merge the replies into one.
    """

    _note_author = f"{system.user_name()} by coordlib tx"

    def tag(self) -> bytes:
        """Return the tag that identifies this cluster's branches in a database."""
        return cluster_tag(self.node.cluster_uuid)

    def state(self, gtid: bytes, bqual: bytes | None) -> TxState:
        """Return the state of a transaction. `bqual` is a branch that it has prepared, if the operator knows one."""
        report = TxReport.from_fields(self.query(Transactions.state.encode(gtid), to=ALL_OUTCOMES))
        # The log reports an old transaction without a record as aborted. That is only certain if it has prepared a
        # branch, because a transaction that commits in one phase, without preparing, leaves no record either.
        if bqual is None and is_presumed_abort(report.status, report.revision):
            report = report._replace(status=TxStatus.UNKNOWN, reason=NO_RECORD)
        return TxState(
            gtid=gtid,
            status=TxStatus(report.status),
            reason=report.reason,
            revision=report.revision,
            is_initiator_alive=report.is_initiator_alive,
            pending=tuple(TxBranch(gtid, branch.bqual, branch.resource, branch.node) for branch in report.pending),
            notes=tuple(HeuristicRow(gtid, *note) for note in report.notes),
        )

    def decisions(self, *, is_only_pending: bool = False, after: bytes | None = None) -> Iterator[TxRow]:
        """Yield the transaction decisions that the cluster still retains, oldest first."""
        rows = self.rows(
            lambda after: Transactions.listing.encode(after, PAGE, is_only_pending), after=after, to=ALL_LISTED
        )
        return (TxRow.from_fields(row) for row in rows)

    def notes(self) -> Iterator[HeuristicRow]:
        """Yield the heuristic notes, about branches that an operator has finished manually, or needs to check."""

        def key_of(row: Any) -> tuple[bytes, bytes]:
            note = HeuristicRow(*row)
            return note.gtid, note.bqual

        rows = self.rows(lambda after: Transactions.heuristics_listing.encode(after, PAGE), key=key_of)
        return (HeuristicRow(*row) for row in rows)

    def write_note(self, branch: TxBranch, outcome: Finish) -> None:
        """Record on every shard that an operator has finished `branch`, or is about to."""
        command = Transactions.heuristic.encode(branch.gtid, branch.bqual, outcome.value, self._note_author)
        self.command(command, to=ALL_HIGHEST)

    def remove_note(self, note: HeuristicRow) -> None:
        """Remove a note from every shard, which is done by writing it with an empty outcome."""
        command = Transactions.heuristic.encode(note.gtid, note.bqual, outcome="", person=self._note_author)
        self.command(command, to=ALL_HIGHEST)

    def advance_clock(self, time_ms: int) -> None:
        """Advance the transaction time of every shard to `time_ms`, unless it is later already."""
        self.command(Transactions.catch_up.encode(time_ms), to=ALL_HIGHEST)

    def clock(self) -> TxClock:
        return TxClock(*self.query(Transactions.clock.encode(), to=ALL_HIGHEST))

    def now_ms(self) -> int:
        """
        Return the current transaction time.

        This is the cluster's own clock, which never goes backwards and may differ from the date. A gtid begins with the
        initiator's estimate of the transaction time at which it was created, which `mint_ms_of` returns.
        """
        return self.clock().now_ms

    @cached_property
    def date_offset_ms(self) -> int:
        """The offset to add to a transaction timestamp to convert it to wall-clock time."""
        return wall_ms() - self.now_ms()

    def parse_name(self, text: str) -> tuple[bytes, bytes | None]:
        """
        Parse a transaction id (32 hexadecimal digits) or a database's name for a branch, and return `(gtid, bqual)`.

        `bqual` is None for a transaction id.

        Raises:
            UsageError: The text has neither form, or names a branch of another cluster.
            KeyMissing: The id belongs to a transaction that is known only to its own process.
        """
        if text.startswith(f"{FORMAT_ID}_"):  # a name from PostgreSQL's pg_prepared_xacts
            names = parse_postgresql_gid(self.tag(), text)
        elif len(text) > GTRID_LENGTH:  # a name from XA RECOVER in MySQL or MariaDB
            names = parse_xa_data(self.tag(), text)
        else:
            gtid = _parse_gtid(text)
            if is_local_id(gtid):
                raise KeyMissing(
                    f"transaction {text} used no database or service, so the cluster has no record of it. Search the "
                    "log of its application for this id"
                )
            return gtid, None
        if names is None:
            raise UsageError(f"{text} is not a branch of a transaction of this cluster")
        return names

    def statements(self, branch: TxBranch, *, is_commit: bool) -> list[str]:
        """Return the SQL statements that commit or roll back `branch` in PostgreSQL, and in MySQL or MariaDB."""
        verb = "COMMIT" if is_commit else "ROLLBACK"
        tag = self.tag()
        gid = postgresql_gid(tag, branch.gtid, branch.bqual)
        return [
            f"    PostgreSQL: {verb} PREPARED '{gid}';",
            f"    MySQL, MariaDB: XA {verb} '{gtrid_of(tag, branch.gtid)}','{bqual_text(branch.bqual)}',{FORMAT_ID};",
        ]


def parse_bqual(text: str) -> bytes:
    bqual = _from_hex(text)
    if not bqual:
        raise UsageError(
            f"{text!r} is not the name of a branch: give the hexadecimal digits from `coordlib tx show` or "
            "`tx in-doubt`"
        )
    return bqual


def _parse_gtid(text: str) -> bytes:
    gtid = _from_hex(text)
    if gtid is None or len(gtid) != GTID_SIZE:
        raise UsageError(
            f"{text!r} is not the name of a transaction: give the {2 * GTID_SIZE} hexadecimal digits from an error or "
            "`coordlib tx list`"
        )
    return gtid


def _from_hex(text: str) -> bytes | None:
    try:
        return bytes.fromhex(text)
    except ValueError:
        return None
