"""
Check that coordlib transactions do not change the behaviour of randomly generated SQLAlchemy request handlers.

Each handler runs both with and without coordlib, and must produce the same reads, errors, events and rows. coordlib may
refuse a handler instead, but must then commit nothing.

A second kind of handler also uses other participants, and rolls back parts of its work. A model judges what it commits.

With asynchronous drivers, the handlers run in a greenlet, as they would under `AsyncSession`.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from contextvars import Context
from functools import partial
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
from tests.support.programs import until
from tests.support.random_rollbacks import Block, Declined, Model, Turn, handlers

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


class PartlyFailingHandler:
    """One run of a handler from `random_rollbacks`. Each action leaves its number wherever it writes."""

    def __init__(self, cluster: coordlib.Cluster, engine: Engine, name: str) -> None:
        self._cluster = cluster
        self._session = Session(engine)
        self._map = cluster.map(name)
        self._stream = cluster.stream(name)
        self._numbers = itertools.count(1)
        self._from_hooks: list[int] = []

    def run(self, turns: list[Turn]) -> None:
        with self._session:
            for steps, ending in turns:
                try:
                    self._run_steps(steps)
                except Declined, IntegrityError:
                    ending = "rollback" if ending == "commit" else ending
                getattr(self._session, ending)()

    def committed(self) -> list[int]:
        """Return the numbers in all places but the database."""
        return [*self._map.keys(), *(event.data["number"] for event in self._stream.read()), *self._from_hooks]

    def _run_steps(self, steps: list[str | Block]) -> None:
        for step in steps:
            if not isinstance(step, Block):
                self._act(step, next(self._numbers))
            elif step.kind == "nested":
                with suppress(Declined, IntegrityError), self._session.begin_nested():
                    self._run_steps(step.steps)
            else:
                with suppress(Declined), self._cluster.current_transaction().savepoint():
                    self._run_steps(step.steps)

    def _act(self, action: str, number: int) -> None:
        add_hook = partial(self._cluster.on_commit, partial(self._from_hooks.append, number))
        match action:
            case "map":
                self._map[number] = 1
            case "event":
                self._stream.append(("Happened", {"number": number}))
            case "hook":
                add_hook()
            case "charge":
                self._call(add_hook)
            case "reading call":
                self._call(lambda: None)
            case "failing call":
                self._call(partial(self._act, "decline", number))
            case "decline":
                raise Declined
            case _:
                ACTIONS[action](self._session, number)

    def _call(self, handler: Callable[[], object]) -> None:
        def serve(header: str) -> str:
            with suppress(Declined), self._cluster.join_transaction(header, "call") as tx:
                handler()
            return tx.vote

        with self._cluster.export_transaction("call") as exported:
            exported.receive(Context().run(serve, exported.header))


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
        self._names = map("handler-{}".format, itertools.count())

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
                async with self._cluster.transaction():
                    trace = await greenlet_spawn(handle, _blocking(self._engines[1]), steps)
                    self._cluster.map("m")["k"] = 1  # a second participant forces a two-phase commit
                    if not commit:
                        raise ZeroDivisionError
            return trace

        return self._runner.run(run())

    def run_partly_failing(self, turns: list[Turn]) -> tuple[bool, Callable[[], list[int]]]:
        """Run a handler. Return whether it has committed, and a function that lists everything that it has left."""
        handler = PartlyFailingHandler(self._cluster, _blocking(self._engines[1]), next(self._names))

        async def run() -> bool:
            with suppress(coordlib.TransactionAborted):
                async with self._cluster.transaction():
                    await greenlet_spawn(handler.run, turns)
                return True
            return False

        has_committed = self._runner.run(run())
        rows = [id for (id,) in self.take_rows()["random_main"]]
        return has_committed, lambda: sorted(rows + handler.committed())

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


@settings(max_examples=150, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(turns=handlers())
def test_a_handler_that_rolls_back_a_part_commits_what_the_model_allows(
    comparison: Comparison, turns: list[Turn]
) -> None:
    expected = Model().run(turns)
    has_committed, committed = comparison.run_partly_failing(turns)
    assert has_committed == (expected is not None)
    until(lambda: len(committed()) >= len(expected or ()))  # a callee's hooks may run after the commit has returned
    assert committed() == sorted(expected or ())
