"""Tests of consumer groups. Many tests drive the workers step by step instead of running them in the background."""

from __future__ import annotations

import asyncio
import threading
import time
from typing import Any

import pytest

import coordlib
from coordlib.api.consumers import runner
from coordlib.testing import Simulation
from tests.support.accounts import Account
from tests.support.consumer_groups import ManualWorker, pay


def park(cluster: coordlib.Cluster) -> int:
    """Park an event in the group "mails", and return its position."""
    position = pay(cluster, 1)
    with cluster.consumer_group("mails", {"Paid": lambda event: 1 / 0}, attempts=1) as broken:
        assert broken.wait(position)
    return position


@pytest.mark.threads_only("the test steps a worker manually")
def test_workers_divide_the_streams_between_them(cluster: coordlib.Cluster, base: int) -> None:
    one, other = ManualWorker(cluster, "one"), ManualWorker(cluster, "other")
    # Streams are grouped into partitions. A worker can take a partition only after its owner has given it up.
    assert [len(worker.share()) for worker in (one, other, one, other)] == [32, 0, 16, 16]
    pay(cluster, *range(20), *range(20))
    one.until(lambda: any(each.is_done(base + 40) for each in one.worker._claims.progress.values()) and one.handled)
    assert one.group.lag() == base + 40
    other.until(lambda: one.group.lag() == 0)
    assert sorted(one.handled + other.handled) == list(range(base + 1, base + 41))
    assert {position % 20 for position in one.handled}.isdisjoint(position % 20 for position in other.handled)


@pytest.mark.threads_only("the test steps a worker manually")
def test_a_worker_that_lost_its_share_can_neither_acknowledge_nor_park(cluster: coordlib.Cluster, base: int) -> None:
    def fail_late(event: coordlib.Event) -> None:
        late.lose_ephemeral_key()
        assert event.position == base + 1

    late = ManualWorker(cluster, "late", fail_late, after=base, attempts=1)
    other = ManualWorker(cluster, "other")
    pay(cluster, 1, 1)
    late.until(lambda: late.handled)
    assert (late.group.position(), late.group.parked()) == (base, [])
    other.until(lambda: other.handled == [base + 1, base + 2])
    assert [len(worker.share()) for worker in (late, late, other, late)] == [0, 0, 16, 16]  # `late` rejoins


@pytest.mark.threads_only("the test steps a worker manually")
def test_a_failed_event_holds_up_only_its_partition(cluster: coordlib.Cluster, base: int) -> None:
    worker = ManualWorker(cluster, "one", lambda event: 1 / (event.position - base - 2), retry_delay=1000)
    pay(cluster, 1, 1, 1, 2)
    worker.until(lambda: base + 4 in worker.handled)
    assert (worker.handled, worker.group.position()) == ([base + 1, base + 4], base + 1)
    assert isinstance(worker.worker.failure, ZeroDivisionError)


@pytest.mark.threads_only("the test steps a worker manually")
@pytest.mark.parametrize("attempts", [1, 2])
def test_an_event_that_kills_its_workers_is_parked_after_failing_in_isolation(
    cluster: coordlib.Cluster, base: int, attempts: int
) -> None:
    class Killed(BaseException):
        pass

    def handle(event: coordlib.Event) -> None:
        if event.position == base + 3:
            raise Killed

    pay(cluster, 1, 2, 3, 3, 4)
    handled = []
    for number in range(attempts + 1):
        worker = ManualWorker(cluster, str(number), handle, attempts=attempts)
        with pytest.raises(Killed):
            worker.until(lambda: False)
        worker.lose_ephemeral_key()
        handled += worker.handled
    last = ManualWorker(cluster, "last", handle, attempts=attempts)
    last.until(lambda: last.group.lag() == 0)
    assert (set(handled), last.handled) == ({base + 1, base + 2}, [base + 4, base + 5])
    assert [(parked.position, "died" in parked.error) for parked in last.group.parked()] == [(base + 3, True)]


@pytest.mark.threads_only("the test steps a worker manually")
def test_an_event_is_retried_parked_and_replayed(cluster: coordlib.Cluster, base: int) -> None:
    failures = [1, 1, 2, 2, 2, 2, 3, 3, 3]

    def fail(event: coordlib.Event) -> None:
        if event.version in failures:
            failures.remove(event.version)
            raise OSError("down")

    worker = ManualWorker(cluster, "one", fail, attempts=3, retry_delay=0)
    group = worker.group
    pay(cluster, 1, 1, 1, 1)
    worker.until(lambda: group.lag() == 0)
    with pytest.raises(OSError, match="down"):
        group.replay(base + 2)
    assert group.parked() == [(position, "order-1", "Paid", "OSError('down')") for position in (base + 2, base + 3)]
    group.replay(base + 2)
    group.discard(base + 3)
    assert (worker.handled, group.parked()) == ([base + 1, base + 4, base + 2], [])
    with pytest.raises(coordlib.KeyMissing):
        group.replay(base + 2)


def test_a_refused_replay_does_not_make_a_loop_discard_the_event(cluster: coordlib.Cluster) -> None:
    position = park(cluster)
    handled: list[coordlib.Event] = []
    repaired = cluster.consumer_group("mails", {"Paid": handled.append})
    with pytest.raises(coordlib.TransactionRefused, match="into the handler"), cluster.transaction():
        try:
            repaired.replay(position)
        except ValueError:
            repaired.discard(position)
    assert (handled, len(repaired.parked())) == ([], 1)


def test_a_replayed_handler_can_have_its_own_transaction(cluster: coordlib.Cluster) -> None:
    position = park(cluster)
    sent = cluster.map("sent")

    def send(event: coordlib.Event) -> None:
        with cluster.transaction():
            sent.add("mails")

    repaired = cluster.consumer_group("mails", {"Paid": send})
    with cluster.transaction():
        cluster.on_commit(lambda: repaired.replay(position))
    assert (sent["mails"], repaired.parked()) == (1, [])


def test_a_parked_event_stays_parked_if_it_cannot_be_replayed_or_discarded(cluster: coordlib.Cluster) -> None:
    position = pay(cluster, 1)
    with cluster.consumer_group("mails", {"Paid": lambda event: 1 / 0}, attempts=1) as group:
        assert group.wait(position)
        cluster.stream("order-1").delete()
        with pytest.raises(coordlib.UsageError, match="no longer kept"):
            group.replay(position)
        event: Any = group.parked()[0]
        with pytest.raises(coordlib.UsageError, match="must be the position of a parked event"):
            group.discard(event)
        assert group.parked() == [event]


@pytest.mark.threads_only("an AsyncCluster awaits the coroutine")
def test_an_event_does_not_count_as_handled_if_its_handler_returns_a_coroutine(cluster: coordlib.Cluster) -> None:
    position = pay(cluster, 1)
    with cluster.consumer_group("mails", {"Paid": lambda event: asyncio.sleep(0)}, attempts=1) as group:
        assert group.wait(position)
        [parked] = group.parked()
    assert "FlavourError" in parked.error


@pytest.mark.parametrize("error", [OSError, BaseException])
async def test_an_event_is_parked_if_its_async_handler_raises(
    cluster: coordlib.AsyncCluster, error: type[BaseException]
) -> None:
    async def fail(event: coordlib.Event) -> None:
        raise error("down")

    appended = await cluster.stream("order-1").append(("Paid", {}))
    async with cluster.consumer_group("mails", {"Paid": fail}, attempts=1) as group:
        assert await group.wait(appended.position)
        [parked] = await group.parked()
    assert repr(error("down")) in parked.error


@pytest.mark.threads_only("the test steps a worker manually")
def test_dropped_events_stop_the_group_until_it_may_skip_them(
    cluster: coordlib.Cluster, base: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "PAUSE_MS", 0)
    cluster.admin.keep_events(count=1)
    pay(cluster, 1, 1, 1, 1)
    next(cluster.subscribe(after=base + 3))  # wait until the follower that serves the workers has caught up
    slow = ManualWorker(cluster, "slow", after=base + 1)
    slow.run(slow.group._round_with_backoff_gen(slow.worker))
    assert isinstance(slow.group.error, coordlib.RevisionCompacted)
    slow.lose_ephemeral_key()
    worker = ManualWorker(cluster, "one", after=base + 3)
    worker.until(lambda: worker.handled == [base + 4])


@pytest.mark.threads_only("the worker is a thread")
def test_a_closed_worker_has_acknowledged_its_events(cluster: coordlib.Cluster, base: int) -> None:
    handled = []

    def handle(event: coordlib.Event) -> None:
        handled.append(event.position)
        if event.position == base + 2:
            group.close()

    group = cluster.consumer_group("mails", {"Paid": handle}, category="order")
    cluster.stream("user-1").append(("Paid", {}))
    pay(cluster, 1, 2)
    group.run()
    assert (group.position(), group.wait(base + 3, timeout=0)) == (base + 2, False)
    group.start()
    assert group.wait(base + 3)
    assert handled == [base + 2, base + 3]
    cluster.close()
    assert isinstance(group._thread, threading.Thread)
    group._thread.join()


async def test_the_event_of_a_cancelled_task_is_delivered_again(cluster: coordlib.AsyncCluster, base: int) -> None:
    has_begun, handled = asyncio.Event(), []

    async def handle(event: coordlib.Event) -> None:
        if not has_begun.is_set():
            has_begun.set()
            await asyncio.Future()
        handled.append(event)

    await cluster.stream("order-1").append(("Paid", {}))
    group = cluster.consumer_group("mails", {"Paid": handle}, attempts=1)
    task = asyncio.create_task(group.run())
    await has_begun.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    async with group:
        assert await group.wait(base + 1)
    assert handled == [event async for event in cluster.events(after=base)]
    assert (await group.lag(), await group.parked()) == (0, [])


async def test_an_async_handler_may_close_its_worker(cluster: coordlib.AsyncCluster, base: int) -> None:
    await cluster.stream("order-1").append([("Paid", {})] * 2)
    group: Any = cluster.consumer_group("mails", {"Paid": lambda event: group.close()})
    task = asyncio.create_task(group.run())
    assert await group.wait(base + 1)
    await task
    assert await group.position() == base + 1


async def test_awaiting_a_cancelled_future_fails_the_handler_but_not_the_worker(
    cluster: coordlib.AsyncCluster, base: int
) -> None:
    cancelled = asyncio.Future[None]()
    cancelled.cancel()
    await cluster.stream("order-1").append(("Paid", {}))
    async with cluster.consumer_group("mails", {"Paid": lambda event: cancelled}, attempts=1) as group:
        assert await group.wait(base + 1)
        assert [parked.position for parked in await group.parked()] == [base + 1]


class Interrupt(BaseException):
    """An exception that does not derive from `Exception`, like gevent's `Timeout`."""


class Unprintable(Exception):
    def __repr__(self) -> str:
        raise AttributeError


@pytest.mark.parametrize("error", [Interrupt, Unprintable])
def test_any_exception_from_a_handler_parks_its_event(cluster: coordlib.Cluster, error: type[BaseException]) -> None:
    def fail(event: coordlib.Event) -> None:
        raise error

    with cluster.consumer_group("mails", {"Paid": fail}, attempts=1) as group:
        assert group.wait(pay(cluster, 1))
        assert [error.__name__ in parked.error for parked in group.parked()] == [True]


@pytest.mark.threads_only("the worker is a thread")
def test_a_closed_worker_exits_even_if_its_group_is_started_again(cluster: coordlib.Cluster, base: int) -> None:
    """A closed worker that kept running would hold on to its partitions without handling their events."""

    def restart(event: coordlib.Event) -> None:
        if event.position == base + 1:
            group.close()
            group.start()

    group = cluster.consumer_group("mails", {"Paid": restart})
    last = pay(cluster, *range(20))
    first = threading.Thread(target=group.run)
    first.start()
    assert group.wait(last)
    first.join()
    group.close()


@pytest.mark.sends_nothing
@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"handlers": {}}, "a function for each event type"),
        ({"handlers": {"Paid": lambda event: (yield)}}, "nothing would iterate it"),
        ({"handlers": {"Account.deposited": print, Account.deposited: id}}, "two functions"),
        ({"attempts": 0}, "attempts must be"),
        ({"after": None}, "after must be"),
        ({"retry_delay": -1}, "retry_delay"),
        ({"category": "order-1"}, "a category is"),
    ],
)
def test_invalid_arguments_are_refused(cluster: coordlib.Cluster, options: dict[str, Any], text: str) -> None:
    with pytest.raises(coordlib.UsageError, match=text):
        cluster.consumer_group("mails", **{"handlers": {"Paid": print}, **options})


def test_a_sync_cluster_refuses_an_async_handler() -> None:
    with pytest.raises(coordlib.UsageError, match="nothing would await it"):
        coordlib.local().consumer_group("mails", {"Paid": asyncio.sleep})


@pytest.mark.slow
@pytest.mark.coordlib(seeds=2, faults="all", session_ttl=3)
def test_each_stream_is_handled_in_order_under_faults(coordlib_sim: Simulation) -> None:
    is_open = [True]
    appended: set[int] = set()
    handled: dict[int, coordlib.Event] = {}

    def work(cluster: coordlib.Cluster) -> None:
        with cluster.consumer_group("mails", {"Paid": lambda event: handled.setdefault(event.position, event)}):
            while is_open or appended - handled.keys():
                if is_open:
                    appended.add(pay(cluster, len(appended) % 7))
                time.sleep(0.3)

    workers = [coordlib_sim.start(name, work, restart_on=(coordlib.CoordError,)) for name in ("n1", "n2", "worker")]
    coordlib_sim.run(seconds=15)
    coordlib_sim.heal()
    is_open.clear()
    coordlib_sim.run_until(lambda: all(worker.is_done for worker in workers), seconds=100)
    assert appended <= handled.keys()
    for order in range(7):
        versions = [event.version for event in handled.values() if event.stream == f"order-{order}"]
        assert versions == list(range(1, len(versions) + 1))
