"""The transitions of `Checkout`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing

import pytest

from coordlib.databases.sqlalchemy.borrowers import Borrower
from coordlib.databases.sqlalchemy.pool import Checkout, _State
from coordlib.errors import UsageError
from coordlib.sql.statements import Impact
from tests.support.harnesses.registered_engine import Database

Step = Callable[[Checkout], None]


def write(checkout: Checkout, body: str) -> None:
    checkout.cursor().execute("INSERT INTO note (body) VALUES (?)", [body])


def read(checkout: Checkout) -> None:
    checkout.cursor().execute("SELECT body FROM note").fetchall()


@pytest.mark.parametrize(
    ("impact", "history", "keeps_connection", "expected"),
    [
        (Impact.READS, Impact.WRITES, False, _State.PLAIN),
        (Impact.WRITES | Impact.LOCKS_ROWS, Impact.NONE, True, _State.LOST_WRITES),
        (Impact.MAY_WRITE, Impact.NONE, False, _State.LOST_WRITES),
        (Impact.UNOBSERVED, Impact.NONE, False, _State.LOST_WRITES),
        (Impact.LOCKS_ROWS, Impact.NONE, True, _State.LOST_CONTEXT),
        (Impact.SETS_LOCAL, Impact.NONE, True, _State.LOST_CONTEXT),
        (Impact.NONE, Impact.SETS_SESSION, False, _State.LOST_CONTEXT),
        (Impact.NONE, Impact.SETS_SESSION, True, _State.PLAIN),
    ],
)
def test_the_state_after_a_transaction_depends_on_what_the_session_would_miss(
    database: Database, impact: Impact, history: Impact, keeps_connection: bool, expected: _State
) -> None:
    with closing(database.check_out_unshared()) as pooled:
        borrower = Borrower(impact, history | impact, connection=pooled if keeps_connection else None)
        assert _State.after_leaving(borrower) is expected


@pytest.mark.parametrize("commit", [False, True])
def test_a_checkout_follows_its_caller_into_a_transaction_and_out_again(database: Database, commit: bool) -> None:
    transaction = database.begin()
    with database.check_out() as checkout:
        assert checkout._refresh_state() is _State.PLAIN
        with database.inside(transaction):
            write(checkout, "inside")
            checkout.commit()
        assert checkout._refresh_state() is _State.SHARED
        assert database.committed_notes() == []
        transaction.end(commit=commit)
        assert checkout._refresh_state() is _State.PLAIN
        write(checkout, "after")
        checkout.commit()
    assert database.committed_notes() == (["inside", "after"] if commit else ["after"])


@pytest.mark.parametrize("step", [read, Checkout.commit])
def test_writes_from_before_a_transaction_do_not_cross_into_it(database: Database, step: Step) -> None:
    with database.check_out() as checkout:
        write(checkout, "before")
        checkout.note(Impact.WRITES)  # as the engine's listener does for SQLAlchemy's own statements
        with database.inside(database.begin()), pytest.raises(UsageError, match="before the transaction began"):
            step(checkout)
        assert checkout._refresh_state() is _State.PLAIN
    assert database.committed_notes() == []


@pytest.mark.parametrize("step", [read, Checkout.commit])
def test_the_writes_of_a_transaction_do_not_cross_out_of_it(database: Database, step: Step) -> None:
    transaction = database.begin()
    with database.check_out() as checkout:
        with database.inside(transaction):
            write(checkout, "unfinished")
        with pytest.raises(UsageError, match="in use by another transaction"):
            step(checkout)
        transaction.end(commit=True)
    assert not transaction.has_committed
    assert database.committed_notes() == []


def test_a_checkout_without_work_can_leave_a_transaction_that_is_still_open(database: Database) -> None:
    transaction = database.begin()
    with database.check_out() as checkout:
        with database.inside(transaction):
            read(checkout)
        read(checkout)
        assert checkout._refresh_state() is _State.PLAIN
        transaction.end(commit=True)
    assert transaction.has_committed


def test_lost_writes_are_never_acknowledged(database: Database) -> None:
    transaction = database.begin()
    with database.check_out() as checkout:
        with database.inside(transaction):
            write(checkout, "lost")
        transaction.end(commit=False)
        assert checkout._refresh_state() is _State.LOST_WRITES
        for step in read, Checkout.commit:
            with pytest.raises(UsageError, match="ended with the distributed transaction"):
                step(checkout)
        assert checkout._refresh_state() is _State.PLAIN  # a failed commit rolls back
        read(checkout)


@pytest.mark.parametrize("end", [Checkout.commit, Checkout.rollback])
def test_after_losing_a_savepoint_a_checkout_runs_nothing_until_it_has_ended_its_own_transaction(
    database: Database, end: Step
) -> None:
    transaction = database.begin()
    with database.check_out() as checkout:
        with database.inside(transaction):
            checkout.cursor().execute("SAVEPOINT mine")
        transaction.end(commit=True)
        assert checkout._refresh_state() is _State.LOST_CONTEXT
        assert checkout.needs_rollback
        with pytest.raises(UsageError, match="ended with the distributed transaction"):
            read(checkout)
        end(checkout)
        assert checkout._refresh_state() is _State.PLAIN
        read(checkout)


def test_closing_discards_only_uncommitted_work_and_is_final(database: Database) -> None:
    first = database.begin()
    with database.inside(first), database.check_out() as checkout:
        write(checkout, "kept")
        checkout.commit()
        write(checkout, "discarded")
    first.end(commit=True)
    assert database.committed_notes() == ["kept"]
    with database.inside(database.begin()), pytest.raises(UsageError, match="has been closed"):
        read(checkout)
