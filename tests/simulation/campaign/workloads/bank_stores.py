"""
Simulated databases and service ledgers that take part in transactions.

A `Book` is a database of accounts, and a `Part` holds the changes that one transaction makes to a book. Each process
accesses a book through its own `Connection`. The book survives when the process exits.

A book reports a violation if a request breaks the rules in `coordlib.txn.branches`, or contradicts the decision to
commit or abort the transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NoReturn, Protocol

from coordlib.cbor import decode, encode
from coordlib.errors import StorageFailed
from coordlib.testing.simulation.choices import RandomStream
from coordlib.txn.branches import Branch, BranchFailed, BranchHeuristic, Finish, PreparedBranch, Recoverable, Vote
from coordlib.txn.gtid import resource_tag
from coordlib.txn.journal import JournalRecord, MemoryJournal

__all__ = ["Book", "Connection", "FailingJournal", "Ledger", "LedgerHandler", "Part", "State", "StoreObserver"]

BALANCE: Final = 100


class State:
    """The state of one transaction's work in a simulated database."""

    ACTIVE: Final = "active"
    PREPARED: Final = "prepared"
    READ_ONLY: Final = "read-only"
    COMMITTED: Final = "committed"
    ROLLED_BACK: Final = "rolled back"


class StoreObserver(Protocol):
    """The interface through which a store reports events and violations to its workload."""

    def fail(self, check: str, message: str) -> NoReturn: ...

    def hit(self, mark: str) -> None: ...

    def check_finish(self, part: Part, commit: bool) -> None:
        """Check that the store is allowed to commit, or roll back, the prepared work in `part`."""


class Part:
    """The changes that one transaction makes to one simulated database."""

    def __init__(self, book: Book, gtid: bytes, bqual: bytes) -> None:
        self.book = book
        self.gtid = gtid
        self.bqual = bqual
        self.changes: dict[str, int] = {}
        self.state = State.ACTIVE
        self.was_prepared = False
        self.is_heuristic = False  # whether an administrator rolled it back, regardless of the decision

    def __str__(self) -> str:
        return f"{self.state} branch {self.bqual.hex()} of {self.gtid.hex()} in {self.book.name} {self.changes}"

    def add(self, account: str, amount: int) -> None:
        """Add `amount` to the balance of `account`. The change takes effect when the transaction commits."""
        if self.state != State.ACTIVE:
            raise ConnectionError("the transaction has ended")
        self.changes[account] = self.changes.get(account, 0) + amount


class Book:
    """A simulated database of accounts, which supports two-phase commit and refuses overdrafts."""

    def __init__(self, observer: StoreObserver, name: str, accounts: int = 2) -> None:
        self.observer = observer
        self.name = name
        self.tag = resource_tag(name)
        self.accounts = {f"{name}/{place}": BALANCE for place in range(accounts)}
        self.parts: dict[tuple[bytes, bytes], Part] = {}  # includes the finished parts
        self.prepared: dict[tuple[bytes, bytes], Part] = {}

    @property
    def total(self) -> int:
        return sum(self.accounts.values())

    @property
    def is_quiet(self) -> bool:
        return not self.prepared

    def begin(self, gtid: bytes, bqual: bytes) -> Part:
        return Part(self, gtid, bqual)

    def prepare(self, part: Part) -> Vote:
        """
        Prepare a transaction's changes: lock the affected accounts, and return the database's vote.

        Raises:
            BranchFailed: An account would be overdrawn, or another prepared transaction has locked it.
        """
        key = (part.gtid, part.bqual)
        if part.state != State.ACTIVE or key in self.parts:
            self.observer.fail("branch rules", f"asked to prepare a second time: {self.parts.get(key, part)}")
        changes = {account: amount for account, amount in part.changes.items() if amount}
        if not changes:
            part.state = State.READ_ONLY
            return Vote.READ_ONLY
        locked = {account for other in self.prepared.values() for account in other.changes}
        for account, amount in changes.items():
            if account in locked or self.accounts[account] + amount < 0:
                part.state = State.ROLLED_BACK
                raise BranchFailed(f"{account} is {'locked' if account in locked else 'overdrawn'}")
        part.changes = changes
        part.state = State.PREPARED
        part.was_prepared = True
        self.parts[key] = self.prepared[key] = part
        return Vote.YES

    def commit_one_phase(self, part: Part) -> None:
        """Commit in one phase. Raises the same errors as `prepare`."""
        if self.prepare(part) is Vote.YES:
            part.was_prepared = False
            self._end(part, True)

    def end(self, part: Part, commit: bool) -> Finish:
        """Commit or roll back `part`, and report a violation if its state does not allow that."""
        if part.state in (State.ACTIVE, State.READ_ONLY) or (part.state == State.ROLLED_BACK and not part.was_prepared):
            if commit:
                self.observer.fail("branch rules", f"told to commit, but not prepared: {part}")
            part.state = State.ROLLED_BACK
            return Finish.DONE
        if part.state == State.PREPARED:
            self.observer.check_finish(part, commit)
            self._end(part, commit)
            return Finish.DONE
        if (part.state == State.COMMITTED) is commit:
            return Finish.ALREADY
        if not part.was_prepared:
            return Finish.DONE  # committed in one phase: nothing is left to roll back
        if not part.is_heuristic:
            self.observer.fail(
                "false alarm", f"told to {'commit' if commit else 'roll back'} after the opposite: {part}"
            )
        return Finish.HEURISTIC_ROLLBACK if commit else Finish.HEURISTIC_COMMIT

    def _end(self, part: Part, commit: bool) -> None:
        del self.prepared[part.gtid, part.bqual]
        part.state = State.COMMITTED if commit else State.ROLLED_BACK
        if commit:
            for account, amount in part.changes.items():
                self.accounts[account] += amount

    def roll_back_manually(self, part: Part) -> None:
        """Roll back a prepared transaction by hand, as a database administrator might."""
        part.is_heuristic = True
        self._end(part, False)


class Connection(Recoverable):
    """
    A process's connection to a simulated database.

    It implements the `Resource` protocol. To imitate an unreliable network, it drops some requests and replies.
    """

    def __init__(self, book: Book, stream: RandomStream, flaky: float) -> None:
        super().__init__(book.name)
        self.book = book
        self._stream = stream
        self._flaky = flaky

    def ask(self, request: Callable[[], Any]) -> Any:
        if not self._flaky or self._stream.random() >= self._flaky:
            return request()
        if self._stream.random() < 0.5:
            request()
        raise ConnectionError("the connection was lost")

    def prepared(self) -> list[PreparedBranch]:
        found: list[PreparedBranch] = self.ask(
            lambda: [PreparedBranch(gtid, bqual, self.name) for gtid, bqual in self.book.prepared]
        )
        return found

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        part = self.book.parts.get((branch.gtid, branch.bqual))
        if part is None:
            self.book.observer.fail("branch rules", f"told to finish {branch}, which was never prepared")
        finish: Finish = self.ask(lambda: self.book.end(part, commit))
        if finish is Finish.DONE:
            self.book.observer.hit("tx_recovered_by_another")
        return finish

    def branch(self, gtid: bytes, bqual: bytes) -> BookBranch:
        return BookBranch(self, self.book.begin(gtid, bqual))


class BookBranch(Branch[Part]):
    """A transaction's branch in a simulated database. It prepares, commits and rolls back through a `Connection`."""

    def __init__(self, connection: Connection, part: Part) -> None:
        super().__init__(connection, part.bqual, part)
        self.part = part
        self._ask = connection.ask

    def prepare(self) -> Vote:
        try:
            vote: Vote = self._ask(lambda: self.part.book.prepare(self.part))
        except ConnectionError:
            if self.part.state == State.ACTIVE:
                self.part.state = State.ROLLED_BACK  # losing the connection rolls back unprepared work
            raise
        return vote

    def commit_one_phase(self) -> None:
        try:
            self._ask(lambda: self.part.book.commit_one_phase(self.part))
        except ConnectionError:
            if self.part.state == State.ACTIVE:
                self.part.state = State.ROLLED_BACK
            raise

    def commit(self) -> None:
        self._finish(True)

    def rollback(self) -> None:
        self._finish(False)

    def _finish(self, commit: bool) -> None:
        finish = self._ask(lambda: self.part.book.end(self.part, commit))
        if finish not in (Finish.DONE, Finish.ALREADY):
            raise BranchHeuristic(finish, f"{self.part} was finished manually")


class FailingJournal(MemoryJournal):
    """
    A journal whose writes sometimes fail. A failed write may or may not have stored its data.

    Attributes:
        share: The fraction of writes that fail.
    """

    def __init__(self, observer: StoreObserver, stream: RandomStream, share: float) -> None:
        super().__init__()
        self._observer = observer
        self._stream = stream
        self.share = share

    def _write(self, write: Callable[[], None]) -> None:
        if not self.share or self._stream.random() >= self.share:
            write()
            return
        self._observer.hit("tx_journal_failed")
        if self._stream.random() < 0.5:
            write()
        raise StorageFailed("the journal cannot be written")

    def add(self, record: JournalRecord) -> None:
        self._write(lambda: MemoryJournal.add(self, record))

    def decide(self, gtid: bytes, bqual: bytes, state: int) -> None:
        self._write(lambda: MemoryJournal.decide(self, gtid, bqual, state))

    def remove(self, gtid: bytes, bqual: bytes) -> None:
        self._write(lambda: MemoryJournal.remove(self, gtid, bqual))


class Ledger(Book):
    """The accounts of a service that uses a local journal instead of a database."""

    def __init__(self, observer: StoreObserver, name: str, journal: FailingJournal) -> None:
        super().__init__(observer, name)
        self.journal = journal
        self.done: dict[bytes, bool] = {}  # branch -> whether it was committed

    @property
    def is_quiet(self) -> bool:
        return not self.journal.records(self.name)


class LedgerHandler:
    """
    Applies a service's transactions to its `Ledger`, within one process.

    Preparing a transaction reserves its money in memory. The same money must not be reserved twice, and each
    reservation must be committed or released only once.
    """

    def __init__(self, ledger: Ledger) -> None:
        self.ledger = ledger
        self._reserved: dict[bytes, Mapping[str, int]] = {}

    def prepare(self, work: object) -> bytes | None:
        assert isinstance(work, Part)
        changes = {account: amount for account, amount in work.changes.items() if amount}
        if not changes:
            work.state = State.READ_ONLY
            return None
        for account, amount in changes.items():
            if amount < 0 and self._free(account) + amount < 0:
                work.state = State.ROLLED_BACK
                raise BranchFailed(f"{account} would be overdrawn")
        id = work.gtid + work.bqual
        self._reserved[id] = work.changes = changes
        work.state, work.was_prepared = State.PREPARED, True
        self.ledger.parts[work.gtid, work.bqual] = work
        return encode((id, changes))

    def _free(self, account: str) -> int:
        reserved = sum(min(0, changes.get(account, 0)) for changes in self._reserved.values())
        return self.ledger.accounts[account] + reserved

    def restore(self, redo: bytes) -> None:
        id, changes = decode(redo)
        self.ledger.observer.hit("tx_promise_restored")
        if id in self.ledger.done:
            self.ledger.observer.fail(
                "branch rules", f"{id.hex()} is restored in {self.ledger.name}, but has already ended"
            )
        self._reserved[id] = changes

    def commit(self, redo: bytes) -> None:
        self._end(redo, True)

    def abort(self, redo: bytes) -> None:
        self._end(redo, False)

    def _end(self, redo: bytes, commit: bool) -> None:
        id, changes = decode(redo)
        ledger = self.ledger
        self._reserved.pop(id, None)
        before = ledger.done.get(id)
        if before is not None:
            if before is not commit:
                ledger.observer.fail(
                    "atomic", f"{id.hex()} ends twice in {ledger.name} with different outcomes: {before}, {commit}"
                )
            ledger.observer.hit("tx_outcome_delivered_again")
            return
        part = ledger.parts[id[:16], id[16:]]
        ledger.observer.check_finish(part, commit)
        ledger.done[id] = commit
        part.state = State.COMMITTED if commit else State.ROLLED_BACK
        if not commit:
            return
        for account, amount in changes.items():
            ledger.accounts[account] += amount
            if ledger.accounts[account] < 0:
                ledger.observer.fail("reservations", f"{account} is overdrawn by {part}, although it was reserved")
