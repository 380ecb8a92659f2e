"""Check that a transaction is never left half done when it is misused, interrupted, or shared by several tasks."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any, TypeVar

import pytest

import coordlib
from coordlib.api.owners import current_owner
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.initiator import TransactionInitiator
from coordlib.errors import (
    ClusterClosed,
    FlavourError,
    ForkedError,
    HeuristicOutcome,
    ResourceNotTwoPhase,
    TransactionAborted,
    TransactionConflict,
    TransactionOutcomeUnknown,
    UsageError,
)
from coordlib.system import fork
from coordlib.txn.branches import BranchFailed, BranchHeuristic, BranchUnknown, Finish
from tests.support.programs import in_another_thread, until
from tests.support.resources import OnePhaseStore, Store, StoreBranch, run_recovery

T = TypeVar("T")


@pytest.fixture
def stores(cluster: coordlib.Cluster) -> tuple[Store, Store]:
    return cluster.resource(Store("orders")), cluster.resource(Store("billing"))


# --- concurrent use ---------------------------------------------------------------------------------------


async def test_branches_enlisted_at_the_same_time_have_one_gtid(cluster: coordlib.AsyncCluster) -> None:
    """The commit decision is recorded under one gtid. Recovery would roll back any branch with a different gtid."""
    orders, billing = (cluster.resource(Store("orders")), cluster.resource(Store("billing")))
    async with cluster.transaction() as tx:
        for rows in await asyncio.gather(tx.enlist(orders), tx.enlist(billing)):
            rows.append("row")
        names = {
            getattr(member.branch, "gtid", b"") for member in tx._scope.work.participants if hasattr(member, "branch")
        }
        assert names == {tx.gtid}
    assert cluster._node.component(Coordinator).agent.stats()["live"] == 0


async def test_tasks_that_enlist_one_resource_share_its_connection(cluster: coordlib.AsyncCluster) -> None:
    orders = cluster.resource(Store("orders"))
    async with cluster.transaction() as tx:
        first, second = await asyncio.gather(tx.enlist(orders), tx.enlist(orders))
        assert first is second


@pytest.mark.slow
def test_a_transaction_that_is_too_large_is_a_usage_error(cluster: coordlib.Cluster) -> None:
    files = cluster.map("files")
    with pytest.raises(UsageError, match=r"rolled back.*entry_size_bytes_max"), cluster.transaction():
        for number in range(5):
            files[number] = bytes(1_000_000)
    assert not files


async def test_missing_keys_read_at_the_same_time_have_one_revision(cluster: coordlib.AsyncCluster) -> None:
    stock, other = cluster.map("stock"), cluster.map("other")
    await stock.put("a", 1)
    async with cluster.transaction(read_only=True):
        assert await stock.get("a") == 1
        await contextvars.Context().run(asyncio.ensure_future, other.put("noise", 1))
        found = await asyncio.gather(*(other.get(key, 0) for key in "bcd"), stock.get("a"))
    assert found == [0, 0, 0, 1]


async def test_an_abandoned_call_dooms_the_transaction(cluster: coordlib.AsyncCluster) -> None:
    """After cancelling a call, the caller cannot know whether the service method has run."""
    has_started, may_continue = asyncio.Event(), asyncio.Event()

    @cluster.participant("slow")
    class Slow:
        async def work(self) -> None:
            has_started.set()
            await may_continue.wait()

    await cluster.host_services()
    with pytest.raises(TransactionAborted, match="given up") as caught:
        async with cluster.transaction():
            call = asyncio.create_task(cluster.service("slow").work())
            await has_started.wait()
            call.cancel()
            await asyncio.wait([call])
            may_continue.set()
    assert caught.value.reason == "doomed"


def test_nested_transactions_of_two_clusters_are_separate(cluster: coordlib.Cluster) -> None:
    with coordlib.local() as other:
        ours, theirs = cluster.map("m"), other.map("m")
        with pytest.raises(ValueError, match="no"), cluster.transaction():
            with other.transaction():
                ours["a"] = theirs["a"] = 1
                with cluster.transaction():
                    ours["b"] = 1
            assert theirs["a"] == 1
            assert ours["a"] == 1
            raise ValueError("no")
        assert ours.snapshot() == {}


# --- contexts and repeated use ----------------------------------------------------------------------------


@contextmanager
def dependency(cluster: coordlib.Cluster) -> Iterator[coordlib.Transaction]:
    """Open a transaction in the style of a sync FastAPI dependency."""
    with cluster.transaction() as tx:
        yield tx


async def request(dependency: AbstractContextManager[T], endpoint: Callable[[T], None]) -> None:
    """Run a dependency and an endpoint as FastAPI does: each step on a worker thread, in its own context."""
    value = await asyncio.to_thread(dependency.__enter__)
    try:
        await asyncio.to_thread(endpoint, value)
    except ValueError as error:
        await asyncio.to_thread(dependency.__exit__, type(error), error, None)
    else:
        await asyncio.to_thread(dependency.__exit__, None, None, None)


@pytest.mark.threads_only("this behaviour is specific to the sync API")
def test_a_block_whose_context_is_lost_is_refused(cluster: coordlib.Cluster) -> None:
    """
    Opening a transaction in a sync FastAPI dependency is a mistake that must be reported.

    FastAPI runs the endpoint in a different context, where map writes are not part of the transaction. When the
    dependency exits, it must roll back the transaction and raise an error.
    """
    stock, orders = cluster.map("stock"), cluster.resource(Store("orders"))

    def buy(tx: coordlib.Transaction) -> None:
        tx.enlist(orders).append("row")
        stock["a"] = 1

    def fail(tx: coordlib.Transaction) -> None:
        raise ValueError("sold out")

    for endpoint in buy, fail:
        with pytest.raises(UsageError, match="async def"):
            asyncio.run(request(dependency(cluster), endpoint))
    assert (orders.log, orders.rows) == (["rollback"], [])

    # The following blocks do not lose their transaction's context, so they are accepted.
    def in_one_function() -> None:
        with dependency(cluster):
            stock["b"] = 1

    async def joined() -> None:
        with cluster.transaction():
            await request(dependency(cluster), lambda tx: stock.update(c=1))

    asyncio.run(asyncio.to_thread(in_one_function))
    asyncio.run(joined())
    assert stock.snapshot() == {"a": 1, "b": 1, "c": 1}


def test_objects_obtained_from_a_transaction_belong_to_it_in_every_thread(cluster: coordlib.Cluster) -> None:
    stock, sold = cluster.map("stock"), cluster.counter("sold")

    @cluster.participant("till")
    class Till:
        def pay(self) -> bool:
            with cluster.transaction() as tx:
                return tx.map("stock").get("c") is None and tx.state == "active"

    cluster.host_services()

    def buy(tx: coordlib.Transaction) -> None:
        tx.map("stock")["a"] = 1
        tx.counter("sold").add(1)
        assert tx.service("till").pay()
        stock["seen"] = "a" in stock
        if len(stock) == 2:
            raise ValueError("once is enough")
        with pytest.raises(UsageError, match="cannot be used in a transaction"):
            cluster.compare(coordlib.Equals(tx.map("stock"), "a", 1))

    def buy_in_a_new_thread() -> None:
        with coordlib.independent(ThreadPoolExecutor(1)) as pool, cluster.transaction() as tx:
            pool.submit(buy, tx).result()

    buy_in_a_new_thread()
    assert (stock.snapshot(), sold.value()) == ({"a": 1, "seen": False}, 1)
    del stock["a"]
    stock["b"] = 1
    with pytest.raises(ValueError, match="once is enough"):
        buy_in_a_new_thread()
    assert (stock.snapshot(), sold.value()) == ({"b": 1, "seen": False}, 1)
    with cluster.transaction() as tx:
        late = tx.map("stock")
    with pytest.raises(UsageError, match="has ended"):
        late["c"] = 1


@pytest.mark.threads_only("this behaviour is specific to the sync API")
def test_a_sync_transaction_supports_async_with_and_runs_its_hooks_off_the_loop(cluster: coordlib.Cluster) -> None:
    stock, threads = cluster.map("stock"), []

    async def serve(count: int) -> None:
        async with cluster.transaction() as tx:
            tx.before_commit(lambda: stock.put("checked", count))
            tx.on_commit(lambda: threads.append(threading.current_thread()))
            await asyncio.to_thread(stock.put, "a", count)
            if count < 0:
                raise ValueError("negative count")
        assert "a" in stock

    asyncio.run(serve(3))
    with pytest.raises(ValueError):
        asyncio.run(serve(-1))
    assert stock.snapshot() == {"a": 3, "checked": 3}
    assert [thread is threading.main_thread() for thread in threads] == [False]


def test_enlisting_twice_returns_the_same_connection(cluster: coordlib.Cluster, stores: tuple[Store, Store]) -> None:
    """A second connection would wait for the locks of the first."""
    orders, billing = stores
    local = cluster.resource(Store("local"))
    with cluster.transaction() as tx:
        first = tx.enlist(local)
        with cluster.transaction() as inner:
            assert inner.enlist(local) is first
            assert inner.gtid == tx.gtid
            rows = inner.enlist(orders)
            assert tx.enlist(orders) is rows
        own = StoreBranch(billing, tx.gtid, b"own")
        assert tx.enlist(own) is tx.enlist(own) is own
        first.append("row")
        assert len(tx._scope.work.participants) == 3
        with pytest.raises(UsageError, match="already enlisted"):
            tx.enlist(orders, using=[])
        with pytest.raises(UsageError, match="without using"):
            tx.enlist(cluster.resource(Store("other")), using=[])
    assert local.rows == ["row"]


def test_calls_of_one_transaction_share_a_branch(cluster: coordlib.Cluster) -> None:
    bills = cluster.resource(Store("bills"))

    @cluster.participant("billing")
    class Billing:
        def charge(self, number: int) -> int:
            with cluster.transaction() as tx:
                rows: list[str] = tx.enlist(bills)
                rows.append(str(number))
            return len(rows)

    cluster.host_services()
    with cluster.transaction():
        counts = [cluster.service("billing").charge(number) for number in range(10)]
    assert counts == list(range(1, 11))
    assert bills.rows == [str(number) for number in range(10)]


def test_the_number_of_branches_is_limited(cluster: coordlib.Cluster, stores: tuple[Store, Store]) -> None:
    orders, _ = stores
    with pytest.raises(UsageError, match="at most 64"), cluster.transaction() as tx:
        for number in range(10_000):
            tx.enlist(StoreBranch(orders, b"", b"%d" % number))
    assert orders.log == ["rollback"] * 64


# --- ending a transaction ---------------------------------------------------------------------------------


def test_commit_is_refused_inside_a_block_and_from_another_thread(cluster: coordlib.Cluster) -> None:
    """After an explicit commit, the rest of the block would run outside the transaction."""
    stock = cluster.map("stock")
    with cluster.transaction() as tx:
        stock["a"] = 1
        for end in (tx.commit, tx.rollback):
            with pytest.raises(UsageError, match="block"):
                end()
    assert stock["a"] == 1
    tx = cluster.transaction().begin()
    stock["a"] = 2
    errors: list[str] = []

    def commit() -> None:
        try:
            tx.commit()
        except UsageError as error:
            errors.append(str(error))

    in_another_thread(commit)
    assert errors == ["commit() is for the thread or task that began the transaction"]
    assert tx.state == "active"
    tx.rollback()
    assert stock["a"] == 1


def test_transactions_can_end_in_any_order(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    first = cluster.transaction().begin()
    stock["a"] = 1
    second = cluster.transaction(propagation="requires_new").begin()
    stock["b"] = 2
    first.commit()
    stock["c"] = 3
    assert second.state == "active"
    second.rollback()
    assert stock.snapshot() == {"a": 1}
    with cluster.transaction():
        stock["d"] = 4

    assert stock.snapshot() == {"a": 1, "d": 4}


def test_a_transaction_cannot_begin_twice(cluster: coordlib.Cluster) -> None:
    with cluster.transaction() as tx:
        cluster.map("stock")["a"] = 1
        with pytest.raises(UsageError, match="only once"):
            tx.begin()
    assert cluster.map("stock").snapshot() == {"a": 1}


@pytest.mark.sends_nothing
@pytest.mark.threads_only("an AsyncCluster awaits the coroutine")
def test_a_hook_that_returns_a_coroutine_is_refused_outside_a_transaction(cluster: coordlib.Cluster) -> None:
    with pytest.raises(coordlib.errors.FlavourError, match="coroutine, which was not run"):
        cluster.on_commit(lambda: asyncio.sleep(0))


async def test_a_task_that_outlives_its_transaction_gets_an_error(cluster: coordlib.AsyncCluster) -> None:
    stock, ended = cluster.map("stock"), asyncio.Event()

    async def worker() -> None:
        await ended.wait()
        with pytest.raises(UsageError, match="outlive"):
            await stock.put("a", 1)
        with pytest.raises(UsageError, match="outlive"):
            async with cluster.transaction():
                pass
        async with cluster.transaction(propagation="requires_new"):
            await stock.put("b", 1)

    async with cluster.transaction():
        task = asyncio.create_task(worker())
    ended.set()
    await task
    assert await stock.get("b") == 1


@pytest.mark.parametrize("is_failing", [False, True])
def test_closing_the_cluster_in_a_transaction_rolls_back(cluster: coordlib.Cluster, is_failing: bool) -> None:
    hook_calls: list[str] = []
    orders = cluster.resource(Store("orders"))
    with pytest.raises(ZeroDivisionError if is_failing else ClusterClosed), cluster.transaction() as tx:
        tx.on_abort(functools.partial(hook_calls.append, "aborted"))
        tx.before_commit(functools.partial(hook_calls.append, "asked"))
        tx.enlist(orders).append("row")
        cluster.close()
        with pytest.raises(ClusterClosed):
            tx.enlist(orders)
        if is_failing:
            raise ZeroDivisionError
    assert (orders.log, orders.rows, hook_calls) == (["rollback"], [], ["aborted"])


@pytest.mark.threads_only("a forked child has no event loop")
def test_a_forked_child_cannot_end_the_transaction_of_its_parent(
    cluster: coordlib.Cluster, stores: tuple[Store, Store], monkeypatch: pytest.MonkeyPatch
) -> None:
    orders, hook_calls = stores[0], []
    for error in (None, ValueError("raised in the child")):
        tx = cluster.transaction().__enter__()
        tx.enlist(orders).append("row")
        for hook in (tx.before_commit, tx.on_commit, tx.on_abort):
            hook(lambda: hook_calls.append("called"))
        with monkeypatch.context() as child:
            child.setattr(fork, "process", lambda: fork.Process(0))
            if error is None:
                with pytest.raises(ForkedError):
                    tx.__exit__(None, None, None)
            else:
                tx.__exit__(ValueError, error, None)
        assert (orders.log, hook_calls) == ([], [])
        tx.__exit__(GeneratorExit, GeneratorExit(), None)  # the parent's copy is still intact
        assert (orders.log.pop(), hook_calls.pop()) == ("rollback", "called")


def test_a_conflict_in_an_inner_block_dooms_the_outer_one(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    stock.update(a=1, b=1)
    with pytest.raises(TransactionAborted, match="inner block raised TransactionConflict"), cluster.transaction():
        assert stock["a"] == 1
        in_another_thread(lambda: stock.put("b", 2))
        with pytest.raises(TransactionConflict), cluster.transaction():
            stock["half"] = 1
            stock["half-two"] = stock["b"]
    assert "half" not in stock


def test_doom_works_with_an_empty_reason(cluster: coordlib.Cluster) -> None:
    with pytest.raises(TransactionAborted, match="doom"), cluster.transaction() as tx:
        tx.doom("")


def test_savepoints_can_be_nested(cluster: coordlib.Cluster) -> None:
    stock, lock = cluster.map("stock"), cluster.lock("sku")
    grant = lock.acquire()
    assert grant
    with cluster.transaction() as tx:
        stock["a"] = 1
        with pytest.raises(ValueError, match="outer"), tx.savepoint():
            stock["b"] = 1
            with tx.savepoint():
                stock.put("a", 2, guard=grant)
            with pytest.raises(ValueError, match="inner"), tx.savepoint():
                stock["b"] = 2
                raise ValueError("inner")
            assert (stock["a"], stock["b"]) == (2, 1)
            raise ValueError("outer")
        lock.release()
        with tx.savepoint():
            stock["c"] = 3
    assert stock.snapshot() == {"a": 1, "c": 3}


@pytest.mark.parametrize("is_inside", [True, False])
def test_a_savepoint_does_not_drop_the_write_of_another_task(cluster: coordlib.Cluster, is_inside: bool) -> None:
    """
    Rolling back a savepoint must not silently discard an unrelated task's write.

    If the task was started inside the savepoint's block, its write is simply undone. If the task was started before the
    block, the whole transaction aborts.
    """
    stock = cluster.map("stock")
    with suppress(TransactionAborted), cluster.transaction() as tx:
        stock["a"] = 1
        before = contextvars.copy_context()
        with pytest.raises(ValueError, match="no"), tx.savepoint():
            (contextvars.copy_context() if is_inside else before).run(stock.put, "b", 1)
            raise ValueError("no")
    assert stock.snapshot() == ({"a": 1} if is_inside else {})


@pytest.mark.threads_only("an AsyncCluster awaits what a hook returns")
def test_a_hook_that_would_not_run_is_refused(cluster: coordlib.Cluster) -> None:
    def generator() -> Iterator[None]:
        yield

    with pytest.raises(FlavourError, match="coroutine"), cluster.transaction() as tx:
        cluster.map("stock")["a"] = 1
        for hook in (generator, None):
            with pytest.raises(UsageError, match="takes a function"):
                tx.on_commit(hook)  # type: ignore[arg-type]
        tx.before_commit(lambda: asyncio.sleep(0))
    assert "a" not in cluster.map("stock")


def test_a_conflict_in_a_task_group_is_retried_unless_another_error_is_indeterminate(cluster: coordlib.Cluster) -> None:
    others = [ValueError(), coordlib.CommitTimeout("late")]

    @cluster.transactional
    def work() -> None:
        raise ExceptionGroup("tasks", [others.pop(0), TransactionConflict("changed")])

    with pytest.raises(ExceptionGroup):
        work()
    assert others == []


# --- retries ----------------------------------------------------------------------------------------------


def test_an_inner_requires_new_transaction_is_retried(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    stock["a"] = 0
    runs: list[int] = []

    def increase() -> None:
        value: int = stock["a"]
        runs.append(value)
        if len(runs) == 1:
            in_another_thread(lambda: stock.put("a", 10))
        stock["a"] = value + 1

    with cluster.transaction():
        cluster.transactional(propagation="requires_new")(increase)()
    assert (runs, stock["a"]) == ([0, 10], 11)


def test_an_unknown_outcome_is_not_retried_even_if_a_conflict_caused_it(
    cluster: coordlib.Cluster, stores: tuple[Store, Store]
) -> None:
    orders, _ = stores
    orders.is_conflict = lambda error: isinstance(error, ConnectionError)  # type: ignore[method-assign]
    runs: list[int] = []

    @cluster.transactional()
    def place() -> None:
        runs.append(1)
        with cluster.transaction() as tx:
            tx.enlist(orders).append("row")
        orders.at, orders.problem = "one-phase", BranchUnknown("lost")
        orders.problem.__cause__ = ConnectionError("lost")

    with pytest.raises(TransactionOutcomeUnknown) as caught:
        place()
    assert runs == [1]
    assert len(caught.value.gtid) == 16


# --- hooks ------------------------------------------------------------------------------------------------


def test_hooks_run_after_known_outcomes_but_not_after_unknown_ones(
    cluster: coordlib.Cluster, stores: tuple[Store, Store]
) -> None:
    orders, billing = stores
    local = cluster.resource(OnePhaseStore("local"))
    hook_calls: list[str] = []

    def begin() -> coordlib.Transaction:
        tx = cluster.transaction().begin()
        tx.on_commit(lambda: hook_calls.append("committed"))
        tx.on_abort(lambda: hook_calls.append("aborted"))
        return tx

    tx = begin()
    tx.enlist(orders).append("row")
    tx.enlist(billing).append("row")
    orders.at, orders.problem = "commit", BranchHeuristic(Finish.HEURISTIC_ROLLBACK, "by hand")
    with pytest.raises(HeuristicOutcome):
        tx.commit()
    assert hook_calls.pop() == "committed"

    tx = begin()
    own = StoreBranch(local, tx.gtid, b"own")
    tx.enlist(own)
    cluster.map("stock")["a"] = 1
    with pytest.raises(ResourceNotTwoPhase):
        tx.commit()
    assert (hook_calls.pop(), local.log, "a" in cluster.map("stock")) == ("aborted", ["rollback"], False)

    tx = begin()
    tx.enlist(orders).append("row")
    orders.at, orders.problem = "one-phase", BranchUnknown("lost")
    with pytest.raises(TransactionOutcomeUnknown):
        tx.commit()
    assert hook_calls == []


def test_the_hooks_of_an_undone_savepoint_are_dropped(cluster: coordlib.Cluster) -> None:
    hook_calls: list[str] = []
    for is_failing, expected in (False, ["kept", "kept"]), (True, ["kept"]):
        hook_calls.clear()
        with suppress(KeyError), cluster.transaction() as tx:
            for name in "kept", "undone":
                with suppress(ValueError), tx.savepoint():
                    for add in (tx.before_commit, tx.on_commit, tx.on_abort):
                        add(functools.partial(hook_calls.append, name))
                    if name == "undone":
                        raise ValueError
            if is_failing:
                raise KeyError
        assert hook_calls == expected


@pytest.mark.slow
async def test_an_async_hook_counts_as_the_task_of_its_block(cluster: coordlib.AsyncCluster) -> None:
    """The hook may need locks that belong to the task running the block."""
    tasks = []

    async def hook() -> None:
        tasks.append(current_owner())

    async with cluster.transaction() as tx:
        tx.before_commit(hook)
        tx.on_commit(hook)
    assert tasks == [asyncio.current_task()] * 2


def test_a_sync_transaction_refuses_async_hooks() -> None:
    async def hook() -> None: ...

    with coordlib.local() as cluster, cluster.transaction() as tx:
        for add in (tx.before_commit, tx.on_commit, tx.on_abort):
            with pytest.raises(FlavourError, match="async def"):
                add(hook)


async def test_the_awaitable_that_a_hook_returns_is_awaited(cluster: coordlib.AsyncCluster) -> None:
    log = cluster.map("log")
    async with cluster.transaction() as tx:
        tx.on_commit(lambda: log.put("a", 1))
    assert await log.snapshot() == {"a": 1}


# --- interrupted ------------------------------------------------------------------------------------------


at_any_step = pytest.mark.parametrize("at", ["prepare", "commit", "rollback", "one-phase"])


@at_any_step
@pytest.mark.threads_only("KeyboardInterrupt would stop the event loop")
def test_an_interrupt_at_any_step_leaves_nothing_half_done(cluster: coordlib.Cluster, at: str) -> None:
    check_failure(cluster, at, KeyboardInterrupt)


@at_any_step
@pytest.mark.parametrize("kind", [ConnectionError, BranchFailed])
def test_an_error_at_any_step_leaves_nothing_half_done(
    cluster: coordlib.Cluster, at: str, kind: type[Exception]
) -> None:
    check_failure(cluster, at, kind)


def check_failure(cluster: coordlib.Cluster, at: str, kind: type[BaseException]) -> None:
    """
    Make one step of a transaction fail, and check that the result is atomic and that no branch stays prepared.

    `at` names the step, and `kind` is the class of the exception that it raises.
    """
    orders, billing = cluster.resource(Store("orders")), cluster.resource(Store("billing"))
    local = cluster.resource(OnePhaseStore("local"))
    target = local if at == "one-phase" else orders
    coordinator = cluster._node.component(Coordinator).agent
    target.at, target.problem = at, kind("now")  # type: ignore[assignment]
    error: BaseException | None = None
    try:
        with cluster.transaction() as tx:
            if target is local:
                tx.enlist(local).append("row")
            else:
                tx.enlist(orders).append("row")
                tx.enlist(billing).append("row")
            if at == "rollback":
                raise ZeroDivisionError
    except BaseException as caught:
        error = caught
    stores = [local] if at == "one-phase" else [orders, billing]
    until(lambda: not coordinator.stats()["live"], 30)
    run_recovery(cluster)
    assert (orders.held, billing.held) == ({}, {})
    rows = [store.rows for store in stores]
    assert rows in ([[]] * len(stores), [["row"]] * len(stores))
    if isinstance(error, TransactionAborted):
        assert rows == [[]] * len(stores)
    assert not isinstance(error, AssertionError)


async def test_a_task_cancelled_while_it_enlists_leaves_no_branch(cluster: coordlib.AsyncCluster) -> None:
    """
    Cancelling the task does not stop a blocking database driver from opening the branch.

    The branch must therefore be rolled back when the driver returns.
    """
    has_started, may_continue, ended = threading.Event(), threading.Event(), threading.Event()

    class Slow(Store):
        def begin(self, gtid: bytes, bqual: bytes, remaining_s: Any) -> StoreBranch:
            has_started.set()
            may_continue.wait(30)
            return SignallingBranch(self, gtid, bqual)

    class SignallingBranch(StoreBranch):
        def rollback(self) -> None:
            super().rollback()
            ended.set()

    slow = cluster.resource(Slow("slow"))

    async def work() -> None:
        async with cluster.transaction() as tx:
            await tx.enlist(slow)

    task = asyncio.create_task(work())
    await asyncio.to_thread(has_started.wait, 30)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    may_continue.set()
    assert await asyncio.to_thread(ended.wait, 30)
    assert slow.log == ["rollback"]


@pytest.mark.threads_only("KeyboardInterrupt would stop the event loop")
def test_an_interrupt_before_the_commit_begins_rolls_back(
    cluster: coordlib.Cluster, stores: tuple[Store, Store], monkeypatch: pytest.MonkeyPatch
) -> None:
    hook_calls: list[str] = []

    def interrupt(self: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(TransactionInitiator, "_commit_gen", interrupt)
    with pytest.raises(KeyboardInterrupt), cluster.transaction() as tx:
        tx.on_abort(lambda: hook_calls.append("aborted"))
        for store in stores:
            tx.enlist(store).append("row")
    assert [store.log for store in stores] == [["rollback"], ["rollback"]]
    assert hook_calls == ["aborted"]
    assert cluster._node.component(Coordinator).agent.stats()["live"] == 0


@pytest.mark.threads_only("KeyboardInterrupt would stop the event loop")
def test_an_interrupt_after_the_decision_still_finishes_the_branches(
    cluster: coordlib.Cluster, stores: tuple[Store, Store], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Branches that were left prepared would hold their database locks for as long as the process lives."""
    hook_calls: list[str] = []

    def interrupt(tx: object, context: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("coordlib.txn.commit._send_commit_gen", interrupt)
    with pytest.raises(KeyboardInterrupt), cluster.transaction() as tx:
        tx.on_commit(lambda: hook_calls.append("committed"))
        for store in stores:
            tx.enlist(store).append("row")
    assert hook_calls == ["committed"]
    for store in stores:
        assert store.ended.wait(30)
        assert store.rows == ["row"]


@pytest.mark.threads_only("this behaviour is specific to the sync API")
def test_a_decorated_function_cannot_return_a_coroutine_or_generator(cluster: coordlib.Cluster) -> None:
    """The body of the coroutine or generator would run after the transaction had ended."""
    stock = cluster.map("stock")

    async def put(key: str) -> None:
        stock[key] = 1

    class GeneratorCallable:
        def __call__(self) -> Iterator[None]:
            stock["b"] = 1
            yield

    functions: list[Callable[[], Any]] = [lambda: put("a"), GeneratorCallable()]
    for function in functions:
        with pytest.raises(FlavourError, match=r"returned a coroutine|is a generator"):
            cluster.transactional()(function)()
    assert stock.snapshot() == {}
