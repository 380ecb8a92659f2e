"""Check that watches deliver every change to a map exactly once and in order."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from inspect import isawaitable
from queue import SimpleQueue
from typing import Any
from unittest.mock import patch

import anyio
import pytest

import coordlib
import coordlib.types
from coordlib import ABSENT
from coordlib.machine.machine import Machine
from coordlib.testing import Simulation
from tests.support.forking import in_child
from tests.support.interruption import Signal, interrupted
from tests.support.locks import run_simulated
from tests.support.programs import until


def take(watch: coordlib.types.Watch[Any, Any], count: int) -> list[Any]:
    """Return the next `count` changes from `watch` as (key, value, previous) tuples."""
    return [(change.key, change.value, change.previous) for change in (next(watch) for _ in range(count))]


def test_a_watch_returns_every_change_with_the_previous_value(cluster: coordlib.Cluster) -> None:
    m = cluster.map("m")
    m["eur"] = 1
    watch = m.watch("eur")
    revision = m.put("eur", 2)
    m["usd"] = 1
    del m["eur"]
    m.update({"eur": 3, "usd": 4})
    change = next(watch)
    assert change[0] == revision
    assert change[2:] == ("eur", 2, 1)
    assert abs(datetime.now(UTC) - change.time) < timedelta(seconds=30)
    assert take(watch, 2) == [("eur", ABSENT, 2), ("eur", 3, ABSENT)]


def test_a_watch_that_is_up_to_date_receives_all_of_a_large_update(cluster: coordlib.Cluster) -> None:
    """The update must not push its own changes out of a history that other maps have filled."""
    prices = cluster.map("prices")
    old = "0" * 1000
    new = "1" * 1000
    prices.update(dict.fromkeys(range(300), old))
    with prices.watch() as watch:
        prices.update(dict.fromkeys(range(300), new))
        assert take(watch, 300) == [(key, new, old) for key in range(300)]


def test_a_watch_follows_a_prefix_or_the_whole_map(cluster: coordlib.Cluster) -> None:
    m = cluster.map("m")
    users, everything = m.watch(prefix="user/"), m.watch()
    m.update({"user/1": 1, 7: 2})
    m.clear()
    m["user/2"] = 3
    assert take(users, 3) == [("user/1", 1, ABSENT), ("user/1", ABSENT, 1), ("user/2", 3, ABSENT)]
    assert len(take(everything, 5)) == 5


def test_a_watch_starts_at_a_given_revision_and_reports_where_to_resume(cluster: coordlib.Cluster) -> None:
    m = cluster.map("m")
    m["a"] = 0
    since = m.revision()
    m.update(a=1, b=1)
    m["a"] = 2
    watch = m.watch(since=since)
    first = next(watch)
    assert watch.revision == first.revision - 1  # another change at first.revision has not been read yet
    rest = take(m.watch(since=watch.revision), 3)
    assert rest == [("a", 1, 0), ("b", 1, ABSENT), ("a", 2, 1)]
    take(watch, 2)
    assert take(m.watch("a", since=0), 1) == [("a", 0, ABSENT)]


def test_a_watch_cannot_start_at_a_future_revision(cluster: coordlib.Cluster) -> None:
    """
    A watch that started at a future revision would silently skip every change before that revision.

    A caller could make this mistake by passing a revision from another cluster.
    """
    with pytest.raises(coordlib.UsageError, match="in the future"):
        next(cluster.map("m").watch(since=1 << 40))


@pytest.mark.parametrize("consistency", ["linearizable", "eventual"])
def test_the_repair_and_the_removal_of_an_unreadable_value_are_changes(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture, consistency: Any
) -> None:
    plain = cluster.map("m", consistency=consistency)
    plain.update(a="one", b="two")
    watch = cluster.map("m", consistency=consistency, value_type=int).watch()
    plain["a"] = 1
    del plain["b"]
    assert take(watch, 2) == [("a", 1, ABSENT), ("b", ABSENT, ABSENT)]
    assert "without its previous value" in caplog.text


def test_close_ends_a_watch_that_waits_in_another_thread(cluster: coordlib.Cluster) -> None:
    watch = cluster.map("m").watch("a")
    seen: list[Any] = []
    thread = threading.Thread(target=lambda: seen.extend(watch))
    thread.start()
    until(lambda: watch._feed.request)
    watch.close()
    thread.join()
    assert (seen, list(watch)) == ([], [])


def test_closing_the_cluster_ends_a_watch_with_an_error(cluster: coordlib.Cluster) -> None:
    watch = cluster.map("m").watch()
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(next, watch)
        until(lambda: watch._feed.request)
        cluster.close()
        assert isinstance(waiting.exception(), coordlib.ClusterClosed)


def test_callbacks_run_in_order_and_continue_after_an_exception(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    m, seen, done = cluster.map("m"), list[Any](), threading.Event()

    def on_change(change: coordlib.Change[Any, Any]) -> None:
        seen.append(change.value)
        if change.value == 1:
            raise ValueError("no such rate")
        if change.value == 2:
            done.set()

    with m.watch("a", on_change=on_change):
        m["a"] = 1
        m["a"] = 2
        assert done.wait(5)
    m["a"] = 3
    assert m.wait_for("a", lambda value: value == 3) == 3
    assert seen == [1, 2]
    assert "the callback failed" in caplog.text
    caplog.clear()


@pytest.mark.parametrize("consistency", ["linearizable", "eventual"])
@pytest.mark.parametrize("seconds", [4, pytest.param(300, marks=pytest.mark.slow)])
def test_leaving_the_block_waits_for_the_running_callback(
    consistency: Any, seconds: int, caplog: pytest.LogCaptureFixture
) -> None:
    ended = []

    def main(cluster: coordlib.Cluster) -> None:
        def on_change(change: object) -> None:
            has_begun.set()
            time.sleep(seconds)
            ended.append("callback")

        m, has_begun = cluster.map("m", consistency=consistency), threading.Event()
        with m.watch(on_change=on_change):
            m["a"] = m["b"] = 1
            has_begun.wait()
        ended.append("block")
        time.sleep(60)

    run_simulated(main)
    assert ended == ["callback", "block"]
    assert caplog.text.count("the callback is still running") == (seconds > 10)


@pytest.mark.parametrize("consistency", ["linearizable", "eventual"])
@pytest.mark.parametrize("cancellations", [1, 3])
def test_a_cancelled_task_lets_the_callback_finish_before_it_leaves_the_block(
    consistency: Any, cancellations: int
) -> None:
    ended = []

    async def main(cluster: coordlib.AsyncCluster) -> None:
        async def on_change(change: object) -> None:
            for _ in range(cancellations):
                watching.cancel()
                await asyncio.sleep(20)
            ended.append("callback")

        async def watch() -> None:
            m = cluster.map("m", consistency=consistency)
            async with m.watch(on_change=on_change):
                if isawaitable(writing := m.put("a", 1)):
                    await writing
                await asyncio.Event().wait()

        watching = asyncio.create_task(watch())
        with pytest.raises(asyncio.CancelledError):
            await watching
        ended.append("block")

    run_simulated(main)
    assert ended == ["callback", "block"]


def test_anyio_does_not_keep_cancelling_a_block_that_waits_for_its_callback() -> None:
    """anyio repeats a cancellation in every turn of the event loop, which would keep the processor busy."""
    cancellations: list[int] = []

    async def main() -> None:
        async def on_change(change: object) -> None:
            scope.cancel()
            for _ in range(100):
                await asyncio.sleep(0)
            assert task is not None
            cancellations.append(task.cancelling())

        task = asyncio.current_task()
        async with coordlib.AsyncCluster.local() as cluster:
            with anyio.CancelScope() as scope:
                async with cluster.map("m").watch(on_change=on_change):
                    await cluster.map("m").put("a", 1)
                    await asyncio.Event().wait()

    asyncio.run(main())
    assert cancellations == [1]


def test_a_callback_can_leave_the_block_of_its_own_watch(caplog: pytest.LogCaptureFixture) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        def on_change(change: object) -> None:
            stack.close()
            has_left.set()

        has_left = threading.Event()
        stack = ExitStack()
        stack.enter_context(cluster.map("m").watch(on_change=on_change))
        cluster.map("m")["a"] = 1
        assert has_left.wait(5)  # in simulated time

    run_simulated(main)
    assert "still running" not in caplog.text


@pytest.mark.parametrize("way", ["close()", "in an event loop", "in a forked child"])
def test_a_watch_ends_without_waiting_for_its_callback(way: str, caplog: pytest.LogCaptureFixture) -> None:
    has_begun, may_finish = threading.Event(), threading.Event()

    def on_change(change: object) -> None:
        has_begun.set()
        may_finish.wait()

    def leave() -> None:
        with patch("time.sleep", side_effect=AssertionError), watch:
            pass
        assert ("still running" in caplog.text) == (way == "in an event loop")

    async def leave_in_loop() -> None:
        leave()

    with coordlib.local() as cluster, ExitStack() as stack:
        stack.callback(may_finish.set)
        watch = cluster.map("m").watch(on_change=on_change)
        cluster.map("m")["a"] = 1
        assert has_begun.wait(60)
        if way == "close()":
            watch.close()
            assert "still running" not in caplog.text
        elif way == "in an event loop":
            asyncio.run(leave_in_loop())
        else:
            in_child(leave)


def test_a_plain_block_in_a_coroutine_is_refused_under_a_lock() -> None:
    async def main() -> None:
        with coordlib.local() as cluster:
            async with cluster.lock("export"):
                watch = cluster.map("m").watch(on_change=print)
                with pytest.raises(coordlib.UsageError, match="outlive the lock 'export'"), watch:
                    pass
                assert list(watch) == []  # it has been closed
                with cluster.map("m").watch():  # a watch without a callback has nothing to wait for
                    pass

    asyncio.run(main())


def test_an_interrupt_ends_the_wait_for_a_callback(caplog: pytest.LogCaptureFixture) -> None:
    has_begun, may_finish = threading.Event(), threading.Event()

    def on_change(change: object) -> None:
        has_begun.set()
        may_finish.wait()

    with coordlib.local() as cluster, ExitStack() as stack:
        stack.callback(may_finish.set)
        watch = cluster.map("m").watch(on_change=on_change)
        cluster.map("m")["a"] = 1
        assert has_begun.wait(60)
        with pytest.raises(KeyboardInterrupt), patch("time.sleep", side_effect=KeyboardInterrupt), watch:
            pass
    assert "the wait was interrupted" in caplog.text


def test_a_watch_that_falls_too_far_behind_reports_where_to_resume(cluster: coordlib.Cluster) -> None:
    m = cluster.map("m")
    watch = m.watch("a")
    for first in (0, 4000):
        m.update({key: key for key in range(first, first + 4000)})
    # Clearing a large map discards its history, which makes the watch fall behind.
    m.clear()
    revision = m.put("b", 1)
    with pytest.raises(coordlib.RevisionCompacted, match="read the map") as caught:
        next(watch)
    oldest = caught.value.details["oldest"]
    assert 0 < oldest < revision
    assert next(m.watch(since=oldest)).revision > oldest


def test_a_log_entry_may_be_larger_than_any_reply(cluster: coordlib.Cluster) -> None:
    m, copy = cluster.map("m"), cluster.map("m", consistency="sequential")
    for key in range(6):
        m[key] = bytes(1_000_000)
    assert len(copy) == 6
    watch = m.watch()
    m.clear()
    assert [(key, value) for key, value, _ in take(watch, 6)] == [(key, ABSENT) for key in range(6)]
    assert len(copy) == 0


def test_a_callback_receives_the_current_state_after_missed_changes(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    m, calls = cluster.map("m"), SimpleQueue[Any]()
    with m.watch(on_change=lambda change: calls.put(change[2:4]), on_reload=lambda: calls.put("reload")):
        m["a"] = 1
        assert calls.get(timeout=30) == ("a", 1)
        m.keep_history(changes=0)
        cluster.compare().then(coordlib.Delete(m, "a"), coordlib.Put(m, "b", 2)).commit()
        assert [calls.get(timeout=30) for _ in range(3)] == ["reload", ("a", ABSENT), ("b", 2)]
        m.keep_history()
        m["c"] = 3
        assert calls.get(timeout=30) == ("c", 3)
    assert "changes were missed" in caplog.text


@pytest.mark.threads_only("in a task, sys.exit() ends the event loop")
@pytest.mark.parametrize("error", [SystemExit, asyncio.CancelledError])
def test_a_callback_that_exits_is_called_again(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture, error: type[BaseException]
) -> None:
    m, done = cluster.map("m"), threading.Event()

    def on_change(change: coordlib.Change[str, bool]) -> None:
        if not change.value:
            raise error
        done.set()

    with m.watch(on_change=on_change):
        m.update(a=False, b=True)
        assert done.wait(30)
    assert "the callback failed" in caplog.text
    caplog.clear()


async def test_a_callback_that_awaits_a_cancelled_future_is_called_again(
    cluster: coordlib.AsyncCluster, caplog: pytest.LogCaptureFixture
) -> None:
    m, done, cancelled = cluster.map("m"), asyncio.Event(), asyncio.Future[None]()
    cancelled.cancel()
    async with m.watch(on_change=lambda change: done.set() if change.value else cancelled):
        await m.update(a=False, b=True)
        await asyncio.wait_for(done.wait(), 30)
    assert "the callback failed" in caplog.text
    caplog.clear()


def test_a_watch_reports_an_unreadable_change_and_then_continues(cluster: coordlib.Cluster) -> None:
    with cluster.map("m", value_type=int).watch() as watch:
        cluster.map("m").update(a="text", b=2)
        with pytest.raises(coordlib.ValueUnreadable, match="'a'"):
            next(watch)
        assert next(watch).value == 2


def test_a_watch_with_a_callback_logs_and_skips_an_unreadable_change(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    changes = SimpleQueue[Any]()
    with cluster.map("m", value_type=int).watch(on_change=changes.put):
        cluster.map("m").update(a="text", b=2)
        assert changes.get(timeout=30).value == 2
    assert "could not be read and was skipped" in caplog.text
    caplog.clear()


def test_a_callback_keeps_working_in_a_new_event_loop() -> None:
    cluster, called = coordlib.AsyncCluster.local(), [asyncio.Event(), asyncio.Event()]
    m = cluster.map("m")

    async def write(number: int) -> None:
        if not number:
            m.watch(on_change=lambda change: called[change.value == 1].set())
        await m.put("k", number)
        await asyncio.wait_for(called[number].wait(), 30)

    try:
        for number in range(2):
            asyncio.run(write(number))
    finally:
        asyncio.run(cluster.close())


def test_a_task_sees_its_first_write_although_the_leader_changes() -> None:
    """
    A watch and a subscription must not miss writes that the same task makes just after opening them.

    The async `watch()` and `subscribe()` return before their requests have reached the cluster. The writes therefore
    have to wait for those requests.
    """
    began: list[bool] = []

    async def main(cluster: coordlib.AsyncCluster) -> None:
        m = cluster.map("m")
        await m.put("k", "before")
        began.append(True)
        await asyncio.sleep(0.1)
        watch, events = m.watch(), cluster.subscribe()
        await asyncio.gather(m.put("k", "after"), cluster.stream("s").append(("Written", {})))
        assert ((await anext(watch)).value, (await anext(events)).version) == ("after", 1)

    with Simulation(1) as sim:
        application = sim.start("c1", main)
        sim.run_until(lambda: bool(began), seconds=10)
        assert sim.leader is not None
        sim.crash(sim.leader)
        sim.run_until(lambda: application.is_done, seconds=10)


def test_without_a_quorum_iterators_raise_and_callbacks_wait(caplog: pytest.LogCaptureFixture) -> None:
    failed: list[object] = []
    found: list[object] = []

    def follow(iterator: Any) -> None:
        with pytest.raises(coordlib.NoQuorum):
            next(iterator)
        failed.append(iterator)
        while True:
            with suppress(coordlib.NoQuorum):
                found.append(next(iterator))
                return

    def main(cluster: coordlib.Cluster) -> None:
        rosters = cluster.group("g").watch()
        next(rosters)
        cluster.map("m").watch(on_change=found.append)
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(follow, [cluster.map("m").watch(), cluster.subscribe(), rosters]))

    def write(cluster: coordlib.Cluster) -> None:
        cluster.map("m")["k"] = 1
        cluster.stream("s").append([("Written", {})])
        cluster.group("g").join()
        time.sleep(10)

    with Simulation(1, request_timeout=0.9) as sim:
        sim.run(2)
        sim.start("c1", main)
        sim.run(7)
        assert not failed
        for name in ("n1", "n2"):
            sim.crash(name)
        sim.run_until(lambda: len(failed) == 3 and "waiting until a member is reachable" in caplog.text, seconds=10)
        sim.restart("n1")
        sim.run(3)
        sim.start("c2", write)
        sim.run_until(lambda: len(found) == 4, seconds=10)


def test_a_watch_leaves_a_member_that_has_a_leader_but_applies_nothing() -> None:
    with Simulation(1) as sim:
        sim.run(2)
        application = sim.start("c1", lambda cluster: next(cluster.map("m").watch()))
        sim.run(1)
        client: Any = sim.world.processes["c1"]
        sim.world.member(client.kernel.local.member).kernel.group.local._machine = Machine()
        sim.start("c2", lambda cluster: cluster.map("m").put("k", 1))
        sim.run_until(lambda: application.is_done, seconds=10)


def test_wait_for_refuses_a_predicate_that_must_be_awaited(cluster: coordlib.Cluster) -> None:
    async def is_paid(value: str) -> bool:
        return value == "paid"

    orders = cluster.map("orders")
    orders["a"] = "unpaid"
    with pytest.raises(coordlib.errors.FlavourError, match="plain function"):
        orders.wait_for("a", is_paid, timeout=5)


def test_wait_for_returns_when_a_key_appears_matches_or_is_deleted(cluster: coordlib.Cluster) -> None:
    m = cluster.map("m")

    writers: list[threading.Timer] = []

    def later(write: Callable[[], object]) -> None:
        writers.append(threading.Timer(0.05, write))
        writers[-1].start()

    later(lambda: m.put("ready", "yes"))
    assert m.wait_for("ready", timeout=5) == "yes"
    assert m.wait_for("ready") == "yes"
    later(lambda: m.update(ready=5))
    assert m.wait_for("ready", lambda value: value == 5, timeout=5) == 5
    later(lambda: m.put("level", 5))
    assert m.wait_for("level", lambda value: value > 3, timeout=5) == 5, (
        "the predicate must not be called while the key is missing"
    )
    later(lambda: m.delete("ready"))
    assert m.wait_for("ready", ABSENT, timeout=5) is ABSENT
    began = time.monotonic()
    with pytest.raises(coordlib.WaitTimeout, match=r"'ready'.*0\.1 s") as caught:
        m.wait_for("ready", timeout=0.1)
    assert isinstance(caught.value, TimeoutError)
    assert time.monotonic() - began > 0.09
    with pytest.raises(coordlib.WaitTimeout):
        m.wait_for("ready", timeout=0)
    for writer in writers:  # a watch may see a write before its writer has the reply
        writer.join()


@pytest.mark.sends_nothing
def test_invalid_arguments_are_refused(cluster: coordlib.Cluster) -> None:
    m = cluster.map("m")

    async def on_change(change: object) -> None: ...

    with pytest.raises(coordlib.UsageError, match="a key or a prefix"):
        m.watch("a", prefix="b")
    with pytest.raises(coordlib.UsageError, match="revision"):
        m.watch(since=-1)
    with pytest.raises(coordlib.errors.FlavourError, match="AsyncMap"):
        coordlib.local().map("m").watch(on_change=on_change)
    with pytest.raises(coordlib.UsageError, match="on_change must be a function"):
        m.watch(on_change="print")  # type: ignore[arg-type]
    with pytest.raises(coordlib.UsageError, match="on_reload needs on_change"):
        m.watch(on_reload=print)
    with pytest.raises(coordlib.UsageError, match="predicate must be a function"):
        m.wait_for("a", 3)  # type: ignore[arg-type]
    with cluster.transaction():
        for method in (m.watch, m.revision, lambda: m.wait_for("a")):
            with pytest.raises(coordlib.UsageError, match="does not work in a transaction"):
                method()


async def test_a_cancelled_wait_loses_no_change(cluster: coordlib.AsyncCluster) -> None:
    m = cluster.map("m")
    async with m.watch("a") as watch:
        for number in range(3):
            await m.put("a", number)
        with pytest.raises(asyncio.TimeoutError):
            async with asyncio.timeout(0):
                await anext(watch)
        assert [(await anext(watch)).value for _ in range(3)] == [0, 1, 2]
        waiting = asyncio.ensure_future(anext(watch, None))
        await asyncio.sleep(0.05)
        watch.close()
        assert await waiting is None
    assert await m.wait_for("a") == 2


@pytest.mark.threads_only("signal handlers interrupt the main thread")
@pytest.mark.parametrize("consistency", ["linearizable", "eventual"])
def test_a_signal_handler_that_raises_loses_no_change(cluster: coordlib.Cluster, consistency: Any) -> None:
    m = cluster.map("m", consistency=consistency)
    watch = m.watch()

    def handler() -> None:
        raise Signal

    line, was_interrupted = 0, True
    while was_interrupted:
        line += 1
        m.update({f"{line} {number}": 0 for number in range(2)})
        found: list[Any] = []
        was_interrupted = interrupted(lambda found=found: found.append(next(watch)), line, handler)  # type: ignore[misc]
        while len(found) < 2:
            found.append(next(watch))
        assert [change.key for change in found] == [f"{line} 0", f"{line} 1"]
    assert line > 20


async def test_tasks_that_share_a_watch_get_each_change_once(cluster: coordlib.AsyncCluster) -> None:
    m = cluster.map("jobs")
    watch = m.watch(since=0)
    tasks = [asyncio.ensure_future(anext(watch)) for _ in range(3)]
    for job in range(3):
        await asyncio.sleep(0.05)
        await m.put("next", job)
    assert {change.value for change in await asyncio.gather(*tasks)} == {0, 1, 2}


@pytest.mark.slow
def test_a_watch_sees_each_change_once_when_its_member_or_the_leader_crashes() -> None:
    with Simulation(3) as sim:
        seen: list[object] = []

        def follow(cluster: coordlib.Cluster) -> None:
            for change in cluster.map("m").watch("n"):
                seen.append(change.value)
                if change.value == 29:
                    return

        def write(cluster: coordlib.Cluster) -> None:
            cluster.map("m").wait_for("go")
            for number in range(30):
                cluster.map("m")["n"] = number
                time.sleep(0.3)

        application = sim.start("c1", follow)
        sim.start("c2", write)
        sim.run(5)
        sim.start("c3", lambda cluster: cluster.map("m").put("go", True))
        for victim in ("own", "leader", "own"):
            sim.run(1)
            client: Any = sim.world.processes["c1"]
            member = sim.leader if victim == "leader" else client.kernel.local.member
            assert member is not None
            sim.crash(member)
            sim.run(1)
            sim.restart(member)
        sim.run_until(lambda: application.is_done, seconds=30)
        assert seen == list(range(30))


def test_wait_for_reads_the_key_again_if_its_changes_were_dropped(caplog: pytest.LogCaptureFixture) -> None:
    with coordlib.local() as cluster:
        jobs = cluster.map("jobs")
        jobs.keep_history(changes=0)
        jobs["j"] = "running"

        def is_done(state: str) -> bool:
            jobs["j"] = "done"
            return state == "done"

        assert jobs.wait_for("j", is_done, timeout=30) == "done"
    assert "may have missed a value" in caplog.text
