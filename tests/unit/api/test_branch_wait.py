"""How long a migration waits for a prepared branch."""

from __future__ import annotations

import pytest

from coordlib.api.transactions.recovery.branch_wait import BranchWait
from coordlib.txn.branches import PreparedBranch
from coordlib.txn.gtid import BranchName, join_gtid, node_tag, resource_tag
from coordlib.txn.recovery import UNDECIDED, InDoubt


def wait_for_callee(timeout_ms: int) -> BranchWait:
    name = BranchName(resource_tag("orders"), node_tag("a"), 0, execution=1, deadline_ms=777 + timeout_ms)
    return BranchWait("orders", PreparedBranch(join_gtid(777, 1, 0), name.pack(), ""), 0)


@pytest.mark.parametrize(("timeout_ms", "limit_ms"), [(5_000, 30_000), (120_000, 125_000)])
def test_without_a_cluster_the_wait_outlasts_the_transaction(timeout_ms: int, limit_ms: int) -> None:
    wait = wait_for_callee(timeout_ms)
    wait.note_error("no quorum")
    assert not wait.is_overdue(limit_ms - 1)
    assert wait.is_overdue(limit_ms)


def test_a_long_timeout_does_not_prolong_the_wait_for_a_branch_that_recovery_cannot_finish() -> None:
    wait = wait_for_callee(120_000)
    wait.note_search([InDoubt(wait.branch, "permission denied")], 3_000)
    assert not wait.is_overdue(29_999)
    assert wait.is_overdue(30_000)


def test_an_undecided_branch_is_never_overdue_and_is_live_once_it_has_outlasted_a_session() -> None:
    wait = wait_for_callee(5_000)
    for now_ms in range(3_000, 70_000, 1_000):
        wait.note_search([InDoubt(wait.branch, UNDECIDED)], now_ms)
        assert not wait.is_overdue(now_ms)
        assert wait.is_live(now_ms, session_ttl_ms=60_000) == (now_ms >= 68_000)
    wait.note_search([InDoubt(wait.branch, "its connection has just closed")], 70_000)
    assert not wait.is_live(70_000, session_ttl_ms=60_000)
    assert not wait.is_overdue(70_000)
