"""A call is refused if its callee has read a key, counter or stream that the transaction had already changed."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from typing import Any

import pytest

import coordlib
from coordlib.api.transactions.calls.sealing import read_vote
from coordlib.contrib.web import expecting, independent_calls
from coordlib.errors import ServiceError, TransactionAborted
from tests.support.services import call

pytestmark = [
    pytest.mark.usefixtures("long_commit_timeouts"),
    pytest.mark.threads_only("the callee uses the caller's cluster object in the same thread"),
]

Step = Callable[[coordlib.Cluster], object]
CallWith = Callable[[Step], None]


def set_price(cluster: coordlib.Cluster) -> None:
    cluster.map("{a}prices")["tea"] = 80


def read_price(cluster: coordlib.Cluster) -> object:
    return cluster.map("{a}prices").get("tea")


def read_many_keys(cluster: coordlib.Cluster) -> None:
    cluster.map("{a}stock").get_many(range(5000))
    cluster.map("{a}prices").get("milk")


# The caller's change, and a read that misses it.
STALE: dict[str, tuple[Step, Step]] = {
    "key": (set_price, read_price),
    "missing key": (lambda c: c.map("{a}prices").put("new", 1), lambda c: "new" in c.map("{a}prices")),
    "deleted key": (lambda c: c.map("{a}prices").pop("tea"), read_price),
    "cleared map": (lambda c: c.map("{a}prices").clear(), read_price),
    "scan": (set_price, lambda c: c.map("{a}prices").snapshot()),
    "length": (set_price, lambda c: len(c.map("{a}prices"))),
    "one of many keys": (lambda c: c.map("{a}stock").put(4999, 1), read_many_keys),
    "counter": (lambda c: c.counter("{a}sold").add(1), lambda c: c.counter("{a}sold").value()),
    "stream": (lambda c: c.stream("{a}order").append(("Placed", {})), lambda c: list(c.stream("{a}order").read())),
}
HARMLESS: dict[str, tuple[Step, Step]] = {
    "other key": (set_price, lambda c: c.map("{a}prices").get("milk")),
    "other map": (set_price, lambda c: c.map("{a}stock").snapshot()),
    "many keys of another map": (set_price, read_many_keys),
    "counter of the same name": (set_price, lambda c: c.counter("{a}prices").value()),
    "other stream": (lambda c: c.stream("{a}order").append(("Placed", {})), lambda c: list(c.stream("{a}cart").read())),
}


@pytest.fixture(params=["request", "service", "request request", "request service", "service request"])
def call_with(cluster: coordlib.Cluster, request: pytest.FixtureRequest) -> CallWith:
    """Return a function that runs a step at the end of a chain of callees."""
    handlers: list[Callable[[], None]] = []

    @cluster.participant("billing")
    class Billing:
        def run(self) -> None:
            handlers.pop()()

    def run(chain: list[str], step: Step) -> None:
        if not chain:
            step(cluster)
        elif chain[0] == "request":
            call(cluster, lambda tx: run(chain[1:], step))
        else:
            handlers.append(lambda: run(chain[1:], step))
            cluster.service("billing").run()

    cluster.host_services()
    cluster.map("{a}prices")["tea"] = 100
    return lambda step: run(request.param.split(), step)


def test_a_stale_read_aborts_even_if_its_error_is_caught(cluster: coordlib.Cluster, call_with: CallWith) -> None:
    for change, read in STALE.values():
        with pytest.raises(TransactionAborted, match="cannot see the change"), cluster.transaction():
            change(cluster)
            with pytest.raises(TransactionAborted, match=r"has read .*'\{a\}\w+'.*independent_calls"):
                call_with(read)
    assert cluster.map("{a}prices").snapshot() == {"tea": 100}


def test_a_read_of_something_else_is_accepted(cluster: coordlib.Cluster, call_with: CallWith) -> None:
    for change, read in HARMLESS.values():
        with cluster.transaction():
            change(cluster)
            call_with(read)


def test_a_change_counts_only_if_it_is_pending_at_the_call(cluster: coordlib.Cluster, call_with: CallWith) -> None:
    with cluster.transaction() as tx:
        cluster.map("{a}prices")["milk"] = 1
        with suppress(KeyError), tx.savepoint():
            set_price(cluster)
            raise KeyError
        call_with(read_price)
        set_price(cluster)
        call_with(lambda cluster: None)  # a hosted service must not report its first call's read again
    assert read_price(cluster) == 80


def test_independent_calls_may_read_the_old_value(cluster: coordlib.Cluster, call_with: CallWith) -> None:
    with cluster.transaction(), independent_calls():
        set_price(cluster)
        call_with(read_price)
    assert read_price(cluster) == 80


def test_the_read_of_a_failed_request_counts_even_if_the_failure_is_expected(cluster: coordlib.Cluster) -> None:
    with pytest.raises(TransactionAborted, match="has read"), cluster.transaction(), expecting(ServiceError):
        set_price(cluster)
        call(cluster, lambda tx: tx.fail(f"the price is {read_price(cluster)}"))


def vote_of(cluster: coordlib.Cluster, handler: Callable[[Any], object]) -> tuple[str, Any]:
    """Call `handler`, and return its vote as text and decoded."""

    def serve() -> str:
        with cluster.join_transaction(exported.header, "call") as tx:
            handler(tx)
        return tx.vote

    with cluster.export_transaction("call") as exported, expecting(ServiceError):
        vote = Context().run(serve)
        exported.receive(vote)
    return vote, read_vote(cluster._node, vote, exported.header)


def test_a_vote_lists_reads_only_if_they_matter_and_differently_in_each_transaction(cluster: coordlib.Cluster) -> None:
    reports = []
    for _ in range(2):
        with cluster.transaction():
            assert not vote_of(cluster, lambda tx: read_price(cluster))[1].databases_read
            cluster.map("{a}prices")["milk"] = 1
            reports.append(vote_of(cluster, lambda tx: read_price(cluster))[1].databases_read)
    assert reports[0] != reports[1]


@pytest.mark.parametrize("size_bytes", [512, 513, 514, 515, 3072])
def test_neither_many_reads_nor_a_long_failure_overflow_a_vote(cluster: coordlib.Cluster, size_bytes: int) -> None:
    def handler(tx: Any) -> None:
        tx.limit_vote(size_bytes)
        for number in range(25):
            cluster.map(f"{{a}}stock-{number}").get_many(range(number))
        tx.fail("x" * 5000)

    with cluster.transaction():
        cluster.counter("{a}sold").add(1)
        vote, _ = vote_of(cluster, handler)
    assert len(vote) <= size_bytes
