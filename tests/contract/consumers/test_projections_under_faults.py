"""Tests of aggregates and projections in simulated processes that pause, die and lose their connections."""

from __future__ import annotations

import random
from typing import Any

import pytest

import coordlib
from coordlib.testing import Simulation
from tests.support.accounts import Account

SECONDS = 20


def total(event: Any, view: coordlib.Map) -> None:
    view[event.stream] = view.get(event.stream, 0) + event.data.amount


def work(cluster: coordlib.Cluster, is_open: list[bool], acknowledged: list[int], begun: list[int], seed: int) -> None:
    """Run the "totals" projection, and make random deposits until the test empties `is_open`."""
    choices = random.Random(seed)
    accounts = cluster.aggregates(Account, snapshot_every=10)
    with cluster.projection("totals", {Account.deposited: total}, into=cluster.map("totals")):
        while is_open:
            amount = choices.randint(1, 100)
            begun.append(amount)
            try:
                accounts.update(choices.choice("ab"), lambda a: a.deposited(amount))  # noqa: B023
                acknowledged.append(amount)
            except coordlib.DefiniteError:
                begun.remove(amount)
            except coordlib.CoordError:
                pass  # the deposit may or may not have been stored


def check(cluster: coordlib.Cluster, found: list[Any]) -> None:
    accounts = [cluster.aggregates(Account).get(name) for name in "ab"]
    with cluster.projection("totals", {Account.deposited: total}, into=cluster.map("totals")) as projection:
        assert projection.wait(max(account.position for account in accounts), timeout=60)
    found += [{f"Account-{a.id}": a.balance for a in accounts if a.version}, cluster.map("totals").snapshot()]


@pytest.mark.slow
@pytest.mark.coordlib(seeds=2, faults="all", session_ttl=3)
def test_each_event_counts_once_in_aggregates_and_projections(coordlib_sim: Simulation) -> None:
    is_open = [True]
    acknowledged: list[int] = []
    begun: list[int] = []
    workers = [
        coordlib_sim.start(name, work, is_open, acknowledged, begun, number, restart_on=(coordlib.CoordError,))
        for number, name in enumerate(("n1", "n2", "worker"))
    ]
    coordlib_sim.run(seconds=SECONDS)
    coordlib_sim.heal()
    is_open.clear()
    coordlib_sim.run_until(lambda: all(worker.is_done for worker in workers), seconds=100)
    found: list[Any] = []
    checker = coordlib_sim.start("checker", check, found)
    coordlib_sim.run_until(lambda: checker.is_done, seconds=200)
    balances, totals = found
    assert balances == totals
    assert sum(acknowledged) <= sum(balances.values()) <= sum(begun)
    assert len(acknowledged) > 10
