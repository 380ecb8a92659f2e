"""Tests of processes that host services: errors, conflicts, load balancing, startup and graceful shutdown."""

from __future__ import annotations

import re
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any
from unittest.mock import Mock

import pytest

import coordlib
from coordlib.api.transactions import hosted_service, hosting, service_calls
from coordlib.api.transactions.hosting import Host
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
        clients.append(coordlib.connect(endpoint, cluster="shop", secret=SECRET, transport="memory"))
        return clients[-1]

    with coordlib.Cluster("shop", node="n1", members={"n1": endpoint}, secret=SECRET, transport="memory"):
        yield make
        for client in clients:
            client.close(timeout=1)


def host_who_service(cluster: coordlib.Cluster, name: str) -> coordlib.Cluster:
    """Host a service called "who" whose `name()` method returns `name`, and return `cluster`."""
    cluster.participant("who")(service_of(name=lambda: name))
    cluster.host_services()
    return cluster


# -- errors


def test_an_error_of_the_hosts_cluster_object_is_not_raised_in_the_caller(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """
    `ClusterClosed` from the service's host would look as if the caller's own cluster object were closed.

    The caller gets `CallLost` instead, or `TransactionAborted` if it is in a transaction.
    """

    def answer(*_: object) -> bytes:
        for record in records:
            record.expires_ms = 0  # otherwise the caller would retry until the deadline
        raise coordlib.ClusterClosed("the cluster object was closed")

    host_who_service(connect(), "a")
    records: list[Any] = []
    monkeypatch.setattr(Host, "_execute", answer)
    caller = connect()
    with pytest.raises(coordlib.CallLost):
        caller.service("who").name()
    with pytest.raises(TransactionAborted), caller.transaction(timeout=60) as tx:
        records.append(tx._scope.work)
        caller.service("who").name()


@pytest.mark.parametrize("problem", ["cut off after a call", "refuses"])
def test_a_caught_service_unreachable_aborts_once_a_host_has_been_reached(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, problem: str
) -> None:
    host, caller = host_who_service(connect(), "a"), connect()
    with pytest.raises(TransactionAborted, match=r"who\.name.*\(doomed\)"), caller.transaction():
        if problem == "refuses":
            monkeypatch.setattr("coordlib.txn.service_branches.LIVE_MAX", 0)
        else:
            caller.service("who").name()
            host._node.driver.set_call_handler(None)
            host.stats()  # waits for the node thread
        with pytest.raises(ServiceUnreachable):
            caller.service("who").name()


@pytest.mark.parametrize("verb", [Verb.PREPARE, Verb.ABORT])
def test_a_lost_message_of_the_commit_protocol_is_sent_again(connect: Connect, verb: Verb) -> None:
    host, caller = connect(), connect()
    rows = host.resource(Store("rows"))
    host.participant("stock")(service_of(take=lambda: host.current_transaction().enlist(rows).append("taken")))
    host.host_services()
    driver, to_lose = host._node.driver, [verb]

    def lose_once(inbound: InboundCall) -> None:
        if decode_service_call(inbound.body).verb in to_lose:
            to_lose.clear()
            driver.answer(inbound, CallStatus.UNKNOWN, b"")
        else:
            host._node.component(Host)._dispatch(inbound)

    driver.set_call_handler(lose_once)
    with suppress(KeyError), caller.transaction(timeout=300):
        caller.service("stock").take()
        caller.map("orders")["o-1"] = "placed"
        if verb is Verb.ABORT:
            raise KeyError
    until(lambda: rows.log == (["rollback"] if verb is Verb.ABORT else ["prepare", "commit"]))
    assert not to_lose


# -- conflicts


class Deadlock(BranchFailed):
    """A database error that `ContendedStore` treats as a conflict. Only the service's host uses that store."""


class ContendedStore(Store):
    def is_conflict(self, error: BaseException) -> bool:
        return isinstance(error, Deadlock)


@pytest.mark.parametrize("moment", ["call", "ignored", "prepare", "one-phase"])
def test_a_conflict_in_a_service_runs_the_transaction_again(connect: Connect, moment: str) -> None:
    host, caller = connect(), connect()
    rows = host.resource(ContendedStore("rows"))
    runs: list[None] = []

    @host.participant("stock")
    class Stock:
        def take(self) -> None:
            rows.at, rows.problem = moment if len(runs) == 1 else "", Deadlock()
            with host.transaction() as tx:
                tx.enlist(rows).append(f"run {len(runs)}")
            if rows.at in ("call", "ignored"):
                raise Deadlock

    host.host_services()

    @caller.transactional(timeout=30)
    def buy() -> None:
        runs.append(None)
        if moment != "one-phase":
            caller.map("orders")[len(runs)] = "placed"
        with suppress(TransactionConflict if moment == "ignored" else KeyError):
            caller.service("stock").take()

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
    rows, runs = cluster.resource(Store("rows")), list[None]()
    cluster.participant("stock")(service_of(take=lambda: runs.append(None)))
    cluster.host_services()
    with pytest.raises(coordlib.Overloaded, match="waited too long"):
        cluster.service("stock").take()
    assert not runs
    with cluster.transaction(timeout=30) as tx:
        tx.enlist(rows)  # a transaction that has a branch bypasses the queue
        cluster.service("stock").take()
    assert len(runs) == 1


def test_a_host_with_too_many_unanswered_calls_refuses_a_call_without_running_it(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs = list[int]()
    cluster.participant("stock")(service_of(take=runs.append))
    cluster.host_services()
    with monkeypatch.context() as patched:
        patched.setattr(hosting, "CALLS_MAX", 0)
        with pytest.raises(coordlib.Overloaded, match="unanswered calls"):
            cluster.service("stock").take(1)
    cluster.service("stock").take(2)
    assert runs == [2]


def test_a_host_that_cannot_start_a_thread_refuses_a_call_without_running_it(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(work: object) -> None:
        raise RuntimeError("can't start new thread")

    host, caller, runs = connect(), connect(), list[int]()
    host.participant("stock")(service_of(take=runs.append))
    host.host_services()
    with monkeypatch.context() as patched:
        patched.setattr(host._node.component(Host)._hosted["stock"].pool, "submit", fail)
        with pytest.raises(coordlib.Overloaded, match="cannot start a thread"):
            caller.service("stock").take(1)
    caller.service("stock").take(2)
    assert runs == [2]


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
    host, caller, runs = connect(), connect(), list[int]()
    host.participant("stock")(service_of(take=runs.append))
    host.host_services()
    driver, dispatch = host._node.driver, host._node.component(Host)._dispatch
    driver.set_call_handler(lambda inbound: dispatch(inbound._replace(**damage)))
    with pytest.raises(error, match=message):
        caller.service("stock").take(1)
    driver.set_call_handler(dispatch)
    caller.service("stock").take(2)
    assert runs == [2]


def test_a_transaction_aborts_if_a_busy_host_becomes_unreachable(connect: Connect) -> None:
    """
    A `BUSY` reply means that the service's host is already running the call.

    If the host then becomes unreachable, the caller must not treat the call as undelivered.
    """
    host, caller = host_who_service(connect(), "host"), connect()
    driver, dispatch = host._node.driver, host._node.component(Host)._dispatch
    answers = [(CallStatus.OK, ServiceReply(Status.BUSY).encode()), (CallStatus.UNREACHABLE, b"")]
    driver.set_call_handler(lambda inbound: driver.answer(inbound, *answers.pop(0)) if answers else dispatch(inbound))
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
    is_waiting, row_is_free = threading.Event(), threading.Event()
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
        with cluster.transaction(timeout=30) as tx:
            stock.take() if begins_with == "the service" else tx.enlist(rows)
            waiter = pool.submit(stock.wait_for_row)
            assert is_waiting.wait(30)
            stock.take()
        assert cluster.service("who").name() == "a"
        row_is_free.set()
        assert waiter.result()


# -- stop and start


def test_a_host_that_closes_finishes_its_work_and_takes_no_more(connect: Connect) -> None:
    old, caller = connect(), connect()
    rows = old.resource(Store("rows"))

    @old.participant("who")
    class Who:
        def name(self) -> str:
            with old.transaction() as tx:
                tx.enlist(rows).append(old.map("prices").get("pears", "free"))
            return "old"

    old.host_services()
    who = caller.service("who")
    with coordlib.independent(ThreadPoolExecutor(2)) as pool:
        with caller.transaction(timeout=20):
            assert who.name() == "old"
            closed = pool.submit(old.close)
            until(lambda: old._node.activities.is_closing)
            host_who_service(connect(), "new")
            assert [pool.submit(who.name).result() for _ in range(2)] == ["new", "new"]
            assert who.name() == "old"
            caller.map("orders")["o-1"] = "placed"
        closed.result()
    assert rows.rows == ["free", "free"]


def test_a_callee_that_closes_joins_only_the_transactions_that_it_is_already_part_of(connect: Connect) -> None:
    caller, callee = connect(), connect()

    def serve(header: str) -> str:
        with callee.join_transaction(header, "order") as tx:
            tx.on_commit(lambda: None)
        return tx.vote

    def call() -> None:
        with caller.export_transaction("order") as exported:
            try:
                exported.receive(str(Background(lambda: serve(exported.header)).result()))
            except coordlib.TransactionAborted as refusal:
                exported.receive(refusal.vote)

    with caller.transaction(timeout=60):
        call()
        callee.close(timeout=None, wait=False)
        with pytest.raises(coordlib.TransactionAborted, match="is closing"):
            Background(caller.transactional(call)).result()
        call()


def test_a_host_that_closes_answers_a_running_call(connect: Connect) -> None:
    old, is_running = connect(), threading.Event()

    @old.participant("prices")
    class Prices:
        def look_up(self) -> Any:
            is_running.set()
            until(lambda: old._node.activities.is_closing)
            return old.map("prices").get("pears", "free")

    old.host_services()
    with ThreadPoolExecutor(1) as pool:
        price = pool.submit(connect().service("prices").look_up)
        assert is_running.wait(30)
        old.close()
        assert price.result() == "free"


def test_a_call_waits_for_the_next_host(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    """A service can briefly have no host, because gunicorn stops its old workers before the new ones are ready."""
    caller, is_waiting = connect(), threading.Event()
    monkeypatch.setattr(service_calls, "backoff", lambda *_: is_waiting.set() or 0.01)  # type: ignore[func-returns-value]
    with ThreadPoolExecutor(1) as pool:
        name = pool.submit(caller.transactional(timeout=30)(caller.service("who").name))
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
    client.participant("journal")(service_of(prepare=bytes, restore=bytes, commit=bytes, abort=bytes))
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
    limits: list[float] = []
    monkeypatch.setattr(old._node.activities, "drain", lambda seconds, is_exiting: limits.append(seconds))
    old.close(timeout=None)
    assert limits[0] > 86400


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
    monkeypatch.setattr(Host, "_execute", lambda *_: bytes(5 << 20))
    with pytest.raises(coordlib.errors.CallLost):
        connect().service("who").name()
    assert "an answer could not be sent" in caplog.text


def test_an_interruption_between_the_attempts_of_a_call_dooms_the_transaction(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    host, caller = host_who_service(connect(), "host"), connect()
    driver, dispatch = host._node.driver, host._node.component(Host)._dispatch
    answers = [(CallStatus.UNKNOWN, b"")]
    driver.set_call_handler(lambda inbound: driver.answer(inbound, *answers.pop()) if answers else dispatch(inbound))
    monkeypatch.setattr(service_calls, "Pause", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(TransactionAborted, match="was given up"), caller.transaction(timeout=300):
        caller.map("orders")["o-1"] = "placed"
        with suppress(KeyboardInterrupt):
            caller.service("who").name()
    assert not caller.map("orders")


def test_registering_again_outlasts_an_outage_but_not_the_cluster_object(connect: Connect) -> None:
    host = host_who_service(connect(), "host")._node.component(Host)
    registration = host._register_again_gen("who", host._session)
    next(registration)
    assert isinstance(registration.throw(coordlib.NoQuorum("no leader")), Pause)
    next(registration)
    with pytest.raises(coordlib.errors.ClusterClosed):
        registration.throw(coordlib.errors.ClusterClosed("closed"))
