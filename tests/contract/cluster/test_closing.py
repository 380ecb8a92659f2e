"""Tests of the edges of `close()`: what counts as work in progress, and what it must not wait for."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

import coordlib
from coordlib.errors import ClusterClosed
from tests.support.locks import lose_session, run_simulated, wait_for_waiters
from tests.support.programs import Background, until


def test_a_transactional_function_is_still_retried() -> None:
    cluster = coordlib.local()
    stock = cluster.map("stock")
    stock["pears"] = 1

    @cluster.transactional(timeout=60)
    def restock() -> Any:
        count = stock["pears"]
        if count == 1:
            cluster.close(timeout=None, wait=False)
            with coordlib.independent():
                stock["pears"] = 10
        stock["pears"] = count + 1
        return count + 1

    with cluster:
        assert restock() == 11


@pytest.mark.parametrize(
    "start",
    [
        lambda cluster: cluster.transaction().begin(),
        lambda cluster: cluster.transactional(lambda: None)(),
        lambda cluster: cluster.service("prices").look_up(),
        lambda cluster: cluster.once_per("report", 60),
        lambda cluster: cluster.start(),
    ],
    ids=["transaction", "transactional", "call", "once_per", "start"],
)
def test_new_work_is_refused_while_other_work_is_finishing(start: Callable[[coordlib.Cluster], object]) -> None:
    with coordlib.local() as cluster, cluster.lock("job"):
        cluster.close(timeout=None, wait=False)
        with pytest.raises(ClusterClosed, match="closing"):
            Background(lambda: start(cluster)).result()


def test_work_in_progress_can_call_a_service_that_only_its_own_process_hosts() -> None:
    with coordlib.local() as cluster:

        @cluster.participant("prices")
        class Prices:
            def look_up(self) -> int:
                with cluster.lock("prices"):
                    return 7

        cluster.host_services()
        with cluster.lock("job"):
            cluster.close(timeout=None, wait=False)
            assert cluster.service("prices").look_up() == 7
            with cluster.transaction(timeout=60):
                assert cluster.service("prices").look_up() == 7


def test_a_holder_in_a_new_session_is_asked_to_stop_too() -> None:
    with coordlib.local() as cluster, cluster.transaction(timeout=60), coordlib.independent():
        cluster.close(timeout=None, wait=False)
        lose_session(cluster)
        with cluster.lock("a") as grant:
            assert grant.should_stop and not grant.lost


def test_a_watch_resumes_with_the_change_that_closing_kept_from_it() -> None:
    seen = []
    with coordlib.local() as cluster:
        flags = cluster.map("flags")

        def on_change(change: Any) -> None:
            if change.key == "a":
                cluster.close(timeout=None, wait=False)
            seen.append(change.key)

        before = flags.revision()
        flags["a"] = flags["b"] = True
        last = flags.revision()
        watch = flags.watch(since=before, on_change=on_change)
        until(lambda: seen)
        cluster.close(timeout=None)
        assert seen == ["a"] and watch.revision < last
        cluster.start()
        until(lambda: seen == ["a", "b"])


def test_a_handler_that_fails_during_closing_does_not_park_its_event() -> None:
    def fail(event: object) -> None:
        cluster.close(timeout=None, wait=False)
        raise RuntimeError("cannot schedule new futures after shutdown")

    with coordlib.local() as cluster:
        last = cluster.stream("order-1").append(("Paid", {}))
        cluster.consumer_group("receipts", {"Paid": fail}, attempts=1).run()

    seen: list[object] = []
    with cluster, cluster.consumer_group("receipts", {"Paid": seen.append}, attempts=1) as successor:
        assert successor.wait(last.position, timeout=None)
        assert len(seen) == 1 and successor.parked() == []


def test_run_returns_only_after_the_work_of_other_tasks() -> None:
    """Its caller usually returns next, and `asyncio.run` then cancels the other tasks."""

    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            group = cluster.consumer_group("receipts", {"Paid": print})
            running = asyncio.create_task(group.run())
            async with cluster.transaction(timeout=60):
                await cluster.close(timeout=None, wait=False)
                await asyncio.to_thread(until, lambda: isinstance(group.error, ClusterClosed))
                await cluster.map("orders").get("o-1")
                assert not running.done()
            await running

    asyncio.run(main())


def test_a_block_can_close_and_join_its_own_consumer_while_the_cluster_is_closing() -> None:
    with coordlib.local() as cluster:
        group = cluster.consumer_group("receipts", {"Paid": print})
        running = Background(group.run)
        with cluster.lock("leader") as grant:
            assert group.wait(cluster.stream("order-1").append(("Paid", {})).position, timeout=60)
            cluster.close(timeout=None, wait=False)
            until(lambda: isinstance(group.error, ClusterClosed))
            group.close()
            running.result()
            assert grant.state == "held"


def test_a_block_can_close_and_await_its_own_consumer_while_the_cluster_is_closing() -> None:
    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            group = cluster.consumer_group("receipts", {"Paid": print})
            running = asyncio.create_task(group.run())
            async with cluster.lock("leader") as grant:
                await cluster.close(timeout=None, wait=False)
                await asyncio.to_thread(until, lambda: isinstance(group.error, ClusterClosed))
                await group.close()
                await running
                assert grant.state == "held"

    asyncio.run(main())


def test_closing_leaves_the_loops_threads_to_the_work_in_progress() -> None:
    async def work(cluster: coordlib.AsyncCluster, is_held: asyncio.Event) -> str:
        async with cluster.lock("a") as grant:
            is_held.set()
            await grant.sleep_async(3600)
            return await asyncio.to_thread(lambda: grant.state)

    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        is_held = asyncio.Event()
        async with coordlib.AsyncCluster.local() as cluster:
            worker = asyncio.create_task(work(cluster, is_held))
            await is_held.wait()
        assert await worker == "held"

    asyncio.run(main())


def test_a_projection_that_runs_in_an_election_block_lets_that_block_end() -> None:
    with coordlib.local() as cluster:
        cluster.stream("order-1").append(("Paid", {}))
        with cluster.election("e") as grant:
            cluster.projection("p", {"Paid": lambda event: cluster.close(timeout=None, wait=False)}).run()
            assert not grant.lost


# -- work that cannot finish while `close()` waits


def test_closing_does_not_wait_for_work_that_needs_its_callers_lock() -> None:
    cluster = coordlib.local()

    def work() -> None:
        with pytest.raises(ClusterClosed), cluster.lock("outer"), cluster.lock("own"):
            pass

    with pytest.raises(ClusterClosed), cluster.lock("own"):
        worker = Background(work)
        wait_for_waiters(cluster.lock("own"), 1)
        cluster.close(timeout=None)
    worker.result()


def test_a_block_that_closes_does_not_let_its_tasks_begin_new_work(caplog: pytest.LogCaptureFixture) -> None:
    """`close()` does not wait for that block, so it could finish just as a task has taken a lock."""

    async def work(cluster: coordlib.AsyncCluster, has_tried: asyncio.Event) -> None:
        await asyncio.to_thread(until, lambda: "waiting for a transaction" in caplog.text)
        try:
            with pytest.raises(ClusterClosed, match="no new work"):
                await cluster.lock("a").acquire()
        finally:
            has_tried.set()

    async def keep_open(cluster: coordlib.AsyncCluster, has_tried: asyncio.Event) -> None:
        async with cluster.transaction(timeout=60):
            await has_tried.wait()

    async def main() -> None:
        cluster = coordlib.AsyncCluster.local()
        has_tried = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(keep_open(cluster, has_tried))
            with pytest.raises(ClusterClosed):
                async with cluster.election("e"):
                    tasks.create_task(work(cluster, has_tried))
                    await cluster.close(timeout=None)

    asyncio.run(main())


def test_two_blocks_that_both_close_do_not_wait_for_each_other() -> None:
    cluster = coordlib.local()
    both_hold = threading.Barrier(2)

    def work(name: str) -> None:
        with suppress(ClusterClosed), cluster.lock(name):
            both_hold.wait()
            cluster.close(timeout=None)

    other = Background(lambda: work("a"))
    work("b")
    other.result()


def test_closing_does_not_wait_for_a_branch_of_its_callers_transaction() -> None:
    cluster = coordlib.local()

    @cluster.participant("prices")
    class Prices:
        def look_up(self) -> None: ...

    cluster.host_services()
    with pytest.raises(ClusterClosed), cluster.transaction(timeout=600):
        cluster.service("prices").look_up()
        cluster.close(timeout=None)


def test_closing_does_not_wait_for_a_transaction_in_the_loop_that_it_blocks() -> None:
    cluster = coordlib.local()

    async def close(has_begun: asyncio.Event) -> None:
        await has_begun.wait()
        cluster.close(timeout=None)

    async def main() -> None:
        has_begun = asyncio.Event()
        closer = asyncio.create_task(close(has_begun))
        async with cluster.transaction(timeout=600):
            has_begun.set()
            await closer

    with pytest.raises(ClusterClosed):
        asyncio.run(main())


def hang_in_transaction(cluster: coordlib.Cluster, hang: Callable[..., None]) -> None:
    threading.Thread(target=cluster.transactional(hang), daemon=True).start()


def hang_in_consumer(cluster: coordlib.Cluster, hang: Callable[..., None]) -> None:
    cluster.consumer_group("receipts", {"Paid": hang}).start()


def hang_in_projection(cluster: coordlib.Cluster, hang: Callable[..., None]) -> None:
    cluster.projection("totals", {"Paid": hang}, into=cluster.map("totals")).start()


def hang_in_watch(cluster: coordlib.Cluster, hang: Callable[..., None]) -> None:
    cluster.map("flags").watch(on_change=hang)


@pytest.mark.slow
@pytest.mark.parametrize("start", [hang_in_transaction, hang_in_consumer, hang_in_projection, hang_in_watch])
def test_closing_gives_up_on_work_that_hangs(start: Callable[..., None]) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        has_begun = threading.Event()

        def hang(*_: object) -> None:
            has_begun.set()
            time.sleep(3600)

        start(cluster, hang)
        cluster.stream("order-1").append(("Paid", {}))
        cluster.map("flags")["a"] = True
        has_begun.wait()
        began = time.monotonic()
        cluster.close(timeout=None)
        assert 4 < time.monotonic() - began < 15  # in simulated time

    run_simulated(main)


def test_closing_names_the_work_that_has_outlasted_its_timeout(caplog: pytest.LogCaptureFixture) -> None:
    cluster = coordlib.local()
    with pytest.raises(ClusterClosed), cluster.transaction(timeout=600):
        Background(lambda: cluster.close(timeout=0.05)).result()
    assert "without waiting any longer for a transaction (thread 'MainThread')" in caplog.text


EXITING = """
import threading
import coordlib

cluster, have_begun = coordlib.local(), threading.Barrier(3)

@cluster.transactional(timeout=600)
def never_finish():
    have_begun.wait()
    threading.Event().wait()

def handle(event):
    have_begun.wait()
    while not cluster._node.activities.is_closing:
        cluster.map("flags").get("a")
    with cluster.lock("receipts"):
        print("handled")

threading.Thread(target=never_finish, daemon=True).start()
cluster.consumer_group("receipts", {"Paid": handle}).start()
cluster.stream("order-1").append(("Paid", {}))
have_begun.wait()
"""


@pytest.mark.slow
def test_an_exiting_process_waits_for_handlers_but_not_for_its_own_daemon_threads() -> None:
    result = subprocess.run([sys.executable, "-c", EXITING], capture_output=True, text=True, check=True)
    assert result.stdout == "handled\n" and "a transaction" not in result.stderr
