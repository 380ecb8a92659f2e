"""
Refusing a call whose callee has read the old value of something that the transaction had changed.

A callee calls `report_reads` when its handler has finished, and a caller has a `ReadCheck` for each call.
`coordlib.txn.stale_reads` defines the reports, and compares them with the caller's writes. The events of earlier calls
only arrive with the votes, so `coordlib.txn.callee_events` compares the reports with those at the commit.
"""

from __future__ import annotations

from collections.abc import Sequence

from coordlib.api.context.scope import Scope, current_context
from coordlib.api.transactions.calls.sealing import SealingKeys
from coordlib.machine.commands import Part
from coordlib.txn.remote_participant import RemoteParticipant
from coordlib.txn.stale_reads import Fingerprints, is_fingerprint

__all__ = ["ReadCheck", "report_reads"]


def report_reads(scope: Scope) -> None:
    """Add what a callee's handler has read to the report for its caller, if the caller wants one."""
    report = scope.work.reads_to_report
    if report is not None and scope.buffer.is_used:
        conditions = scope.buffer.change(has_branches=True).conditions
        report.update(_fingerprints_of(scope).of_reads(conditions))


class ReadCheck:
    """The check of one call's reads. Create it before sending the call, because later changes do not matter."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        self._writes: Sequence[Part] = ()
        self._sent_at: int | None = None  # see `EventHistory`; None unless an earlier call has appended events
        if current_context.get().independent_calls_id is not None:
            return
        if scope.work.events.has_appending_callee:
            self._sent_at = scope.work.events.now()
        if scope.buffer.has_writes:
            with scope.buffer.mutex:
                self._writes = scope.buffer.change(has_branches=False).writes

    @property
    def needs_report(self) -> bool:
        """True if this process, or a caller further up the chain, has to know what the callee reads."""
        return bool(self._writes) or self._sent_at is not None or self._scope.work.reads_to_report is not None

    def receive(self, callee: RemoteParticipant, label: str, report: Sequence[str]) -> None:
        """
        Check the report of the call `label` to `callee`, and pass it on if this process is a callee too.

        Raises:
            TransactionAborted: The callee has read something that the transaction had changed.
        """
        work = self._scope.work
        reads = set(filter(is_fingerprint, report))
        if work.reads_to_report is not None:
            work.reads_to_report.update(reads)
        if reads and self._sent_at is not None:
            work.events.note_callee_reads(callee, self._sent_at, reads, _fingerprints_of(self._scope))
        if not reads or not self._writes:
            return
        overlap = _fingerprints_of(self._scope).describe_overlap(self._writes, reads)
        if overlap:
            why = (
                f"{label} has read {overlap}, but cannot see the change that its caller has made there, which is only "
                "stored by the commit. Pass the new value with the call, or make the change after it. If the callee "
                "does not need the change, make the call in `with independent_calls():`, from coordlib.contrib.web"
            )
            work.refuse(why)
            raise work.abort_later("doomed", why, self._scope.node.clock())


def _fingerprints_of(scope: Scope) -> Fingerprints:
    return Fingerprints(scope.node.component(SealingKeys).all, scope.work.gtid)
