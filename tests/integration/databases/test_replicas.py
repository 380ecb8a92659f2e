"""Neither a replica nor a second engine can be read once the application believes that it has committed a write."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest
from django.db import connection, connections
from django.db.transaction import atomic
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.ext.asyncio import create_async_engine

import coordlib
from coordlib.databases import AsyncSQLAlchemy, Django, SQLAlchemy, outside
from coordlib.errors import TransactionAborted, TransactionRefused
from coordlib.sql.statements import Dialect
from coordlib.testing.databases import DatabaseServer, MariaDBServer
from tests.support import services
from tests.support.database_servers import running
from tests.support.databases import AnyDatabase, Maria, Postgres, sql
from tests.support.replication import ReplicatedPostgreSQL

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")

ADVICE = r"if cluster\.in_transaction\(\): return primary.*coordlib\.independent\(\)"
WRITE = "INSERT INTO item VALUES ('a')"


def url_of(server: DatabaseServer, database: str = "postgres", driver: str = "psycopg") -> str:
    return f"postgresql+{driver}://coordlib@/{database}?host={server.directory}"


def run(engine: Engine, statement: str = "SELECT 1") -> None:
    with engine.begin() as opened:
        opened.execute(text(statement))


# -- SQLAlchemy


@pytest.fixture
def engine_for() -> Iterator[Callable[..., Engine]]:
    engines: list[Engine] = []

    def create(url: str, **options: Any) -> Engine:
        engines.append(create_engine(url, **options))
        return engines[-1]

    yield create
    for engine in engines:
        engine.dispose()


@pytest.fixture
def primary(cluster: coordlib.Cluster, postgres: Postgres, engine_for: Any) -> Engine:
    return postgres.register(cluster, SQLAlchemy("orders", engine_for(postgres.url), is_durable=False)).engine


@pytest.fixture
def replica(others: ReplicatedPostgreSQL, engine_for: Callable[..., Engine]) -> Engine:
    return engine_for(url_of(others.standby))


def test_a_replica_is_refused_after_a_commit(
    cluster: coordlib.Cluster, postgres: Postgres, primary: Engine, replica: Engine
) -> None:
    with pytest.raises(TransactionAborted, match=ADVICE), cluster.transaction():
        run(primary, WRITE)
        with coordlib.independent():
            run(replica)
        with pytest.raises(TransactionRefused, match=ADVICE):
            run(replica)
    assert postgres.rows() == []


@pytest.mark.parametrize("db", ["postgres", "maria", "mysql"], indirect=True)
def test_a_second_engine_for_the_same_database_is_refused_after_a_commit(
    cluster: coordlib.Cluster, db: AnyDatabase, engine_for: Any
) -> None:
    writer, reader = (engine_for(db.url, **db.engine_options) for _ in range(2))
    db.register(cluster, SQLAlchemy("orders", writer, is_durable=False))
    with pytest.raises(TransactionAborted, match=ADVICE), cluster.transaction():
        run(reader)
        run(writer, WRITE)
        with pytest.raises(TransactionRefused, match=ADVICE):
            run(reader)
    assert db.rows() == []


def test_a_job_cannot_read_the_replica_either(cluster: coordlib.Cluster, primary: Engine, replica: Engine) -> None:
    with pytest.raises(TransactionRefused, match="thread pool"), ThreadPoolExecutor() as pool, cluster.transaction():
        run(primary, WRITE)
        pool.submit(run, replica).result()


def test_a_replica_is_readable_until_a_write_has_been_committed(
    cluster: coordlib.Cluster, postgres: Postgres, primary: Engine, replica: Engine
) -> None:
    with cluster.transaction():
        run(primary, "SELECT pg_postmaster_start_time()")  # an unfamiliar function, which may write
        run(replica)
    with cluster.transaction(), primary.connect() as opened:
        opened.execute(text(WRITE))
        opened.rollback()
        run(replica)
        opened.execute(text(WRITE))
        run(replica)
        opened.commit()
    assert postgres.rows() == ["a"]


def test_shards_and_other_databases_stay_readable_and_are_asked_once(
    cluster: coordlib.Cluster, primary: Engine, others: ReplicatedPostgreSQL, engine_for: Any
) -> None:
    shard = engine_for(url_of(others.primary))
    event.listen(shard, "connect", lambda driver, _: sql(driver, "SET log_statement = 'all'; COMMIT"))
    with cluster.transaction():
        run(primary, WRITE)
        run(engine_for(url_of(others.standby, "template1")))
        run(engine_for("sqlite://"))
        run(engine_for(primary.url, connect_args={"options": "-c search_path=information_schema"}))
        run(shard, "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        run(shard.execution_options(postgresql_readonly=True))
        run(shard)
    assert (others.primary.directory / "server.log").read_text().count("pg_is_in_recovery") == 1


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_an_asynchronous_replica_is_refused(postgres: Postgres, others: ReplicatedPostgreSQL, driver: str) -> None:
    async def write_and_read() -> None:
        primary = create_async_engine(url_of(postgres.server, driver=driver))
        replica = create_async_engine(url_of(others.standby, driver=driver))
        try:
            async with coordlib.AsyncCluster.local() as cluster:
                postgres.stack.callback(cluster.resource(AsyncSQLAlchemy("orders", primary, is_durable=False)).close)
                async with cluster.transaction():
                    for engine, statement in ((primary, WRITE), (replica, "SELECT 1")):
                        async with engine.begin() as opened:
                            await opened.execute(text(statement))
        finally:
            await primary.dispose()
            await replica.dispose()

    with pytest.raises(TransactionRefused, match=ADVICE):
        asyncio.run(write_and_read())


@pytest.mark.parametrize("db", ["maria", "mysql"], indirect=True)
def test_on_mysql_a_server_counts_as_a_replica_if_it_is_read_only(
    cluster: coordlib.Cluster, db: Maria, engine_for: Any
) -> None:
    primary = engine_for(db.url, **db.engine_options)
    db.register(cluster, SQLAlchemy("orders", primary, is_durable=False))
    with running(MariaDBServer) as other:
        url = f"mariadb+pymysql://root@/shop?unix_socket={other.socket}&ssl_disabled=true"
        run(engine_for(url.replace("/shop", "/")), "CREATE DATABASE shop")
        with cluster.transaction():
            run(primary, WRITE)
            run(engine_for(url))
        run(engine_for(url), "SET GLOBAL read_only = ON")
        with pytest.raises(TransactionRefused, match=ADVICE), cluster.transaction():
            run(primary, "DELETE FROM item")
            run(engine_for(url))


def test_a_set_can_precede_the_choice_of_an_isolation_level_but_cannot_hide_a_read(
    cluster: coordlib.Cluster, primary: Engine, replica: Engine
) -> None:
    with pytest.raises(TransactionRefused, match=ADVICE), cluster.transaction(), replica.connect() as opened:
        run(primary, WRITE)
        with suppress(TransactionRefused):
            opened.execute(text("SET LOCAL statement_timeout = 9000"))
        opened.execute(text("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"))
        opened.execute(text("SET LOCAL statement_timeout = 9000; SELECT 1"))


@pytest.mark.parametrize("db", ["maria"], indirect=True)
def test_a_server_that_only_speaks_the_protocol_of_mysql_stays_readable(
    cluster: coordlib.Cluster, primary: Engine, db: Maria, engine_for: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(outside._SELECT_DATABASE, Dialect.MARIADB, "SELECT @@unknown_to_this_server")
    with cluster.transaction():
        run(primary, WRITE)
        run(engine_for(db.url, **db.engine_options))


# -- Django

only_postgresql = pytest.mark.parametrize("database", ["postgresql"], indirect=True)


@pytest.fixture
def router(register: Callable[..., Django], others: ReplicatedPostgreSQL) -> Iterator[None]:
    register()
    connections.settings["replica"] = connections.settings["default"] | {"HOST": str(others.standby.directory)}
    yield
    connections["replica"].close()
    del connections["replica"]


def write() -> None:
    sql(connection, "INSERT INTO django_row VALUES ('a')")


def read() -> None:
    sql(connections["replica"], "SELECT 1")


def write_in_a_function() -> None:
    sql(connection, "DO $$BEGIN INSERT INTO django_row VALUES ('a'); END$$")


@only_postgresql
@pytest.mark.usefixtures("router")
@pytest.mark.parametrize("how", ["autocommit", "atomic", "no savepoint", "transactional", "function"])
def test_a_django_callee_cannot_read_a_replica_after_a_commit(cluster: coordlib.Cluster, how: str) -> None:
    def view(_: object) -> None:
        commits[how]()
        with atomic(savepoint=False):
            read()

    commits: dict[str, Callable[[], object]] = {
        "autocommit": write,
        "atomic": atomic(write),
        "no savepoint": atomic(savepoint=False)(write),
        "transactional": cluster.transactional(write),
        "function": write_in_a_function,
    }
    with pytest.raises(TransactionAborted, match=ADVICE), cluster.transaction():
        services.call(cluster, view)


@pytest.mark.usefixtures("router")
def test_a_django_callee_cannot_read_a_second_alias_of_its_database_after_a_commit(cluster: coordlib.Cluster) -> None:
    connections.settings["replica"] = connections.settings["default"]
    with pytest.raises(TransactionAborted, match=ADVICE), cluster.transaction():
        services.call(cluster, lambda _: (write(), read()))


@only_postgresql
@pytest.mark.usefixtures("router")
def test_a_django_callee_can_read_a_replica_while_its_own_transaction_is_open(cluster: coordlib.Cluster) -> None:
    def view(_: object) -> None:
        with suppress(KeyError), atomic():
            write()
            read()
            raise KeyError
        read()
        with cluster.transaction():
            atomic(write)()
            read()

    def lookup(_: object) -> None:
        sql(connection, "SELECT pg_postmaster_start_time()")  # an unfamiliar function, which may write
        read()

    for handler in (view, lookup):
        with cluster.transaction():
            services.call(cluster, handler)
    assert sql(connection, "SELECT name FROM django_row") == [("a",)]


@only_postgresql
@pytest.mark.usefixtures("router")
def test_a_django_initiator_can_read_a_replica_as_in_an_atomic_block(cluster: coordlib.Cluster) -> None:
    with cluster.transaction():
        atomic(write)()
        read()
    assert sql(connection, "SELECT name FROM django_row") == [("a",)]
