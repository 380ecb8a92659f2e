"""Check that a failed simulation explains what had happened."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable

import pytest

import coordlib
from coordlib.testing import Simulation, SimulationFailed
from coordlib.testing.simulation.history import LINES_MAX, LOCK_LINES_MAX, RunHistory


def hold_a_lock(cluster: coordlib.Cluster) -> None:
    with cluster.lock("job") as grant:
        while not grant.lost:
            time.sleep(0.1)
        time.sleep(0.1)
        grant.ensure_held()


def test_a_failed_assertion_lists_the_pause_the_lost_lock_and_the_restart(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL, "coordlib")
    with pytest.raises(AssertionError) as caught, Simulation(session_ttl=2) as sim:
        sim.start("worker", hold_a_lock, restart_on=(coordlib.CoordError,))
        sim.after(2, lambda: sim.pause("worker"))
        sim.after(5, lambda: sim.resume("worker"))
        sim.run(seconds=5.5)
        raise AssertionError
    pytest.LineMatcher(caught.value.__notes__[0].splitlines()).fnmatch_lines(
        [
            "simulated with seed 0, at 5.500 s*",
            "* s  worker: acquires lock 'job'",
            "*2.000 s  worker: paused by the test",
            "* s  worker: its session has expired, so any locks are lost",
            "*5.000 s  worker: resumed by the test",
            "* s  worker: lock 'job' lost, because its session has expired",
            "* s  worker: releases lock 'job'",
            "* s  worker: restarts after StaleGrant: *",
        ],
        consecutive=True,
    )


def test_a_loss_that_is_noticed_during_the_release_is_listed() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        with cluster.lock("job"):
            sim.isolate("worker")

    with Simulation(members=1, session_ttl=2) as sim:
        sim.start("worker", main)
        with pytest.raises(SimulationFailed, match="worker: lock 'job' lost before it was released"):
            sim.run(seconds=5)


def test_a_random_fault_is_listed_with_the_process_that_it_hit() -> None:
    with Simulation(members=1, faults=["pause_client"]) as sim:
        sim.start("worker", lambda cluster: time.sleep(60))
        sim.run_until(lambda: bool(sim.faults), seconds=60)
        with pytest.raises(SimulationFailed, match=rf"{sim.now:.3f} s  worker: fault pause_client, for [\d.]+ s$"):
            sim.run_until(lambda: False, seconds=0)


def test_a_long_timeline_keeps_what_happened_to_the_applications() -> None:
    history = RunHistory(lambda: 1000)
    history.record(["worker"], "paused")
    history.record(["worker"], "lost a lock", is_loss=True)
    for number in range(LINES_MAX):
        history.record(["n1"], f"fault {number}")
    *events, omitted = history.timeline({"worker"})
    assert [line.split(": ")[1] for line in events[:3]] == ["paused", "lost a lock", "fault 2"]
    assert len(events) == LINES_MAX and "2 more not shown" in omitted


def test_only_the_latest_uses_of_locks_are_listed_and_they_displace_no_fault() -> None:
    history = RunHistory(lambda: 1000)
    faults = [f"fault {number}" for number in range(LINES_MAX)]
    uses = [f"use {number}" for number in range(100)]
    for fault in faults[:-1]:
        history.record(["n1"], fault)
    for use in uses:
        history.record_lock_use("worker", use)
    history.record(["n1"], faults[-1])
    texts = [line.split(": ")[1] for line in history.timeline({"worker"})]
    assert texts == [*faults[:-1], *uses[-LOCK_LINES_MAX:], faults[-1]]


def reenter(cluster: coordlib.Cluster) -> None:
    lock = cluster.rlock("job")
    with lock, lock:
        time.sleep(1)


def lock_in_a_transaction(cluster: coordlib.Cluster) -> None:
    with cluster.transaction():
        with cluster.lock("job"):
            cluster.map("jobs")["last"] = 1
        time.sleep(1)


async def lock_in_a_task(cluster: coordlib.AsyncCluster) -> None:
    async with cluster.lock("job"):
        await asyncio.sleep(1)


def lead(cluster: coordlib.Cluster) -> None:
    with cluster.election("job"):
        time.sleep(1)


def use_a_semaphore(cluster: coordlib.Cluster) -> None:
    with cluster.semaphore("job", 2):
        time.sleep(1)


def uses_by_two_workers(main: Callable[..., object]) -> list[str]:
    with Simulation(members=1) as sim:
        first = sim.start("first", main)
        sim.run_until(lambda: bool(sim.world.history.timeline(set())), seconds=10)
        second = sim.start("second", main)
        sim.run_until(lambda: first.is_done and second.is_done, seconds=10)
        return [line.partition(" s  ")[2] for line in sim.world.history.timeline(set())]


@pytest.mark.parametrize("main", [reenter, lock_in_a_transaction, lock_in_a_task, lead])
def test_a_release_is_listed_once_and_before_the_next_grant(main: Callable[..., object]) -> None:
    lock = "lock 'coordlib.election.job'" if main is lead else "lock 'job'"
    expected = [f"{worker}: {verb} {lock}" for worker in ("first", "second") for verb in ("acquires", "releases")]
    assert uses_by_two_workers(main) == expected


def test_a_lock_that_may_have_several_holders_is_listed_as_shared() -> None:
    first, second, *_ = uses_by_two_workers(use_a_semaphore)
    assert (first, second) == ("first: acquires shared lock 'job'", "second: acquires shared lock 'job'")
