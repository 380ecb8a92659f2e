"""Compare a coordlib client with a peer that does the same work. Requires etcd, PostgreSQL, Redis and ZooKeeper."""

from __future__ import annotations

import argparse
import os
import platform
import signal
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from pathlib import Path
from time import monotonic, strftime
from typing import Final

from benchmarks.measurements import MEASUREMENTS, Measurement
from benchmarks.model import STANDARD, Model, ModelError
from benchmarks.report import PAGES, README_NAMES, RECORD, ROOT, Record, Report, heading, write_plot
from benchmarks.servers import etcd_problem, peer_versions
from coordlib.errors import CoordError

ROUNDS: Final = 7
"""The number of rounds. If both sides are equally fast, one of them wins every round by chance in only 1 of 64 runs."""

PUBLISHED_RUNS: Final = 3

GROUPS: Final = {
    "readme": README_NAMES,
    "modelled": [name for name, measurement in MEASUREMENTS.items() if measurement.model],
}
"""The names that stand for several measurements."""


def _python_build() -> str:
    """
    Describe how this interpreter was built.

    This matters because an unoptimised one slows coordlib down more than it does etcd.
    """
    arguments = sysconfig.get_config_var("CONFIG_ARGS") or ""
    if options := [option for option in ("--enable-optimizations", "--with-lto") if option in arguments]:
        return f"configured with {' '.join(options)}"
    if "deb_system" in sysconfig.get_scheme_names():
        return "the Debian package, built with PGO and LTO"  # it reports the options of its shared library instead
    return "not optimised: configured without --enable-optimizations"


def _conditions(runs: int, rounds: int) -> str:
    cores = len(os.sched_getaffinity(0))
    python = f"{platform.python_version()} ({platform.python_compiler()}, {_python_build()})"
    effort = f"{runs} {'run' if runs == 1 else 'runs'} of {rounds} {'round' if rounds == 1 else 'rounds'}"
    date = strftime("%Y-%m-%d")
    return f"Measured on {date} in {effort}: all processes on {cores} cores, Python {python}, {peer_versions()}."


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    names = [*MEASUREMENTS, *GROUPS]
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"measure only these: {', '.join(names)}")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--quick", action="store_true", help="run one short round with few clients; the figures are not reliable"
    )
    mode.add_argument("--publish", action="store_true", help=f"write the figures into {', '.join(PAGES)}")
    parser.add_argument(
        "--runs",
        type=int,
        help=f"the number of runs, each with new servers (default: 1, or {PUBLISHED_RUNS} to publish)",
    )
    parser.add_argument(
        "--rounds", type=int, default=ROUNDS, help=f"the odd number of rounds in a run (default: {ROUNDS})"
    )
    model = parser.add_argument_group(
        "model", f"Either option models both the network and the disk, which needs root. The defaults are {STANDARD}."
    )
    model.add_argument("--round-trip-ms", type=float, metavar="MS", help="the round-trip time of every connection")
    model.add_argument("--sync-ms", type=float, metavar="MS", help="the time of every fsync and fdatasync")
    parser.add_argument(
        "--dir", default="/var/tmp", help="the directory for the servers' files, on the disk to measure"
    )
    parser.add_argument(
        "--out", type=Path, default=ROOT / "build", help="the directory for the plot and the raw results"
    )
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in names]:
        parser.error(f"there is no {unknown[0]!r}: choose from {', '.join(names)}")
    delays = {name: value for name in ("round_trip_ms", "sync_ms") if (value := getattr(options, name)) is not None}
    options.model = replace(STANDARD, **delays) if delays else None
    if options.runs is None:
        options.runs = PUBLISHED_RUNS if options.publish else 1
    if options.quick:
        options.rounds = 1
    if min(options.runs, options.rounds, *delays.values()) <= 0:
        parser.error("delays and the numbers of runs and rounds must be positive")
    if options.rounds % 2 == 0:
        parser.error("the number of rounds must be odd, so that one of them has the median ratio")
    if options.publish and options.model:
        parser.error("the published rows have their own models, so --publish takes no delays")
    if options.publish and (problem := etcd_problem()):
        parser.error(problem)
    return options


def _choose(names: Sequence[str], model: Model | None) -> dict[str, Measurement]:
    """Return the named measurements, or all of them, by name. If there is a model, it replaces their own."""
    chosen: dict[str, Measurement] = {}
    # The control row comes first, because the verdicts of the others depend on its noise.
    chosen["control"] = MEASUREMENTS["control"]
    for name in (member for each in names or MEASUREMENTS for member in GROUPS.get(each, [each])):
        measurement = MEASUREMENTS[name].under(model) if model and name != "control" else MEASUREMENTS[name]
        if all(measurement.keys != other.keys for other in chosen.values()):
            chosen[name] = measurement
    return chosen


def _run(report: Report, measurements: Mapping[str, Measurement], options: argparse.Namespace) -> list[str]:
    """Run each measurement once, print its rows and add them to `report`. Return the names of those that failed."""
    failed = []
    header = ""
    for name, measurement in measurements.items():
        if header != heading(measurement):
            header = heading(measurement)
            print(f"\n{header}", flush=True)
        try:
            results = measurement.run(options.rounds, is_quick=options.quick)
        except (CoordError, OSError, RuntimeError, subprocess.SubprocessError) as error:
            print(f"{name} failed: {error}", flush=True)
            failed.append(name)
            continue
        report.rounds |= results.rounds
        print(*report.rows([measurement]), sep="\n", flush=True)
        if results.delays:
            report.delays |= dict.fromkeys(results.rounds, results.delays)
            before, after = results.delays
            print(f"  measured before: {before}; after: {after}", flush=True)
        Record([report]).write(options.out / "bench.json")
    return failed


def main() -> int:
    """Run the benchmark. If a measurement fails, run the others anyway and return exit code 1."""
    options = _options()
    began = monotonic()
    measurements = _choose(options.names, options.model)
    conditions = _conditions(options.runs, options.rounds)
    tempfile.tempdir = options.dir
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    if options.model or (options.publish and any(each.model for each in measurements.values())):
        try:
            (options.model or STANDARD).call(os.getpid)  # fail now rather than after the other rows
        except ModelError as error:
            print(f"Nothing was measured: {error}", file=sys.stderr)
            return 1
    print(conditions, flush=True)
    reports = [Report(conditions) for _ in range(options.runs)]
    failed = [name for report in reports for name in _run(report, measurements, options)]
    result = reports[0]
    if options.runs > 1:
        result = Report.summarising(reports)
        print(f"\nThe medians of the {options.runs} runs, each of which now counts as one round:")
        for header, group in groupby(measurements.values(), heading):
            print(f"\n{header}", *result.rows(group), sep="\n")
    Record([result]).write(options.out / "bench.json")
    write_plot(result.rows(measurements.values()), options.out / "bench.svg")
    if options.publish:
        Record.read(RECORD).updated(Report.summarising(reports)).publish()
    print("\nThe spread is the range of the rounds' ratios. A row is a tie if its spread includes 1, or if its")
    print("sides differ less than those of the first row did in any round.")
    print(f"Took {monotonic() - began:.0f} s. The plot is {os.path.relpath(options.out / 'bench.svg')}")
    if failed:
        print(f"Failed{', so their published rows are unchanged' if options.publish else ''}: {' '.join(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
