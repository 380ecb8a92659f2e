"""Check that the held streams, the recorded types and the deleted streams of every release stay in force."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coordlib import Cluster
from tests.support.command_line import CommandLine
from tests.support.programs import until
from tests.support.releases.consumers import catch_up
from tests.support.releases.files import each_release
from tests.support.releases.opening import each_source, open_sample

pytestmark = [pytest.mark.slow, each_source, each_release("held-streams.tar.xz")]


@pytest.fixture
def cluster(sample: Path, source: str, cli: CommandLine, tmp_path: Path) -> Iterator[Cluster]:
    with open_sample(sample, source, tmp_path, cli) as cluster:
        yield cluster


def test_a_held_stream_continues_in_order_and_passes_a_retired_type(cluster: Cluster) -> None:
    cluster.stream("order-1").append([("Viewed", {}), ("Paid", {})])
    handled: list[Any] = []
    group = cluster.consumer_group("receipts", dict.fromkeys(("Placed", "Paid"), handled.append))
    catch_up(cluster, group)
    assert {event.stream for event in handled} == {"order-1"}
    assert [event.type for event in handled] == ["Placed", "Paid", "Paid"]
    assert group.parked() == []


def test_an_event_of_a_recorded_type_waits_for_its_handler(cluster: Cluster) -> None:
    with cluster.consumer_group("receipts", {"Placed": lambda event: None}) as group:
        until(lambda: "waits for a worker that has a handler for 'Paid'" in str(group.error))


def test_a_projection_stops_if_it_gains_a_type_that_it_has_skipped(cluster: Cluster) -> None:
    with cluster.projection("totals", dict.fromkeys(("Placed", "Paid"), lambda event: None)) as projection:
        until(lambda: projection.error)
        assert "Paid" in str(projection.error)


def test_a_deleted_stream_stays_deleted(cluster: Cluster) -> None:
    assert list(cluster.stream("forgotten").read()) == []
    assert {event.stream for event in cluster.events()} == {"order-1", "order-2"}
