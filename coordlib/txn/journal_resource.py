"""
Two-phase commit for a service that has no database of its own.

Such a service implements `Handler`, whose `prepare` returns a *redo*: the bytes that the service needs in order to
commit or abort. A journal (see `journal`) keeps the redo from the vote until the service has finished::

    record: PREPARED ──▶ COMMITTED ──handler.commit(redo) done──▶ removed
                   └──▶ ABORTED ────handler.abort(redo) done──▶ removed

The outcome is durable before the handler receives it, and the record is removed after the handler has returned. After a
crash between those steps the handler runs again, so its `commit` and `abort` must be idempotent.

The commit protocol drives a `JournalBranch`, which is one transaction's work in the service. After a failure, recovery
finds the prepared branches through a `JournalResource`, just as it finds those of a database.
"""

from __future__ import annotations

import logging
import threading
from contextlib import suppress
from contextvars import copy_context
from typing import Protocol

from coordlib.frameworks import like_a_request
from coordlib.txn.aborts import text_of_error
from coordlib.txn.branches import Branch, BranchFailed, BranchHeuristic, Finish, PreparedBranch, Recoverable, Vote
from coordlib.txn.gtid import BranchName, text_of, with_evidence
from coordlib.txn.journal import JournalRecord, JournalState, MemoryJournal

__all__ = ["BranchBusy", "Handler", "JournalBranch", "JournalResource"]

log = logging.getLogger("coordlib")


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
                copy_context().run(self.handler.restore, record.redo)
            else:
                self.deliver_outcome(record)

    def redeliver_outcomes(self) -> None:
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
            finish = self.handler.commit if record.state == JournalState.COMMITTED else self.handler.abort
            with like_a_request():
                copy_context().run(finish, record.redo)  # see `operations.isolation`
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
        return name.evidence == self.journal.id  # `JournalBranch.prepare` has appended the journal's id to the bqual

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
        """Record the branch's outcome in the journal, and run the handler. See `deliver_outcome` for the errors."""
        record = self.journal.get(branch.gtid, branch.bqual)
        if record is None:
            return Finish.ALREADY  # the branch has finished, because its record is only removed after that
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
        self._reserved_redo: bytes | None = None  # set while the handler has changes reserved for this branch

    def prepare(self) -> Vote:
        try:
            redo = copy_context().run(self.resource.handler.prepare, self._work)
        except Exception as error:
            name = text_of(self._gtid)
            extra = {"event": "service.raised", "gtid": name}
            log.warning("%s.prepare raised in transaction %s", self.resource.service, name, exc_info=True, extra=extra)
            raise BranchFailed(f"service {self.resource.service!r} refused: {text_of_error(error)}") from error
        if redo is None:
            return Vote.READ_ONLY
        if type(redo) is not bytes:
            # The journal cannot store this, so the vote is NO. The handler must first undo what it has reserved.
            copy_context().run(self.resource.handler.abort, redo)
            raise BranchFailed(
                f"prepare() of service {self.resource.service!r} returned a {type(redo).__name__}: return bytes for "
                "commit() and abort(), or None if nothing was changed"
            )
        self._reserved_redo = redo
        # Append the journal's id to the bqual, so that recovery can tell which journal has the branch.
        self.bqual = with_evidence(self.bqual, self._journal.id)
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
        self._commit_or_roll_back(commit=True)

    def rollback(self) -> None:
        if self._journal.get(self._gtid, self.bqual) is not None:
            self._commit_or_roll_back(commit=False)
            return
        # A branch without a record normally has nothing to undo, because it never prepared or has already ended. But if
        # `prepare` failed to write the record, the handler still has changes reserved.
        redo, self._reserved_redo = self._reserved_redo, None
        if redo is not None:
            copy_context().run(self.resource.handler.abort, redo)

    def _commit_or_roll_back(self, commit: bool) -> None:
        branch = PreparedBranch(self._gtid, self.bqual, detail="")
        finish = self.resource.finish(branch, commit)
        self._reserved_redo = None
        if finish not in (Finish.DONE, Finish.ALREADY):
            raise BranchHeuristic(
                finish, f"service {self.resource.service!r} has already finished this branch with the opposite outcome"
            )
