"""The interface that monitoring needs from a cluster object."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

from coordlib.config.model import ClientSettings
from coordlib.monitoring.observer import MonitoringClient
from coordlib.operations.request import OpGen

__all__ = ["MonitoredNode"]

T = TypeVar("T")


class MonitoredNode(Protocol):
    """The part of `ClusterNode` that monitoring uses. See `api.cluster.node.ClusterNode` for the methods."""

    observer_settings: ClientSettings | None

    @property
    def shards(self) -> Sequence[MonitoredNode]: ...
    def is_alive(self) -> bool: ...
    def is_ready(self) -> bool: ...
    def run(self, operation: OpGen[T]) -> T: ...
    def component(self, kind: Callable[[MonitoredNode], MonitoringClient]) -> MonitoringClient: ...
