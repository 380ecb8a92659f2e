"""Tests of conditional batches, which check conditions and write to maps in one atomic step."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

import coordlib
from coordlib import ABSENT, Delete, Equals, Put, Unchanged
from coordlib.cbor import encode
from coordlib.errors import LockLost, QuotaExceeded, UsageError
from coordlib.machine.transaction_replies import TxStatus
from coordlib.types import BatchResult, Revision
from tests.support.clusters import entries, settled_entries


def test_all_writes_of_a_batch_are_one_entry(cluster: coordlib.Cluster) -> None:
    stock, orders = cluster.map("stock"), cluster.map("orders")
    stock["sku"] = 3
    stock["old"] = 1
    before = settled_entries(cluster)
    result = (
        cluster.compare(Equals(stock, "sku", 3), Equals(orders, "o-1", ABSENT))
        .then(Put(stock, "sku", 2), Delete(stock, "old"), Put(orders, "o-1", {"sku": "sku"}))
        .otherwise(Put(orders, "missed", True))
        .commit()
    )
    assert result == BatchResult(True, Revision(before + 1), None)
    assert result
    assert entries(cluster) == before + 1
    assert (stock.snapshot(), orders.snapshot()) == ({"sku": 2}, {"o-1": {"sku": "sku"}})
    found = orders.get_versioned("o-1")
    assert found is not None
    assert found.mod_revision == result.revision


def test_a_failed_condition_selects_the_otherwise_writes(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    stock["sku"] = 3
    batch = cluster.compare(Equals(stock, "sku", 3), Equals(stock, "sku", 4)).then(Put(stock, "sku", 5))
    result = batch.commit()
    assert (result.succeeded, result.failed) == (False, 1)
    assert not result
    assert stock["sku"] == 3
    assert not batch.otherwise(Put(stock, "sku", 4)).commit()
    assert stock["sku"] == 4
    assert batch.commit().failed == 0  # a batch is immutable, and can be committed again
    assert stock["sku"] == 4


def test_unchanged_detects_a_write_even_if_the_value_is_the_same(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    revision = stock.put("sku", 3)
    assert cluster.compare(Unchanged(stock, "sku", revision)).then(Put(stock, "n", 1)).commit()
    stock["sku"] = 3
    assert not cluster.compare(Unchanged(stock, "sku", revision)).then(Put(stock, "n", 2)).commit()
    assert cluster.compare(Unchanged(stock, "none", 0)).then(Put(stock, "none", ABSENT)).commit()
    assert stock.snapshot() == {"sku": 3, "n": 1}


def test_a_batch_without_conditions_writes_to_many_maps(cluster: coordlib.Cluster) -> None:
    stock, orders = cluster.map("stock"), cluster.map("orders")
    batch = cluster.compare().then(Put(stock, "a", 1), Put(orders, "b", 2))
    assert batch.then(Put(stock, "a", 3)).commit().succeeded
    assert (stock["a"], orders["b"]) == (3, 2)


def test_conditions_without_writes_add_no_log_entry(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    stock.update(a=1, b=2)
    before = settled_entries(cluster)
    assert cluster.compare(Equals(stock, "a", 1), Equals(stock, "b", 2)).commit() == (True, before, None)
    assert cluster.compare(Equals(stock, "a", 1), Equals(stock, "b", 1)).commit() == (False, before, 1)
    assert entries(cluster) == before


def test_a_lost_guard_refuses_the_whole_batch(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    lock = cluster.lock("l")
    grant = lock.acquire()
    assert grant
    batch = cluster.compare(Equals(stock, "a", ABSENT)).then(Put(stock, "a", 1)).otherwise(Put(stock, "b", 1))
    assert batch.guard(grant).commit()
    lock.release()
    with pytest.raises(LockLost):
        batch.guard(grant).commit()
    assert stock.snapshot() == {"a": 1}


def test_invalid_batches_are_refused_before_they_are_sent(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    with coordlib.local() as other, pytest.raises(UsageError, match="its own cluster object"):
        cluster.compare(Equals(other.map("stock"), "a", 1))
    with pytest.raises(UsageError, match="condition"):
        cluster.compare(Put(stock, "a", 1))  # type: ignore[arg-type]
    with pytest.raises(UsageError, match="write"):
        cluster.compare().then(Equals(stock, "a", 1))  # type: ignore[arg-type]
    with pytest.raises(UsageError, match="object"):
        cluster.compare().then(Put(stock, "a", object()))
    with pytest.raises(UsageError, match="revision"):
        cluster.compare(Unchanged(stock, "a", -1))
    with pytest.raises(UsageError, match="map"):
        cluster.compare(Equals("stock", "a", 1))  # type: ignore[arg-type]
    many = [Put(stock, number, 1) for number in range(5000)]
    with pytest.raises(UsageError, match="tx_writes_max"):
        cluster.compare().then(*many).commit()
    with cluster.transaction(), pytest.raises(UsageError, match="transaction"):
        cluster.compare().then(Put(stock, "a", 1)).commit()
    assert len(stock) == 0


def test_a_quota_exceeded_at_apply_time_is_an_error(cluster: coordlib.Cluster) -> None:
    """A batch can pass the leader's quota check, and still exceed the quota by the time it is applied."""
    operation = cluster.compare().then(Put(cluster.map("stock"), "a", 1))._commit_gen()
    next(operation)
    with pytest.raises(QuotaExceeded, match="nothing was written"):
        operation.send(encode((0, TxStatus.ABORTED.value, "quota", 7, 0, -1)))


def test_only_one_of_several_concurrent_identical_batches_succeeds(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    batch = cluster.compare(Equals(stock, "a", ABSENT)).then(Put(stock, "a", 1))
    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(lambda _: batch.commit().succeeded, range(8))) == 1
    assert stock["a"] == 1
    assert "1 conditions, 1 writes" in repr(batch)
