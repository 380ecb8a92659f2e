"""Plant each defect in turn, and report which check finds it.

First the unchanged code must pass, so that no failure comes from the code or the simulator itself. Then each defect goes
through these stages until a check fails:

1. the simulator with `invariant()` switched off, so that only checks from outside remain;
2. the simulator with `invariant()` switched on;
3. the scenarios;
4. the tests that the defect names.

A defect that the simulator cannot see gets two seeds, and then its tests.

At the end, each seed that found a defect must pass without the defect.

results.json keeps the results, and the next run uses them to save time: a defect gets a few times the seeds that it
needed before, and the scenario or test that found it runs first. `--seeds-max` gives every defect more seeds.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median_low
from typing import Any

from tests.mutants.patching import Mutant, can_plant
from tests.mutants.table import AREAS, KINDS, MUTANTS, kind_of
from tests.mutants.worker import Finding

__all__ = ["document", "load_current", "main"]

ROOT = Path(__file__).resolve().parents[2]
SCENARIOS = "tests/simulation/scenarios/scripts"
RESULTS = Path(__file__).with_name("results.json")

FROM_OUTSIDE = ("global invariant", "history checker")
FROM_OUTSIDE_MIN = 35
UNSEEN_SEEDS = 2
CHECKED_SEEDS = 40
NEW_SEEDS = 100  # for a defect without a result

SEEDS_MARGIN = 4
"""Multiplies the seeds that a defect needed before. A change of the simulator changes the plan of every seed."""


@dataclass
class Result:
    """The result of one defect. `stage` is the stage that found it, or the last one."""

    name: str
    finding: Finding
    stage: str = ""
    seeds_in_vain: int = 0  # simulator seeds that did not find it
    hits: int = 0  # runs of the changed code in all stages
    seconds: float = 0.0
    fingerprint: str = ""

    @property
    def kind(self) -> str:
        return kind_of(self.finding.check) if self.finding.check else "not found"

    @property
    def is_by_seed(self) -> bool:
        """Whether the simulator found it."""
        return bool(self.finding.check) and self.stage.startswith("simulator")


class Workers:
    """Runs child processes; `end` kills them."""

    def __init__(self) -> None:
        self._running: set[subprocess.Popen[str]] = set()
        self._lock = threading.Lock()
        self._is_ending = False

    def run(self, **arguments: Any) -> Finding:
        with self._lock:
            if self._is_ending:
                raise KeyboardInterrupt
            process = subprocess.Popen(
                [sys.executable, "-m", "tests.mutants.worker", json.dumps(arguments)],
                cwd=ROOT,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
            self._running.add(process)
        try:
            output, errors = process.communicate()
        finally:
            with self._lock:
                self._running.discard(process)
        lines = output.splitlines()
        if process.returncode or not lines:
            if self._is_ending:
                raise KeyboardInterrupt
            if arguments["mutant"] and process.returncode < 0:
                return Finding("crash", f"the interpreter was killed by signal {-process.returncode}", 1, 1)
            raise SystemExit(f"a worker failed: {arguments}\n{errors[-4000:]}")
        return Finding(**json.loads(lines[-1]))

    def end(self) -> None:
        with self._lock:
            self._is_ending = True
            for process in self._running:
                process.kill()


def _fingerprint(mutant: Mutant) -> str:
    return hashlib.sha256(repr(mutant.edits).encode()).hexdigest()[:16]


def _is_current(result: Result) -> bool:
    """Whether the defect has not changed since this result."""
    return result.fingerprint == _fingerprint(MUTANTS[result.name])


def _seeds(mutant: Mutant, known: Result | None, seeds_max: int | None) -> int:
    """Return the number of seeds for the simulator."""
    if mutant.unseen:
        return UNSEEN_SEEDS
    if seeds_max is not None:
        return seeds_max
    if known is None or not known.finding.check:
        return NEW_SEEDS
    return max(NEW_SEEDS, SEEDS_MARGIN * known.finding.runs) if known.is_by_seed else UNSEEN_SEEDS


def _examine(
    mutant: Mutant,
    workers: Workers,
    known: Result | None,
    seeds_max: int | None,
    seconds_max: float,
    has_scenarios: bool,
) -> Result:
    seeds = _seeds(mutant, known, seeds_max)
    stages: list[tuple[str, dict[str, Any]]] = [
        ("simulator", {"first": 0, "count": seeds, "is_checking": False, "seconds_max": seconds_max}),
        (
            "simulator with invariant()",
            {"first": 0, "count": min(seeds, CHECKED_SEEDS), "is_checking": True, "seconds_max": seconds_max},
        ),
    ]
    if known is not None and known.kind in ("scenario", "unit test"):
        # The test that found it before. It may have another name by now.
        stages.append((known.stage, {"tests": [known.finding.message], "may_be_gone": True}))
    if has_scenarios and not mutant.unseen:
        stages.append(("scenarios", {"tests": [SCENARIOS]}))
    if mutant.tests:
        stages.append(("tests", {"tests": list(mutant.tests)}))
    if mutant.unseen:
        stages = [stage for stage in stages if stage[0] != "simulator with invariant()"]
    result = Result(mutant.name, Finding(), fingerprint=_fingerprint(mutant))
    for stage, arguments in stages:
        finding = workers.run(mutant=mutant.name, **arguments)
        result.hits += finding.hits
        result.seconds += finding.seconds
        result.finding, result.stage = finding, stage
        if finding.check:
            break
        if stage == "simulator":
            result.seeds_in_vain = finding.runs
    return result


def _check_unmutated(
    workers: Workers, mutants: Sequence[Mutant], seeds: int, jobs: int, has_scenarios: bool
) -> list[str]:
    """Run seeds and tests without a defect, and return the failures."""
    share = -(-seeds // jobs)
    tasks: list[dict[str, Any]] = [
        {"first": first, "count": min(share, seeds - first), "is_checking": False}
        for first in range(0, seeds, share)
    ]
    suites = dict.fromkeys(test for mutant in mutants for test in mutant.tests)
    if has_scenarios:
        suites[SCENARIOS] = None
    if suites:
        tasks.append({"tests": list(suites)})
    with ThreadPoolExecutor(jobs) as pool:
        findings = list(pool.map(lambda task: workers.run(mutant="", **task), tasks))
    return [f"{finding.check}: {finding.message}" for finding in findings if finding.check]


def _test_name(finding: Finding) -> str:
    """Return the name of a scenario, or the file and name of a test."""
    name = finding.message.rpartition("/")[2]
    return name.rpartition("[")[2].rstrip("]") if finding.check == "scenario" and "[" in name else name


def _row(result: Result) -> str:
    finding = result.finding
    caught = f"{result.kind}: {finding.check}" if finding.check else "NOT FOUND"
    if result.kind in ("scenario", "unit test"):
        caught = f"{result.kind}: {_test_name(finding)}"
    seeds = str(finding.runs) if result.is_by_seed else f"({result.seeds_in_vain})"
    return f"{result.name:<56} {caught:<48.48} {seeds:>6} {result.seconds:>7.1f} s {result.hits:>9} times"


def _load() -> dict[str, Result]:
    """Return the latest result of each defect, even if the defect has changed since."""
    if not RESULTS.exists():
        return {}
    results = [
        Result(**{**fields, "finding": Finding(**fields["finding"])})
        for fields in json.loads(RESULTS.read_text())
    ]
    return {result.name: result for result in results if result.name in MUTANTS}


def load_current() -> dict[str, Result]:
    """Return the results that still hold: those of unchanged defects."""
    return {name: result for name, result in _load().items() if _is_current(result)}


def _store(results: dict[str, Result]) -> None:
    text = json.dumps([asdict(results[name]) for name in sorted(results)], indent=1)
    RESULTS.write_text(text + "\n")


def document(results: dict[str, Result]) -> str:
    """Return the text of docs/planted-bugs.md."""
    kinds = Counter(result.kind for result in results.values())
    needed = [result.finding.runs for result in results.values() if result.is_by_seed] or [0]
    lines = [
        "# Planted bugs",
        "",
        "`make mutants` puts these defects into the code, one at a time, and records which check finds each of them. The",
        "simulator comes first: it runs a cluster with the defect, one seed after the other, until a check fails. The code's",
        "own `invariant()` calls are switched off, so *global invariants* and *history checkers* find a defect only by",
        "observing the cluster from outside. Then come the simulator with `invariant()`, the [scenarios](scenarios.md) and the",
        "unit tests.",
        "",
        "*Seeds* is the number of simulated runs until the defect was found, each of 60 virtual seconds. In brackets: runs",
        "that did not find it. `python -m tests.mutants --document` writes this page.",
        "",
        f"The simulator found {len(needed)} of {len(results)} defects, with {median_low(needed)} seeds in the median and at "
        f"most {max(needed)}.",
        "",
        "| found by | defects |",
        "|---|---|",
        *(f"| {kind} | {kinds[kind]} |" for kind in KINDS if kinds[kind]),
        "",
    ]
    for area, mutants in AREAS.items():
        lines += [
            f"## {area.capitalize()}",
            "",
            "| defect | source and effect | found by | seeds |",
            "|---|---|---|---|",
        ]
        for mutant in mutants:
            result = results.get(mutant.name)
            if result is None:
                lines.append(f"| {mutant.name} | {mutant.bug} | not run yet | |")
                continue
            finding = result.finding
            caught = f"{result.kind}: {finding.check}"
            if result.kind in ("scenario", "unit test"):
                caught = f"{result.kind}: `{_test_name(finding)}`"
            elif result.kind in ("invariant()", "not found"):
                caught = result.kind
            seeds = f"{finding.runs}" if result.is_by_seed else f"({result.seeds_in_vain})"
            why = f" ({mutant.unseen})" if mutant.unseen and not result.is_by_seed else ""
            lines.append(f"| {mutant.name} | {mutant.bug} | {caught}{why} | {seeds} |")
        lines.append("")
    return "\n".join(lines)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command. Return 0 if every defect was found."""
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="a defect or an area; default: all")
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--seeds-max", type=int, help="seeds for each defect; default: from its last result")
    parser.add_argument(
        "--seconds-max", type=float, default=1e9, help="CPU seconds of the simulator for each"
    )
    parser.add_argument("--unmutated", type=int, default=40, help="seeds to run without a defect")
    parser.add_argument("--list", action="store_true")
    parser.add_argument("--document", action="store_true", help="only write docs/planted-bugs.md")
    options = parser.parse_args(arguments)
    say = sys.stdout.write
    names = list(
        dict.fromkeys(
            name
            for given in options.names or MUTANTS
            for name in ([mutant.name for mutant in AREAS[given]] if given in AREAS else [given])
        )
    )
    unknown = [name for name in names if name not in MUTANTS]
    if unknown:
        parser.error(f"unknown: {', '.join(unknown)}: see --list")
    if options.list:
        for area, mutants in AREAS.items():
            for mutant in mutants:
                say(f"{area:<17} {mutant.name:<56} {mutant.bug}\n")
        return 0
    has_scenarios = any((ROOT / SCENARIOS).glob("test_*.py"))
    if options.document:
        current = load_current()
        missing = sorted(MUTANTS.keys() - current.keys())
        if missing:
            say(f"not run yet: {', '.join(missing)}\n")
        (ROOT / "docs" / "planted-bugs.md").write_text(document(current))
        return 0
    chosen = [MUTANTS[name] for name in names if can_plant(MUTANTS[name])]
    if len(chosen) < len(names):
        say(f"{len(names) - len(chosen)} defects are in compiled modules, and run only on the pure core\n")
    workers = Workers()
    try:
        return _run(options, chosen, workers, _load(), has_scenarios)
    finally:
        workers.end()


def _run(
    options: argparse.Namespace,
    mutants: list[Mutant],
    workers: Workers,
    known: dict[str, Result],
    has_scenarios: bool,
) -> int:
    say = sys.stdout.write
    if options.unmutated:
        failures = _check_unmutated(workers, mutants, options.unmutated, options.jobs, has_scenarios)
        if failures:
            say("the unchanged code fails, so no defect was planted:\n")
            say("".join(f"  {failure}\n" for failure in failures))
            return 1
        say(f"without a defect: {options.unmutated} seeds passed\n")
    results: list[Result] = []
    lock = threading.Lock()

    def examine(mutant: Mutant) -> None:
        before = known.get(mutant.name)
        result = _examine(mutant, workers, before, options.seeds_max, options.seconds_max, has_scenarios)
        result.seconds = round(result.seconds, 1)
        result.finding.seconds = round(result.finding.seconds, 1)
        with lock:
            results.append(result)
            known[mutant.name] = result
            _store(known)
            say(_row(result) + "\n")
            if not result.finding.check or result.finding.runs > 100:
                say(f"    {result.finding.message}\n")
            sys.stdout.flush()

    with ThreadPoolExecutor(options.jobs) as pool:
        for future in [pool.submit(examine, mutant) for mutant in mutants]:
            future.result()
    false = _false_catches(workers, results, options.unmutated, options.jobs)
    for result in false:
        say(f"{result.name}: the check also fails without the defect: {result.finding.message}\n")
        del known[result.name]
    if false:
        _store(known)
    return _judge(results, is_complete=len(mutants) == len(MUTANTS)) or bool(false)


def _false_catches(workers: Workers, results: Sequence[Result], unmutated: int, jobs: int) -> list[Result]:
    """Return the results whose seed also fails without the defect."""
    by_run: dict[tuple[int, bool], list[Result]] = {}
    for result in results:
        first, step = MUTANTS[result.name].seeds
        seed = first + step * (result.finding.runs - 1)
        run = (seed, result.stage != "simulator")  # (seed, whether `invariant()` was on)
        if result.is_by_seed and not (run[0] < unmutated and not run[1]):
            by_run.setdefault(run, []).append(result)
    with ThreadPoolExecutor(jobs) as pool:
        findings = pool.map(
            lambda run: workers.run(mutant="", first=run[0], count=1, is_checking=run[1]), by_run
        )
        return [
            result
            for run, finding in zip(by_run, findings, strict=True)
            if finding.check
            for result in by_run[run]
        ]


def _judge(results: list[Result], *, is_complete: bool) -> int:
    say = sys.stdout.write
    kinds = Counter(result.kind for result in results)
    say("\n" + "".join(f"{kind:<17} {kinds[kind]:>3}\n" for kind in KINDS if kinds[kind]))
    idle = sorted(result.name for result in results if not result.hits)
    uncaught = sorted(result.name for result in results if not result.finding.check)
    from_outside = sum(kinds[kind] for kind in FROM_OUTSIDE)
    if idle:
        say(f"the changed code never ran: {', '.join(idle)}\n")
    if uncaught:
        say(f"not found: {', '.join(uncaught)}\n")
    is_too_few = is_complete and from_outside < FROM_OUTSIDE_MIN
    if is_too_few:
        say(f"only {from_outside} found from outside; at least {FROM_OUTSIDE_MIN} are required\n")
    return 1 if idle or uncaught or is_too_few else 0
