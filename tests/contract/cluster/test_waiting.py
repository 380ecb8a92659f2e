"""Check that every blocking method treats timeouts, outages and lost sessions in the same way."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

import pytest

import coordlib
from coordlib.testing import Simulation

Wait = Callable[[Any, float | None], Any]
WAITS: dict[str, Wait] = {
    "lock": lambda cluster, timeout: cluster.lock("a", timeout=1).acquire(timeout=timeout),
    "rlock": lambda cluster, timeout: cluster.rlock("a").acquire(timeout=timeout),
    "semaphore": lambda cluster, timeout: cluster.semaphore("a", 2).acquire(timeout=timeout),
    "election": lambda cluster, timeout: cluster.election("a").campaign(timeout=timeout),
    "latch": lambda cluster, timeout: cluster.latch("a", 0).wait(timeout),
    "barrier": lambda cluster, timeout: cluster.barrier("a", 1, timeout=1).wait(timeout),
    "wait_for": lambda cluster, timeout: cluster.map("m").wait_for("a", coordlib.ABSENT, timeout=timeout),
    "consumers": lambda cluster, timeout: cluster.consumer_group("a", {"a": id}).wait(0, timeout=timeout),
    "projection": lambda cluster, timeout: cluster.projection("a", {"a": id}).wait(0, timeout=timeout),
}
"""Blocking calls whose condition is already met, so that they only have to wait for the cluster's reply."""

every_wait = pytest.mark.parametrize("wait", WAITS.values(), ids=list(WAITS))


def has_succeeded(result: object) -> bool:
    return result is not None and result is not False


@pytest.mark.slow
@pytest.mark.parametrize("kind", [kind for kind in WAITS if kind not in ("consumers", "projection")])
def test_a_timeout_of_0_makes_one_attempt(cluster: coordlib.Cluster, kind: str) -> None:
    assert has_succeeded(WAITS[kind](cluster, 0))


@pytest.mark.parametrize("timeout", [0, None])
def test_a_call_with_nothing_to_wait_for_returns(cluster: coordlib.Cluster, timeout: float | None) -> None:
    cluster.map("m", consistency="eventual").flush(timeout=timeout)
    cluster.admin.members.wait(timeout=timeout)
    assert not cluster.lock("a").break_(timeout=timeout)


@pytest.mark.slow
@every_wait
@pytest.mark.parametrize(
    ("timeout", "outage", "succeeds"), [(0, 3, True), (None, 25, True), (60, 25, True), (1, 25, False)]
)
def test_a_wait_survives_an_outage_until_its_timeout(
    wait: Wait, timeout: float | None, outage: float, succeeds: bool
) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        sim.crash("n1")
        sim.after(outage, lambda: sim.restart("n1"))
        time.sleep(0.5)
        if succeeds:
            # Even a wait with a very short `timeout` survives a brief outage, because each request may take 10 seconds.
            assert has_succeeded(wait(cluster, timeout))
        else:
            with pytest.raises((coordlib.NoQuorum, coordlib.IndeterminateError)):
                wait(cluster, timeout)

    with Simulation(1, members=1) as sim:
        application = sim.start("waiter", main)
        sim.run_until(lambda: application.is_done, seconds=100)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lock", "rlock", "semaphore", "election", "barrier"])
def test_a_wait_continues_after_its_session_expires(kind: str) -> None:
    def holder(cluster: coordlib.Cluster) -> None:
        with cluster.lock("a"), cluster.election("a"):
            time.sleep(30)
        if kind == "barrier":
            cluster.barrier("a", 2).wait()

    async def waiter(cluster: coordlib.AsyncCluster) -> None:
        await asyncio.sleep(3)
        sim.after(1, lambda: sim.cut("waiter", "n1"))
        sim.after(15, sim.heal)
        wait = cluster.barrier("a", 2).wait() if kind == "barrier" else WAITS[kind](cluster, None)
        assert has_succeeded(await wait)

    with Simulation(1, members=1, session_ttl=3) as sim:
        applications = [sim.start("holder", holder), sim.start("waiter", waiter)]
        sim.run_until(lambda: all(each.is_done for each in applications), seconds=60)


def test_a_wait_raises_if_the_caller_has_lost_another_lock() -> None:
    """The caller waits inside a `with lock:` block, which must not continue once its lock is lost."""

    def main(cluster: coordlib.Cluster) -> None:
        with pytest.raises(coordlib.SessionExpired), cluster.lock("a"):
            sim.after(1, lambda: sim.cut("waiter", "n1"))
            cluster.lock("a").acquire(timeout=3600)

    with Simulation(1, members=1, session_ttl=3) as sim:
        application = sim.start("waiter", main)
        sim.run_until(lambda: application.is_done, seconds=60)


def test_an_unanswered_request_may_take_a_lock_until_its_lost_session_ends() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        for member in ("n1", "n2", "n3"):
            sim.cut(member, "waiter", one_way=True)
            sim.after(0.1, lambda member=member: sim.isolate(member))
        sim.after(3, sim.heal)
        with pytest.raises(coordlib.LockTimeout, match="lost session"), cluster.lock("a", timeout=4):
            pass
        assert cluster.lock("a").acquire(timeout=3)

    with Simulation(1, members=3, session_ttl=3) as sim:
        application = sim.start("waiter", main)
        sim.run_until(lambda: application.is_done, seconds=60)


def test_a_wait_whose_lock_request_went_unanswered_raises_an_indeterminate_error() -> None:
    """A request that got no reply may have acquired the lock, so the error must not claim that nothing happened."""

    def main(cluster: coordlib.Cluster) -> None:
        sim.cut("n1", "waiter", one_way=True)
        # The outcome stays unknown even though the final retry cannot be sent at all.
        with pytest.raises(coordlib.IndeterminateError):
            cluster.lock("a").acquire(timeout=5)

    with Simulation(1, members=1, session_ttl=3) as sim:
        application = sim.start("waiter", main)
        sim.run_until(lambda: application.is_done, seconds=60)
