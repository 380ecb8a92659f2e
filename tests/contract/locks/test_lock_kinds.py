"""The kinds of locks, their control from outside, and kept locks. Tests that need time to pass are simulated."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import Callable
from itertools import groupby
from typing import Any

import pytest

import coordlib
from coordlib.api.locks import cache as kept_locks
from coordlib.node.member.requests import RequestService
from coordlib.testing import Simulation
from tests.clusters import LOCAL_OWNER, entries, node_of
from tests.contract.locks.test_locks import lose_session, run_simulated, wait_for_waiters
from tests.programs import Background, until

Make = Callable[..., Any]
KINDS: dict[str, Make] = {
    "lock": lambda cluster, **options: cluster.lock("a", **options),
    "kept": lambda cluster, **options: cluster.lock("a", keep=True, **options),
    "rlock": lambda cluster, **options: cluster.rlock("a", **options),
    "reader": lambda cluster, **options: cluster.rwlock("a", **options).read(),
    "semaphore": lambda cluster, **options: cluster.semaphore("a", 2, **options),
    "multilock": lambda cluster, **options: cluster.multilock(["b", "a"], **options),
}
every_kind = pytest.mark.parametrize("make", KINDS.values(), ids=list(KINDS))


def served(cluster: coordlib.Cluster, what: str) -> int:
    """How many requests of a kind the leader has got."""
    return int(node_of(cluster).driver.stats()["counters"][what])


def kept(cluster: coordlib.Cluster) -> coordlib.Lock:
    """A lock that the process keeps now, with tokens left."""
    lock = cluster.lock("a", keep=True)
    with lock:
        return lock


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


def test_no_writer_comes_between_an_upgrade_and_a_downgrade(cluster: coordlib.Cluster) -> None:
    """An upgrade that times out leaves the reader as it was."""
    lock = cluster.rwlock("a")
    with lock.read() as reading:
        with lock.read():
            assert lock.upgrade(reading).acquire(timeout=0.01) is None
        writer = Background(lock.write().acquire)
        wait_for_waiters(lock.write(), 1)
        with lock.upgrade(reading) as writing, lock.downgrade(writing) as again:
            assert (writing.state, reading.state) == ("released", "held")
            assert (writing.token, again.token) == (reading.token + 2, reading.token + 3)
        with pytest.raises(coordlib.UsageError, match="only the writer"):
            lock.downgrade(reading).acquire()
    assert writer.result()
    with pytest.raises(coordlib.LockLost):
        lock.upgrade(reading).acquire()


def test_a_multilock_takes_all_or_none_with_one_command(cluster: coordlib.Cluster) -> None:
    with cluster.lock("b"):
        assert cluster.multilock(["a", "b"]).acquire(timeout=0.01) is None
        assert not cluster.lock("a").locked()
    before = entries(cluster)
    with cluster.multilock(["b", "a", "b"]) as grant:
        assert cluster.lock("a").info().token == cluster.lock("b").info().token == grant.token
    assert entries(cluster) == before + 2


def test_a_task_owns_a_reentrant_lock_through_any_handle() -> None:
    async def main(cluster: coordlib.AsyncCluster) -> None:
        async with cluster.rlock("a") as outer:
            async with cluster.rlock("a") as inner:
                assert inner is outer
            assert await asyncio.create_task(cluster.rlock("a").acquire(False)) is None
            with pytest.raises(coordlib.NotHolder):
                await asyncio.create_task(cluster.rlock("a").release())
        assert not await cluster.rlock("a").locked()

    run_simulated(main)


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
        lambda cluster: cluster.lock("a", keep=True, ttl=5),
        lambda cluster: cluster.lock("a", on_lost=coordlib.cancel_task),
        lambda cluster: cluster.rwlock("a").upgrade(None),
    ],
)
def test_wrong_arguments_are_refused_before_anything_is_sent(wrong: Make) -> None:
    with pytest.raises(coordlib.UsageError):
        wrong(coordlib.local())


@every_kind
def test_a_transaction_is_guarded_by_a_grant(cluster: coordlib.Cluster, make: Make) -> None:
    for number in range(3):
        with make(cluster) as grant, cluster.transaction() as tx:
            tx.guard(grant)
            cluster.map("m")["k"] = number
    assert cluster.map("m")["k"] == 2


# --- loss and control ---------------------------------------------------------------------------------------


@every_kind
def test_a_holder_knows_of_a_break_before_the_lock_passes_on(cluster: coordlib.Cluster, make: Make) -> None:
    is_told = threading.Event()
    assert not cluster.lock("a").break_()
    with pytest.raises(coordlib.LockLost), make(cluster, on_lost=lambda grant: is_told.set()) as grant:
        successor = Background(lambda: cluster.lock("a").acquire() and grant.lost)
        assert cluster.lock("a").break_()
        assert successor.result() is True
        assert is_told.wait(10)
        with pytest.raises(coordlib.LockLost, match="broken"):
            grant.ensure_held()


def test_lost_notices_only_cost_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """A waiter asks for its grant. The answer to a keep-alive repeats a break; until then the holder keeps the lock."""

    async def main(cluster: coordlib.AsyncCluster) -> None:
        lock = cluster.lock("a")
        await lock.acquire()
        await lock.break_()  # this process relies on notices from now on
        with monkeypatch.context() as patch:
            patch.setattr(RequestService, "_notify", lambda *_: None)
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


@every_kind
def test_a_holder_that_missed_a_forced_break_is_told_later(
    monkeypatch: pytest.MonkeyPatch, make: Make
) -> None:
    """Its session lives on, so nothing else would end its grant."""

    def main(cluster: coordlib.Cluster) -> None:
        grant = make(cluster).acquire()
        with monkeypatch.context() as patch:
            patch.setattr(RequestService, "_notify", lambda *_: None)
            cluster.lock("a").break_(force=True)
        time.sleep(grant.remaining())  # a keep-alive is due within this time
        assert grant.lost and grant._is_broken
        grant._view.notices.clear()
        time.sleep(grant._view.ttl_ms / 1000)
        assert not grant._view.notices

    run_simulated(main)


def test_the_next_holder_does_not_ask_for_its_grant() -> None:
    """The leader sends it a notice."""

    async def main(cluster: Any) -> None:
        async def work() -> None:
            for _ in range(10):
                async with cluster.lock("a"):
                    await asyncio.sleep(0.01)

        await asyncio.gather(work(), work())
        assert served(cluster, "waits") == 0

    run_simulated(main)


def test_the_lock_of_a_killed_holder_passes_on_after_its_delay() -> None:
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
    """Its block raises LockLost, and the task can go on."""
    with pytest.raises(coordlib.LockLost):
        async with make(cluster, on_lost=coordlib.cancel_task):
            await cluster.lock("a").break_(force=True)
            await asyncio.sleep(10)
            raise AssertionError("not cancelled")
    task = asyncio.current_task()
    assert task and not task.cancelling()


# --- kept locks ---------------------------------------------------------------------------------------------


def test_a_lock_is_kept_only_on_request(cluster: coordlib.Cluster) -> None:
    """So a process that is killed after its last block leaves nothing behind."""
    task = cluster.locked("a")(lambda: None)
    for _ in range(5):
        task()
        with cluster.lock("a"):
            pass
        assert cluster.lock("a").contenders() == []


def test_a_kept_lock_asks_nobody_and_comes_back_when_it_is_idle() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        tokens = []
        for _ in range(1000):
            with cluster.lock("a", keep=True) as grant:
                tokens.append(grant.token)
        assert tokens == list(range(1, 1001))
        assert served(cluster, "commands") < 10
        assert [each.state for each in cluster.lock("a").contenders()] == ["keeping"]
        time.sleep(1.1)
        assert not cluster.lock("a").contenders()

    run_simulated(main)


def test_an_idle_kept_lock_does_not_look_taken() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        with kept(cluster):
            assert cluster.lock("a").acquire(False) is None
        assert not kept(cluster).locked()
        assert kept(cluster).info().token == 0
        lock = kept(cluster)
        lock.acquire()
        lock.release(wait=True)
        assert not cluster.lock("a").contenders()
        kept(cluster)
        assert cluster.lock("a").contenders()
        assert cluster.lock("a").acquire(False)

    run_simulated(main)


LOOKS: dict[str, Make] = {
    **{kind: lambda cluster, make=make: make(cluster).acquire(False) for kind, make in KINDS.items()},
    "locked": lambda cluster: not cluster.lock("a").locked(),
    "locked for readers": lambda cluster: not cluster.rwlock("a").read().locked(),
}


@pytest.mark.parametrize("uses", [1, 3])
@pytest.mark.parametrize("finds_free", LOOKS.values(), ids=list(LOOKS))
def test_another_process_finds_the_lock_free_after_a_block(
    monkeypatch: pytest.MonkeyPatch, finds_free: Make, uses: int
) -> None:
    """The release is slow, so the other process surely asks first."""
    send, has_left = kept_locks._CachedGrant._send_release, []

    def send_late(cached: Any) -> None:
        due = cached._node.clock() + 30
        kept_locks._set_timer(cached._node, lambda now: due, lambda: send(cached))

    def holder(cluster: coordlib.Cluster) -> None:
        time.sleep(1)
        for use in range(uses):
            with cluster.lock("a", keep=True):
                if use == uses - 1:
                    monkeypatch.setattr(kept_locks._CachedGrant, "_send_release", send_late)
        has_left.append(True)
        time.sleep(5)

    def other(cluster: coordlib.Cluster) -> None:
        while not has_left:
            time.sleep(0.005)
        assert cluster.lock("a").contenders()
        assert finds_free(cluster)

    with Simulation(1, members=1) as sim:
        sim.start("n1", holder)
        application = sim.start("other", other)
        sim.run_until(lambda: application.is_done, seconds=30)


def test_a_long_use_keeps_nothing() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        with kept(cluster) as grant:
            assert cluster.rlock("a").locked()
            assert cluster.lock("a", keep=True).info().token == grant.token
        with kept(cluster):
            time.sleep(0.2)
        assert not cluster.lock("a").contenders()

    run_simulated(main)


def test_a_kept_lock_is_not_lent_without_contact_to_the_cluster() -> None:
    """Its new holder would get no `on_suspended`, and might have only a millisecond."""

    def main(cluster: coordlib.Cluster) -> None:
        lock = cluster.lock("a", keep=True, timeout=1)
        for _ in range(300):
            with lock:
                pass
        sim.crash("n1")
        with pytest.raises(coordlib.CoordError):
            while True:
                with lock as grant:
                    assert grant.state == "held"
                time.sleep(0.2)

    with Simulation(1, members=1) as sim:
        application = sim.start("one", main)
        sim.run_until(lambda: application.is_done, seconds=100)


def test_a_kept_lock_is_lent_again_only_after_its_guarded_writes() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        lock, data = kept(cluster), cluster.map("m")
        with lock as first:
            data.put("k", 1, guard=first)
        with lock as second:
            assert second.token == first.token + 1
            with pytest.raises(coordlib.LockLost):
                data.put("k", 2, guard=first)
        assert data["k"] == 1

    run_simulated(main)


def test_waiters_for_a_kept_lock_time_out_are_cancelled_and_outlive_its_holder() -> None:
    async def main(cluster: coordlib.AsyncCluster) -> None:
        lock, began = cluster.lock("a", keep=True), time.monotonic()
        await lock.acquire()
        assert await lock.acquire(timeout=0.05) is None
        asyncio.get_running_loop().call_later(0.05, lock.cancel)
        assert await lock.acquire() is None
        grant, _ = await asyncio.gather(lock.acquire(), lock.break_())
        assert grant and time.monotonic() - began < 0.4

    run_simulated(main)


def test_processes_in_a_tight_loop_take_short_turns() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        lock = cluster.lock("a", keep=True)
        with lock:
            time.sleep(2)  # until the other one waits
        for _ in range(100):
            with lock:
                holders.append(cluster)

    holders: list[coordlib.Cluster] = []
    with Simulation(1, members=1) as sim:
        applications = [sim.start(name, main) for name in ("one", "two")]
        sim.run_until(lambda: all(each.is_done for each in applications), seconds=30)
    turns = [len(list(turn)) for _, turn in groupby(holders[:150])]
    assert max(turns[1:]) == 16  # during the first one, the other process still waits for its release


def test_closing_ends_the_wait_for_a_kept_lock(cluster: coordlib.Cluster) -> None:
    lock = kept(cluster)
    lock.acquire()
    waiter = Background(lock.acquire)
    cluster.close()
    with pytest.raises(coordlib.ClusterClosed):
        waiter.result()


def test_a_process_keeps_a_limited_number_of_locks(monkeypatch: pytest.MonkeyPatch) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        kept(cluster)
        with cluster.lock("b", keep=True):
            assert not cluster.lock("a").contenders()

    monkeypatch.setattr(kept_locks, "QUEUES_MAX", 1)
    run_simulated(main)


def test_threads_and_recalls_race_for_a_kept_lock(cluster: coordlib.Cluster) -> None:
    """Each holder notes its token twice: the notes are in order only if holders do not overlap."""
    notes: list[int] = []

    def work(keep: bool) -> None:
        for _ in range(500 if keep else 20):
            with cluster.lock("a", keep=keep) as grant:
                notes.append(grant.token)
                grant.ensure_held()
                notes.append(grant.token)

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        for thread in [Background(lambda keep=keep: work(keep)) for keep in (True, True, True, False)]:
            thread.result()
    finally:
        sys.setswitchinterval(interval)
    assert notes[::2] == notes[1::2] == sorted(set(notes))


@pytest.mark.sends_nothing
def test_a_callback_that_would_never_run_is_refused(cluster: coordlib.Cluster) -> None:
    for kind in ["lock", "rlock", "rwlock", "semaphore", "election"]:
        for name in ("on_lost", "on_suspended"):
            with pytest.raises(coordlib.errors.FlavourError, match=f"{name} is async"):
                getattr(cluster, kind)("a", **{name: asyncio.sleep})
            with pytest.raises(coordlib.UsageError, match="takes the grant"):
                getattr(cluster, kind)("a", **{name: threading.Event()})


def test_the_wrong_kind_of_block_says_what_to_do() -> None:
    async def main(cluster: Any) -> None:
        for handle in (cluster, cluster.lock("a"), cluster.election("a"), cluster.transaction()):
            with pytest.raises(coordlib.errors.FlavourError, match="use `async with`"), handle:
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
