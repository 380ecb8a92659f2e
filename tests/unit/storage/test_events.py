"""
Check that stored events are never silently lost.

Once a snapshot covers an event, the event must survive any crash. If a disk fault makes the event unreadable, the
storage must report an error.
"""

from __future__ import annotations

import errno
from contextlib import suppress
from random import Random

import pytest

from coordlib.errors import CoordError, StorageCorrupt, StorageFailed
from coordlib.storage.event_format import parse_events_name
from coordlib.storage.segments import SegmentStorage
from coordlib.testing.disk import CrashNow, SimulatedFileSystem
from tests.support.conformance.storage import make_event, make_meta, write_snapshot
from tests.support.harnesses.storage import DIRECTORY, lose_unsynced, make_storage


class Member:
    """
    A simulated cluster member that appends events, drops old ones and takes snapshots.

    Each snapshot records the range of events that must survive a restart. After a restart, the member continues from
    the end of that range. An event's content depends only on its position, so repeating an append writes the same data.

    Occasionally the member installs a snapshot as if a peer had sent it. Such a snapshot starts beyond the member's
    last event, so it replaces all existing events.
    """

    def __init__(self, fs: SimulatedFileSystem, seed: int) -> None:
        self.fs = fs
        self.rng = Random(seed)
        self.snapshots = 0
        self.first = self.next = 1
        self.storage: SegmentStorage

    def start(self) -> None:
        self.storage = make_storage(self.fs)
        recovered = self.storage.open()
        reader = self.storage.open_snapshot(0)
        self.first = self.next = 1
        if reader is not None:
            self.first, self.next = map(int, reader.read(0, 100).split())
            self.snapshots = reader.meta.index
            reader.close()
        assert recovered.groups.keys() <= {0}
        self.storage.events(0).resume(self.first, self.next)
        self.check()

    def check(self) -> None:
        events = self.storage.events(0)
        position = max(self.first, events.first)
        while position < self.next:
            page = events.read(position, 100, 2000)
            assert [event(position + place) for place in range(len(page))] == page
            position += len(page)
        assert events.next == max(self.next, events.first)

    def step(self) -> None:
        draw = self.rng.random()
        if draw < 0.75:
            count = self.rng.choice((1, 1, 3, 30))
            self.storage.events(0).append(self.next, [event(self.next + place) for place in range(count)])
            self.next += count
        elif draw < 0.8:
            self.check()
        elif draw < 0.85:
            first = self.next + self.rng.randrange(1, 50)
            next = first + self.rng.randrange(1, 50)
            self.storage.events(0).append(first, [event(position) for position in range(first, next)])
            if self.rng.random() < 0.5:
                # The member applies an event from its own log in the middle of the transfer.
                self.storage.events(0).append(self.next, [event(self.next)])
            self.snapshots += 1
            write_snapshot(self.storage, 0, make_meta(self.snapshots), b"%d %d" % (first, next))
            self.first, self.next = first, next
            self.storage.events(0).resume(first, next)
        else:
            first = self.rng.randrange(self.first, self.next + 1)
            self.snapshots += 1
            write_snapshot(self.storage, 0, make_meta(self.snapshots), b"%d %d" % (first, self.next))
            self.first = first
            self.storage.events(0).drop(first)


def event(position: int) -> bytes:
    return make_event(position, position * 7919 % 300)


@pytest.mark.slow
def test_a_crash_before_any_disk_operation_loses_no_event_of_a_snapshot() -> None:
    for crash_at in range(400):
        fs = SimulatedFileSystem()
        member = Member(fs, seed=1)
        fs.crash_at = crash_at
        with pytest.raises(CrashNow):
            member.start()
            while True:
                member.step()
        for seed in range(4):
            survivor = Member(fs.clone(), seed)
            if seed:
                survivor.fs.crash(survivor.rng)
            else:
                survivor.fs.kill()
            survivor.start()
            for _ in range(5):
                survivor.step()
            survivor.check()


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["datasync", "sync_directory"])
def test_a_snapshot_after_a_failed_fsync_and_a_restart_has_its_events(operation: str) -> None:
    """After a failed fsync, the next process can read events that are not on disk, so it must write them again."""
    for skip in range(60):
        fs = SimulatedFileSystem()
        member = Member(fs, seed=1)
        fs.fail(operation, skip=skip)
        with pytest.raises(StorageFailed):
            member.start()
            while True:
                member.step()
        fs.kill()
        member.start()
        end = member.next + 40
        member.storage.events(0).append(member.next, [event(place) for place in range(member.next, end)])
        write_snapshot(member.storage, 0, make_meta(1000), b"%d %d" % (member.first, end))
        lose_unsynced(fs)
        member.start()
        assert member.next == end


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_random_runs_with_crashes_and_failures_lose_no_event_of_a_snapshot(seed: int) -> None:
    fs = SimulatedFileSystem()
    member = Member(fs, seed)
    rng = member.rng
    for _ in range(20):
        if rng.random() < 0.7:
            fs.crash_at = fs.modifications + rng.randrange(60)
        else:
            operation = rng.choice(["pwrite", "datasync", "sync_directory", "create", "unlink"])
            fs.fail(operation, error=rng.choice([errno.EIO, errno.ENOSPC]), skip=rng.randrange(8))
        try:
            member.start()
            for _ in range(100):
                member.step()
        except CrashNow:
            pass
        except StorageFailed:
            with pytest.raises(StorageFailed):
                member.storage.events(0)
            member.storage.close()
        if rng.random() < 0.7:
            fs.crash(rng)
        else:
            fs.kill()
    member.start()
    assert member.snapshots > 5


@pytest.mark.slow
def test_a_damaged_event_is_never_read() -> None:
    fs = SimulatedFileSystem()
    member = Member(fs, seed=2)
    member.start()
    while member.next < 300:
        member.step()
    write_snapshot(member.storage, 0, make_meta(1000), b"%d %d" % (member.first, member.next))
    member.storage.close()
    paths = [path for path in fs.paths() if parse_events_name(path.rpartition("/")[2])]
    assert len(paths) > 3
    rng = Random(4)
    found = 0
    for _ in range(600):
        path = rng.choice(paths)
        survivor = Member(fs.clone(), 0)
        survivor.fs.flip_bit(path, rng.randrange(len(fs.content(path))), rng.randrange(8))
        try:
            survivor.start()
        except StorageCorrupt as error:
            assert "coordlib members replace" in error.message
            found += 1
    assert found > 100


def test_a_missing_or_truncated_file_is_detected_at_startup() -> None:
    fs = SimulatedFileSystem()
    member = Member(fs, seed=2)
    member.start()
    member.storage.events(0).append(1, [event(position) for position in range(1, 400)])
    write_snapshot(member.storage, 0, make_meta(1), b"1 400")
    member.storage.close()
    paths = [path for path in fs.paths() if parse_events_name(path.rpartition("/")[2])]
    for path in paths:
        for content in (None, b"", fs.content(path)[:-30]):
            survivor = Member(fs.clone(), 0)
            if content is None:
                survivor.fs.unlink(path)
            else:
                survivor.fs.damage(path, content)
            with pytest.raises(StorageCorrupt):
                survivor.start()


def damaged_disk(path_index: int, damage: str) -> SimulatedFileSystem:
    """
    Return a simulated disk with damaged or missing event files. The snapshot on the disk covers events 3 to 99.

    `damage` names the kind of damage. `path_index` selects the affected file, unless `damage` is "all lost".
    """
    member = Member(SimulatedFileSystem(), seed=2)
    member.start()
    member.storage.events(0).append(1, [event(position) for position in range(1, 100)])
    write_snapshot(member.storage, 0, make_meta(1), b"3 100")
    member.storage.close()
    fs = member.fs
    paths = [path for path in fs.paths() if path.endswith(".events")]
    content = fs.content(path := paths[path_index])
    if damage == "all lost":
        for path in paths:
            fs.unlink(path)
    elif damage == "lost":
        fs.unlink(path)
    elif damage == "cut":
        fs.damage(path, content[:-30])
    else:
        fs.flip_bit(path, {"header": 20, "index": 48 + 4 * 2, "event": len(content) - 1}[damage], 6)
    return fs


def start_and_repair(member: Member) -> None:
    """Start the member, append one more event, repair all damaged files, and check the events."""
    with suppress(StorageCorrupt):
        member.start()
    events = member.storage.events(0)
    events.append(100, [event(100)])
    for position in range(3, 100):
        with suppress(StorageCorrupt):
            events.read(position, 1, 0)
    while events.damage:
        file = min(events.damage)
        if wanted := events.repair(file):
            events.repair(file, wanted, [event(position) for position in range(wanted, wanted + 9)])
    member.next = 101
    member.check()


@pytest.mark.parametrize("path_index", [0, -2, -1])
@pytest.mark.parametrize("damage", ["event", "index", "header", "cut", "lost", "all lost"])
def test_the_repair_of_a_damaged_file_is_durable(path_index: int, damage: str) -> None:
    member = Member(damaged_disk(path_index, damage), 0)
    start_and_repair(member)
    lose_unsynced(member.fs)
    member.start()


def test_a_repair_can_restart_after_a_crash_at_any_point() -> None:
    damaged = damaged_disk(0, "cut")
    for operations in range(1000):
        member = Member(damaged.clone(), operations)
        member.fs.crash_at = member.fs.modifications + operations
        with suppress(CrashNow):
            start_and_repair(member)
            break
        member.fs.crash(member.rng)
        start_and_repair(member)
    assert 10 < operations < 999


def member_in_mid_repair() -> Member:
    """
    Return a member that is partway through repairing a truncated event file.

    The member has copied the intact events to a temporary file, and still needs the missing events from a peer.
    """
    member = Member(damaged_disk(0, "cut"), 0)
    with pytest.raises(StorageCorrupt):
        member.start()
    while not member.storage.events(0).repair(1):
        pass
    assert any(path.endswith(".tmp") for path in member.fs.paths())
    return member


def test_dropping_the_damaged_events_cancels_their_repair() -> None:
    member = member_in_mid_repair()
    events = member.storage.events(0)
    events.drop(events.end_of(1))
    assert not events.damage
    assert not any(path.endswith(".tmp") for path in member.fs.paths())
    member.check()


def test_a_damaged_file_that_is_no_longer_needed_is_removed_instead_of_repaired(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    member = member_in_mid_repair()
    events = member.storage.events(0)
    end = events.end_of(1)
    with monkeypatch.context() as patch:
        patch.setattr("coordlib.storage.events.REMOVALS_MAX", 0)  # as if older files had used up the limit
        events.drop(end)
    assert 1 in events.damage
    assert events.repair(1) == 0
    assert events.first == end
    assert not events.damage
    member.check()


def test_a_disk_error_while_a_repair_is_cancelled_stops_the_member() -> None:
    member = member_in_mid_repair()
    member.fs.fail("unlink")
    with pytest.raises(StorageFailed, match="check the disk"):
        member.storage.events(0).cancel_repair()
    assert member.fs.failure_of(DIRECTORY)


def test_a_repair_that_a_disk_error_has_stopped_succeeds_after_a_restart() -> None:
    member = Member(damaged_disk(0, "cut"), 0)
    member.fs.fail("rename", path=".events")
    with pytest.raises(StorageFailed, match="check the disk"):
        start_and_repair(member)
    assert member.fs.failure_of(DIRECTORY)
    lose_unsynced(member.fs)
    start_and_repair(member)


def test_an_event_file_with_the_content_of_another_one_is_corruption() -> None:
    fs = damaged_disk(0, "cut")
    first, second, *_ = [path for path in fs.paths() if path.endswith(".events")]
    fs.damage(first, fs.content(second))
    with pytest.raises(StorageCorrupt, match="was renamed"):
        Member(fs, 0).start()


def test_a_read_error_that_does_not_indicate_damage_stops_the_member() -> None:
    member = Member(SimulatedFileSystem(), 0)
    member.start()
    events = member.storage.events(0)
    events.append(1, [event(1)])
    member.fs.fail("pread", error=errno.ESTALE)
    with pytest.raises(StorageFailed, match="check the disk"):
        events.read(1, 1, 0)
    assert member.fs.failure_of(DIRECTORY)
    assert not events.damage


def test_a_full_disk_stops_the_member() -> None:
    """Events are buffered, so the error may come from a later call than the append that filled the disk."""
    fs = SimulatedFileSystem()
    member = Member(fs, seed=2)
    member.start()
    fs.capacity = fs.used() + 100
    with pytest.raises(CoordError, match="disk is full"):
        while True:
            member.step()
    with pytest.raises(StorageFailed):
        member.storage.write([])
    assert fs.failure_of(DIRECTORY)


def test_appending_waits_for_the_disk_only_when_a_file_is_full() -> None:
    """Keep-alives wait for entries to be applied, so on a slow disk each sync would shorten every session."""
    fs = SimulatedFileSystem()
    storage = make_storage(fs, segment_size_bytes=4 << 20)
    storage.open()
    events = storage.events(0)
    events.resume(1, 1)
    syncs = fs.counts["datasync"]
    for position in range(1, 21):
        events.append(position, [bytes(500_000)])
    assert events.read(20, 1, 1 << 20) == [bytes(500_000)]
    full_files = sum(path.endswith(".events") for path in fs.paths()) - 1
    assert fs.counts["datasync"] - syncs == full_files
