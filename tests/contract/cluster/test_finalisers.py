"""
Finalisers can run on any thread, including those that coordlib needs in order to answer their calls.

Most of these tests close a suspended generator on the node thread, as the garbage collector would.
"""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from typing import Any

import pytest

import coordlib
from tests.support.clusters import member_of, node_of
from tests.support.programs import Background, until

pytestmark = pytest.mark.threads_only("a task that is destroyed cannot await anything")


@contextmanager
def finally_call(function: Callable[[], object]) -> Iterator[None]:
    try:
        yield
    finally:
        function()


@pytest.fixture(autouse=True)
def long_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a wait on the node thread from timing out early, which would hide it from the tests."""
    monkeypatch.setattr("coordlib.api.locks.acquisition.BRIEF_RELEASE_WAIT_MS", 60_000)
    monkeypatch.setattr("coordlib.operations.request.GRACE_SECONDS", 10)


def abandon(block: Callable[[], AbstractContextManager[Any]], driver: Any) -> None:
    """Leave a generator inside `block`, and close it on the thread of `driver`. Raise any error of the closing."""

    def download() -> Generator[None]:
        with block():
            yield

    def close() -> BaseException | None:
        try:
            generator.close()
        except BaseException as error:
            return error
        return None

    generator = download()
    Background(lambda: next(generator)).result()
    if (error := driver.ask(close, 5)) is not None:
        raise error


@contextmanager
def acquired(lock: Any) -> Iterator[None]:
    lock.acquire()
    with finally_call(lock.release):
        yield


@contextmanager
def in_transaction(cluster: coordlib.Cluster) -> Iterator[None]:
    with cluster.transaction(), cluster.lock("a"):
        cluster.map("a")["key"] = 1
        yield


LOCKS: dict[str, Callable[[coordlib.Cluster], AbstractContextManager[Any]]] = {
    "lock": lambda cluster: cluster.lock("a"),
    "rlock": lambda cluster: cluster.rlock("a"),
    "try_lock": lambda cluster: cluster.try_lock("a"),
    "acquire": lambda cluster: acquired(cluster.semaphore("a", 2)),
    "transaction": in_transaction,
}


@pytest.mark.parametrize("kind", LOCKS)
def test_an_abandoned_block_releases_its_lock_and_no_other(cluster: coordlib.Cluster, kind: str) -> None:
    with cluster.lock("unrelated"):
        abandon(lambda: LOCKS[kind](cluster), node_of(cluster).driver)
        with cluster.lock("a", timeout=30):
            assert "key" not in cluster.map("a")


def test_the_thread_of_a_member_in_the_same_process_does_not_wait_either() -> None:
    with coordlib.local() as cluster:
        abandon(lambda: cluster.lock("a"), member_of(cluster))
        assert cluster.lock("a").acquire(timeout=30)


def test_a_finaliser_can_resign_leave_and_release(cluster: coordlib.Cluster) -> None:
    def take_part() -> ExitStack:
        stack, election, group, lease = ExitStack(), cluster.election("e"), cluster.group("g"), cluster.lease("l")
        stack.enter_context(cluster.election("block"))
        election.campaign()
        stack.callback(election.resign)
        group.join()
        stack.callback(group.leave)
        grant = lease.acquire(ttl=3600)
        assert grant is not None
        stack.callback(lease.release, grant.key)
        return stack

    abandon(take_part, node_of(cluster).driver)
    assert cluster.election("block").campaign(timeout=30) and cluster.election("e").campaign(timeout=30)
    until(lambda: not cluster.group("g").members() and cluster.lease("l").remaining() is None)


def test_a_finaliser_can_close_a_consumer_group(cluster: coordlib.Cluster) -> None:
    @contextmanager
    def consume() -> Iterator[None]:
        with cluster.consumer_group("g", {"Created": lambda event: is_working.set()}):
            is_working.wait()
            yield

    is_working = threading.Event()
    cluster.stream("order-1").append(("Created", {}))
    abandon(consume, node_of(cluster).driver)
    assert not cluster.lock("a").locked()


def test_a_finaliser_closes_the_cluster_object_in_the_background(cluster: coordlib.Cluster) -> None:
    with cluster.lock("other") as grant:
        abandon(lambda: closing(cluster), node_of(cluster).driver)
        assert grant.should_stop
        cluster.map("a").put("checkpoint", 1, guard=grant)
    until(lambda: not cluster.is_ready())


async def put_in_a_new_loop(cluster: coordlib.Cluster) -> None:
    async with cluster.lock("a"):
        cluster.map("a")["key"] = 1


REFUSED: dict[str, Callable[[coordlib.Cluster], object]] = {
    "put": lambda cluster: cluster.map("a").put("key", 1),
    "eventual": lambda cluster: cluster.map("e", consistency="eventual").put("key", 1),
    "acquire": lambda cluster: cluster.lock("a").acquire(),
    "transaction": lambda cluster: cluster.transaction().begin(),
    "stats": lambda cluster: cluster.stats(),
    "start": lambda cluster: cluster.start(),
    "asyncio": lambda cluster: asyncio.run(put_in_a_new_loop(cluster)),
}


@pytest.mark.parametrize("call", REFUSED)
def test_any_other_call_is_refused_before_it_has_an_effect(cluster: coordlib.Cluster, call: str) -> None:
    with pytest.raises(coordlib.UsageError, match="did nothing, because the garbage collector"):
        abandon(lambda: finally_call(lambda: REFUSED[call](cluster)), node_of(cluster).driver)
    assert "key" not in cluster.map("a") and "key" not in cluster.map("e", consistency="eventual")
    assert cluster.lock("a").acquire(blocking=False)


@pytest.mark.parametrize("is_in_node_thread", [True, False])
def test_a_collected_transaction_is_rolled_back_once(cluster: coordlib.Cluster, is_in_node_thread: bool) -> None:
    """The collector first reports that the transaction object was dropped, and then closes the generator."""
    aborts: list[str] = []

    def download() -> Generator[None]:
        with cluster.transaction() as tx, cluster.lock("a"):
            tx.on_abort(lambda: aborts.append(threading.current_thread().name))
            yield

    def leave_in_a_cycle() -> None:
        response: list[Any] = [download()]
        next(response[0])
        response.append(response)

    driver: Any = node_of(cluster).driver
    for _ in range(2):  # the first rollback gets a head start, because a thread is started for it
        gc.disable()
        with finally_call(gc.enable):
            Background(leave_in_a_cycle).result()
            driver.ask(gc.collect, 30) if is_in_node_thread else gc.collect()
        with cluster.lock("a", timeout=30):
            until(lambda: aborts)
        assert aborts.pop() == "coordlib-transactions-help" and not aborts


def test_a_generator_does_not_wait_for_long_while_the_node_thread_is_blocked(monkeypatch: pytest.MonkeyPatch) -> None:
    """The collector may interrupt a thread that holds something that the node thread needs."""
    monkeypatch.undo()

    def download() -> Generator[None]:
        with cluster.lock("a"):
            yield

    with coordlib.local() as cluster, cluster.lock("unrelated"):
        generator, mutex = download(), threading.Lock()
        next(generator)
        driver: Any = node_of(cluster).driver
        with mutex:
            driver._ask_later(lambda *_: mutex.acquire())
            generator.close()
        assert cluster.lock("a").acquire(timeout=30)
