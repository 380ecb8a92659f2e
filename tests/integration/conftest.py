"""Database servers, one of each kind for all tests here.

Tests are skipped if a server is not installed. With REQUIRE_DATABASES=1 they fail instead.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import pytest

import coordlib
from coordlib.databases import watchdog
from coordlib.testing.databases import DatabaseServer, MariaDBServer, PostgreSQLServer, ServerMissing
from tests.support.databases import Maria, Postgres
from tests.support.engines import Application
from tests.support.programs import pause

S = TypeVar("S", bound=DatabaseServer)

IS_REQUIRED = os.environ.get("REQUIRE_DATABASES") == "1"


@contextlib.contextmanager
def running(make_server: Callable[[], S]) -> Iterator[S]:
    try:
        server = make_server()
    except ServerMissing as exc:
        if IS_REQUIRED:
            pytest.fail(f"REQUIRE_DATABASES=1, but {exc}")
        pytest.skip(str(exc))
    with server:
        yield server


@pytest.fixture(scope="session")
def postgresql_server() -> Iterator[PostgreSQLServer]:
    with running(PostgreSQLServer) as server:
        yield server


@pytest.fixture(scope="session")
def mariadb_server() -> Iterator[MariaDBServer]:
    with running(MariaDBServer) as server:
        yield server


@pytest.fixture
def postgres(postgresql_server: PostgreSQLServer) -> Iterator[Postgres]:
    with contextlib.closing(Postgres(postgresql_server)) as database:
        yield database


@pytest.fixture
def maria(mariadb_server: MariaDBServer) -> Iterator[Maria]:
    with contextlib.closing(Maria(mariadb_server)) as database:
        yield database


@pytest.fixture(params=["postgres", "maria"])
def db(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue(request.param)


@pytest.fixture
def cluster() -> Iterator[coordlib.Cluster]:
    with coordlib.local() as cluster:
        yield cluster


@pytest.fixture(params=["psycopg", "psycopg2", "pymysql"])
def app(request: pytest.FixtureRequest, cluster: coordlib.Cluster) -> Application:
    db = request.getfixturevalue("maria" if request.param == "pymysql" else "postgres")
    return Application(cluster, db, request.param)


@pytest.fixture
def silent_port() -> Iterator[int]:
    """A port that accepts connections and never answers, as a frozen server does."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(watchdog, "monotonic", clock)
    return clock


@contextlib.contextmanager
def stopped(process: int, clock: Clock) -> Iterator[None]:
    """Stop a process, and let the transactions' timeout pass."""
    pause(process)
    clock.now += 100
    try:
        yield
    finally:
        os.kill(process, signal.SIGCONT)
