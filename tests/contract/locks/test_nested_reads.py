"""A nested read shares the outer grant if a writer is waiting, and a nested permit is refused."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import pytest

import coordlib
from tests.support.locks import wait_for_waiters
from tests.support.programs import Background


@contextmanager
def with_a_waiting_writer(cluster: coordlib.Cluster, lock: coordlib.Lock) -> Iterator[coordlib.Grant]:
    """Hold `lock` while a writer waits for it, and check that the writer then gets its turn."""
    with lock as grant:
        writer = Background(cluster.lock("a").acquire)
        wait_for_waiters(lock, 1)
        yield grant
        assert lock.info().waiters == 1
    assert writer.result()


@pytest.mark.parametrize("timeout", [None, 600])
@pytest.mark.parametrize("is_in_transaction", [False, True])
def test_a_nested_read_does_not_wait_behind_a_writer(
    cluster: coordlib.Cluster, is_in_transaction: bool, timeout: float | None
) -> None:
    read = cluster.rwlock("a").read()
    with with_a_waiting_writer(cluster, read) as outer:
        with cluster.transaction(timeout=600) if is_in_transaction else nullcontext():
            with cluster.rwlock("a", timeout=timeout).read() as inner, read:
                assert inner.token == outer.token
            assert read.acquire()
            read.release()
        assert outer.state == "held"


def test_another_thread_still_waits_behind_the_writer(cluster: coordlib.Cluster) -> None:
    read = cluster.rwlock("a").read()
    with with_a_waiting_writer(cluster, read):
        assert Background(lambda: read.acquire(timeout=0.01)).result() is None


async def test_the_nested_read_of_a_task_can_outlast_the_outer_one(cluster: coordlib.AsyncCluster) -> None:
    async def read_on() -> str:
        async with lock.read() as grant:
            await steps.wait()
            await steps.wait()
            assert (await lock.read().info()).waiters == 1
            return grant.state

    lock = cluster.rwlock("a")
    steps = asyncio.Barrier(2)
    async with lock.read():
        writer = asyncio.create_task(lock.write().acquire())
        while not (await lock.read().info()).waiters:
            pass
        reader = asyncio.create_task(read_on())
        await steps.wait()
    await steps.wait()
    assert await reader == "held" and await writer


@pytest.mark.threads_only("the inner read blocks the loop")
def test_a_read_that_blocks_the_loop_of_another_reader_does_not_wait(cluster: coordlib.Cluster) -> None:
    async def read_later(is_held: asyncio.Event) -> None:
        await is_held.wait()
        with cluster.rwlock("a").read():
            pass

    async def main() -> None:
        is_held = asyncio.Event()
        reader = asyncio.create_task(read_later(is_held))
        with with_a_waiting_writer(cluster, cluster.rwlock("a").read()):
            is_held.set()
            await reader

    asyncio.run(main())


def test_the_options_of_a_nested_read_still_work(cluster: coordlib.Cluster) -> None:
    is_lost = threading.Event()
    inner = cluster.rwlock("a", ttl=600, on_lost=lambda _: is_lost.set()).read()
    with pytest.raises(coordlib.LockLost), with_a_waiting_writer(cluster, cluster.rwlock("a").read()), inner as grant:
        grant.extend()
        inner.break_()
        is_lost.wait()


@pytest.mark.parametrize("is_in_transaction", [False, True])
@pytest.mark.parametrize("is_full", [False, True])
def test_a_nested_permit_behind_a_writer_is_refused(
    cluster: coordlib.Cluster, is_full: bool, is_in_transaction: bool
) -> None:
    other = cluster.semaphore("a", 2)
    if is_full:
        assert Background(other.acquire).result()
    with with_a_waiting_writer(cluster, cluster.semaphore("a", 2)):
        enclosing = cluster.transaction(timeout=600) if is_in_transaction else nullcontext()
        with pytest.raises(coordlib.UsageError, match="a writer is ahead"), enclosing:
            cluster.semaphore("a", 2).acquire()
        if is_full:
            other.release()


def test_a_nested_permit_waits_for_other_holders_if_the_writer_comes_later(cluster: coordlib.Cluster) -> None:
    def write_and_release() -> Any:
        wait_for_waiters(other, 1)
        writer = Background(cluster.lock("a").acquire)
        wait_for_waiters(other, 2)
        other.release()
        return writer.result()

    other = cluster.semaphore("a", 2)
    assert Background(other.acquire).result()
    with cluster.semaphore("a", 2):
        writer = Background(write_and_release)
        with cluster.semaphore("a", 2):
            pass
    assert writer.result()
