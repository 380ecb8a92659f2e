"""Tests that no handler gets an event before the rows of its transaction are visible (invariant T14)."""

from __future__ import annotations

import itertools
import threading
import time
from contextlib import suppress
from functools import partial

import pytest

import coordlib
from coordlib.testing import Simulation
from coordlib.txn.branches import Finish, PreparedBranch
from tests.support.programs import service_of
from tests.support.resources import Store


class SlowStore(Store):
    def __init__(self, name: str, commit_seconds: float) -> None:
        super().__init__(name)
        self.commit_seconds = commit_seconds

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        time.sleep(self.commit_seconds)
        return super().finish(branch, commit)


def place(cluster: coordlib.Cluster, orders: Store) -> None:
    with cluster.transaction() as tx:
        tx.enlist(cluster.resource(orders)).append("row")
        cluster.stream("order-1").append(("Placed", {}))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_handlers_find_the_rows_of_their_events_despite_faults(seed: int) -> None:
    orders, stock = SlowStore("orders", 0.2), SlowStore("stock", 0.4)
    numbers = itertools.count()
    seen: dict[str, set[str]] = {"group": set(), "projection": set(), "subscription": set()}
    early: list[tuple[str, str]] = []

    def warehouse(cluster: coordlib.Cluster) -> None:
        cluster.resource(stock)
        cluster.participant("stock")(
            service_of(take=lambda row: cluster.current_transaction().enlist(stock).append(row))
        )
        cluster.host_services()
        time.sleep(1000)  # an application that has returned is not restarted after a crash

    def shop(cluster: coordlib.Cluster) -> None:
        cluster.resource(orders)
        while len(orders.rows) < 12:
            row = f"order-{next(numbers)}"
            with suppress(coordlib.CoordError), cluster.transaction() as tx:
                cluster.stream(row).append(("Placed", {}))
                cluster.service("stock").take(row)
                tx.enlist(orders).append(row)
            time.sleep(0.1)
        time.sleep(1000)

    def handle(kind: str, event: coordlib.Event) -> None:
        seen[kind].add(event.stream)
        if event.stream not in orders.rows or event.stream not in stock.rows:
            early.append((kind, event.stream))

    def consume(cluster: coordlib.Cluster) -> None:
        cluster.consumer_group("mails", {"Placed": partial(handle, "group")}).start()
        cluster.projection("view", {"Placed": partial(handle, "projection")}).start()
        for event in cluster.subscribe(after=0):
            handle("subscription", event)

    with Simulation(seed, faults="all", fault_seconds=10) as sim:
        for main in (warehouse, shop, consume):
            sim.start(main.__name__, main, restart_on=(coordlib.CoordError,))
        sim.run(10)
        sim.heal()
        sim.run_until(
            lambda: len(orders.rows) >= 12 and all(rows == set(orders.rows) for rows in seen.values()), seconds=120
        )
    assert early == []


@pytest.mark.slow
def test_a_later_consumer_reports_the_transaction_of_a_dead_writer_until_it_is_recovered() -> None:
    orders = SlowStore("orders", 1000)
    seen: list[list[str]] = []

    def consume(cluster: coordlib.Cluster) -> None:
        ((gtid, _),) = orders.held
        with cluster.consumer_group("mails", {"Placed": lambda _: seen.append(list(orders.rows))}) as group:
            assert not group.wait(1, timeout=5)
            assert group.waiting_for == gtid.hex()
            assert f"{gtid.hex()}, which has committed, but has not finished in orders" in str(group.error)
            assert cluster.stats()["stuck_consumers"] == [("consumer group", "mails", "TimeoutError")]
            orders.commit_seconds = 0
            cluster.resource(orders)
            assert group.wait(1)
            assert [seen, group.waiting_for, group.error] == [[["row"]], None, None]

    with Simulation() as sim:
        sim.start("shop", place, orders)
        sim.run_until(lambda: "commit" in orders.log, seconds=5)
        sim.kill("shop")
        assert sim.leader is not None
        sim.kill(sim.leader)
        consumer = sim.start("consumer", consume)
        sim.run_until(lambda: consumer.is_done, seconds=30)


def test_closing_a_subscription_ends_its_wait_even_without_a_leader() -> None:
    def consume(cluster: coordlib.Cluster) -> list[coordlib.Event]:
        subscription = cluster.subscribe(after=0)
        sim.after(1, partial(sim.kill, "n1"))
        threading.Timer(2, subscription.close).start()
        return list(subscription)

    orders = SlowStore("orders", 1000)
    with Simulation(members=1) as sim:
        sim.start("shop", place, orders)
        sim.run_until(lambda: "commit" in orders.log, seconds=5)
        consumer = sim.start("consumer", consume)
        sim.run_until(lambda: consumer.is_done, seconds=3)
    assert consumer.result == []


@pytest.mark.parametrize("has_rows", [True, False], ids=["with rows", "only a listener"])
def test_the_hooks_of_a_caller_and_a_callee_can_wait_for_the_event(has_rows: bool) -> None:
    stock = Store("stock")
    headers: list[str] = []
    seen: list[list[str]] = []

    def receive(cluster: coordlib.Cluster) -> None:
        next(cluster.subscribe(after=0))
        seen.append(list(stock.rows))

    def callee(cluster: coordlib.Cluster) -> str:
        with cluster.join_transaction(headers[0], "call") as tx:
            tx.on_commit(partial(receive, cluster))
            if has_rows:
                tx.enlist(cluster.resource(stock)).append("row")
        return tx.vote

    def caller(cluster: coordlib.Cluster) -> None:
        with cluster.transaction() as tx, cluster.export_transaction("call") as call:
            headers.append(call.header)
            time.sleep(0.5)
            call.receive(voter.result)
            cluster.stream("order-1").append(("Placed", {}))
            tx.on_commit(partial(receive, cluster))

    with Simulation(members=1) as sim:
        sim.start("caller", caller)
        sim.run_until(lambda: bool(headers), seconds=5)
        voter = sim.start("callee", callee)
        sim.run_until(lambda: len(seen) == 2, seconds=4 if has_rows else 1)
    assert seen == [["row"] if has_rows else []] * 2


def test_a_transaction_aborts_soon_if_its_callee_dies_before_its_events_are_fetched() -> None:
    stock = Store("stock")
    headers: list[str] = []
    votes: list[str] = []

    def callee(cluster: coordlib.Cluster) -> None:
        with cluster.join_transaction(headers[0], "call") as tx:
            tx.enlist(cluster.resource(stock)).append("row")
            cluster.stream("order-1").append(("Reserved", {}))
        votes.append(tx.vote)
        time.sleep(1000)

    def caller(cluster: coordlib.Cluster) -> tuple[str, int]:
        cluster.resource(stock)
        error = ""
        try:
            with cluster.transaction(timeout=60), cluster.export_transaction("call") as call:
                headers.append(call.header)
                while not votes:
                    time.sleep(0.1)
                call.receive(votes[0])
        except coordlib.TransactionAborted as aborted:
            error = str(aborted)
        return error, cluster.stream("order-1").version()

    with Simulation(members=1) as sim:
        order = sim.start("caller", caller)
        sim.run_until(lambda: bool(headers), seconds=5)
        sim.start("callee", callee)
        sim.run_until(lambda: bool(votes), seconds=5)
        sim.kill("callee")
        sim.run_until(lambda: order.is_done and not stock.held, seconds=30)
    error, version = order.result
    assert ("could not be fetched" in error, version, len(stock.rows)) == (True, 0, 0)
