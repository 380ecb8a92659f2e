"""Django's ORM in transactions, with real PostgreSQL and MariaDB servers."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, copy_context
from typing import Any

import django
import pymysql
import pytest
from django import test as django_test
from django.conf import settings
from django.db import IntegrityError, close_old_connections, connection, connections, transaction
from django.http import HttpResponse

import coordlib
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.contrib.django import TransactionMiddleware
from coordlib.contrib.web import HEADER, VOTE_HEADER
from coordlib.errors import ConfigError, TransactionAborted, UsageError
from coordlib.txn.branches import Finish
from coordlib.txn.resources.django import Django

pytestmark = pytest.mark.usefixtures("patient")

Register = Callable[..., Django]

only_postgresql = pytest.mark.parametrize("database", ["postgresql"], indirect=True)


@pytest.fixture(scope="module", params=["postgresql", "mariadb"])
def database(request: pytest.FixtureRequest) -> dict[str, Any]:
    """An entry for DATABASES."""
    if not settings.configured:
        settings.configure(LOGGING_CONFIG=None, TIME_ZONE="UTC")
    django.setup()
    server = request.getfixturevalue(f"{request.param}_server")
    if request.param == "postgresql":
        engine = "django.db.backends.postgresql"
        return {"ENGINE": engine, "NAME": "postgres", "USER": "coordlib", "HOST": str(server.directory)}
    pymysql.install_as_MySQLdb()
    with pymysql.connect(**server.options()) as admin:
        admin.cursor().execute("CREATE DATABASE IF NOT EXISTS django")
    return {
        "ENGINE": "django.db.backends.mysql",
        "NAME": "django",
        "USER": "root",
        "HOST": str(server.socket),
        "OPTIONS": {"ssl_disabled": True},
    }


@pytest.fixture
def register(cluster: coordlib.Cluster, database: dict[str, Any]) -> Iterator[Register]:
    """Add an alias with these settings, and register it. Its table is empty."""
    before, resources = dict(connections.settings), []

    def forget(alias: str) -> None:
        with contextlib.suppress(AttributeError):
            del connections[alias]

    def register(alias: str = "default", **changes: Any) -> Django:
        connections.settings[alias] = connections.configure_settings({"default": database | changes})[
            "default"
        ]
        forget(alias)
        resources.append(cluster.resource(Django(alias=alias, is_durable=False)))
        run("CREATE TABLE IF NOT EXISTS django_row (name VARCHAR(99) PRIMARY KEY)", alias=alias)
        run("DELETE FROM django_row", alias=alias)
        return resources[-1]

    yield register
    cluster.close()
    for resource in resources:
        assert resource.prepared() == []
        resource.close()
        connections[resource.alias].close()
        getattr(connections[resource.alias], "close_pool", tuple)()
        forget(resource.alias)
    connections.settings.clear()
    connections.settings.update(before)


def run(sql: str, *parameters: object, alias: str = "default") -> list[Any]:
    with connections[alias].cursor() as cursor:
        cursor.execute(sql, parameters)
        return [row[0] for row in cursor.fetchall()] if cursor.description else []


def add(name: str, alias: str = "default") -> None:
    with transaction.mark_for_rollback_on_error(alias):  # as `Model.save` does
        run("INSERT INTO django_row VALUES (%s)", name, alias=alias)


def rows() -> list[str]:
    return run("SELECT name FROM django_row ORDER BY name")


def in_thread(function: Callable[[], object]) -> Any:
    """Call it in another thread with a copy of this context, as a web server does."""

    def call() -> object:
        try:
            return function()
        finally:
            Context().run(connections.close_all)

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(copy_context().run, call).result()


@pytest.mark.parametrize("has_two_phases", [False, True])
def test_the_orm_takes_part_by_itself(
    cluster: coordlib.Cluster, register: Register, has_two_phases: bool
) -> None:
    """On the thread's own connection, whether that is open or not. Afterwards it is in autocommit mode again."""
    register()
    own = connections["default"]
    own.close()
    with pytest.raises(RuntimeError), cluster.transaction():
        add("rolled back")
        raise RuntimeError
    with cluster.transaction():
        add("committed")
        assert connections["default"] is own
        if has_two_phases:
            cluster.map("m")["k"] = 1
    assert connections["default"] is own
    assert connection.get_autocommit() and not connection.in_atomic_block
    assert rows() == ["committed"]


def test_atomic_is_a_savepoint_and_hooks_wait_for_the_decision(
    cluster: coordlib.Cluster, register: Register
) -> None:
    register()
    heard: list[object] = []

    def work() -> None:
        transaction.on_commit(lambda: heard.append((rows(), cluster.map("m")["k"])))
        with transaction.atomic():
            add("kept")
        with pytest.raises(IntegrityError), transaction.atomic():
            transaction.on_commit(lambda: heard.append("undone"))
            add("undone")
            add("kept")
        with pytest.raises(RuntimeError, match="durable"), transaction.atomic(durable=True):
            pass
        with pytest.raises(transaction.TransactionManagementError):
            transaction.commit()
        cluster.map("m")["k"] = 1

    with pytest.raises(TransactionAborted), cluster.transaction() as tx:
        work()
        tx.doom()
    assert (heard, rows()) == ([], [])
    with cluster.transaction():
        work()
        assert heard == []
    assert heard == [(["kept"], 1)]


def _close() -> None:
    connection.close()


def _ignore_an_error() -> None:
    with pytest.raises(IntegrityError):
        add("a")


@pytest.mark.parametrize(
    "spoil",
    [_ignore_an_error, lambda: transaction.set_rollback(True), _close],
)
def test_a_transaction_that_django_would_roll_back_is_aborted(
    cluster: coordlib.Cluster, register: Register, spoil: Callable[[], None]
) -> None:
    register()
    with pytest.raises(TransactionAborted), cluster.transaction():
        add("a")
        spoil()
    add("later")
    assert rows() == ["later"]


@only_postgresql
def test_a_deferred_constraint_raises_the_error_of_django(
    cluster: coordlib.Cluster, register: Register
) -> None:
    register()
    run("CREATE TABLE IF NOT EXISTS django_deferred (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
    with pytest.raises(IntegrityError), cluster.transaction():
        run("INSERT INTO django_deferred VALUES (1), (1)")
        cluster.map("m")["k"] = 1
    assert "k" not in cluster.map("m")


def test_several_aliases_commit_together(cluster: coordlib.Cluster, register: Register) -> None:
    register(), register("other")
    with pytest.raises(TransactionAborted), cluster.transaction():
        add("a", "other")
        transaction.set_rollback(True)
    with cluster.transaction() as tx:
        connections.all()
        assert not tx.gtid
        add("b")
        add("c", "other")
    assert rows() == ["b", "c"]


def test_the_connection_follows_the_transaction_and_not_the_thread(
    cluster: coordlib.Cluster, register: Register
) -> None:
    register()
    with pytest.raises(RuntimeError), connection.cursor() as kept, cluster.transaction():
        kept.execute("INSERT INTO django_row VALUES ('a')")
        in_thread(lambda: add("b"))
        assert rows() == ["a", "b"]
        with cluster.transaction(propagation="requires_new"):
            add("new")
            with pytest.raises(UsageError, match="not that of the current transaction"):
                kept.execute("SELECT 1")
        late = copy_context()
        raise RuntimeError
    with pytest.raises(UsageError, match="has ended"):
        late.run(add, "late")
    assert rows() == ["new"]


def test_a_write_in_a_transaction_of_another_handle_is_refused(register: Register) -> None:
    register()
    with coordlib.local() as other, other.transaction():
        with pytest.raises(UsageError, match="COORDLIB_HANDLE"):
            add("a")
        assert rows() == []


def test_a_block_of_atomic_around_the_transaction_is_refused(
    cluster: coordlib.Cluster, register: Register
) -> None:
    register()
    with (
        transaction.atomic(),
        pytest.raises(UsageError, match="begin the transaction"),
        cluster.transaction(),
    ):
        add("a")
    other = register("other")
    with pytest.raises(UsageError, match="only in the current transaction"), cluster.transaction() as tx:
        contextvars.Context().run(tx.enlist, other)


def test_a_view_cannot_begin_a_transaction_with_atomic_requests(
    cluster: coordlib.Cluster, register: Register
) -> None:
    """It would need a second connection, which lacks the state of the first one, such as a tenant's search path."""
    register(ATOMIC_REQUESTS=True)
    with transaction.atomic(), pytest.raises(UsageError, match="non_atomic_requests"):
        cluster.transactional(add)("a")
    assert rows() == []


def test_in_a_test_case_of_django_a_transaction_is_a_savepoint(
    cluster: coordlib.Cluster, register: Register
) -> None:
    register()
    blocks = django_test.TestCase._enter_atomics()
    add("fixture")
    with cluster.transaction():
        add("a")
        cluster.map("m")["k"] = 1
    with pytest.raises(TransactionAborted), cluster.transaction():
        add("b")
        _ignore_an_error()
    assert rows() == ["a", "fixture"]
    django_test.TestCase._rollback_atomics(blocks)
    assert rows() == []


def test_a_persistent_connection_is_kept_and_replaced_if_it_was_lost(
    cluster: coordlib.Cluster, register: Register
) -> None:
    register(CONN_MAX_AGE=None)
    is_postgresql, first = connection.vendor == "postgresql", connection.connection
    with cluster.transaction():
        add("a")
        cluster.map("m")["k"] = 1
    close_old_connections()
    assert connection.connection is first
    (number,) = run("SELECT pg_backend_pid()" if is_postgresql else "SELECT CONNECTION_ID()")
    in_thread(lambda: run("SELECT pg_terminate_backend(%s, 60000)" if is_postgresql else "KILL %s", number))
    cluster.transactional(add)("b")
    assert rows() == ["a", "b"]


@only_postgresql
def test_a_pool_of_one_connection_is_enough(cluster: coordlib.Cluster, register: Register) -> None:
    register(OPTIONS={"pool": {"min_size": 1, "max_size": 1}})
    for name in "abc":
        with cluster.transaction():
            add(name)
            cluster.map("m")[name] = 1
        close_old_connections()
    with pytest.raises(TransactionAborted), cluster.transaction():
        add("d")
        connection.close()
    assert rows() == ["a", "b", "c"]


def test_a_service_keeps_its_branch_between_calls(cluster: coordlib.Cluster, register: Register) -> None:
    register()
    branches = []

    @cluster.participant("rows")
    class Rows:
        def add(self, name: str) -> list[str]:
            add(name)
            branches.append(connections["default"])
            return rows()

    cluster.host_services()
    with pytest.raises(RuntimeError), cluster.transaction():
        assert [cluster.service("rows").add(name) for name in "ab"] == [["a"], ["a", "b"]]
        raise RuntimeError
    assert rows() == []
    assert branches[0].connection is None


@only_postgresql
def test_another_process_finishes_a_prepared_branch(cluster: coordlib.Cluster, register: Register) -> None:
    """Django's connection is free meanwhile."""
    resource, own = register(), connections["default"]
    with pytest.raises(RuntimeError), cluster.transaction() as tx:
        add("a")
        (participant,) = tx._scope.work.participants
        participant.prepare(0).run()  # type: ignore[union-attr]
        assert not own.in_atomic_block
        (found,) = resource.prepared()
        assert resource.finish(found, False) is Finish.DONE
        raise RuntimeError
    assert rows() == []


@only_postgresql
def test_tasks_use_the_orm_on_threads(register: Register) -> None:
    register().close()
    heard: list[object] = []

    def work() -> None:
        add("a")
        transaction.on_commit(
            lambda: heard.append((rows(), threading.current_thread() is threading.main_thread()))
        )

    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            with contextlib.closing(await cluster.resource(Django(is_durable=False))):
                async with cluster.transaction():
                    await asyncio.to_thread(in_thread, work)

    asyncio.run(main())
    assert heard == [(["a"], False)]


@only_postgresql
def test_a_database_that_cannot_prepare_is_refused_in_a_transaction(
    cluster: coordlib.Cluster, register: Register
) -> None:
    connections.settings["notes"] = connections.configure_settings(
        {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
    )["default"]
    with contextlib.closing(cluster.resource(Django(alias="notes"))) as notes:
        assert notes.name == "notes::memory:"  # it has no HOST and no PORT
        with pytest.raises(ConfigError, match="COORDLIB_DATABASES"), cluster.transaction():
            run("SELECT 1", alias="notes")
        with pytest.raises(UsageError, match="registered already"):
            cluster.resource(Django("again", alias="notes"))
    with pytest.raises(UsageError, match="is None"), cluster.transaction() as tx:
        tx.enlist(register(), using=None)


def _reserve(request: Any) -> HttpResponse:
    """A view, as ATOMIC_REQUESTS runs it."""
    with transaction.atomic():
        add(request.GET["name"])
        transaction.on_commit(lambda: request.heard.append(rows()))
    return HttpResponse()


@pytest.mark.parametrize("max_age", [0, None])
def test_the_middleware_lets_the_orm_take_part(
    cluster: coordlib.Cluster, register: Register, max_age: int | None
) -> None:
    """The thread serves other requests while its branches are prepared."""
    register(CONN_MAX_AGE=max_age).close()
    heard: list[object] = []
    with coordlib.local() as other:
        databases = {"default": {"name": "rows", "is_durable": False}}
        with django_test.override_settings(COORDLIB_HANDLE=other, COORDLIB_DATABASES=databases):
            TransactionMiddleware(_reserve)
            middleware = TransactionMiddleware(_reserve)

        def serve(name: str, header: str) -> str:
            request = django_test.RequestFactory().get("/", {"name": name}, headers={HEADER: header})
            request.heard = heard
            response = middleware(request)
            close_old_connections()
            assert name not in rows()
            return str(response[VOTE_HEADER])

        def call(name: str) -> None:
            with other.export_transaction(f"GET /?name={name}") as exported:
                exported.receive(Context().run(serve, name, exported.header))

        with contextlib.closing(other._node.component(Coordinator).agent.resources["rows"]), other:  # type: ignore[type-var]
            with pytest.raises(RuntimeError), other.transaction():
                call("rolled-back")
                raise RuntimeError
            with other.transaction():
                call("a")
                call("b")
                assert heard == []
    assert rows() == ["a", "b"]
    assert len(heard) == 2
