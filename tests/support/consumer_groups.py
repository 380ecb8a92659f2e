"""Helpers for the tests of the consumer group "mails"."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

import coordlib
from coordlib.api.consumers.group_worker import GroupWorker


def pay(cluster: coordlib.Cluster, *orders: int) -> int:
    """Append a "Paid" event to the stream of each order, and return the highest position."""
    return max(cluster.stream(f"order-{order}").append(("Paid", {})).position for order in orders)


class ManualWorker:
    """
    A consumer group worker that the test drives step by step.

    The position of each event that the worker has processed is recorded in `handled`.
    """

    def __init__(
        self,
        cluster: coordlib.Cluster,
        name: str,
        call: Callable[[Any], object] = id,
        types: Any = ("Paid",),
        **options: Any,
    ) -> None:
        def handle(event: coordlib.Event) -> None:
            call(event)
            self.handled.append(event.position)

        self.handled: list[int] = []
        self.group = cluster.consumer_group("mails", dict.fromkeys(types, handle), **options)
        self.worker = GroupWorker(self.group._spec, name, self.group._warn)
        self.run = self.group._node.run

    def share(self) -> list[str]:
        """Rebalance the partitions once, and return those that this worker now owns."""
        return self.run(self.worker._rebalance_gen())

    def until(self, is_done: Callable[[], object]) -> None:
        for _ in range(30):
            self.run(self.worker.round_gen())
            if is_done():
                return
        pytest.fail("the worker makes no progress")

    def lose_ephemeral_key(self) -> None:
        """Simulate an expired session by deleting the worker's membership key without notifying the worker."""
        self.run(self.group._keys.claims.write_gen({self.worker._claims.name: None}))
