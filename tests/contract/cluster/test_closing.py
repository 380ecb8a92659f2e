"""Tests of the edges of `close()`: what counts as work in progress, and what it must not wait for."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import pytest

import coordlib
from coordlib.errors import ClusterClosed
from coordlib.testing import Simulation
from tests.support.locks import lose_session, run_simulated, wait_for_waiters
from tests.support.programs import Background, until


def test_a_transactional_function_is_still_retried() -> None:
    cluster = coordlib.local()
    stock = cluster.map("stock")
    stock["pears"] = 1

    @cluster.transactional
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
        lambda cluster: cluster.lock("other").acquire(),
        lambda cluster: cluster.once_per("report", 60),
        lambda cluster: cluster.start(),
    ],
    ids=["lock", "once_per", "start"],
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
            with cluster.transaction():
                assert cluster.service("prices").look_up() == 7


def test_a_holder_in_a_new_session_is_asked_to_stop_too() -> None:
    with coordlib.local() as cluster, cluster.transaction(), coordlib.independent():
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
            async with cluster.transaction():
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


# -- threads that may be helping the work in progress


@contextmanager
def running_handler(cluster: coordlib.Cluster) -> Iterator[None]:
    """Keep the handler of a consumer group running for the duration of the block."""
    has_begun = threading.Event()
    may_finish = threading.Event()

    def handle(event: object) -> None:
        has_begun.set()
        may_finish.wait()

    cluster.stream("order-1").append(("Paid", {}))
    with cluster.consumer_group("receipts", {"Paid": handle}):
        try:
            assert has_begun.wait(60)
            yield
        finally:
            may_finish.set()


def write_in_transaction(cluster: coordlib.Cluster) -> None:
    with cluster.transaction(), cluster.lock("invoices"):
        cluster.map("invoices")["a"] = "sent"


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize(
    "job",
    [
        write_in_transaction,
        lambda cluster: cluster.transactional(lambda: None)(),
        lambda cluster: cluster.service("prices").look_up(),
    ],
    ids=["transaction", "transactional", "call"],
)
def test_a_pool_can_work_only_until_the_earlier_work_has_finished(job: Callable[..., None], shards: int) -> None:
    with coordlib.local(shards=shards) as cluster, ThreadPoolExecutor(1) as pool, ThreadPoolExecutor(1) as other:

        @cluster.participant("prices")
        class Prices:
            def look_up(self) -> None: ...

        cluster.host_services()
        admitted = ExitStack()
        with cluster.lock("billing"):
            cluster.close(timeout=None, wait=False)
            pool.submit(job, cluster).result()
            other.submit(admitted.enter_context, cluster.transaction()).result()
            other.submit(admitted.enter_context, cluster.lock("invoices")).result()
            other.submit(lambda: cluster.service("prices").look_up()).result()
        with pytest.raises(ClusterClosed, match="no new work"):
            pool.submit(job, cluster).result()
        other.submit(job, cluster).result()
        other.submit(admitted.close).result()


def test_any_thread_can_take_a_lock_while_a_handler_is_finishing() -> None:
    with coordlib.local() as cluster, ExitStack() as admitted:
        with running_handler(cluster):
            cluster.close(timeout=None, wait=False)
            grant = admitted.enter_context(cluster.lock("a"))
        with pytest.raises(ClusterClosed, match="no new work"):
            Background(cluster.lock("b").acquire).result()
        write_in_transaction(cluster)
        assert grant.state == "held"


def test_a_lock_block_that_begins_while_a_handler_is_finishing_keeps_its_pool() -> None:
    with coordlib.local() as cluster, ThreadPoolExecutor(1) as pool, ThreadPoolExecutor(1) as other:
        admitted = ExitStack()
        with ExitStack() as block:
            with running_handler(cluster):
                cluster.close(timeout=None, wait=False)
                block.enter_context(cluster.lock("billing"))
            pool.submit(write_in_transaction, cluster).result()
            other.submit(admitted.enter_context, cluster.transaction()).result()
            other.submit(admitted.enter_context, cluster.lock("nested")).result()
        # The locks of admitted transactions do not extend the period in turn, or it might never end.
        with pytest.raises(ClusterClosed, match="no new work"):
            pool.submit(write_in_transaction, cluster).result()
        other.submit(admitted.close).result()


@pytest.mark.parametrize(
    "start",
    [
        lambda cluster: cluster.election("vacant").campaign(),
        lambda cluster: cluster.leader_only("won")(lambda: None)(),
        lambda cluster: cluster.once_per("report", 60),
    ],
    ids=["election", "leader_only", "once_per"],
)
def test_leaderships_and_scheduled_runs_are_never_admitted(start: Callable[[coordlib.Cluster], object]) -> None:
    with coordlib.local() as cluster, running_handler(cluster):
        cluster.election("won").campaign()
        cluster.close(timeout=None, wait=False)
        with pytest.raises(ClusterClosed, match="no new work"):
            start(cluster)
        with cluster.lock("admitted"), cluster.lock("nested"), pytest.raises(ClusterClosed, match="no new work"):
            start(cluster)


# -- holders that are waiting for changes

ITERATORS: dict[str, Callable[[Any], Any]] = {
    "watch": lambda cluster: cluster.map("jobs").watch(),
    "eventual": lambda cluster: cluster.map("hints", consistency="eventual").watch(),
    "subscription": lambda cluster: cluster.subscribe(),
    "observer": lambda cluster: cluster.group("workers").watch(),
}


HOLDERS: dict[str, Callable[[Any], Any]] = {
    "lock": lambda cluster: cluster.lock("a"),
    "election": lambda cluster: cluster.election("e"),
}


@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("kind", ITERATORS)
def test_a_loop_that_stops_with_its_grant_ends_normally_at_closing(kind: str, holder: str) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        def close_later() -> None:
            time.sleep(5)
            cluster.close()

        with HOLDERS[holder](cluster) as grant, ITERATORS[kind](cluster) as items:
            began = time.monotonic()
            closing = Background(close_later)
            list(items.stop_with(grant))
            assert grant.state == "held"
            assert 5 <= time.monotonic() - began < 5 + 0.1  # in simulated time
        closing.result()

    run_simulated(main)


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("kind", ITERATORS)
def test_a_task_that_stops_with_its_grant_can_finish_its_jobs_at_closing(kind: str, shards: int) -> None:
    async def main() -> None:
        async with coordlib.AsyncCluster.local(shards=shards) as cluster:
            is_leading = asyncio.Event()

            async def lead() -> str:
                async with cluster.election("e") as grant, ITERATORS[kind](cluster) as items:
                    is_leading.set()
                    async for _ in items.stop_with(grant):
                        pass
                    await cluster.map("results").put("a", 1)
                    return str(grant.state)

            leader = asyncio.create_task(lead())
            await is_leading.wait()
            await cluster.close(timeout=60)
            assert await leader == "held"

    asyncio.run(main())


@pytest.mark.parametrize("cause", ["loss", "closing"])
@pytest.mark.parametrize("kind", ITERATORS)
def test_a_loop_stops_with_its_grant_even_if_no_member_answers(kind: str, cause: str) -> None:
    """During an outage, a poll lasts for the whole request timeout."""
    times: dict[str, float] = {}

    def main(cluster: coordlib.Cluster) -> None:
        def wait_for_stop() -> None:
            if cause == "closing":
                time.sleep(3)
                cluster.close(wait=False)
            grant.sleep(100)
            times["should stop"] = time.monotonic()

        with suppress(coordlib.LockLost), cluster.lock("a") as grant, ITERATORS[kind](cluster) as items:
            times["holds"] = time.monotonic()
            waiting = Background(wait_for_stop)
            list(items.stop_with(grant))
            times["ended"] = time.monotonic()
            waiting.result()

    with Simulation(1, members=1, session_ttl=10, request_timeout=60) as sim:
        application = sim.start("c1", main)
        sim.run_until(lambda: "holds" in times, seconds=60)
        sim.run(1)
        sim.isolate("c1")
        sim.run_until(lambda: application.is_done, seconds=1000)
    assert abs(times["ended"] - times["should stop"]) < 1.1  # in simulated time


def test_a_loop_continues_with_the_next_grant_where_it_has_stopped(cluster: coordlib.Cluster) -> None:
    jobs = cluster.map("jobs")
    lock = cluster.lock("a")
    seen = []
    with jobs.watch() as changes:
        jobs.update(a=1, b=2)
        for _ in range(2):
            grant = lock.acquire()
            assert grant is not None
            for change in changes.stop_with(grant):
                seen.append((change.key, grant.state))
                lock.release()
    assert seen == [("a", "held"), ("b", "held")]


@pytest.mark.parametrize("kind", ["watch", "subscription", "observer"])
def test_a_loop_outlasts_an_outage_for_as_long_as_its_grant_does(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    """An error would skip the code after the loop, which waits for the holder's jobs."""

    def main(cluster: coordlib.Cluster) -> None:
        with cluster.lock("a") as grant, ITERATORS[kind](cluster) as items:
            for item in items.stop_with(grant):
                received.append(item)

    def change(cluster: coordlib.Cluster) -> None:
        cluster.map("jobs")["a"] = 1
        cluster.stream("order-1").append(("Paid", {}))
        cluster.group("workers").join()

    received: list[object] = []
    with Simulation(1, members=1, session_ttl=100) as sim:
        sim.start("client", main)
        sim.run(5)
        received.clear()
        sim.isolate("client")
        sim.run(30)
        sim.heal()
        sim.start("n1", change)
        sim.run_until(lambda: bool(received), seconds=60)
    assert "changes are not arriving" in caplog.text


def test_stop_with_needs_a_grant_and_a_loop(cluster: coordlib.Cluster) -> None:
    jobs = cluster.map("jobs")
    with cluster.lock("a") as grant, jobs.watch() as changes, jobs.watch(on_change=print) as with_callback:
        with pytest.raises(coordlib.UsageError, match="takes the grant"):
            changes.stop_with(cluster.election("e").grant)  # type: ignore[arg-type]
        with pytest.raises(coordlib.UsageError, match="has a callback"):
            with_callback.stop_with(grant)


@pytest.mark.parametrize("holder", HOLDERS)
def test_a_plain_loop_keeps_waiting_and_closing_names_the_remedy(holder: str, caplog: pytest.LogCaptureFixture) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        def write_later() -> None:
            time.sleep(5)
            cluster.map("jobs")["a"] = 1

        with HOLDERS[holder](cluster) as grant, cluster.map("jobs").watch() as changes:
            closing = Background(cluster.close)
            writing = Background(write_later)
            until(lambda: grant.should_stop)
            assert next(changes).key == "a"
            writing.result()
        closing.result()

    run_simulated(main)
    assert "stop_with(grant)" in caplog.text


# -- work that cannot finish while `close()` waits


def test_closing_does_not_wait_for_work_that_needs_its_callers_lock() -> None:
    cluster = coordlib.local()

    def work() -> None:
        with cluster.lock("outer"), cluster.lock("own"):
            pass

    with cluster.lock("own"):
        worker = Background(work)
        wait_for_waiters(cluster.lock("own"), 1)
        cluster.close(timeout=None)
    worker.result()
    cluster.close()


def test_a_block_that_closes_can_finish_with_its_tasks() -> None:
    async def work(cluster: coordlib.AsyncCluster) -> str:
        async with cluster.lock("a") as grant:
            return grant.state

    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster, cluster.election("e"):
            await cluster.close(timeout=None)
            assert await asyncio.create_task(work(cluster)) == "held"

    asyncio.run(main())


def test_two_blocks_that_both_close_do_not_wait_for_each_other() -> None:
    cluster = coordlib.local()
    both_hold = threading.Barrier(2)

    def work(name: str) -> None:
        with cluster.lock(name):
            both_hold.wait()
            cluster.close(timeout=None)

    other = Background(lambda: work("a"))
    work("b")
    other.result()
    cluster.close()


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
@pytest.mark.parametrize(
    ("start", "options"),
    [(hang_in_transaction, {"timeout": None}), (hang_in_consumer, {}), (hang_in_projection, {}), (hang_in_watch, {})],
)
def test_closing_gives_up_on_work_that_hangs(start: Callable[..., None], options: dict[str, Any]) -> None:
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
        cluster.close(**options)
        assert 4 < time.monotonic() - began < 15  # in simulated time

    run_simulated(main)


@pytest.mark.slow
@pytest.mark.parametrize("start", [hang_in_consumer, hang_in_projection, hang_in_watch])
@pytest.mark.parametrize(("timeout", "wait"), [(60, True), (None, True), (60, False)])
def test_an_explicit_timeout_lets_a_slow_handler_finish(
    start: Callable[..., None], timeout: float | None, wait: bool
) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        has_begun = threading.Event()
        has_finished = threading.Event()

        def handle(*_: object) -> None:
            has_begun.set()
            time.sleep(40)
            has_finished.set()

        start(cluster, handle)
        cluster.stream("order-1").append(("Paid", {}))
        cluster.map("flags")["a"] = True
        has_begun.wait()
        cluster.close(timeout=timeout, wait=wait)
        cluster.close()  # as at the end of `with cluster:`
        assert has_finished.is_set()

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


STANDBY_AT_EXIT = """
import threading
import coordlib

cluster = coordlib.local()
has_begun = threading.Event()
has_tried = threading.Event()

def stand_by():
    while not cluster._node.activities.is_closing:
        cluster.map("flags").get("a")
    try:
        with cluster.lock("poller"):
            print("polling")
    except coordlib.ClusterClosed:
        print("refused")
    has_tried.set()

def handle(event):
    has_begun.set()
    has_tried.wait()

cluster.consumer_group("receipts", {"Paid": handle}).start()
cluster.stream("order-1").append(("Paid", {}))
has_begun.wait()
threading.Thread(target=stand_by, daemon=True).start()
"""


@pytest.mark.slow
def test_a_daemon_thread_gets_no_lock_while_an_exiting_process_waits_for_a_handler() -> None:
    """Its block may never end, and would then delay the exit by the whole timeout."""
    result = subprocess.run([sys.executable, "-c", STANDBY_AT_EXIT], capture_output=True, text=True, check=True)
    assert result.stdout == "refused\n"
