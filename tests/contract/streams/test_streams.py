"""Tests of event streams: appending, reading, subscribing and retention."""

from __future__ import annotations

import asyncio
import pickle
import threading
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

import coordlib
from coordlib import ANY, EXISTS, NO_STREAM
from coordlib.errors import (
    ConfigError,
    LockLost,
    RevisionCompacted,
    TransactionConflict,
    UsageError,
    ValueUnreadable,
    VersionConflict,
)
from coordlib.types import Appended
from tests.support.clusters import ThreeMembers
from tests.support.programs import in_another_thread, in_threads


@dataclass(frozen=True)
class Placed:
    sku: str
    count: int = 1


@dataclass(frozen=True)
class Paid:
    amount: int


def versions(stream: coordlib.Stream, **options: Any) -> list[int]:
    return [event.version for event in stream.read(**options)]


def test_appended_events_are_read_back_as_dicts_or_as_the_given_classes(cluster: coordlib.Cluster, base: int) -> None:
    order = cluster.stream("order-17")
    before = datetime.now(UTC)
    assert order.append(Placed("a"), expected=NO_STREAM) == Appended(1, base + 1)
    assert order.append([Paid(7), ("Sent", {"by": "ship"})], metadata={"user": "eve"}) == (3, base + 3)
    placed, paid, sent = order.read()
    assert (placed.data, placed.type, placed.metadata) == ({"sku": "a", "count": 1}, "Placed", {})
    assert (paid.data, paid.type, paid.metadata) == ({"amount": 7}, "Paid", {"user": "eve"})
    assert (sent.stream, sent.version, sent.position, sent.data) == ("order-17", 3, base + 3, {"by": "ship"})
    assert abs((paid.time - before).total_seconds()) < 60
    assert len({placed.id, paid.id, sent.id}) == 3
    assert [event.data for event in order.read(types=[Placed, Paid])] == [Placed("a"), Paid(7)]
    assert [event.data for event in order.read(types=["Sent"])] == [{"by": "ship"}]
    assert pickle.loads(pickle.dumps(paid)) == paid
    assert repr(sent) == f"<coordlib.Event Sent order-17@3, position {base + 3}>"


@pytest.mark.slow
def test_the_expected_version_must_match_the_current_one(cluster: coordlib.Cluster) -> None:
    order = cluster.stream("order-17")
    with pytest.raises(VersionConflict):
        order.append(Placed("a"), expected=EXISTS)
    assert order.version() == 0
    order.append(Placed("a"), expected=0)
    order.append(Placed("b"), expected=EXISTS)
    with pytest.raises(VersionConflict, match="at version 2, and 1 was expected") as caught:
        order.append(Paid(7), expected=1)
    assert caught.value.version == order.version() == 2
    order.append(Paid(7), expected=2)
    with pytest.raises(VersionConflict):
        order.delete(expected=1)
    assert order.delete() == 3
    assert (order.version(), versions(order)) == (0, [])


def test_a_deleted_stream_is_hidden_from_every_reader(cluster: coordlib.Cluster, base: int) -> None:
    user = cluster.stream("user-ada")
    user.append([Paid(1)] * 200)
    reading = user.read()
    next(reading)
    user.delete()
    with pytest.raises(VersionConflict):
        user.append(Paid(2), expected=200)
    last = user.append(Paid(3), expected=NO_STREAM)
    assert last.version == 201
    for events in (user.read(), user.read(backward=True), cluster.events(), cluster.events(backward=True)):
        assert [event.version for event in events if event.position > base] == [201]
    next(cluster.subscribe(after=last.position - 1))  # wait for the serving follower to catch up
    assert next(cluster.subscribe(after=base)).version == 201
    with pytest.raises(RevisionCompacted, match="deleted while it was read"):
        list(reading)


def test_a_stream_cannot_be_deleted_in_a_transaction(cluster: coordlib.Cluster) -> None:
    stream = cluster.stream("order-1")
    stream.append(("Paid", {}))
    with cluster.transaction(), pytest.raises(UsageError, match="cannot be deleted in a transaction"):
        stream.delete()
    assert versions(stream) == [1]


def test_a_transaction_conflicts_if_a_stream_is_deleted_between_two_reads(cluster: coordlib.Cluster) -> None:
    stream = cluster.stream("order-1")
    stream.append(("Paid", {}))
    with pytest.raises(coordlib.TransactionConflict, match="was deleted while"), cluster.transaction():
        assert versions(stream) == [1]
        in_another_thread(stream.delete)
        versions(stream)


def test_a_backup_has_no_data_or_metadata_of_deleted_events(cluster: coordlib.Cluster, tmp_path: Path) -> None:
    user = cluster.stream("{users}-1")
    user.append(("Registered", {"mail": "eve@example.org"}), metadata={"by": "eve@work"}, id=UUID(int=1001))
    cluster.stream("{users}-2").append(("Registered", {"mail": "ada@example.org"}))
    with cluster.transaction():
        user.append(("Moved", {"mail": "eve@example.com"}))
    user.delete()
    user.append(("Registered", {"mail": "bob@example.org"}))
    cluster.admin.backup(tmp_path / "backup")
    content = (tmp_path / "backup").read_bytes()
    assert [name for name in (b"eve@", b"ada@", b"bob@") if name in content] == [b"ada@", b"bob@"]


@pytest.mark.parametrize("expected", [ANY, 1])
def test_an_append_with_an_id_is_idempotent(cluster: coordlib.Cluster, base: int, expected: int) -> None:
    order = cluster.stream("order-17")
    order.append(Placed("a"))
    events, id = [Paid(1), Paid(2), Paid(3)], UUID(int=1001)
    first = order.append(events, expected=expected, id=id)
    assert order.append(Paid(3), id=UUID(int=1003)) == (5, base + 5)
    assert first == order.append(events, expected=expected, id=id) == (4, base + 4)
    ids = [event.id for event in order.read()]
    assert (ids[1], len(set(ids))) == (id, 5)
    with pytest.raises(UsageError, match="same id"):
        order.append([Paid(1), Paid(2), Paid(4)], expected=expected, id=id)
    order.delete()
    assert first == order.append(events, expected=expected, id=id)
    assert order.version() == 0


def test_an_append_with_an_id_is_idempotent_in_transactions(cluster: coordlib.Cluster, base: int) -> None:
    order = cluster.stream("order-17")
    assert order.version() == 0
    for result in ((2, 0), (2, base + 2)):
        with cluster.transaction():
            for _ in range(2):
                assert order.append([Paid(1), Paid(2)], expected=0, id=UUID(int=1)) == result
    with pytest.raises(TransactionConflict), cluster.transaction():
        order.append(Paid(3), id=UUID(int=2))
        in_threads(1, lambda: order.append(Paid(3), id=UUID(int=2)))
    assert order.version() == 3


def test_a_long_stream_is_read_in_pages(cluster: coordlib.Cluster) -> None:
    order = cluster.stream("order-17")
    for _ in range(7):
        order.append([Placed("a"), Paid(1)] * 50)
    assert versions(order) == list(range(1, 701))
    assert versions(order, after=650) == list(range(651, 701))
    assert versions(order, backward=True) == list(range(700, 0, -1))
    assert versions(order, backward=True, after=690, limit=3) == [700, 699, 698]
    assert versions(order, limit=300) == list(range(1, 301))
    assert versions(order, limit=0) == []
    assert versions(order, types=[Paid], limit=300) == list(range(2, 601, 2))
    reading = order.read()
    assert next(reading).version == 1
    order.append(Placed("new"))
    assert len(list(reading)) == 699  # the read excludes events appended after it began


INVALID_CALLS: list[tuple[Callable[[Any], object], str]] = [
    (lambda s: s.append([]), "no event"),
    (lambda s: s.append({"sku": "a"}), "an event must be an instance of a class"),
    (lambda s: s.append("Placed"), "an event must be an instance of a class"),
    (lambda s: s.append(("Placed", {"sku": object()})), "cannot be stored"),
    (lambda s: s.append(Placed("a"), expected=-3), "expected must be a version"),
    (lambda s: s.delete(expected=None), "expected must be a version"),
    (lambda s: s.append(Placed("a"), metadata={"schema": 2}), "choose another key"),
    (lambda s: s.append(Placed("a"), id="1"), "id must be a UUID"),
    (lambda s: s.read(after=-1), "after must be a non-negative integer"),
    (lambda s: s.read(limit="x"), "limit must be a non-negative integer"),
    (lambda s: s.read(types="Placed"), "types must be a list"),
]


@pytest.mark.sends_nothing
def test_invalid_arguments_are_refused_before_anything_is_sent(cluster: coordlib.Cluster) -> None:
    for call, text in INVALID_CALLS:
        with pytest.raises(UsageError, match=text):
            call(cluster.stream("order-17"))


def test_an_event_that_does_not_fit_its_class_raises_only_when_its_data_is_read(cluster: coordlib.Cluster) -> None:
    order = cluster.stream("order-17")
    order.append([("Paid", {"amount": "much"}), Paid(7)])
    malformed, paid = order.read(types=[Paid])
    assert malformed.version == 1
    with pytest.raises(ValueUnreadable, match=r"event\.amount"):
        malformed.data  # noqa: B018
    assert paid.data == Paid(7)


@pytest.mark.slow
@pytest.mark.refused_on("shards")
def test_a_guard_protects_a_stream(cluster: coordlib.Cluster) -> None:
    order = cluster.stream("order-17")
    with cluster.lock("door") as grant:
        first = order.append(Placed("a"), guard=grant, id=UUID(int=1))
    assert first == order.append(Placed("a"), guard=grant, id=UUID(int=1))
    with pytest.raises(LockLost):
        order.append(Placed("b"), guard=grant)
    assert order.version() == 1


# --- transactions -----------------------------------------------------------------------------------------


@pytest.mark.refused_on("shards")
def test_a_transaction_appends_to_several_streams_at_once(cluster: coordlib.Cluster) -> None:
    order, user, totals = cluster.stream("order-17"), cluster.stream("user-1"), cluster.map("totals")
    outside: list[list[int]] = []
    order.append(Placed("a"))
    with cluster.transaction() as tx:
        assert order.append(Paid(7), expected=1) == (2, 0)
        assert order.append(Placed("b"), expected=2) == (3, 0)
        assert user.append(Paid(7)) == (0, 0)
        totals["paid"] = 7
        assert [event.type for event in order.read()] == ["Placed", "Paid", "Placed"]
        assert versions(order, backward=True) == [3, 2, 1]
        assert versions(order, after=1, limit=1) == [2]
        with pytest.raises(VersionConflict):
            order.append(Paid(8), expected=2)
        in_threads(1, lambda: outside.append(versions(order)))
        tx.stream("log").append(Paid(1))
    assert outside == [[1]]
    assert (versions(order), versions(user), totals["paid"]) == ([1, 2, 3], [1], 7)
    assert cluster.stream("log").version() == 1
    with pytest.raises(ZeroDivisionError), cluster.transaction():
        order.append(Paid(9))
        raise ZeroDivisionError
    assert order.version() == 3


@pytest.mark.parametrize(
    ("work", "is_conflict"),
    [
        (lambda order: order.append(Paid(7)), False),
        (lambda order: order.append(Paid(7), expected=EXISTS), True),
        (lambda order: list(order.read()) and order.append(Paid(7)), True),
    ],
)
def test_a_transaction_conflicts_only_if_it_depends_on_the_version_of_a_stream(
    cluster: coordlib.Cluster, work: Callable[[coordlib.Stream], object], is_conflict: bool
) -> None:
    order = cluster.stream("order-17")
    order.append(Placed("a"))

    def transact() -> None:
        with cluster.transaction():
            work(order)
            in_threads(1, lambda: cluster.stream("order-17").append(Placed("b")))

    if is_conflict:
        with pytest.raises(TransactionConflict):
            transact()
    else:
        transact()
    assert order.version() == 3 - is_conflict


# --- subscriptions ----------------------------------------------------------------------------------------


def test_a_subscription_delivers_past_events_and_then_new_ones(cluster: coordlib.Cluster, base: int) -> None:
    for number in range(5):
        cluster.stream(f"order-{number}").append([Placed("a"), Paid(number)])
    subscription = cluster.subscribe(after=0, types=[Paid], category="order")
    assert [event.data.amount for event in islice(subscription, 5)] == [0, 1, 2, 3, 4]
    assert subscription.position == base + 10
    thread = threading.Timer(0.1, append_two, (cluster,))
    thread.start()
    assert next(subscription).data == Paid(99)
    thread.join()
    subscription.close()
    assert list(subscription) == []
    with cluster.subscribe(after=base + 10) as again:
        assert [event.stream for event in islice(again, 2)] == ["user-1", "order-9"]


def append_two(cluster: coordlib.Cluster) -> None:
    cluster.stream("user-1").append(Paid(98))
    cluster.stream("order-9").append(Paid(99))


def test_a_subscription_starts_at_the_current_position_by_default(cluster: coordlib.Cluster, base: int) -> None:
    cluster.stream("order-1").append(Placed("old"))
    with cluster.subscribe() as subscription:
        assert subscription.position == base + 1
        cluster.stream("order-1").append(Placed("new"))
        assert next(subscription).data == {"sku": "new", "count": 1}
    with pytest.raises(UsageError, match="after must be the position"):
        cluster.subscribe(after=-1)


def test_reading_dropped_events_raises_and_reports_the_oldest_available(cluster: coordlib.Cluster, base: int) -> None:
    order = cluster.stream("order-1")
    order.append([Paid(number) for number in range(10)])
    cluster.admin.keep_events(count=3)
    order.append(Paid(10))
    with pytest.raises(RevisionCompacted) as caught:
        versions(order)
    assert versions(order, after=caught.value.oldest - 1) == [9, 10, 11]
    next(cluster.subscribe(after=base + 10))  # wait until the follower that serves subscriptions has caught up
    for after in (0, base + 5):
        with pytest.raises(RevisionCompacted) as caught:
            next(cluster.subscribe(after=after))
        assert next(cluster.subscribe(after=caught.value.oldest - 1)).position == base + 9
    cluster.admin.keep_events(seconds=3600)
    order.append(Paid(11))
    assert len(versions(order, after=8)) == 4
    with pytest.raises(UsageError, match="count"):
        cluster.admin.keep_events(count=0)
    with pytest.raises(ConfigError, match="seconds"):
        cluster.admin.keep_events(seconds=-1)


async def test_a_cancelled_wait_loses_no_event(cluster: coordlib.AsyncCluster, base: int) -> None:
    async with cluster.subscribe(after=base) as subscription:
        waiting = asyncio.ensure_future(anext(subscription))
        await asyncio.sleep(0.01)
        waiting.cancel()
        await cluster.stream("order-1").append(Paid(9))
        assert (await anext(subscription)).position == base + 1


@pytest.mark.slow
def test_clients_and_members_read_the_same_events(three_members: ThreeMembers) -> None:
    with three_members.connect() as client:
        client.stream("order-1").append([Placed("a" * 1000)] * 600)
        for node in (client, *three_members.nodes.values()):
            assert len(list(node.stream("order-1").read())) == 600
            assert [event.version for event in islice(node.subscribe(after=0), 600)] == list(range(1, 601))


def test_all_streams_are_read_in_both_directions(cluster: coordlib.Cluster, base: int) -> None:
    def positions(**options: Any) -> list[int]:
        return [event.position for event in cluster.events(**options)]

    assert positions() == positions(backward=True)[::-1] == list(range(1, base + 1))
    # The large events make some pages reach the size limit, and the small ones make others reach the count limit.
    cluster.stream("user-1").append([Placed("a" * 400_000)] * 5)
    cluster.stream("order-1").append([Placed("a"), Paid(1)] * 700)
    assert positions() == positions(backward=True)[::-1] == list(range(1, base + 1406))
    assert positions(category="user", backward=True, limit=2) == [base + 5, base + 4]
    assert positions(types=[Paid], after=base + 7, limit=2) == [base + 9, base + 11]
    assert positions(after=base + 1402, backward=True) == [base + 1405, base + 1404, base + 1403]
    reading = cluster.events()
    next(reading)
    cluster.stream("order-1").append(Paid(2))
    assert len(list(reading)) == base + 1404
    cluster.admin.keep_events(count=2)
    assert positions() == positions(backward=True)[::-1] == [base + 1405, base + 1406]
    with pytest.raises(RevisionCompacted):
        positions(after=base + 7)
    with pytest.raises(UsageError, match="before the first '-'"):
        positions(category="order-1")


class Parcel(coordlib.Aggregate):
    @coordlib.event(upcasters=[dict])
    def sent(self) -> None: ...


def test_as_cause_propagates_causation_and_correlation_ids(cluster: coordlib.Cluster) -> None:
    order, events = cluster.stream("order-17"), cluster.subscribe()
    order.append(Placed("a"))
    order.append(Paid(1), metadata=(placed := next(events)).as_cause())
    with cluster.aggregates(Parcel).edit("17", metadata=(paid := next(events)).as_cause()) as parcel:
        parcel.sent()
    sent = next(events)
    assert (sent.metadata, sent.schema) == ({"causation_id": paid.id, "correlation_id": placed.id}, 2)
