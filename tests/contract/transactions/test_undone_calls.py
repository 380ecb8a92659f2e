"""
A transaction commits no writes or hooks after a call that did not do its work, unless the caller expects that.

HTTP statuses and repeated requests are tested in tests/integration/web/test_undone_requests.py.
"""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress
from http import HTTPStatus
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import coordlib
from coordlib.api.transactions.calls.service_directory import HostDirectory
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.contrib.web import expecting
from coordlib.databases import SQLite
from coordlib.errors import NoQuorum, ServiceError, ServiceUnreachable, TransactionAborted, UsageError
from tests.support.resources import Store
from tests.support.services import call

pytestmark = pytest.mark.usefixtures("long_commit_timeouts", "no_wait_for_hosts")

IN_ONE_THREAD = pytest.mark.threads_only("the callee uses the caller's cluster object in the same thread")


class Billing:
    def charge(self, amount: int) -> None: ...


def try_to_charge(cluster: coordlib.Cluster, amount: int = 1) -> None:
    with suppress(ServiceUnreachable):
        cluster.service("billing").charge(amount)


def fail(tx: Any) -> None:
    tx.fail("it is sold out")


@pytest.mark.parametrize("work", ["key", "counter", "event", "row", "hook"])
def test_a_caught_service_unreachable_prevents_every_kind_of_work(cluster: coordlib.Cluster, work: str) -> None:
    store, hook_calls = cluster.resource(Store("orders")), []
    advice = r"billing\.charge ended with ServiceUnreachable.*`with expecting\(coordlib\.ServiceUnreachable\):`"
    with pytest.raises(TransactionAborted, match=advice), cluster.transaction() as tx:
        tx.on_abort(lambda: hook_calls.append("abort"))
        try_to_charge(cluster)
        match work:
            case "key":
                cluster.map("orders")["first"] = 1
            case "counter":
                cluster.counter("orders").add(1)
            case "event":
                cluster.stream("orders").append(("Placed", {}))
            case "row":
                tx.enlist(store).append("first")
            case "hook":
                tx.on_commit(lambda: hook_calls.append("commit"))
    assert (hook_calls, store.rows, store.held, len(cluster.map("orders"))) == (["abort"], [], {}, 0)


def test_a_caller_that_has_nothing_to_commit_ends_quietly(cluster: coordlib.Cluster) -> None:
    store = cluster.resource(Store("orders"))
    with cluster.transaction() as tx:
        tx.on_abort(print)
        tx.enlist(store)
        cluster.map("orders").get("first")
        try_to_charge(cluster)


@IN_ONE_THREAD
def test_a_database_that_cannot_prepare_is_asked_whether_it_has_written(
    cluster: coordlib.Cluster, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    database = cluster.resource(SQLite("orders", tmp_path / "orders.db"))
    request.addfinalizer(database.close)
    with cluster.transaction() as tx:
        tx.enlist(database).execute("CREATE TABLE orders (name)")
    with pytest.raises(TransactionAborted, match="expecting"), cluster.transaction() as tx:
        try_to_charge(cluster)
        tx.enlist(database).execute("INSERT INTO orders VALUES ('first')")
    with cluster.transaction() as tx:
        try_to_charge(cluster)
        assert tx.enlist(database).execute("SELECT * FROM orders").fetchall() == []


@pytest.mark.parametrize("expected", [ServiceUnreachable, coordlib.DefiniteError, Exception])
def test_an_expected_error_allows_the_commit(cluster: coordlib.Cluster, expected: type[Exception]) -> None:
    with expecting(expected), cluster.transaction(), expecting(HTTPStatus.CONFLICT):
        try_to_charge(cluster)
        cluster.map("orders")["first"] = 1
    assert "first" in cluster.map("orders")


def test_expecting_covers_only_its_own_results_and_block(cluster: coordlib.Cluster) -> None:
    with pytest.raises(TransactionAborted, match="expecting"), cluster.transaction():
        with expecting(ServiceUnreachable):
            cluster.map("orders")["first"] = 1
        with expecting(ServiceError, 503):
            try_to_charge(cluster)


@pytest.mark.parametrize("results", [(), ("409",), (True,), (4090,), ([404, 409],), (OSError,), (NoQuorum("none"),)])
def test_expecting_refuses_what_can_never_match(results: tuple[Any, ...]) -> None:
    with pytest.raises(UsageError, match="takes HTTP statuses and classes"), expecting(*results):
        pass


@pytest.mark.parametrize("amount", [1, 2])
def test_only_a_repeat_with_the_same_arguments_makes_up_for_a_call(cluster: coordlib.Cluster, amount: int) -> None:
    with suppress(TransactionAborted), cluster.transaction():
        try_to_charge(cluster, 1)
        cluster.participant("billing")(Billing)
        cluster.host_services()
        cluster.service("billing").charge(amount)
        cluster.map("orders")["first"] = 1
    assert ("first" in cluster.map("orders")) == (amount == 1)


def test_any_other_error_that_keeps_a_call_from_being_sent_counts_too(cluster: coordlib.Cluster) -> None:
    with pytest.raises(TransactionAborted, match=r"expecting\(coordlib\.NoQuorum\)"), cluster.transaction():
        with patch.object(HostDirectory, "fetch_gen", side_effect=NoQuorum("no leader")), suppress(NoQuorum):
            cluster.service("billing").charge(1)
        cluster.map("orders")["first"] = 1
    with pytest.raises(TransactionAborted, match=r"expecting\(coordlib\.NoQuorum\)"), cluster.transaction():
        with patch.object(Coordinator, "ensure_gtid_gen", side_effect=NoQuorum("no leader")), suppress(NoQuorum):
            cluster.export_transaction("Charge")
        cluster.map("orders")["first"] = 1


async def test_a_call_that_is_cancelled_while_it_waits_for_a_host_counts_as_unreachable(
    cluster: coordlib.AsyncCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordlib.api.transactions.calls.service_calls.HOST_WAIT_SHARE", 1)
    with pytest.raises(TransactionAborted, match=r"CancelledError.*expecting\(coordlib\.ServiceUnreachable\)"):
        async with cluster.transaction():
            with suppress(TimeoutError):
                async with asyncio.timeout(0):
                    await cluster.service("billing").charge(1)
            await cluster.counter("orders").add(1)


@IN_ONE_THREAD
def test_a_failed_handler_prevents_the_work_of_other_callees_in_any_protocol(cluster: coordlib.Cluster) -> None:
    store = cluster.resource(Store("stock"))
    advice = r"has failed \(it is sold out\).*expecting\(coordlib\.ServiceError\)"
    with pytest.raises(TransactionAborted, match=advice), cluster.transaction():
        call(cluster, fail)
        call(cluster, lambda tx: tx.enlist(store).append("undone"))
    with cluster.transaction(), expecting(ServiceError):
        call(cluster, fail)
        call(cluster, lambda tx: tx.enlist(store).append("kept"))
    assert (store.rows, store.held) == (["kept"], {})


@IN_ONE_THREAD
@pytest.mark.parametrize("middle", ["joined request", "hosted service"])
def test_a_callee_in_the_middle_applies_the_same_rule(cluster: coordlib.Cluster, middle: str) -> None:
    store, orders, hook_calls = cluster.resource(Store("stock")), cluster.map("orders"), []

    @cluster.participant("shop")
    class Shop:
        def order(self, work: str) -> None:
            with expecting(ServiceUnreachable) if work == "expected" else nullcontext():
                try_to_charge(cluster)
            if work in ("row", "expected"):
                cluster.current_transaction().enlist(store).append(work)
            if work == "hook":
                cluster.on_commit(lambda: hook_calls.append("commit"))

    def order(work: str) -> None:
        if middle == "hosted service":
            cluster.service("shop").order(work)
        else:
            call(cluster, lambda tx: Shop().order(work))

    cluster.host_services()
    for work in ("row", "hook"):  # its caller cannot excuse it
        with expecting(ServiceError), pytest.raises(TransactionAborted, match="Unreachable"), cluster.transaction():
            order(work)
    with pytest.raises(TransactionAborted, match=r"ServiceUnreachable.*ServiceError"), cluster.transaction():
        order("nothing")
        orders["undone"] = 1
    with cluster.transaction():
        order("nothing")
    with cluster.transaction(), expecting(ServiceError):
        order("nothing")
        orders["expected by the caller"] = 1
    with cluster.transaction():
        order("expected")
    assert (list(orders), store.rows, store.held, hook_calls) == (["expected by the caller"], ["expected"], {}, [])
