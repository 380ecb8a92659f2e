"""Tests of commit, abort and recovery under combinations of faults, using the real operations and state machine."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from coordlib.errors import (
    CoordError,
    HeuristicOutcome,
    NoQuorum,
    TransactionAborted,
    TransactionOutcomeUnknown,
    UsageError,
)
from coordlib.machine.transaction_replies import TxStatus
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import Pause, Step
from coordlib.txn.branches import BranchHeuristic, Finish
from coordlib.txn.commit import commit_gen
from coordlib.txn.gtid import mint_ms_of
from coordlib.txn.recovery import retry_unfinished_gen
from coordlib.txn.transaction import CommitResult
from coordlib.txn.work import BRANCHES_MAX
from tests.support.harnesses.commit import Choices, CommitWorld, Crashed, explore


def commit(world: CommitWorld) -> CommitResult | CoordError | None:
    """
    Commit the transaction while injecting faults, and return the result.

    If the commit raises a `CoordError`, return that error. If the initiator crashes, return None.
    """
    try:
        result: CommitResult = world.run(commit_gen(world.tx, world.context))
    except Crashed:
        return None
    except CoordError as error:
        world.check_nothing_is_left()
        return error
    world.check_nothing_is_left()
    return result


@pytest.mark.parametrize("has_writes", [True, False])
def test_two_branches_always_have_the_same_outcome(has_writes: bool) -> None:
    """
    No combination of faults may cause one branch to commit while the other rolls back.

    This test covers invariants T1, T2 and T4 to T6 in docs/internals/transaction-protocol.md.
    """
    seen: dict[str, int] = {}

    def scenario(choices: Choices) -> None:
        world = CommitWorld(choices)
        for store in world.stores:
            world.enlist(store)
        if has_writes:
            world.write()
        result = commit(world)
        world.settle()
        world.check(result)
        name = type(result).__name__
        seen[name] = seen.get(name, 0) + 1

    runs = explore(scenario, faults_max=2)
    assert runs > 300
    # All results occurred: committed, aborted, unknown, crashed.
    assert {"CommitResult", "TransactionAborted", "TransactionOutcomeUnknown", "NoneType"} <= set(seen)


@pytest.mark.slow
def test_a_branch_and_a_map_write_always_have_the_same_outcome() -> None:
    def scenario(choices: Choices) -> None:
        world = CommitWorld(choices)
        world.enlist(world.stores[0])
        world.write()
        result = commit(world)
        world.settle()
        world.check(result)

    assert explore(scenario, faults_max=3) > 100


@pytest.mark.slow
def test_a_single_branch_commits_in_one_phase_without_a_log_entry() -> None:
    def scenario(choices: Choices) -> None:
        world = CommitWorld(choices)
        branch = world.enlist(world.stores[0])
        before = world.driver.index
        result = commit(world)
        if not choices.faults:
            assert isinstance(result, CommitResult)
        if not world.is_crashed and world.outcome == TxStatus.NONE:
            assert world.driver.index == before
            assert world.counters.get("log_entries", 0) == 0
        world.settle()
        assert branch.state in ("committed", "rolled back")
        if isinstance(result, CommitResult):
            assert branch.state == "committed"
        elif isinstance(result, TransactionAborted):
            assert branch.state == "rolled back"
        else:
            assert result is None or isinstance(result, TransactionOutcomeUnknown)

    assert explore(scenario, faults_max=4) > 20


@pytest.fixture
def world() -> CommitWorld:
    """A transaction with two branches, in an environment that injects no faults."""
    world = CommitWorld(Choices())
    for store in world.stores:
        world.enlist(store)
    return world


def test_branches_stay_prepared_if_the_log_no_longer_knows_the_outcome(world: CommitWorld) -> None:
    world.driver.run(world.agent_session, Transactions.skip.encode(mint_ms_of(world.gtid) + 1))
    with pytest.raises(TransactionOutcomeUnknown, match="no longer keeps its outcome"):
        world.run(commit_gen(world.tx, world.context))
    (unfinished,) = world.unfinished
    assert not world.run_safely(retry_unfinished_gen(unfinished, world.agent))
    assert [branch.state for branch in world.branches] == ["prepared", "prepared"]


def test_a_vanished_branch_is_reported_and_the_other_branch_commits(
    world: CommitWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    vanished, other = world.branches
    monkeypatch.setattr(vanished, "commit", Mock(side_effect=BranchHeuristic(Finish.HAZARD, "not found")))
    with pytest.raises(HeuristicOutcome, match="is committed, but 1 of its branches have vanished"):
        world.run(commit_gen(world.tx, world.context))
    assert other.state == "committed"
    assert world.heuristics() == {vanished.bqual: Finish.HAZARD}


def test_a_heuristic_outcome_does_not_hide_the_interrupt_that_caused_the_rollback(
    world: CommitWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    vanished, other = world.branches
    monkeypatch.setattr(vanished, "rollback", Mock(side_effect=BranchHeuristic(Finish.HAZARD, "not found")))
    monkeypatch.setattr("coordlib.txn.participants.LocalParticipant.read_vote", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        world.run(commit_gen(world.tx, world.context))
    assert other.state == "rolled back"
    assert world.heuristics() == {vanished.bqual: Finish.HAZARD}


def test_losing_the_cluster_after_the_decision_does_not_fail_the_commit(world: CommitWorld) -> None:
    perform = world.perform

    def fail_before_retrying(step: Step, with_faults: bool) -> object:
        if isinstance(step, Pause):
            raise NoQuorum("no leader")
        return perform(step, with_faults)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(world.branches[0], "commit", Mock(side_effect=ConnectionError))
        patch.setattr(world, "perform", fail_before_retrying)
        assert isinstance(commit(world), CommitResult)
    assert [branch.state for branch in world.branches] == ["prepared", "committed"]
    world.settle()
    assert [branch.state for branch in world.branches] == ["committed", "committed"]


def test_a_branch_beyond_the_limit_is_refused_and_the_others_can_commit(world: CommitWorld) -> None:
    while len(world.branches) < BRANCHES_MAX:
        world.enlist(world.stores[0])
    with pytest.raises(UsageError, match=f"at most {BRANCHES_MAX} branches"):
        world.enlist(world.stores[0])
    assert isinstance(commit(world), CommitResult)
    assert [branch.state for branch in world.branches] == ["committed"] * BRANCHES_MAX
