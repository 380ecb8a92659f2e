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
from pathlib import Path
from time import monotonic, strftime
from typing import Final

from benchmarks.measurements import MEASUREMENTS
from benchmarks.report import PAGES, RECORD, ROOT, Report, heading
from benchmarks.servers import peer_versions
from coordlib.errors import CoordError

ROUNDS: Final = 7
"""The number of rounds. If both sides are equally fast, one of them wins every round by chance in only 1 of 64 runs."""

PUBLISHED_RUNS: Final = 3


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


def _conditions() -> str:
    cores = len(os.sched_getaffinity(0))
    python = f"{platform.python_version()} ({platform.python_compiler()}, {_python_build()})"
    return f"Measured on {strftime('%Y-%m-%d')}: all processes on {cores} cores, Python {python}, {peer_versions()}."


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"measure only these: {', '.join(MEASUREMENTS)}")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--quick", action="store_true", help="run one short round with few clients; the figures are not reliable"
    )
    mode.add_argument(
        "--publish",
        action="store_true",
        help=f"run {PUBLISHED_RUNS} times, and write the figures into {', '.join(PAGES)}",
    )
    parser.add_argument(
        "--dir", default="/var/tmp", help="the directory for the servers' files, on the disk to measure"
    )
    parser.add_argument(
        "--out", type=Path, default=ROOT / "build", help="the directory for the plot and the raw results"
    )
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in MEASUREMENTS]:
        parser.error(f"there is no {unknown[0]!r}: choose from {', '.join(MEASUREMENTS)}")
    return options


def _run(report: Report, options: argparse.Namespace) -> list[str]:
    """Run each measurement once, print its rows and add them to `report`. Return the names of those that failed."""
    failed = []
    peer = ""
    # The control row comes first, because the verdicts of the others depend on its noise.
    for name in dict.fromkeys(["control", *(options.names or MEASUREMENTS)]):
        measurement = MEASUREMENTS[name]
        if peer != (peer := measurement.peer):
            print(f"\n{heading(peer)}", flush=True)
        try:
            report.rounds |= measurement.run(1 if options.quick else ROUNDS, is_quick=options.quick)
        except (CoordError, OSError, RuntimeError, subprocess.SubprocessError) as error:
            print(f"{name} failed: {error}", flush=True)
            failed.append(name)
            continue
        print(*report.rows([name]), sep="\n", flush=True)
        report.write(options.out / "bench.json")
    return failed


def main() -> int:
    """Run the benchmark. If a measurement fails, run the others anyway and return exit code 1."""
    options = _options()
    began = monotonic()
    conditions = _conditions()
    tempfile.tempdir = options.dir
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    print(conditions, flush=True)
    reports = [Report(conditions) for _ in range(PUBLISHED_RUNS if options.publish else 1)]
    failed = [name for report in reports for name in _run(report, options)]
    if options.publish:
        Report.summarising(reports).publish()
        if missing := Report.read(RECORD).missing():
            print(f"\nThe tables now lack these, which were not measured under today's conditions: {' '.join(missing)}")
    print("\nThe spread is the range of the rounds' ratios. A row is a tie if its spread includes 1, or if its")
    print("sides differ less than those of the first row did in any round.")
    print(f"Took {monotonic() - began:.0f} s. The plot is {os.path.relpath(options.out / 'bench.svg')}")
    if failed:
        print(f"Failed: {' '.join(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
