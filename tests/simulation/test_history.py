"""Check that a failed simulation explains what had happened."""

from __future__ import annotations

import logging
import time

import pytest

import coordlib
from coordlib.testing import Simulation, SimulationFailed
from coordlib.testing.simulation.history import LINES_MAX, RunHistory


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
            "*2.000 s  worker: paused by the test",
            "* s  worker: its session has expired, so any locks are lost",
            "*5.000 s  worker: resumed by the test",
            "* s  worker: lock 'job' lost, because its session has expired",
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
