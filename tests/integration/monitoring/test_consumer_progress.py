"""Tests of the parked events and the lag of consumers, in the metrics and on the status page."""

from __future__ import annotations

import sqlite3
import threading
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import coordlib
from coordlib.node.loop import wall_ms
from tests.support.command_line import CommandLine, Members, start_members
from tests.support.programs import until
from tests.support.status_site import Site, site_of


def fail(event: Any, *view: Any) -> None:
    raise ValueError("no such address")


def ignore(event: Any, *view: Any) -> None:
    pass


def park(cluster: coordlib.Cluster, group: str, count: int, stream: str = "order-1") -> None:
    """Append `count` events, and run a worker until it has parked them."""
    last = cluster.stream(stream).append([("Paid", {})] * count)
    with cluster.consumer_group(group, {"Paid": fail}, attempts=1) as workers:
        assert workers.wait(last.position, timeout=60)


def about_consumers(site: Site) -> list[str]:
    return [text for text in site.overview()["problems"] if "consumer" in text]


def let_an_hour_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordlib.api.consumers.progress.wall_ms", lambda: wall_ms() + 3_600_000)


def test_parked_events_are_a_problem_that_leads_to_their_errors(
    solo: Members, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    cli = CommandLine(monkeypatch, capsys)
    cli.use(solo)
    cluster = solo.clusters["solo"]
    park(cluster, "my mails", 3)
    with site_of(cluster.asgi()) as site:
        until(lambda: site.table("Consumer groups")["rows"] == [["my mails", "0", "3", "0", "-"]])
        assert site.table("Consumer groups")["is_problem"]
        assert site.overview("other")["health"] == "degraded"
        assert site.metrics()["consumer_group_parked_events my mails"] == 3
        (problem,) = about_consumers(site)
    command = problem.split("`")[1]
    assert cli(command.removeprefix("coordlib ")).count("no such address") == 3


def test_a_held_stream_is_a_problem_and_counts_as_lag(cluster: coordlib.Cluster, site: Site) -> None:
    cluster.stream("order-1").append([("Paid", {})] * 3)
    with cluster.consumer_group("mails", {"Paid": fail}, retry_delay=0.001) as group:
        until(group.parked)
    expected = {"held_streams": 1, "parked_events": 1, "lag_events": 3}
    assert {name: site.metrics()[f"consumer_group_{name} mails"] for name in expected} == expected
    assert "1 held stream" in about_consumers(site)[0]


def test_events_that_are_no_longer_kept_do_not_count_as_lag(cluster: coordlib.Cluster, site: Site) -> None:
    park(cluster, "mails", 1)
    cluster.admin.keep_events(count=2)
    cluster.stream("order-1").append([("Paid", {})] * 50)
    assert site.metrics()["consumer_group_lag_events mails"] == 2


def test_the_count_of_parked_events_stops_at_a_limit(
    cluster: coordlib.Cluster, site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("api.consumers.progress", "monitoring.overview_consumers"):
        monkeypatch.setattr(f"coordlib.{module}.PARKED_COUNTED_MAX", 4)
    park(cluster, "b", 3)
    park(cluster, "a", 3)
    assert [(row[0], row[2]) for row in site.table("Consumer groups")["rows"]] == [("a", "4+"), ("b", "3")]


def test_a_running_group_does_not_fall_behind_with_events_that_it_ignores(
    cluster: coordlib.Cluster, site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    let_an_hour_pass(monkeypatch)
    with cluster.consumer_group("mails", {"Paid": ignore}, category="order"):
        cluster.stream("user-1").append([("Paid", {}), ("Joined", {})])
        expected = {"consumer_group_lag_events mails": 0, "consumer_group_lag_seconds mails": 0}
        until(lambda: site.metrics().items() >= expected.items())
        assert site.metrics()["consumer_group_workers mails"] == 1
        assert about_consumers(site) == []


@pytest.mark.parametrize("shards", [1, 3])
def test_a_group_without_workers_falls_behind_until_it_is_deleted(monkeypatch: pytest.MonkeyPatch, shards: int) -> None:
    with coordlib.local(shards=shards) as cluster, site_of(cluster.asgi()) as site:
        park(cluster, "mails", 2)
        until(lambda: site.metrics()["consumer_group_workers mails"] == 0)
        for tag in "abcde":
            cluster.stream(f"order-{{{tag}}}").append(("Paid", {}))
        let_an_hour_pass(monkeypatch)
        assert site.metrics()["consumer_group_lag_events mails"] == 5
        assert site.metrics()["consumer_group_lag_seconds mails"] >= 3600
        assert "behind, and has no worker" in about_consumers(site)[1]

        assert cluster.admin.delete_consumer_group("mails")
        assert not cluster.admin.delete_consumer_group("mails")
        assert about_consumers(site) == []
        assert not any("mails" in name for name in site.metrics())


def test_a_group_with_a_running_worker_is_not_deleted(cluster: coordlib.Cluster) -> None:
    last = cluster.stream("order-1").append(("Paid", {}))
    with cluster.consumer_group("mails", {"Paid": fail}, attempts=1) as group:
        assert group.wait(last.position)
        with pytest.raises(coordlib.errors.ConditionFailed, match="running worker"):
            cluster.admin.delete_consumer_group("mails")
        assert len(group.parked()) == 1


def test_a_group_is_behind_even_if_its_next_events_were_dropped_or_deleted(
    cluster: coordlib.Cluster, site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    park(cluster, "mails", 1)
    cluster.stream("order-2").append([("Paid", {})] * 5)
    cluster.stream("order-3").append(("Paid", {}))
    cluster.stream("order-2").delete()
    cluster.admin.keep_events(count=3)
    let_an_hour_pass(monkeypatch)
    assert site.metrics()["consumer_group_lag_seconds mails"] >= 3600


def test_the_groups_are_reported_without_a_quorum(tmp_path: Path) -> None:
    with closing(start_members(["a", "b"], tmp_path)) as members, site_of(members.clusters["a"].asgi()) as site:
        park(members.clusters["a"], "mails", 2)
        until(lambda: site.metrics().get("consumer_group_parked_events mails") == 2)
        members.close("b")
        until(lambda: site.metrics()["has_leader"] == 0)
        assert site.metrics()["consumer_group_parked_events mails"] == 2
        members.clusters["a"].close(timeout=0)
        assert site.metrics()["consumer_groups_readable"] == 0


def test_a_stuck_projection_reports_its_lag_while_it_runs(cluster: coordlib.Cluster, site: Site) -> None:
    cluster.stream("order-1").append([("Placed", {}), ("Paid", {}), ("Placed", {})])
    with cluster.projection("sales", {"Placed": ignore, "Paid": fail}):
        until(lambda: site.metrics().get("projection_lag_events sales") == 2)
        assert not any(name.startswith("consumer_group_") for name in site.metrics())
    assert "projection_lag_events sales" not in site.metrics()


def test_a_standby_reports_the_lag_of_the_view_even_if_its_database_hangs(solo: Members, tmp_path: Path) -> None:
    cluster, is_reachable = solo.clusters["solo"], threading.Event()

    def connect() -> sqlite3.Connection:
        is_reachable.wait(60)
        return sqlite3.connect(tmp_path / "view.db")

    is_reachable.set()
    last = cluster.stream("order-1").append(("Paid", {}))
    with cluster.projection("sales", {"Paid": ignore}, into=connect) as projection:
        assert projection.wait(last.position)
    with (
        site_of(cluster.asgi()) as site,
        cluster.lock("coordlib.projection.sales"),  # as the active worker of another process would
        cluster.projection("sales", {"Paid": ignore}, into=connect),
    ):
        until(lambda: site.metrics().get("projection_lag_events sales") == 0)
        is_reachable.clear()
        cluster.stream("order-1").append(("Paid", {}))
        assert site.metrics()["projection_lag_events sales"] == 1
        is_reachable.set()
