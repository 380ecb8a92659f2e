"""Tests of keys with a ttl, ephemeral keys, and `add`."""

from __future__ import annotations

import time
from contextlib import nullcontext

import pytest

import coordlib
from coordlib import ABSENT, Put
from tests.support.clusters import client_of


def test_a_key_expires_after_its_ttl_and_a_watch_sees_it(cluster: coordlib.Cluster) -> None:
    leases = cluster.map("leases")
    with leases.watch("a", since=leases.revision()) as watch:
        begin = time.monotonic()
        leases.put("a", 1, ttl=0.3)
        leases.put("b", 1, ttl=60, ephemeral=True)
        assert leases.insert("c", 1, ttl=0.3)
        with pytest.raises(coordlib.KeyExists):
            leases.insert("b", 2, ttl=60)
        assert [next(watch).value, next(watch).value] == [1, ABSENT]
        assert time.monotonic() - begin >= 0.29
    leases.wait_for("c", ABSENT, timeout=5)
    assert leases == {"b": 1}


def test_add_increments_integers_and_refuses_other_values(cluster: coordlib.Cluster) -> None:
    hits = cluster.map("hits")
    assert (hits.add("a"), hits.add("a", 5), hits["a"]) == (1, 6, 6)
    with cluster.transaction():
        assert (hits.add("a"), hits.add("b", -1)) == (7, -1)
    assert hits == {"a": 7, "b": -1}
    hits["text"] = "1"
    for key, amount in (("text", 1), ("a", 1 << 63), ("a", True)):
        with pytest.raises(coordlib.UsageError):
            hits.add(key, amount)
    with cluster.transaction(), pytest.raises(coordlib.UsageError, match="not an int"):
        hits.add("text")


def write_each_way(keys: coordlib.Map[str, int], ttl: float) -> None:
    keys.put("put", 1, ttl=ttl)
    keys.insert("insert", 1, ttl=ttl)
    keys.add("add", ttl=ttl)
    keys.setdefault("setdefault", 1, ttl=ttl)
    keys.update({"update": 1}, ttl=ttl)
    assert keys.compare_and_set("compare_and_set", ABSENT, 1, ttl=ttl)


@pytest.mark.slow
@pytest.mark.parametrize("is_in_transaction", [False, True])
def test_every_kind_of_write_accepts_a_ttl(cluster: coordlib.Cluster, is_in_transaction: bool) -> None:
    keys = cluster.map("keys")
    with cluster.transaction() if is_in_transaction else nullcontext():
        write_each_way(keys, 0.05)
    cluster.compare().then(Put(keys, "batch", 1, ttl=0.05)).commit()
    keys.wait_for("batch", ABSENT, timeout=60)  # keys expire in the order of their deadlines
    assert keys.snapshot() == {}


@pytest.mark.parametrize("is_in_transaction", [False, True])
def test_add_gives_a_ttl_only_to_a_key_without_one(cluster: coordlib.Cluster, is_in_transaction: bool) -> None:
    hits = cluster.map("hits")
    hits.update({"before": 0, "replaced": 0}, ttl=3600)
    hits["lasting"] = 0
    with cluster.transaction() if is_in_transaction else nullcontext():
        hits.put("within", 0, ttl=3600)
        hits["replaced"] = 0
        hits.add("before")
        for key in ("before", "within", "replaced", "lasting"):
            hits.add(key, ttl=0.05)
    for key in ("replaced", "lasting"):
        hits.wait_for(key, ABSENT, timeout=60)
    assert hits.snapshot() == {"before": 2, "within": 1}


def test_invalid_uses_of_a_ttl_are_refused(cluster: coordlib.Cluster) -> None:
    keys = cluster.map("keys")
    with cluster.transaction(), pytest.raises(coordlib.UsageError, match="does not work in a transaction"):
        keys.put("a", 1, ephemeral=True)
    with pytest.raises(coordlib.UsageError, match="ttl"):
        keys.put("a", 1, ttl=0)
    with pytest.raises(coordlib.UsageError, match="meant as a key"):
        keys.update(name="ada", ttl=60)
    assert keys.snapshot() == {}


def test_an_ephemeral_key_is_deleted_when_its_owner_closes_the_cluster() -> None:
    with coordlib.local() as two, client_of(two, session_ttl=600) as one:
        one.map("workers").put("one", 1, ephemeral=True)
        workers = two.map("workers")
        workers.put("two", 2, ephemeral=True)
        assert workers == {"one": 1, "two": 2}
        one.close()
        workers.wait_for("one", ABSENT, timeout=60)
        assert workers == {"two": 2}
