"""Tests of what `close()` does with the holders of locks."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest

import coordlib
from coordlib.errors import ClusterClosed
from coordlib.testing import Simulation
from tests.support.clusters import node_of
from tests.support.locks import KINDS, lose_session, run_simulated, wait_for_waiters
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


def test_closing_waits_neither_for_its_caller_nor_for_a_campaign(cluster: coordlib.Cluster) -> None:
    is_leader, is_closed = threading.Event(), threading.Event()

    def lead() -> None:
        assert cluster.election("e").campaign()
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


def acquire(cluster: coordlib.Cluster, stack: ExitStack) -> Any:
    lock = cluster.lock("a")
    stack.callback(lock.release)
    return lock.acquire()


HOLDERS: dict[str, Callable[[coordlib.Cluster, ExitStack], Any]] = {
    "block": lambda cluster, stack: stack.enter_context(cluster.lock("a")),
    "reader": lambda cluster, stack: stack.enter_context(KINDS["reader"](cluster)),
    "election": lambda cluster, stack: stack.enter_context(cluster.election("a")),
    "acquire": acquire,
}


@pytest.mark.parametrize("kind", HOLDERS)
def test_a_holder_that_is_asked_to_stop_keeps_its_lock_until_it_has_finished(
    cluster: coordlib.Cluster, kind: str
) -> None:
    with ExitStack() as stack:
        grant = HOLDERS[kind](cluster, stack)
        assert not grant.should_stop
        closer = Background(lambda: cluster.close(timeout=None))
        grant.sleep(3600)
        Background(lambda: until(lambda: refuses_new_locks(cluster))).result()
        assert grant.should_stop and grant.state == "held"
        with cluster.lock("nested"):
            cluster.map("a").put("checkpoint", 1, guard=grant)
    closer.result()


async def test_a_task_wakes_up_when_it_is_asked_to_stop(cluster: coordlib.AsyncCluster) -> None:
    async def work() -> str:
        async with cluster.lock("a") as grant:
            with pytest.raises(coordlib.errors.FlavourError, match="sleep_async"):
                grant.sleep(1)
            is_held.set()
            while not grant.should_stop:
                await grant.sleep_async(3600)
            return grant.state

    is_held = asyncio.Event()
    worker = asyncio.create_task(work())
    await is_held.wait()
    await cluster.close(timeout=None)
    assert await worker == "held"


def test_a_holder_should_also_stop_once_its_lock_is_lost_or_released(cluster: coordlib.Cluster) -> None:
    with cluster.lock("a") as grant:
        assert not grant.should_stop
    assert grant.should_stop
    with pytest.raises(coordlib.LockLost), cluster.lock("a", ttl=0.2) as grant:
        grant.sleep(3600)
        assert grant.should_stop and grant.lost


def test_sleep_lasts_as_long_as_it_was_asked_to() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        with cluster.lock("a") as grant:
            began = time.monotonic()
            grant.sleep(7.25)
            assert time.monotonic() - began == pytest.approx(7.25, abs=0.1)

    run_simulated(main)


def test_closing_without_waiting_lets_the_callers_own_block_finish(cluster: coordlib.Cluster) -> None:
    with cluster.lock("a") as grant:
        cluster.close(timeout=None, wait=False)
        assert grant.should_stop
        Background(lambda: until(lambda: refuses_new_locks(cluster))).result()
        cluster.map("a").put("checkpoint", 1, guard=grant)
    until(lambda: not cluster.is_ready())


def test_closing_does_not_wait_for_a_leader_whose_loop_has_ended(cluster: coordlib.Cluster) -> None:
    def lead() -> None:
        grant = cluster.election("e").campaign()
        assert grant is not None and not grant.should_stop

    Background(lead).result()
    cluster.close(timeout=None)


def test_a_waiter_whose_session_is_closed_gets_cluster_closed(cluster: coordlib.Cluster) -> None:
    """The leader may report that the waiter has left the queue before the node has stopped."""
    lock = cluster.lock("a")
    lock.acquire()
    waiter = Background(cluster.lock("a").acquire)
    wait_for_waiters(lock, 1)
    node_of(cluster).activities.begin_closing()  # the first step of `close`
    lose_session(cluster)
    with pytest.raises(ClusterClosed, match="is closing"):
        waiter.result()


def test_a_holder_that_is_asked_to_stop_does_not_wait_for_a_cluster_that_has_gone() -> None:
    def main(cluster: coordlib.Cluster) -> float:
        with cluster.lock("a") as grant:
            is_held.append(True)
            time.sleep(1)
            began = time.monotonic()
            cluster.close(wait=False)
            assert grant.should_stop
        seconds = time.monotonic() - began
        with pytest.raises(ClusterClosed):
            cluster.lock("a").acquire()
        return seconds

    is_held: list[bool] = []
    with Simulation(1, members=1) as sim:
        application = sim.start("worker", main)
        sim.run_until(lambda: bool(is_held), seconds=30)
        sim.isolate("worker")
        sim.run_until(lambda: application.is_done, seconds=100)
    assert application.result < 1.5  # in simulated time


def test_closing_logs_the_lock_that_it_is_waiting_for(caplog: pytest.LogCaptureFixture) -> None:
    cluster = coordlib.local()
    with cluster.lock("sweeper") as grant:
        closer = Background(lambda: cluster.close(timeout=None))
        until(lambda: "waiting for lock 'sweeper' (thread 'MainThread', which does not check" in caplog.text)
        assert not grant.lost
    closer.result()


WORKER = """
import signal, threading
import coordlib

cluster, is_held = coordlib.local(), threading.Event()

def work(when_held):
    with cluster.lock("sweeper") as grant:
        while not grant.should_stop:
            when_held()
            grant.sleep(3600)
        print(cluster.counter("checkpoints").add(), grant.state)
"""
ENDINGS = {
    "signal": """
signal.signal(signal.SIGINT, lambda *_: cluster.close(wait=False))
work(lambda: signal.raise_signal(signal.SIGINT))
""",
    "exit": """
threading.Thread(target=work, args=[is_held.set], daemon=True).start()
is_held.wait()
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("ending", ENDINGS)
def test_a_worker_loop_finishes_its_step_before_the_process_exits(ending: str) -> None:
    result = subprocess.run(
        [sys.executable, "-c", WORKER + ENDINGS[ending]], capture_output=True, text=True, check=True
    )
    assert result.stdout == "1 held\n" and "Traceback" not in result.stderr
