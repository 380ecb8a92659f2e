"""Check that `Cluster` and `AsyncCluster` have the same operations with the same arguments."""

from __future__ import annotations

import inspect
from typing import Any

import pytest

import coordlib
import coordlib.types
from tests.support.completeness import check_complete

# `in` and `len()` cannot be awaited, so the async maps provide methods instead.
ONLY_ASYNC_MAP = {"contains", "size"}


def operations(cls: type[Any]) -> dict[str, Any]:
    return {name: value for name, value in inspect.getmembers(cls, inspect.isroutine) if not name.startswith("_")}


@pytest.mark.parametrize(
    ("plain", "asynchronous", "only_asynchronous"),
    [
        (coordlib.Cluster, coordlib.AsyncCluster, set()),
        (coordlib.Map, coordlib.AsyncMap, ONLY_ASYNC_MAP),
        (coordlib.types.EventualMap, coordlib.types.AsyncEventualMap, set()),
        (coordlib.types.PastMap, coordlib.types.AsyncPastMap, ONLY_ASYNC_MAP),
        (coordlib.Lock, coordlib.AsyncLock, set()),
        (coordlib.types.RLock, coordlib.types.AsyncRLock, set()),
        (coordlib.types.RWLock, coordlib.types.AsyncRWLock, set()),
        (coordlib.types.Semaphore, coordlib.types.AsyncSemaphore, set()),
        (coordlib.types.Service, coordlib.types.AsyncService, set()),
        (coordlib.types.Batch, coordlib.types.AsyncBatch, set()),
        (coordlib.Transaction, coordlib.AsyncTransaction, set()),
        (coordlib.Ids, coordlib.AsyncIds, set()),
        (coordlib.types.Group, coordlib.types.AsyncGroup, set()),
        (coordlib.types.Admin, coordlib.types.AsyncAdmin, set()),
        (coordlib.types.Members, coordlib.types.AsyncMembers, set()),
        (coordlib.types.Election, coordlib.types.AsyncElection, set()),
        (coordlib.types.Barrier, coordlib.types.AsyncBarrier, set()),
        (coordlib.types.Latch, coordlib.types.AsyncLatch, set()),
        (coordlib.types.Counter, coordlib.types.AsyncCounter, set()),
        (coordlib.Stream, coordlib.AsyncStream, set()),
        (coordlib.types.Subscription, coordlib.types.AsyncSubscription, set()),
        (coordlib.types.ConsumerGroup, coordlib.types.AsyncConsumerGroup, set()),
        (coordlib.types.Aggregates, coordlib.types.AsyncAggregates, set()),
        (coordlib.types.Projection, coordlib.types.AsyncProjection, set()),
    ],
)
def test_sync_and_async_classes_have_the_same_methods_and_parameters(
    plain: type[Any], asynchronous: type[Any], only_asynchronous: set[str]
) -> None:
    ours, theirs = operations(plain), operations(asynchronous)
    check_complete(required=ours, listed=set(theirs) - only_asynchronous, where=f"the class {asynchronous.__name__}")
    for name, function in ours.items():
        parameters = list(inspect.signature(function).parameters.values())
        others = list(inspect.signature(theirs[name]).parameters.values())
        assert [(p.name, p.kind, p.default) for p in parameters] == [(p.name, p.kind, p.default) for p in others], name


def test_connect_and_connect_async_take_the_same_arguments() -> None:
    ours = inspect.signature(coordlib.connect).parameters
    assert ours == inspect.signature(coordlib.connect_async).parameters
