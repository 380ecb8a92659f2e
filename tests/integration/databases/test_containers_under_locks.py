"""The refresh of an object under a lock never discards a change inside one of its values."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest
from sqlalchemy import ARRAY, JSON, Engine, Integer, PickleType, Text, TypeDecorator, create_engine, select, update
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from sqlalchemy.orm.attributes import flag_modified, set_committed_value

from coordlib import Cluster, UsageError
from tests.support.databases import Postgres


class JSONText(TypeDecorator[Any]):
    impl = Text
    cache_ok = True

    def process_bind_param(self, value: Any, dialect: object) -> str:
        return json.dumps(value)

    def process_result_value(self, value: Any, dialect: object) -> Any:
        return json.loads(value)


class Numbers(list[int]):
    __hash__ = object.__hash__


class Converted(TypeDecorator[Any]):
    impl = JSONB
    cache_ok = True

    def process_result_value(self, value: Any, dialect: object) -> Numbers:
        return Numbers(value)


class Base(DeclarativeBase):
    pass


class Team(Base):
    __tablename__ = "container_team"
    id: Mapped[int] = mapped_column(primary_key=True)
    plain: Mapped[list[int]] = mapped_column(JSON, default=list)
    deferred: Mapped[list[int]] = mapped_column(JSONB, default=list, deferred=True)
    array: Mapped[list[int]] = mapped_column(ARRAY(Integer), default=list)
    text: Mapped[list[int]] = mapped_column(JSONText, default=list)
    pickled: Mapped[list[int]] = mapped_column(PickleType, default=list)
    converted: Mapped[Numbers] = mapped_column(Converted, default=Numbers)


@pytest.fixture(params=["plain", "deferred", "array", "text", "pickled", "converted"])
def column(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def engine(cluster: Cluster, postgres: Postgres) -> Iterator[Engine]:
    with cluster.lock("team"):  # SQLAlchemy is watched from here on, at the latest
        engine = create_engine(postgres.url)
    Base.metadata.create_all(engine)
    yield engine
    Base.metadata.drop_all(engine)
    engine.dispose()


@pytest.fixture
def session(engine: Engine) -> Iterator[Session]:
    with Session(engine, expire_on_commit=False) as session:
        yield session


@pytest.fixture(params=["loaded", "inserted"])
def team(request: pytest.FixtureRequest, session: Session, column: str) -> Team:
    team = Team(id=1)
    session.add(team)
    session.commit()
    if request.param == "loaded":
        session.expire(team)
    assert getattr(team, column) == []
    return team


def store(engine: Engine, column: str, value: list[int]) -> None:
    """Change the row as the lock's previous holder would."""
    with engine.begin() as connection:
        connection.execute(update(Team).values({column: value}))


def query(session: Session) -> None:
    session.scalars(select(Team)).all()


def commit(session: Session, team: Team, column: str) -> Any:
    flag_modified(team, column)
    session.commit()
    return session.scalar(select(getattr(Team, column)))


def test_a_change_survives_the_queries_before_it_is_flagged(
    cluster: Cluster, session: Session, team: Team, column: str
) -> None:
    for number in (1, 2):
        getattr(team, column).append(number)
        with cluster.lock("team"):
            query(session)
    assert commit(session, team, column) == [1, 2]


def test_a_change_survives_the_autoflush_of_an_assignment_to_itself(
    cluster: Cluster, session: Session, team: Team, column: str
) -> None:
    value = getattr(team, column)
    with cluster.lock("team"):
        value.append(1)
        setattr(team, column, value)
        query(session)
        assert commit(session, team, column) == [1]


def test_an_unchanged_value_is_refreshed_again_after_a_flush(
    cluster: Cluster, engine: Engine, session: Session, team: Team, column: str
) -> None:
    for number in (1, 2):
        store(engine, column, [number])
        with cluster.lock("team"):
            query(session)
            getattr(team, column).append(0)
            assert commit(session, team, column) == [number, 0]


def test_a_query_raises_if_both_sides_have_changed(
    cluster: Cluster, engine: Engine, session: Session, team: Team, column: str
) -> None:
    store(engine, column, [1])
    with cluster.lock("team"):
        getattr(team, column).append(2)
        with pytest.raises(UsageError, match=f"Team.{column} was changed in place"):
            query(session)
        getattr(team, column).append(2)
        assert commit(session, team, column) == [1, 2]


def test_the_same_change_on_both_sides_is_no_conflict(
    cluster: Cluster, engine: Engine, session: Session, team: Team, column: str
) -> None:
    store(engine, column, [1])
    with cluster.lock("team"):
        getattr(team, column).append(1)
        query(session)
        assert commit(session, team, column) == [1]


def test_a_change_to_a_value_that_the_refresh_has_replaced_fails_the_flush(
    cluster: Cluster, engine: Engine, session: Session, team: Team, column: str
) -> None:
    earlier = getattr(team, column)
    store(engine, column, [1])
    with cluster.lock("team"), pytest.raises(UsageError, match="changed in place"):
        query(session)
        earlier.append(2)
        commit(session, team, column)


def test_a_lost_change_to_a_value_without_a_copy_fails_the_flush(
    cluster: Cluster, session: Session, team: Team, column: str
) -> None:
    """There is no copy of a value that came from a cache, or that was loaded before coordlib watched SQLAlchemy."""
    set_committed_value(team, column, [])
    with cluster.lock("team"), pytest.raises(UsageError, match="changed in place"):
        getattr(team, column).append(1)
        query(session)
        commit(session, team, column)


def test_a_value_that_is_unequal_to_itself_is_no_conflict(cluster: Cluster, engine: Engine, session: Session) -> None:
    session.add(Team(id=1, pickled=[[float("nan")]]))
    session.commit()
    team = session.get_one(Team, 1)
    part = team.pickled[0]  # a further reference changes what marshal writes
    store(engine, "pickled", [1])
    with cluster.lock("team"):
        query(session)
    assert team.pickled == [1] and part
