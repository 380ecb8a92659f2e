"""Check that a handler does not outlive the lock around its worker's block, even if it counts as hung."""

from __future__ import annotations

import asyncio
import time
from contextlib import nullcontext, suppress

import pytest

import coordlib
from tests.support.locks import run_simulated


@pytest.mark.parametrize("kind", ["consumer_group", "projection"])
@pytest.mark.parametrize(("has_lock", "expected"), [(True, ["handler", "block"]), (False, ["block", "handler"])])
def test_a_block_waits_for_a_hung_handler_only_under_a_lock(kind: str, has_lock: bool, expected: list[str]) -> None:
    log: list[str] = []

    def on_paid(event: object) -> None:
        log.append("begun")
        time.sleep(100)
        log.append("handler")

    def main(cluster: coordlib.Cluster) -> None:
        cluster.stream("order").append(("Paid", {}))
        with cluster.lock("export") if has_lock else nullcontext(), getattr(cluster, kind)("name", {"Paid": on_paid}):
            while not log:
                time.sleep(0.1)
        log.append("block")
        time.sleep(100)

    run_simulated(main)
    assert log[1:] == expected


@pytest.mark.parametrize("kind", ["consumer_group", "projection"])
@pytest.mark.parametrize("way", ["block", "run"])
def test_a_task_waits_under_a_lock_for_a_handler_that_outlasts_its_cancellation(kind: str, way: str) -> None:
    log: list[str] = []

    def in_thread(event: object) -> None:
        log.append("begun")
        time.sleep(100)
        log.append("handler")

    async def in_task(event: object) -> None:
        log.append("begun")
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(20)
            log.append("handler")

    async def main(cluster: coordlib.AsyncCluster) -> None:
        await cluster.stream("order").append(("Paid", {}))
        handlers = {"Paid": in_thread if kind == "projection" else in_task}
        runner = getattr(cluster, kind)("name", handlers)
        with suppress(TimeoutError):
            async with cluster.lock("export"), asyncio.timeout(5):
                if way == "run":
                    await runner.run()
                async with runner:
                    await asyncio.Event().wait()
        log.append("block")

    run_simulated(main)
    assert log[1:] == ["handler", "block"]


def test_a_forgotten_lock_that_has_expired_does_not_make_a_block_wait() -> None:
    log: list[str] = []

    def on_paid(event: object) -> None:
        log.append("begun")
        time.sleep(100)
        log.append("handler")

    def main(cluster: coordlib.Cluster) -> None:
        lock = cluster.lock("export", ttl=1)
        lock.acquire()
        time.sleep(5)
        cluster.stream("order").append(("Paid", {}))
        with cluster.consumer_group("name", {"Paid": on_paid}):
            while not log:
                time.sleep(0.1)
        assert log == ["begun"]
        time.sleep(100)

    run_simulated(main)
