"""
Tests of the alert rules for Prometheus.

Tests that need promtool are skipped if it is not installed. With REQUIRE_PROMTOOL=1 they fail instead.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

import coordlib
from tests.support.clusters import SECRET
from tests.support.command_line import Members
from tests.support.platforms import install_command
from tests.support.programs import ROOT, until
from tests.support.status_site import site_of

PATH = ROOT / "docs" / "operate" / "alerts.yml"
RULES = PATH.read_text(encoding="utf-8")
ALERTS = re.findall(r"alert: Coordlib(\w+)", RULES)
METRICS = set(re.findall(r"\bcoordlib_\w+", RULES))

# Each row has a series, its healthy value, its unhealthy value, and the alert that should fire. In promtool's notation,
# "0+5" starts at 0 and grows by 5 each minute.
SERIES = [
    ("up{}", "1", "0", "NotScraped"),
    ("coordlib_has_leader{}", "1", "0", "NoLeader"),
    ("coordlib_up{}", "1", "0", "NodeDown"),
    ('coordlib_member_up{member="b"}', "1", "0", "MemberDown"),
    ('coordlib_commit_index{shard="0"}', "9e6+1e6", "", ""),
    ('coordlib_applied_index{shard="0"}', "8.7e6+1e6", "8.7e6", "MemberBehind"),
    ('coordlib_commit_index{shard="1"}', "5", "", ""),
    ('coordlib_applied_index{shard="1"}', "5", "", ""),
    ("coordlib_leader_changes_total{}", "1+0.2", "1+1", "LeaderChangesOften"),
    ('coordlib_disk_write_duration_seconds_bucket{le="0.064"}', "0+999", "0+900", "DiskSlow"),
    ('coordlib_disk_write_duration_seconds_bucket{le="0.512"}', "0+1000", "", ""),
    ('coordlib_disk_write_duration_seconds_bucket{le="+Inf"}', "0+1000", "", ""),
    ("coordlib_disk_size_bytes{}", "1e11", "", ""),
    ("coordlib_disk_free_bytes{}", "2e10", "9e9", "DiskNearlyFull"),
    ("coordlib_events_room_bytes{}", "1e9", "0", "NoRoomForEvents"),
    ("coordlib_events_damaged_files{}", "0", "1", "EventsDamaged"),
    ('coordlib_quota_limit{limit="memory_room_bytes"}', "1000", "", ""),
    ('coordlib_quota_used{limit="memory_room_bytes"}', "800", "810", "LimitNearlyReached"),
    ("coordlib_transactions_pending_oldest_seconds{}", "2", "0+60", "TransactionUnfinished"),
    ("coordlib_in_doubt_oldest_seconds{}", "5", "0+60", "BranchInDoubt"),
    ("coordlib_transactions_heuristic{}", "0", "1", "BranchEndedByHand"),
    ('coordlib_consumer_stuck{kind="projection",name="sales"}', "_", "1", "ConsumerStuck"),
    ('coordlib_consumer_group_parked_events{group="mails"}', "0", "3000", "EventsParked"),
    ('coordlib_consumer_group_held_streams{group="mails"}', "0", "1", "StreamsHeld"),
    ('coordlib_consumer_group_lag_seconds{group="mails"}', "2", "0+60", "ConsumerGroupBehind"),
    ('coordlib_projection_lag_seconds{projection="sales"}', "2", "0+60", "ProjectionBehind"),
    ('coordlib_etcd_healthy{server="e"}', "1", "0", "EtcdDown"),
    ("coordlib_etcd_requests_total{}", "0+1000", "", ""),
    ("coordlib_etcd_request_seconds_total{}", "0+5", "0+200", "EtcdSlow"),
    ('coordlib_etcd_size_bytes{server="e"}', "1e8", "2e9", "EtcdNearlyFull"),
]


def promtool(*arguments: str | Path) -> None:
    if not shutil.which("promtool"):
        end = pytest.fail if os.environ.get("REQUIRE_PROMTOOL") == "1" else pytest.skip
        end("promtool is not installed: " + install_command(apt="prometheus", brew="prometheus"))
    done = subprocess.run(["promtool", *arguments], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def case(problem: str | None) -> dict[str, object]:
    """Build a promtool test case in which, after 20 minutes, only the alert named `problem` fires."""
    series = [
        {
            "series": name.replace("{", '{job="coordlib",instance="a",'),
            "values": f"{bad if alert == problem else good}x20",
        }
        for name, good, bad, alert in SERIES
    ]
    firing = [{"labels": f'{{alertname="Coordlib{problem}"}}', "value": 1}] if problem else []
    query = 'count by (alertname) (ALERTS{alertstate="firing"})'
    check = {"expr": query, "eval_time": "20m", "exp_samples": firing}
    return {"name": problem or "healthy", "interval": "1m", "input_series": series, "promql_expr_test": [check]}


def test_the_rules_are_valid() -> None:
    promtool("check", "rules", "--lint-fatal", PATH)


def test_each_alert_fires_for_its_problem_and_none_on_a_healthy_cluster(tmp_path: Path) -> None:
    tests = {"rule_files": [str(PATH)], "tests": [case(problem) for problem in (None, *ALERTS)]}
    (tmp_path / "tests.yml").write_text(json.dumps(tests), encoding="utf-8")
    promtool("test", "rules", tmp_path / "tests.yml")


def test_each_alert_links_to_a_heading_in_the_incident_guide() -> None:
    headings = re.findall(r"^#+ (.*)", (PATH.parent / "incidents.md").read_text(encoding="utf-8"), flags=re.M)
    anchors = re.findall(r"runbook_url: docs/operate/incidents\.md#(.*)", RULES)
    assert len(ALERTS) == len(anchors)
    assert set(anchors) <= {heading.lower().replace(" ", "-") for heading in headings}


def missing(cluster: coordlib.Cluster, metrics: set[str]) -> set[str]:
    with site_of(cluster.asgi()) as site:
        return metrics - {f"coordlib_{sample.split()[0]}" for sample in site.metrics()}


def test_every_metric_in_the_alert_rules_is_exported(solo: Members) -> None:
    cluster = solo.clusters["solo"]
    cluster.stream("order-1").append(("Paid", {}))
    with cluster.projection("sales", {"Paid": lambda event: 1 / 0}), cluster.consumer_group("mails", {"Paid": repr}):
        until(lambda: not missing(cluster, {name for name in METRICS if "etcd" not in name}))


def test_every_etcd_metric_in_the_alert_rules_is_exported(etcd_url: str) -> None:
    with coordlib.Cluster("shop", log=etcd_url, secret=SECRET, isolation="thread") as cluster:
        until(lambda: not missing(cluster, {name for name in METRICS if "etcd" in name}))
