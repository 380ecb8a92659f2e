"""
Check that the tests detect the planted bugs.

Each bug comes with a test or a simulation that must fail when the bug is planted, and pass otherwise.
"""

from __future__ import annotations

import argparse
import json
import random
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from time import monotonic

from tests.mutants.bugs import AREAS, MUTANTS
from tests.mutants.mutant import Mutant, Seeds
from tests.mutants.worker import Finding

ROOT = Path(__file__).resolve().parents[2]

SEEDS_MAX = 100
"""If one seed in ten finds a bug, the chance that 100 seeds all miss it is below 1 in 10,000."""


def _run(name: str, *checks: str) -> Finding:
    command = [sys.executable, "-m", "tests.mutants.worker", name, *checks]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ChildProcessError(f"the worker exited with status {done.returncode}\n{done.stderr[-4000:]}")
    return Finding(**json.loads(done.stdout.splitlines()[-1]))


@cache
def _fails_without_a_bug(check: str) -> bool:
    return bool(_run("", check).check)


def _examine(mutant: Mutant) -> tuple[bool, str]:
    """
    Plant a bug and run the check that should detect it.

    Return True and the check's failure message if the bug was detected. Otherwise return False and the reason.
    """
    by = mutant.found_by
    checks = [str(by.first + n * by.step) for n in range(SEEDS_MAX)] if isinstance(by, Seeds) else [by]
    try:
        finding = _run(mutant.name, *checks)
        if not finding.hits:
            return False, "the changed code never ran"
        if not finding.check:
            return False, f"{by} passes with the bug"
        if _fails_without_a_bug(finding.check):
            return False, f"the check also fails without the bug: {finding.message}"
    except ChildProcessError as error:
        return False, str(error)
    return True, finding.message


def _report(mutant: Mutant) -> bool:
    began = monotonic()
    is_found, message = _examine(mutant)
    verdict = "found" if is_found else "NOT FOUND"
    sys.stdout.write(f"{mutant.name:<52} {monotonic() - began:5.0f} s  {verdict}: {message}\n")
    sys.stdout.flush()
    return is_found


def main() -> int:
    """Plant the selected bugs one at a time, and return exit status 0 if all of them were detected."""
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"a bug's name, or an area: {', '.join(AREAS)}")
    parser.add_argument("--sample", type=int, metavar="COUNT", help="plant a random sample of COUNT bugs")
    parser.add_argument("--key", help="the seed for --sample, such as a commit hash (default: random)")
    parser.add_argument("--jobs", type=int, default=2)
    options = parser.parse_args()
    if unknown := set(options.names) - MUTANTS.keys() - AREAS.keys():
        parser.error(f"unknown bugs or areas: {', '.join(sorted(unknown))}")
    mutants = [one for name in options.names or AREAS for one in AREAS.get(name) or [MUTANTS[name]]]
    if options.sample:
        mutants = random.Random(options.key).sample(mutants, min(options.sample, len(mutants)))
    with ThreadPoolExecutor(options.jobs) as pool:
        found = sum(pool.map(_report, mutants))
    sys.stdout.write(f"{found} of {len(mutants)} bugs were found\n")
    return 0 if found == len(mutants) else 1


if __name__ == "__main__":
    sys.exit(main())
