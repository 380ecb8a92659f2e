"""Tests of what a consumer group does by default with an event that it cannot handle."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from unittest.mock import Mock

import pytest

import coordlib
from coordlib.api.consumers import held_streams, parked_events
from coordlib.api.consumers.group_state import partition_of
from coordlib.api.consumers.group_types import encode_types
from tests.support.consumer_groups import ManualWorker, pay
from tests.support.locks import run_simulated

stepped = pytest.mark.threads_only("the test steps a worker manually")

NEIGHBOUR, SECOND_NEIGHBOUR, *_ = (
    order for order in range(2, 500) if partition_of(f"order-{order}") == partition_of("order-1")
)
"""Orders whose streams are in the same partition as that of order 1."""


class Killed(BaseException):
    pass


def failing_at(positions):
    def call(event):
        if event.position in positions:
            raise OSError("down")

    return call


def hold_first_of(cluster, base, *orders):
    """Return a worker that holds the first order's stream, and the set of the positions at which it fails."""
    bad = {base + 1}
    worker = ManualWorker(cluster, "one", failing_at(bad), after=base, retry_delay=0)
    pay(cluster, *orders)
    worker.until(worker.group.parked)
    return worker, bad


@stepped
def test_a_failing_event_holds_back_only_its_stream_until_it_succeeds(cluster, base):
    worker, bad = hold_first_of(cluster, base, 1, 1, NEIGHBOUR)
    cluster.stream("order-1").append([("Paid", {})] * 200)
    last = pay(cluster, NEIGHBOUR)
    worker.until(lambda: last in worker.handled)
    group = worker.group
    assert worker.handled == [base + 3, last]
    assert group.parked() == [(base + 1, "order-1", "Paid", "OSError('down')")]
    assert (group.position(), group.lag(), group.wait(base + 1, timeout=0)) == (base, 204, False)
    assert isinstance(worker.worker.failure, OSError)

    bad.clear()
    worker.until(lambda: group.lag() == 0)
    assert worker.handled[2:] == [base + 1, base + 2, *range(base + 4, last)]
    assert (group.parked(), worker.worker.failure) == ([], None)


@stepped
@pytest.mark.parametrize("action", ["replay", "discard"])
def test_a_held_stream_continues_after_its_first_event_is_dealt_with(cluster, base, action):
    worker, _bad = hold_first_of(cluster, base, 1, 1, 1)
    replayed = []
    repaired = cluster.consumer_group("mails", {"Paid": lambda event: replayed.append(event.position)}, after=base)
    with pytest.raises(coordlib.KeyMissing):
        repaired.replay(base + 2)
    getattr(repaired, action)(base + 1)
    assert (repaired.parked(), repaired.position()) == ([], base + 1)
    worker.until(lambda: repaired.lag() == 0)
    assert (replayed, worker.handled) == ([base + 1] if action == "replay" else [], [base + 2, base + 3])


@stepped
def test_a_stream_waits_for_a_replay_that_is_still_running(cluster, base):
    worker, bad = hold_first_of(cluster, base, 1, 1)
    has_begun, may_return = threading.Event(), threading.Event()

    def slow(event):
        has_begun.set()
        may_return.wait(60)

    with ThreadPoolExecutor() as pool:
        replay = pool.submit(cluster.consumer_group("mails", {"Paid": slow}).replay, base + 1)
        assert has_begun.wait(60)
        bad.clear()
        other = pay(cluster, NEIGHBOUR)
        worker.until(lambda: other in worker.handled)
        may_return.set()
        replay.result()
    worker.until(lambda: worker.group.lag() == 0)
    assert worker.handled == [other, base + 2]


@stepped
def test_a_failed_replay_leaves_the_stream_held(cluster, base):
    worker, bad = hold_first_of(cluster, base, 1, 1)
    with pytest.raises(OSError, match="down"):
        worker.group.replay(base + 1)
    assert [parked.position for parked in worker.group.parked()] == [base + 1]
    bad.clear()
    worker.until(lambda: worker.handled == [base + 1, base + 2])


@stepped
def test_the_next_owner_of_a_partition_keeps_its_streams_held(cluster, base):
    worker, bad = hold_first_of(cluster, base, 1, 1)
    worker.lose_ephemeral_key()
    successor = ManualWorker(cluster, "two", failing_at(bad), after=base, retry_delay=0)
    last = pay(cluster, 1, NEIGHBOUR)
    successor.until(lambda: successor.handled == [last])
    bad.clear()
    successor.until(lambda: successor.handled == [last, base + 1, base + 2, base + 3])


@stepped
def test_a_stream_whose_held_events_are_dropped_stops_until_the_loss_is_discarded(cluster, base):
    worker, bad = hold_first_of(cluster, base, 1)
    group = worker.group
    cluster.stream("order-1").append([("Paid", {})] * 300)
    passed = pay(cluster, NEIGHBOUR)
    worker.until(lambda: worker.handled == [passed])
    cluster.admin.keep_events(count=3)
    kept = pay(cluster, 1, NEIGHBOUR)
    bad.clear()
    worker.until(lambda: isinstance(worker.worker.failure, coordlib.RevisionCompacted) and kept in worker.handled)
    (lost,) = group.parked()
    assert "before version 302 are no longer kept" in lost.error
    with pytest.raises(coordlib.RevisionCompacted):
        group.replay(lost.position)
    assert worker.handled == [passed, kept]

    group.discard(lost.position)
    worker.until(lambda: group.lag() == 0)
    assert worker.handled == [passed, kept, kept - 1]


def test_a_group_that_fails_at_the_very_first_event_notices_when_that_is_dropped():
    with coordlib.local() as cluster:
        worker = ManualWorker(cluster, "one", failing_at({1}))
        pay(cluster, 1)
        worker.until(lambda: worker.worker.failure)
        cluster.admin.keep_events(count=1)
        pay(cluster, 1)
        with pytest.raises(coordlib.RevisionCompacted):
            worker.until(lambda: worker.handled)


@stepped
def test_deleting_a_held_stream_ends_its_hold(cluster, base):
    worker, _bad = hold_first_of(cluster, base, 1, 1)
    cluster.stream("order-1").delete()
    worker.until(lambda: worker.group.lag() == 0)
    assert (worker.handled, worker.group.parked()) == ([], [])


@stepped
def test_an_event_that_kills_its_workers_lets_the_other_streams_continue(cluster, base):
    def handle(event):
        if event.position == base + 1:
            raise Killed

    pay(cluster, 1, 1, NEIGHBOUR)
    for name in ("page", "alone"):
        worker = ManualWorker(cluster, name, handle, after=base)
        with pytest.raises(Killed):
            worker.until(lambda: False)
        worker.lose_ephemeral_key()
    survivor = ManualWorker(cluster, "survivor", handle, after=base)
    survivor.until(lambda: survivor.handled == [base + 3])
    assert ["died" in parked.error for parked in survivor.group.parked()] == [True]

    survivor.run(parked_events.retry_gen(survivor.group._keys, base + 1))
    with pytest.raises(Killed):
        survivor.until(lambda: False)
    survivor.lose_ephemeral_key()
    last = ManualWorker(cluster, "last", handle, after=base)
    pay(cluster, NEIGHBOUR)
    last.until(lambda: last.handled == [base + 4])


@stepped
def test_a_partition_with_too_many_holds_waits_for_its_next_failing_event(cluster, base, monkeypatch):
    monkeypatch.setattr(held_streams, "HOLDS_MAX", 1)
    worker, bad = hold_first_of(cluster, base, 1)
    failures = []
    bad.add(pay(cluster, NEIGHBOUR))
    pay(cluster, SECOND_NEIGHBOUR)
    worker.worker._warn = lambda text, error: failures.append(text)
    worker.until(lambda: len(failures) > held_streams.ATTEMPTS_IN_PLACE)
    assert (worker.handled, len(worker.group.parked())) == ([], 1)
    bad.clear()
    worker.until(lambda: sorted(worker.handled) == [base + 1, base + 2, base + 3])


@stepped
def test_an_event_that_was_given_up_stays_parked_and_holds_nothing(cluster, base):
    position = pay(cluster, 1)
    with cluster.consumer_group("mails", {"Paid": lambda event: 1 / 0}, after=base, attempts=1) as limited:
        assert limited.wait(position)
    worker = ManualWorker(cluster, "one", retry_delay=0)
    worker.until(lambda: worker.group.wait(pay(cluster, 1) - 1, timeout=0) and worker.handled)
    assert position not in worker.handled
    assert [parked.position for parked in worker.group.parked()] == [position]


async def test_an_async_group_holds_a_stream_and_can_replay_it(cluster, base):
    failed_often, handled, failures = asyncio.Event(), [], []

    async def handle(event):
        if event.version == 1:
            failures.append(event)
            if len(failures) > held_streams.ATTEMPTS_IN_PLACE:
                failed_often.set()
            raise OSError("down")
        handled.append(event.version)

    async def repaired(event):
        handled.append(event.version)

    last = await cluster.stream("order-1").append([("Paid", {})] * 2)
    async with cluster.consumer_group("mails", {"Paid": handle}, after=base, retry_delay=0.0005) as group:
        await failed_often.wait()
        await cluster.consumer_group("mails", {"Paid": repaired}).replay(base + 1)
        assert await group.wait(last.position)
    assert handled == [1, 2]


@pytest.mark.slow
def test_every_event_is_handled_in_order_after_a_long_outage():
    sent = defaultdict(list)

    def main(cluster):
        end = time.monotonic() + 300

        def send(event):
            if time.monotonic() < end:
                raise ConnectionRefusedError
            sent[event.stream].append(event.version)

        with cluster.consumer_group("mails", {"Paid": send}) as group:
            assert group.wait(pay(cluster, *[1, 2, NEIGHBOUR] * 3), timeout=350)

    run_simulated(main)
    assert list(sent.values()) == [[1, 2, 3]] * 3


def test_a_busy_stream_catches_up_after_it_was_held():
    """The stream needs most of the worker's time, so resuming it must neither idle nor write for each event."""
    handled = []

    def main(cluster):
        end = time.monotonic() + 2

        def handle(event):
            if time.monotonic() < end:
                raise OSError("down")
            time.sleep(0.01)
            handled.append(event.version)

        with cluster.consumer_group("mails", {"Paid": handle}, retry_delay=0.001):
            for _ in range(150):
                last = cluster.stream("orders").append([("Paid", {})] * 14)
                time.sleep(0.2)
            assert handled == list(range(1, len(handled) + 1))
            assert len(handled) >= last.version - 28

    run_simulated(main)


@stepped
def test_only_the_event_that_kills_is_blamed_when_a_resumed_stream_loses_its_worker(cluster, base):
    def handle(event):
        if event.position == base + 4:
            raise Killed

    first, _bad = hold_first_of(cluster, base, 1, 1, 1, 1, 1)
    first.until(lambda: first.worker._claims.progress[partition_of("order-1")].is_done(base + 5))
    first.lose_ephemeral_key()
    for name in ("page", "alone"):
        worker = ManualWorker(cluster, name, handle, after=base)
        with pytest.raises(Killed):
            worker.until(lambda: False)
        worker.lose_ephemeral_key()
    survivor = ManualWorker(cluster, "survivor", handle, after=base)
    survivor.until(survivor.group.parked)
    assert [(parked.position, "died" in parked.error) for parked in survivor.group.parked()] == [(base + 4, True)]


@stepped
def test_a_stream_that_is_catching_up_repeats_nothing_when_the_group_gains_a_type(cluster, base):
    first, _bad = hold_first_of(cluster, base, 1, 1, 1)
    first.until(lambda: first.worker._claims.progress[partition_of("order-1")].is_done(base + 3))
    first.lose_ephemeral_key()
    new = ManualWorker(cluster, "new", types=("Paid", "Refunded"), after=base)
    old = ManualWorker(cluster, "old", lambda event: event.position == base + 2 and new.share(), after=base)
    old.until(lambda: old.handled)
    old.share()
    new.until(lambda: old.share() is not None and new.group.lag() == 0)
    assert old.handled + new.handled == [base + 1, base + 2, base + 3]


@stepped
def test_a_hold_that_still_names_an_earlier_owner_as_its_runner_is_resumed(cluster, base):
    worker, bad = hold_first_of(cluster, base, 1, 1)
    keys = worker.group._keys
    earlier = "worker/earlier"
    worker.run(keys.claims.write_gen({earlier: encode_types([])}))
    worker.run(parked_events._change_hold_gen(keys, base + 1, lambda hold: hold._replace(runner=earlier)))
    bad.clear()
    worker.until(lambda: worker.handled == [base + 1, base + 2])


@stepped
def test_a_worker_that_regains_its_partitions_after_a_failed_read_knows_their_holds(cluster, base, monkeypatch):
    bad = set()
    one, other = (ManualWorker(cluster, name, failing_at(bad), after=base, retry_delay=0) for name in ("one", "other"))
    assert (len(one.share()), other.share()) == (32, [])
    with monkeypatch.context() as patch, pytest.raises(coordlib.NoQuorum):
        patch.setattr(one.group._keys, "holds_gen", Mock(side_effect=coordlib.NoQuorum("no leader")))
        one.share()
    taken = other.share()
    order = next(order for order in range(500) if partition_of(f"order-{order}") in taken)
    bad.add(pay(cluster, order))
    other.until(other.group.parked)
    other.lose_ephemeral_key()
    pay(cluster, order)
    last = pay(cluster, order + 1)
    one.until(lambda: last in one.handled)
    assert one.handled == [last]


@pytest.mark.parametrize("attempts", [None, 1])
def test_an_event_is_set_aside_although_the_memory_is_full(monkeypatch, attempts):
    monkeypatch.setattr("coordlib.node.member.memory.ROOM_BYTES_MIN", 100_000)
    monkeypatch.setattr("coordlib.system.cgroups.memory_limit_bytes", lambda: 1 << 20)
    with coordlib.local() as cluster:
        pay(cluster, 1, NEIGHBOUR)
        for size in (10_000, 200, 0):
            with suppress(coordlib.QuotaExceeded):
                for number in range(100):
                    cluster.map("cache")[f"{size}-{number}"] = bytes(size)
        with pytest.raises(coordlib.QuotaExceeded):
            cluster.map("cache")["more"] = bytes(10)
        bad = {1}
        worker = ManualWorker(cluster, "one", failing_at(bad), attempts=attempts, retry_delay=0)
        worker.until(lambda: worker.handled == [2])
        assert worker.group.parked() == [(1, "order-1", "Paid", "OSError('down')")]
        bad.clear()
        worker.group.replay(1)
        assert (worker.handled, worker.group.parked()) == ([2, 1], [])


def test_streams_are_held_and_resumed_on_every_shard():
    handled, is_down = defaultdict(list), [True]

    def handle(event):
        if is_down and event.version == 2:
            raise OSError("down")
        handled[event.stream].append(event.version)

    with coordlib.local(shards=3) as cluster:
        for tag in "abcdef":
            cluster.stream(f"order-{{{tag}}}").append([("Paid", {})] * 3)
        worker = ManualWorker(cluster, "one", handle, retry_delay=0)
        worker.until(lambda: len(worker.group.parked()) == 6)
        assert list(handled.values()) == [[1]] * 6
        assert worker.group.lag() >= 12
        is_down.clear()
        worker.until(lambda: worker.group.lag() == 0)
    assert list(handled.values()) == [[1, 2, 3]] * 6


@pytest.mark.slow
@pytest.mark.coordlib(seeds=3, faults="all", session_ttl=3)
def test_no_event_is_lost_or_overtaken_under_faults_an_outage_and_different_handlers(coordlib_sim):
    is_open, is_down = [True], [True]
    appended, handled = set(), {}

    def handle(event):
        if is_down and event.position % 3 == 0:
            raise OSError("down")
        handled.setdefault(event.position, event)

    def work(cluster, types):
        with cluster.consumer_group("mails", dict.fromkeys(types, handle), retry_delay=0.001) as group:
            while is_open or appended - handled.keys():
                if is_open and group._worker.is_announced:
                    stream = cluster.stream(f"order-{len(appended) % 7}")
                    appended.add(stream.append((types[len(appended) % 2], {})).position)
                for parked in group.parked()[:1]:
                    with suppress(OSError, coordlib.KeyMissing, coordlib.UsageError):
                        group.replay(parked.position)
                time.sleep(0.3)

    types_by_host = {"n1": ["Paid", "Refunded"], "n2": ["Paid", "Shipped"], "worker": ["Paid", "Paid"]}
    workers = [
        coordlib_sim.start(host, partial(work, types=types), restart_on=(coordlib.CoordError,))
        for host, types in types_by_host.items()
    ]
    coordlib_sim.run(seconds=15)
    is_down.clear()
    coordlib_sim.run(seconds=10)
    coordlib_sim.heal()
    is_open.clear()
    coordlib_sim.run_until(lambda: all(worker.is_done for worker in workers), seconds=200)
    assert appended <= handled.keys()
    for order in range(7):
        versions = [event.version for event in handled.values() if event.stream == f"order-{order}"]
        assert versions == list(range(1, len(versions) + 1))
