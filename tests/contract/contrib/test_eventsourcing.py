"""Tests of coordlib's persistence module for the `eventsourcing` library, including that library's own test suite."""

from __future__ import annotations

import json
import sys
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest.mock import patch
from uuid import UUID, uuid4

import pytest
from eventsourcing.application import Application
from eventsourcing.domain import Aggregate, event
from eventsourcing.persistence import (
    DataError,
    IntegrityError,
    Mapper,
    OperationalError,
    ProgrammingError,
    StoredEvent,
    Tracking,
)
from eventsourcing.system import ProcessApplication
from eventsourcing.tests import application, persistence, projection
from eventsourcing.utils import Environment, _topic_cache, get_topic

import coordlib
from coordlib.contrib.eventsourcing import (
    AggregateRecorder,
    ApplicationRecorder,
    Factory,
    ProcessRecorder,
    TrackingRecorder,
)

SETTINGS = {"PERSISTENCE_MODULE": "coordlib.contrib.eventsourcing", "CLUSTER_TOPIC": "shop_settings:cluster"}


@pytest.fixture(autouse=True)
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[coordlib.Cluster]:
    for name, value in SETTINGS.items():
        monkeypatch.setenv(name, value)
    with coordlib.local() as cluster:
        others = set(threading.enumerate())
        monkeypatch.setitem(sys.modules, "shop_settings", SimpleNamespace(cluster=cluster))
        yield cluster
        for thread in set(threading.enumerate()) - others:
            if "read_continuously" in thread.name:  # the library's test does not join this thread
                thread.join()


class TestAggregateRecorder(persistence.AggregateRecorderTestCase):
    def create_recorder(self) -> AggregateRecorder:
        return Factory(SETTINGS).aggregate_recorder()


class TestStringIdsAndZeroBasedVersions(TestAggregateRecorder):
    INITIAL_VERSION = 0

    def new_originator_id(self) -> str:
        return f"dog-{uuid4()}"


class TestApplicationRecorder(persistence.ApplicationRecorderTestCase[ApplicationRecorder]):
    def create_recorder(self) -> ApplicationRecorder:
        return Factory(SETTINGS).application_recorder()

    def test_insert_subscribe(self) -> None:
        self.optional_test_insert_subscribe()


class TestNotificationIds(persistence.NonInterleavingNotificationIDsBaseCase):
    def create_recorder(self) -> ApplicationRecorder:
        return Factory(SETTINGS).application_recorder()


class TestTrackingRecorder(persistence.TrackingRecorderTestCase):
    def create_recorder(self) -> TrackingRecorder:
        return Factory(SETTINGS).tracking_recorder()


class TestProcessRecorder(persistence.ProcessRecorderTestCase):
    def create_recorder(self) -> ProcessRecorder:
        return Factory(SETTINGS).process_recorder()


class Counts(TrackingRecorder, projection.EventCountersView):
    """A view that keeps its event counters in a replicated map."""

    def _count(self, key: str, tracking: Tracking) -> None:
        with self.cluster.transaction():
            self.insert_tracking(tracking)
            self.cluster.map("{events}counts").add(key, 1)

    def incr_created_event_counter(self, tracking: Tracking) -> None:
        self._count("created", tracking)

    def incr_subsequent_event_counter(self, tracking: Tracking) -> None:
        self._count("subsequent", tracking)

    def get_created_event_counter(self) -> int:
        return int(self.cluster.map("{events}counts").get("created", 0))

    def get_subsequent_event_counter(self) -> int:
        return int(self.cluster.map("{events}counts").get("subsequent", 0))


class TestFactory(persistence.InfrastructureFactoryTestCase[Factory]):
    def setUp(self) -> None:
        self.env = Environment("Shop", SETTINGS)
        super().setUp()

    def expected_factory_class(self) -> Any:
        return Factory

    def expected_aggregate_recorder_class(self) -> Any:
        return AggregateRecorder

    def expected_application_recorder_class(self) -> Any:
        return ApplicationRecorder

    def expected_tracking_recorder_class(self) -> Any:
        return TrackingRecorder

    def expected_process_recorder_class(self) -> Any:
        return ProcessRecorder

    def tracking_recorder_subclass(self) -> Any:
        return Counts


class TestExampleApplication(application.ExampleApplicationTestCase):
    expected_factory_topic = "coordlib.contrib.eventsourcing:Factory"


@pytest.mark.slow
@pytest.mark.filterwarnings("always:'log' is deprecated")
class TestApplication(application.ApplicationTestCase):
    """The library's application tests, which are slow because a hundred threads update one aggregate."""


class TestView(projection.EventCountersViewTestCase):
    def construct_event_counters_view(self) -> Any:
        return Factory(SETTINGS).tracking_recorder(Counts)


class TestProjection(projection.AggregateEventCountersProjectionTestCase):
    view_class = Counts


class TestEventSourcedProjection(projection.EventSourcedProjectionTestCase):
    """The library's tests of event-sourced projections, in which two applications share the cluster."""


def stored(id: str, *versions: int) -> list[StoredEvent]:
    return [StoredEvent(id, version, "topic", b"") for version in versions]


def test_a_save_joins_a_transaction(cluster: coordlib.Cluster) -> None:
    shop, kept, undone = Application[UUID](), Aggregate(), Aggregate()
    with cluster.transaction():
        assert shop.save(kept) == []
    with pytest.raises(KeyError), cluster.transaction():
        shop.save(undone)
        raise KeyError
    assert (kept.id in shop.repository, undone.id in shop.repository) == (True, False)


def test_applications_have_only_their_own_notifications(cluster: coordlib.Cluster) -> None:
    one, other = ApplicationRecorder(cluster, "shop"), ApplicationRecorder(cluster, "shop-a")
    assert one.insert_events(stored("a-b", 1) + stored("c", 1) + stored("a-b", 2)) == [1, 3, 2]
    assert other.insert_events(stored("b", 1)) == [4]
    with pytest.raises(IntegrityError):
        one.insert_events(stored("d", 1) + stored("c", 1))
    assert [found.id for found in one.select_notifications(None, 10)] == [1, 2, 3]
    assert one.max_notification_id() == 3


def test_an_out_of_order_snapshot_is_ignored() -> None:
    snapshots = Factory(SETTINGS).aggregate_recorder("snapshots")
    for snapshot in stored("a", 10, 30, 20, 40):
        snapshots.insert_events([snapshot])
    assert snapshots.select_events("a", gt=10) == stored("a", 30, 40)
    assert snapshots.select_events("a", lte=29, desc=True, limit=1) == stored("a", 10)


def test_errors_are_translated_to_eventsourcing_exceptions(cluster: coordlib.Cluster) -> None:
    recorder = AggregateRecorder(cluster, "shop")
    recorder.insert_events(stored("a", 1, 2))
    cluster.admin.keep_events(count=1)
    with pytest.raises(DataError, match="dropped"):
        recorder.select_events("a")
    cluster.close()
    with pytest.raises(ProgrammingError):
        recorder.select_events("a")


def test_an_outage_is_an_operational_error_that_keeps_its_cause(cluster: coordlib.Cluster) -> None:
    recorder, outage = AggregateRecorder(cluster, "shop"), coordlib.NoQuorum("no leader")
    with (
        patch.object(coordlib.Stream, "append", side_effect=outage),
        pytest.raises(OperationalError, match="no leader") as caught,
    ):
        recorder.insert_events(stored("a", 1))
    assert (caught.value.__cause__, recorder.select_events("a")) == (outage, [])


def test_a_conflict_during_a_read_retries_the_callers_transaction(cluster: coordlib.Cluster) -> None:
    recorder = AggregateRecorder(cluster, "shop")
    with patch.object(coordlib.Stream, "read", side_effect=[coordlib.TransactionConflict("changed"), []]):
        assert cluster.transactional(recorder.select_events)("a") == []


def test_a_save_succeeds_even_if_its_notification_ids_cannot_be_read(cluster: coordlib.Cluster) -> None:
    recorder = ApplicationRecorder(cluster, "shop")
    before_and_after_the_commit = [iter(()), coordlib.NoQuorum("no leader")]
    with patch.object(coordlib.Stream, "read", side_effect=before_and_after_the_commit):
        assert recorder.insert_events(stored("a", 1)) is None
    assert recorder.select_events("a") == stored("a", 1)


def test_a_save_succeeds_even_if_the_cluster_object_is_closed_just_after_it(cluster: coordlib.Cluster) -> None:
    recorder = ApplicationRecorder(cluster, "shop")
    with patch.object(coordlib.Stream, "read", side_effect=[iter(()), coordlib.errors.ClusterClosed("closed")]):
        assert recorder.insert_events(stored("a", 1)) is None
    assert recorder.select_events("a") == stored("a", 1)


def test_a_conflict_just_after_a_save_reaches_the_callers_transaction(cluster: coordlib.Cluster) -> None:
    recorder = ApplicationRecorder(cluster, "shop")
    with (
        patch.object(coordlib.Stream, "read", side_effect=[iter(()), coordlib.TransactionConflict("changed")]),
        pytest.raises(coordlib.TransactionConflict, match="changed"),
        cluster.transaction(),
    ):
        recorder.insert_events(stored("a", 1))
    assert recorder.select_events("a") == []


def test_a_version_conflict_is_an_integrity_error(cluster: coordlib.Cluster) -> None:
    recorder = AggregateRecorder(cluster, "shop")
    recorder.insert_events(stored("a", 1))
    with patch.object(coordlib.Stream, "read", return_value=iter(())), pytest.raises(IntegrityError) as caught:
        recorder.insert_events(stored("a", 1))
    assert isinstance(caught.value.__cause__, coordlib.VersionConflict)
    assert recorder.select_events("a") == stored("a", 1)


# --- topics in stored data


class Dog(Aggregate):
    @event("Discussed")
    def discuss(self, topic: str) -> None:
        self.last_topic = topic


class School(Application[UUID]):
    is_snapshotting_enabled = True


class SchoolWithItsOwnMapper(School):
    def construct_mapper(self) -> Mapper[UUID]:
        return Mapper(self.construct_transcoder())


@pytest.fixture(params=["stray_tool:Dog", "stray_tool", "stray_tool.part:Dog", "lazy:tool.Dog", "renamed.tool:Dog"])
def stray_topic(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A topic whose resolution would import a module. The test fails if that has happened."""
    marker = tmp_path / "imported"
    for name in ("stray_tool.py", "tool.py"):
        (tmp_path / name).write_text(f"open({str(marker)!r}, 'w').close()")
    monkeypatch.syspath_prepend(tmp_path)
    lazy = ModuleType("lazy")
    vars(lazy).update(__path__=[str(tmp_path)], __getattr__=lambda name: name == "tool" and __import__("stray_tool"))
    monkeypatch.setitem(sys.modules, "lazy", lazy)
    monkeypatch.setitem(_topic_cache, "renamed", lazy)
    yield request.param
    assert not marker.exists()


def with_state(record: StoredEvent, **fields: str) -> StoredEvent:
    return replace(record, state=json.dumps(json.loads(record.state) | fields).encode())


def test_the_topic_of_a_record_imports_nothing(stray_topic: str) -> None:
    school = School()
    record = StoredEvent(uuid4(), 1, stray_topic, b"{}")
    school.recorder.insert_events([record])
    with pytest.raises(DataError, match="at start-up"):
        school.repository.get(UUID(str(record.originator_id)))
    with pytest.raises(DataError, match="at start-up"):
        school.notification_log.select(start=1, limit=10)
    with school.recorder.subscribe() as notifications, pytest.raises(DataError, match="at start-up"):
        next(notifications)


@pytest.mark.parametrize("kind", [School, SchoolWithItsOwnMapper])
def test_the_topic_inside_a_creation_event_or_a_snapshot_imports_nothing(kind: type[School], stray_topic: str) -> None:
    school, created, snapshotted = kind(), Dog(), Dog()
    record = school.mapper.to_stored_event(created.collect_events()[0])
    school.recorder.insert_events([with_state(record, originator_topic=stray_topic)])
    record = school.mapper.to_stored_event(Dog.Snapshot.take(snapshotted))
    assert school.snapshots is not None
    school.snapshots.recorder.insert_events([with_state(record, topic=stray_topic)])
    for dog in (created, snapshotted):
        with pytest.raises(DataError, match="at start-up"):
            school.repository.get(dog.id)


def test_a_follower_checks_the_topics_of_its_leader(stray_topic: str) -> None:
    school, follower = School(), ProcessApplication[UUID]()
    record = school.mapper.to_stored_event(Dog().collect_events()[0])
    school.recorder.insert_events([with_state(record, originator_topic=stray_topic)])
    follower.follow(school.name, school.notification_log)
    with pytest.raises(DataError, match="at start-up"):
        follower.pull_and_process(school.name)


def test_imported_and_renamed_classes_load_and_a_field_may_be_called_topic(
    stray_topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    school, dog = School(), Dog()
    dog.discuss(stray_topic)
    created, discussed = map(school.mapper.to_stored_event, dog.collect_events())
    school.recorder.insert_events([created, replace(discussed, topic="this:Hound.Discussed")])
    for topic in (created.topic, get_topic(Dog)):
        monkeypatch.delitem(_topic_cache, topic, raising=False)  # as in a process that has only imported the class
    monkeypatch.setitem(_topic_cache, "this:Hound", Dog)
    assert school.repository.get(dog.id) == dog
