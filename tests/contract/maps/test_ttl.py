"""Keys with a ttl, ephemeral keys, and `add`."""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

import coordlib
from coordlib import ABSENT
from tests.clusters import Trio


def test_a_key_with_a_ttl_ends(cluster: coordlib.Cluster) -> None:
    """Not before its time, and although nobody asks. A watch sees it."""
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


def test_add(cluster: coordlib.Cluster) -> None:
    """Also in a transaction. Only an int can be added to."""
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


def test_a_transaction_sets_no_keys_that_end(cluster: coordlib.Cluster) -> None:
    with cluster.transaction(), pytest.raises(coordlib.UsageError, match="does not work in a transaction"):
        cluster.map("m").put("a", 1, ttl=1)
    with pytest.raises(coordlib.UsageError, match="ttl"):
        cluster.map("m").put("a", 1, ttl=0)


def test_an_ephemeral_key_ends_with_its_process(make_trio: Callable[..., Trio]) -> None:
    """When it closes the cluster, long before its session would expire."""
    trio = make_trio(session_ttl=600)
    one, two = trio.nodes["n1"], trio.nodes["n2"]
    one.map("workers").put("one", 1, ephemeral=True)
    workers = two.map("workers")
    workers.put("two", 2, ephemeral=True)
    assert workers == {"one": 1, "two": 2}
    one.close()
    workers.wait_for("one", ABSENT, timeout=60)
    assert workers == {"two": 2}
