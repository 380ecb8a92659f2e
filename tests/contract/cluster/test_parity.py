"""`Cluster` and `AsyncCluster` have the same operations with the same arguments."""

from __future__ import annotations

import inspect
from typing import Any

import pytest

import coordlib

# Operators of `MutableMapping` are methods of `AsyncMap`.
ONLY_ASYNC_MAP = {"contains", "size"}


def operations(cls: type[Any]) -> dict[str, Any]:
    return {
        name: value for name, value in inspect.getmembers(cls, inspect.isroutine) if not name.startswith("_")
    }


@pytest.mark.parametrize(
    ("plain", "asynchronous", "only_asynchronous"),
    [
        (coordlib.Cluster, coordlib.AsyncCluster, set()),
        (coordlib.Map, coordlib.AsyncMap, ONLY_ASYNC_MAP),
        (coordlib.EventualMap, coordlib.AsyncEventualMap, set()),
        (coordlib.PastMap, coordlib.AsyncPastMap, ONLY_ASYNC_MAP),
        (coordlib.Lock, coordlib.AsyncLock, set()),
        (coordlib.RLock, coordlib.AsyncRLock, set()),
        (coordlib.RWLock, coordlib.AsyncRWLock, set()),
        (coordlib.Semaphore, coordlib.AsyncSemaphore, set()),
        (coordlib.Service, coordlib.AsyncService, set()),
        (coordlib.Batch, coordlib.AsyncBatch, set()),
        (coordlib.Transaction, coordlib.AsyncTransaction, set()),
        (coordlib.Ids, coordlib.AsyncIds, set()),
        (coordlib.Group, coordlib.AsyncGroup, set()),
        (coordlib.Members, coordlib.AsyncMembers, set()),
        (coordlib.Election, coordlib.AsyncElection, set()),
        (coordlib.Barrier, coordlib.AsyncBarrier, set()),
        (coordlib.Latch, coordlib.AsyncLatch, set()),
        (coordlib.Counter, coordlib.AsyncCounter, set()),
        (coordlib.Stream, coordlib.AsyncStream, set()),
        (coordlib.Subscription, coordlib.AsyncSubscription, set()),
        (coordlib.ConsumerGroup, coordlib.AsyncConsumerGroup, set()),
        (coordlib.Aggregates, coordlib.AsyncAggregates, set()),
        (coordlib.Projection, coordlib.AsyncProjection, set()),
    ],
)
def test_both_clusters_have_the_same_operations(
    plain: type[Any], asynchronous: type[Any], only_asynchronous: set[str]
) -> None:
    """The same names, parameters and defaults."""
    ours, theirs = operations(plain), operations(asynchronous)
    assert set(theirs) - only_asynchronous == set(ours)
    for name, function in ours.items():
        parameters = list(inspect.signature(function).parameters.values())
        others = list(inspect.signature(theirs[name]).parameters.values())
        assert [(p.name, p.kind, p.default) for p in parameters] == [
            (p.name, p.kind, p.default) for p in others
        ], name


def test_connect_and_connect_async_take_the_same_arguments() -> None:
    ours = inspect.signature(coordlib.connect).parameters
    assert ours == inspect.signature(coordlib.connect_async).parameters
