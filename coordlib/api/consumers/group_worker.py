"""
The worker of a consumer group.

In each round, a worker reads the group's keys (see `group_state`), releases and claims partitions, resumes the streams
that it has held (see `held_streams`), processes new events, and *acknowledges* them by advancing the positions in its
claims (see `group_claims`). Each shard numbers its own events, so positions are compared with functions such as
`reaches` and `latest`.

Invariant: a worker calls a handler only after recording the attempt, in the claim or in a hold.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Set
from typing import Final, NamedTuple

from coordlib.api.consumers.group_claims import WorkerClaims
from coordlib.api.consumers.group_state import (
    ALL_PARTITIONS,
    NO_OWNER,
    TYPES,
    GroupSpec,
    HeldEvent,
    error_text,
    partition_of,
)
from coordlib.api.consumers.group_types import (
    HandledType,
    WorkerTypes,
    covers,
    decode_types,
    encode_types,
    types_by_worker,
)
from coordlib.api.consumers.held_streams import ATTEMPTS_IN_PLACE, WORKER_DIED, HeldStreams, missing_handler_error
from coordlib.api.consumers.worker import Warn
from coordlib.api.feeds.positions import earliest, index_of, just_before, latest, part_of, reaches
from coordlib.api.recipes.groups import Roster
from coordlib.api.streams.backends import ReplicatedStreams
from coordlib.api.streams.events import Event
from coordlib.api.streams.subscriptions import BatchSubscription
from coordlib.errors import RevisionCompacted
from coordlib.frameworks import like_a_request
from coordlib.operations.request import FOREVER_MS, OpGen, Pause

__all__ = ["GroupWorker"]

log = logging.getLogger("coordlib")

ROUND_MS: Final = 200
"""
How long a worker processes events before it acknowledges them all in one write.

A running handler is allowed to finish.
"""

LINGER_MS: Final = 5
"""
How long a worker waits for further events before it ends its round early, so that `ConsumerGroup.wait` returns soon.

An acknowledgement writes every claim, so a worker that keeps up still acknowledges only once in `ROUND_MS`.
"""

PAGE_MS: Final = 2 * ROUND_MS
"""
How long the handlers should take for one page of events, which determines the size of the next.

The rest of a page is discarded at the end of a round, so that a worker never calls handlers for a stream that was
deleted long ago. Slow handlers therefore get small pages. One page should still fill a round, as each costs a write.
"""


class _Retry(NamedTuple):
    """An event that is waiting to be retried, and that blocks its partition until then."""

    position: int
    due_ms: int
    error: Exception


class GroupWorker:
    """
    One worker of a consumer group. It implements `worker.Worker`.

    Args:
        unique: A name that no other worker uses.

    Attributes:
        current: The event whose handler is running, or None.
        failure: The reason why an event is waiting to be retried, or None.
        is_busy: True while `Cluster.close` has to wait for this worker. It is set before the last check of
            `is_stopped`, so that a concurrent `close` either waits for the handler or prevents the call.
        is_stopped: True once `stop` has been called.
        is_announced: True once the other workers can no longer pass events of this worker's types.
    """

    def __init__(self, group: GroupSpec, unique: str, warn: Warn) -> None:
        self.current: object = None
        self.failure: Exception | None = None
        self.is_busy = False
        self.is_stopped = False
        self.is_announced = False
        self._group = group
        self._warn = warn
        self._clock = group.keys.node.clock
        self._types = WorkerTypes(group)
        self._claims = WorkerClaims(group, unique, encode_types(self._types.own))
        self._held = HeldStreams(group, self._claims, self._types, self, warn)
        self._subscription = self._subscribe()
        self._retries: dict[str, _Retry] = {}  # by partition
        self._early_end_ms = 0  # the next round does not end early before this time

    def stop(self) -> None:
        """Ask the worker to stop once it has processed the current event. This method is thread-safe."""
        self.is_stopped = True
        self._subscription.close()

    @property
    def subscription(self) -> BatchSubscription:
        return self._subscription

    def round_gen(self) -> OpGen[None]:
        """
        Claim this worker's partitions, process their next events and acknowledge them.

        It is safe to call again after an error.
        """
        owned = yield from self._rebalance_gen()
        try:
            yield from self._held.resume_gen(self._clock() + ROUND_MS)
            yield from self._work_gen(owned)
            yield from self._claims.store_gen(dict.fromkeys(owned, self._claims.name))  # acknowledge
        finally:
            self.is_busy = False
        # Forget a retry if the worker has lost the partition, or if the event has been processed or set aside since.
        self._retries = {
            partition: retry
            for partition, retry in self._retries.items()
            if partition in owned and not self._claims.progress[partition].is_done(retry.position)
        }
        self.failure = next((retry.error for retry in self._retries.values()), self._held.failure)

    def leave_gen(self) -> OpGen[None]:
        return self._claims.leave_gen()

    def close(self) -> None:
        """Do nothing, because the ephemeral key is removed when the session expires."""

    # -- dividing the partitions among the workers

    def _rebalance_gen(self) -> OpGen[list[str]]:
        """
        Rebalance the group's partitions, and return those that this worker now owns.

        The worker releases partitions that have been reassigned, and claims the ones assigned to it that are free.
        """
        is_ready = yield from self._claims.read_gen()
        if is_ready:
            is_ready = yield from self._record_types_gen()
        owned = []
        if is_ready:
            owners = self._choose_owners()
            is_stored = yield from self._claims.store_gen(owners)
            owned = [partition for partition, owner in owners.items() if is_stored and owner == self._claims.name]
        yield from self._held.load_gen(owned)
        return owned

    def _record_types_gen(self) -> OpGen[bool]:
        """Add this worker's types to the group's, and read those that it lacks too. Return False after a conflict."""
        types = self._types
        recorded = decode_types(self._claims.stored.get(TYPES))
        if not types.own <= recorded:
            is_stored = yield from self._claims.store_types_gen(encode_types(recorded | types.own))
            if not is_stored:
                return False
        self.is_announced = True
        missing_before = types.missing
        types.compare(recorded)
        if types.missing != missing_before:
            self._subscription.close()
            self._subscription = self._subscribe()
        if newly_missing := types.missing - missing_before:
            log.warning(
                "this worker of consumer group %r has no handler for %s. Such events and the rest of their streams "
                "wait for a worker that has one. If you have removed the handler or narrowed the group's category for "
                "good, retire its type with `coordlib consumers retire`",
                self._group.keys.name,
                ", ".join(sorted(map(str, newly_missing))),
                extra={"event": "consumer.handlers-differ"},
            )
        return True

    def _subscribe(self) -> BatchSubscription:
        types = self._types
        return BatchSubscription(self._group.keys.node, after=0, types=types.to_read, category=types.category_to_read)

    def _choose_owners(self) -> dict[str, str]:
        """Return the new owner of each partition that this worker owns or takes over."""
        name = self._claims.name
        workers = types_by_worker(self._claims.stored)
        # Every worker computes the same assignment from the names of the workers, so no coordinator is needed.
        owners = {}
        for assignee, partitions in Roster(dict.fromkeys(workers)).share(ALL_PARTITIONS).items():
            # A worker that lacks some of this one's types would only hand the partition back.
            may_release = assignee != name and all(covers(workers[assignee], *each) for each in self._types.own)
            next_owner = NO_OWNER if may_release else name
            for partition in partitions:
                owner = self._claims.progress[partition].owner
                if owner == name:
                    owners[partition] = self._worker_for_holds(partition, workers) or next_owner
                elif assignee == name and owner not in workers:  # it was released, or its owner's key is gone
                    owners[partition] = name
        return dict(sorted(owners.items()))

    def _worker_for_holds(self, partition: str, workers: Mapping[str, Set[HandledType]]) -> str | None:
        """Return a worker that has a handler for which a stream of `partition` is waiting, if there is one."""
        for hold in self._held.for_other_workers(partition):
            capable = [name for name, types in workers.items() if covers(types, hold.type, hold.stream)]
            if capable:
                return Roster(dict.fromkeys(capable)).owner(partition)
        return None

    # -- processing events

    def _work_gen(self, owned: list[str]) -> OpGen[None]:
        """Wait for events in the `owned` partitions, and process them until the round is over."""
        end_ms = FOREVER_MS  # the round's time starts to run after the first fetch
        resume_ms = self._held.next_due_ms
        if resume_ms <= self._clock():
            has_backlog = yield from self._has_backlog_gen(owned)
            if not has_backlog:  # waiting for events would only delay the held streams
                return
        wait_until_ms = max(resume_ms, self._clock() + ROUND_MS)
        is_page_complete = True
        early_end_ms = self._early_end_ms
        linger_until_ms = FOREVER_MS
        while True:
            now_ms = self._clock()
            if not is_page_complete or now_ms >= min(end_ms, linger_until_ms) or self.is_stopped:
                return
            ready = self._ready(owned)
            retries_ms = [retry.due_ms for retry in self._retries.values() if retry.due_ms > now_ms]
            if not ready:
                # Seeking to the current position drops any event that the subscription is holding back until its
                # transaction has finished. Otherwise `waiting_for` would blame that transaction for this idle worker.
                self._subscription.seek(self._subscription.position)
                yield Pause(ROUND_MS / 1000)
                return
            events = yield from self._fetch_gen(ready, min(end_ms, linger_until_ms, wait_until_ms, *retries_ms))
            yield from self._check_first_events_gen(ready)
            end_ms = min(end_ms, self._clock() + ROUND_MS)
            is_page_complete = yield from self._process_page_gen(events, owned, set(ready), end_ms)
            end_ms = min(end_ms, resume_ms)
            if events and is_page_complete:
                linger_until_ms = max(self._clock() + LINGER_MS, early_end_ms)
                self._early_end_ms = min(end_ms, linger_until_ms) + ROUND_MS
            elif events:  # the worker is behind, so the end of its backlog must not wait
                self._early_end_ms = 0

    def _has_backlog_gen(self, owned: list[str]) -> OpGen[bool]:
        """Return True if one of the `owned` partitions has events that it could process now."""
        newest = yield from ReplicatedStreams(self._group.keys.node).newest_gen()
        return any(not self._claims.progress[partition].is_done(newest) for partition in self._ready(owned))

    def _ready(self, owned: list[str]) -> list[str]:
        """Return those of the `owned` partitions that are not waiting for a retry."""
        now_ms = self._clock()
        return [each for each in owned if each not in self._retries or self._retries[each].due_ms <= now_ms]

    def _process_page_gen(self, events: list[Event], owned: list[str], ready: set[str], end_ms: int) -> OpGen[bool]:
        """
        Handle the events of the `ready` partitions in one *page*, which is the result of a fetch from all partitions.

        If an event fails, its partition is removed from `ready`, so that its later events wait for the retry. Return
        False if the round has to end before the end of the page.

        Each attempt is recorded in the claim first, to protect the group from an event whose handler kills the process.
        To save writes, one record in each partition of the page normally covers all its events. If the worker dies,
        they become *suspects*. The next owner records every attempt at a suspect separately, which singles out the one
        that kills.
        """
        claims = self._claims
        began_ms = self._clock()
        owners = dict.fromkeys(owned, claims.name)
        partitions = [partition_of(event.stream) for event in events]
        page_done_up_to = self._subscription.position  # the end of the page, unless the loop stops early
        share_done = 1.0
        is_page_recorded = False  # the claims record an attempt at this whole page
        for index, (event, partition) in enumerate(zip(events, partitions, strict=True)):
            position = event.position
            progress = claims.progress[partition]
            if partition not in ready or progress.is_done(position) or not self._is_next(event):
                continue
            earlier_attempts = progress.attempts.get(position, 0)
            is_suspect = earlier_attempts > 0 or reaches(progress.suspect_up_to, position)
            may_attempt = self.may_call() and self._clock() < end_ms

            # Record the attempt. If that write is refused, this worker may have lost its partitions, and must stop too.
            if may_attempt and is_suspect:
                progress.attempts[position] = earlier_attempts + 1
                may_attempt = yield from claims.store_gen(owners)
                is_page_recorded = False  # that write has replaced this worker's record of the page, if it had one
            elif may_attempt and not is_page_recorded:
                attempted = {each: claims.name for each in dict.fromkeys(partitions[index:]) if each in ready}
                may_attempt = yield from claims.store_gen(attempted, attempted_up_to=events[-1].position)
                is_page_recorded = True
            if not may_attempt:
                if is_suspect:
                    progress.attempts[position] = earlier_attempts
                page_done_up_to = just_before(event.position)
                share_done = index / len(events)
                break

            is_done = yield from self._handle_gen(partition, event, earlier_attempts + 1)
            if is_done:
                progress.advance(position)
                progress.called_up_to = latest(progress.called_up_to, position)
            else:
                progress.advance(just_before(position))
                ready.remove(partition)
        # The partitions without a failure also move past the events of other partitions and of unhandled types.
        for partition in ready:
            claims.progress[partition].advance(page_done_up_to)
        if share_done:  # otherwise nothing is known about the speed of the handlers
            self._subscription.scale(share_done * PAGE_MS / max(1, self._clock() - began_ms))
        return share_done == 1

    def _is_next(self, event: Event) -> bool:
        """Return True if the group wants `event`, and no earlier event of its stream is held."""
        types = self._types
        if event.stream in self._held:
            return False
        return not types.missing or types.handles(event.type, event.stream) or types.lacks(event.type, event.stream)

    def _fetch_gen(self, partitions: list[str], until_ms: int) -> OpGen[list[Event]]:
        """Fetch the next batch of events, starting from the position of the partition that is furthest behind."""
        since = earliest(self._claims.progress[partition].done_up_to for partition in partitions)
        if since != self._subscription.position:
            self._subscription.seek(since)
        try:
            return (yield from self._subscription.batch_gen(until_ms))
        except RevisionCompacted as error:
            resume_after = error.oldest - 1
            if not error.is_lost:
                raise  # the events were dropped as too old, and not lost in a restore, so the application must act
            if self._is_argument_lost(since, resume_after):
                raise  # the application must correct its `after`
            # The backup copied the shard with the claims later than the shard with the events, so the claims cover
            # events that the backup lacks. Those events have already been handled, so the group can continue.
            self._warn("has handled events that were lost in a restore, and continues with the new ones", error)
            self._subscription.seek(resume_after)
            return []

    def _check_first_events_gen(self, partitions: list[str]) -> OpGen[None]:
        """Raise if a failing event has been dropped and was the first of its shard, which a fetch does not report."""
        for partition in partitions:
            progress = self._claims.progress[partition]
            for position in progress.attempts:
                if just_before(position) == 0 and not progress.is_done(position):
                    dropped_up_to = yield from ReplicatedStreams(self._group.keys.node).dropped_gen()
                    if reaches(dropped_up_to, position):
                        text = f"the event at position {position} has not been handled, but is no longer kept"
                        raise RevisionCompacted(text, revision=0, oldest=dropped_up_to + 1)

    def _is_argument_lost(self, since: int, resume_after: int) -> bool:
        """Return True if the lost part of the position `since` comes from the group's argument `after`."""
        # A position has one part per shard, and these two differ only in the part of the shard that has lost events.
        shard = index_of(resume_after - since)
        return part_of(since, shard) == part_of(self._group.after, shard)

    def may_call(self) -> bool:
        self.is_busy = True
        return not self.is_stopped and self._claims.is_member

    def call_gen(self, event: Event) -> OpGen[Exception | None]:
        self.current = event
        try:
            with like_a_request():
                yield from self._group.handlers.call_gen(event)
        except Exception as error:  # raised by the application
            return error
        finally:
            self.current = None
        return None

    def _handle_gen(self, partition: str, event: Event, attempt: int) -> OpGen[bool]:
        """Call the handler for `event`, or set the event aside. Return False if its partition has to wait for it."""
        progress = self._claims.progress[partition]
        if self._types.missing and self._types.lacks(event.type, event.stream):
            progress.attempts.pop(event.position, None)
            is_held = yield from self._held.add_gen(HeldEvent.at(event))
            if not is_held:
                error = missing_handler_error(HeldEvent.at(event))
                self._retries[partition] = _Retry(event.position, self._clock() + ROUND_MS, error)
            return is_held
        failure: Exception | None
        has_killed = attempt > 1 and self._has_killed_workers(partition, event, attempt - 1)
        if has_killed:
            failure = RuntimeError(WORKER_DIED)
        else:
            failure = yield from self.call_gen(event)
            if failure is None:
                return True
            if self.is_stopped:
                # The shutdown may have caused the failure, so the attempt must not count towards parking the event.
                progress.attempts[event.position] = attempt - 1
                self._warn(f"is stopping, and leaves {event!r} to the next worker", failure)
                return False
        progress.attempts[event.position] = attempt
        if has_killed or attempt >= (self._group.attempts_max or ATTEMPTS_IN_PLACE):
            hold = HeldEvent.at(event)._replace(error=error_text(failure), attempts=attempt, deaths=int(has_killed))
            is_set_aside = yield from self._set_aside_gen(event, hold, failure)
            if is_set_aside:
                return True
        # The event has attempts left, or the write that would have set it aside was refused.
        delay_ms = self._group.delay_ms(attempt)
        self._retries[partition] = _Retry(event.position, self._clock() + delay_ms, failure)
        self._warn(f"tries {event!r} again in {delay_ms} ms", failure)
        return False

    def _has_killed_workers(self, partition: str, event: Event, earlier_attempts: int) -> bool:
        """Return True if `event` must be set aside without another call, because of attempts that never ended."""
        if self._group.attempts_max is not None:
            return earlier_attempts >= self._group.attempts_max
        # Holding a stream loses nothing, so it is enough that one worker has died while it attempted only this event.
        is_suspect = reaches(self._claims.progress[partition].suspect_up_to, event.position)
        retry = self._retries.get(partition)
        has_failed_here = retry is not None and retry.position == event.position
        return is_suspect and earlier_attempts > 0 and not has_failed_here

    def _set_aside_gen(self, event: Event, hold: HeldEvent, failure: Exception) -> OpGen[bool]:
        """Hold the stream of a failed event, or park the event if the group limits its attempts."""
        is_final = self._group.attempts_max is not None
        is_set_aside = yield from self._held.add_gen(hold.parked() if is_final else hold, failure)
        if is_set_aside:
            text = "consumer group %r has parked %r" if is_final else "consumer group %r holds the stream of %r"
            log.error(text, self._group.keys.name, event, exc_info=failure, extra={"event": "consumer.parked"})
        return is_set_aside
