"""
Celery beat on many hosts: `celery beat --scheduler coordlib.contrib.celery:Scheduler`.

Each beat asks Celery's schedules what is due at the cluster's date, and claims these runs: see `Runs`. There is no leader, so
the death of a beat delays nothing.
"""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from celery import beat
from celery.utils.time import maybe_make_aware

from coordlib.api.recipes.runs import OUTAGES, RETRY_SECONDS, RunRecord, Runs
from coordlib.contrib.common import cluster_of, short
from coordlib.errors import CoordError, DefiniteError, IndeterminateError

__all__ = ["Scheduler"]

log = logging.getLogger("coordlib")
BACKOFF_SECONDS_MAX: Final = 30.0  # as between Celery's attempts to connect


class Scheduler(beat.Scheduler):  # type: ignore[misc]  # Celery has no types
    """
    Sends each run of `beat_schedule` from one beat, however many there are. A run that cannot be sent stays due.

    Settings of the Celery app: `coordlib_cluster` is the import path of a `Cluster`, by default a client from the environment.
    `coordlib_beat_map` is the name of the map, by default "celery-beat". Apps that share a cluster need different ones.
    """

    max_interval = 5  # seconds until a beat sees a run that another one has given back
    _announced: list[str] | None = None  # the entries with which this beat has joined its group

    def setup_schedule(self) -> None:
        settings = self.app.conf
        self.merge_inplace(settings.beat_schedule)
        self.install_default_entries(self.schedule)  # afterwards: the merge would drop them
        cluster = cluster_of(settings.get("coordlib_cluster"))
        name = settings.get("coordlib_beat_map", "celery-beat")
        self._runs = Runs(cluster._node, name)
        self._beats = cluster.group(short(f"coordlib.beats.{name}"))
        self._zone = str(self.app.timezone).replace(" ", "_")
        self._note = f"{self._zone} {self.app.main}"
        # Entry -> the monotonic time from which its first run counts, if it has no record. None: it has had a record.
        self._starts: dict[str, float | None] = {}
        self._backoffs: dict[str, tuple[float, float]] = {}  # entry -> next attempt, and the pause before it

    def tick(self) -> float:
        """Send the tasks that are due. Returns the seconds until the next look."""
        for name in self.schedule.keys() - self._starts:
            entry = self.schedule[name]  # its `last_run_at` is given, or else the time when it was made
            age = maybe_make_aware(entry.default_now()) - maybe_make_aware(entry.last_run_at)
            self._starts[name] = time.monotonic() - age.total_seconds()
        try:
            if self._announced != list(self.schedule):
                self._beats.join(list(self.schedule))
                self._announced = list(self.schedule)
            records = self._runs.read()
            self._forget_removed(records)
            pauses = [self._try(entry, records.get(name)) for name, entry in list(self.schedule.items())]
        except (DefiniteError, IndeterminateError) as error:
            log.warning("beat waits for the cluster: %s", error, extra={"event": "schedule.waiting"})
            return RETRY_SECONDS
        return float(min([self.max_interval, *pauses]))

    def apply_entry(self, entry: Any, producer: Any = None) -> None:
        """As Celery's, but a failure is raised. The next run is claimed only with a new connection to the broker."""
        beat.info("Scheduler: Sending due task %s (%s)", entry.name, entry.task)
        try:
            self.apply_async(entry, producer=producer, advance=False)
        except Exception:
            self.__dict__.pop("producer", None)
            if connection := self.__dict__.pop("connection", None):
                connection.collect(socket_timeout=RETRY_SECONDS)
            raise
        entry.total_run_count += 1

    def close(self) -> None:
        if self._announced is not None:
            self._announced = None
            with suppress(CoordError):  # the membership ends with the session
                self._beats.leave()
                self._runs.give_back()
        super().close()

    def _ensure_connected(self) -> Any:
        """Try each URL of the broker once. Celery's own method blocks `tick` for most of an hour."""
        retries = max(0, len(self.connection.alt) - 1)
        return self.connection.ensure_connection(max_retries=retries, interval_start=0, interval_step=0)

    def _forget_removed(self, records: dict[str, RunRecord]) -> None:
        """Delete the records of this app's entries that no running beat has. During a deploy, beats differ."""
        others = records.keys() - self.schedule
        removed = {name for name in others if records[name].note.partition(" ")[2] == str(self.app.main)}
        if removed:
            for name in removed.difference(*self._beats.members().values()):
                self._runs.replace(name, records[name], None)

    def _try(self, entry: Any, record: RunRecord | None) -> float:
        """Look at one entry, and back off if it fails. Returns the seconds until its next look."""
        attempt, pause = self._backoffs.get(entry.name, (0.0, 0.0))
        if (left := attempt - time.monotonic()) > 0:
            return left
        try:
            seconds = self._send_if_due(entry, record)
        except OUTAGES:
            raise
        except Exception:  # Justification: as in Celery, one entry must not stop the others
            pause = min(2 * pause or RETRY_SECONDS, BACKOFF_SECONDS_MAX)
            self._backoffs[entry.name] = time.monotonic() + pause, pause
            message = "beat could not send %r, and tries again in %g seconds unless another beat sends it"
            log.exception(message, entry.name, pause, extra={"event": "schedule.failed"})
            return pause
        self._backoffs.pop(entry.name, None)
        return seconds

    def _send_if_due(self, entry: Any, record: RunRecord | None) -> float:
        runs, start = self._runs, self._starts[entry.name]
        if start is not None and record and record.note.partition(" ")[0] not in (self._zone, ""):
            # As Celery does when it starts with another time zone.
            if not runs.replace(entry.name, record, None):
                return 0
            record = None
        is_new = record is None
        if record is None:
            age = 0 if start is None else time.monotonic() - start
            if age < 0:
                return -age
            record = RunRecord.new(runs.now() - timedelta(seconds=age), self._note)
            if not runs.replace(entry.name, None, record):
                return 0
        self._starts[entry.name] = None
        is_due, seconds = self._is_due(entry, record.time)
        left = seconds - (runs.now() - record.time).total_seconds()
        if is_due and not is_new and left > 0 and self._is_due(entry, None)[0]:
            return left  # a schedule that ignores the last run: Celery asks it again only after its pause
        if is_due:
            producer = self.producer  # first: without a broker, this raises
            new = RunRecord.new(runs.now(), self._note)
            runs.claim(entry.name, record, new, lambda: self.apply_entry(entry, producer=producer))
        return seconds

    def _is_due(self, entry: Any, last_run: datetime | None) -> tuple[bool, float]:
        """Ask the entry's schedule, with the cluster's date as its clock. None: the last run is now."""
        schedule, now = entry.schedule, self._runs.now()
        zone = entry.default_now().tzinfo or UTC
        entry.last_run_at = (last_run or now).astimezone(zone)
        own_clock, schedule.nowfun = getattr(schedule, "nowfun", None), lambda: now.astimezone(zone)
        try:
            is_due, seconds = self.is_due(entry)
        finally:
            schedule.nowfun = own_clock
        return is_due, float(self.max_interval if seconds is None else seconds)
