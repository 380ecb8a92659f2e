"""Tests of leases and of reading a key's remaining ttl. Tests that depend on time run in the simulator."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise
from typing import Any

import pytest

import coordlib
from coordlib.errors import CoordError, IndeterminateError, StaleGrant, UsageError
from coordlib.testing import Simulation
from coordlib.types import LeaseGrant
from tests.support.locks import run_simulated


def acquire(cluster: coordlib.Cluster, ttl: float = 600) -> LeaseGrant:
    grant = cluster.lease("a").acquire(ttl=ttl)
    assert grant is not None
    return grant


def test_a_lease_has_one_holder_until_its_key_releases_it(cluster: coordlib.Cluster) -> None:
    lease, first = cluster.lease("a"), acquire(cluster)
    assert lease.acquire(ttl=600) is None
    assert cluster.lease("b").acquire(ttl=600) and not cluster.lock("a").locked()
    lease.release(first.key)
    assert lease.remaining() is None
    second = acquire(cluster)
    assert second.token > first.token and second.key != first.key
    assert second.key.isascii() and len(second.key) == 24


def test_a_stale_key_raises_and_changes_nothing(cluster: coordlib.Cluster) -> None:
    lease, stale = cluster.lease("a"), acquire(cluster).key
    lease.release(stale)
    uses: list[Callable[[str], object]] = [lease.release, lease.remaining, lambda key: lease.extend(key, ttl=1e6)]
    for is_held_again in (False, True):
        if is_held_again:
            acquire(cluster)
        for use in uses:
            with pytest.raises(StaleGrant):
                use(stale)
        remaining = lease.remaining()
        assert 0 < remaining <= 600 if remaining is not None else not is_held_again


def test_a_lease_does_not_join_a_transaction(cluster: coordlib.Cluster) -> None:
    lease = cluster.lease("a")
    with pytest.raises(ZeroDivisionError), cluster.transaction(timeout=60):
        grant = acquire(cluster)
        lease.extend(grant.key, ttl=900)
        raise ZeroDivisionError
    with pytest.raises(ZeroDivisionError), cluster.transaction(timeout=60, read_only=True):
        lease.release(grant.key)
        raise ZeroDivisionError
    assert lease.remaining() is None


@pytest.mark.sends_nothing
@pytest.mark.parametrize("ttl", [None, 0, -1, "5", float("inf")])
def test_a_lease_needs_a_ttl_and_a_key(cluster: coordlib.Cluster, ttl: Any) -> None:
    lease = cluster.lease("a")
    with pytest.raises(UsageError, match="ttl"):
        lease.acquire(ttl=ttl)
    with pytest.raises(UsageError, match="ttl"):
        lease.extend("key", ttl=ttl)
    with pytest.raises(UsageError, match=r"\.key"):
        lease.release(LeaseGrant("key", ttl))  # type: ignore[arg-type]
    with pytest.raises(UsageError, match=r"\.key"):
        lease.remaining(None)  # type: ignore[arg-type]


async def test_a_cancelled_acquisition_leaves_the_lease_free(cluster: coordlib.AsyncCluster) -> None:
    lease = cluster.lease("a")
    task = asyncio.create_task(lease.acquire(ttl=600))
    await asyncio.sleep(0)
    task.cancel()
    with suppress(asyncio.CancelledError):
        grant = await task
        assert grant
        await lease.release(grant.key)
    async with asyncio.timeout(60):
        while await lease.acquire(ttl=600) is None:
            pass


def test_a_lease_expires_no_earlier_than_its_latest_ttl() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        lease, grant = cluster.lease("a"), acquire(cluster, 30)
        time.sleep(20)
        assert lease.remaining(grant.key) == pytest.approx(10, abs=0.3)
        lease.extend(grant.key, ttl=60)
        time.sleep(59.9)
        assert lease.acquire(ttl=1) is None
        time.sleep(3)
        with pytest.raises(StaleGrant):
            lease.extend(grant.key, ttl=60)
        assert acquire(cluster).token > grant.token

    run_simulated(main)


@pytest.mark.slow
def test_a_lease_outlives_its_killed_process_and_a_failover() -> None:
    def web(cluster: coordlib.Cluster) -> None:
        messages.append(acquire(cluster).key)
        time.sleep(1000)

    def worker(cluster: coordlib.Cluster) -> None:
        lease = cluster.lease("a")
        assert lease.acquire(ttl=1) is None
        assert lease.remaining(messages[0]) == pytest.approx(540, abs=5)
        lease.release(messages[0])
        acquire(cluster)

    messages: list[str] = []
    with Simulation(1, members=3) as sim:
        sim.start("web", web)
        sim.run_until(lambda: bool(messages), seconds=30)
        sim.kill("web")
        assert sim.leader
        sim.crash(sim.leader)
        sim.run(60)
        application = sim.start("worker", worker)
        sim.run_until(lambda: application.is_done, seconds=30)


def test_a_paused_holder_cannot_release_the_lease_of_its_successor() -> None:
    def slow(cluster: coordlib.Cluster) -> None:
        grants.append(acquire(cluster, 5))
        time.sleep(1)
        with pytest.raises(StaleGrant):
            while True:  # the first request may fail because the session has expired
                with suppress(coordlib.SessionExpired):
                    cluster.lease("a").release(grants[0].key)
                    break
        assert cluster.lease("a").remaining(grants[1].key)

    grants: list[LeaseGrant] = []
    with Simulation(1, members=3) as sim:
        paused = sim.start("slow", slow)
        sim.run_until(lambda: bool(grants), seconds=30)
        sim.pause("slow")
        sim.run(30)
        successor = sim.start("next", lambda cluster: grants.append(acquire(cluster)))
        sim.run_until(lambda: successor.is_done, seconds=30)
        sim.resume("slow")
        sim.run_until(lambda: paused.is_done, seconds=30)
    assert grants[0].token < grants[1].token


@pytest.mark.parametrize("session_ttl", [100, 5], ids=["in its session", "after its session"])
def test_a_lease_whose_reply_was_lost_is_released_automatically(session_ttl: int) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        sim.after(0, lambda: sim.cut("n1", "web", one_way=True))
        time.sleep(0.01)
        with pytest.raises(IndeterminateError):
            acquire(cluster)
        sim.after(0, sim.heal)
        time.sleep(10)
        assert cluster.lease("a").remaining() is None

    with Simulation(1, members=1, session_ttl=session_ttl) as sim:
        application = sim.start("web", main)
        sim.run_until(lambda: application.is_done, seconds=100)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2))])
def test_holders_never_overlap_and_their_tokens_rise_under_faults(seed: int) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        lease = cluster.lease("a")
        while True:
            with suppress(CoordError):
                began = sim.now
                if grant := lease.acquire(ttl=2):
                    granted = sim.now
                    time.sleep(0.2)
                    held.append((grant.token, granted, min(sim.now, began + 2)))
                    lease.release(grant.key)
            time.sleep(0.1)

    held: list[tuple[int, float, float]] = []  # the token, and the period in which the application could rely on it
    with Simulation(seed, members=3, faults="all") as sim:
        for name in ("x", "y", "z"):
            sim.start(name, main)
        sim.run(30)
    periods = [(start, end) for _, start, end in sorted(held) if start < end]
    assert len(periods) > 10 and len({token for token, *_ in held}) == len(held)
    assert all(end <= start for (_, end), (start, _) in pairwise(periods))


# --- the remaining ttl of a key ---------------------------------------------------------------------------


@pytest.mark.parametrize("consistency", ["linearizable", "sequential", "eventual"])
def test_a_map_reports_the_remaining_ttl_of_a_key(cluster: coordlib.Cluster, consistency: Any) -> None:
    logins = cluster.map("logins", consistency=consistency)
    logins.put("ada", 1, ttl=3600)
    assert 0 < logins.ttl("ada") <= 3600
    logins.put("ada", 2)
    assert logins.ttl("ada") is None
    with pytest.raises(KeyError):
        logins.ttl("bob")
    with cluster.transaction(), pytest.raises(UsageError, match="transaction"):
        logins.ttl("ada")


@pytest.mark.parametrize("consistency", ["linearizable", "eventual"])
def test_the_remaining_ttl_falls_while_nothing_is_written(consistency: Any) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        logins = cluster.map("logins", consistency=consistency)
        logins.put("ada", 1, ttl=100)
        time.sleep(7)
        assert logins.ttl("ada") == pytest.approx(93, abs=0.2)

    run_simulated(main)
