"""Tests that every planted bug can still be applied to the code. `make mutants` checks that they are detected."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.mutants.bugs import AREAS, MUTANTS
from tests.mutants.mutant import Edit, Mutant, Seeds
from tests.mutants.patching import HIT, PatchError, prepare

ROOT = Path(__file__).resolve().parents[2]


def test_every_bug_applies_to_the_current_code_and_compiles() -> None:
    assert sum(map(len, AREAS.values())) == len(MUTANTS), "two bugs have the same name"
    for mutant in MUTANTS.values():
        prepare(mutant)


def test_bugs_refer_only_to_tests_that_exist() -> None:
    """
    Catch a renamed test immediately.

    Each CI run plants only some of the bugs. Without this check, an outdated test name could go unnoticed until it
    failed the build of an unrelated commit.
    """
    for mutant in MUTANTS.values():
        if isinstance(mutant.found_by, str):
            path, _, test = mutant.found_by.partition("::")
            function, _, script = test.rstrip("]").partition("[")
            assert f"def {function}(" in (ROOT / path).read_text("utf-8"), mutant.name
            assert not script or (ROOT / path).with_name("scripts").joinpath(f"{script}.txt").exists(), script


@pytest.mark.parametrize("old", ["nothing like this", "count"])
def test_a_bug_whose_old_text_is_missing_or_ambiguous_is_refused(old: str) -> None:
    edit = Edit("coordlib.raft.quorum:value_reached", old, f"{HIT}()")
    with pytest.raises(PatchError, match="not once"):
        prepare(Mutant("none", "none", Seeds(0), [edit]))
