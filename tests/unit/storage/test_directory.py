"""Tests of the data directory: ownership, locking, and what happens after a write fails."""

from __future__ import annotations

import errno
import gc
import os
import signal
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import create_autospec

import psutil
import pytest

from coordlib.errors import StartError, StorageFailed, StorageFull
from coordlib.raft.messages import HardState
from coordlib.storage import posix
from coordlib.storage.base import DiskIdentity, Persist
from coordlib.storage.posix import PosixFileSystem
from coordlib.storage.segments import SegmentStorage
from coordlib.testing.disk import CrashNow, SimulatedFile, SimulatedFileSystem
from tests.support.conformance.storage import make_entries, make_meta, write_snapshot
from tests.support.forking import fork_without_hooks, in_child
from tests.support.harnesses.storage import lose_unsynced, make_storage
from tests.support.programs import no_free_descriptors


def make(directory: Path, **options: Any) -> SegmentStorage:
    return make_storage(PosixFileSystem(), directory, **options)


def test_a_world_writable_directory_is_refused(tmp_path: Path) -> None:
    tmp_path.chmod(0o777)
    with pytest.raises(StartError, match="mode 0777 every user can replace its files: run `chmod o-w"):
        make(tmp_path).open()
    assert list(tmp_path.iterdir()) == []
    storage = make(tmp_path / "new")
    storage.open()
    storage.close()


def test_the_log_opens_files_when_no_descriptor_is_free(tmp_path: Path) -> None:
    storage = make(tmp_path, segment_size_bytes=1)
    storage.open()
    with no_free_descriptors():
        with pytest.raises(OSError, match="Too many open files"):
            os.open(tmp_path, os.O_RDONLY)
        # These writes succeed because the storage uses the descriptors between the soft and the hard limit.
        for index in range(1, 5):
            storage.write([Persist(0, None, make_entries(index, index, 1, 2000))])
        write_snapshot(storage, 0, make_meta(4))
    storage.close()


def test_only_the_owner_can_read_files_and_directories(tmp_path: Path) -> None:
    directory = tmp_path / "deep" / "data"
    storage = make(directory)
    storage.open()
    storage.write([Persist(0, None, make_entries(1, 3))])
    write_snapshot(storage, 0, make_meta(2))
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in directory.iterdir()}
    storage.close()
    logs = {"0000000000000001.log", "0000000000000002.log"}
    assert {"lock", "identity", "00000000-0000000000000002.snap", *logs} == modes.keys()
    assert {0o600} == set(modes.values())
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    assert stat.S_IMODE(directory.parent.stat().st_mode) == 0o700


def test_another_nodes_directory_is_refused_and_unchanged(tmp_path: Path) -> None:
    make_closed(tmp_path)
    before = contents(tmp_path)
    with pytest.raises(StartError, match=r"belongs to node 'a', not to 'b'.*data_dir"):
        make(tmp_path, node_id="b").open()
    with pytest.raises(StartError, match=r"belongs to cluster 'shop', not to 'bank'.*data_dir"):
        make(tmp_path, cluster_name="bank").open()
    assert before == contents(tmp_path)
    storage = make(tmp_path)
    assert not storage.open().is_new
    storage.close()


def make_closed(directory: Path) -> None:
    storage = make(directory)
    storage.open()
    storage.write([Persist(0, HardState(1, "a"), make_entries(1, 3))])
    storage.close()


def count_open_files(directory: Path) -> int:
    """Return the number of files in `directory` that this process has open."""
    return sum(Path(file.path).parent == directory for file in psutil.Process().open_files())


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.name != "lock"}


def test_an_existing_directory_keeps_its_disk_id(tmp_path: Path) -> None:
    make_closed(tmp_path)
    storage = make(tmp_path, new_disk_id=b"e" * 16)
    assert storage.open().identity.disk_id == b"0123456789abcdef"
    storage.close()


def test_unknown_files_are_left_alone(tmp_path: Path) -> None:
    (tmp_path / "notes.txt").write_text("mine")
    (tmp_path / "other.log").write_text("mine")
    make_closed(tmp_path)
    storage = make(tmp_path)
    storage.open()
    storage.close()
    assert (tmp_path / "notes.txt").read_text() == (tmp_path / "other.log").read_text() == "mine"


@pytest.mark.parametrize("place", ["file", "below a file"])
def test_a_path_that_cannot_be_a_directory_is_refused(tmp_path: Path, place: str) -> None:
    (tmp_path / "x").write_text("")
    with pytest.raises(StartError, match="must be a directory"):
        make(tmp_path / "x" if place == "file" else tmp_path / "x" / "y").open()


def test_a_directory_that_cannot_be_written_to_is_refused() -> None:
    fs = SimulatedFileSystem()
    fs.fail("lock", error=errno.EACCES)
    with pytest.raises(StartError, match=r"Permission denied.*write to"):
        make_storage(fs).open()
    make_storage(fs).open()


def test_a_second_storage_in_this_process_is_refused(tmp_path: Path) -> None:
    first = make(tmp_path)
    first.open()
    with pytest.raises(StartError, match="this process has it open already"):
        make(tmp_path).open()
    first.write([Persist(0, None, make_entries(1, 1))])
    first.close()
    second = make(tmp_path)
    second.open()
    second.close()


def test_a_forked_child_closes_its_files_and_leaves_the_parents_lock(tmp_path: Path) -> None:
    storage = make(tmp_path)
    storage.open()

    def child() -> None:
        assert count_open_files(tmp_path) == 0
        storage.close()
        with pytest.raises(StartError, match="locked by process"):
            make(tmp_path).open()

    in_child(child)
    with pytest.raises(StartError):
        make(tmp_path).open()
    storage.write([Persist(0, None, make_entries(1, 1))])
    storage.close()
    storage = make(tmp_path)
    assert make_entries(1, 1) == list(storage.open().groups[0].entries)
    storage.close()


@pytest.mark.parametrize("closes_files", [True, False])
def test_a_forked_child_keeps_a_dead_parents_lock_unless_it_closed_its_files(
    tmp_path: Path, closes_files: bool
) -> None:
    """A forked child shares its parent's `flock` locks, so it can keep the directory locked after the parent dies."""
    ready_read, ready_write = os.pipe()
    end_read, end_write = os.pipe()
    pid = os.fork()
    if pid == 0:
        storage = make(tmp_path)
        storage.open()
        if (os.fork if closes_files else fork_without_hooks)() == 0:
            os.close(end_write)
            os.write(ready_write, b"x")
            os.read(end_read, 1)  # until the test closes its end
            os._exit(0)
        os.close(ready_write)
        signal.pause()
        os._exit(1)
    try:
        assert os.read(ready_read, 1) == b"x"
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        if closes_files:
            storage = make(tmp_path)
            storage.open()
            storage.close()
        else:
            with pytest.raises(StartError, match=f"process {pid}, which locked it, has ended"):
                make(tmp_path).open()
    finally:
        for fd in (end_write, end_read, ready_read, ready_write):
            os.close(fd)


WRITES = {"pwrite": posix._PosixFile.pwrite, "datasync": posix._PosixFile.datasync}


@pytest.mark.parametrize("operation", WRITES)
@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC, errno.EDQUOT])
def test_after_a_failed_write_this_process_never_opens_the_directory_again(
    tmp_path: Path, operation: str, error: int
) -> None:
    """Even if the fault is transient, a later successful fsync does not prove that earlier writes are on disk."""
    with pytest.MonkeyPatch.context() as patch:
        _fail_and_close(tmp_path, operation, error, patch)
    gc.collect()
    (tmp_path / "link").symlink_to(tmp_path)
    for path in (tmp_path, tmp_path / "link"):
        with pytest.raises(StartError, match="restart the process"):
            make(path).open()

    def next_process() -> None:
        posix._failed_directories.clear()
        recovered = make(tmp_path).open()
        assert make_entries(1, 2) == list(recovered.groups[0].entries)[:2]

    in_child(next_process)


def _fail_and_close(tmp_path: Path, operation: str, error: int, patch: pytest.MonkeyPatch) -> None:
    storage = make(tmp_path)
    storage.open()
    storage.write([Persist(0, None, make_entries(1, 2))])
    snapshot = storage.create_snapshot(0, make_meta(1))
    snapshot.write(b"x")
    calls = {name: create_autospec(method, side_effect=method) for name, method in WRITES.items()}
    calls[operation].side_effect = OSError(error, os.strerror(error))
    for name, call in calls.items():
        patch.setattr(posix._PosixFile, name, call)
    with pytest.raises(StorageFailed if error == errno.EIO else StorageFull, match="restart") as first:
        storage.write([Persist(0, None, make_entries(3, 3))])
    for call in calls.values():
        call.reset_mock()
    again: list[Callable[[], object]] = [
        lambda: storage.write([Persist(0, None, make_entries(3, 3))]),
        lambda: storage.write([]),
        lambda: storage.set_identity(DiskIdentity(1, "a", b"d" * 16, "shop", b"u", ())),
        lambda: storage.create_snapshot(0, make_meta(1)),
        lambda: storage.open_snapshot(0),
        lambda: storage.compact(0, 0),
        lambda: snapshot.write(b"y"),
        snapshot.finish,
    ]
    for action in again:
        with pytest.raises(type(first.value)) as later:
            action()
        assert later.value.message == first.value.message
    snapshot.abort()
    storage.close()
    assert not any(call.called for call in calls.values())
    with pytest.raises(StorageFailed):
        storage.open()


def test_after_an_interrupted_write_the_storage_must_be_reopened() -> None:
    """An exception such as Ctrl-C can leave a batch half written. Recovery must run before the next write."""
    fs = SimulatedFileSystem()
    storage = make_storage(fs)
    storage.open()
    storage.write([Persist(0, None, make_entries(1, 1))])
    fs.crash_at = fs.modifications + 1
    with pytest.raises(CrashNow):
        storage.write([Persist(0, None, make_entries(2, 2))])
    fs.crash_at = None
    with pytest.raises(StorageFailed, match="interrupted"):
        storage.write([Persist(0, None, make_entries(2, 2, 2))])
    storage.close()
    assert make_entries(1, 2) == list(make_storage(fs).open().groups[0].entries)


def test_a_full_disk_during_a_snapshot_makes_later_writes_fail() -> None:
    fs = SimulatedFileSystem(capacity=60_000)
    storage = make_storage(fs)
    storage.open()
    storage.write([Persist(0, None, make_entries(1, 3))])
    writer = storage.create_snapshot(0, make_meta(2))
    with pytest.raises(StorageFull):
        writer.write(bytes(100_000))
    with pytest.raises(StorageFull):
        storage.write([Persist(0, None, make_entries(4, 4))])
    storage.close()
    fs.kill()
    assert make_entries(1, 3) == list(make_storage(fs).open().groups[0].entries)
    assert not [path for path in fs.paths() if path.endswith(".tmp")]


def test_a_batch_takes_one_write_and_one_sync() -> None:
    fs = SimulatedFileSystem()
    storage = make_storage(fs, segment_size_bytes=1 << 20, fill_size_bytes=1 << 18)
    storage.open()
    storage.write([Persist(0, None, make_entries(1, 1))])
    before = fs.counts.copy()
    storage.write([Persist(group, HardState(3, "a"), make_entries(2 - min(group, 1), 50)) for group in range(5)])
    assert fs.counts - before == {"pwrite": 1, "datasync": 1}


def test_a_batch_larger_than_a_segment_gets_its_own_segment() -> None:
    fs = SimulatedFileSystem()
    storage = make_storage(fs, segment_size_bytes=8192)
    storage.open()
    for index in range(1, 5):
        storage.write([Persist(0, None, make_entries(index, index, 1, 20_000 if index % 2 else 100))])
    lose_unsynced(fs)
    assert [len(entry.data) for entry in make_storage(fs).open().groups[0].entries] == [20_000, 100, 20_000, 100]


def test_all_file_descriptors_are_closed(tmp_path: Path) -> None:
    storage = make(tmp_path, segment_size_bytes=1)
    storage.open()
    for index in range(1, 20):
        storage.write([Persist(0, None, make_entries(index, index, 1, 2000))])
    assert count_open_files(tmp_path) == 2
    writer = storage.create_snapshot(0, make_meta(5))
    writer.write(b"x" * 70_000)
    storage.close()
    writer.abort()
    assert count_open_files(tmp_path) == 0
    with pytest.raises(StartError):
        make(tmp_path, node_id="b").open()
    assert count_open_files(tmp_path) == 0


def test_the_directory_is_released_even_if_closing_its_files_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    fs = SimulatedFileSystem()
    storage = make_storage(fs)
    storage.open()
    storage.events(0).resume(1, 1)
    storage.events(0).append(1, [b"event"])
    write_snapshot(storage, 0, make_meta(1))
    reader, writer = storage.open_snapshot(0), storage.create_snapshot(0, make_meta(2))
    assert reader is not None
    with monkeypatch.context() as patch:
        patch.setattr(SimulatedFile, "close", create_autospec(SimulatedFile.close, side_effect=OSError(errno.EIO, "")))
        reader.close()
        writer.abort()
        storage.close()
    assert make_storage(fs).open().groups[0].snapshot == make_meta(1)
