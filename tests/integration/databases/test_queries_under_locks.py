"""A SQLAlchemy query under a lock returns what the database has, and not the session's older object."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any, ClassVar

import pytest
from sqlalchemy import JSON, Engine, ForeignKey, String, create_engine, event, literal, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.ext.mutable import MutableDict
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    Session,
    aliased,
    joinedload,
    load_only,
    mapped_column,
    query_expression,
    relationship,
    selectinload,
    subqueryload,
    with_expression,
)
from sqlalchemy.orm.exc import StaleDataError

import coordlib
from coordlib import Cluster, UsageError
from coordlib.databases import SQLAlchemy
from tests.support.databases import Maria, Postgres


class Base(DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "refreshed_customer"
    id: Mapped[int] = mapped_column(primary_key=True)
    accounts: Mapped[list[Account]] = relationship(back_populates="customer")


class Account(Base):
    __tablename__ = "refreshed_account"
    id: Mapped[int] = mapped_column(primary_key=True)
    kind: Mapped[str] = mapped_column(String(10))
    version: Mapped[int] = mapped_column()
    cents: Mapped[int] = mapped_column(default=0)
    points: Mapped[int] = mapped_column(default=0, deferred=True)
    note: Mapped[str] = mapped_column(String(10), default="")
    tags: Mapped[dict[str, int]] = mapped_column(MutableDict.as_mutable(JSON), default=dict)
    rank: Mapped[int] = query_expression()
    customer_id: Mapped[int] = mapped_column(ForeignKey(Customer.id))
    customer: Mapped[Customer] = relationship(back_populates="accounts")
    __mapper_args__: ClassVar[Any] = {"polymorphic_on": kind, "polymorphic_identity": "any", "version_id_col": version}


class Savings(Account):
    __tablename__ = "refreshed_savings"
    id: Mapped[int] = mapped_column(ForeignKey(Account.id), primary_key=True)
    interest: Mapped[int] = mapped_column(default=0)
    __mapper_args__: ClassVar[Any] = {"polymorphic_identity": "savings"}


class Card(Base):
    __tablename__ = "refreshed_card"
    id: Mapped[int] = mapped_column(primary_key=True)
    account_id: Mapped[int] = mapped_column(ForeignKey(Account.id, ondelete="CASCADE"))
    account: Mapped[Account] = relationship()


def with_rows(url: str) -> Iterator[Engine]:
    engine = create_engine(url, isolation_level="READ COMMITTED")
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add(Card(id=1, account=Savings(id=1, customer=Customer(id=1))))
    yield engine
    Base.metadata.drop_all(engine)
    engine.dispose()


@pytest.fixture
def engine(postgres: Postgres) -> Iterator[Engine]:
    yield from with_rows(postgres.url)


@pytest.fixture
def maria_engine(maria: Maria) -> Iterator[Engine]:
    yield from with_rows(maria.url)


@pytest.fixture
def session(engine: Engine) -> Iterator[Session]:
    with Session(engine, expire_on_commit=False) as session:
        yield session


def pay(engine: Engine) -> None:
    """Change the account as the lock's previous holder would."""
    with Session(engine) as session, session.begin():
        account = session.get_one(Savings, 1)
        account.cents += 1
        account.points += 1
        account.interest += 1


def load_everything(session: Session) -> Savings:
    account = session.get_one(Savings, 1)
    assert account.points is not None and account.customer
    return account


def statements_of(engine: Engine) -> list[str]:
    statements: list[str] = []
    event.listen(engine, "before_cursor_execute", lambda _, __, sql, *rest: statements.append(sql))
    return statements


def customers_with(option: Any) -> Callable[[Session], object]:
    return lambda session: session.scalars(select(Customer).options(option(Customer.accounts))).unique().all()


QUERIES: dict[str, Callable[[Session], object]] = {
    "get": lambda session: session.get(Account, 1),
    "get with options": lambda session: session.get(Account, 1, options=[joinedload(Account.customer)]),
    "select": lambda session: session.scalars(select(Account)).all(),
    "alias": lambda session: session.scalars(select(aliased(Savings, flat=True))).all(),
    "Query": lambda session: session.query(Account).one(),
    "text": lambda session: session.query(Account).from_statement(text("SELECT * FROM refreshed_account")).one(),
    "load_only": lambda session: session.scalars(select(Account).options(load_only(Account.note))).all(),
    "for update": lambda session: session.query(Account).with_for_update().one(),
    "yield_per": lambda session: list(session.scalars(select(Account).execution_options(yield_per=1))),
    "join": lambda session: session.execute(select(Customer, Account).join(Customer.accounts)).all(),
    "joinedload": customers_with(joinedload),
    "selectinload": customers_with(selectinload),
    "subqueryload": customers_with(subqueryload),
    "lazy collection": lambda session: session.get_one(Customer, 1).accounts,
    "lazy many-to-one": lambda session: session.get_one(Card, 1).account,
}


@pytest.mark.parametrize("query", QUERIES)
def test_a_query_refreshes_every_loaded_column(cluster: Cluster, engine: Engine, session: Session, query: str) -> None:
    account = load_everything(session)
    for payments in (1, 3):
        pay(engine)
        session.expire(account.customer)
        with cluster.lock("account"):
            QUERIES[query](session)
            statements = statements_of(engine)
            assert (account.cents, account.points, account.interest) == (payments, payments, payments)
            assert account.customer and not statements
            account.cents += 1
            account.points += 1
            account.interest += 1
            account.tags["payments"] = payments
            session.commit()
    with Session(engine) as other:
        assert other.get_one(Account, 1).tags == {"payments": 3}


@pytest.mark.parametrize("query", QUERIES)
def test_an_async_session_needs_no_query_for_its_attributes(cluster: Cluster, engine: Engine, query: str) -> None:
    async def main() -> None:
        async_engine = create_async_engine(engine.url)
        async with AsyncSession(async_engine) as session:
            account = await session.run_sync(load_everything)
            card = await session.get_one(Card, 1)
            pay(engine)
            async with cluster.lock("account"):
                await session.run_sync(QUERIES[query])
                assert (account.cents, account.points, account.interest) == (1, 1, 1)
            session.expire(card, ["account"])
            async with cluster.lock("account"):
                assert card.account is account
        await async_engine.dispose()

    asyncio.run(main())


@pytest.mark.parametrize("option", [joinedload, selectinload, subqueryload])
def test_an_eager_load_refreshes_the_members_of_a_loaded_relationship(
    cluster: Cluster, engine: Engine, session: Session, option: Any
) -> None:
    customer = session.get_one(Customer, 1)
    accounts = customer.accounts
    pay(engine)
    with cluster.lock("account"):
        session.get(Customer, 1, options=[option(Customer.accounts)])
        assert customer.accounts is accounts and accounts[0].cents == 1


@pytest.mark.parametrize("query", ["get", "select"])
def test_unflushed_changes_stay_with_their_version(
    cluster: Cluster, engine: Engine, session: Session, query: str
) -> None:
    account = session.scalars(select(Account).options(with_expression(Account.rank, literal(7)))).one()
    account.note = "mine"
    pay(engine)
    with cluster.lock("account"), session.no_autoflush:
        QUERIES[query](session)
        assert (account.note, account.cents, account.rank) == ("mine", 1, 7)
    with pytest.raises(StaleDataError):
        session.commit()


def test_a_mutable_value_can_still_be_changed_after_its_refresh(cluster: Cluster, session: Session) -> None:
    account = session.get_one(Account, 1)
    tags = account.tags
    with cluster.lock("a"):
        assert session.get_one(Card, 1).account is account
        tags["vip"] = 1
        session.commit()
    assert session.scalar(select(Account.tags)) == {"vip": 1}


def test_a_many_to_one_needs_no_connection_after_the_commit(cluster: Cluster, session: Session) -> None:
    """The pool's connections may all belong to requests that are waiting for the lock."""
    account = session.get_one(Account, 1)
    with cluster.lock("a"):
        card = Card(id=2, account_id=1)
        session.add(card)
        session.commit()
        assert card.account is account
        assert not session.in_transaction()


def test_get_does_not_flush_and_notices_a_deleted_row(cluster: Cluster, engine: Engine, session: Session) -> None:
    card = session.get_one(Card, 1)
    session.add(Card(id=2))  # not complete yet
    with engine.begin() as connection:
        connection.execute(text("DELETE FROM refreshed_card"))
    with cluster.lock("account"):
        assert session.get(Card, card.id) is None


def test_objects_from_under_the_lock_cost_no_query(cluster: Cluster, engine: Engine, session: Session) -> None:
    expired = session.get_one(Customer, 1)
    old = session.get_one(Savings, 1)
    session.expire(expired)
    with cluster.lock("account"):
        new = Card(id=2, account_id=1)
        session.add(new)
        session.commit()
        objects = [session.get(Customer, 1), session.get(Savings, 1), session.get(Card, 1), new]
        statements = statements_of(engine)
        assert objects == [session.get(Customer, 1), new.account, session.get(Card, 1), session.get(Card, 2)]
    assert session.get(Savings, 1) is old and not statements


def test_each_lock_refreshes_again_unless_it_protects_no_rows(
    cluster: Cluster, engine: Engine, session: Session
) -> None:
    with cluster.lock("outer"):
        account = session.get_one(Account, 1)
        pay(engine)
        with cluster.lock("cache", protects_rows=False), cluster.semaphore("bank", 2):
            assert session.get_one(Account, 1).cents == 0
        with cluster.rwlock("account").read():
            assert session.get(Account, 1) is account and account.cents == 1


def test_an_object_from_an_older_snapshot_is_refreshed_by_the_next_transaction(
    cluster: Cluster, engine: Engine
) -> None:
    with Session(engine.execution_options(isolation_level="REPEATABLE READ"), expire_on_commit=False) as session:
        session.get(Customer, 1)
        pay(engine)
        with cluster.lock("account"):
            account = session.get_one(Account, 1)
            assert account.cents == 0
            session.commit()
            assert session.scalars(select(Account)).one().cents == 1


def test_a_lock_inside_a_transaction_refreshes_too(cluster: Cluster, engine: Engine) -> None:
    registered = create_engine(engine.url)
    with closing(SQLAlchemy("accounts", registered, is_durable=False)) as resource:
        cluster.resource(resource)
        with cluster.transaction(), Session(registered) as session:
            account = session.get_one(Account, 1)
            with coordlib.independent():
                pay(engine)
            with cluster.lock("account"):
                assert session.get(Account, 1) is account and account.cents == 1
    registered.dispose()


@pytest.mark.parametrize("query", [select(Account), select(Account).options(load_only(Account.note))])
def test_one_further_query_fetches_the_missing_columns_of_all_rows(
    cluster: Cluster, engine: Engine, session: Session, query: Any
) -> None:
    session.add_all(kind(id=number, customer_id=1) for number, kind in enumerate([Account, Savings] * 10, start=2))
    session.commit()
    accounts = session.scalars(select(Account)).all()
    assert {(account.points, getattr(account, "interest", 0)) for account in accounts} == {(0, 0)}
    with engine.begin() as connection:
        connection.execute(text("UPDATE refreshed_account SET points = 1; UPDATE refreshed_savings SET interest = 1"))
    with cluster.lock("account"):
        statements = statements_of(engine)
        session.scalars(query).all()
        assert {(account.points, getattr(account, "interest", 1)) for account in accounts} == {(1, 1)}
        assert len(statements) == 2


def test_a_stream_from_mariadb_is_not_cut_short(cluster: Cluster, maria_engine: Engine) -> None:
    with Session(maria_engine) as session:
        account = load_everything(session)
        query = select(Account).execution_options(yield_per=1)
        with cluster.lock("account"), session.scalars(query) as rows, pytest.raises(UsageError, match="cannot refresh"):
            list(rows)
        assert account.points == 0
