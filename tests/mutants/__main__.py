"""
Check that the tests detect the planted bugs.

Each bug comes with a test or a simulation that must fail when the bug is planted, and pass otherwise.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from enum import Enum
from functools import cache
from pathlib import Path
from time import monotonic

import coordlib
from tests.mutants.bugs import AREAS, MUTANTS
from tests.mutants.mutant import Mutant, Seeds, sample_of
from tests.mutants.worker import Finding

ROOT = Path(__file__).resolve().parents[2]

SEEDS_MAX = 100
"""If one seed in ten finds a bug, the chance that 100 seeds all miss it is below 1 in 10,000."""


class Verdict(Enum):
    FOUND = "found"
    NOT_FOUND = "NOT FOUND"
    SKIPPED = "SKIPPED"  # the test needs a server that is not installed


def _run(name: str, *checks: str) -> Finding:
    command = [sys.executable, "-m", "tests.mutants.worker", name, *checks]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ChildProcessError(f"the worker exited with status {done.returncode}\n{done.stderr[-4000:]}")
    return Finding(**json.loads(done.stdout.splitlines()[-1]))


@cache
def _failure_without_a_bug(check: str) -> str:
    finding = _run("", check)
    return finding.message or finding.obstacle


def _examine(mutant: Mutant) -> tuple[Verdict, str]:
    """
    Plant a bug and run the check that should detect it.

    Return the verdict, with the check's failure message if the bug was detected, and otherwise with the reason.
    """
    by = mutant.found_by
    checks = [str(by.first + n * by.step) for n in range(SEEDS_MAX)] if isinstance(by, Seeds) else [by]
    try:
        finding = _run(mutant.name, *checks)
        if finding.is_skipped and " is not installed: " in finding.obstacle:
            return Verdict.SKIPPED, finding.obstacle
        if finding.obstacle:
            return Verdict.NOT_FOUND, f"the test did not run: {finding.obstacle}"
        if not finding.hits:
            return Verdict.NOT_FOUND, "the changed code never ran"
        if not finding.check:
            return Verdict.NOT_FOUND, f"{by} passes with the bug"
        if failure := _failure_without_a_bug(finding.check):
            return Verdict.NOT_FOUND, f"the check also fails without the bug: {failure}"
    except ChildProcessError as error:
        return Verdict.NOT_FOUND, str(error)
    return Verdict.FOUND, finding.message


def _report(mutant: Mutant) -> Verdict:
    began = monotonic()
    verdict, message = _examine(mutant)
    sys.stdout.write(f"{mutant.name:<52} {monotonic() - began:5.0f} s  {verdict.value}: {message}\n")
    sys.stdout.flush()
    return verdict


def main() -> int:
    """Plant the selected bugs one at a time, and return exit status 0 if each was detected or skipped."""
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"a bug's name, or an area: {', '.join(AREAS)}")
    parser.add_argument("--sample", type=int, metavar="COUNT", help="plant only this version's sample of COUNT bugs")
    parser.add_argument("--jobs", type=int, default=2)
    options = parser.parse_args()
    if unknown := set(options.names) - MUTANTS.keys() - AREAS.keys():
        parser.error(f"unknown bugs or areas: {', '.join(sorted(unknown))}")
    mutants = [one for name in options.names or AREAS for one in AREAS.get(name) or [MUTANTS[name]]]
    if options.sample:
        mutants = sample_of(mutants, options.sample, coordlib.__version__)
    with ThreadPoolExecutor(options.jobs) as pool:
        verdicts = list(pool.map(_report, mutants))
    sys.stdout.write(f"{verdicts.count(Verdict.FOUND)} of {len(mutants)} bugs were found\n")
    if skipped := verdicts.count(Verdict.SKIPPED):
        sys.stdout.write(f"{skipped} skipped, because a server is not installed\n")
    return 1 if Verdict.NOT_FOUND in verdicts else 0


if __name__ == "__main__":
    sys.exit(main())
