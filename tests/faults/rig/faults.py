"""
The faults that the rig injects. Each function applies a fault, heals it, and reports whether it had an effect.

A host consists of an application and the member that it starts. Some faults hit both, and others only one of them.
Processes are killed with SIGKILL and paused with SIGSTOP.

There are two groups: node faults (processes and disks) and network faults. Within a group, faults are applied one at a
time, but the groups run concurrently. A member may therefore be killed during a partition, but no process suffers two
node faults at once.
"""

from __future__ import annotations

import asyncio
import errno
import math
import os
import random
import re
import shutil
import signal
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from time import monotonic, time
from typing import Final

import psutil

from coordlib.node.process.restore import load_backup
from coordlib.node.process.server import LINGER_MS
from coordlib.storage.backups import read_backup
from coordlib.storage.memory import MemoryEvents
from tests.faults.rig.capabilities import DISKS, SHIM
from tests.faults.rig.disks import LoopDisk
from tests.faults.rig.fleet import Fleet, LivenessError
from tests.faults.rig.network import Link, links_between
from tests.faults.rig.processes import CURRENT_BUILD, ApplicationError, MemberProcess, Process

__all__ = ["FAULTS", "NETWORK", "NODES", "Effect", "Fault", "Nemesis", "faults_of", "ring"]

NODES: Final = "nodes"
NETWORK: Final = "network"

PAUSE_SECONDS: Final = (0.1, 8.0)
BEYOND_LEASE_SECONDS: Final = 6.0  # longer than an etcd lease, which etcd extends after its own elections
BEYOND_WINDOW_SECONDS: Final = 3.0  # longer than an id generator's window
CUT_SECONDS: Final = (0.6, 3.0)
DATABASE_CUT_SECONDS: Final = (0.6, 6.0)
RESET_SECONDS: Final = (0.3, 0.6)
HOLD_SECONDS: Final = (0.3, 2.0)
SLOW_SECONDS: Final = (1.0, 2.5)
SLOW_BITS_PER_SECOND: Final = (50_000, 150_000, 300_000)
SLOW_SYNC_SECONDS: Final = (0.05, 0.4)
LASTING_SYNC_SECONDS: Final = (0.4, 0.7)
LASTING_SECONDS: Final = 11.0  # longer than the default TTL of a session
CHANGE_SECONDS: Final = 0.1  # roughly the duration of a membership change
JUMP_SECONDS: Final = 3600
JUMP_ERROR_SECONDS: Final = 5.0
END_SECONDS_MAX: Final = 30.0
DOWN_SECONDS: Final = (0.0, 0.1, 0.5, 1.0)
FILLER_SIZE_BYTES: Final = 500_000
MIXED_SECONDS: Final = 3.0  # how long the workload runs after each step of an upgrade
HISTORY_MAPS: Final = 60  # the maps that fill the history of one shard during an upgrade
WORKERS: Final = 2
RELOAD_SECONDS_MAX: Final = 180.0
SERVICE_QUIET_SECONDS: Final = 2.0  # a break after each service fault, so that most orders succeed


@dataclass(frozen=True, slots=True)
class Effect:
    """The observed effect of one injected fault."""

    is_observed: bool
    # The run's report adds these up over all faults of the same kind.
    counts: dict[str, int] = field(default_factory=dict)
    note: str = ""


class Nemesis:
    """
    The context passed to each fault: the fleet, a random number generator, and helpers for choosing victims.

    `is_idle` is for testing the rig itself. It turns network cuts and connection resets into no-ops, which the rig
    should then report as having had no effect.
    """

    def __init__(self, fleet: Fleet, rng: random.Random, *, is_idle: bool = False) -> None:
        self.fleet = fleet
        self.rng = rng
        self.is_idle = is_idle

    async def member(self, shard: int = 0) -> str:
        """Choose the member that a fault will hit: the leader half of the time, and a random member otherwise."""
        if self.rng.random() < 0.5:
            return await self.fleet.leader(shard=shard)
        return self.rng.choice(self.fleet.members)

    async def member_process(self) -> tuple[str, MemberProcess]:
        """Choose a random shard and one of its members, and return that member's name and process."""
        shard = self.rng.randrange(self.fleet.shards) if self.fleet.shards > 1 else 0
        name = await self.member(shard)
        return name, self.fleet.shard_processes[name][shard]

    def some(self, names: Iterable[str], most: int) -> list[str]:
        """Return a random, non-empty sample of `names`. `most` is the maximum size of the sample."""
        names = list(names)
        return self.rng.sample(names, self.rng.randint(1, min(most, len(names))))

    async def cut(self, links: set[Link]) -> Effect:
        """Cut `links`, and restore them after a random delay."""
        return await self.network(lambda: self.fleet.network.cut(set() if self.is_idle else links), CUT_SECONDS)

    async def network(self, begin: Callable[[], Awaitable[None]], seconds: tuple[float, float]) -> Effect:
        """Start a network fault by calling `begin`, and heal it after a random delay in the range `seconds`."""
        async with self.fleet.network_lock:
            leaders = self.fleet.leaders_seen
            await begin()
            try:
                await asyncio.sleep(self.rng.uniform(*seconds))
            finally:
                seen = await self.fleet.network.heal()
        return Effect(seen.number > 0, {seen.unit: seen.number, "leader changes": self.fleet.leaders_seen - leaders})


# -- processes ---------------------------------------------------------------------------------------------


async def _kill(nemesis: Nemesis, victims: list[str]) -> Effect:
    fleet = nemesis.fleet
    codes = await asyncio.gather(*(fleet.kill(name) for name in victims))
    await asyncio.sleep(nemesis.rng.choice(DOWN_SECONDS))
    began = monotonic()
    await fleet.restart(*victims)
    killed = sum(code == -signal.SIGKILL for code in codes)
    note = f"{', '.join(victims)} back in {monotonic() - began:.1f} s"
    return Effect(killed == len(victims), {"hosts killed": killed}, note)


async def _kill_leader(nemesis: Nemesis) -> Effect:
    fleet = nemesis.fleet
    leader = await fleet.leader()
    term = max(fleet.leader_by_term)
    effect = await _kill(nemesis, [leader])
    await fleet.leader()
    terms = sum(later > term for later in fleet.leader_by_term)
    return Effect(effect.is_observed and terms > 0, {**effect.counts, "leader changes": terms}, effect.note)


async def _kill_random(nemesis: Nemesis) -> Effect:
    return await _kill(nemesis, [nemesis.rng.choice(list(nemesis.fleet.processes))])


async def _kill_several(nemesis: Nemesis) -> Effect:
    members = nemesis.fleet.members
    return await _kill(nemesis, nemesis.rng.sample(members, nemesis.rng.randint(2, len(members) - 1)))


async def _kill_all(nemesis: Nemesis) -> Effect:
    return await _kill(nemesis, list(nemesis.fleet.members))


async def _kill_member(nemesis: Nemesis) -> Effect:
    fleet, (name, member) = nemesis.fleet, await nemesis.member_process()
    fleet.expect_exit(member)
    await member.kill()
    began = monotonic()
    is_reported = await _await_stop(fleet, name, "process was killed", member)
    await fleet.await_member(name)
    return Effect(is_reported, {"members killed": 1}, f"{name} back in {monotonic() - began:.1f} s")


async def _kill_application(nemesis: Nemesis) -> Effect:
    fleet, name = nemesis.fleet, await nemesis.member()
    member, began = fleet.member_processes[name], monotonic()
    fleet.expect_exit(*fleet.host(name))  # on a busy machine, the member may exit before the application is back
    code = await fleet.processes[name].kill()
    await asyncio.sleep(nemesis.rng.choice(DOWN_SECONDS))
    await fleet.restart(name)
    if member.has_ended and monotonic() - began < LINGER_MS / 1000:
        fleet.violations.append(f"the member of {name} did not wait for its next application")
    counts = {"applications killed": 1, "members that kept running": int(not member.has_ended)}
    return Effect(code == -signal.SIGKILL, counts)


def _pause_seconds(nemesis: Nemesis) -> float:
    return math.exp(nemesis.rng.uniform(*map(math.log, PAUSE_SECONDS)))


async def _pause(nemesis: Nemesis) -> Effect:
    fleet, rng = nemesis.fleet, nemesis.rng
    name = await nemesis.member() if rng.random() < 0.8 else rng.choice(fleet.clients)
    return await _pause_for(fleet, name, fleet.host(name), _pause_seconds(nemesis))


async def _pause_application(nemesis: Nemesis) -> Effect:
    fleet, name = nemesis.fleet, await nemesis.member()
    return await _pause_for(fleet, name, [fleet.processes[name]], _pause_seconds(nemesis))


async def _pause_for(fleet: Fleet, name: str, processes: list[Process | MemberProcess], seconds: float) -> Effect:
    """
    Pause `processes` on the host `name` for `seconds`.

    `processes` must include the host's application, which measures how long the pause really lasted.
    """
    await fleet.processes[name].do("measure")
    for process in processes:
        process.signal(signal.SIGSTOP)
    try:
        await asyncio.sleep(seconds)
        is_stopped = all(process.is_stopped for process in processes)
    finally:
        for process in processes:
            process.signal(signal.SIGCONT)
    gap = (await fleet.processes[name].do("measure"))["gap_seconds"]
    is_observed = is_stopped and gap >= 0.8 * seconds
    return Effect(is_observed, {"ms of pause": round(gap * 1000)}, f"{name} paused for {gap:.1f} s")


async def _pause_member(nemesis: Nemesis) -> Effect:
    fleet, (name, member) = nemesis.fleet, await nemesis.member_process()
    began = monotonic()
    member.signal(signal.SIGSTOP)
    try:
        await asyncio.sleep(_pause_seconds(nemesis))
        async with fleet.network_lock:
            await fleet.await_write(name)
        is_stopped = member.is_stopped
    finally:
        member.signal(signal.SIGCONT)
    return Effect(is_stopped, {"ms of pause": round((monotonic() - began) * 1000)})


async def _shut_down(fleet: Fleet, name: str) -> bool:
    """Shut an application down gracefully. Return True if it exited cleanly and also stopped its member."""
    fleet.expect_exit(*fleet.host(name))
    code = await fleet.processes[name].end(END_SECONDS_MAX)
    if code == 0 and not fleet.running_members(name):
        return True
    how = {None: "did not exit", 0: "left its member running"}.get(code, f"exited with code {code}")
    fleet.violations.append(f"{name} {how} during a graceful shutdown")
    await fleet.kill(name)
    return False


async def _restart_all(nemesis: Nemesis) -> Effect:
    fleet, rng = nemesis.fleet, nemesis.rng
    names = rng.sample(fleet.members, len(fleet.members))
    if rng.random() < 0.5:
        manner = "at once"
        ended = sum(await asyncio.gather(*(_shut_down(fleet, name) for name in names)))
        await fleet.restart(*names)
    else:
        manner, ended = "one by one", 0
        for name in names:
            ended += await _shut_down(fleet, name)
            await fleet.restart(name)
    return Effect(ended == len(names), {"graceful shutdowns": ended}, f"all restarted {manner}")


async def _upgrade(nemesis: Nemesis) -> Effect:
    """
    Perform a rolling upgrade to the current build, after one that stops short of the last member and is rolled back.

    Upgraded members cannot be rolled back, so later calls move only the clients from one build to the other.
    """
    fleet = nemesis.fleet
    names = nemesis.rng.sample(list(fleet.builds), len(fleet.builds))
    if fleet.builds[fleet.members[0]] == CURRENT_BUILD:
        clients = [name for name in names if name not in fleet.members]
        for name in clients:
            is_current = fleet.builds[name] == CURRENT_BUILD
            await _change_build(nemesis, [name], fleet.first_build if is_current else CURRENT_BUILD)
        return Effect(bool(clients), {"clients upgraded or rolled back": len(clients)})
    await _fill_history(nemesis, writes=2 * HISTORY_MAPS)
    last_member = nemesis.rng.choice(fleet.members)
    others = [name for name in names if name != last_member]
    await _change_build(nemesis, others, CURRENT_BUILD)
    restored = await _change_build(nemesis, others, fleet.first_build)
    upgraded = await _change_build(nemesis, names, CURRENT_BUILD)
    counts = {
        "members rolled back": restored - 1,
        "members upgraded": upgraded,
        "equal states with a full history": await _compare_states(fleet),
    }
    return Effect(restored == upgraded == len(fleet.members) and all(counts.values()), counts)


async def _change_build(nemesis: Nemesis, names: list[str], build: str) -> int:
    """Restart these hosts with `build`, one at a time. Return the number of members that run it afterwards."""
    fleet = nemesis.fleet
    for name in names:
        await _shut_down(fleet, name)
        fleet.builds[name] = build
        await fleet.restart(name)
        async with fleet.network_lock:
            for writer in fleet.processes:
                await fleet.await_write(writer)
        await _fill_history(nemesis, writes=10)
        await asyncio.sleep(MIXED_SECONDS)
    return sum(member.build == build for member in fleet.member_processes.values())


async def _fill_history(nemesis: Nemesis, writes: int) -> None:
    """Write to many maps, so that the members of both versions must choose which changes to drop."""
    fleet = nemesis.fleet
    async with fleet.network_lock:
        for _ in range(writes * fleet.shards):
            name = f"history {nemesis.rng.randrange(HISTORY_MAPS * fleet.shards)}"
            await fleet.processes[fleet.members[0]].do("fill_history", name=name)


async def _compare_states(fleet: Fleet) -> int:
    """Record a violation unless all members have equal states. Return how many of them have a full history."""
    async with fleet.network_lock:
        comparison = await fleet.processes[fleet.members[0]].do("compare_states", timeout_seconds=120)
        stats = await fleet.stats(5.0)
    if any(groups != [sorted(fleet.members)] for groups in comparison["shards"]):
        fleet.violations.append(f"after the upgrade, only these members have equal states: {comparison['shards']}")
        return 0
    machines = [member["state"] for member in stats.values()]
    return sum(machine["history_bytes"] > 0.99 * machine["history_bytes_max"] for machine in machines)


async def _operate(nemesis: Nemesis) -> Effect:
    fleet = nemesis.fleet
    process = fleet.processes[nemesis.rng.choice(list(fleet.processes))]
    path = str(fleet.directory / "backup")
    deadline = monotonic() + END_SECONDS_MAX
    while True:
        try:
            answer = await process.do("operate", path=path, timeout_seconds=END_SECONDS_MAX)
            break
        except ApplicationError as error:  # a network fault may be in progress
            if monotonic() > deadline:
                return Effect(False, note=str(error))
            await asyncio.sleep(0.1)
    machine, _ = load_backup(read_backup(path), MemoryEvents())
    machine.check_invariants()
    if machine.applied_index < answer["written"]:
        fleet.violations.append(f"a backup has revision {machine.applied_index}, but began after {answer['written']}")
    return Effect(True, {"transfers" if answer["leader"] else "transfers refused": 1, "backups": 1})


# -- disks -------------------------------------------------------------------------------------------------


async def _await_stop(fleet: Fleet, name: str, reason: str, member: MemberProcess | None = None) -> bool:
    """
    Wait until a member has exited and its application has logged `reason`.

    On timeout, record a violation, kill the member and return False.
    """
    member, deadline = member or fleet.member_processes[name], monotonic() + END_SECONDS_MAX
    report = re.compile(f"the member of this host.* has stopped: .*{reason}")
    while not (member.has_ended and report.search(fleet.log_of(name))):
        if monotonic() > deadline:
            what = "exited without reporting" if member.has_ended else "did not stop with"
            fleet.violations.append(f"the member of {name} {what} {reason!r}")
            await member.kill()
            return False
        await asyncio.sleep(0.05)
    return True


async def _fsync(nemesis: Nemesis) -> Effect:
    fleet, name = nemesis.fleet, await nemesis.member()
    shim = fleet.shims[name]
    before = shim.get("syncs_failed")
    fleet.expect_exit(fleet.member_processes[name])
    shim.set("sync_errno", errno.EIO)
    try:
        has_stopped = await _await_stop(fleet, name, os.strerror(errno.EIO))
        async with fleet.network_lock:  # attempts to restart the member keep failing during this block
            await fleet.await_write(name)
    finally:
        shim.set("sync_errno", 0)
    failed = shim.get("syncs_failed") - before
    await fleet.await_member(name)
    return Effect(has_stopped and failed > 0, {"fsyncs failed": failed, "members stopped": int(has_stopped)})


async def _slow_fsync(nemesis: Nemesis) -> Effect:
    fleet = nemesis.fleet
    names = nemesis.some(fleet.members, 2)
    before = sum(fleet.shims[name].get("syncs_slowed") for name in names)
    delay = nemesis.rng.uniform(*SLOW_SYNC_SECONDS)
    for name in names:
        fleet.shims[name].set("sync_delay_ns", round(delay * 1e9))
    try:
        await asyncio.sleep(nemesis.rng.uniform(*SLOW_SECONDS))
    finally:
        for name in names:
            fleet.shims[name].set("sync_delay_ns", 0)
    slowed = sum(fleet.shims[name].get("syncs_slowed") for name in names) - before
    return Effect(slowed > 0, {"fsyncs slowed": slowed}, f"by {delay * 1000:.0f} ms on {', '.join(names)}")


async def _slow_all_disks(nemesis: Nemesis) -> Effect:
    """Slow down every disk for a long time. A client with default settings must keep its lock and be granted others."""
    fleet = nemesis.fleet
    client = fleet.processes[fleet.clients[0]]
    shims = [fleet.shims[name] for name in fleet.members]
    delay = nemesis.rng.uniform(*LASTING_SYNC_SECONDS)
    async with fleet.network_lock:
        await client.do("hold_lock")
        before = sum(shim.get("syncs_slowed") for shim in shims)
        leaders = fleet.leaders_seen
        for shim in shims:
            shim.set("sync_delay_ns", round(delay * 1e9))
        try:
            seen = await client.do("take_locks", seconds=LASTING_SECONDS, timeout_seconds=60)
        finally:
            for shim in shims:
                shim.set("sync_delay_ns", 0)
    if seen["is_lost"]:
        raise LivenessError(f"a lock was lost while every fsync took {delay:.1f} s")
    slowed = sum(shim.get("syncs_slowed") for shim in shims) - before
    counts = {"fsyncs slowed": slowed, "locks granted": seen["grants"], "leader changes": fleet.leaders_seen - leaders}
    return Effect(slowed > 0, counts, f"by {delay * 1000:.0f} ms")


def _loop_disk(nemesis: Nemesis, name: str) -> LoopDisk:
    disk = nemesis.fleet.disks[name]
    assert isinstance(disk, LoopDisk)
    return disk


async def _disk_full(nemesis: Nemesis) -> Effect:
    fleet, name = nemesis.fleet, await nemesis.member()
    disk = _loop_disk(nemesis, name)
    member, deadline = fleet.member_processes[name], monotonic() + END_SECONDS_MAX
    fleet.expect_exit(member)
    disk.fill()
    try:
        while not member.has_ended and monotonic() < deadline:  # write until the log needs a new file
            await fleet.processes[name].do("write", size_bytes=FILLER_SIZE_BYTES)
        has_stopped = await _await_stop(fleet, name, "the disk is full")
        async with fleet.network_lock:
            await fleet.await_write(name)
    finally:
        disk.free()
    await fleet.await_member(name)
    return Effect(has_stopped, {"members stopped": int(has_stopped)})


async def _cut_power(nemesis: Nemesis, names: list[str]) -> Effect:
    fleet = nemesis.fleet
    disks = {name: _loop_disk(nemesis, name) for name in names}
    fleet.expect_exit(*(fleet.member_processes[name] for name in names))
    # In a power cut, either the processes or the disks may stop first. Both orders must be safe.
    if is_disk_first := nemesis.rng.random() < 0.5:
        for disk in disks.values():
            disk.cut_power()
    await asyncio.gather(*(fleet.kill(name) for name in names))
    if not is_disk_first:
        for disk in disks.values():
            disk.cut_power()
    lost = sum([await disk.restore_power() for disk in disks.values()])
    await fleet.restart(*names)
    counts = {"filesystems shut down": len(names), "unsynced files lost": lost}
    return Effect(lost == len(names), counts, "disk first" if is_disk_first else "process first")


async def _power_cut(nemesis: Nemesis) -> Effect:
    return await _cut_power(nemesis, [await nemesis.member()])


async def _power_cut_all(nemesis: Nemesis) -> Effect:
    return await _cut_power(nemesis, list(nemesis.fleet.members))


# -- members -----------------------------------------------------------------------------------------------


async def _kill_during_change(nemesis: Nemesis, spared: str) -> Effect:
    """Kill and restart a member other than `spared`, at a random point during a membership change."""
    await asyncio.sleep(nemesis.rng.uniform(0.0, CHANGE_SECONDS))
    return await _kill(nemesis, [nemesis.rng.choice([name for name in nemesis.fleet.members if name != spared])])


async def _join_empty(nemesis: Nemesis, name: str) -> None:
    """
    Wipe the data of member `name`, restart it, and wait until it has rejoined the cluster as a voter.

    A random member is killed and restarted during the join.
    """
    fleet = nemesis.fleet
    shutil.rmtree(fleet.disks[name].data_dir)
    await fleet.restart(name)
    await _kill_during_change(nemesis, "")
    await fleet.change_members(lambda states: states.get(name) == "voter")


async def _lose_disk(nemesis: Nemesis) -> Effect:
    fleet, name = nemesis.fleet, await nemesis.member()
    old_disk = (await fleet.processes[name].do("stats"))["disk_id"]
    async with fleet.network_lock:
        await fleet.await_visits_replicated(name)
        await fleet.kill(name)
        await fleet.change_members(lambda states: states[name] != "voter", "replace", name=name, timeout=0)
        await _kill_during_change(nemesis, name)
        await fleet.change_members(lambda states: states[name] == "joining")
    await _join_empty(nemesis, name)
    is_new = (await fleet.processes[name].do("stats"))["disk_id"] != old_disk
    return Effect(is_new, {"disks replaced": int(is_new)}, f"{name} votes again")


async def _remove_member(nemesis: Nemesis) -> Effect:
    fleet, name = nemesis.fleet, await nemesis.member()
    fleet.expect_exit(fleet.member_processes[name])
    async with fleet.network_lock:
        await fleet.await_visits_replicated(name)
        await fleet.change_members(lambda states: states.get(name) != "voter", "remove", name=name, timeout=0)
        await _kill_during_change(nemesis, name)
        has_stopped = await _await_stop(fleet, name, "was removed from the cluster.* It is not started again")
        await fleet.await_write(name)
        await fleet.await_visits_replicated(name)
    await fleet.kill(name)
    endpoint = fleet.network.endpoints(fleet.clients[0])[name]
    await fleet.change_members(lambda states: name in states, "add", name=name, endpoint=endpoint, timeout=0)
    await _join_empty(nemesis, name)
    return Effect(has_stopped, {"members stopped": int(has_stopped)}, f"{name} votes again")


# -- etcd --------------------------------------------------------------------------------------------------


async def _kill_etcd(nemesis: Nemesis, *, is_all: bool = False, with_member: bool = False) -> Effect:
    etcd = nemesis.fleet.etcd
    assert etcd is not None
    leader = await nemesis.fleet.leader()
    servers = etcd.servers if is_all else [etcd.leader()]
    killed = sum(server.is_running for server in servers)
    for server in servers:
        server.kill()
    effect = await _kill(nemesis, [leader] if with_member else [])
    etcd.start()
    return Effect(effect.is_observed and killed > 0, {"servers killed": killed, **effect.counts})


async def _pause_etcd(nemesis: Nemesis) -> Effect:
    fleet = nemesis.fleet
    assert fleet.etcd is not None
    server = fleet.etcd.leader()
    os.kill(server.pid, signal.SIGSTOP)
    try:
        await asyncio.sleep(BEYOND_LEASE_SECONDS)
        statuses = (await fleet.stats()).values()
    finally:
        os.kill(server.pid, signal.SIGCONT)
    noticed = sum("problem" in status["etcd"]["servers"][server.address] for status in statuses)
    return Effect(noticed > 0, {"members that noticed it": noticed})


async def _lose_lease(nemesis: Nemesis) -> Effect:
    fleet = nemesis.fleet
    leader, before = await fleet.leader(), fleet.leaders_seen
    effect = await _pause_for(fleet, leader, fleet.host(leader), BEYOND_LEASE_SECONDS)
    changes = fleet.leaders_seen - before
    return Effect(effect.is_observed and changes > 0, {"leader changes": changes}, effect.note)


# -- clients and databases ---------------------------------------------------------------------------------


async def _kill_client(nemesis: Nemesis) -> Effect:
    return await _kill(nemesis, [nemesis.rng.choice(nemesis.fleet.clients)])


async def _close_client(nemesis: Nemesis) -> Effect:
    name = nemesis.rng.choice(nemesis.fleet.clients)
    has_ended = await _shut_down(nemesis.fleet, name)
    await nemesis.fleet.restart(name)
    return Effect(has_ended, {"graceful shutdowns": int(has_ended)})


async def _pause_client(nemesis: Nemesis) -> Effect:
    name = nemesis.rng.choice(nemesis.fleet.clients)
    return await _pause_for(nemesis.fleet, name, nemesis.fleet.host(name), BEYOND_WINDOW_SECONDS)


async def _fork_client(nemesis: Nemesis) -> Effect:
    name = nemesis.rng.choice(nemesis.fleet.clients)
    code = (await nemesis.fleet.processes[name].do("fork", timeout_seconds=2 * END_SECONDS_MAX))["exit"]
    if code:
        nemesis.fleet.violations.append(f"a forked child of {name} exited with code {code}")
    return Effect(code == 0, {"children": 1})


async def _kill_database(nemesis: Nemesis) -> Effect:
    server = nemesis.rng.choice(list(nemesis.fleet.databases.values()))
    was_running = server.is_running
    server.kill()
    await asyncio.sleep(nemesis.rng.choice(DOWN_SECONDS))
    await asyncio.to_thread(server.start)
    return Effect(was_running, {"servers killed": int(was_running)})


async def _cut_database(nemesis: Nemesis) -> Effect:
    fleet, rng = nemesis.fleet, nemesis.rng
    there = rng.choice(list(fleet.processes)), rng.choice(list(fleet.databases))
    back = there[1], there[0]  # cutting only this direction loses just the replies
    links = rng.choice(({there}, {back}, {there, back}))
    return await nemesis.network(lambda: fleet.network.cut(links), DATABASE_CUT_SECONDS)


# -- web services ------------------------------------------------------------------------------------------


def _workers(server_pid: int) -> set[int]:
    """Return the process ids of a web server's workers."""
    found = set()
    for pid in psutil.pids():
        with suppress(OSError, psutil.Error):  # the process has exited
            command = " ".join(psutil.Process(pid).cmdline())
            if os.getpgid(pid) == server_pid != pid and re.search(r"gunicorn|spawn_main", command):
                found.add(pid)
    return found


async def _replace_workers(nemesis: Nemesis, *, by_reload: bool) -> Effect:
    """Kill one worker of a web server, or reload the server with SIGHUP, and wait for the replacement workers."""
    service = nemesis.rng.choice([one for one in nemesis.fleet.services.values() if one.port])
    assert service.process is not None
    deadline, old = monotonic() + RELOAD_SECONDS_MAX, set[int]()
    while len(workers := _workers(service.process.pid)) != WORKERS or not old or workers & old:
        if monotonic() > deadline:
            raise LivenessError(f"{service.url} has the workers {workers}; {old} were to be replaced")
        if len(workers) == WORKERS and not old:
            old = workers if by_reload else {nemesis.rng.choice(sorted(workers))}
            os.kill(*(service.process.pid, signal.SIGHUP) if by_reload else (*old, signal.SIGKILL))
        await asyncio.sleep(0.1)
    await asyncio.sleep(SERVICE_QUIET_SECONDS)
    return Effect(True, {"workers replaced": len(old)})


async def _kill_service(nemesis: Nemesis) -> Effect:
    fleet = nemesis.fleet
    name = nemesis.rng.choice(list(fleet.services))
    process = fleet.services[name].process
    assert process is not None
    fleet.kill_service(name)
    await asyncio.sleep(nemesis.rng.choice(DOWN_SECONDS))
    await fleet.start_service(name)
    if process.returncode != -signal.SIGKILL:
        fleet.violations.append(f"the service of {name} exited unexpectedly with code {process.returncode}")
    return Effect(True, {"services killed": 1})


async def _disturb_requests(nemesis: Nemesis, how: str) -> Effect:
    proxy, count = nemesis.fleet.http_proxy, nemesis.rng.randint(1, 3)
    assert proxy is not None
    proxy.due.extend([how] * count)
    deadline = monotonic() + END_SECONDS_MAX
    while proxy.due and monotonic() < deadline:
        await asyncio.sleep(0.1)
    count -= len(proxy.due)
    proxy.due.clear()
    await asyncio.sleep(SERVICE_QUIET_SECONDS)
    return Effect(count > 0, {"requests": count})


# -- clocks ------------------------------------------------------------------------------------------------


async def _clock(nemesis: Nemesis) -> Effect:
    fleet, rng = nemesis.fleet, nemesis.rng
    names = nemesis.some(fleet.processes, len(fleet.processes))
    seen = 0
    for _ in range(2):
        for name in names:
            shift = rng.choice((-JUMP_SECONDS, JUMP_SECONDS))
            before = fleet.shims[name].get("wall_shift_ns")
            if before == shift * 10**9:
                shift = -shift
            fleet.shims[name].set("wall_shift_ns", shift * 10**9)
            wall = (await fleet.processes[name].do("measure"))["wall_seconds"]
            member = fleet.member_processes.get(name)
            is_shared = member is None or member.has_mapped(fleet.shims[name].control)
            seen += is_shared and abs(wall - time() - shift) < JUMP_ERROR_SECONDS
        await asyncio.sleep(rng.uniform(0.3, 1.0))
    if rng.random() < 0.5:
        # Reset the clocks only half of the time, so that later faults also run with wrong clocks.
        for name in names:
            fleet.shims[name].set("wall_shift_ns", 0)
    return Effect(seen == 2 * len(names), {"clock jumps": seen})


# -- network -----------------------------------------------------------------------------------------------


async def _cut_one_way(nemesis: Nemesis) -> Effect:
    one = await nemesis.member()
    other = nemesis.rng.choice([name for name in nemesis.fleet.members if name != one])
    return await nemesis.cut({nemesis.rng.choice(((one, other), (other, one)))})


async def _cut_two_way(nemesis: Nemesis) -> Effect:
    fleet, rng = nemesis.fleet, nemesis.rng
    minority = set(rng.sample(fleet.members, rng.randint(1, (len(fleet.members) - 1) // 2)))
    left = minority | {name for name in fleet.clients if rng.random() < 0.5}
    return await nemesis.cut(links_between(left, set(fleet.processes) - left))


async def _isolate_leader(nemesis: Nemesis) -> Effect:
    leader = await nemesis.fleet.leader()
    hosts = set(nemesis.fleet.processes)
    links = links_between({leader}, hosts)
    way = nemesis.rng.choice((lambda _: True, lambda link: link[0] == leader, lambda link: link[1] == leader))
    return await nemesis.cut(set(filter(way, links)))


def ring(names: list[str]) -> set[Link]:
    """Return the links to cut for a ring partition, where each member receives messages only from its neighbours."""
    count = len(names)
    # Each member still hears a majority, but no two hear the same one. A member counts towards its own majority, so in
    # a cluster of three it needs only one peer.
    peers = count // 2
    steps = [*range(1, peers // 2 + 1), *range(-(peers // 2), 0)] if peers % 2 == 0 else list(range(1, peers + 1))
    kept = {(names[(at + step) % count], names[at]) for at in range(count) for step in steps}
    return links_between(names, names) - kept


async def _ring(nemesis: Nemesis) -> Effect:
    members = nemesis.fleet.members
    return await nemesis.cut(ring(nemesis.rng.sample(members, len(members))))


async def _bridge(nemesis: Nemesis) -> Effect:
    # Split the cluster into two halves that cannot reach each other, plus one member that can reach both.
    _, *others = nemesis.rng.sample(nemesis.fleet.members, len(nemesis.fleet.members))
    half = len(others) // 2
    return await nemesis.cut(links_between(others[:half], others[half:]))


async def _reset(nemesis: Nemesis) -> Effect:
    fleet = nemesis.fleet
    some = nemesis.some(fleet.processes, len(fleet.processes))
    links = links_between(some, fleet.members)
    await fleet.stats()
    before = fleet.connections_lost
    effect = await nemesis.network(lambda: fleet.network.reset(set() if nemesis.is_idle else links), RESET_SECONDS)
    await fleet.stats()
    lost = fleet.connections_lost - before
    counts = {**effect.counts, "connections lost by members": lost}
    return Effect(effect.is_observed and lost > 0, counts)


async def _hold(nemesis: Nemesis) -> Effect:
    some = nemesis.some(nemesis.fleet.members, 2)
    return await nemesis.network(lambda: nemesis.fleet.network.hold(some), HOLD_SECONDS)


async def _slow(nemesis: Nemesis) -> Effect:
    some = nemesis.some(nemesis.fleet.members, 2)
    rate = nemesis.rng.choice(SLOW_BITS_PER_SECOND)
    return await nemesis.network(lambda: nemesis.fleet.network.slow(some, rate), SLOW_SECONDS)


@dataclass(frozen=True, slots=True)
class Fault:
    """A kind of fault. If the fault works only on some machines, `needs` names the required capability."""

    name: str
    group: str
    description: str
    apply: Callable[[Nemesis], Awaitable[Effect]]
    needs: str = ""


FAULTS: Final = {
    fault.name: fault
    for fault in (
        Fault("kill-leader", NODES, "kill the leader's host: application and member", _kill_leader),
        Fault("kill-random", NODES, "kill a random host", _kill_random),
        Fault("kill-several", NODES, "kill the hosts of at least two members, but not all", _kill_several),
        Fault("kill-all", NODES, "kill the hosts of all members", _kill_all),
        Fault("kill-member", NODES, "kill a member, which its application restarts", _kill_member),
        Fault("kill-application", NODES, "kill an application, but not its member", _kill_application),
        Fault("pause", NODES, "pause a host for 0.1 to 8 s", _pause),
        Fault("pause-member", NODES, "pause a member, whose application must keep working", _pause_member),
        Fault("pause-application", NODES, "pause an application, but not its member", _pause_application),
        Fault("restart-all", NODES, "restart all members gracefully, at once or one by one", _restart_all),
        Fault("upgrade", NODES, "with --from: upgrade, with a rollback before the last member", _upgrade),
        Fault("operate", NODES, "transfer leadership, then take a backup", _operate),
        Fault("fsync", NODES, "every fsync of a member fails with EIO", _fsync, SHIM),
        Fault("slow-fsync", NODES, "every fsync takes up to 0.4 s longer", _slow_fsync, SHIM),
        Fault("slow-all-disks", NODES, "every member's fsync is slow for longer than a TTL", _slow_all_disks, SHIM),
        Fault("disk-full", NODES, "a member's filesystem fills up", _disk_full, DISKS),
        Fault("power-cut", NODES, "a member's filesystem loses unsynced data", _power_cut, DISKS),
        Fault("power-cut-all", NODES, "all members lose unsynced data at once", _power_cut_all, DISKS),
        Fault("lose-disk", NODES, "a member loses its directory, and is replaced", _lose_disk),
        Fault("remove-member", NODES, "a running member is removed, and added again", _remove_member),
        Fault("clock", NODES, "wall clocks jump by an hour", _clock, SHIM),
        Fault("cut-one-way", NETWORK, "cut one direction between two members", _cut_one_way),
        Fault("cut-two-way", NETWORK, "cut off a minority, with some clients", _cut_two_way),
        Fault("isolate-leader", NETWORK, "cut off the leader, in both directions or one", _isolate_leader),
        Fault("ring", NETWORK, "each member receives messages from a different majority", _ring),
        Fault("bridge", NETWORK, "cut off two halves from each other, but not from one member between them", _bridge),
        Fault("reset", NETWORK, "reset TCP connections", _reset),
        Fault("hold", NETWORK, "hold some members' messages, then deliver them in a burst", _hold),
        Fault("slow", NETWORK, "slow down some members' messages", _slow),
        Fault("etcd-kill", NODES, "kill etcd's leader", _kill_etcd),
        Fault("etcd-kill-both", NODES, "kill etcd's leader and coordlib's", partial(_kill_etcd, with_member=True)),
        Fault("etcd-kill-all", NODES, "kill all etcd servers", partial(_kill_etcd, is_all=True)),
        Fault("etcd-pause", NODES, "pause etcd's leader", _pause_etcd),
        Fault("etcd-lease", NODES, "pause the leading member until its lease expires", _lose_lease),
        Fault("kill-client", NODES, "kill a client", _kill_client),
        Fault("close-client", NODES, "restart a client gracefully", _close_client),
        Fault("pause-client", NODES, "pause a client until its id window expires", _pause_client),
        Fault("fork-client", NODES, "a client forks while it mints ids", _fork_client),
        Fault("kill-database", NODES, "kill a database server", _kill_database),
        Fault("cut-database", NETWORK, "cut off an application from a database", _cut_database),
        Fault("kill-worker", NODES, "kill a web worker", partial(_replace_workers, by_reload=False)),
        Fault("kill-service", NODES, "kill a service with all its workers", _kill_service),
        Fault("reload-service", NODES, "send SIGHUP to a web server", partial(_replace_workers, by_reload=True)),
        Fault("lose-http", NETWORK, "responses are lost", partial(_disturb_requests, how="lose")),
        Fault("double-http", NETWORK, "requests arrive twice", partial(_disturb_requests, how="double")),
        Fault("delay-http", NETWORK, "requests or responses are late", partial(_disturb_requests, how="delay")),
    )
}

_KILLS: Final = ("kill-leader", "kill-random", "kill-several", "kill-client")


def faults_of(workload: str, *, has_etcd: bool, has_shards: bool) -> list[str]:
    """
    Return the names of the faults that apply to a workload.

    Disk faults are omitted if the log is stored in etcd, because the members then keep no data on disk. Network faults
    are omitted if the cluster uses etcd or shards, because the members then bypass the proxies that inject these
    faults.
    """
    if workload == "bank":
        return [*_KILLS, "kill-database", "cut-one-way", "isolate-leader", "cut-database"]
    shop_faults = [name for name in FAULTS if name.endswith(("-worker", "-service", "-http"))]
    if workload == "shop":
        return ["kill-leader", "kill-several", "kill-member", "kill-database", *shop_faults]
    if workload == "aggregates" and not has_etcd:
        return [*_KILLS, "pause-client", "cut-one-way", "isolate-leader"]
    if workload == "ids":
        return [*_KILLS, "close-client", "pause-client", "fork-client", "clock"]
    names = [name for name in FAULTS if not name.endswith(("-client", "-database")) and name not in shop_faults]
    names.remove("upgrade")  # added by the caller if --from is given
    if has_etcd:
        return [name for name in names if name.startswith(("etcd-", "kill-", "pause", "restart-", "operate", "clock"))]
    if has_shards:
        return [name for name in names if name.startswith(("kill-", "pause", "restart-"))]
    return [name for name in names if not name.startswith("etcd-")]
