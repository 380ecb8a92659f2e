"""
Check that the storage recovers from a power cut at any point.

The tests cut the power before each disk operation in turn. A power cut can leave the disk in many different states.
`test_crash.py` samples a few of them, whereas this module tries the following cases systematically:

* One unsynced write is lost, and the others survive.
* One unsynced write survives, and the others are lost.
* A write is torn at a sector boundary, in the middle, or one byte from either end.
* The writes reach the disk in reverse order.
* Unsynced directory entries survive or are lost.

If only a few changes are unsynced, the tests try every combination of lost and surviving changes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import product
from random import Random

import pytest

from coordlib.raft.messages import HardState
from coordlib.storage.base import Persist
from coordlib.testing.disk import SimulatedFileSystem
from coordlib.testing.pending_changes import PendingChange
from tests.support.conformance.storage import make_entries
from tests.support.harnesses.storage import StorageDriver, crashed_runs, lose_unsynced, script

SECTOR = 512
SUBSETS_MAX = 5  # all subsets are tried for up to this many unsynced changes and directory entries

# The surviving parts of each change, whether each directory entry survives, and whether the order is reversed.
Fate = tuple[list[list[PendingChange]], list[bool], bool]


def _parts(change: PendingChange) -> Iterator[list[PendingChange]]:
    """Yield the prefixes and suffixes of a write that may reach the disk if a crash interrupts it."""
    offset, data = change
    if data is None:
        return
    size = len(data)
    bounds = range(SECTOR - offset % SECTOR, size, SECTOR)
    # Sector boundaries make no difference in a write that contains only zeros.
    cuts = {1, size // 2, size - 1} | (set(bounds) if any(data) else set())
    for cut in sorted(cut for cut in cuts if 0 < cut < size):
        yield [PendingChange(offset, data[:cut])]
        yield [PendingChange(offset + cut, data[cut:])]


def _fates(changes: list[PendingChange], names: int) -> Iterator[Fate]:
    all_kept: list[list[PendingChange]] = [[change] for change in changes]
    all_lost: list[list[PendingChange]] = [[] for _ in changes]
    no_name, every_name = [False] * names, [True] * names
    if len(changes) + names <= SUBSETS_MAX:
        for kept in product((False, True), repeat=len(changes) + names):
            contents = [[c] if is_kept else [] for c, is_kept in zip(changes, kept, strict=False)]
            yield contents, list(kept[len(changes) :]), False
    else:
        for each_name in (no_name, every_name):
            yield all_kept, each_name, False
            yield all_lost, each_name, False
            for place in range(len(changes)):
                yield [*all_lost[:place], all_kept[place], *all_lost[place + 1 :]], each_name, False
                yield [*all_kept[:place], all_lost[place], *all_kept[place + 1 :]], each_name, False
        for place in range(names):
            for is_kept in (False, True):
                single = [not is_kept] * names
                single[place] = is_kept
                yield all_kept, single, False
    if len(changes) > 1:
        yield all_kept, every_name, True
    for place, change in enumerate(changes):
        for part in _parts(change):
            yield [*all_kept[:place], part, *all_kept[place + 1 :]], every_name, False
            if len(changes) > 1:
                yield [*all_lost[:place], part, *all_lost[place + 1 :]], no_name, False


def _cut_power(fs: SimulatedFileSystem, fate: Fate) -> None:
    contents, names, is_reversed = fate
    next_content, next_name = iter(contents), iter(names)
    fs.crash_with(lambda change: next(next_content), lambda: next(next_name), list.reverse if is_reversed else None)


def _changes(fs: SimulatedFileSystem) -> tuple[list[PendingChange], int]:
    """
    Return the list of unsynced changes to files, and the number of unsynced directory entries.

    The list is in the order in which `crash_with` visits the changes.
    """
    changes: list[PendingChange] = []
    names = 0

    def see_change(change: PendingChange) -> list[PendingChange]:
        changes.append(change)
        return []

    def see_name() -> bool:
        nonlocal names
        names += 1
        return False

    fs.clone().crash_with(see_change, see_name)
    return changes, names


def _random_run(driver: StorageDriver) -> None:
    driver.open()
    for _ in range(12):
        driver.step()
    driver.storage.close()


def _large_segment_run(driver: StorageDriver) -> None:
    """Write several batches into a segment that is too large to be pre-filled with zeros in a single write."""
    driver.open()
    driver.write([Persist(0, HardState(1, "a"), make_entries(1, 3, 1, 3000))])
    driver.write([Persist(0, None, make_entries(4, 9, 1, 100))])
    driver.write([Persist(0, HardState(2, ""), make_entries(6, 7, 2, 9000))])
    driver.storage.close()


RUNS: dict[str, tuple[Callable[[StorageDriver], None], int, dict[str, int]]] = {
    "scripted": (script, 0, {}),
    **{f"drawn {seed}": (_random_run, seed, {}) for seed in range(1, 5)},
    "large": (_large_segment_run, 0, {"segment_size_bytes": 64 << 10, "fill_size_bytes": 16 << 10}),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_a_power_cut_at_any_point_of_a_run_loses_nothing(name: str) -> None:
    run, seed, options = RUNS[name]
    torn = 0
    for driver in crashed_runs(run, seed, **options):
        changes, names = _changes(driver.fs)
        seen: set[tuple[tuple[str, bytes], ...]] = set()
        for fate in _fates(changes, names):
            survivor = driver.clone(Random(0))
            _cut_power(survivor.fs, fate)
            left = tuple((path, survivor.fs.content(path)) for path in survivor.fs.paths())
            if left in seen:
                continue  # for example, zeros written over zeros
            seen.add(left)
            for _ in range(2):
                survivor.open()
                survivor.check_snapshots()
                lose_unsynced(survivor.fs)
            survivor.open()
            index = survivor.model.group(0).last_index + 1
            survivor.write([Persist(0, HardState(99, "a"), make_entries(index, index, 99, 40))])
            lose_unsynced(survivor.fs)
            survivor.open()
            torn += any(kept not in ([], [change]) for kept, change in zip(fate[0], changes, strict=True))
    assert torn > 20
