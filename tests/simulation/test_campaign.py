"""
A campaign reports failures with the command to repeat them, and situations that never occurred.

Runs are reproducible.
"""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from coordlib.testing.simulation.faults.kinds import ETCD_KINDS, FAULT_KINDS
from coordlib.testing.simulation.violation import Violation
from tests.simulation.campaign import cli
from tests.simulation.campaign.cli import MARKS_FROM_SEEDS, Outcome, main
from tests.simulation.campaign.plan import Plan, draw_plan
from tests.simulation.campaign.run import MARKS, Report, simulate
from tests.simulation.campaign.workloads import Workload
from tests.support.linearizability import check
from tests.support.linearizability.history import load

SEED = next(seed for seed in range(100) if draw_plan(seed).members == 3)


def shortened(seed: int) -> Plan:
    """Return a plan of six seconds, with its faults in the first three."""
    plan = draw_plan(seed)
    faults = tuple(fault._replace(at_ms=fault.at_ms // 15) for fault in plan.faults)
    return replace(plan, faults=faults, safety_ms=4000, liveness_ms=500, total_ms=6000)


@pytest.fixture
def in_this_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run seeds in this process, which has the patches of the test."""

    def run_seeds(seeds: Sequence[int], **_: Any) -> Iterator[Outcome]:
        for seed in seeds:
            yield cli._run_one(seed)

    monkeypatch.setattr(cli, "run_seeds", run_seeds)


def good_outcome(seed: int, **more: Any) -> Outcome:
    """Return the outcome of a seed without any failure."""
    report = Report(
        seed,
        operations=200,
        faults=Counter({*FAULT_KINDS, *ETCD_KINDS}),
        leader_changes=5,
        simulated_ms=60_000,
        marks=Counter(MARKS),
        checked_keys=20,
        trace=f"trace of {seed}",
    )
    return Outcome(seed, replace(report, **more), "", "", 0, 1.0)


def stage(monkeypatch: pytest.MonkeyPatch, outcome: Callable[[int, str | None], Outcome]) -> None:
    """Replace the simulation: `outcome` receives the seed and the PYTHONHASHSEED."""

    def run_seeds(seeds: Sequence[int], *, jobs: int, hash_seed: str | None = None) -> Iterator[Outcome]:
        return (outcome(seed, hash_seed) for seed in seeds)

    monkeypatch.setattr(cli, "run_seeds", run_seeds)


def command_of(shown: str) -> list[str]:
    """Return the arguments of the last printed command."""
    line = [line for line in shown.splitlines() if "python -m tests.simulation.campaign" in line][-1]
    return shlex.split(line)[3:]


# -- failures ---------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("in_this_process")
def test_a_planted_bug_fails_the_campaign_with_a_command_that_repeats_it(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """
    The bug: a leader commits with its own copy alone.

    The campaign names the check, and needs no fault to repeat it.
    """
    monkeypatch.setattr(cli, "draw_plan", shortened)
    monkeypatch.setattr(
        cli, "simulate", lambda seed, plan=None, **more: simulate(seed, plan or shortened(seed), **more)
    )
    monkeypatch.setattr("coordlib.raft.progress.value_reached", max)
    assert main(["--seeds", f"{SEED}-{SEED}"]) == 1
    shown = capsys.readouterr().out
    assert re.search(rf"^seed {SEED} at \d+ ms: commit quorum: n\d commits entry \d+ of term", shown, re.MULTILINE)
    assert f"1 seeds failed: [{SEED}]" in shown
    arguments = command_of(shown)
    assert arguments[:4] == ["--seed", str(SEED), "--faults", "none"]
    assert main(arguments) == 1
    assert re.search(r"^at \d+ ms: commit quorum: ", capsys.readouterr().out, re.MULTILINE)
    monkeypatch.undo()
    monkeypatch.setattr(cli, "draw_plan", shortened)
    assert main(arguments) == 0, "without the bug the same command finds nothing"


@pytest.mark.usefixtures("in_this_process")
def test_only_the_faults_that_are_needed_are_in_the_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The command names two faults of the plan by position. Its plan has no others."""
    wanted = {draw_plan(SEED).faults[place] for place in (1, 6)}

    def needs_two(seed: int, plan: Plan | None = None, **_: Any) -> Report:
        if wanted <= set((plan or draw_plan(seed)).faults):
            raise Violation("one vote", "as planted")
        return Report(seed)

    monkeypatch.setattr(cli, "simulate", needs_two)
    assert main(["--seeds", f"{SEED}-{SEED}"]) == 1
    arguments = command_of(capsys.readouterr().out)
    assert arguments[:4] == ["--seed", str(SEED), "--faults", "1,6"]
    assert main(arguments) == 1
    shown = capsys.readouterr().out
    assert "one vote: as planted" in shown
    assert shown.count("Fault(") == 2


@pytest.mark.parametrize(
    ("error", "name"), [(Violation("tickets", "taken twice"), "tickets"), (KeyError("not an error of ours"), "crash")]
)
def test_every_failure_of_a_run_is_a_violation_with_its_time(
    monkeypatch: pytest.MonkeyPatch, error: Exception, name: str
) -> None:
    """Failures of the workload, and unexpected exceptions."""

    def broken(_: Workload) -> None:
        raise error

    monkeypatch.setattr(Workload, "check", broken)
    with pytest.raises(Violation) as caught:
        simulate(SEED, shortened(SEED))
    assert caught.value.check == name
    assert caught.value.at_ms > 0


@pytest.mark.parametrize(
    ("less", "words"),
    [
        ({"operations": 99}, "too quiet: seed 1: 99 operations, at least 100 are required"),
        ({"faults": Counter(kill=9)}, "too quiet: seed 1: 9 faults, at least 10 are required"),
        ({"leader_changes": 1}, "too quiet: seed 1: 1 leader changes, at least 2 are required"),
        ({"simulated_ms": 59_999}, "too quiet: seed 1: 59999 simulated ms, at least 60000 are required"),
        ({"unknown_keys": 1}, "1 of 60 histories got no verdict"),
        ({"unknown_keys": 0}, ""),
    ],
)
def test_a_campaign_that_proves_too_little_fails(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], less: dict[str, Any], words: str
) -> None:
    """One seed with too few events is enough, or one history in a hundred without a verdict."""
    stage(monkeypatch, lambda seed, _: good_outcome(seed, **(less if seed == 1 else {})))
    assert main(["--seeds", "3"]) == (1 if words else 0)
    assert words in capsys.readouterr().out


@pytest.mark.parametrize("count", [MARKS_FROM_SEEDS - 1, MARKS_FROM_SEEDS])
def test_a_situation_that_never_occurred_fails_a_large_campaign(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], count: int
) -> None:
    """The output names it. A few seeds need not reach every situation."""
    met = Counter({name: 1 for name in MARKS if name != "truncated_two_terms"})
    stage(monkeypatch, lambda seed, _: good_outcome(seed, marks=met))
    is_large = count == MARKS_FROM_SEEDS
    assert main(["--seeds", str(count)]) == is_large
    assert ("never occurred: truncated_two_terms (entries of at least" in capsys.readouterr().out) == is_large


def test_a_fault_that_never_had_an_effect_fails_a_large_campaign(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Such a fault was not tested."""
    applied = Counter({*FAULT_KINDS, *ETCD_KINDS} - {"old_copy"})
    stage(monkeypatch, lambda seed, _: good_outcome(seed, faults=applied))
    assert main(["--seeds", str(MARKS_FROM_SEEDS)]) == 1
    assert "never had an effect: old_copy\n" in capsys.readouterr().out


@pytest.mark.parametrize("differing", [None, 1])
def test_another_trace_of_the_same_seed_fails(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], differing: int | None
) -> None:
    """The first seeds run again in processes with another PYTHONHASHSEED."""
    again: list[int] = []

    def outcome(seed: int, hash_seed: str | None) -> Outcome:
        if hash_seed is None:
            return good_outcome(seed)
        again.append(seed)
        return good_outcome(seed, trace="another") if seed == differing else good_outcome(seed)

    stage(monkeypatch, outcome)
    assert main(["--seeds", "5", "--twice", "2"]) == (0 if differing is None else 1)
    assert again == [0, 1]
    shown = capsys.readouterr().out
    assert ("these seeds gave different runs: [1]" in shown) == (differing is not None)


# -- seeds that never end -----------------------------------------------------------------------------------------


def loop_for_ever() -> None:
    while True:
        pass


def hang_at_seed_two(seed: int) -> Outcome:
    """Replaces the simulation of a seed."""
    if seed == 2:
        loop_for_ever()
    return good_outcome(seed)


@pytest.mark.slow
def test_a_seed_that_hangs_fails_with_its_stack_and_the_others_run() -> None:
    """Its end also ends the other processes of the pool. Their seeds run again."""
    outcomes = sorted(cli.run_seeds(range(6), jobs=2, run=hang_at_seed_two, limit_seconds=1.0))
    assert [outcome.seed for outcome in outcomes] == [0, 1, 2, 3, 4, 5]
    assert [outcome.check for outcome in outcomes] == ["", "", "hangs", "", "", ""]
    assert "in loop_for_ever" in outcomes[2].message
    assert outcomes[2].report is None


# -- runs ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_history_of_a_run_can_be_written_to_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The checker can read the file of `--history`, and finds it legal."""
    monkeypatch.setattr(cli, "draw_plan", shortened)
    path = tmp_path / "history.jsonl"
    assert main(["--seed", str(SEED), "--history", str(path)]) == 0
    operations = load(path)
    assert len(operations) > 10
    assert check(operations).result == "legal"


@pytest.mark.slow
def test_a_run_with_encryption_keeps_its_promises() -> None:
    """With the real cryptography, which only some seeds use."""
    plan = replace(shortened(SEED), is_sealed=True)
    report = simulate(SEED, plan)
    assert report.operations > 10
    assert report.faults.total() > 5
