"""
A key-value store in an SQLite file.

It holds data that is not in the Raft log: a member's eventually consistent maps, or a service's journal of prepared
transactions. Like the log, it is readable only by its owner (mode 0600), makes writes durable, and detects corruption.

SQLite on its own would fall short in three ways:

* Its pages have no checksums. The `summary` table therefore holds the number of commits, and one checksum for the whole
  database: `commits + sum(checksum of each row)`. A write can update this sum without reading the other rows.
* It discards a damaged commit in its write-ahead log (WAL), and all later ones, as if they were torn writes. A second
  file, the *counter file*, therefore also counts the commits, and a database that has fewer is damaged. That file is
  written after each commit without an fsync, so it may lag behind after a power cut, but it is never ahead.
* It accepts every commit that it can read from the WAL, even one whose fsync failed and which is only in the kernel's
  cache. A power cut would then lose that commit and all later ones. Before SQLite opens the WAL, we therefore write its
  bytes back over themselves and fsync them. This protects the main file too, because a page stays in the WAL until
  SQLite has copied it to the main file and fsynced it there.

A damaged database raises `StorageCorrupt`, as a damaged log does. If the member started without its eventual maps
instead, it would lose flushed writes with no more than a warning. The checksums are our own because Python's `sqlite3`
lacks SQLite's checksum VFS. A rollback journal would need four fsyncs for each commit, and segments like those of the
log would need their own compaction.

The file format is described in docs/internals/formats-disk.md.
"""

from __future__ import annotations

import os
import sqlite3
import struct
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from itertools import batched, starmap
from typing import Any, Final
from zlib import crc32

from coordlib import system
from coordlib.errors import StorageCorrupt, StorageFailed
from coordlib.storage.files import File
from coordlib.storage.posix import PosixFileSystem
from coordlib.system import fork
from coordlib.system.ownership import chown_advice

__all__ = ["Database"]

VERSION: Final = 1
COPY_SIZE_BYTES: Final = 1 << 20
LOOKUP_KEYS_MAX: Final = 32  # per statement; each number of keys has a cached statement, which keeps its last keys

# The errors that indicate damaged content. Others, such as a full disk, imply nothing about the file.
_DAMAGE_CODES: Final = (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_READONLY)
_COUNTER_FILE: Final = struct.Struct("<QI")  # the number of commits, and a checksum of that number

# Changing the schema changes the disk format, and requires a new VERSION.
_SCHEMA: Final = """
    CREATE TABLE items (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID;
    CREATE TABLE summary (commits INTEGER, checksum INTEGER);
    INSERT INTO summary VALUES (0, 0);
"""


class Database:
    """
    A durable, checksummed key-value store in an SQLite file.

    It is not thread-safe, and no other process can open the file while it is open.

    Args:
        remedy: Advice to include in the error message if the file is damaged.
    """

    def __init__(self, path: str, remedy: str) -> None:
        self._path = path
        self._remedy = remedy
        self._files = ExitStack()
        # These two are set by `open`.
        self._connection: sqlite3.Connection
        self._counter_file: File

    def open(self) -> dict[bytes, bytes]:
        """
        Open the file, creating it if necessary, and return all its keys and values. Everything returned is durable.

        Raises:
            StorageCorrupt: The file is damaged, or has lost acknowledged writes.
            StorageFailed: The disk is full or failing, or another process has the file open. The call can be retried.
        """
        with ExitStack() as files:
            try:
                self._connect(files)
                items = self._read()
            except BlockingIOError as error:
                raise StorageFailed(f"{self._path} cannot be used: another process has it open") from error
            except (sqlite3.Error, UnicodeDecodeError) as error:  # SQLite's message may quote damaged bytes
                extended_code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR)
                primary_code = extended_code & 0xFF
                if primary_code in _DAMAGE_CODES:
                    raise self._damaged(str(error)) from error
                raise StorageFailed(f"{self._path} cannot be used: {error}") from error
            except OSError as error:
                advice = chown_advice(error, os.path.dirname(self._path))
                raise StorageFailed(f"{self._path} cannot be used: {error}{advice}") from error
            fork.keep(self)  # a forked child that closed the connection would delete the WAL
            self._files = files.pop_all()  # keep the files open until `close`
        return items

    def _connect(self, files: ExitStack) -> None:
        """Lock and open the database and its counter file, and leave it to `files` to close them."""
        fs = PosixFileSystem()
        wal_path = f"{self._path}-wal"
        counter_path = f"{self._path}-commits"
        lock = files.enter_context(closing(system.SqliteLock(self._path)))
        is_counter_missing = not os.path.exists(counter_path)
        self._counter_file = files.enter_context(closing(fs.open(counter_path, create=is_counter_missing)))
        if os.path.exists(wal_path):  # rewrite it, for the reason in the module docstring
            with closing(fs.open(wal_path)) as file:
                for offset in range(0, file.size(), COPY_SIZE_BYTES):
                    file.pwrite(file.pread(COPY_SIZE_BYTES, offset), offset)
                file.datasync()
        self._connection = sqlite3.connect(lock.uri, uri=True, isolation_level=None, check_same_thread=False)
        files.callback(self._connection.close)
        # With FULL and fullfsync, committed data survives a power cut.
        for setting in ("locking_mode=EXCLUSIVE", "fullfsync=ON", "journal_mode=WAL", "synchronous=FULL"):
            self._connection.execute(f"PRAGMA {setting}")

    def _read(self) -> dict[bytes, bytes]:
        """Create the tables if the file is new, verify it, and return all items."""
        version = self._query_value("PRAGMA user_version")
        # SQLite before 3.33, as on RHEL 8 and Ubuntu 20.04, does not know this table by its newer name.
        is_new = not version and not self._query_value("SELECT count(*) FROM sqlite_master")
        if is_new:
            self._connection.executescript(f"BEGIN; {_SCHEMA} PRAGMA user_version={VERSION}; COMMIT")
        elif version != VERSION:
            raise self._damaged(f"it has format {version}, not {VERSION}. If a newer coordlib wrote it, upgrade")
        verdict = self._query_value("PRAGMA quick_check(1)")
        if verdict != "ok":
            raise self._damaged(verdict)
        # A damaged header can mark the file as read-only. Try a write and undo it, so that this is detected now.
        self._connection.executescript("BEGIN; UPDATE summary SET commits = 0; ROLLBACK")
        items = dict(self._connection.execute("SELECT key, value FROM items"))
        commits = self._verify_summary(items)
        acknowledged = self._read_counter_file()
        if commits < acknowledged:
            raise self._damaged(f"it has only {commits} of {acknowledged} acknowledged writes")
        return items

    def _query_value(self, sql: str) -> Any:
        return self._connection.execute(sql).fetchone()[0]

    def _verify_summary(self, items: dict[bytes, bytes]) -> int:
        """Check `items` against the stored checksum, which also covers the number of commits. Return that number."""
        match self._connection.execute("SELECT commits, checksum FROM summary").fetchall():
            case [(int(commits), checksum)]:  # an undamaged table has exactly one row, and its count is an integer
                if checksum == commits + sum(map(_checksum, items.keys(), items.values(), strict=True)):
                    return commits
        raise self._damaged("it fails its checksum")

    def _read_counter_file(self) -> int:
        """Return the number of commits recorded in the counter file, or 0 if that file is new or damaged."""
        data = self._counter_file.pread(_COUNTER_FILE.size, 0).ljust(_COUNTER_FILE.size, b"\0")
        commits: int = _COUNTER_FILE.unpack(data)[0]
        return commits if data == _encode_counter_file(commits) else 0

    def _damaged(self, problem: str) -> StorageCorrupt:
        return StorageCorrupt(f"{self._path} is damaged ({problem}); {self._remedy}", path=self._path)

    def write(self, changes: Mapping[bytes, bytes | None]) -> None:
        """
        Apply `changes` atomically and durably. A value of None deletes the key.

        Raises:
            StorageFailed: The changes may or may not have been stored. The call can be retried.
        """
        try:
            with self._connection:  # commits, or rolls back
                commits = self._change(changes)
        except sqlite3.Error as error:
            raise StorageFailed(f"{self._path} cannot be written: {error}") from error
        with suppress(OSError):  # the count is allowed to lag behind
            self._counter_file.pwrite(_encode_counter_file(commits), 0)

    def _change(self, changes: Mapping[bytes, bytes | None]) -> int:
        """Begin a transaction, apply `changes` without committing, and return the updated commit count."""
        execute = self._connection.execute
        stored = [(key, value) for key, value in changes.items() if value is not None]
        deleted = [(key,) for key, value in changes.items() if value is None]
        difference = sum(starmap(_checksum, stored))  # the change in the sum of the rows' checksums
        execute("BEGIN")
        for keys in batched(changes, LOOKUP_KEYS_MAX, strict=False):
            placeholders = ",".join("?" * len(keys))
            old_rows = execute(f"SELECT key, value FROM items WHERE key IN ({placeholders})", keys)
            difference -= sum(starmap(_checksum, old_rows))
        self._connection.executemany("DELETE FROM items WHERE key=?", deleted)
        self._connection.executemany("INSERT OR REPLACE INTO items VALUES (?, ?)", stored)
        # The stored checksum includes the number of commits, so it grows by 1 as well as by `difference`.
        execute("UPDATE summary SET commits = commits + 1, checksum = checksum + 1 + ?", (difference,))
        return int(execute("SELECT commits FROM summary").fetchone()[0])

    def close(self) -> None:
        """Close the database. Calling this more than once has no effect."""
        fork.unregister(self)
        self._files.close()


def _checksum(key: object, value: object) -> int:
    """Return the checksum of a row, or -1 if corruption has turned either column into something other than bytes."""
    if type(key) is not bytes or type(value) is not bytes:
        return -1
    # Start from the key's length, so that moving bytes between the key and the value changes the checksum.
    return crc32(value, crc32(key, len(key)))


def _encode_counter_file(commits: int) -> bytes:
    return _COUNTER_FILE.pack(commits, crc32(commits.to_bytes(8, "little")))
