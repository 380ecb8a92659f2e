"""Check that the fault rig reports no violations for a healthy cluster, and that it detects planted defects."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.faults.rig.workspace import members_in
from tests.support.platforms import needs_linux

pytestmark = [pytest.mark.slow, needs_linux("the fault rig")]

COMMAND = (sys.executable, "-m", "tests.faults.rig", "--network", "proxy", "--minutes", "0.01")
TIMEOUT_SECONDS = 400  # generous, because other tests run at the same time


def run(directory: Path, arguments: str) -> tuple[int, str, list[Path]]:
    """Run the rig, and return its exit code, its output, and the paths that it left in `directory`."""
    command = [*COMMAND, *arguments.split(), "--dir", str(directory)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
    assert members_in(directory) == []
    return done.returncode, done.stdout + done.stderr, sorted(directory.iterdir())


def test_kills_pauses_and_partitions_cause_no_violations(tmp_path: Path) -> None:
    code, text, left = run(tmp_path, "--faults kill-leader,pause,cut-two-way --seed 3")  # this seed picks a short pause
    assert code == 0, text
    for fault in ("kill-leader", "pause", "cut-two-way"):
        (line,) = [line for line in text.splitlines() if line.split()[:1] == [fault]]
        assert " observed 0 " not in line
    assert "0 violations" in text
    assert " 0 unique writes acknowledged" not in text
    assert " 0 lock sections" not in text
    assert left == []


def test_faults_that_hit_only_a_member_or_only_its_application_cause_no_violations(tmp_path: Path) -> None:
    code, text, left = run(tmp_path, "--faults kill-application,kill-member,pause-member,pause-application --seed 3")
    assert (code, left) == (0, []), text


def test_planted_defects_are_detected_and_the_evidence_is_kept(tmp_path: Path) -> None:
    code, text, left = run(tmp_path, "--faults cut-two-way --sabotage lost-write,stale-read,two-holders,no-effect")
    assert code == 1, text
    assert "was acknowledged to" in text
    assert "the history is illegal" in text
    assert "at the same time, for" in text
    assert "fault cut-two-way was applied" in text
    (evidence,) = left
    assert f"evidence: {evidence}" in text
    assert {path.suffix for path in (evidence / "histories").iterdir()} == {".jsonl", ".notes"}
    assert [path.name for path in sorted((evidence / "logs").iterdir())] == [
        f"{name}.log" for name in ("c1", "c2", "n1", "n2", "n3")
    ]
    assert (evidence / "data" / "n1" / "identity").exists()


@pytest.mark.skipif(
    os.environ.get("REQUIRE_FAULTS") != "1", reason="power cuts need root; set REQUIRE_FAULTS=1 to run them"
)
def test_a_power_cut_exposes_an_fsync_that_does_nothing(tmp_path: Path) -> None:
    """If the rig's power cuts did not really lose unsynced data, the rig could never detect a missing fsync."""
    # This seed cuts the power before it kills the processes.
    code, text, _ = run(tmp_path, "--faults power-cut-all --sabotage no-fsync --seed 11")
    assert code == 1, text
    assert "fault power-cut-all" not in text
    assert "was acknowledged to" in text


def test_ids_duplicated_by_a_forked_child_are_detected(tmp_path: Path) -> None:
    code, text, _ = run(tmp_path, "--workload ids --faults fork-client --sabotage fork-keeps-chunk")
    assert code == 1, text
    assert "and again by" in text


def test_an_unknown_fault_name_is_rejected(tmp_path: Path) -> None:
    code, text, left = run(tmp_path, "--faults earthquake")
    assert (code, left) == (2, [])
    assert "unknown fault 'earthquake'" in text
