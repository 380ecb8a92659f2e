"""Check that a release undoes only the matching acquisition, even if threads or tasks share the lock object."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import coordlib
from coordlib.testing import Simulation
from tests.support.locks import KINDS, Make, every_kind
from tests.support.programs import Background, until

for_any_thread = pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "rlock"])


@pytest.fixture
def other_thread() -> Iterator[ThreadPoolExecutor]:
    """Yield an executor that runs every job on the same background thread."""
    with ThreadPoolExecutor(1) as pool:
        yield pool


def is_held(cluster: coordlib.Cluster, grant: coordlib.Grant | None) -> bool:
    return grant is not None and grant.state == "held" and bool(cluster.lock("a").contenders())


@every_kind
def test_a_late_release_does_not_affect_the_next_holder_of_the_same_lock_object(
    cluster: coordlib.Cluster, make: Make, other_thread: ThreadPoolExecutor
) -> None:
    lock = make(cluster)
    other_thread.submit(lock.acquire).result()
    lock.break_()
    grant = lock.acquire()
    assert isinstance(other_thread.submit(lock.release).exception(), coordlib.LockLost)
    assert is_held(cluster, grant)


@pytest.mark.slow
@every_kind
@pytest.mark.parametrize("mistake", ["twice", "refused"])
def test_a_thread_cannot_release_a_lock_that_it_does_not_hold(
    cluster: coordlib.Cluster, make: Make, other_thread: ThreadPoolExecutor, mistake: str
) -> None:
    lock = make(cluster)
    if mistake == "twice":
        with lock:
            pass
    else:
        with cluster.lock("a"):
            assert lock.acquire(False) is None
    grant = other_thread.submit(lock.acquire).result()
    with pytest.raises(coordlib.NotHolder):
        lock.release()
    assert is_held(cluster, grant)


@pytest.mark.threads_only("the blocking adapter reads properties outside the caller's task")
def test_a_shared_lock_object_shows_each_caller_its_own_grant(
    cluster: coordlib.Cluster, other_thread: ThreadPoolExecutor
) -> None:
    """A write with `guard=lock.grant` must be guarded by the caller's own grant, not by another thread's."""
    permits = cluster.semaphore("a", 2)
    own, theirs = permits.acquire(), other_thread.submit(permits.acquire).result()
    assert (permits.grant, other_thread.submit(lambda: permits.grant).result()) == (own, theirs)


@for_any_thread
def test_a_lock_can_be_passed_to_another_thread(cluster: coordlib.Cluster, kind: str) -> None:
    lock = KINDS[kind](cluster)
    lock.acquire()
    lock.break_()
    grant = lock.acquire()
    # A release from another thread undoes the oldest `acquire()` call. Here, that call's grant was broken.
    with pytest.raises(coordlib.LockLost):
        Background(lock.release).result()
    assert is_held(cluster, grant)
    Background(lock.release).result()
    # Another thread cannot release a lock that is held by a `with` block.
    with lock, pytest.raises(coordlib.NotHolder):
        Background(lock.release).result()
    assert not cluster.lock("a").locked()


async def test_a_task_can_release_a_lock_that_its_child_task_acquired(cluster: coordlib.AsyncCluster) -> None:
    lock = cluster.lock("a")
    async with lock:
        pass
    await asyncio.create_task(lock.acquire())
    await lock.release()
    assert not await lock.locked()


@pytest.mark.threads_only("async generators have their own test below")
def test_a_block_in_a_generator_releases_its_own_acquisition(cluster: coordlib.Cluster) -> None:
    def stream() -> Generator[coordlib.Grant]:
        with cluster.semaphore("a", 2) as grant:
            yield grant

    streams = [stream(), stream()]
    grants = list(map(next, streams))
    Background(streams[0].close).result()
    assert [grant.state for grant in grants] == ["released", "held"]
    streams[1].close()


@pytest.mark.threads_only("a pool of threads enters and leaves the blocks")
def test_blocks_of_a_shared_semaphore_can_be_left_on_other_threads(cluster: coordlib.Cluster) -> None:
    """FastAPI may enter and leave a sync dependency on different threads. Each exit must free exactly one permit."""
    permits = cluster.semaphore("a", 2)
    for _ in range(2):
        Background(permits.__enter__).result()
    for expected in (1, 0):
        Background(lambda: permits.__exit__(None, None, None)).result()
        assert len(permits.contenders()) == expected
    with pytest.raises(coordlib.UsageError, match="no `with` block"):
        permits.__exit__(None, None, None)


async def test_a_block_in_an_async_generator_releases_its_own_acquisition(cluster: coordlib.AsyncCluster) -> None:
    async def stream() -> AsyncGenerator[coordlib.Grant]:
        async with cluster.semaphore("a", 2) as grant:
            yield grant

    streams = [stream(), stream()]
    grants = [await anext(each) for each in streams]
    await streams[0].aclose()
    assert [grant.state for grant in grants] == ["released", "held"]
    await streams[1].aclose()


@every_kind
def test_a_lost_background_release_is_retried(make: Make) -> None:

    def main(cluster: coordlib.Cluster) -> None:
        lock = make(cluster)
        lock.acquire()
        # Drop the holder's messages without closing its connection.
        sim.cut("holder", "n1", one_way=True)
        lock.release(wait=False)
        time.sleep(2)
        sim.heal()
        time.sleep(6)
        assert not lock.contenders()

    with Simulation(1, members=1, session_ttl=100) as sim:
        application = sim.start("holder", main)
        sim.run_until(lambda: application.is_done, seconds=30)


def test_a_break_is_indeterminate_if_its_progress_cannot_be_read(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """
    `break_()` must raise `CommitTimeout` if it breaks the lock but then cannot read the lock's state.

    Raising `NoQuorum` would wrongly tell the caller that nothing had happened.
    """

    def fail(*arguments: object) -> None:
        raise coordlib.NoQuorum("no leader")

    lock = cluster.lock("a")
    monkeypatch.setattr("coordlib.api.locks.inspection._read_info_gen", fail)
    with pytest.raises(coordlib.LockLost), lock as grant:
        with pytest.raises(coordlib.CommitTimeout, match="is broken, but has not passed on"):
            cluster.lock("a").break_(timeout=0)
        until(lambda: grant.lost)
