"""Tests of projections whose handlers change, as in a rolling deployment or a rollback."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import coordlib
from coordlib.api.consumers.interests import leading_interest
from coordlib.api.consumers.projection_worker import ProjectionWorker
from coordlib.api.consumers.tables import Checkpoint, DatabaseView
from coordlib.types import Projection
from tests.support.locks import run_simulated
from tests.support.programs import until

OLD = ["Paid"]
NEW = ["Paid", "Refunded"]


class Sales:
    """The releases of one projection, which lists the types of the events that it has applied."""

    def __init__(self, cluster: coordlib.Cluster, into: Any = None) -> None:
        self.cluster = cluster
        self.into = into
        self.applied: list[str] = []

    def worker(self, types: list[Any], **options: Any) -> Projection:
        handlers = dict.fromkeys(types, lambda event, *_: self.applied.append(event.type))
        return self.cluster.projection("sales", handlers, into=self.into, **options)

    def append(self, *types: str, stream: str = "order-{ann}") -> int:
        return self.cluster.stream(stream).append([(type, {}) for type in types]).position

    def run(self, types: list[Any], *appended: str, stream: str = "order-{ann}", **options: Any) -> None:
        """Run a worker until it has passed the `appended` events and a payment."""
        position = self.append(*appended, "Paid", stream=stream)
        with self.worker(types, **options) as worker:
            assert worker.wait(position), worker.error

    def assert_stops(self, types: list[Any], message: str) -> None:
        applied = list(self.applied)
        self.append("Paid")
        with self.worker(types) as worker:
            until(lambda: message in str(worker.error))
        assert self.applied == applied


@pytest.fixture(params=["table", "map", "none"])
def sales(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Sales]:
    with coordlib.local(shards=2) as cluster:
        views = {"table": lambda: sqlite3.connect(tmp_path / "view.db"), "map": cluster.map("sales"), "none": None}
        yield Sales(cluster, views[request.param])


@pytest.mark.parametrize("stream", ["order-{ann}", "order-{cat}"])  # on different shards
def test_a_view_that_has_skipped_events_of_a_new_type_stops_until_that_is_accepted(
    sales: Sales, stream: str, caplog: pytest.LogCaptureFixture
) -> None:
    sales.run(OLD, stream="order-{cat}")
    sales.run(OLD, "Refunded", stream=stream)
    for _ in range(2):
        sales.assert_stops(NEW, f"has skipped <coordlib.Event Refunded {stream}")
    sales.run(NEW, accept_dropped=True)
    assert "continues, although" in caplog.text
    sales.run(NEW, "Refunded")
    assert sales.applied.count("Refunded") == 1


def test_a_rollback_matters_only_if_it_skips_events(sales: Sales) -> None:
    for types, appended in [(OLD, "Other"), (NEW, "Refunded"), (OLD, "Other"), (NEW, "Refunded"), (OLD, "Refunded")]:
        sales.run(types, appended)
    assert sales.applied.count("Refunded") == 2
    sales.assert_stops(NEW, "Refunded order-{ann}@9")
    sales.run(OLD)


def test_a_view_that_is_reset_gets_the_skipped_events(tmp_path: Path) -> None:
    with coordlib.local() as cluster:
        sales = Sales(cluster, lambda: sqlite3.connect(tmp_path / "view.db"))
        sales.run(OLD, "Refunded")
        sales.assert_stops(NEW, "has skipped")
        with closing(sales.into()) as connection:
            connection.executescript("DELETE FROM coordlib_projections")
        sales.run(NEW)
        sales.run(NEW)
    assert sales.applied.count("Refunded") == 1


def test_dropped_events_stop_only_a_handler_that_returns(caplog: pytest.LogCaptureFixture) -> None:
    with coordlib.local() as cluster:
        cluster.admin.keep_events(count=3)
        sales = Sales(cluster)
        for types in (OLD, OLD, OLD, OLD, NEW, OLD, OLD, OLD, OLD):
            sales.run(types)
        assert "cannot tell" in caplog.text
        sales.assert_stops(NEW, "the events of that time are no longer kept")


class Paper(coordlib.Aggregate):
    @coordlib.event
    def voided(self) -> None: ...


class Bill(Paper): ...


class Quote(Paper): ...


def test_an_inherited_event_counts_for_each_class_that_selects_it() -> None:
    with coordlib.local() as cluster:
        sales = Sales(cluster)
        for selected in (Bill.voided, Paper.voided, Bill.voided):
            sales.run([*OLD, selected], "Paper.voided", stream="Bill-1")
        sales.run([*OLD, Bill.voided], "Paper.voided", stream="Quote-1")
        for selected in (Quote.voided, Paper.voided):
            sales.assert_stops([*OLD, selected], "Paper.voided Quote-1")


def test_a_worker_that_has_lost_its_lock_cannot_move_the_checkpoint_of_a_table(tmp_path: Path) -> None:
    """It would skip events after its successor has checked that none were skipped."""
    with coordlib.local() as cluster:
        spec = Sales(cluster, lambda: sqlite3.connect(tmp_path / "view.db")).worker(OLD)._spec
        with cluster.lock("worker") as grant, closing(spec.open_view()) as view:
            view.prepare()
        with closing(spec.open_view()) as view:
            with pytest.raises(coordlib.CoordError):
                ProjectionWorker(spec, print)._advance(grant, view, Checkpoint(1), id)
            assert view.read() == Checkpoint()


def test_a_new_worker_waits_for_the_batch_of_its_predecessor(tmp_path: Path) -> None:
    def open_view() -> closing[DatabaseView]:
        return closing(DatabaseView("sales", lambda: sqlite3.connect(tmp_path / "view.db", timeout=0), 5))

    def take_over(_: object) -> None:
        with open_view() as successor, pytest.raises(sqlite3.OperationalError, match="locked"):
            successor.prepare()

    with coordlib.local() as cluster, cluster.lock("worker") as grant, open_view() as view:
        view.prepare()
        view.advance(Checkpoint(), Checkpoint(1), take_over, grant)


@pytest.mark.parametrize(
    ("interests", "leading"), [("a ab a", "ab"), ("abc ad", "ad"), ("ab c a", "c"), ("ad abc ab", "abc")]
)
def test_the_newest_interest_that_no_other_includes_leads(interests: str, leading: str) -> None:
    assert leading_interest([frozenset(each) for each in interests.split()]) == frozenset(leading)


# The sleeps below take simulated time.


@pytest.mark.parametrize(("first", "second"), [(OLD, NEW), (NEW, OLD), ([*OLD, "Sent", "Lost"], NEW)])
def test_a_rolling_deployment_loses_no_event(
    first: list[str], second: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        sales = Sales(cluster, cluster.map("sales"))
        with sales.worker(first) as worker, sales.worker(first):
            assert worker.wait(sales.append("Paid"))
            time.sleep(3)
            with sales.worker(second):
                for _ in range(10):
                    assert worker.wait(sales.append("Refunded", "Paid"))
                time.sleep(3)
        assert sales.applied == ["Paid", *["Refunded", "Paid"] * 10]

    run_simulated(main)
    assert "it has no handler for ['Refunded']" in caplog.text


def test_a_new_worker_reports_skipped_events_at_once_and_the_old_one_continues_after_a_rollback() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        sales = Sales(cluster)
        with sales.worker(OLD) as old:
            assert old.wait(sales.append("Refunded", "Paid"))
            with sales.worker(NEW) as new:
                time.sleep(3)
                assert "has skipped" in str(new.error)
                position = sales.append("Paid")
                assert not old.wait(position, timeout=5)
            assert old.wait(position)

    run_simulated(main)


def test_projections_into_different_maps_are_not_compared() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        one, other = Sales(cluster, cluster.map("one")), Sales(cluster, cluster.map("other"))
        with one.worker(OLD) as worker:
            assert worker.wait(one.append("Paid"))
            with other.worker(NEW):
                time.sleep(3)
                assert worker.wait(one.append("Refunded", "Paid"))

    run_simulated(main)
