"""Services take part in the transactions of simulated applications."""

from __future__ import annotations

import time

import pytest

import coordlib
import coordlib.testing
from coordlib.testing import Simulation
from tests.contract.transactions.test_transactions import Store, StoreBranch
from tests.programs import service_of


def test_a_service_takes_part_in_a_simulated_cluster() -> None:
    """One member hosts it, and another one calls it. The same seed gives the same results."""
    results: list[list[int]] = []

    class Shelf:
        def __init__(self, cluster: coordlib.Cluster) -> None:
            self._cluster = cluster

        def price(self, sku: str) -> int:
            assert self._cluster.current_transaction().is_remote
            return len(sku)

    def host(cluster: coordlib.Cluster) -> None:
        cluster.participant("shelf")(Shelf(cluster))
        cluster.host_services()
        time.sleep(20)

    def order(cluster: coordlib.Cluster, found: list[int]) -> None:
        time.sleep(5)
        with cluster.transaction():
            found.append(cluster.service("shelf").price("sku"))
            cluster.map("orders")["sku"] = found[-1]
        found.append(cluster.map("orders")["sku"])

    def scenario(sim: Simulation) -> None:
        results.append([])
        sim.start("n1", host)
        sim.start("n2", order, results[-1])
        sim.run(15)

    for _ in range(2):
        coordlib.testing.simulate(scenario, seeds=range(1), faults="none")
    assert results == [[3, 3], [3, 3]]


def start_services(sim: Simulation, rows: Store) -> None:
    """Start the service "stock", which writes to `rows`, and the service "shop", which passes its calls on to "stock"."""

    def stock(cluster: coordlib.Cluster) -> None:
        def take(seconds: float) -> None:
            cluster.current_transaction().enlist(rows).append("taken")
            time.sleep(seconds)

        cluster.resource(rows)
        cluster.participant("stock")(service_of(take=take))
        cluster.host_services()
        time.sleep(1000)

    def shop(cluster: coordlib.Cluster) -> None:
        cluster.participant("shop")(service_of(take=cluster.service("stock").take))
        cluster.host_services()
        time.sleep(1000)

    sim.start("stock", stock)
    sim.start("shop", shop)


@pytest.mark.parametrize("service", ["stock", "shop"])
def test_a_transaction_commits_although_the_leader_is_killed_during_prepare(
    service: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare = StoreBranch.prepare

    def prepare_slowly(branch: StoreBranch) -> object:
        vote = prepare(branch)
        time.sleep(2)
        return vote

    def order(cluster: coordlib.Cluster) -> None:
        with cluster.transaction(timeout=30):
            cluster.service(service).take(0)
            cluster.map("orders")["o-1"] = "placed"

    def scenario(sim: Simulation) -> None:
        rows = Store("rows")
        start_services(sim, rows)
        sim.start("caller", order)
        sim.run_until(lambda: "prepare" in rows.log, seconds=20)
        assert sim.leader is not None
        sim.kill(sim.leader)
        sim.run(10)
        assert (rows.rows, rows.log) == (["taken"], ["prepare", "commit"])

    monkeypatch.setattr(StoreBranch, "prepare", prepare_slowly)
    coordlib.testing.simulate(scenario, seeds=range(1), faults="none")


@pytest.mark.parametrize(
    ("service", "victim", "call_seconds"),
    [("stock", "caller", 0), ("stock", "caller", 30), ("shop", "caller", 0), ("shop", "shop", 0)],
    ids=["between calls", "during a call", "nested", "the service in the middle dies"],
)
def test_a_service_rolls_back_when_the_session_of_its_caller_ends(
    service: str, victim: str, call_seconds: int
) -> None:
    def order(cluster: coordlib.Cluster) -> None:
        with cluster.transaction(timeout=300):
            cluster.service(service).take(call_seconds)
            time.sleep(1000)

    def scenario(sim: Simulation) -> None:
        rows = Store("rows")
        start_services(sim, rows)
        sim.start("caller", order)
        sim.run(10)
        assert rows.log == []
        sim.kill(victim)
        sim.run(13)  # the session's TTL is 10 seconds
        if call_seconds:
            assert rows.log == [], "the method is still using its connection"
            sim.run(10)
        assert rows.log == ["rollback"]

    coordlib.testing.simulate(scenario, seeds=range(1), faults="none")
