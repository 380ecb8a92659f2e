"""Check that a service does its work at most once, even when messages are lost, delayed, duplicated or reordered."""

from __future__ import annotations

from contextlib import nullcontext
from enum import Enum, auto
from typing import Any, assert_never
from unittest.mock import Mock

import pytest

from coordlib.config.model import TRANSACTION_TIMEOUT_MS_MAX
from coordlib.errors import (
    CallLost,
    CallTimeout,
    CoordError,
    ServiceUnreachable,
    StorageFailed,
    TransactionAborted,
    TransactionOutcomeUnknown,
    UsageError,
)
from coordlib.machine.transaction_replies import TxStatus
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import Do, Failure, OpGen, Request, Step, Success
from coordlib.txn.branches import Finish
from coordlib.txn.commit import commit_gen
from coordlib.txn.gtid import join_gtid, node_tag
from coordlib.txn.journal import JournalState, MemoryJournal
from coordlib.txn.journal_resource import JournalBranch, JournalResource
from coordlib.txn.recovery import recover_gen
from coordlib.txn.remote_participant import RemoteParticipant
from coordlib.txn.service import (
    EXECUTION_MIN,
    ServiceCall,
    ServiceReply,
    Status,
    Verb,
    decode_service_call,
    decode_service_reply,
)
from coordlib.txn.service_branches import ServiceBranches
from coordlib.txn.service_endings import KEEP_MS
from coordlib.txn.service_record import ServiceBranch
from coordlib.txn.transaction import CommitResult
from coordlib.txn.work import BRANCHES_MAX
from coordlib.wire.messages import RequestKind
from tests.support.harnesses.commit import (
    Arrival,
    Choices,
    CommitWorld,
    Crashed,
    FinishFault,
    ModelBranch,
    PrepareFault,
    explore,
)


class CallFault(Enum):
    """What happens when the initiator sends a message to a service."""

    NONE = auto()
    REPLY_LOST = auto()
    DELAYED = auto()
    NO_ROUTE = auto()
    DUPLICATED = auto()  # the message is answered, and a copy arrives later
    HOST_RESTARTS = auto()
    DISCONNECTED_AFTER_ARRIVAL = auto()
    DISCONNECTED_IN_TRANSIT = auto()


class ServiceInterference(Enum):
    """What happens between two steps of an initiator that calls services."""

    NONE = auto()
    INITIATOR_CRASHES = auto()
    DELAYED_CALL_ARRIVES = auto()
    SERVICES_INQUIRE = auto()
    DEADLINE_PASSES = auto()
    DELAYED_COMMAND_ARRIVES = auto()


class Shelf:
    """A service handler that reserves items at prepare and sells them at commit. `sold` survives a restart."""

    def __init__(self, sold: list[bytes]) -> None:
        self.reserved: set[bytes] = set()
        self.sold = sold

    def prepare(self, branch: object) -> bytes | None:
        assert isinstance(branch, ServiceBranch)
        pieces: list[bytes] = branch.notes.get("pieces", [])
        if not pieces:
            return None
        self.reserved.add(b"".join(pieces))
        return b"".join(pieces)

    def restore(self, redo: bytes) -> None:
        self.reserved.add(redo)

    def commit(self, redo: bytes) -> None:
        if redo not in self.sold:
            self.sold.append(redo)
        self.reserved.discard(redo)

    def abort(self, redo: bytes) -> None:
        assert redo not in self.sold
        self.reserved.discard(redo)


class ServiceHost:
    """A restartable process that hosts a service."""

    def __init__(self, world: ServiceWorld, name: str) -> None:
        self.world = world
        self.name = name
        self.journal = MemoryJournal()
        self.sold: list[bytes] = []
        self.session = 0
        self.start()

    def start(self) -> None:
        self.session += 1
        self.shelf = Shelf(self.sold)
        self.resource = JournalResource(self.name, self.journal, self.shelf)
        self.resource.start()
        self.service_branches = ServiceBranches(self.name, node_tag(self.name), self.world.agent, nullcontext())

    def execute(self, branch: ServiceBranch, operation: str, payload: bytes) -> Do:
        def run() -> bytes:
            if operation == "fail":
                raise ValueError("no such piece")
            pieces = branch.notes.setdefault("pieces", [])
            if not branch.participants:
                bqual = branch.name_branch(self.resource.tag)
                branch.enlist(JournalBranch(self.resource, branch.gtid, bqual, branch.deadline_ms, branch))
            pieces.append(payload)
            return b"ok"

        return Do(run)

    def answer(self, body: bytes) -> bytes:
        call = decode_service_call(body)
        answer = self.world.run_safely(self.service_branches.handle_gen(call, 5000, self.execute))
        assert isinstance(answer, ServiceReply)
        return answer.encode()


class ServiceWorld(CommitWorld):
    """A simulated transaction setup with two services, which the initiator calls over a faulty network."""

    def __init__(self, choices: Choices) -> None:
        super().__init__(choices)
        self.hosts = {name: ServiceHost(self, name) for name in ("shelf", "till")}
        self.delayed_calls: list[tuple[ServiceHost, int, bytes]] = []

    def host_of(self, target: int) -> ServiceHost:
        return list(self.hosts.values())[target]

    def join(self, name: str) -> RemoteParticipant:
        target = list(self.hosts).index(name)
        participant = RemoteParticipant(name, target, self.gtid, target, self.tx.deadline_ms)
        self.tx.participants.append(participant)
        return participant

    def perform(self, step: Step, with_faults: bool) -> Any:
        if not isinstance(step, Request) or step.kind != RequestKind.CALL:
            return super().perform(step, with_faults)
        host = self.host_of(step.target)
        fault = self.choices.choose(CallFault) if with_faults else CallFault.NONE
        match fault:
            case CallFault.NONE:
                return host.answer(step.body)
            case CallFault.REPLY_LOST:
                host.answer(step.body)
                raise CallTimeout("the answer was lost")
            case CallFault.DELAYED:
                self._delay(host, step.body)
                raise CallTimeout("the call is still in transit")
            case CallFault.NO_ROUTE:
                raise ServiceUnreachable("no route to the service")
            case CallFault.DUPLICATED:
                self._delay(host, step.body)
                return host.answer(step.body)
            case CallFault.HOST_RESTARTS:
                host.start()
                raise ServiceUnreachable("that session has ended")
            case CallFault.DISCONNECTED_AFTER_ARRIVAL:
                host.answer(step.body)
                raise CallLost("the connection broke after the call had arrived")
            case CallFault.DISCONNECTED_IN_TRANSIT:
                self._delay(host, step.body)
                raise CallLost("the connection broke, but the call may still arrive")
            case unhandled:
                assert_never(unhandled)

    def _delay(self, host: ServiceHost, body: bytes) -> None:
        self.delayed_calls.append((host, host.session, body))

    def interleave(self) -> None:
        """Let another event, such as a crash or a late message, happen before the initiator's next step."""
        match self.choices.choose(ServiceInterference):
            case ServiceInterference.NONE:
                pass
            case ServiceInterference.INITIATOR_CRASHES:
                self.crash()
                raise Crashed
            case ServiceInterference.DELAYED_CALL_ARRIVES:
                if self.delayed_calls:
                    self.deliver_delayed_call()
            case ServiceInterference.SERVICES_INQUIRE:
                self.driver.now_ms += 1500
                self.inquire()
            case ServiceInterference.DEADLINE_PASSES:
                if not self.is_overdue:
                    self.pass_deadline()
                    self.inquire()
            case ServiceInterference.DELAYED_COMMAND_ARRIVES:
                if self.delayed_commands:
                    self.apply_delayed_command()
            case unhandled:
                assert_never(unhandled)

    def deliver_delayed_call(self) -> None:
        host, session, body = self.delayed_calls.pop(0)
        if host.session == session:
            host.answer(body)

    def inquire(self) -> None:
        """
        Run each service's periodic tasks.

        The service checks that its callers are alive. If a branch has waited too long, the service asks the log how the
        transaction ended.
        """
        for host in self.hosts.values():
            self.run_safely(host.service_branches.check_callers_gen(host.service_branches.callers_to_check()))
            for branch in host.service_branches.due():
                self.run_safely(host.service_branches.inquire_gen(branch))

    def settle(self) -> None:
        if self.choices.choose(Arrival) is Arrival.BEFORE_RECOVERY:
            self._deliver_all()
        super().settle()
        self._deliver_all()
        for _ in range(3):
            self.driver.now_ms += 10_000
            self.inquire()
        for host in self.hosts.values():
            in_doubt = self.run_safely(recover_gen(host.resource, self.agent))
            assert not in_doubt
            host.resource.redeliver_outcomes()
        self.apply(self.agent_session, Transactions.forget.encode(self.forgotten))

    def _deliver_all(self) -> None:
        while self.delayed_calls:
            self.deliver_delayed_call()


def order_gen(world: ServiceWorld, names: list[str]) -> OpGen[CommitResult]:
    """Call each named service and then commit, as an application would. A failed call dooms the transaction."""
    for name in names:
        participant = world.join(name)
        for piece in (b"ab",) if len(names) > 1 else (b"a", b"b"):
            answer = decode_service_reply((yield participant.call("take", piece, world.tx.expires_ms)))
            if answer.status != Status.RETURNED:
                world.tx.doomed = "a call failed"
    return (yield from commit_gen(world.tx, world.context))


def run_scenario(world: ServiceWorld, names: list[str]) -> CommitResult | CoordError | None:
    try:
        result: CommitResult = world.run(order_gen(world, names))
    except Crashed:
        return None
    except CoordError as error:
        return error
    return result


@pytest.mark.parametrize("names", [["shelf", "till"], ["shelf"]])
@pytest.mark.slow
def test_services_do_their_work_once_or_not_at_all(names: list[str]) -> None:
    """
    If the transaction commits, every service must apply its changes exactly once. Otherwise, none may apply them.

    This test covers invariants T2, T3 and T7 in docs/internals/transaction-protocol.md.
    """
    seen: dict[str, int] = {}

    def scenario(choices: Choices) -> None:
        world = ServiceWorld(choices)
        if len(names) == 1:
            world.write()
        result = run_scenario(world, names)
        world.settle()
        seen[type(result).__name__] = seen.get(type(result).__name__, 0) + 1
        sold = [world.hosts[name].sold for name in names]
        assert all(found in ([], [b"ab"]) for found in sold)
        assert all(found == sold[0] for found in sold)
        is_committed = sold[0] == [b"ab"]
        assert is_committed == world.is_decided()
        for host in world.hosts.values():
            assert host.shelf.reserved == set()
            assert host.service_branches.live == {}
            assert host.journal.records(host.name) == []
        if isinstance(result, CommitResult):
            assert is_committed
        elif isinstance(result, TransactionAborted):
            assert not is_committed

    assert explore(scenario, faults_max=2) > 500
    assert {"CommitResult", "TransactionAborted", "NoneType"} <= set(seen)


@pytest.mark.slow
def test_a_single_service_commits_in_one_phase_without_a_log_entry() -> None:
    def scenario(choices: Choices) -> None:
        world = ServiceWorld(choices)
        result = run_scenario(world, ["shelf"])
        if isinstance(result, CommitResult):
            assert world.counters.get("log_entries", 0) == 0
        world.settle()
        host = world.hosts["shelf"]
        assert host.sold in ([], [b"ab"])
        assert (host.shelf.reserved, host.service_branches.live) == (set(), {})
        if isinstance(result, CommitResult):
            assert host.sold == [b"ab"]
        elif isinstance(result, TransactionAborted):
            assert host.sold == []

    assert explore(scenario, faults_max=2) > 100


@pytest.fixture
def world() -> ServiceWorld:
    return ServiceWorld(Choices())


def ask(world: ServiceWorld, call: ServiceCall) -> ServiceReply:
    return decode_service_reply(world.hosts["shelf"].answer(call.encode()))


def call(verb: Verb, seq: int, gtid: bytes = b"g" * 16, operation: str = "take") -> ServiceCall:
    return ServiceCall(verb, "shelf", gtid, 0, seq, 9000, operation, b"a")


def test_a_late_prepare_after_an_abort_is_refused(world: ServiceWorld) -> None:
    assert ask(world, call(Verb.ABORT, 0)).status == Status.ENDED
    assert ask(world, call(Verb.CALL, 1)).status == Status.REFUSED
    assert ask(world, call(Verb.PREPARE, 2)).status == Status.NO
    assert ask(world, call(Verb.COMMIT, 2)).status == Status.REFUSED
    assert world.hosts["shelf"].service_branches.live == {}


def test_a_repeated_call_gets_the_same_reply(world: ServiceWorld) -> None:
    assert ask(world, call(Verb.CALL, 2)).status == Status.REFUSED
    first = ask(world, call(Verb.CALL, 1))
    assert ask(world, call(Verb.CALL, 1)) == first
    assert ask(world, call(Verb.PREPARE, 3)).status == Status.REFUSED
    vote = ask(world, call(Verb.PREPARE, 2))
    assert vote.status == Status.VOTED
    assert ask(world, call(Verb.PREPARE, 2)) == vote
    assert ask(world, call(Verb.CALL, 3)).status == Status.REFUSED
    assert ask(world, call(Verb.COMMIT, 2)).status == Status.ENDED
    assert ask(world, call(Verb.COMMIT, 2)).status == Status.ENDED
    assert ask(world, call(Verb.ABORT, 2)).status == Status.REFUSED
    assert world.hosts["shelf"].sold == [b"a"]


def test_a_duplicate_execution_rolls_back_even_if_the_log_then_drops_its_record(world: ServiceWorld) -> None:
    for seq, verb in enumerate([Verb.CALL, Verb.PREPARE], start=1):
        ask(world, call(verb, seq, world.gtid)._replace(branch_number=EXECUTION_MIN))
    shelf = world.hosts["shelf"].shelf
    assert shelf.reserved
    world.apply(world.session, Transactions.decide.encode(world.gtid))
    world.after_query = world.drop_record
    world.driver.now_ms += 1500
    world.inquire()
    assert not shelf.reserved
    assert not shelf.sold


def test_commit_without_prepare_is_refused(world: ServiceWorld) -> None:
    ask(world, call(Verb.CALL, 1))
    assert ask(world, call(Verb.COMMIT, 1)).status == Status.REFUSED
    assert world.hosts["shelf"].sold == []


def test_a_call_with_the_branch_number_of_another_service_is_refused(world: ServiceWorld) -> None:
    ask(world, call(Verb.CALL, 1))
    reply = ask(world, call(Verb.CALL, 2)._replace(service="till"))
    assert reply == ServiceReply(Status.REFUSED, "another service has this branch number")
    assert ask(world, call(Verb.COMMIT_1P, 2)).status == Status.ENDED
    assert world.hosts["shelf"].sold == [b"a"]


def test_a_journal_failure_during_a_one_phase_commit_leaves_the_outcome_unknown(
    world: ServiceWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A write that reports an error may still have reached the disk."""
    host = world.hosts["shelf"]
    monkeypatch.setattr(host.journal, "decide", Mock(side_effect=StorageFailed("fsync failed")))
    with pytest.raises(TransactionOutcomeUnknown, match="did not confirm the commit"):
        world.run(order_gen(world, ["shelf"]))
    assert (host.service_branches.live, host.sold) == ({}, [])


def test_a_service_records_a_heuristic_outcome_that_it_finds_after_asking_the_log(world: ServiceWorld) -> None:
    host = world.hosts["shelf"]
    ask(world, call(Verb.CALL, 1, world.gtid))
    ((_, _, bqual),) = ask(world, call(Verb.PREPARE, 2, world.gtid)).payload
    host.journal.decide(world.gtid, bqual, JournalState.ABORTED)
    world.apply(world.session, Transactions.decide.encode(world.gtid))
    world.driver.now_ms += 2000
    world.inquire()
    assert world.heuristics() == {bqual: Finish.HEURISTIC_ROLLBACK}
    assert (host.service_branches.live, host.sold) == ({}, [])


def test_a_repeated_commit_still_reports_a_heuristic_outcome(world: ServiceWorld) -> None:
    ask(world, call(Verb.CALL, 1, world.gtid))
    ((_, _, bqual),) = ask(world, call(Verb.PREPARE, 2, world.gtid)).payload
    world.hosts["shelf"].journal.decide(world.gtid, bqual, JournalState.ABORTED)
    for _ in range(2):
        assert ask(world, call(Verb.COMMIT, 2, world.gtid)).payload == [[], [[bqual, Finish.HEURISTIC_ROLLBACK.value]]]


def test_a_read_only_vote_that_is_too_large_to_send_becomes_a_no(world: ServiceWorld) -> None:
    branches = world.hosts["shelf"].service_branches
    branches.add(branch := ServiceBranch(call(Verb.CALL, 1), "shelf", b"nt", world.tx.expires_ms))
    vote = world.run_safely(branches.vote_gen(branch, "", lambda reply: "too large"))
    assert (vote, branches.live) == (ServiceReply(Status.NO, "too large"), {})


def test_a_service_reports_a_missing_vote_even_if_its_handler_ignores_the_error(world: ServiceWorld) -> None:
    def execute(branch: ServiceBranch, operation: str, payload: bytes) -> Do:
        branch.missing_vote_reason = "billing did not vote"
        return Do(lambda: b"ok")

    unsure = ServiceReply(Status.UNSURE, "billing did not vote")
    assert (
        world.run_safely(world.hosts["shelf"].service_branches.handle_gen(call(Verb.CALL, 1), 5000, execute)) == unsure
    )
    assert ask(world, call(Verb.PREPARE, 2)) == unsure


def test_a_handler_that_raised_votes_no(world: ServiceWorld) -> None:
    """A caller that ignores the error must not be able to commit half of an operation."""
    ask(world, call(Verb.CALL, 1))
    answer = ask(world, call(Verb.CALL, 2, operation="fail"))
    assert (answer.status, answer.payload[:2]) == (Status.RAISED, ["ValueError", "no such piece"])
    assert ask(world, call(Verb.PREPARE, 3)).status == Status.NO
    assert world.hosts["shelf"].shelf.reserved == set()


def test_an_unprepared_branch_rolls_back_at_its_timeout(world: ServiceWorld) -> None:
    ask(world, call(Verb.CALL, 1, world.gtid))
    world.driver.now_ms += 2000
    world.inquire()
    assert len(world.hosts["shelf"].service_branches.live) == 1
    world.driver.now_ms += 5001
    world.inquire()
    assert world.hosts["shelf"].service_branches.live == {}
    for verb in (Verb.PREPARE, Verb.COMMIT_1P):
        assert ask(world, call(verb, 2, world.gtid)).status == Status.NO


def test_a_branch_that_prepares_while_its_caller_is_being_checked_waits_for_the_decision(world: ServiceWorld) -> None:
    host = world.hosts["shelf"]
    ask(world, call(Verb.CALL, 1, world.gtid))
    world.driver.now_ms += 2000
    sessions = host.service_branches.callers_to_check()
    assert ask(world, call(Verb.PREPARE, 2, world.gtid)).status == Status.VOTED
    world.apply(world.session, Transactions.decide.encode(world.gtid))
    world.crash()
    assert world.run_safely(host.service_branches.check_callers_gen(sessions))
    world.driver.now_ms += 2000
    world.inquire()
    assert host.sold == [b"a"]


def test_an_abort_that_arrives_while_a_branch_asks_for_its_outcome_is_not_lost(world: ServiceWorld) -> None:
    """
    The branch must remember an ABORT that arrives while it is busy, because the message may not be sent again.

    Asking the log would not help: the log has no record of the abort while the initiator is alive.
    """
    host = world.hosts["shelf"]
    ask(world, call(Verb.CALL, 1, world.gtid)._replace(deadline_ms=world.tx.deadline_ms))
    assert ask(world, call(Verb.PREPARE, 2, world.gtid)).status == Status.VOTED
    world.driver.now_ms += 1000
    (branch,) = host.service_branches.due()
    assert ask(world, call(Verb.ABORT, 2, world.gtid)).status == Status.BUSY
    world.run_safely(host.service_branches.inquire_gen(branch))
    assert (host.service_branches.live, host.shelf.reserved, host.sold) == ({}, set(), [])


def test_an_interrupted_prepare_does_not_run_again(world: ServiceWorld) -> None:
    ask(world, call(Verb.CALL, 1))
    interrupted = world.hosts["shelf"].service_branches.handle_gen(
        call(Verb.PREPARE, 2), 5000, world.hosts["shelf"].execute
    )
    next(interrupted)
    with pytest.raises(SystemExit):
        interrupted.throw(SystemExit())
    assert ask(world, call(Verb.PREPARE, 2)).status == Status.NO


@pytest.mark.parametrize("is_direct", [True, False], ids=["called by the initiator", "called by a service"])
def test_a_branch_that_votes_no_but_stays_prepared_is_recovered_by_the_deadline(
    world: ServiceWorld, is_direct: bool
) -> None:
    first = ServiceCall(Verb.CALL, "shelf", world.gtid, 0 if is_direct else EXECUTION_MIN, 1, world.tx.deadline_ms)
    ask(world, first)
    (branch,) = world.hosts["shelf"].service_branches.live.values()
    store = world.stores[0]
    branch.enlist(stranded := ModelBranch(world, store, branch.name_branch(store.tag)))
    world.choices = Choices([PrepareFault.REPLY_LOST, FinishFault.REQUEST_LOST], faults_max=2)
    assert ask(world, first._replace(verb=Verb.PREPARE, seq=2)).status == Status.NO
    assert stranded.state == "prepared"
    if not is_direct:
        assert world.outcome == TxStatus.NONE  # another execution may still commit

    world.driver.now_ms = world.tx.deadline_ms + 1
    assert world.run_safely(recover_gen(store, world.agent)) == []
    assert [each.state for each in store.branches.values()] == ["rolled back"]


def test_prepare_is_resent_only_until_the_timeout(world: ServiceWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    world.join("shelf")
    world.write()
    monkeypatch.setattr(ServiceHost, "answer", lambda *_: ServiceReply(Status.BUSY).encode())
    with pytest.raises(TransactionAborted, match="did not vote in time"):
        world.run_safely(commit_gen(world.tx, world.context))


def test_a_prepared_branch_does_not_wait_for_a_silent_initiator_after_the_deadline(world: ServiceWorld) -> None:
    host = world.hosts["shelf"]
    gtid = world.gtid
    ask(world, call(Verb.CALL, 1, gtid))
    assert ask(world, call(Verb.PREPARE, 2, gtid)).status == Status.VOTED
    world.driver.now_ms = 9000  # the deadline
    world.inquire()
    assert len(host.service_branches.live) == 1
    world.driver.now_ms += 5000
    world.inquire()
    assert (host.service_branches.live, host.shelf.reserved) == ({}, set())
    assert world.driver.ask(Transactions.state.encode(gtid))[0] == TxStatus.ABORTED


def test_a_forgotten_branch_never_begins_again() -> None:
    """
    A delayed duplicate of a call must not restart a finished transaction.

    A service remembers only a limited number of finished transactions, so it may not recognise the duplicate. It
    therefore refuses an unknown transaction unless that transaction is newer than every forgotten one.
    """
    world = ServiceWorld(Choices())
    host = world.hosts["shelf"]
    host.service_branches = ServiceBranches("shelf", b"nt", world.agent, nullcontext(), ended_max=2)
    gtids = [join_gtid(1000 + number, 1, 0) for number in range(7)]
    for gtid in gtids[:5]:
        assert ask(world, call(Verb.CALL, 1, gtid)).status == Status.RETURNED
    for number in (0, 4, 1, 2, 3):
        assert ask(world, call(Verb.COMMIT_1P, 2, gtids[number])).status == Status.ENDED
    assert [ask(world, call(Verb.COMMIT_1P, 2, gtid)).status for gtid in gtids[:5]] == [
        *[Status.REFUSED] * 2,
        *[Status.ENDED] * 2,
        Status.REFUSED,
    ]
    for gtid in gtids[:5]:
        assert ask(world, call(Verb.CALL, 1, gtid)).status == Status.REFUSED
    assert ask(world, call(Verb.CALL, 1, gtids[5])).status == Status.RETURNED


DAY_MS = 86_400_000


def commit_one_call(world: ServiceWorld, gtid: bytes) -> None:
    assert ask(world, call(Verb.CALL, 1, gtid)).status == Status.RETURNED
    assert ask(world, call(Verb.COMMIT_1P, 2, gtid)).status == Status.ENDED


def poll_for(world: ServiceWorld, duration_ms: int) -> int:
    """Let time pass while polling as the agent does, and return the number of branches that were forgotten."""
    count = 0
    for _ in range(duration_ms // 1000):
        world.driver.now_ms += 1000
        count += world.hosts["shelf"].service_branches.forget_old()
    return count


@pytest.mark.parametrize("jump_ms", [0, DAY_MS, -DAY_MS])
def test_a_branch_is_remembered_for_the_longest_timeout_even_if_clocks_jump(world: ServiceWorld, jump_ms: int) -> None:
    slow, quick, after_a_jump = (join_gtid(mint_ms, 1, 0) for mint_ms in (1000, 1001, DAY_MS))
    poll_for(world, KEEP_MS)
    commit_one_call(world, quick)
    commit_one_call(world, after_a_jump)
    world.driver.now_ms += jump_ms
    assert poll_for(world, TRANSACTION_TIMEOUT_MS_MAX) == 0
    assert ask(world, call(Verb.COMMIT_1P, 2, quick)).status == Status.ENDED
    commit_one_call(world, slow)
    assert poll_for(world, KEEP_MS // 2) == 2
    assert ask(world, call(Verb.CALL, 1, quick)).status == Status.REFUSED


def test_forgetting_refuses_no_caller_whose_clock_is_behind_that_of_another(world: ServiceWorld) -> None:
    for counter in range(2):
        commit_one_call(world, join_gtid(DAY_MS, 1, counter))
        commit_one_call(world, join_gtid(1000, 2, counter))
        assert poll_for(world, 2 * KEEP_MS) == 2


def test_a_branch_never_begins_again_after_its_session_is_forgotten_too(world: ServiceWorld) -> None:
    world.hosts["shelf"].service_branches = ServiceBranches("shelf", b"nt", world.agent, nullcontext(), ended_max=2)
    gtids = [join_gtid(1000 - session, session, 0) for session in range(1, 5)]
    for gtid in gtids:
        commit_one_call(world, gtid)
    poll_for(world, 2 * KEEP_MS)
    assert {ask(world, call(Verb.CALL, 1, gtid)).status for gtid in gtids} == {Status.REFUSED}


def test_the_number_of_live_branches_is_limited(world: ServiceWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordlib.txn.service_branches.LIVE_MAX", 2)
    gtids = [join_gtid(1000 + number, 1, 0) for number in range(3)]
    for gtid in gtids[:2]:
        assert ask(world, call(Verb.CALL, 1, gtid)).status == Status.RETURNED
    assert ask(world, call(Verb.CALL, 1, gtids[2])).status == Status.REFUSED
    assert ask(world, call(Verb.CALL, 2, gtids[0])).status == Status.RETURNED
    assert ask(world, call(Verb.COMMIT_1P, 3, gtids[0])).status == Status.ENDED
    assert ask(world, call(Verb.CALL, 1, gtids[2])).status == Status.RETURNED


def test_a_service_has_at_most_eight_branches_in_one_transaction() -> None:
    branch = ServiceBranch(call(Verb.CALL, 1), "shelf", b"nt", 0)
    assert len({branch.name_branch(b"12345") for _ in range(BRANCHES_MAX // 8)}) == 8
    with pytest.raises(UsageError, match="at most 8"):
        branch.name_branch(b"12345")


@pytest.mark.parametrize("is_committed", [True, False])
def test_a_branch_that_knows_its_outcome_retries_until_its_resource_is_back(
    world: ServiceWorld, is_committed: bool
) -> None:
    shelf = world.hosts["shelf"].shelf
    method = "commit" if is_committed else "abort"
    finish = getattr(shelf, method)

    def fail(redo: bytes) -> None:
        raise OSError("the shelf is locked")

    ask(world, call(Verb.CALL, 1, world.gtid))
    assert ask(world, call(Verb.PREPARE, 2, world.gtid)).status == Status.VOTED
    setattr(shelf, method, fail)
    assert ask(world, call(Verb.COMMIT if is_committed else Verb.ABORT, 2, world.gtid)).status == Status.PENDING
    setattr(shelf, method, finish)
    world.driver.now_ms += 5000
    world.inquire()
    assert world.hosts["shelf"].service_branches.live == {}
    assert (shelf.sold, shelf.reserved) == ([b"a"] if is_committed else [], set())
    assert world.driver.ask(Transactions.state.encode(world.gtid))[0] == TxStatus.NONE


def test_a_branch_handles_one_call_at_a_time(world: ServiceWorld) -> None:
    host = world.hosts["shelf"]
    answers: list[ServiceReply] = []

    def execute(branch: ServiceBranch, operation: str, payload: bytes) -> Do:
        def run() -> bytes:
            answers.append(ask(world, call(Verb.CALL, 1)))
            answers.append(ask(world, call(Verb.ABORT, 1)))
            return b""

        return Do(run)

    answer = world.run_safely(host.service_branches.handle_gen(call(Verb.CALL, 1), 5000, execute))
    assert [item.status for item in answers] == [Status.BUSY, Status.BUSY]
    assert answer.status == Status.RETURNED
    assert host.service_branches.live == {}
    assert ask(world, call(Verb.PREPARE, 2)).status == Status.NO


@pytest.mark.parametrize("is_committed", [True, False])
def test_a_repeated_one_phase_commit_reports_the_real_outcome(world: ServiceWorld, is_committed: bool) -> None:
    """
    If a duplicate COMMIT_1P request arrives after the transaction has ended, the reply must give the actual outcome.

    Here, the service has two branches, so the original request falls back to two-phase commit. The transaction is then
    either committed or aborted before the duplicate arrives.
    """

    def execute(branch: ServiceBranch, operation: str, payload: bytes) -> Do:
        def run() -> bytes:
            for store in world.stores:
                branch.enlist(ModelBranch(world, store, branch.name_branch(store.tag)))
            return b""

        return Do(run)

    def send(verb: Verb, seq: int) -> ServiceReply:
        operation = participants.handle_gen(call(verb, seq, world.gtid), 5000, execute)
        answer: ServiceReply = world.run_safely(operation)
        return answer

    participants = world.hosts["shelf"].service_branches
    assert send(Verb.CALL, 1).status == Status.RETURNED
    assert send(Verb.COMMIT_1P, 2).status == Status.VOTED
    if is_committed:
        world.apply(world.session, Transactions.decide.encode(world.gtid))
    assert send(Verb.COMMIT if is_committed else Verb.ABORT, 2).status == Status.ENDED
    assert send(Verb.COMMIT_1P, 2).status == (Status.ENDED if is_committed else Status.NO)


def test_an_uncertain_outcome_stays_uncertain() -> None:
    """A one-phase commit that got no reply may have succeeded, even if the retry cannot be delivered."""
    participant = RemoteParticipant("stock", 7, b"g" * 16, 1, 0)
    participant.commit_one_phase(0)
    refused = Success(ServiceReply(Status.REFUSED, "the journal cannot be written").encode())
    assert participant.read_one_phase(refused).is_uncertain
    participant.commit_one_phase(0)
    assert participant.read_one_phase(Failure(ServiceUnreachable("nobody is there"))).is_uncertain
