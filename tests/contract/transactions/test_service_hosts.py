"""Tests of processes that host services: errors, conflicts, load balancing, startup and graceful shutdown."""

from __future__ import annotations

import re
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest

import coordlib
from coordlib.api.transactions.callees import hosted_service, hosting
from coordlib.api.transactions.callees.hosting import Host
from coordlib.api.transactions.calls import service_calls
from coordlib.errors import ServiceUnreachable, TransactionAborted, TransactionConflict
from coordlib.node.actions import InboundCall
from coordlib.operations.request import Pause
from coordlib.txn.branches import BranchFailed
from coordlib.txn.service import ServiceCall, ServiceReply, Status, Verb, decode_service_call
from coordlib.wire.messages import CallStatus
from tests.support.clusters import SECRET
from tests.support.programs import Background, service_of, until
from tests.support.resources import Store

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")

Connect = Callable[[], coordlib.Cluster]


@pytest.fixture
def connect(request: pytest.FixtureRequest) -> Iterator[Connect]:
    """Yield a function that creates unstarted clients of one cluster. Each client stands in for a separate process."""
    endpoint = f"memory://{request.node.originalname}"
    clients: list[coordlib.Cluster] = []

    def make() -> coordlib.Cluster:
        client = coordlib.connect(endpoint, cluster="shop", secret=SECRET, transport="memory")
        clients.append(client)
        return client

    with coordlib.Cluster("shop", node="n1", members={"n1": endpoint}, secret=SECRET, transport="memory"):
        yield make
        for client in clients:
            client.close(timeout=1)


def host_who_service(cluster: coordlib.Cluster, name: str) -> coordlib.Cluster:
    """Host a service called "who" whose `name()` method returns `name`, and return `cluster`."""
    cluster.participant("who")(service_of(name=lambda: name))
    cluster.host_services()
    return cluster


def host_stock_service(cluster: coordlib.Cluster) -> list[int]:
    """Host a service called "stock", and return the list in which its `take(amount)` method records each amount."""
    taken: list[int] = []
    cluster.participant("stock")(service_of(take=taken.append))
    cluster.host_services()
    return taken


# -- access to a host's internals
#
# The public API can neither lose or damage a message, nor show that a host has begun to close. The tests use these
# helpers to cause such a situation or to wait for it, and then check what the caller sees.


class Answer(NamedTuple):
    """What the caller's node is told about a message that it has sent to a service."""

    status: CallStatus
    body: bytes = b""


LOST = Answer(CallStatus.UNKNOWN)
UNREACHABLE = Answer(CallStatus.UNREACHABLE)
BUSY = Answer(CallStatus.OK, ServiceReply(Status.BUSY).encode())


def internals_of(host: coordlib.Cluster) -> Host:
    """Return the component that runs the services of `host`."""
    return host._node.component(Host)


def wait_until_closing(host: coordlib.Cluster) -> None:
    until(lambda: host._node.activities.is_closing)


class FaultyInbox:
    """Injects faults into the messages that arrive for the services of `host`, which must already be hosting them."""

    def __init__(self, host: coordlib.Cluster) -> None:
        self.pending_answers: list[Answer] = []
        self._host = host
        self._driver = host._node.driver
        self._deliver = internals_of(host)._dispatch

    def answer_instead(self, *answers: Answer, verb: Verb | None = None) -> None:
        """Give these answers to the next messages, which never reach the service. `verb` selects only one kind."""
        self.pending_answers = list(answers)

        def receive(inbound: InboundCall) -> None:
            is_selected = verb is None or decode_service_call(inbound.body).verb == verb
            if is_selected and self.pending_answers:
                answer = self.pending_answers.pop(0)
                self._driver.answer(inbound, answer.status, answer.body)
            else:
                self._deliver(inbound)

        self._driver.set_call_handler(receive)

    def damage(self, **fields: Any) -> None:
        """Replace these fields of every `InboundCall`, until `repair` is called."""
        self._driver.set_call_handler(lambda inbound: self._deliver(inbound._replace(**fields)))

    def repair(self) -> None:
        self._driver.set_call_handler(self._deliver)

    def cut_off(self) -> None:
        """Make the services unreachable."""
        self._driver.set_call_handler(None)
        self._host.stats()  # waits for the node thread


# -- errors


def test_an_error_of_the_hosts_cluster_object_is_not_raised_in_the_caller(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """
    `ClusterClosed` from the service's host would look as if the caller's own cluster object were closed.

    The caller gets `CallLost` instead, or `TransactionAborted` if it is in a transaction.
    """

    open_transactions: list[Any] = []

    def fail(*_: object) -> bytes:
        for transaction in open_transactions:
            transaction._scope.work.expires_ms = 0  # otherwise the caller would retry until the deadline
        raise coordlib.ClusterClosed("the cluster object was closed")

    host_who_service(connect(), "a")
    monkeypatch.setattr(Host, "_execute", fail)
    caller = connect()
    with pytest.raises(coordlib.CallLost):
        caller.service("who").name()
    with pytest.raises(TransactionAborted), caller.transaction() as tx:
        open_transactions.append(tx)
        caller.service("who").name()


@pytest.mark.parametrize("problem", ["cut off after a call", "refuses"])
def test_a_caught_service_unreachable_aborts_once_a_host_has_been_reached(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, problem: str
) -> None:
    host = host_who_service(connect(), "a")
    caller = connect()
    with pytest.raises(TransactionAborted, match=r"who\.name.*\(doomed\)"), caller.transaction():
        if problem == "refuses":
            monkeypatch.setattr("coordlib.txn.service_branches.LIVE_MAX", 0)
        else:
            caller.service("who").name()
            FaultyInbox(host).cut_off()
        with pytest.raises(ServiceUnreachable):
            caller.service("who").name()


@pytest.mark.parametrize("verb", [Verb.PREPARE, Verb.ABORT])
def test_a_lost_message_of_the_commit_protocol_is_sent_again(connect: Connect, verb: Verb) -> None:
    host = connect()
    caller = connect()
    rows = host.resource(Store("rows"))
    host.participant("stock")(service_of(take=lambda: host.current_transaction().enlist(rows).append("taken")))
    host.host_services()
    inbox = FaultyInbox(host)
    inbox.answer_instead(LOST, verb=verb)
    with suppress(KeyError), caller.transaction(timeout=300):
        caller.service("stock").take()
        caller.map("orders")["o-1"] = "placed"
        if verb is Verb.ABORT:
            raise KeyError
    expected_steps = ["rollback"] if verb is Verb.ABORT else ["prepare", "commit"]
    until(lambda: rows.log == expected_steps)
    assert not inbox.pending_answers


# -- conflicts


class Deadlock(BranchFailed):
    """A database error that `ContendedStore` treats as a conflict. Only the service's host uses that store."""


class ContendedStore(Store):
    def is_conflict(self, error: BaseException) -> bool:
        return isinstance(error, Deadlock)


@pytest.mark.parametrize("moment", ["call", "ignored", "prepare", "one-phase"])
def test_a_conflict_in_a_service_runs_the_transaction_again(connect: Connect, moment: str) -> None:
    """The conflict is raised by the service's method ("call", or "ignored" if the caller catches it), or by a vote."""
    host = connect()
    caller = connect()
    rows = host.resource(ContendedStore("rows"))
    attempt = 0

    @host.participant("stock")
    class Stock:
        def take(self) -> None:
            rows.at = moment if attempt == 1 else ""
            rows.problem = Deadlock()
            with host.transaction() as tx:
                tx.enlist(rows).append(f"run {attempt}")
            if rows.at in ("call", "ignored"):
                raise Deadlock

    host.host_services()

    @caller.transactional
    def buy() -> None:
        nonlocal attempt
        attempt += 1
        if moment != "one-phase":
            caller.map("orders")[attempt] = "placed"
        try:
            caller.service("stock").take()
        except TransactionConflict:
            if moment != "ignored":
                raise

    host.start()
    buy()
    assert rows.rows == ["run 2"]
    assert 1 not in caller.map("orders")


# -- load


def test_calls_are_distributed_round_robin_among_hosts(connect: Connect) -> None:
    for name in "ab":
        host_who_service(connect(), name)
    caller = connect()

    def ask() -> Any:
        return caller.service("who").name()

    for call in (ask, caller.transactional(ask)):
        assert Counter(call() for _ in range(6)) == {"a": 3, "b": 3}


@pytest.mark.slow
def test_a_call_that_has_waited_too_long_for_a_thread_is_refused_without_running(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hosting, "WAIT_PERCENT", -1)  # so that any wait for a thread counts as too long
    rows = cluster.resource(Store("rows"))
    taken = host_stock_service(cluster)
    with pytest.raises(coordlib.Overloaded, match="waited too long"):
        cluster.service("stock").take(1)
    assert taken == []
    with cluster.transaction() as tx:
        tx.enlist(rows)  # a transaction that has a branch bypasses the queue
        cluster.service("stock").take(2)
    assert taken == [2]


def test_a_host_with_too_many_unanswered_calls_refuses_a_call_without_running_it(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    taken = host_stock_service(cluster)
    with monkeypatch.context() as patched:
        patched.setattr(hosting, "CALLS_MAX", 0)
        with pytest.raises(coordlib.Overloaded, match="unanswered calls"):
            cluster.service("stock").take(1)
    cluster.service("stock").take(2)
    assert taken == [2]


def test_a_host_that_cannot_start_a_thread_refuses_a_call_without_running_it(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(work: object) -> None:
        raise RuntimeError("can't start new thread")

    host = connect()
    caller = connect()
    taken = host_stock_service(host)
    with monkeypatch.context() as patched:
        patched.setattr(internals_of(host)._hosted["stock"].pool, "submit", fail)
        with pytest.raises(coordlib.Overloaded, match="cannot start a thread"):
            caller.service("stock").take(1)
    caller.service("stock").take(2)
    assert taken == [2]


@pytest.mark.parametrize(
    ("damage", "error", "message"),
    [
        ({"body": b"\xff"}, coordlib.errors.RemoteProtocolError, "malformed"),
        ({"body": ServiceCall(Verb.CALL, "other").encode()}, ServiceUnreachable, "'other' is not hosted here"),
        ({"body": ServiceCall(Verb.CALL, "stock").encode(), "deadline_ms": 0}, ServiceUnreachable, "too late"),
    ],
    ids=["malformed", "misdirected", "late"],
)
def test_a_host_refuses_an_invalid_call_and_serves_the_next_one(
    connect: Connect, damage: dict[str, Any], error: type[Exception], message: str
) -> None:
    host = connect()
    caller = connect()
    taken = host_stock_service(host)
    inbox = FaultyInbox(host)
    inbox.damage(**damage)
    with pytest.raises(error, match=message):
        caller.service("stock").take(1)
    inbox.repair()
    caller.service("stock").take(2)
    assert taken == [2]


def test_a_transaction_aborts_if_a_busy_host_becomes_unreachable(connect: Connect) -> None:
    """
    A `BUSY` reply means that the service's host is already running the call.

    If the host then becomes unreachable, the caller must not treat the call as undelivered.
    """
    host = host_who_service(connect(), "host")
    caller = connect()
    FaultyInbox(host).answer_instead(BUSY, UNREACHABLE)
    with (
        pytest.raises(TransactionAborted, match=r"who\.name became unreachable"),
        caller.transaction(timeout=300),
    ):
        caller.map("orders")["o-1"] = "placed"
        caller.service("who").name()
    assert not caller.map("orders")


@pytest.mark.parametrize("begins_with", ["the service", "a database"])
def test_a_transaction_in_progress_does_not_wait_behind_new_calls(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch, begins_with: str
) -> None:
    """
    Queueing a transaction's next call behind new calls could cause a deadlock.

    The new calls may be occupying all of the service's threads, waiting for a row that the transaction has locked.
    """
    monkeypatch.setattr(hosted_service, "THREADS", 1)
    is_waiting = threading.Event()
    row_is_free = threading.Event()
    rows = cluster.resource(Store("rows"))

    @cluster.participant("stock")
    class Stock:
        def wait_for_row(self) -> bool:
            is_waiting.set()
            return row_is_free.wait(60)

        def take(self) -> None: ...

    cluster.participant("who")(service_of(name=lambda: "a"))
    cluster.host_services()
    stock = cluster.service("stock")
    with coordlib.independent(ThreadPoolExecutor(1)) as pool:
        with cluster.transaction() as tx:
            if begins_with == "the service":
                stock.take()
            else:
                tx.enlist(rows)
            waiter = pool.submit(stock.wait_for_row)
            assert is_waiting.wait(30)
            stock.take()
        assert cluster.service("who").name() == "a"
        row_is_free.set()
        assert waiter.result()


# -- stop and start


def test_a_host_that_closes_finishes_its_work_and_takes_no_more(connect: Connect) -> None:
    old = connect()
    caller = connect()
    rows = old.resource(Store("rows"))

    @old.participant("who")
    class Who:
        def name(self) -> str:
            with old.transaction() as tx:
                connection = tx.enlist(rows)
                connection.append(old.map("prices").get("pears", "free"))
            return "old"

    old.host_services()
    who = caller.service("who")
    with coordlib.independent(ThreadPoolExecutor(2)) as pool:
        with caller.transaction():
            assert who.name() == "old"
            closed = pool.submit(old.close)
            wait_until_closing(old)
            host_who_service(connect(), "new")
            assert [pool.submit(who.name).result() for _ in range(2)] == ["new", "new"]
            assert who.name() == "old"
            caller.map("orders")["o-1"] = "placed"
        closed.result()
    assert rows.rows == ["free", "free"]


def test_a_callee_that_closes_joins_only_the_transactions_that_it_is_already_part_of(connect: Connect) -> None:
    caller = connect()
    callee = connect()

    def serve(header: str) -> str:
        with callee.join_transaction(header, "order") as tx:
            tx.on_commit(lambda: None)
        return tx.vote

    def call() -> None:
        with caller.export_transaction("order") as exported:
            try:
                vote = Background(lambda: serve(exported.header)).result()
            except coordlib.TransactionAborted as refusal:
                exported.receive(refusal.vote)
            else:
                exported.receive(str(vote))

    with caller.transaction():
        call()
        callee.close(timeout=None, wait=False)
        with pytest.raises(coordlib.TransactionAborted, match="is closing"):
            Background(caller.transactional(call)).result()
        call()


def test_a_host_that_closes_answers_a_running_call(connect: Connect) -> None:
    old = connect()
    is_running = threading.Event()

    @old.participant("prices")
    class Prices:
        def look_up(self) -> Any:
            is_running.set()
            wait_until_closing(old)
            return old.map("prices").get("pears", "free")

    old.host_services()
    with ThreadPoolExecutor(1) as pool:
        price = pool.submit(connect().service("prices").look_up)
        assert is_running.wait(30)
        old.close()
        assert price.result() == "free"


def test_a_call_waits_for_the_next_host(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    """A service can briefly have no host, because gunicorn stops its old workers before the new ones are ready."""
    caller = connect()
    is_waiting = threading.Event()

    def short_backoff(*_: object) -> float:
        is_waiting.set()
        return 0.01

    monkeypatch.setattr(service_calls, "backoff", short_backoff)
    ask_in_a_transaction = caller.transactional(caller.service("who").name)
    with ThreadPoolExecutor(1) as pool:
        name = pool.submit(ask_in_a_transaction)
        assert is_waiting.wait(30)
        host_who_service(connect(), "new")
        assert name.result() == "new"


@pytest.mark.usefixtures("no_wait_for_hosts")
def test_a_service_is_hosted_only_from_host_services_until_close(cluster: coordlib.Cluster) -> None:
    def assert_not_hosted() -> None:
        cluster.start()
        with pytest.raises(ServiceUnreachable, match=r"cluster\.host_services\(\)"):
            cluster.service("early").name()

    cluster.participant("early")(service_of(name=lambda: "early"))
    assert_not_hosted()
    cluster.host_services()
    cluster.host_services()
    cluster.participant("late")(service_of(name=lambda: "late"))
    assert [cluster.service(name).name() for name in ("early", "late")] == ["early", "late"]
    cluster.close()
    assert_not_hosted()
    cluster.close()
    cluster.host_services()
    assert [cluster.service(name).name() for name in ("early", "late")] == ["early", "late"]


def test_host_services_raises_the_error_of_one_service_and_hosts_the_others(connect: Connect) -> None:
    client = connect()
    needs_a_directory = service_of(prepare=bytes, restore=bytes, commit=bytes, abort=bytes)  # for its journal
    client.participant("journal")(needs_a_directory)
    client.participant("who")(service_of(name=lambda: "other"))
    for _ in range(2):
        with pytest.raises(coordlib.ConfigError, match="directory"):
            client.host_services()
    assert connect().service("who").name() == "other"


def test_a_name_cannot_be_declared_twice_even_before_it_is_hosted(connect: Connect) -> None:
    declare = connect().participant("who")
    declare(service_of(name=lambda: "first"))
    with pytest.raises(coordlib.UsageError, match="'who' is already declared"):
        declare(service_of(name=lambda: "second"))


def test_close_without_a_timeout_waits_indefinitely_for_services(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = host_who_service(connect(), "old")
    waits_seconds: list[float] = []
    monkeypatch.setattr(old._node.activities, "drain", lambda seconds, is_exiting: waits_seconds.append(seconds))
    old.close(timeout=None)
    assert waits_seconds[0] > timedelta(days=1).total_seconds()


def test_a_failed_rollback_does_not_hide_the_error_that_caused_it(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object) -> None:
        raise coordlib.NoQuorum("no leader")

    caller = host_who_service(connect(), "host")
    monkeypatch.setattr("coordlib.api.transactions.initiator.abort_gen", fail)
    with pytest.raises(KeyError), caller.transaction():
        caller.map("orders")["o-1"] = "placed"
        raise KeyError
    assert re.search("the rollback of transaction .* failed: no leader", caplog.text)
    assert not caller.map("orders")


def test_a_call_is_reported_as_lost_if_its_answer_cannot_be_sent(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    host_who_service(connect(), "host")
    too_large_to_send = bytes(5 * 1024 * 1024)
    monkeypatch.setattr(Host, "_execute", lambda *_: too_large_to_send)
    with pytest.raises(coordlib.errors.CallLost):
        connect().service("who").name()
    assert "an answer could not be sent" in caplog.text


def test_an_interruption_between_the_attempts_of_a_call_dooms_the_transaction(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = host_who_service(connect(), "host")
    caller = connect()
    FaultyInbox(host).answer_instead(LOST)
    monkeypatch.setattr(service_calls, "Pause", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(TransactionAborted, match="was given up"), caller.transaction(timeout=300):
        caller.map("orders")["o-1"] = "placed"
        with suppress(KeyboardInterrupt):
            caller.service("who").name()
    assert not caller.map("orders")


def test_registering_again_outlasts_an_outage_but_not_the_cluster_object(connect: Connect) -> None:
    """The test plays the part of the node: it receives each request, and makes that request fail."""
    host = internals_of(host_who_service(connect(), "host"))
    registration = host._register_again_gen("who", host._session)
    next(registration)  # the first request
    after_outage = registration.throw(coordlib.NoQuorum("no leader"))
    assert isinstance(after_outage, Pause)
    next(registration)  # the second request
    with pytest.raises(coordlib.errors.ClusterClosed):
        registration.throw(coordlib.errors.ClusterClosed("closed"))
