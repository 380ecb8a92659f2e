"""Check that a watch with a callback waits for the cluster, and then misses neither a key nor a write."""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import closing
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest

import coordlib
from coordlib import ABSENT
from coordlib.testing import Simulation
from coordlib.wire.keys import generate_secret
from tests.support.clusters import client_of, single_member
from tests.support.programs import until


def run_with_outage(main: Any, seconds: float, **settings: Any) -> Any:
    """Run `main`, which is cut off after 2 seconds for `seconds`, while another process writes the key "during"."""
    with Simulation(1, **settings) as sim:
        sim.start("c2", lambda cluster: cluster.map("m").put("before", 1))
        sim.run(3)
        application = sim.start("c1", main)
        sim.run(2)
        sim.isolate("c1")
        sim.run(seconds - 1)
        sim.start("c3", lambda cluster: cluster.map("m").put("during", 2))
        sim.run(1)
        sim.heal()
        sim.run_until(lambda: application.is_done, seconds=60)
        return application.result


def test_late_watches_share_one_wait_and_report_the_keys_and_then_every_write() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        m = cluster.map("m")
        since = m.revision()
        seen: list[Any] = []
        resumed: list[Any] = []
        time.sleep(3)
        began = time.monotonic()
        m.watch(on_change=lambda change: seen.append(change[2:4]), on_reload=lambda: seen.append("reload"))
        m.watch(since=since, on_change=lambda change: resumed.append(change[2:4]))
        assert time.monotonic() - began == pytest.approx(10, abs=0.5)
        m["own"] = 3
        del m["own"]
        m.watch(on_change=seen.append)  # the outage is over, so this one has nothing to report
        time.sleep(5)
        assert resumed == [("during", 2), ("own", 3), ("own", ABSENT)]
        assert seen == ["reload", ("before", 1), *resumed]

    run_with_outage(main, 13, request_timeout=60, session_ttl=60)


def test_a_watch_waits_for_a_slow_answer_and_reports_only_what_follows() -> None:
    def main(cluster: coordlib.Cluster) -> list[str]:
        keys: list[str] = []
        time.sleep(3)
        cluster.map("m").watch(on_change=lambda change: keys.append(change.key))
        cluster.map("m")["after"] = 3
        time.sleep(5)
        return keys

    assert run_with_outage(main, 4) == ["after"]


@pytest.mark.slow
@pytest.mark.parametrize("is_entered", [False, True])
@pytest.mark.parametrize("changes_kept", [0, 100])
def test_a_late_watch_in_asyncio_reports_every_key(is_entered: bool, changes_kept: int) -> None:
    async def main(cluster: coordlib.AsyncCluster) -> list[str]:
        keys: list[str] = []
        await cluster.map("m").keep_history(changes=changes_kept)
        await asyncio.sleep(3)
        watch = cluster.map("m").watch(on_change=lambda change: keys.append(change.key))
        if is_entered:
            async with watch:
                await asyncio.sleep(10)
        else:
            await asyncio.sleep(10)
        return keys

    assert run_with_outage(main, 5, request_timeout=2) == ["before", "during"]


def test_a_waiting_watch_stops_when_it_is_closed() -> None:
    async def main(cluster: coordlib.AsyncCluster) -> None:
        await asyncio.sleep(3)
        tasks = asyncio.all_tasks()
        watch = cluster.map("m").watch(on_change=print)
        await asyncio.sleep(0.5)
        watch.close()
        await asyncio.sleep(1)
        assert asyncio.all_tasks() == tasks

    run_with_outage(main, 5)


@pytest.mark.slow
def test_watches_of_every_consistency_survive_the_cold_start_of_a_sharded_cluster(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    kinds: dict[str, Any] = {"a": "linearizable", "b": "sequential", "c": "eventual", "d": "eventual"}
    keys = SimpleQueue[str]()
    with coordlib.Cluster(**single_member(tmp_path, shards=2)) as member:
        for name, kind in kinds.items():
            member.map(name, consistency=kind)[name] = 1
        member.map("c", consistency="eventual").flush()
        client = client_of(member, request_timeout=0.2)
    with closing(client):
        client.map("c", consistency="eventual")["own"] = 1
        for name, kind in kinds.items():
            client.map(name, consistency=kind).watch(on_change=lambda change: keys.put(change.key))
        assert "the eventual map 'd'" not in caplog.text, "only the first eventual map waits"
        with pytest.raises(coordlib.NoQuorum):
            client.map("a").watch()
        with member:
            assert {keys.get(timeout=30) for _ in range(5)} == {*kinds, "own"}


def test_a_watch_raises_if_the_secret_is_wrong(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    settings = single_member(tmp_path)
    client = coordlib.connect(
        settings["members"]["n1"], cluster="shop", secret=generate_secret(os.urandom), request_timeout=0.2
    )
    with coordlib.Cluster(**settings), closing(client):
        client.start(wait=False)
        until(lambda: "COORDLIB_SECRET" in caplog.text)
        with pytest.raises(coordlib.NoQuorum, match="COORDLIB_SECRET"):
            client.map("m").watch(on_change=print)
