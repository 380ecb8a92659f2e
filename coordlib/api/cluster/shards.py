"""
Starting and stopping the connections to all shards of a cluster together.

A cluster object has one node (a `ClusterNode`) for each shard, and each running node has a driver that talks to that
shard.

The application's cluster object holds the *first* node, that of shard 0. That node uses `Shards` to repeat each step of
its own life cycle for the *others*. A client without a member only learns the number of shards when it first reaches
the cluster, so the other nodes are created on demand. `coordlib.api.routing` decides which shard gets a request.

The shards' sessions are independent. If they were linked, one shard without a leader would cost the locks on all.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, Protocol, TypeVar

from coordlib.api.base import NodeDriver
from coordlib.node.client.driver import ClientDriver

__all__ = ["ShardNode", "Shards"]


class ShardNode(Protocol):
    """The life cycle of one shard's node. See `ClusterNode` for the methods."""

    @property
    def shard_count(self) -> int:
        """The number of shards, or 0 if it is not known yet."""

    @property
    def is_open(self) -> bool: ...

    @property
    def current_driver(self) -> NodeDriver | None: ...

    def launch(self) -> NodeDriver: ...

    def abort_start(self, driver: NodeDriver) -> None: ...

    def close(self, timeout: float | None) -> None: ...

    def reopen(self) -> None: ...


N_co = TypeVar("N_co", bound=ShardNode, covariant=True)


class Shards(Generic[N_co]):
    """
    The per-shard nodes of a cluster object, which are created on demand and are started and stopped together.

    Args:
        first: The node of shard 0.
        make_node: Creates the node of another shard from its index and the number of shards. It may be None if
            there is only one shard.
    """

    def __init__(self, first: N_co, make_node: Callable[[int, int], N_co] | None) -> None:
        self._first = first
        self._make_node = make_node
        self._others: dict[int, N_co] = {}

    def get(self, index: int) -> N_co:
        """Return the node of a shard. A node that is created after the first node was closed is closed too."""
        node = self._others.get(index) if index else self._first
        if node is None:
            assert self._make_node is not None
            # If two threads create the node at the same time, `setdefault` gives both the same one.
            node = self._others.setdefault(index, self._make_node(index, self._first.shard_count))
            if not self._first.is_open:
                node.close(0)
        return node

    def all(self) -> list[N_co]:
        """Return the nodes of all shards in order, or only the first node if the number of shards is not known yet."""
        return [self.get(index) for index in range(self._first.shard_count or 1)]

    def other_drivers(self) -> list[NodeDriver]:
        """Return this process's existing drivers for all shards except shard 0, without starting new ones."""
        drivers = [node.current_driver for node in list(self._others.values())]
        return [driver for driver in drivers if driver is not None]

    def launch_others(self) -> list[NodeDriver]:
        """Return the drivers of the other known shards, launching any that are missing without waiting for them."""
        return [node.launch() for node in self.all()[1:]]

    def wait_for_start(self, first_driver: NodeDriver) -> None:
        """Wait until the drivers of all shards have started. Raises the errors of `Cluster.start`."""
        others = self.launch_others()
        if others and isinstance(first_driver, ClientDriver):
            # Pass the other drivers, so that the wait ends with an error as soon as any of them fails to start.
            first_driver.start(tuple(other for other in others if isinstance(other, ClientDriver)))
        else:  # no other shard is known yet, or the driver is the simulator's
            first_driver.start()
            others = self.launch_others()  # a client has only now learned how many shards there are
        for other in others:
            other.start()

    def stop(self, first_driver: NodeDriver, timeout_seconds: float) -> None:
        """Stop the drivers of all shards in parallel."""
        others = self.other_drivers()
        for other in others:
            if isinstance(other, ClientDriver):
                other.begin_stop(timeout_seconds)  # does not wait, unlike `stop`
        for driver in (first_driver, *others):
            driver.stop(timeout_seconds)

    def abort_others(self) -> None:
        """Discard the other drivers after a failed start, so that the next use launches new ones."""
        for node in list(self._others.values()):
            driver = node.current_driver
            if driver is not None:
                node.abort_start(driver)

    def close_others(self) -> None:
        """Close the other nodes without waiting. The first node has already waited for the work in progress."""
        for node in list(self._others.values()):
            node.close(0)

    def reopen_others(self) -> None:
        for node in list(self._others.values()):
            node.reopen()
