"""
Crash or freeze each system's servers while a lock is held, and count how often the lock gets a second holder.

Each combination of a system and a fault is a *row*, with its own servers. The rows run concurrently, because a trial
mostly waits, although that slows down restarts. In every fourth trial, the fault follows the acquisition immediately,
and in the others it comes at a random time. A trial counts only if the contender gets the lock in the end.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import sys
import textwrap
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from importlib.metadata import version
from threading import Event, Lock
from time import strftime
from typing import Final

from benchmarks.failover.systems import SYSTEMS, System
from benchmarks.failover.trial import LockUser, Outcome, ServerFault, run_trial
from benchmarks.report import ROOT, markdown
from benchmarks.servers import etcd_problem, peer_versions
from benchmarks.stage import Stage

__all__ = ["PAGE", "fill", "main", "table"]

PAGE: Final = ROOT / "docs/reference/performance.md"
TRIALS: Final = 20
DELAY_SECONDS_MAX: Final = 3.5
"""The latest time of a fault after the acquisition. It covers a whole interval between any client's keep-alives."""
VOID_TRIALS_MAX: Final = 2
"""The number of trials in a row that may be repeated because the contender never acquired the lock."""

_Results = Mapping[tuple[str, ServerFault], Sequence[Outcome | None]]


def _run_row(system: System, fault: ServerFault, trials: int, starting: Lock, stop: Event) -> list[Outcome | None]:
    """Run trials until `trials` of them count or `stop` is set. Set `stop` on an error, which ends the other rows."""
    outcomes: list[Outcome | None] = []
    try:
        with Stage() as stage, closing(system.deploy(stage)) as deployments:
            with starting:  # one row at a time, which also keeps their faults apart
                if stop.is_set():
                    return outcomes
                clients, deployment = stage.workers(LockUser, LockUser), next(deployments)
            while len(outcomes) - outcomes.count(None) < trials and not stop.is_set():
                if number := len(outcomes):
                    deployment = next(deployments)
                delay_seconds = random.uniform(0, DELAY_SECONDS_MAX) if number % 4 else 0
                outcome = run_trial(deployment, fault, clients, f"lock-{number}", delay_seconds=delay_seconds)
                outcomes.append(outcome)
                print(f"{system.title}, {fault.value} after {delay_seconds:.1f} s: {outcome or 'void'}", flush=True)
                if outcomes.count(None) > VOID_TRIALS_MAX:
                    raise RuntimeError("the contender repeatedly failed to acquire the released lock")
    except Exception as error:
        error.add_note(f"in the row: {system.title}, {fault.value}")
        stop.set()
        raise
    return outcomes


def _run(systems: Sequence[System], trials: int) -> _Results:
    rows = [(system, fault) for fault in ServerFault for system in systems if fault in system.faults]
    starting = Lock()
    stop = Event()
    with ThreadPoolExecutor(len(rows)) as pool:
        try:
            futures = {
                (system.title, fault): pool.submit(_run_row, system, fault, trials, starting, stop)
                for system, fault in rows
            }
            return {row: future.result() for row, future in futures.items()}
        finally:
            stop.set()


def _cell(outcomes: Sequence[Outcome | None]) -> str:
    """Describe the trials of one row, as in "3 kept, 17 taken". Outcomes that never occurred are left out."""
    counted = [outcome for outcome in outcomes if outcome is not None]
    kept = sum(outcome.is_kept for outcome in counted)
    taken = sum(outcome.is_taken for outcome in counted)
    counts = {"kept": kept, "given up": len(counted) - kept - taken, "taken": taken}
    parts = [f"{count} {name}" for name, count in counts.items() if count]
    if overlaps := [outcome.overlap_seconds for outcome in counted if outcome.overlap_seconds]:
        parts.append(f"**{len(overlaps)} with two holders** for up to {max(1, round(max(overlaps) * 1000)):,} ms")
    return ", ".join(parts) or "-"


def table(results: _Results) -> str:
    """Return the results as a Markdown table, followed by the number of trials that did not count, if any."""
    titles = dict.fromkeys(title for title, _ in results)
    lines = [[title, *(_cell(results.get((title, fault), ())) for fault in ServerFault)] for title in titles]
    heading = ["", *(fault.value for fault in ServerFault)]
    text = markdown(heading, lines, len(heading))
    notes = [
        f"{outcomes.count(None)} for {title} ({fault.value})"
        for (title, fault), outcomes in results.items()
        if None in outcomes
    ]
    if notes:
        text += "\n\n" + textwrap.fill(f"Repeated because the contender never got the lock: {', '.join(notes)}.", 120)
    return text


def _conditions() -> str:
    cores = len(os.sched_getaffinity(0))
    clients = f"kazoo {version('kazoo')}, redis-py {version('redis')}"
    return f"Measured on {strftime('%Y-%m-%d')}: all processes on {cores} cores, {peer_versions()}, {clients}."


def fill(page: str, text: str) -> str:
    """Return `page` with `text` in place of the experiment's earlier results."""
    start = "<!-- measured: failover -->"
    end = "<!-- end -->"
    before, rest = page.split(start)
    return f"{before}{start}\n\n{text}\n\n{rest[rest.index(end) :]}"


def main() -> int:
    """Run the experiment. Return exit code 1 if a lock of coordlib had two holders."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.failover", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="SYSTEM", help=f"test only these: {', '.join(SYSTEMS)}")
    parser.add_argument("--trials", type=int, default=TRIALS, help="the number of trials in each row")
    parser.add_argument("--publish", action="store_true", help=f"write the table into {PAGE.relative_to(ROOT)}")
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in SYSTEMS]:
        parser.error(f"there is no {unknown[0]!r}: choose from {', '.join(SYSTEMS)}")
    if options.publish and (options.names or options.trials < TRIALS):
        parser.error(f"--publish needs all systems and at least {TRIALS} trials")
    if options.publish and (problem := etcd_problem()):
        parser.error(problem)
    conditions = textwrap.fill(_conditions(), 120) if options.publish else ""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    results = _run([SYSTEMS[name] for name in dict.fromkeys(options.names or SYSTEMS)], options.trials)
    print(f"\n{table(results)}")
    if options.publish:
        PAGE.write_text(fill(PAGE.read_text("utf-8"), f"{table(results)}\n\n{conditions}"), "utf-8")
    ours = [outcome for (title, _), outcomes in results.items() if title == "coordlib" for outcome in outcomes]
    return int(any(outcome and outcome.overlap_seconds for outcome in ours))


if __name__ == "__main__":
    sys.exit(main())
