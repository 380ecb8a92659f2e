"""
The journal, which stores the prepared work of services that have no database of their own.

In two-phase commit, a participant that has voted YES must still be able to commit after a crash. A database sees to
that itself. For any other service, `journal_resource` keeps a `JournalRecord` here until the service has finished. The
record is identified by the gtid and the bqual of the service's branch.

The journal is stored in ``participants.db``, a key-value file (see `storage.database`). The key `id` holds a random
number that identifies the journal. Each other key is CBOR [gtid, bqual], and its value is the `JournalRecord` in CBOR.
"""

from __future__ import annotations

import os
import threading
from typing import Final, NamedTuple

from coordlib import cbor
from coordlib.errors import StorageFailed
from coordlib.storage.database import Database

__all__ = ["JournalRecord", "JournalState", "MemoryJournal", "SqliteJournal"]


class JournalState:
    """The states of a journal record. These numbers are stored in the journal file, so they must not change."""

    PREPARED = 0
    COMMITTED = 1
    ABORTED = 2


class JournalRecord(NamedTuple):
    """
    The journal's record of a prepared or decided branch.

    The transaction cannot commit after `deadline_ms`, which is in transaction time, the clock of the replicated log.
    """

    service: str
    gtid: bytes
    bqual: bytes
    deadline_ms: int
    state: int  # a `JournalState`
    redo: bytes


class MemoryJournal:
    """
    A thread-safe, in-memory store of journal records, keyed by (gtid, bqual).

    It is used by `coordlib.local()` and the simulator. The subclass `SqliteJournal` also writes the records to a file.

    Attributes:
        id: A unique, constant identifier of at most 16 bytes. It is appended to each bqual, so that a restarted process
            can recognise its journal's branches in the replicated log, and report those that have finished. If it is
            empty, such a branch stays listed as unfinished if the process that began the transaction dies before
            reporting it.
    """

    def __init__(self, id: bytes = b"") -> None:
        self.id = id
        self._records: dict[tuple[bytes, bytes], JournalRecord] = {}

    def add(self, record: JournalRecord) -> None:
        """
        Store a new record.

        Raises:
            StorageFailed: The record may or may not have been written. The branch must not vote YES.
        """
        self._store((record.gtid, record.bqual), record)

    def decide(self, gtid: bytes, bqual: bytes, state: int) -> None:
        """Record the outcome of a branch. Do nothing if the journal has no record of the branch."""
        record = self.get(gtid, bqual)
        if record is not None:
            self._store((gtid, bqual), record._replace(state=state))

    def remove(self, gtid: bytes, bqual: bytes) -> None:
        """Remove a branch's record once the handler has committed or aborted it."""
        self._store((gtid, bqual), None)

    def _store(self, key: tuple[bytes, bytes], record: JournalRecord | None) -> None:
        """Store `record` under `key`, or remove the key if `record` is None."""
        if record is None:
            self._records.pop(key, None)
        else:
            self._records[key] = record

    def get(self, gtid: bytes, bqual: bytes) -> JournalRecord | None:
        return self._records.get((gtid, bqual))

    def records(self, service: str) -> list[JournalRecord]:
        """Return all records of a service, sorted by (gtid, bqual)."""
        records = self._records.copy().values()  # other threads may change the records while we iterate
        return sorted(record for record in records if record.service == service)

    def close(self) -> None:
        pass


_ID_KEY: Final = b"id"
_ID_SIZE: Final = 8
_REMEDY: Final = (
    "the services of this host have lost their votes. Check the transactions that `coordlib tx in-doubt` shows by "
    "hand. Then move all files whose names begin like this one out of the directory"
)


class SqliteJournal(MemoryJournal):
    """
    A journal that is stored in a file on a local disk.

    Only one process can have the file open at a time, because otherwise both processes would run the handlers. Each
    change is durable by the time its method returns. The records are verified when the file is opened, and are served
    from memory after that.

    Raises:
        StorageFailed: The file cannot be opened, or another process has it open.
        StorageCorrupt: The file is damaged, or is not a journal in this format.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = os.fspath(path)
        self._lock = threading.RLock()
        self._database = Database(self.path, _REMEDY)
        self._is_closed = False
        values = self._database.open()
        super().__init__(values.pop(_ID_KEY, b""))
        for value in values.values():
            record = JournalRecord(*cbor.decode(value))
            self._records[record.gtid, record.bqual] = record
        if not self.id:
            self.id = os.urandom(_ID_SIZE)
            try:
                self._database.write({_ID_KEY: self.id})
            except StorageFailed:
                self.close()
                raise

    def _store(self, key: tuple[bytes, bytes], record: JournalRecord | None) -> None:
        with self._lock:
            value = None if record is None else cbor.encode(tuple(record))
            self._database.write({cbor.encode(key): value})  # None deletes the key
            super()._store(key, record)

    def decide(self, gtid: bytes, bqual: bytes, state: int) -> None:
        with self._lock:  # `decide` reads the record and writes it back, so it must not be removed in between
            super().decide(gtid, bqual, state)

    def get(self, gtid: bytes, bqual: bytes) -> JournalRecord | None:
        with self._lock:
            self._check_open()
            return super().get(gtid, bqual)

    def records(self, service: str) -> list[JournalRecord]:
        with self._lock:
            self._check_open()
            return super().records(service)

    def _check_open(self) -> None:
        if self._is_closed:
            raise StorageFailed(f"the journal {self.path} is closed, and another process may have opened it since")

    def close(self) -> None:
        """Close the journal file. It is safe to call this more than once."""
        with self._lock:
            self._is_closed = True
            self._database.close()
