"""A wait for a lock that an enclosing block holds raises an error, unless a timeout or a ttl would end it."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

import coordlib
from tests.support.locks import Make, every_kind, wait_for_waiters
from tests.support.programs import Background


@every_kind
def test_waiting_for_an_enclosing_block_raises(cluster: coordlib.Cluster, make: Make) -> None:
    with make(cluster):
        with pytest.raises(coordlib.UsageError, match="would never end"), cluster.lock("a"):
            pass
        assert cluster.lock("a").info().waiters == 0


def test_a_semaphore_raises_only_if_the_caller_holds_every_permit(cluster: coordlib.Cluster) -> None:
    with cluster.semaphore("a", 2), cluster.semaphore("a", 2), pytest.raises(coordlib.UsageError, match="never end"):
        cluster.semaphore("a", 2).acquire()


def test_a_wait_ends_with_the_ttl_of_the_enclosing_block(cluster: coordlib.Cluster) -> None:
    inner = cluster.lock("a")
    with pytest.raises(coordlib.LockLost), cluster.lock("a", ttl=0.2):
        inner.acquire()
    inner.release()


def test_a_wait_ends_when_another_thread_releases_the_callers_lock(cluster: coordlib.Cluster) -> None:
    def release() -> None:
        wait_for_waiters(held, 1)
        held.release()

    held = cluster.lock("a")
    held.acquire()
    releaser = Background(release)
    with cluster.lock("a"):
        releaser.result()


@every_kind
def test_a_task_cannot_wait_for_its_own_block_even_if_its_loop_has_other_tasks(make: Make) -> None:
    """The event loop of a server always has other tasks."""

    async def handle(cluster: coordlib.AsyncCluster) -> None:
        async with make(cluster), cluster.lock("a"):
            pass

    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            with pytest.raises(coordlib.UsageError, match="would never end"):
                await asyncio.create_task(handle(cluster))
            assert not await cluster.lock("a").locked()

    asyncio.run(main())


async def test_a_decorated_function_cannot_wait_for_its_own_lock(cluster: coordlib.AsyncCluster) -> None:
    @cluster.locked("a")
    async def recurse() -> None:
        await recurse()

    with pytest.raises(coordlib.UsageError, match="would never end"):
        await recurse()


async def test_a_wait_with_a_timeout_ends_when_another_task_closes_the_callers_exit_stack(
    cluster: coordlib.AsyncCluster,
) -> None:
    async def close() -> None:
        while not (await cluster.lock("a").info()).waiters:
            pass
        await stack.aclose()

    stack = AsyncExitStack()
    first = await stack.enter_async_context(cluster.lock("a"))
    closer = asyncio.create_task(close())
    async with cluster.lock("a", timeout=60) as second:
        assert second.token > first.token
    await closer


@pytest.mark.parametrize(
    ("outer", "inner", "advice"),
    [
        ("lock", "lock", "use cluster.rlock"),
        ("lock", "rlock", "both acquisitions are reentrant"),
        ("rlock", "lock", "both acquisitions are reentrant"),
    ],
)
def test_an_rlock_is_recommended_only_to_a_caller_that_has_none(
    cluster: coordlib.Cluster, outer: str, inner: str, advice: str
) -> None:
    with getattr(cluster, outer)("a"), pytest.raises(coordlib.UsageError, match=advice) as caught:
        getattr(cluster, inner)("a").acquire()
    assert ("rlock" in str(caught.value)) == (outer == inner)
