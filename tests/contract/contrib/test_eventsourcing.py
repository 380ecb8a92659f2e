"""Tests of coordlib's persistence module for the `eventsourcing` library, including that library's own test suite."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch
from uuid import UUID, uuid4

import pytest
from eventsourcing.application import Application
from eventsourcing.domain import Aggregate
from eventsourcing.persistence import (
    DataError,
    IntegrityError,
    OperationalError,
    ProgrammingError,
    StoredEvent,
    Tracking,
)
from eventsourcing.tests import application, persistence, projection
from eventsourcing.utils import Environment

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
