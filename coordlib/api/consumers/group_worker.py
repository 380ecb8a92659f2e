"""
The worker of a consumer group.

Each partition has a *claim*, which is a key in the cluster that records its owner and how far it has been processed.
Each worker has an ephemeral key.

In each round, a worker reads the group's keys (see `group_state`), releases and claims partitions, processes events,
and *acknowledges* them by advancing the positions in its claims. Each shard numbers its own events, so positions are
compared with functions such as `reaches` and `latest`.

Invariants:

- All events of a partition up to the position in its claim have been processed or parked. This position never
  decreases.
- A worker claims a partition only if the owner has released it or has lost its ephemeral key. A lost key is never
  recreated.
- A worker writes only while its ephemeral key exists, and only if the claims have not changed since it read them.
- A worker calls a handler only after recording the attempt in the claim.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from itertools import count
from typing import Final, NamedTuple

from coordlib.api.consumers.group_state import (
    ALL_PARTITIONS,
    NO_OWNER,
    NOTHING_ATTEMPTED,
    WORKER_PREFIX,
    Claim,
    GroupSpec,
    partition_of,
)
from coordlib.api.consumers.interests import Interest
from coordlib.api.consumers.worker import Warn
from coordlib.api.encoding.codec import encode_value
from coordlib.api.feeds.positions import earliest, index_of, just_before, latest, part_of, reaches
from coordlib.api.recipes.groups import Roster
from coordlib.api.recipes.prefixes import EphemeralKey, Items, KeyPrefix
from coordlib.api.streams.events import Event
from coordlib.api.streams.subscriptions import BatchSubscription
from coordlib.errors import RevisionCompacted
from coordlib.frameworks import like_a_request
from coordlib.operations.backoff import backoff
from coordlib.operations.request import FOREVER_MS, OpGen, Pause

__all__ = ["GroupWorker"]

log = logging.getLogger("coordlib")

ROUND_MS: Final = 200
"""
How long a worker processes events before it acknowledges them all in one write.

A running handler is allowed to finish.
"""

DELAY_MS_MAX: Final = 30_000  # between two attempts at an event, unless `retry_delay` is longer
_WORKER_DIED: Final = "its worker has died or lost its session while it handled this event"


class _Retry(NamedTuple):
    """A failed event that is waiting to be retried, and that blocks its partition until then."""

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
        failure: The error of an event that is waiting to be retried, or None.
        is_busy: True while `Cluster.close` has to wait for this worker. It is set before the last check of
            `is_stopped`, so that a concurrent `close` either waits for the handler or prevents the call.
    """

    def __init__(self, group: GroupSpec, unique: str, warn: Warn) -> None:
        self.current: object = None
        self.failure: Exception | None = None
        self.is_busy = False
        self._group = group
        self._warn = warn
        self._clock = group.node.clock
        self._names = (f"{WORKER_PREFIX}{unique}.{number}" for number in count())  # a new one each time that it joins
        self._name = ""  # the name of the current ephemeral key, which is also the `owner` in this worker's claims
        self._ephemeral: EphemeralKey | None = None
        self._interest = Interest(f"consumer group {group.name!r}", group.handlers.labels, group.category)
        self._stored: Items = {}  # the group's keys, as this worker has last read or written them
        self._subscription = BatchSubscription(group.node, after=0, types=group.handlers.types, category=group.category)

        # The following are keyed by partition.
        # Invariant: some worker has handled or parked all events of the partition up to this position.
        self._done_up_to = dict.fromkeys(ALL_PARTITIONS, group.after)
        # The `Claim.attempted_up_to` of earlier owners. Any event up to this position may have killed one of them.
        self._suspect_up_to = dict.fromkeys(ALL_PARTITIONS, NOTHING_ATTEMPTED)
        # The number of attempts at each event that has failed or is a suspect, by the event's position.
        self._attempts: dict[str, dict[int, int]] = {partition: {} for partition in ALL_PARTITIONS}
        self._retries: dict[str, _Retry] = {}

    def stop(self) -> None:
        """Ask the worker to stop once it has processed the current event. This method is thread-safe."""
        self._subscription.close()

    @property
    def is_stopped(self) -> bool:
        return self._subscription.is_closed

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
            yield from self._work_gen(owned)
            yield from self._store_claims_gen(dict.fromkeys(owned, self._name))  # acknowledge
        finally:
            self.is_busy = False
        # Forget a retry if the worker has lost the partition, or if the event has been processed or parked since.
        self._retries = {
            partition: retry
            for partition, retry in self._retries.items()
            if partition in owned and not reaches(self._done_up_to[partition], retry.position)
        }
        self.failure = next((retry.error for retry in self._retries.values()), None)

    def leave_gen(self) -> OpGen[None]:
        """Release all partitions by deleting the worker's ephemeral key. The deletion completes in the background."""
        ephemeral, self._ephemeral = self._ephemeral, None
        if ephemeral is not None:
            yield ephemeral.withdrawal()

    def close(self) -> None:
        """Do nothing, because the ephemeral key is removed when the session expires."""

    # -- dividing the partitions among the workers

    def _rebalance_gen(self) -> OpGen[list[str]]:
        """
        Rebalance the group's partitions, and return those that this worker now owns.

        The worker releases partitions that have been reassigned, and claims the ones assigned to it that are free.
        """
        if not self._has_ephemeral_key:
            yield from self._join_gen()
        _revision, self._stored = yield from self._group.claims.read_gen()
        if self._name not in self._stored:  # the key has been lost, so join again in the next round
            yield from self.leave_gen()
            return []
        roster = Roster({item: None for item in self._stored if item.startswith(WORKER_PREFIX)})
        # Each worker's key lists the events that it handles. Log a warning if they differ from ours.
        self._interest.compare({self._stored[worker] for worker in roster})
        owners = self._review_claims(roster)
        is_stored = yield from self._store_claims_gen(owners)
        if not is_stored:
            return []
        return [partition for partition, owner in owners.items() if owner != NO_OWNER]

    def _review_claims(self, roster: Roster) -> dict[str, str]:
        """
        Adopt the progress in the stored claims, and return the new owner of each claim that this worker has to store.

        That is this worker for a partition that it keeps or takes over, and `NO_OWNER` for one that it releases.
        """
        # Every worker computes the same assignment from the names of the workers, so no coordinator is needed.
        assigned = roster.share(ALL_PARTITIONS)[self._name]
        owners = {}
        for partition in ALL_PARTITIONS:
            claim = Claim.of(self._stored.get(partition))
            is_owned = claim.owner == self._name
            if not is_owned:  # adopt the record of the last owner, in case this worker takes over
                self._suspect_up_to[partition] = claim.attempted_up_to
                self._attempts[partition] = dict(claim.attempts)
            self._done_up_to[partition] = latest(self._done_up_to[partition], claim.position)
            # A partition is free if its owner is not in the roster, because it was released or the owner's key is gone.
            if partition in assigned and (is_owned or claim.owner not in roster):
                owners[partition] = self._name
            elif is_owned:
                owners[partition] = NO_OWNER
        return owners

    def _join_gen(self) -> OpGen[None]:
        """Join the group under a new name, after withdrawing any earlier key."""
        yield from self.leave_gen()
        self._name = next(self._names)
        self._ephemeral = EphemeralKey(self._group.claims, self._name, self._interest.encoded)
        yield from self._ephemeral.write_gen()

    @property
    def _has_ephemeral_key(self) -> bool:
        """True if this worker's ephemeral key still exists, as far as this process can tell without asking."""
        return self._ephemeral is not None and self._ephemeral.is_present

    def _build_claim(self, partition: str, owner: str, attempted_up_to: int) -> Claim:
        """Build the claim to store for a partition, and forget the attempts at events that are done."""
        done = self._done_up_to[partition]
        attempted_up_to = latest(self._suspect_up_to[partition], attempted_up_to)
        if reaches(done, attempted_up_to):
            attempted_up_to = NOTHING_ATTEMPTED  # every attempted event is done, so there would be no suspects
        attempts = {event: number for event, number in self._attempts[partition].items() if not reaches(done, event)}
        self._attempts[partition] = attempts
        return Claim(owner, done, attempted_up_to, tuple(attempts.items()))

    def _store_claims_gen(self, owners: Mapping[str, str], attempted_up_to: int = NOTHING_ATTEMPTED) -> OpGen[bool]:
        """
        Store the owner, acknowledged position and attempt counts of each partition in `owners`.

        Return False if nothing was written, because this worker's key is gone or another worker has changed a claim.

        Args:
            owners: The owner to store for each partition.
            attempted_up_to: The end of the page of events that this worker is about to attempt, if any.
        """
        claims = {
            partition: self._build_claim(partition, owner, attempted_up_to).encode()
            for partition, owner in owners.items()
        }
        changes = {partition: claim for partition, claim in claims.items() if claim != self._stored.get(partition)}
        if not changes:
            return True
        is_written = yield from self._write_if_unchanged_gen(self._group.claims, changes, list(changes))
        if is_written:
            self._stored.update(changes)
        return is_written

    def _write_if_unchanged_gen(self, target: KeyPrefix, changes: Items, partitions: Sequence[str]) -> OpGen[bool]:
        """
        Write `changes` on the condition that this worker's key exists and the claims of `partitions` are unchanged.

        Return True if the changes were written.
        """
        claims = self._group.claims
        conditions = [claims.has(item, self._stored.get(item)) for item in (self._name, *partitions)]
        try:
            return (yield from target.write_gen(changes, conditions))
        except Exception:
            # The write may still take effect and release a partition that is in use, so rejoin under a new name.
            yield from self.leave_gen()
            raise

    # -- processing events

    def _work_gen(self, owned: list[str]) -> OpGen[None]:
        """Wait for events in the `owned` partitions, and process them until the round is over."""
        end_ms = FOREVER_MS  # the round's time starts to run after the first fetch
        is_page_complete = True
        while True:
            now_ms = self._clock()
            if not is_page_complete or now_ms >= end_ms or self.is_stopped:
                return
            blocked = {partition: retry.due_ms for partition, retry in self._retries.items() if retry.due_ms > now_ms}
            ready = [partition for partition in owned if partition not in blocked]
            if not ready:
                # Seeking to the current position drops any event that the subscription is holding back until its
                # transaction has finished. Otherwise `waiting_for` would blame that transaction for this idle worker.
                self._subscription.seek(self._subscription.position)
                yield Pause(ROUND_MS / 1000)
                return
            events = yield from self._fetch_gen(ready, until_ms=min([end_ms, *blocked.values()]))
            end_ms = min(end_ms, self._clock() + ROUND_MS)
            is_page_complete = yield from self._process_page_gen(events, owned, ready, end_ms)

    def _process_page_gen(self, events: list[Event], owned: list[str], ready: list[str], end_ms: int) -> OpGen[bool]:
        """
        Handle the events of the `ready` partitions in one *page*, which is the result of a fetch from all partitions.

        If an event fails, its partition is removed from `ready`, so that its later events wait for the retry. Return
        False if the round has to end before the end of the page.

        Each attempt is recorded in the claim first, to protect the group from an event whose handler kills the process.
        To save writes, one record normally covers the whole page. If the worker dies, each event of that page becomes a
        *suspect*. The next owner records every attempt at a suspect separately, so the event that kills workers uses up
        its attempts and is parked.
        """
        owners = dict.fromkeys(owned, self._name)
        page_done_up_to = self._subscription.position  # the end of the page, unless the loop stops early
        has_reached_end = True
        is_page_recorded = False  # the claims record an attempt at this whole page
        for event in events:
            partition = partition_of(event.stream)
            if partition not in ready or reaches(self._done_up_to[partition], event.position):
                continue
            earlier_attempts = self._attempts[partition].get(event.position, 0)
            is_suspect = earlier_attempts > 0 or reaches(self._suspect_up_to[partition], event.position)
            self.is_busy = True
            may_attempt = not self.is_stopped and self._has_ephemeral_key and self._clock() < end_ms

            # Record the attempt. If that write is refused, this worker may have lost its partitions, and must stop too.
            if may_attempt and is_suspect:
                self._attempts[partition][event.position] = earlier_attempts + 1
                may_attempt = yield from self._store_claims_gen(owners)
                is_page_recorded = False  # that write has replaced this worker's record of the page, if it had one
            elif may_attempt and not is_page_recorded:
                may_attempt = yield from self._store_claims_gen(owners, attempted_up_to=events[-1].position)
                is_page_recorded = True
            if not may_attempt:
                page_done_up_to = just_before(event.position)
                has_reached_end = False
                break

            is_done = yield from self._handle_gen(partition, event, earlier_attempts + 1)
            if is_done:
                self._done_up_to[partition] = latest(self._done_up_to[partition], event.position)
            else:
                self._done_up_to[partition] = latest(self._done_up_to[partition], just_before(event.position))
                ready.remove(partition)
        # The partitions without a failure also move past the events of other partitions and of unhandled types.
        for partition in ready:
            self._done_up_to[partition] = latest(self._done_up_to[partition], page_done_up_to)
        return has_reached_end

    def _fetch_gen(self, partitions: list[str], until_ms: int) -> OpGen[list[Event]]:
        """Fetch the next batch of events, starting from the position of the partition that is furthest behind."""
        since = earliest(self._done_up_to[partition] for partition in partitions)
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

    def _is_argument_lost(self, since: int, resume_after: int) -> bool:
        """Return True if the lost part of the position `since` comes from the group's argument `after`."""
        # A position has one part per shard, and these two differ only in the part of the shard that has lost events.
        shard = index_of(resume_after - since)
        return part_of(since, shard) == part_of(self._group.after, shard)

    def _handle_gen(self, partition: str, event: Event, attempt: int) -> OpGen[bool]:
        """
        Call the handler for `event` unless its attempts are used up.

        Return True if the event was processed or parked.
        """
        group = self._group
        failure: Exception
        if attempt > group.attempts_max:
            # The last permitted attempt was recorded, but it neither succeeded nor led to the event being parked.
            failure = RuntimeError(_WORKER_DIED)
        else:
            self.current = event
            try:
                with like_a_request():
                    yield from group.handlers.call_gen(event)
            except Exception as error:  # raised by the application
                failure = error
            else:
                return True
            finally:
                self.current = None
            if self.is_stopped:
                # The shutdown may have caused the failure, so the attempt must not count towards parking the event.
                self._attempts[partition][event.position] = attempt - 1
                self._warn(f"is stopping, and leaves {event!r} to the next worker", failure)
                return False
        return (yield from self._park_or_retry_gen(partition, event, attempt, failure))

    def _park_or_retry_gen(self, partition: str, event: Event, attempt: int, failure: Exception) -> OpGen[bool]:
        """Park a failed event if its attempts are used up, or else schedule a retry. Return True if it was parked."""
        group = self._group
        self._attempts[partition][event.position] = attempt
        if attempt >= group.attempts_max:
            parked = {str(event.position): encode_value([event.stream, event.type, _error_text(failure)])}
            is_parked = yield from self._write_if_unchanged_gen(group.parked, parked, [partition])
            if is_parked:
                extra = {"event": "consumer.parked"}
                log.error("consumer group %r has parked %r", group.name, event, exc_info=failure, extra=extra)
                return True
        # The event has attempts left, or the write that would have parked it was refused.
        delay_ms = backoff(attempt - 1, group.retry_delay_ms, max(group.retry_delay_ms, DELAY_MS_MAX))
        self._retries[partition] = _Retry(event.position, self._clock() + delay_ms, failure)
        self._warn(f"tries {event!r} again in {delay_ms} ms", failure)
        return False


def _error_text(error: Exception) -> str:
    """Return the text to store with a parked event: the error's `repr` in ASCII, cut to 500 characters."""
    try:
        return f"{error!a:.500}"
    except Exception:  # raised by the application's `__repr__`
        return type(error).__name__
