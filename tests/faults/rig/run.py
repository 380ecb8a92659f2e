"""One run: start all processes, apply faults, heal them, and check all guarantees."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import shutil
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from time import monotonic, monotonic_ns
from typing import Any, Final

from coordlib.testing.etcd import EtcdCluster
from coordlib.testing.history import load
from examples.demo.hosts import stored_maps
from tests.faults.rig.capabilities import DISKS, SHIM
from tests.faults.rig.disks import LoopDisk, PlainDisk
from tests.faults.rig.faults import FAULTS, NETWORK, NODES, Effect, Fault, Nemesis
from tests.faults.rig.fleet import CLUSTER, Fleet, LivenessError
from tests.faults.rig.netns import NamespaceNetwork
from tests.faults.rig.network import Network
from tests.faults.rig.processes import ApplicationError
from tests.faults.rig.proxy import ProxyNetwork
from tests.faults.rig.shim import Shim, build
from tests.faults.rig.verdict import Contents, judge, read_back
from tests.faults.rig.work import MAPS
from tests.faults.rig.workspace import Workspace

__all__ = ["OWN_SABOTAGES", "Outcome", "Settings", "run"]

CLIENTS: Final = ("c1", "c2")
QUIET_SECONDS: Final = (0.2, 0.8)
FIRST_ROUND_SECONDS_MAX: Final = 240.0
PROGRESS_SECONDS_MAX: Final = 30.0
PROGRESS_LEAST: Final = 5
NO_EFFECT: Final = "no-effect"
NO_FSYNC: Final = "no-fsync"
OWN_SABOTAGES: Final = (NO_EFFECT, NO_FSYNC)
"""Defects for tests of the run itself: network faults or fsync that do nothing."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """Settings of a run. `faults` must be supported by this machine. `sabotage` is for tests of the run itself."""

    members: int
    seconds: float
    seed: int
    faults: Sequence[str]
    network: str
    capabilities: frozenset[str]
    sabotage: tuple[str, ...] = ()
    has_etcd: bool = False


@dataclass
class Outcome:
    """The result of a run: observed effects of the faults, and violations."""

    effects: dict[str, list[Effect]] = field(default_factory=dict)
    violations: list[str] = field(default_factory=list)
    counts: dict[str, int] = field(default_factory=dict)
    errors: dict[str, int] = field(default_factory=dict)
    leaders: int = 0
    seconds: float = 0.0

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
    Run once in the workspace. The evidence stays there until the caller removes it.

    Raises:
        CommandError: The machine failed, not coordlib.
    """
    began = monotonic()
    outcome = Outcome(effects={name: [] for name in settings.faults})
    rng = random.Random(settings.seed)
    directory = workspace.directory / f"run-{settings.seed}"
    directory.mkdir()
    async with _fleet(settings, workspace, directory, rng) as fleet:
        try:
            await fleet.start()
            await fleet.load()
            await _check_progress(fleet)  # from now on, a fault can destroy something
            await _apply_faults(settings, fleet, rng, outcome)
            await _check_progress(fleet)
            contents, versions, visits = await _read_all(fleet)
            if fleet.etcd is None:
                await _check_disks(fleet, contents)
            outcome.leaders = fleet.leaders_seen
            verdict = judge(fleet.histories, contents, versions, visits)
            outcome.violations += verdict.violations
            outcome.counts = verdict.counts
        except (LivenessError, ApplicationError) as error:
            outcome.violations.append(str(error))
        outcome.violations += fleet.violations
        outcome.violations += _errors_in_logs(fleet.logs)
        outcome.errors = fleet.errors
        if outcome.violations:
            _keep_data(fleet, directory)
    for name, effects in outcome.effects.items():
        if not any(effect.is_observed for effect in effects):
            outcome.violations.append(f"fault {name} was applied {len(effects)} times without an effect")
    outcome.seconds = monotonic() - began
    return outcome


@contextlib.asynccontextmanager
async def _fleet(
    settings: Settings, workspace: Workspace, directory: Path, rng: random.Random
) -> AsyncIterator[Fleet]:
    members = [f"n{number + 1}" for number in range(settings.members)]
    network: Network
    if settings.network == "netns":
        network = NamespaceNetwork(f"{workspace.tag}-{settings.seed}", members, CLIENTS)
    else:
        network = ProxyNetwork(members, CLIENTS)
    shims: dict[str, Shim] = {}
    if SHIM in settings.capabilities:
        library = build(directory)
        shims = {name: Shim(library, directory / f"{name}.shim") for name in (*members, *CLIENTS)}
    disks: dict[str, LoopDisk] | dict[str, PlainDisk]
    if DISKS in settings.capabilities:
        disks = {name: LoopDisk(directory / name) for name in members}
    else:
        disks = {name: PlainDisk(directory / name) for name in members}
    fleet = Fleet(
        directory,
        network,
        disks,
        CLIENTS,
        shims,
        rng=random.Random(rng.randrange(1 << 62)),
        sabotage=[how for how in settings.sabotage if how not in OWN_SABOTAGES],
        etcd=EtcdCluster(directory=str(directory)) if settings.has_etcd else None,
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
        group: Nemesis(fleet, random.Random(rng.randrange(1 << 62)), is_idle=is_idle)
        for group in (NODES, NETWORK)
    }
    deadline = monotonic() + settings.seconds
    tasks = [
        asyncio.create_task(_apply_in_turn(faults, nemesis, deadline, outcome))
        for group, nemesis in nemeses.items()
        if (faults := [FAULTS[name] for name in settings.faults if FAULTS[name].group == group])
    ]
    try:
        await asyncio.gather(*tasks)
    finally:
        # If one fails, stop the other before the processes end.
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    if (left := deadline - monotonic()) > 0:
        await asyncio.sleep(left)


async def _apply_in_turn(
    faults: Sequence[Fault], nemesis: Nemesis, deadline: float, outcome: Outcome
) -> None:
    """Apply all faults one after another, each at least once. Repeat in a new order until the deadline."""
    is_first_round = True
    while is_first_round or monotonic() < deadline:
        for fault in nemesis.rng.sample(faults, len(faults)):
            now = monotonic()
            if now > deadline + FIRST_ROUND_SECONDS_MAX or (now > deadline and not is_first_round):
                return
            outcome.effects[fault.name].append(await fault.apply(nemesis))
            await asyncio.sleep(nemesis.rng.uniform(*QUIET_SECONDS))
        is_first_round = False


async def _check_progress(fleet: Fleet) -> None:
    """
    Set the clocks right, and wait until all processes make progress.

    Raises:
        LivenessError: A process does not.
    """
    for shim in fleet.shims.values():
        shim.set("wall_shift_ns", 0)
    before = await fleet.progress()
    deadline = monotonic() + PROGRESS_SECONDS_MAX
    while True:
        after = await fleet.progress()
        stuck = [name for name, done in after.items() if done < before[name] + PROGRESS_LEAST]
        if not stuck:
            return
        if monotonic() > deadline:
            raise LivenessError(
                f"there is no fault, but {', '.join(stuck)} make no progress: {before}, {after}"
            )
        await asyncio.sleep(0.1)


async def _read_all(fleet: Fleet) -> tuple[dict[str, Contents], dict[str, int], dict[str, int]]:
    """
    Return the contents of all members, the versions of `own`, and the counts of `visits`.

    Kill and restart all members first: their contents must stay the same.
    """
    await fleet.unload()
    await fleet.agreed()
    before = await _contents(fleet, "before")
    for name in fleet.processes:
        await fleet.kill(name)
    await fleet.restart(*fleet.members)
    await fleet.agreed()
    keys = {
        one.key for one in load(*sorted(fleet.histories.glob("*.jsonl"))) if not one.key.startswith("lock/")
    }
    contents = {}
    for name in fleet.members:
        called = monotonic_ns()
        contents[name] = (await _contents(fleet, "after", [name]))[name]
        read_back(
            fleet.histories / f"read-back-{name}.jsonl", name, contents[name], keys, called, monotonic_ns()
        )
        if contents[name] != before[name]:
            fleet.violations.append(
                f"the contents of {name} changed when all members were killed and restarted"
            )
    asked = await fleet.processes[fleet.members[0]].do("versions", timeout_seconds=60)
    return contents, asked["versions"], await _visits(fleet)


async def _check_disks(fleet: Fleet, contents: dict[str, Contents]) -> None:
    """Kill all members, and compare their disks with the contents. An application may have read those from another member."""
    await asyncio.gather(*(fleet.kill(name) for name in fleet.members))
    for name in fleet.members:
        items = {key: value for one in contents[name].values() for key, value in one.items()}
        if stored_maps(fleet.disks[name].data_dir, CLUSTER, name, MAPS) != items:
            fleet.violations.append(f"the disk of {name} differs from what its application has read")


async def _visits(fleet: Fleet) -> dict[str, int]:
    """
    Wait until all members have the same eventual counts. Return them.

    Raises:
        LivenessError: They do not agree in time.
    """
    deadline = monotonic() + PROGRESS_SECONDS_MAX
    while True:
        found = [
            (await fleet.processes[name].do("visits", timeout_seconds=60))["visits"] for name in fleet.members
        ]
        if all(counts == found[0] for counts in found):
            agreed: dict[str, int] = found[0]
            return agreed
        if monotonic() > deadline:
            raise LivenessError(f"the members do not agree on an eventual map: {found}")
        await asyncio.sleep(0.1)


async def _contents(fleet: Fleet, when: str, names: Sequence[str] = ()) -> dict[str, Contents]:
    found: dict[str, Contents] = {}
    for name in names or fleet.members:
        path = fleet.directory / f"contents-{name}-{when}.json"
        await fleet.processes[name].do("contents", path=str(path), timeout_seconds=120)
        found[name] = _parse(path)
    return found


def _parse(path: Path) -> Contents:
    parsed: dict[str, dict[str, Any]] = json.loads(path.read_text("utf-8"))
    return parsed


def _errors_in_logs(logs: Path) -> list[str]:
    """Return log lines that no fault explains."""
    found = []
    for path in sorted(logs.glob("*.log")):
        for line in path.read_text("utf-8", "replace").splitlines():
            if any(
                word in line
                for word in ("Traceback", "InvariantViolation", "StorageCorrupt", "a bug in coordlib")
            ):
                found.append(f"in the log of {path.stem}: {line}")
    return found[:20]


def _keep_data(fleet: Fleet, directory: Path) -> None:
    """Copy the members' data directories, before their disks are removed."""
    for name, disk in fleet.disks.items():
        with contextlib.suppress(OSError, shutil.Error):
            shutil.copytree(disk.data_dir, directory / "data" / name)
