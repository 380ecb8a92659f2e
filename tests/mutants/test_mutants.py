"""Tests that every planted bug can still be applied to the code. `make mutants` checks that they are detected."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.mutants.bugs import AREAS, MUTANTS
from tests.mutants.mutant import Edit, Mutant, Seeds, sample_of
from tests.mutants.patching import HIT, PatchError, prepare
from tests.mutants.worker import Finding

ROOT = Path(__file__).resolve().parents[2]


def test_every_bug_applies_to_the_current_code_and_compiles() -> None:
    assert sum(map(len, AREAS.values())) == len(MUTANTS), "two bugs have the same name"
    for mutant in MUTANTS.values():
        prepare(mutant)


def test_bugs_refer_only_to_tests_that_exist() -> None:
    """
    Catch a renamed test immediately.

    CI plants only some of the bugs. Without this check, an outdated test name could go unnoticed until a release.
    """
    tests = {mutant.found_by for mutant in MUTANTS.values() if isinstance(mutant.found_by, str)}
    files = sorted({test.partition("::")[0] for test in tests})
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", "-p", "no:cacheprovider", *files]
    lines = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.splitlines()
    assert tests - {*lines, *(line.partition("[")[0] for line in lines)} == set()


def test_the_sample_changes_only_with_the_version_and_depends_on_no_seed() -> None:
    sample = sample_of(MUTANTS.values(), 10, "1.0.0")
    assert len(sample) == 10
    assert sample != sample_of(MUTANTS.values(), 10, "1.1.0")
    removed = next(mutant for mutant in MUTANTS.values() if mutant not in sample)
    assert sample == sample_of([mutant for mutant in reversed(MUTANTS.values()) if mutant is not removed], 10, "1.0.0")
    for mutant in sample_of(MUTANTS.values(), len(MUTANTS), "1.0.0"):
        assert isinstance(mutant.found_by, str) and "test_web_services" not in mutant.found_by


@pytest.mark.parametrize(
    ("fixture", "body", "expected"),
    [
        ("pass", "pass", Finding()),
        ("pass", "1 / 0", Finding("the test", "test_it, line 4: ZeroDivisionError: division by zero")),
        ("pytest.skip('no server')", "1 / 0", Finding(obstacle="no server", is_skipped=True)),
        ("pytest.fail('no server')", "pass", Finding(obstacle="Failed: no server")),
        ("pass", "import no_driver", Finding(obstacle="ModuleNotFoundError: No module named 'no_driver'")),
    ],
)
def test_only_a_test_that_has_run_and_failed_counts_as_a_detection(
    tmp_path: Path, fixture: str, body: str, expected: Finding
) -> None:
    path = tmp_path / "test_it.py"
    path.write_text(f"import pytest\n@pytest.fixture\ndef server(): {fixture}\ndef test_it(server): {body}\n")
    command = [sys.executable, "-m", "tests.mutants.worker", "", str(path)]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert Finding(**json.loads(output.replace(str(path), "the test"))) == expected


@pytest.mark.parametrize("old", ["nothing like this", "count"])
def test_a_bug_whose_old_text_is_missing_or_ambiguous_is_refused(old: str) -> None:
    edit = Edit("coordlib.raft.quorum:value_reached", old, f"{HIT}()")
    with pytest.raises(PatchError, match="not once"):
        prepare(Mutant("none", "none", Seeds(0), [edit]))
