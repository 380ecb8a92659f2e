"""
Tests of barriers and latches.

They cover what CPython's own tests do not: asyncio tasks, crashes and invalid arguments.
"""

from __future__ import annotations

import asyncio
import threading
import time
from typing import Any

import pytest

import coordlib
from coordlib.api.recipes.barriers import _BarrierBase
from coordlib.testing import Simulation


async def test_many_tasks_pass_in_rounds_and_leave_no_key(cluster: coordlib.AsyncCluster) -> None:
    rounds = cluster.counter("rounds")
    barrier = cluster.barrier("b", 4, rounds.add)
    numbers = await asyncio.gather(*[barrier.wait() for _ in range(20)])
    assert sorted(numbers) == sorted([0, 1, 2, 3] * 5)
    assert await rounds.add(0) == 5
    assert await cluster.map("coordlib.barrier").size() == 0


async def test_every_party_of_a_large_barrier_passes_in_every_round(cluster: coordlib.AsyncCluster) -> None:
    """The parties learn the outcome from the history, which must keep it even if other maps have filled it."""
    barrier = cluster.barrier("b", 70)
    for _ in range(2):
        assert sorted(await asyncio.gather(*[barrier.wait() for _ in range(70)])) == list(range(70))


async def test_a_cancelled_party_leaves_and_a_different_party_count_is_refused(cluster: coordlib.AsyncCluster) -> None:
    async with cluster.map("coordlib.barrier").watch() as keys:
        barrier = cluster.barrier("b", 2)
        waiting = asyncio.create_task(barrier.wait())
        await anext(keys)
        with pytest.raises(coordlib.UsageError, match="for 2 parties, not for 3"):
            await cluster.barrier("b", 3).wait()
        waiting.cancel()
        await anext(keys)
        assert (await barrier.n_waiting, await barrier.broken) == (0, False)
        await barrier.abort()
        with pytest.raises(asyncio.BrokenBarrierError):
            await barrier.wait()
        await barrier.reset()
        async with cluster.barrier("b", 1, timeout=0) as number:
            assert number == 0


def test_an_action_that_raises_breaks_the_barrier(cluster: coordlib.Cluster) -> None:
    broken = threading.BrokenBarrierError if type(cluster) is coordlib.Cluster else asyncio.BrokenBarrierError
    barrier = cluster.barrier("b", 1, lambda: cluster.map("m")["missing"])
    with pytest.raises(KeyError):
        barrier.wait()
    with pytest.raises(broken, match="reset"):
        barrier.wait()


async def test_resetting_a_barrier_fails_the_parties_that_are_waiting(cluster: coordlib.AsyncCluster) -> None:
    barrier = cluster.barrier("b", 2)
    waiting = asyncio.create_task(barrier.wait())
    async with asyncio.timeout(30):
        while not await barrier.n_waiting:
            await asyncio.sleep(0)
    await barrier.reset()
    with pytest.raises(asyncio.BrokenBarrierError, match="was reset"):
        await waiting
    assert sorted(await asyncio.gather(barrier.wait(), barrier.wait())) == [0, 1]


def test_a_dead_party_does_not_count() -> None:
    passed: list[int] = []

    def party(cluster: coordlib.Cluster) -> None:
        passed.append(cluster.barrier("b", 2).wait())

    with Simulation(seed=1, members=1, session_ttl=2) as sim:
        sim.start("a", party)
        sim.run(seconds=3)
        sim.kill("a")
        sim.run(seconds=3)
        sim.start("b", party)
        sim.run(seconds=3)
        assert passed == []
        sim.restart("a")
        sim.run(seconds=3)
    assert sorted(passed) == [0, 1]


def test_waits_with_a_timeout_raise_when_the_cluster_is_unreachable() -> None:
    def party(cluster: coordlib.Cluster) -> None:
        with pytest.raises(coordlib.IndeterminateError):
            cluster.barrier("b", 2).wait(20)
        began = time.monotonic()
        with pytest.raises(coordlib.NoQuorum):
            cluster.latch("l", 1).wait(2)
        assert 10 <= time.monotonic() - began < 11  # the request timeout, in simulated time

    with Simulation(seed=1, members=1) as sim:
        app = sim.start("a", party)
        sim.run(seconds=3)
        sim.isolate("a")
        sim.run_until(lambda: app.is_done, seconds=40)


@pytest.mark.slow
def test_a_latch_counts_each_named_part_once(cluster: coordlib.Cluster) -> None:
    latch = cluster.latch("l", 3)
    for part in ("a", "a", None):
        latch.count_down(part)
    assert (latch.remaining(), latch.wait(0)) == (1, False)
    latch.count_down()
    latch.count_down()
    assert (latch.remaining(), latch.wait(0)) == (0, True)
    latch.reset()
    assert (latch.remaining(), len(cluster.map("coordlib.latch"))) == (3, 0)


async def test_a_waiter_is_woken_even_if_the_latch_is_reset_immediately(cluster: coordlib.AsyncCluster) -> None:
    latch = cluster.latch("l", 1)
    waiting = asyncio.create_task(latch.wait())
    assert await latch.remaining() == 1
    await latch.count_down()
    await latch.reset()
    assert await waiting


@pytest.mark.parametrize("arguments", [(0,), (1001,), ("2",), (2, 5), (2, None, -1), (2, asyncio.sleep)])
def test_bad_arguments_are_refused(arguments: tuple[Any, ...]) -> None:
    with pytest.raises(coordlib.UsageError):
        coordlib.local().barrier("b", *arguments)


def test_a_party_that_never_sees_its_own_arrival_cannot_tell_the_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    watch_gen, errors = _BarrierBase._watch_round_gen, list[str]()
    monkeypatch.setattr(
        _BarrierBase, "_watch_round_gen", lambda self, cache, _, end: watch_gen(self, cache, "unseen", end)
    )

    def party(cluster: coordlib.Cluster) -> None:
        try:
            cluster.barrier("b", 2).wait(5)
        except coordlib.CommitTimeout as error:
            errors.append(str(error))

    with Simulation(seed=1, members=1) as sim:
        sim.start("a", party)
        sim.run_until(lambda: bool(errors), seconds=120)
    assert "no answer in time; the others may have passed it" in errors[0]
