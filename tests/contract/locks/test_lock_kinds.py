"""
Tests of read-write locks, reentrant locks and multi-locks, and of breaking or cancelling locks.

Tests that depend on time run in the simulator.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import coordlib
from coordlib.node.member.requests import RequestService
from coordlib.testing import Simulation
from tests.support.clusters import LOCAL_OWNER, entries, node_of, settled_entries
from tests.support.locks import Make, every_kind, lose_session, run_simulated, wait_for_waiters
from tests.support.programs import Background, Program, until


def request_count(cluster: coordlib.Cluster, what: str) -> int:
    """Return how many requests of the kind `what` the node has received."""
    return int(node_of(cluster).driver.stats()["counters"][what])


def test_readers_share_and_do_not_overtake_a_writer(cluster: coordlib.Cluster) -> None:
    lock = cluster.rwlock("a")
    with lock.read() as first, lock.read() as second:
        assert (lock.read().locked(), lock.write().locked()) == (False, True)
        writer = Background(lock.write().acquire)
        wait_for_waiters(lock.write(), 1)
        assert lock.read().acquire(False) is None
        assert [each[:3] for each in lock.read().contenders()] == [
            (LOCAL_OWNER, "holding", first.token),
            (LOCAL_OWNER, "holding", second.token),
            (LOCAL_OWNER, "waiting", 0),
        ]
    assert writer.result()


def test_a_multilock_takes_all_or_none_with_one_command(cluster: coordlib.Cluster) -> None:
    with cluster.lock("b"):
        assert cluster.multilock(["a", "b"]).acquire(timeout=0.01) is None
        assert not cluster.lock("a").locked()
    before = settled_entries(cluster)
    with cluster.multilock(["b", "a", "b"]) as grant:
        assert cluster.lock("a").info().token == cluster.lock("b").info().token == grant.token
    assert not cluster.lock("a").locked()  # unlike `entries`, this waits for the commit of the release
    assert entries(cluster) == before + 2


def test_a_task_owns_a_reentrant_lock_through_any_lock_object() -> None:
    async def main(cluster: coordlib.AsyncCluster) -> None:
        async with cluster.rlock("a") as outer:
            async with cluster.rlock("a") as inner:
                assert inner is outer
            assert await asyncio.create_task(cluster.rlock("a").acquire(False)) is None
            with pytest.raises(coordlib.NotHolder):
                await asyncio.create_task(cluster.rlock("a").release())
        assert not await cluster.rlock("a").locked()

    run_simulated(main)


@pytest.mark.threads_only("this behaviour is specific to the sync API")
def test_a_reentrant_lock_does_not_admit_another_request_on_the_same_thread(cluster: coordlib.Cluster) -> None:
    """Web frameworks run unrelated requests on the same thread, so lock ownership cannot be based on the thread."""
    first_request, second_request = contextvars.copy_context(), contextvars.copy_context()
    lock = cluster.rlock("a")
    first_request.run(lock.__enter__)
    assert second_request.run(lock.acquire, False) is None
    with pytest.raises(coordlib.NotHolder):
        second_request.run(lock.release)
    Background(lambda: lock.__exit__(None, None, None)).result()
    assert not lock.locked()

    async def try_to_acquire() -> coordlib.Grant | None:
        return lock.acquire(False)

    async def hold() -> None:
        with lock as grant, lock as again:
            assert again is grant
            assert await asyncio.create_task(try_to_acquire()) is None

    asyncio.run(hold())


def test_a_reentrant_lock_does_not_admit_the_next_job_of_an_executor() -> None:
    with coordlib.local() as cluster, ThreadPoolExecutor(1) as pool:
        first, second = cluster.rlock("a"), cluster.rlock("a")
        assert pool.submit(first.acquire).result()
        with pytest.raises(coordlib.UsageError, match="another job or request"):
            pool.submit(second.acquire).result()
        pool.submit(first.release).result()
        assert pool.submit(second.acquire).result()


@pytest.mark.slow
def test_a_child_that_was_forked_inside_a_reentrant_lock_waits_for_it(tmp_path: Path) -> None:
    code = """
with cluster.rlock("a") as outer:
    if not os.fork():
        with cluster.rlock("a") as grant:
            print(grant.token > outer.token, flush=True)
        os._exit(0)
os.wait()
"""
    with Program(code, {"COORDLIB_LOCAL_DIR": str(tmp_path)}) as program:
        assert program.line() == "True"
        assert program.process.wait() == 0


@pytest.mark.threads_only("threading.Condition needs a sync lock")
def test_a_condition_restores_the_blocks_of_every_reentrant_lock_object(cluster: coordlib.Cluster) -> None:
    with cluster.rlock("a"):
        with (condition := threading.Condition(cluster.rlock("a"))):  # type: ignore[arg-type]
            condition.wait(0)
        assert cluster.lock("a").locked()
    assert not cluster.lock("a").locked()


@pytest.mark.slow
def test_a_lost_reentrant_lock_is_not_entered_again(cluster: coordlib.Cluster) -> None:
    lock = cluster.rlock("a")
    with pytest.raises(coordlib.LockLost), lock, lock:
        lose_session(cluster)
        with lock:
            raise AssertionError("entered")
    with lock as grant:
        grant.ensure_held()


@pytest.mark.parametrize(
    "wrong",
    [
        lambda cluster: cluster.multilock("ab"),
        lambda cluster: cluster.multilock(None),
        lambda cluster: cluster.multilock([]),
        lambda cluster: cluster.multilock([1]),
        lambda cluster: cluster.semaphore("a", 0),
        lambda cluster: cluster.semaphore("a", 2).release(0),
        lambda cluster: cluster.lock("a", delay=-1),
        lambda cluster: cluster.lock("a", on_lost=coordlib.cancel_task).acquire(),
    ],
)
def test_invalid_arguments_are_refused_before_anything_is_sent(wrong: Make) -> None:
    with coordlib.local() as cluster, pytest.raises(coordlib.UsageError):
        wrong(cluster)


@every_kind
def test_a_transaction_is_guarded_by_a_grant(cluster: coordlib.Cluster, make: Make) -> None:
    for number in range(3):
        with make(cluster) as grant, cluster.transaction() as tx:
            tx.guard(grant)
            cluster.map("m")["k"] = number
    assert cluster.map("m")["k"] == 2


# --- loss and control ---------------------------------------------------------------------------------------


@every_kind
def test_a_holder_learns_of_a_break_before_the_next_holder_gets_the_lock(cluster: coordlib.Cluster, make: Make) -> None:
    is_notified = threading.Event()
    assert not cluster.lock("a").break_()
    with pytest.raises(coordlib.LockLost), make(cluster, on_lost=lambda grant: is_notified.set()) as grant:
        successor = Background(lambda: cluster.lock("a").acquire() and grant.lost)
        assert cluster.lock("a").break_()
        assert successor.result() is True
        assert is_notified.wait(10)
        with pytest.raises(coordlib.LockLost, match="broken"):
            grant.ensure_held()


def test_lost_notices_only_cause_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    """
    Locks must still work if the cluster's notifications never reach the client.

    A waiter polls, and so discovers that it has been granted the lock. A holder learns that its lock was broken when
    its next keep-alive is answered. Until then, no other caller can acquire the lock.
    """

    async def main(cluster: coordlib.AsyncCluster) -> None:
        lock = cluster.lock("a")
        await lock.acquire()
        await lock.break_()  # this process relies on notices from now on
        with monkeypatch.context() as patch:
            patch.setattr(RequestService, "_notify", lambda *_, **__: None)
            async with lock:
                waiter = asyncio.create_task(cluster.lock("a").acquire(timeout=5))
                await asyncio.sleep(0.1)
            grant = await waiter
            with pytest.raises(coordlib.CommitTimeout, match="not confirmed"):
                await lock.break_(timeout=1)
            (holder,) = await lock.contenders()
            assert grant and not grant.lost and holder.state == "broken" and 1 <= holder.held_seconds < 3
        assert await lock.acquire(timeout=30)
        assert grant.lost

    run_simulated(main)


@pytest.mark.slow
@every_kind
def test_a_holder_that_missed_a_forced_break_is_notified_later(monkeypatch: pytest.MonkeyPatch, make: Make) -> None:
    """Breaking a lock does not end the holder's session, so the holder needs a notification to learn of the loss."""

    def main(cluster: coordlib.Cluster) -> None:
        grant = make(cluster).acquire()
        with monkeypatch.context() as patch:
            patch.setattr(RequestService, "_notify", lambda *_, **__: None)
            cluster.lock("a").break_(force=True)
        time.sleep(grant.remaining())  # a keep-alive is due within this time
        with pytest.raises(coordlib.LockLost, match="was broken"):
            grant.ensure_held()
        grant._acquisition.session.notices.clear()
        time.sleep(grant._acquisition.session.ttl_ms / 1000)
        assert not grant._acquisition.session.notices

    run_simulated(main)


def test_the_next_holder_is_notified_of_its_grant_without_polling() -> None:

    async def main(cluster: Any) -> None:
        async def work() -> None:
            for _ in range(10):
                async with cluster.lock("a"):
                    await asyncio.sleep(0.01)

        await asyncio.gather(work(), work())
        assert request_count(cluster, "waits") == 0

    run_simulated(main)


def test_the_lock_of_a_killed_holder_is_handed_over_after_its_delay() -> None:
    def hold(cluster: coordlib.Cluster) -> None:
        with cluster.lock("a", delay=8):
            holding.append(True)
            time.sleep(1000)

    def wait(cluster: coordlib.Cluster) -> None:
        began = time.monotonic()
        with cluster.lock("a"):
            assert 8 < time.monotonic() - began < 12

    holding: list[bool] = []
    with Simulation(1, members=1, session_ttl=2) as sim:
        sim.start("holder", hold)
        sim.run_until(lambda: bool(holding), seconds=30)
        sim.kill("holder")
        waiter = sim.start("waiter", wait)
        sim.run_until(lambda: waiter.is_done, seconds=30)


@every_kind
def test_another_thread_cancels_a_wait(cluster: coordlib.Cluster, make: Make) -> None:
    lock = make(cluster)
    with cluster.lock("a"):
        waiter = Background(lock.acquire)
        wait_for_waiters(lock, 1)
        lock.cancel()
        assert waiter.result() is None
        assert lock.info().waiters == 0
        waiter = Background(lock.__enter__)
        wait_for_waiters(lock, 1)
        lock.cancel()
        with pytest.raises(coordlib.LockCancelled):
            waiter.result()
    assert lock.acquire()


@every_kind
async def test_a_task_is_cancelled_when_its_lock_is_lost(cluster: coordlib.AsyncCluster, make: Make) -> None:
    with pytest.raises(coordlib.LockLost):
        async with make(cluster, on_lost=coordlib.cancel_task):
            await cluster.lock("a").break_(force=True)
            await asyncio.sleep(10)
            raise AssertionError("not cancelled")
    task = asyncio.current_task()
    assert task and not task.cancelling()


def test_a_block_leaves_nothing_in_the_cluster(cluster: coordlib.Cluster) -> None:
    """
    A released lock must not stay reserved for its last holder.

    Otherwise, if that process were killed, other processes would have to wait for the reservation to expire.
    """
    cluster.locked("a")(lambda: None)()
    assert cluster.lock("a").contenders() == []


@pytest.mark.sends_nothing
def test_a_callback_that_would_never_run_is_refused(cluster: coordlib.Cluster) -> None:
    for kind in ["lock", "rlock", "rwlock", "semaphore", "election"]:
        for name in ("on_lost", "on_suspended"):
            with pytest.raises(coordlib.errors.FlavourError, match=f"{name} is async"):
                getattr(cluster, kind)("a", **{name: asyncio.sleep})
            with pytest.raises(coordlib.UsageError, match="takes the grant"):
                getattr(cluster, kind)("a", **{name: threading.Event()})


def test_the_wrong_kind_of_with_statement_raises_a_helpful_error() -> None:
    async def main(cluster: Any) -> None:
        for manager in (cluster, cluster.lock("a"), cluster.election("a"), cluster.transaction()):
            with pytest.raises(coordlib.errors.FlavourError, match="use `async with`"), manager:
                pass
        with pytest.raises(coordlib.UsageError, match="two modes"), cluster.rwlock("a"):
            pass

    run_simulated(main)


def test_a_callback_that_returns_a_coroutine_is_logged(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    assert cluster.lock("a", on_lost=lambda grant: asyncio.sleep(0)).acquire()
    cluster.lock("a").break_()
    until(lambda: "returned a coroutine" in caplog.text)


@pytest.mark.threads_only("asyncio's semaphores release one permit at a time")
def test_releasing_more_permits_than_are_held_releases_none(cluster: coordlib.Cluster) -> None:
    semaphore = cluster.semaphore("s", 2)
    assert semaphore.acquire() and semaphore.acquire()
    with pytest.raises(coordlib.NotHolder, match="fewer than 3 permits"):
        semaphore.release(3)
    semaphore.release(2)
