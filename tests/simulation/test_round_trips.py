"""
Check how many network round trips and log entries each of the main operations costs.

Round trips are counted by timing each operation in the simulator. This works because every message has the same
latency, and everything else is instantaneous. Every application, member and database runs on a separate host.
"""

from __future__ import annotations

import queue
import time
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any, NamedTuple

import pytest

import coordlib
from coordlib.testing import Simulation
from coordlib.txn.branches import Vote
from tests.simulation.fixed_latency import DISK, NETWORK, ONE_WAY_MS
from tests.support.programs import service_of
from tests.support.resources import Store, StoreBranch


class Cost(NamedTuple):
    round_trips: int
    log_entries: int


def wait_for_round_trips(count: int) -> None:
    time.sleep(count * 2 * ONE_WAY_MS / 1000)


class RemoteDatabase(Store):
    """
    A fake database that needs as many round trips as PostgreSQL.

    The real numbers are measured in tests/integration/databases/test_round_trips.py.
    """

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: Any) -> StoreBranch:
        wait_for_round_trips(1)
        return RemoteBranch(self, gtid, bqual)

    def insert(self, cluster: coordlib.Cluster) -> None:
        cluster.current_transaction().enlist(self).append("row")
        wait_for_round_trips(1)


class RemoteBranch(StoreBranch):
    def prepare(self) -> Vote:
        wait_for_round_trips(2)
        return super().prepare()

    def commit(self) -> None:
        wait_for_round_trips(1)
        super().commit()


class Shop:
    """Two applications, each with its own database. One calls the other, over HTTP or through `cluster.service`."""

    def __init__(self, *, has_events: bool = False) -> None:
        self.has_events = has_events
        self.orders, self.stock = RemoteDatabase("orders"), RemoteDatabase("stock")

    def serve(self, cluster: coordlib.Cluster) -> None:
        self.headers, self.votes = queue.Queue[str](), queue.Queue[str]()
        cluster.resource(self.stock)
        cluster.participant("stock")(service_of(reserve=lambda: self.stock.insert(cluster)))
        cluster.host_services()
        while True:
            with cluster.join_transaction(self.headers.get(), "reserve") as tx:
                self.stock.insert(cluster)
                if self.has_events:
                    cluster.stream("stock").append(("Reserved", {}))
            self.votes.put(tx.vote)

    def order_over_http(self, cluster: coordlib.Cluster, *, lock_inside: bool = False) -> None:
        with cluster.transaction(), cluster.lock("x") if lock_inside else nullcontext():
            self.orders.insert(cluster)
            with cluster.export_transaction("reserve") as call:
                wait_for_round_trips(1)
                self.headers.put(call.header)
                call.receive(self.votes.get())

    def order_under_lock(self, cluster: coordlib.Cluster) -> None:
        with cluster.lock("x"):
            self.order_over_http(cluster)

    def order_through_service(self, cluster: coordlib.Cluster) -> None:
        with cluster.transaction():
            self.orders.insert(cluster)
            cluster.service("stock").reserve()

    def cost_of(self, operation: Callable[[coordlib.Cluster], object]) -> Cost:
        """Return the cost of the second call of `operation`. The first one fills the caches."""

        def last_index() -> int:
            assert sim.world.leader is not None
            return int(sim.world.leader.kernel.status(0)["last_index"])

        def measure(cluster: coordlib.Cluster) -> Cost:
            cluster.resource(self.orders)
            operation(cluster)
            wait_for_round_trips(2)  # let the operation's background commands finish
            began_ms, first_index = sim.world.now, last_index()
            operation(cluster)
            return Cost(round((sim.world.now - began_ms) / (2 * ONE_WAY_MS)), last_index() - first_index)

        with Simulation() as sim:
            sim.world.set_surroundings(NETWORK, DISK)
            sim.start("callee", self.serve)
            sim.run(5)
            caller = sim.start("caller", measure)
            sim.run_until(lambda: caller.is_done, seconds=10)
        return Cost(*caller.result)


def lock_and_unlock(cluster: coordlib.Cluster) -> None:
    with cluster.lock("x"):
        pass


@pytest.mark.slow
@pytest.mark.parametrize(
    ("operation", "cost"),
    [
        pytest.param(lambda cluster: cluster.ids().mint(), Cost(0, 0), id="id"),
        pytest.param(lambda cluster: cluster.map("m").get("k"), Cost(1, 0), id="read"),
        pytest.param(lambda cluster: cluster.map("m").put("k", 1), Cost(2, 1), id="put"),
        pytest.param(lock_and_unlock, Cost(3, 2), id="lock"),
    ],
)
def test_a_single_operation_has_its_documented_cost(operation: Any, cost: Cost) -> None:
    assert Shop().cost_of(operation) == cost


def test_a_transaction_over_http_takes_13_round_trips() -> None:
    shop = Shop()
    assert shop.cost_of(shop.order_over_http) == Cost(13, 1)
    assert shop.orders.rows == shop.stock.rows == ["row", "row"]


def test_a_callees_event_is_fetched_while_the_caller_prepares() -> None:
    shop = Shop(has_events=True)
    assert shop.cost_of(shop.order_over_http) == Cost(13, 1)


def test_a_transaction_through_a_service_takes_14_round_trips() -> None:
    shop = Shop()
    assert shop.cost_of(shop.order_through_service) == Cost(14, 1)
    assert shop.orders.rows == shop.stock.rows == ["row", "row"]


@pytest.mark.slow
@pytest.mark.parametrize(("has_row", "cost"), [(False, Cost(3, 1)), (True, Cost(9, 2))])
def test_an_event_is_only_delayed_if_it_has_rows(has_row: bool, cost: Cost) -> None:
    def append_and_receive(cluster: coordlib.Cluster) -> None:
        with cluster.transaction():
            if has_row:
                shop.orders.insert(cluster)
            cluster.stream("order-1").append(("Placed", {}))
        positions.append(next(cluster.subscribe(after=positions[-1])).position)

    shop, positions = Shop(), [0]
    assert shop.cost_of(append_and_receive) == cost


@pytest.mark.parametrize("place", ["around", "inside"])
def test_a_lock_adds_four_round_trips_to_a_transaction(place: str) -> None:
    shop = Shop()
    order = shop.order_under_lock if place == "around" else partial(shop.order_over_http, lock_inside=True)
    # The lock adds three log entries: its acquisition, the transaction's FORGET command, and its release. Each takes
    # two round trips, but the last two are written concurrently, which makes four round trips.
    assert shop.cost_of(order) == Cost(13 + 4, 1 + 3)
