"""Measure coordlib beside etcd, ZooKeeper, Redis and PySyncObj. A complete run also updates the README and docs/."""

from __future__ import annotations

import argparse
import json
import signal
import sys
import sysconfig
import tempfile
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from time import monotonic, sleep, strftime
from typing import Any, Final

from benchmarks.figures import machine
from benchmarks.peers.report import ABSOLUTE_GOALS, PAGES, RATIO_GOALS, Report
from benchmarks.peers.rows import ROWS, Measurement
from benchmarks.peers.systems import SYSTEMS, Running, System
from tests.fleet import ROOT

GOAL_SYSTEMS: Final = ["coordlib", "client", "etcd"]
GOAL_ROWS: Final = [*(row for _, row, _ in RATIO_GOALS), *ABSOLUTE_GOALS]
GOAL_TURNS: Final = 2
"""The systems measure these rows so often again, in turns: the speed of a machine drifts."""


def _busy_percent() -> int:
    """Return how much of the machine other programs use."""

    def ticks() -> list[int]:
        return [int(word) for word in Path("/proc/stat").read_text().split()[1:9]]

    before = ticks()
    sleep(0.5)
    spent = [now - then for now, then in zip(ticks(), before, strict=True)]
    return round(100 - 100 * spent[3] / sum(spent))


def _machine() -> dict[str, Any]:
    # Debian builds with PGO without this option of `configure`.
    has_pgo = "--enable-optimizations" in sysconfig.get_config_var("CONFIG_ARGS")
    is_debian = sys.base_prefix == "/usr" and Path("/etc/debian_version").exists()
    return {
        **machine(),
        "build": "Debian's build with PGO"
        if is_debian
        else "built with PGO"
        if has_pgo
        else "built without PGO",
        "core": "pure Python",
        "busy_percent": _busy_percent(),
    }


def measure(
    system: System, rows: Sequence[str], directory: str, **effort: Any
) -> dict[str, list[float] | None]:
    """Return the rounds of each row. If the system fails or hangs in a row, that has None, and the system starts anew."""
    results: dict[str, list[float] | None] = {}
    while due := [row for row in ROWS if row in rows and row not in results]:
        with (
            tempfile.TemporaryDirectory(prefix="coordlib-peers-", dir=directory) as scratch,
            closing(Running(system, scratch)) as running,
        ):
            for number in range(system.servers):
                running.start(number)
            measurement = Measurement(running, **effort)
            measurement.warm_up()
            for row in due:
                try:
                    results[row] = [float(f"{one:.4g}") for one in getattr(measurement, row)()]
                except RuntimeError as error:
                    print(f"the row {row!r} failed. {error}")
                    results[row] = None
                    break
    return results


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers", description=__doc__)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--quick", action="store_true", help="one short round: only a rough impression")
    parser.add_argument(
        "--dir", default="/var/tmp", help="directory for the logs; decides which disk is measured"
    )
    parser.add_argument("--json", type=Path, help="also write the results to this file")
    parser.add_argument("--goals", type=Path, metavar="PLOT", help="only the goals against etcd, with a plot")
    options = parser.parse_args()
    if options.goals:
        options.systems, options.rows = GOAL_SYSTEMS, GOAL_ROWS
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    effort = {"rounds": 1, "seconds": 0.25} if options.quick else {"rounds": 3, "seconds": 0.4}
    results: dict[str, Any] = {"date": strftime("%Y-%m-%d"), "machine": _machine(), **effort, "systems": {}}
    for name in options.systems:
        system, began = SYSTEMS[name], monotonic()
        print(f"{system.title}: ", end="", flush=True)
        if (versions := system.versions()) is None:
            print(f"not installed. On Debian: apt-get install {system.debian_package}")
            continue
        try:
            rows = measure(system, options.rows, options.dir, **effort)
        except RuntimeError as error:
            print(f"did not start. {error}")
            continue
        results["systems"][name] = {"versions": versions, "rows": rows}
        print(f"measured in {monotonic() - began:.0f} s")
    has_goals = set(GOAL_SYSTEMS) <= results["systems"].keys() and set(GOAL_ROWS) <= set(options.rows)
    for name in GOAL_SYSTEMS * GOAL_TURNS if has_goals and not options.quick else ():
        known = results["systems"][name]["rows"]
        for row, more in measure(SYSTEMS[name], GOAL_ROWS, options.dir, **effort).items():
            known[row] = None if more is None or known[row] is None else known[row] + more
    report = Report(results)
    print(
        "",
        report.table(),
        "Where the others win:",
        report.wins(),
        report.goals(),
        report.machine(),
        sep="\n\n",
    )
    if options.json:
        options.json.write_text(json.dumps(results, indent=1) + "\n")
    if list(results["systems"]) == list(SYSTEMS) and options.rows == list(ROWS) and not options.quick:
        report.publish(ROOT)
        print(f"\nUpdated {', '.join(PAGES)} and docs/assets.")
    elif options.goals and has_goals:
        report.save(report.plot_goals, options.goals)
        print(f"\nThe plot is {options.goals}")
    else:
        print("\nThe run was not complete, so the documentation keeps its figures.")
    return 0 if list(results["systems"]) == options.systems else 1


if __name__ == "__main__":
    sys.exit(main())
