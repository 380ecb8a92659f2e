"""Tests of tasks and threads that share one transaction's writes and its permits of a semaphore."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial

import pytest

import coordlib
from tests.support.locks import run_simulated
from tests.support.programs import Background, until


class Tally(coordlib.Aggregate):
    total: int = 0

    @coordlib.event
    def counted(self) -> None:
        self.total += 1


async def test_every_gathered_add_counts(cluster: coordlib.AsyncCluster) -> None:
    stock = cluster.map("stock")
    await stock.put("apples", 100)
    async with cluster.transaction():
        await asyncio.gather(*[stock.add("apples", -1) for _ in range(64)])
    assert await stock.get("apples") == 36


async def test_gathered_updates_of_an_aggregate_need_no_retries(cluster: coordlib.AsyncCluster) -> None:
    tallies = cluster.aggregates(Tally, snapshot_every=15)
    await tallies.update("a", lambda tally: tally.counted())
    async with cluster.transaction():
        await asyncio.gather(*[tallies.update("a", lambda tally: tally.counted(), retries=0) for _ in range(20)])
    tally = await tallies.get("a")
    assert tally.total == 21
    assert tally.version == 22  # there is one snapshot


# --- semaphores -------------------------------------------------------------------------------------------


class Caller:
    """A task that takes one of two permits, and uses it until `finish` is called."""

    def __init__(self, cluster: coordlib.AsyncCluster) -> None:
        self.token: asyncio.Future[int] = asyncio.Future()
        self._may_finish = asyncio.Event()
        self.task = asyncio.create_task(self._call(cluster))

    async def _call(self, cluster: coordlib.AsyncCluster) -> None:
        async with cluster.semaphore("bank", 2) as grant:
            self.token.set_result(grant.token)
            await self._may_finish.wait()

    async def finish(self) -> int:
        self._may_finish.set()
        await self.task
        return await self.token

    async def cancel(self) -> None:
        self.task.cancel()
        await asyncio.wait([self.task])


async def until_contenders(cluster: coordlib.AsyncCluster, count: int) -> None:
    async with asyncio.timeout(20):
        while len(await cluster.semaphore("bank", 2).contenders()) != count:
            await asyncio.sleep(0)


@asynccontextmanager
async def full_semaphore(cluster: coordlib.AsyncCluster) -> AsyncIterator[tuple[Caller, Caller, Caller]]:
    """Enter a transaction, and yield a holder outside it, a holder inside it, and a queued task inside it."""
    outsider = Caller(cluster)
    await outsider.token
    async with cluster.transaction():
        holder = Caller(cluster)
        await holder.token
        waiter = Caller(cluster)
        await until_contenders(cluster, 3)
        assert not waiter.token.done()
        yield outsider, holder, waiter
    await waiter.finish()
    await outsider.finish()
    await until_contenders(cluster, 0)


@pytest.mark.parametrize("end", ["finish", "cancel"])
async def test_a_queued_task_takes_over_an_idle_permit(cluster: coordlib.AsyncCluster, end: str) -> None:
    async with full_semaphore(cluster) as (_, holder, waiter):
        await getattr(holder, end)()
        assert await waiter.finish() == await holder.token
        await until_contenders(cluster, 2)


async def test_a_permit_is_passed_on_if_the_task_that_it_was_offered_to_is_cancelled(
    cluster: coordlib.AsyncCluster,
) -> None:
    async with full_semaphore(cluster) as (_, holder, waiter):
        await holder.finish()
        await asyncio.wait_for(waiter.token, timeout=20)
        cancelled = Caller(cluster)
        await until_contenders(cluster, 3)
        last = Caller(cluster)
        await waiter.finish()
        await cancelled.cancel()
        assert await last.finish() == await holder.token
        await until_contenders(cluster, 2)


async def test_a_task_keeps_its_place_in_the_queue_for_a_further_permit(cluster: coordlib.AsyncCluster) -> None:
    async with full_semaphore(cluster) as (outsider, holder, waiter):
        latecomer = contextvars.Context().run(Caller, cluster)
        await until_contenders(cluster, 4)
        await outsider.finish()
        assert await waiter.finish() != await holder.finish()
        assert not latecomer.token.done()
        await latecomer.cancel()


async def test_a_queued_task_gets_a_permit_if_its_transaction_ends_during_the_handover(
    cluster: coordlib.AsyncCluster,
) -> None:
    async with full_semaphore(cluster) as (_, holder, _):
        await holder.finish()


async def test_waiting_for_another_tasks_permit_causes_no_retry(
    cluster: coordlib.AsyncCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordlib.api.transactions.locks.RISKY_WAIT_MS", 1)
    steps = []

    async def call() -> None:
        async with cluster.semaphore("bank", 2):
            steps.append("enter")
            with coordlib.independent():
                assert not await cluster.semaphore("bank", 2).acquire(timeout=0.1)
            steps.append("leave")

    @cluster.transactional
    async def order() -> None:
        steps.append("run")
        await asyncio.gather(call(), call())

    outsider = Caller(cluster)
    await outsider.token
    await order()
    await outsider.finish()
    assert steps == ["run", "enter", "leave", "enter", "leave"]


def test_a_wait_for_a_permit_that_another_thread_keeps_is_long_only_once() -> None:
    """Each long wait takes half of the remaining time, so a few of them would use up the timeout."""

    def main(cluster: coordlib.Cluster) -> None:
        outsider = cluster.semaphore("bank", 2)
        runs = 0

        def call() -> None:
            with cluster.semaphore("bank", 2):
                pass

        @cluster.transactional(timeout=60)
        def copy() -> None:
            nonlocal runs
            runs += 1
            if runs == 25:  # by now, repeated halving would have left less than a millisecond
                with coordlib.independent():
                    outsider.release()
            context = contextvars.copy_context()  # without the block below, as for a sibling task
            with cluster.semaphore("bank", 2):
                Background(partial(context.run, call)).result()

        outsider.acquire()
        copy()
        assert runs == 25

    run_simulated(main)


@pytest.mark.threads_only("the other tests cover tasks")
def test_a_queued_thread_takes_over_an_idle_permit(cluster: coordlib.Cluster) -> None:
    def call() -> int:
        with cluster.semaphore("bank", 2) as grant:
            return grant.token

    with cluster.semaphore("bank", 2), cluster.transaction(), ThreadPoolExecutor(1) as pool:
        context = contextvars.copy_context()
        with cluster.semaphore("bank", 2) as grant:
            waiter = pool.submit(context.run, call)
            until(lambda: len(cluster.semaphore("bank", 2).contenders()) == 3)
        assert waiter.result() == grant.token
