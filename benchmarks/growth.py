"""
Measure how a member's CPU time per lock, memory use and restart time grow with its state. Linux only.

Locks are measured from the end of one snapshot to the end of a later one, so that they bear the full cost of snapshots.
The member is then restarted shortly before its next snapshot, when its log is longest. All times are CPU times of the
member.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
from pathlib import Path
from typing import Any, Final, NamedTuple

from matplotlib.figure import Figure

import coordlib
from benchmarks import plots
from benchmarks.stage import cpu_seconds, peak_memory_mb
from coordlib.testing.ports import free_endpoints
from coordlib.wire.keys import generate_secret
from examples.demo.hosts import holder_of, kill_member

__all__ = ["Point", "main", "plot"]

ROOT: Final = Path(__file__).parents[1]
TASKS: Final = 200
LOCKS_PER_ROUND: Final = 2000
LOCKS_MIN: Final = 100_000
KEYS_PER_UPDATE: Final = 2000
RATIO_MAX: Final = 1.5
TITLES: Final = ("CPU time of a lock (µs)", "Peak memory (MB)", "CPU time of a restart (s)")


class Point(NamedTuple):
    """The measurements for one size of the state."""

    lock_us: float
    memory_mb: float
    restart_seconds: float


async def _run_round(cluster: coordlib.AsyncCluster) -> None:
    async def work(name: str) -> None:
        for _ in range(LOCKS_PER_ROUND // TASKS):
            async with cluster.lock(name):
                pass

    await asyncio.gather(*(work(f"job-{number}") for number in range(TASKS)))


async def _run_until_snapshot(cluster: coordlib.AsyncCluster) -> int:
    """Acquire and release locks until the member has saved another snapshot, and return the number of rounds."""
    rounds = 0
    index = (await cluster.stats())["snapshot_index"]
    while (await cluster.stats())["snapshot_index"] == index:
        await _run_round(cluster)
        rounds += 1
    return rounds


async def _measure(keys: int, directory: Path) -> Point:
    settings: dict[str, Any] = {"members": free_endpoints(["a"]), "secret": generate_secret(os.urandom)}
    settings |= {"node": "a", "data_dir": directory, "request_timeout": 120}
    async with coordlib.AsyncCluster("bench", **settings) as cluster:
        for first in range(0, keys, KEYS_PER_UPDATE):
            numbers = range(first, min(keys, first + KEYS_PER_UPDATE))
            await cluster.map("data").update({f"key-{number:08}": number for number in numbers})
        filled = (await cluster.stats())["applied_index"]
        while (await cluster.stats())["snapshot_index"] < filled:
            await _run_round(cluster)
        pid = holder_of(directory)
        locks = 0
        began = cpu_seconds(pid)
        while locks < LOCKS_MIN:
            rounds = await _run_until_snapshot(cluster)
            locks += rounds * LOCKS_PER_ROUND
        lock_us = (cpu_seconds(pid) - began) / locks * 1e6
        for _ in range(rounds * 9 // 10):
            await _run_round(cluster)
        memory_mb = peak_memory_mb(pid)
    kill_member(directory)
    async with coordlib.AsyncCluster("bench", **settings) as cluster, cluster.lock("restarted"):
        pid = holder_of(directory)
        return Point(lock_us, max(memory_mb, peak_memory_mb(pid)), cpu_seconds(pid))


def plot(points: dict[int, Point]) -> Figure:
    """Return a figure with a panel for each measurement, against the number of keys."""
    millions = [keys / 1e6 for keys in points]
    return plots.panels(TITLES, "millions of keys", millions, {"member": list(points.values())}, marker="o")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.growth", description=__doc__)
    parser.add_argument("keys", type=int, nargs="*", default=[100_000, 500_000, 1_000_000, 2_000_000])
    options = parser.parse_args()
    points: dict[int, Point] = {}
    for keys in sorted({0, *options.keys}):
        with tempfile.TemporaryDirectory(prefix="coordlib-bench-") as directory:
            point = points[keys] = asyncio.run(_measure(keys, Path(directory)))
        sys.stdout.write(
            f"{keys:>9,} keys: a lock costs {point.lock_us:.0f} µs ({point.lock_us / points[0].lock_us:.2f} x), "
            f"{point.memory_mb:.0f} MB of memory, a restart takes {point.restart_seconds:.1f} s\n"
        )
        sys.stdout.flush()
    path = ROOT / "build/growth.svg"
    plots.save(plot(points), path)
    sys.stdout.write(f"the plot is in {path}\n")
    return int(any(point.lock_us > RATIO_MAX * points[0].lock_us for point in points.values()))


if __name__ == "__main__":
    sys.exit(main())
