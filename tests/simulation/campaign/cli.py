"""
Simulate many seeds on all cores, and print a summary.

    python -m tests.simulation.campaign --seeds 0-999 [--jobs 2] [--twice 10]
    python -m tests.simulation.campaign --seed 17 [--faults 3,9] [--calm network] [--without locks] [--clients 0]

The first form runs a range of seeds. When a seed fails, the campaign searches for a simpler run that fails in the same
way. It then prints a command of the second form, which reproduces the failure.

`--twice N` checks that the simulation is deterministic. It reruns the first N seeds in new processes with a different
PYTHONHASHSEED, and compares the two traces of each seed.
"""

from __future__ import annotations

import argparse
import faulthandler
import gc
import logging
import multiprocessing
import os
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from concurrent.futures.process import BrokenProcessPool
from dataclasses import asdict
from itertools import islice
from pprint import pformat
from tempfile import TemporaryDirectory
from time import monotonic, process_time
from typing import NamedTuple
from unittest.mock import patch

from coordlib.testing.simulation.faults.kinds import ETCD_KINDS, FAULT_KINDS
from coordlib.testing.simulation.violation import Violation
from tests.simulation.campaign.plan import Plan, Reduction, draw_plan
from tests.simulation.campaign.run import MARKS, Report, simulate
from tests.simulation.campaign.shrink import shrink
from tests.simulation.checks.marks import Marks
from tests.support.linearizability.history import HistoryWriter

__all__ = ["Outcome", "main", "run_seeds"]

logging.getLogger("coordlib").addHandler(logging.NullHandler())  # silence the log messages about simulated faults

MARKS_FROM_SEEDS = 500
"""
A campaign with at least this many seeds, such as that of a release, must reach every situation in `MARKS`.

Whether a smaller one reaches the rare situations is a matter of luck.
"""
UNKNOWN_SHARE_MAX = 0.01
SHRUNK_MAX = 3
LIMIT_SECONDS = 300.0
"""The real time after which a seed is considered to hang. A seed normally takes a few seconds."""
HANGS = "hangs"


class Outcome(NamedTuple):
    seed: int
    report: Report | None
    check: str  # the name of the check that failed, or "" if the seed passed
    message: str
    at_ms: int
    cpu_seconds: float


def _failed_check(plan: Plan) -> str:
    try:
        simulate(plan.seed, plan)
    except Violation as violation:
        return violation.check
    return ""


def _run_one(seed: int) -> Outcome:
    # Garbage collection would take a tenth of the time, and a run creates few reference cycles.
    gc.disable()
    began = process_time()
    try:
        report = simulate(seed)
    except Violation as violation:
        return Outcome(seed, None, violation.check, violation.message, violation.at_ms, process_time() - began)
    finally:
        gc.enable()
        gc.collect()
    return Outcome(seed, report, "", "", 0, process_time() - began)


def _run_with_watchdog(run: Callable[[int], Outcome], seed: int, reports: str, limit_seconds: float) -> Outcome:
    """Run a seed. If it exceeds the time limit, dump the stack to a file in `reports` and exit the process."""
    path = os.path.join(reports, str(seed))
    with open(path, "w") as report:
        faulthandler.dump_traceback_later(limit_seconds, exit=True, file=report)
        try:
            return run(seed)
        finally:
            faulthandler.cancel_dump_traceback_later()
            os.unlink(path)


def _hung_seeds(reports: str) -> list[Outcome]:
    """Return an outcome for each seed that has left a stack dump in `reports`, and empty that directory."""
    found = []
    for name in sorted(os.listdir(reports), key=int):
        path = os.path.join(reports, name)
        with open(path) as report:
            stack = report.read()
        os.unlink(path)
        if stack:
            found.append(Outcome(int(name), None, HANGS, f"the seed timed out with this stack:\n{stack}", 0, 0.0))
    return found


def _run_all(run: Callable[[int], Outcome], seeds: Sequence[int], jobs: int, limit_seconds: float) -> Iterator[Outcome]:
    # A seed that hangs breaks the whole pool, so the other unfinished seeds run again in a new pool.
    left = dict.fromkeys(seeds)
    with TemporaryDirectory() as reports:
        while left:
            running: set[Future[Outcome]] = set()
            try:
                with ProcessPoolExecutor(jobs, mp_context=multiprocessing.get_context("spawn")) as pool:
                    waiting = iter(list(left))
                    while True:
                        for seed in islice(waiting, 2 * jobs - len(running)):
                            running.add(pool.submit(_run_with_watchdog, run, seed, reports, limit_seconds))
                        if not running:
                            break
                        done, running = wait(running, return_when=FIRST_COMPLETED)
                        for outcome in [future.result() for future in done if future.exception() is None]:
                            del left[outcome.seed]
                            yield outcome
                        for future in done:
                            future.result()
            except BrokenProcessPool:
                hung = _hung_seeds(reports)
                if not hung:
                    raise  # the pool broke for another reason
                for outcome in hung:
                    del left[outcome.seed]
                    yield outcome


def run_seeds(
    seeds: Sequence[int],
    *,
    jobs: int,
    hash_seed: str | None = None,
    run: Callable[[int], Outcome] = _run_one,
    limit_seconds: float = LIMIT_SECONDS,
) -> Iterator[Outcome]:
    """
    Simulate seeds in `jobs` processes, and yield their outcomes as they arrive.

    Args:
        hash_seed: The PYTHONHASHSEED of the worker processes.
        run: The function that runs one seed. The worker processes must be able to import it.
        limit_seconds: The real time after which a seed fails with a stack dump. This catches endless loops in which no
            virtual time passes, so it must be far longer than a normal seed takes, even on a slow machine.
    """
    with patch.dict(os.environ, {} if hash_seed is None else {"PYTHONHASHSEED": hash_seed}):
        yield from _run_all(run, seeds, jobs, limit_seconds)


class _Totals:
    """Statistics accumulated over all seeds of a campaign."""

    def __init__(self) -> None:
        self.marks = Marks(MARKS)
        self.faults: Counter[str] = Counter()
        self.traces: dict[int, str] = {}
        self.failed: list[Outcome] = []
        self.short: list[str] = []
        self.operations = self.leader_changes = self.simulated_ms = 0
        self.keys = self.unknown = 0
        self.cpu_seconds = 0.0
        self.count = 0

    def add(self, outcome: Outcome) -> None:
        self.count += 1
        self.cpu_seconds += outcome.cpu_seconds
        report = outcome.report
        if report is None:
            self.failed.append(outcome)
            self.simulated_ms += outcome.at_ms
            return
        self.simulated_ms += report.simulated_ms
        self.operations += report.operations
        self.leader_changes += report.leader_changes
        self.faults.update(report.faults)
        self.marks.counts.update(report.marks)
        self.keys += report.checked_keys
        self.unknown += report.unknown_keys
        self.traces[outcome.seed] = report.trace
        if report.shortfall:
            self.short.append(f"seed {outcome.seed}: {report.shortfall}")

    def show(self) -> None:
        hours = self.simulated_ms / 3_600_000
        core_hours = self.cpu_seconds / 3600
        print(
            f"{self.count} seeds, {hours:.2f} simulated hours in {core_hours:.3f} core hours: "
            f"{hours / max(core_hours, 1e-9):.1f} : 1"
        )
        print(
            f"{self.operations} operations, {self.faults.total()} faults, {self.leader_changes} leader changes; "
            f"{self.keys} histories checked, {self.unknown} without a verdict"
        )
        print("faults:     " + ", ".join(f"{name} {count}" for name, count in sorted(self.faults.items())))
        print("situations: " + ", ".join(f"{name} {count}" for name, count in sorted(self.marks.counts.items())))


def _show_failure(outcome: Outcome, *, should_shrink: bool) -> None:
    print(f"\nseed {outcome.seed} at {outcome.at_ms} ms: {outcome.check}: {outcome.message}")
    arguments = f"--seed {outcome.seed}"
    if should_shrink:
        plan = draw_plan(outcome.seed)
        reduction, runs = shrink(plan, outcome.check, _failed_check)
        print(f"reduced in {runs} runs to {len(reduction.faults or ())} of {len(plan.faults)} faults; to repeat it:")
        arguments += " " + reduction.arguments()
    print(f"    python -m tests.simulation.campaign {arguments}", flush=True)


def _run_campaign(options: argparse.Namespace) -> int:
    first, _, last = options.seeds.partition("-")
    seeds = range(int(first), int(last) + 1) if last else range(int(first))
    total = _Totals()
    shown = monotonic()
    is_good = True
    for outcome in run_seeds(seeds, jobs=options.jobs, limit_seconds=options.hang_seconds):
        total.add(outcome)
        if outcome.check:
            # Do not shrink a seed that hangs: each attempt would hang, too.
            should_shrink = len(total.failed) <= SHRUNK_MAX and outcome.check != HANGS
            _show_failure(outcome, should_shrink=should_shrink)
        if monotonic() - shown > 30:
            shown = monotonic()
            print(f"... {total.count} of {len(seeds)} seeds, {len(total.failed)} failed", flush=True)
    total.show()
    if options.twice:
        again = list(seeds)[: options.twice]
        differing = [
            outcome.seed
            for outcome in run_seeds(again, jobs=options.jobs, hash_seed="4711", limit_seconds=options.hang_seconds)
            if (outcome.report.trace if outcome.report else "") != total.traces.get(outcome.seed, "")
        ]
        print(f"{len(again)} seeds run again in other processes with another PYTHONHASHSEED: {len(differing)} differ")
        if differing:
            print(f"these seeds gave different runs: {sorted(differing)}")
            is_good = False
    for short in total.short:
        print(f"too quiet: {short}")
    if total.unknown > UNKNOWN_SHARE_MAX * max(1, total.keys):
        print(f"{total.unknown} of {total.keys} histories got no verdict: more than one in a hundred")
        is_good = False
    missing = total.marks.missing()
    if len(seeds) >= MARKS_FROM_SEEDS:
        unapplied = sorted({*FAULT_KINDS, *ETCD_KINDS} - total.faults.keys())
        if unapplied:
            print(f"never had an effect: {', '.join(unapplied)}")
            is_good = False
        for name in missing:
            print(f"never occurred: {name} ({MARKS[name]})")
        if missing:
            print("to reach a new situation or command, extend a workload in tests/simulation/campaign/workloads/")
        is_good = is_good and not missing
    if total.failed:
        print(f"{len(total.failed)} seeds failed: {sorted(outcome.seed for outcome in total.failed)}")
    return 0 if is_good and not total.failed and not total.short else 1


def _parse_numbers(text: str) -> tuple[int, ...]:
    return () if text == "none" else tuple(int(part) for part in text.split(","))


def _parse_names(text: str) -> tuple[str, ...]:
    return tuple(part for part in text.split(",") if part)


def _run_single_seed(options: argparse.Namespace) -> int:
    plan = draw_plan(options.seed)
    reduction = Reduction(options.faults, options.calm, options.without, options.clients)
    plan = reduction.apply(plan)
    print(pformat(asdict(plan), sort_dicts=False, width=160), flush=True)
    history = HistoryWriter()
    faulthandler.dump_traceback_later(options.hang_seconds, exit=True, file=2)
    try:
        report = simulate(options.seed, plan, history=history)
    except Violation as violation:
        print(f"\nat {violation.at_ms} ms: {violation}")
        return 1
    finally:
        faulthandler.cancel_dump_traceback_later()
        if options.history:
            history.dump(options.history)
    print(pformat(asdict(report), sort_dicts=False, width=160))
    return 0


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.campaign", description=__doc__.split("\n\n")[0])
    parser.add_argument("--seeds", default="100", help="N for the first N seeds, or A-B for an inclusive range")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="number of processes")
    parser.add_argument("--twice", type=int, default=0, help="run the first N seeds again, and compare the traces")
    parser.add_argument(
        "--hang-seconds", type=float, default=LIMIT_SECONDS, help="real time after which a seed is considered to hang"
    )
    parser.add_argument("--seed", type=int, help="run one seed, and print its plan")
    parser.add_argument(
        "--faults", type=_parse_numbers, help="comma-separated indexes of the faults to keep, or 'none'"
    )
    parser.add_argument(
        "--calm", type=_parse_names, default=(), help="reset any of settings,forming,network,disk,clock to defaults"
    )
    parser.add_argument(
        "--without", type=_parse_names, default=(), help="comma-separated names of services to leave out"
    )
    parser.add_argument("--history", help="write the history of all operations to this file")
    parser.add_argument("--clients", type=int, help="override the plan's number of clients")
    options = parser.parse_args(arguments)
    return _run_campaign(options) if options.seed is None else _run_single_seed(options)
