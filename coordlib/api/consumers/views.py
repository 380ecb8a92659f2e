"""
The places where a projection keeps its data.

There are three kinds of view:

* `MapView` is a replicated map.
* `tables.DatabaseView` is a set of SQL tables.
* `NoView` is for a projection whose handlers only have side effects.

Each kind also stores the projection's `Checkpoint`: the position of the last event applied, and whether the view is
*live*, which means that it has caught up once. `ProjectionSpec.open_view` chooses among the kinds.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final, NamedTuple, Protocol

from coordlib.api.base import Node
from coordlib.api.consumers.handlers import Handler, Handlers
from coordlib.api.consumers.tables import Checkpoint, DatabaseView, overtaken
from coordlib.api.feeds.positions import storable
from coordlib.api.locks.grants import Grant
from coordlib.api.maps.map import Map
from coordlib.api.routing import root_of
from coordlib.api.transactions.options import Options
from coordlib.api.transactions.transaction import Transaction, new_transaction

__all__ = ["CHECKPOINTS_MAP", "ProjectionSpec", "View"]

MAP_BATCH_EVENTS_MAX: Final = 100
"""The maximum number of events that are applied to a map in one transaction."""

CHECKPOINTS_MAP: Final = "coordlib.projections"  # the map with the checkpoints that are not stored in a database


class View(Protocol):
    """The storage for a projection's data and for its checkpoint, which records how far it has read."""

    batch_events: int  # the maximum number of events in one call of `advance`

    def read(self) -> Checkpoint:
        """Return the stored checkpoint, or one at position 0 if there is none."""

    def prepare(self) -> None:
        """Create any storage that `advance` needs, and wait for any `advance` that has called its `change`."""

    def advance(self, before: Checkpoint, after: Checkpoint, change: Callable[..., object], grant: Grant) -> None:
        """
        Call `change` to update the view, and move the projection's checkpoint from `before` to `after`.

        Args:
            change: Receives the map or a database cursor. It gets no argument if the projection has no view.
            grant: The worker's hold on the projection's lock.

        Raises:
            ConditionFailed: The stored checkpoint was not `before`. Nothing was changed. `NoView` does not check this,
                and relies on `grant` alone.
        """

    def around_handlers(self) -> AbstractContextManager[None]:
        """Return the context manager in which the handlers of one batch run."""

    def close(self) -> None:
        """Release the view's resources, abandoning any work that `advance` has not finished."""


class MapView:
    """A projection's view that is stored in a replicated map. The checkpoint is kept in a separate map."""

    batch_events = MAP_BATCH_EVENTS_MAX

    def __init__(self, node: Node, name: str, view: Map | None, options: Options) -> None:
        self._options = options
        self._node = node
        self._name = name
        # This key is stored on disk, so its format must not change. It includes the map's name so that a
        # projection into a different map starts from the first event.
        self._key = name if view is None else f"{name}@{view.name}"
        self._view = view
        self._checkpoints: Map[str, list[Any]] = Map(node, CHECKPOINTS_MAP)

    def read(self) -> Checkpoint:
        position, is_live = self._checkpoints.get(self._key, Checkpoint())
        return Checkpoint(int(position), bool(is_live))  # `storable` makes a str of a position beyond 64 bits

    def prepare(self) -> None:
        """Do nothing, because the guard of a write keeps an earlier holder out."""

    def advance(self, before: Checkpoint, after: Checkpoint, change: Callable[..., object], grant: Grant) -> None:
        with new_transaction(Transaction, root_of(self._node), self._options):
            if self.read() != before:
                raise overtaken(self._name)
            change(self._view)
            self._checkpoints.put(self._key, [storable(after.position), after.is_live], guard=grant)

    def around_handlers(self) -> AbstractContextManager[None]:
        return nullcontext()

    def close(self) -> None:
        """Do nothing, because a map holds no resources."""


class NoView(MapView):
    """A placeholder view for a projection that only has side effects. It stores a checkpoint after each event."""

    batch_events = 1

    def advance(self, before: Checkpoint, after: Checkpoint, change: Callable[..., object], grant: Grant) -> None:
        change()
        self._checkpoints.put(self._key, [storable(after.position), after.is_live], guard=grant)


class ProjectionSpec(NamedTuple):
    """The validated arguments of a projection."""

    node: Node
    shard: Node  # holds the projection's lock, and also its map and checkpoint unless the view is in a database
    name: str
    handlers: Handlers
    into: Map | Callable[[], Any] | None  # a map, a function that connects to a database, or None for no view
    on_live: Handler | None  # called once, when the view has caught up
    accept_dropped: bool  # whether the view may lack events that were dropped before it began, or that it has skipped
    options: Options  # for the transactions that change the view

    @property
    def map_name(self) -> str:
        """The name of the map that stores the view, or "" if the view is not in a map."""
        return self.into.name if isinstance(self.into, Map) else ""

    @property
    def timeout_seconds(self) -> float:
        return self.options.timeout_ms / 1000

    def open_view(self) -> View:
        if self.into is None:
            return NoView(self.shard, self.name, None, self.options)
        if isinstance(self.into, Map):
            return MapView(self.shard, self.name, self.into, self.options)
        return DatabaseView(self.name, self.into, self.timeout_seconds)
