"""Three members become five, and then three again, while a client keeps 64 writes in flight.

Each round adds two new processes, and then removes the leader and one more member. A change lasts from the command until it
is complete, and at least half a second. Its throughput is compared with that of three members just before.

    python -m benchmarks.members [--rounds N] [--dir PATH]

The exit code is 1 if a write failed or was lost.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import tempfile
from collections import Counter
from collections.abc import Awaitable, Sequence
from statistics import median
from time import monotonic
from typing import Any, Final

import coordlib
from benchmarks.application import open_fleet
from benchmarks.figures import machine
from coordlib.testing.etcd import free_ports
from tests.fleet import Fleet

__all__ = ["main"]

WRITERS: Final = 64
STEADY_SECONDS: Final = 1.0
CHANGE_SECONDS_MIN: Final = 0.5


class _Writers:
    """Each writes rising numbers to a key of its own."""

    def __init__(self, cluster: coordlib.AsyncCluster) -> None:
        self.acknowledged: Counter[int] = Counter()
        self.failed: Counter[str] = Counter()
        self._map = cluster.map("members")
        self._longest_seconds = 0.0
        self._is_stopped = False
        self._tasks = [asyncio.create_task(self._write(number)) for number in range(WRITERS)]

    async def _write(self, number: int) -> None:
        while not self._is_stopped:
            began = monotonic()
            try:
                await self._map.put(str(number), self.acknowledged[number] + 1)
                self.acknowledged[number] += 1
            except coordlib.CoordError as error:
                self.failed[error.code] += 1
                await asyncio.sleep(0.01)
            self._longest_seconds = max(self._longest_seconds, monotonic() - began)

    async def during(self, work: Awaitable[None]) -> dict[str, float]:
        before, began, self._longest_seconds = self.acknowledged.total(), monotonic(), 0.0
        await asyncio.gather(work, asyncio.sleep(CHANGE_SECONDS_MIN))
        seconds = monotonic() - began
        return {
            "seconds": round(seconds, 2),
            "writes_per_second": round((self.acknowledged.total() - before) / seconds),
            "longest_write_ms": round(1000 * self._longest_seconds),
        }

    async def stop(self) -> int:
        """Return the number of keys that lack their last acknowledged write."""
        self._is_stopped = True
        await asyncio.gather(*self._tasks)
        return sum([await self._map.get(str(key), 0) < last for key, last in self.acknowledged.items()])


async def _round(
    fleet: Fleet, members: coordlib.AsyncMembers, writers: _Writers, first: int
) -> dict[str, Any]:
    added = {f"n{number}": f"tcp://127.0.0.1:{port}" for number, port in enumerate(free_ports(2), first)}
    fleet.endpoints |= added
    for name in added:
        await asyncio.to_thread(fleet.restart, name, is_waited_for=False)
    await asyncio.sleep(STEADY_SECONDS)  # the start of Python is not part of any figure
    figures = {"three": await writers.during(asyncio.sleep(STEADY_SECONDS))}
    figures["growing"] = await writers.during(members.change(add=added))
    for name in added:
        await asyncio.to_thread(fleet.members[name].reply)
    figures["five"] = await writers.during(asyncio.sleep(STEADY_SECONDS))
    leader = await asyncio.to_thread(fleet.leader)
    removed = [leader.name, fleet.followers(leader)[0].name]
    figures["shrinking"] = await writers.during(members.change(remove=removed))
    for name in removed:
        del fleet.endpoints[name]
        await asyncio.to_thread(fleet.members.pop(name).end)
    return figures


async def _measure(fleet: Fleet, count: int) -> dict[str, Any]:
    async with coordlib.connect_async(fleet.endpoints["n1"], cluster="bench", secret=fleet.secret) as cluster:
        writers = _Writers(cluster)
        rounds = [await _round(fleet, cluster.members, writers, 4 + 2 * number) for number in range(count)]
        lost = await writers.stop()
    ratios = {
        phase: round(
            median(r[phase]["writes_per_second"] / r["three"]["writes_per_second"] for r in rounds), 2
        )
        for phase in ("growing", "five", "shrinking")
    }
    writes = writers.acknowledged.total()
    return {
        "rounds": rounds,
        "ratio_to_three": ratios,
        "writes": writes,
        "failed": writers.failed,
        "lost": lost,
    }


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--dir", default=tempfile.gettempdir(), help="for the members' directories")
    arguments = parser.parse_args(argv)
    with open_fleet(arguments.dir) as fleet:
        report = asyncio.run(_measure(fleet, arguments.rounds))
    print(json.dumps({"machine": machine(), **report}))
    return 1 if report["failed"] or report["lost"] else 0


if __name__ == "__main__":
    sys.exit(main())
