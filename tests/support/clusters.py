"""Helpers that run real members in the test process and inspect the internals of a cluster object."""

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
from coordlib.api.base import Node, ask_gen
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
from tests.support.settings import TRANSACTION_TIMEOUT, VARIABLES

SECRET = generate_secret(bytes)
OTHER_SECRET = generate_secret(lambda size: b"x" * size)
LONG_ELECTION_TIMEOUT = (3.0, 4.5)
"""An election timeout long enough that a busy machine does not cause a change of leader."""
LOCAL_OWNER = f"local.{os.getpid()}"


def single_member(directory: Path | None, **changes: Any) -> dict[str, Any]:
    """Return the `Cluster` arguments for a single-member cluster on a free port."""
    members = free_endpoints(["n1"])
    arguments = {"cluster": "shop", "node": "n1", "members": members, "secret": SECRET, "data_dir": directory}
    return {**arguments, "transaction_timeout": TRANSACTION_TIMEOUT, **changes}


def environment_of(directory: Path) -> dict[str, str]:
    """Return the environment variables from which `Cluster.from_env` creates a single-member cluster."""
    return {
        "COORDLIB_CLUSTER": "shop",
        "COORDLIB_NODE": "n1",
        "COORDLIB_MEMBERS": f"n1=tcp://127.0.0.1:{free_port()}",
        "COORDLIB_SECRET": SECRET,
        "COORDLIB_DATA_DIR": str(directory),
        **VARIABLES,
    }


def client_of(cluster: coordlib.Cluster, kind: Any = coordlib.Cluster, suffix: str = "", **options: Any) -> Any:
    """
    Return a new, unstarted client of the same cluster, with its own session.

    `cluster` may also be one that was created by `Cluster.local()`.
    """
    settings = cluster._node.observer_settings
    assert settings is not None
    endpoint = settings.endpoints[-1] + suffix
    return kind.connect(
        endpoint, cluster=settings.cluster, secret=settings.secrets, transport=settings.transport, **options
    )


def node_of(cluster: coordlib.Cluster | coordlib.AsyncCluster) -> Node:
    """
    Return the internal `Node` of `cluster`.

    A sharded cluster object has one node per shard. In that case, return the one that serves the test's locks and maps.
    """
    return shard_for(cluster._node, "any")


def entries(cluster: coordlib.Cluster, node: Node | None = None) -> int:
    """Return the number of entries in the log of `node`, which defaults to `node_of(cluster)`."""

    def read_gen() -> OpGen[int]:
        reply = yield Request(RequestKind.QUERY, Transactions.read.encode(), monotonic_ms() + 10_000)
        return int(decode_reply(reply)[1])

    return (node or node_of(cluster)).run(read_gen())


def settled_entries(cluster: coordlib.Cluster, node: Node | None = None) -> int:
    """
    Return `entries` once all commands that the node has sent are in the log, as the start of a count.

    A new client resends the command that opens its session if it learns of the leader before it has the reply. The copy
    has no effect, but it is an entry, and may be applied after `start()` has returned. Any later command follows it.
    """
    node = node or node_of(cluster)
    node.run(ask_gen(node, RequestKind.COMMAND, Transactions.catch_up.encode(0)))  # changes nothing
    return entries(cluster, node)


def member_of(cluster: coordlib.Cluster | coordlib.AsyncCluster) -> Any:
    """Return the `MemberDriver` of the member that `cluster` started. The member must run in this process."""
    driver: Any = node_of(cluster).driver
    return getattr(driver.supervisor, "member", None) or driver.supervisor._server.driver


def elect(nodes: Mapping[str, coordlib.Cluster], leader: str) -> None:
    """
    Start the members of a new cluster, and wait until they are ready.

    If the members run in this process, `leader` starts an election at once instead of waiting for its timeout.
    """

    def skip_election_timeout(member: Any, is_candidate: bool) -> None:
        log = getattr(member._kernel, "raft_log", None)  # None until the cluster has formed
        if log is not None and log.raft.term == 0:
            log.raft._election.silent_until = 0  # a new member has promised no lease, so it may vote at once
            if is_candidate:
                log.raft.campaign()

    drivers: dict[str, Any] = {name: node._node.launch() for name, node in nodes.items()}
    while not all(driver.view.session_id for driver in drivers.values()):
        for name, driver in drivers.items():
            if driver.start_error:  # set once `start_timeout` expires, so the loop always ends
                raise driver.start_error
            if (server := driver.supervisor._server) and server.driver.has_opened:
                server.driver.ask(partial(skip_election_timeout, server.driver, name == leader), 30)
        time.sleep(0.02)


def no_handover() -> AbstractContextManager[object]:
    """
    Return a context manager that stops leaders in this process from transferring leadership when they shut down.

    A leader whose followers have already stopped would otherwise keep trying for several seconds.
    """
    return patch("coordlib.node.process.server.STOP_SECONDS", 0)


class ThreeMembers:
    """Three members in this process, on real sockets and files."""

    def __init__(self, directory: Path, **settings: Any) -> None:
        self.directory = directory
        self.settings = {
            "isolation": "thread",
            "election_timeout": LONG_ELECTION_TIMEOUT,
            "transaction_timeout": TRANSACTION_TIMEOUT,
            **settings,
        }
        self.members: dict[str, str] = {}
        self.nodes: dict[str, coordlib.Cluster] = {}

    def make(self, name: str, kind: Any = coordlib.Cluster, **settings: Any) -> coordlib.Cluster:
        arguments: dict[str, Any] = {"secret": SECRET, **self.settings, **settings}
        tuning = arguments.pop("tuning", Tuning())
        with patch.object(cluster_base, "Tuning", partial(replace, tuning)):
            cluster: coordlib.Cluster = kind(
                "three_members", node=name, members=self.members, data_dir=self.directory / name, **arguments
            )
        return cluster

    def start(
        self, names: Sequence[str] = ("n1", "n2", "n3"), *, kinds: Mapping[str, Any] = {}, leader: str = ""
    ) -> None:
        """
        Start the members as a new cluster, and wait until they are ready.

        Args:
            kinds: The class of each member's cluster object, by name. The default is `Cluster`.
            leader: The member that campaigns first. The default is a random one.
        """
        self.members = free_endpoints(names)
        self.nodes = {name: self.make(name, kinds.get(name, coordlib.Cluster)) for name in names}
        elect(self.nodes, leader or random.choice(names))

    def restart(self, names: Sequence[str]) -> None:
        """Restart closed members from their data directories."""
        for name in names:
            self.nodes[name] = self.make(name)
            self.nodes[name].start(wait=False)
        for name in names:
            self.nodes[name].start()

    @property
    def leader(self) -> str:
        """The name of the current leader. Reading it blocks while an election is in progress."""
        leaders: list[str] = []

        def has_one_leader() -> bool:
            leaders[:] = [name for name, node in self.nodes.items() if node.stats().get("role") == "leader"]
            return len(leaders) == 1

        until(has_one_leader)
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
        """Stop all members at the end of a test, without waiting for a quorum or a leadership handover."""
        with no_handover():
            self.close(timeout=0)


def assert_start_fails(cluster: coordlib.Cluster, cause: str) -> None:
    """
    Assert that starting `cluster` raises a `StartError` that mentions `cause`.

    A plain `start()` could time out before the node has detected the problem. To avoid that, first start the node in
    the background and wait until `cause` appears in its stats.
    """
    with closing(cluster):
        cluster.start(wait=False)
        until(lambda: cause in str(cluster.stats()))
        with pytest.raises(StartError, match=cause):
            cluster.start()
