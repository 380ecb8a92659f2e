"""Real members in the process of a test, and ways to look into a handle."""

from __future__ import annotations

import os
import random
import time
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import coordlib
from coordlib.api.base import Node
from coordlib.api.cluster import base as cluster_base
from coordlib.api.routing import shard_for
from coordlib.config.model import Tuning
from coordlib.errors import StartError
from coordlib.machine.commands import decode_reply
from coordlib.machine.transactions import Transactions
from coordlib.node.loop import monotonic_ms
from coordlib.operations.request import OpGen, Request
from coordlib.testing.ports import free_endpoints, free_port
from coordlib.wire.keys import generate_secret
from coordlib.wire.messages import RequestKind
from tests.support.programs import until

SECRET = generate_secret(bytes)
OTHER_SECRET = generate_secret(lambda size: b"x" * size)
LONG_ELECTION_TIMEOUT = (3.0, 4.5)
"""An election timeout that keeps the leader on a busy machine."""
LOCAL_OWNER = f"local.{os.getpid()}"


def single_member(directory: Path | None, **changes: Any) -> dict[str, Any]:
    """The arguments of `Cluster` for a cluster with one member, on a free port."""
    members = free_endpoints(["n1"])
    return {"name": "shop", "node": "n1", "members": members, "secret": SECRET, "data_dir": directory, **changes}


def environment_of(directory: Path) -> dict[str, str]:
    """The same as `single_member`, for `Cluster.from_env`."""
    return {
        "COORDLIB_CLUSTER": "shop",
        "COORDLIB_NODE": "n1",
        "COORDLIB_MEMBERS": f"n1=tcp://127.0.0.1:{free_port()}",
        "COORDLIB_SECRET": SECRET,
        "COORDLIB_DATA_DIR": str(directory),
    }


def client_of(cluster: coordlib.Cluster, kind: Any = coordlib.Cluster, suffix: str = "", **options: Any) -> Any:
    """Another handle with a session of its own, also for `local()`. It has not started."""
    known = cluster._node.observer_settings
    assert known is not None
    endpoint = known.endpoints[-1] + suffix
    return kind.connect(endpoint, cluster=known.cluster, secret=known.secrets, transport=known.transport, **options)


def node_of(cluster: coordlib.Cluster | coordlib.AsyncCluster) -> Node:
    """The node that has the locks and maps, also if there are shards."""
    return shard_for(cluster._node, "any")


def entries(cluster: coordlib.Cluster, node: Node | None = None) -> int:
    """The number of entries in the log: of the shard that has the locks and maps, or of the given one."""

    def ask_gen() -> OpGen[int]:
        reply = yield Request(RequestKind.QUERY, Transactions.read.encode(), monotonic_ms() + 10_000)
        return int(decode_reply(reply)[1])

    return (node or node_of(cluster)).run(ask_gen())


def member_of(cluster: coordlib.Cluster | coordlib.AsyncCluster) -> Any:
    """The driver of a member that runs on a thread of this handle."""
    driver: Any = node_of(cluster).driver
    return getattr(driver.supervisor, "member", None) or driver.supervisor._server.driver


def elect(nodes: Mapping[str, coordlib.Cluster], leader: str) -> None:
    """Launch the members of a new cluster. If they run on threads, `leader` campaigns without an election timeout."""

    def hurry(member: Any, is_candidate: bool) -> None:
        log = getattr(member._kernel, "raft_log", None)  # as soon as the cluster has formed
        if log is not None and log.raft.term == 0:
            log.raft._election.silent_until = 0  # it has promised nothing, so it may vote at once
            if is_candidate:
                log.raft.campaign()

    drivers: dict[str, Any] = {name: node._node.launch() for name, node in nodes.items()}
    while not all(driver.view.session_id for driver in drivers.values()):
        for name, driver in drivers.items():
            if driver.start_error:  # at the latest after `start_timeout`
                raise driver.start_error
            if (server := driver.supervisor._server) and server.driver.has_opened:
                server.driver.ask(partial(hurry, server.driver, name == leader), 30)
        time.sleep(0.02)


def no_handover() -> AbstractContextManager[object]:
    """Members on threads stop at once in this block. A leader without followers would try for seconds to hand over."""
    return patch("coordlib.node.process.server.STOP_SECONDS", 0)


class ThreeMembers:
    """Three members in this process, on real sockets and files."""

    def __init__(self, directory: Path, **settings: Any) -> None:
        self.directory = directory
        self.settings = {"isolation": "thread", "election_timeout": LONG_ELECTION_TIMEOUT, **settings}
        self.members: dict[str, str] = {}
        self.nodes: dict[str, coordlib.Cluster] = {}

    def make(self, name: str, kind: Any = coordlib.Cluster, **settings: Any) -> coordlib.Cluster:
        arguments: dict[str, Any] = {"secret": SECRET, **self.settings, **settings}
        tuning = arguments.pop("tuning", Tuning())
        with patch.object(cluster_base, "Tuning", partial(replace, tuning)):
            made: coordlib.Cluster = kind(
                "three_members", node=name, members=self.members, data_dir=self.directory / name, **arguments
            )
        return made

    def start(
        self, names: Sequence[str] = ("n1", "n2", "n3"), *, kinds: Mapping[str, Any] = {}, leader: str = ""
    ) -> None:
        """
        Form a new cluster. Members on threads do not wait for an election timeout.

        Args:
            kinds: The class of a member's handle, if that is not `Cluster`.
            leader: It campaigns at once. By default any member.
        """
        self.members = free_endpoints(names)
        self.nodes = {name: self.make(name, kinds.get(name, coordlib.Cluster)) for name in names}
        elect(self.nodes, leader or random.choice(names))

    def restart(self, names: Sequence[str]) -> None:
        """Start closed members again, from their disks."""
        for name in names:
            self.nodes[name] = self.make(name)
            self.nodes[name].start(wait=False)
        for name in names:
            self.nodes[name].start()

    @property
    def leader(self) -> str:
        """The running member that leads. Waits for the end of an election."""
        leaders: list[str] = []

        def look() -> bool:
            leaders[:] = [name for name, node in self.nodes.items() if node.stats().get("role") == "leader"]
            return len(leaders) == 1

        until(look)
        return leaders[0]

    def connect(self, **settings: Any) -> coordlib.Cluster:
        arguments = {"secret": SECRET, "cluster": "three_members", **settings}
        return coordlib.connect(",".join(self.members.values()), **arguments)

    def close(self, timeout: float = 1) -> None:
        for name in list(self.nodes):
            node = self.nodes.pop(name)
            with nullcontext() if self.nodes else no_handover():
                node._node.close(timeout)

    def discard(self) -> None:
        """Stop at once, at the end of a test. The last members have no quorum, and nobody to hand over to."""
        with no_handover():
            self.close(timeout=0)


def assert_start_fails(cluster: coordlib.Cluster, cause: str) -> None:
    """The error at the start timeout names the cause. That timeout begins when the node has had the time to find it."""
    with closing(cluster):
        cluster.start(wait=False)
        until(lambda: cause in str(cluster.stats()))
        with pytest.raises(StartError, match=cause):
            cluster.start()
