"""The benchmarks run, and the pages show the recorded figures. No figure is checked, as it depends on the machine."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.peers.__main__ import measure
from benchmarks.peers.report import PAGES, RESULTS, Report
from benchmarks.peers.rows import ROWS
from benchmarks.peers.systems import SYSTEMS
from benchmarks.shards import Cost, simulated_rate
from tests.fleet import ROOT


@pytest.mark.parametrize("name", PAGES)
def test_a_page_shows_the_recorded_figures(name: str) -> None:
    page = (ROOT / name).read_text("utf-8")
    assert "<!-- measured: " in page
    assert Report(json.loads((ROOT / RESULTS).read_text())).fill(page) == page


def test_a_shorter_time_and_a_higher_rate_win() -> None:
    ours = {"put_leader": [0.002], "lock": [0.001], "threads": [1000], "tasks": [9000], "watch": [0.001]}
    theirs = {"put_leader": [0.001], "lock": [0.004], "threads": [3000], "tasks": [3000], "watch": None}
    report = Report({"systems": {"coordlib": {"rows": ours}, "etcd": {"rows": theirs}}})
    assert report.wins().splitlines() == [
        "* **etcd**",
        "    * Put at the leader: 2.0 x better",
        "    * 64 puts in flight, threads: 3.0 x better",
    ]
    assert [line.split()[-2] for line in report.goals().splitlines()[2:]] == [
        "missed",
        "met",
        "met",
        "missed",
    ]
    assert "failed" in report.table()


@pytest.mark.slow
def test_no_row_of_coordlib_fails(tmp_path: Path) -> None:
    rows = measure(SYSTEMS["coordlib"], list(ROWS), str(tmp_path), rounds=1, seconds=0.1)
    assert [row for row in ROWS if rows[row] is None] == []
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_a_quick_run_ends_with_its_figures(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "benchmarks.run", "--quick", "--only", "tx_map", "--dir", str(tmp_path)]
    out = subprocess.check_output(command, cwd=ROOT, text=True, timeout=100)
    assert json.loads(out.splitlines()[-1])["tx_map"]["p50_us"] > 0
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_simulated_shards_add_speed_only_with_cores() -> None:
    """With 0.05 ms for an entry, one core can do 20,000 a simulated second."""
    costs = [Cost(write_ms=0.1, entry_ms=0.05)] * 2
    assert simulated_rate(2, 1, costs, 0.1, 5000) < 22_000 < 30_000 < simulated_rate(2, 2, costs, 0.1, 5000)
