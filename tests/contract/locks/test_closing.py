"""Tests of what `close()` does with the lock blocks that are still running."""

from __future__ import annotations

import asyncio
import threading

import pytest

import coordlib
from coordlib.errors import ClusterClosed
from tests.support.programs import Background, until


def refuses_new_locks(cluster: coordlib.Cluster) -> bool:
    try:
        with cluster.lock("new"):
            return False
    except ClusterClosed:
        return True


def test_the_block_of_another_thread_can_finish_its_work(cluster: coordlib.Cluster) -> None:
    with cluster.lock("job") as grant:
        closer = Background(lambda: cluster.close(timeout=None))
        Background(lambda: until(lambda: refuses_new_locks(cluster))).result()
        with cluster.lock("nested"):
            cluster.map("job").put("done", True, guard=grant)
    closer.result()


@pytest.mark.threads_only("the hook blocks")
def test_the_hooks_of_a_transaction_that_held_a_lock_can_finish_too(cluster: coordlib.Cluster) -> None:
    closers, counts = [], []

    def hook() -> None:
        closers.append(Background(lambda: cluster.close(timeout=None)))
        Background(lambda: until(lambda: refuses_new_locks(cluster))).result()
        with cluster.lock("receipts"):
            counts.append(cluster.counter("receipts").add())

    with cluster.transaction(timeout=60) as tx, cluster.lock("job"):
        tx.on_commit(hook)
    closers[0].result()
    assert counts == [1]


@pytest.mark.threads_only("the hook blocks")
def test_a_hook_that_closes_the_cluster_does_not_wait_for_itself(cluster: coordlib.Cluster) -> None:
    async def main() -> None:
        async with cluster.transaction(timeout=60) as tx, cluster.lock("job"):
            tx.on_commit(lambda: cluster.close(timeout=None))

    asyncio.run(main())
    assert refuses_new_locks(cluster)


def test_a_block_that_outlasts_the_timeout_loses_its_lock(cluster: coordlib.Cluster) -> None:
    with pytest.raises(ClusterClosed), cluster.lock("job") as grant:
        Background(lambda: cluster.close(timeout=0.2)).result()
        assert grant.lost


def test_closing_waits_neither_for_its_caller_nor_for_an_election(cluster: coordlib.Cluster) -> None:
    is_leader, is_closed = threading.Event(), threading.Event()

    def lead() -> None:
        with pytest.raises(ClusterClosed), cluster.election("e"):
            is_leader.set()
            is_closed.wait()

    leader = Background(lead)
    is_leader.wait()
    with pytest.raises(ClusterClosed), cluster.lock("own"):
        cluster.close(timeout=None)
    is_closed.set()
    leader.result()


@pytest.mark.threads_only("the close() of an AsyncCluster does not block the loop")
def test_closing_does_not_wait_for_a_task_of_the_loop_that_it_blocks(cluster: coordlib.Cluster) -> None:
    async def close(is_held: asyncio.Event) -> None:
        await is_held.wait()
        cluster.close(timeout=None)

    async def main() -> None:
        is_held = asyncio.Event()
        closer = asyncio.create_task(close(is_held))
        async with cluster.lock("job"):
            is_held.set()
            await closer

    with pytest.raises(ClusterClosed):
        asyncio.run(main())
