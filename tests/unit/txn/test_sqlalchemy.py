"""SQLAlchemy sessions and connections as branches, with real PostgreSQL and MariaDB servers."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from sqlalchemy import create_engine, event, select, text
from sqlalchemy.engine import Engine
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from sqlalchemy.pool import NullPool
from sqlalchemy.types import String

from coordlib.errors import ConfigError, FlavourError, UsageError
from coordlib.txn.branches import BranchFailed, Finish, Vote
from coordlib.txn.resources.sqlalchemy import SQLAlchemy, SQLAlchemyBranch
from tests.unit.txn.databases import CLUSTER, Either, names


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "item"
    name: Mapped[str] = mapped_column(String(99), primary_key=True)


@pytest.fixture
def engine(db: Either) -> Iterator[Engine]:
    engine = create_engine(db.url)
    yield engine
    engine.dispose()


@pytest.fixture
def orders(engine: Engine) -> Iterator[SQLAlchemy]:
    with contextlib.closing(SQLAlchemy("orders", engine, is_durable=False)) as resource:
        resource.open(CLUSTER)
        yield resource


@pytest.fixture
def session(orders: SQLAlchemy) -> Iterator[Session]:
    with Session(orders.engine) as session:
        yield session


def _enlisted(resource: SQLAlchemy, target: Any) -> SQLAlchemyBranch:
    return resource.enlist(target, *names(resource))


def test_a_session_is_prepared_and_committed_under_our_name(
    db: Either, orders: SQLAlchemy, engine: Engine
) -> None:
    """The vote flushes new objects. Objects expire and listeners run as after any commit."""
    heard: list[str] = []
    with Session(engine, twophase=True) as session:
        for name in ("before_commit", "after_commit"):
            event.listen(session, name, lambda _, name=name: heard.append(name))
        branch = _enlisted(orders, session)
        session.add(order := Order(name="a"))
        assert branch.prepare() is Vote.YES
        assert heard == ["before_commit"]
        (found,) = orders.prepared()
        assert (found.gtid, found.bqual) == (branch.gtid, branch.bqual)
        assert db.rows() == []
        branch.commit()
        branch.commit()
        assert heard == ["before_commit", "after_commit"]
        assert not session.in_transaction()
        assert order.name == "a"  # read again, in a new transaction
        session.commit()
    assert db.rows() == ["a"]
    with Session(engine, twophase=True) as session:  # the pool's connection works as before
        session.add(Order(name="b"))
        session.commit()
    assert db.rows() == ["a", "b"]


def test_a_prepared_session_is_rolled_back(db: Either, orders: SQLAlchemy, session: Session) -> None:
    """It can be used again."""
    branch = _enlisted(orders, session)
    session.add(Order(name="a"))
    branch.prepare()
    branch.rollback()
    branch.rollback()
    assert db.rows() == []
    again = _enlisted(orders, session)
    session.add(Order(name="b"))
    again.commit_one_phase()
    assert db.rows() == ["b"]


def test_the_resource_can_open_the_session(db: Either, orders: SQLAlchemy) -> None:
    """Two phases, one phase and rollback. The session is closed with the branch."""
    first = orders.begin(*names(orders))
    assert first.session is not None
    first.session.add(Order(name="a"))
    first.commit_one_phase()
    second = orders.begin(*names(orders))
    assert second.session is not None
    second.session.execute(text("INSERT INTO item VALUES ('b')"))
    second.prepare()
    second.commit()
    third = orders.begin(*names(orders))
    assert third.session is not None
    third.session.execute(text("INSERT INTO item VALUES ('c')"))
    third.rollback()
    assert db.rows() == ["a", "b"]


def test_a_connection_can_be_enlisted_without_a_session(
    db: Either, orders: SQLAlchemy, engine: Engine
) -> None:
    with engine.connect() as connection:
        branch = _enlisted(orders, connection)
        connection.execute(text("INSERT INTO item VALUES ('a')"))
        assert branch.prepare() is Vote.YES
        branch.commit()
        again = _enlisted(orders, connection)
        connection.execute(text("INSERT INTO item VALUES ('b')"))
        again.rollback()
        third = _enlisted(orders, connection)
        connection.execute(text("INSERT INTO item VALUES ('c')"))
        third.commit_one_phase()
    assert db.rows() == ["a", "c"]


def test_a_branch_that_only_read_ends_with_its_vote(orders: SQLAlchemy, session: Session) -> None:
    """The session is free again."""
    branch = _enlisted(orders, session)
    session.scalars(select(Order)).all()
    assert branch.prepare() is Vote.READ_ONLY
    assert not session.in_transaction()


@pytest.mark.parametrize("end", [Session.commit, Session.rollback, Session.close])
def test_a_session_that_the_application_ended_votes_no(
    db: Either, orders: SQLAlchemy, session: Session, end: Callable[[Session], None]
) -> None:
    """Its commit is refused, and nothing is committed."""
    branch = _enlisted(orders, session)
    session.add(Order(name="a"))
    session.flush()
    if end is Session.commit:
        with pytest.raises(UsageError, match="leave that to the transaction"):
            end(session)
    else:
        end(session)
    with pytest.raises(BranchFailed):
        branch.prepare()
    branch.rollback()
    assert db.rows() == []


def test_an_error_in_a_flush_is_a_no(db: Either, orders: SQLAlchemy, engine: Engine) -> None:
    """Constraints often fail only at the vote."""
    with Session(engine) as session:
        session.add(Order(name="a"))
        session.commit()
    with Session(engine) as session:
        branch = _enlisted(orders, session)
        session.add(Order(name="a"))
        with pytest.raises(BranchFailed) as failed:
            branch.prepare()
        assert isinstance(failed.value.__cause__, IntegrityError)
        assert not orders.is_conflict(failed.value)
        branch.rollback()
    assert db.rows() == ["a"]


def test_an_ignored_error_is_a_no_unless_a_savepoint_clears_it(
    db: Either, orders: SQLAlchemy, engine: Engine
) -> None:
    """A nested transaction of the session is a savepoint."""
    with Session(engine) as session:
        branch = _enlisted(orders, session)
        session.execute(text("INSERT INTO item VALUES ('a')"))
        with pytest.raises(IntegrityError), session.begin_nested():
            session.execute(text("INSERT INTO item VALUES ('a')"))
        assert branch.prepare() is Vote.YES
        branch.commit()
    with Session(engine) as session:
        branch = _enlisted(orders, session)
        session.execute(text("INSERT INTO item VALUES ('b')"))
        with pytest.raises(DBAPIError):
            session.execute(text("SELECT * FROM no_such_table"))
        with pytest.raises(BranchFailed):
            branch.prepare()
    assert db.rows() == ["a"]


def _refuse(_: Session) -> None:
    raise RuntimeError("not today")


@pytest.mark.parametrize("step", ["prepare", "commit_one_phase"])
def test_a_listeners_error_rolls_back(db: Either, orders: SQLAlchemy, session: Session, step: str) -> None:
    """That is certain, so it is a vote of NO."""
    event.listen(session, "before_commit", _refuse)
    branch = _enlisted(orders, session)
    session.add(Order(name="a"))
    with pytest.raises(BranchFailed, match="not today"):
        getattr(branch, step)()
    branch.rollback()
    assert db.rows() == []


@pytest.mark.parametrize("steps", [["prepare", "commit"], ["commit_one_phase"]])
def test_a_listeners_error_after_the_commit_is_only_logged(
    orders: SQLAlchemy, session: Session, steps: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    event.listen(session, "after_commit", _refuse)
    branch = _enlisted(orders, session)
    session.add(Order(name="a"))
    for step in steps:
        getattr(branch, step)()
    assert session.scalars(select(Order.name)).all() == ["a"]
    assert "not today" in caplog.text


def test_another_process_finishes_the_branch_of_a_dead_one(
    db: Either, orders: SQLAlchemy, session: Session
) -> None:
    """Recovery needs no session."""
    branch = _enlisted(orders, session)
    session.add(Order(name="a"))
    branch.prepare()
    (found,) = orders.prepared()
    if orders.engine.dialect.name == "postgresql":  # on MariaDB the branch belongs to its connection
        assert orders.finish(found, True) is Finish.DONE
    branch.commit()
    if orders.engine.dialect.name == "postgresql":
        assert orders.finish(found, True) is Finish.ALREADY
    assert db.rows() == ["a"]


def test_some_sessions_and_connections_cannot_be_enlisted(orders: SQLAlchemy, engine: Engine) -> None:
    """They are in a transaction, or belong to another engine."""
    with Session(engine) as session:
        session.scalars(select(Order)).all()
        with pytest.raises(UsageError, match="in a transaction already"):
            _enlisted(orders, session)
    other = create_engine(engine.url, poolclass=NullPool)
    with other.connect() as connection, pytest.raises(UsageError, match="must be from its engine"):
        _enlisted(orders, connection)
    with pytest.raises(FlavourError):
        _enlisted(orders, object())
    with Session(engine) as session:
        branch = _enlisted(orders, session)
        with pytest.raises(UsageError, match="one session for each"):
            session.connection(bind_arguments={"bind": other})
        branch.rollback()
    other.dispose()


def test_some_engines_are_refused() -> None:
    """At once, and the message says what to use instead."""
    with pytest.raises(ConfigError, match="For SQLite use"):
        SQLAlchemy("x", create_engine("sqlite://"))
    with pytest.raises(FlavourError, match="AsyncEngine"):
        SQLAlchemy("x", object())  # type: ignore[arg-type]
