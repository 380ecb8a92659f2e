"""Small runs: a healthy cluster passes, and planted defects are found."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.faults.rig.workspace import members_in

pytestmark = pytest.mark.slow

COMMAND = (sys.executable, "-m", "tests.faults.rig", "--network", "proxy", "--minutes", "0.01")
HANG_SECONDS = 400  # a run shares the machine with other tests


def run(directory: Path, arguments: str) -> tuple[int, str, list[Path]]:
    """Return the exit code, the output, and what is left in the directory."""
    command = [*COMMAND, *arguments.split(), "--dir", str(directory)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
    assert members_in(directory) == []
    return done.returncode, done.stdout + done.stderr, sorted(directory.iterdir())


def test_killed_paused_and_cut_off_members_violate_nothing(tmp_path: Path) -> None:
    """Each fault had an effect, the histories are not trivial, and nothing stays on the machine."""
    code, text, left = run(tmp_path, "--faults kill-leader,pause,cut-two-way --seed 3")  # a short pause
    assert code == 0, text
    for fault in ("kill-leader", "pause", "cut-two-way"):
        (line,) = [line for line in text.splitlines() if line.split()[:1] == [fault]]
        assert " observed 0 " not in line
    assert "0 violations" in text
    assert " 0 unique writes acknowledged" not in text
    assert " 0 lock sections" not in text
    assert left == []


def test_faults_of_only_the_member_or_only_the_application_violate_nothing(tmp_path: Path) -> None:
    code, text, left = run(tmp_path, "--faults kill-application,kill-member,pause-member,pause-application --seed 3")
    assert (code, left) == (0, []), text


def test_planted_defects_are_found(tmp_path: Path) -> None:
    """
    A lost write, a stale read, two holders of a lock, and a fault without an effect. The kept histories alone are
    illegal.
    """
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
    os.environ.get("REQUIRE_FAULTS") != "1", reason="power cuts need root: REQUIRE_FAULTS=1 demands them"
)
def test_a_power_cut_finds_an_fsync_that_does_nothing(tmp_path: Path) -> None:
    """This also proves that the power cuts lose unsynced data."""
    # This seed cuts the power before it kills the processes.
    code, text, _ = run(tmp_path, "--faults power-cut-all --sabotage no-fsync --seed 11")
    assert code == 1, text
    assert "fault power-cut-all" not in text
    assert "was acknowledged to" in text


def test_ids_that_a_child_shares_with_its_parent_are_found(tmp_path: Path) -> None:
    code, text, _ = run(tmp_path, "--workload ids --faults fork-client --sabotage fork-keeps-chunk")
    assert code == 1, text
    assert "and again by" in text


def test_wrong_arguments_are_refused(tmp_path: Path) -> None:
    code, text, left = run(tmp_path, "--faults earthquake")
    assert (code, left) == (2, [])
    assert "unknown fault 'earthquake'" in text
