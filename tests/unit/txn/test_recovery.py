"""Tests of recovering a transaction whose initiator has died, including races between the processes that finish it."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from coordlib.errors import UsageError
from coordlib.machine.limits import Limits
from coordlib.machine.transaction_replies import TxStatus
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import Success
from coordlib.txn.branches import BranchHeuristic, Finish, PreparedBranch
from coordlib.txn.commit import commit_gen
from coordlib.txn.commit_context import Unfinished
from coordlib.txn.exports import LISTENERS, Listener
from coordlib.txn.gtid import BranchName, mint_ms_of
from coordlib.txn.journal import MemoryJournal
from coordlib.txn.journal_resource import JournalBranch, JournalResource
from coordlib.txn.participants import FinishResult, finished_branches
from coordlib.txn.recovery import recover_gen, retry_unfinished_gen
from coordlib.txn.recovery_requests import process_name_of
from coordlib.txn.recovery_sweep import sweep_gen
from coordlib.txn.remote_participant import RemoteParticipant
from coordlib.txn.service import EXECUTION_MIN, ServiceReply, Status
from coordlib.txn.transaction import State
from tests.support.harnesses.commit import Choices, CommitWorld, ModelBranch, ModelResource


def test_the_sweep_commits_a_prepared_branch_of_a_committed_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    # Simulate an initiator that dies after logging its commit decision, but before committing any branch.
    monkeypatch.setattr("coordlib.txn.commit._send_commit_gen", lambda tx, context: iter(()))
    world = CommitWorld(Choices())
    branches = [world.enlist(store) for store in world.stores]
    world.run_safely(commit_gen(world.tx, world.context))
    stores = {store.name: store for store in world.stores}
    seen = world.run_safely(sweep_gen(stores, "n1", (), world.agent))
    world.run_safely(sweep_gen(stores, "n1", seen, world.agent))
    assert [branch.state for branch in branches] == ["committed", "committed"]
    assert sorted(world.forgotten) == sorted(seen)
    world.apply(world.agent_session, Transactions.forget.encode(world.forgotten))
    assert world.run_safely(sweep_gen(stores, "n1", seen, world.agent)) == frozenset()


def test_only_the_node_with_the_journal_reports_its_branches() -> None:
    """
    A node must not report another node's branch as finished just because the branch is not in the local journal.

    Each replica of a service has its own journal, so the branch may still be prepared on the other node.
    """
    world = CommitWorld(Choices())
    journal = JournalResource("stock", MemoryJournal(), None)  # type: ignore[arg-type]  # the handler is unused
    participant = (journal.name, "n2", b"branch-xx")
    body = Transactions.decide.encode(world.gtid, world.tx.deadline_ms, participants=[participant])
    world.apply(world.session, body)
    resources = {journal.name: journal}
    assert world.run_safely(sweep_gen(resources, "n1", (), world.agent)) == frozenset()
    seen = world.run_safely(sweep_gen(resources, "n2", (), world.agent))
    assert seen == {(world.gtid, b"branch-xx")}
    world.run_safely(sweep_gen(resources, "n2", seen, world.agent))
    assert world.forgotten == [(world.gtid, b"branch-xx")]


def test_the_branches_of_a_service_that_had_already_finished_are_forgotten() -> None:
    """
    The initiator must mark a service's branches as finished even if the reply to COMMIT does not list them.

    A service discards its branches once they are committed, so its reply to a repeated COMMIT lists none. The initiator
    therefore uses the list that the service sent with its vote.
    """
    participant = RemoteParticipant("stock", 7, b"g" * 16, 0, 9000)
    vote = ServiceReply(Status.VOTED, [["service:stock", "n2", b"one"], ["orders", "n2", b"two"]])
    participant.read_vote(Success(vote.encode()))
    ending = participant.read_finish(True, Success(ServiceReply(Status.ENDED, [[], []]).encode()))
    assert ending.is_done
    assert finished_branches(participant, ending) == (b"one", b"two")
    odd = ServiceReply(Status.ENDED, [[], [[b"two", "heuristic-rollback"]]])
    assert finished_branches(participant, participant.read_finish(True, Success(odd.encode()))) == (b"one",)
    assert finished_branches(participant, FinishResult(False, finished=(b"two",))) == (b"two",)


class RacingResource(ModelResource):
    """A resource that simulates a race: another process commits the branches just after `prepared` lists them."""

    def prepared(self) -> list[PreparedBranch]:
        found = super().prepared()
        for branch in self.branches.values():
            branch.state = "committed"
        return found


def test_a_branch_that_another_process_finished_is_not_a_heuristic_outcome() -> None:
    """
    Recovery finds a prepared branch, but another process commits it before recovery has looked it up in the log.

    The log then no longer lists the branch. Recovery must not conclude that an operator finished it by hand.
    """
    world = CommitWorld(Choices())
    store = RacingResource(world, "orders")
    name = BranchName(store.tag, b"nn", 1, execution=EXECUTION_MIN, deadline_ms=world.tx.deadline_ms)
    branch = ModelBranch(world, store, name.pack())
    branch.state = "prepared"
    listed = [(store.name, "n2", branch.bqual)]
    world.apply(world.session, Transactions.decide.encode(world.gtid, world.tx.deadline_ms, participants=listed))
    world.apply(world.agent_session, Transactions.forget.encode([(world.gtid, branch.bqual)]))
    in_doubt = world.run_safely(recover_gen(store, world.agent))
    assert (world.agent.counters, in_doubt) == ({}, [])
    assert [each.state for each in store.branches.values()] == ["committed"]


def callee_branch(world: CommitWorld, monkeypatch: pytest.MonkeyPatch) -> tuple[ModelResource, bytes, Mock]:
    """Prepare a callee's branch. Return its resource, its bqual, and a mock that replaces its commit and rollback."""
    store = world.stores[0]
    name = BranchName(store.tag, b"nn", 1, execution=EXECUTION_MIN, deadline_ms=world.tx.deadline_ms)
    branch = ModelBranch(world, store, name.pack())
    branch.prepare()
    finish = Mock()
    monkeypatch.setattr(branch, "finish", finish)
    return store, branch.bqual, finish


def test_a_duplicate_is_rolled_back_even_if_the_log_then_drops_its_record(monkeypatch: pytest.MonkeyPatch) -> None:
    world = CommitWorld(Choices())
    store, _, finish = callee_branch(world, monkeypatch)
    world.apply(world.session, Transactions.decide.encode(world.gtid))
    world.after_query = world.drop_record
    world.run_safely(recover_gen(store, world.agent))
    finish.assert_called_once_with(commit=False)


def test_a_callees_branch_commits_if_the_decision_overtakes_recovery(monkeypatch: pytest.MonkeyPatch) -> None:
    world = CommitWorld(Choices())
    store, bqual, finish = callee_branch(world, monkeypatch)
    world.crash()
    decide = Transactions.decide.encode(world.gtid, participants=[(store.name, "n2", bqual)])
    world.after_query = lambda: world.apply(world.agent_session, decide)
    world.run_safely(recover_gen(store, world.agent))
    finish.assert_called_once_with(commit=True)


def test_a_branch_from_before_a_failover_is_reported_after_its_record_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    world = CommitWorld(Choices())
    store, bqual, finish = callee_branch(world, monkeypatch)
    monkeypatch.setattr(store, "predates_failover", lambda bqual: True)
    world.apply(world.session, Transactions.decide.encode(world.gtid))
    world.drop_record()
    for _ in range(2):
        assert world.run_safely(recover_gen(store, world.agent))
    assert world.agent.counters == {"heuristics": 1}
    world.apply(
        world.agent_session, Transactions.heuristic.encode(world.gtid, bqual, Finish.HEURISTIC_COMMIT.value, "ada")
    )
    world.run_safely(recover_gen(store, world.agent))
    finish.assert_called_once_with(commit=True)


def test_a_sweep_leaves_an_unverified_branch_to_its_process_while_that_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a failover, only the process that prepared a branch can prove that it has committed."""
    world = CommitWorld(Choices())
    store = world.stores[0]
    monkeypatch.setattr(store, "finish", lambda *_: Finish.UNVERIFIED)
    listed = [(store.name, process_name_of(world.session), b"branch")]
    world.apply(world.session, Transactions.decide.encode(world.gtid, participants=listed))
    seen = {(world.gtid, b"branch")}
    world.run_safely(sweep_gen({store.name: store}, "agent", seen, world.agent))
    assert world.heuristics() == {}
    world.crash()
    world.run_safely(sweep_gen({store.name: store}, "agent", seen, world.agent))
    assert world.heuristics() == {b"branch": Finish.UNVERIFIED}


class BusyResource(ModelResource):
    """A resource with one stuck branch. `finish` always fails for whichever branch was passed to it first."""

    def __init__(self, world: CommitWorld, name: str) -> None:
        super().__init__(world, name)
        self.held: bytes | None = None

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        if self.held is None or self.held == branch.bqual:
            self.held = branch.bqual
            raise OSError("its connection still has it")
        return super().finish(branch, commit)


def test_a_branch_that_cannot_be_finished_does_not_block_the_others() -> None:
    world = CommitWorld(Choices())
    store = BusyResource(world, "orders")
    for _ in range(2):
        world.enlist(store).state = "prepared"
    participants = [(store.name, "n1", bqual) for bqual in store.branches]
    world.apply(world.session, Transactions.decide.encode(world.gtid, world.tx.deadline_ms, participants=participants))
    in_doubt = world.run_safely(recover_gen(store, world.agent))
    assert (world.agent.counters["recovered"], len(in_doubt)) == (1, 1)
    assert in_doubt[0].branch.bqual == store.held
    assert "its connection still has it" in in_doubt[0].why
    pending = frozenset((world.gtid, bqual) for bqual in store.branches)
    store.held = None
    world.run_safely(sweep_gen({store.name: store}, "n1", pending, world.agent))
    assert sorted(branch.state for branch in store.branches.values()) == ["committed", "prepared"]
    store.held = b""
    assert world.run_safely(recover_gen(store, world.agent)) == []
    assert [branch.state for branch in store.branches.values()] == ["committed", "committed"]


def test_recovery_records_a_branch_that_was_rolled_back_against_the_decision(monkeypatch: pytest.MonkeyPatch) -> None:
    world = CommitWorld(Choices())
    branch = world.enlist(store := world.stores[0])
    branch.prepare()
    world.apply(world.session, Transactions.decide.encode(world.gtid, participants=[(store.name, "n1", branch.bqual)]))
    monkeypatch.setattr(store, "finish", lambda *_: Finish.HEURISTIC_ROLLBACK)
    in_doubt = world.run_safely(recover_gen(store, world.agent))
    assert (world.agent.counters, in_doubt) == ({"heuristics": 1}, [])
    assert world.heuristics() == {branch.bqual: Finish.HEURISTIC_ROLLBACK}


def test_a_background_rollback_records_a_branch_that_was_committed_by_hand(monkeypatch: pytest.MonkeyPatch) -> None:
    world = CommitWorld(Choices())
    branch = world.enlist(world.stores[0])
    monkeypatch.setattr(branch, "rollback", Mock(side_effect=BranchHeuristic(Finish.HEURISTIC_COMMIT, "committed")))
    assert world.run_safely(
        retry_unfinished_gen(Unfinished(world.gtid, False, tuple(world.tx.participants)), world.agent)
    )
    assert world.heuristics() == {branch.bqual: Finish.HEURISTIC_COMMIT}


def test_recovery_does_not_retry_after_its_node_has_stopped() -> None:
    world = CommitWorld(Choices())
    branch = world.enlist(world.stores[0])
    branch.prepare()
    operation = retry_unfinished_gen(Unfinished(world.gtid, None, tuple(world.tx.participants)), world.agent)
    next(operation)
    with pytest.raises(UsageError, match="closed"):
        operation.throw(UsageError("the cluster object is closed"))
    assert branch.state == "prepared"


def test_an_outcome_before_the_horizon_is_never_presumed() -> None:
    """The log may have forgotten how a very old transaction ended, so only an operator can resolve its branches."""
    world = CommitWorld(Choices())
    branch = world.enlist(world.stores[0])
    branch.state = "prepared"
    world.driver.machine.kind(Transactions).horizon_ms = mint_ms_of(world.gtid) + 1
    in_doubt = world.run_safely(recover_gen(world.stores[0], world.agent))
    assert [found.branch.bqual for found in in_doubt] == [branch.bqual]
    assert (world.agent.counters, branch.state) == ({}, "prepared")


@pytest.mark.parametrize(
    ("ending", "state"), [(Finish.HEURISTIC_COMMIT, "committed"), (Finish.HEURISTIC_ROLLBACK, "rolled back")]
)
def test_an_operators_record_finishes_a_branch_whose_outcome_is_lost(ending: Finish, state: str) -> None:
    """An operator can record an outcome in the log. That is the only manual way to finish a service's branch."""
    world = CommitWorld(Choices())
    branches = [world.enlist(world.stores[0]) for _ in range(2)]
    for branch in branches:
        branch.state = "prepared"
    world.driver.run(world.agent_session, Transactions.skip.encode(mint_ms_of(world.gtid) + 1))
    if ending is Finish.HEURISTIC_COMMIT:
        world.outcome = TxStatus.COMMITTED  # the lost log had decided to commit
    world.driver.run(
        world.agent_session, Transactions.heuristic.encode(world.gtid, branches[0].bqual, ending.value, "people")
    )
    in_doubt = world.run_safely(recover_gen(world.stores[0], world.agent))
    assert (world.agent.counters["recovered"], len(in_doubt)) == (1, 1)
    assert [branch.state for branch in branches] == [state, "prepared"]


@pytest.mark.parametrize("lifetime_ms", [50, 600_000])
def test_a_branch_of_a_live_initiator_expires_even_in_an_idle_cluster(lifetime_ms: int) -> None:
    """
    Recovery must compare a branch's deadline with the current time.

    The timestamp of the last log entry is no substitute, because an idle cluster writes no new entries.
    """
    world = CommitWorld(Choices(), Limits(tx_lifetime_ms=lifetime_ms))
    branch = world.enlist(world.stores[0])
    branch.state = "prepared"
    world.driver.now_ms += lifetime_ms
    in_doubt = world.run_safely(recover_gen(world.stores[0], world.agent))
    assert [found.why for found in in_doubt] == ["not decided yet, and its initiator is alive"]
    world.driver.now_ms += 1
    in_doubt = world.run_safely(recover_gen(world.stores[0], world.agent))
    assert (world.agent.counters["recovered"], in_doubt, branch.state) == (1, [], "rolled back")


class NoOpHandler:
    """A handler that stores nothing, and fails the test if it is asked to commit."""

    def prepare(self, work: object) -> bytes | None:
        return b"redo"

    def restore(self, redo: bytes) -> None:
        pass

    def commit(self, redo: bytes) -> None:
        raise AssertionError("the handler was asked to commit without a decision")

    def abort(self, redo: bytes) -> None:
        pass


def test_a_prepared_branch_in_a_journal_waits_for_its_own_deadline_only() -> None:
    """The journal stores the deadline, so a restarted service need not wait for the maximum transaction lifetime."""
    world = CommitWorld(Choices())
    resource = JournalResource("stock", MemoryJournal(id=b"j"), NoOpHandler())
    deadline_ms = world.tx.deadline_ms
    branch = JournalBranch(resource, world.gtid, world.tx.name_branch(resource.tag), deadline_ms, None)
    branch.prepare()
    world.driver.now_ms = deadline_ms
    assert len(world.run_safely(recover_gen(resource, world.agent))) == 1
    world.driver.now_ms = deadline_ms + 1
    assert world.run_safely(recover_gen(resource, world.agent)) == []
    assert world.agent.counters["recovered"] == 1
    assert resource.prepared() == []


def test_an_interrupted_one_phase_commit_is_not_resolved_in_the_log() -> None:
    """The log has no record of a one-phase commit and would answer "aborted", even if the branch committed."""
    world = CommitWorld(Choices())
    world.enlist(world.stores[0])
    operation = commit_gen(world.tx, world.context)
    next(operation)  # waits for the commit
    operation.close()
    (left,) = world.unfinished
    assert world.run_safely(retry_unfinished_gen(left, world.agent))
    assert world.outcome == TxStatus.NONE
    assert world.tx.state is State.UNKNOWN


def test_a_read_only_branch_is_not_told_to_commit() -> None:
    world = CommitWorld(Choices())
    branches = [world.enlist(store) for store in world.stores]
    participants = tuple(world.tx.participants)
    participants[0].read_vote(Success(branches[0].prepare()))
    branches[1].state = "read-only"
    prepared = participants[0].prepared
    world.apply(world.session, Transactions.decide.encode(world.gtid, world.tx.deadline_ms, participants=prepared))
    unfinished = Unfinished(world.gtid, None, participants)
    assert world.run_safely(retry_unfinished_gen(unfinished, world.agent))
    assert [branch.state for branch in branches] == ["committed", "read-only"]
    assert not branches[1].was_asked_to_commit


def test_a_running_callee_removes_its_own_finished_listener() -> None:
    """
    A service must remove its own listener from the log, because the caller may die before doing so.

    A listener is an empty branch that tells the service how a transaction ended. Recovery on other nodes leaves the
    listener alone as long as the service is running.
    """
    world = CommitWorld(Choices())
    bqual = Listener(BranchName(LISTENERS.tag, b"n2", 1).pack(), world.session).bqual
    world.apply(world.session, Transactions.decide.encode(world.gtid, participants=[(LISTENERS.name, "n2", bqual)]))
    seen = {(world.gtid, bqual)}
    world.run_safely(sweep_gen({}, "n1", seen, world.agent))
    assert world.forgotten == []
    world.run_safely(sweep_gen({}, "n2", seen, world.agent))
    assert world.forgotten == [(world.gtid, bqual)]
