"""Planted defects fit the present code, and the runner finds them."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from coordlib.testing.simulation import (
    configurations,
    contents,
    decisions,
    invariants,
    lifetimes,
    model,
)
from tests.mutants import patching, runner
from tests.mutants.patching import HIT, Mutant, PatchError, can_plant, prepare, replace
from tests.mutants.table import AREAS, INVARIANTS, MUTANTS
from tests.simulation.campaign import etcd_invariants

ALL = [mutant for mutants in AREAS.values() for mutant in mutants]
QUICK = ("acknowledges-before-it-is-durable", "next-holder-gets-the-same-token")


@pytest.mark.patches_core
def test_every_defect_fits_the_present_code() -> None:
    """Each old text occurs exactly once, and the changed function compiles."""
    for mutant in ALL:
        assert all(code is not function.__code__ for function, code in prepare(mutant)), mutant.name


def test_defects_have_unique_names_and_a_source() -> None:
    """A defect that the simulator cannot find names the tests that do."""
    assert len(MUTANTS) == len(ALL) >= 90
    assert all(mutant.bug for mutant in ALL)
    assert all(mutant.tests for mutant in ALL if mutant.unseen)


@pytest.mark.patches_core
def test_a_defect_whose_code_has_changed_is_refused() -> None:
    """If its old text is missing or occurs twice, the defect must not count as one that no check finds."""
    target = "coordlib.raft.quorum:value_reached"
    for old in ("nothing like this", "count"):
        mutant = Mutant("none", "none", (replace(target, old, f"{HIT}()"),))
        with pytest.raises(PatchError, match="not once"):
            prepare(mutant)


def test_a_defect_without_a_counter_is_refused() -> None:
    """The counter shows whether the changed code ever ran."""
    mutant = Mutant("none", "none", (replace("coordlib.raft.quorum:value_reached", ">> 1", ">> 2"),))
    with pytest.raises(PatchError, match=HIT):
        prepare(mutant)


@pytest.mark.patches_core
def test_a_method_that_calls_super_can_be_changed() -> None:
    """The method is compiled with its whole module, so it keeps the cell of its class."""
    target = "coordlib.machine.table:BytesTable.delete"
    mutant = Mutant("none", "none", (replace(target, "super().delete(key)", f"super().delete({HIT}(key))"),))
    ((function, code),) = prepare(mutant)
    assert ("__class__",) == code.co_freevars == function.__code__.co_freevars


def test_every_global_invariant_is_in_the_table() -> None:
    """A new invariant belongs in `INVARIANTS`, or in the exceptions here if it does not judge from outside."""
    named = {
        node.args[0].value
        for module in (configurations, contents, decisions, etcd_invariants, invariants, lifetimes, model)
        for node in ast.walk(ast.parse(Path(str(module.__file__)).read_text()))
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Name)
        and node.func.id == "Violation"
        and isinstance(node.args[0], ast.Constant)
    }
    assert named - {"busy loop", "false alarm", "left behind", "impostor"} == INVARIANTS


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in QUICK if can_plant(MUTANTS[name])])
def test_a_defect_is_found_from_outside(name: str) -> None:
    """A few seeds are enough, although `invariant()` is switched off."""
    workers = runner.Workers()
    finding = workers.run(mutant=name, first=0, count=10, is_checking=False)
    assert finding.check in INVARIANTS, finding
    assert finding.hits > 0


def test_the_last_run_found_every_defect() -> None:
    """If this fails, run `make mutants`: a defect is new, has changed, or was not found."""
    results = runner.load_current()
    assert [name for name in MUTANTS if name not in results] == []
    assert [name for name, result in results.items() if not result.finding.check or not result.hits] == []
    assert sum(result.kind in runner.FROM_OUTSIDE for result in results.values()) >= runner.FROM_OUTSIDE_MIN


def test_the_document_shows_the_last_run() -> None:
    """If this fails, run `python -m tests.mutants --document`."""
    text = (runner.ROOT / "docs" / "planted-bugs.md").read_text()
    assert text == runner.document(runner.load_current())
    assert patching.HIT not in text
