"""Tests of the recovery agent, which completes interrupted transactions and removes finished branches from the log."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

import coordlib
from coordlib import cbor
from coordlib.api.base import Node, ask_gen
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.recovery.agent import FINISHING_THREADS, JOB_THREADS, RecoveryAgent
from coordlib.api.transactions.recovery.forgetting import FORGET_BATCH_MAX
from coordlib.errors import NoQuorum, SessionExpired, StorageFailed
from coordlib.machine.transaction_replies import TxStatus
from coordlib.machine.transactions import Transactions
from coordlib.node.loop import monotonic_ms
from coordlib.operations.instruments import Instruments
from coordlib.operations.request import FOREVER_MS, Do, OpGen, Request
from coordlib.txn.branches import Finish, PreparedBranch, Recoverable
from coordlib.txn.commit_context import Unfinished
from coordlib.txn.exports import LISTENERS, Listener
from coordlib.txn.gtid import BranchName, join_gtid, mint_ms_of, node_tag, resource_tag
from coordlib.txn.journal import JournalRecord, MemoryJournal, SqliteJournal
from coordlib.txn.journal_resource import Handler, JournalResource
from coordlib.txn.participants import FinishResult, Participant
from coordlib.wire.messages import RequestKind
from tests.support.clusters import SECRET
from tests.support.programs import until

AGENT_THREADS = JOB_THREADS + FINISHING_THREADS
DEAD_SESSION = 1 << 40  # no session has this number


def ask(cluster: coordlib.Cluster, kind: RequestKind, body: bytes) -> Any:
    return cluster._node.run(ask_gen(cluster._node, kind, body))


class Store(Recoverable):
    """A stub resource that has no prepared branches. Its `finish` method records each call and returns `finish_as`."""

    def __init__(self, name: str, finish_as: Finish = Finish.ALREADY) -> None:
        super().__init__(name)
        self.finish_as = finish_as
        self.finish_calls: list[tuple[bytes, bytes, bool]] = []

    def prepared(self) -> list[PreparedBranch]:
        return []

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        self.finish_calls.append((branch.gtid, branch.bqual, commit))
        return self.finish_as


class DecisionLog:
    """
    A helper that leaves unfinished transactions in the cluster for the recovery agent to find.

    Each transaction looks as if the process that began it had died right after deciding to commit.
    """

    def __init__(self, cluster: coordlib.Cluster) -> None:
        self.cluster = cluster
        self.now_ms, _, _ = ask(cluster, RequestKind.QUERY, Transactions.clock.encode())
        self._number = 0

    def commit(self, *participants: tuple[str, bytes]) -> bytes:
        self._number += 1
        gtid = join_gtid(self.now_ms, DEAD_SESSION, self._number)
        body = Transactions.decide.encode(gtid, participants=[(name, "n", bqual) for name, bqual in participants])
        assert ask(self.cluster, RequestKind.COMMAND, body)[0] == TxStatus.COMMITTED
        return gtid

    def pending(self, gtid: bytes) -> list[bytes]:
        state = ask(self.cluster, RequestKind.QUERY, Transactions.state.encode(gtid))
        return [bqual for _, _, bqual in state[5]]

    def sweep(self, resource: Store) -> None:
        """Run two sweeps of the agent: the first notices the pending branches, and the second finishes them."""
        agent = self.cluster._node.component(Coordinator).agent
        agent._thread = threading.current_thread()  # the test does the agent's work
        agent.resources[resource.name] = resource
        agent.sweep()
        assert resource.finish_calls == []
        agent.sweep()
        self.flush()

    def flush(self) -> None:
        """Wait until the agent has reported all finished branches to the cluster."""
        agent = self.cluster._node.component(Coordinator).agent
        while agent._forget_queue.branches or agent._forget_queue.is_sending:
            agent._flush_forget_queue()
            self.cluster.map("m").put("k", 1)


def bqual(name: str, number: int) -> bytes:
    return BranchName(resource_tag(name), node_tag("n"), number).pack()


@pytest.fixture
def log(cluster: coordlib.Cluster) -> DecisionLog:
    return DecisionLog(cluster)


def test_finished_branches_of_dead_initiators_are_forgotten(log: DecisionLog) -> None:
    """The cluster limits the number of unfinished transactions, so leftover records would eventually block new ones."""
    first, other = bqual("orders", 1), bqual("stock", 2)
    gtid = log.commit(("orders", first), ("stock", other))
    orders = Store("orders")
    log.sweep(orders)
    assert orders.finish_calls == [(gtid, first, True)]
    assert log.pending(gtid) == [other]  # its resource is not registered here


def test_a_reopened_journal_answers_only_for_its_own_branches(log: DecisionLog, tmp_path: Path) -> None:
    """
    Recovery must not assume that a branch has finished just because the local journal has no record of it.

    Each replica of a service has its own journal, and the branch may belong to another replica.
    """
    mine, others = SqliteJournal(tmp_path / "a.db"), SqliteJournal(tmp_path / "b.db")
    bquals = [
        BranchName(resource_tag("service:s"), node_tag("n"), number, evidence=journal.id).pack()
        for number, journal in enumerate((mine, others), 1)
    ]
    gtid = log.commit(*[("service:s", name) for name in bquals])
    resource = JournalResource("s", mine, cast(Handler, None))  # the handler has nothing to do
    agent = log.cluster._node.component(Coordinator).agent
    agent._thread = threading.current_thread()
    agent.resources[resource.name] = resource
    agent.sweep()
    agent.sweep()
    log.flush()
    assert log.pending(gtid) == bquals[1:]
    mine.close()
    others.close()


def test_a_resource_is_searched_by_one_thread_at_a_time(log: DecisionLog) -> None:
    """If two threads listed prepared branches at once, the older list could replace the newer one and hide a branch."""
    both = threading.Barrier(2)
    met: list[int] = []

    class Searched(Store):
        def prepared(self) -> list[PreparedBranch]:
            with contextlib.suppress(threading.BrokenBarrierError):
                met.append(both.wait(0.1))
            return []

    agent, orders = log.cluster._node.component(Coordinator).agent, Searched("orders")
    threads = [threading.Thread(target=agent.search, args=(orders,)) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert met == []


def test_a_sweep_tries_a_database_that_hangs_only_once(log: DecisionLog, monkeypatch: pytest.MonkeyPatch) -> None:
    class Hanging(Store):
        def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
            super().finish(branch, commit)
            raise TimeoutError

    monkeypatch.setattr("coordlib.txn.recovery_sweep.HANG_MS", 0)
    log.commit(("orders", bqual("orders", 1)), ("orders", bqual("orders", 2)))
    log.sweep(store := Hanging("orders"))
    assert len(store.finish_calls) == 1


def test_a_heuristic_outcome_is_recorded(log: DecisionLog) -> None:
    gtid = log.commit(("orders", bqual("orders", 1)))
    log.sweep(Store("orders", Finish.HEURISTIC_ROLLBACK))
    assert log.pending(gtid) == []
    state = ask(log.cluster, RequestKind.QUERY, Transactions.state.encode(gtid))
    assert [outcome for _, outcome, _, _ in state[6]] == ["heuristic-rollback"]


def test_closing_sends_the_last_batch(log: DecisionLog) -> None:
    decided = [log.commit(("orders", bqual("orders", 1))) for _ in range(3)]
    agent = log.cluster._node.component(Coordinator).agent
    agent._thread = threading.current_thread()
    agent._forget_queue._due_ms = FOREVER_MS
    for gtid in decided:
        agent.forget([(gtid, bqual("orders", 1))])
    agent.close(log.cluster._node.run, 5)
    assert not any(map(log.pending, decided))


def test_a_gtid_needs_a_session(log: DecisionLog, monkeypatch: pytest.MonkeyPatch) -> None:
    """A global transaction id (gtid) contains the session id, so that no two processes generate the same one."""
    found = iter([0, 0, 7, *[0] * 9])
    gtids, node = log.cluster._node.component(Coordinator).gtids, log.cluster._node
    view = type("View", (), {"session_id": property(lambda self: next(found))})()
    driver = SimpleNamespace(view=view, read_only_claims=None)
    monkeypatch.setattr(gtids, "_node", SimpleNamespace(driver=driver, clock=node.clock, request_timeout_ms=60_000))
    gtid, _ = node.run(gtids.mint_gen())
    assert gtid[6:14] == (7).to_bytes(8)
    monkeypatch.setattr(gtids._node, "request_timeout_ms", 0)
    with pytest.raises(NoQuorum, match="no session"):
        node.run(gtids.mint_gen())


def test_recovery_does_not_restart_a_cluster_object_whose_start_has_failed() -> None:
    """The recovery agent may already be running when start-up fails, because it starts as soon as the session opens."""
    with coordlib.local() as cluster:
        node, agent = cluster._node, RecoveryAgent(cluster._node)
        node._runtime.abort_start(node.driver)
        agent._sweep_and_reschedule()
        agent._search_and_reschedule(Store("stock"))
        assert node.current_driver is None


class BlockedParticipant:
    """A remote participant whose `finish` blocks until the event `is_back` is set."""

    is_remote = True
    prepared = (("service:away", "n", b"x"),)

    def __init__(self, is_back: threading.Event) -> None:
        self.is_back = is_back

    def finish(self, commit: bool, deadline_ms: int) -> Do:
        return Do(self.is_back.wait)

    def read_finish(self, commit: bool, outcome: object) -> FinishResult:
        return FinishResult(True)


def test_dead_participants_do_not_delay_searches(log: DecisionLog) -> None:
    """The recovery agent must keep looking for prepared branches while dead participants are blocking its threads."""
    agent = log.cluster._node.component(Coordinator).agent
    is_over, was_searched = threading.Event(), threading.Event()

    class Searched(Store):
        def prepared(self) -> list[PreparedBranch]:
            was_searched.set()
            return []

    for number in range(AGENT_THREADS):
        unfinished = Unfinished(
            join_gtid(log.now_ms, DEAD_SESSION, number), True, (cast(Participant, BlockedParticipant(is_over)),)
        )
        agent.finish_later(unfinished)
    try:
        agent.register(Searched("stock"))
        assert was_searched.wait(30)
        assert agent.stats()["backlog"] >= AGENT_THREADS
    finally:
        is_over.set()


class OfflineNode:
    """A stub node that collects its agent's background operations so that the test can step through them."""

    request_timeout_ms = 1000
    clock = staticmethod(monotonic_ms)
    instruments = Instruments()

    def __init__(self) -> None:
        self.begun: list[OpGen[None]] = []
        self.run_in_background = self.begun.append
        self.may_end = threading.Event()
        self.agent = RecoveryAgent(cast(Node, self))
        self.agent._thread = threading.current_thread()  # so that no agent starts

    def run(self, operation: OpGen[Any]) -> Any:
        """Simulate a slow operation: wait for the event `may_end`, then return True without running `operation`."""
        operation.close()
        self.may_end.wait(30)
        return True

    def forget(self, count: int) -> None:
        self.agent._forget_queue._due_ms = FOREVER_MS
        for number in range(count):
            self.agent.forget([(number.to_bytes(16), b"x")])


@pytest.fixture
def offline() -> Iterator[OfflineNode]:
    offline = OfflineNode()
    yield offline
    offline.may_end.set()
    offline.agent.close(offline.run, 5)


def test_a_batch_of_finished_branches_is_sent_when_it_is_full(offline: OfflineNode) -> None:
    offline.forget(FORGET_BATCH_MAX - 1)
    assert offline.begun == []
    offline.forget(1)
    (operation,) = offline.begun
    offline.forget(FORGET_BATCH_MAX + 1)
    requests = [next(operation), operation.send(None)]
    with pytest.raises(StopIteration):
        operation.send(None)
    sent = [cbor.decode(request.body)[1] for request in requests if isinstance(request, Request)]
    assert [len(branches) for branches in sent] == [FORGET_BATCH_MAX, FORGET_BATCH_MAX]
    assert len(offline.agent._forget_queue.branches) == 1


def test_a_refused_batch_does_not_block_the_next(offline: OfflineNode) -> None:
    """The agent reports finished branches to the cluster in batches, and must continue if a batch is refused.

    Dropping the refused batch is safe, because the agent will find those branches again.
    """
    for _ in range(2):
        offline.forget(FORGET_BATCH_MAX)
        operation = offline.begun.pop()
        next(operation)
        with pytest.raises(StopIteration):
            operation.throw(SessionExpired("gone"))


def test_background_work_is_limited(offline: OfflineNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """
    The agent drops an unfinished transaction if its queue is full.

    This is safe because a later search of the databases will find the transaction's prepared branches.
    """
    monkeypatch.setattr("coordlib.api.transactions.recovery.agent.UNFINISHED_MAX", 3)
    gtids = [join_gtid(number, 1, 0) for number in range(4)]
    for gtid in gtids:
        offline.agent.finish_later(Unfinished(gtid, True, ()))
    assert offline.agent._finishing == set(gtids[:3])


def test_searches_do_not_skip_a_transaction_that_waits_for_a_dead_participant(log: DecisionLog) -> None:
    """
    Waiting for a dead participant must not stop the recovery agent from finishing that participant's branch.

    The agent can finish the branch directly in the database, and may be the only agent with access to that database.
    """
    agent = log.cluster._node.component(Coordinator).agent
    gtid, _ = log.cluster._node.run(agent.gtids.mint_gen())
    may_end = threading.Event()

    agent.finish_later(Unfinished(gtid, True, (cast(Participant, BlockedParticipant(may_end)),)))
    agent.ended(gtid)
    assert not agent.is_live(gtid)
    may_end.set()
    while agent.stats()["backlog"]:
        log.cluster.map("m").put("k", 1)


def test_a_member_removes_the_listener_of_a_dead_callee_without_any_resource(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordlib.api.transactions.recovery.agent.POLL_SECONDS", 0.01)
    monkeypatch.setattr("coordlib.api.transactions.recovery.agent.SEARCH_EVERY_MS", 0)
    with coordlib.Cluster("shop", node="a", members={"a": "memory://a"}, transport="memory", secret=SECRET) as cluster:
        log, sessions = DecisionLog(cluster), (cluster._node.driver.view.session_id, DEAD_SESSION)
        alive, dead = (Listener(bqual(LISTENERS.name, 1), session).bqual for session in sessions)
        gtid = log.commit((LISTENERS.name, alive), (LISTENERS.name, dead))
        until(lambda: dead not in log.pending(gtid))
        assert log.pending(gtid) == [alive]


def test_no_gtid_is_older_than_the_horizon(log: DecisionLog) -> None:
    """
    The cluster cannot decide a transaction whose id is older than a cut-off time, called the horizon.

    Restoring a backup moves the horizon into the future, so new ids must start from there.
    """
    horizon_ms = log.now_ms + 600_000
    ask(log.cluster, RequestKind.COMMAND, Transactions.skip.encode(horizon_ms))
    gtid, _ = log.cluster._node.run(log.cluster._node.component(Coordinator).gtids.mint_gen())
    assert mint_ms_of(gtid) >= horizon_ms


class BrokenJournal(MemoryJournal):
    """A journal on a full disk."""

    def records(self, service: str) -> list[JournalRecord]:
        raise StorageFailed("no space left on the device")


def test_a_broken_journal_is_logged_once_and_tried_again(log: DecisionLog, caplog: pytest.LogCaptureFixture) -> None:
    """The node stays healthy when a journal fails, so the log message is the only sign of the problem."""
    resource = JournalResource("s", BrokenJournal(), cast(Handler, None))
    for _ in range(3):
        assert not log.cluster._node.component(Coordinator).agent.search(resource)
    assert sum("no space left" in message for message in caplog.messages) == 1
    assert log.cluster._node.component(Coordinator).agent.search(
        JournalResource("s", MemoryJournal(), cast(Handler, None))
    )
    assert not log.cluster._node.component(Coordinator).agent.search(resource)
    assert sum("no space left" in message for message in caplog.messages) == 2
