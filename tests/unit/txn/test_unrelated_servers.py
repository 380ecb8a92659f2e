"""Tests of recovery when a *stranger*, a process with an unrelated database under the same name, looks for a branch."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any
from unittest.mock import Mock

import pytest

from coordlib.machine.locks import Locks
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import Pause, Step
from coordlib.txn.branches import Finish
from coordlib.txn.gtid import node_tag
from coordlib.txn.recovery import recover_gen
from coordlib.txn.recovery_requests import process_name_of
from coordlib.txn.recovery_sweep import sweep_gen
from coordlib.txn.service import EXECUTION_MIN, ServiceCall, Status, Verb
from coordlib.txn.service_branches import ServiceBranches
from coordlib.txn.service_record import ServiceBranch
from tests.support.harnesses.commit import Choices, CommitWorld, ModelBranch, ModelResource

GUESSES = [Finish.HAZARD, Finish.HEURISTIC_ROLLBACK, Finish.UNVERIFIED]


class CalleeWorld(CommitWorld):
    """A transaction in which a callee has prepared one branch in each of its databases, and has voted."""

    def __init__(self, databases: int = 1) -> None:
        super().__init__(Choices())
        self.agent.process_name = process_name_of(self.agent_session)
        self.callee = ServiceBranches("callee", node_tag("callee"), self.agent, nullcontext())
        call = ServiceCall(Verb.CALL, "call", self.gtid, EXECUTION_MIN, 1, self.tx.deadline_ms)
        self.work = ServiceBranch(call, "callee", node_tag("callee"), self.tx.expires_ms)
        self.callee.add(self.work)
        for store in self.stores[:databases]:
            self.work.enlist(ModelBranch(self, store, self.work.name_branch(store.tag)))
        vote = self.run_safely(self.callee.vote_gen(self.work, "", lambda reply: ""))
        assert vote.status == Status.VOTED
        self.listed = vote.payload
        self.hooks: list[bool | None] = []
        self.work.on_outcome = self.hooks.append

    def decide(self) -> None:
        self.apply(self.session, Transactions.decide.encode(self.gtid, participants=self.listed))

    def sweep_as_stranger(self, guess: Finish | Exception) -> None:
        """Sweep with an empty database that has the name of the first store, and whose `finish` answers `guess`."""
        stranger: Any = ModelResource(self, self.stores[0].name)
        stranger.finish = Mock(side_effect=[guess])
        seen = {(self.gtid, branch.bqual) for branch in self.branches}
        self.run_safely(sweep_gen({stranger.name: stranger}, "stranger", seen, self.agent))

    def resolve_by_hand(self, branch: ModelBranch, finish: Finish) -> None:
        self.apply(self.agent_session, Transactions.heuristic.encode(self.gtid, branch.bqual, finish.value, "ada"))

    def search(self) -> list[str]:
        """Search the first store, and return the reasons why branches remain in doubt."""
        return [found.why for found in self.run_safely(recover_gen(self.stores[0], self.agent))]

    def inquire(self) -> None:
        self.run_safely(self.callee.inquire_gen(self.work))


@pytest.mark.parametrize("guess", GUESSES)
def test_a_search_commits_a_branch_that_a_stranger_has_missed_and_removes_the_note(guess: Finish) -> None:
    world = CalleeWorld()
    (branch,) = world.branches
    world.decide()
    world.sweep_as_stranger(guess)
    assert world.heuristics() == {branch.bqual: guess}
    assert world.search() == []
    assert (branch.state, world.heuristics()) == ("committed", {})


@pytest.mark.parametrize("databases", [1, 2])
def test_a_live_callee_commits_a_branch_that_a_stranger_has_missed(databases: int) -> None:
    world = CalleeWorld(databases)
    world.decide()
    for other in world.branches[1:]:
        other.finish(commit=True)
        world.apply(world.agent_session, Transactions.forget.encode([(world.gtid, other.bqual)]))
    world.sweep_as_stranger(Finish.HAZARD)
    world.inquire()
    assert [branch.state for branch in world.branches] == ["committed"] * databases
    assert (world.hooks, world.callee.live, world.heuristics()) == ([True], {}, {})


def test_a_stranger_with_evidence_leaves_the_branch_pending() -> None:
    world = CalleeWorld()
    (branch,) = world.branches
    world.decide()
    world.sweep_as_stranger(LookupError("the branch was prepared on an unrelated server"))
    assert (world.forgotten, world.heuristics()) == ([], {})
    assert world.driver.machine.kind(Transactions).is_pending(world.gtid, branch.bqual)


def test_an_operators_rollback_is_not_taken_for_the_note_of_a_stranger(monkeypatch: pytest.MonkeyPatch) -> None:
    world = CalleeWorld()
    (branch,) = world.branches
    monkeypatch.setattr(branch, "finish", finish := Mock())
    world.decide()
    world.resolve_by_hand(branch, Finish.HEURISTIC_ROLLBACK)
    world.search()
    finish.assert_called_once_with(commit=False)
    assert world.heuristics() == {branch.bqual: Finish.HEURISTIC_ROLLBACK}


def test_the_note_of_a_stranger_is_no_decision_once_the_record_is_gone() -> None:
    world = CalleeWorld()
    (branch,) = world.branches
    world.decide()
    world.sweep_as_stranger(Finish.HEURISTIC_ROLLBACK)
    world.drop_record()
    (why,) = world.search()
    assert why.startswith("too old")
    world.inquire()
    assert branch.state == "prepared"


def test_a_stranger_unpins_a_branch_only_once_its_transaction_has_aborted() -> None:
    world = CalleeWorld()
    (branch,) = world.branches
    _, token, _ = world.driver.run(world.session, Locks.acquire.encode(b"lock"))
    world.apply(world.session, Transactions.pin.encode(world.gtid, world.listed, [(b"lock", token)]))
    world.sweep_as_stranger(Finish.HAZARD)
    assert world.forgotten == []
    world.resolve()
    world.sweep_as_stranger(Finish.HAZARD)
    assert world.forgotten == [(world.gtid, branch.bqual)]


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_a_live_callee_retries_a_commit_until_an_operator_resolves_the_branch(
    monkeypatch: pytest.MonkeyPatch, is_forgotten: bool
) -> None:
    world = CalleeWorld()
    (branch,) = world.branches
    monkeypatch.setattr(branch, "commit", commit := Mock(side_effect=LookupError("the server is unrelated")))
    world.decide()
    world.inquire()
    world.sweep_as_stranger(LookupError("the server is unrelated") if is_forgotten else Finish.HAZARD)
    world.inquire()
    assert commit.call_count > 1
    assert world.hooks == []
    world.resolve_by_hand(branch, Finish.HEURISTIC_COMMIT)
    if is_forgotten:
        world.apply(world.agent_session, Transactions.heuristic.encode(world.gtid, branch.bqual, "", "ada"))
    world.inquire()
    assert (world.hooks, world.callee.live) == ([True], {})


def test_a_search_leaves_a_branch_that_its_owner_finishes_during_the_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    world = CalleeWorld()
    (branch,) = world.branches
    perform = world.perform

    def let_the_owner_run(step: Step, with_faults: bool) -> Any:
        if isinstance(step, Pause):
            world.inquire()
        return perform(step, with_faults)

    monkeypatch.setattr(world, "perform", let_the_owner_run)
    monkeypatch.setattr(world.stores[0], "finish", finish := Mock(return_value=Finish.ALREADY))
    world.decide()
    assert world.search() == []
    finish.assert_not_called()
    assert branch.state == "committed"


def test_a_live_callee_commits_a_branch_that_an_operator_has_resolved_as_committed() -> None:
    world = CalleeWorld()
    (branch,) = world.branches
    world.decide()
    world.resolve_by_hand(branch, Finish.HEURISTIC_COMMIT)
    world.inquire()
    assert (branch.state, world.hooks) == ("committed", [True])


@pytest.mark.parametrize("guess", GUESSES)
def test_a_stranger_without_proof_leaves_a_branch_to_its_process_while_that_runs(guess: Finish) -> None:
    world = CalleeWorld()
    (branch,) = world.branches
    world.listed = [(resource, process_name_of(world.session), bqual) for resource, _, bqual in world.listed]
    world.decide()
    world.sweep_as_stranger(guess)
    assert world.driver.machine.kind(Transactions).is_pending(world.gtid, branch.bqual)


@pytest.mark.parametrize("recover", [CalleeWorld.search, CalleeWorld.inquire])
def test_a_branch_commits_although_a_cloned_server_has_offered_proof_of_its_commit(recover: Any) -> None:
    world = CalleeWorld()
    (branch,) = world.branches
    world.decide()
    world.sweep_as_stranger(Finish.ALREADY)
    world.apply(world.agent_session, Transactions.forget.encode(world.forgotten))
    recover(world)
    assert branch.state == "committed"


def test_a_missed_branch_commits_although_an_operator_has_removed_its_note() -> None:
    world = CalleeWorld()
    (branch,) = world.branches
    world.decide()
    world.sweep_as_stranger(Finish.HAZARD)
    world.apply(world.agent_session, Transactions.heuristic.encode(world.gtid, branch.bqual, "", "ada"))
    world.search()
    assert branch.state == "committed"
