"""
A persistence module for the `eventsourcing` library. Its settings are::

    PERSISTENCE_MODULE=coordlib.contrib.eventsourcing
    CLUSTER_TOPIC=shop.settings:cluster  # optional: see `cluster_of`

The library stores its data through *recorders*, which `Factory` creates. Its concepts map to coordlib's as follows:

* An *aggregate*, or *originator*, is an object whose state is a sequence of events. These are stored in the stream
  "<application>.events-<id>", and its snapshots in "<application>.snapshots-<id>". The part of a stream's name before
  the first "-" is its *category*, by which all the events of an application can be read together.
* An event's *topic*, which names its class, is stored as its type.
* A *notification* is an event with an id that orders it among all the events of the application. That id is the event's
  *position* in coordlib's order of all events.
* A *tracking record* says which of another application's notifications was processed last. These records are stored in
  the map "coordlib.tracking".

An event has two version numbers. The library's `originator_version` increases within a stream, but may start at any
number and have gaps. coordlib's *stream version* counts the events of the stream from 1.

The library imports the module that a topic names, and any client can store a topic. So the recorders check the topic of
each record, and the mappers check the topics inside its state (see `eventsourcing_topics`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice, pairwise, takewhile
from typing import Any, TypeVar
from urllib.parse import quote
from uuid import UUID

from eventsourcing import persistence
from eventsourcing.persistence import IntegrityError, Mapper, Notification, StoredEvent, Tracking
from eventsourcing.utils import Environment, EnvType, resolve_topic

import coordlib
from coordlib.api.routing import stream_shard
from coordlib.contrib.common import cluster_of
from coordlib.contrib.eventsourcing_topics import check_topics_in, checked_topic

__all__ = ["AggregateRecorder", "ApplicationRecorder", "Factory", "ProcessRecorder", "TrackingRecorder"]

T = TypeVar("T")


@contextmanager
def _translated() -> Iterator[None]:
    """
    Translate coordlib's errors into those of the `eventsourcing` library.

    After an OperationalError, check its `__cause__` to find out whether a write may have taken effect.
    """
    try:
        yield
    except coordlib.VersionConflict as error:
        raise IntegrityError(str(error)) from error
    except coordlib.RevisionCompacted as error:
        if error.is_lost:  # the events were lost when a backup was restored, and not dropped by `keep_events`
            raise persistence.DataError(str(error)) from error
        text = f"keep_events has dropped events ({error}): configure the cluster to keep all events"
        raise persistence.DataError(text) from error
    except coordlib.TransactionConflict:
        raise  # the caller's own transaction must see this in order to retry
    except coordlib.UsageError as error:
        raise persistence.ProgrammingError(str(error)) from error
    except coordlib.CoordError as error:
        raise persistence.OperationalError(str(error)) from error


def _originator_version(event: coordlib.Event) -> int:
    return int(event.data["originator_version"])


def _notification(event: coordlib.Event) -> Notification:
    return Notification(id=event.position, topic=checked_topic(event.type), **event.data)


def _newest(stream: coordlib.Stream) -> coordlib.Event | None:
    return next(stream.read(backward=True, limit=1), None)


class _Recorder:
    """
    The base class of the recorders.

    Args:
        name: The prefix of the recorder's streams and keys. Recorders with the same name share their records.
    """

    def __init__(self, cluster: coordlib.Cluster, name: str) -> None:
        self.cluster = cluster
        self._name = quote(name, safe="").replace("-", "%2D")  # a "-" would end the category

    def _atomically(self, work: Callable[[], T]) -> T:
        """
        Call `work` in a transaction, retrying on conflicts, and return its result.

        A conflict nearly always means that another writer has taken the version, so the second attempt will only raise
        IntegrityError. `transactional` makes its retries queue behind the other writers, where that attempt could time
        out instead. We therefore try a plain transaction first, so that the second attempt starts without queueing.
        """
        try:
            with self.cluster.transaction():
                return work()
        except coordlib.TransactionConflict:
            return self.cluster.transactional(work)()


class AggregateRecorder(_Recorder, persistence.AggregateRecorder):
    """
    A recorder that stores the events or snapshots of each aggregate in a stream.

    Args:
        skips_older: Silently skip a record that is older than the newest one, instead of rejecting it. Used for
            snapshots.
    """

    def __init__(self, cluster: coordlib.Cluster, name: str, *, skips_older: bool = False) -> None:
        super().__init__(cluster, name)
        self._skips_older = skips_older

    def _stream(self, id: UUID | str) -> coordlib.Stream:
        return self.cluster.stream(f"{self._name}-{id}")

    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> Sequence[int] | None:
        self._insert(stored_events, tracking=None)
        return None

    @_translated()
    def _insert(self, events: Sequence[StoredEvent], tracking: Tracking | None) -> dict[str, range]:
        """Store `events` and `tracking` atomically, and return the stream versions of each aggregate's events."""
        by_id: dict[str, list[StoredEvent]] = {}
        for event in events:
            by_id.setdefault(str(event.originator_id), []).append(event)

        def insert() -> dict[str, range]:
            # Check everything before the first write, because the caller's transaction may continue after an error.
            expected_versions = {id: self._expected_stream_version(id, by_id[id]) for id in by_id}
            if tracking is not None and isinstance(self, TrackingRecorder):  # as a `ProcessRecorder` is
                self.insert_tracking(tracking)
            appended = {}
            for id, stream_version in expected_versions.items():
                if stream_version is not None:  # None stands for outdated snapshots, which are skipped
                    appended[id] = self._append(id, stream_version, by_id[id])
            return appended

        return self._atomically(insert)

    def _expected_stream_version(self, id: str, events: list[StoredEvent]) -> int | None:
        """
        Check that `events` can be appended to the aggregate's stream, and return the stream's current version.

        Return None if they are outdated snapshots that should be skipped, and raise IntegrityError on a version
        conflict.
        """
        newest = _newest(self._stream(id))
        originator_versions = [event.originator_version for event in events]
        if newest is not None:
            if self._skips_older and max(originator_versions) < _originator_version(newest):
                return None
            originator_versions.insert(0, _originator_version(newest))
        for before, after in pairwise(originator_versions):
            if after <= before:
                raise IntegrityError(f"{id} has version {before}, so version {after} cannot follow. Nothing was stored")
        return 0 if newest is None else newest.version

    def _append(self, id: str, stream_version: int, events: list[StoredEvent]) -> range:
        """Append `events` to a stream that is at `stream_version`, and return the stream versions that they got."""
        fields = ("originator_id", "originator_version", "state")
        new = [(event.topic, {name: getattr(event, name) for name in fields}) for event in events]
        last = self._stream(id).append(new, expected=stream_version).version
        return range(last + 1 - len(new), last + 1)

    @_translated()
    def select_events(
        self,
        originator_id: UUID | str,
        *,
        gt: int | None = None,
        lte: int | None = None,
        desc: bool = False,
        limit: int | None = None,
    ) -> Sequence[StoredEvent]:
        stream = self._stream(originator_id)
        # `gt` and `lte` bound the originator version, but a stream is read by stream version. So work out a stream
        # version before which nothing can match, and filter the events after it.
        after_stream_version = 0
        if gt is not None:
            newest = _newest(stream)
            if newest is None or _originator_version(newest) <= gt:
                return []
            # Each event raises the originator version by at least 1, so only this many can be above `gt`.
            candidate_count = _originator_version(newest) - gt
            after_stream_version = max(0, newest.version - candidate_count)

        def is_above_gt(event: coordlib.Event) -> bool:
            return gt is None or _originator_version(event) > gt

        def is_within_lte(event: coordlib.Event) -> bool:
            return lte is None or _originator_version(event) <= lte

        # The stream can apply the limit only if we do not filter its events afterwards.
        read_limit = limit if gt is None and lte is None else None
        events = stream.read(after=after_stream_version, backward=desc, limit=read_limit)
        if not desc:
            events = takewhile(is_within_lte, events)
        wanted = (event for event in events if is_above_gt(event) and is_within_lte(event))
        return [StoredEvent(topic=checked_topic(event.type), **event.data) for event in islice(wanted, limit)]


class ApplicationRecorder(AggregateRecorder, persistence.ApplicationRecorder):
    """An aggregate recorder that can also return the events of all of an application's aggregates in order."""

    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> Sequence[int] | None:
        """
        Store the events, and return their notification ids.

        Return None if the ids are not available, for example because the caller's transaction has not committed yet.
        """
        appended = self._insert(stored_events, kwargs.get("tracking"))
        # The new events of one aggregate have consecutive positions, so it is enough to read the first of them.
        positions = {}
        for id, stream_versions in appended.items():
            try:
                first = next(self._stream(id).read(after=stream_versions[0] - 1, limit=1), None)
            except coordlib.TransactionAborted:
                raise  # the caller's own transaction has failed, so nothing was stored
            except coordlib.CoordError:
                return None  # the events were stored, so raising would mislead the caller
            if first is None or not first.position:
                return None  # an event has no position until its transaction has committed
            positions[id] = iter(range(first.position, first.position + len(stream_versions)))
        return [next(positions[str(event.originator_id)]) for event in stored_events]

    @_translated()
    def select_notifications(
        self,
        start: int | None,
        limit: int,
        stop: int | None = None,
        topics: Sequence[str] = (),
        *,
        inclusive_of_start: bool = True,
    ) -> Sequence[Notification]:
        after = start or 0
        if inclusive_of_start:
            after -= 1
        events = self.cluster.events(after=max(0, after), limit=limit, types=topics, category=self._name)
        wanted = takewhile(lambda event: stop is None or event.position <= stop, events)
        return [_notification(event) for event in wanted]

    @_translated()
    def max_notification_id(self) -> int | None:
        events = self.cluster.events(backward=True, limit=1, category=self._name)
        return next((event.position for event in events), None)

    @_translated()
    def subscribe(self, gt: int | None = None, topics: Sequence[str] = ()) -> _Subscription:
        return _Subscription(self, gt, topics)


class _Subscription(persistence.Subscription[ApplicationRecorder]):
    """An iterator over an application's notifications, which waits for new ones until it is stopped."""

    def __init__(self, recorder: ApplicationRecorder, gt: int | None, topics: Sequence[str]) -> None:
        super().__init__(recorder, gt, topics)
        self._events = recorder.cluster.subscribe(after=gt or 0, types=topics, category=recorder._name)

    def stop(self) -> None:
        super().stop()
        self._events.close()

    @_translated()
    def __next__(self) -> Notification:
        return _notification(next(self._events))


class TrackingRecorder(_Recorder, persistence.TrackingRecorder):
    """
    A recorder that tracks how far the notifications of other applications have been processed.

    To maintain a view in maps, a subclass should update the maps and call `insert_tracking` within a single
    `self.cluster.transaction()`.
    """

    @property
    def _tracked(self) -> coordlib.Map[str, int]:
        name = "coordlib.tracking"
        # The map must be on the same shard as the streams, because one transaction updates both.
        return coordlib.Map(stream_shard(self.cluster._node, name), name)

    @_translated()
    def insert_tracking(self, tracking: Tracking) -> None:
        name = tracking.application_name
        id = tracking.notification_id

        def insert() -> None:
            if self.has_tracking_id(name, id):
                raise IntegrityError(f"notification {id} of {name!r} was processed already. Nothing was stored")
            self._tracked[f"{self._name}/{name}"] = id

        self._atomically(insert)

    @_translated()
    def max_tracking_id(self, application_name: str) -> int | None:
        return self._tracked.get(f"{self._name}/{application_name}")


class ProcessRecorder(TrackingRecorder, ApplicationRecorder, persistence.ProcessRecorder):
    """A recorder that stores events and a tracking record in a single transaction."""


class Factory(persistence.InfrastructureFactory[TrackingRecorder]):
    """
    The infrastructure factory that creates an application's recorders. It neither starts nor closes the cluster.

    Select it with two settings, in the application's class or as environment variables::

        class DogSchool(Application[UUID]):
            env = {"PERSISTENCE_MODULE": "coordlib.contrib.eventsourcing", "CLUSTER_TOPIC": "kennel:cluster"}

    `CLUSTER_TOPIC` is the import path of a `Cluster`, and defaults to a client that is configured from the environment.
    For new code, prefer coordlib's own aggregates, which have a stable interface and support asyncio.

    Snapshots, subscriptions, projections and process applications are supported, but `eventsourcing.dcb` is not. There
    are some differences from using a database:

    * Notification ids are the positions of the cluster's events, and increase in commit order. Snapshots and the events
      of other applications leave gaps in the ids, and a reader has to scan past them.
    * Saving several aggregates is atomic, and their notifications are grouped by aggregate. A save inside a transaction
      commits with that transaction, and returns no recordings, because their ids are not known yet.
    * Saving an event with an older version raises `IntegrityError`. A snapshot older than the latest one is ignored.
    * A save that raises `OperationalError` may still have taken effect, unless its `__cause__` is a `DefiniteError`.
    * An event can be up to 1 MiB. One save can hold 4 MiB, and 4,096 events for each aggregate.
    * Do not use `cluster.admin.keep_events`, because the library needs all of its events.
    * Import your aggregates and events at start-up, including those of the applications that you follow. A record that
      names a module which has not been imported raises `DataError`. For a class or module that you have moved, call the
      library's `register_topic`.
    """

    CLUSTER_TOPIC = "CLUSTER_TOPIC"

    def __init__(self, env: Environment | EnvType | None) -> None:
        super().__init__(env)
        self.cluster = cluster_of(self.env.get(self.CLUSTER_TOPIC))

    def mapper(
        self, transcoder: persistence.Transcoder | None = None, mapper_class: type[Mapper[Any]] | None = None
    ) -> Mapper[Any]:
        return check_topics_in(super().mapper(transcoder, mapper_class))

    def event_store(
        self, mapper: Mapper[Any] | None = None, recorder: persistence.AggregateRecorder | None = None
    ) -> persistence.EventStore[Any]:
        # An application may have constructed its mapper without this factory.
        return super().event_store(mapper and check_topics_in(mapper), recorder)

    def aggregate_recorder(self, purpose: str = "events") -> AggregateRecorder:
        return AggregateRecorder(self.cluster, f"{self.env.name}.{purpose}", skips_older=purpose == "snapshots")

    def application_recorder(self) -> ApplicationRecorder:
        return ApplicationRecorder(self.cluster, f"{self.env.name}.events")

    def process_recorder(self) -> ProcessRecorder:
        return ProcessRecorder(self.cluster, f"{self.env.name}.events")

    def tracking_recorder(self, tracking_recorder_class: type[TrackingRecorder] | None = None) -> TrackingRecorder:
        topic = self.env.get(self.TRACKING_RECORDER_TOPIC)
        if tracking_recorder_class is None:
            tracking_recorder_class = resolve_topic(topic) if topic else TrackingRecorder
        return tracking_recorder_class(self.cluster, f"{self.env.name}.view")
