"""Services take part in the transactions of simulated applications."""

from __future__ import annotations

import time

import coordlib
import coordlib.testing
from coordlib.testing import Simulation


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
