"""
Check that coordlib transactions do not change the behaviour of randomly generated SQLAlchemy request handlers.

Each handler runs both with and without coordlib, and must produce the same reads, errors, events and rows. coordlib may
refuse a handler instead, but must then commit nothing.

With asynchronous drivers, the handlers run in a greenlet, as they would under `AsyncSession`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from sqlalchemy import Engine, create_engine, event, func, select, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from sqlalchemy.util import greenlet_spawn

import coordlib
from coordlib.databases import AsyncSQLAlchemy, SQLAlchemy
from tests.support.databases import AnyDatabase, sql

Steps = list[tuple[int, str]]
"""A handler, as pairs of a session's number and the name of an action."""

EVENTS = ["after_begin", "after_flush", "before_commit", "after_commit", "after_rollback", "after_transaction_end"]
SCHEMAS = ["random_main", "random_tenant"]


class Base(DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "entry"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    code: Mapped[int | None]


def end_savepoint(session: Session, method: str) -> None:
    if (savepoint := session.get_nested_transaction()) is not None:
        getattr(savepoint, method)()


# Each action gets a new id, so the two sessions never touch the same row. Otherwise the single thread would deadlock.
ACTIONS: dict[str, Callable[[Session, int], object]] = {
    "add": lambda session, id: session.add(Entry(id=id)),
    "insert": lambda session, id: session.execute(text(f"INSERT INTO entry (id) VALUES ({id})")),
    "duplicate": lambda session, id: session.execute(text(f"INSERT INTO entry (id) VALUES ({id}), ({id})")),
    "read": lambda session, _: session.scalars(select(Entry.id).order_by(Entry.id)).all(),
    "flush": lambda session, _: session.flush(),
    "commit": lambda session, _: session.commit(),
    "rollback": lambda session, _: session.rollback(),
    "close": lambda session, _: session.close(),
    "nest": lambda session, _: session.begin_nested(),
    "release": lambda session, _: end_savepoint(session, "commit"),
    "undo": lambda session, _: end_savepoint(session, "rollback"),
}
POSTGRESQL_ACTIONS: dict[str, Callable[[Session, int], object]] = {
    "deferred": lambda session, id: session.add_all([Entry(id=id, code=id), Entry(id=-id, code=id)]),
    "insert in function": lambda session, id: session.execute(text(f"SELECT random_main.add_entry({id})")),
    "set local": lambda session, _: session.execute(text("SET LOCAL search_path = random_tenant")),
    "set_config": lambda session, _: session.execute(select(func.set_config("search_path", "random_tenant", True))),
    "set in function": lambda session, _: session.execute(text("SELECT random_main.choose_tenant()")),
}
FUNCTIONS = """
CREATE FUNCTION random_main.add_entry(int) RETURNS void LANGUAGE plpgsql
    AS $$BEGIN INSERT INTO entry VALUES ($1); END$$;
CREATE FUNCTION random_main.choose_tenant() RETURNS text LANGUAGE sql
    AS $$SELECT set_config('search_path', 'random_tenant', true)$$
"""


def handle(engine: Engine, steps: Steps) -> list[object]:
    """Run a handler, and return everything that it has observed."""
    trace: list[object] = []
    with Session(engine) as first, Session(engine) as second:
        for session in first, second:
            for name in EVENTS:
                event.listen(session, name, lambda *_, name=name: trace.append(name))
        for id, (number, action) in enumerate(steps, 1):
            session = (first, second)[number]
            try:
                result = (ACTIONS | POSTGRESQL_ACTIONS)[action](session, id)
                trace.append(result if action == "read" else action)
            except IntegrityError:
                trace.append("error")
                session.rollback()
    return trace


class Comparison:
    """A helper that runs handlers with and without coordlib, using two engines connected to the same database."""

    def __init__(self, db: AnyDatabase, driver: str, stack: ExitStack) -> None:
        self.db = db
        self.is_postgresql = driver != "pymysql"
        self._runner = stack.enter_context(asyncio.Runner())
        self._create_schemas(stack)
        self._engines = [self._create_engine(driver, stack) for _ in range(2)]
        kind: Any = AsyncSQLAlchemy if "async" in driver else SQLAlchemy
        resource = kind("entries", self._engines[1], is_durable=False, early_listeners=True)
        stack.callback(resource.close)
        self._cluster = stack.enter_context(coordlib.local())
        self._cluster.resource(resource)

    def _create_schemas(self, stack: ExitStack) -> None:
        deferred, cascade = ("UNIQUE INITIALLY DEFERRED", "CASCADE") if self.is_postgresql else ("", "")
        for schema in SCHEMAS:
            sql(self.db.observer, f"CREATE SCHEMA {schema}")
            stack.callback(sql, self.db.observer, f"DROP SCHEMA {schema} {cascade}")
            sql(self.db.observer, f"CREATE TABLE {schema}.entry (id int PRIMARY KEY, code int {deferred})")
        if self.is_postgresql:
            sql(self.db.observer, FUNCTIONS)

    def _create_engine(self, driver: str, stack: ExitStack) -> Any:
        default_schema = {
            "pymysql": {"database": "random_main"},
            "asyncpg": {"server_settings": {"search_path": "random_main"}},
        }.get(driver, {"options": "-c search_path=random_main"})
        engine = (create_async_engine if "async" in driver else create_engine)(
            self.db.url.replace("psycopg", driver), connect_args=default_schema, isolation_level="READ COMMITTED"
        )
        stack.callback(lambda: self._runner.run(greenlet_spawn(_blocking(engine).dispose)))
        return engine

    def run_plain(self, steps: Steps) -> list[object]:
        return self._runner.run(greenlet_spawn(handle, _blocking(self._engines[0]), steps))

    def run_in_transaction(self, steps: Steps, *, commit: bool) -> list[object] | None:
        """Run `steps` in a coordlib transaction. Return the handler's observations, or None if it was refused."""

        async def run() -> list[object] | None:
            trace = None
            with suppress(coordlib.UsageError, ZeroDivisionError):
                async with self._cluster.transaction(timeout=60):
                    self._cluster.map("m")["k"] = 1  # a second participant forces a two-phase commit
                    trace = await greenlet_spawn(handle, _blocking(self._engines[1]), steps)
                    if not commit:
                        raise ZeroDivisionError
            return trace

        return self._runner.run(run())

    def take_rows(self) -> dict[str, list[Any]]:
        return {each: sorted(sql(self.db.observer, f"DELETE FROM {each}.entry RETURNING id")) for each in SCHEMAS}


def _blocking(engine: Any) -> Any:
    return getattr(engine, "sync_engine", engine)


@pytest.fixture(params=["psycopg", "psycopg2", "pymysql", "psycopg_async", "asyncpg"])
def comparison(request: pytest.FixtureRequest) -> Iterator[Comparison]:
    db = request.getfixturevalue("maria" if request.param == "pymysql" else "postgres")
    with ExitStack() as stack:
        yield Comparison(db, request.param, stack)


@pytest.mark.parametrize("session_count", [1, 2])
@settings(
    max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow]
)
@given(data=st.data())
def test_a_handler_behaves_as_in_plain_sqlalchemy_or_is_refused(
    comparison: Comparison, session_count: int, data: st.DataObject
) -> None:
    actions = [*ACTIONS, *(POSTGRESQL_ACTIONS if comparison.is_postgresql else ()), *["add", "commit"] * 3]
    step = st.tuples(st.integers(0, session_count - 1), st.sampled_from(actions))
    steps, commit = (
        data.draw(st.lists(step, min_size=6, max_size=16)),
        data.draw(st.sampled_from([True, True, False])),
    )
    expected, expected_rows = comparison.run_plain(steps), comparison.take_rows()
    found, rows = comparison.run_in_transaction(steps, commit=commit), comparison.take_rows()
    if found is None:
        assert session_count > 1 or (0, "set in function") in steps
    else:
        assert found == expected
    assert rows == (expected_rows if commit and found is not None else {each: [] for each in SCHEMAS})
