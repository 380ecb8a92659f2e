"""
Claims on scheduled runs, which let a scheduler run in many processes while each run of a job starts in only one.

The adapters for Celery beat and APScheduler use this module, which is independent of any particular scheduler. A *run*
is one occurrence of a job, such as today's 03:00 backup. To *deliver* it is to hand it over for execution, for example
by sending a task to a broker.

A map stores a record of the last run of each job. A process *claims* a run by replacing that record with
compare-and-set, so only one process succeeds. If it then fails to deliver the run, it *gives the run back* by restoring
the old record.

Invariant: no run is claimed before it is due by the cluster's date, which is the wall-clock time that the cluster
reports. The local wall clock is irrelevant.

A claim outlives its session, because there is no way to tell whether a dead process had delivered the run, and a job
may not be idempotent.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from coordlib.api.base import Node, ask_gen, encode_name
from coordlib.api.encoding.codec import decode_key, decode_value, encode_key, encode_value
from coordlib.api.maps.backends import ReplicatedMap
from coordlib.api.maps.expiry import encode_ttl
from coordlib.api.recipes.prefixes import unique_name
from coordlib.api.routing import shard_for
from coordlib.errors import (
    ConfigError,
    CoordError,
    DefiniteError,
    IndeterminateError,
    NoQuorum,
    Overloaded,
    SessionExpired,
)
from coordlib.machine.members import MemberRegistry
from coordlib.wire.messages import RequestKind

__all__ = ["OUTAGES", "RETRY_SECONDS", "RunRecord", "Runs"]

log = logging.getLogger("coordlib")
RETRY_SECONDS: Final = 1.0
OUTAGES: Final = (NoQuorum, Overloaded, SessionExpired, IndeterminateError)
"""Temporary errors that indicate a problem with the cluster rather than with a particular job."""
AHEAD_MAX: Final = timedelta(minutes=1)
"""
How far a record may be ahead of the cluster's date, which happens when the cluster's clock is set back.

Up to this limit, the job simply waits for the date to catch up. A record that is further ahead is deleted, because it
could otherwise stop its job for a long time.
"""


class RunRecord(NamedTuple):
    """
    The time of a job's last run or, if it has not run yet, the time from which its first run is calculated.

    The record is stored on disk as the text "<time in ISO 8601> <unique id> <note>", so this format must not change.
    Only the time is required.
    """

    time: datetime
    note: str  # free text for the adapter's own use, such as the scheduler's time zone
    stored: bytes  # the encoded value in the map, which compare-and-set compares

    @classmethod
    def new(cls, time: datetime, note: str = "") -> RunRecord:
        """Create a record with a unique id, so that a process can tell its own claim from others for the same time."""
        time = time.astimezone(UTC)
        text = f"{time.isoformat(timespec='microseconds')} {unique_name()} {note}".rstrip()
        return cls(time, note, encode_value(text))

    @classmethod
    def decode(cls, stored: bytes) -> RunRecord:
        time, _, id_and_note = str(decode_value(stored)).partition(" ")
        _unique_id, _, note = id_and_note.partition(" ")
        return cls(datetime.fromisoformat(time).astimezone(UTC), note, stored)


class _Claim(NamedTuple):
    """The arguments of `Runs.claim` that are needed to undo it."""

    job: str
    last: RunRecord | None
    new: RunRecord
    ttl: float | None


class Runs:
    """
    The run records of one schedule, stored in a replicated map.

    This class is not thread-safe. Its methods raise the same errors as a map, and never take part in a transaction.
    """

    def __init__(self, node: Node, name: str) -> None:
        self._name = name
        self._node = shard_for(node, name)
        self._map = ReplicatedMap(self._node, encode_name(name, "map"))
        self._offset_seconds = 0.0  # the cluster's date minus the monotonic clock
        self._is_clock_wrong = False  # this host's clock disagrees with the cluster's date, and that has been logged
        self._undelivered: list[_Claim] = []  # the claims that `give_back` has yet to undo

    def now(self) -> datetime:
        """Return the cluster's current date and time, extrapolated from the last `read` with the monotonic clock."""
        return datetime.fromtimestamp(time.monotonic() + self._offset_seconds, UTC)

    def read(self, jobs: Iterable[str] | None = None) -> dict[str, RunRecord]:
        """
        Return the run records of `jobs`, or of all jobs if it is None.

        This also undoes this process's failed claims (see `give_back`), and deletes records that are dated
        too far in the future.

        Raises:
            ConfigError: The map contains values that are not run records.
            ClusterClosed: The cluster object is closing, so the runs are left to other processes.
        """
        self.give_back()
        self._node.activities.check_accepts("a scheduled run")
        records = self._fetch(jobs)
        # Read the date after the records, so that a clock step in between cannot make them appear to be in the future.
        (date_ms,) = self._node.run(ask_gen(self._node, RequestKind.QUERY, MemberRegistry.date.encode()))
        self._offset_seconds = date_ms / 1000 - time.monotonic()
        self._check_clock(time.time() - date_ms / 1000)
        for job, record in list(records.items()):
            is_in_future = record.time > self.now() + AHEAD_MAX
            if is_in_future and self.replace(job, record, new=None):
                del records[job]
                message = "the last run of %r is dated %s, but the cluster's date is %s, so its schedule was reset"
                log.warning(message, job, record.time, self.now(), extra={"event": "schedule.reset"})
        return records

    def _check_clock(self, ahead_seconds: float) -> None:
        """Log a warning when this host's clock begins to differ from the cluster's date by more than `AHEAD_MAX`."""
        was_wrong = self._is_clock_wrong
        self._is_clock_wrong = abs(ahead_seconds) > AHEAD_MAX.total_seconds()
        if self._is_clock_wrong and not was_wrong:
            message = (
                "this host's clock differs from the cluster's date by %+.0f seconds: correct whichever clock is wrong"
            )
            log.warning(message, ahead_seconds, extra={"event": "schedule.clock"})

    def _fetch(self, jobs: Iterable[str] | None) -> dict[str, RunRecord]:
        items: Iterable[tuple[bytes, bytes | None]]
        if jobs is None:
            items = self._node.run(self._map.items_gen())
        else:
            keys = [encode_key(job) for job in jobs]
            items = zip(keys, self._node.run(self._map.stored_gen(keys)), strict=True)
        try:
            return {decode_key(key): RunRecord.decode(stored) for key, stored in items if stored is not None}
        except ValueError as error:
            raise ConfigError(
                f"map {self._name!r} has a value that is not the time of a run ({error}): give the "
                "scheduler a map of its own"
            ) from error

    def replace(self, job: str, old: RunRecord | None, new: RunRecord | None, ttl: float | None = None) -> bool:
        """
        Replace the run record of `job` with `new` if it is still `old`, and return True on success.

        In both `old` and `new`, None stands for a missing record.
        """
        expected = None if old is None else old.stored
        replacement = None if new is None else new.stored
        ttl_ms = None if new is None else encode_ttl(self._node, ttl)
        operation = self._map.compare_and_set_gen(encode_key(job), expected, replacement, guard=None, lifetime=ttl_ms)
        return self._node.run(operation).is_match

    def claim(
        self, job: str, last: RunRecord | None, new: RunRecord, deliver: Callable[[], object], ttl: float | None = None
    ) -> bool:
        """
        Claim the run `new` and call `deliver`, provided that the run is due and the job's record is still `last`.

        Return True if `deliver` was called. If this method raises, the claim is undone, either immediately or by a
        later call of `read` or `give_back`.

        Args:
            ttl: The number of seconds for which the record is kept, or None to keep it indefinitely.
        """
        claim = _Claim(job, last, new, ttl)
        try:
            if new.time > self.now():
                return False  # the run is not due yet
            if not self.replace(job, last, new, ttl):
                return False  # another process has changed the record
        except BaseException as error:
            if not isinstance(error, DefiniteError):  # the outcome is unknown, so the record may have been replaced
                self._undelivered.append(claim)
            raise
        try:
            deliver()
        except BaseException:
            self._undelivered.append(claim)
            with suppress(CoordError):
                self.give_back()
            raise
        return True

    def give_back(self) -> None:
        """Release the scheduled runs that this process claimed but failed to start, so they can be claimed again."""
        for claim in self._undelivered.copy():
            current = self._fetch([claim.job]).get(claim.job)
            if current == claim.new:
                self.replace(claim.job, claim.new, claim.last, claim.ttl)
            # A claim that timed out can still arrive and replace the old record, so the next call must check again.
            may_still_take_effect = current == claim.last
            if not may_still_take_effect:
                self._undelivered.remove(claim)
