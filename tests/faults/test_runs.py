"""Small runs: a healthy cluster passes, and planted defects are found."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.faults.rig.workspace import members_in

pytestmark = pytest.mark.slow

COMMAND = (sys.executable, "-m", "tests.faults.rig", "--network", "proxy", "--minutes", "0.01")
RUNS: dict[str, tuple[str, ...]] = {
    # A seed with a short pause.
    "healthy": ("--faults", "kill-leader,pause,cut-two-way", "--seed", "3"),
    "halves": ("--faults", "kill-application,kill-member,pause-member,pause-application", "--seed", "3"),
    "sabotaged": ("--faults", "cut-two-way", "--sabotage", "lost-write,stale-read,two-holders,no-effect"),
}
HANG_SECONDS = 400  # four runs share the machine with other tests
IS_REQUIRED = os.environ.get("REQUIRE_FAULTS") == "1"
if IS_REQUIRED:
    # This seed cuts the power before it kills the processes.
    RUNS["no-fsync"] = ("--faults", "power-cut-all", "--sabotage", "no-fsync", "--seed", "11")


class _Done(NamedTuple):
    code: int
    text: str
    left: list[Path]


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, _Done]]:
    """Run all at the same time, as most of a run is waiting."""
    started = {}
    for name, arguments in RUNS.items():
        directory = tmp_path_factory.mktemp(name)
        process = subprocess.Popen(
            [*COMMAND, *arguments, "--dir", str(directory)],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        started[name] = process, directory
    done = {}
    for name, (process, directory) in started.items():
        text, _ = process.communicate(timeout=HANG_SECONDS)
        assert members_in(directory) == []
        done[name] = _Done(process.returncode, text, sorted(directory.iterdir()))
    yield done


def test_killed_paused_and_cut_off_members_violate_nothing(runs: dict[str, _Done]) -> None:
    """Each fault had an effect, the histories are not trivial, and nothing stays on the machine."""
    code, text, left = runs["healthy"]
    assert code == 0, text
    for fault in ("kill-leader", "pause", "cut-two-way"):
        (line,) = [line for line in text.splitlines() if line.split()[:1] == [fault]]
        assert " observed 0 " not in line
    assert "0 violations" in text
    assert " 0 unique writes acknowledged" not in text
    assert " 0 lock sections" not in text
    assert left == []


def test_faults_of_only_the_member_or_only_the_application_violate_nothing(runs: dict[str, _Done]) -> None:
    code, text, left = runs["halves"]
    assert (code, left) == (0, []), text


def test_planted_defects_are_found(runs: dict[str, _Done]) -> None:
    """
    A lost write, a stale read, two holders of a lock, and a fault without an effect. The kept histories alone are
    illegal.
    """
    code, text, left = runs["sabotaged"]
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


@pytest.mark.skipif(not IS_REQUIRED, reason="power cuts need root: REQUIRE_FAULTS=1 demands them")
def test_a_power_cut_finds_an_fsync_that_does_nothing(runs: dict[str, _Done]) -> None:
    """This also proves that the power cuts lose unsynced data."""
    code, text, _ = runs["no-fsync"]
    assert code == 1, text
    assert "fault power-cut-all" not in text
    assert "was acknowledged to" in text


def test_ids_that_a_child_shares_with_its_parent_are_found(tmp_path: Path) -> None:
    arguments = ("--workload", "ids", "--faults", "fork-client", "--sabotage", "fork-keeps-chunk")
    command = [*COMMAND, *arguments, "--dir", str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
    assert done.returncode == 1
    assert "and again by" in done.stdout


def test_wrong_arguments_are_refused(tmp_path: Path) -> None:
    command = [*COMMAND, "--faults", "earthquake", "--dir", str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 2
    assert "unknown fault 'earthquake'" in done.stdout
    assert list(tmp_path.iterdir()) == []
