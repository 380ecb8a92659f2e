"""
The eventual maps of a member in one SQLite file.

The log (`segments`) holds what the members have agreed on. This is a copy of what other members also have, so a damaged file
is put aside, and the member starts without.

SQLite accepts each commit that it can read in its write-ahead log (WAL), also one whose fsync has failed. A power cut would
then lose that commit and all later ones. So the WAL is written again before SQLite opens it. That covers the main file,
too: its pages stay in the WAL until a checkpoint has fsynced them.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable, Iterable
from contextlib import closing
from typing import Final, TypeAlias

from coordlib import fork, system
from coordlib.errors import StorageFailed
from coordlib.storage.files import PosixFileSystem

__all__ = ["EventualFile", "SavedState"]

NAME: Final = "eventual.db"
VERSION: Final = 1
COPY_SIZE_BYTES: Final = 1 << 20

# Errors of the content. All others, such as a full disk, say nothing about the file.
_DAMAGE_CODES: Final = (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)

SavedState: TypeAlias = tuple[bytes, bytes, int, bytes]
"""Map, key, number of its last change, state."""

# Disk: a change needs a new VERSION. docs/formats-disk.md
_SCHEMA: Final = """
    CREATE TABLE states (map BLOB, key BLOB, number INTEGER, state BLOB, PRIMARY KEY (map, key)) WITHOUT ROWID;
    CREATE TABLE notes (notes BLOB);
    INSERT INTO notes VALUES (x'');
"""


class EventualFile:
    """For one thread at a time."""

    def __init__(self, directory: str, warn: Callable[[str], None]) -> None:
        self._path = os.path.join(directory, NAME)
        self._warn = warn
        self._connection: sqlite3.Connection | None = None
        self._lock: system.SqliteLock | None = None
        fork.keep(self)

    def load(self) -> tuple[list[SavedState], bytes]:
        """
        All states in the order of their numbers, and the notes: as the last `write` that has ended left them, or a later one.

        They are durable when this returns.

        Raises:
            StorageFailed: The disk is full or fails. Nothing is lost, and it can be tried again.
        """
        try:
            self._rewrite_wal()
            try:
                return self._open()
            except sqlite3.DatabaseError as error:
                if getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) & 0xFF not in _DAMAGE_CODES:
                    raise
                self.close()
                aside = self._put_aside()
                self._warn(
                    f"{self._path} cannot be read ({error}), and is now {aside}. The eventual maps come back from the other "
                    "members"
                )
                return self._open()
        except (sqlite3.Error, OSError) as error:
            self.close()
            raise StorageFailed(f"{self._path} cannot be used: {error}") from error

    def _rewrite_wal(self) -> None:
        if not os.path.exists(path := f"{self._path}-wal"):
            return
        with closing(PosixFileSystem().open(path)) as file:
            for offset in range(0, file.size(), COPY_SIZE_BYTES):
                file.pwrite(file.pread(COPY_SIZE_BYTES, offset), offset)
            file.datasync()

    def _open(self) -> tuple[list[SavedState], bytes]:
        self._lock = system.SqliteLock(self._path)
        self._connection = connection = sqlite3.connect(
            self._lock.uri, uri=True, isolation_level=None, check_same_thread=False
        )
        # FULL and fullfsync: what was committed survives a power cut.
        for setting in ("locking_mode=EXCLUSIVE", "fullfsync=ON", "journal_mode=WAL", "synchronous=FULL"):
            connection.execute(f"PRAGMA {setting}")
        (version,) = connection.execute("PRAGMA user_version").fetchone()
        if not version and not connection.execute("SELECT count(*) FROM sqlite_schema").fetchone()[0]:
            connection.executescript(f"BEGIN; {_SCHEMA} PRAGMA user_version={VERSION}; COMMIT")
        elif version != VERSION:
            raise sqlite3.DatabaseError(f"it has version {version}, and this is version {VERSION}")
        (notes,) = connection.execute("SELECT notes FROM notes").fetchone()
        return connection.execute(
            "SELECT map, key, number, state FROM states ORDER BY number"
        ).fetchall(), notes

    def _put_aside(self) -> str:
        number = 1
        while os.path.exists(aside := f"{self._path}.damaged-{number}"):
            number += 1
        os.rename(self._path, aside)
        for suffix in ("-wal", "-shm"):
            if os.path.exists(self._path + suffix):
                os.rename(self._path + suffix, aside + suffix)
        return aside

    def write(self, states: Iterable[SavedState], gone: Iterable[tuple[bytes, bytes]], notes: bytes) -> None:
        """
        Store states, remove others, and replace the notes: all of it, or nothing. Durable when this returns.

        Raises:
            StorageFailed: Nothing was stored. It can be tried again.
        """
        connection = self._connection
        assert connection is not None
        try:
            connection.execute("BEGIN")
            try:
                connection.executemany("DELETE FROM states WHERE map=? AND key=?", gone)
                connection.executemany("INSERT OR REPLACE INTO states VALUES (?, ?, ?, ?)", states)
                connection.execute("UPDATE notes SET notes=?", (notes,))
                connection.execute("COMMIT")
            except sqlite3.Error:
                if connection.in_transaction:
                    connection.execute("ROLLBACK")
                raise
        except sqlite3.Error as error:
            raise StorageFailed(f"{self._path} cannot be written: {error}") from error

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()
        if self._lock is not None:
            self._lock.close()
