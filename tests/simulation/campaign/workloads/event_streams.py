"""
Event streams: processes append, read, subscribe and change aggregates.

Events are deleted or dropped now and then.
"""

from __future__ import annotations

from dataclasses import field
from typing import Final, NamedTuple
from uuid import UUID

from coordlib.api.streams.aggregates import SNAPSHOT, Aggregate, _AggregatesBase
from coordlib.api.streams.backends import ReplicatedStreams
from coordlib.api.streams.events import event as declare
from coordlib.api.streams.stream import ANY, EXISTS, Event, ReadingAll, _Reading, _StreamBase, keep_events_gen
from coordlib.api.streams.subscriptions import _SubscriptionBase
from coordlib.errors import RevisionCompacted, VersionConflict
from coordlib.operations.request import OpGen
from coordlib.testing.simulation.choices import RandomStream
from tests.simulation.campaign.workloads.base import Outcome, Service, Site, Task, Worker
from tests.simulation.campaign.workloads.consumers import Consumers

__all__ = ["EventStreams"]

STREAMS: Final = ("order-0", "order-1", "order", "user-0")
CATEGORIES: Final = (None, "order", "user")
KEPT: Final = 15
ATTEMPTS_MAX: Final = 3
DROP_MS: Final = 20_000
"""Before it all events are kept. In some seeds nobody asks for it later, either."""

TYPE: Final = "Noted"
DRAFT: Final = "draft-"  # streams with at most one event. Only these are deleted
QUEUE: Final = "Queue-0"


class Queue(Aggregate):
    """Its keys are not in the order in which dicts are stored."""

    waiting: dict[str, int] = field(default_factory=dict)

    @declare(TYPE)
    def noted(self, value: int) -> None:
        self.waiting[f"{value % 7}/{value}"] = value


class _Place(NamedTuple):
    """What an event is, by its position."""

    stream: str
    version: int
    value: int  # of a snapshot: its position, negated


class _Subscriber:
    """A subscription of one application. It outlives the processes in which the application runs."""

    def __init__(self, category: str | None, position: int) -> None:
        self.category = category
        self.position = position
        self.first = 1  # it may have missed those before, which were dropped before it began
        self.seen: list[int] = []  # positions of events
        self.skipped: list[range] = []  # positions that were dropped before it came to them


def _subscribe(worker: Worker, after: int, category: str | None) -> _SubscriptionBase:
    # It needs a `Node` only when it is closed.
    return _SubscriptionBase(worker.process, after, (), category)


def _read_gen(reading: _Reading) -> OpGen[list[Event]]:
    found: list[Event] = []
    while events := (yield from reading.next_gen()):
        found += events
    return found


class EventStreams(Service):
    """
    Checked: an event has one position, version and content for ever, whoever reads it, and wherever. Positions and
    versions have no gaps. Each event is appended once, even if its append was repeated. What was acknowledged is there
    at the end, unless it was deleted or dropped. A subscription has returned every event of its category, in order. All
    states of the aggregate are prefixes of one history, whether they come from events, a snapshot or a cache.
    """

    name = "event_streams"
    weight = 2.0

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._events: dict[int, _Place] = {}  # by position
        self._positions: dict[int, int] = {}  # of values
        self._acknowledged: dict[int, Task] = {}  # values
        self._versions = dict.fromkeys(STREAMS, 0)  # at least
        self._drafts: list[str] = []  # streams with one event, to be deleted
        self._deleted: dict[str, bool] = {}  # drafts that are perhaps deleted -> are they certainly
        self._is_dropping = False  # perhaps
        self._queues: dict[Worker, _AggregatesBase[Queue]] = {}
        self._history: list[int] = []  # the longest state of the aggregate so far
        self._newest = 0  # at the end
        self._subscribers: dict[str, _Subscriber] = {}  # by the application
        self._following: set[str] = set()
        self._final: list[Event] = []
        self._consumers = Consumers(
            site,
            TYPE,
            lambda: (
                (at, place.stream)
                for at, place in self._events.items()
                if place.value > 0 and not place.stream.startswith(DRAFT)
            ),
        )

    def begin(self, worker: Worker) -> None:
        stream = worker.stream(self.site, self.name)
        if stream.random() < 0.2:
            self._consumers.begin(worker, stream)
            return
        chance = stream.random()
        if chance < 0.15:
            self._update(worker)
        elif chance < 0.5:
            self._append(worker, stream)
        elif chance < 0.55:
            self._forget(worker, stream)
        elif chance < 0.59:
            self._scan(worker, stream)
        elif chance < 0.7:
            self._read(worker, stream)
        elif chance < 0.95 or self.site.world.now < DROP_MS:
            self._follow(worker, stream)
        else:
            self._is_dropping = True
            operation = keep_events_gen(worker.process, KEPT, None)
            self.site.begin(worker, self.name, f"keep {KEPT}", operation, lambda _: None)

    # -- appending ---------------------------------------------------------------------------------------------------

    def _append(self, worker: Worker, stream: RandomStream) -> None:
        site = self.site
        name = stream.choice(STREAMS)
        values = [site.new_value(name, f"an append by {worker.name}") for _ in range(stream.choice((1, 1, 2, 5)))]
        expected = stream.choice((ANY, EXISTS, self._versions[name], self._versions[name]))
        self._try_to_append(worker, name, values, expected, attempts=ATTEMPTS_MAX)

    def _forget(self, worker: Worker, stream: RandomStream) -> None:
        """Append an event to a stream of its own, or delete such a stream."""
        site = self.site
        if self._drafts and stream.random() < 0.5:
            name = self._drafts.pop()
            self._deleted[name] = False
            operation = _StreamBase(worker.process, name)._delete_gen(ANY)

            def ended(task: Task) -> None:
                if task.outcome is Outcome.DONE and task.result not in (0, 1):
                    site.broken("events", f"{task} found version {task.result}, and one event was appended")
                self._deleted[name] = task.outcome is Outcome.DONE and task.result == 1

            site.begin(worker, self.name, f"delete {name}", operation, ended)
            return
        name = f"{DRAFT}{len(self._versions)}"
        self._versions[name] = 0
        self._drafts.append(name)
        value = site.new_value(name, f"an append by {worker.name}")
        self._try_to_append(worker, name, [value], ANY, attempts=ATTEMPTS_MAX)

    def _try_to_append(self, worker: Worker, name: str, values: list[int], expected: int, attempts: int) -> None:
        site = self.site
        handle = _StreamBase(worker.process, name)
        events = [(TYPE, {"value": value}) for value in values]
        operation = handle._append_gen(events, expected, UUID(int=values[0] << 32), None, None)

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE:
                version, position = task.result
                if expected >= 0 and version != expected + len(values):
                    site.broken("events", f"{task} made version {version}, but expected {expected} before")
                for place, value in enumerate(values, 1 - len(values)):
                    self._saw(position + place, _Place(name, version + place, value), task)
                    self._acknowledged[value] = task
                self._versions[name] = max(self._versions[name], version)
            elif isinstance(task.error, VersionConflict):
                site.marks.hit("journal_conflict")
                self._versions[name] = task.error.version
            elif task.outcome is Outcome.UNKNOWN and attempts and not worker.is_ended:
                site.marks.hit("journal_append_repeated")
                self._try_to_append(worker, name, values, expected, attempts - 1)
                return
            # A refused repetition says nothing about the first attempt.
            is_first = attempts == ATTEMPTS_MAX or task.outcome is Outcome.DONE
            for value in values:
                site.wrote(value, task.outcome if is_first else Outcome.UNKNOWN, task)

        site.begin(worker, self.name, f"append {values} to {name}", operation, ended)

    def _update(self, worker: Worker) -> None:
        """Load the aggregate, and append an event to it."""
        site = self.site
        if worker not in self._queues:
            self._queues[worker] = _AggregatesBase(worker.process, Queue, snapshot_every=12)
        value = site.new_value(QUEUE, f"an update by {worker.name}")
        least = len(self._history) if site.are_reads_current else 0

        def change(queue: Queue) -> Queue:
            self._saw_state(queue, least, f"the update {value} by {worker.name}")
            queue.noted(value)
            return queue

        def ended(task: Task) -> None:
            site.wrote(value, task.outcome, task)
            if task.outcome is Outcome.DONE:
                self._saw_state(task.result, least, task)
                self._saw(task.result.position, _Place(QUEUE, task.result.version, value), task)
                self._acknowledged[value] = task

        operation = self._queues[worker]._update_gen("0", change, 2, None)
        site.begin(worker, self.name, f"update {QUEUE} with {value}", operation, ended, cost=2)

    def _saw_state(self, queue: Queue, least: int, who: object) -> None:
        values = list(queue.waiting.values())
        if len(values) < least or values[: len(self._history)] != self._history[: len(values)]:
            self.site.broken("aggregates", f"{who} has the state {values}, and others have {self._history}")
        for value in values[len(self._history) :]:
            self.site.saw(value, QUEUE, who)
            self._history.append(value)

    def _saw(self, position: int, place: _Place, who: object) -> None:
        """Compare an event with what is known of its position."""
        known = self._events.setdefault(position, place)
        if known != place:
            self.site.broken("events", f"{who} found {place} at position {position}, where {known} was before")
        other = self._positions.setdefault(place.value, position)
        if other != position:
            self.site.broken("events", f"{who} found {place} at position {position}, and it is at {other}, too")
        if place.value > 0:
            self.site.saw(place.value, place.stream, who)

    def _saw_event(self, event: Event, who: object) -> None:
        value = -event.position if event.type == SNAPSHOT else event.data["value"]
        self._saw(event.position, _Place(event.stream, event.version, value), who)

    def _is_perhaps_deleted(self, position: int) -> bool:
        return position in self._events and self._events[position].stream in self._deleted

    def _check_gaps(self, found: list[Event], first: int, last: int, who: object) -> None:
        """Only deleted events may be missing between two positions. Of some, nobody has learned the position."""
        missing = set(range(first, last + 1)) - {event.position for event in found}
        known = [position for position in missing if position in self._events]
        if len(missing) > len(self._deleted) or not all(map(self._is_perhaps_deleted, known)):
            self.site.broken("events", f"{who} lacks the events at {sorted(missing)}")

    # -- reading -----------------------------------------------------------------------------------------------------

    def _read(self, worker: Worker, stream: RandomStream) -> None:
        """Read the end of a stream in one direction."""
        site = self.site
        name, is_backward = stream.choice(STREAMS), stream.random() < 0.5
        least = self._versions[name] if site.are_reads_current else 0
        after = max(0, self._versions[name] - stream.choice((3, 20, 1000)))
        reading = _StreamBase(worker.process, name)._reading(after, is_backward, None, [])

        def ended(task: Task) -> None:
            if task.outcome is not Outcome.DONE:
                return
            found: list[Event] = task.result[::-1] if is_backward else task.result
            for event in found:
                self._saw_event(event, task)
            versions = [event.version for event in found]
            if versions and versions != list(range(versions[0], versions[-1] + 1)):
                site.broken("events", f"{task} has gaps: {versions}")
            if least > after and (not versions or versions[0] != after + 1 or versions[-1] < least):
                site.broken("events", f"{task} found versions {versions} after {after}, but {least} was there")

        site.begin(worker, self.name, f"read {name} after {after}", _read_gen(reading), ended)

    def _scan(self, worker: Worker, stream: RandomStream) -> None:
        """Read the newest events of all streams."""
        site = self.site
        least = max(self._events, default=0) if site.are_reads_current else 0
        hidden = {name for name, is_certain in self._deleted.items() if is_certain and site.are_reads_current}
        reading = ReadingAll(worker.process, None, 0, True, stream.choice((1, 30)), [])

        def ended(task: Task) -> None:
            if task.outcome is not Outcome.DONE:
                return
            for event in task.result:
                self._saw_event(event, task)
                if event.stream in hidden:
                    site.broken("events", f"{task} has {event}, which was deleted before")
            positions = [event.position for event in task.result]
            if positions != sorted(set(positions), reverse=True):
                site.broken("events", f"{task} is not in order")
            if positions:
                self._check_gaps(task.result, positions[-1], max(positions[0], least), task)
            elif least and not self._deleted:
                site.broken("events", f"{task} is empty, but position {least} was there")

        site.begin(worker, self.name, "read all streams", _read_gen(reading), ended)

    # -- following ---------------------------------------------------------------------------------------------------

    def _follow(self, worker: Worker, stream: RandomStream) -> None:
        """Take what the subscription of this application has next."""
        site, name = self.site, worker.name
        subscriber = self._subscribers.get(name)
        if subscriber is None:
            subscriber = self._subscribers[name] = _Subscriber(stream.choice(CATEGORIES), 0)
        if name in self._following:
            return
        self._following.add(name)
        subscription = _subscribe(worker, subscriber.position, subscriber.category)

        def follow_gen() -> OpGen[list[Event]]:
            found = yield from subscription._feed.fetch_gen()
            subscription._found.extend(found)
            return [subscription._take() for _ in found]

        def ended(task: Task) -> None:
            self._following.discard(name)
            if isinstance(task.error, RevisionCompacted):
                site.marks.hit("journal_reader_too_slow")
                subscriber.skipped.append(range(subscriber.position + 1, task.error.oldest))
                subscriber.position = task.error.oldest - 1
            elif task.outcome is Outcome.DONE:
                if not subscriber.position and self._is_dropping:
                    subscriber.first = task.result[0].position if task.result else subscription.position + 1
                for event in task.result:
                    if event.position <= subscriber.position:
                        site.broken("events", f"{task} goes back from {subscriber.position} to {event.position}")
                    self._saw_event(event, task)
                    subscriber.seen.append(event.position)
                    subscriber.position = event.position
                subscriber.position = subscription.position

        site.begin(worker, self.name, f"follow {subscriber.category}", follow_gen(), ended)

    # -- the end -----------------------------------------------------------------------------------------------------

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        newest = yield from ReplicatedStreams(worker.process).newest_gen()
        subscription = _subscribe(worker, 0, None)
        found: list[Event] = []
        while subscription.position < newest:
            yield from subscription._feed.poll_gen()
            while subscription._found:
                found.append(subscription._take())
        self._final, self._newest = found, subscription.position
        for event in found:
            self._saw_event(event, "the final read")
        yield from self._consumers.finish_gen(worker, self._first(), newest)

    def _first(self) -> int:
        """The oldest position that is kept at the end."""
        first = max(1, self._newest - KEPT + 1)
        return first if self._is_dropping and all(event.position >= first for event in self._final) else 1

    def judge(self) -> None:
        broken = self.site.broken
        first, newest = self._first(), self._newest
        self._check_gaps(self._final, first, newest, "the final read")
        versions: dict[str, int] = {}
        for event in self._final:
            if event.version != versions.setdefault(event.stream, event.version):
                broken("events", f"{event} has another version than the event before it lets expect")
            versions[event.stream] += 1
        lost = [value for value in self._acknowledged if self._positions[value] > newest]
        if lost or max(self._events, default=0) > newest:
            broken("events", f"events behind position {newest} are gone; acknowledged values among them: {lost}")
        for name, subscriber in self._subscribers.items():
            wanted = [
                position
                for position, place in sorted(self._events.items())
                if subscriber.first <= position <= subscriber.position
                and subscriber.category in (None, place.stream.partition("-")[0])
                and not any(position in skipped for skipped in subscriber.skipped)
                and not self._is_perhaps_deleted(position)
            ]
            seen = [position for position in subscriber.seen if not self._is_perhaps_deleted(position)]
            if seen != wanted:
                missing = sorted(set(wanted) ^ set(seen))
                broken("events", f"the subscription of {name} to {subscriber.category} has missed events: {missing}")
            if subscriber.skipped and subscriber.skipped[-1].stop > first:
                broken("events", f"the subscription of {name} was told that events are gone which are still there")
