"""Check that a simulation cannot pass by hiding a refusal, and never reaches a real cluster."""

from __future__ import annotations

import asyncio
import gc
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

import coordlib
from coordlib.testing import Simulation, SimulationFailed
from tests.support.programs import in_another_thread

REMEDY = r"NotSimulated in n1: .* real cluster .* that sim.start\(\) passes"


@pytest.fixture
def real() -> Iterator[coordlib.Cluster]:
    with coordlib.local() as cluster:
        yield cluster


def run(main: Callable[..., Any], *arguments: Any) -> None:
    with Simulation(members=1) as sim:
        sim.start("n1", main, *arguments, restart_on=(BaseException,))
        sim.run(seconds=2)


def ignore_errors(cluster: coordlib.Cluster, use: Callable[[], object]) -> None:
    with suppress(BaseException):
        use()


USES: dict[str, Callable[[coordlib.Cluster], Callable[[], object]]] = {
    "counter": lambda real: real.counter("uses").add,
    "lock": lambda real: real.locked("job")(int),
    "transaction": lambda real: real.transactional(lambda: None),
    "ids": lambda real: partial(real.ids("orders").mint_many, 2),
    "sequential map": lambda real: partial(real.map("rates", consistency="sequential").get, "eur"),
    "eventual map": lambda real: partial(real.map("rates", consistency="eventual").put, "eur", 1),
    "start": lambda real: real.start,
}


@pytest.mark.parametrize("kind", USES)
def test_using_a_real_cluster_fails_whatever_the_application_catches(real: coordlib.Cluster, kind: str) -> None:
    use = USES[kind](real)
    use()  # some objects need no request after their first use
    count = real.counter("uses").value()
    with pytest.raises(SimulationFailed, match=REMEDY):
        run(ignore_errors, use)
    assert real.counter("uses").value() == count
    use()


def test_a_real_cluster_is_neither_started_nor_closed(real: coordlib.Cluster) -> None:
    unstarted = coordlib.local(shards=2)
    for use in (unstarted.counter("uses").add, real.close):
        with pytest.raises(SimulationFailed, match=REMEDY):
            run(ignore_errors, use)
    assert not unstarted._node.is_launched()
    assert real.counter("uses").add() == 1


def test_a_task_cannot_use_a_real_cluster() -> None:
    counter = coordlib.AsyncCluster.local().counter("uses")

    async def main(cluster: coordlib.AsyncCluster) -> None:
        await asyncio.gather(counter.add(), counter.add(), return_exceptions=True)

    with pytest.raises(SimulationFailed, match=REMEDY):
        run(main)


def test_retrying_without_a_pause_does_not_stall_the_simulation(real: coordlib.Cluster) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        while True:
            with suppress(Exception):
                real.counter("uses").add()

    with pytest.raises(SimulationFailed, match=REMEDY):
        run(main)


def test_other_threads_can_use_a_real_cluster_during_a_simulation(real: coordlib.Cluster) -> None:
    counter = real.counter("uses")
    with Simulation(members=1) as sim:
        sim.after(1, lambda: in_another_thread(counter.add))
        sim.start("n1", lambda cluster: cluster.counter("uses").add(10))
        sim.run(seconds=2)
    assert counter.value() == 1


def test_importing_a_module_that_declares_a_real_cluster_is_not_a_use() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        unused = coordlib.local()
        for declare in USES.values():
            declare(unused)

    run(main)


def test_garbage_from_an_earlier_test_does_not_fail_a_simulation(real: coordlib.Cluster) -> None:
    states = []

    class Garbage:
        def __init__(self) -> None:
            self.cycle = self

        def __del__(self) -> None:
            states.append(real._node.is_ready())

    def main(cluster: coordlib.Cluster) -> None:
        Garbage()
        gc.collect()

    run(main)
    assert states == [True]


def connect(cluster: object = None) -> None:
    socket.socket()


def connect_and_survive_faults(cluster: coordlib.Cluster) -> None:
    with suppress(coordlib.CoordError):
        connect()


def connect_and_wrap_the_error(cluster: coordlib.Cluster) -> None:
    try:
        connect()
    except Exception as error:
        raise ConnectionError("the payment provider is down") from error


async def connect_in_a_task_group(cluster: coordlib.AsyncCluster) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.open_connection("127.0.0.1", 9))


def connect_in_a_service(cluster: coordlib.Cluster) -> None:
    class Payments:
        def charge(self) -> None:
            connect()

    cluster.participant("payments")(Payments())
    cluster.host_services()
    cluster.service("payments").charge()


@pytest.mark.parametrize(
    "main",
    [connect, connect_and_survive_faults, connect_and_wrap_the_error, connect_in_a_task_group, connect_in_a_service],
)
def test_restarts_do_not_hide_a_refusal(main: Callable[..., Any]) -> None:
    with pytest.raises(SimulationFailed, match="NotSimulated"):
        run(main)
