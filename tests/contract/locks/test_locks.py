"""Tests of basic locks: fairness, timeouts, guarded writes and lost grants."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

import coordlib
from coordlib import GrantState
from coordlib.node.loop import BaseDriver
from tests.support.clusters import LOCAL_OWNER, client_of, node_of
from tests.support.locks import lose_session, wait_for_waiters
from tests.support.programs import Background


def test_a_grant_is_held_until_it_is_released(cluster: coordlib.Cluster) -> None:
    lock = cluster.lock("a")
    with lock as grant:
        assert lock.grant is grant
        assert grant.token > 0
        assert (grant.state, grant.lost) == (GrantState.HELD, False)
        assert 0 < grant.remaining() <= 10
        grant.ensure_held()
        assert lock.locked()
        assert lock.info() == (LOCAL_OWNER, grant.token, 0, "holding")
    assert grant.state == GrantState.RELEASED
    assert grant.remaining() == 0
    with pytest.raises(coordlib.LockLost):
        grant.ensure_held()
    assert lock.grant is None
    assert not lock.locked()


def test_tokens_increase_across_all_locks(cluster: coordlib.Cluster) -> None:
    tokens = []
    for name in ("a", "b", "a", "c"):
        with cluster.lock(name) as grant:
            tokens.append(grant.token)
    assert tokens == sorted(set(tokens))


def test_waiters_are_served_in_order(cluster: coordlib.Cluster) -> None:
    order: list[int] = []
    first = cluster.lock("a")
    first.acquire()

    def wait(number: int) -> None:
        with cluster.lock("a"):
            order.append(number)

    waiting = []
    for number in range(5):
        waiting.append(Background(lambda number=number: wait(number)))
        wait_for_waiters(first, number + 1)
    first.release()
    for thread in waiting:
        thread.result()
    assert order == [0, 1, 2, 3, 4]


def test_timeout_0_does_not_wait_for_another_holder(cluster: coordlib.Cluster) -> None:
    with cluster.lock("a"):
        assert cluster.lock("a").acquire(timeout=0) is None
        assert cluster.lock("a", timeout=5).acquire(False) is None
        with pytest.raises(coordlib.LockTimeout), cluster.lock("a", timeout=0):
            raise AssertionError("entered")
        assert cluster.lock("a").info().waiters == 0
    assert cluster.lock("a").acquire(timeout=0)


def test_a_timeout_withdraws_the_request(cluster: coordlib.Cluster) -> None:
    lock = cluster.lock("a")
    with lock:
        assert cluster.lock("a").acquire(timeout=0.05) is None
        assert cluster.lock("a", timeout=9).acquire(True, 0.05) is None
        assert cluster.lock("a", timeout=0.05).acquire() is None  # uses the lock's default timeout
        assert lock.info().waiters == 0
    assert not lock.locked()


def test_a_block_does_not_run_after_a_timeout(cluster: coordlib.Cluster) -> None:
    with (
        cluster.lock("a"),
        pytest.raises(TimeoutError, match=r"this process \((thread|task) 'MainThread'\)") as caught,
        cluster.lock("a", timeout=0.02),
    ):
        raise AssertionError("entered")
    assert isinstance(caught.value, coordlib.LockTimeout)


def test_releasing_a_lock_that_is_not_held_is_an_error(cluster: coordlib.Cluster) -> None:
    lock = cluster.lock("a")
    with pytest.raises(coordlib.NotHolder):
        lock.release()
    lock.acquire()
    lock.release()
    with pytest.raises(coordlib.NotHolder):
        lock.release()


@pytest.mark.parametrize("error", [KeyError, KeyboardInterrupt])
@pytest.mark.parametrize("cause", ["broken", "closed"])
def test_release_does_not_replace_the_applications_exception(
    cluster: coordlib.Cluster, error: type[BaseException], cause: str
) -> None:
    with client_of(cluster) as client, pytest.raises(error):
        lock = client.lock("a")
        lock.acquire()
        try:
            lock.break_() if cause == "broken" else client.close()
            raise error
        finally:
            lock.release()


def test_an_awaited_release_does_not_replace_the_applications_exception() -> None:
    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            lock = cluster.lock("a")
            await lock.acquire()
            try:
                await lock.break_()
                raise KeyError
            finally:
                await lock.release()

    with pytest.raises(KeyError):
        asyncio.run(main())


def test_release_reports_a_loss_inside_the_handler_of_an_earlier_exception(cluster: coordlib.Cluster) -> None:
    lock = cluster.lock("a")
    try:
        raise KeyError
    except KeyError:
        lock.acquire()
        lock.break_()
        with pytest.raises(coordlib.LockLost):
            lock.release()


def test_a_release_through_a_second_object_is_explained(cluster: coordlib.Cluster) -> None:
    lock = cluster.lock("a")
    lock.acquire()
    with pytest.raises(coordlib.NotHolder, match=r"same object as acquire\(\)"):
        cluster.lock("a").release()
    lock.release()


def test_an_exception_in_a_block_propagates_and_releases_the_lock(cluster: coordlib.Cluster) -> None:
    lock = cluster.lock("a")
    with pytest.raises(ZeroDivisionError), lock:
        raise ZeroDivisionError
    assert not lock.locked()
    with pytest.raises(ZeroDivisionError), lock:
        lock.release()  # the exception must also propagate if the lock was released early
        raise ZeroDivisionError


def test_a_guarded_write_needs_a_valid_grant(cluster: coordlib.Cluster) -> None:
    data = cluster.map("m")
    with cluster.lock("a") as grant:
        data.put("k", 1, guard=grant)
        assert data.compare_and_set("k", 1, 2, guard=grant)
    with pytest.raises(coordlib.LockLost):
        data.put("k", 3, guard=grant)
    with cluster.lock("a") as newer:
        with pytest.raises(coordlib.LockLost):
            data.put("k", 3, guard=grant)
        with pytest.raises(coordlib.LockLost):
            data.pop("k", guard=grant)
        data.put("k", 4, guard=newer)
    assert data["k"] == 4
    with pytest.raises(coordlib.UsageError):
        data.put("k", 5, guard="a")  # type: ignore[arg-type]  # deliberately invalid


def test_a_guard_from_another_cluster_is_refused(cluster: coordlib.Cluster) -> None:
    """A grant from another cluster could be mistaken for a valid one, because its lock name and token may match."""
    with coordlib.local() as other:
        lock = other.lock("a")
        with cluster.lock("a"), lock as grant:
            rates, hits = cluster.map("rates"), cluster.counter("hits")
            for write in (
                lambda: rates.put("eur", 1, guard=grant),
                lambda: rates.delete("eur", guard=grant),
                lambda: hits.add(1, guard=grant),
                lambda: cluster.compare().then(coordlib.Put(rates, "eur", 1)).guard(grant),
            ):
                with pytest.raises(coordlib.UsageError, match="another cluster"):
                    write()
            with pytest.raises(coordlib.UsageError, match="another cluster"), cluster.transaction() as tx:
                tx.guard(grant)
            assert (rates.snapshot(), hits.value()) == ({}, 0)
        late = lock.acquire()
        assert late is not None
    with pytest.raises(coordlib.LockLost, match="closed"):
        rates.put("eur", 1, guard=late)


def test_a_guard_from_another_client_of_the_same_cluster_is_accepted() -> None:
    with coordlib.local() as host, client_of(host) as client, client.lock("a") as grant:
        host.map("rates").put("eur", 1, guard=grant)
        assert client.map("rates")["eur"] == 1


@pytest.mark.slow
def test_a_decorated_function_runs_while_holding_the_lock(cluster: coordlib.Cluster) -> None:

    @cluster.locked(lambda number, **_: f"invoice-{number}")
    def work(number: int, *, more: int = 0) -> tuple[bool, int]:
        """A docstring to preserve."""
        return cluster.lock(f"invoice-{number}").locked(), number + more

    assert work(7, more=1) == (True, 8)
    assert (work.__name__, work.__doc__) == ("work", "A docstring to preserve.")
    assert not cluster.lock("invoice-7").locked()


@pytest.mark.sends_nothing
def test_locked_without_a_name_is_refused(cluster: coordlib.Cluster) -> None:
    """
    Writing `@cluster.locked` instead of `@cluster.locked("name")` must not silently disable the function.

    `locked` also accepts a callback that returns the name, so the mistake cannot be detected until the decorated
    function is called.
    """

    def pay(invoice: int) -> str:
        return f"paid {invoice}"

    decorated = cluster.locked(pay)
    with pytest.raises(coordlib.UsageError, match=r'like @cluster.locked\("name"\)'):
        decorated(42)  # type: ignore[arg-type]  # the caller believes that this calls pay()


def test_a_lock_name_that_looks_like_a_template_is_refused() -> None:
    cluster = coordlib.local()
    with pytest.raises(coordlib.UsageError, match="not a template"):
        cluster.locked("order-{order.id}")(lambda order: None)
    cluster.locked("{shop}-orders")(lambda order: None)  # these braces select a shard


@pytest.mark.parametrize("kind", [staticmethod, classmethod])
def test_locked_above_a_static_or_class_method_is_refused(kind: Any) -> None:
    """The wrapper would turn a static or class method into an instance method."""
    with pytest.raises(coordlib.UsageError, match=f"below @{kind.__name__}"):
        coordlib.local().locked("a")(kind(print))


@pytest.mark.sends_nothing
def test_invalid_timeouts_are_refused_before_anything_is_sent(cluster: coordlib.Cluster) -> None:
    for timeout in [-2, float("nan"), "5", True]:
        with pytest.raises(coordlib.UsageError):
            cluster.lock("a", timeout=timeout)  # type: ignore[arg-type]  # deliberately invalid
        with pytest.raises(coordlib.UsageError):
            cluster.lock("a", ttl=timeout)  # type: ignore[arg-type]  # deliberately invalid
        with pytest.raises(coordlib.UsageError):
            cluster.lock("a").acquire(timeout=timeout)  # type: ignore[arg-type]  # deliberately invalid
        with pytest.raises(coordlib.UsageError):
            cluster.lock("a").acquire(False, 1)  # threading.Lock rejects this combination too


def test_invalid_names_are_refused_before_anything_is_sent(cluster: coordlib.Cluster) -> None:
    for name in [["a"], "", None, 5, "x" * 5000]:
        with pytest.raises(coordlib.UsageError):
            cluster.lock(name).acquire(timeout=0)  # type: ignore[arg-type]  # deliberately invalid


def test_on_lost_is_called_when_the_session_ends(cluster: coordlib.Cluster) -> None:
    notified: list[object] = []
    is_notified = threading.Event()

    def lost(grant: coordlib.Grant) -> None:
        notified.extend((grant, threading.current_thread()))
        is_notified.set()

    lock = cluster.lock("a", on_lost=lost)
    grant = lock.acquire()
    assert grant
    driver = node_of(cluster).driver
    assert isinstance(driver, BaseDriver) and driver._kernel is not None
    kernel = driver._kernel
    driver.ask(lambda: kernel.session._lose_session(0), 5)
    assert is_notified.wait(10)
    assert notified[0] is grant
    assert notified[1] is not threading.current_thread()
    assert grant.lost
    with pytest.raises(coordlib.LockLost):
        grant.ensure_held()
    with pytest.raises(coordlib.LockLost):
        lock.release()
    with pytest.raises(coordlib.LockLost):
        cluster.map("m").put("k", 1, guard=SimpleNamespace(fence=lambda: grant.fence()._replace(token=0)))


def test_on_lost_is_called_when_the_cluster_object_is_closed_inside_a_block() -> None:
    is_lost = threading.Event()
    with (
        coordlib.local() as cluster,
        pytest.raises(coordlib.ClusterClosed),
        cluster.lock("a", on_lost=lambda grant: is_lost.set()),
    ):
        cluster.close(timeout=0)
        assert is_lost.wait(10)


def test_a_block_may_release_and_reacquire_its_lock(cluster: coordlib.Cluster) -> None:
    lock = cluster.lock("a")
    with lock:
        lock.release()
        assert not lock.locked()
        with pytest.raises(coordlib.NotHolder):
            lock.release()
    with lock:
        for _ in range(2):
            lock.release()
            assert lock.acquire()
        assert lock.locked()
    assert not lock.locked()
    with lock:
        lock.release()
        with lock:
            assert lock.locked()
        assert not lock.locked()


@pytest.mark.threads_only("threading.Condition needs a sync lock")
def test_condition_wait_raises_if_it_cannot_reacquire_its_lock_in_time(cluster: coordlib.Cluster) -> None:
    condition = threading.Condition(cluster.lock("a", timeout=0))  # type: ignore[arg-type]
    other = cluster.lock("a")
    waiter = threading.Thread(target=other.acquire)
    with pytest.raises(coordlib.LockTimeout), condition:
        waiter.start()
        wait_for_waiters(other, 1)
        condition.wait(timeout=0.01)
    waiter.join()
    other.release()


def test_a_block_that_lost_its_grant_does_not_release_the_grant_of_another_thread(cluster: coordlib.Cluster) -> None:
    lock = cluster.lock("a")
    entered, leave = threading.Event(), threading.Event()

    def hold() -> coordlib.Grant:
        with lock as grant:
            entered.set()
            assert leave.wait(10)
            grant.ensure_held()
        return grant

    with pytest.raises(coordlib.LockLost), lock as first:
        lose_session(cluster)
        second = Background(hold)
        assert entered.wait(10)
        assert first.lost
    try:
        assert lock.grant is not None
        assert lock.info().token == lock.grant.token > first.token
    finally:
        leave.set()
    grant = second.result()
    assert isinstance(grant, coordlib.Grant)
    assert grant.state == GrantState.RELEASED
    assert lock.grant is None
    assert not lock.locked()


@pytest.mark.threads_only("the test imitates a generator run by a thread pool")
@pytest.mark.parametrize("shares_context", [True, False])
def test_a_block_that_lost_its_lock_does_not_release_a_later_block_on_the_same_thread(
    cluster: coordlib.Cluster, shares_context: bool
) -> None:
    lock, context = cluster.lock("a"), contextvars.Context()

    def run(step: Callable[..., Any], *arguments: object) -> Any:
        return (context if shares_context else context.copy()).run(step, *arguments)

    run(lock.__enter__)
    lock.break_()
    second = run(lock.__enter__)
    with pytest.raises(coordlib.LockLost):
        run(lock.__exit__, None, None, None)
    assert lock.info().token == second.token
    run(lock.__exit__, None, None, None)
    assert not lock.locked()


async def test_a_cancelled_acquire_is_withdrawn(cluster: coordlib.AsyncCluster) -> None:
    lock = cluster.lock("a")
    await lock.acquire()
    task = asyncio.create_task(cluster.lock("a").acquire())
    while (await lock.info()).waiters != 1:
        pass
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    while (await lock.info()).waiters != 0:
        pass
    await lock.release()
    assert not await lock.locked()


async def test_a_task_cancelled_at_any_moment_holds_nothing(cluster: coordlib.AsyncCluster) -> None:
    for pauses in range(30):
        lock = cluster.lock("a")
        task = asyncio.create_task(lock.acquire())
        for _ in range(pauses):
            await asyncio.sleep(0)
        task.cancel()
        try:
            await task
        except asyncio.CancelledError:
            pass
        else:
            await lock.release()
        while await cluster.lock("a").locked():
            pass


@pytest.mark.threads_only("a block belongs to its task")
def test_another_thread_can_leave_a_block(cluster: coordlib.Cluster) -> None:
    with contextlib.ExitStack() as stack:
        stack.enter_context(cluster.lock("handed-on"))
        moved = stack.pop_all()
    Background(moved.close).result()
    assert not cluster.lock("handed-on").locked()


@pytest.mark.threads_only("this behaviour is specific to the sync API")
def test_locked_on_a_sync_cluster_serialises_coroutines_without_blocking_the_loop(cluster: coordlib.Cluster) -> None:
    seen: list[str] = []
    may_continue = asyncio.Event()

    @cluster.locked(lambda name: f"door of {name}")
    async def work(name: str) -> str:
        seen.append("in")
        assert cluster.lock(f"door of {name}").locked()
        await may_continue.wait()
        seen.append("out")
        return name

    async def check() -> None:
        waiting = [asyncio.create_task(work("a")) for _ in range(2)]
        while not seen:
            await asyncio.sleep(0.001)
        may_continue.set()
        assert await asyncio.gather(*waiting) == ["a", "a"]

    asyncio.run(check())
    assert seen == ["in", "out"] * 2
    assert not cluster.lock("door of a").locked()
