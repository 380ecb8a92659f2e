"""Clusters for the tests of the API."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import coordlib
from coordlib.api.cluster import base as cluster_base
from coordlib.api.core.base import Node
from coordlib.api.core.routing import shard_for
from coordlib.config import Tuning
from coordlib.errors import StartError
from coordlib.wire.keys import generate_secret

SECRET = generate_secret(bytes)
OTHER_SECRET = generate_secret(lambda size: b"x" * size)
PORT_ATTEMPTS = 5
LOCAL_OWNER = f"local.{os.getpid()}"


def free_ports(count: int) -> list[int]:
    """Ports that were free a moment ago. Another process may take one, so callers try again."""
    sockets = [socket.socket() for _ in range(count)]
    try:
        for s in sockets:
            s.bind(("127.0.0.1", 0))
        return [s.getsockname()[1] for s in sockets]
    finally:
        for s in sockets:
            s.close()


def members_on(ports: list[int]) -> dict[str, str]:
    return {f"n{i}": f"tcp://127.0.0.1:{port}" for i, port in enumerate(ports, 1)}


def node_of(cluster: coordlib.Cluster | coordlib.AsyncCluster) -> Node:
    """The node that has the locks and maps, also with `--shards`."""
    return shard_for(cluster._node, "any")


def member_of(cluster: coordlib.Cluster | coordlib.AsyncCluster) -> Any:
    """The driver of a member that runs on a thread of this handle."""
    driver: Any = node_of(cluster).driver
    return getattr(driver.supervisor, "member", None) or driver.supervisor._server.driver


class Trio:
    """Three members in this process, on real sockets and files."""

    def __init__(self, directory: Path, **settings: Any) -> None:
        self.directory = directory
        self.settings = {"isolation": "thread", "session_ttl": 3.0, "start_timeout": 15.0, **settings}
        self.members: dict[str, str] = {}
        self.nodes: dict[str, coordlib.Cluster] = {}

    def make(self, name: str, **settings: Any) -> coordlib.Cluster:
        arguments: dict[str, Any] = {"secret": SECRET, **self.settings, **settings}
        tuning = arguments.pop("tuning", Tuning())
        with patch.object(cluster_base, "Tuning", partial(replace, tuning)):
            return coordlib.Cluster(
                "trio", node=name, members=self.members, data_dir=self.directory / name, **arguments
            )

    def start(self) -> None:
        for attempt in range(PORT_ATTEMPTS):
            self.members = members_on(free_ports(3))
            try:
                self.start_together(list(self.members))
                return
            except StartError as error:
                self.close()
                if attempt == PORT_ATTEMPTS - 1 or "taken" not in str(error):
                    raise

    def start_together(self, names: list[str]) -> None:
        import threading

        errors: list[BaseException] = []

        def start(cluster: coordlib.Cluster) -> None:
            try:
                cluster.start()
            except BaseException as error:
                errors.append(error)

        threads = []
        for name in names:
            self.nodes[name] = self.make(name)
            threads.append(threading.Thread(target=start, args=(self.nodes[name],)))
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        if errors:
            raise errors[0]

    @property
    def leader(self) -> str:
        leader = next(iter(self.nodes.values())).stats()["leader"]
        assert isinstance(leader, str)
        return leader

    def connect(self, **settings: Any) -> coordlib.Cluster:
        arguments = {"secret": SECRET, "cluster": "trio", "session_ttl": 3.0, **settings}
        return coordlib.connect(",".join(self.members.values()), **arguments)

    def close(self) -> None:
        for node in self.nodes.values():
            node.close(timeout=1)
        self.nodes.clear()


@pytest.fixture
def cluster() -> Iterator[coordlib.Cluster]:
    with coordlib.local() as cluster:
        yield cluster


@pytest.fixture
def make_trio(tmp_path: Path) -> Iterator[Callable[..., Trio]]:
    trios: list[Trio] = []

    def make(**settings: Any) -> Trio:
        trio = Trio(tmp_path, **settings)
        trios.append(trio)
        trio.start()
        return trio

    yield make
    for trio in trios:
        trio.close()


@pytest.fixture
def trio(make_trio: Callable[..., Trio]) -> Trio:
    return make_trio()
