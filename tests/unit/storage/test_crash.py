"""Check that recovery from a crash returns all acknowledged data, and nothing else.

The simulated crashes lose, tear and reorder unsynced writes.
"""

from __future__ import annotations

import errno
from contextlib import suppress
from itertools import count, pairwise, product
from pathlib import Path
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordlib.errors import StorageFailed, StorageFull
from coordlib.raft.messages import HardState
from coordlib.storage.base import Persist
from coordlib.storage.posix import PosixFileSystem
from coordlib.testing.disk import CrashNow, SimulatedFileSystem
from coordlib.testing.pending_changes import PendingChange
from tests.support.conformance.storage import make_entries, make_meta
from tests.support.harnesses.storage import (
    DIRECTORY,
    StorageDriver,
    crashed_runs,
    keep_unsynced,
    lose_unsynced,
    make_storage,
    script,
)

FATES = ("keep", "lose", "random", "random", "reverse")


def crash(fs: SimulatedFileSystem, fate: str, rng: Random) -> None:
    if fate == "keep":
        keep_unsynced(fs)
    elif fate == "lose":
        lose_unsynced(fs)
    elif fate == "reverse":
        fs.crash_with(lambda change: [change], lambda: rng.random() < 0.5, lambda changes: changes.reverse())
    else:
        fs.crash(rng)


def test_the_simulated_disk_ends_with_the_same_files_as_a_real_one(tmp_path: Path) -> None:
    fs = SimulatedFileSystem()
    script(StorageDriver(fs, Random(0)))
    script(StorageDriver(PosixFileSystem(), Random(0), directory=tmp_path))  # type: ignore[arg-type]  # no crashes here
    real = {f"{DIRECTORY}/{path.name}": path.read_bytes() for path in tmp_path.iterdir() if path.name != "lock"}
    assert real == {path: fs.content(path) for path in fs.paths()}
    logs = [path for path in fs.paths() if path.endswith(".log")]
    assert len(logs) >= 2
    assert logs[0] != f"{DIRECTORY}/0000000000000001.log"
    assert fs.open_files == 0
    make_storage(fs).open()
    assert fs.open_files == 1


@pytest.mark.slow
def test_a_crash_before_any_disk_operation_loses_nothing_acknowledged() -> None:
    for crash_at, driver in enumerate(crashed_runs()):
        for number, fate in enumerate(FATES):
            rng = Random(crash_at * 100 + number)
            survivor = driver.clone(rng)
            crash(survivor.fs, fate, rng)
            survivor.open_after_crash()
            survivor.check_snapshots()
            # Everything that open() returned is durable, so an immediate second crash changes nothing.
            lose_unsynced(survivor.fs)
            survivor.open()
            survivor.check_snapshots()
            survivor.write([Persist(0, None, [])])
            survivor.write([survivor.persist(0), survivor.persist(1)])
    assert crash_at > 80


@pytest.mark.slow
def test_a_crash_during_or_after_recovery_from_a_kill_loses_nothing_acknowledged() -> None:
    """A killed process leaves its writes in the page cache, so recovery must sync them before relying on them."""
    for crash_at, driver in enumerate(crashed_runs()):
        for opening in count():
            survivor = driver.clone(Random(crash_at * 100 + opening))
            survivor.fs.crash_at = opening
            with suppress(CrashNow):
                survivor.open()
                break
            for _ in range(3):
                last = survivor.clone(survivor.rng)
                last.fs.crash(last.rng)
                last.open()
                last.check_snapshots()
        lose_unsynced(survivor.fs)
        survivor.open()


@pytest.mark.slow
@pytest.mark.parametrize(
    "operation", ["allocate", "pwrite", "datasync", "create", "sync_directory", "rename", "unlink"]
)
def test_a_failure_of_any_disk_operation_is_final_and_loses_nothing_acknowledged(operation: str) -> None:
    total = SimulatedFileSystem()
    script(StorageDriver(total, Random(0)))
    for skip in range(total.counts[operation]):
        fs = SimulatedFileSystem()
        driver = StorageDriver(fs, Random(skip))
        fs.fail(operation, skip=skip)
        try:
            script(driver)
        except StorageFailed:
            with pytest.raises(StorageFailed):
                driver.storage.write([Persist(0, None, [])])
        driver.storage.close()
        is_killed = skip % 2
        fs.kill()
        if not is_killed:
            fs.crash(driver.rng)
        driver.open()
        lose_unsynced(fs)
        driver.open()


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["datasync", "sync_directory"])
def test_writes_after_a_failed_fsync_and_a_restart_survive_a_power_cut(operation: str) -> None:
    """
    A restarted process must not assume that everything it can read is durable.

    After a failed fsync, data can remain in the page cache even though it never reached the disk.
    """
    total = SimulatedFileSystem()
    script(StorageDriver(total, Random(0)))
    for skip, steps in product(range(total.counts[operation]), (1, 10)):
        fs = SimulatedFileSystem()
        driver = StorageDriver(fs, Random(skip))
        fs.fail(operation, skip=skip)
        with suppress(StorageFailed):
            script(driver)
        fs.kill()
        driver.open()
        driver.term = 10
        assert not driver.run_until_crash(steps)
        lose_unsynced(fs)
        driver.open()
        driver.check_snapshots()


def test_a_torn_write_stays_discarded_if_the_fsync_that_erases_it_fails() -> None:
    driver, offset, data = _last_write(600, 5)
    fs = driver.fs
    fs.crash_with(lambda change: [PendingChange(offset, data[:-1])] * (change.data == data), lambda: True)
    fs.fail("datasync")
    with pytest.raises(StorageFailed):
        driver.open()
    fs.kill()
    # This start reads zeros from the page cache, while the disk still holds the torn write. Unless that write is erased
    # again, it will look like corruption once the segment is no longer the last one.
    driver.open()
    driver.write([Persist(0, None, make_entries(4, 4, 1, 1 << 14))])
    lose_unsynced(fs)
    driver.open()


@pytest.mark.parametrize(
    "operation",
    ["make_directory", "lock", "allocate", "pwrite", "datasync", "create", "sync_directory", "rename", "unlink"],
)
@pytest.mark.slow
def test_a_start_on_a_full_disk_raises_storage_full_and_can_be_retried(operation: str) -> None:
    failures = 0
    for driver in crashed_runs():
        fs = driver.fs
        fs.kill()
        fs.fail(operation, error=errno.ENOSPC, is_sticky=True)
        try:
            driver.open()
        except StorageFull:
            failures += 1
        fs.kill()
        driver.open()
        lose_unsynced(fs)
        driver.open()
    assert failures


def test_a_start_removes_unfinished_files_before_it_needs_space() -> None:
    """Start-up rewrites the end of the log, which needs free space on a copy-on-write file system."""
    fs = SimulatedFileSystem()
    driver = StorageDriver(fs, Random(0))
    driver.open()
    driver.write([Persist(0, None, make_entries(1, 3))])
    driver.storage.create_snapshot(0, make_meta(2))
    fs.kill()
    fs.fail("pwrite", error=errno.ENOSPC)
    with pytest.raises(StorageFull):
        driver.open()
    assert not [path for path in fs.paths() if path.endswith(".tmp")]


def test_the_first_start_syncs_the_parent_of_an_existing_directory() -> None:
    """The process that created the directory may have died before it synced the directory entry."""
    fs = SimulatedFileSystem()
    fs.make_directory(DIRECTORY)
    fs.fail("sync_directory", path=f"{DIRECTORY}/..")
    with pytest.raises(StorageFailed):
        make_storage(fs).open()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_random_runs_with_crashes_lose_nothing_acknowledged(seed: int) -> None:
    run_with_crashes(seed, rounds=12)


@pytest.mark.slow
@settings(max_examples=40)
@given(st.integers(min_value=1000, max_value=10**9), st.sampled_from([64, 300, 4096]))
def test_runs_with_random_segment_sizes_lose_nothing_acknowledged(seed: int, fill: int) -> None:
    run_with_crashes(seed, rounds=6, fill_size_bytes=fill, segment_size_bytes=5200 + seed % 3000)


def run_with_crashes(seed: int, rounds: int, **options: int) -> None:
    rng = Random(seed)
    fs = SimulatedFileSystem()
    driver = StorageDriver(fs, rng, **options)
    driver.open()
    for _ in range(rounds):
        draw = rng.random()
        if draw < 0.7:
            fs.crash_at = fs.modifications + rng.randrange(40)
        elif draw < 0.95:
            operation = rng.choice(["pwrite", "datasync", "sync_directory", "rename"])
            fs.fail(operation, error=rng.choice([errno.EIO, errno.ENOSPC]), skip=rng.randrange(8))
        driver.run_until_crash(30)
        if rng.random() < 0.75:
            fs.crash(rng)
        else:
            fs.kill()
        driver.open_after_crash()
        driver.check_snapshots()


def test_every_combination_of_lost_and_kept_changes_around_one_write_recovers() -> None:
    def run(driver: StorageDriver) -> None:
        driver.open()
        driver.write([Persist(0, HardState(1, "a"), make_entries(1, 3, 1, 250))])
        driver.write([Persist(0, None, make_entries(4, 4, 1, 900))])
        driver.write([Persist(0, None, make_entries(5, 5, 1, 10))])

    for driver in crashed_runs(run):
        fs = driver.fs
        changes = len(fs.pending())
        names = len(fs._pending_names)
        assert changes + names <= 8
        for kept in product((False, True), repeat=changes + names + 1):
            fates = iter(kept)
            survivor = driver.clone(Random(0))
            is_reversed = next(fates)
            survivor.fs.crash_with(
                lambda change, fates=fates: [change] if next(fates) else [],  # type: ignore[misc]
                lambda fates=fates: next(fates),  # type: ignore[misc]
                list.reverse if is_reversed else None,
            )
            survivor.open()


def _last_write(size: int, entries: int) -> tuple[StorageDriver, int, bytes]:
    """Create a log whose last batch is written but not synced. Return the driver and the batch's offset and bytes."""
    fs = SimulatedFileSystem()
    driver = StorageDriver(fs, Random(0), segment_size_bytes=1 << 14)
    driver.open()
    driver.write([Persist(0, HardState(1, "a"), make_entries(1, 2, 1, 50))])
    driver.write([Persist(0, None, make_entries(3, 3, 1, 50))])
    fs.crash_at = fs.modifications + 1
    with pytest.raises(CrashNow):
        driver.write([Persist(0, HardState(2, ""), make_entries(3, 2 + entries, 2, size))])
    ((offset, data),) = [change for _, change in fs.pending() if change.data and any(change.data)]
    assert data is not None
    return driver, offset, data


def _open_with(driver: StorageDriver, keep: list[PendingChange]) -> tuple[bool, list[str]]:
    """
    Simulate a crash that tears the last write, and then reopen the log.

    `keep` lists the pieces of the write that reach the disk. Return a pair: whether the write survived, and the list of
    messages from recovery.
    """
    survivor = driver.clone(Random(0))
    survivor.fs.crash_with(lambda change: keep if change.data and any(change.data) else [], lambda: True)
    notes = survivor.open().notes
    is_there = survivor.model.groups[0].hard_state.term == 2
    # A discarded batch must not reappear after new data is written in its place.
    survivor.write([Persist(0, HardState(9, "b"), make_entries(4, 4, 9, 10))])
    lose_unsynced(survivor.fs)
    assert survivor.open().notes == []
    return is_there, notes


@pytest.mark.slow
def test_a_last_write_torn_at_any_byte_is_discarded_entirely() -> None:
    driver, offset, data = _last_write(60, 3)
    for size in range(len(data) + 1):
        is_there, notes = _open_with(driver, [PendingChange(offset, data[:size])] if size else [])
        assert is_there == (size == len(data))
        assert len(notes) == (0 < size < len(data))


@pytest.mark.slow
def test_a_last_write_without_its_beginning_is_discarded_entirely() -> None:
    """Blocks can reach the disk in any order, so a crash may keep the end of a write and lose its beginning."""
    driver, offset, data = _last_write(60, 3)
    for size in range(1, len(data)):
        is_there, notes = _open_with(driver, [PendingChange(offset + size, data[size:])])
        assert not is_there
        assert len(notes) == (1 if any(data[size:]) else 0)


def test_a_last_write_with_missing_sectors_is_discarded_entirely() -> None:
    driver, offset, data = _last_write(600, 5)
    bounds = [0, *range(512 - offset % 512, len(data), 512), len(data)]
    pieces = list(pairwise(bounds))
    assert 6 <= len(pieces) <= 8
    for kept in product((False, True), repeat=len(pieces)):
        parts = [
            PendingChange(offset + start, data[start:end])
            for (start, end), is_kept in zip(pieces, kept, strict=True)
            if is_kept
        ]
        is_there, _ = _open_with(driver, parts)
        assert is_there == all(kept)


def test_the_simulated_disk_loses_a_rename_without_a_directory_sync() -> None:
    fs = SimulatedFileSystem()
    file = fs.open("/data/x.tmp", create=True)
    file.pwrite(b"abc", 0)
    file.datasync()
    fs.sync_directory("/data")
    fs.rename("/data/x.tmp", "/data/x")
    lose_unsynced(fs)
    assert fs.paths() == ["/data/x.tmp"]
    fs.rename("/data/x.tmp", "/data/x")
    fs.sync_directory("/data")
    lose_unsynced(fs)
    assert fs.paths() == ["/data/x"]


def test_the_simulated_disk_hides_what_a_failed_fsync_has_lost() -> None:
    """
    The simulated disk must behave as Linux does after a failed fsync.

    Retrying the fsync succeeds, and the data can still be read. The loss becomes visible only after a crash.
    """
    fs = SimulatedFileSystem()
    file = fs.open("/data/x", create=True)
    fs.sync_directory("/data")
    file.pwrite(b"abc", 0)
    fs.fail("datasync")
    with pytest.raises(OSError):
        file.datasync()
    file.datasync()
    assert file.pread(3, 0) == b"abc"
    keep_unsynced(fs)
    assert fs.content("/data/x") == b""
