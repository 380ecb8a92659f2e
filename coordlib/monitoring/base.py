"""
The interface that the status page and the probes in `web` need from a cluster object.

It is a protocol because the API imports this package, which therefore cannot import the API's `ClusterNode` in return.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

from coordlib.config.model import ClientSettings
from coordlib.monitoring.observer import MonitoringClient
from coordlib.operations.request import OpGen

__all__ = ["MonitoredNode"]

T = TypeVar("T")


class MonitoredNode(Protocol):
    """
    The part of `api.cluster.node.ClusterNode` that monitoring uses. Each cluster object has one such node.

    Attributes:
        observer_settings: The settings with which a `MonitoringClient` can reach the same cluster, if there are any.
    """

    observer_settings: ClientSettings | None

    @property
    def shards(self) -> Sequence[MonitoredNode]:
        """The node of each shard."""

    def is_alive(self) -> bool:
        """Return False if the node is closed, or has failed in a way that requires a process restart."""

    def is_connected(self) -> bool:
        """Return True if every shard has a connected session. Start the node if necessary, but do not wait for it."""

    def version_problem(self) -> str:
        """Return why this process's own version of the member keeps it from being ready in some shard, or ""."""

    def run(self, operation: OpGen[T]) -> T:
        """Send the requests that the generator `operation` yields, and return its result."""

    def component(self, kind: Callable[[MonitoredNode], MonitoringClient]) -> MonitoringClient:
        """Return the client that the factory `kind` creates on first use. The node keeps it, and later closes it."""
