"""Ids: each application mints single ids and blocks all the time, and no id may be minted twice.

There are few worker numbers and short windows, so numbers pass from one process to the next. Each process writes its
ids to a file, 8 bytes each, in the order of minting. The ids in a file must rise, and ranges of the same worker must
not overlap. This check is exact and needs little memory.
"""

from __future__ import annotations

import heapq
import os
import random
import traceback
from array import array
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from operator import sub
from pathlib import Path
from time import monotonic, sleep
from typing import Final

from coordlib.errors import CoordError
from coordlib.ids.layout import Layout
from tests.faults.rig.fleet import Fleet
from tests.faults.rig.workloads import base
from tests.faults.rig.workloads.base import ERROR_PAUSE_SECONDS, UnderFaults, Verdict

__all__ = ["Work", "compare", "verify"]

WINDOW_SECONDS: Final = 2.0
BATCH_MAX: Final = 4000
CHILD_BLOCKS: Final = 200
CHILD_SECONDS_MAX: Final = 20.0
CHUNK: Final = 1 << 14


def _worker_bits(hosts: int) -> int:
    """Few more worker numbers than processes, so that numbers must be reused."""
    return (hosts + 1).bit_length()


def _append(path: str, ids: array[int]) -> None:
    with open(path, "ab") as file:
        ids.tofile(file)


class Work(base.Work):
    """A thread that mints."""

    pause_seconds = 0.015

    def start(self) -> None:
        layout = Layout(time_bits=41, sequence_bits=12, worker_bits=_worker_bits(self._given["hosts"]), name="hunted")
        self._ids = self._cluster.ids("hunted", layout=layout, window=WINDOW_SECONDS)
        self._forks = 0
        rng = self._rng(0)
        self._repeat(partial(self._mint, rng), rng)

    def _mint(self, rng: random.Random) -> None:
        """Mint some single ids, or a block. Ids minted before an error are written as well."""
        count, batch = rng.randint(1, BATCH_MAX), array("q")
        try:
            batch.extend(islice(iter(self._ids.mint, -1), count) if rng.random() < 0.5 else self._ids.mint_many(count))
        finally:
            _append(self._path("ids"), batch)

    def fork(self) -> int:
        """Fork a client while it mints. Return the exit code of the child."""
        self._forks += 1
        path = self._path(f"child-{self._forks}.ids")
        if "fork-keeps-chunk" in self._sabotage:
            # Both use the ids that the parent had reserved. With only the lease in common, the scheduler would decide
            # whether they ever mint in the same millisecond.
            reserved = array("q", self._ids.mint_many(100))
            _append(self._path(f"parent-{self._forks}.ids"), reserved)
            _append(path, reserved)
        if not (child := os.fork()):
            try:
                self._run_child(path)
                os._exit(0)
            except BaseException:
                traceback.print_exc()
                os._exit(1)
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

    def _run_child(self, path: str) -> None:
        """Mint with the inherited generator, which must get a worker number of its own."""
        left, deadline = CHILD_BLOCKS, monotonic() + CHILD_SECONDS_MAX
        while left:
            try:
                _append(path, array("q", [self._ids.mint(), *self._ids.mint_many(100)]))
                left -= 1
            except CoordError:  # no free worker, or no leader
                if monotonic() > deadline:
                    raise
                sleep(ERROR_PAUSE_SECONDS)
        self._cluster.close()


# -- the check ---------------------------------------------------------------------------------------------


class _Counted:
    """The number of ids, and the violations."""

    def __init__(self) -> None:
        self.ids = 0
        self.violations: list[str] = []

    def violation(self, text: str) -> None:
        if len(self.violations) < 1000:
            self.violations.append(text)


def _ranges(path: Path, place: int, step: int, counted: _Counted) -> Iterator[tuple[int, int, int]]:
    """Yield (first, last, place) of each range of consecutive ids in a file. Ids that do not rise are violations."""
    first = last = -1
    with path.open("rb") as file:
        while data := file.read(CHUNK * 8):
            ids = array("q", data[: len(data) // 8 * 8])  # the last one may be incomplete after a kill
            if not ids:
                break
            counted.ids += len(ids)
            if last < 0:
                first = ids[0]
            elif ids[0] - last != step:
                yield first, last, place
                if ids[0] <= last:
                    counted.violation(f"{path.name}: {ids[0]} comes after {last}")
                first = ids[0]
            gaps = enumerate(map(sub, islice(ids, 1, None), ids), 1)
            for index in [index for index, gap in gaps if gap != step]:
                yield first, ids[index - 1], place
                if ids[index] <= ids[index - 1]:
                    counted.violation(f"{path.name}: {ids[index]} comes after {ids[index - 1]}")
                first = ids[index]
            last = ids[-1]
    if last >= 0:
        yield first, last, place


def compare(paths: Sequence[Path], worker_bits: int) -> tuple[int, int, list[str]]:
    """
    Compare every id in these files with all others. The layout's worker must be lowest.

    Needs memory only for a few thousand ids of each file.

    Returns: The number of ids, the number of times that a worker number passed from one file to another, and
        the violations.
    """
    counted = _Counted()
    step, mask = 1 << worker_bits, (1 << worker_bits) - 1
    # The ranges of each file rise. After merging by their first ids, two ranges of one worker overlap if the
    # later one begins before the end of an earlier one.
    ends: dict[int, tuple[int, int]] = {}
    passed_on = 0
    for first, last, place in heapq.merge(*(_ranges(path, place, step, counted) for place, path in enumerate(paths))):
        end, before = ends.get(first & mask, (-1, place))
        if first <= end:
            counted.violation(
                f"{first} to {min(end, last)}: minted by {paths[before].name} and again by {paths[place].name}"
            )
        passed_on += before != place
        ends[first & mask] = max((end, before), (last, place))
    return counted.ids, passed_on, counted.violations


async def verify(fleet: Fleet, under_faults: UnderFaults) -> Verdict:
    """Run the workload, and compare the ids of all processes, also of killed ones."""
    await under_faults()
    paths = sorted(fleet.histories.glob("*.ids"))
    count, passed_on, violations = compare(paths, _worker_bits(len(fleet.processes)))
    if not passed_on:
        violations.append("no worker number has passed to another process, so the run proves too little")
    return Verdict(violations, {"ids": count, "processes": len(paths), "workers passed on": passed_on})
