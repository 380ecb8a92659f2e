"""Support for running API operations on objects that implement only part of `coordlib.api.base.Node`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from coordlib.api.map_levels import MapLevels
from coordlib.api.stored_names import StoredNames
from coordlib.node.client.copied_maps import CopiedMaps

__all__ = ["ImpatientNode", "PartialNode"]


class PartialNode:
    """
    A base for classes that implement only part of `coordlib.api.base.Node`, the interface that API operations use.

    It makes type checkers accept the attributes that such a class omits.
    """

    if TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any: ...


@dataclass(frozen=True)
class ImpatientNode(PartialNode):
    """
    A minimal `Node`, on which a test can create API objects, such as maps, with a request timeout of its choice.

    It only supplies settings. The operations of those objects still have to be run, for example in a `ClientProcess`.
    """

    clock: Callable[[], int]
    request_timeout_ms: int
    cluster_uuid: bytes = b""
    shard_count: int = 1
    drift_percent: int = 1
    stored_names: StoredNames = field(default_factory=StoredNames)
    map_levels: MapLevels = field(default_factory=MapLevels)

    @property
    def maps(self) -> CopiedMaps:
        """An empty collection, because this node keeps no copies of sequential maps."""
        return CopiedMaps()
