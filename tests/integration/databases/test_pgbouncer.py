"""Transactions behind a real PgBouncer in transaction mode, and the option `finish_via`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack, closing
from functools import partial
from typing import Any
from uuid import uuid4

import psycopg
import pytest
from django.db import connections
from sqlalchemy import create_engine, event, text
from sqlalchemy.ext.asyncio import create_async_engine

import coordlib
from coordlib.databases import AsyncSQLAlchemy, Django, PostgreSQL, SQLAlchemy
from coordlib.operations.pool import start_thread
from coordlib.testing.databases import PostgreSQLServer
from coordlib.txn.branches import Finish, PreparedBranch
from tests.support.database_servers import running
from tests.support.databases import Postgres, branch_arguments, sql
from tests.support.pgbouncer import PgBouncer
from tests.support.postgresql_adapters import ADAPTERS, transactions_through
from tests.support.programs import until
from tests.support.replication import ReplicatedPostgreSQL

SECOND_POOL = {"dbname": "finish"}
SAME_POOL = {"dbname": "postgres"}
WRITE = "INSERT INTO item VALUES ('a')"

OpenResource = Callable[..., PostgreSQL]


@pytest.fixture
def pooler(postgres: Postgres, postgresql_server: PostgreSQLServer) -> PgBouncer:
    return postgres.stack.enter_context(running(partial(PgBouncer, postgresql_server)))


@pytest.fixture
def open_pooled(postgres: Postgres, pooler: PgBouncer) -> OpenResource:
    """A function that opens a resource behind the pooler, without a cluster whose recovery could interfere."""
    return partial(postgres.open, host=str(pooler.directory))


@pytest.fixture(params=["another database", "another server", "a standby"])
def misdirect(
    request: pytest.FixtureRequest, pooler: PgBouncer, postgresql_server: PostgreSQLServer, others: ReplicatedPostgreSQL
) -> Callable[[], None]:
    """A function that sends the second pool to the wrong place."""
    if request.param == "another database":
        return partial(pooler.redirect, "finish", postgresql_server, "template1")
    return partial(pooler.redirect, "finish", others.standby if request.param == "a standby" else others.primary)


def queue_rival(pooler: PgBouncer) -> Future[None]:
    """Start a request that takes the pool's only connection as soon as it is free, and then waits for the row."""
    connection = psycopg.connect(pooler.dsn(), autocommit=True, application_name="rival")

    def write() -> None:
        with connection:
            connection.execute(f"{WRITE} ON CONFLICT (name) DO UPDATE SET name = 'updated'")

    rival = start_thread(write, "rival")
    until(lambda: pooler.is_waiting("rival"))
    return rival


def events_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [vars(record)["event"] for record in caplog.records if record.name == "coordlib"]


# -- a full pool


@pytest.mark.parametrize("kind", ["conninfo", "connect", "psycopg", "psycopg2", "creator"])
def test_a_transaction_commits_while_requests_for_its_row_fill_the_pool(
    cluster: coordlib.Cluster, postgres: Postgres, pooler: PgBouncer, kind: str
) -> None:
    connect = partial(psycopg.connect, pooler.dsn())
    in_full = psycopg.conninfo.conninfo_to_dict(pooler.dsn("finish"))
    resource: Any
    if kind == "conninfo":
        resource = PostgreSQL("orders", pooler.dsn(), is_durable=False, finish_via=SECOND_POOL)
    elif kind == "connect":
        resource = PostgreSQL("orders", connect=connect, is_durable=False, finish_via=in_full)
    elif kind == "creator":
        engine = create_engine("postgresql+psycopg://", creator=connect)
        resource = SQLAlchemy("orders", engine, is_durable=False, finish_via=in_full)
    else:
        engine = create_engine(f"postgresql+{kind}://coordlib@/postgres?host={pooler.directory}")
        resource = SQLAlchemy("orders", engine, is_durable=False, finish_via=SECOND_POOL)
    if isinstance(resource, SQLAlchemy):
        postgres.stack.callback(resource.engine.dispose)
    orders: Any = postgres.register(cluster, resource)
    with cluster.transaction() as tx:
        cluster.map("m")["k"] = 1
        tx.enlist(orders).execute(text(WRITE) if isinstance(resource, SQLAlchemy) else WRITE)
        rival = queue_rival(pooler)
    rival.result(20)
    assert postgres.rows() == ["updated"]


@pytest.mark.parametrize("kind", ["conninfo", "psycopg", "asyncpg"])
def test_an_asynchronous_transaction_commits_while_the_pool_is_full(
    postgres: Postgres, pooler: PgBouncer, kind: str
) -> None:
    async def order(resource: Any, statement: object) -> None:
        with closing(resource):
            async with coordlib.AsyncCluster.local() as cluster:
                cluster.resource(resource)
                async with cluster.transaction() as tx:
                    await cluster.map("m").put("k", 1)
                    await (await tx.enlist(resource)).execute(statement)
                    rival = queue_rival(pooler)
                rival.result(20)

    async def order_with_engine() -> None:
        without_caches = {
            "statement_cache_size": 0,
            "prepared_statement_cache_size": 0,
            "prepared_statement_name_func": lambda: f"s{uuid4().hex}",
        }
        url = f"postgresql+{kind}://coordlib@/postgres?host={pooler.directory}"
        engine = create_async_engine(url, connect_args=without_caches if kind == "asyncpg" else {})
        await order(AsyncSQLAlchemy("orders", engine, is_durable=False, finish_via=SECOND_POOL), text(WRITE))
        await engine.dispose()

    if kind == "conninfo":
        asyncio.run(order(PostgreSQL("orders", pooler.dsn(), is_durable=False, finish_via=SECOND_POOL), WRITE))
    else:
        asyncio.run(order_with_engine())
    assert postgres.rows() == ["updated"]


@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
def test_django_commits_while_the_pool_is_full(
    postgres: Postgres, pooler: PgBouncer, cluster: coordlib.Cluster, register: Callable[..., Django]
) -> None:
    register(HOST=str(pooler.directory), finish_via=SECOND_POOL)
    with cluster.transaction():
        cluster.map("m")["k"] = 1
        sql(connections["default"], WRITE)
        rival = queue_rival(pooler)
    rival.result(20)
    assert postgres.rows() == ["updated"]


@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
def test_the_option_does_not_apply_to_a_test_database_of_django(
    postgres: Postgres, pooler: PgBouncer, cluster: coordlib.Cluster, register: Callable[..., Django]
) -> None:
    register(HOST=str(pooler.directory), TEST={"NAME": "postgres"}, finish_via={"dbname": "template1"})
    with cluster.transaction():
        cluster.map("m")["k"] = 1
        sql(connections["default"], WRITE)
    assert postgres.rows() == ["a"]


@pytest.mark.slow
def test_a_process_that_starts_while_the_pool_is_full_recovers_the_branch(
    postgres: Postgres, pooler: PgBouncer, open_pooled: OpenResource
) -> None:
    branch = postgres.written(resource=open_pooled(finish_via=SECOND_POOL))
    rival = queue_rival(pooler)
    branch.prepare()
    branch.connection.close()
    restarted = open_pooled(finish_via=SECOND_POOL)
    (found,) = restarted.prepared()
    assert not restarted.predates_failover(found.bqual)
    assert restarted.finish(found, False) is Finish.DONE
    rival.result(20)
    assert postgres.rows() == ["a"]


def test_an_earlier_commit_is_proved_while_the_pool_is_full(postgres: Postgres, open_pooled: OpenResource) -> None:
    """The requests that fill the pool may be waiting for a lock that is kept until then."""
    resource = open_pooled(finish_via=SECOND_POOL)
    branch = postgres.written(resource=resource)
    branch.prepare()
    branch.commit()
    holder = postgres.begin(resource)
    assert holder.connection is branch.connection  # finishing on the second pool has not cost the connection
    assert resource.finish(PreparedBranch(branch.gtid, branch.bqual, ""), True) is Finish.ALREADY
    holder.rollback()


# -- without a second pool


@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
@pytest.mark.parametrize("adapter", ADAPTERS)
def test_only_a_transaction_that_must_prepare_is_refused_without_the_option(
    postgres: Postgres, pooler: PgBouncer, cluster: coordlib.Cluster, register: Callable[..., Django], adapter: str
) -> None:
    transact = transactions_through(adapter, pooler.directory, postgres, cluster, register)
    with pytest.raises(coordlib.ConfigError, match="has no finish_via") as caught:
        transact(WRITE, is_two_phase=True)
    assert isinstance(caught.value, coordlib.TransactionRefused)
    assert postgres.rows() == []
    transact("SELECT * FROM item", is_two_phase=True)
    transact(WRITE, is_two_phase=False)
    assert postgres.rows() == ["a"]


def test_a_pool_in_session_mode_can_name_itself(postgres: Postgres, cluster: coordlib.Cluster) -> None:
    pooler = postgres.stack.enter_context(running(partial(PgBouncer, postgres.server, mode="session", size=8)))
    orders = postgres.register(cluster, postgres.make(host=str(pooler.directory), finish_via=SAME_POOL))
    with cluster.transaction() as tx:
        cluster.map("m")["k"] = 1
        tx.enlist(orders).execute(WRITE)
    assert postgres.rows() == ["a"]


# -- a second route that leads to the wrong place


def test_no_branch_begins_until_the_routes_match(
    postgres: Postgres,
    postgresql_server: PostgreSQLServer,
    pooler: PgBouncer,
    open_pooled: OpenResource,
    misdirect: Callable[[], None],
) -> None:
    resource = open_pooled(finish_via=SECOND_POOL)
    misdirect()
    with pytest.raises(coordlib.ConfigError, match="finish_via"):
        postgres.begin(resource)
    pooler.redirect("finish", postgresql_server)
    postgres.begin(resource).rollback()


def test_another_role_is_refused(postgres: Postgres, others: ReplicatedPostgreSQL) -> None:
    resource = postgres.open(host=str(others.address), finish_via={"user": "shop"})
    with pytest.raises(coordlib.ConfigError, match="as 'shop' on the same server"):
        postgres.begin(resource)


@pytest.mark.parametrize("commit", [True, False])
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_branch_that_the_second_route_cannot_find_does_not_count_as_finished(
    postgres: Postgres,
    open_pooled: OpenResource,
    misdirect: Callable[[], None],
    caplog: pytest.LogCaptureFixture,
    is_restarted: bool,
    commit: bool,
) -> None:
    resource = open_pooled(finish_via=SECOND_POOL)
    branch = postgres.written(resource=resource)
    branch.prepare()
    branch.connection.close()
    misdirect()
    if is_restarted:
        resource = open_pooled(finish_via=SECOND_POOL)
    (found,) = resource.prepared()
    assert resource.finish(found, commit) is Finish.DONE
    assert resource.prepared() == []
    assert postgres.rows() == (["a"] if commit else [])
    assert events_in(caplog) == ["transaction.finish-via-failed"]
    with pytest.raises(coordlib.ConfigError, match="finish_via"):
        postgres.begin(resource)


@pytest.mark.slow
def test_a_branch_is_not_finished_on_a_promoted_copy_of_its_server() -> None:
    with ExitStack() as stack:
        servers = ReplicatedPostgreSQL(stack, stack.enter_context(running(lambda: PostgreSQLServer(fsync="off"))))
        primary = stack.enter_context(closing(Postgres(servers.primary)))
        branch = primary.written()
        branch.prepare()
        branch.connection.close()
        servers.add_standby(is_synchronous=False)
        servers.ask("SELECT pg_promote()", servers.standby)
        resource = primary.open(finish_via={"host": str(servers.standby.directory)})
        (found,) = resource.prepared()
        assert resource.finish(found, True) is Finish.DONE
        assert primary.rows() == ["a"]


def test_recovery_notices_that_the_pooler_has_moved_its_connection_to_a_standby(
    pooler: PgBouncer, open_pooled: OpenResource, others: ReplicatedPostgreSQL
) -> None:
    resource = open_pooled()
    assert resource.prepared() == []
    pooler.redirect("postgres", others.standby)
    with pytest.raises(coordlib.ConfigError, match="is a standby"):
        resource.prepared()


def test_a_branch_is_not_finished_on_a_standby_to_which_the_pooler_has_moved(
    pooler: PgBouncer, postgres: Postgres, open_pooled: OpenResource, others: ReplicatedPostgreSQL
) -> None:
    branch = postgres.written()
    branch.prepare()
    resource = open_pooled()
    (found,) = resource.prepared()
    pooler.redirect("postgres", others.standby)
    with pytest.raises(coordlib.ConfigError, match="is a standby"):
        resource.finish(found, True)
    pooler.redirect("postgres", postgres.server)
    assert resource.finish(found, True) is Finish.DONE
    branch.commit()
    assert postgres.rows() == ["a"]


def test_a_listener_that_would_bypass_the_option_is_refused(cluster: coordlib.Cluster, postgres: Postgres) -> None:
    engine = create_engine(postgres.url)
    postgres.stack.callback(engine.dispose)
    event.listen(engine, "do_connect", lambda *_: postgres.connect())
    orders = postgres.register(cluster, SQLAlchemy("orders", engine, is_durable=False, finish_via=SECOND_POOL))
    with pytest.raises(coordlib.ConfigError, match="do_connect"), cluster.transaction() as tx:
        tx.enlist(orders).execute(text(WRITE))


@pytest.mark.parametrize("value", ["password=secret", {}])
def test_the_option_must_be_a_dict_of_parameters(value: Any) -> None:
    with pytest.raises(coordlib.ConfigError, match="must be a dict") as caught:
        PostgreSQL("orders", finish_via=value)
    assert "secret" not in str(caught.value)


def test_the_option_is_refused_for_mysql() -> None:
    with pytest.raises(coordlib.ConfigError, match="only for PostgreSQL"):
        SQLAlchemy("orders", create_engine("mysql+pymysql://"), finish_via=SECOND_POOL)


# -- what else changes behind a pooler


def test_recovery_does_not_switch_to_the_role_of_a_branch(postgres: Postgres, open_pooled: OpenResource) -> None:
    """The role could stay set on a server connection that the pooler then lends to another client."""
    sql(postgres.observer, "CREATE ROLE branch_owner; CREATE ROLE pooled LOGIN IN ROLE branch_owner")
    postgres.stack.callback(sql, postgres.observer, "DROP ROLE pooled, branch_owner")
    branch = postgres.written()
    sql(branch.connection, "SET LOCAL ROLE branch_owner")
    branch.prepare()
    pooled = open_pooled(user="pooled")
    (found,) = pooled.prepared()
    with pytest.raises(psycopg.errors.InsufficientPrivilege, match="finish prepared transaction"):
        pooled.finish(found, True)
    assert postgres.open(user="pooled").finish(found, True) is Finish.DONE
    branch.commit()
    assert postgres.rows() == ["a"]


@pytest.mark.parametrize("is_own_connection", [False, True])
def test_psycopg_prepares_no_statements_unless_it_is_asked_to(
    postgres: Postgres, pooler: PgBouncer, open_pooled: OpenResource, is_own_connection: bool
) -> None:
    """PgBouncer may run each transaction on a different server connection, which lacks the prepared statements."""

    def count_prepared_statements(resource: PostgreSQL, dsn: str) -> Any:
        postgres.begin(resource).rollback()  # so that the next branch gets a connection from the pool
        with psycopg.connect(dsn) as own:
            branch = (
                resource.enlist(own, *branch_arguments(resource)) if is_own_connection else postgres.begin(resource)
            )
            for _ in range(8):
                sql(branch.connection, "SELECT 1 FROM item WHERE name = %s", "a")
            ((count,),) = sql(branch.connection, "SELECT COUNT(*) FROM pg_prepared_statements")
            branch.rollback()
        return count

    assert count_prepared_statements(postgres.open(), postgres.conninfo) == 1
    assert count_prepared_statements(open_pooled(), pooler.dsn()) == 0
    assert count_prepared_statements(open_pooled(prepare_threshold=3), pooler.dsn()) == 1
