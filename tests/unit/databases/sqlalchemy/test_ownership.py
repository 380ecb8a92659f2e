"""The transitions of `SessionOwnership`. The tests make the calls that the patches of `Session` would make."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from sqlalchemy.orm.attributes import instance_state

from coordlib.databases.sqlalchemy.ownership import SessionOwnership, _State
from coordlib.errors import UsageError
from tests.support.harnesses.registered_engine import Database


class Base(DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "note"
    id: Mapped[int] = mapped_column(primary_key=True)
    body: Mapped[str]


@pytest.fixture
def session(database: Database) -> Iterator[Session]:
    with Session(database.engine, expire_on_commit=False) as session:
        yield session


@pytest.fixture
def ownership() -> SessionOwnership:
    return SessionOwnership()


def test_a_session_without_work_belongs_to_its_last_user(
    database: Database, session: Session, ownership: SessionOwnership
) -> None:
    first, second, ended = database.begin(), database.begin(), database.begin()
    ended.end(commit=True)
    for caller, state, owner in [
        (None, _State.PLAIN, None),
        (first, _State.OWNED, first),
        (second, _State.OWNED, second),
        (None, _State.PLAIN, None),
        (ended, _State.PLAIN, None),
    ]:
        ownership.claim(session, caller)
        assert (ownership._state, ownership.owner) == (state, owner)


@pytest.mark.parametrize(
    "use", [SessionOwnership.claim, SessionOwnership.before_rollback, SessionOwnership.before_close]
)
@pytest.mark.parametrize("has_transaction", [False, True])
def test_the_work_of_a_transaction_can_be_neither_taken_nor_discarded(
    database: Database, session: Session, ownership: SessionOwnership, use: Any, has_transaction: bool
) -> None:
    owner = database.begin()
    ownership.claim(session, owner)
    session.add(Note(body="pending"))
    with pytest.raises(UsageError, match="in use by another transaction"):
        use(ownership, session, database.begin() if has_transaction else None)
    assert (ownership._state, ownership.owner, owner.refusals) == (_State.OWNED, owner, [])
    use(ownership, session, owner)


@pytest.mark.parametrize("is_flushed", [False, True])
def test_a_transaction_that_was_refused_cannot_discard_the_work_of_a_plain_request(
    database: Database, session: Session, ownership: SessionOwnership, is_flushed: bool
) -> None:
    transaction = database.begin()
    session.add(Note(body="plain"))
    if is_flushed:
        session.flush()
    for use in SessionOwnership.claim, SessionOwnership.before_rollback, SessionOwnership.before_close:
        with database.inside(transaction), pytest.raises(UsageError, match="from another request"):
            use(ownership, session, transaction)
        assert (ownership._state, ownership.owner) == (_State.CONTESTED, None)
    ownership.before_rollback(session, None)
    session.commit()
    assert database.committed_notes() == ["plain"]
    ownership.claim(session, later := database.begin())
    assert (ownership._state, ownership.owner) == (_State.OWNED, later)


def test_only_the_owner_can_reset_a_session_and_it_can_do_so_from_any_context(
    database: Database, session: Session, ownership: SessionOwnership
) -> None:
    ownership.claim(session, owner := database.begin())
    session.add(Note(body="pending"))
    seen = []  # `resetting` would suppress a failed assertion
    with ownership.resetting(database.begin()) as is_owned:
        seen.append((is_owned, ownership._state))
    with ownership.resetting(owner) as is_owned:
        ownership.claim(session, None)
        seen.append((is_owned, ownership._state))
    assert seen == [(False, _State.OWNED), (True, _State.RESETTING)]
    with pytest.raises(UsageError, match="in use by another transaction"):
        ownership.claim(session, None)


def test_a_transaction_leaves_the_session_to_its_next_user(
    database: Database, session: Session, ownership: SessionOwnership
) -> None:
    ownership.claim(session, owner := database.begin())
    owner.end(commit=True)
    owner.used_sessions.expire_objects()
    assert (ownership._state, ownership.owner) == (_State.PLAIN, None)


def test_a_session_that_is_closed_during_a_reset_stays_closed(
    database: Database, session: Session, ownership: SessionOwnership
) -> None:
    ownership.claim(session, owner := database.begin())
    with ownership.resetting(owner):
        ownership.before_close(session, owner)
        ownership.release()
    assert (ownership._state, ownership.owner) == (_State.CLOSED, None)


def test_the_next_user_neither_changes_nor_reads_a_value_that_was_rolled_back(
    database: Database, session: Session, ownership: SessionOwnership
) -> None:
    session.add(note := Note(body="committed"))
    session.commit()
    with database.inside(transaction := database.begin()):
        ownership.claim(session, transaction)
        note.body = "provisional"
        ownership.before_commit(session, transaction)
        session.commit()
    with pytest.raises(UsageError, match="in use by another transaction"):
        ownership.before_change(session, None, instance_state(note))
    transaction.end(commit=False)
    ownership.before_read(session, None)
    assert note.body == "committed"
    ownership.before_change(session, None, instance_state(note))
