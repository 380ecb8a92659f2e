"""What shards cost and gain: CPU time with real processes, and throughput in simulated time, on machines with more cores.

The CPU time of a put depends on the size of its batch. `shards_cpu` gives each shard the same load, 500 puts a second.
In `shards_cpu_full` the client writes as fast as it can. Four shards then divide its load, so their batches are smaller.

The simulation runs the production kernels, logs and messages. Each write to a log occupies a core of its machine for as
long as a real member has just needed, and then waits for a real fdatasync. The hash of its name gives each put its shard.
Applications, the network and the bandwidth of disks and memory set no limit there.
"""

from __future__ import annotations

import heapq
import os
from bisect import bisect
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import chain, count
from pathlib import Path
from random import Random
from tempfile import TemporaryFile
from time import monotonic, sleep
from typing import Any, Final, NamedTuple

from benchmarks.application import open_fleet
from benchmarks.figures import Line, Report, median
from coordlib.api.maps.map import _MapBase
from coordlib.sharding import shard_of, tag_of
from coordlib.storage.base import Persist
from coordlib.testing.simulation.processes import ImpatientNode, MemberProcess
from coordlib.testing.simulation.world import DiskProfile, NetworkProfile
from tests.fleet import Fleet
from tests.simulation.campaign.shards import shard_worlds

__all__ = ["measure"]

LINES: Final = ("shards_cpu", "shards_cpu_full", "shards_scale")
IN_FLIGHT: Final = 256
BURST: Final = 100
BURST_SECONDS: Final = 0.2  # so that two cores keep up with four shards
SIMULATED_IN_FLIGHT: Final = 1000  # for each shard, so that none runs out of work
NAMES: Final = 2000  # of maps, for each shard


class Cost(NamedTuple):
    """The CPU time of a member, for each write to its log and for each entry."""

    write_ms: float
    entry_ms: float


def _cpu_ms(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) * 1000 / os.sysconf("SC_CLK_TCK")


class _Cluster:
    """Three members, and a client."""

    def __init__(self, fleet: Fleet, shards: int) -> None:
        self._fleet = fleet
        self._client = fleet.client("asyncio")
        self._maps = [next(f"m{n}" for n in count() if shard_of(f"m{n}", shards) == i) for i in range(shards)]
        self._pids = {name: member.member_pids for name, member in fleet.members.items()}
        self._put(IN_FLIGHT, 16 * IN_FLIGHT)

    def _put(self, tasks: int, puts: int) -> None:
        self._client.do("put_in_flight", tasks=tasks, count=puts, maps=self._maps)

    def _cpu_us(self) -> float:
        pids = [self._client.pid, *(member.pid for member in self._fleet.members.values())]
        return 1000 * sum(map(_cpu_ms, chain(pids, *self._pids.values())))

    def paced_us(self, bursts: int) -> float:
        """The CPU time of all processes for one put, while each shard gets so many bursts."""
        before, begun, maps = self._cpu_us(), monotonic(), self._maps * bursts
        for number, name in enumerate(maps, 1):
            self._client.do("put_in_flight", tasks=BURST, count=BURST, maps=[name])
            sleep(max(0, begun + number * BURST_SECONDS / len(self._maps) - monotonic()))
        return (self._cpu_us() - before) / (BURST * len(maps))

    def full_us(self, puts: int) -> float:
        """The same, while the client makes so many puts at its full speed."""
        before = self._cpu_us()
        self._put(IN_FLIGHT, puts)
        return (self._cpu_us() - before) / puts

    def costs(self, puts: int) -> tuple[Cost, Cost]:
        """Of a leader and of the busier follower: the solution for one run with single puts, and one with batches."""

        def totals() -> dict[str, tuple[float, ...]]:
            stats = {name: member.do("stats") for name, member in self._fleet.members.items()}
            return {
                name: (_cpu_ms(self._pids[name][0]), sum(own["disk"]["writes"]), own["last_index"])
                for name, own in stats.items()
            }

        start = totals()
        self._put(1, puts // 20)
        middle = totals()
        self._put(IN_FLIGHT, puts)
        end = totals()

        def solve(name: str) -> Cost:
            cpu1, writes1, entries1 = (b - a for a, b in zip(start[name], middle[name], strict=True))
            cpu2, writes2, entries2 = (b - a for a, b in zip(middle[name], end[name], strict=True))
            write_ms = (cpu1 * entries2 - cpu2 * entries1) / (writes1 * entries2 - writes2 * entries1)
            return Cost(write_ms, (cpu2 - write_ms * writes2) / entries2)

        leader = self._fleet.leader().name
        return solve(leader), solve(
            max(start.keys() - {leader}, key=lambda name: middle[name][1] - start[name][1])
        )


def _charge(process: MemberProcess, cores: list[float], costs: Sequence[Cost], sync_ms: float) -> None:
    """Let each write of a process take time. `cores` is a heap of the times at which those of its machine become free."""
    storage: Any = process._storage
    write, done_ms = storage.write, 0.0

    def charged(batch: Sequence[Persist]) -> None:
        nonlocal done_ms
        write(batch)
        cost, now = costs[not process.is_leader], process.world.now
        done_ms = (
            max(now, done_ms, cores[0])
            + cost.write_ms
            + cost.entry_ms * sum(len(one.entries) for one in batch)
        )
        heapq.heapreplace(cores, done_ms)
        done_ms += sync_ms
        process.lag_ms = int(done_ms) - now  # `done_ms` keeps the fraction for the next write

    storage.write = charged


def simulated_rate(shards: int, cores: int, costs: Sequence[Cost], sync_ms: float, puts: int) -> float:
    """Acknowledged puts in a simulated second, with three machines of so many cores. Each shard gets about `puts`."""
    network = NetworkProfile(delay_ms_mean=0, slow_chance=0)
    disk = DiskProfile(write_ms_mean=0, slow_chance=0)
    worlds = shard_worlds(1, shards, network=network, disk=disk, segment_size_bytes=1 << 20)
    machines = {name: [0.0] * cores for name in worlds[0].members}
    chance = Random(1)
    times: list[list[int]] = [[] for _ in worlds]  # of the acknowledgements

    def put() -> None:
        def done() -> None:
            assert operation.error is None, operation.error
            times[shard].append(worlds[0].now)
            put()

        name = f"order-{chance.randrange(NAMES * shards)}"
        shard = shard_of(tag_of(name), shards)
        client = clients[shard]
        node = ImpatientNode(client.clock, client.request_timeout_ms)  # it has no shards to route between
        operation = client.start_operation(_MapBase(node, name)._put_gen("key", "v" * 100, None), done)

    with ExitStack() as stack:
        for world in worlds:
            stack.enter_context(world).start_all()
            for process in world.up_members:
                _charge(process, machines[process.name], costs, sync_ms)
        clients = [world.start_client("client", list(world.members.values())) for world in worlds]
        worlds[0].run(4000)  # the leaders spread
        for _ in range(SIMULATED_IN_FLIGHT * shards):
            put()
        worlds[0].run(round(puts * costs[0].entry_ms * max(1, shards / cores)))
    # Without the first third. Replies come in batches, so count from the end of one batch to the end of another.
    begins = [own[len(own) // 3] for own in times]
    return sum(
        1000 * (len(own) - bisect(own, begin)) / (own[-1] - begin)
        for own, begin in zip(times, begins, strict=True)
    )


def _sync_ms(directory: str) -> float:
    """The median time of a small write with fdatasync, into a file that was filled before, as the log does it."""
    samples = []
    with TemporaryFile(dir=directory, buffering=0) as file:
        file.write(bytes(1 << 18))
        os.fsync(file.fileno())
        for offset in range(0, 1 << 18, 256):
            began = monotonic()
            os.pwrite(file.fileno(), b"v" * 256, offset)
            os.fdatasync(file.fileno())
            samples.append(1000 * (monotonic() - began))
    return median(samples)


def measure(report: Report, directory: str, *, scale: int, rounds: int) -> None:
    """Add `LINES` to the report."""
    puts = 40 * IN_FLIGHT * scale
    with open_fleet(directory) as first, open_fleet(directory, shards=4) as second:
        one, four = _Cluster(first, 1), _Cluster(second, 4)
        paced = [(one.paced_us(10 * scale), four.paced_us(10 * scale)) for _ in range(rounds)]
        full = [(one.full_us(puts), four.full_us(puts)) for _ in range(rounds)]
        costs = one.costs(puts)
    for name, samples, limit in ((LINES[0], paced, 1.1), (LINES[1], full, None)):
        one_us, four_us = map(median, zip(*samples, strict=True))
        shown = f"a put: {one_us:.0f} us with 1 shard, {four_us:.0f} us with 4"
        ratio = median([many / single for single, many in samples])
        report.add(
            Line(
                name,
                {"one_us": one_us, "four_us": four_us},
                shown=shown,
                value=ratio,
                at_most=limit,
                unit="x",
            )
        )

    sync_ms = _sync_ms(directory)
    alone, rate = (simulated_rate(shards, 16, costs, sync_ms, 10_000) for shards in (1, 16))
    figures = {"one_per_s": alone, "sixteen_per_s": rate, "costs_ms": costs, "sync_ms": sync_ms}
    shown = f"simulated: {alone:,.0f}/s with 1 shard, {rate:,.0f}/s with 16"
    report.add(Line(LINES[2], figures, shown=shown, value=rate / (16 * alone), at_least=0.9, unit="x"))
