"""Tests of coordlib transactions with each supported kind of database resource, using real servers."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
import pymysql
import pytest
from psycopg.conninfo import conninfo_to_dict
from psycopg.rows import dict_row, tuple_row
from pymysql.cursors import Cursor, DictCursor
from sqlalchemy import create_engine, event, text
from sqlalchemy.exc import DBAPIError, IntegrityError, InvalidRequestError
from sqlalchemy.exc import TimeoutError as PoolTimeout
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import coordlib
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.recovery.agent import RecoveryAgent
from coordlib.contrib.web import independent_calls
from coordlib.databases.mariadb.resource import MariaDB
from coordlib.databases.postgresql.psycopg_internals import PsycopgConnection
from coordlib.databases.postgresql.resource import PostgreSQL, PostgreSQLBranch
from coordlib.databases.sqlalchemy.resource import AsyncSQLAlchemy, SQLAlchemy
from coordlib.databases.sqlite import SQLite
from coordlib.errors import ConfigError, ResourceNotTwoPhase, TransactionAborted, UsageError
from coordlib.txn.commit_context import Unfinished
from tests.support.databases import INSERT, AnyDatabase, Maria, Postgres
from tests.support.interruption import Signal

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")


@pytest.fixture
def orders(cluster: coordlib.Cluster, postgres: Postgres) -> PostgreSQL:
    return postgres.register(cluster, postgres.make("orders"))


@pytest.fixture
def bills(cluster: coordlib.Cluster, maria: Maria) -> MariaDB:
    return maria.register(cluster, maria.make("bills"))


def register_engine(cluster: coordlib.Cluster, db: AnyDatabase, name: str = "orm", **options: Any) -> SQLAlchemy:
    engine = create_engine(db.url, **{**db.engine_options, **options})
    db.stack.callback(engine.dispose)
    return db.register(cluster, SQLAlchemy(name, engine, is_durable=False))


def insert(connection: Any, name: str) -> None:
    connection.cursor().execute(INSERT, (name,))


@pytest.mark.slow
def test_only_a_transaction_that_writes_and_has_several_branches_needs_a_log_entry(
    cluster: coordlib.Cluster, orders: PostgreSQL, bills: MariaDB, postgres: Postgres, maria: Maria
) -> None:
    counters = cluster._node.component(Coordinator).context.counters
    stock = cluster.map("stock")
    with cluster.transaction() as tx:
        tx.enlist(orders).execute("SELECT 1").fetchall()
        tx.enlist(bills).cursor().execute("SELECT 1")
    with cluster.transaction() as tx:
        insert(tx.enlist(orders), "a")
    with cluster.transaction() as tx:
        insert(tx.enlist(bills), "b")
    assert (counters.get("log_entries", 0), counters["read_only"], counters["one_phase"]) == (0, 1, 2)
    with cluster.transaction() as tx:
        insert(tx.enlist(orders), "c")
        tx.enlist(bills).cursor().execute("SELECT 1")
    with cluster.transaction() as tx:
        insert(tx.enlist(orders), "d")
        insert(tx.enlist(bills), "d")
        stock["d"] = 1
    assert (counters["log_entries"], counters["two_phase"]) == (2, 2)
    assert (postgres.rows(), maria.rows(), stock["d"]) == (["a", "c", "d"], ["b", "d"], 1)


def test_a_committed_transaction_is_freed_without_the_garbage_collector(
    cluster: coordlib.Cluster, orders: PostgreSQL
) -> None:
    class Note:
        pass

    def commit(name: str) -> weakref.ref[Note]:
        with cluster.transaction() as tx:
            insert(tx.enlist(orders), name)
            cluster.map("stock")[name] = 1
            tx.notes["note"] = Note()
            return weakref.ref(tx.notes["note"])

    gc.disable()
    try:
        note = commit("a")
        commit("b")  # the context refers to its latest transaction
        assert note() is None
    finally:
        gc.enable()


@pytest.mark.parametrize("kind", ["psycopg", "sqlalchemy"])
@pytest.mark.parametrize("writes", [True, False])
def test_one_thread_sends_each_phase_to_all_servers_before_it_waits(
    cluster: coordlib.Cluster, postgres: Postgres, monkeypatch: pytest.MonkeyPatch, kind: str, writes: bool
) -> None:
    steps: list[str] = []
    execute, caller = PsycopgConnection.execute, threading.current_thread()

    def recording_execute(connection: Any, sql: str) -> Any:
        # A new connection is first asked for the server's settings.
        if threading.current_thread() is not caller or "fsync" in sql:
            return (yield from execute(connection, sql))
        steps.append("PREPARE" if "PREPARE TRANSACTION" in sql else sql.split()[0])
        answer = yield from execute(connection, sql)
        steps.append("answer")
        return answer

    resources: list[Any] = [
        register_engine(cluster, postgres, name)
        if kind == "sqlalchemy"
        else postgres.register(cluster, postgres.make(name))
        for name in "ab"
    ]
    monkeypatch.setattr(PsycopgConnection, "execute", recording_execute)
    with cluster.transaction() as tx, independent_calls():
        for resource in resources:
            sql = f"INSERT INTO item VALUES ('{resource.name}')" if writes else "SELECT 1"
            tx.enlist(resource).execute(text(sql) if kind == "sqlalchemy" else sql)
    cluster.close()
    expected = ["BEGIN;", "answer", "BEGIN;", "answer"]
    if kind == "sqlalchemy":
        statement = "SAVEPOINT" if writes else "RELEASE"
        expected += [statement, "answer", statement, "answer"]
    vote = "PREPARE" if writes else "COMMIT"
    if kind == "sqlalchemy" and writes:  # the provisional commit has read the evidence
        expected += [vote, vote, "answer", "answer"]
    else:
        expected += ["SELECT", "SELECT", "answer"]
        if kind == "psycopg" and not writes:  # the search for writes to foreign tables
            expected += ["SELECT", "answer", "SELECT", "answer"]
        expected += [vote, "answer", vote, "answer", "answer"]
    if writes:
        expected += ["COMMIT", "COMMIT", "answer", "answer"]
    assert steps == expected
    assert postgres.rows() == (["a", "b"] if writes else [])


def test_background_cleanup_does_not_share_a_connection_with_the_application(
    cluster: coordlib.Cluster, orders: PostgreSQL, postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    """
    After a commit is interrupted, coordlib attempts a rollback on a background thread.

    coordlib must close the application's connection first, or the rollback could undo the application's next
    transaction.
    """
    commit, caller = PsycopgConnection.commit, threading.current_thread()
    may_roll_back, rollback = threading.Event(), PostgreSQLBranch.rollback

    def interrupted(connection: Any) -> Any:
        yield from commit(connection)
        raise KeyboardInterrupt

    def late(branch: PostgreSQLBranch) -> None:
        if threading.current_thread() is not caller:
            may_roll_back.wait()
        rollback(branch)

    with contextlib.ExitStack() as stack:
        own = stack.enter_context(contextlib.closing(postgres.connect()))
        stack.callback(cluster.close)
        stack.callback(may_roll_back.set)
        monkeypatch.setattr(PsycopgConnection, "commit", interrupted)
        monkeypatch.setattr(PostgreSQLBranch, "rollback", late)
        with pytest.raises(KeyboardInterrupt), cluster.transaction() as tx:
            tx.enlist(orders, using=own).execute("INSERT INTO item VALUES ('a')")
        assert own.closed
    assert postgres.rows() == ["a"]


def test_a_dropped_transaction_shares_no_connection_with_the_application(
    cluster: coordlib.Cluster, orders: PostgreSQL, postgres: Postgres
) -> None:
    with contextlib.closing(postgres.connect()) as own:
        tx = cluster.transaction().begin()
        tx.enlist(orders, using=own).execute("INSERT INTO item VALUES ('a')")
        del tx
        assert own.closed
        with pytest.raises(UsageError, match="without commit"):
            cluster.map("stock").get("a")
    assert postgres.rows() == []


@pytest.mark.slow
def test_a_task_cancelled_while_it_enlists_gets_its_connection_back(maria: Maria) -> None:
    """The branch must be rolled back before the task continues, or the rollback could undo the task's next writes."""

    async def main(own: Any) -> None:
        task, loop, is_cancelled = asyncio.current_task(), asyncio.get_running_loop(), threading.Event()
        assert task is not None

        def cancel() -> None:
            task.cancel()
            is_cancelled.set()

        class Cancelling(MariaDB):
            def enlist(self, *arguments: Any) -> Any:
                branch = super().enlist(*arguments)
                loop.call_soon_threadsafe(cancel)
                is_cancelled.wait()
                return branch

        with contextlib.closing(Cancelling("bills", is_durable=False, **maria.options)) as bills:
            async with coordlib.AsyncCluster.local() as cluster:
                cluster.resource(bills)
                with pytest.raises(asyncio.CancelledError):
                    async with cluster.transaction() as tx:
                        await tx.enlist(bills, using=own)
                task.uncancel()
                insert(own, "a")
                own.commit()

    with maria.connect() as own:
        asyncio.run(main(own))
    assert maria.rows() == ["a"]


@pytest.fixture
def run_cleanup(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], None]]:
    """
    Let the test decide when the background cleanup of an interrupted commit runs.

    Every commit is interrupted after the participants have voted. The cleanup is blocked until the test calls the
    yielded function, which waits for the cleanup to finish.
    """
    may_finish, has_finished, finish = threading.Event(), threading.Event(), RecoveryAgent._finish

    def interrupted(*_: object) -> bytes:
        raise Signal

    def late(coordinator: RecoveryAgent, unfinished: Unfinished) -> None:
        may_finish.wait()
        try:
            finish(coordinator, unfinished)
        finally:
            has_finished.set()

    def run_cleanup() -> None:
        may_finish.set()
        has_finished.wait()

    monkeypatch.setattr("coordlib.txn.commit._decide_body", interrupted)
    monkeypatch.setattr(RecoveryAgent, "_finish", late)
    yield run_cleanup
    may_finish.set()


@pytest.mark.slow
def test_background_cleanup_does_not_share_a_pymysql_connection(
    cluster: coordlib.Cluster, bills: MariaDB, maria: Maria, run_cleanup: Callable[[], None]
) -> None:
    """PyMySQL connections are not thread-safe, so the cleanup thread and the application must never share one."""
    with maria.connect() as own:
        with pytest.raises(Signal), cluster.transaction() as tx:
            insert(tx.enlist(bills, using=own), "a")
            cluster.map("stock")["a"] = 1
        was_open = own.open
        run_cleanup()
    assert not was_open
    assert maria.rows() == []


@pytest.mark.parametrize("kind", ["session", "connection"])
@pytest.mark.parametrize("driver", ["psycopg", "pymysql", "psycopg_async", "asyncpg"])
def test_background_cleanup_does_not_roll_back_the_next_sqlalchemy_transaction(
    driver: str,
    kind: str,
    postgres: Postgres,
    maria: Maria,
    run_cleanup: Callable[[], None],
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The application may reuse its session after an interrupt. A background rollback must not undo the new writes."""
    url = f"{'mariadb' if driver == 'pymysql' else 'postgresql'}+{driver}://"
    arguments: dict[str, Any] = maria.options if driver == "pymysql" else conninfo_to_dict(postgres.conninfo)
    if driver == "asyncpg":
        arguments["database"] = arguments.pop("dbname")
    a, b, c = (text(f"INSERT INTO item VALUES ('{name}')") for name in "abc")

    def in_a_thread() -> None:
        engine = create_engine(url, connect_args=arguments, isolation_level="READ COMMITTED")
        cluster = coordlib.local()
        orm = cluster.resource(SQLAlchemy("orm", engine, is_durable=False))
        with cluster, Session(engine) if kind == "session" else engine.connect() as own:
            with pytest.raises(Signal), cluster.transaction(), own.begin():
                own.execute(a)
                cluster.map("stock")["a"] = 1
            own.rollback()
            own.execute(b)
            run_cleanup()
            own.execute(c)
            own.commit()
        orm.close()
        engine.dispose()

    async def in_a_task() -> None:
        engine = create_async_engine(url, connect_args=arguments)
        cluster = coordlib.AsyncCluster.local()
        orm = cluster.resource(AsyncSQLAlchemy("orm", engine, is_durable=False))
        async with cluster, AsyncSession(engine) if kind == "session" else engine.connect() as own:
            with pytest.raises(Signal):
                async with cluster.transaction(), own.begin():
                    await own.execute(a)
                    await cluster.map("stock").put("a", 1)
            await own.rollback()
            await own.execute(b)
            await asyncio.to_thread(run_cleanup)
            await own.execute(c)
            await own.commit()
        orm.close()
        await engine.dispose()

    if "async" in driver:
        asyncio.run(in_a_task())
    else:
        in_a_thread()
    assert (maria.rows() if driver == "pymysql" else postgres.rows()) == ["b", "c"]
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


def test_an_async_block_that_never_exits_closes_the_applications_connection(postgres: Postgres) -> None:
    """
    If an interrupt skips `__aexit__`, the rollback runs in the background.

    The connection is closed so that the application cannot use it during that rollback.
    """

    async def work() -> None:
        async with (
            await psycopg.AsyncConnection.connect(postgres.conninfo) as own,
            coordlib.AsyncCluster.local() as cluster,
        ):
            orders = cluster.resource(postgres.make("orders"))
            tx, has_ended = cluster.transaction(), asyncio.Event()
            await tx.__aenter__()
            await tx.enlist(orders, using=own)
            tx.on_abort(partial(asyncio.get_running_loop().call_soon_threadsafe, has_ended.set))
            del tx
            was_closed = own.closed
            await has_ended.wait()
        orders.close()
        assert was_closed

    asyncio.run(work())


def test_an_async_service_enlists_databases(postgres: Postgres, caplog: pytest.LogCaptureFixture) -> None:
    """The service's async connection must be prepared, committed and rolled back on the service's event loop."""

    async def main(orders: PostgreSQL) -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            cluster.resource(orders)
            connections = []

            @cluster.participant("shop")
            class Shop:
                async def order(self, name: str) -> None:
                    async with cluster.transaction() as tx:
                        connection = await tx.enlist(orders)
                        connections.append(connection.pgconn)
                        await connection.execute("INSERT INTO item VALUES (%s)", (name,))

            await cluster.host_services()
            shop, stock = cluster.service("shop"), cluster.map("stock")
            async with cluster.transaction():
                await shop.order("two phases")
                await stock.put("sold", 1)
            async with cluster.transaction():
                await shop.order("one phase")
            with pytest.raises(ZeroDivisionError):
                async with cluster.transaction():
                    await shop.order("rolled back")
                    await stock.put("sold", 1 / 0)
            assert connections[0] is connections[1] is connections[2]
            # The caller disappears without sending ABORT.
            lost = await cluster.transaction(timeout=60).begin()
            await shop.order("lost")
            lost._lifecycle._leave()
            lost._lifecycle._finalizer.detach()
            service_branches = cluster._node.component(Coordinator).agent.service_branches
            assert service_branches is not None
            # Simulate the timeout expiring, first on the server and then in the service.
            postgres.disconnect(connections[3].backend_pid)
            (branch,) = service_branches.live.values()
            branch.expires_ms = 0
            cluster._node.component(Coordinator).agent.start()  # wakes the recovery agent
            while service_branches.live:
                await asyncio.sleep(0.05)
            assert connections[3].status == psycopg.pq.ConnStatus.BAD

    with contextlib.closing(postgres.make("orders")) as orders:
        asyncio.run(main(orders))
    assert postgres.rows() == ["one phase", "two phases"]
    warnings = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert [record for record in warnings if getattr(record, "event", "") != "node.late"] == []


def test_sqlite_commits_alone_and_is_refused_beside_anything_else(
    cluster: coordlib.Cluster, orders: PostgreSQL, postgres: Postgres, tmp_path: Path
) -> None:
    """
    SQLite does not support two-phase commit, so it must be the only participant in a transaction.

    A refused transaction must commit nothing, and must not leave the SQLite file locked.
    """
    with contextlib.closing(SQLite("notes", tmp_path / "notes.db")) as resource:
        notes = cluster.resource(resource)
        with cluster.lock("notes"), cluster.transaction() as tx:
            tx.enlist(notes).execute("CREATE TABLE item (name TEXT)")
            tx.enlist(notes).execute("INSERT INTO item VALUES ('a')")
        with pytest.raises(ResourceNotTwoPhase), cluster.transaction() as tx:
            tx.enlist(notes).execute("INSERT INTO item VALUES ('b')")
            insert(tx.enlist(orders), "b")
        with pytest.raises(ResourceNotTwoPhase), cluster.transaction() as tx:
            cluster.map("stock")["c"] = 1
            tx.enlist(notes).execute("INSERT INTO item VALUES ('c')")
        with cluster.transaction() as tx:
            assert tx.enlist(notes).execute("SELECT name FROM item").fetchall() == [("a",)]
    assert (postgres.rows(), cluster.map("stock").snapshot()) == ([], {})
    counters = cluster._node.component(Coordinator).context.counters
    assert (counters["one_phase"], counters.get("log_entries", 0)) == (2, 0)


def count_under_a_lock(cluster: coordlib.Cluster, resource: Any, before: list[str], rival: Any) -> int:
    """
    Return the number of rows that a transaction sees while holding a coordlib lock.

    Before acquiring the lock, the transaction executes the statements in `before` and then calls `rival()`, which
    stands in for a concurrent client.
    """
    with cluster.transaction() as tx:
        cursor = tx.enlist(resource).cursor()
        for statement in before:
            cursor.execute(statement)
        rival()
        with cluster.lock("rows"):
            cursor.execute("SELECT count(*) FROM item")
            return int(cursor.fetchone()[0])


READ = "SELECT * FROM item"
REPEATABLE = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "before", "runs"),
    [
        ("orders", [READ], 1),
        ("orders", [REPEATABLE], 1),
        ("orders", [REPEATABLE, READ], 2),
        ("bills", ["SAVEPOINT a"], 1),
        ("bills", [READ], 2),
    ],
)
def test_a_transaction_is_retried_only_if_its_snapshot_predates_its_lock(
    cluster: coordlib.Cluster, request: pytest.FixtureRequest, name: str, before: list[str], runs: int
) -> None:
    resource = request.getfixturevalue(name)
    calls: list[None] = []

    def rival() -> None:
        calls.append(None)
        if len(calls) == 1:
            with cluster.transaction(propagation="requires_new") as tx, cluster.lock("rows"):
                insert(tx.enlist(resource), "a")

    assert cluster.transactional(count_under_a_lock)(cluster, resource, before, rival) == 1
    assert len(calls) == runs


def test_a_lock_asks_an_asynchronous_connection_for_its_snapshot(postgres: Postgres) -> None:
    async def main(orders: PostgreSQL) -> None:
        async with coordlib.AsyncCluster.local() as cluster, cluster.transaction() as tx:
            connection = await tx.enlist(cluster.resource(orders))
            await connection.execute(REPEATABLE)
            async with cluster.lock("a"):
                await connection.execute(READ)
            await cluster.lock("b").acquire()

    with (
        contextlib.closing(postgres.make()) as orders,
        pytest.raises(coordlib.TransactionConflict, match="lock 'b' was acquired after 'orders'"),
    ):
        asyncio.run(main(orders))


def test_an_exhausted_sqlalchemy_pool_aborts_the_transaction(cluster: coordlib.Cluster, db: AnyDatabase) -> None:
    orm = register_engine(cluster, db, pool_size=1, max_overflow=0, pool_timeout=0.05)
    add = text("INSERT INTO item VALUES (:name)")
    with pytest.raises(PoolTimeout), orm.engine.connect(), cluster.transaction() as tx:
        cluster.map("stock")["none"] = 1
        tx.enlist(orm).execute(add, {"name": "none"})
    assert db.rows() == []
    assert "none" not in cluster.map("stock")


@pytest.mark.slow
def test_the_applications_own_connections_can_be_enlisted_and_reused_afterwards(
    cluster: coordlib.Cluster, orders: PostgreSQL, bills: MariaDB, postgres: Postgres, maria: Maria
) -> None:
    with postgres.connect() as ours, maria.connect() as theirs:
        with cluster.transaction() as tx:
            assert tx.enlist(orders, using=ours) is ours
            assert tx.enlist(bills, using=theirs) is theirs
            insert(ours, "a")
            insert(theirs, "a")
        ours.execute("SELECT 1")
        theirs.cursor().execute("SELECT 1")
    assert postgres.rows() == maria.rows() == ["a"]


@pytest.mark.slow
def test_an_async_transaction_can_combine_async_and_blocking_drivers(postgres: Postgres, maria: Maria) -> None:
    async def check() -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            orders = cluster.resource(postgres.make("orders"))
            bills = cluster.resource(maria.make("bills"))
            blocking = cluster.resource(PostgreSQL("blocking", connect=postgres.connect, is_durable=False))
            async with cluster.transaction() as tx:
                await (await tx.enlist(orders)).execute("INSERT INTO item VALUES ('a')")
                connection = await tx.enlist(bills)
                await asyncio.to_thread(insert, connection, "a")
                await cluster.map("stock").put("a", 1)
            async with await psycopg.AsyncConnection.connect(postgres.conninfo) as ours:
                async with cluster.transaction() as tx:
                    assert await tx.enlist(orders, using=ours) is ours
                    await ours.execute("INSERT INTO item VALUES ('b')")
                await ours.execute("SELECT 1")
            with pytest.raises(UsageError, match="for tasks"):
                async with cluster.transaction() as tx:
                    await tx.enlist(blocking)
            with pytest.raises(ZeroDivisionError):
                async with cluster.transaction() as tx:
                    await (await tx.enlist(orders)).execute("INSERT INTO item VALUES ('c')")
                    raise ZeroDivisionError
        for resource in (orders, bills, blocking):
            resource.close()

    asyncio.run(check())
    assert (postgres.rows(), maria.rows()) == (["a", "b"], ["a"])


def test_successive_event_loops_share_connections(postgres: Postgres) -> None:
    """Applications create a new loop for each call when they use `asyncio.run` or Django's `async_to_sync`."""
    cluster = coordlib.AsyncCluster.local()
    orders, bills = (postgres.make(name) for name in ("orders", "bills"))

    async def place(name: str) -> tuple[int, int]:
        async with cluster.transaction() as tx:
            ours, theirs = await tx.enlist(orders), await tx.enlist(bills)
            await ours.execute("INSERT INTO item VALUES (%s)", (name,))
            await theirs.execute("INSERT INTO item VALUES (%s)", (f"{name} too",))
            return ours.pgconn.backend_pid, theirs.pgconn.backend_pid

    try:
        for resource in (orders, bills):
            cluster.resource(resource)
        assert len({asyncio.run(place(name)) for name in "abcdefgh"}) == 1
    finally:
        asyncio.run(cluster.close())
        orders.close()
        bills.close()


def test_a_database_that_is_down_can_be_registered_and_is_checked_at_its_first_use(
    cluster: coordlib.Cluster, postgres: Postgres
) -> None:
    directory = postgres.server.directory / "later"
    orders = postgres.register(cluster, PostgreSQL("orders", f"host={directory} dbname=postgres user=coordlib"))
    cluster.resource(MariaDB("stock", host="127.0.0.1", port=1))
    cluster.resource(SQLite("notes", directory / "notes"))
    cluster.resource(SQLAlchemy("orm", create_engine(f"postgresql+psycopg:///shop?host={directory}")))
    with pytest.raises(psycopg.OperationalError), cluster.transaction() as tx:
        tx.enlist(orders)
    directory.symlink_to(postgres.server.directory)
    with pytest.raises(ConfigError, match="fsync"), cluster.transaction() as tx:
        tx.enlist(orders)


def test_a_sequential_map_that_lags_does_not_make_a_commit_look_uncertain(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def lagging(*_: object) -> None:
        raise coordlib.CommitTimeout("its sequential maps show older values")

    monkeypatch.setattr("coordlib.api.transactions.initiator.wait_for_own_write_gen", lagging)
    with cluster.transaction():
        cluster.map("stock")["a"] = 1
    assert "has committed: its sequential maps" in caplog.text


def test_passwords_never_appear_in_errors_or_logs(
    cluster: coordlib.Cluster, maria: Maria, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    secret = "hunter2"
    wrong: list[Callable[[], Any]] = [
        lambda: PostgreSQL("a", f"host={tmp_path} {secret}"),
        lambda: PostgreSQL("b", f"postgresql://me:{secret}@[nowhere"),
        lambda: PostgreSQL("c", f"host={tmp_path} user=me password={secret}"),
        lambda: maria.make("d", user="me", password=secret),
        lambda: SQLAlchemy(
            "e", create_engine(f"postgresql+psycopg://me:{secret}@/x?host={tmp_path}"), is_durable=False
        ),
    ]
    for make in wrong:
        with pytest.raises((ConfigError, psycopg.OperationalError, pymysql.OperationalError, DBAPIError)) as caught:
            resource = make()
            assert secret not in repr(resource)
            cluster.resource(resource).prepared()
        error: BaseException | None = caught.value
        while error is not None:
            assert secret not in str(error) + repr(error)
            error = error.__cause__ or (None if error.__suppress_context__ else error.__context__)
    assert secret not in caplog.text


# --- the application's code and options -------------------------------------------------------------------


class _Base(DeclarativeBase):
    pass


class Row(_Base):
    __tablename__ = "item"
    name: Mapped[str] = mapped_column(primary_key=True)


@pytest.fixture
def orm(cluster: coordlib.Cluster, postgres: Postgres) -> SQLAlchemy:
    return register_engine(cluster, postgres)


@pytest.mark.parametrize("when", ["before_flush", "before_commit"])
def test_listeners_of_a_session_run_in_the_transaction_and_in_the_callers_context(
    cluster: coordlib.Cluster, orders: PostgreSQL, orm: SQLAlchemy, when: str
) -> None:
    """What a SQLAlchemy event listener writes to a map must commit or roll back together with the session's rows."""
    index, user = cluster.map("index"), ContextVar[str]("user")
    hook_calls = []

    def add(name: str) -> None:
        user.set(name)
        with cluster.transaction() as tx:
            insert(tx.enlist(orders), name)
            session = tx.enlist(orm)
            event.listen(session, when, lambda *_: index.put("row", user.get()))
            event.listen(session, when, lambda *_: tx.before_commit(lambda: index.put("hook", name)))
            tx.on_commit(lambda: hook_calls.append(user.get()))
            session.add(Row(name="taken"))

    add("first")
    with pytest.raises(IntegrityError, match="duplicate key"):
        add("second")
    assert (index.snapshot(), hook_calls) == ({"row": "first", "hook": "first"}, ["first"])


@pytest.mark.parametrize("when", ["before_flush", "before_commit"])
def test_listeners_in_a_service_cannot_write_outside_of_the_transaction(
    cluster: coordlib.Cluster, orm: SQLAlchemy, postgres: Postgres, when: str
) -> None:
    index = cluster.map("index")

    @cluster.participant("rows")
    class Rows:
        def add(self) -> None:
            with cluster.transaction() as tx:
                event.listen(tx.enlist(orm), when, lambda *_: index.put("row", 1))
                tx.enlist(orm).add(Row(name="a"))

    cluster.host_services()
    with pytest.raises(TransactionAborted), cluster.transaction():
        cluster.service("rows").add()
    assert (index.snapshot(), postgres.rows()) == ({}, [])


@pytest.mark.parametrize("kind", ["postgres", "maria", "sqlite"])
def test_a_pooled_connection_does_not_keep_options_set_by_the_previous_transaction(
    cluster: coordlib.Cluster, kind: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    option, of_resource, of_application = {
        "postgres": ("row_factory", dict_row, tuple_row),
        "maria": ("cursorclass", DictCursor, Cursor),
        "sqlite": ("row_factory", lambda cursor, row: {cursor.description[0][0]: row[0]}, None),
    }[kind]

    def configure(connection: object) -> None:
        setattr(connection, option, of_resource)

    make = partial(SQLite, path=tmp_path / "db") if kind == "sqlite" else request.getfixturevalue(kind).make
    resource = make("db", configure=configure)
    with contextlib.closing(cluster.resource(resource)), cluster:
        for _ in range(3):
            with cluster.transaction() as tx:
                cursor = tx.enlist(resource).cursor()
                cursor.execute("SELECT 1 AS pieces")
                assert cursor.fetchone() == {"pieces": 1}
                setattr(tx.enlist(resource), option, of_application)


def test_an_option_that_cannot_apply_is_refused(postgres: Postgres) -> None:
    async def configure(connection: object) -> None: ...

    async def enlist_in_a_task() -> None:
        with contextlib.closing(postgres.make("db", configure=id)) as resource:
            async with coordlib.AsyncCluster.local() as cluster, cluster.transaction() as tx:
                await tx.enlist(cluster.resource(resource))

    for option, use in (
        ("row_factory", lambda: PostgreSQL("db", connect=psycopg.connect, row_factory=dict_row)),
        ("conninfo", lambda: PostgreSQL("db", postgres.conninfo, connect=psycopg.connect)),
        ("database", lambda: MariaDB("db", connect=pymysql.connect, database="shop")),
        ("configure", lambda: SQLAlchemy("db", create_engine("postgresql+psycopg://"), configure=id)),  # type: ignore[call-arg]
        ("configure", lambda: SQLite("db", "db", configure=configure)),
        ("configure", lambda: asyncio.run(enlist_in_a_task())),
    ):
        with pytest.raises(UsageError, match=option):
            use()


def test_sqlalchemy_over_postgresql_needs_no_other_driver(
    cluster: coordlib.Cluster, orm: SQLAlchemy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "coordlib.databases.mariadb.resource", None)
    with cluster.transaction() as tx:
        tx.enlist(orm).add(Row(name="a"))


def test_a_connection_with_an_unread_answer_is_not_reused(cluster: coordlib.Cluster, bills: MariaDB) -> None:
    """An interrupt can leave a reply unread. The connection's next user would mistake it for its own reply."""

    def interrupt(**_: object) -> None:
        del connection._read_query_result
        raise Signal

    with pytest.raises(Signal), cluster.transaction() as tx:
        connection: Any = tx.enlist(bills)
        connection._read_query_result = interrupt
        insert(connection, "interrupted")
    assert not connection.open


def test_an_interrupted_commit_of_sqlite_frees_the_file(cluster: coordlib.Cluster, tmp_path: Path) -> None:
    def interrupt() -> None:
        del connection.commit
        raise Signal

    with contextlib.closing(cluster.resource(SQLite("db", tmp_path / "db"))) as resource, cluster:
        with pytest.raises(coordlib.TransactionOutcomeUnknown), cluster.transaction() as tx:
            connection: Any = tx.enlist(resource).cursor().connection
            connection.commit = interrupt
        with cluster.transaction() as tx:
            tx.enlist(resource)


def test_a_commit_in_sql_is_not_reported_as_a_definite_error(
    cluster: coordlib.Cluster, orders: PostgreSQL, postgres: Postgres
) -> None:
    """
    If the application executes a raw COMMIT, its writes stay committed even though the transaction fails.

    A `DefiniteError` would wrongly tell the caller that nothing happened and that it is safe to retry.
    """
    with pytest.raises(coordlib.HeuristicOutcome, match="stays committed"), cluster.transaction() as tx:
        insert(tx.enlist(orders), "a")
        tx.enlist(orders).execute("COMMIT")
        cluster.map("m")["a"] = 1
    assert (postgres.rows(), cluster.map("m").snapshot()) == (["a"], {})


def test_another_failed_vote_does_not_hide_a_commit_in_sql(
    cluster: coordlib.Cluster, orders: PostgreSQL, postgres: Postgres
) -> None:
    first = postgres.register(cluster, postgres.make("first"))
    with pytest.raises(coordlib.HeuristicOutcome, match="stays committed"), cluster.transaction() as tx:
        with contextlib.suppress(psycopg.DataError):
            tx.enlist(first).execute("SELECT 1 / 0")
        insert(tx.enlist(orders), "a")
        tx.enlist(orders).execute("COMMIT")


def test_a_branch_with_an_open_savepoint_block_does_not_prepare(
    cluster: coordlib.Cluster, orders: PostgreSQL, postgres: Postgres
) -> None:
    with pytest.raises(TransactionAborted, match="block has not ended"), cluster.transaction() as tx:
        block = tx.enlist(orders).transaction()
        block.__enter__()
        insert(tx.enlist(orders), "a")
        cluster.map("m")["a"] = 1
    with cluster.transaction() as tx:
        insert(tx.enlist(orders), "b")
    assert (postgres.rows(), cluster.map("m").snapshot()) == (["b"], {})
    with contextlib.suppress(psycopg.Error):
        block.__exit__(None, None, None)


def test_an_enlisted_session_cannot_be_used_after_its_transaction(cluster: coordlib.Cluster, orm: SQLAlchemy) -> None:
    """A late statement would begin a database transaction that holds its row locks and never commits."""
    with cluster.transaction() as tx:
        session = tx.enlist(orm)
    with pytest.raises(InvalidRequestError, match="closed"):
        session.execute(text("INSERT INTO item VALUES ('late')"))


def test_a_deadlock_is_a_conflict_even_if_a_savepoint_error_hides_it(cluster: coordlib.Cluster, bills: MariaDB) -> None:
    """
    On a deadlock, MariaDB rolls back the whole transaction, including its savepoints.

    A later ROLLBACK TO SAVEPOINT fails with an error of its own. coordlib must still recognise the deadlock, and retry.
    """
    errors = [1213, 1062]  # a deadlock; a duplicate key

    @cluster.transactional
    def work() -> None:
        cursor = cluster.current_transaction().enlist(bills).cursor()
        try:
            cursor.execute(f"SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = {errors.pop(0)}")
        finally:
            cursor.execute("ROLLBACK TO SAVEPOINT lost")

    with pytest.raises(pymysql.OperationalError, match="SAVEPOINT"):
        work()
    assert errors == []


def test_a_lost_connection_does_not_reconnect_in_its_transaction(
    cluster: coordlib.Cluster, bills: MariaDB, maria: Maria
) -> None:
    """`ping(reconnect=True)` would reconnect, and the next statement would then commit outside the transaction."""
    with pytest.raises(pymysql.OperationalError, match="reconnect"), cluster.transaction() as tx:
        connection = tx.enlist(bills)
        connection.close()
        connection.connect()
        insert(connection, "alone")
    assert maria.rows() == []
