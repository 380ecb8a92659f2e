"""Tests of how long transactions hold locks, and of what happens to a commit when a lock is lost."""

from __future__ import annotations

import asyncio
import contextvars
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from types import SimpleNamespace
from typing import Any

import pytest

import coordlib
from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.errors import DefiniteError, LockLost, NotHolder, TransactionAborted, TransactionConflict
from coordlib.testing import Simulation
from coordlib.txn.branches import PreparedBranch
from coordlib.txn.locks import unpin_request
from tests.support.locks import run_simulated
from tests.support.programs import service_of, until
from tests.support.resources import OnePhaseStore, Store, StoreBranch

Make = Callable[[coordlib.Cluster], Any]
KINDS: dict[str, Make] = {
    "lock": lambda cluster: cluster.lock("a"),
    "rlock": lambda cluster: cluster.rlock("a"),
    "reader": lambda cluster: cluster.rwlock("a").read(),
    "semaphore": lambda cluster: cluster.semaphore("a", 1),
    "multilock": lambda cluster: cluster.multilock(["b", "a"]),
}
every_kind = pytest.mark.parametrize("make", KINDS.values(), ids=list(KINDS))


def outside(function: Callable[[], Any]) -> Any:
    """Call `function` in an empty context, outside the caller's transaction and lock blocks."""
    return contextvars.Context().run(function)


def is_free(cluster: coordlib.Cluster, name: str = "a") -> bool:
    def try_to_acquire() -> bool:
        lock = cluster.lock(name)
        if lock.acquire(False) is None:
            return False
        lock.release()
        return True

    return bool(outside(try_to_acquire))


def states(cluster: coordlib.Cluster, name: str = "a") -> list[str]:
    return [contender.state for contender in cluster.lock(name).contenders()]


def write(tx: Any, *stores: Store) -> None:
    for store in stores:
        tx.enlist(store).append("row")


# --- how long a lock is held ------------------------------------------------------------------------------


@every_kind
@pytest.mark.parametrize("commits", [True, False])
def test_a_lock_is_held_until_its_transaction_has_ended(cluster: coordlib.Cluster, make: Make, commits: bool) -> None:
    seen = []
    with suppress(TransactionAborted), cluster.transaction() as tx:
        lock = make(cluster)
        with lock as first:
            pass
        assert (is_free(cluster), lock.grant) == (False, None)
        with pytest.raises(NotHolder):
            lock.release()
        with make(cluster) as second:
            assert second.token == first.token
        tx.on_commit(lambda: seen.append(is_free(cluster)))
        tx.on_abort(lambda: seen.append(is_free(cluster)))
        if not commits:
            tx.doom()
    assert (seen, first.state) == ([True], "released")


@every_kind
def test_a_release_in_a_transaction_is_deferred_and_a_lock_may_outlive_the_transaction(
    cluster: coordlib.Cluster, make: Make
) -> None:
    lock = make(cluster)
    assert lock.acquire()
    with cluster.transaction():
        lock.release()
        assert not is_free(cluster)
        assert lock.acquire()
    assert not is_free(cluster)
    lock.release()
    assert is_free(cluster)


def test_a_transaction_can_nest_blocks_of_one_lock(cluster: coordlib.Cluster) -> None:
    with cluster.transaction(), cluster.rwlock("a").write() as outer, cluster.lock("a") as inner:
        assert inner is outer
        assert cluster.lock("a").acquire(False) is None
    assert is_free(cluster)


@every_kind
@pytest.mark.parametrize("names", [["abc"], ["a", "bc"]])
def test_a_transaction_can_take_any_lock_that_its_locks_cover(
    cluster: coordlib.Cluster, make: Make, names: list[str]
) -> None:
    with cluster.transaction():
        with ExitStack() as blocks:
            grants = [blocks.enter_context(cluster.multilock(list(each))) for each in names]
            with make(cluster) as nested, cluster.semaphore("c", 3):
                assert nested is grants[0]
        with make(cluster) as later:
            assert later is grants[0]
        assert not is_free(cluster)
    assert is_free(cluster) and not cluster.lock("c").locked()


def test_the_tasks_of_a_transaction_exclude_each_other_from_a_covered_name() -> None:
    async def is_busy(name: str) -> bool:
        async with cluster.try_lock(name) as grant:
            return grant is None

    async def main() -> None:
        async with cluster.transaction():
            async with cluster.lock("a"), cluster.lock("b"):
                pass
            async with cluster.multilock(["a", "b"]):
                assert await asyncio.gather(is_busy("a"), is_busy("b")) == [True, True]
            assert not await asyncio.create_task(is_busy("b"))

    with coordlib.local() as cluster:
        asyncio.run(main())


@pytest.mark.parametrize(("first", "second"), [("reader", "lock"), ("reader", "multilock"), ("lock", "multilock")])
def test_a_transaction_cannot_take_more_of_a_lock_than_it_holds(
    cluster: coordlib.Cluster, first: str, second: str
) -> None:
    """The second acquisition would deadlock with the first, which is held until the transaction ends."""
    with cluster.transaction():
        with KINDS[first](cluster):
            pass
        with pytest.raises(coordlib.UsageError, match="already holds"):
            KINDS[second](cluster).acquire()
    assert is_free(cluster)


def test_a_retry_may_need_a_lock_in_another_mode(cluster: coordlib.Cluster) -> None:
    # A retry first takes the locks of the previous attempt. Here it gets the read lock but needs the write lock.
    modes = [cluster.rwlock("a").read(), cluster.rwlock("a").write()]

    @cluster.transactional
    def work() -> None:
        with modes.pop(0):
            if modes:
                raise TransactionConflict("run it again")

    work()
    assert is_free(cluster)


def test_a_retry_does_not_wait_for_a_lock_that_the_first_attempt_skipped(cluster: coordlib.Cluster) -> None:
    assert outside(cluster.lock("b").acquire)
    conflicts = [TransactionConflict("run it again")]

    @cluster.transactional
    def work() -> None:
        if not conflicts:
            assert states(cluster, "b") == ["holding"]
        elif cluster.multilock(["a", "b"]).acquire(timeout=0.01) is None:
            with cluster.lock("a"):
                raise conflicts.pop()

    work()
    assert is_free(cluster)


def test_a_retry_may_wait_for_a_lock_that_the_first_attempt_took_without_waiting() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        other, conflicts = cluster.lock("a", ttl=2), [TransactionConflict("run it again")]

        @cluster.transactional(timeout=60)
        def work() -> None:
            if conflicts:
                with cluster.lock("a", timeout=0):
                    raise conflicts.pop()
            with cluster.lock("a"):
                pass

        def take_it_between_the_runs() -> None:
            assert other.acquire()

        @cluster.transactional(timeout=60)
        def with_a_rival() -> None:
            cluster.current_transaction().on_abort(take_it_between_the_runs)
            work()

        with_a_rival()
        assert not conflicts

    run_simulated(main)


@pytest.mark.parametrize("is_needed_again", [True, False])
def test_a_retry_survives_the_expiry_of_a_lock_that_was_taken_in_advance(is_needed_again: bool) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        conflicts = [TransactionConflict("run it again")]

        @cluster.transactional(timeout=60)
        def work() -> None:
            time.sleep(2)
            cluster.map("m")["k"] = 1
            if conflicts or is_needed_again:
                with cluster.lock("a", ttl=1):
                    if conflicts:
                        raise conflicts.pop()

        work()
        assert cluster.map("m")["k"] == 1

    run_simulated(main)


def test_a_lock_that_is_taken_again_calls_the_callback_of_the_new_block(cluster: coordlib.Cluster) -> None:
    lost = threading.Event()
    with pytest.raises(LockLost), cluster.transaction():
        with cluster.lock("a"):
            pass
        with cluster.lock("a", on_lost=lambda grant: lost.set()):
            outside(cluster.lock("a").break_)
            assert lost.wait(60)


def test_repeated_attempts_at_a_busy_lock_restart_a_function_only_once() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        runs = []

        @cluster.transactional
        def work() -> list[coordlib.Grant | None]:
            runs.append("run")
            with cluster.lock("z"):
                return [cluster.lock("a").acquire(timeout=0.3) for _ in range(3)]

        assert outside(cluster.lock("a").acquire)
        assert (work(), len(runs)) == ([None] * 3, 2)

    run_simulated(main)


def test_a_retry_takes_a_lock_with_the_options_of_its_first_block(cluster: coordlib.Cluster) -> None:
    conflicts = [TransactionConflict("run it again")]

    @cluster.transactional
    def work() -> None:
        with cluster.lock("a", ttl=60) as grant:
            grant.extend()
        with cluster.lock("a"):
            if conflicts:
                raise conflicts.pop()

    work()
    assert is_free(cluster)


async def test_every_task_that_shares_a_lost_grant_is_cancelled(cluster: coordlib.AsyncCluster) -> None:
    inside = asyncio.Barrier(3)

    async def read() -> None:
        with pytest.raises(LockLost):
            async with cluster.rwlock("a", on_lost=coordlib.cancel_task).read():
                await inside.wait()
                await asyncio.Event().wait()

    with pytest.raises(TransactionAborted):
        async with cluster.transaction():
            readers = asyncio.gather(read(), read())
            await inside.wait()
            await cluster.lock("a").break_()
            await readers


async def test_tasks_of_one_transaction_exclude_each_other(cluster: coordlib.AsyncCluster) -> None:
    inside = []

    async def work(lock: Any) -> None:
        async with lock:
            inside.append(+1)
            await cluster.lock("other").locked()
            inside.append(-1)

    for lock in cluster.lock("a"), cluster.semaphore("b", 1):
        async with cluster.transaction():
            await asyncio.gather(*[work(lock) for _ in range(3)])
    assert inside == [+1, -1] * 6


@pytest.mark.threads_only("the service method is synchronous")
def test_a_service_holds_its_lock_until_its_branch_ends_and_votes_no_if_it_is_lost(cluster: coordlib.Cluster) -> None:
    store = cluster.resource(Store("orders"))

    def place() -> None:
        with cluster.lock("a"), cluster.transaction() as tx:
            write(tx, store)

    cluster.participant("orders")(service_of(place=place))
    cluster.host_services()
    for has_map in (False, True):
        with cluster.transaction():
            cluster.service("orders").place()
            cluster.service("orders").place()
            assert not is_free(cluster)
            if has_map:
                cluster.map("m")["k"] = 1
        until(lambda: is_free(cluster))
        with pytest.raises(TransactionAborted, match="vote-no"), cluster.transaction():
            cluster.service("orders").place()
            cluster.lock("a").break_()
            if has_map:
                cluster.map("m")["k"] = 1
    assert len(store.rows) == 4


# --- when a lock is handed over ---------------------------------------------------------------------------


class SlowStore(Store):
    """A store that blocks when finishing a prepared branch, until `may_commit` is set."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.may_commit = threading.Event()

    def finish(self, branch: PreparedBranch, commit: bool) -> Any:
        self.may_commit.wait()
        return super().finish(branch, commit)


class UnreachableStore(SlowStore):
    """A store that raises `ConnectionError` when finishing a prepared branch, until `may_commit` is set."""

    def finish(self, branch: PreparedBranch, commit: bool) -> Any:
        if not self.may_commit.is_set():
            raise ConnectionError("the database is down")
        return super().finish(branch, commit)


@pytest.fixture
def short_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a commit give up quickly on an unreachable database, so that recovery has to finish the branch."""
    monkeypatch.setattr("coordlib.txn.commit.GRACE_MS", 100)


@pytest.mark.usefixtures("short_grace")
@pytest.mark.parametrize("way", ["around", "acquired", "inside"])
def test_a_lock_is_handed_over_only_when_every_branch_has_finished(cluster: coordlib.Cluster, way: str) -> None:
    """
    The lock must stay held until every database has committed, so that the next holder sees all the writes.

    If a database is unreachable, this may be long after the `with` block has exited.
    """
    first = cluster.resource(Store("first"))
    slow, lock = cluster.resource(UnreachableStore("slow")), cluster.lock("a")
    try:
        with ExitStack() as around:
            if way == "around":
                around.enter_context(lock)
            elif way != "inside":
                lock.acquire()
            with cluster.transaction() as tx, ExitStack() as inside:
                if way == "inside":
                    inside.enter_context(lock)
                write(tx, first, slow)
            if way == "acquired":
                lock.release()
        until(lambda: states(cluster) == ["finishing"])
        assert lock.acquire(False) is None and lock.info().state == "finishing"
        explanation = "held by this process in a transaction that is still finishing"
        with pytest.raises(coordlib.LockTimeout, match=explanation), cluster.lock("a", timeout=0):
            pass
    finally:
        slow.may_commit.set()
    with lock:
        assert slow.rows == ["row"]


@pytest.mark.usefixtures("short_grace")
@pytest.mark.parametrize("names", [["{x}", "{x}-map"], ["{x}", "{y}-map"], ["{x}", "{z}-map"]], ids=" ".join)
def test_a_lock_on_any_shard_waits_for_the_branches(names: list[str]) -> None:
    with coordlib.local(shards=4) as cluster:
        slow = cluster.resource(UnreachableStore("slow"))
        try:
            with cluster.lock(names[0]), cluster.transaction() as tx:
                cluster.map(names[1])["k"] = 1
                write(tx, slow)
            until(lambda: states(cluster, names[0]) == ["finishing"])
        finally:
            slow.may_commit.set()
        with cluster.lock(names[0]):
            assert slow.rows == ["row"]


@pytest.mark.slow
@pytest.mark.parametrize("is_forget_lost", [False, True])
@pytest.mark.parametrize("map_name", ["{x}-map", "{y}-map", "{z}-map"])
def test_a_pin_on_any_shard_is_removed_by_forget_or_by_the_sweep(
    map_name: str, is_forget_lost: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_forget_lost:
        monkeypatch.setattr("coordlib.txn.commit.unpin_request", lambda branches: unpin_request([]))
    with coordlib.local(shards=4) as cluster:
        store = cluster.resource(Store("store"))
        with cluster.lock("{x}"), cluster.transaction() as tx:
            cluster.map(map_name)["k"] = 1
            write(tx, store)
        if is_forget_lost:
            agent = cluster._node.component(Coordinator).agent
            agent.sweep()
            agent.sweep()  # a branch is only checked when it is seen for the second time
            until(lambda: not states(cluster, "{x}"))
        assert is_free(cluster, "{x}")


@pytest.mark.parametrize("has_committed", [False, True])
def test_the_lock_of_a_killed_holder_waits_for_recovery(has_committed: bool) -> None:
    """If a lock's holder dies after the decision to commit, the next holder must still see the committed writes."""
    slow = SlowStore("slow")

    def holder(cluster: coordlib.Cluster) -> None:
        cluster.resource(slow)
        slow.may_commit = threading.Event()
        with cluster.lock("a"), cluster.transaction() as tx:
            cluster.map("m")["k"] = 1
            write(tx, slow)

    def successor(cluster: coordlib.Cluster) -> list[str]:
        assert cluster.lock("a").acquire(timeout=30) is None
        slow.may_commit = SimpleNamespace(wait=lambda: None)  # type: ignore[assignment]
        # The holder died either before its branch committed, or just before it could report the commit.
        if has_committed:
            slow.finish(slow.prepared()[0], True)
        cluster.resource(slow)
        with cluster.lock("a"):
            return list(slow.rows)

    with Simulation(1, members=1) as sim:
        sim.start("holder", holder)
        sim.run_until(lambda: "commit" in slow.log, seconds=30)
        sim.kill("holder")
        application = sim.start("successor", successor)
        sim.run_until(lambda: application.is_done, seconds=100)
    assert application.result == ["row"]


# --- lost locks -------------------------------------------------------------------------------------------

WORKLOADS: dict[str, list[type[Store]]] = {
    "maps": [],
    "one store": [Store],
    "two phases": [Store, Store],
    "cannot prepare": [OnePhaseStore],
}


@pytest.mark.parametrize("work", WORKLOADS)
@pytest.mark.parametrize("is_around", [True, False])
def test_a_transaction_commits_only_while_its_locks_are_held(
    cluster: coordlib.Cluster, work: str, is_around: bool
) -> None:
    stores = [cluster.resource(kind(f"store-{number}")) for number, kind in enumerate(WORKLOADS[work])]
    payments = cluster.map("payments")

    def pay(is_broken: bool) -> None:
        with ExitStack() as around:
            if is_around:
                around.enter_context(cluster.lock("a"))
            with cluster.transaction() as tx:
                if not is_around:
                    with cluster.lock("a"):
                        pass
                write(tx, *stores)
                if not stores:
                    payments.add("ada", 1)
                if is_broken:
                    cluster.lock("a").break_()

    pay(False)
    with pytest.raises(TransactionAborted) as caught:
        pay(True)
    assert caught.value.reason == "lock-lost"
    assert {len(store.rows) for store in stores} == {1} if stores else payments["ada"] == 1
    assert not any(store.held for store in stores)
    # Only a prepared branch keeps its locks from passing on, but some resources do not support two phases.
    assert work != "one store" or stores[0].log == ["prepare", "commit", "prepare", "rollback"]
    assert work != "cannot prepare" or stores[0].log == ["one-phase", "rollback"]


def test_the_commit_decision_detects_a_lost_lock_before_its_holder_does(monkeypatch: pytest.MonkeyPatch) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        with pytest.raises(TransactionAborted, match="lock-lost"), cluster.lock("a"), cluster.transaction():
            cluster.map("m")["k"] = 1
            monkeypatch.setattr(Acquisition, "ensure_held", lambda acquisition: None)
            cluster.lock("a").break_(force=True)

    run_simulated(main)


def test_unrelated_locks_do_not_affect_a_transaction(cluster: coordlib.Cluster) -> None:
    with ExitStack() as others, suppress(LockLost):
        with cluster.lock("a"):
            pass
        outside(lambda: others.enter_context(cluster.lock("b")))
        assert cluster.lock("c").acquire()
        cluster.lock("b").break_()
        cluster.lock("c").break_()
        # Lock "a" is already released, "b" belongs to another context, and "c" was lost before this transaction.
        with cluster.transaction():
            cluster.map("m")["k"] = 1
        others.pop_all()
    assert cluster.map("m")["k"] == 1


@every_kind
def test_a_lost_lock_is_a_definite_error_only_for_a_guarded_write(cluster: coordlib.Cluster, make: Make) -> None:
    with pytest.raises(LockLost) as at_the_end, make(cluster) as grant:
        cluster.map("m")["k"] = 1
        cluster.lock("a").break_()
        with pytest.raises(LockLost) as refused:
            cluster.map("m").put("k", 2, guard=grant)
    assert isinstance(refused.value, DefiniteError)
    assert not isinstance(at_the_end.value, DefiniteError)


# --- stale reads and deadlocks ----------------------------------------------------------------------------


def test_a_value_read_before_taking_a_lock_is_revalidated_under_the_lock(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    stock["a"] = 1
    with cluster.transaction():
        assert stock["a"] == 1
        outside(lambda: stock.put("a", 2))
        with cluster.lock("a"), pytest.raises(TransactionConflict):
            stock.get("a")


@pytest.mark.parametrize("timeout", [None, 0])
def test_a_lock_requested_after_a_snapshot_is_taken_in_advance_on_the_retry(
    monkeypatch: pytest.MonkeyPatch, timeout: float | None
) -> None:
    """
    A transaction that takes a database snapshot before acquiring a lock may miss the previous holder's writes.

    Requesting the lock therefore raises `TransactionConflict`. A `@transactional` function is then retried, with the
    lock acquired first. A `with` block cannot be retried, so its transaction aborts even if the error is caught.
    """
    monkeypatch.setattr(StoreBranch, "has_snapshot", lambda branch: True, raising=False)
    with coordlib.local() as cluster:
        store, seen = cluster.resource(Store("orders")), []

        def work() -> None:
            seen.append(is_free(cluster))
            with cluster.transaction() as tx:
                write(tx, store)
                with cluster.lock("a", timeout=timeout):
                    pass

        cluster.transactional(work)()
        assert (seen, store.rows) == ([True, False], ["row"])
        with pytest.raises(TransactionAborted), cluster.transaction() as tx:
            write(tx, store)
            with pytest.raises(TransactionConflict, match="snapshot"):
                cluster.lock("a").acquire()
        assert store.rows == ["row"]


@pytest.mark.parametrize("way", ["decorated", "one is outside", "blocks"])
def test_taking_locks_in_opposite_orders_causes_a_conflict_instead_of_a_deadlock(way: str) -> None:

    def main(cluster: coordlib.Cluster) -> None:
        both_hold_a_lock, runs = threading.Barrier(2), []

        def work(first: str, second: str) -> None:
            with cluster.lock(first):
                runs.append(first)
                if len(runs) <= 2:
                    both_hold_a_lock.wait()
            with cluster.lock(second):
                cluster.map("m").add("k", 1)

        def call(first: str, second: str) -> None:
            if way == "blocks":
                with cluster.transaction():
                    work(first, second)
            elif way == "one is outside" and first == "b":
                cluster.locked(first)(cluster.transactional(work))("c", second)
            else:
                cluster.transactional(work)(first, second)

        with ThreadPoolExecutor(2) as pool:
            calls = [pool.submit(call, *names) for names in ("ab", "ba")]
        errors = [type(each.exception()) for each in calls if each.exception()]
        assert errors == [TransactionConflict] * (way == "blocks")
        assert cluster.map("m")["k"] == 2 - len(errors)

    run_simulated(main)


def test_a_wait_for_a_lock_ends_with_its_own_timeout_or_that_of_the_transaction() -> None:

    def main(cluster: coordlib.Cluster) -> None:
        @cluster.transactional(timeout=30)
        def work() -> None:
            with cluster.lock("b"), cluster.lock("a", timeout=3):
                pass

        assert outside(cluster.lock("a").acquire)
        with pytest.raises(coordlib.LockTimeout):
            work()
        with pytest.raises(TransactionAborted, match="deadline"), cluster.transaction(), cluster.lock("a"):
            pass
        assert is_free(cluster, "b")

    run_simulated(main)


def test_a_read_lock_after_a_snapshot_is_a_conflict(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StoreBranch, "has_snapshot", lambda branch: True, raising=False)
    with coordlib.local() as cluster:
        store = cluster.resource(Store("orders"))
        with pytest.raises(TransactionConflict, match="snapshot"), cluster.transaction() as tx:
            write(tx, store)
            cluster.rwlock("a").read().acquire()
        assert store.rows == []
