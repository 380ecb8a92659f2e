"""Tests of skipping work when a lock is busy, and of how a timeout error describes the lock's holder."""

from __future__ import annotations

import asyncio
import threading
import time

import pytest

import coordlib
from coordlib.errors import CommitTimeout, LockTimeout, NoQuorum, UsageError
from coordlib.testing import Simulation
from coordlib.types import LockSummary
from tests.support.locks import run_simulated, wait_for_waiters
from tests.support.programs import Background


def test_a_block_gets_the_grant_of_a_free_lock_and_none_for_a_busy_one(cluster: coordlib.Cluster) -> None:
    with cluster.try_lock("a") as grant:
        assert grant
        with cluster.try_lock("a") as second:
            assert second is None
        assert cluster.lock("a").info()[1:] == (grant.token, 0, "holding")
    assert not cluster.lock("a").locked()


def test_a_decorated_function_is_skipped_while_its_lock_is_busy(cluster: coordlib.Cluster) -> None:
    @cluster.locked(lambda name: name, if_held="skip")
    def work(name: str) -> str:
        return f"did {name}"

    with cluster.lock("a"):
        assert [work("a"), work("b")] == [None, "did b"]
    assert work("a") == "did a"


def test_a_timeout_inside_the_function_is_not_mistaken_for_a_skip(cluster: coordlib.Cluster) -> None:
    @cluster.locked("a", if_held="skip")
    def work() -> None:
        raise LockTimeout("another lock was busy")

    with pytest.raises(LockTimeout):
        work()
    assert not cluster.lock("a").locked()


def test_a_lost_lock_is_reported_at_the_end_of_the_block(cluster: coordlib.Cluster) -> None:
    with pytest.raises(coordlib.LockLost), cluster.try_lock("a"):
        cluster.lock("a").break_()


def test_a_transaction_keeps_a_lock_taken_with_try_lock(cluster: coordlib.Cluster) -> None:
    with cluster.transaction():
        with cluster.try_lock("a") as grant:
            assert grant
        assert cluster.lock("a").locked()
    assert not cluster.lock("a").locked()


def test_mistakes_that_would_run_the_work_without_the_lock_are_refused() -> None:
    with coordlib.local() as cluster:
        attempt = cluster.try_lock("a")
        with pytest.raises(UsageError, match="until it is entered"):
            bool(attempt)
        with attempt as grant:
            with pytest.raises(UsageError, match="only one block"), attempt:
                pass
            assert grant and grant.state == "held"
        with pytest.raises(UsageError, match="'wait' or 'skip'"):
            cluster.locked("a", if_held="ignore")  # type: ignore[call-overload]


def test_a_try_lock_with_a_timeout_waits_before_skipping() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        assert cluster.lock("a", ttl=10).acquire()
        with cluster.try_lock("a", timeout=6) as grant:
            assert grant is None
        assert cluster.locked("a", if_held="skip", timeout=6)(lambda: "ran")() == "ran"
        assert cluster.lock("a", ttl=10).acquire()
        with cluster.try_lock("a", timeout=None) as grant:
            assert grant

    run_simulated(main)


@pytest.mark.slow
@pytest.mark.parametrize("timeout", [0, 3])
@pytest.mark.parametrize("is_busy", [False, True])
def test_an_unreachable_cluster_never_looks_like_a_busy_lock(timeout: int, is_busy: bool) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        if is_busy:
            assert cluster.lock("a").acquire()
        # Cut the caller off from the cluster, either before it requests the lock or while it waits for it.
        sim.after(1 if is_busy and timeout else 0, lambda: sim.isolate("worker"))
        time.sleep(0.1)
        with pytest.raises((NoQuorum, CommitTimeout, coordlib.SessionExpired)), cluster.try_lock("a", timeout=timeout):
            pass

    with Simulation(1, members=3, session_ttl=100) as sim:
        worker = sim.start("worker", main)
        sim.run_until(lambda: worker.is_done, seconds=100)


def test_the_lock_stays_busy_through_a_failover_and_becomes_free_when_its_holder_is_killed() -> None:
    def hold(cluster: coordlib.Cluster) -> None:
        with cluster.try_lock("a") as grant:
            assert grant
            seen.append("held")
            time.sleep(1000)

    def poll(cluster: coordlib.Cluster) -> None:
        while seen[-1] != "free":
            with cluster.try_lock("a") as grant:
                seen.append("free" if grant else "busy")
            time.sleep(0.5)

    seen: list[str] = []
    with Simulation(1, members=3) as sim:
        sim.start("holder", hold)
        sim.run_until(lambda: bool(seen), seconds=30)
        poller = sim.start("poller", poll)
        assert sim.leader
        sim.crash(sim.leader)
        sim.run(30)
        assert set(seen) == {"held", "busy"}
        sim.kill("holder")
        sim.run_until(lambda: poller.is_done, seconds=30)


# --- what a timeout says ----------------------------------------------------------------------------------


def timeout_message(lock: coordlib.Lock) -> str:
    with pytest.raises(LockTimeout) as caught, lock:
        pass
    return str(caught.value)


def test_a_timeout_names_the_holder_in_this_process(cluster: coordlib.Cluster) -> None:
    holder = f"is held by this process .(thread|task) '{threading.current_thread().name}'"
    with cluster.lock("a"):
        for timeout in (0, 0.01):
            with pytest.raises(LockTimeout, match=holder), cluster.lock("a", timeout=timeout):
                pass


async def test_a_timeout_in_a_task_says_how_long_the_lock_has_been_held(cluster: coordlib.AsyncCluster) -> None:
    @cluster.locked("a", timeout=0)
    async def work() -> None:
        pass

    async with cluster.lock("a"):
        with pytest.raises(LockTimeout, match=r"It has been held for [0-9.]+ s, and has no other waiters$"):
            await work()


@pytest.mark.threads_only("threading.Condition needs a sync lock")
def test_a_condition_that_cannot_take_its_lock_again_names_the_holder(cluster: coordlib.Cluster) -> None:
    lock = cluster.lock("a", timeout=0)
    condition = threading.Condition(lock)  # type: ignore[arg-type]
    lock.acquire()
    other = cluster.lock("a")
    taker = Background(other.acquire)
    wait_for_waiters(lock, 1)
    with pytest.raises(LockTimeout, match="It has been held for"):
        condition.wait(0)
    assert taker.result()
    other.release()


def test_a_timeout_and_the_list_of_locks_give_the_time_since_the_grant() -> None:
    def ask(cluster: coordlib.Cluster) -> None:
        time.sleep(20)
        with cluster.lock("a"):
            time.sleep(100)
            assert "It has been held for 100." in timeout_message(cluster.lock("a", timeout=0))
            assert [int(lock.held_seconds) for lock in cluster.admin.locks()] == [100]

    with Simulation(1, members=1) as sim:
        asker = sim.start("asker", ask)
        sim.run_until(lambda: asker.is_done, seconds=200)


def test_a_timeout_names_a_waiter_that_came_first(cluster: coordlib.Cluster) -> None:
    lock = cluster.rwlock("a", timeout=0)
    with lock.read():
        writer = Background(lambda: lock.write().acquire(timeout=60))
        wait_for_waiters(lock.write(), 1)
        message = timeout_message(lock.read())
        assert "is reserved for this process" in message
        assert "It has been held by this process" in message and message.endswith("and has 1 waiter")
    assert writer.result()


def test_a_timeout_names_the_busy_lock_of_a_multilock_and_the_state_of_its_holder() -> None:
    def hold(cluster: coordlib.Cluster) -> None:
        with cluster.lock("b", delay=30):
            time.sleep(1000)

    def ask(cluster: coordlib.Cluster) -> None:
        lock = cluster.multilock(["a", "b"], timeout=0)
        assert f"Lock 'b' is held by {cluster.lock('b').info().owner!r}" in timeout_message(lock)
        sim.after(0, lambda: sim.kill("holder"))
        time.sleep(10)
        assert "whose session has ended, and passes on when its delay is over" in timeout_message(lock)
        assert cluster.lock("b").info().state == "delayed"

    with Simulation(1, members=1, session_ttl=2) as sim:
        sim.start("holder", hold)
        sim.run(5)
        asker = sim.start("asker", ask)
        sim.run_until(lambda: asker.is_done, seconds=60)


@pytest.mark.sends_nothing
def test_a_name_that_is_too_long_is_a_usage_error(cluster: coordlib.Cluster) -> None:
    for make in (cluster.lock, cluster.try_lock, cluster.locked, cluster.rlock, cluster.lease, cluster.map):
        make("é" * 127 + "x")
        with pytest.raises(UsageError, match="is 255") as caught:
            make("é" * 128)
        assert not isinstance(caught.value, coordlib.DefiniteError)
    for elect in (cluster.election, cluster.leader_only):
        elect("x" * 237)
        with pytest.raises(UsageError, match="election may have at most 237 bytes"):
            elect("x" * 238)


async def test_a_decorated_task_can_be_cancelled_when_its_lock_is_lost(cluster: coordlib.AsyncCluster) -> None:
    @cluster.locked("sync", on_lost=coordlib.cancel_task)
    async def synchronize() -> None:
        is_running.set()
        await asyncio.Event().wait()

    is_running = asyncio.Event()
    task = asyncio.create_task(synchronize())
    await is_running.wait()
    await cluster.lock("sync").break_()
    with pytest.raises(coordlib.LockLost):
        await task


def test_the_decorator_calls_on_suspended_and_then_on_lost() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        @cluster.locked(
            "sync",
            if_held="skip",
            on_lost=lambda _: calls.append("lost"),
            on_suspended=lambda _: calls.append("suspended"),
        )
        def synchronize() -> None:
            calls.append("running")
            time.sleep(60)

        with pytest.raises(coordlib.LockLost):
            synchronize()

    calls: list[str] = []
    with Simulation(1, members=1) as sim:
        application = sim.start("worker", main)
        sim.run_until(lambda: bool(calls), seconds=30)
        sim.isolate("worker")
        sim.run_until(lambda: application.is_done, seconds=100)
    assert calls == ["running", "suspended", "lost"]


@pytest.mark.sends_nothing
@pytest.mark.threads_only("an AsyncCluster refuses every plain function")
def test_the_decorator_refuses_to_cancel_a_plain_function(cluster: coordlib.Cluster) -> None:
    with pytest.raises(coordlib.errors.FlavourError, match="cannot be cancelled"):
        cluster.locked("sync", on_lost=coordlib.cancel_task)(print)


async def test_an_async_cluster_lists_its_locks(cluster: coordlib.AsyncCluster) -> None:
    async with cluster.lock("report") as grant:
        (lock,) = await cluster.admin.locks()
        assert lock == LockSummary("report", lock.owner, "holding", grant.token, 0, lock.held_seconds)
