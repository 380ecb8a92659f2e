"""
The streams that a consumer group has set aside, so that the rest of their partitions can continue.

A stream is *held* at an event that keeps failing, or for which the partition's owner has no handler. Its *hold*, a
`HeldEvent`, is the only record: the owner passes over the stream's later events without a write, however many there
are. To *resume* the stream, it reads them from the stream itself and moves the hold along, until it has caught up with
the partition.

A hold may also stand for a single event whose stream has continued. Such an event was given up, and either an operator
has asked for another attempt, or there was no room for it among the parked events.

Invariants:

- A stream has at most one hold. Its earlier events are done, and no later event is handled until this one is.
- A handler is called only by the process that the hold names as its `runner`.
- A hold changes only on the condition that it is still as the writer has read it.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from coordlib.api.consumers.group_claims import WorkerClaims
from coordlib.api.consumers.group_state import (
    HOLDS_CHANGED,
    REPLAY_PREFIX,
    GroupSpec,
    HeldEvent,
    HoldStatus,
    error_text,
    partition_of,
)
from coordlib.api.consumers.group_types import WorkerTypes
from coordlib.api.consumers.parked_events import event_of_gen
from coordlib.api.consumers.worker import Warn
from coordlib.api.feeds.positions import reaches
from coordlib.api.routing import root_of, stream_shard
from coordlib.api.streams.backends import ReplicatedStreams
from coordlib.api.streams.events import Event
from coordlib.api.streams.reading import ReadingOne
from coordlib.errors import QuotaExceeded, RevisionCompacted, UsageError
from coordlib.machine.commands import Part
from coordlib.operations.backoff import backoff
from coordlib.operations.request import FOREVER_MS, OpGen

__all__ = ["ATTEMPTS_IN_PLACE", "WORKER_DIED", "HeldStreams", "missing_handler_error"]

log = logging.getLogger("coordlib")

ATTEMPTS_IN_PLACE: Final = 10
"""The number of attempts for which a failing event blocks its partition, unless the group has a limit of its own."""

HOLDS_MAX: Final = 1000
"""The number of holds in one partition. At this limit, the partition waits for its next failing event."""

DELAY_MS_MIN: Final = 100  # between two attempts at a held event, because those may never end

DEATH_DELAY_MS_MIN: Final = 1000
DEATH_DELAY_MS_MAX: Final = 600_000
"""The bounds of the pause before retrying an event whose worker has died. It doubles with each further death."""

_PARKED: Final = {"event": "consumer.parked"}

WORKER_DIED: Final = "its worker has died or lost its session while it handled this event"


def missing_handler_error(hold: HeldEvent) -> UsageError:
    return UsageError(
        f"stream {hold.stream!r} waits for a worker that has a handler for {hold.type!r}. Start one, or retire the "
        "type with `coordlib consumers retire`"
    )


def _without_runner(hold: HeldEvent, *, has_died: bool) -> HeldEvent:
    """Return `hold` after an attempt that has not ended. Its event is blamed for a death if it was attempted alone."""
    if not has_died or not hold.attempts:
        return hold._replace(attempts=max(0, hold.attempts - 1), runner="")
    return hold._replace(error=error_text(RuntimeError(WORKER_DIED)), deaths=hold.deaths + 1, runner="")


class Caller(Protocol):
    """The part of a worker that calls the application's handlers."""

    @property
    def is_stopped(self) -> bool: ...

    def may_call(self) -> bool:
        """Return True if the worker may begin another call."""

    def call_gen(self, event: Event) -> OpGen[Exception | None]:
        """Call the handler for `event`, and return the exception that it has raised, if any."""


class _Conflict(Exception):
    """A write was refused, because the hold or the claim has changed."""


@dataclass
class _Entry:
    """A stored hold, with the time at which this worker deals with it next."""

    hold: HeldEvent
    due_ms: int
    error: Exception | None = None  # the exception behind `hold.error`, if this worker has seen it


class HeldStreams:
    """The holds in the partitions of one worker."""

    def __init__(self, group: GroupSpec, claims: WorkerClaims, types: WorkerTypes, caller: Caller, warn: Warn) -> None:
        self._group = group
        self._keys = group.keys
        self._claims = claims
        self._types = types
        self._caller = caller
        self._warn = warn
        self._clock = group.keys.node.clock
        self._entries: dict[str, dict[int, _Entry]] = {}  # by partition and position
        self._streams: set[str] = set()
        self._loaded_for: object = None
        self._rest_until_ms = 0  # no failed event is retried before this time

    def __contains__(self, stream: str) -> bool:
        return stream in self._streams

    def load_gen(self, owned: list[str]) -> OpGen[None]:
        """Read the holds of the `owned` partitions, if another process may have changed them."""
        key = (self._claims.name, self._claims.stored.get(HOLDS_CHANGED), owned)
        if key == self._loaded_for:
            return
        self._loaded_for = None  # the read may fail, and the worker may later regain the partitions of the last one
        holds = []
        if owned:
            holds = yield from self._keys.holds_gen()
        known = {entry.hold: entry for entry in self._all()}
        self._entries = {partition: {} for partition in owned}
        self._streams = set()
        for hold in holds:
            if partition_of(hold.stream) in self._entries:
                # A failed event is retried at once, because this worker may have the repaired handler.
                delay_ms = self._delay_ms(hold) if hold.deaths else 0
                self._remember(known.get(hold) or _Entry(hold, self._clock() + delay_ms))
        self._loaded_for = key

    def _remember(self, entry: _Entry) -> None:
        hold = entry.hold
        self._entries[partition_of(hold.stream)][hold.position] = entry
        if hold.holds_stream:
            self._streams.add(hold.stream)

    def _all(self) -> Iterator[_Entry]:
        for entries in self._entries.values():
            yield from entries.values()

    # -- what the worker asks

    @property
    def failure(self) -> Exception | None:
        """The reason why one of the streams is held, or None."""
        for entry in self._all():
            hold = entry.hold
            if self._lacks_handler(hold):
                return missing_handler_error(hold)
            if hold.status is HoldStatus.LOST:
                return RevisionCompacted(hold.error, revision=hold.version, oldest=hold.version + 1)
            if hold.holds_stream and hold.error:
                return entry.error or RuntimeError(f"stream {hold.stream!r} is held after {hold.error}")
        return None

    @property
    def next_due_ms(self) -> int:
        return min(map(self._due_ms, self._all()), default=FOREVER_MS)

    def for_other_workers(self, partition: str) -> list[HeldEvent]:
        """Return the holds in `partition` for which this worker has no handler, unless it is still resuming others."""
        entries = self._entries.get(partition, {}).values()
        if any(not entry.hold.error and self._due_ms(entry) != FOREVER_MS for entry in entries):
            return []
        return [entry.hold for entry in entries if self._lacks_handler(entry.hold)]

    def _lacks_handler(self, hold: HeldEvent) -> bool:
        return hold.status is HoldStatus.PENDING and self._types.lacks(hold.type, hold.stream)

    def _due_ms(self, entry: _Entry) -> int:
        hold = entry.hold
        if hold.status in (HoldStatus.PARKED, HoldStatus.LOST) or self._lacks_handler(hold):
            return FOREVER_MS
        if self._is_being_replayed(hold):
            return FOREVER_MS
        return max(entry.due_ms, self._rest_until_ms) if hold.attempts else entry.due_ms

    def _is_being_replayed(self, hold: HeldEvent) -> bool:
        # A worker that is still named as the runner was interrupted, because it only makes calls while it is the owner.
        return hold.runner.startswith(REPLAY_PREFIX) and hold.runner in self._claims.stored

    def _delay_ms(self, hold: HeldEvent) -> int:
        if hold.runner:
            return 0
        if hold.deaths:
            first_ms = max(self._group.delay_ms(ATTEMPTS_IN_PLACE), DEATH_DELAY_MS_MIN)
            return backoff(hold.deaths - 1, first_ms, max(first_ms, DEATH_DELAY_MS_MAX))
        return max(self._group.delay_ms(hold.attempts), DELAY_MS_MIN) if hold.attempts else 0

    # -- setting events aside

    def add_gen(self, hold: HeldEvent, error: Exception | None = None) -> OpGen[bool]:
        """Store a new hold, and move its partition past its event. Return False if that was refused."""
        try:
            if hold.status is HoldStatus.PARKED:
                yield from self._park_gen(None, hold)
            else:
                yield from self._replace_gen(None, hold, error=error)
        except _Conflict, QuotaExceeded:
            return False
        return True

    def _park_gen(self, old: HeldEvent | None, parked: HeldEvent) -> OpGen[None]:
        """Give up an event, whose hold is `old` if it has one."""
        rest = None if old is None else old.done()
        try:
            yield from self._write_gen(parked, old, rest, writes=[self._keys.park(parked)])
        except QuotaExceeded:
            if rest is not None:  # it needs the key
                raise
            yield from self._replace_gen(old, parked)  # unlike the parked events, the holds have a reserve

    def _replace_gen(self, old: HeldEvent | None, new: HeldEvent, error: Exception | None = None) -> OpGen[None]:
        if old is None and len(self._entries[partition_of(new.stream)]) >= HOLDS_MAX:
            raise QuotaExceeded(f"a partition can have at most {HOLDS_MAX} holds")
        yield from self._write_gen(new, old, new, error=error)

    def _write_gen(
        self,
        subject: HeldEvent,
        old: HeldEvent | None,
        new: HeldEvent | None,
        *,
        writes: Sequence[Part] = (),
        error: Exception | None = None,
    ) -> OpGen[None]:
        """Replace `old` with `new`, or raise `_Conflict`. Without `old`, move the partition past `subject`."""
        partition = partition_of(subject.stream)
        writes = [*self._keys.replace(old, new), *writes]
        if old is None:
            is_written = yield from self._claims.pass_gen(partition, subject.position, writes)
        else:
            conditions = [self._keys.is_current(old)]
            if old.runner.startswith(REPLAY_PREFIX):
                conditions.append(self._keys.claims.has(old.runner, None))
            is_written = yield from self._claims.write_gen(partition, writes, conditions)
        if not is_written:
            self._loaded_for = None
            raise _Conflict
        if old is not None:
            del self._entries[partition][old.position]
            if old.holds_stream:
                self._streams.remove(old.stream)
        if new is not None:
            self._remember(_Entry(new, self._clock() + self._delay_ms(new), error))

    # -- resuming

    def resume_gen(self, end_ms: int) -> OpGen[None]:
        """Deal with the holds that are due, until `end_ms`."""
        now_ms = self._clock()
        due = [entry for entry in self._all() if self._due_ms(entry) <= now_ms]
        for entry in sorted(due, key=lambda entry: (entry.due_ms, entry.hold.position)):
            if self._clock() >= end_ms or self._caller.is_stopped:
                return
            hold = entry.hold
            # A write replaces the entry, so this pause only applies if the quota refuses it.
            entry.due_ms = self._clock() + max(self._group.delay_ms(ATTEMPTS_IN_PLACE), DELAY_MS_MIN)
            try:
                if hold.runner:
                    has_died = hold.runner not in self._claims.stored
                    yield from self._replace_gen(hold, _without_runner(hold, has_died=has_died))
                elif self._is_used_up(hold):
                    yield from self._park_gen(hold, hold.parked())
                    log.error("consumer group %r has parked an event of %r: %s", *self._about(hold), extra=_PARKED)
                elif hold.holds_stream:
                    yield from self._resume_stream_gen(hold, end_ms)
                else:
                    yield from self._retry_event_gen(hold)
            except _Conflict:
                entry.due_ms = now_ms
                return
            except QuotaExceeded as error:
                self._warn(f"cannot resume stream {hold.stream!r}", error)

    def _about(self, hold: HeldEvent) -> tuple[str, str, str]:
        return self._keys.name, hold.stream, hold.error

    def _is_used_up(self, hold: HeldEvent) -> bool:
        attempts_max = self._group.attempts_max if hold.holds_stream else 1
        return attempts_max is not None and hold.attempts >= attempts_max

    def _retry_event_gen(self, hold: HeldEvent) -> OpGen[None]:
        """Make one attempt at an event whose stream has continued."""
        try:
            event = yield from event_of_gen(self._group, hold.position)
        except (RevisionCompacted, UsageError) as error:
            yield from self._replace_gen(hold, hold._replace(error=error_text(error), attempts=1))
            return
        if self._caller.may_call():
            running = hold._replace(attempts=1, runner=self._claims.name)
            yield from self._replace_gen(hold, running)
            is_handled = yield from self._call_gen(running, hold, event)
            if is_handled:
                yield from self._write_gen(hold, running, None)

    def _resume_stream_gen(self, stored: HeldEvent, end_ms: int) -> OpGen[None]:
        """
        Handle the events of a held stream in order, and remove the hold once none is left.

        As in a partition, one write records the attempt at a whole page, except for events that have failed before, or
        that were in such a page when its runner died.
        """
        suspect_up_to = stored.attempted_up_to
        runner = self._claims.name
        progress = self._claims.progress[partition_of(stored.stream)]
        node = stream_shard(root_of(self._keys.node), stored.stream)
        after = stored.version if stored.status is HoldStatus.DONE else stored.version - 1
        reading = ReadingOne(node, ReplicatedStreams(node), stored.stream, after, False, None, self._types.to_read)
        page: deque[Event] = deque()
        has_called = False
        while True:
            try:
                if not page:
                    events = yield from reading.next_gen()
                    page.extend(events)
            except RevisionCompacted as error:
                yield from self._report_loss_gen(stored, error)
                return
            # The partition's own reading delivers the later events, because it waits for their transactions.
            if not page or not progress.is_done(page[0].position):
                yield from self._write_gen(stored, stored, None)
                return
            event = page.popleft()
            is_first = event.position == stored.position
            pending = (stored if is_first else HeldEvent.at(event))._replace(runner="", attempted_up_to=suspect_up_to)
            is_wanted = not reaches(self._group.after, event.position)
            is_late = self._clock() >= end_ms and has_called
            if is_late or not self._caller.may_call() or (is_wanted and self._lacks_handler(pending)):
                yield from self._replace_gen(stored, pending)
                return
            if not is_wanted or not self._types.handles(event.type, event.stream):
                continue
            running = stored
            if pending.error or event.version <= suspect_up_to:
                running = pending._replace(runner=runner, attempts=pending.attempts + 1)
            elif event.version > stored.attempted_up_to:
                running = pending._replace(runner=runner, attempted_up_to=page[-1].version if page else event.version)
            if running is not stored:
                yield from self._replace_gen(stored, running)
            stored = running
            has_called = True
            is_handled = yield from self._call_gen(stored, pending, event)
            if not is_handled:
                return

    def _call_gen(self, stored: HeldEvent, pending: HeldEvent, event: Event) -> OpGen[bool]:
        """Call the handler for `event`. If it fails, move the hold from `stored` to `pending`, and return False."""
        start_ms = self._clock()
        failure = yield from self._caller.call_gen(event)
        if failure is None:
            return True
        # Rest for as long as the failure took, so that the other streams get at least half of the time.
        self._rest_until_ms = max(self._rest_until_ms, self._clock()) + self._clock() - start_ms
        failed = pending._replace(error=error_text(failure), attempts=pending.attempts + 1, deaths=0)
        if self._caller.is_stopped:  # the shutdown may have caused the failure, so it does not count
            failed = pending
        elif failed.error != pending.error:
            self._warn(f"holds the stream of {event!r}", failure)
        yield from self._replace_gen(stored, failed, failure)
        return False

    def _report_loss_gen(self, stored: HeldEvent, error: RevisionCompacted) -> OpGen[None]:
        text = f"{error.message}, but the group had not handled them all. Discard this entry to continue without them"
        lost = HeldEvent(stored.position, stored.stream, stored.type, text, HoldStatus.LOST, max(1, error.oldest - 1))
        yield from self._replace_gen(stored, lost)
        log.error("consumer group %r has stopped stream %r: %s", *self._about(lost), extra=_PARKED)
