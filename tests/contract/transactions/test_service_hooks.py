"""Tests of `on_commit` and `on_abort` hooks in the methods of a hosted service."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

import coordlib
from coordlib.api.transactions.callees import callee
from coordlib.errors import FlavourError, ServiceError, TransactionAborted
from coordlib.txn.branches import BranchFailed
from tests.support.programs import service_of, until
from tests.support.resources import Store

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")


def host(cluster: coordlib.Cluster, ran: list[str], then: Callable[[], object] = list, name: str = "shop") -> Any:
    """Host a service whose method `step` registers a hook for each outcome and calls `then`, and return its proxy."""

    def step(label: str) -> None:
        cluster.on_commit(partial(ran.append, f"{label} committed"))
        cluster.current_transaction().on_abort(partial(ran.append, f"{label} aborted"))
        then()

    cluster.participant(name)(service_of(step=step))
    cluster.host_services()
    return cluster.service(name)


@pytest.mark.parametrize("writes", [True, False])
def test_the_hooks_of_every_call_run_once_and_in_order(cluster: coordlib.Cluster, writes: bool) -> None:
    ran: list[str] = []
    store = cluster.resource(Store("rows"))
    shop = host(cluster, ran, lambda: cluster.current_transaction().enlist(store).append("row") if writes else None)
    with cluster.transaction():
        shop.step("a")
        shop.step("b")
        assert ran == []
    with pytest.raises(KeyError), cluster.transaction():
        shop.step("c")
        shop.step("d")
        raise KeyError
    until(lambda: len(ran) >= 4)
    assert ran == ["a committed", "b committed", "c aborted", "d aborted"]
    assert store.rows == ["row", "row"] * writes


def test_two_services_that_only_register_hooks_do_not_conflict(cluster: coordlib.Cluster) -> None:
    ran: list[str] = []
    shop, bank = host(cluster, ran), host(cluster, ran, name="bank")
    with cluster.transaction():
        shop.step("a")
        bank.step("b")
    assert sorted(ran) == ["a committed", "b committed"]


@pytest.mark.parametrize("is_caught", [True, False])
def test_a_method_that_raises_gets_its_abort_hook(cluster: coordlib.Cluster, is_caught: bool) -> None:
    ran: list[str] = []
    shop = host(cluster, ran, Mock(side_effect=[None, KeyError]))
    with pytest.raises(TransactionAborted), cluster.transaction():
        shop.step("a")
        with suppress(*[ServiceError] * is_caught):
            shop.step("b")
    until(lambda: len(ran) >= 2)
    assert ran == ["a aborted", "b aborted"]


@pytest.mark.parametrize("is_alone", [True, False])
@pytest.mark.parametrize("cause", ["doom", "database"])
def test_a_service_that_votes_no_gets_its_abort_hook(cluster: coordlib.Cluster, cause: str, is_alone: bool) -> None:
    ran: list[str] = []
    store = cluster.resource(Store("rows"))

    def spoil() -> None:
        tx = cluster.current_transaction()
        tx.enlist(store).append("row")
        if cause == "doom":
            tx.doom()
        else:
            tx._scope.work.participants[0].branch.prepare = Mock(side_effect=BranchFailed("no"))  # type: ignore[attr-defined]

    shop = host(cluster, ran, spoil)
    with pytest.raises(TransactionAborted), cluster.transaction():
        shop.step("a")
        if not is_alone:
            cluster.map("orders")["o-1"] = "placed"
    assert (ran, store.rows) == (["a aborted"], [])


def test_a_service_gets_its_abort_hook_when_another_one_votes_no(cluster: coordlib.Cluster) -> None:
    ran: list[str] = []
    shop, bank = host(cluster, ran), host(cluster, [], lambda: cluster.current_transaction().doom(), "bank")
    with pytest.raises(TransactionAborted), cluster.transaction():
        shop.step("a")
        bank.step("b")
    until(lambda: ran)
    assert ran == ["a aborted"]


@pytest.mark.slow
def test_a_service_that_another_one_calls_follows_the_outcome(cluster: coordlib.Cluster) -> None:
    ran: list[str] = []
    shop = host(cluster, [], partial(host(cluster, ran, name="bank").step, "inner"))
    with cluster.transaction():
        shop.step("a")
    with pytest.raises(KeyError), cluster.transaction():
        shop.step("b")
        raise KeyError
    until(lambda: len(ran) >= 2)
    assert ran == ["inner committed", "inner aborted"]


def test_the_abort_hook_runs_at_the_timeout_without_word_from_the_caller(cluster: coordlib.Cluster) -> None:
    ran: list[str] = []
    branches = []
    shop = host(cluster, ran, lambda: branches.append(cluster.current_transaction()._scope.work))
    with pytest.raises(TransactionAborted), cluster.transaction():
        shop.step("a")
        branches[0].expires_ms = 0
        until(lambda: ran)
        cluster.map("orders")["o-1"] = "placed"
    assert ran == ["a aborted"]


def test_a_hook_that_raises_stops_neither_the_commit_nor_other_hooks(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    ran: list[str] = []
    shop = host(cluster, ran, lambda: cluster.on_commit(Mock(side_effect=KeyError)))
    with cluster.transaction():
        shop.step("a")
        shop.step("b")
    assert ran == ["a committed", "b committed"]
    assert caplog.text.count("an on_commit hook of a transaction failed") == 2


def test_a_hook_may_wait_for_a_lock_that_the_caller_holds(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(callee, "HOOKS_SECONDS", 0)
    ran: list[str] = []

    def wait_for_lock() -> None:
        with cluster.lock("order"):
            ran.append("locked")

    shop = host(cluster, ran, lambda: cluster.on_commit(wait_for_lock))
    with cluster.transaction() as tx, cluster.lock("order"):
        shop.step("a")
        shop.step("b")
    until(lambda: len(ran) >= 4)
    assert (ran, tx.unfinished) == (["a committed", "locked", "b committed", "locked"], ())


def test_closing_waits_for_a_hook_that_is_still_running(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(callee, "HOOKS_SECONDS", 0)
    ran: list[str] = []
    has_begun = threading.Event()

    def outlast_the_commit() -> None:
        has_begun.set()
        until(lambda: cluster._node.activities.is_closing)
        ran.append(cluster.map("orders")["o-1"])

    with coordlib.local() as cluster:
        shop = host(cluster, ran, lambda: cluster.on_commit(outlast_the_commit))
        with cluster.transaction():
            shop.step("a")
            cluster.map("orders")["o-1"] = "placed"
        assert has_begun.wait(30)
    assert ran == ["a committed", "placed"]


@pytest.mark.threads_only("an AsyncCluster accepts such a hook")
def test_a_service_of_a_cluster_refuses_an_async_hook(cluster: coordlib.Cluster) -> None:
    async def hook() -> None: ...

    shop = host(cluster, [], lambda: cluster.on_commit(hook))
    with pytest.raises(ServiceError, match=FlavourError.__name__), cluster.transaction():
        shop.step("a")


@pytest.mark.parametrize("method", ["in_loop", "on_thread"])
def test_the_hooks_of_an_async_cluster_run_in_its_event_loop(method: str) -> None:
    ran: list[str] = []

    async def note(outcome: str) -> None:
        await asyncio.sleep(0)
        ran.append(outcome)

    async def main() -> None:
        loop = asyncio.get_running_loop()
        async with coordlib.AsyncCluster.local() as cluster:

            @cluster.participant("shop")
            class Shop:
                def on_thread(self, fails: bool) -> None:
                    cluster.on_commit(partial(note, "committed"))
                    cluster.on_commit(lambda: ran.append(f"same loop: {asyncio.get_running_loop() is loop}"))
                    cluster.current_transaction().on_abort(partial(note, "aborted"))
                    if fails:
                        raise KeyError

                async def in_loop(self, fails: bool) -> None:
                    self.on_thread(fails)

            await cluster.host_services()
            for fails in (False, True):
                with suppress(ServiceError):
                    async with cluster.transaction():
                        await cluster.service("shop").call(method, fails)

    asyncio.run(main())
    assert ran == ["committed", "same loop: True", "aborted"]
