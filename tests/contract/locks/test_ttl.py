"""Tests of locks with a `ttl`, which expire unless their holder releases or extends them in time."""

from __future__ import annotations

import asyncio
import time

import pytest

import coordlib
from coordlib import GrantState
from coordlib.operations.request import Request
from tests.support.clusters import node_of
from tests.support.locks import run_simulated, wait_for_waiters


def test_a_holder_that_hangs_loses_its_lock_after_the_ttl() -> None:

    def main(cluster: coordlib.Cluster) -> None:
        notified: list[coordlib.Grant] = []
        lock = cluster.lock("a", ttl=30, on_lost=notified.append)
        began = time.monotonic()
        grant = lock.acquire()
        assert grant and 29 < grant.remaining() <= 30
        with cluster.lock("a") as other:
            assert 30 <= time.monotonic() - began < 31
            assert grant.lost and grant.remaining() == 0
            with pytest.raises(coordlib.LockLost, match="nor extended within its ttl of 30 s"):
                grant.ensure_held()
            with pytest.raises(coordlib.LockLost):
                grant.extend()
            with pytest.raises(coordlib.LockLost):
                cluster.map("m").put("k", 1, guard=grant)
            with pytest.raises(coordlib.LockLost):
                lock.release()
            time.sleep(100)
            other.ensure_held()
        assert notified == [grant]

    run_simulated(main)


def test_extending_a_grant_restarts_its_ttl() -> None:

    def main(cluster: coordlib.Cluster) -> None:
        notified: list[coordlib.Grant] = []
        with cluster.lock("a", ttl=30, on_lost=notified.append) as grant:
            for _ in range(5):
                time.sleep(29)
                grant.extend()
                assert 29 < grant.remaining() <= 30
            assert cluster.lock("a").info().token == grant.token
        time.sleep(100)
        assert grant.state == GrantState.RELEASED
        assert not notified

    run_simulated(main)


def test_the_ttl_starts_at_the_grant_however_long_the_wait_was() -> None:

    async def main(cluster: coordlib.AsyncCluster) -> None:
        @cluster.locked("a", ttl=30)
        async def work(seconds: float) -> None:
            await asyncio.sleep(seconds)

        async with cluster.lock("a"):
            task = asyncio.create_task(work(29))
            await asyncio.sleep(100)
        await task
        with pytest.raises(coordlib.LockLost):
            await work(31)

    run_simulated(main)


@pytest.mark.parametrize("has_waited", [False, True])
def test_a_caller_that_hangs_before_receiving_its_grant_loses_it_after_the_ttl(
    cluster: coordlib.Cluster, has_waited: bool
) -> None:
    """A lock may be granted to a task while its event loop is blocked. The lock must still expire."""
    driver = node_of(cluster).driver
    first = cluster.lock("a")
    if has_waited:
        first.acquire()
    hanging = cluster.lock("a", ttl=0.2)._acquire_gen(None)
    expiry, ask = next(hanging), next(hanging)
    assert isinstance(expiry, Request) and isinstance(ask, Request)
    driver.submit(expiry)
    driver.submit(ask)
    if has_waited:
        wait_for_waiters(first, 1)
        wait = hanging.send(ask.reply)
        assert isinstance(wait, Request)
        driver.submit(wait)
        first.release()
    with cluster.lock("a", timeout=10):
        pass
    with pytest.raises(KeyboardInterrupt):
        hanging.throw(KeyboardInterrupt)
        next(hanging)


def test_only_a_lock_with_a_ttl_can_be_extended(cluster: coordlib.Cluster) -> None:
    with cluster.lock("a") as grant, pytest.raises(coordlib.UsageError, match="no ttl"):
        grant.extend()
