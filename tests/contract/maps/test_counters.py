"""Tests of replicated counters, inside and outside transactions."""

from __future__ import annotations

from typing import Any

import pytest

import coordlib
from coordlib.errors import LockLost, QuotaExceeded, TransactionConflict, UsageError
from tests.support.programs import in_threads


def test_concurrent_adds_are_not_lost_and_return_distinct_values(cluster: coordlib.Cluster) -> None:
    hits = cluster.counter("hits")
    values: list[int] = []

    def work() -> None:
        values.extend([cluster.counter("hits").add() for _ in range(20)])

    in_threads(4, work)
    assert sorted(values) == list(range(1, 81))
    assert hits.value() == 80
    assert hits.add(-80) == 0
    hits.set(7)
    assert hits.value() == 7


@pytest.mark.slow
def test_a_guard_protects_a_counter(cluster: coordlib.Cluster) -> None:
    hits = cluster.counter("hits")
    with cluster.lock("door") as grant:
        assert hits.add(guard=grant) == 1
    with pytest.raises(LockLost):
        hits.add(guard=grant)
    with pytest.raises(LockLost):
        hits.set(0, guard=grant)
    assert hits.value() == 1


def test_a_counter_accepts_only_64_bit_integers(cluster: coordlib.Cluster) -> None:
    hits = cluster.counter("hits")
    wrong: Any
    for wrong in [1.5, "1", None, True, 1 << 63, -(1 << 63) - 1]:
        with pytest.raises(UsageError, match="64-bit"):
            hits.add(wrong)
        with pytest.raises(UsageError, match="64-bit"):
            hits.set(wrong)
    hits.set((1 << 63) - 1)
    with pytest.raises(QuotaExceeded, match="64 bits"):
        hits.add()


def test_a_transaction_sees_its_own_changes_and_applies_them_at_commit(cluster: coordlib.Cluster) -> None:
    hits, misses = cluster.counter("hits"), cluster.counter("misses")
    hits.add(5)
    with cluster.transaction():
        assert hits.add(2) is None
        assert hits.value() == 7
        misses.set(10)
        misses.add()
        assert misses.value() == 11
    assert (hits.value(), misses.value()) == (7, 11)
    with pytest.raises(ZeroDivisionError), cluster.transaction():
        hits.set(0)
        raise ZeroDivisionError
    assert hits.value() == 7


def test_a_transaction_conflicts_on_a_counter_only_if_it_has_read_it(cluster: coordlib.Cluster) -> None:
    hits, seen = cluster.counter("hits"), cluster.map("seen")
    with cluster.transaction():
        hits.add()
        change_outside(cluster, 10)
    assert hits.value() == 11
    with pytest.raises(TransactionConflict), cluster.transaction():
        seen["hits"] = hits.value()
        change_outside(cluster, 10)
    assert "hits" not in seen


def test_a_transaction_reads_counters_and_maps_at_one_revision(cluster: coordlib.Cluster) -> None:
    hits, totals = cluster.counter("hits"), cluster.map("totals")
    totals["hits"] = 0
    with pytest.raises(TransactionConflict), cluster.transaction():
        assert totals["hits"] == 0
        in_threads(1, lambda: totals.put("hits", 1))
        hits.value()
    with pytest.raises(TransactionConflict), cluster.transaction():
        assert hits.value() == 0
        change_outside(cluster, 1)
        cluster.counter("other").value()


def change_outside(cluster: coordlib.Cluster, amount: int) -> None:
    """Add `amount` to the counter "hits" from another thread, outside the caller's transaction."""
    in_threads(1, lambda: cluster.counter("hits").add(amount))
