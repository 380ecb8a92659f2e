"""
The rule by which a lock protects the rows that an ORM changes under it.

Invariant: a database transaction that has written under a lock commits only while that lock is held. Otherwise the next
holder would read the old rows, and one of the two would overwrite the other. For the same reason, a transaction cannot
write under a lock after a *stale read* there, which is one from a snapshot that is older than the lock. Nor can any
other transaction, until there has been a fresh read, because the application may still have the stale values.

The adapters in `coordlib.integrations.lock_rule` keep a `WatchedTransaction` for each transaction of an ORM, and report
its statements and its commit. If the application releases the lock first, `kept` holds it until the transaction ends.
A database is not watched while it takes part in a coordlib transaction, which keeps its locks itself.

The guide to locks lists the main limits of the rule. These are the finer points:

* A lock from `acquire()` that was lost stops only the transactions that had used it before the loss, because it may
  have been left to expire on purpose.
* PostgreSQL also has a snapshot at SERIALIZABLE, and any query takes it. If a transaction began before the lock and
  reads under it, we ask the server for its isolation level, in one round trip. A transaction that was open before its
  ORM was patched is assumed to have a snapshot.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Container, MutableMapping, Sequence
from contextvars import ContextVar
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

from coordlib.api.locks.acquisition import Acquisition, moments
from coordlib.api.locks.grants import GrantState
from coordlib.api.owners import Owner, current_owner, has_finished
from coordlib.errors import UsageError
from coordlib.sql.lexer import Dialect
from coordlib.sql.snapshots import (
    ISOLATION_QUERIES,
    SNAPSHOT_LEVELS,
    ends_transaction,
    first_word,
    reads_snapshot,
    takes_snapshot,
)
from coordlib.sql.statements import Impact, describe, read_savepoint
from coordlib.sql.vocabulary import QUERY_STARTS, ROW_CHANGES
from coordlib.system.fork import PerProcess

__all__ = [
    "UNSEEN",
    "Snapshot",
    "WatchedStatements",
    "WatchedTransaction",
    "WorkUnit",
    "current_unit",
    "ensure_unit",
    "mutex",
    "open_writers",
    "snapshot_after",
    "stale_reads",
    "writers_that_need",
]

QUOTED_LENGTH_MAX: Final = 160
ENDING_LENGTH_MAX: Final = 40  # a longer statement is not examined for being a COMMIT or ROLLBACK outside locks

type Snapshot = tuple[int, str]
"""When a transaction took its snapshot, from `moments`, and with which statement, if its isolation level has one."""

UNSEEN: Final[Snapshot] = (-1, "")
"""The snapshot that a transaction is assumed to have if it began before coordlib watched its ORM."""

_writers: Final[WeakKeyDictionary[Acquisition, WeakSet[WatchedTransaction]]] = WeakKeyDictionary()
_reserved: Final[WeakKeyDictionary[Acquisition, set[int]]] = WeakKeyDictionary()  # see `_check_session`

stale_reads: Final[WeakKeyDictionary[Acquisition, str]] = WeakKeyDictionary()
"""The locks whose latest read was stale, each with the error message for a write."""

mutex: Final = PerProcess(threading.RLock)
"""Keeps a lock from being given up just as a commit or a response begins. It is never held while waiting."""


class WorkUnit:
    """
    The scope within which a kept lock can be entered again: a web request, or otherwise a `contextvars` context.

    Attributes:
        moment: When the request began, from `moments`, or -1 if that is not known.
        is_responding: True from the start of the response until the end of the request.
        writers: The transactions for which it has kept locks.
    """

    def __init__(self, moment: int = -1) -> None:
        self.moment = moment
        self.is_responding = False
        self.writers: WeakSet[WatchedTransaction] = WeakSet()


current_unit: Final = ContextVar[WorkUnit | None]("coordlib_unit", default=None)


def ensure_unit() -> WorkUnit:
    unit = current_unit.get() or WorkUnit()
    current_unit.set(unit)
    return unit


def snapshot_after(snapshot: Snapshot | None, text: str, dialect: Dialect) -> Snapshot | None:
    """Return a transaction's snapshot after a statement. Until it meets a lock, nothing else is kept about it."""
    if dialect is Dialect.OTHER or (snapshot is not None and len(text) > ENDING_LENGTH_MAX):
        return snapshot
    word = first_word(text)
    if ends_transaction(text, word, dialect):
        return None
    if snapshot is None and takes_snapshot(text, word, dialect):
        return next(moments), text
    return snapshot


def open_writers(lock: Acquisition) -> list[WatchedTransaction]:
    """Return the transactions that have written under a lock and have not ended. Any thread may call this."""
    return [writer for writer in list(_writers.get(lock, ())) if writer.may_commit(lock)]


def writers_that_need(lock: Acquisition) -> list[WatchedTransaction]:
    """Return the transactions for which a lock that is being released must be kept, and exempt the others."""
    writers = open_writers(lock)
    sessions = {writer.session for writer in writers if writer.needs(lock)}
    for writer in writers:
        if writer.session not in sessions:
            writer.forget(lock)
    return open_writers(lock)


class WatchedTransaction:
    """
    The locks under which one transaction of an ORM has written.

    Attributes:
        session: An id that related transactions share, such as those of one ORM session.
        refusal: The reason why it can never commit, or "".
        written_moment: When it last wrote, from `moments`.
        kept: The locks that have been kept for it.
    """

    refusal = ""
    written_moment = 0
    is_committing = False

    def __init__(self, session: int) -> None:
        self.session = session
        self.kept: set[Acquisition] = set()
        self._written: dict[Acquisition, Owner] = {}  # with the thread or task that wrote first

    @property
    def has_writes(self) -> bool:
        return bool(self._written)

    def may_commit(self, lock: Acquisition) -> bool:
        """Return False if its writes under `lock` have been committed or discarded. Any thread may call this."""
        return lock in self._written

    def needs(self, lock: Acquisition) -> bool:
        """Return True if `lock`, which the application is releasing, must stay held until this transaction ends."""
        writer = self._written.get(lock)
        return writer is not None and not _runs_in_background(writer, lock)

    def note_write(self, locks: Sequence[Acquisition]) -> None:
        """Record a write under `locks`, unless `refuse_second_session` rejects it."""
        self.written_moment = next(moments)
        new = [lock for lock in locks if lock not in self._written]
        self.refuse_second_session(new)
        for lock in new:
            self._written[lock] = current_owner()
            _writers.setdefault(lock, WeakSet()).add(self)

    def refuse_second_session(self, locks: Sequence[Acquisition]) -> None:
        """Raise `UsageError` if one of `locks` is kept for another session, which has uncommitted writes."""
        for problem in filter(None, map(self._check_session, locks)):
            self.refusal = problem
            raise UsageError(problem)

    def _check_session(self, lock: Acquisition) -> str:
        """If the lock was kept for other sessions, reserve it for them, and return the error message for a write."""
        sessions = _reserved.get(lock) or {writer.session for writer in open_writers(lock) if lock in writer.kept}
        if not sessions or self.session in sessions:
            return ""
        _reserved[lock] = sessions  # even after their commit, because the caller may have read the old rows by then
        return (
            f"this write under lock {lock.name!r} is refused, because another session had not committed what it wrote "
            "in an earlier block of that lock. Commit that session first"
        )

    def forget(self, lock: Acquisition) -> None:
        self._written.pop(lock, None)

    def forget_all(self) -> None:
        self._written = {}

    def check_commit(self) -> None:
        """Raise `UsageError` or `StaleGrant` if the transaction must not commit. The caller then rolls it back."""
        if self.refusal:
            raise UsageError(self.refusal)
        for lock in self._written.copy():
            if lock.state == GrantState.RELEASED:
                raise UsageError(self._describe_early_release(lock), lock=lock.name)
            lock.ensure_held()

    def check_flush(self, lock: Acquisition) -> None:
        """Raise `UsageError` if there are unflushed changes under `lock`, and flushing them would be refused."""

    def _describe_early_release(self, lock: Acquisition) -> str:
        advice = "Put the lock around the whole transaction"  # after an interrupt, or if it looked like a test's
        if lock in self.kept:
            advice = (
                "Another caller was waiting, and the transaction had written nothing for transaction_timeout. Commit "
                "sooner, take locks in a fixed order and before any row locks, or raise that setting"
            )
        return (
            f"lock {lock.name!r} was released before the changes made under it were committed, so their transaction "
            f"can only roll back. {advice}. If the lock protects no rows, pass protects_rows=False"
        )


def _runs_in_background(writer: Owner, lock: Acquisition) -> bool:
    """
    Return True if `writer` is a task that has inherited `lock` from another one, which has not waited for it.

    A thread never counts, because frameworks run the holder's own code on their worker threads.
    """
    if isinstance(writer, threading.Thread) or isinstance(lock.owner, threading.Thread):
        return False
    return writer not in (lock.owner, current_owner()) and not has_finished(writer)


def _is_single_change(text: str) -> bool:
    """Return True for one INSERT, UPDATE or the like, which reports its row count and is undone if it fails."""
    return first_word(text) in ROW_CHANGES and ";" not in text.rstrip().removesuffix(";")


class WatchedStatements(WatchedTransaction):
    """
    A transaction on one connection, which is judged by the text of its statements.

    Attributes:
        shared_reads: Where it learns of the stale reads of other transactions, and reports its own.
        is_ending: True if the running statement is a COMMIT or ROLLBACK, which the ORM does not notice.
    """

    shared_reads: MutableMapping[Acquisition, str] = stale_reads
    _isolation: object = None  # asked of the server, and only if it matters
    _first_write_under: Sequence[Acquisition] = ()  # the locks whose only write is the running statement
    _is_writing = False  # whether the running statement is a write
    is_ending = False

    def __init__(self, session: int, dialect: Dialect, snapshot: Snapshot | None) -> None:
        super().__init__(session)
        self._dialect = dialect
        self._snapshot = snapshot
        self._read_under: dict[Acquisition, str] = {}  # with the error message for a write, after a stale read
        # The locks that had writes when each savepoint was set. A savepoint from before the first write is left out.
        self._savepoints: dict[str, set[Acquisition]] = {}

    @property
    def used_locks(self) -> Container[Acquisition]:
        """The locks under which it has run a statement."""
        return self._read_under

    def ignore_snapshot_before_request(self) -> None:
        """Treat the transaction as if it had begun with the current request, as it would outside a test."""
        unit = current_unit.get()
        if self._snapshot is not None and unit is not None and self._snapshot[0] < unit.moment:
            self._snapshot = None

    def begin_commit(self, execute: Callable[[str], object] | None = None) -> None:
        """Call `check_commit`, and then prevent the locks from being given up while the commit runs."""
        if execute and self._dialect is Dialect.POSTGRESQL and not all(lock.holds for lock in self._written):
            # A deferred constraint can wait for a row that one of the lock's waiters has locked. That deadlock could
            # not be broken during the COMMIT, so check the constraints first.
            execute("SET CONSTRAINTS ALL IMMEDIATE")
        with mutex.get():
            self.check_commit()
            self.is_committing = True

    def note_statement(self, text: str, locks: Sequence[Acquisition], ask: Callable[[str], Sequence[object]]) -> None:
        """
        Record a statement that is about to run under `locks`, or raise an error if it must not run.

        Args:
            ask: Runs a query in this transaction, and returns its row.
        """
        word = first_word(text)
        if word in ("commit", "end"):
            self.begin_commit()
        self.is_ending = ends_transaction(text, word, self._dialect)
        self._is_writing = False
        self._first_write_under = ()
        if self._snapshot is None:
            self._snapshot = snapshot_after(None, text, self._dialect)
        if word in ("savepoint", "release", "rollback"):
            if self._written or self._savepoints:
                self._note_savepoint(text)
            return
        if not locks and not self._written:
            return
        if locks and locks[-1] not in self._read_under:  # a transaction that never ends must not collect every lock
            self._read_under = {lock: problem for lock, problem in self._read_under.items() if lock.holds}
        for lock in locks:
            if lock not in self._read_under:
                self._read_under[lock] = self._check_session(lock)
            if self._snapshot is None or lock.granted_moment < self._snapshot[0]:
                if lock in self.shared_reads and (word in QUERY_STARTS or reads_snapshot(text, word, self._dialect)):
                    self.shared_reads.pop(lock, None)
            elif reads_snapshot(text, word, self._dialect) and self._keeps_snapshot(ask):
                problem = self._read_under[lock] or self._describe_stale_read(lock, self._snapshot)
                self._read_under[lock] = problem
                self.shared_reads[lock] = problem
        if word in ROW_CHANGES or self._is_write(text):
            self.refuse_stale_write(locks)
            self._first_write_under = [lock for lock in locks if lock not in self._written]
            self.note_write(locks)
            self._is_writing = True

    @property
    def awaits_result(self) -> bool:
        """True if the adapter must report the outcome of the statement that has just been recorded."""
        return self._is_writing or self.is_ending

    def note_result(self, text: str, cursor: Any, ask: Callable[[str], Sequence[object]]) -> None:
        """Exempt the statement that has just run on the driver's `cursor`, if it has changed nothing after all."""
        is_postgresql = self._dialect is Dialect.POSTGRESQL
        # With RETURNING, SQLite counts the rows only as they are fetched.
        is_counted = _is_single_change(text) and (is_postgresql or cursor.description is None)
        if not self._first_write_under or (is_counted and cursor.rowcount != 0):
            has_written = True
        elif is_postgresql and (is_counted or Impact.WRITES not in describe(text, self._dialect).impact):
            (number,) = ask("SELECT pg_current_xact_id_if_assigned()")  # a trigger or a rule may have written
            has_written = number is not None
        else:
            has_written = not is_counted
        self.settle(has_written=has_written)

    def note_failure(self, text: str) -> None:
        """Exempt the statement that has just failed, unless it may have failed halfway, as a procedure can."""
        self.settle(has_written=not _is_single_change(text))

    def settle(self, *, has_written: bool) -> None:
        """Record whether the latest statement has really written."""
        self.written_moment = next(moments)  # again, because the statement may have been slow
        if not has_written:
            for lock in self._first_write_under:
                self.forget(lock)
        self._first_write_under = ()

    def _keeps_snapshot(self, ask: Callable[[str], Sequence[object]]) -> bool:
        if self._isolation is None:
            # The level may come from the ORM, the driver, the server's settings or a statement. Only the server knows.
            (self._isolation,) = ask(ISOLATION_QUERIES[self._dialect])
        return self._isolation in SNAPSHOT_LEVELS

    def _is_write(self, text: str) -> bool:
        """Return True for a write or a bare call of an unknown function, but not if that is applied to a table."""
        statement = describe(text, self._dialect)
        is_call = Impact.MAY_WRITE in statement.impact and not statement.is_table_query
        return is_call or Impact.WRITES in statement.impact

    def _note_savepoint(self, text: str) -> None:
        match read_savepoint(text, self._dialect):
            case ("savepoint", name):
                self._savepoints[name] = set(self._written)
            case ("release", name):
                self._savepoints.pop(name, None)
            case ("rollback", name):
                earlier = self._savepoints.get(name, ())
                self._written = {lock: writer for lock, writer in self._written.items() if lock in earlier}

    def refuse_stale_write(self, locks: Sequence[Acquisition]) -> None:
        """Raise `UsageError` if a write would follow a stale read under one of `locks`."""
        for lock in locks:
            if problem := self._read_under.get(lock) or self.shared_reads.get(lock):
                self.refusal = problem
                raise UsageError(problem)

    def _describe_stale_read(self, lock: Acquisition, snapshot: Snapshot) -> str:
        statement = "an earlier statement" if snapshot is UNSEEN else self._quote(snapshot[1])
        return (
            f"a transaction has read under lock {lock.name!r} from a snapshot that {statement} took before the "
            "lock was acquired. It may have missed the previous holder's changes, so this write is refused, and its "
            "transaction can only roll back. Take the lock before that statement, commit or roll back at the start of "
            "the lock's block, or use the isolation level READ COMMITTED. If this lock protects no rows, create it "
            "with protects_rows=False"
        )

    def _quote(self, text: str) -> str:
        """Shorten a statement for an error message, and leave out its literals, which may be secrets."""
        quotes = "['$]" if self._dialect is Dialect.POSTGRESQL else "['\"]"
        text, *rest = re.split(quotes, text, maxsplit=1)
        text = re.sub(r"(?i)\b(select) .{40,}? (from) ", r"\1 ... \2 ", " ".join(text.split()), count=1)
        text = re.sub(r"\b\d\w*", "?", text)
        return f"`{text[:QUOTED_LENGTH_MAX]} ...`" if rest or len(text) > QUOTED_LENGTH_MAX else f"`{text}`"
