"""Run one defect in a process of its own: seeds or tests, until one fails.

    python -m tests.mutants.worker '{"mutant": NAME, "first": 0, "count": 40, "is_checking": false}'
    python -m tests.mutants.worker '{"mutant": NAME, "tests": ["tests/simulation/scenarios/scripts"]}'

An empty name applies no defect. The last line of the output is a `Finding` as JSON.
"""

from __future__ import annotations

import contextlib
import gc
import json
import logging
import resource
import signal
import sys
import traceback
from dataclasses import asdict, dataclass
from pathlib import Path
from time import monotonic, process_time
from typing import Any

from tests.mutants.patching import Hits, apply, switch_off_invariants
from tests.mutants.table import MUTANTS

__all__ = ["Finding", "main"]

SEED_CPU_SECONDS_MAX = 180.0
"""A seed takes a few seconds. Beyond this limit it is in a loop in which virtual time stands still."""

MEMORY_BYTES_MAX = 4 << 30

ROOT = Path(__file__).resolve().parents[2]


class Hang(BaseException):
    """A BaseException, so that no `except Exception` in the code under test catches it."""


@dataclass
class Finding:
    """The result of a worker. `check` is empty if no check failed."""

    check: str = ""
    message: str = ""
    runs: int = 0  # seeds or tests, including the one that failed
    hits: int = 0
    seconds: float = 0.0


def _simulate(finding: Finding, seeds: range, seconds_max: float) -> None:
    from coordlib.testing.simulation.invariants import Violation
    from tests.simulation.campaign.run import simulate

    def expired(*_: object) -> None:
        raise Hang

    signal.signal(signal.SIGPROF, expired)
    began = process_time()  # CPU time: other processes may share the processor
    for seed in seeds:
        if process_time() - began > seconds_max:
            return
        finding.runs += 1
        signal.setitimer(signal.ITIMER_PROF, SEED_CPU_SECONDS_MAX)
        gc.disable()
        try:
            simulate(seed)
        except Violation as violation:
            message = violation.message.replace(f"{ROOT}/", "")  # traces contain absolute paths
            finding.check, finding.message = violation.check, f"seed {seed}: {message}"
            return
        except Hang:
            finding.check, finding.message = "hang", f"seed {seed} does not end"
            return
        except Exception as error:
            where = traceback.extract_tb(error.__traceback__)[-1]
            finding.check = "crash"
            finding.message = f"seed {seed}: {error!r} in {where.name}, line {where.lineno}"
            return
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)
            gc.enable()
            gc.collect()


class _FirstFailure:
    """A pytest plugin that records the first failure."""

    def __init__(self, finding: Finding) -> None:
        self.finding = finding

    def pytest_runtest_logreport(self, report: Any) -> None:
        if report.when == "call":
            self.finding.runs += 1
        if report.failed and not self.finding.check:
            is_scenario = report.nodeid.startswith("tests/simulation/scenarios/scripts")
            self.finding.check = "scenario" if is_scenario else "unit test"
            self.finding.message = report.nodeid


def _test(finding: Finding, tests: list[str], *, may_be_gone: bool) -> None:
    import pytest

    with contextlib.redirect_stdout(sys.stderr):
        code = pytest.main(
            ["-x", "-q", "-p", "no:cacheprovider", "--tb=line", *tests], plugins=[_FirstFailure(finding)]
        )
    if code and not finding.check and not (may_be_gone and code == pytest.ExitCode.USAGE_ERROR):
        raise SystemExit(f"pytest ended with {code!r}")


def main(arguments: dict[str, Any]) -> Finding:
    """Apply the defect and run its seeds or tests. The process keeps the defect, so it must end afterwards."""
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    logging.getLogger("coordlib").addHandler(logging.NullHandler())
    logging.getLogger("coordlib").propagate = bool(arguments.get("tests"))
    tests = arguments.get("tests")
    if not tests:
        import tests.simulation.campaign.run  # import all modules before they are changed

        if not arguments["is_checking"]:
            switch_off_invariants()
    name = arguments["mutant"]
    hits = apply(MUTANTS[name]) if name else Hits()
    finding = Finding()
    began = monotonic()
    if tests:
        _test(finding, tests, may_be_gone=arguments.get("may_be_gone", False))
    else:
        first, step = MUTANTS[name].seeds if name else (0, 1)
        seeds = range(first, sys.maxsize, step)[arguments["first"] :][: arguments["count"]]
        _simulate(finding, seeds, arguments.get("seconds_max", 1e9))
    finding.hits = hits.count
    finding.seconds = monotonic() - began
    return finding


if __name__ == "__main__":
    result = json.dumps(asdict(main(json.loads(sys.argv[1]))))
    sys.stdout.write(result + "\n")
    sys.stdout.flush()
