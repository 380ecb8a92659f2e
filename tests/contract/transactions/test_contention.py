"""Check that `@transactional` functions queue and retry under contention instead of failing."""

from __future__ import annotations

import asyncio
import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coordlib
from coordlib.api.buffer import retry_queue
from coordlib.api.encoding.codec import encode_key
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.errors import TransactionConflict, VoteMissing
from coordlib.machine.maps import Maps
from tests.support.locks import wait_for_waiters
from tests.support.programs import in_another_thread
from tests.support.resources import Store


def queue_lock_of(cluster: coordlib.Cluster, stock: Any, key: str) -> coordlib.Lock:
    """Return the lock that transactions wait for after they have had a conflict on `key`."""
    subject = Maps.get_versioned.part(stock._replicated.name, encode_key(key))
    name = retry_queue._lock_of(subject).decode()
    lock = cluster.lock(name)
    lock._spec = lock._spec._replace(node=stock._node)  # the lock lives on the map's shard
    lock._node = stock._node
    return lock


def test_no_call_on_a_hot_key_fails(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    stock["a"] = 0

    @cluster.transactional
    def increase(_: int) -> None:
        stock["a"] += 1

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(increase, range(48)))
    assert stock["a"] == 48


@pytest.mark.slow
@pytest.mark.threads_only("the test is about coroutines on a blocking cluster object")
@pytest.mark.parametrize("uses_thread", [False, True])
def test_conflicting_coroutines_of_a_blocking_cluster_all_commit(cluster: coordlib.Cluster, uses_thread: bool) -> None:
    stock = cluster.map("stock")
    stock["a"] = 0

    @cluster.transactional
    async def increase() -> None:
        count = await asyncio.to_thread(stock.get, "a", 0) if uses_thread else stock["a"]
        await asyncio.sleep(0)
        stock["a"] = count + 1

    async def increase_repeatedly() -> None:
        # Make several calls, so that new calls read the key while earlier ones are queueing for it.
        for _ in range(6):
            await increase()

    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        await asyncio.gather(*(increase_repeatedly() for _ in range(8)))

    asyncio.run(main())
    assert stock["a"] == 48


def test_the_timeout_covers_all_attempts(cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    stock, clock, runs = cluster.map("stock"), cluster._node.component(Coordinator).agent.clock, list[int]()
    stock["a"] = 0
    # Make each attempt appear to take 100 seconds.
    monkeypatch.setattr(cluster._node, "clock", lambda: clock() + 100_000 * len(runs))

    @cluster.transactional(timeout=550)
    def never_wins() -> None:
        stock["a"] += 1
        in_another_thread(lambda: stock.put("a", 0))
        runs.append(1)
        stock["b"] = 1

    with pytest.raises(TransactionConflict):
        never_wins()
    assert len(runs) == 6


@pytest.mark.parametrize("has_branch", [False, True])
def test_a_new_caller_queues_up_behind_one_that_had_a_conflict(cluster: coordlib.Cluster, has_branch: bool) -> None:
    """Without a queue, fast transactions could starve a slow one that uses the same key."""
    stock, orders = cluster.map("stock"), cluster.resource(Store("orders"))
    stock["a"], newcomers = "", []

    @cluster.transactional
    def quick() -> None:
        if has_branch:
            with cluster.transaction() as tx:
                tx.enlist(orders).append("row")
        stock["a"] += " quick"

    @cluster.transactional(retries=1)
    def slow() -> None:
        value = stock["a"]
        if not value:
            in_another_thread(lambda: stock.put("a", "first"))
        else:
            newcomers.append(pool.submit(quick))
            contextvars.Context().run(wait_for_waiters, queue_lock_of(cluster, stock, "a"), 1)
            # A caller that has already written to a database must roll back before it waits in the queue.
            assert orders.log == (["rollback"] if has_branch else [])
        stock["a"] = value + " slow"

    with coordlib.independent(ThreadPoolExecutor(1)) as pool:
        slow()
        newcomers[0].result()
    assert stock["a"] == "first slow quick"


def test_a_holder_that_hangs_loses_its_queue_lock(cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retry_queue, "HOLD_MS_MAX", 20)
    stock = cluster.map("stock")
    assert queue_lock_of(cluster, stock, "a").acquire()
    cluster.transactional(timeout=600)(lambda: stock.put("a", stock.get("a", 0) + 1))()
    assert stock["a"] == 1


def test_a_function_that_only_reads_a_key_queues_up_once(cluster: coordlib.Cluster) -> None:
    """One conflict on a key must not force all later read-only transactions to queue for that key forever."""
    settings = cluster.map("settings")
    read, lock = (cluster.transactional(timeout=600)(lambda: settings.get("a")), queue_lock_of(cluster, settings, "a"))
    assert lock.acquire()
    # After a conflict on a key, transactions queue for a lock before they use that key.
    reader = threading.Thread(target=read)
    reader.start()
    wait_for_waiters(lock, 1)
    lock.release()
    reader.join()
    # The function did not write to the key, so its next call skips the queue.
    with lock as grant:
        read()
        grant.ensure_held()


def test_a_wrapped_unknown_outcome_is_not_retried_even_if_a_conflict_caused_it(cluster: coordlib.Cluster) -> None:
    runs = []

    @cluster.transactional(retries=3)
    def pay() -> None:
        runs.append("paid")
        try:
            raise VoteMissing("the callee may have committed") from TransactionConflict("a key has changed")
        except VoteMissing as error:
            raise RuntimeError("the payment failed") from error

    with pytest.raises(RuntimeError):
        pay()
    assert runs == ["paid"]


def test_an_earlier_conflict_does_not_hide_the_timeout_of_an_inner_transaction(cluster: coordlib.Cluster) -> None:
    timeout = coordlib.TransactionAborted("an inner transaction timed out", reason="deadline", gtid=b"")
    errors = [TransactionConflict("a conflict", reason="conflict", gtid=b""), timeout]

    @cluster.transactional(timeout=60)
    def work() -> None:
        raise errors.pop(0)

    with pytest.raises(coordlib.TransactionAborted) as raised:
        work()
    assert raised.value is timeout
