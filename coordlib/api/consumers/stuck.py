"""The consumers of events that are stuck on an error, for the cluster object's statistics."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coordlib.api.base import Node
from coordlib.operations.request import OpGen

__all__ = ["StuckConsumers"]


class StuckConsumers:
    """
    A `Component` that tracks why this process's consumers of events are stuck, for the cluster object's statistics.

    Attributes:
        sources: Maps each running worker of a projection or consumer group to its kind, its name, and a function that
            returns the error on which it is stuck, or None.
    """

    def __init__(self, node: Node) -> None:
        self.sources: dict[object, tuple[str, str, Callable[[], Exception | None]]] = {}

    def stats(self) -> list[tuple[str, str, str]]:
        """Return the kind, name and error class name of each worker that is stuck."""
        stuck = set()
        for kind, name, current_error in list(self.sources.values()):
            error = current_error()
            if error is not None:
                stuck.add((kind, name, type(error).__name__))
        return sorted(stuck)

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """Do nothing, because the workers stop automatically when the cluster is closed."""
