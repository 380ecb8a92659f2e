"""The cache backend for Django. Django does not ship its own tests of caches."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import pytest

import coordlib
from coordlib.contrib.django import Cache
from coordlib.testing import Simulation


def cache_on(cluster: object, **settings: Any) -> Cache:
    return Cache("", {"OPTIONS": {"cluster": cluster}, **settings})


def test_values_keep_their_types(cluster: coordlib.Cluster) -> None:
    cache = cache_on(cluster)
    values = {"none": None, "true": True, "zero": 0, "huge": 1 << 70, "bytes": b"", "set": {1.5}}
    cache.set_many(values)
    assert repr(cache.get_many([*values, "missing"])) == repr(values)
    assert (cache.add("none", 1), cache.add("none", 1, version=2)) == (False, True)
    assert (cache.delete("zero"), cache.delete("zero")) == (True, False)
    cache.clear()
    assert cache.get("true", "gone") == "gone"


def test_incr_is_atomic_and_creates_no_key(cluster: coordlib.Cluster) -> None:
    cache = cache_on(cluster)
    with pytest.raises(ValueError, match="not in the cache"):
        cache.incr("hits")
    assert cache.add("hits", 0)

    async def count() -> None:
        await asyncio.gather(*[cache.aincr("hits") for _ in range(10)])

    asyncio.run(count())
    assert cache.decr("hits", 3) == 7


def test_keys_end_at_their_timeouts() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        cache = cache_on(cluster, TIMEOUT=2)
        keys = ["counted", "longer", "for-ever", "set-0", "touch-0"]
        cache.set_many(dict.fromkeys(keys, 1))
        cache.incr("counted")
        cache.set("set-0", 1, 0)
        assert cache.touch("longer", 6) and cache.touch("for-ever", None) and cache.touch("touch-0", 0)
        assert cache.add("set-0", 1, 0) and not cache.touch("set-0")
        for first in range(3):
            assert list(cache.get_many(keys)) == keys[first:3]
            time.sleep(4)

    with Simulation(seed=1, members=1) as sim:
        app = sim.start("n1", main)
        sim.run_until(lambda: app.is_done, seconds=20)


def test_the_cache_is_no_part_of_a_transaction(cluster: coordlib.Cluster) -> None:
    with pytest.raises(ZeroDivisionError), cluster.transaction():
        cache_on(cluster).set("k", 1)
        raise ZeroDivisionError
    assert cache_on(cluster).get("k") == 1


def test_locks_are_shared_within_a_prefix(cluster: coordlib.Cluster) -> None:
    with cache_on(cluster).lock("k", timeout=1):
        assert cache_on(cluster).lock("k").locked()
        assert not cache_on(cluster, KEY_PREFIX="other").lock("k").locked()


@pytest.mark.parametrize("setting", ["no.such:cluster", "os:path", coordlib.AsyncCluster.local()])
def test_a_wrong_cluster_is_refused(setting: object) -> None:
    with pytest.raises(coordlib.ConfigError):
        cache_on(setting)
