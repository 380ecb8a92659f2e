"""Connections that are slow to arrive, because a pool is exhausted or the first of several hosts is silent."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from typing import Any

import psycopg
import pytest
from django.db import connections
from django.db.backends.signals import connection_created
from sqlalchemy import create_engine, event, text

import coordlib
from coordlib.databases import Django, SQLAlchemy
from coordlib.txn.branches import ConnectedTooLate
from tests.support.databases import AnyDatabase, Postgres, branch_arguments, sql
from tests.support.engines import Application, save
from tests.support.programs import until

TIMEOUT = 2


def use_up_the_time(cluster: coordlib.Cluster) -> None:
    tx = cluster.current_transaction()
    until(lambda: not tx.remaining())


def test_a_late_connection_returns_to_the_pool_of_sqlalchemy(app: Application) -> None:
    taken = []
    event.listen(app.engine, "checkout", lambda connection, *_: taken.append(connection))
    event.listen(app.engine, "checkout", lambda *_: use_up_the_time(app.cluster), once=True)
    with (
        pytest.raises(coordlib.TransactionAborted, match="SQLAlchemy's pool for 'orders'") as caught,
        app.cluster.transaction(timeout=TIMEOUT),
    ):
        save(app.session(), "late")
    assert caught.value.reason == "deadline"
    with app.committing():
        app.session().execute(text("SELECT 1"))
    assert taken[0] is taken[1]
    assert app.db.rows() == []


def test_django_keeps_a_late_connection(cluster: coordlib.Cluster, register: Callable[..., Django]) -> None:
    def delay(**_: object) -> None:
        connection_created.disconnect(delay)
        use_up_the_time(cluster)

    register()
    wrapper = connections["default"]
    wrapper.close()
    connection_created.connect(delay)
    with pytest.raises(coordlib.TransactionAborted, match="for a connection to"), cluster.transaction(timeout=TIMEOUT):
        sql(connections["default"], "INSERT INTO django_row VALUES ('late')")
    assert wrapper.connection is not None
    assert wrapper.get_autocommit()
    assert sql(wrapper, "SELECT * FROM django_row") == []


def test_a_resource_keeps_a_late_connection(db: AnyDatabase) -> None:
    first = db.begin()
    session = db.session_of(first.connection)
    first.rollback()
    with pytest.raises(ConnectedTooLate):
        db.resource.begin(*branch_arguments(db.resource, seconds=0))
    second = db.begin()
    assert db.session_of(second.connection) == session
    second.rollback()


def behind_silent_host(postgres: Postgres, silent_port: int) -> dict[str, Any]:
    return {"host": f"127.0.0.1,{postgres.server.directory}", "port": f"{silent_port},5432"}


@pytest.mark.slow
def test_a_silent_host_is_named_as_the_cause(cluster: coordlib.Cluster, postgres: Postgres, silent_port: int) -> None:
    orders = postgres.register(cluster, postgres.make(idle_max=0, **behind_silent_host(postgres, silent_port)))
    with (
        pytest.raises(coordlib.TransactionAborted, match="for a connection to 'orders'"),
        cluster.transaction(timeout=TIMEOUT) as tx,
    ):
        tx.enlist(orders)


@pytest.mark.slow
def test_a_task_leaves_its_late_connection_to_the_next_transaction(postgres: Postgres, silent_port: int) -> None:
    async def main() -> None:
        with closing(postgres.make(**behind_silent_host(postgres, silent_port))) as orders:
            async with coordlib.AsyncCluster.local(transaction_timeout=TIMEOUT) as cluster:
                cluster.resource(orders)
                with pytest.raises(coordlib.TransactionAborted, match="for a connection to 'orders'"):
                    async with cluster.transaction() as tx:
                        await tx.enlist(orders)
                async with cluster.transaction() as tx:
                    await tx.enlist(orders)

    asyncio.run(main())


def test_the_pool_is_not_blamed_if_the_time_had_already_run_out(app: Application) -> None:
    @app.cluster.transactional(timeout=TIMEOUT)
    def order() -> None:
        use_up_the_time(app.cluster)
        save(app.session(), "late")

    with pytest.raises(coordlib.TransactionAborted, match="before the application had reached"):
        order()


def timeout_of(connection: Any) -> int:
    """Return the `connect_timeout` with which psycopg or psycopg2 has opened a connection."""
    if isinstance(connection, psycopg.Connection):
        return int(connection.info.get_parameters()["connect_timeout"])
    return int(connection.info.dsn_parameters["connect_timeout"])


HOSTS = [(1, {}, 5), (2, {}, 2), (2, {"connect_timeout": 9}, 9)]


@pytest.mark.parametrize(("count", "given", "expected"), HOSTS)
def test_several_hosts_shorten_the_default_timeout(
    postgres: Postgres, count: int, given: dict[str, Any], expected: int
) -> None:
    branch = postgres.begin(postgres.open(host=",".join([str(postgres.server.directory)] * count), **given))
    assert timeout_of(branch.connection) == expected
    branch.rollback()


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
@pytest.mark.parametrize(("count", "given", "expected"), HOSTS)
def test_several_hosts_shorten_the_default_timeout_of_an_engine(
    cluster: coordlib.Cluster, postgres: Postgres, driver: str, count: int, given: dict[str, Any], expected: int
) -> None:
    hosts = "&".join([f"host={postgres.server.directory}"] * count)
    engine = create_engine(f"postgresql+{driver}://coordlib@/postgres?{hosts}")
    postgres.stack.callback(engine.dispose)
    postgres.register(cluster, SQLAlchemy("orders", engine, is_durable=False, **given))
    with cluster.transaction(timeout=60), engine.begin() as connection:
        assert timeout_of(connection.connection.driver_connection) == expected


@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
@pytest.mark.parametrize(("count", "given", "expected"), HOSTS)
def test_several_hosts_shorten_the_default_timeout_in_django(
    cluster: coordlib.Cluster,
    database: dict[str, Any],
    register: Callable[..., Django],
    count: int,
    given: dict[str, Any],
    expected: int,
) -> None:
    register(HOST=",".join([database["HOST"]] * count), OPTIONS=dict(given))
    connections["default"].close()
    with cluster.transaction(timeout=60):
        sql(connections["default"], "SELECT 1")
        assert timeout_of(connections["default"].connection) == expected
