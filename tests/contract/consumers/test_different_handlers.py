"""
Tests of the warning about workers of one projection or consumer group that handle different events.

The sleeps take simulated time, in which the workers compare their handlers several times.
"""

from __future__ import annotations

import time
from typing import Any

import pytest

import coordlib
from tests.support.locks import run_simulated
from tests.support.programs import until

OLD = {"Paid": print}
NEW = {"Paid": print, "Refunded": print}

each_kind = pytest.mark.parametrize("kind", ["projection", "consumer_group"])


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if getattr(each, "event", "") == "consumer.handlers-differ"]


@each_kind
def test_the_warning_names_the_type_and_the_remedy(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    with getattr(cluster, kind)("sales", OLD), getattr(cluster, kind)("sales", NEW):
        until(lambda: warnings_in(caplog))
    assert all(part in warnings_in(caplog)[0] for part in ("'sales'", "['Refunded']", "Deploy"))


@pytest.mark.slow
@each_kind
@pytest.mark.parametrize(("first", "second"), [(OLD, NEW), (NEW, OLD)])
def test_each_worker_warns_once_whichever_starts_first(
    caplog: pytest.LogCaptureFixture, kind: str, first: Any, second: Any
) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        with getattr(cluster, kind)("sales", first):
            time.sleep(3)
            with getattr(cluster, kind)("sales", second):
                time.sleep(5)

    run_simulated(main)
    of_new, of_old = sorted(warnings_in(caplog))
    assert "another worker has no handler" in of_new
    assert "this worker has no handler" in of_old


@each_kind
def test_equal_workers_and_a_restart_with_other_handlers_are_silent(
    caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        cluster.stream("order").append(("Ignored", {}))
        for handlers in (OLD, NEW):
            with getattr(cluster, kind)("sales", handlers), getattr(cluster, kind)("sales", handlers):
                time.sleep(3)

    run_simulated(main)
    assert warnings_in(caplog) == []


def test_projections_into_different_maps_are_not_compared(caplog: pytest.LogCaptureFixture) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        with cluster.projection("p", OLD, into=cluster.map("a")), cluster.projection("p", NEW, into=cluster.map("b")):
            time.sleep(3)

    run_simulated(main)
    assert warnings_in(caplog) == []


def test_workers_with_different_categories_warn(caplog: pytest.LogCaptureFixture) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        with cluster.consumer_group("sales", OLD), cluster.consumer_group("sales", OLD, category="order"):
            time.sleep(3)

    run_simulated(main)
    assert "'order'" in warnings_in(caplog)[0]
