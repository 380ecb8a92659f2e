"""
A Celery beat scheduler that can run on several hosts at once without sending a task twice.

A *beat* is one `celery beat` process. An *entry* is an item of `beat_schedule`, and a *run* is one time at which its
task is due. A replicated map has a *record* of each entry's last run (see `Runs`). To *claim* a run is to replace that
record, which only one beat can do. A beat that then fails to send the task *gives the run back*, by restoring the old
record.

Each beat evaluates Celery's schedules against the cluster's clock, and claims the runs that are due. There is no
leader, so the failure of one beat causes no delay.

The beats also join a group, in which each announces the names of its entries. That shows which records are no longer
needed.
"""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple

from celery import beat
from celery.utils.time import maybe_make_aware

from coordlib.api.recipes.runs import OUTAGES, RETRY_SECONDS, RunRecord, Runs
from coordlib.contrib.common import cluster_of, short
from coordlib.errors import CoordError, DefiniteError, IndeterminateError

__all__ = ["Scheduler"]

log = logging.getLogger("coordlib")
BACKOFF_SECONDS_MAX: Final = 30.0  # the same as between Celery's connection attempts


class _Backoff(NamedTuple):
    seconds: float = 0.0
    retry_at: float = 0.0  # on the monotonic clock


class Scheduler(beat.Scheduler):  # type: ignore[misc]  # Celery has no types
    """
    A Celery beat scheduler that sends each run of `beat_schedule` from only one of any number of beat processes.

    Select it with `celery beat --scheduler coordlib.contrib.celery:Scheduler`, or in the app's settings::

        app.conf.beat_scheduler = "coordlib.contrib.celery:Scheduler"
        app.conf.coordlib_cluster = "shop.coordination:cluster"

    The setting `coordlib_cluster` is a `Cluster` or its import path, and defaults to a client that is configured from
    the environment. `coordlib_beat_map` names the map that records the runs, and defaults to "celery-beat". Apps that
    share a cluster need different maps.

    * Schedules follow the cluster's date, and only the time zone of a schedule's `nowfun` is used. A beat logs a
      warning if its host's clock is off by more than a minute. If the cluster's date goes back by more than a minute,
      the schedules start afresh.
    * A beat that fails to send a run logs the error and gives up its claim. Either another beat sends the run within 5
      seconds (`beat_max_loop_interval`), or the same beat retries with backoff, once it has reconnected to the broker.
    * A run is lost if its beat is killed between claiming and sending it. It can be delivered twice after the cluster
      is restored from a backup, or if sending fails after the broker has accepted the message.
    * As with Celery's own schedule file, an entry's last run is forgotten when the time zone changes, or when none of
      the running beats has that entry.
    """

    max_interval = 5  # the longest time, in seconds, before we notice a run that another beat has given back
    _announced: list[str] | None = None  # the entries that this beat has announced, or None if it is not in the group

    def setup_schedule(self) -> None:
        settings = self.app.conf
        self.merge_inplace(settings.beat_schedule)
        self.install_default_entries(self.schedule)  # must come after the merge, which would drop them
        cluster = cluster_of(settings.get("coordlib_cluster"))
        name = settings.get("coordlib_beat_map", "celery-beat")
        self._runs = Runs(cluster._node, name)
        self._beats = cluster.group(short(f"coordlib.beats.{name}"))
        self._zone = str(self.app.timezone).replace(" ", "_")  # in `_note`, a space ends the zone
        # Each record notes the time zone and the app that wrote it. See `_zone_of` and `_app_of`.
        self._note = f"{self._zone} {self.app.main}"
        # For each entry, the monotonic time from which its first run is calculated if it turns out to have no record.
        self._entry_starts: dict[str, float] = {}
        self._entries_in_use: set[str] = set()  # the entries whose record this beat has found or created
        self._backoffs: dict[str, _Backoff] = {}  # for the entries whose last check has failed

    def tick(self) -> float:
        """Send the tasks that are due, and return the number of seconds until the next tick."""
        # Convert each new entry's start to monotonic time, because this host's date may differ from the cluster's.
        for name in self.schedule.keys() - self._entry_starts:
            entry = self.schedule[name]  # `last_run_at` is either explicit or the entry's creation time
            age = maybe_make_aware(entry.default_now()) - maybe_make_aware(entry.last_run_at)
            self._entry_starts[name] = time.monotonic() - age.total_seconds()
        try:
            if self._announced != list(self.schedule):
                self._beats.join(list(self.schedule))
                self._announced = list(self.schedule)
            records = self._runs.read()
            self._forget_removed(records)
            pauses = [self._check_entry(entry, records.get(name)) for name, entry in list(self.schedule.items())]
        except (DefiniteError, IndeterminateError) as error:
            log.warning("beat waits for the cluster: %s", error, extra={"event": "schedule.waiting"})
            return RETRY_SECONDS
        return float(min([self.max_interval, *pauses]))

    def apply_entry(self, entry: Any, producer: Any = None) -> None:
        """
        Send the task of `entry`. Unlike Celery's implementation, this raises if the task cannot be sent.

        A failure also discards the broker connection, so that the next run is only claimed after reconnecting.
        """
        beat.info("Scheduler: Sending due task %s (%s)", entry.name, entry.task)
        try:
            self.apply_async(entry, producer=producer, advance=False)
        except Exception:
            # Both are cached properties, so Celery creates them again when they are next used.
            self.__dict__.pop("producer", None)
            connection = self.__dict__.pop("connection", None)
            if connection:
                connection.collect(socket_timeout=RETRY_SECONDS)
            raise
        entry.total_run_count += 1

    def close(self) -> None:
        if self._announced is not None:
            self._announced = None
            with suppress(CoordError):  # if leaving fails, the membership expires with the session
                self._beats.leave()
                self._runs.give_back()
        super().close()

    def _ensure_connected(self) -> Any:
        """Connect to the broker, trying each URL once. Celery's implementation can block `tick` for almost an hour."""
        retries = max(0, len(self.connection.alt) - 1)  # `alt` lists the broker's URLs if there are several
        return self.connection.ensure_connection(max_retries=retries, interval_start=0, interval_step=0)

    def _forget_removed(self, records: dict[str, RunRecord]) -> None:
        """
        Delete the records of this app's entries that are not in the schedule of any running beat process.

        We check all beat processes because their schedules can differ during a deployment.
        """
        unknown = records.keys() - self.schedule
        removed = {name for name in unknown if _app_of(records[name]) == str(self.app.main)}
        if not removed:
            return
        announced_schedules = self._beats.members().values()
        for name in removed.difference(*announced_schedules):
            self._runs.replace(name, old=records[name], new=None)

    def _check_entry(self, entry: Any, record: RunRecord | None) -> float:
        """Process `entry`, backing off after a failure, and return the number of seconds until its next check."""
        backoff = self._backoffs.get(entry.name, _Backoff())
        backoff_left = backoff.retry_at - time.monotonic()
        if backoff_left > 0:
            return backoff_left
        try:
            seconds = self._process_entry(entry, record)
        except OUTAGES:
            raise  # the cluster is unavailable, which `tick` handles for all entries
        except Exception:  # as in Celery, one entry must not stop the others
            delay = 2 * backoff.seconds if backoff.seconds else RETRY_SECONDS
            delay = min(delay, BACKOFF_SECONDS_MAX)
            self._backoffs[entry.name] = _Backoff(seconds=delay, retry_at=time.monotonic() + delay)
            message = "beat could not send %r, and tries again in %g seconds unless another beat sends it"
            log.exception(message, entry.name, delay, extra={"event": "schedule.failed"})
            return delay
        self._backoffs.pop(entry.name, None)
        return seconds

    def _process_entry(self, entry: Any, record: RunRecord | None) -> float:
        """Make sure that `entry` has a record, send its task if due, and return the seconds until its next check."""
        start = self._entry_starts[entry.name]
        is_first_use = entry.name not in self._entries_in_use
        if is_first_use and record is not None and _zone_of(record) not in (self._zone, ""):
            # Reset the schedule, as Celery does when it starts with a different time zone.
            if not self._runs.replace(entry.name, old=record, new=None):
                return 0  # another beat has changed the record, so read it again at once
            record = None

        is_new_record = record is None
        if record is None:
            # Create a record dated at the entry's start. If an earlier record has been deleted, start again from now.
            age_seconds = time.monotonic() - start if is_first_use else 0
            if age_seconds < 0:
                return -age_seconds  # `last_run_at` is in the future
            record = RunRecord.new(self._runs.now() - timedelta(seconds=age_seconds), self._note)
            if not self._runs.replace(entry.name, old=None, new=record):
                return 0  # another beat has created a record, so read it at once
        self._entries_in_use.add(entry.name)
        return self._send_if_due(entry, record, is_new_record=is_new_record)

    def _send_if_due(self, entry: Any, record: RunRecord, *, is_new_record: bool) -> float:
        """
        Claim and send the task of `entry` if it is due, and return the number of seconds until its next check.

        If another beat claims the run first, this sends nothing, and still returns the normal pause.
        """
        is_due, pause = self._ask_schedule(entry, record.time)
        pause_left = pause - (self._runs.now() - record.time).total_seconds()
        if not is_due:
            return pause
        # A custom schedule may ignore the last run and always answer "due, and ask again after `pause`". Celery would
        # wait for that pause, so we wait too, counting from the recorded run. Otherwise every beat would send the task
        # at every tick. A record that we have just created is not a run, so it needs no pause.
        if not is_new_record and pause_left > 0 and self._is_due_right_after_a_run(entry):
            return pause_left

        producer = self.producer  # connect before claiming, because this raises without a broker
        new = RunRecord.new(self._runs.now(), self._note)
        self._runs.claim(entry.name, record, new, lambda: self.apply_entry(entry, producer=producer))
        return pause

    def _is_due_right_after_a_run(self, entry: Any) -> bool:
        is_due, _pause = self._ask_schedule(entry, last_run=None)
        return is_due

    def _ask_schedule(self, entry: Any, last_run: datetime | None) -> tuple[bool, float]:
        """
        Return whether `entry` is due according to the cluster's clock, and the number of seconds until the next check.

        If `last_run` is None, the entry is treated as if it had just run.
        """
        schedule = entry.schedule
        now = self._runs.now()
        zone = entry.default_now().tzinfo or UTC
        entry.last_run_at = (last_run or now).astimezone(zone)
        # A Celery schedule reads the time from its `nowfun`. Replace that with the cluster's clock for this one check.
        own_clock = getattr(schedule, "nowfun", None)
        schedule.nowfun = lambda: now.astimezone(zone)
        try:
            is_due, seconds = self.is_due(entry)
        finally:
            schedule.nowfun = own_clock
        if seconds is None:
            seconds = self.max_interval
        return is_due, float(seconds)


def _zone_of(record: RunRecord) -> str:
    """Return the time zone of the beat that wrote `record`, or "" if the record has no note."""
    zone, _, _app = record.note.partition(" ")
    return zone


def _app_of(record: RunRecord) -> str:
    """Return the name of the Celery app that wrote `record`, or "" if the record has no note."""
    _zone, _, app = record.note.partition(" ")
    return app
