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

import coordlib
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
    rounds, index = 0, (await cluster.stats())["snapshot_index"]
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
        pid, locks = holder_of(directory), 0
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


def plot(points: dict[int, Point]) -> str:
    """Return an SVG image with a panel for each measurement, against the number of keys."""
    width, height, top, keys_max = 200, 140, 30, max(1, *points)
    parts = ['<rect width="780" height="215" fill="#fff"/>']
    for panel, title in enumerate(TITLES):
        left, peak = 45 + 255 * panel, max(point[panel] for point in points.values())
        step = 10 ** (len(str(int(peak))) - 1)
        ceiling = (peak // step + 1) * step
        parts.append(f'<text x="{left}" y="18" font-weight="bold">{title}</text>')
        for share in (0, 0.5, 1):
            x, y = left + width * share, top + height * (1 - share)
            parts += [
                f'<path d="M{left} {y:g}h{width}" stroke="#ddd"/>',
                f'<text x="{left - 6}" y="{y + 4:g}" text-anchor="end">{ceiling * share:g}</text>',
                f'<text x="{x:g}" y="{top + height + 16}" text-anchor="middle">{keys_max * share / 1e6:g}</text>',
            ]
        places = [
            (left + width * keys / keys_max, top + height * (1 - point[panel] / ceiling))
            for keys, point in points.items()
        ]
        line = " ".join(f"{x:.1f},{y:.1f}" for x, y in places)
        parts.append(f'<polyline points="{line}" fill="none" stroke="#0072b2"/>')
        parts += [f'<circle cx="{x:.1f}" cy="{y:.1f}" r="2.5" fill="#0072b2"/>' for x, y in places]
    parts.append('<text x="400" y="207" text-anchor="middle">millions of keys</text>')
    head = '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 780 215" font-family="sans-serif" font-size="12">'
    return "\n".join([head, *parts, "</svg>\n"])


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.growth", description=__doc__)
    parser.add_argument("keys", type=int, nargs="*", default=[100_000, 500_000, 1_000_000, 2_000_000])
    parser.add_argument("--publish", action="store_true", help="write the plot into docs/assets")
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
    path = ROOT / ("docs/assets" if options.publish else "build") / "growth.svg"
    path.parent.mkdir(exist_ok=True)
    path.write_text(plot(points), encoding="utf-8")
    sys.stdout.write(f"the plot is in {path}\n")
    return int(any(point.lock_us > RATIO_MAX * points[0].lock_us for point in points.values()))


if __name__ == "__main__":
    sys.exit(main())
