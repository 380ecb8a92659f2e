"""
Celery beat on many hosts: `celery beat --scheduler coordlib.contrib.celery:Scheduler`.

A map has the time of the last run of each entry. The beat that replaces this time by compare-and-set sends the task. There is
no leader, so the death of a beat delays nothing.
"""

from __future__ import annotations

import logging
from datetime import datetime
from typing import Any, Final

from celery import beat

from coordlib.api.maps.map import Map
from coordlib.contrib.common import cluster_of
from coordlib.errors import DefiniteError, IndeterminateError

__all__ = ["Scheduler"]

log = logging.getLogger("coordlib")
RETRY_SECONDS: Final = 1.0


class Scheduler(beat.Scheduler):  # type: ignore[misc]  # Celery has no types
    """
    Sends each run of `beat_schedule` at most once, however many beats there are.

    Settings of the Celery app: `coordlib_cluster` is the import path of a `Cluster`, by default a client from the environment.
    `coordlib_beat_map` is the name of the map, by default "celery-beat". Apps that share a cluster need different ones.
    """

    def setup_schedule(self) -> None:
        settings = self.app.conf
        self.merge_inplace(settings.beat_schedule)
        self.install_default_entries(self.schedule)  # afterwards: the merge would drop them
        cluster = cluster_of(settings.get("coordlib_cluster"))
        self._last_runs: Map[str, str] = cluster.map(settings.get("coordlib_beat_map", "celery-beat"))

    def tick(self) -> float:
        """Send the tasks that are due. Returns the seconds until the next look."""
        try:
            last_runs = self._last_runs.snapshot()
            pauses = [self._send_if_due(entry, last_runs.get(name)) for name, entry in self.schedule.items()]
        except (DefiniteError, IndeterminateError) as error:
            log.warning("beat waits for the cluster: %s", error, extra={"event": "beat.waiting"})
            return RETRY_SECONDS
        return float(min([self.max_interval, *pauses]))

    def _send_if_due(self, entry: Any, last_run: str | None) -> float:
        if last_run is None:
            last_run = self._last_runs.setdefault(entry.name, entry.last_run_at.isoformat())
        entry.last_run_at = datetime.fromisoformat(last_run).astimezone(entry.default_now().tzinfo)
        is_due, seconds = self.is_due(entry)
        if is_due:
            producer = self.producer  # first: a beat that has never reached its broker must not take the run
            if self._last_runs.compare_and_set(entry.name, last_run, entry.default_now().isoformat()):
                self.apply_entry(entry, producer=producer)
        return float(self.max_interval if seconds is None else seconds)
