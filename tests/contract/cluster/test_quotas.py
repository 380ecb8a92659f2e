"""Check that coordination still works when application data fills every quota, and that deleting data frees space."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

import pytest

import coordlib
from coordlib.eventual.replica import Replica
from coordlib.machine.limits import Limits
from coordlib.monitoring.health import Survey
from tests.support.programs import until


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch, old_usage: Counter[str]) -> None:
    small = Limits(
        state_size_bytes_max=old_usage["state_size_bytes_max"] + 20_000,
        maps_max=old_usage["maps_max"] + 3,
        counters_max=3,
        session_keys_max=3,
    )

    def replica(*arguments: Any, size_bytes_max: int) -> Replica:
        return Replica(*arguments, size_bytes_max=old_usage["eventual_size_bytes_max"] + 20_000)

    monkeypatch.setattr("coordlib.node.member.driver.Limits", lambda: small)
    monkeypatch.setattr("coordlib.node.etcd_log.kernel.Limits", lambda: small)
    monkeypatch.setattr("coordlib.machine.machine.Limits", lambda *from_snapshot: small)
    monkeypatch.setattr("coordlib.node.loop.Replica", replica)


def fill(limit: str, write: Callable[[str], object]) -> None:
    """Call `write` with new names until it exceeds the quota named `limit`."""
    names: Iterator[str] = map(str, count())
    with pytest.raises(coordlib.QuotaExceeded, match=limit):
        while True:
            write(next(names))


def test_coordination_works_while_every_quota_is_full_and_deletes_make_room(cluster: coordlib.Cluster) -> None:
    cache, online = cluster.map("0"), cluster.map("online", consistency="eventual")
    fill("maps_max", lambda name: cluster.map(name).put("key", 1))
    fill("counters_max", lambda name: cluster.counter(name).add())
    fill("session_keys_max", lambda name: cache.put(f"mine/{name}", 1, ephemeral=True))
    fill("state_size_bytes_max", lambda name: cache.put(f"large/{name}", bytes(2000), ttl=3600))
    fill("state_size_bytes_max", lambda name: cache.put(name, 1))
    fill("eventual_size_bytes_max", lambda name: online.put(name, bytes(1000)))

    online.flush()
    assert cluster.once_per("report", 60)
    with cluster.lock("lock"), cluster.election("leader"):
        assert cluster.group("workers").join()
        assert cluster.barrier("start", 1).wait() == 0
        cluster.latch("done", 1).count_down()
        assert cluster.ids().mint()

    stats = cluster.stats()
    problems = [text for shard in stats.get("shards", [stats]) for text in Survey("", {"": shard}).problems()]
    for limit in ("maps_max", "counters_max", "state_size_bytes_max", "eventual_size_bytes_max"):
        assert any(f"% of {limit}" in text for text in problems)

    cache.clear()
    online.clear()
    cluster.counter("0").set(0)
    cluster.map("new").put("key", bytes(10_000), ephemeral=True)
    cluster.counter("new").add()
    online["new"] = bytes(19_000)


def test_coordination_works_while_the_memory_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordlib.system.cgroups.memory_limit_bytes", lambda: 64 << 20)
    monkeypatch.setattr("coordlib.node.member.memory.ROOM_BYTES_MIN", 10_000)
    with coordlib.local() as cluster:
        cache = cluster.map("cache")
        fill("has a memory limit of 64 MiB", lambda name: cache.put(name, 1))
        with pytest.raises(coordlib.TransactionAborted, match="memory limit"), cluster.transaction():
            cache["a new key"] = bytes(200)
        with cluster.transaction():
            cache["0"] += 1
        assert cluster.once_per("report", 60)
        with cluster.lock("lock"), cluster.election("leader"):
            assert cluster.group("workers").join()
            assert cluster.ids().mint()
        assert any("% of memory_room_bytes" in text for text in Survey("", {"": cluster.stats()}).problems())
        cache.clear()
        cache["a new key"] = bytes(200)


def test_a_refused_write_and_a_refused_transaction_name_the_current_command(cluster: coordlib.Cluster) -> None:
    fill("maps_max.*`coordlib maps list`", lambda name: cluster.map(name).put("key", 1))
    with pytest.raises(coordlib.TransactionAborted, match="`coordlib maps list`"), cluster.transaction():
        cluster.map("another")["key"] = 1


def test_the_log_and_the_metrics_say_how_full_a_quota_is(caplog: pytest.LogCaptureFixture) -> None:
    with coordlib.local() as cluster:
        for name in "abc":
            cluster.counter(name).add()
        cluster.map("a")["key"] = 1
        values = {
            (sample.name, sample.labels.get("limit")): sample.value
            for family in cluster.metrics().collect()
            for sample in family.samples
        }
        for limit, used in (("counters_max", 3), ("maps_max", 1)):
            assert (values["coordlib_quota_used", limit], values["coordlib_quota_limit", limit]) == (used, 3)
        until(lambda: "100 % of counters_max (3) are used" in caplog.text)
    assert "set counters that are no longer needed to 0" in caplog.text
    assert "maps_max" not in caplog.text
