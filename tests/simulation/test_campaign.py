"""
Tests of the command that runs a simulation campaign.

The command must report each failure, and find out which faults are needed to reproduce that failure. A campaign must
also fail if its coverage is too low.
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


def short_plan(seed: int) -> Plan:
    """Return a six-second version of the plan for `seed`. All faults start in the first three seconds."""
    plan = draw_plan(seed)
    faults = tuple(fault._replace(at_ms=fault.at_ms // 15) for fault in plan.faults)
    return replace(plan, faults=faults, safety_ms=4000, liveness_ms=500, total_ms=6000)


@pytest.fixture
def in_this_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run seeds in the test's own process, so that monkeypatches apply to them."""

    def run_seeds(seeds: Sequence[int], **_: Any) -> Iterator[Outcome]:
        for seed in seeds:
            yield cli._run_one(seed)

    monkeypatch.setattr(cli, "run_seeds", run_seeds)


def good_outcome(seed: int, **options: Any) -> Outcome:
    """Return the outcome of a passing seed. Keyword arguments override fields of its report."""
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
    return Outcome(seed, replace(report, **options), "", "", 0, 1.0)


def fake_outcomes(monkeypatch: pytest.MonkeyPatch, outcome: Callable[[int, str | None], Outcome]) -> None:
    """Make the campaign call `outcome(seed, hash_seed)` instead of simulating each seed."""

    def run_seeds(seeds: Sequence[int], *, hash_seed: str | None = None, **_: Any) -> Iterator[Outcome]:
        return (outcome(seed, hash_seed) for seed in seeds)

    monkeypatch.setattr(cli, "run_seeds", run_seeds)


def command_of(output: str) -> list[str]:
    """Return the arguments of the last command that the campaign printed for reproducing a failure."""
    line = [line for line in output.splitlines() if "python -m tests.simulation.campaign" in line][-1]
    return shlex.split(line)[3:]


# -- failures ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.usefixtures("in_this_process")
def test_a_planted_bug_fails_the_campaign_with_a_command_that_repeats_it(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(cli, "draw_plan", short_plan)
    monkeypatch.setattr(
        cli, "simulate", lambda seed, plan=None, **options: simulate(seed, plan or short_plan(seed), **options)
    )
    # Plant a bug that makes a leader commit without a quorum.
    monkeypatch.setattr("coordlib.raft.progress.value_reached", max)
    assert main(["--seeds", f"{SEED}-{SEED}"]) == 1
    output = capsys.readouterr().out
    assert re.search(rf"^seed {SEED} at \d+ ms: commit quorum: n\d commits entry \d+ of term", output, re.MULTILINE)
    assert f"1 seeds failed: [{SEED}]" in output
    arguments = command_of(output)
    # The bug shows up even without faults, so the printed command must leave them all out.
    assert arguments[:4] == ["--seed", str(SEED), "--faults", "none"]
    assert main(arguments) == 1
    assert re.search(r"^at \d+ ms: commit quorum: ", capsys.readouterr().out, re.MULTILINE)
    monkeypatch.undo()
    monkeypatch.setattr(cli, "draw_plan", short_plan)
    assert main(arguments) == 0, "the same command should pass without the bug"


@pytest.mark.usefixtures("in_this_process")
def test_the_printed_command_lists_only_the_faults_needed_for_the_failure(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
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
    output = capsys.readouterr().out
    assert "one vote: as planted" in output
    assert output.count("Fault(") == 2


@pytest.mark.parametrize(
    ("error", "name"), [(Violation("tickets", "taken twice"), "tickets"), (KeyError("not an error of ours"), "crash")]
)
def test_any_exception_in_a_run_is_reported_as_a_violation_with_a_time(
    monkeypatch: pytest.MonkeyPatch, error: Exception, name: str
) -> None:

    def fail(_: Workload) -> None:
        raise error

    monkeypatch.setattr(Workload, "check", fail)
    with pytest.raises(Violation) as caught:
        simulate(SEED, short_plan(SEED))
    assert caught.value.check == name
    assert caught.value.at_ms > 0


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"operations": 99}, "too quiet: seed 1: 99 operations, at least 100 are required"),
        ({"faults": Counter(kill=9)}, "too quiet: seed 1: 9 faults, at least 10 are required"),
        ({"leader_changes": 1}, "too quiet: seed 1: 1 leader changes, at least 2 are required"),
        ({"simulated_ms": 59_999}, "too quiet: seed 1: 59999 simulated ms, at least 60000 are required"),
        ({"unknown_keys": 1}, "1 of 60 histories got no verdict"),
        ({"unknown_keys": 0}, ""),
    ],
)
def test_a_campaign_fails_if_a_seed_does_too_little_or_histories_lack_a_verdict(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], overrides: dict[str, Any], message: str
) -> None:
    fake_outcomes(monkeypatch, lambda seed, _: good_outcome(seed, **(overrides if seed == 1 else {})))
    assert main(["--seeds", "3"]) == (1 if message else 0)
    assert message in capsys.readouterr().out


@pytest.mark.parametrize("count", [MARKS_FROM_SEEDS - 1, MARKS_FROM_SEEDS])
def test_a_situation_that_never_occurred_fails_a_large_campaign(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], count: int
) -> None:
    met = Counter({name: 1 for name in MARKS if name != "truncated_two_terms"})
    fake_outcomes(monkeypatch, lambda seed, _: good_outcome(seed, marks=met))
    is_large = count == MARKS_FROM_SEEDS
    assert main(["--seeds", str(count)]) == is_large
    assert ("never occurred: truncated_two_terms (entries of at least" in capsys.readouterr().out) == is_large


def test_a_fault_that_never_had_an_effect_fails_a_large_campaign(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    applied = Counter({*FAULT_KINDS, *ETCD_KINDS} - {"old_copy"})
    fake_outcomes(monkeypatch, lambda seed, _: good_outcome(seed, faults=applied))
    assert main(["--seeds", str(MARKS_FROM_SEEDS)]) == 1
    assert "never had an effect: old_copy\n" in capsys.readouterr().out


@pytest.mark.parametrize("differing", [None, 1])
def test_a_campaign_fails_if_a_repeated_seed_gives_a_different_trace(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], differing: int | None
) -> None:
    again: list[int] = []

    def outcome(seed: int, hash_seed: str | None) -> Outcome:
        if hash_seed is None:
            return good_outcome(seed)
        again.append(seed)
        return good_outcome(seed, trace="another") if seed == differing else good_outcome(seed)

    fake_outcomes(monkeypatch, outcome)
    assert main(["--seeds", "5", "--twice", "2"]) == (0 if differing is None else 1)
    assert again == [0, 1]
    output = capsys.readouterr().out
    assert ("these seeds gave different runs: [1]" in output) == (differing is not None)


# -- seeds that never end -----------------------------------------------------------------------------------------


def loop_forever() -> None:
    while True:
        pass


def hang_at_seed_two(seed: int) -> Outcome:
    """Stand in for the simulation: hang on seed 2, and pass every other seed."""
    if seed == 2:
        loop_forever()
    return good_outcome(seed)


@pytest.mark.slow
def test_a_hung_seed_fails_with_a_stack_dump_and_the_other_seeds_still_run() -> None:
    """Killing a hung worker breaks the whole process pool, so the campaign has to rerun the unfinished seeds."""
    outcomes = sorted(cli.run_seeds(range(6), jobs=2, run=hang_at_seed_two, limit_seconds=1.0))
    assert [outcome.seed for outcome in outcomes] == [0, 1, 2, 3, 4, 5]
    assert [outcome.check for outcome in outcomes] == ["", "", "hangs", "", "", ""]
    assert "in loop_forever" in outcomes[2].message
    assert outcomes[2].report is None


# -- runs ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_history_of_a_run_can_be_written_to_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cli, "draw_plan", short_plan)
    path = tmp_path / "history.jsonl"
    assert main(["--seed", str(SEED), "--history", str(path)]) == 0
    operations = load(path)
    assert len(operations) > 10
    assert check(operations).result == "legal"


@pytest.mark.slow
def test_a_run_with_encryption_passes_all_checks() -> None:
    """Most simulated runs replace encryption with a checksum, so the real cipher needs a test of its own."""
    plan = replace(short_plan(SEED), is_sealed=True)
    report = simulate(SEED, plan)
    assert report.operations > 10
    assert report.faults.total() > 5
