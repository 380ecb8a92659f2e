"""Tests of transactions that span several services, run in the simulator."""

from __future__ import annotations

import gc
import time
from contextvars import Context

import pytest

import coordlib
import coordlib.testing
from coordlib.testing import Simulation
from coordlib.txn.service_endings import KEEP_MS, EndedBranch
from tests.support.programs import service_of
from tests.support.resources import Store, StoreBranch


@pytest.mark.slow
def test_a_service_takes_part_in_a_simulated_cluster() -> None:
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


@pytest.mark.slow
def test_an_idle_callee_frees_the_records_of_its_requests() -> None:
    def serve(cluster: coordlib.Cluster, header: str) -> str:
        with cluster.join_transaction(header, "look up") as tx:
            pass
        return tx.vote

    def order(cluster: coordlib.Cluster) -> None:
        with cluster.transaction(), cluster.export_transaction("look up") as call:
            call.receive(Context().run(serve, cluster, call.header))
        time.sleep(2 * KEEP_MS / 1000)

    def records() -> dict[int, EndedBranch]:
        return {id(each): each for each in gc.get_objects() if type(each) is EndedBranch}

    of_other_tests = records()
    with Simulation(seed=1, members=1, session_ttl=120, heartbeat=1, election_timeout=(10, 20)) as sim:
        sim.start("n1", order)
        sim.run(60)
        assert len(records()) == len(of_other_tests) + 1
        sim.run(KEEP_MS / 1000)
        assert len(records()) == len(of_other_tests)


def start_services(sim: Simulation, rows: Store) -> None:
    """
    Start the service "stock", which writes to `rows`, and the service "shop", which passes its calls on to "stock".
    """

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


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("service", "victim", "call_seconds"),
    [("stock", "caller", 0), ("stock", "caller", 30), ("shop", "caller", 0), ("shop", "shop", 0)],
    ids=["between calls", "during a call", "nested", "the service in the middle dies"],
)
def test_a_service_rolls_back_when_the_session_of_its_caller_ends(service: str, victim: str, call_seconds: int) -> None:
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


@pytest.mark.parametrize("fate", ["killed", "cut off"])
def test_a_pin_is_removed_although_its_session_ends_before_forget_arrives(
    fate: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows, commit = Store("rows"), StoreBranch.commit

    def commit_and_lose_contact(branch: StoreBranch) -> None:
        commit(branch)
        sim.isolate("holder")

    def holder(cluster: coordlib.Cluster) -> None:
        cluster.lock("a").acquire()
        with cluster.transaction() as tx:
            tx.enlist(cluster.resource(rows)).append("row")
            cluster.map("m")["k"] = 1

    def successor(cluster: coordlib.Cluster) -> None:
        assert cluster.lock("a").info().state == "finishing"
        if fate == "killed":
            cluster.resource(rows)  # a holder that survives removes the pin in its own sweep
        else:
            sim.heal()
        with cluster.lock("a", timeout=30):
            assert rows.rows == ["row"]

    monkeypatch.setattr(StoreBranch, "commit", commit_and_lose_contact)
    with Simulation() as sim:
        first = sim.start("holder", holder)
        sim.run_until(lambda: first.is_done, seconds=5)
        if fate == "killed":
            sim.kill("holder")
        sim.run(15)  # the session's TTL is 10 seconds
        second = sim.start("successor", successor)
        sim.run_until(lambda: second.is_done, seconds=40)


def test_a_caller_finds_a_replacement_host_at_once_and_an_additional_one_within_a_second(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hosts: dict[str, coordlib.Cluster] = {}

    def host(cluster: coordlib.Cluster, name: str) -> None:
        cluster.participant("who")(service_of(name=lambda: name))
        hosts[name] = cluster

    def caller(cluster: coordlib.Cluster) -> None:
        who = cluster.service("who")
        hosts["old"].host_services()
        assert who.name() == "old"
        hosts["new"].host_services()
        hosts["old"].close()
        assert who.name() == "new"
        hosts["extra"].host_services()
        time.sleep(1)
        assert {who.name(), who.name()} == {"new", "extra"}

    monkeypatch.setattr("coordlib.api.transactions.calls.service_calls.HOST_WAIT_SHARE", 0)
    with Simulation() as sim:
        for name in ("old", "new", "extra"):
            sim.start(name, host, name)
        sim.run(5)
        application = sim.start("caller", caller)
        sim.run_until(lambda: application.is_done, seconds=10)


def test_the_lock_of_a_dead_callee_stays_held_until_the_decision() -> None:
    def callee(cluster: coordlib.Cluster, header: str) -> str:
        with cluster.join_transaction(header, "call") as tx, cluster.lock("a"):
            pass
        return tx.vote

    def caller(cluster: coordlib.Cluster) -> None:
        with cluster.transaction(timeout=120), cluster.export_transaction("call") as call:
            headers.append(call.header)
            time.sleep(60)
            call.receive(voter.result)
            cluster.map("m")["k"] = "committed"

    def successor(cluster: coordlib.Cluster) -> None:
        cluster.resource(Store("rows"))  # registering a resource makes this process clean up pending branches
        with cluster.lock("a"):
            assert cluster.map("m").get("k") == "committed"

    headers: list[str] = []
    with Simulation(members=1) as sim:
        sim.start("caller", caller)
        sim.run_until(lambda: bool(headers), seconds=5)
        voter = sim.start("callee", callee, *headers)
        sim.run_until(lambda: voter.is_done, seconds=5)
        sim.kill("callee")
        waiter = sim.start("successor", successor)
        sim.run_until(lambda: waiter.is_done, seconds=100)
