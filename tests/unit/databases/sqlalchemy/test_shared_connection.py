"""The transitions of `SharedConnection`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from coordlib.databases.sqlalchemy.borrowers import Borrower
from coordlib.databases.sqlalchemy.sharing import SharedConnection, _State
from coordlib.errors import UsageError
from coordlib.sql.statements import PLAIN_READ, Impact, Statement
from tests.support.harnesses.registered_engine import Database


class Branch:
    """One `SharedConnection`, driven as checkouts would drive it."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self.transaction = database.begin()
        self.shared: SharedConnection = self.transaction.shared

    @property
    def state(self) -> _State:
        return self.shared._state

    def admit(self, **attributes: Any) -> Borrower:
        borrower = Borrower(**attributes)
        self.shared.admit(borrower, self._database.check_out_unshared, self.transaction.refuse)
        return borrower

    def write(self, borrower: Borrower, body: str) -> None:
        self.shared.before_statement(borrower, Statement(Impact.READS | Impact.WRITES))
        pooled: Any = self.shared.pooled
        pooled.dbapi_connection.execute("INSERT INTO note (body) VALUES (?)", [body])

    def commit(self, borrower: Borrower) -> None:
        self.shared.commit(borrower)
        borrower.impact = Impact.NONE

    def finish(self) -> list[str]:
        """Try to commit, and return the notes in the database."""
        self.transaction.end(commit=True)
        return self._database.committed_notes()


@pytest.fixture
def branch(database: Database) -> Iterator[Branch]:
    branch = Branch(database)
    yield branch
    branch.transaction.end(commit=False)


def test_a_turn_lasts_from_a_statement_to_a_commit_or_rollback(branch: Branch) -> None:
    states = [branch.state]
    borrower = branch.admit()
    states.append(branch.state)
    for body, end in ("kept", branch.commit), ("undone", branch.shared.rollback):
        branch.write(borrower, body)
        states.append(branch.state)
        end(borrower)
        states.append(branch.state)
    assert branch.finish() == ["kept"]
    states.append(branch.state)
    assert [each.name for each in states] == ["EMPTY", "IDLE", "HELD", "IDLE", "HELD", "IDLE", "EMPTY"]


def test_a_borrower_that_brings_the_connection_holds_it_and_gets_it_back(database: Database, branch: Branch) -> None:
    with closing(database.check_out_unshared()) as pooled:
        lender = branch.admit(connection=pooled)
        assert (branch.state, lender.connection) == (_State.HELD, None)
        branch.finish()
        assert (branch.state, lender.connection) == (_State.EMPTY, pooled)


def test_only_the_holder_can_end_its_turn(branch: Branch) -> None:
    holder, other = branch.admit(), branch.admit()
    branch.write(holder, "kept")
    branch.shared.rollback(other)
    branch.commit(holder)
    branch.write(holder, "undone")
    branch.commit(other)
    branch.shared.rollback(holder)
    assert branch.finish() == ["kept"]


def test_a_borrower_can_take_over_from_one_that_has_only_read(branch: Branch) -> None:
    reader, writer = branch.admit(), branch.admit()
    branch.shared.before_statement(reader, PLAIN_READ)
    branch.write(writer, "kept")
    assert branch.shared.is_held_by(writer)
    branch.shared.rollback(reader)
    branch.commit(writer)
    assert branch.finish() == ["kept"]


@pytest.mark.parametrize("work", [Impact.WRITES, Impact.MAY_WRITE, Impact.LOCKS_ROWS, Impact.SETS_LOCAL])
def test_taking_over_from_a_busy_holder_fails_the_branch(branch: Branch, work: Impact) -> None:
    holder, other = branch.admit(), branch.admit()
    branch.write(holder, "acknowledged")
    branch.commit(holder)
    branch.shared.before_statement(holder, Statement(Impact.READS | work))
    with pytest.raises(UsageError, match="cannot overlap"):
        branch.shared.before_statement(other, PLAIN_READ)
    with pytest.raises(UsageError, match="can no longer commit"):
        branch.shared.before_statement(holder, PLAIN_READ)
    assert len(branch.transaction.refusals) == 1
    assert branch.finish() == []


def test_a_lasting_setting_is_refused_while_another_borrower_is_open(branch: Branch) -> None:
    first, _ = branch.admit(), branch.admit()
    with pytest.raises(UsageError, match="cannot overlap"):
        branch.shared.before_statement(first, Statement(Impact.READS | Impact.SETS_SESSION))


def reserve(branch: Branch) -> Borrower:
    enlisted = branch.admit(is_enlisted=True)
    branch.shared.before_statement(enlisted, Statement(Impact.READS | Impact.SETS_LOCAL))
    with branch.shared.keeping_settings():
        branch.commit(enlisted)
    assert branch.state is _State.RESERVED
    assert branch.shared.is_idle
    return enlisted


def test_no_other_borrower_inherits_the_settings_that_the_enlisted_session_has_kept(branch: Branch) -> None:
    reserve(branch)
    with pytest.raises(UsageError, match="local settings"):
        branch.shared.before_statement(branch.admit(), PLAIN_READ)


def test_a_reservation_lasts_until_the_application_commits(branch: Branch) -> None:
    enlisted = reserve(branch)
    branch.shared.before_statement(enlisted, PLAIN_READ)
    with branch.shared.keeping_settings():
        branch.commit(enlisted)
    states = [branch.state]
    branch.shared.before_statement(enlisted, PLAIN_READ)
    states.append(branch.state)
    branch.commit(enlisted)
    assert [*states, branch.state] == [_State.RESERVED, _State.HELD, _State.IDLE]
    branch.shared.before_statement(branch.admit(), PLAIN_READ)


@pytest.mark.parametrize("has_written", [False, True])
def test_a_rollback_that_would_free_a_kept_lock_fails_the_branch_if_it_has_something_to_undo(
    branch: Branch, has_written: bool
) -> None:
    borrower = branch.admit()
    branch.write(borrower, "protected")
    branch.commit(borrower)
    branch.shared.before_statement(borrower, PLAIN_READ)
    branch.shared.note_kept_lock()
    if has_written:
        branch.write(borrower, "undone")
    branch.shared.rollback(borrower)
    assert branch.state is _State.IDLE
    assert branch.finish() == ([] if has_written else ["protected"])


def test_a_write_that_is_unfinished_at_the_vote_fails_the_branch(branch: Branch) -> None:
    branch.write(branch.admit(), "unfinished")
    assert branch.finish() == []
    assert "uncommitted changes" in str(branch.shared.failure)
