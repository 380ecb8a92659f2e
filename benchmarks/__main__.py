"""Compare a coordlib client with a peer that does the same work. Requires etcd, PostgreSQL, Redis and ZooKeeper."""

from __future__ import annotations

import argparse
import os
import platform
import re
import signal
import subprocess
import sys
import sysconfig
import tempfile
from dataclasses import replace
from pathlib import Path
from time import monotonic, strftime
from typing import Final

import psutil

from benchmarks.measurements import Section
from benchmarks.model import STANDARD, ModelError
from benchmarks.report import CONTROL, HEADING, PAGES, ROOT, Record
from benchmarks.sections import SECTIONS
from benchmarks.servers import etcd_problem, peer_versions
from coordlib.errors import CoordError

ROUNDS: Final = 5
"""The number of rounds. If both sides are equally fast, one of them wins every round by chance in 1 of 16 runs."""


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


def _conditions(rounds: int) -> str:
    processor = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    cores = f"{len(os.sched_getaffinity(0))} cores ({processor[1] if processor else platform.machine()})"
    memory = f"{psutil.virtual_memory().total / 2**30:.0f} GiB of memory"
    python = f"{platform.python_version()} ({platform.python_compiler()}, {_python_build()})"
    return (
        f"Measured on {strftime('%Y-%m-%d')} in one run of {rounds} {'round' if rounds == 1 else 'rounds'}: all "
        f"processes on {cores} with {memory}, Python {python}, {peer_versions()}."
    )


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="SECTION", help=f"measure only these: {', '.join(SECTIONS)}")
    parser.add_argument("--only", type=re.compile, metavar="REGEX", help="measure only the rows whose titles match")
    parser.add_argument(
        "--quick", action="store_true", help="run one short round with few clients; the figures are not reliable"
    )
    parser.add_argument(
        "--publish", action="store_true", help=f"measure every row, and write the figures into {' and '.join(PAGES)}"
    )
    model = parser.add_argument_group(
        "model", f"Either option models both the network and the disk, which needs root. The defaults are {STANDARD}."
    )
    model.add_argument("--round-trip-ms", type=float, metavar="MS", help="the round-trip time of every connection")
    model.add_argument("--sync-ms", type=float, metavar="MS", help="the time of every fsync and fdatasync")
    parser.add_argument(
        "--dir", default="/var/tmp", help="the directory for the servers' files, on the disk to measure"
    )
    parser.add_argument("--out", type=Path, default=ROOT / "build", help="the directory for the raw results")
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in SECTIONS]:
        parser.error(f"there is no {unknown[0]!r}: choose from {', '.join(SECTIONS)}")
    delays = {name: value for name in ("round_trip_ms", "sync_ms") if (value := getattr(options, name)) is not None}
    if any(delay <= 0 for delay in delays.values()):
        parser.error("delays must be positive")
    options.model = replace(STANDARD, **delays) if delays else None
    if options.publish and (options.names or options.only or options.quick or options.model):
        parser.error("--publish needs a complete run, so it takes no sections, delays, --only or --quick")
    if options.publish and (problem := etcd_problem()):
        parser.error(problem)
    return options


def _choose(options: argparse.Namespace) -> dict[str, Section]:
    """Return the sections to run. The control row comes first, because the other verdicts depend on its noise."""
    chosen = {CONTROL: SECTIONS[CONTROL]}
    for name in options.names or SECTIONS:
        section = SECTIONS[name].matching(options.only) if options.only else SECTIONS[name]
        if section.measurements and name != CONTROL:
            chosen[name] = replace(section, model=options.model or section.model)
    return chosen


def main() -> int:
    """Run the benchmark. If a section fails, return exit code 1, and run the others anyway unless publishing."""
    options = _options()
    began = monotonic()
    rounds = 1 if options.quick else ROUNDS
    tempfile.tempdir = options.dir
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    if options.model or options.publish:
        try:
            (options.model or STANDARD).call(os.getpid)  # fail now rather than after the other rows
        except ModelError as error:
            print(f"Nothing was measured: {error}", file=sys.stderr)
            return 1
    record = Record(_conditions(rounds))
    print(record.conditions, flush=True)
    failed = []
    for name, section in _choose(options).items():
        print(f"\n{name}, after {monotonic() - began:.0f} s\n{HEADING}", flush=True)
        try:
            record.tables[name] = section.run(rounds, is_quick=options.quick)
        except (CoordError, OSError, RuntimeError, subprocess.SubprocessError) as error:
            print(f"{name} failed: {error}", flush=True)
            if options.publish:
                print("Nothing was published.")
                return 1
            failed.append(name)
            continue
        print(record.text(name), flush=True)
        record.write(options.out / "bench.json")
    if options.publish:
        record.publish()
    print("\nA ratio is followed by its range over the rounds. A row is a tie if that range includes 1, or if its")
    print(f"sides differ less than those of the control row did in any round. Took {monotonic() - began:.0f} s.")
    if failed:
        print(f"Failed: {' '.join(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
