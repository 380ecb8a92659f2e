"""Check that the storage reports disk damage as corruption.

The exception is damage to the last write, which cannot be distinguished from a write that a crash interrupted.
"""

from __future__ import annotations

from random import Random
from struct import pack_into
from zlib import crc32

import pytest

from coordlib.errors import StartError, StorageCorrupt, StorageFailed
from coordlib.raft.messages import HardState
from coordlib.storage import records
from coordlib.storage.base import Persist
from coordlib.storage.records import SEGMENT_HEADER_SIZE, scan_segment, segment_header
from coordlib.storage.snapshots import snapshot_name
from coordlib.testing.disk import SimulatedFileSystem
from tests.support.conformance.storage import make_entries, make_meta, write_snapshot
from tests.support.harnesses.storage import DIRECTORY, StorageDriver, keep_unsynced, make_storage

SEGMENT_1 = f"{DIRECTORY}/0000000000000001.log"
SEGMENT_2 = f"{DIRECTORY}/0000000000000002.log"
IDENTITY = f"{DIRECTORY}/identity"


def make_log(
    batches: int = 4, *, size: int = 40, vote: str = "a", is_closed: bool = False, **options: int
) -> StorageDriver:
    """
    Write and sync a log with the given number of batches, and return its driver.

    If `is_closed` is true, close the storage cleanly. Otherwise, simulate a crash while it is still open.
    """
    driver = StorageDriver(SimulatedFileSystem(), Random(0), **options)
    driver.open()
    for index in range(1, batches + 1):
        driver.write([Persist(0, HardState(index, vote), make_entries(index, index, index, size))])
    if is_closed:
        driver.storage.close()
    keep_unsynced(driver.fs)
    return driver


def make_snapshot(payload: bytes) -> tuple[StorageDriver, str]:
    """Write a log and a snapshot. Return the driver, whose storage is still open, and the snapshot's path."""
    driver = make_log(8)
    driver.open()
    write_snapshot(driver.storage, 0, make_meta(7, 7), payload)
    (path,) = files(driver.fs, ".snap")
    return driver, path


def files(fs: SimulatedFileSystem, suffix: str) -> list[str]:
    return [path for path in fs.paths() if path.endswith(suffix)]


def batch_bounds(fs: SimulatedFileSystem, path: str = SEGMENT_1) -> list[tuple[int, int]]:
    content = fs.content(path)
    scan = scan_segment(content, crc32(content[:SEGMENT_HEADER_SIZE]), None)
    return [(batch.offset, batch.end) for batch in scan.batches]


def assert_corrupt_and_untouched(fs: SimulatedFileSystem, match: str = "coordlib members replace") -> None:
    before = {path: fs.content(path) for path in fs.paths()}
    with pytest.raises(StorageCorrupt, match=match):
        make_storage(fs).open()
    assert before == {path: fs.content(path) for path in fs.paths()}


def test_a_flipped_bit_anywhere_before_the_last_write_is_corruption() -> None:
    driver = make_log()
    (start, _), *_, (last, _) = batch_bounds(driver.fs)
    for offset in [*range(0, SEGMENT_HEADER_SIZE, 7), *range(44), *range(start, last)]:
        fs = driver.fs.clone()
        fs.flip_bit(SEGMENT_1, offset, offset % 8)
        assert_corrupt_and_untouched(fs)


def test_a_flipped_bit_in_the_last_write_looks_like_a_torn_tail() -> None:
    """The storage cannot distinguish damage to its last write from a write that a crash interrupted.

    It discards the write, and relies on other members to notice if acknowledged entries were lost.
    """
    driver = make_log()
    before = driver.model.recovered()[1]
    (start, end) = batch_bounds(driver.fs)[-1]
    for offset in range(start, end):
        fs = driver.fs.clone()
        fs.flip_bit(SEGMENT_1, offset, offset % 8)
        recovered = make_storage(fs).open()
        assert before[0].entries[:-1] == list(recovered.groups[0].entries)
        assert len(recovered.notes) == 1
        assert "never acknowledged, unless" in recovered.notes[0]


def test_after_an_orderly_shutdown_a_flipped_bit_in_any_write_is_corruption() -> None:
    """A clean shutdown appends a marker to the log, so damage before the marker cannot be mistaken for a torn write."""
    driver = make_log(is_closed=True)
    (start, _), *_, (mark, end) = batch_bounds(driver.fs)
    for offset in range(start, mark):
        fs = driver.fs.clone()
        fs.flip_bit(SEGMENT_1, offset, offset % 8)
        assert_corrupt_and_untouched(fs)
    for offset in range(mark, end):
        fs = driver.fs.clone()
        fs.flip_bit(SEGMENT_1, offset)
        driver.model.check(make_storage(fs).open())


def test_a_flipped_bit_anywhere_in_a_segment_that_is_not_the_last_is_corruption() -> None:
    driver = make_log(8, size=400)
    size = len(driver.fs.content(SEGMENT_1))
    assert SEGMENT_2 in driver.fs.paths()
    for offset in range(0, size, 3):
        fs = driver.fs.clone()
        fs.flip_bit(SEGMENT_1, offset, offset % 8)
        assert_corrupt_and_untouched(fs)


def test_a_flipped_bit_beyond_the_last_write_loses_nothing() -> None:
    driver = make_log()
    end = batch_bounds(driver.fs)[-1][1]
    for offset in range(end, len(driver.fs.content(SEGMENT_1)), 5):
        fs = driver.fs.clone()
        fs.flip_bit(SEGMENT_1, offset)
        driver.model.check(make_storage(fs).open())


@pytest.mark.parametrize("position", range(3))
def test_a_batch_replaced_by_zeros_or_by_another_batch_is_corruption(position: int) -> None:
    """A faulty disk can lose a write, return a stale sector, or write data to the wrong place."""
    driver = make_log()
    bounds = batch_bounds(driver.fs)
    start, end = bounds[position]
    other_start, other_end = bounds[(position + 1) % 3 + (position == 2)]
    content = driver.fs.content(SEGMENT_1)
    for data in (bytes(end - start), content[other_start:other_end]):
        fs = driver.fs.clone()
        fs.overwrite(SEGMENT_1, start, data)
        assert_corrupt_and_untouched(fs)


@pytest.mark.parametrize("position", [1, 2, 3])
def test_a_stale_batch_is_corruption_even_if_it_fits(position: int) -> None:
    """
    The test swaps in a valid batch from another log, with the same size and sequence number.

    This can be detected only because each batch is chained to the checksum of the batch before it.
    """
    driver, other = make_log(), make_log(vote="b")
    bounds = batch_bounds(driver.fs)
    assert batch_bounds(other.fs) == bounds
    start, end = bounds[position]
    driver.fs.overwrite(SEGMENT_1, start, other.fs.content(SEGMENT_1)[start:end])
    assert_corrupt_and_untouched(driver.fs)


def test_a_truncated_segment_is_corruption() -> None:
    """A crash never shortens a synced file, so even truncation at a batch boundary is corruption."""
    driver = make_log()
    for path in (SEGMENT_1, SEGMENT_2):
        content = driver.fs.content(path)
        for size in {*range(0, len(content), 7), *(end for _, end in batch_bounds(driver.fs)), len(content) - 1}:
            fs = driver.fs.clone()
            fs.damage(path, content[:size])
            assert_corrupt_and_untouched(fs)


def test_a_truncated_oversized_segment_is_corruption() -> None:
    fs = SimulatedFileSystem()
    storage = make_storage(fs)
    storage.open()
    for index in (1, 2):
        storage.write([Persist(0, None, make_entries(index, index, 1, 9000))])
    for path in (SEGMENT_1, SEGMENT_2):
        content = fs.content(path)
        for size in range(5200, len(content), 97):
            copy = fs.clone()
            copy.kill()
            copy.damage(path, content[:size])
            assert_corrupt_and_untouched(copy)


@pytest.mark.parametrize("is_closed", [False, True])
def test_a_log_that_lost_its_newest_files_is_corruption(is_closed: bool) -> None:
    driver = make_log(20, size=400, is_closed=is_closed)
    logs = files(driver.fs, ".log")
    for count in range(1, len(logs) + 1):
        fs = driver.fs.clone()
        for path in logs[-count:]:
            fs.unlink(path)
        assert_corrupt_and_untouched(fs)


def test_damage_before_a_torn_write_is_corruption() -> None:
    """
    A crash can tear only the last write, so damage to any earlier write must be corruption.

    Each write is synced before the next one starts. Even a fragment of the last write proves that this sync completed.
    """
    driver = make_log(3)
    content = driver.fs.content(SEGMENT_1)
    start, end = batch_bounds(driver.fs)[-1]
    damaged = batch_bounds(driver.fs)[-2][0] + 40
    for size in range(1, end - start - 8):
        fs = driver.fs.clone()
        fs.overwrite(SEGMENT_1, start + size, bytes(len(content) - start - size))
        fs.flip_bit(SEGMENT_1, damaged)
        assert_corrupt_and_untouched(fs)


def test_a_torn_write_that_contains_copies_of_batches_is_still_discarded() -> None:
    """An entry's payload may itself look like log data. Recovery must not mistake it for a later write."""
    driver = make_log(3)
    quoted = driver.fs.content(SEGMENT_1)[SEGMENT_HEADER_SIZE:].rstrip(b"\0")
    quoted += bytes(-len(quoted) % 8)
    driver.open()
    start = batch_bounds(driver.fs)[-1][1]
    for shift in range(8):
        fs = driver.fs.clone()
        storage = make_storage(fs)
        storage.open()
        entry = make_entries(4, 4, 4)[0]._replace(data=bytes(shift) + quoted)
        storage.write([Persist(0, None, [entry])])
        keep_unsynced(fs)
        fs.overwrite(SEGMENT_1, start, b"torn")
        driver.model.check(make_storage(fs).open())


def test_a_missing_segment_in_the_middle_is_corruption() -> None:
    driver = make_log(20, size=400)
    logs = files(driver.fs, ".log")
    assert len(logs) >= 4
    for path in logs[:-1]:
        fs = driver.fs.clone()
        fs.unlink(path)
        assert_corrupt_and_untouched(fs)


def test_segments_that_a_crash_brings_back_are_removed_again() -> None:
    """Removals are not synced, so a crash can undo any subset of them."""
    driver = make_log(20, size=400)
    driver.open()
    driver.snapshot(0, make_meta(18, 18))
    before = files(driver.fs, ".log")
    for _ in range(10):
        driver.storage.compact(0, 18)
    after = files(driver.fs, ".log")
    assert len(before) - len(after) >= 4
    for seed in range(20):
        rng = Random(seed)
        fs = driver.fs.clone()
        fs.crash_with(lambda change: [change], lambda rng=rng: rng.random() < 0.5)  # type: ignore[misc]
        driver.model.check(make_storage(fs).open())
        numbers = [int(path[-20:-4], 16) for path in fs.paths() if path.endswith(".log")]
        assert list(range(numbers[0], numbers[-1] + 1)) == numbers


def test_compaction_removes_one_file_now_and_another_with_each_new_segment() -> None:
    driver = make_log(40, size=400)
    driver.open()
    driver.snapshot(0, make_meta(40, 40))
    unlinks = driver.fs.counts["unlink"]
    driver.storage.compact(0, 40)
    assert driver.fs.counts["unlink"] == unlinks + 1
    before = len(driver.fs.paths())
    for index in range(41, 61):
        driver.write([Persist(0, None, make_entries(index, index, 40, 400))])
    assert driver.fs.counts["unlink"] > unlinks + 5
    assert len(driver.fs.paths()) <= before + 1


def test_compaction_keeps_segments_that_another_group_needs() -> None:
    driver = StorageDriver(SimulatedFileSystem(), Random(0))
    driver.open()
    driver.write([Persist(1, HardState(1, "a"), make_entries(1, 2))])
    for index in range(1, 20):
        driver.write([Persist(0, None, make_entries(index, index, 1, 500))])
    driver.snapshot(0, make_meta(19))
    for _ in range(5):
        driver.storage.compact(0, 19)
    assert SEGMENT_1 in driver.fs.paths()
    driver.snapshot(1, make_meta(2))
    for _ in range(5):
        driver.storage.compact(1, 2)
    assert SEGMENT_1 not in driver.fs.paths()
    keep_unsynced(driver.fs)
    driver.open()
    assert HardState(1, "a") == driver.model.groups[1].hard_state


def test_a_segment_of_another_disk_or_with_another_number_is_refused() -> None:
    fs = make_log(8, size=400).fs
    header = segment_header(b"another disk id!", 1, 5200)
    fs.overwrite(SEGMENT_1, 0, header)
    assert_corrupt_and_untouched(fs)
    fs.overwrite(SEGMENT_1, 0, segment_header(b"0123456789abcdef", 2, 5200))
    assert_corrupt_and_untouched(fs)


def test_an_identity_without_a_log_is_corruption() -> None:
    fs = make_log(1).fs
    fs.unlink(SEGMENT_1)
    assert_corrupt_and_untouched(fs)


def test_a_log_without_an_identity_is_corruption() -> None:
    fs = make_log(1).fs
    fs.unlink(IDENTITY)
    assert_corrupt_and_untouched(fs)


def test_a_flipped_bit_anywhere_in_the_identity_is_corruption() -> None:
    driver = make_log(1)
    for offset in range(len(driver.fs.content(IDENTITY))):
        fs = driver.fs.clone()
        fs.flip_bit(IDENTITY, offset, offset % 8)
        assert_corrupt_and_untouched(fs)


def test_a_truncated_identity_is_corruption() -> None:
    fs = make_log(1).fs
    content = fs.content(IDENTITY)
    for size in range(len(content)):
        fs.damage(IDENTITY, content[:size])
        assert_corrupt_and_untouched(fs, "identity is damaged")


@pytest.mark.parametrize(
    ("suffix", "header_size", "problem"), [("identity", 16, "identity is damaged"), (".snap", 36, "data is invalid")]
)
def test_undecodable_metadata_with_a_valid_checksum_is_corruption(suffix: str, header_size: int, problem: str) -> None:
    fs = make_snapshot(b"state")[0].fs.clone()
    (path,) = files(fs, suffix)
    header = fs.content(path)[:header_size]
    body = bytes(int.from_bytes(header[12:16], "little"))
    fs.overwrite(path, header_size, crc32(header + body).to_bytes(4, "little") + body)
    assert_corrupt_and_untouched(fs, problem)


def test_a_flipped_bit_in_a_snapshot_is_corruption_when_opened_or_read() -> None:
    driver, path = make_snapshot(bytes(range(100)))
    for offset in range(len(driver.fs.content(path))):
        fs = driver.fs.clone()
        fs.flip_bit(path, offset, offset % 8)
        storage = make_storage(fs)
        with pytest.raises(StorageCorrupt):
            storage.open()
            reader = storage.open_snapshot(0)
            assert reader is not None
            reader.read(0, 1000)


def test_a_truncated_snapshot_is_corruption() -> None:
    driver, path = make_snapshot(bytes(300))
    for size in range(0, len(driver.fs.content(path)), 5):
        fs = driver.fs.clone()
        fs.damage(path, fs.content(path)[:size])
        assert_corrupt_and_untouched(fs)


def test_swapped_blocks_of_a_snapshot_are_corruption() -> None:
    driver, path = make_snapshot(b"a" * 65536 + b"b" * 65536)
    content = driver.fs.content(path)
    start = content.index(b"a" * 100) - 4
    first, second = content[start : start + 65540], content[start + 65540 : start + 131080]
    driver.fs.overwrite(path, start, second + first)
    reader = driver.storage.open_snapshot(0)
    assert reader is not None
    with pytest.raises(StorageCorrupt):
        reader.read(70_000, 10)


def test_a_compacted_log_without_its_snapshot_is_corruption() -> None:
    driver = make_log(20, size=400)
    driver.open()
    driver.snapshot(0, make_meta(18, 18))
    driver.storage.compact(0, 18)
    keep_unsynced(driver.fs)
    (path,) = files(driver.fs, ".snap")
    driver.fs.unlink(path)
    assert_corrupt_and_untouched(driver.fs)


def test_an_older_copy_of_a_segment_is_corruption() -> None:
    """
    An outdated copy of a segment looks valid on its own.

    Recovery still detects the problem, because entries are missing between this segment and the next one.
    """
    driver = make_log(1, size=300)
    old = driver.fs.content(SEGMENT_1)
    driver.open()
    for index in range(2, 6):
        driver.write([Persist(0, None, make_entries(index, index, 5, 300))])
    assert SEGMENT_2 in driver.fs.paths()
    assert len(batch_bounds(driver.fs)) >= 2
    keep_unsynced(driver.fs)
    size = len(driver.fs.content(SEGMENT_1))
    driver.fs.overwrite(SEGMENT_1, 0, old.ljust(size, b"\0"))
    assert_corrupt_and_untouched(driver.fs)


def record(kind: int, index: int = 0, payload: bytes = b"") -> bytes:
    return records.RECORD.pack(kind, 0, 0, 0, 1, index, len(payload)) + payload


def replace_last_batch(fs: SimulatedFileSystem, path: str, body: bytes) -> None:
    """Replace the last batch of a segment with one that contains `body` and has valid checksums."""
    content = fs.content(path)
    seed = crc32(content[:SEGMENT_HEADER_SIZE])
    *earlier, last = scan_segment(content, seed, None).batches
    batch, _ = records.seal_batch([body], last.sequence, earlier[-1].checksum if earlier else seed, seed)
    fs.overwrite(path, last.offset, batch.ljust(last.end - last.offset, b"\0"))


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        pytest.param(record(records.ENTRY, 9), "entry 9 follows entry 3", id="gap"),
        pytest.param(record(99), "unknown kind 99", id="unknown kind"),
        pytest.param(record(records.ENTRY, 4, bytes(100))[:-50], "longer than its batch", id="cut record"),
        pytest.param(record(records.ENTRY, 4) + b"extra", "data after the last record", id="extra bytes"),
        pytest.param(record(records.HARD_STATE, payload=b"\xff"), "can't decode", id="invalid vote"),
    ],
)
def test_an_invalid_record_with_a_valid_checksum_is_not_mistaken_for_a_torn_write(body: bytes, problem: str) -> None:
    fs = make_log().fs
    replace_last_batch(fs, SEGMENT_1, body)
    assert_corrupt_and_untouched(fs, rf"1\.log: batch \d+ at byte \d+: .*{problem}")


@pytest.mark.parametrize(
    ("path", "body", "problem"),
    [
        pytest.param(SEGMENT_1, record(records.LINK), "the disk has lost acknowledged writes", id="different end"),
        pytest.param(SEGMENT_2, record(records.ENTRY, 2), "no link to the previous one", id="no link"),
        pytest.param(SEGMENT_2, record(records.CHECKPOINT, 7, bytes(8)), "contradicts the log", id="wrong checkpoint"),
    ],
)
def test_a_segment_that_does_not_continue_the_previous_one_is_corruption(path: str, body: bytes, problem: str) -> None:
    fs = make_log(2, size=800).fs
    replace_last_batch(fs, path, body)
    assert_corrupt_and_untouched(fs, problem)


def test_an_emptied_segment_before_the_active_one_is_corruption() -> None:
    fs = make_log(2, size=800).fs
    fs.overwrite(SEGMENT_1, SEGMENT_HEADER_SIZE, bytes(len(fs.content(SEGMENT_1)) - SEGMENT_HEADER_SIZE))
    assert_corrupt_and_untouched(fs, "empty, but later segments have data")


def test_a_log_with_only_empty_segments_left_is_not_mistaken_for_a_new_log() -> None:
    fs = make_log(2, size=800).fs
    fs.unlink(SEGMENT_1)
    fs.overwrite(SEGMENT_2, SEGMENT_HEADER_SIZE, bytes(len(fs.content(SEGMENT_2)) - SEGMENT_HEADER_SIZE))
    assert_corrupt_and_untouched(fs, "the segments before it are missing")


def test_a_read_error_is_a_failure_and_not_an_empty_log() -> None:
    fs = make_log().fs
    fs.fail("pread", path="0001.log")
    with pytest.raises(StorageFailed):
        make_storage(fs).open()
    make_log().model.check(make_storage(fs).open())


@pytest.mark.parametrize("name", ["identity", "segment", "snapshot"])
def test_a_newer_format_is_refused_with_advice_to_upgrade(name: str) -> None:
    driver, snapshot = make_snapshot(b"state")
    driver.storage.close()
    fs = driver.fs
    path, end = {"identity": (IDENTITY, 16), "segment": (SEGMENT_1, 40), "snapshot": (snapshot, 36)}[name]
    data = bytearray(fs.content(path))
    pack_into("<I", data, 8, 2)
    covered = crc32(data[:end])
    if name == "identity":
        covered = crc32(data[20:], covered)
    elif name == "snapshot":
        covered = crc32(data[40 : 40 + int.from_bytes(data[12:16], "little")], covered)
    pack_into("<I", data, end, covered)
    fs.overwrite(path, 0, bytes(data))
    before = {path: fs.content(path) for path in fs.paths()}
    with pytest.raises(StartError, match=r"format 2.*upgrade coordlib"):
        make_storage(fs).open()
    assert before == {path: fs.content(path) for path in fs.paths()}


@pytest.mark.parametrize("reads", range(3))
def test_a_read_error_in_a_snapshot_is_a_storage_failure(reads: int) -> None:
    """An I/O error while opening a snapshot must be reported as `StorageFailed` (found by simulator seed 2020)."""
    driver = make_log()
    storage = make_storage(driver.fs)
    storage.open()
    write_snapshot(storage, 0, make_meta(2, 2), b"state")
    driver.fs.fail("pread", path=".snap", skip=reads)
    with pytest.raises(StorageFailed, match="check the disk"):
        storage.open_snapshot(0)
    driver.fs.heal()
    assert storage.open_snapshot(0) is not None
    storage.close()


def test_a_read_error_in_an_open_snapshot_is_a_storage_failure() -> None:
    driver, path = make_snapshot(b"state")
    reader = driver.storage.open_snapshot(0)
    assert reader is not None
    driver.fs.fail("pread", path=path)
    with pytest.raises(StorageFailed, match="snap cannot be read"):
        reader.read(0, 5)
    assert reader.read(0, 5) == b"state"


def test_a_snapshot_that_is_damaged_or_lost_after_startup_cannot_be_opened() -> None:
    driver, path = make_snapshot(b"state")
    open_files = driver.fs.open_files
    driver.fs.flip_bit(path, 0)
    with pytest.raises(StorageCorrupt, match="header fails its checksum"):
        driver.storage.open_snapshot(0)
    driver.fs.unlink(path)
    with pytest.raises(StorageFailed, match="No such file"):
        driver.storage.open_snapshot(0)
    assert driver.fs.open_files == open_files


@pytest.mark.parametrize(("group", "index"), [(0, 8), (1, 7)])
def test_a_renamed_snapshot_is_corruption(group: int, index: int) -> None:
    driver, path = make_snapshot(b"state")
    driver.storage.close()
    driver.fs.rename(path, f"{DIRECTORY}/{snapshot_name(group, index)}")
    assert_corrupt_and_untouched(driver.fs, "does not match its name")


def test_a_snapshot_from_another_disk_is_corruption() -> None:
    driver, path = make_snapshot(b"state")
    driver.storage.close()
    other_fs = SimulatedFileSystem()
    other = make_storage(other_fs, new_disk_id=b"another disk id!")
    other.open()
    write_snapshot(other, 0, make_meta(7, 7))
    driver.fs.damage(path, other_fs.content(path))
    assert_corrupt_and_untouched(driver.fs, "written on another disk")


def test_an_aborted_snapshot_that_cannot_be_deleted_is_removed_at_the_next_start() -> None:
    driver, _ = make_snapshot(b"state")
    driver.fs.fail("unlink")
    driver.storage.create_snapshot(0, make_meta(8, 8)).abort()
    driver.storage.close()
    assert files(driver.fs, ".tmp")
    assert make_storage(driver.fs).open().groups[0].snapshot == make_meta(7, 7)
    assert not files(driver.fs, ".tmp")


@pytest.mark.parametrize(
    "name", ["copy-of-segment1.log", "original-copy-of-snapshot.snap", "original-copy-of-the-last.events"]
)
def test_a_file_whose_name_only_resembles_a_storage_file_is_ignored(name: str) -> None:
    driver = make_log()
    driver.fs.open(f"{DIRECTORY}/{name}", create=True).close()
    driver.open()
    driver.storage.events(0).resume(1, 1)
    assert files(driver.fs, name)
