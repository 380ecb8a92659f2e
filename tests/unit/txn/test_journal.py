"""Check that prepared branches in a service's journal survive any crash, and then commit or roll back as decided."""

from __future__ import annotations

import sqlite3
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordlib.errors import StorageCorrupt, StorageFailed
from coordlib.txn.branches import BranchFailed, BranchHeuristic, Finish, PreparedBranch, Vote
from coordlib.txn.journal import JournalRecord, JournalState, MemoryJournal, SqliteJournal
from coordlib.txn.journal_resource import BranchBusy, JournalBranch, JournalResource

GTID, BQUAL = b"g" * 16, b"bbbbbbbb\0"
RECORD = JournalRecord("inventory", GTID, BQUAL, 5000, JournalState.PREPARED, b"redo")


class Stock:
    """A handler that reserves one item per transaction. The `sold` set represents storage that survives a restart."""

    def __init__(self, sold: set[bytes]) -> None:
        self.reserved: set[bytes] = set()
        self.sold = sold
        self.refuses = False

    def prepare(self, work: object) -> bytes | None:
        if self.refuses:
            raise ValueError("none left")
        if work is None:
            return None
        assert isinstance(work, bytes)
        self.reserved.add(work)
        return work

    def restore(self, redo: bytes) -> None:
        self.reserved.add(redo)

    def commit(self, redo: bytes) -> None:
        self.sold.add(redo)
        self.reserved.discard(redo)

    def abort(self, redo: bytes) -> None:
        assert redo not in self.sold
        self.reserved.discard(redo)


class PowerCut(BaseException):
    """Raised to simulate a crash of the process."""


class CrashingJournal(MemoryJournal):
    """A journal that raises `PowerCut` instead of performing write number `crash_at`, counting from 0."""

    def __init__(self, crash_at: int) -> None:
        super().__init__()
        self._writes_left = crash_at

    def _store(self, key: tuple[bytes, bytes], record: JournalRecord | None) -> None:
        self._writes_left -= 1
        if self._writes_left == -1:
            raise PowerCut
        super()._store(key, record)


@pytest.fixture(params=["memory", "sqlite"])
def journal(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[MemoryJournal]:
    with closing(MemoryJournal() if request.param == "memory" else SqliteJournal(tmp_path / "a.db")) as journal:
        yield journal


def test_a_record_can_be_added_decided_and_removed(journal: MemoryJournal) -> None:
    assert journal.get(GTID, BQUAL) is None
    journal.add(RECORD)
    journal.add(RECORD._replace(service="other", bqual=b"a" * 9))
    assert journal.get(GTID, BQUAL) == RECORD
    assert journal.records("inventory") == [RECORD]
    journal.decide(GTID, BQUAL, JournalState.COMMITTED)
    journal.decide(b"x" * 16, BQUAL, JournalState.COMMITTED)
    assert journal.records("inventory") == [RECORD._replace(state=JournalState.COMMITTED)]
    journal.remove(GTID, BQUAL)
    journal.remove(GTID, BQUAL)
    assert journal.records("inventory") == []
    assert len(journal.records("other")) == 1


def test_only_the_owner_can_read_the_journal_files(tmp_path: Path) -> None:
    with closing(SqliteJournal(tmp_path / "participants.db")):
        assert {0o600} == {stat.S_IMODE(path.stat().st_mode) for path in tmp_path.iterdir()}


def test_a_record_survives_a_killed_process(tmp_path: Path) -> None:
    """A service votes YES right after adding a record to its journal, so the record must already be durable."""
    path = tmp_path / "participants.db"
    first = SqliteJournal(path)
    first.add(RECORD)
    copies = tmp_path / "copy"
    copies.mkdir()
    for file in tmp_path.glob("participants.db*"):
        (copies / file.name).write_bytes(file.read_bytes())  # as after kill -9
    first.close()
    second = SqliteJournal(copies / "participants.db")
    assert second.records("inventory") == [RECORD]
    second.close()


PARENT = """
import os, sys
from pathlib import Path
from coordlib.txn.journal import JournalRecord, SqliteJournal
path = Path(sys.argv[1])
journal = SqliteJournal(path / "participants.db")
journal.add(JournalRecord("inventory", b"1", b"b", 5000, 0, b"redo"))
if os.fork():
    os.wait()
    journal.add(JournalRecord("inventory", b"2", b"b", 5000, 0, b"redo"))
    for file in path.glob("participants.db*"):
        (path / "copy" / file.name).write_bytes(file.read_bytes())
    assert len(SqliteJournal(path / "copy" / "participants.db").records("inventory")) == 2
"""


def test_the_exit_of_a_forked_child_does_not_harm_its_parents_journal(tmp_path: Path) -> None:
    """If the child closed the database, SQLite would delete the write-ahead log that the parent is still using."""
    (tmp_path / "copy").mkdir()
    subprocess.run([sys.executable, "-c", PARENT, str(tmp_path)], check=True)


def test_a_journal_recognises_only_its_own_branches_even_after_a_restart(tmp_path: Path) -> None:
    first, other = SqliteJournal(tmp_path / "a.db"), SqliteJournal(tmp_path / "b.db")
    branch = branch_of(JournalResource("inventory", first, Stock(set())))
    branch.prepare()
    branch.commit()
    first.close()
    again = SqliteJournal(tmp_path / "a.db")
    assert JournalResource("inventory", again, Stock(set())).holds(branch.bqual)
    for stranger in (other, MemoryJournal(), MemoryJournal(id=b"m")):
        assert not JournalResource("inventory", stranger, Stock(set())).holds(branch.bqual)
        assert not JournalResource("inventory", stranger, Stock(set())).holds(BQUAL)
    again.close()
    other.close()


def test_a_second_process_cannot_open_a_journal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two processes that shared a journal would both run the handlers for its branches."""
    connect = sqlite3.connect

    def connect_without_waiting(*args: object, **how: object) -> sqlite3.Connection:
        return connect(*args, **{**how, "timeout": 0})  # type: ignore[call-overload,no-any-return]

    monkeypatch.setattr(sqlite3, "connect", connect_without_waiting)
    first = SqliteJournal(tmp_path / "participants.db")
    with pytest.raises(StorageFailed, match="another process"):
        SqliteJournal(tmp_path / "participants.db")
    first.close()
    SqliteJournal(tmp_path / "participants.db").close()


def test_a_new_journal_releases_its_file_if_the_first_write_fails(tmp_path: Path) -> None:
    with pytest.MonkeyPatch.context() as patch, pytest.raises(StorageFailed) as raised:
        patch.setattr("coordlib.storage.database.Database.write", Mock(side_effect=StorageFailed("the disk is full")))
        SqliteJournal(tmp_path / "a.db")
    assert "the disk is full" in str(raised.value)
    with closing(SqliteJournal(tmp_path / "a.db")) as journal:
        assert journal.id


def test_a_foreign_or_newer_file_is_refused(tmp_path: Path) -> None:
    garbage = tmp_path / "garbage.db"
    garbage.write_bytes(b"no database, but long enough to look at" * 40)
    with pytest.raises(StorageCorrupt):
        SqliteJournal(garbage)
    newer = tmp_path / "newer.db"
    connection = sqlite3.connect(newer)
    connection.execute("PRAGMA user_version=9")
    connection.close()
    with pytest.raises(StorageCorrupt, match="upgrade"):
        SqliteJournal(newer)


def branch_of(resource: JournalResource, work: object = b"piece") -> JournalBranch:
    return JournalBranch(resource, GTID, BQUAL, 5000, work)


def test_a_service_prepares_and_commits(journal: MemoryJournal) -> None:
    stock = Stock(set())
    branch = branch_of(JournalResource("inventory", journal, stock))
    assert branch.prepare() is Vote.YES
    assert stock.reserved == {b"piece"}
    branch.commit()
    branch.commit()
    assert (stock.reserved, stock.sold) == (set(), {b"piece"})
    assert journal.records("inventory") == []


def test_a_read_only_or_refused_branch_leaves_no_record(journal: MemoryJournal) -> None:
    stock = Stock(set())
    resource = JournalResource("inventory", journal, stock)
    assert branch_of(resource, None).prepare() is Vote.READ_ONLY
    stock.refuses = True
    with pytest.raises(BranchFailed, match="none left"):
        branch_of(resource).prepare()
    assert journal.records("inventory") == []


@pytest.mark.parametrize("crash_at", range(4))
@pytest.mark.parametrize("commit", [True, False])
def test_a_crash_at_any_write_loses_no_prepared_branch(crash_at: int, commit: bool) -> None:
    journal = CrashingJournal(crash_at)
    sold: set[bytes] = set()
    branch = branch_of(JournalResource("inventory", journal, Stock(sold)))
    has_promised = False
    with suppress(PowerCut):
        branch.prepare()
        has_promised = True
        (branch.commit if commit else branch.rollback)()
    restarted = Stock(sold)
    resource = JournalResource("inventory", journal, restarted)
    resource.start()
    prepared = resource.prepared()
    assert len(prepared) == len(restarted.reserved)
    if has_promised and crash_at == 1:
        assert prepared  # not decided yet
    for found in prepared:
        assert resource.deadline_ms(found.gtid, found.bqual) == 5000
        assert resource.finish(found, commit) is Finish.DONE
        assert resource.finish(found, commit) is Finish.ALREADY
    assert journal.records("inventory") == []
    assert restarted.reserved == set()
    assert sold == ({b"piece"} if commit and has_promised else set())


@pytest.mark.parametrize("crash_at", range(4))
def test_a_crash_during_one_phase_commit_commits_or_rolls_back(crash_at: int) -> None:
    """The branch is committed once the journal records the decision. Before that, recovery rolls it back."""
    journal = CrashingJournal(crash_at)
    sold: set[bytes] = set()
    with suppress(PowerCut):
        branch_of(JournalResource("inventory", journal, Stock(sold))).commit_one_phase()
    restarted = Stock(sold)
    resource = JournalResource("inventory", journal, restarted)
    resource.start()
    for found in resource.prepared():
        resource.finish(found, False)
    assert (restarted.reserved, journal.records("inventory")) == (set(), [])
    assert sold == ({b"piece"} if crash_at >= 2 else set())


def test_a_handler_that_fails_in_commit_is_called_again(
    journal: MemoryJournal, caplog: pytest.LogCaptureFixture
) -> None:
    stock = Stock(set())
    resource = JournalResource("inventory", journal, stock)
    failures = [ValueError("disk on fire")]
    original = stock.commit

    def commit(redo: bytes) -> None:
        if failures:
            raise failures.pop()
        original(redo)

    stock.commit = commit  # type: ignore[method-assign]
    branch_of(resource).commit_one_phase()
    assert "called again later" in caplog.text
    assert resource.prepared() == []  # decided, so no longer in doubt
    resource.redeliver_outcomes()
    assert stock.sold == {b"piece"}


def test_a_recorded_outcome_never_changes(journal: MemoryJournal) -> None:
    resource = JournalResource("inventory", journal, Stock(set()))
    journal.add(RECORD)
    journal.decide(GTID, BQUAL, JournalState.COMMITTED)
    assert resource.finish(PreparedBranch(GTID, BQUAL, ""), False) is Finish.HEURISTIC_COMMIT
    assert journal.get(GTID, BQUAL) is not None


def test_committing_a_branch_that_the_journal_has_aborted_is_a_heuristic_outcome(journal: MemoryJournal) -> None:
    stock = Stock(set())
    branch = branch_of(JournalResource("inventory", journal, stock))
    branch.prepare()
    journal.decide(GTID, branch.bqual, JournalState.ABORTED)
    with pytest.raises(BranchHeuristic, match="opposite outcome") as raised:
        branch.commit()
    assert (raised.value.finish, stock.sold) == (Finish.HEURISTIC_ROLLBACK, set())


def test_a_reservation_is_released_if_the_journal_cannot_be_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(changes: object) -> None:
        raise StorageFailed("the disk is full")

    stock = Stock(set())
    with closing(SqliteJournal(tmp_path / "a.db")) as journal:
        branch = branch_of(JournalResource("inventory", journal, stock))
        monkeypatch.setattr(journal._database, "write", fail)
        with pytest.raises(StorageFailed, match="the disk is full"):
            branch.prepare()
        assert len(stock.reserved) == 1
        branch.rollback()
        assert (stock.reserved, stock.sold, journal.records("inventory")) == (set(), set(), [])


def test_a_branch_cannot_prepare_or_roll_back_after_its_journal_is_closed(tmp_path: Path) -> None:
    with closing(SqliteJournal(tmp_path / "a.db")) as journal:
        branch = branch_of(JournalResource("inventory", journal, Stock(set())))
    with pytest.raises(StorageFailed):
        branch.prepare()
    with pytest.raises(StorageFailed):
        branch.rollback()  # the record may exist, so recovery checks after the next start


def test_rolling_back_a_prepared_branch_releases_its_reservation(journal: MemoryJournal) -> None:
    stock = Stock(set())
    branch = branch_of(JournalResource("inventory", journal, stock))
    branch.prepare()
    branch.rollback()
    assert stock.reserved == set()


class RacingStock(Stock):
    """
    A handler that simulates two threads racing to finish the same branch.

    Its `commit` method makes a second attempt to finish the branch, and expects `BranchBusy`.
    """

    resource: JournalResource

    def __init__(self) -> None:
        super().__init__(set())
        self.commits = 0

    def commit(self, redo: bytes) -> None:
        self.commits += 1
        self.resource.redeliver_outcomes()
        with pytest.raises(BranchBusy):
            self.resource.finish(PreparedBranch(GTID, BQUAL, ""), True)
        super().commit(redo)


def test_a_handler_never_runs_twice_at_once_for_one_branch(journal: MemoryJournal) -> None:
    """Handlers must be idempotent, but need not be thread-safe."""
    stock = RacingStock()
    stock.resource = resource = JournalResource("inventory", journal, stock)
    journal.add(RECORD)
    branch = PreparedBranch(GTID, BQUAL, "")
    assert resource.finish(branch, True) is Finish.DONE
    assert resource.finish(branch, True) is Finish.ALREADY
    assert (stock.commits, stock.sold) == (1, {b"redo"})


def test_a_record_that_another_thread_finished_is_not_finished_again(journal: MemoryJournal) -> None:
    stock = RacingStock()
    stock.resource = resource = JournalResource("inventory", journal, stock)
    decided = RECORD._replace(state=JournalState.COMMITTED)
    journal.add(decided)
    resource.deliver_outcome(decided)
    resource.deliver_outcome(decided)
    assert stock.commits == 1
