"""Tests of consumer groups whose workers handle different types of events, as in a rolling deployment."""

from __future__ import annotations

import pytest

import coordlib
from tests.support.consumer_groups import ManualWorker, pay

stepped = pytest.mark.threads_only("the test steps a worker manually")

NEW = ("Paid", "Refunded")


def refund(cluster, *orders):
    return max(cluster.stream(f"order-{order}").append(("Refunded", {})).position for order in orders)


def record(cluster, *types, **options):
    """Run a worker for a moment, so that the group knows its types."""
    worker = ManualWorker(cluster, "earlier", types=types, **options)
    worker.share()
    worker.lose_ephemeral_key()


@stepped
def test_an_event_waits_for_its_handler_while_no_worker_has_it(cluster, base, caplog):
    record(cluster, *NEW)
    old = ManualWorker(cluster, "old")
    refund(cluster, 1)
    last = pay(cluster, 1, *range(2, 42))
    old.until(lambda: last in old.handled)
    assert old.handled == list(range(base + 3, last + 1))
    assert (old.group.position(), old.group.parked()) == (base, [])
    assert "handler for 'Refunded'" in str(old.worker.failure)
    (warning,) = (
        each.getMessage() for each in caplog.records if getattr(each, "event", "") == "consumer.handlers-differ"
    )
    assert "'Refunded'" in warning and "retire" in warning

    old.lose_ephemeral_key()
    new = ManualWorker(cluster, "new", types=NEW)
    new.until(lambda: new.group.lag() == 0)
    assert new.handled == [base + 1, base + 2]


@stepped
def test_a_worker_does_not_pass_a_type_that_was_recorded_during_its_round(cluster, base):
    old = ManualWorker(cluster, "old")
    owned = old.share()
    record(cluster, *NEW)
    refund(cluster, 1)
    pay(cluster, 1)
    old.run(old.worker._work_gen(owned))
    last = pay(cluster, 2)
    old.until(lambda: old.handled)
    assert (old.handled, old.group.position()) == ([last], base)


@pytest.mark.parametrize("old_types", [["Paid"], ["Paid", "Obsolete"]])
def test_a_running_worker_gets_the_events_that_the_owner_of_their_partition_cannot_handle(cluster, old_types):
    seen = []
    old = cluster.consumer_group("mails", dict.fromkeys(old_types, seen.append))
    new = cluster.consumer_group("mails", dict.fromkeys(NEW, seen.append))
    with old, new:
        for order in range(12):
            last = cluster.stream(f"order-{order}").append([(name, {}) for name in ["Refunded", *old_types]])
        assert new.wait(last.position, timeout=60)
    for order in range(12):
        types = [event.type for event in dict.fromkeys(seen) if event.stream == f"order-{order}"]
        assert types == ["Refunded", *old_types]


@stepped
@pytest.mark.parametrize("category", [None, "user"])
def test_an_event_waits_for_a_worker_that_has_its_category(cluster, base, category):
    record(cluster, "Paid", category=category)
    old = ManualWorker(cluster, "old", category="order")
    cluster.stream("user-1").append(("Paid", {}))
    last = pay(cluster, 1)
    old.until(lambda: old.handled)
    assert (old.handled, old.group.position()) == ([last], base)


@stepped
def test_a_retired_type_is_skipped_and_its_streams_continue(cluster, base):
    record(cluster, *NEW)
    worker = ManualWorker(cluster, "one")
    refund(cluster, 1)
    pay(cluster, 1)
    worker.until(lambda: worker.worker.failure)
    with pytest.raises(coordlib.errors.ConditionFailed, match="running worker"):
        cluster.admin.retire_event_type("mails", "Paid")
    assert [cluster.admin.retire_event_type("mails", "Refunded") for _ in range(2)] == [True, False]
    refund(cluster, 2)
    worker.until(lambda: worker.group.lag() == 0)
    assert (worker.handled, worker.worker.failure) == ([base + 2], None)


@stepped
def test_a_group_that_limits_its_attempts_parks_an_event_of_a_stream_that_has_waited(cluster, base):
    record(cluster, *NEW)
    old = ManualWorker(cluster, "old", attempts=2)
    refund(cluster, 1)
    pay(cluster, 1)
    old.until(lambda: old.worker.failure)
    old.lose_ephemeral_key()
    calls = []

    def handle(event):
        calls.append(event.type)
        assert event.type == "Paid"

    new = ManualWorker(cluster, "new", handle, types=NEW, attempts=2, retry_delay=0)
    new.until(lambda: new.group.lag() == 0)
    assert calls == ["Refunded", "Refunded", "Paid"]
    assert [parked.position for parked in new.group.parked()] == [base + 1]
