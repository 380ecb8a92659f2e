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
from tests.unit.txn.conftest import Names


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "customer_order"
    name: Mapped[str] = mapped_column(String(99), primary_key=True)


@pytest.fixture(params=["postgresql", "mariadb"], scope="module")
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    if request.param == "postgresql":
        server = request.getfixturevalue("postgresql_server")
        made = create_engine(f"postgresql+psycopg://coordlib@/postgres?host={server.directory}")
    else:
        server = request.getfixturevalue("mariadb_server")
        setup = create_engine(f"mariadb+pymysql://root@/?unix_socket={server.socket}", poolclass=NullPool)
        with setup.begin() as connection:
            connection.execute(text("CREATE DATABASE IF NOT EXISTS orm"))
        setup.dispose()
        made = create_engine(f"mariadb+pymysql://root@/orm?unix_socket={server.socket}")
    Base.metadata.create_all(made)
    yield made
    Base.metadata.drop_all(made)
    made.dispose()


@pytest.fixture
def orders(engine: Engine, names: Names) -> Iterator[SQLAlchemy]:
    with Session(engine) as session:
        session.execute(text("DELETE FROM customer_order"))
        session.commit()
    with contextlib.closing(SQLAlchemy("orders", engine, is_durable=False)) as resource:
        resource.open(names.cluster)
        yield resource
        assert resource.prepared() == []


def _begin(resource: SQLAlchemy, names: Names) -> SQLAlchemyBranch:
    return resource.begin(names.gtid(), names.bqual("orders"), names.remaining_s)


def _enlisted(resource: SQLAlchemy, target: Any, names: Names) -> SQLAlchemyBranch:
    return resource.enlist(target, names.gtid(), names.bqual("orders"), names.remaining_s)


def _rows(engine: Engine) -> list[str]:
    with Session(engine) as session:
        return list(session.scalars(select(Order.name).order_by(Order.name)))


def test_a_session_with_unflushed_changes_does_not_seem_read_only(
    orders: SQLAlchemy, engine: Engine, names: Names
) -> None:
    """The database has not seen them yet. Without our cursors the branch counts as a writer anyway."""
    with Session(engine, twophase=True) as session:
        branch = _enlisted(orders, session, names)
        list(session.scalars(select(Order.name)))
        assert branch.seems_read_only == (engine.dialect.name != "postgresql")
        session.add(Order(name="a"))
        assert not branch.seems_read_only
        branch.rollback()


def test_a_session_is_prepared_and_committed_under_our_name(
    orders: SQLAlchemy, engine: Engine, names: Names
) -> None:
    """The vote flushes new objects. Objects expire and listeners run as after any commit."""
    heard: list[str] = []
    with Session(engine, twophase=True) as session:
        for name in ("before_commit", "after_commit"):
            event.listen(session, name, lambda _, name=name: heard.append(name))
        branch = _enlisted(orders, session, names)
        session.add(order := Order(name="a"))
        assert branch.prepare() is Vote.YES
        assert heard == ["before_commit"]
        (found,) = orders.prepared()
        assert (found.gtid, found.bqual) == (branch._gtid, branch.bqual)
        assert _rows(engine) == []
        branch.commit()
        branch.commit()
        assert heard == ["before_commit", "after_commit"]
        assert not session.in_transaction()
        assert order.name == "a"  # read again, in a new transaction
        session.commit()
    assert _rows(engine) == ["a"]
    with Session(engine, twophase=True) as session:  # the pool's connection works as before
        session.add(Order(name="b"))
        session.commit()
    assert _rows(engine) == ["a", "b"]


def test_a_prepared_session_is_rolled_back(orders: SQLAlchemy, engine: Engine, names: Names) -> None:
    """It can be used again."""
    with Session(engine, twophase=True) as session:
        branch = _enlisted(orders, session, names)
        session.add(Order(name="a"))
        branch.prepare()
        branch.rollback()
        branch.rollback()
        assert _rows(engine) == []
        again = _enlisted(orders, session, names)
        session.add(Order(name="b"))
        again.commit_one_phase()
    assert _rows(engine) == ["b"]


def test_the_resource_can_open_the_session(orders: SQLAlchemy, engine: Engine, names: Names) -> None:
    """Two phases, one phase and rollback. The session is closed with the branch."""
    first = _begin(orders, names)
    assert first.session is not None
    first.session.add(Order(name="a"))
    first.commit_one_phase()
    second = _begin(orders, names)
    second.connection.execute(text("INSERT INTO customer_order VALUES ('b')"))
    second.prepare()
    second.commit()
    third = _begin(orders, names)
    third.connection.execute(text("INSERT INTO customer_order VALUES ('c')"))
    third.rollback()
    assert _rows(engine) == ["a", "b"]


def test_a_connection_can_be_enlisted_without_a_session(
    orders: SQLAlchemy, engine: Engine, names: Names
) -> None:
    with engine.connect() as connection:
        branch = _enlisted(orders, connection, names)
        connection.execute(text("INSERT INTO customer_order VALUES ('a')"))
        assert branch.prepare() is Vote.YES
        branch.commit()
        again = _enlisted(orders, connection, names)
        connection.execute(text("INSERT INTO customer_order VALUES ('b')"))
        again.rollback()
        third = _enlisted(orders, connection, names)
        connection.execute(text("INSERT INTO customer_order VALUES ('c')"))
        third.commit_one_phase()
    assert _rows(engine) == ["a", "c"]


def test_a_branch_that_only_read_ends_with_its_vote(orders: SQLAlchemy, engine: Engine, names: Names) -> None:
    """The session is free again."""
    with Session(engine, twophase=True) as session:
        branch = _enlisted(orders, session, names)
        session.scalars(select(Order)).all()
        assert branch.prepare() is Vote.READ_ONLY
        assert not session.in_transaction()


@pytest.mark.parametrize("end", [Session.commit, Session.rollback, Session.prepare, Session.close])
def test_a_session_that_the_application_ended_votes_no(
    orders: SQLAlchemy, engine: Engine, names: Names, end: Callable[[Session], None]
) -> None:
    """Its commit is refused, and nothing is committed."""
    with Session(engine, twophase=True) as session:
        branch = _enlisted(orders, session, names)
        session.add(Order(name="a"))
        session.flush()
        if end in (Session.commit, Session.prepare):
            with pytest.raises(UsageError, match="leave that to the transaction"):
                end(session)
        else:
            end(session)
        with pytest.raises(BranchFailed):
            branch.prepare()
        branch.rollback()
    assert _rows(engine) == []


def test_an_error_in_a_flush_is_a_no(orders: SQLAlchemy, engine: Engine, names: Names) -> None:
    """Constraints often fail only at the vote."""
    with Session(engine) as session:
        session.add(Order(name="a"))
        session.commit()
    with Session(engine, twophase=True) as session:
        branch = _enlisted(orders, session, names)
        session.add(Order(name="a"))
        with pytest.raises(BranchFailed) as failed:
            branch.prepare()
        assert isinstance(failed.value.__cause__, IntegrityError)
        assert not orders.is_conflict(failed.value)
        branch.rollback()
    assert _rows(engine) == ["a"]


def test_an_ignored_error_is_a_no_unless_a_savepoint_clears_it(
    orders: SQLAlchemy, engine: Engine, names: Names
) -> None:
    """A nested transaction of the session is a savepoint."""
    with Session(engine, twophase=True) as session:
        branch = _enlisted(orders, session, names)
        session.execute(text("INSERT INTO customer_order VALUES ('a')"))
        with pytest.raises(IntegrityError), session.begin_nested():
            session.execute(text("INSERT INTO customer_order VALUES ('a')"))
        assert branch.prepare() is Vote.YES
        branch.commit()
    with Session(engine, twophase=True) as session:
        branch = _enlisted(orders, session, names)
        session.execute(text("INSERT INTO customer_order VALUES ('b')"))
        with pytest.raises(DBAPIError):
            session.execute(text("SELECT * FROM no_such_table"))
        with pytest.raises(BranchFailed):
            branch.prepare()
    assert _rows(engine) == ["a"]


def _refuse(_: Session) -> None:
    raise RuntimeError("not today")


@pytest.mark.parametrize("step", ["prepare", "commit_one_phase"])
def test_a_listeners_error_rolls_back(orders: SQLAlchemy, engine: Engine, names: Names, step: str) -> None:
    """That is certain, so it is a vote of NO."""
    with Session(engine, twophase=True) as session:
        event.listen(session, "before_commit", _refuse)
        branch = _enlisted(orders, session, names)
        session.add(Order(name="a"))
        with pytest.raises(BranchFailed, match="not today"):
            getattr(branch, step)()
        branch.rollback()
    assert _rows(engine) == []


@pytest.mark.parametrize("steps", [["prepare", "commit"], ["commit_one_phase"]])
def test_a_listeners_error_after_the_commit_is_only_logged(
    orders: SQLAlchemy, engine: Engine, names: Names, steps: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    with Session(engine, twophase=True) as session:
        event.listen(session, "after_commit", _refuse)
        branch = _enlisted(orders, session, names)
        session.add(Order(name="a"))
        for step in steps:
            getattr(branch, step)()
        assert session.scalars(select(Order.name)).all() == ["a"]
    assert "not today" in caplog.text


def test_another_process_finishes_the_branch_of_a_dead_one(
    orders: SQLAlchemy, engine: Engine, names: Names
) -> None:
    """Recovery needs no session."""
    with Session(engine, twophase=True) as session:
        branch = _enlisted(orders, session, names)
        session.add(Order(name="a"))
        branch.prepare()
        (found,) = orders.prepared()
        if engine.dialect.name == "postgresql":  # on MariaDB the branch belongs to its connection
            assert orders.finish(found, True) is Finish.DONE
        branch.commit()
        if engine.dialect.name == "postgresql":
            assert orders.finish(found, True) is Finish.ALREADY
    assert _rows(engine) == ["a"]


def test_some_sessions_and_connections_cannot_be_enlisted(
    orders: SQLAlchemy, engine: Engine, names: Names
) -> None:
    """Without two phases, in a transaction, or of another engine."""
    with Session(engine) as session, pytest.raises(UsageError, match="twophase=True"):
        _enlisted(orders, session, names)
    with Session(engine, twophase=True) as session:
        session.scalars(select(Order)).all()
        with pytest.raises(UsageError, match="in a transaction already"):
            _enlisted(orders, session, names)
    other = create_engine(engine.url, poolclass=NullPool)
    with other.connect() as connection, pytest.raises(UsageError, match="must be from its engine"):
        _enlisted(orders, connection, names)
    with pytest.raises(FlavourError):
        _enlisted(orders, object(), names)
    with Session(engine, twophase=True) as session:
        branch = _enlisted(orders, session, names)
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
