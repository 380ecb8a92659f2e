"""Tests that the first error of an outage points to the outage, and that an ordinary timeout does not."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

import pytest

from coordlib import Cluster, errors
from coordlib.testing import Simulation

Operation = Callable[[Cluster], None]


def write(cluster: Cluster) -> None:
    while True:
        cluster.map("stock")["pens"] = 1
        time.sleep(0.5)


def commit(cluster: Cluster) -> None:
    while True:
        with cluster.transaction():
            cluster.map("stock")["pens"] = 1
        time.sleep(0.5)


def wait_for_lock(cluster: Cluster, timeout: float = 4) -> None:
    with cluster.lock("busy", timeout=timeout):
        pass


def wait_for_key(cluster: Cluster) -> None:
    cluster.map("stock").wait_for("ink", timeout=15)


def first_error(operation: Operation, crashed: list[str]) -> errors.CoordError:
    """Crash some members while `operation` is running, and return its error."""

    def hold(cluster: Cluster) -> None:
        with cluster.lock("busy"):
            time.sleep(1000)

    def work(cluster: Cluster) -> errors.CoordError:
        with pytest.raises(errors.CoordError) as caught:
            operation(cluster)
        return caught.value

    with Simulation(seed=1) as sim:
        sim.start("holder", hold)
        sim.run(seconds=3)
        worker = sim.start("worker", work)
        sim.run(seconds=1.25)
        for name in crashed:
            sim.crash(name)
        sim.run_until(lambda: worker.is_done, seconds=60)
    error: errors.CoordError = worker.result
    return error


@pytest.mark.parametrize("crashed", [["n2", "n3"], ["n1", "n2", "n3"]], ids=["no quorum", "no member"])
@pytest.mark.parametrize(
    ("operation", "kind"),
    [
        (write, errors.LeadershipLost),
        (commit, errors.TransactionOutcomeUnknown),
        (wait_for_lock, errors.LockTimeout),
        (partial(wait_for_lock, timeout=15), errors.CommitTimeout),
        (wait_for_key, errors.WaitTimeout),
    ],
)
def test_the_first_error_of_an_outage_points_to_it(operation: Operation, kind: type, crashed: list[str]) -> None:
    error = first_error(operation, crashed)
    assert type(error) is kind
    assert "leader" in str(error) and "`coordlib status`" in str(error)


@pytest.mark.parametrize("operation", [wait_for_lock, wait_for_key])
def test_a_timeout_in_a_healthy_cluster_does_not_blame_an_outage(operation: Operation) -> None:
    assert "`coordlib status`" not in str(first_error(operation, crashed=[]))
