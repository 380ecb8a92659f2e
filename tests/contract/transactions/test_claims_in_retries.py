"""An automatic retry never uses up a lease or a `once_per` period: the claim is refused where a retry is possible."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from contextvars import Context, copy_context
from functools import partial

import pytest

import coordlib
from coordlib.errors import TransactionAborted, TransactionRefused, UsageError

Claim = Callable[[], object]

threads_only = pytest.mark.threads_only("test_operations_table.py tries the same claims with asyncio")


@pytest.fixture(params=["lease", "once_per"])
def claim(cluster: coordlib.Cluster, request: pytest.FixtureRequest) -> Claim:
    if request.param == "lease":
        return partial(cluster.lease("a").acquire, ttl=600)
    return partial(cluster.once_per, "a", 600)


def within(block: AbstractContextManager[object], claim: Claim) -> object:
    with block:
        return claim()


def in_pool(claim: Claim) -> object:
    with ThreadPoolExecutor() as pool:
        return pool.submit(claim).result()


PLACES: dict[str, Callable[[coordlib.Cluster, Claim], object]] = {
    "directly": lambda _, claim: claim(),
    "block": lambda c, claim: within(c.transaction(), claim),
    "decorator": lambda c, claim: c.transactional(retries=0)(claim)(),
    "new block": lambda c, claim: within(c.transaction(propagation="requires_new"), claim),
    "new decorator": lambda c, claim: c.transactional(retries=0, propagation="requires_new")(claim)(),
    "before_commit": lambda c, claim: c.current_transaction().before_commit(claim),
    "pool": lambda _, claim: in_pool(claim),
    "pool with context": lambda _, claim: in_pool(partial(copy_context().run, claim)),
    "pool in new block": lambda c, claim: within(c.transaction(propagation="requires_new"), partial(in_pool, claim)),
}


@threads_only
@pytest.mark.parametrize("place", PLACES)
def test_a_claim_is_refused_anywhere_in_a_retried_function(cluster: coordlib.Cluster, claim: Claim, place: str) -> None:
    with pytest.raises(TransactionRefused, match=r"on_commit\(\).*independent\(\)") as caught:
        cluster.transactional(PLACES[place])(cluster, claim)
    assert caught.value.reason == "needs-commit"
    assert claim()


@threads_only
def test_a_swallowed_refusal_still_aborts_the_transaction(cluster: coordlib.Cluster, claim: Claim) -> None:
    with pytest.raises(TransactionAborted, match="may retry"):
        cluster.transactional(retries=1)(within)(suppress(UsageError), claim)


@threads_only
def test_a_function_without_retries_can_claim(cluster: coordlib.Cluster, claim: Claim) -> None:
    assert cluster.transactional(retries=0)(claim)()


@threads_only
def test_a_function_in_a_block_can_claim_unless_it_retries_on_its_own(cluster: coordlib.Cluster, claim: Claim) -> None:
    with cluster.transaction():
        with pytest.raises(TransactionRefused):
            cluster.transactional(propagation="requires_new")(claim)()
        assert cluster.transactional(claim)()


@threads_only
@pytest.mark.parametrize(("way", "expected"), [("on_commit", [True]), ("independent", [True, False])])
def test_the_remedies_work_in_a_retry(cluster: coordlib.Cluster, claim: Claim, way: str, expected: list[bool]) -> None:
    stock = cluster.map("stock")
    results: list[bool] = []
    remedy = cluster.on_commit if way == "on_commit" else partial(within, coordlib.independent())

    @cluster.transactional
    def order() -> None:
        remedy(lambda: results.append(bool(claim())))
        if stock.add("apples") == 1:
            with coordlib.independent():
                stock["apples"] = 10

    order()
    assert stock["apples"] == 11
    assert results == expected


async def test_a_task_that_outlives_its_attempt_can_claim_only_after_a_commit(cluster: coordlib.AsyncCluster) -> None:
    stock = cluster.map("stock")
    has_returned = asyncio.Event()
    tasks = []

    async def claim_later() -> bool:
        await has_returned.wait()
        return await cluster.once_per("a", 600)

    @cluster.transactional
    async def order() -> None:
        tasks.append(asyncio.create_task(claim_later()))
        if await stock.add("apples") == 1:
            with coordlib.independent():
                await stock.put("apples", 10)

    await order()
    has_returned.set()
    aborted, committed = await asyncio.gather(*tasks, return_exceptions=True)
    assert isinstance(aborted, UsageError)
    assert committed is True


def call_service(cluster: coordlib.Cluster, handler: Callable[[], object]) -> None:
    @cluster.participant("loyalty")
    class Loyalty:
        def visit(self) -> None:
            handler()

    cluster.host_services()
    cluster.service("loyalty").visit()


def call_over_http(cluster: coordlib.Cluster, handler: Callable[[], object]) -> None:
    def serve(header: str) -> str:
        with cluster.join_transaction(header, "visit") as transaction:
            handler()
        return transaction.vote

    with cluster.export_transaction("visit") as call:
        call.receive(Context().run(serve, call.header))


@threads_only
@pytest.mark.parametrize("place", ["directly", "new block"])
@pytest.mark.parametrize("call", [call_service, call_over_http])
def test_a_callee_cannot_claim(cluster: coordlib.Cluster, claim: Claim, call: Callable[..., None], place: str) -> None:
    errors = []

    def handler() -> None:
        try:
            PLACES[place](cluster, claim)
        except TransactionRefused as error:
            errors.append(str(error))

    with suppress(TransactionAborted), cluster.transaction():
        call(cluster, handler)
    assert ["its caller may retry" in error for error in errors] == [True]
    assert claim()


@threads_only
@pytest.mark.parametrize("call", [call_service, call_over_http])
def test_a_callee_can_claim_independently(cluster: coordlib.Cluster, claim: Claim, call: Callable[..., None]) -> None:
    with cluster.transaction():
        call(cluster, lambda: within(coordlib.independent(), claim))
    assert not claim()
