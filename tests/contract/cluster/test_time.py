"""Simulated tests of ttls and timestamps during elections, outages and clock faults."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

import coordlib
from coordlib.api.recipes.runs import Runs
from coordlib.testing import Simulation
from tests.simulation.etcd import SimulatedEtcd

YEAR_MS = 365 * 86_400_000
LATE_SECONDS_MAX = 2.0
DRIFT = 0.01


@contextmanager
def cluster_of(members: int, log: str = "raft") -> Iterator[Simulation]:
    simulation = Simulation(1, members=members, heartbeat=0.15, election_timeout=(0.6, 0.9))
    if log == "etcd":
        simulation.world.etcd = SimulatedEtcd(simulation.world)
    with simulation:
        yield simulation


def call(simulation: Simulation, work: Callable[[coordlib.Cluster], Any]) -> Any:
    """Run `work` in a new simulated client process, and return its result."""
    application = simulation.start(f"client-{len(simulation.applications)}", work)
    simulation.run_until(lambda: application.is_done, seconds=120)
    return application.result


def lifetime(simulation: Simulation, ttl: float) -> float:
    """Write a key with the given ttl to an idle cluster, and return the simulated seconds until it expires."""

    def work(cluster: coordlib.Cluster) -> float:
        begun = simulation.now
        cluster.map("keys").put("key", 1, ttl=ttl)
        cluster.map("keys").wait_for("key", coordlib.ABSENT)
        return simulation.now - begun

    return float(call(simulation, work))


def step_clocks(simulation: Simulation, step_ms: int) -> None:
    for member in simulation.world.up_members:
        member.wall_offset += step_ms


def restart(simulation: Simulation, name: str, down_seconds: float) -> None:
    simulation.kill(name)
    simulation.after(down_seconds, lambda: simulation.restart(name))


@pytest.mark.slow
@pytest.mark.parametrize("log", ["raft", "etcd"])
def test_a_ttl_keeps_running_through_elections(log: str) -> None:
    with cluster_of(3, log) as simulation:
        for seconds in (4, 10, 16):
            simulation.after(seconds, lambda: restart(simulation, simulation.leader or "", 3))
        assert 22 <= lifetime(simulation, 22) <= 22 * (1 + DRIFT) + LATE_SECONDS_MAX


@pytest.mark.parametrize("log", ["raft", "etcd"])
def test_a_ttl_pauses_while_all_members_are_down(log: str) -> None:
    with cluster_of(1, log) as simulation:
        # The 9 seconds before the outage count towards the ttl, even though the cluster is idle.
        simulation.after(9, lambda: restart(simulation, "n1", 5))
        outage = 5 if log == "raft" else 5 + 2  # etcd must first expire the dead leader's lease
        assert 10 + 5 <= lifetime(simulation, 10) <= 10 * (1 + DRIFT) + outage + LATE_SECONDS_MAX


def test_a_clock_that_is_fast_within_the_drift_bound_expires_no_key_early() -> None:
    with cluster_of(1) as simulation:
        simulation.world.member("n1").set_rate(1010)
        assert lifetime(simulation, 20) >= 20


@pytest.mark.parametrize("log", ["raft", "etcd"])
def test_a_wrong_clock_expires_nothing_and_the_date_recovers(log: str) -> None:
    def work(cluster: coordlib.Cluster) -> None:
        keys = cluster.map("keys")
        keys.put("login", "ada", ttl=3600)
        assert cluster.once_per("billing", 3600)
        keys["date"] = "right"
        for step_ms in (YEAR_MS, -YEAR_MS):
            step_clocks(simulation, step_ms)
            time.sleep(2)
            keys["date"] = step_ms
        assert "login" in keys
        assert not cluster.once_per("billing", 3600)
        after, wrong, before = (version.time for version in keys.history("date"))
        assert before and wrong and after
        assert ((wrong - before).days, round((after - before).total_seconds())) == (365, 4)

    with cluster_of(1, log) as simulation:
        call(simulation, work)


@pytest.mark.parametrize("log", ["raft", "etcd"])
def test_an_idle_cluster_gives_schedulers_the_current_date_of_the_majority(log: str) -> None:
    def work(cluster: coordlib.Cluster) -> tuple[int, int]:
        runs, dates = Runs(cluster._node, "runs"), []
        for step_ms in (0, YEAR_MS, 0):
            simulation.world.up_members[0].wall_offset += step_ms
            time.sleep(5)
            runs.read()
            dates.append(runs.now())
        return (dates[1] - dates[0]).days, round((dates[2] - dates[1]).total_seconds())

    with cluster_of(3, log) as simulation:
        assert call(simulation, work) == (0, 5)


def test_a_wrong_clock_drops_no_events() -> None:
    def work(cluster: coordlib.Cluster) -> int:
        cluster.admin.keep_events(seconds=3600)
        for _ in range(3):
            cluster.stream("orders").append(("Placed", {}))
            step_clocks(simulation, YEAR_MS)
            time.sleep(2)
        return len(list(cluster.stream("orders").read()))

    with cluster_of(1) as simulation:
        assert call(simulation, work) == 3


def test_ids_keep_increasing_after_the_date_is_set_back() -> None:
    def work(cluster: coordlib.Cluster) -> list[int]:
        ids = cluster.ids(window=1)
        minted = [ids.mint()]
        # The clocks jump a year ahead and then back. This process must continue from its future-dated ids.
        for step_ms, pause in ((YEAR_MS, 2), (-YEAR_MS, 2), (0, 2), (0, 70)):
            step_clocks(simulation, step_ms)
            time.sleep(pause)
            minted.append(ids.mint())
        return minted

    with cluster_of(1) as simulation:
        minted = call(simulation, work)
        # A process that starts later uses the correct date.
        later = call(simulation, lambda cluster: cluster.ids().mint())
    assert sorted(set(minted)) == minted
    assert minted[0] < later < minted[1]
