"""Check how many round trips a transaction makes to its database. A proxy in front of the server counts them."""

from __future__ import annotations

import asyncio
import select
import socket
import socketserver
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import coordlib
from coordlib.databases import AsyncSQLAlchemy, PostgreSQL, SQLAlchemy
from tests.support.databases import INSERT, AnyDatabase, sql
from tests.support.engines import save

POSTGRESQL = 5  # BEGIN, the statement, the query for the evidence, PREPARE and COMMIT PREPARED
MARIADB = 12
DRIVER_OVERHEAD = 2  # psycopg2 and asyncpg send BEGIN separately, and need a ROLLBACK after PREPARE


class CountingProxy(socketserver.ThreadingUnixStreamServer):
    """
    A proxy that counts round trips to the database server.

    To exclude background recovery traffic, it ignores each connection until that connection sends an INSERT.
    """

    daemon_threads = True

    def __init__(self, directory: str, db: AnyDatabase) -> None:
        self.socket_path = Path(directory, db.server.socket.name)
        self.url = db.url.replace(str(db.server.directory), directory)
        self.round_trips = 0
        self._target = str(db.server.socket)
        super().__init__(str(self.socket_path), socketserver.BaseRequestHandler)

    def finish_request(self, client: Any, address: object) -> None:
        with socket.socket(socket.AF_UNIX) as server, suppress(ConnectionError):
            server.connect(self._target)
            has_inserted, previous = False, server
            while data := (sender := select.select([client, server], [], [])[0][0]).recv(1 << 16):
                has_inserted |= b"INSERT INTO item" in data
                if has_inserted and sender is client and previous is server:
                    self.round_trips += 1
                (server if sender is client else client).sendall(data)
                previous = sender


@pytest.fixture
def proxy(db: AnyDatabase) -> Iterator[CountingProxy]:
    with TemporaryDirectory() as directory, CountingProxy(directory, db) as proxy:
        threading.Thread(target=proxy.serve_forever, args=[0.01]).start()
        yield proxy
        db.stack.close()
        proxy.shutdown()


def commit_once(session: Session, name: str) -> None:
    save(session, name)


def commit_and_refresh(session: Session, name: str) -> None:
    session.refresh(save(session, name))


def set_tenant_and_commit(session: Session, name: str) -> None:
    session.execute(text("SET LOCAL app.tenant = 'ada'"))
    save(session, name)


@pytest.mark.parametrize(
    ("db", "expected"), [("postgres", POSTGRESQL), ("maria", MARIADB), ("mysql", MARIADB + 1)], indirect=["db"]
)
def test_a_raw_connection_has_its_documented_cost(
    cluster: coordlib.Cluster, db: AnyDatabase, proxy: CountingProxy, expected: int
) -> None:
    resource: Any = db.register(cluster, db.make())
    is_postgresql = isinstance(resource, PostgreSQL)
    address = {"host": str(proxy.socket_path.parent)} if is_postgresql else {"unix_socket": str(proxy.socket_path)}
    with db.connect(**address) as connection:
        for name in ("warm-up", "counted"):
            proxy.round_trips = 0
            with cluster.transaction() as tx:
                cluster.map("m")["k"] = 1
                sql(tx.enlist(resource, using=connection), INSERT, name)
        assert proxy.round_trips == expected


@pytest.mark.parametrize(
    ("db", "driver", "handler", "expected"),
    [
        ("postgres", "psycopg", commit_once, POSTGRESQL),
        ("postgres", "psycopg", commit_and_refresh, POSTGRESQL + 1),
        ("postgres", "psycopg", set_tenant_and_commit, POSTGRESQL + 1),
        ("postgres", "psycopg2", commit_once, POSTGRESQL + DRIVER_OVERHEAD),
        ("maria", "pymysql", commit_once, MARIADB + 2),  # the savepoint, and the ROLLBACK that the pool always sends
    ],
    indirect=["db"],
)
def test_a_session_that_commits_once_has_its_documented_cost(
    cluster: coordlib.Cluster, db: AnyDatabase, proxy: CountingProxy, driver: str, handler: Any, expected: int
) -> None:
    engine = create_engine(proxy.url.replace("psycopg", driver), **db.engine_options)
    db.stack.callback(engine.dispose)
    db.register(cluster, SQLAlchemy("orders", engine, is_durable=False))
    for name in ("warm-up", "counted"):
        proxy.round_trips = 0
        with cluster.transaction(), Session(engine) as session:
            cluster.map("m")["k"] = 1
            handler(session, name)
    assert (proxy.round_trips, db.rows()) == (expected, ["counted", "warm-up"])


@pytest.mark.parametrize("db", ["postgres"], indirect=True)
@pytest.mark.parametrize(("driver", "raw"), [("psycopg", POSTGRESQL), ("asyncpg", POSTGRESQL + DRIVER_OVERHEAD)])
def test_an_async_session_that_commits_once_costs_as_much_as_a_raw_connection(
    db: AnyDatabase, proxy: CountingProxy, driver: str, raw: int
) -> None:
    async def count() -> int:
        engine = create_async_engine(proxy.url.replace("psycopg", driver))
        async with coordlib.AsyncCluster.local() as cluster:
            db.stack.callback(cluster.resource(AsyncSQLAlchemy("orders", engine, is_durable=False)).close)
            for name in ("warm-up", "counted"):
                proxy.round_trips = 0
                async with cluster.transaction(), AsyncSession(engine) as session:
                    await cluster.map("m").put("k", 1)
                    await session.run_sync(commit_once, name)
        round_trips = proxy.round_trips
        await engine.dispose()
        return round_trips

    assert (asyncio.run(count()), db.rows()) == (raw, ["counted", "warm-up"])
