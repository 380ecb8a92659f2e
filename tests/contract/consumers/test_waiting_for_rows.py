"""Tests of events whose transaction has committed, but has not finished in its database."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import coordlib
from coordlib.txn.branches import Finish, PreparedBranch
from tests.support.resources import Store


class UnreachableStore(Store):
    is_reachable = False

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        if not self.is_reachable:
            raise ConnectionError("the database is down")
        return super().finish(branch, commit)


async def until_waiting(consumer: Any, gtid: bytes) -> None:
    async with asyncio.timeout(30):
        while consumer.waiting_for != gtid.hex():
            await asyncio.sleep(0.005)


async def test_events_wait_in_order_for_their_rows(
    cluster: coordlib.AsyncCluster, base: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordlib.txn.commit.GRACE_MS", 0)
    monkeypatch.setattr("coordlib.api.streams.gate.ROWS_MAX", 1)
    healthy, orders = cluster.resource(Store("healthy")), cluster.resource(UnreachableStore("orders"))
    stream, gtids = cluster.stream("order-{d}"), []
    for store in (healthy, orders, orders):
        async with cluster.transaction() as tx:
            await stream.append(("Placed", {}), metadata={"user": "eve"})
            (await tx.enlist(store)).append("row")
            gtids.append(tx.gtid)
    last = await stream.append(("Viewed", {}))
    async with cluster.subscribe(after=0, types=["Viewed"]) as unaffected:
        assert (await anext(unaffected)).version == 4

    seen: list[int] = []
    handlers = dict.fromkeys(["Placed", "Viewed"], lambda event: seen.append(event.version))
    consumers = cluster.consumer_group("mails", handlers), cluster.projection("view", handlers)
    for consumer in consumers:
        async with consumer:
            await until_waiting(consumer, gtids[1])
        assert consumer.waiting_for is None
    assert seen == [1, 1]

    async with cluster.subscribe(after=base) as subscription:
        first = await anext(subscription)
        waiting = asyncio.ensure_future(anext(subscription))
        await until_waiting(subscription, gtids[1])
        waiting.cancel()
        assert (first.metadata, subscription.position) == ({"user": "eve"}, first.position)
        orders.is_reachable = True
        assert [(await anext(subscription)).version for _ in range(3)] == [2, 3, 4]
        assert orders.rows == ["row", "row"]

    for consumer in consumers:
        async with consumer:
            assert await consumer.wait(last.position)
    assert seen == [1, 1, 2, 3, 4, 2, 3, 4]
