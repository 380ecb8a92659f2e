"""The phases of a run: start the processes, apply and heal faults, and check the guarantees."""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import shutil
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from time import monotonic
from typing import Final

from coordlib.testing.databases import PostgreSQLServer
from coordlib.testing.etcd import EtcdCluster
from tests.faults.rig.capabilities import DISKS, SHIM
from tests.faults.rig.disks import SIZE_BYTES, LoopDisk, PlainDisk
from tests.faults.rig.faults import FAULTS, NETWORK, NODES, Effect, Fault, Nemesis
from tests.faults.rig.fleet import Fleet, LivenessError
from tests.faults.rig.netns import NamespaceNetwork
from tests.faults.rig.network import Network
from tests.faults.rig.processes import CURRENT_BUILD, ApplicationError
from tests.faults.rig.proxy import DirectNetwork, ProxyNetwork
from tests.faults.rig.shim import Shim, build
from tests.faults.rig.workloads import verifier
from tests.faults.rig.workspace import Workspace

__all__ = ["SABOTAGES", "Outcome", "Settings", "run"]

QUIET_SECONDS: Final = (0.2, 0.8)
FIRST_ROUND_SECONDS_MAX: Final = 240.0
MORE_ROUNDS_MAX: Final = 6
PROGRESS_SECONDS_MAX: Final = 30.0
PROGRESS_OPERATIONS_MIN: Final = 5
NO_EFFECT: Final = "no-effect"
NO_FSYNC: Final = "no-fsync"
RIG_SABOTAGES: Final = (NO_EFFECT, NO_FSYNC)
"""Defects planted in the rig's environment: network faults that do nothing, and an fsync that does nothing."""

SABOTAGES: Final = ("lost-write", "stale-read", "two-holders", "fork-keeps-chunk", *RIG_SABOTAGES)
"""All defects that can be planted to test the rig's checks. The workloads implement those not in `RIG_SABOTAGES`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """
    The settings of a run.

    `faults` may list only faults that this machine supports. `sabotage` plants defects, to test that the rig finds
    them.
    """

    workload: str
    members: int
    clients: int
    shards: int
    seconds: float
    seed: int
    faults: Sequence[str]
    network: str
    capabilities: frozenset[str]
    sabotage: tuple[str, ...] = ()
    has_etcd: bool = False
    first_build: Path = CURRENT_BUILD


@dataclass
class Outcome:
    """The result of a run, including any violations and the effects that each fault had."""

    effects: dict[str, list[Effect]] = field(default_factory=dict)
    violations: list[str] = field(default_factory=list)
    counts: dict[str, int] = field(default_factory=dict)
    errors: dict[str, int] = field(default_factory=dict)
    leaders: int = 0
    seconds: float = 0.0

    def has_observed(self, fault: str) -> bool:
        return any(effect.is_observed for effect in self.effects[fault])

    def lines(self) -> list[str]:
        """Return one line for each fault: its name, how often it was applied, and its observed effects."""
        lines = []
        for name, effects in self.effects.items():
            observed = sum(effect.is_observed for effect in effects)
            counts: dict[str, int] = {}
            for effect in effects:
                for unit, count in effect.counts.items():
                    counts[unit] = counts.get(unit, 0) + count
            totals = ", ".join(f"{count} {unit}" for unit, count in counts.items())
            notes = [effect.note for effect in effects if effect.note]
            note = f"; {notes[-1]}" if notes else ""
            lines.append(f"{name:<17} x {len(effects):<3} observed {observed:<3} {totals}{note}"[:200])
        return lines


async def run(settings: Settings, workspace: Workspace) -> Outcome:
    """
    Perform one run. Its histories and logs stay in the workspace until the caller removes them.

    Raises:
        CommandError: A system command failed, which indicates a problem with the machine rather than with coordlib.
    """
    began = monotonic()
    outcome = Outcome(effects={name: [] for name in settings.faults})
    rng = random.Random(settings.seed)
    directory = workspace.directory / f"run-{settings.seed}"
    directory.mkdir()
    async with _databases(settings) as databases, _fleet(settings, workspace, directory, rng, databases) as fleet:

        async def under_faults() -> None:
            await fleet.start()
            await fleet.load()
            await _check_progress(fleet)  # make sure that there is data for a fault to destroy
            await _apply_faults(settings, fleet, rng, outcome)
            if NO_FSYNC not in settings.sabotage:  # without fsync, the cluster loses its identity and clients reject it
                await _check_progress(fleet)
            await fleet.unload()

        try:
            verdict = await verifier(settings.workload)(fleet, under_faults)
            outcome.violations += verdict.violations
            outcome.counts = verdict.counts
        except (LivenessError, ApplicationError) as error:
            outcome.violations.append(str(error))
        outcome.violations += fleet.violations
        outcome.violations += _errors_in_logs(fleet.logs)
        outcome.errors = fleet.errors
        outcome.leaders = fleet.leaders_seen
        if outcome.violations:
            _keep_data(fleet, directory)
    for name, effects in outcome.effects.items():
        if not outcome.has_observed(name):
            outcome.violations.append(f"fault {name} was applied {len(effects)} times without an effect")
    outcome.seconds = monotonic() - began
    return outcome


@contextlib.asynccontextmanager
async def _databases(settings: Settings) -> AsyncIterator[dict[str, PostgreSQLServer]]:
    with contextlib.ExitStack() as stack:
        if settings.workload == "shop":
            yield {"shop": stack.enter_context(PostgreSQLServer(max_prepared_transactions=200))}
            return
        yield {
            name: stack.enter_context(PostgreSQLServer(fsync="off", max_prepared_transactions=200, max_connections=200))
            for name in (("first", "second") if settings.workload == "bank" else ())
        }


@contextlib.asynccontextmanager
async def _fleet(
    settings: Settings,
    workspace: Workspace,
    directory: Path,
    rng: random.Random,
    databases: dict[str, PostgreSQLServer],
) -> AsyncIterator[Fleet]:
    members = [f"n{number + 1}" for number in range(settings.members)]
    clients = [f"c{number + 1}" for number in range(settings.clients)]
    network: Network
    if settings.network == "netns":
        network = NamespaceNetwork(f"{workspace.tag}-{settings.seed}", members, clients)
    elif settings.shards > 1:
        network = DirectNetwork(members, settings.shards)
    else:
        network = ProxyNetwork(members, clients, {name: str(one.socket) for name, one in databases.items()})
    shims: dict[str, Shim] = {}
    if SHIM in settings.capabilities:
        library = build(directory)
        shims = {name: Shim(library, directory / f"{name}.shim") for name in (*members, *clients)}
    disks: dict[str, LoopDisk] | dict[str, PlainDisk]
    if DISKS in settings.capabilities:
        # An upgrade fills the history, and a member needs five times the size of its state and history.
        size_bytes = SIZE_BYTES * (3 if "upgrade" in settings.faults else 1)
        disks = {name: LoopDisk(directory / name, size_bytes) for name in members}
    else:
        disks = {name: PlainDisk(directory / name) for name in members}
    fleet = Fleet(
        directory,
        network,
        disks,
        clients,
        shims,
        rng=random.Random(rng.randrange(1 << 62)),
        sabotage=[how for how in settings.sabotage if how not in RIG_SABOTAGES],
        etcd=EtcdCluster(directory=str(directory)) if settings.has_etcd else None,
        workload=settings.workload,
        shards=settings.shards,
        databases=databases,
        first_build=settings.first_build,
    )
    if NO_FSYNC in settings.sabotage:
        for shim in shims.values():
            shim.set("sync_errno", -1)
    try:
        await network.open()
        for disk in disks.values():
            await disk.open()
        if fleet.etcd is not None:
            fleet.etcd.start()
        yield fleet
    finally:
        await fleet.close()
        if fleet.etcd is not None:
            fleet.etcd.close()
        await network.close()
        for disk in disks.values():
            await disk.close()
        for shim in shims.values():
            shim.close()


async def _apply_faults(settings: Settings, fleet: Fleet, rng: random.Random, outcome: Outcome) -> None:
    is_idle = NO_EFFECT in settings.sabotage
    # Each group has its own generator, so that its choices do not depend on the other group's timing.
    nemeses = {
        group: Nemesis(fleet, random.Random(rng.randrange(1 << 62)), is_idle=is_idle) for group in (NODES, NETWORK)
    }
    deadline = monotonic() + settings.seconds
    tasks = [
        asyncio.create_task(_apply_one_by_one(faults, nemesis, deadline, outcome))
        for group, nemesis in nemeses.items()
        if (faults := [FAULTS[name] for name in settings.faults if FAULTS[name].group == group])
    ]
    try:
        await asyncio.gather(*tasks)
    finally:
        # If one group of faults fails, cancel the other before the processes are stopped.
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    if (left := deadline - monotonic()) > 0:
        await asyncio.sleep(left)


async def _apply_one_by_one(faults: Sequence[Fault], nemesis: Nemesis, deadline: float, outcome: Outcome) -> None:
    """
    Apply each fault at least once, then repeat them in random order until the deadline.

    A fault can have no effect: a slow link, for example, delays nothing while its host is down. Faults that have had no
    effect by the deadline therefore get a few more attempts.
    """

    async def apply_round(faults: Sequence[Fault], until: float) -> None:
        for fault in nemesis.rng.sample(faults, len(faults)):
            if monotonic() > until:
                return
            outcome.effects[fault.name].append(await fault.apply(nemesis))
            await asyncio.sleep(nemesis.rng.uniform(*QUIET_SECONDS))

    await apply_round(faults, deadline + FIRST_ROUND_SECONDS_MAX)
    while monotonic() < deadline:
        await apply_round(faults, deadline)
    for _ in range(MORE_ROUNDS_MAX):
        await apply_round([fault for fault in faults if not outcome.has_observed(fault.name)], math.inf)


async def _check_progress(fleet: Fleet) -> None:
    """
    Reset the wall clocks, and wait until every workload thread in every process has made progress.

    Raises:
        LivenessError: A process made no progress in time.
    """
    for shim in fleet.shims.values():
        shim.set("wall_shift_ns", 0)
    before = await fleet.progress()
    deadline = monotonic() + PROGRESS_SECONDS_MAX
    while True:
        after = await fleet.progress()
        stuck = [name for name, done in after.items() if done < before[name] + PROGRESS_OPERATIONS_MIN]
        if not stuck:
            return
        if monotonic() > deadline:
            raise LivenessError(f"no fault is active, but {', '.join(stuck)} made no progress: {before}, {after}")
        await asyncio.sleep(0.1)


def _errors_in_logs(logs: Path) -> list[str]:
    """Return up to 20 log lines that indicate a bug rather than an injected fault."""
    found = []
    for path in sorted(logs.glob("*.log")):
        for line in path.read_text("utf-8", "replace").splitlines():
            if any(word in line for word in ("Traceback", "InvariantViolation", "StorageCorrupt", "a bug in coordlib")):
                found.append(f"in the log of {path.stem}: {line}")
    return found[:20]


def _keep_data(fleet: Fleet, directory: Path) -> None:
    """Copy the members' data directories, before their disks are removed."""
    for name, disk in fleet.disks.items():
        with contextlib.suppress(OSError, shutil.Error):
            shutil.copytree(disk.data_dir, directory / "data" / name)
