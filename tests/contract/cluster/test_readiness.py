"""Check that `is_ready()` depends on this host's member, and agrees with /readyz."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import httpx
import pytest

import coordlib
from tests.support.clusters import ThreeMembers, environment_of
from tests.support.programs import host_of, pause, until

pytestmark = pytest.mark.slow


@pytest.fixture
def members(tmp_path: Path) -> Iterator[ThreeMembers]:
    """Yield a cluster whose follower n3 is down."""
    members = ThreeMembers(tmp_path)
    members.start(leader="n1")
    members.nodes.pop("n3").close()
    yield members
    members.discard()


async def get_readyz(cluster: coordlib.Cluster) -> httpx.Response:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(cluster.asgi())) as client:
        return await client.get("http://shop/readyz")


def has_readiness(cluster: coordlib.Cluster, is_ready: bool) -> bool:
    response = asyncio.run(get_readyz(cluster))
    return cluster.is_ready() == response.is_success == is_ready


def test_a_host_is_not_ready_until_its_member_can_start(members: ThreeMembers) -> None:
    port = int(members.members["n3"].rpartition(":")[2])
    with closing(members.make("n3")) as cluster, members.connect() as client:
        with socket.create_server(("127.0.0.1", port)):
            cluster.start(wait=False)
            cluster.map("m")["k"] = 1  # the other members serve this host
            assert has_readiness(cluster, False)
            assert client.is_ready()
        until(lambda: has_readiness(cluster, True))


def test_a_host_is_not_ready_while_its_member_is_frozen(members: ThreeMembers, tmp_path: Path) -> None:
    with members.make("n3", isolation="process") as cluster:
        until(cluster.is_ready)
        pid = host_of(tmp_path / "n3")
        pause(pid)
        try:
            until(lambda: has_readiness(cluster, False))
        finally:
            os.kill(pid, signal.SIGCONT)
        until(lambda: has_readiness(cluster, True))


@pytest.fixture
def taken_endpoint() -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        yield f"tcp://127.0.0.1:{taken.getsockname()[1]}"


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        (coordlib.Cluster, {}),
        (coordlib.AsyncCluster, {}),
        (coordlib.Cluster, {"COORDLIB_ISOLATION": "thread"}),
        (coordlib.Cluster, {"COORDLIB_SHARDS": "2"}),
    ],
    ids=["sync", "async", "thread", "shards"],
)
def test_the_member_of_another_unit_does_not_make_a_bad_release_ready(
    tmp_path: Path, taken_endpoint: str, kind: Any, settings: dict[str, str]
) -> None:
    good = environment_of(tmp_path / "d") | settings
    with coordlib.Cluster.from_env(good) as worker:
        bad = [kind.from_env(good | {"COORDLIB_BIND": taken_endpoint}) for _ in range(2)]
        try:

            def is_hidden_by_old_member() -> bool:
                assert not any(cluster.is_ready() for cluster in bad)  # not even before the first attempt
                return all("could not start" in asyncio.run(get_readyz(cluster)).text for cluster in bad)

            until(is_hidden_by_old_member)
            until(lambda: has_readiness(worker, True))
            assert all(has_readiness(cluster, False) for cluster in bad)
        finally:
            for cluster in bad:
                cluster._node.close(1)
        with coordlib.Cluster.from_env(good) as rolled_back:
            until(lambda: has_readiness(rolled_back, True))
        with coordlib.Cluster.from_env(good | {"COORDLIB_PRIORITY": "2"}) as fixed:
            until(lambda: has_readiness(fixed, True) and has_readiness(worker, True))


def test_a_version_that_has_started_after_a_failure_stays_ready_when_it_is_replaced(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    environment = environment_of(tmp_path / "d")
    port = int(environment["COORDLIB_MEMBERS"].rpartition(":")[2])
    with closing(coordlib.Cluster.from_env(environment)) as old:
        with socket.create_server(("127.0.0.1", port)):
            old.start(wait=False)
            until(lambda: "could not start" in caplog.text or "has stopped" in caplog.text)
        until(old.is_ready)
        with coordlib.Cluster.from_env(environment | {"COORDLIB_PRIORITY": "2"}) as new:
            until(lambda: has_readiness(new, True) and has_readiness(old, True))
