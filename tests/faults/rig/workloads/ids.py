"""
A workload that checks that no id is minted twice. Every application keeps minting ids, singly and in blocks.

Each id contains a worker number, which the minting process leases from the cluster. Duplicates are most likely when
another process takes over that number. To force frequent takeovers, the workload uses few worker numbers and short
leases.

Each process mints under several names with one layout, and records each name's ids in a separate file, as 8-byte
integers. Within a file, the ids must increase. To
save memory, the check groups consecutive ids into ranges. Ranges with the same worker number must not overlap.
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

NAMES: Final = ("hunted", "chased", "tracked")
WINDOW_SECONDS: Final = 2.0
BATCH_MAX: Final = 4000
CHILD_BLOCKS: Final = 200
CHILD_SECONDS_MAX: Final = 20.0
CHUNK: Final = 1 << 14


def _worker_bits(hosts: int) -> int:
    """Return the width of an id's worker number in bits. It is kept small to force the reuse of worker numbers."""
    return (hosts + 1).bit_length()


def _append(path: str, ids: array[int]) -> None:
    with open(path, "ab") as file:
        ids.tofile(file)


class Work(base.Work):
    """Runs one thread that mints ids."""

    pause_seconds = 0.015

    def start(self) -> None:
        layout = Layout(
            time_bits=41, sequence_bits=12, worker_bits=_worker_bits(self._settings["hosts"]), name="hunted"
        )
        self._generators = [self._cluster.ids(name, layout=layout, window=WINDOW_SECONDS) for name in NAMES]
        self._ids = self._generators[0]
        self._forks = 0
        rng = self._rng(0)
        self._repeat(partial(self._mint, rng), rng)

    def _mint(self, rng: random.Random) -> None:
        """Mint a batch of ids, singly or as a block, and record them even if an error interrupts the batch."""
        count, batch = rng.randint(1, BATCH_MAX), array("q")
        ids = rng.choice(self._generators)
        try:
            batch.extend(islice(iter(ids.mint, -1), count) if rng.random() < 0.5 else ids.mint_many(count))
        finally:
            _append(self._path(f"{ids.name}.ids"), batch)

    def fork(self) -> int:
        """Fork while another thread is minting ids, and return the child's exit code."""
        self._forks += 1
        path = self._path(f"child-{self._forks}.ids")
        if "fork-keeps-chunk" in self._sabotage:
            # Record the same reserved ids for both parent and child. If they merely shared a lease, a duplicate would
            # depend on their being scheduled in the same millisecond.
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
        """Mint ids in a forked child. The inherited generator must not keep using the parent's worker number."""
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


class _Tally:
    """A running count of the ids read, and the violations found so far."""

    def __init__(self) -> None:
        self.ids = 0
        self.violations: list[str] = []

    def violation(self, text: str) -> None:
        if len(self.violations) < 1000:
            self.violations.append(text)


def _ranges(path: Path, file_index: int, step: int, tally: _Tally) -> Iterator[tuple[int, int, int]]:
    """
    Yield (first, last, file_index) for each run of consecutive ids in the file at `path`.

    Two ids are consecutive if they differ by `step`. If an id is not greater than the previous one, add a violation to
    `tally`.
    """
    first = last = -1
    with path.open("rb") as file:
        while data := file.read(CHUNK * 8):
            ids = array("q", data[: len(data) // 8 * 8])  # a killed process may leave a partial id at the end
            if not ids:
                break
            tally.ids += len(ids)
            if last < 0:
                first = ids[0]
            elif ids[0] - last != step:
                yield first, last, file_index
                if ids[0] <= last:
                    tally.violation(f"{path.name}: {ids[0]} comes after {last}")
                first = ids[0]
            gaps = enumerate(map(sub, islice(ids, 1, None), ids, strict=False), 1)
            for index in [index for index, gap in gaps if gap != step]:
                yield first, ids[index - 1], file_index
                if ids[index] <= ids[index - 1]:
                    tally.violation(f"{path.name}: {ids[index]} comes after {ids[index - 1]}")
                first = ids[index]
            last = ids[-1]
    if last >= 0:
        yield first, last, file_index


def compare(paths: Sequence[Path], worker_bits: int) -> tuple[int, int, list[str]]:
    """
    Check that no id appears twice in the files at `paths`.

    Each file holds the ids minted by one process. The lowest `worker_bits` bits of an id must be its worker number. The
    files are read in chunks to save memory.

    Returns:
        A tuple of (id count, handover count, violations). A handover occurs when a process takes over a worker
        number from another process.
    """
    tally = _Tally()
    step, mask = 1 << worker_bits, (1 << worker_bits) - 1
    # Each file's ranges are in increasing order, so they can be merged by first id. Two ranges with the same worker
    # number then overlap if the later one begins before the earlier one ends.
    ends: dict[int, tuple[int, int]] = {}
    processes = [path.name.partition(".")[0] for path in paths]
    handovers = 0
    for first, last, file_index in heapq.merge(
        *(_ranges(path, file_index, step, tally) for file_index, path in enumerate(paths))
    ):
        end, before = ends.get(first & mask, (-1, file_index))
        if first <= end:
            tally.violation(
                f"{first} to {min(end, last)}: minted by {paths[before].name} and again by {paths[file_index].name}"
            )
        handovers += processes[before] != processes[file_index]
        ends[first & mask] = max((end, before), (last, file_index))
    return tally.ids, handovers, tally.violations


async def verify(fleet: Fleet, under_faults: UnderFaults) -> Verdict:
    """Run the workload, and check the ids of all processes, including those that were killed."""
    await under_faults()
    paths = sorted(fleet.histories.glob("*.ids"))
    count, handovers, violations = compare(paths, _worker_bits(len(fleet.processes)))
    if not handovers:
        violations.append("no worker number has passed to another process, so the run proves too little")
    return Verdict(violations, {"ids": count, "files": len(paths), "worker numbers reused": handovers})
