"""The events of a callee commit with its caller's transaction, in the order of the appends and calls."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any
from uuid import UUID

import pytest

import coordlib
from coordlib.contrib.web import expecting, independent_calls
from coordlib.errors import ServiceError, TransactionAborted, TransactionRefused, UsageError, VersionConflict
from tests.support.programs import service_of, until
from tests.support.resources import Store
from tests.support.services import call

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")
in_one_thread = pytest.mark.threads_only("the callee uses the caller's cluster object in the same thread")

ID = UUID(int=1)

Step = Callable[[], object]
CallWith = Callable[[Step], None]


class Undo(Exception):
    """Raised by a test to roll back a transaction or a savepoint."""


class Tally(coordlib.Aggregate):
    total: int = 0

    @coordlib.event("Added")
    def added(self, amount: int) -> None:
        self.total += amount


def append(cluster: coordlib.Cluster, type: str, stream: str = "order", **options: Any) -> Step:
    return lambda: cluster.stream(stream).append((type, {}), **options)


def types_in(cluster: coordlib.Cluster, stream: str = "order") -> list[str]:
    return [event.type for event in cluster.stream(stream).read()]


def outside(step: Step) -> None:
    Context().run(step)


@pytest.fixture
def route(cluster: coordlib.Cluster) -> Callable[[str], CallWith]:
    """Return a function that takes a chain of callees, and returns a function that runs a step at its end."""
    handlers: list[Step] = []

    def run_next() -> None:
        handlers.pop()()

    def run(chain: list[str], step: Step) -> None:
        if not chain:
            step()
        elif chain[0] == "request":
            call(cluster, lambda tx: run(chain[1:], step))
        else:
            handlers.append(lambda: run(chain[1:], step))
            cluster.service(chain[0]).run()

    for name in ("service", "another"):
        cluster.participant(name)(service_of(run=run_next))
    cluster.host_services()
    return lambda chain: partial(run, chain.split())


@pytest.fixture(
    params=["request", "service", "request request", "request service", "service request", "service another"]
)
def call_with(route: Callable[[str], CallWith], request: pytest.FixtureRequest) -> CallWith:
    return route(request.param)


# -- committing


@in_one_thread
def test_a_callee_without_a_database_appends_only_if_its_caller_commits(
    cluster: coordlib.Cluster, call_with: CallWith
) -> None:
    with pytest.raises(Undo), cluster.transaction():
        call_with(append(cluster, "Undone"))
        raise Undo
    with cluster.transaction() as tx:
        call_with(append(cluster, "Placed", metadata={"user": "ann"}))
        outside(lambda: types_in(cluster) == [] or pytest.fail("the event was stored before the commit"))
    assert [(event.type, event.metadata) for event in cluster.stream("order").read()] == [("Placed", {"user": "ann"})]
    assert tx.revision > 0


@in_one_thread
def test_a_subscriber_waits_for_the_callees_rows(cluster: coordlib.Cluster, call_with: CallWith) -> None:
    class SlowStore(Store):
        def finish(self, branch: Any, commit: bool) -> Any:
            until(lambda: group.waiting_for or seen)
            return super().finish(branch, commit)

    def reserve() -> None:
        cluster.current_transaction().enlist(store).append("row")
        cluster.stream("order").append(("Reserved", {}))

    store = cluster.resource(SlowStore("stock"))
    seen: list[list[str]] = []
    with cluster.consumer_group("mails", {"Reserved": lambda event: seen.append(list(store.rows))}) as group:
        with cluster.transaction():
            call_with(reserve)
        until(lambda: seen)
    assert seen == [["row"]]


@in_one_thread
def test_events_are_stored_in_the_order_of_appends_and_calls(
    cluster: coordlib.Cluster, route: Callable[[str], CallWith]
) -> None:
    numbers = itertools.count()

    def append_next() -> None:
        number = next(numbers)
        cluster.stream("order").append([(f"E{number}", {}), (f"F{number}", {})], id=UUID(int=number + 1))

    def append_around_a_call() -> None:
        append_next()
        route("request")(append_next)
        append_next()

    with cluster.transaction():
        for chain in ("service", "request", "service", "request another", "request"):
            append_next()
            route(chain)(append_around_a_call)
            route("service")(lambda: None)
        append_next()
    assert types_in(cluster) == [f"{letter}{number}" for number in range(21) for letter in "EF"]


async def test_tasks_call_asynchronous_callees_at_the_same_time(cluster: coordlib.AsyncCluster) -> None:
    tallies = cluster.aggregates(Tally)

    async def add(name: str) -> None:
        async with tallies.edit(name) as tally:
            tally.added(1)
        await cluster.stream("jobs").append(("Added", {}))

    async def request(name: str) -> None:
        with await cluster.export_transaction("add") as exported:
            async with await cluster.join_transaction(exported.header, "add") as tx:
                await add(name)
            exported.receive(tx.vote)

    @cluster.participant("tally")
    class Tallies:
        async def add(self, name: str) -> None:
            await add(name)

    await cluster.host_services()
    async with cluster.transaction():
        service = cluster.service("tally")
        await asyncio.gather(request("a"), request("b"), service.add("c"), service.add("c"))
    assert [(await tallies.get(name)).total for name in "abc"] == [1, 1, 2]
    assert await cluster.stream("jobs").version() == 4


# -- versions, ids and aggregates


@in_one_thread
def test_a_callee_that_loses_a_race_makes_the_transaction_run_again(
    cluster: coordlib.Cluster, call_with: CallWith
) -> None:
    rivals = [append(cluster, "Rival")]
    versions = []

    def append_at_the_current_version() -> None:
        stream = cluster.stream("order")
        versions.append(stream.append(("Placed", {}), expected=stream.version()).version)

    def order() -> None:
        call_with(append_at_the_current_version)
        if rivals:
            outside(rivals.pop())

    with pytest.raises(coordlib.TransactionConflict, match="stream 'order' was changed"), cluster.transaction():
        order()
    rivals.append(append(cluster, "Rival"))
    cluster.transactional(order)()
    assert (versions, types_in(cluster)) == ([1, 2, 3], ["Rival", "Rival", "Placed"])


@in_one_thread
def test_the_commit_checks_the_other_streams_that_an_appending_callee_has_read(
    cluster: coordlib.Cluster, call_with: CallWith
) -> None:
    with pytest.raises(coordlib.TransactionConflict, match="stream 'stock'"), cluster.transaction():
        call_with(lambda: types_in(cluster, "stock") or append(cluster, "Placed")())
        outside(append(cluster, "SoldOut", "stock"))
    assert types_in(cluster) == []


@in_one_thread
def test_a_wrong_version_raises_in_the_callee(cluster: coordlib.Cluster, call_with: CallWith) -> None:
    def expect_too_much() -> None:
        with pytest.raises(VersionConflict):
            append(cluster, "Wrong", expected=3)()
        append(cluster, "Placed", expected=coordlib.NO_STREAM)()

    with cluster.transaction():
        call_with(expect_too_much)
    assert types_in(cluster) == ["Placed"]


@in_one_thread
def test_an_id_makes_a_callees_append_safe_to_repeat(cluster: coordlib.Cluster, call_with: CallWith) -> None:
    @cluster.transactional
    def order() -> None:
        call_with(append(cluster, "Placed", id=ID))
        outside(append(cluster, "Placed", id=ID))  # an earlier attempt arrives late

    order()
    with cluster.transaction():
        call_with(append(cluster, "Paid", id=UUID(int=2)))
    append(cluster, "Paid", id=UUID(int=2))()
    assert types_in(cluster) == ["Placed", "Paid"]


@in_one_thread
def test_a_callee_edits_an_aggregate_and_forgets_the_edits_of_an_abort(
    cluster: coordlib.Cluster, call_with: CallWith
) -> None:
    tallies = cluster.aggregates(Tally, snapshot_every=12)
    totals = []

    def add(amount: int) -> None:
        for _ in range(15):  # enough for a snapshot, and for a load to be cached
            with tallies.edit("a") as tally:
                tally.added(amount)
        totals.append(tallies.get("a").total)

    for amount in (1, 100, 2):
        with suppress(Undo), cluster.transaction():
            call_with(partial(add, amount))
            if amount == 100:
                raise Undo
    assert totals == [15, 1515, 45]
    assert cluster.aggregates(Tally).get("a").total == 45


@in_one_thread
def test_the_calls_of_one_service_see_each_others_events(
    cluster: coordlib.Cluster, route: Callable[[str], CallWith]
) -> None:
    seen = []
    with cluster.transaction():
        route("service")(append(cluster, "Placed", expected=0, id=ID))
        route("service")(append(cluster, "Placed", expected=0, id=ID))
        route("service")(append(cluster, "Paid", expected=1))
        route("service")(lambda: seen.extend(types_in(cluster)))
    assert seen == types_in(cluster) == ["Placed", "Paid"]


@in_one_thread
def test_a_rival_between_two_calls_of_a_service_causes_a_conflict(
    cluster: coordlib.Cluster, route: Callable[[str], CallWith]
) -> None:
    with pytest.raises(coordlib.TransactionConflict), cluster.transaction():
        route("service")(append(cluster, "Placed", expected=0))
        outside(append(cluster, "Rival"))
        route("service")(append(cluster, "Paid", expected=1))
    assert types_in(cluster) == ["Rival"]


# -- events that another party cannot see


@in_one_thread
def test_a_stream_may_be_read_before_another_party_appends_to_it(
    cluster: coordlib.Cluster, call_with: CallWith
) -> None:
    with cluster.transaction():
        append(cluster, "Placed", expected=0)()
        call_with(append(cluster, "Billed"))
    with cluster.transaction():
        call_with(append(cluster, "Paid", expected=cluster.stream("order").version()))
        append(cluster, "Sent")()
    assert types_in(cluster) == ["Placed", "Billed", "Paid", "Sent"]


@in_one_thread
@pytest.mark.parametrize("within", ["", "request", "another"])
@pytest.mark.parametrize("writer", ["request", "service", "request service"])
def test_no_party_commits_a_read_that_has_missed_the_events_of_another(
    cluster: coordlib.Cluster, route: Callable[[str], CallWith], within: str, writer: str
) -> None:
    read = partial(types_in, cluster)
    write = partial(route(writer), append(cluster, "Placed"))
    mistakes: dict[str, list[Step]] = {
        "its caller has then read that stream": [read, write, read],
        "has read stream 'order', without the events": [write, partial(route("request request"), read)],
        "cannot see the change that its caller has made": [append(cluster, "Own"), partial(route(writer), read)],
    }
    for message, steps in mistakes.items():
        with pytest.raises(coordlib.CoordError, match=message), cluster.transaction():
            route(within)(lambda steps=steps: [step() for step in steps])
    assert types_in(cluster) == []


@in_one_thread
def test_a_service_misses_only_the_events_that_came_before_its_read(
    cluster: coordlib.Cluster, route: Callable[[str], CallWith]
) -> None:
    with cluster.transaction():
        route("service")(append(cluster, "Listed", "cart", id=ID))
        route("another")(partial(types_in, cluster))
        route("service")(append(cluster, "Placed", id=ID))
    with pytest.raises(TransactionAborted, match="without the events"), cluster.transaction():
        route("service")(append(cluster, "Paid"))
        route("another")(partial(types_in, cluster))
    assert types_in(cluster) == ["Placed"]


@in_one_thread
def test_a_service_that_reads_its_stream_again_misses_the_events_of_others(
    cluster: coordlib.Cluster, route: Callable[[str], CallWith]
) -> None:
    with pytest.raises(TransactionAborted, match="without the events"), cluster.transaction():
        route("service")(append(cluster, "Placed", expected=0))
        route("request")(append(cluster, "Paid"))
        route("service")(partial(types_in, cluster))


@in_one_thread
def test_independent_calls_may_miss_events_but_cannot_share_a_version_or_an_id(
    cluster: coordlib.Cluster, route: Callable[[str], CallWith]
) -> None:
    request = route("request")
    for options, message in [({"expected": 0}, "with expected="), ({"id": ID}, "with the same id")]:
        with pytest.raises(TransactionAborted, match=message), cluster.transaction(), independent_calls():
            request(append(cluster, "Twice", **options))
            request(append(cluster, "Twice", **options))
    with cluster.transaction(), independent_calls():
        request(append(cluster, "Placed"))
        request(partial(types_in, cluster))
    assert types_in(cluster) == ["Placed"]


# -- work that is undone


@in_one_thread
def test_a_callees_savepoint_undoes_its_appends(cluster: coordlib.Cluster, call_with: CallWith) -> None:
    def append_and_undo() -> None:
        with suppress(Undo), cluster.current_transaction().savepoint():
            append(cluster, "Undone")()
            raise Undo

    with cluster.transaction():
        call_with(append_and_undo)
        call_with(append(cluster, "Placed"))
        call_with(append_and_undo)
    assert types_in(cluster) == ["Placed"]


@in_one_thread
def test_a_callers_savepoint_cannot_undo_a_call_that_has_appended(
    cluster: coordlib.Cluster, call_with: CallWith
) -> None:
    with (
        pytest.raises(TransactionAborted, match="could not undo"),
        cluster.transaction() as tx,
        suppress(Undo),
        tx.savepoint(),
    ):
        call_with(append(cluster, "Undone"))
        raise Undo
    assert types_in(cluster) == []


@in_one_thread
def test_a_call_that_fails_after_an_append_prevents_the_commit(cluster: coordlib.Cluster, call_with: CallWith) -> None:
    def append_and_fail() -> None:
        append(cluster, "Undone")()
        raise UsageError("out of stock")

    with (
        pytest.raises(TransactionAborted, match="out of stock"),
        cluster.transaction(),
        expecting(ServiceError),
        suppress(ServiceError),
    ):
        call_with(append_and_fail)
    assert types_in(cluster) == []


@in_one_thread
def test_a_failed_call_keeps_the_events_of_another_from_committing(cluster: coordlib.Cluster) -> None:
    with pytest.raises(TransactionAborted, match="out of stock"), cluster.transaction():
        call(cluster, lambda tx: append(cluster, "Undone")())
        call(cluster, lambda tx: tx.fail("out of stock"))
    assert types_in(cluster) == []


@in_one_thread
def test_a_request_that_is_delivered_twice_appends_once(cluster: coordlib.Cluster) -> None:
    aborted = []
    with cluster.transaction(), cluster.export_transaction("call") as exported:
        votes = []
        for name in ("Lost", "Placed", "Late"):
            with cluster.join_transaction(exported.header, "call") as tx:
                append(cluster, name)()
                tx.on_abort(partial(aborted.append, name))
            votes.append(tx.vote)
        exported.receive(votes[1])
    until(lambda: len(aborted) == 2)
    assert (types_in(cluster), sorted(aborted)) == (["Placed"], ["Late", "Lost"])


# -- refusals


@in_one_thread
def test_a_read_only_transaction_refuses_a_callees_events(cluster: coordlib.Cluster, call_with: CallWith) -> None:
    with (
        pytest.raises(TransactionRefused, match="has appended events despite read_only=True"),
        cluster.transaction(read_only=True),
    ):
        call_with(append(cluster, "Placed"))
    assert types_in(cluster) == []


@in_one_thread
def test_a_callee_refuses_to_append_for_a_caller_that_would_not_fetch_its_events(
    cluster: coordlib.Cluster, call_with: CallWith, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A caller of version 0.7.0 sends neither of these signs, and would commit the callee's rows without its events."""
    monkeypatch.setattr("coordlib.txn.exports.Header.takes_events", False)
    monkeypatch.setattr("coordlib.txn.remote_participant.TAKES_EVENTS", b"")
    with pytest.raises(TransactionAborted, match="upgrade the caller"), cluster.transaction():
        call_with(append(cluster, "Placed"))


@in_one_thread
def test_the_refusal_of_any_other_write_names_that_write(cluster: coordlib.Cluster) -> None:
    with cluster.lock("{events}lock") as grant:
        writes: dict[str, Step] = {
            "tried to change a key of map 'stock'": lambda: cluster.map("stock").put("secret", 1),
            "tried to change counter 'sold'": lambda: cluster.counter("sold").add(1),
            "cannot pass guard=": append(cluster, "Placed", guard=grant),
        }
        for message, write in writes.items():
            with pytest.raises(TransactionAborted, match=message), cluster.transaction():
                call(cluster, lambda tx, write=write: write())


@in_one_thread
@pytest.mark.parametrize(
    ("counts", "error", "message"),
    [([5], TransactionAborted, "more than one transaction can store"), ([3, 3], TransactionRefused, "bytes")],
)
def test_events_that_exceed_the_size_of_a_transaction_are_refused(
    cluster: coordlib.Cluster, counts: list[int], error: type[Exception], message: str
) -> None:
    def append_megabytes(count: int, tx: object) -> None:
        cluster.stream("order").append([("Scanned", {"page": bytes(1_000_000)})] * count)

    with pytest.raises(error, match=message), cluster.transaction():
        for count in counts:
            call(cluster, partial(append_megabytes, count))
    with cluster.transaction():
        call(cluster, partial(append_megabytes, 4))
    assert cluster.stream("order").version() == 4


@in_one_thread
@pytest.mark.refused_on("shards")
def test_a_callees_stream_needs_the_shard_tag_of_its_callers_maps(
    cluster: coordlib.Cluster, call_with: CallWith
) -> None:
    with cluster.transaction():
        cluster.map("orders")["first"] = 1
        call_with(append(cluster, "Placed"))


@in_one_thread
def test_the_decision_follows_a_callees_stream_to_its_shard(cluster: coordlib.Cluster, call_with: CallWith) -> None:
    for tag in "abcd":
        with cluster.lock(f"{{{tag}}}lock"), cluster.lock("other"), cluster.transaction():
            call_with(append(cluster, "Placed", f"{{{tag}}}order", expected=0))
        assert types_in(cluster, f"{{{tag}}}order") == ["Placed"]
