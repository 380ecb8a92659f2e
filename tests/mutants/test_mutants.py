"""The planted bugs still apply to the current code. `make mutants` checks that the tests detect them."""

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


def test_the_test_that_a_bug_names_exists() -> None:
    """CI plants only a sample of the bugs, so a stale test name would otherwise break an unrelated, later commit."""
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
