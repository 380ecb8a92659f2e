"""
Test a shop's code under faults: its processes pause, die and lose their connections while they are selling.

    pytest examples/test_orders_under_faults.py

Three workers sell the goods in a warehouse, one at a time, while holding a lock. The warehouse is outside the cluster,
like a database or a payment service, and a write takes some time to reach it. If a worker pauses during that time
(because of a long garbage collection or swapping, for example), it loses its lock. Its write still arrives, and
overwrites the sales of other workers. A fencing token prevents this, because the warehouse rejects any token lower than
the highest it has seen.

The careless shop below does not use the token. A unit test would not find this bug, but a few simulated minutes do. The
simulation also found a bug in the first version of the careful shop, which sent its token only with the write, so that
a late write could arrive between the next holder's read and its write.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

import coordlib
from coordlib.testing import FaultKind, Simulation, SimulationFailed, simulate

FAULTS: list[FaultKind] = ["pause_client", "pause_leader", "kill_leader"]
STOCK = 1000
SEEDS = 10


class StaleToken(Exception):
    """The warehouse has seen the token of a later holder."""


class Warehouse:
    """A stand-in for a database. It survives every crash of the shop, and its requests take some time."""

    def __init__(self) -> None:
        self.left = STOCK
        self.orders: list[str] = []
        self.token = 0

    def read(self, token: int | None = None) -> int:
        time.sleep(0.05)  # simulated time
        self._check(token)
        return self.left

    def sell(self, customer: str, left: int, token: int | None = None) -> None:
        time.sleep(0.3)
        self._check(token)
        self.left = left
        self.orders.append(customer)

    def _check(self, token: int | None) -> None:
        if token is not None:
            if token < self.token:
                raise StaleToken
            self.token = token


def careless_shop(cluster: coordlib.Cluster, name: str, warehouse: Warehouse) -> None:
    while True:
        try:
            with cluster.lock("stock", timeout=5) as grant:
                left = warehouse.read()
                grant.ensure_held()  # not enough: the lock can be lost right after it
                warehouse.sell(name, left - 1)
        except coordlib.CoordError:
            pass  # no quorum, or the lock was lost: try again
        time.sleep(0.2)


def careful_shop(cluster: coordlib.Cluster, name: str, warehouse: Warehouse) -> None:
    while True:
        try:
            with cluster.lock("stock", timeout=5) as grant:
                left = warehouse.read(token=grant.token)
                warehouse.sell(name, left - 1, token=grant.token)
        except coordlib.CoordError, StaleToken:
            pass
        time.sleep(0.2)


def open_shop(sim: Simulation, shop: Callable[[coordlib.Cluster, str, Warehouse], None]) -> None:
    warehouse = Warehouse()
    for name in ("n1", "worker-1", "worker-2"):  # on a member, and on two clients
        sim.start(name, shop, name, warehouse)
    sim.run(seconds=30)  # with faults
    sim.heal()
    sold = len(warehouse.orders)
    sim.run(seconds=5)
    assert len(warehouse.orders) > sold > 0, "the shop has stopped selling"
    assert warehouse.left == STOCK - len(warehouse.orders), "the stock does not match the sales"


@pytest.mark.coordlib(seeds=SEEDS, faults=FAULTS, fault_seconds=30, session_ttl=2)
def test_the_stock_of_the_careful_shop_is_right(coordlib_sim: Simulation) -> None:
    open_shop(coordlib_sim, careful_shop)


def test_the_careless_shop_fails() -> None:
    """The careless shop fails with a seed that the careful shop passes. The error names the seed, for reproduction."""
    with pytest.raises(AssertionError, match="the stock does not match the sales") as found:
        simulate(
            lambda sim: open_shop(sim, careless_shop),
            seeds=range(SEEDS),
            faults=FAULTS,
            fault_seconds=30,
            session_ttl=2,
        )
    assert not isinstance(found.value, SimulationFailed)  # the shop raised no exception; its result was wrong
    print(*found.value.__notes__)
