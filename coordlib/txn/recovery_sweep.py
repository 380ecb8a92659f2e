"""
The sweep: recovery that starts from the replicated log, and looks for branches that were never reported as finished.

The resource of a branch is a database, or the journal file of a service.

The log keeps track of a branch in two ways until it receives that report. It lists each branch of a committed
transaction as pending. A branch also pins its transaction's locks. If the process that should send the report dies, a
sweep checks the branch and sends the report instead.

A sweep also handles `Listener` branches. A callee is only sent the outcome if it has a prepared branch. So if it needs
the outcome, for example for its hooks, it adds a listener: an empty branch that exists only in memory.

The destinations `ALL_*` send a query to every shard of the cluster, and merge the replies.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from coordlib.machine.lock_replies import PinningBranch
from coordlib.machine.locks import Locks
from coordlib.machine.transaction_replies import TxPage, TxStatus
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import Do, OpGen
from coordlib.txn.branches import Finish, PreparedBranch, Recoverable
from coordlib.txn.exports import LISTENERS
from coordlib.txn.gtid import callee_name_in
from coordlib.txn.journal_resource import JournalResource
from coordlib.txn.outcomes import ALL_JOINED, ALL_LISTED
from coordlib.txn.recovery_requests import (
    Recovery,
    is_listening_gen,
    is_process_running_gen,
    outcome_gen,
    record_swept_gen,
    report_finish_gen,
    request_gen,
)
from coordlib.wire.messages import RequestKind

__all__ = ["sweep_gen"]

HANG_MS: Final = 2000
"""A sweep skips the remaining branches of a resource that takes this long to fail."""


class _SweptBranch(NamedTuple):
    """A branch that the log lists as pending, and that this process is able to check."""

    gtid: bytes
    bqual: bytes
    resource: Recoverable
    prepared_by: str  # the name of a process, as returned by `process_name_of`


def sweep_gen(
    resources: Mapping[str, Recoverable],
    process_name: str,
    previously_pending: Collection[tuple[bytes, bytes]],
    recovery: Recovery,
) -> OpGen[frozenset[tuple[bytes, bytes]]]:
    """
    Clean up the branches that the log still lists as pending although their transaction has committed.

    Return the branches that were found pending, to be passed as `previously_pending` to the next sweep. A branch is
    only checked if it was pending in both sweeps, because a newer branch is likely to be reported soon. A database that
    hangs is tried only once per sweep, so that it does not hold up the others.

    Args:
        resources: This process's resources, by name.
        process_name: The name under which the log lists this process's branches.

    Raises:
        CoordError: The cluster is currently unreachable.
    """
    reachable = {**resources, LISTENERS.name: LISTENERS}  # a resource that hangs is removed from this
    pending = yield from _list_pending_gen(reachable, process_name, recovery)
    for branch in pending:
        if (branch.gtid, branch.bqual) not in previously_pending:
            continue
        if recovery.is_live(branch.gtid):
            continue  # this process is still working on the transaction
        if branch.resource.name not in reachable:
            continue
        has_hung = yield from _sweep_branch_gen(branch, process_name, recovery)
        if has_hung:
            del reachable[branch.resource.name]
    now_pending = frozenset((branch.gtid, branch.bqual) for branch in pending)
    yield from _sweep_pins_gen(reachable, process_name, now_pending, recovery)
    for resource in reachable.values():
        yield from _check_name_gen(resource, pending, recovery)
    return now_pending


def _list_pending_gen(
    resources: Mapping[str, Recoverable], process_name: str, recovery: Recovery
) -> OpGen[list[_SweptBranch]]:
    """Return the branches in `resources` that the log lists as pending, and that this process is able to check."""
    pending: list[_SweptBranch] = []
    after: bytes | None = None
    while True:
        body = Transactions.listing.encode(after, is_only_pending=True)
        fields = yield from request_gen(RequestKind.QUERY, body, recovery, to=ALL_LISTED)
        page = TxPage.from_fields(fields)
        for row in page.rows:
            after = row.gtid
            for branch in row.pending:
                resource = resources.get(branch.resource)
                if resource is None:
                    continue
                if _can_check_branch(resource, branch.bqual, was_prepared_here=branch.node == process_name):
                    pending.append(_SweptBranch(row.gtid, branch.bqual, resource, prepared_by=branch.node))
        if not page.has_more:
            return pending


def _sweep_branch_gen(swept: _SweptBranch, process_name: str, recovery: Recovery) -> OpGen[bool]:
    """Try to commit a pending branch and remove it from the log. Return True if its resource has hung."""
    was_prepared_elsewhere = swept.prepared_by != process_name
    if swept.resource is LISTENERS and was_prepared_elsewhere:
        is_listening = yield from is_listening_gen(swept.bqual, recovery)
        if is_listening:
            # The callee is alive, but slow. If its listener disappeared from the log, it would conclude that its vote
            # was never counted, and would tell its hooks of a rollback.
            return False
    branch = PreparedBranch(swept.gtid, swept.bqual, detail="pending")
    commit = True  # only committed transactions have pending branches
    began_ms = recovery.clock()
    try:
        # `finish` is harmless if the branch has committed already.
        finish: Finish = yield Do(partial(swept.resource.finish, branch, commit))
    except Exception:
        recovery.count("retries")  # it stays pending, and the next sweep tries again
        return recovery.clock() - began_ms >= HANG_MS
    if finish not in (Finish.DONE, Finish.ALREADY) and was_prepared_elsewhere:
        is_running = yield from is_process_running_gen(swept.prepared_by, recovery)
        if is_running:
            # This process may have looked on the wrong server, or lack proof after a failover. The process that
            # prepared the branch knows better, so leave it to that process's own sweep.
            return False
    if finish is not Finish.DONE and swept.resource is not LISTENERS and callee_name_in(swept.bqual) is not None:
        yield from record_swept_gen(swept.gtid, swept.bqual, recovery)
    yield from report_finish_gen(branch, finish, recovery, counter="swept")
    return False


def _check_name_gen(resource: Recoverable, pending: Iterable[_SweptBranch], recovery: Recovery) -> OpGen[None]:
    """
    Report it if one of the `pending` branches has the name of `resource`, but was prepared on an unrelated server.

    Every commit is pending for a moment, so under load this finds the mistake before any process has crashed.
    """
    bquals = [branch.bqual for branch in pending if branch.resource is resource]
    if not bquals:
        return
    with suppress(Exception):  # the searches of the resource report why it cannot be reached
        is_shared: bool = yield Do(partial(resource.is_any_unrelated, bquals))
        if is_shared:
            recovery.report_shared_name(resource.name)


def _can_check_branch(resource: Recoverable, bqual: bytes, was_prepared_here: bool) -> bool:
    """
    Return True if this process is able to check whether a branch has finished.

    Any process can query a database, but only the replica that owns a service journal can read it.
    """
    return not isinstance(resource, JournalResource) or was_prepared_here or resource.holds(bqual)


def _sweep_pins_gen(
    resources: Mapping[str, Recoverable],
    process_name: str,
    pending: Collection[tuple[bytes, bytes]],
    recovery: Recovery,
) -> OpGen[None]:
    """
    Find finished branches that are still keeping a lock from being granted, and report them to the cluster.

    The branches in `pending` are skipped, because `sweep_gen` handles them. A pin can also belong to a branch that is
    not pending, for example if its transaction has aborted after pinning the lock.
    """
    body = Locks.pinning.encode(list(resources))
    (rows,) = yield from request_gen(RequestKind.QUERY, body, recovery, to=ALL_JOINED)
    unreachable: set[str] = set()
    pins = [PinningBranch(*row) for row in rows]
    for pin in pins:
        resource = resources[pin.resource]
        key = (pin.gtid, pin.bqual)
        if key in pending or recovery.is_live(pin.gtid) or pin.resource in unreachable:
            continue
        if not _can_check_branch(resource, pin.bqual, was_prepared_here=pin.node == process_name):
            continue
        try:
            prepared: list[PreparedBranch] = yield Do(resource.prepared)
        except Exception:
            recovery.count("retries")
            unreachable.add(pin.resource)
            continue
        if any((branch.gtid, branch.bqual) == key for branch in prepared):
            continue
        can_unpin = yield from _can_unpin_gen(pin.gtid, pin.bqual, recovery)
        if can_unpin:
            recovery.forget([key])  # queues the report, which removes the pin


def _can_unpin_gen(gtid: bytes, bqual: bytes, recovery: Recovery) -> OpGen[bool]:
    """
    Return True if the transaction is decided, and is not waiting for the branch `bqual`.

    Until then, it means nothing that this process cannot find the branch, which may be a `Listener` or be on another
    server. Its locks must not pass to another holder, and a report would also take it off the list of a commit.
    """
    name = callee_name_in(bqual)
    deadline_ms = None if name is None else name.deadline_ms
    outcome = yield from outcome_gen(gtid, bqual, recovery, deadline_ms=deadline_ms)
    return outcome.status is not TxStatus.NONE and bqual not in outcome.pending
