"""Tests of a SQLAlchemy session that passes between transactions and plain requests, as scoped and global ones do."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextvars import Context
from typing import Any

import pytest
from sqlalchemy import select, text
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from coordlib.errors import TransactionAborted, UsageError
from tests.support.databases import sql
from tests.support.engines import Application, Order, save

pytestmark = pytest.mark.parametrize("app", ["psycopg", "pymysql"], indirect=True)

INSERT = text("INSERT INTO item VALUES ('a')")


class Base(DeclarativeBase):
    pass


class Wallet(Base):
    __tablename__ = "wallet"
    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]


@pytest.fixture
def session(app: Application) -> Iterator[Session]:
    """Yield a session that trusts its cache, with one wallet in the database."""
    app.register(isolation_level="READ COMMITTED")
    sql(app.db.observer, "CREATE TABLE wallet (id int PRIMARY KEY, balance int)")
    sql(app.db.observer, "INSERT INTO wallet VALUES (1, 100)")
    with Session(app.engine, expire_on_commit=False) as session:
        yield session
    sql(app.db.observer, "DROP TABLE wallet")


def plain(function: Callable[..., object], *arguments: object) -> Any:
    """Call `function` as a request without a transaction would, on the same thread."""
    return Context().run(function, *arguments)


def spend(session: Session) -> Wallet:
    wallet = session.get_one(Wallet, 1)
    wallet.balance -= 10
    session.commit()
    return wallet


@pytest.mark.parametrize("last_step", ["commit", "close", "read"])
def test_a_plain_request_keeps_its_write_when_the_sessions_last_user_aborts(
    app: Application, session: Session, last_step: str
) -> None:
    with app.aborting():
        order = save(session, "aborted")
        session.refresh(order) if last_step == "read" else getattr(session, last_step)()
        plain(save, session, "plain")
        save(session, "also aborted")
    assert app.db.rows() == ["plain"]


READS: dict[str, Callable[[Session], Wallet]] = {
    "get": lambda session: session.get_one(Wallet, 1),
    "query": lambda session: session.scalars(select(Wallet)).one(),
    "merge": lambda session: session.merge(Wallet(id=1)),
}


@pytest.mark.parametrize("way", READS)
def test_each_user_of_a_session_sees_its_own_version_of_a_row(app: Application, session: Session, way: str) -> None:
    def balance() -> int:
        return READS[way](session).balance

    with app.committing():
        wallet = spend(session)
        assert (plain(balance), balance(), plain(balance)) == (100, 90, 100)
    assert (balance(), wallet.balance) == (90, 90)


def test_a_row_that_was_cached_between_the_vote_and_the_commit_is_read_again(
    app: Application, session: Session
) -> None:
    with app.committing():
        app.call(lambda: spend(session))
        wallet = plain(session.get, Wallet, 1)
        assert plain(getattr, wallet, "balance") == 100
    assert session.get_one(Wallet, 1).balance == 90


def test_a_callee_that_leaves_a_row_locked_does_not_break_the_sessions_next_user(
    app: Application, session: Session
) -> None:
    with app.committing():
        app.call(lambda: session.get(Wallet, 1, with_for_update=True))
    assert spend(session).balance == 90


def test_in_an_event_loop_the_outcome_also_reaches_objects_that_the_application_keeps(
    app: Application, session: Session
) -> None:
    async def main() -> int:
        async with app.cluster.transaction():
            wallet = spend(session)
            plain(session.refresh, wallet)
        return wallet.balance

    assert asyncio.run(main()) == 90


def test_an_object_survives_if_its_session_changes_hands_while_it_loads_an_attribute(
    app: Application, session: Session
) -> None:
    with app.committing():
        session.expire(wallet := spend(session), ["balance"])
        assert plain(lambda: (wallet.balance, wallet.id)) == (100, 1)


@pytest.mark.parametrize("has_the_session", [False, True])
def test_a_plain_request_cannot_build_on_a_provisional_value(
    app: Application, session: Session, has_the_session: bool
) -> None:
    with app.aborting():
        wallet = spend(session)
        if has_the_session:
            plain(save, session, "a")
        with pytest.raises(UsageError, match="in use by another transaction"):
            plain(setattr, wallet, "balance", wallet.balance + 1)
    assert session.get_one(Wallet, 1).balance == 100


BEGINNINGS: dict[str, Callable[[Session], object]] = {
    "pending": lambda session: session.add(Order(name="a")),
    "sent": lambda session: session.execute(INSERT),
}


def assert_is_refused(session: Session, message: str) -> None:
    for use in (*READS.values(), *BEGINNINGS.values(), Session.commit, Session.rollback, Session.close):
        with pytest.raises(UsageError, match=message):
            use(session)


@pytest.mark.parametrize("work", BEGINNINGS)
def test_a_plain_request_cannot_see_commit_or_discard_the_work_of_a_transaction(
    app: Application, session: Session, work: str
) -> None:
    with app.committing():
        BEGINNINGS[work](session)
        plain(assert_is_refused, session, "in use by another transaction")
        session.commit()
    assert app.db.rows() == ["a"]


@pytest.mark.parametrize("work", BEGINNINGS)
def test_a_transaction_cannot_see_commit_or_discard_the_work_of_a_plain_request(
    app: Application, session: Session, work: str
) -> None:
    BEGINNINGS[work](session)
    with pytest.raises(TransactionAborted), app.committing():
        assert_is_refused(session, "before the transaction began")
    session.commit()
    assert app.db.rows() == ["a"]


@pytest.mark.parametrize("work", BEGINNINGS)
@pytest.mark.parametrize("is_committed", [False, True])
def test_the_end_of_a_transaction_leaves_the_sessions_next_user_alone(
    app: Application, session: Session, work: str, is_committed: bool
) -> None:
    with app.committing() if is_committed else app.aborting():
        spend(session)
        plain(BEGINNINGS[work], session)
    session.commit()
    assert app.db.rows() == ["a"]


def test_the_outcome_does_not_expire_the_objects_of_a_closed_sessions_next_user(
    app: Application, session: Session
) -> None:
    with app.aborting():
        spend(session)
        session.close()
        wallet = plain(session.get, Wallet, 1)
    session.get(Order, "a")
    session.close()
    assert wallet.balance == 100


def test_a_transaction_aborts_if_a_plain_request_rolls_back_its_connection(app: Application) -> None:
    with pytest.raises(TransactionAborted, match="has rolled back"), app.committing(), app.engine.connect() as shared:
        shared.execute(INSERT)
        plain(shared.rollback)
        shared.commit()


def test_a_row_lock_keeps_the_other_sessions_of_its_transaction_out(app: Application, session: Session) -> None:
    with app.refusing("cannot overlap"):
        session.get(Wallet, 1, with_for_update=True)
        app.session().get(Wallet, 1, with_for_update=True)
