"""What monitoring needs from a cluster's handle, and how it sees the handle's operations."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from pathlib import PurePath
from types import CodeType
from typing import Any, Protocol, TypeVar

from coordlib.config import ClientSettings
from coordlib.errors import CoordError
from coordlib.node.request import OpGen

__all__ = ["MonitoredNode", "error_code", "operation_name"]

T = TypeVar("T")


class MonitoredNode(Protocol):
    """See `api.cluster_node.ClusterNode`."""

    observer_settings: ClientSettings | None

    @property
    def shards(self) -> Sequence[MonitoredNode]: ...
    @property
    def driver(self) -> Any: ...
    def is_alive(self) -> bool: ...
    def is_ready(self) -> bool: ...
    def run(self, operation: OpGen[T]) -> T: ...
    def part(self, kind: Callable[[Any], Any]) -> Any: ...


def operation_name(operation: Any) -> str:
    """Name an operation after its module and its generator: "locks.acquire". So the number of names is bounded."""
    return _name_of(operation.gi_code)


@cache
def _name_of(code: CodeType) -> str:
    module = PurePath(code.co_filename).stem.replace("_backends", "s")
    return f"{module}.{code.co_name.removesuffix('_gen').strip('_')}"


def error_code(error: BaseException | None) -> str:
    """The code of an operation's failure, or "". A missing key or a cancelled task is no failure."""
    return error.code if isinstance(error, CoordError) and not isinstance(error, KeyError) else ""
