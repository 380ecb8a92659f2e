"""A lock's next holder sees the rows of a transaction with one database, even if its COMMIT outlasts the lock."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, contextmanager, suppress
from functools import partial
from typing import Any

import psycopg
import pytest
from django.db import connections
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine

import coordlib
from coordlib.databases import AsyncSQLAlchemy, Django, SQLAlchemy
from coordlib.databases.mariadb.branch import MariaDBBranch
from coordlib.databases.postgresql import branch as postgresql_branch
from coordlib.operations.pool import start_thread
from coordlib.testing.databases import PostgreSQLServer
from tests.support.database_servers import running
from tests.support.databases import Maria, Postgres, sql
from tests.support.engines import Application, save
from tests.support.pgbouncer import PgBouncer
from tests.support.programs import until
from tests.support.resources import Store

SELL = "INSERT INTO item SELECT '{}' WHERE NOT EXISTS (SELECT * FROM item)"
SERIALIZABLE = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"
ADAPTERS = ["psycopg", "sqlalchemy+psycopg", "sqlalchemy+psycopg2", "django"]
ASYNC_ADAPTERS = ["async", "async+psycopg", "async+asyncpg"]

# The steps of a transaction, in order. Anything that `Shop.run` does not know is an SQL statement.
PLACES = {
    "around": ["lock", "begin"],
    "first": ["begin", "lock"],
    "after enlisting": ["begin", "enlist", "lock"],
    "after a query": ["begin", "SELECT 1", "lock"],
}

on_postgresql = pytest.mark.parametrize("database", ["postgresql"], indirect=True)


@pytest.fixture(scope="module")
def postgresql_server() -> Iterator[PostgreSQLServer]:
    """A server that cannot prepare, and whose lock table has room for only a few hundred locks."""
    settings = {"max_prepared_transactions": 0, "max_locks_per_transaction": 10, "max_connections": 20}
    with running(lambda: PostgreSQLServer(fsync="off", **settings)) as server:
        yield server


class Gate:
    """A deferred trigger that holds up the COMMIT of the row "first", as a slow network would."""

    def __init__(self, postgres: Postgres) -> None:
        self._observer = postgres.observer
        self._observer.execute(
            "CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN "
            "IF current_query() LIKE 'COMMIT%' THEN PERFORM pg_advisory_xact_lock_shared(1); END IF; "
            "RETURN NULL; END $$; "
            "CREATE CONSTRAINT TRIGGER gate AFTER INSERT ON item INITIALLY DEFERRED "
            "FOR EACH ROW WHEN (NEW.name = 'first') EXECUTE FUNCTION gate(); SELECT pg_advisory_lock(1)"
        )

    @property
    def waiting(self) -> int:
        """The number of sessions that wait for the gate or for any other advisory lock."""
        return len(
            self._observer.execute("SELECT FROM pg_locks WHERE locktype = 'advisory' AND NOT granted").fetchall()
        )

    def open(self) -> None:
        self._observer.execute("SELECT pg_advisory_unlock_all()")

    def close(self) -> None:
        self.open()
        self._observer.execute("DROP FUNCTION gate CASCADE")


@pytest.fixture
def gate(postgres: Postgres) -> Iterator[Gate]:
    with closing(Gate(postgres)) as gate:
        yield gate


class Shop:
    """Runs transactions in the background, each from a list of steps."""

    def __init__(self, cluster: coordlib.Cluster, resource: Any) -> None:
        self.cluster = cluster
        self.resource = resource

    def start(self, *steps: Any, timeout: float = 60) -> Future[None]:
        return start_thread(partial(self.run, *steps, timeout=timeout), "seller")

    def run(self, *steps: Any, timeout: float = 60) -> None:
        with ExitStack() as stack:
            if isinstance(self.resource, Django):
                stack.callback(connections.close_all)
            for step in steps:
                if step == "lock":
                    stack.enter_context(self.cluster.lock("seat"))
                elif step == "begin":
                    stack.enter_context(self.cluster.transaction(timeout=timeout))
                elif step == "enlist":
                    self._enlist()
                elif isinstance(step, str):
                    self.execute(step)
                elif callable(step) and not hasattr(step, "__enter__"):
                    step()
                else:
                    stack.enter_context(step)

    def _enlist(self) -> Any:
        if isinstance(self.resource, Django):
            return connections["default"].cursor()
        transaction = self.cluster.current_transaction()
        assert transaction is not None
        return transaction.enlist(self.resource)

    def execute(self, statement: str) -> None:
        self._enlist().execute(text(statement) if isinstance(self.resource, SQLAlchemy) else statement)

    def break_lock(self) -> None:
        assert self.cluster.lock("seat").break_()


def open_shop(adapter: str, cluster: coordlib.Cluster, postgres: Postgres, register: Callable[..., Django]) -> Shop:
    if adapter == "django":
        return Shop(cluster, register())
    if adapter == "psycopg":
        return Shop(cluster, postgres.register(cluster, postgres.make()))
    engine = create_engine(postgres.url.replace("psycopg", adapter.partition("+")[2]))
    postgres.stack.callback(engine.dispose)
    return Shop(cluster, postgres.register(cluster, SQLAlchemy("orders", engine, is_durable=False)))


@pytest.fixture
def shop(cluster: coordlib.Cluster, postgres: Postgres) -> Shop:
    return Shop(cluster, postgres.register(cluster, postgres.make()))


@contextmanager
def late_commit(shop: Shop, gate: Gate, *steps: Any) -> Iterator[None]:
    """Run the block while a holder that has lost its lock is still committing the row "first"."""
    first = shop.start(*(steps or ["begin", "lock", SELL.format("first")]))
    until(lambda: gate.waiting or first.done())
    shop.break_lock()
    try:
        yield
    finally:
        gate.open()
        with suppress(coordlib.LockLost):
            first.result(60)


def sell_second(shop: Shop, gate: Gate, *steps: Any) -> None:
    second = shop.start(*steps)
    until(lambda: gate.waiting == 2 or second.done())
    gate.open()
    second.result(60)


# -- PostgreSQL: the next holder waits


@on_postgresql
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("adapter", ADAPTERS)
def test_the_next_holder_sees_a_late_commit(
    cluster: coordlib.Cluster, postgres: Postgres, register: Callable[..., Django], gate: Gate, adapter: str, place: str
) -> None:
    shop = open_shop(adapter, cluster, postgres, register)
    with late_commit(shop, gate, *PLACES[place], SELL.format("first")):
        sell_second(shop, gate, *PLACES[place], SELL.format("second"))
    assert postgres.rows() == ["first"]


@asynccontextmanager
async def async_shop(adapter: str, postgres: Postgres) -> AsyncIterator[tuple[coordlib.AsyncCluster, Any]]:
    driver = adapter.partition("+")[2]
    engine = create_async_engine(postgres.url.replace("psycopg", driver or "psycopg"))
    resource = AsyncSQLAlchemy("orders", engine, is_durable=False) if driver else postgres.make()
    with closing(resource):
        async with coordlib.AsyncCluster.local() as cluster:
            yield cluster, cluster.resource(resource)
    await engine.dispose()


@pytest.mark.parametrize("place", [*PLACES, "after SET TRANSACTION"])
@pytest.mark.parametrize("adapter", ASYNC_ADAPTERS)
def test_the_next_task_sees_a_late_commit(postgres: Postgres, gate: Gate, adapter: str, place: str) -> None:
    async def sell(cluster: coordlib.AsyncCluster, resource: Any, name: str) -> None:
        with suppress(coordlib.LockLost):
            async with AsyncExitStack() as stack:
                for step in *PLACES.get(place, ["begin", SERIALIZABLE, "lock"]), SELL.format(name):
                    if step == "lock":
                        await stack.enter_async_context(cluster.lock("seat"))
                    elif step == "begin":
                        tx = await stack.enter_async_context(cluster.transaction())
                    else:
                        connection = await tx.enlist(resource)
                        if step != "enlist":
                            await connection.execute(step if adapter == "async" else text(step))

    async def main() -> None:
        async with async_shop(adapter, postgres) as (cluster, resource):
            first = asyncio.create_task(sell(cluster, resource, "first"))
            await asyncio.to_thread(until, lambda: gate.waiting or first.done())
            await cluster.lock("seat").break_()
            second = asyncio.create_task(sell(cluster, resource, "second"))
            await asyncio.to_thread(until, lambda: gate.waiting == 2 or second.done())
            gate.open()
            await asyncio.gather(first, second)

    asyncio.run(main())
    assert postgres.rows() == ["first"]


@on_postgresql
@pytest.mark.parametrize("position", [0, 1, 2, 3])
@pytest.mark.parametrize("adapter", ADAPTERS)
def test_the_wait_takes_no_snapshot_and_leaves_room_for_set_transaction(
    cluster: coordlib.Cluster,
    postgres: Postgres,
    register: Callable[..., Django],
    gate: Gate,
    adapter: str,
    position: int,
) -> None:
    shop = open_shop(adapter, cluster, postgres, register)
    steps = ["begin", "enlist", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", SELL.format("second")]
    steps.insert(position, "lock")
    with late_commit(shop, gate):
        sell_second(shop, gate, *steps)
    assert postgres.rows() == ["first"]


def test_the_options_of_a_connection_survive_the_wait(shop: Shop, postgres: Postgres) -> None:
    with postgres.connect() as connection:
        connection.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        connection.read_only = True
        with shop.cluster.lock("seat"), shop.cluster.transaction() as tx:
            tx.enlist(shop.resource, using=connection)
            assert sql(connection, "SHOW transaction_isolation") == [("serializable",)]
            assert sql(connection, "SHOW transaction_read_only") == [("on",)]


def test_a_next_holder_with_several_databases_waits_too(shop: Shop, postgres: Postgres, gate: Gate) -> None:
    store = shop.cluster.resource(Store("other"))

    def enlist_store() -> None:
        Shop(shop.cluster, store)._enlist().append("a")

    with late_commit(shop, gate):
        sell_second(shop, gate, "begin", "lock", enlist_store, SELL.format("second"))
    assert (postgres.rows(), store.rows) == (["first"], ["a"])


def test_a_rollback_to_a_savepoint_from_before_the_lock_changes_nothing(
    shop: Shop, postgres: Postgres, gate: Gate
) -> None:
    with late_commit(shop, gate, "begin", "SAVEPOINT a", "lock", "ROLLBACK TO a", SELL.format("first")):
        sell_second(shop, gate, "begin", "lock", SELL.format("second"))
    assert postgres.rows() == ["first"]


def test_decorated_functions_are_covered(shop: Shop, postgres: Postgres, gate: Gate) -> None:
    @shop.cluster.locked("seat")
    @shop.cluster.transactional
    def sell(name: str) -> None:
        shop.execute(SELL.format(name))

    with late_commit(shop, gate, partial(sell, "first")):
        sell_second(shop, gate, partial(sell, "second"))
    assert postgres.rows() == ["first"]


@pytest.mark.parametrize("sides", [("write", "read"), ("read", "write")])
def test_readers_and_writers_wait_for_each_other(
    shop: Shop, postgres: Postgres, gate: Gate, sides: tuple[str, str]
) -> None:
    first, second = (getattr(shop.cluster.rwlock("seat"), side)() for side in sides)
    with late_commit(shop, gate, "begin", first, SELL.format("first")):
        sell_second(shop, gate, "begin", second, SELL.format("second"))
    assert postgres.rows() == ["first"]


@pytest.mark.parametrize("place", PLACES)
def test_it_works_behind_pgbouncer(cluster: coordlib.Cluster, postgres: Postgres, gate: Gate, place: str) -> None:
    pooler = postgres.stack.enter_context(running(partial(PgBouncer, postgres.server, size=2)))
    shop = Shop(cluster, postgres.register(cluster, postgres.make(host=str(pooler.directory))))
    with late_commit(shop, gate):
        sell_second(shop, gate, *PLACES[place], SELL.format("second"))
    assert postgres.rows() == ["first"]


def test_more_locks_than_fit_into_the_lock_table_are_covered(shop: Shop, postgres: Postgres, gate: Gate) -> None:
    def many_locks(prefix: str) -> list[coordlib.Lock]:
        return [shop.cluster.multilock([f"{prefix}-{group}-{number}" for number in range(50)]) for group in range(60)]

    with late_commit(shop, gate, "begin", "lock", *many_locks("a"), SELL.format("first")):
        sell_second(shop, gate, *many_locks("b"), "begin", "lock", SELL.format("second"))
    assert postgres.rows() == ["first"]


@on_postgresql
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("adapter", ADAPTERS)
def test_the_wait_ends_at_the_timeout(
    cluster: coordlib.Cluster, postgres: Postgres, register: Callable[..., Django], gate: Gate, adapter: str, place: str
) -> None:
    shop = open_shop(adapter, cluster, postgres, register)
    with late_commit(shop, gate):
        with pytest.raises(coordlib.TransactionAborted, match="earlier holder of lock 'seat'") as caught:
            shop.run(*PLACES[place], SELL.format("second"), timeout=1.5)
        assert caught.value.reason == "deadline"
    assert postgres.rows() == ["first"]


def test_a_lock_that_is_lost_just_before_its_claim_stops_the_commit(
    shop: Shop, postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    claim_sql = postgresql_branch.claim_sql

    def lose_and_claim(*arguments: Any) -> str:
        start_thread(shop.break_lock, "operator").result(60)
        return claim_sql(*arguments)

    monkeypatch.setattr(postgresql_branch, "claim_sql", lose_and_claim)
    with pytest.raises(coordlib.TransactionAborted) as caught:
        shop.run("begin", "lock", SELL.format("first"))
    assert (caught.value.reason, postgres.rows()) == ("lock-lost", [])


# -- PostgreSQL: nothing else waits or fails


@pytest.mark.parametrize("kind", ["readers", "permits", "another name", "another cluster"])
def test_a_slow_commit_does_not_delay_unrelated_holders(shop: Shop, postgres: Postgres, gate: Gate, kind: str) -> None:
    cluster = shop.cluster
    other_shop = shop
    if kind == "another cluster":
        other = postgres.stack.enter_context(coordlib.local())
        other_shop = Shop(other, postgres.register(other, postgres.make()))
    mine, theirs = {
        "readers": (cluster.rwlock("seat").read(), cluster.rwlock("seat").read()),
        "permits": (cluster.semaphore("seat", 2), cluster.semaphore("seat", 2)),
        "another name": ("lock", cluster.lock("aisle")),
        "another cluster": ("lock", "lock"),
    }[kind]
    first = shop.start("begin", mine, SELL.format("first"))
    until(lambda: gate.waiting)
    other_shop.run("begin", theirs, "INSERT INTO item VALUES ('other')")
    gate.open()
    first.result(60)


def test_one_holders_transactions_do_not_wait_for_each_other(shop: Shop, postgres: Postgres, gate: Gate) -> None:
    async def main() -> None:
        slow = asyncio.create_task(asyncio.to_thread(shop.run, "begin", SELL.format("first")))
        await asyncio.to_thread(until, lambda: gate.waiting)
        inner = shop.cluster.transaction(propagation="requires_new")
        steps = ["begin", "INSERT INTO item VALUES ('outer')", inner, "INSERT INTO item VALUES ('inner')"]
        await asyncio.to_thread(shop.run, *steps)
        gate.open()
        await slow

    with shop.cluster.lock("seat"):
        asyncio.run(main())
    assert postgres.rows() == ["first", "inner", "outer"]


@pytest.mark.parametrize(
    "statement", ["NOTIFY sold", "CREATE TEMP TABLE scratch (a int) ON COMMIT DROP", "SELECT pg_advisory_xact_lock(7)"]
)
def test_what_cannot_be_prepared_commits_under_a_lock(shop: Shop, postgres: Postgres, statement: str) -> None:
    shop.run("begin", "lock", statement, SELL.format("a"))
    assert postgres.rows() == ["a"]
    assert sql(postgres.observer, "SELECT 1 FROM pg_locks WHERE locktype = 'advisory'") == []


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("also_revoked", ["", "; REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC"])
def test_a_role_without_advisory_locks_commits(shop: Shop, postgres: Postgres, place: str, also_revoked: str) -> None:
    functions = "FUNCTION pg_advisory_xact_lock(int8), pg_advisory_xact_lock_shared(int8)"
    postgres.observer.execute(f"REVOKE ALL ON {functions} FROM PUBLIC{also_revoked}")
    postgres.observer.execute("CREATE ROLE clerk; GRANT ALL ON item TO clerk")
    try:
        clerks = Shop(shop.cluster, postgres.register(shop.cluster, postgres.make("till", options="-c role=clerk")))
        clerks.run(*PLACES[place], SELL.format("a"))
    finally:
        postgres.observer.execute(f"GRANT ALL ON {functions} TO PUBLIC; GRANT USAGE ON LANGUAGE plpgsql TO PUBLIC")
        postgres.observer.execute("DROP OWNED BY clerk; DROP ROLE clerk")
    assert postgres.rows() == ["a"]


def test_a_role_that_alone_may_use_advisory_locks_is_covered(
    cluster: coordlib.Cluster, postgres: Postgres, gate: Gate
) -> None:
    postgres.observer.execute("REVOKE ALL ON FUNCTION pg_advisory_xact_lock(int8) FROM PUBLIC")
    try:
        shop = Shop(cluster, postgres.register(cluster, postgres.make()))
        with late_commit(shop, gate):
            sell_second(shop, gate, "begin", "lock", SELL.format("second"))
    finally:
        postgres.observer.execute("GRANT ALL ON FUNCTION pg_advisory_xact_lock(int8) TO PUBLIC")
    assert postgres.rows() == ["first"]


# -- services


def host_till(shop: Shop) -> Any:
    @shop.cluster.participant("till")
    class Till:
        def execute(self, statement: str) -> None:
            shop.execute(statement)

        def execute_locked(self, statement: str) -> None:
            with shop.cluster.lock("seat"):
                shop.execute(statement)

    shop.cluster.host_services()
    return shop.cluster.service("till")


@pytest.mark.parametrize("holder", ["service", "caller", "caller, after a call"])
def test_a_service_that_commits_in_one_phase_is_covered(
    shop: Shop, postgres: Postgres, gate: Gate, holder: str
) -> None:
    till = host_till(shop)

    def steps(name: str) -> list[Any]:
        if holder == "service":
            return ["begin", lambda: till.execute_locked(SELL.format(name))]
        earlier = [] if holder == "caller" else [lambda: till.execute("SELECT 1")]
        return ["begin", *earlier, "lock", lambda: till.execute(SELL.format(name))]

    with late_commit(shop, gate, *steps("first")):
        sell_second(shop, gate, *steps("second"))
    assert postgres.rows() == ["first"]


# -- MariaDB and MySQL


@pytest.fixture(params=["maria", "mysql"])
def mysql_family(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue(request.param)


@pytest.mark.parametrize("through", ["session", "service"])
def test_on_mysql_the_lock_stays_taken_until_the_commit_has_finished(
    cluster: coordlib.Cluster, mysql_family: Maria, monkeypatch: pytest.MonkeyPatch, through: str
) -> None:
    app = Application(cluster, mysql_family, "")
    commit = MariaDBBranch.commit
    grants = []

    def take_over() -> None:
        with suppress(coordlib.CommitTimeout):
            cluster.lock("seat").break_(timeout=0.5)
        grants.append(cluster.lock("seat").acquire(blocking=False))

    def commit_late(branch: MariaDBBranch) -> None:
        start_thread(take_over, "rival").result(60)
        commit(branch)

    monkeypatch.setattr(MariaDBBranch, "commit", commit_late)
    shop = Shop(cluster, app.resource)
    execute = shop.execute if through == "session" else host_till(shop).execute
    shop.run("begin", "lock", lambda: execute("INSERT INTO item VALUES ('a')"))
    assert (grants, mysql_family.rows()) == ([None], ["a"])


def test_on_mysql_only_a_write_under_a_lock_prepares(cluster: coordlib.Cluster, mysql_family: Maria) -> None:
    app = Application(cluster, mysql_family, "")
    with cluster.transaction(), cluster.lock("seat"):
        app.session().execute(text("SELECT * FROM item"))
    with cluster.transaction(), cluster.semaphore("pool", 2), cluster.lock("file", protects_rows=False):
        save(app.session(), "a")
    assert cluster.stats()["transactions_here"]["counters"]["one_phase"] == 2


@pytest.mark.parametrize("table", ["TEMPORARY TABLE scratch (a INT)", "TABLE scratch (a INT) ENGINE=MyISAM"])
@pytest.mark.parametrize("is_read_only", [False, True])
def test_on_mysql_a_lock_does_not_change_what_commits(
    cluster: coordlib.Cluster, mysql_family: Maria, table: str, is_read_only: bool
) -> None:
    resource = mysql_family.register(cluster, mysql_family.make())

    def commits(*locks: coordlib.Lock) -> bool:
        with mysql_family.connect(autocommit=True) as connection:
            sql(connection, f"CREATE {table}")
            if is_read_only:
                sql(connection, "SET SESSION TRANSACTION READ ONLY")
            try:
                with ExitStack() as stack:
                    for lock in locks:
                        stack.enter_context(lock)
                    stack.enter_context(cluster.transaction()).enlist(resource, using=connection)
                    sql(connection, "INSERT INTO scratch VALUES (1)")
            except mysql_family.driver.Error, coordlib.TransactionAborted:
                return False
            finally:
                sql(mysql_family.observer, "DROP TABLE IF EXISTS scratch")
        return True

    assert commits(cluster.lock("seat")) == commits()
