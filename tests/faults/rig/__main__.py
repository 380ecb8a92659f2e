"""Apply real faults to real processes, and check that coordlib keeps its guarantees.

Exit codes: 0 no violation; 1 violations, with the path of the evidence in the output; 2 not run: wrong arguments, or
with --require all a missing capability of the machine; 130 interrupted.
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

EXIT_BROKEN = 1
EXIT_NOT_RUN = 2
EXIT_INTERRUPTED = 130
VIOLATIONS_SHOWN = 20


class _NotRun(Exception):
    """Wrong arguments, or a missing capability."""


def _say(text: str) -> None:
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
    parser.add_argument("--minutes", type=float, default=1.0, help="duration of the faults in each run")
    parser.add_argument("--members", type=int, default=3, choices=(3, 5))
    parser.add_argument("--clients", type=int, default=2, choices=range(1, 9))
    parser.add_argument("--shards", type=int, default=1, choices=range(1, 9))
    parser.add_argument("--faults", default="", help="separated by commas; default: all that this machine supports")
    parser.add_argument("--seed", type=int, default=0, help="for the choice of faults; 0: a random one")
    parser.add_argument("--runs", type=int, default=1, help="number of runs, with consecutive seeds")
    parser.add_argument("--network", choices=("auto", "netns", "proxy"), default="auto")
    parser.add_argument("--log", choices=("etcd",), help="keep the log in three etcd servers")
    parser.add_argument("--from", dest="commit", help="start with the library of this commit, for the fault `upgrade`")
    parser.add_argument("--require", choices=("all",), help="fail if this machine lacks a capability")
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="a directory on a disk, not in memory")
    parser.add_argument("--sabotage", default="", help=argparse.SUPPRESS)
    return parser


def _chosen(text: str, known: Sequence[str], kind: str) -> list[str]:
    names = [name for name in text.split(",") if name]
    for name in names:
        if name not in known:
            raise _NotRun(f"unknown {kind} {name!r}; choose from {', '.join(known)}")
    return names


async def _check_out(commit: str, directory: Path) -> Path:
    """Put the library as of a commit into a new directory, and return that."""
    archive = str(directory.absolute().with_suffix(".tar"))
    try:
        await command("git", "-C", str(CURRENT_BUILD), "archive", "-o", archive, commit, "coordlib", "transports")
    except CommandError as error:
        raise _NotRun(f"--from {commit}: {error}") from error
    directory.mkdir()
    await command("tar", "-xf", archive, "-C", str(directory))
    return directory.resolve()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command. Returns the exit code."""
    options = _parser().parse_args(arguments)
    use_own_mounts()
    try:
        # Closing the workspace removes everything that an interrupted run has left.
        with Workspace(options.dir) as workspace:
            return asyncio.run(_main(options, workspace))
    except (_NotRun, ServerMissing) as error:
        _say(f"nemesis: {error}")
        return EXIT_NOT_RUN
    except (CommandError, DiskError, OSError) as error:
        _say(f"nemesis: this machine failed, not coordlib: {error}")
        return EXIT_NOT_RUN
    except asyncio.CancelledError:
        _say("nemesis: interrupted")
        return EXIT_INTERRUPTED


async def _main(options: argparse.Namespace, workspace: Workspace) -> int:
    task = asyncio.current_task()
    assert task is not None
    for stopping in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(stopping, task.cancel)
    variants = [options.workload != "registers", bool(options.log), options.shards > 1]
    if sum(variants) > 1 and (options.workload != "aggregates" or options.shards > 1):
        raise _NotRun("choose only one of --workload, --log and --shards; only aggregates can be combined with --log")
    known = faults_of(options.workload, has_etcd=bool(options.log), has_shards=options.shards > 1)
    first_build = CURRENT_BUILD
    if options.commit is not None:
        if options.workload == "shop":
            raise _NotRun("--from cannot upgrade the services of the shop: choose another workload")
        first_build = await _check_out(options.commit, workspace.directory / "earlier")
        known.append("upgrade")
    asked = _chosen(options.faults, known, "fault")
    sabotage = _chosen(options.sabotage, SABOTAGES, "sabotage")
    network = "proxy" if any(variants) else options.network
    is_required = options.require == "all" or os.environ.get("REQUIRE_FAULTS") == "1"
    wanted = [
        what
        for what in capabilities.ALL
        if is_required
        or (what == capabilities.NAMESPACES and network != "proxy")
        or (what == capabilities.SHIM and NO_FSYNC in sabotage)
        or what in {FAULTS[name].needs for name in asked or known}
    ]
    missing = {what: why for what, why in (await capabilities.find(workspace, wanted)).items() if why}
    if network == "auto":
        network = "proxy" if capabilities.NAMESPACES in missing else "netns"
    for what, why in missing.items():
        _say(f"not available on this machine: {what}: {why}")
    if is_required and missing:
        raise _NotRun("--require all needs every capability")
    if network == "netns" and capabilities.NAMESPACES in missing:
        raise _NotRun(f"--network netns: {missing[capabilities.NAMESPACES]}")
    possible = [name for name in known if FAULTS[name].needs not in missing]
    for name in asked or known:
        if name not in possible:
            _say(f"fault {name} is skipped: it needs {FAULTS[name].needs}")
    if asked and not set(asked) & set(possible):
        raise _NotRun("no fault is left")
    seed = options.seed or random.SystemRandom().randrange(1, 1 << 31)
    broken = 0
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
            broken += 1
            _say(f"evidence: {_keep(run_directory, options.dir)}")
        shutil.rmtree(run_directory, ignore_errors=True)
    if options.runs > 1:
        _say(f"{options.runs} runs, {broken} with violations")
    return EXIT_BROKEN if broken else 0


def _report(settings: Settings, outcome: Outcome) -> None:
    _say(
        f"seed {settings.seed}, {settings.members} members, {settings.clients} clients, network {settings.network}: "
        f"{outcome.seconds:.0f} s, {outcome.leaders} leaders, {sum(map(len, outcome.effects.values()))} faults"
    )
    for line in outcome.lines():
        _say(f"  {line}")
    _say("  " + ", ".join(f"{count} {what}" for what, count in outcome.counts.items()))
    _say(
        "  errors raised to applications: "
        + (", ".join(f"{n} {kind}" for kind, n in sorted(outcome.errors.items())) or "none")
    )
    for violation in outcome.violations[:VIOLATIONS_SHOWN]:
        _say(f"VIOLATION: {violation}")
    _say(f"  {len(outcome.violations)} violations")


def _keep(directory: Path, parent: Path) -> Path:
    """Copy the evidence of a run to a directory that later runs do not remove."""
    for number in range(1, 10_000):
        target = parent / f"coordlib-nemesis-evidence-{number}"
        if not target.exists():
            break
    leftovers = shutil.ignore_patterns("disk.img", "disk", "shim.so", "*.shim", "socket")
    shutil.copytree(directory, target, ignore=leftovers)
    return target


if __name__ == "__main__":
    sys.exit(main())
