"""Reports to the metrics how far each projection that runs in this process has got."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import Any, Final

from coordlib.api.base import Node
from coordlib.api.consumers.projection_worker import ProjectionWorker
from coordlib.api.feeds.positions import earliest
from coordlib.operations.request import OpGen
from coordlib.system.threads import DaemonThread

__all__ = ["PositionProbe", "RunningProjections"]

log = logging.getLogger("coordlib")

PROBE_SECONDS: Final = 1.0
"""How long a scrape of the metrics waits for the positions that it has to read from views."""


class RunningProjections:
    """
    The projections that run in this process, including the standbys.

    Each cluster object has one instance, which `Node.component` creates. That dictates the signatures of the
    constructor and of `close`.
    """

    def __init__(self, node: Node) -> None:
        self.probes: set[PositionProbe] = set()

    def positions(self) -> dict[str, int]:
        """Return the last known position of each projection by name, after waiting up to `PROBE_SECONDS` for views."""
        probes = self.probes.copy()
        end = time.monotonic() + PROBE_SECONDS
        threads = [probe.refresh() for probe in probes]
        for thread in filter(None, threads):
            thread.join(max(0, end - time.monotonic()))
        positions: dict[str, int] = {}
        for probe in probes:
            position = probe.position
            if position is None:
                continue
            # Projections into different maps may share a name. Report the one that is furthest behind.
            earliest_so_far = positions.get(probe.name, position)
            positions[probe.name] = earliest([position, earliest_so_far])
        return positions

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """Do nothing, because the workers stop automatically when the cluster is closed."""


class PositionProbe:
    """
    The position of a running projection, as the metrics report it.

    The worker that holds the lock knows the position. A standby, or a worker that is backing off after an error, has to
    read it from the view. That may hang, so it happens on a thread of its own, with at most one read at a time.

    Attributes:
        position: The last known position, or None if it has never been read.
    """

    def __init__(self, name: str, worker: ProjectionWorker, read: Callable[[], int]) -> None:
        self.name = name
        self.position: int | None = None
        self._worker = worker
        self._read = read
        self._reading = threading.Lock()

    def refresh(self) -> threading.Thread | None:
        """Update `position`. If a thread has been started to read the view, return it so that the caller can wait."""
        if (position := self._worker.position) is not None:
            self.position = position
            return None
        if not self._reading.acquire(blocking=False):
            return None
        thread = DaemonThread(self._read_view, name=f"coordlib-position-{self.name}")
        thread.start()
        return thread

    def _read_view(self) -> None:
        try:
            self.position = self._read()
        except Exception as error:  # raised by the application's database
            extra = {"event": "consumer.position-unknown"}
            log.warning("projection %r cannot read its position for the metrics: %r", self.name, error, extra=extra)
        finally:
            self._reading.release()
