"""Tests of the COMMIT that travels with a decision, and that the leader passes on (invariant T15)."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import pytest

import coordlib
from coordlib.errors import DefiniteError, UsageError
from coordlib.testing import Simulation
from tests.simulation.etcd import SimulatedEtcd
from tests.simulation.fixed_latency import DISK, NETWORK, ONE_WAY_MS
from tests.support.resources import Store


class Order:
    """
    A transaction with a row in the caller, a row and a lock in its callee, and a key in a map.

    Attributes:
        decision: "committed", "conflict" if the log aborts the transaction, or "refused" if DECIDE is not appended.
        was_confirmed: What the caller was told, or None if it was told nothing.
    """

    def __init__(self, sim: Simulation, decision: str) -> None:
        self.sim = sim
        self.decision = decision
        self.orders, self.stock = Store("orders"), Store("stock")
        self.header = self.vote = ""
        self.was_confirmed: bool | None = None

    def caller(self, cluster: coordlib.Cluster) -> None:
        if self.header:
            return  # it has been restarted
        try:
            with cluster.transaction(timeout=30) as tx:
                cluster.map("m")["order"] = cluster.map("m").get("price", 1)
                tx.enlist(cluster.resource(self.orders)).append("row")
                with cluster.export_transaction("call") as call:
                    self.header = call.header
                    time.sleep(1)
                    call.receive(self.vote)
        except DefiniteError, UsageError:
            self.was_confirmed = False
        else:
            assert tx.unfinished or self.stock.rows == ["row"]
            self.was_confirmed = True

    def callee(self, cluster: coordlib.Cluster) -> None:
        cluster.resource(self.orders)  # so that it can finish the work of a dead caller
        if self.decision == "conflict":
            cluster.map("m")["price"] = 2
        with cluster.join_transaction(self.header, "call") as tx, cluster.lock("stock"):
            tx.enlist(cluster.resource(self.stock)).append("row")
        self.vote = tx.vote

    def auditor(self, cluster: coordlib.Cluster) -> bool:
        with cluster.lock("stock", timeout=30):
            return "order" in cluster.map("m")

    def audit(self) -> bool:
        """Wait for recovery, check that all parts have the same outcome, and return True if they have committed."""
        sim = self.sim
        sim.run_until(lambda: not self.orders.held and not self.stock.held, seconds=60)
        auditor = sim.start("auditor", self.auditor)
        sim.run_until(lambda: auditor.is_done, seconds=60)
        assert self.orders.rows == self.stock.rows == (["row"] if auditor.result else [])
        assert self.was_confirmed in (None, auditor.result)
        return bool(auditor.result)


@contextmanager
def about_to_decide(log: str, decision: str) -> Iterator[Order]:
    sim = Simulation(session_ttl=4)
    if log == "etcd":
        sim.world.etcd = SimulatedEtcd(sim.world)
    if decision == "refused":
        sim.world.limits = sim.world.limits._replace(tx_participants_max=2)  # the callee's lock makes three
    with sim:
        sim.world.set_surroundings(NETWORK, DISK)
        order = Order(sim, decision)
        sim.start("caller", order.caller)
        sim.run_until(lambda: bool(order.header), seconds=20)
        sim.start("callee", order.callee)
        sim.run_until(lambda: bool(order.orders.held and order.stock.held), seconds=5)
        yield order


@pytest.mark.slow
@pytest.mark.parametrize("log", ["raft", "etcd"])
@pytest.mark.parametrize("decision", ["committed", "conflict", "refused"])
def test_the_leader_passes_commit_on_only_if_the_transaction_has_committed(log: str, decision: str) -> None:
    with about_to_decide(log, decision) as order:
        order.sim.run(1.5 * ONE_WAY_MS / 1000)
        order.sim.pause("caller")
        order.sim.run(10 * ONE_WAY_MS / 1000)
        assert order.stock.rows == (["row"] if decision == "committed" else [])
        order.sim.run(1)
        order.sim.resume("caller")
        assert order.audit() == (decision == "committed")


def cut_off_from_the_log(sim: Simulation, leader: str) -> None:
    for member in sim.members:
        if member != leader:
            sim.cut(leader, member)
    if sim.world.etcd is not None:
        sim.world.etcd.loss[leader] = (sim.world.now + 3000, 1.0)


FAULTS: dict[str, Callable[[Simulation, str], None]] = {
    "the leader crashes": Simulation.crash,
    "the leader pauses": Simulation.pause,
    "the leader loses the log": cut_off_from_the_log,
    "the leader loses the caller": partial(Simulation.cut, to="caller"),
    "the leader loses the callee": partial(Simulation.cut, to="callee"),
}


@pytest.mark.slow
@pytest.mark.parametrize("log", ["raft", "etcd"])
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("fate", ["committed", "conflict", "the caller dies too"])
def test_a_fault_at_any_step_of_the_decision_leaves_one_outcome(log: str, fault: str, fate: str) -> None:
    for steps in range(5):
        with about_to_decide(log, "conflict" if fate == "conflict" else "committed") as order:
            sim = order.sim
            sim.run((steps + 0.5) * ONE_WAY_MS / 1000)
            assert sim.leader is not None
            FAULTS[fault](sim, sim.leader)
            if fate == "the caller dies too":
                sim.kill("caller")
            sim.run(3)
            sim.heal()
            is_committed = order.audit()
            assert fate == "the caller dies too" or is_committed == (fate == "committed")
