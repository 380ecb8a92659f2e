"""
A workload for event streams: processes append, read, subscribe and update aggregates.

Occasionally a stream is deleted, or a retention limit drops old events.
"""

from __future__ import annotations

from dataclasses import field
from typing import Final, NamedTuple
from uuid import UUID

from coordlib.api.streams.aggregates import Aggregate
from coordlib.api.streams.backends import ReplicatedStreams
from coordlib.api.streams.event_decorator import event as declare
from coordlib.api.streams.events import Event
from coordlib.api.streams.reading import Reading, ReadingAll
from coordlib.api.streams.repositories import _AggregatesBase
from coordlib.api.streams.stream import ANY, EXISTS, _StreamBase, keep_events_gen
from coordlib.api.streams.subscriptions import _SubscriptionBase
from coordlib.errors import RevisionCompacted, VersionConflict
from coordlib.operations.request import OpGen
from coordlib.testing.simulation.choices import RandomStream
from tests.simulation.campaign.workloads.base import Outcome, Service, Task, Worker, WorkloadEnv
from tests.simulation.campaign.workloads.consumers import Consumers

__all__ = ["EventStreams"]

STREAMS: Final = ("order-0", "order-1", "order", "user-0")
CATEGORIES: Final = (None, "order", "user")
KEPT: Final = 15
ATTEMPTS_MAX: Final = 3
DROP_MS: Final = 20_000
"""The earliest time at which the workload may set a retention limit. Some seeds never set one."""

TYPE: Final = "Noted"
DRAFT: Final = "draft-"  # the prefix of single-event streams, which are the only ones that get deleted
QUEUE: Final = "Queue-0"


class Queue(Aggregate, schema=1):
    """An aggregate for testing that snapshots preserve the order of dict keys. Its keys are deliberately unsorted."""

    waiting: dict[str, int] = field(default_factory=dict)

    @declare(TYPE)
    def noted(self, value: int) -> None:
        self.waiting[f"{value % 7}/{value}"] = value


class _SeenEvent(NamedTuple):
    """The stream, version and value of the event that was observed at a position."""

    stream: str
    version: int
    value: int  # for a snapshot or an event of another workload, its negated position


class _Subscriber:
    """The progress of one application's subscription. This record is kept when the application restarts."""

    def __init__(self, category: str | None, position: int) -> None:
        self.category = category
        self.position = position
        self.first = 1  # events before this position may have been dropped before the subscription began
        self.seen: list[int] = []  # positions of the events received
        self.skipped: list[range] = []  # positions that were dropped before the subscription reached them


def _subscribe(worker: Worker, after: int, category: str | None) -> _SubscriptionBase:
    # The process can stand in for a `Node`, because the subscription is never closed.
    return _SubscriptionBase(worker.process, after, (), category)


def _take_deliverable_gen(subscription: _SubscriptionBase) -> OpGen[list[Event]]:
    """Take the fetched events, up to the first one that has to wait for the stores of the bank."""
    if subscription._gate.is_closed:
        yield from subscription._advance_gen()
    events = []
    while subscription._found:
        events.append(subscription._take())
    return events


def _read_gen(reading: Reading) -> OpGen[list[Event]]:
    found: list[Event] = []
    while events := (yield from reading.next_gen()):
        found += events
    return found


class EventStreams(Service):
    """
    Exercises event streams and aggregates, and checks that:

    * Every reader sees the same position, version and content for an event.
    * Positions and versions have no gaps.
    * Each event is appended only once, even if the append is retried.
    * Every acknowledged event still exists at the end, unless it was deleted or a retention limit removed it.
    * A subscription returns every event of its category, in order.
    * All processes see the updates to the `Queue` aggregate in the same order and without gaps. This holds whether the
      aggregate is loaded from events, a snapshot or a cache.
    """

    name = "event_streams"
    weight = 2.0

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        self._events: dict[int, _SeenEvent] = {}  # by position
        self._positions: dict[int, int] = {}  # value -> position
        self._acknowledged: dict[int, Task] = {}  # value -> the task that appended it
        self._versions = dict.fromkeys(STREAMS, 0)  # a lower bound for each stream's version
        self._drafts: list[str] = []  # streams with one event, to be deleted
        self._deleted: dict[str, bool] = {}  # stream -> whether its attempted deletion was confirmed
        self._is_dropping = False  # whether a retention limit may have been set
        self._queues: dict[Worker, _AggregatesBase[Queue]] = {}
        self._history: list[int] = []  # the longest state of the aggregate so far
        self._newest = 0  # the last position at the end of the run
        self._subscribers: dict[str, _Subscriber] = {}  # by application name
        self._following: set[str] = set()
        self._final: list[Event] = []
        self._consumers = Consumers(
            env,
            TYPE,
            lambda: (
                (at, seen_event.stream)
                for at, seen_event in self._events.items()
                if seen_event.value > 0 and not seen_event.stream.startswith(DRAFT)
            ),
        )

    def begin(self, worker: Worker) -> None:
        stream = worker.stream(self.env, self.name)
        if stream.random() < 0.2:
            self._consumers.begin(worker, stream)
            return
        chance = stream.random()
        if chance < 0.15:
            self._update(worker)
        elif chance < 0.5:
            self._append(worker, stream)
        elif chance < 0.55:
            self._create_or_delete_draft(worker, stream)
        elif chance < 0.59:
            self._scan(worker, stream)
        elif chance < 0.7:
            self._read(worker, stream)
        elif chance < 0.95 or self.env.world.now < DROP_MS:
            self._follow(worker, stream)
        else:
            self._is_dropping = True
            operation = keep_events_gen(worker.process, KEPT, None)
            self.env.begin(worker, self.name, f"keep {KEPT}", operation, lambda _: None)

    # -- appending ---------------------------------------------------------------------------------------------------

    def _append(self, worker: Worker, stream: RandomStream) -> None:
        env = self.env
        name = stream.choice(STREAMS)
        values = [env.new_value(name, f"an append by {worker.name}") for _ in range(stream.choice((1, 1, 2, 5)))]
        expected = stream.choice((ANY, EXISTS, self._versions[name], self._versions[name]))
        self._try_to_append(worker, name, values, expected, attempts=ATTEMPTS_MAX)

    def _create_or_delete_draft(self, worker: Worker, stream: RandomStream) -> None:
        """Create a single-event stream, or delete one that was created earlier."""
        env = self.env
        if self._drafts and stream.random() < 0.5:
            name = self._drafts.pop()
            self._deleted[name] = False
            operation = _StreamBase(worker.process, name)._delete_gen(ANY)

            def ended(task: Task) -> None:
                if task.outcome is Outcome.DONE and task.result not in (0, 1):
                    env.fail("events", f"{task} found version {task.result}, but only one event was appended")
                self._deleted[name] = task.outcome is Outcome.DONE and task.result == 1

            env.begin(worker, self.name, f"delete {name}", operation, ended)
            return
        name = f"{DRAFT}{len(self._versions)}"
        self._versions[name] = 0
        self._drafts.append(name)
        value = env.new_value(name, f"an append by {worker.name}")
        self._try_to_append(worker, name, [value], ANY, attempts=ATTEMPTS_MAX)

    def _try_to_append(self, worker: Worker, name: str, values: list[int], expected: int, attempts: int) -> None:
        env = self.env
        event_stream = _StreamBase(worker.process, name)
        events = [(TYPE, {"value": value}) for value in values]
        operation = event_stream._append_gen(events, expected, UUID(int=values[0] << 32), None)

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE:
                version, position = task.result
                if expected >= 0 and version != expected + len(values):
                    env.fail("events", f"{task} made version {version}, but expected {expected} before")
                for offset, value in enumerate(values, 1 - len(values)):
                    self._check_position(position + offset, _SeenEvent(name, version + offset, value), task)
                    self._acknowledged[value] = task
                self._versions[name] = max(self._versions[name], version)
            elif isinstance(task.error, VersionConflict):
                env.marks.hit("stream_version_conflict")
                self._versions[name] = task.error.version
            elif task.outcome is Outcome.UNKNOWN and attempts and not worker.is_ended:
                env.marks.hit("stream_append_retried")
                self._try_to_append(worker, name, values, expected, attempts - 1)
                return
            # If a retry is refused, the first attempt may still have succeeded.
            is_first = attempts == ATTEMPTS_MAX or task.outcome is Outcome.DONE
            for value in values:
                env.record_write(value, task.outcome if is_first else Outcome.UNKNOWN, task)

        env.begin(worker, self.name, f"append {values} to {name}", operation, ended)

    def _update(self, worker: Worker) -> None:
        """Load the aggregate, and append an event to it."""
        env = self.env
        if worker not in self._queues:
            self._queues[worker] = _AggregatesBase(worker.process, Queue, snapshot_every=12)
        value = env.new_value(QUEUE, f"an update by {worker.name}")
        least = len(self._history) if env.are_reads_current else 0

        def change(queue: Queue) -> Queue:
            self._check_state(queue, least, f"the update {value} by {worker.name}")
            queue.noted(value)
            return queue

        def ended(task: Task) -> None:
            env.record_write(value, task.outcome, task)
            if task.outcome is Outcome.DONE:
                self._check_state(task.result, least, task)
                self._check_position(task.result.position, _SeenEvent(QUEUE, task.result.version, value), task)
                self._acknowledged[value] = task

        operation = self._queues[worker]._update_gen("0", change, 2, None)
        env.begin(worker, self.name, f"update {QUEUE} with {value}", operation, ended, cost=2)

    def _check_state(self, queue: Queue, least: int, who: object) -> None:
        values = list(queue.waiting.values())
        if len(values) < least or values[: len(self._history)] != self._history[: len(values)]:
            self.env.fail("aggregates", f"{who} has the state {values}, and others have {self._history}")
        for value in values[len(self._history) :]:
            self.env.check_read(value, QUEUE, who)
            self._history.append(value)

    def _check_position(self, position: int, seen_event: _SeenEvent, who: object) -> None:
        """Check that no reader has seen a different event at this position, or this event at a different position."""
        known = self._events.setdefault(position, seen_event)
        if known != seen_event:
            self.env.fail("events", f"{who} found {seen_event} at position {position}, where {known} was before")
        other = self._positions.setdefault(seen_event.value, position)
        if other != position:
            self.env.fail("events", f"{who} found {seen_event} at position {position}, and it is at {other}, too")
        if seen_event.value > 0:
            self.env.check_read(seen_event.value, seen_event.stream, who)

    def _check_event(self, event: Event, who: object) -> None:
        value = event.data["value"] if event.type == TYPE else -event.position
        self._check_position(event.position, _SeenEvent(event.stream, event.version, value), who)

    def _may_be_deleted(self, position: int) -> bool:
        return position in self._events and self._events[position].stream in self._deleted

    def _check_gaps(self, found: list[Event], first: int, last: int, who: object) -> None:
        """Check that a read of positions `first` to `last` has returned every event that was not deleted."""
        missing = set(range(first, last + 1)) - {event.position for event in found}
        known = [position for position in missing if position in self._events]
        # The positions of some deleted events are unknown. For those, only check that there are no more gaps than
        # deletions.
        if len(missing) > len(self._deleted) or not all(map(self._may_be_deleted, known)):
            self.env.fail("events", f"{who} lacks the events at {sorted(missing)}")

    # -- reading -----------------------------------------------------------------------------------------------------

    def _read(self, worker: Worker, stream: RandomStream) -> None:
        """Read the latest events of a stream, forwards or backwards, and check their versions."""
        env = self.env
        name, is_backward = stream.choice(STREAMS), stream.random() < 0.5
        least = self._versions[name] if env.are_reads_current else 0
        after = max(0, self._versions[name] - stream.choice((3, 20, 1000)))
        reading = _StreamBase(worker.process, name)._reading(after, is_backward, None, [])

        def ended(task: Task) -> None:
            if task.outcome is not Outcome.DONE:
                return
            found: list[Event] = task.result[::-1] if is_backward else task.result
            for event in found:
                self._check_event(event, task)
            versions = [event.version for event in found]
            if versions and versions != list(range(versions[0], versions[-1] + 1)):
                env.fail("events", f"{task} has gaps: {versions}")
            if least > after and (not versions or versions[0] != after + 1 or versions[-1] < least):
                env.fail("events", f"{task} found versions {versions} after {after}, but {least} was there")

        env.begin(worker, self.name, f"read {name} after {after}", _read_gen(reading), ended)

    def _scan(self, worker: Worker, stream: RandomStream) -> None:
        """Read the newest events of all streams."""
        env = self.env
        least = max(self._events, default=0) if env.are_reads_current else 0
        hidden = {name for name, is_certain in self._deleted.items() if is_certain and env.are_reads_current}
        reading = ReadingAll(worker.process, None, 0, True, stream.choice((1, 30)), [])

        def ended(task: Task) -> None:
            if task.outcome is not Outcome.DONE:
                return
            for event in task.result:
                self._check_event(event, task)
                if event.stream in hidden:
                    env.fail("events", f"{task} has {event}, which was deleted before")
            positions = [event.position for event in task.result]
            if positions != sorted(set(positions), reverse=True):
                env.fail("events", f"{task} is not in order")
            if positions:
                self._check_gaps(task.result, positions[-1], max(positions[0], least), task)
            elif least and not self._deleted:
                env.fail("events", f"{task} is empty, but position {least} was there")

        env.begin(worker, self.name, "read all streams", _read_gen(reading), ended)

    # -- subscribing ---------------------------------------------------------------------------------------------------

    def _follow(self, worker: Worker, stream: RandomStream) -> None:
        """Fetch the next batch of events from the worker's subscription, and check their order."""
        env, name = self.env, worker.name
        subscriber = self._subscribers.get(name)
        if subscriber is None:
            subscriber = self._subscribers[name] = _Subscriber(stream.choice(CATEGORIES), 0)
        if name in self._following:
            return
        self._following.add(name)
        subscription = _subscribe(worker, subscriber.position, subscriber.category)

        def follow_gen() -> OpGen[list[Event]]:
            found = yield from subscription._feed.next_items_gen()
            subscription._feed.found.extend(found)
            return (yield from _take_deliverable_gen(subscription))

        def ended(task: Task) -> None:
            self._following.discard(name)
            if isinstance(task.error, RevisionCompacted):
                env.marks.hit("subscription_too_slow")
                subscriber.skipped.append(range(subscriber.position + 1, task.error.oldest))
                subscriber.position = task.error.oldest - 1
            elif task.outcome is Outcome.DONE:
                if not subscriber.position and self._is_dropping:
                    subscriber.first = task.result[0].position if task.result else subscription.position + 1
                for event in task.result:
                    if event.position <= subscriber.position:
                        env.fail("events", f"{task} goes back from {subscriber.position} to {event.position}")
                    self._check_event(event, task)
                    subscriber.seen.append(event.position)
                    subscriber.position = event.position
                subscriber.position = subscription.position

        env.begin(worker, self.name, f"follow {subscriber.category}", follow_gen(), ended)

    # -- the end of the run --------------------------------------------------------------------------------------------

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        newest = yield from ReplicatedStreams(worker.process).newest_gen()
        subscription = _subscribe(worker, 0, None)
        found: list[Event] = []
        while subscription.position < newest:
            if not subscription._feed.found:
                yield from subscription._feed.fill_or_warn_gen()
            found += yield from _take_deliverable_gen(subscription)
        self._final, self._newest = found, subscription.position
        for event in found:
            self._check_event(event, "the final read")
        yield from self._consumers.finish_gen(worker, self._first_retained(), newest)

    def _first_retained(self) -> int:
        """Return the oldest position that is still retained at the end of the run."""
        first = max(1, self._newest - KEPT + 1)
        return first if self._is_dropping and all(event.position >= first for event in self._final) else 1

    def judge(self) -> None:
        fail = self.env.fail
        first, newest = self._first_retained(), self._newest
        self._check_gaps(self._final, first, newest, "the final read")
        versions: dict[str, int] = {}
        for event in self._final:
            if event.version != versions.setdefault(event.stream, event.version):
                fail("events", f"{event} does not have the next version of its stream")
            versions[event.stream] += 1
        lost = [value for value in self._acknowledged if self._positions[value] > newest]
        if lost or max(self._events, default=0) > newest:
            fail("events", f"events after position {newest} are gone; acknowledged values among them: {lost}")
        for name, subscriber in self._subscribers.items():
            wanted = [
                position
                for position, seen_event in sorted(self._events.items())
                if subscriber.first <= position <= subscriber.position
                and subscriber.category in (None, seen_event.stream.partition("-")[0])
                and not any(position in skipped for skipped in subscriber.skipped)
                and not self._may_be_deleted(position)
            ]
            seen = [position for position in subscriber.seen if not self._may_be_deleted(position)]
            if seen != wanted:
                missing = sorted(set(wanted) ^ set(seen))
                fail("events", f"the subscription of {name} to {subscriber.category} has missed events: {missing}")
            if subscriber.skipped and subscriber.skipped[-1].stop > first:
                fail("events", f"the subscription of {name} was told that retained events had been dropped")
