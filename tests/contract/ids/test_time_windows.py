"""Simulated tests of how id generators lease time windows, including renewal, leader changes and loss of quorum."""

from __future__ import annotations

import asyncio
import threading
import time
from itertools import pairwise
from typing import Any

import pytest

import coordlib
from coordlib.ids.layout import Layout
from coordlib.testing import Simulation
from tests.support.programs import in_threads

SLOW = Layout(time_bits=32, sequence_bits=0, worker_bits=8, unit_ms=1000, name="one a second")


class Minted:
    """
    A record of the ids minted during a test.

    `longest` is the duration of the slowest `mint()` call, in simulated seconds.
    """

    def __init__(self) -> None:
        self.ids: list[int] = []
        self.longest = 0.0

    def mint(self, ids: coordlib.Ids) -> int:
        began = time.monotonic()
        number = ids.mint()
        self.longest = max(self.longest, time.monotonic() - began)
        self.ids.append(number)
        return number

    def check(self) -> None:
        assert len(set(self.ids)) == len(self.ids) > 0


@pytest.mark.slow
def test_windows_are_renewed_in_the_background_and_grow() -> None:
    minted = Minted()
    ends: list[float] = []

    def work(cluster: coordlib.Cluster) -> dict[str, int]:
        ids = cluster.ids(window=60)
        ids.mint()
        for _ in range(2000):
            time.sleep(0.1)
            minted.mint(ids)
            assert ids.window_ends is not None
            ends.append((ids.window_ends - ids.layout.time_of(minted.ids[-1])).total_seconds())
        return ids.counters

    with Simulation(1, members=1) as simulation:
        application = simulation.start("n1", work)
        simulation.run_until(lambda: application.is_done, seconds=300)
    minted.check()
    assert minted.longest == 0
    assert application.result["leases"] == 1
    assert 5 <= application.result["renewals"] <= 20
    assert min(ends) > 5
    assert 55 < max(ends) <= 60


@pytest.mark.slow
def test_changes_of_leader_do_not_delay_ids() -> None:
    minted = Minted()

    def work(cluster: coordlib.Cluster) -> int:
        ids = cluster.ids(window=10)
        ids.mint()
        for _ in range(400):
            time.sleep(0.1)
            minted.mint(ids)
        return ids.counters["leases"]

    with Simulation(2) as simulation:
        application = simulation.start("worker", work)
        for _ in range(4):
            simulation.run(seconds=7)
            simulation.crash(leader := simulation.leader or "n1")
            simulation.run(seconds=1)
            simulation.restart(leader)
        simulation.run_until(lambda: application.is_done, seconds=60)
    minted.check()
    assert minted.longest == 0
    assert application.result == 1


@pytest.mark.slow
def test_minting_continues_without_a_quorum_until_the_window_ends() -> None:
    minted = Minted()
    refused: list[coordlib.IdLeaseExpired] = []

    def work(cluster: coordlib.Cluster) -> tuple[float, Any]:
        ids = cluster.ids(window=20)
        ids.mint()
        for _ in range(300):  # let the window grow to its full length
            time.sleep(0.1)
            minted.mint(ids)
        simulation.isolate("n1")
        began = time.monotonic()
        while not refused:
            time.sleep(0.05)
            try:
                minted.mint(ids)
            except coordlib.IdLeaseExpired as error:
                refused.append(error)
        isolated_seconds = time.monotonic() - began
        simulation.heal()
        minted.mint(ids)
        return isolated_seconds, ids.counters

    with Simulation(3, request_timeout=2) as simulation:
        application = simulation.start("n1", work)
        simulation.run_until(lambda: application.is_done, seconds=120)
    isolated_seconds, counters = application.result
    assert 10 < isolated_seconds < 25  # over half of the window, plus the request timeout
    assert isinstance(refused[0].__cause__, coordlib.NoQuorum)
    assert "no id was minted" in str(refused[0])
    minted.check()
    assert sorted(minted.ids) == minted.ids
    assert counters["leases"] <= 2


def test_tasks_wait_for_a_window_without_blocking_the_loop() -> None:

    async def work(cluster: coordlib.AsyncCluster) -> tuple[int, str]:
        ids = cluster.ids(window=1)
        await ids.mint()
        simulation.isolate("n1")
        await asyncio.sleep(2)
        mint = asyncio.create_task(ids.mint())
        ticks = 0
        while not mint.done():
            await asyncio.sleep(0.1)
            ticks += 1
        error = mint.exception()
        simulation.heal()
        assert await ids.mint() > 0
        return ticks, type(error).__name__

    with Simulation(4, request_timeout=1) as simulation:
        application = simulation.start("n1", work)
        simulation.run_until(lambda: application.is_done, seconds=60)
    ticks, error = application.result
    assert error == "IdLeaseExpired"
    assert 10 <= ticks <= 20


def test_closing_works_without_a_quorum() -> None:

    def work(cluster: coordlib.Cluster) -> tuple[float, list[str]]:
        cluster.ids("held").mint()
        simulation.isolate("n1")
        error_codes: list[str] = []

        def mint() -> None:
            try:
                cluster.ids("wanted").mint()
            except coordlib.CoordError as error:
                error_codes.append(error.code)

        waiting = threading.Thread(target=mint)
        waiting.start()
        time.sleep(0.5)
        began = time.monotonic()
        cluster.close(timeout=3)
        took = time.monotonic() - began
        waiting.join()
        return took, error_codes

    with Simulation(8) as simulation:
        application = simulation.start("n1", work)
        simulation.run_until(lambda: application.is_done, seconds=60)
    took, error_codes = application.result
    assert took < 3.5
    assert error_codes == ["closed"]


def test_an_idle_generator_loses_its_worker() -> None:

    def work(cluster: coordlib.Cluster) -> tuple[list[int], dict[str, int]]:
        ids = cluster.ids()
        minted = [ids.mint()]
        time.sleep(150)
        minted += [ids.mint(), ids.mint()]
        return minted, ids.counters

    with Simulation(5, members=1) as simulation:
        application = simulation.start("n1", work)
        simulation.run_until(lambda: application.is_done, seconds=200)
    minted, counters = application.result
    assert sorted(set(minted)) == minted
    assert (counters["leases"], counters["renewals"]) == (2, 0)


def test_minting_too_fast_waits_and_then_fails() -> None:
    refused: list[coordlib.Overloaded] = []
    minted: list[int] = []

    def work(cluster: coordlib.Cluster) -> float:
        # This layout allows only one id per second. A single caller just waits for each id.
        ids = cluster.ids(layout=SLOW)
        began = time.monotonic()
        single = [ids.mint() for _ in range(5)]
        took = time.monotonic() - began
        assert sorted(set(single)) == single

        def ask() -> None:
            try:
                minted.extend(ids.mint_many(1))
            except coordlib.Overloaded as error:
                refused.append(error)

        # When twenty callers ask at once, most of them get `Overloaded`.
        in_threads(20, ask)
        return took

    with Simulation(7, request_timeout=5) as simulation:
        application = simulation.start("n1", work)
        simulation.run_until(lambda: application.is_done, seconds=60)
    assert 2 < application.result < 6
    assert len(minted) + len(refused) == 20
    assert 3 <= len(set(minted)) == len(minted) <= 8
    assert "Mint more slowly" in str(refused[0])


@pytest.mark.parametrize("seed", [2, pytest.param(0, marks=pytest.mark.slow), pytest.param(1, marks=pytest.mark.slow)])
def test_no_id_is_repeated_under_faults(seed: int) -> None:
    # There are fewer worker numbers than processes, and leases are short, so the processes compete for the numbers.
    minted: list[int] = []
    layout = Layout(time_bits=39, sequence_bits=2, worker_bits=1, unit_ms=100, name="small")

    def work(cluster: coordlib.Cluster) -> None:
        ids = cluster.ids(layout=layout, window=2)
        before = 0
        while True:
            try:
                block = [*ids.mint_many(3), ids.mint()]
            except coordlib.IdLeaseExpired, coordlib.QuotaExceeded:
                time.sleep(0.5)
                continue
            assert all(a < b for a, b in pairwise([before, *block]))
            before = block[-1]
            minted.extend(block)
            time.sleep(0.1)

    with Simulation(seed, faults="all", fault_seconds=30, request_timeout=2) as simulation:
        for name in ("n1", "n2", "a", "b"):
            simulation.start(name, work, restart_on=(coordlib.CoordError,))
        simulation.run(seconds=35)
        simulation.heal()
        before = len(minted)
        simulation.run(seconds=15)
    assert len(minted) > before > 200
    assert len(set(minted)) == len(minted)
