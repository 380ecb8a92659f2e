"""Tests of how much a consumer group fetches and writes, and of when it acknowledges its events."""

from __future__ import annotations

from typing import Any

import pytest

import coordlib
from coordlib.api.consumers import consumer_groups, group_worker
from coordlib.api.consumers.group_state import ALL_PARTITIONS, Claim, partition_of
from coordlib.api.streams.subscriptions import BatchSubscription
from coordlib.operations.request import FOREVER_MS
from tests.support.consumer_groups import ManualWorker, pay


class TimedWorker(ManualWorker):
    """A worker whose clock only advances in its handler, by `handler_ms` for each event. It stops at `last`."""

    def __init__(self, cluster: coordlib.Cluster, handler_ms: int, last: int = 0) -> None:
        super().__init__(cluster, "one", self._spend_time)
        self.handler_ms = handler_ms
        self._last = last
        self._now_ms = FOREVER_MS // 2  # so that none of its polls reaches its deadline
        self.worker._clock = lambda: self._now_ms

    def _spend_time(self, event: coordlib.Event) -> None:
        self._now_ms += self.handler_ms
        if event.position == self._last:
            self.worker.stop()


@pytest.fixture
def pages(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that records the number of events in each page that a worker fetches, unless it is empty."""
    sizes = []
    batch_gen = BatchSubscription.batch_gen

    def counted_gen(*args: Any) -> Any:
        events = yield from batch_gen(*args)
        if events:
            sizes.append(len(events))
        return events

    monkeypatch.setattr(BatchSubscription, "batch_gen", counted_gen)
    return sizes


@pytest.mark.threads_only("the test steps a worker manually")
def test_the_size_of_a_page_follows_the_speed_of_the_handlers(cluster: coordlib.Cluster, pages: list[int]) -> None:
    last = cluster.stream("order-1").append([("Paid", {})] * 4000).position
    worker = TimedWorker(cluster, handler_ms=10, last=last)
    worker.until(lambda: len(worker.handled) >= 200)
    assert sum(pages[1:]) < 3 * len(worker.handled)

    pages.clear()
    worker.handler_ms = 0
    worker.until(lambda: worker.worker.is_stopped)
    assert len(pages) < 5
    assert worker.handled == list(range(last - 3999, last + 1))


@pytest.mark.threads_only("the test steps a worker manually")
def test_a_slow_worker_gets_no_events_of_a_deleted_stream_in_its_next_round(cluster: coordlib.Cluster) -> None:
    cluster.stream("order-1").append([("Paid", {})] * 100)
    worker = TimedWorker(cluster, handler_ms=group_worker.ROUND_MS)
    worker.until(lambda: worker.handled)
    cluster.stream("order-1").delete()
    last = pay(cluster, 1)
    next(cluster.subscribe(after=last - 1))  # wait until the follower that serves the workers has caught up
    worker.until(lambda: last in worker.handled)
    assert len(worker.handled) == 2


@pytest.mark.threads_only("the test steps a worker manually")
def test_an_attempt_is_recorded_only_in_the_partitions_of_its_page(cluster: coordlib.Cluster) -> None:
    def note_records(event: coordlib.Event) -> None:
        _revision, items = worker.run(worker.group._keys.claims.read_gen())
        recorded.append([each for each in ALL_PARTITIONS if Claim.of(items[each]).attempted_up_to])

    recorded: list[list[str]] = []
    worker = ManualWorker(cluster, "one", note_records)
    pay(cluster, 1)
    worker.until(lambda: worker.handled)
    assert recorded == [[partition_of("order-1")]]


def test_a_worker_that_has_caught_up_acknowledges_before_its_time_is_up(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_worker, "ROUND_MS", 3_600_000)
    position = pay(cluster, 1)
    with cluster.consumer_group("mails", {"Paid": id}) as group:
        assert group.wait(position)


def test_a_wait_is_woken_by_the_acknowledgement_instead_of_polling(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(consumer_groups, "POLL_SECONDS")
    group = cluster.consumer_group("mails", {"Paid": id})
    position = pay(cluster, 1)
    assert not group.wait(position, timeout=0.01)
    with group:
        assert group.wait(pay(cluster, 1))


@pytest.mark.threads_only("the test steps a worker manually")
def test_a_round_does_not_end_early_if_the_previous_one_has_just_acknowledged(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, a steady trickle of events would cost a write of every claim for each event."""

    def recording_gen(subscription: BatchSubscription, until_ms: int) -> Any:
        if len(worker.handled) == 2:
            deadlines.append(until_ms)
            worker.worker.stop()
            return []
        return (yield from batch_gen(subscription, until_ms))

    deadlines: list[int] = []
    batch_gen = BatchSubscription.batch_gen
    monkeypatch.setattr(BatchSubscription, "batch_gen", recording_gen)
    monkeypatch.setattr(group_worker, "ROUND_MS", 3_600_000)
    worker = ManualWorker(cluster, "one")
    pay(cluster, 1)
    worker.until(lambda: worker.handled)
    pay(cluster, 1)
    worker.until(lambda: deadlines)
    assert deadlines[0] > worker.worker._clock() + 3_000_000


@pytest.mark.threads_only("the test steps a worker manually")
def test_the_end_of_a_backlog_is_acknowledged_early(cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def recording_gen(subscription: BatchSubscription, until_ms: int) -> Any:
        if len(worker.handled) == 3:
            waits_ms.append(until_ms - worker.worker._clock())
            worker.worker.stop()
            return []
        return (yield from batch_gen(subscription, until_ms))

    waits_ms: list[int] = []
    batch_gen = BatchSubscription.batch_gen
    monkeypatch.setattr(BatchSubscription, "batch_gen", recording_gen)
    cluster.stream("order-1").append([("Paid", {})] * 3)
    worker = TimedWorker(cluster, handler_ms=group_worker.ROUND_MS // 2)  # the first round has time for two events
    worker.until(lambda: waits_ms)
    assert waits_ms == [group_worker.LINGER_MS]
