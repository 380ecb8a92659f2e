"""The benchmarks run and print what they document. The figures are not checked, as they depend on the machine."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from benchmarks import consistency, minting, shards
from benchmarks.figures import Line, Report, median, quantile
from benchmarks.run import PARTS, _chosen

ROOT = Path(__file__).resolve().parent.parent


def _run(script: str, *arguments: str) -> tuple[int, list[str]]:
    command = [sys.executable, str(ROOT / "benchmarks" / script), *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.stdout, done.stderr
    return done.returncode, done.stdout.splitlines()


def _last(lines: list[str]) -> dict[str, Any]:
    parsed: dict[str, Any] = json.loads(lines[-1])
    return parsed


@pytest.mark.slow
def test_a_quick_run_prints_each_line_and_ends_with_one_json_object(tmp_path: Path) -> None:
    """It starts three secured processes. The JSON object has the figures, the limits and the machine."""
    code, lines = _run("run.py", "--quick", "--only", "stop_graceful", "--dir", str(tmp_path))
    assert code == 0
    result = _last(lines)
    assert any(line.startswith("stop_graceful ") for line in lines)
    assert {"machine", "configuration", "stop_graceful", "floor", "missed"} == set(result)
    assert {"cores", "python", "commit", "kernel"} <= set(result["machine"])
    assert result["floor"]["p50_us"] > 0
    assert result["stop_graceful"]["limit"] == "<= 0.15s"
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_simulated_shards_add_speed_only_with_cores() -> None:
    """With 0.05 ms for an entry, one core can do 20,000 a second."""
    costs = [shards.Cost(write_ms=0.1, entry_ms=0.05)] * 2
    assert (
        shards.simulated_rate(2, 1, costs, 0.1, 5000)
        < 22_000
        < 30_000
        < shards.simulated_rate(2, 2, costs, 0.1, 5000)
    )


def test_report_marks_lines_beyond_their_limit() -> None:
    """Upper and lower limits are inclusive. A line without a limit never misses."""
    report = Report()
    report.add(Line("slow", {}, shown="", value=3.0, at_most=2.6))
    report.add(Line("quick", {}, shown="", value=2.6, at_most=2.6))
    report.add(Line("many", {}, shown="", value=5.0, at_least=5.0))
    report.add(Line("unlimited", {"p50_us": 1}, shown="", value=9.0))
    assert report.missed == ["slow"]
    assert "MISS" in str(report.lines[0])
    assert report.lines[3].figures == {"p50_us": 1}


def test_only_runs_the_parts_of_the_given_lines() -> None:
    """The name of a line selects the part that measures it. An unknown name is refused, with a list of the names."""
    assert _chosen(["put_client", "put_leader"]) == ["sequential"]
    assert list(PARTS) == _chosen([])
    with pytest.raises(SystemExit, match="put_leader"):
        _chosen(["puts"])


def test_quantiles_are_not_interpolated() -> None:
    """A quantile is one of the measured times."""
    assert (quantile([5, 1, 3], 0.5), quantile([5, 1, 3], 0.99)) == (3, 5)
    assert median([1, 3]) == 2.0


def test_minting_is_measured_without_the_other_libraries(capsys: pytest.CaptureFixture[str]) -> None:
    """It prints three lines. Libraries that are not installed are left out of the comparison."""
    report = Report()
    minting.measure(report, scale=1)
    figures = {line.name: line.figures for line in report.lines}
    assert set(figures) == {"ids_mint", "ids_mint_many", "ids_cap"} == {"ids_mint", *PARTS["ids_mint"]}
    assert {"mint_ns", "nothing_ns", "uuid4_ns"} <= set(figures["ids_mint"])
    assert figures["ids_mint_many"]["limit"] == "<= 1.3x"
    assert figures["ids_cap"]["per_s"] > 0
    assert figures["ids_cap"]["waits"] > 0
    assert len(capsys.readouterr().out.splitlines()) == 3


def test_without_etcd_its_lines_say_so(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """All other lines are measured."""
    monkeypatch.setenv("PATH", "")
    consistency.measure_etcd(Report(), str(tmp_path), count=1)
    assert "etcd is not measured: " in capsys.readouterr().out
    assert list(tmp_path.iterdir()) == []
