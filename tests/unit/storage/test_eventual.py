"""The SQLite file of eventual maps."""

from __future__ import annotations

import os
import resource
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from coordlib.errors import StorageFailed
from coordlib.storage.eventual import EventualFile
from coordlib.testing.disk import SimulatedFileSystem
from tests.forking import in_child


def open_file(directory: Path, warnings: list[str] | None = None) -> EventualFile:
    return EventualFile(str(directory), ([] if warnings is None else warnings).append)


def contents(directory: Path, warnings: list[str] | None = None) -> object:
    with closing(open_file(directory, warnings)) as file:
        return file.load()


def test_states_come_back_in_the_order_of_their_numbers(tmp_path: Path) -> None:
    file = open_file(tmp_path)
    assert file.load() == ([], b"")
    file.write([(b"m", b"a", 1, b"old"), (b"m", b"b", 2, b"b"), (b"m", b"gone", 3, b"")], [], b"first")
    file.write([(b"m", b"a", 4, b"new")], [(b"m", b"gone"), (b"m", b"never there")], b"second")
    file.close()
    assert contents(tmp_path) == ([(b"m", b"b", 2, b"b"), (b"m", b"a", 4, b"new")], b"second")


def test_a_batch_is_stored_as_a_whole_or_not_at_all(tmp_path: Path) -> None:
    file = open_file(tmp_path)
    file.load()
    file.write([(b"m", b"a", 1, b"1")], [], b"notes")
    with pytest.raises(StorageFailed, match="cannot be written"):
        file.write([(b"m", b"b", 2, b"2"), (b"m", b"a", 2, object())], [(b"m", b"a")], b"other")  # type: ignore[list-item]
    file.write([], [], b"notes")
    file.close()
    assert contents(tmp_path) == ([(b"m", b"a", 1, b"1")], b"notes")


@pytest.mark.parametrize("damage", ["noise", "version", "schema"])
def test_a_damaged_file_is_put_aside(tmp_path: Path, damage: str) -> None:
    """With a warning. The member begins without, and the next start has what it has written since."""
    path = tmp_path / "eventual.db"
    if damage == "noise":
        path.write_bytes(os.urandom(8192))
    else:
        connection = sqlite3.connect(path)
        connection.execute("CREATE TABLE other (x)" if damage == "schema" else "PRAGMA user_version=9")
        connection.commit()
        connection.close()
    warnings: list[str] = []
    file = open_file(tmp_path, warnings)
    assert file.load() == ([], b"")
    (warning,) = warnings
    assert "is now" in warning and "come back from the other members" in warning
    assert (tmp_path / "eventual.db.damaged-1").exists()
    file.write([(b"m", b"a", 1, b"1")], [], b"")
    file.close()
    assert contents(tmp_path, warnings) == ([(b"m", b"a", 1, b"1")], b"")
    assert len(warnings) == 1


def test_a_file_that_cannot_be_used_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(StorageFailed, match="cannot be used"):
        open_file(tmp_path / "missing").load()


def test_a_commit_whose_fsync_has_failed_is_durable_after_the_next_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SQLite needs real files. They stand for the page cache, and a simulated file for the WAL on the disk."""
    first, second, third = (tmp_path / name for name in ("first", "second", "third"))
    first.mkdir()
    with closing(open_file(first)) as file:
        file.load()
        file.write([(b"m", b"a", 1, b"1")], [], b"synced")
        fs = SimulatedFileSystem.load({f"{second}/eventual.db-wal": (first / "eventual.db-wal").read_bytes()})
        file.write([(b"m", b"a", 2, b"2")], [], b"not synced")
        shutil.copytree(first, second)
        shutil.copytree(first, third)
    wal = fs.open(f"{second}/eventual.db-wal")
    wal.pwrite((second / "eventual.db-wal").read_bytes(), 0)
    fs.fail("datasync")
    with pytest.raises(OSError):
        wal.datasync()
    with monkeypatch.context() as patch:
        patch.setattr("coordlib.storage.eventual.PosixFileSystem", lambda: fs)
        loaded = contents(second)
    fs.crash_with(lambda change: [], lambda: False)
    (third / "eventual.db-wal").write_bytes(fs.content(f"{second}/eventual.db-wal"))
    assert contents(third) == loaded == ([(b"m", b"a", 2, b"2")], b"not synced")


@pytest.mark.parametrize("size_bytes_max", [0, 4096])
def test_a_full_disk_is_no_damage(tmp_path: Path, size_bytes_max: int) -> None:
    """The start fails, and the next one succeeds."""
    warnings: list[str] = []

    def start_without_space() -> None:
        resource.setrlimit(resource.RLIMIT_FSIZE, (size_bytes_max, size_bytes_max))
        with pytest.raises(StorageFailed, match="cannot be used"):
            open_file(tmp_path).load()

    in_child(start_without_space)
    assert contents(tmp_path, warnings) == ([], b"")
    assert not warnings and os.listdir(tmp_path) == ["eventual.db"]


def test_a_file_that_cannot_be_opened_now_is_kept(tmp_path: Path) -> None:
    with closing(open_file(tmp_path)) as file:
        file.load()
        file.write([(b"m", b"a", 1, b"1")], [], b"notes")
    (tmp_path / "eventual.db-wal").symlink_to(tmp_path / "missing" / "wal")  # so it cannot be created
    with pytest.raises(StorageFailed, match="cannot be used"):
        open_file(tmp_path).load()
    (tmp_path / "eventual.db-wal").unlink()
    assert contents(tmp_path) == ([(b"m", b"a", 1, b"1")], b"notes")
