"""Tests of a `Cluster`'s locks in an event loop."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

import coordlib
from tests.support.locks import Make, every_kind, wait_for_waiters
from tests.support.programs import Background, until

pytestmark = pytest.mark.threads_only("an AsyncCluster has no blocking locks")


@every_kind
def test_async_with_waits_without_blocking_the_loop(cluster: coordlib.Cluster, make: Make) -> None:
    async def wait() -> int:
        async with make(cluster) as grant:
            return int(grant.token)

    async def main() -> None:
        async with cluster.lock("a") as first:
            waiter = asyncio.create_task(wait())
            await asyncio.to_thread(wait_for_waiters, cluster.lock("a"), 1)
        assert await waiter > first.token

    asyncio.run(main())
    assert not cluster.lock("a").locked()


def test_async_with_works_on_try_lock_and_elections(cluster: coordlib.Cluster) -> None:
    election = cluster.election("e")

    async def main() -> None:
        async with cluster.try_lock("a") as first, cluster.try_lock("a") as second, election as leadership:
            assert first and second is None and election.grant is leadership

    asyncio.run(main())
    assert not cluster.lock("a").locked() and election.leader() is None


def test_an_asynchronous_transaction_keeps_its_lock_until_it_has_committed(cluster: coordlib.Cluster) -> None:
    async def main() -> None:
        async with cluster.transaction():
            async with cluster.lock("a"):
                await asyncio.to_thread(cluster.map("a").put, "key", 1)
            assert cluster.lock("a").locked()

    asyncio.run(main())
    with cluster.lock("a"):
        assert cluster.map("a")["key"] == 1


def test_a_blocking_wait_for_a_task_of_the_same_loop_raises(cluster: coordlib.Cluster) -> None:
    async def request() -> None:
        with cluster.lock("a"):
            await asyncio.sleep(0)

    async def main() -> None:
        first, second = await asyncio.gather(request(), request(), return_exceptions=True)
        assert first is None
        assert isinstance(second, coordlib.UsageError) and "async with" in str(second)

    asyncio.run(main())
    assert not cluster.lock("a").locked()


def test_waiting_for_the_block_that_started_the_thread_logs_a_warning(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with cluster.lock("a"):
            waiter = asyncio.create_task(asyncio.to_thread(cluster.lock("a").acquire))
            await asyncio.to_thread(until, lambda: "lock 'a': it is held by the block that started" in caplog.text)
        assert await waiter

    asyncio.run(main())


def test_a_blocking_wait_that_only_another_thread_could_end_logs_a_warning(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    def release() -> None:
        try:
            until(lambda: "lock 'a': this wait blocks the event loop" in caplog.text)
        finally:
            held.release()

    async def main() -> None:
        held.acquire()
        releaser = Background(release)
        with cluster.lock("a"):
            releaser.result()

    held = cluster.lock("a")
    asyncio.run(main())


def test_a_blocking_wait_behind_a_task_of_the_same_loop_raises(cluster: coordlib.Cluster) -> None:
    async def wait() -> None:
        async with cluster.lock("a"):
            pass

    async def main() -> None:
        waiter = asyncio.create_task(wait())
        await asyncio.to_thread(wait_for_waiters, held, 1)
        with pytest.raises(coordlib.UsageError, match="ahead in the queue"):
            cluster.lock("a").acquire()
        waiter.cancel()
        with suppress(asyncio.CancelledError):
            await waiter

    held = cluster.lock("a")
    held.acquire()
    asyncio.run(main())
    wait_for_waiters(held, 0)


@pytest.mark.slow
@every_kind
@pytest.mark.parametrize("wait", [lambda grant: grant, partial(asyncio.wait_for, timeout=30)], ids=["bare", "wait_for"])
def test_awaiting_a_blocking_acquire_is_refused_without_keeping_the_lock(
    cluster: coordlib.Cluster, make: Make, wait: Callable[[Any], Any]
) -> None:
    async def main() -> None:
        with pytest.raises(coordlib.errors.FlavourError, match="async with"):
            await wait(make(cluster).acquire())

    asyncio.run(main())
    assert cluster.lock("a").acquire(blocking=False)


def test_awaiting_a_blocking_acquire_leaves_the_enclosing_block_its_rlock(cluster: coordlib.Cluster) -> None:
    async def main() -> None:
        lock: Any = cluster.rlock("a")
        async with lock as grant:
            with pytest.raises(coordlib.errors.FlavourError):
                await lock.acquire()
            assert grant.state == "held" and lock.grant is grant

    asyncio.run(main())
    assert not cluster.lock("a").locked()


def test_awaiting_a_blocking_campaign_or_lease_is_refused_in_the_same_way(cluster: Any) -> None:
    async def main() -> None:
        with pytest.raises(coordlib.errors.FlavourError):
            await cluster.election("e").campaign()
        with pytest.raises(coordlib.errors.FlavourError):
            await cluster.lease("l").acquire(ttl=60)

    asyncio.run(main())
    assert cluster.election("e").campaign(blocking=False) and cluster.lease("l").acquire(ttl=60)


def test_a_blocking_acquire_that_is_not_awaited_returns_an_ordinary_grant(cluster: coordlib.Cluster) -> None:
    async def main() -> None:
        lock = cluster.rlock("a")
        assert lock.acquire() is lock.acquire() is lock.grant
        lease = cluster.lease("l").acquire(ttl=60)
        assert pickle.loads(pickle.dumps(lease)) == lease and repr(lease).startswith("LeaseGrant(")

    asyncio.run(main())


def test_a_blocking_holder_in_an_event_loop_can_also_sleep_when_its_transaction_is_retried() -> None:
    """The retry gets a grant that was taken in advance."""

    async def main() -> None:
        conflicts = [coordlib.errors.TransactionConflict("run it again")]

        @cluster.transactional
        def work() -> None:
            with cluster.lock("a") as grant:
                grant.sleep(0)
            if conflicts:
                raise conflicts.pop()

        work()

    with coordlib.local() as cluster:
        asyncio.run(main())
