"""Check that `is_ready()` depends on this host's member, and agrees with /readyz."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import httpx
import pytest

import coordlib
from tests.support.clusters import ThreeMembers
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
