"""Fixtures that the integration tests share. The database servers come from tests/conftest.py."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import coordlib
from coordlib.databases import watchdog
from coordlib.testing.databases import MariaDBServer, MySQLServer, PostgreSQLServer
from tests.support.command_line import Members, start_members
from tests.support.databases import Clock, Maria, Postgres
from tests.support.engines import Application


@pytest.fixture
def postgres(postgresql_server: PostgreSQLServer) -> Iterator[Postgres]:
    with contextlib.closing(Postgres(postgresql_server)) as database:
        yield database


@pytest.fixture
def maria(mariadb_server: MariaDBServer) -> Iterator[Maria]:
    with contextlib.closing(Maria(mariadb_server)) as database:
        yield database


@pytest.fixture
def mysql(mysql_server: MySQLServer) -> Iterator[Maria]:
    """MySQL through mysqlclient, so that both differ from `maria`. test_mariadb.py covers the other two pairs."""
    with contextlib.closing(Maria(mysql_server, "MySQLdb")) as database:
        yield database


@pytest.fixture(params=["postgres", "maria", "mysql"])
def db(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue(request.param)


@pytest.fixture
def cluster() -> Iterator[coordlib.Cluster]:
    with coordlib.local() as cluster:
        yield cluster


@pytest.fixture(params=["psycopg", "psycopg2", "pymysql", "mysqldb"])
def app(request: pytest.FixtureRequest, cluster: coordlib.Cluster) -> Application:
    db = request.getfixturevalue({"pymysql": "maria", "mysqldb": "mysql"}.get(request.param, "postgres"))
    return Application(cluster, db, request.param)


@pytest.fixture
def silent_port() -> Iterator[int]:
    """A port that accepts connections and never answers, as a frozen server does."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(watchdog, "monotonic", clock)
    return clock


@pytest.fixture
def cli_members(tmp_path: Path) -> Iterator[Members]:
    """Three running members, "a", "b" and "c". Call `cli.use()` to run `coordlib` commands against them."""
    members = start_members(["a", "b", "c"], tmp_path)
    yield members
    members.discard()
