"""Tests of the file that stores eventual maps, and the SQLite `Database` class that it is built on."""

from __future__ import annotations

import os
import resource
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from coordlib.errors import StorageCorrupt, StorageFailed
from coordlib.storage.database import LOOKUP_KEYS_MAX
from coordlib.storage.eventual import EventualFile
from coordlib.testing.disk import SimulatedFileSystem
from tests.support.forking import in_child
from tests.support.harnesses.storage import lose_unsynced


def open_file(directory: Path) -> EventualFile:
    return EventualFile(str(directory))


def contents(directory: Path) -> object:
    with closing(open_file(directory)) as file:
        return file.load()


def test_states_are_loaded_in_the_order_of_their_change_numbers(tmp_path: Path) -> None:
    file = open_file(tmp_path)
    assert file.load() == ([], b"")
    file.write([(b"m", b"a", 1, b"old"), (b"m", b"b", 2, b"b"), (b"m", b"gone", 3, b"")], [], b"first")
    file.write([(b"m", b"a", 4, b"new")], [(b"m", b"gone"), (b"m", b"never there")], b"second")
    file.close()
    assert contents(tmp_path) == ([(b"m", b"b", 2, b"b"), (b"m", b"a", 4, b"new")], b"second")


def test_a_large_batch_adds_replaces_and_deletes_keys(tmp_path: Path) -> None:
    """Loading verifies the checksum, which is only right if the write has looked up every old value."""
    keys = [b"%d" % number for number in range(6 * LOOKUP_KEYS_MAX + 1)]
    old = [(b"m", key, number, b"old") for number, key in enumerate(keys[::2])]
    new = [(b"m", key, number, b"new") for number, key in enumerate(keys) if number % 3]
    with closing(open_file(tmp_path)) as file:
        file.load()
        file.write(old, [], b"")
        file.write(new, [(b"m", key) for key in keys[::3]], b"")
    assert contents(tmp_path) == (new, b"")


def test_a_new_file_is_created_without_the_table_name_that_old_versions_of_sqlite_lack(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """RHEL 8 and Ubuntu 20.04 have SQLite 3.26 and 3.31, and the name `sqlite_schema` was introduced by 3.33."""
    statements: list[str] = []
    connect = sqlite3.connect

    def connect_with_trace(*arguments: Any, **options: Any) -> sqlite3.Connection:
        connection: sqlite3.Connection = connect(*arguments, **options)
        connection.set_trace_callback(statements.append)
        return connection

    monkeypatch.setattr(sqlite3, "connect", connect_with_trace)
    assert contents(tmp_path) == ([], b"")
    assert statements and not [sql for sql in statements if "sqlite_schema" in sql]


def test_a_batch_is_stored_as_a_whole_or_not_at_all(tmp_path: Path) -> None:
    def write_without_space() -> None:
        with closing(open_file(tmp_path)) as file:
            file.load()
            file.write([(b"m", b"a", 1, b"1")], [], b"notes")
            resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, 100_000))
            with pytest.raises(StorageFailed, match="cannot be written"):
                file.write([(b"m", b"b", 2, bytes(200_000))], [(b"m", b"a")], b"other")
            file.write([], [], b"notes")

    in_child(write_without_space)
    assert contents(tmp_path) == ([(b"m", b"a", 1, b"1")], b"notes")


@pytest.mark.parametrize(
    "statement",
    [
        "PRAGMA user_version=9",
        "DROP TABLE summary",
        "DELETE FROM items WHERE key != CAST('notes' AS BLOB)",
        "UPDATE items SET value = CAST(value AS TEXT)",
        "UPDATE summary SET commits = 7",
    ],
)
def test_an_externally_modified_table_is_corruption(tmp_path: Path, statement: str) -> None:
    with closing(open_file(tmp_path)) as file:
        file.load()
        file.write([(b"m", b"a", 1, b"1")], [], b"notes")
    with closing(sqlite3.connect(tmp_path / "eventual.db", isolation_level=None)) as connection:
        connection.execute(statement)
    with pytest.raises(StorageCorrupt, match=r"eventual\.db is damaged"):
        contents(tmp_path)


def test_a_damaged_free_list_is_corruption_even_though_all_rows_are_intact(tmp_path: Path) -> None:
    with closing(open_file(tmp_path)) as file:
        file.load()
        file.write([(b"m", b"a", 1, bytes(50_000))], [], b"")
        file.write([], [(b"m", b"a")], b"")
    with (tmp_path / "eventual.db").open("r+b") as database:
        database.seek(32)  # the first page and the length of the free list, in SQLite's file header
        database.write((2).to_bytes(4) + (1).to_bytes(4))
    with pytest.raises(StorageCorrupt, match=r"eventual\.db is damaged"):
        contents(tmp_path)


@pytest.mark.parametrize("size_bytes", [None, 0, 5000])
@pytest.mark.parametrize("name", ["eventual.db", "eventual.db-wal"])
def test_a_missing_or_truncated_file_is_corruption_until_all_files_are_removed(
    tmp_path: Path, name: str, size_bytes: int | None
) -> None:
    # SQLite leaves its WAL file behind only after a crash. Copying the open database has the same effect.
    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    with closing(open_file(first)) as file:
        file.load()
        file.write([(b"m", b"a", 1, b"1")], [], b"notes")
        shutil.copytree(first, second)
    path = (second if name.endswith("-wal") else first) / name
    path.unlink() if size_bytes is None else os.truncate(path, size_bytes)
    for _ in range(2):
        with pytest.raises(StorageCorrupt, match=r"move all files eventual\.db\*"):
            contents(path.parent)
    for each in path.parent.glob("eventual.db*"):
        each.unlink()
    assert contents(path.parent) == ([], b"")


def test_a_file_that_cannot_be_used_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(StorageFailed, match="cannot be used"):
        open_file(tmp_path / "missing").load()


def test_a_commit_whose_fsync_has_failed_is_durable_after_the_next_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """
    After a failed fsync, a commit may be readable but not on disk. The next start-up must make that commit durable.

    SQLite cannot run on the simulated disk, so the test keeps two copies of the write-ahead log. A real file stands in
    for the page cache, and a simulated file tracks what has reached the disk.
    """
    first, second, third = (tmp_path / name for name in ("first", "second", "third"))
    first.mkdir()
    with closing(open_file(first)) as file:
        file.load()
        file.write([(b"m", b"a", 1, b"1")], [], b"synced")
        fs = SimulatedFileSystem.load({f"{second}/{path.name}": path.read_bytes() for path in first.iterdir()})
        file.write([(b"m", b"a", 2, b"2")], [], b"not synced")
        shutil.copytree(first, second)
        shutil.copytree(first, third)
    wal = fs.open(f"{second}/eventual.db-wal")
    wal.pwrite((second / "eventual.db-wal").read_bytes(), 0)
    fs.fail("datasync")
    with pytest.raises(OSError):
        wal.datasync()
    with monkeypatch.context() as patch:
        patch.setattr("coordlib.storage.database.PosixFileSystem", lambda: fs)
        loaded = contents(second)
    lose_unsynced(fs)
    (third / "eventual.db-wal").write_bytes(fs.content(f"{second}/eventual.db-wal"))
    assert contents(third) == loaded == ([(b"m", b"a", 2, b"2")], b"not synced")


@pytest.mark.parametrize("size_bytes_max", [0, 4096])
def test_a_full_disk_at_startup_is_not_corruption(tmp_path: Path, size_bytes_max: int) -> None:
    def start_without_space() -> None:
        resource.setrlimit(resource.RLIMIT_FSIZE, (size_bytes_max, size_bytes_max))
        with pytest.raises(StorageFailed, match="cannot be used"):
            open_file(tmp_path).load()

    in_child(start_without_space)
    assert contents(tmp_path) == ([], b"")


def test_a_file_that_temporarily_cannot_be_opened_is_kept(tmp_path: Path) -> None:
    with closing(open_file(tmp_path)) as file:
        file.load()
        file.write([(b"m", b"a", 1, b"1")], [], b"notes")
    (tmp_path / "eventual.db-wal").symlink_to(tmp_path / "missing" / "wal")  # the WAL cannot be created
    with pytest.raises(StorageFailed, match="cannot be used"):
        open_file(tmp_path).load()
    (tmp_path / "eventual.db-wal").unlink()
    assert contents(tmp_path) == ([(b"m", b"a", 1, b"1")], b"notes")
