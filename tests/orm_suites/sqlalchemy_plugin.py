"""
A pytest plugin for SQLAlchemy's own tests that wraps each test function, but not its fixtures, in a transaction.

This module delays importing `sqlalchemy.testing` until SQLAlchemy's `conftest.py` has configured that package.
"""

from collections import defaultdict
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
from sqlalchemy import Connection, event
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.orm import Session, close_all_sessions
from sqlalchemy.util import greenlet_spawn

import coordlib
from coordlib.api.transactions.auto_enlisting import AutoEnlisterFinder
from coordlib.databases import AsyncSQLAlchemy, SQLAlchemy
from coordlib.databases.sqlalchemy.sessions import watch_sessions
from tests.orm_suites.results import Result, save

_results: dict[str, Result] = defaultdict(Result)


@pytest.fixture(scope="session")
def coordlib_cluster() -> Iterator[coordlib.Cluster]:
    with coordlib.local() as cluster:
        yield cluster


@pytest.fixture(scope="session", autouse=True)
def coordlib_resource(coordlib_cluster: coordlib.Cluster) -> SQLAlchemy | AsyncSQLAlchemy:
    engine = _testing().config.db
    if engine.dialect.is_async:
        return coordlib_cluster.resource(
            AsyncSQLAlchemy("db", AsyncEngine(engine), is_durable=False, early_listeners=True)
        )
    return coordlib_cluster.resource(SQLAlchemy("db", engine, is_durable=False, early_listeners=True))


@pytest.fixture(autouse=True)
def restore_listeners(coordlib_resource: SQLAlchemy | AsyncSQLAlchemy) -> None:
    """Install the adapter's listeners again, because some tests remove all listeners from the Session class."""
    dispatch = Session().dispatch
    for name, listener in watch_sessions(AutoEnlisterFinder.innermost, AutoEnlisterFinder.peek).items():
        if not getattr(dispatch, name):
            event.listen(Session, name, listener)


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    test, cluster = pyfuncitem.obj, pyfuncitem.funcargs["coordlib_cluster"]
    assert isinstance(cluster, coordlib.Cluster)
    result = _results[_name(pyfuncitem.nodeid)]
    pyfuncitem.obj = lambda **arguments: _call_in_transaction(cluster, partial(result.run_body, test, **arguments))
    with result.watch_server():
        return (yield)


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.skipped:
        _results.pop(_name(report.nodeid), None)
    elif report.failed:
        result = _results[_name(report.nodeid)]
        result.error = result.error or report.longreprtext


def pytest_sessionfinish() -> None:
    save(_results)


def _call_in_transaction(cluster: coordlib.Cluster, test: Callable[[], None]) -> None:
    def call() -> None:
        # @close_open_connections would force the branch's connection back into the pool. The teardown cleans up anyway.
        with patch.object(_testing().engines.testing_reaper, "checkin_all"), _used_connections() as connections:
            test()
        # Many tests leave uncommitted changes for the suite's teardown to discard, which would abort the transaction.
        close_all_sessions()
        for connection in connections:
            if not connection.closed and not connection.invalidated:
                connection.connection.rollback()
        cluster.map("second-participant")["key"] = 1  # an earlier write could not commit if all SQL is rolled back

    async def call_async() -> None:
        async with cluster.transaction(timeout=30):
            await greenlet_spawn(call)

    if _testing().config.db.dialect.is_async:
        _testing().asyncio._run_coroutine_function(call_async)  # on the loop that owns the pool's connections
    else:
        with cluster.transaction(timeout=30):
            call()


@contextmanager
def _used_connections() -> Iterator[set[Connection]]:
    connections: set[Connection] = set()

    def record(connection: Connection, *_: object) -> None:
        connections.add(connection)

    event.listen(_testing().config.db, "before_cursor_execute", record)
    try:
        yield connections
    finally:
        event.remove(_testing().config.db, "before_cursor_execute", record)


def _testing() -> Any:
    import sqlalchemy.testing.asyncio

    return sqlalchemy.testing


def _name(nodeid: str) -> str:
    """Return `Class.test`, without the driver and server version that SQLAlchemy appends to some class names."""
    _, class_name, function_name = nodeid.split("::", 2)
    return f"{class_name.partition('_postgresql+')[0]}.{function_name}"
