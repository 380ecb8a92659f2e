"""
The journal for services that have no database of their own.

In two-phase commit, a participant that has voted YES must still be able to commit after a crash. A database sees to
that itself. A hosted service without one implements `Handler` instead, whose `prepare` returns a *redo*: the bytes that
the service needs in order to commit or abort. The journal keeps the redo from the vote until the service has finished.

A *branch* is one transaction's work in the service. It is named by a *gtid*, the id of the transaction, and a *bqual*,
its id within the transaction. The commit protocol drives a `JournalBranch`. After a failure, recovery finds the
prepared branches through a `JournalResource`, just as it finds those of a database. Both keep their records in a
`MemoryJournal` or a `SqliteJournal`::

    record: PREPARED ──▶ COMMITTED ──handler.commit(redo) done──▶ removed
                   └──▶ ABORTED ────handler.abort(redo) done──▶ removed

The outcome is durable before the handler receives it, and the record is removed after the handler has returned. After a
crash between those steps the handler runs again, so its `commit` and `abort` must be idempotent.

The journal is stored in ``participants.db``, a key-value file (see `storage.database`). The key `id` holds a random
number that identifies the journal. Each other key is CBOR [gtid, bqual], and its value is the `JournalRecord` in CBOR.
"""

from __future__ import annotations

import logging
import os
import threading
from contextlib import suppress
from typing import Final, NamedTuple, Protocol

from coordlib import cbor
from coordlib.errors import StorageFailed
from coordlib.frameworks import like_a_request
from coordlib.storage.database import Database
from coordlib.txn.aborts import text_of_error
from coordlib.txn.branches import Branch, BranchFailed, BranchHeuristic, Finish, PreparedBranch, Recoverable, Vote
from coordlib.txn.gtid import BranchName, text_of, with_evidence

__all__ = [
    "BranchBusy",
    "Handler",
    "JournalBranch",
    "JournalRecord",
    "JournalResource",
    "JournalState",
    "MemoryJournal",
    "SqliteJournal",
]

log = logging.getLogger("coordlib")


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


class BranchBusy(Exception):
    """Raised when another thread is already running the handler for this branch. Try again later."""


class Handler(Protocol):
    """
    The callbacks through which a service without a database takes part in two-phase commit.

    All methods may block. They may run concurrently on any thread, but never concurrently for the same transaction.
    """

    def prepare(self, work: object) -> bytes | None:
        """
        Reserve the transaction's changes, and return a redo record that describes them.

        The redo record is stored in the journal, and is later passed to `commit` or `abort`. Return None if the
        transaction changed nothing.

        Raises:
            Exception: The service votes NO. The method must not leave anything reserved.
        """

    def restore(self, redo: bytes) -> None:
        """
        Reserve the changes described by `redo` again after a restart.

        This runs before the service accepts its first call. `commit` or `abort` follows once the outcome is known.
        """

    def commit(self, redo: bytes) -> None:
        """Apply the reserved changes. This must be idempotent, because it may be called again, even after a restart."""

    def abort(self, redo: bytes) -> None:
        """Discard the reserved changes. This must be idempotent, because it may be called again."""


class JournalResource(Recoverable):
    """An adapter that presents one service's journal to recovery."""

    def __init__(self, service: str, journal: MemoryJournal, handler: Handler) -> None:
        super().__init__(f"service:{service}")
        self.service = service
        self.journal = journal
        self.handler = handler
        self._lock = threading.RLock()
        self._delivering: set[tuple[bytes, bytes]] = set()  # (gtid, bqual) that the handler is finishing now

    def start(self) -> None:
        """
        Replay the journal when the service starts.

        Branches whose outcome is recorded are committed or aborted. For all others, the handler's `restore` is called.
        Call this before the service accepts any calls.

        Raises:
            Exception: The handler or the journal failed. The service must not start.
        """
        for record in self.journal.records(self.service):
            if record.state == JournalState.PREPARED:
                self.handler.restore(record.redo)
            else:
                self.deliver_outcome(record)

    def deliver_outcomes(self) -> None:
        """
        Call the handler's `commit` or `abort` again for each branch for which an earlier call failed.

        Raises:
            Exception: The handler or the journal failed.
        """
        for record in self.journal.records(self.service):
            if record.state != JournalState.PREPARED and (record.gtid, record.bqual) not in self._delivering:
                self.deliver_outcome(record)

    def deliver_outcome(self, record: JournalRecord) -> None:
        """
        Call the handler's `commit` or `abort`, according to the outcome in `record`, and then remove the record.

        Raises:
            BranchBusy: Another thread is already running the handler for this branch.
            Exception: The handler or the journal failed. The record is kept, so that the call can be retried.
        """
        key = record.gtid, record.bqual
        with self._lock:
            if key in self._delivering:
                # Even an idempotent handler may check and then act, so concurrent calls could apply the change twice.
                raise BranchBusy(f"service {self.service!r} is finishing this branch on another thread")
            self._delivering.add(key)
        try:
            if self.journal.get(*key) is None:
                return  # another thread has finished the branch in the meantime
            with like_a_request():
                if record.state == JournalState.COMMITTED:
                    self.handler.commit(record.redo)
                else:
                    self.handler.abort(record.redo)
            self.journal.remove(*key)
        except Exception:
            log.exception(
                "service %r could not finish a decided transaction; its commit() or abort() will be called again later",
                self.service,
                extra={"event": "service.finish-failed"},
            )
            raise
        finally:
            with self._lock:
                self._delivering.discard(key)

    def holds(self, bqual: bytes) -> bool:
        """Return True if the branch named `bqual` was prepared in this journal."""
        name = BranchName.unpack(bqual)
        if name is None or not self.journal.id:
            return False
        return name.evidence == self.journal.id

    def prepared(self) -> list[PreparedBranch]:
        return [
            PreparedBranch(record.gtid, record.bqual, f"{self.service} in the journal of services")
            for record in self.journal.records(self.service)
            if record.state == JournalState.PREPARED
        ]

    def deadline_ms(self, gtid: bytes, bqual: bytes) -> int | None:
        """Return a prepared branch's deadline in transaction time, or None if the journal lacks it."""
        record = self.journal.get(gtid, bqual)
        return None if record is None else record.deadline_ms

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        record = self.journal.get(branch.gtid, branch.bqual)
        if record is None:
            return Finish.ALREADY  # a record is removed only after the handler has finished
        state = JournalState.COMMITTED if commit else JournalState.ABORTED
        if record.state == JournalState.PREPARED:
            self.journal.decide(branch.gtid, branch.bqual, state)
        elif record.state != state:  # the branch has ended the other way, which XA calls a heuristic outcome
            return Finish.HEURISTIC_ROLLBACK if commit else Finish.HEURISTIC_COMMIT
        self.deliver_outcome(record._replace(state=state))
        return Finish.DONE


class JournalBranch(Branch[None]):
    """The branch of a transaction in a service that has no database. `work` is passed to `Handler.prepare`."""

    resource: JournalResource

    def __init__(self, resource: JournalResource, gtid: bytes, bqual: bytes, deadline_ms: int, work: object) -> None:
        super().__init__(resource, bqual, connection=None)
        self._journal = resource.journal
        self._gtid = gtid
        self._deadline_ms = deadline_ms
        self._work = work
        self._reserved: bytes | None = None  # the redo of the changes that the handler has reserved, until it finishes

    def prepare(self) -> Vote:
        try:
            redo = self.resource.handler.prepare(self._work)
        except Exception as error:
            name = text_of(self._gtid)
            extra = {"event": "service.raised", "gtid": name}
            log.warning("%s.prepare raised in transaction %s", self.resource.service, name, exc_info=True, extra=extra)
            raise BranchFailed(f"service {self.resource.service!r} refused: {text_of_error(error)}") from error
        if redo is None:
            return Vote.READ_ONLY
        if type(redo) is not bytes:
            # The journal cannot store this, so the vote is NO. The handler must first undo what it has reserved.
            self.resource.handler.abort(redo)
            raise BranchFailed(
                f"prepare() of service {self.resource.service!r} returned a {type(redo).__name__}: return bytes for "
                "commit() and abort(), or None if nothing was changed"
            )
        self._reserved = redo
        self.bqual = with_evidence(self.bqual, self._journal.id)  # for `JournalResource.holds`
        service = self.resource.service
        self._journal.add(
            JournalRecord(service, self._gtid, self.bqual, self._deadline_ms, JournalState.PREPARED, redo)
        )
        return Vote.YES

    def commit_one_phase(self) -> None:
        if self.prepare() is Vote.READ_ONLY:
            return
        self._journal.decide(self._gtid, self.bqual, JournalState.COMMITTED)
        with suppress(Exception):  # the commit is already durable, and the handler will be retried later
            self.commit()

    def commit(self) -> None:
        self._end(commit=True)

    def rollback(self) -> None:
        self._end(commit=False)

    def _end(self, commit: bool) -> None:
        branch = PreparedBranch(self._gtid, self.bqual, detail="")
        if not commit and self._journal.get(self._gtid, self.bqual) is None:
            # There is no record because the branch never prepared, the journal failed to write it, or it has ended.
            # Only in the second case does the handler still have changes reserved.
            redo, self._reserved = self._reserved, None
            if redo is not None:
                self.resource.handler.abort(redo)
            return
        finish = self.resource.finish(branch, commit)
        self._reserved = None
        if finish not in (Finish.DONE, Finish.ALREADY):
            raise BranchHeuristic(
                finish, f"service {self.resource.service!r} has already finished this branch with the opposite outcome"
            )
