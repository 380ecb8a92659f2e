"""
Waiting for recovery before a schema migration, which an abandoned branch would block for ever.

A prepared branch keeps its database locks until it is committed or rolled back, even if its process dies. It is then
*abandoned*, until recovery looks up the outcome and finishes it. A branch is *live* if its initiator is still working
on the transaction.

The adapters for Alembic and Django call `finish_abandoned` before they migrate. Only the branches that are prepared at
that moment count, so that continuous traffic cannot prolong the wait. Live branches normally finish within
milliseconds. If a branch is still prepared after `GRACE_MS`, the cluster object is started, and its ordinary recovery
does the work. The database is polled throughout, so if another process finishes the branch, the wait ends even if
this process cannot reach the cluster.

The cluster object is not always started, because every migration would then need a quorum.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection
from typing import Final

from coordlib.api.base import Node
from coordlib.api.transactions.recovery.agent import RecoveryAgent
from coordlib.api.transactions.recovery.branch_wait import BranchWait
from coordlib.databases.listing import ListedBranch
from coordlib.errors import CoordError, WaitTimeout
from coordlib.system import monotonic_ms
from coordlib.txn.gtid import cluster_tag, resource_tag, text_of

__all__ = ["finish_abandoned"]

log = logging.getLogger("coordlib")

POLL_SECONDS: Final = 0.05

GRACE_MS: Final = 2_000
"""How long the branches get to finish before the cluster object is started."""


def finish_abandoned(
    names: Collection[str],
    list_branches: Callable[[], list[ListedBranch]],
    register: Callable[[str], Node],
    *,
    in_background: bool = False,
) -> None:
    """
    Wait until each branch that is prepared now has finished, or has proved to be live or another cluster's.

    Args:
        names: The names of the resources whose branches count.
        list_branches: Returns the branches that are currently prepared in the database.
        register: Returns the node that recovers the resource with this name. It is only called if one of the
            resource's branches is still prepared after `GRACE_MS`.
        in_background: Only try to start recovery after `GRACE_MS`, and neither wait for it nor fail if it cannot start.

    Raises:
        WaitTimeout: Recovery has not finished a branch in the time that `BranchWait` allows.
    """
    if not names:
        return
    prepared = list_branches()
    began_ms = monotonic_ms()
    waits: dict[ListedBranch, BranchWait] = {}
    for listed in prepared:
        for name in names:
            # A branch's qualifier (`bqual`) begins with a short tag for the name of its resource.
            if listed.branch.bqual.startswith(resource_tag(name)):
                waits[listed] = BranchWait(name, listed.branch, began_ms)

    recoveries: dict[str, _ResourceRecovery] = {}  # by resource; each is started when it is first needed
    while waits:
        time.sleep(POLL_SECONDS)
        now_ms = monotonic_ms()
        # Keep waiting only for the branches that are still prepared.
        waits = {listed: waits[listed] for listed in list_branches() if listed in waits}
        if now_ms < began_ms + GRACE_MS:
            continue
        if in_background:
            for name in {wait.resource for wait in waits.values()}:
                _try_to_start_recovery(name, register)
            return
        for listed, wait in list(waits.items()):
            if wait.resource not in recoveries:
                recoveries[wait.resource] = _ResourceRecovery(wait.resource, register)
            if not recoveries[wait.resource].must_wait(listed, wait, now_ms):
                del waits[listed]
        if overdue := [wait for wait in waits.values() if wait.is_overdue(now_ms)]:
            raise WaitTimeout(_explain(overdue))


def _try_to_start_recovery(name: str, register: Callable[[str], Node]) -> None:
    extra = {"event": "migration.not-waiting"}
    log.warning("there is nothing to migrate, but %r has prepared branches, which keep their locks", name, extra=extra)
    try:
        _ = register(name).driver  # this starts the node, without waiting for the cluster
    except Exception as error:  # importing the application's cluster object can raise anything
        log.warning("this command cannot recover the branches in %r: %s", name, error, extra=extra)


class _ResourceRecovery:
    """The background recovery of one resource, which starts when this object is created."""

    def __init__(self, name: str, register: Callable[[str], Node]) -> None:
        log.warning("the migration is waiting for prepared branches in %r", name, extra={"event": "migration.waiting"})
        self._error: CoordError | None = None  # if this is set, `_node` and `_driver` may not exist
        try:
            self._node = register(name)
            self._driver = self._node.driver
        except CoordError as error:
            # The branches may be live and finish without our help. The error is reported only if they do not.
            self._error = error

    def must_wait(self, listed: ListedBranch, wait: BranchWait, now_ms: int) -> bool:
        """Update `wait` with what recovery has found. Return False if the migration can begin despite the branch."""
        error = self._error or self._driver.start_error
        if error is not None:
            wait.note_error(f"the cluster object cannot start: {error}")
            return True
        if not self._driver.view.session_id:  # the cluster has not opened a session for this process
            wait.note_error("the cluster is unreachable, or has no quorum")
            return True
        is_of_other_cluster = listed.cluster != cluster_tag(self._driver.cluster_uuid)
        if is_of_other_cluster:
            log.warning(
                "the prepared branch %s belongs to another cluster, so it is left alone. It may block the migration",
                listed.branch.detail,
                extra={"event": "migration.foreign-branch"},
            )
            return False

        # Recovery repeatedly searches the database for prepared branches, and remembers those that it could not finish.
        search_error, unfinished = self._node.component(RecoveryAgent).last_search(wait.resource)
        if search_error:
            wait.note_error(search_error)
        else:
            wait.note_search(unfinished, now_ms)
        # A dead process looks alive until its session expires, so a branch only proves to be live after that long.
        return not wait.is_live(now_ms, session_ttl_ms=self._driver.view.ttl_ms)


def _explain(overdue: list[BranchWait]) -> str:
    lines = ["the migration has not begun, because prepared branches that could block it could not be finished:"]
    for wait in overdue:
        lines.append(
            f"  {wait.branch.detail} (transaction {text_of(wait.branch.gtid)} in {wait.resource!r}): {wait.why}"
        )
    lines.append(
        "Do not roll them back by hand, because they may have committed elsewhere. "
        "Remove the cause, and migrate again. `coordlib status` and `coordlib tx show ID` give more details"
    )
    return "\n".join(lines)
