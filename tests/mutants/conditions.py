"""
A pytest plugin that checks whether every condition in a module is tested. See docs/internals/testing.md.

A *mutant* is a small change to one condition: it forces the condition to be true or false, or drops one operand of
`and` or `or`. A mutant *survives* if the tests still pass. In that case, either a test is missing or the condition is
unnecessary.

The modules are compiled only once, with a probe around each condition. The tests first run without mutants, to find out
which mutants could affect each test. Then, for each mutant, a forked child runs the affected tests until one fails.
"""

from __future__ import annotations

import ast
import gc
import os
import pickle
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from typing import Any

import hypothesis
import pytest
from _pytest.assertion.rewrite import AssertionRewritingHook
from _pytest.runner import runtestprotocol

Report = Callable[[object], None]
Mutant = tuple[str, bool]  # the location and text of a condition, and the value that it is forced to

mutants: list[Mutant] = []
affecting: set[Mutant] = set()  # the mutants that would have changed a value in the current test
active: dict[str, bool] = {}


def probe(place: str, value: object) -> object:
    truth = bool(value)
    affecting.add((place, not truth))
    return value if active.get(place, truth) == truth else not truth


def with_probes(path: str) -> CodeType:
    """
    Compile a module so that each of its conditions can be observed and overridden at run time.

    Each condition is wrapped in a call to `_probe`. The module's possible mutants are added to `mutants`.
    """

    def wrap(node: ast.expr, *values: bool) -> ast.expr:
        if isinstance(node, ast.Constant) or (text := ast.unparse(node)) == "TYPE_CHECKING":
            return node
        place = f"{path}:{node.lineno}:{node.col_offset} {text}"
        mutants.extend((place, value) for value in values)
        return ast.Call(ast.Name("_probe", ast.Load()), [ast.Constant(place), node], [])

    tree = ast.parse(Path(path).read_text())
    for node in sorted(ast.walk(tree), key=lambda node: getattr(node, "lineno", 0)):
        if isinstance(node, ast.If | ast.While | ast.IfExp):
            node.test = wrap(node.test, True, False)
        elif isinstance(node, ast.comprehension):
            node.ifs = [wrap(test, True, False) for test in node.ifs]
        elif isinstance(node, ast.BoolOp):
            node.values = [wrap(operand, isinstance(node.op, ast.And)) for operand in node.values]
    return compile(ast.fix_missing_locations(tree), os.path.abspath(path), "exec", dont_inherit=True)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--mutate", action="append", help="the path of a module to mutate; may be repeated")
    parser.addoption("--only", type=Path, help="the output of an earlier run: try only its survivors")
    parser.addoption("--seconds", type=float, default=5.0, help="the time budget for the tests of one mutant")


def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Install the instrumented modules. pytest calls this hook before coordlib is imported."""
    codes = {os.path.abspath(path): with_probes(path) for path in early_config.known_args_namespace.mutate}
    patch, load = pytest.MonkeyPatch(), SourceFileLoader.get_code
    patch.setattr(SourceFileLoader, "get_code", lambda self, name: codes.get(self.path) or load(self, name))
    # Disable assertion rewriting, which applies to coordlib as a pytest plugin and would bypass the patched loader.
    sys.meta_path[:] = [finder for finder in sys.meta_path if not isinstance(finder, AssertionRewritingHook)]
    patch.setattr("builtins._probe", probe, raising=False)
    # Skip shrinking, which is slow and does not change whether a test fails.
    hypothesis.settings.register_profile("mutants", phases=["explicit", "generate"])
    hypothesis.settings.load_profile("mutants")


def in_child(work: Callable[[Report], None]) -> list[Any]:
    """Run `work` in a forked child, and return everything that it reported before it exited or was killed."""
    with tempfile.TemporaryFile(buffering=0) as file:
        if not (pid := os.fork()):
            try:
                work(partial(pickle.dump, file=file))
            finally:
                os._exit(0)
        os.waitpid(pid, 0)
        size, results = file.tell(), []
        file.seek(0)
        while file.tell() < size:
            results.append(pickle.load(file))
        return results


def passes(item: pytest.Item) -> bool:
    return not any(report.failed for report in runtestprotocol(item, log=False))


def trace(items: list[pytest.Item], report: Report) -> None:
    for number, item in enumerate(items):
        affecting.clear()
        start, start_cpu = time.monotonic(), time.process_time()
        if passes(item):
            report((number, time.process_time() - start_cpu, time.monotonic() - start, affecting))


def run_with_mutant(mutant: Mutant, tests: list[tuple[pytest.Item, float, float]], report: Report) -> None:
    """
    Activate the mutant, and run the tests until one fails or takes far longer than usual.

    Call `report` with each test's id before that test starts, so that the last id tells the parent process which test
    failed. If all tests pass, finish by calling `report(None)`.
    """
    active.update([mutant])
    for item, cpu_s, real_s in tests:
        report(item.nodeid)
        signal.setitimer(signal.ITIMER_PROF, 0.5 + 4 * cpu_s)
        signal.setitimer(signal.ITIMER_REAL, 5 + 5 * real_s)
        item.repr_failure = lambda *_, **__: os._exit(0)  # type: ignore[method-assign]  # skips the slow traceback
        if not passes(item):
            return
    report(None)


def pytest_runtestloop(session: pytest.Session) -> bool:
    options, items, say = session.config.option, session.items, partial(print, flush=True)
    gc.freeze()  # otherwise each child copies all memory
    traces = in_child(partial(trace, items))
    for number in set(range(len(items))) - {number for number, *_ in traces}:
        say("skipped because it fails without a mutant:", items[number].nodeid)
    if not any(seen for *_, seen in traces):
        raise pytest.UsageError("these tests reach no condition of the modules to mutate")
    kills: Counter[str] = Counter()
    for mutant in mutants:
        text = f"{mutant[0]} -> {mutant[1]}"
        if options.only and f" tests: {text}\n" not in options.only.read_text():
            continue
        tests = [(items[number], cpu_s, real_s) for number, cpu_s, real_s, seen in traces if mutant in seen]
        # Prefer tests that are fast or have already killed other mutants.
        tests.sort(key=lambda test: (test[2] + 0.005) / (1 + kills[test[0].nodeid]))
        spent = 0.0
        chosen = [test for test in tests if (spent := spent + test[2]) <= options.seconds] or tests[:1]
        killer = in_child(partial(run_with_mutant, mutant, chosen))[-1] if chosen else None
        kills[killer or ""] += 1
        say(f"killed by {killer}:" if killer else f"survived {len(chosen)} of {len(tests)} tests:", text)
    return True
