"""
Inject real faults into real processes, and check that coordlib keeps its guarantees.

Exit codes:
    0    No violation was found.
    1    Violations were found. The output says where the logs and histories were saved.
    2    The rig could not run, because of invalid arguments or a problem with this machine.
    130  The run was interrupted.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import shutil
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from coordlib.testing.databases import ServerMissing
from tests.faults.rig import capabilities
from tests.faults.rig.disks import DiskError
from tests.faults.rig.faults import FAULTS, faults_of
from tests.faults.rig.processes import CURRENT_BUILD
from tests.faults.rig.run import NO_FSYNC, SABOTAGES, Outcome, Settings, run
from tests.faults.rig.workspace import CommandError, Workspace, command, use_own_mounts

__all__ = ["main"]

EXIT_VIOLATIONS = 1
EXIT_NOT_RUN = 2
EXIT_INTERRUPTED = 130
VIOLATIONS_SHOWN = 20


class _CannotRun(Exception):
    """The rig cannot run, because the arguments are invalid or the machine lacks a capability."""


def _print(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.faults.rig",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog="faults:\n" + "\n".join(f"  {one.name:<17} {one.description}" for one in FAULTS.values()),
    )
    parser.add_argument("--workload", choices=("registers", "bank", "shop", "ids", "aggregates"), default="registers")
    parser.add_argument("--minutes", type=float, default=1.0, help="how long to inject faults in each run")
    parser.add_argument("--members", type=int, default=3, choices=(3, 5))
    parser.add_argument("--clients", type=int, default=2, choices=range(1, 9))
    parser.add_argument("--shards", type=int, default=1, choices=range(1, 9))
    parser.add_argument("--faults", default="", help="comma-separated fault names (default: all supported here)")
    parser.add_argument("--seed", type=int, default=0, help="seed for choosing faults (default: random)")
    parser.add_argument("--runs", type=int, default=1, help="number of runs, with consecutive seeds")
    parser.add_argument("--network", choices=("auto", "netns", "proxy"), default="auto")
    parser.add_argument("--log", choices=("etcd",), help="keep the log in three etcd servers")
    parser.add_argument("--from", dest="commit", help="the commit that the `upgrade` fault upgrades from")
    parser.add_argument("--require", choices=("all",), help="fail if this machine lacks a capability")
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="working directory; must be on a real disk")
    parser.add_argument("--sabotage", default="", help=argparse.SUPPRESS)
    return parser


def _parse_names(text: str, known: Sequence[str], kind: str) -> list[str]:
    names = [name for name in text.split(",") if name]
    for name in names:
        if name not in known:
            raise _CannotRun(f"unknown {kind} {name!r}; choose from {', '.join(known)}")
    return names


async def _check_out(commit: str, directory: Path) -> Path:
    """Extract the library as of `commit` into a new directory, and return the directory's absolute path."""
    archive = str(directory.absolute().with_suffix(".tar"))
    try:
        await command("git", "-C", str(CURRENT_BUILD), "archive", "-o", archive, commit, "coordlib", "transports")
    except CommandError as error:
        raise _CannotRun(f"--from {commit}: {error}") from error
    directory.mkdir()
    await command("tar", "-xf", archive, "-C", str(directory))
    return directory.resolve()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code."""
    options = _parser().parse_args(arguments)
    use_own_mounts()
    try:
        # Closing the workspace removes everything that an interrupted run has left.
        with Workspace(options.dir) as workspace:
            return asyncio.run(_main(options, workspace))
    except (_CannotRun, ServerMissing) as error:
        _print(f"nemesis: {error}")
        return EXIT_NOT_RUN
    except (CommandError, DiskError, OSError) as error:
        _print(f"nemesis: a problem with this machine, not with coordlib: {error}")
        return EXIT_NOT_RUN
    except asyncio.CancelledError:
        _print("nemesis: interrupted")
        return EXIT_INTERRUPTED


async def _main(options: argparse.Namespace, workspace: Workspace) -> int:
    task = asyncio.current_task()
    assert task is not None
    for stopping in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(stopping, task.cancel)
    variants = [options.workload != "registers", bool(options.log), options.shards > 1]
    if sum(variants) > 1 and (options.workload != "aggregates" or options.shards > 1):
        raise _CannotRun(
            "choose only one of --workload, --log and --shards; only aggregates can be combined with --log"
        )
    known = faults_of(options.workload, has_etcd=bool(options.log), has_shards=options.shards > 1)
    first_build = CURRENT_BUILD
    if options.commit is not None:
        if options.workload == "shop":
            raise _CannotRun("--from cannot upgrade the services of the shop: choose another workload")
        first_build = await _check_out(options.commit, workspace.directory / "earlier")
        known.append("upgrade")
    asked = _parse_names(options.faults, known, "fault")
    sabotage = _parse_names(options.sabotage, SABOTAGES, "sabotage")
    network = "proxy" if any(variants) else options.network
    is_required = options.require == "all" or os.environ.get("REQUIRE_FAULTS") == "1"
    wanted = [
        name
        for name in capabilities.ALL
        if is_required
        or (name == capabilities.NAMESPACES and network != "proxy")
        or (name == capabilities.SHIM and NO_FSYNC in sabotage)
        or name in {FAULTS[fault].needs for fault in asked or known}
    ]
    missing = {name: reason for name, reason in (await capabilities.find(workspace, wanted)).items() if reason}
    if network == "auto":
        network = "proxy" if capabilities.NAMESPACES in missing else "netns"
    for name, reason in missing.items():
        _print(f"not available on this machine: {name}: {reason}")
    if is_required and missing:
        raise _CannotRun("--require all needs every capability")
    if network == "netns" and capabilities.NAMESPACES in missing:
        raise _CannotRun(f"--network netns: {missing[capabilities.NAMESPACES]}")
    possible = [name for name in known if FAULTS[name].needs not in missing]
    for name in asked or known:
        if name not in possible:
            _print(f"fault {name} is skipped: it needs {FAULTS[name].needs}")
    if asked and not set(asked) & set(possible):
        raise _CannotRun("this machine supports none of the requested faults")
    seed = options.seed or random.SystemRandom().randrange(1, 1 << 31)
    failed_runs = 0
    for number in range(options.runs):
        settings = Settings(
            workload=options.workload,
            members=options.members,
            clients=options.clients,
            shards=options.shards,
            seconds=options.minutes * 60,
            seed=seed + number,
            faults=[name for name in possible if not asked or name in asked],
            network=network,
            capabilities=frozenset(set(wanted) - set(missing)),
            sabotage=tuple(sabotage),
            has_etcd=bool(options.log),
            first_build=first_build,
        )
        outcome = await run(settings, workspace)
        _report(settings, outcome)
        run_directory = workspace.directory / f"run-{settings.seed}"
        if outcome.violations:
            failed_runs += 1
            _print(f"evidence: {_save_evidence(run_directory, options.dir)}")
        shutil.rmtree(run_directory, ignore_errors=True)
    if options.runs > 1:
        _print(f"{options.runs} runs, {failed_runs} with violations")
    return EXIT_VIOLATIONS if failed_runs else 0


def _report(settings: Settings, outcome: Outcome) -> None:
    _print(
        f"seed {settings.seed}, {settings.members} members, {settings.clients} clients, network {settings.network}: "
        f"{outcome.seconds:.0f} s, {outcome.leaders} leaders, {sum(map(len, outcome.effects.values()))} faults"
    )
    for line in outcome.lines():
        _print(f"  {line}")
    _print("  " + ", ".join(f"{count} {name}" for name, count in outcome.counts.items()))
    _print(
        "  errors raised to applications: "
        + (", ".join(f"{n} {kind}" for kind, n in sorted(outcome.errors.items())) or "none")
    )
    for violation in outcome.violations[:VIOLATIONS_SHOWN]:
        _print(f"VIOLATION: {violation}")
    _print(f"  {len(outcome.violations)} violations")


def _save_evidence(directory: Path, parent: Path) -> Path:
    """Copy a run's histories, logs and other files to a directory that later runs do not remove."""
    for number in range(1, 10_000):
        target = parent / f"coordlib-nemesis-evidence-{number}"
        if not target.exists():
            break
    leftovers = shutil.ignore_patterns("disk.img", "disk", "shim.so", "*.shim", "socket")
    shutil.copytree(directory, target, ignore=leftovers)
    return target


if __name__ == "__main__":
    sys.exit(main())
