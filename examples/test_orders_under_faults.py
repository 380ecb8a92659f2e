"""Testing a shop's code under faults: its processes pause, die and lose their connections while they sell.

    pytest examples/test_orders_under_faults.py

Three workers sell the goods of a warehouse, one at a time, under a lock of the cluster. The warehouse is outside the
cluster, like a database or a payment service, and a write needs some time to reach it. If a worker pauses in that
time (a long garbage collection, a swapping machine), it loses its lock. Its write still arrives, and overwrites the
sales of others. The fencing token prevents this: the warehouse refuses a smaller token than it has seen.

The careless shop below does not use the token. No unit test finds this bug, but a few simulated minutes do.
They also found a bug in the first version of the careful shop: it sent its token only with the write. So a
late write could arrive between the next holder's read and its write.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

import coordlib
from coordlib.testing import Simulation, SimulationFailed, simulate

FAULTS = ["pause_client", "pause_leader", "kill_leader"]
STOCK = 1000
SEEDS = 10


class StaleToken(Exception):
    """The warehouse has seen the token of a later holder."""


class Warehouse:
    """Stands for a database: it survives every crash of the shop, and requests take some time."""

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
        except (coordlib.CoordError, StaleToken):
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
    """At one of the seeds that the careful shop passes. The message has the seed, to repeat the failure."""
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
