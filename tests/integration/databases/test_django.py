"""Tests of Django's ORM in transactions, with real PostgreSQL, MariaDB and MySQL servers."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import io
import os
import queue
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, copy_context
from importlib import import_module
from types import ModuleType
from typing import Any
from unittest.mock import Mock

import django
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django import test as django_test
from django.conf import settings
from django.core import mail
from django.core.handlers.base import BaseHandler
from django.core.mail.backends import locmem
from django.db import IntegrityError, OperationalError, close_old_connections, connection, connections, transaction
from django.db.backends.postgresql import psycopg_any
from django.db.backends.signals import connection_created
from django.http import Http404, HttpResponse
from django.urls import path
from django.utils import timezone, translation

import coordlib
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.contrib.django import TransactionMiddleware
from coordlib.contrib.web import HEADER, VOTE_HEADER, independent_calls
from coordlib.databases.django.internals import Connection
from coordlib.databases.django.resource import Django
from coordlib.databases.postgresql.protocol import PostgreSQLBase
from coordlib.errors import ConfigError, TransactionAborted, UsageError
from coordlib.frameworks import like_a_request
from coordlib.machine.transaction_replies import TxStatus
from coordlib.txn.branches import Finish
from tests.support import services
from tests.support.databases import Clock, retry_while_busy
from tests.support.programs import pause, service_of, until

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")

Register = Callable[..., Django]

READ_COMMITTED = r'"isolation_level": "read committed" in DATABASES\["default"\]\["OPTIONS"\]'

only_postgresql = pytest.mark.parametrize("database", ["postgresql"], indirect=True)
only_mysql = pytest.mark.parametrize("database", ["mariadb", "mysql"], indirect=True)
needs_pool = pytest.mark.skipif(not psycopg_any.is_psycopg3, reason="the pool needs psycopg 3")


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
    """Call `function` on another thread with a copy of the current context, as a web server does."""

    def call() -> object:
        try:
            return function()
        finally:
            Context().run(connections.close_all)

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(copy_context().run, call).result()


def test_a_new_thread_can_begin_by_asking_for_the_version(cluster: coordlib.Cluster, register: Register) -> None:
    """Django does that to compile some queries, and normally closes a connection that it has opened for the purpose."""

    @cluster.transactional
    def view() -> None:
        connection.get_database_version()
        add("committed")

    register()
    in_thread(view)
    assert rows() == ["committed"]


@pytest.mark.slow
def test_an_error_that_the_timeout_caused_says_so(cluster: coordlib.Cluster, register: Register) -> None:
    register()
    with pytest.raises(django.db.Error, match="The transaction timed out in resource"), cluster.transaction(timeout=1):
        until(rows)


@pytest.mark.parametrize("has_two_phases", [False, True])
def test_the_orm_joins_a_transaction_automatically(
    cluster: coordlib.Cluster, register: Register, has_two_phases: bool
) -> None:
    """The ORM uses the thread's usual connection, opening it if needed, and returns to autocommit afterwards."""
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


def fail_with_conflict() -> None:
    raise coordlib.TransactionConflict("in a hook")


@only_postgresql
@pytest.mark.parametrize("is_async", [False, True])
def test_a_hooks_error_is_raised_after_the_commit_unless_it_is_robust(
    cluster: coordlib.Cluster, register: Register, is_async: bool
) -> None:
    register()
    seen = []

    def place() -> None:
        with cluster.lock("stock"):
            add("order")
        with cluster.transaction() as tx:
            tx.on_abort(lambda: seen.append("aborted"))
        transaction.on_commit(lambda: 1 / 0, robust=True)
        transaction.on_commit(lambda: seen.append("earlier"))
        transaction.on_commit(fail_with_conflict)
        transaction.on_commit(lambda: seen.append("skipped, as in Django"), robust=True)
        cluster.on_commit(lambda: seen.append("ours"))

    async def place_in_task() -> None:
        await sync_to_async(place)()

    transactional = cluster.transactional(retries=3)
    with pytest.raises(coordlib.TransactionConflict, match="in a hook"):
        (async_to_sync(transactional(place_in_task)) if is_async else transactional(place))()
    assert (rows(), seen) == (["order"], ["earlier", "ours"])
    assert not cluster.lock("stock").locked()


@only_postgresql
def test_a_hooks_error_is_only_logged_in_a_callee(cluster: coordlib.Cluster, register: Register) -> None:
    register()
    has_run = threading.Event()

    def handle(_: object) -> None:
        transaction.on_commit(fail_with_conflict)
        transaction.on_commit(has_run.set)

    with cluster.transaction():
        services.call(cluster, handle)
    assert has_run.wait(30)


def test_atomic_is_a_savepoint_and_hooks_wait_for_the_decision(cluster: coordlib.Cluster, register: Register) -> None:
    register()
    hook_calls: list[object] = []

    def work() -> None:
        transaction.on_commit(lambda: hook_calls.append((rows(), cluster.map("m")["k"])))
        with transaction.atomic():
            add("kept")
        with pytest.raises(IntegrityError), transaction.atomic():
            transaction.on_commit(lambda: hook_calls.append("undone"))
            add("undone")
            add("kept")
        with pytest.raises(transaction.TransactionManagementError):
            transaction.commit()
        cluster.map("m")["k"] = 1

    with pytest.raises(TransactionAborted), cluster.transaction() as tx:
        work()
        tx.doom()
    assert (hook_calls, rows()) == ([], [])
    with cluster.transaction():
        work()
        assert hook_calls == []
    assert hook_calls == [(["kept"], 1)]


def _close() -> None:
    connection.close()


def _ignore_an_error() -> None:
    with pytest.raises(IntegrityError):
        add("a")


@pytest.mark.parametrize("break_transaction", [_ignore_an_error, lambda: transaction.set_rollback(True), _close])
def test_a_transaction_that_django_would_roll_back_is_aborted(
    cluster: coordlib.Cluster, register: Register, break_transaction: Callable[[], None]
) -> None:
    register()
    with pytest.raises(TransactionAborted), cluster.transaction():
        add("a")
        break_transaction()
    add("later")
    assert rows() == ["later"]


@only_postgresql
def test_a_deferred_constraint_raises_djangos_integrity_error(cluster: coordlib.Cluster, register: Register) -> None:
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


def test_a_statement_runs_only_on_its_own_threads_connection(cluster: coordlib.Cluster, register: Register) -> None:
    """Only the thread's own connection has the request's state, such as its search path."""
    register()
    with pytest.raises(RuntimeError), connection.cursor() as kept, cluster.transaction():
        kept.execute("INSERT INTO django_row VALUES ('a')")
        with pytest.raises(UsageError, match="on another thread"):
            in_thread(lambda: add("b"))
        with pytest.raises(UsageError, match="second alias"), cluster.transaction(propagation="requires_new"):
            add("new")
        with pytest.raises(UsageError, match="in use by another transaction"):
            Context().run(kept.execute, "SELECT 1")
        assert rows() == ["a"]
        late = copy_context()
        raise RuntimeError
    with pytest.raises(UsageError, match="has ended"):
        late.run(add, "late")
    assert rows() == []


def test_independent_work_can_use_a_second_alias_or_come_first(cluster: coordlib.Cluster, register: Register) -> None:
    register(), register("audit")
    with pytest.raises(RuntimeError), cluster.transaction():
        with cluster.transaction(propagation="requires_new"):
            add("first")
        add("undone")
        with cluster.transaction(propagation="requires_new"):
            add("audited", "audit")
        raise RuntimeError
    assert rows() == ["audited", "first"]


def test_a_connection_is_opened_only_for_a_statement(cluster: coordlib.Cluster, register: Register) -> None:
    """
    Accessing `connection`, entering `atomic()` or adding a commit hook must not connect to the database.

    If a statement then opens the connection, the `atomic()` block and the hook must still take effect.
    """
    register()
    connection.close()
    hook_calls: list[object] = []
    with cluster.transaction():
        transaction.on_commit(lambda: hook_calls.append(rows()))
        with transaction.atomic(savepoint=False):
            assert connection.connection is None
            add("a")
    connection.close()
    with cluster.transaction():
        assert connection.vendor
        cluster.map("m")["k"] = 1
    assert (hook_calls, connection.connection, connection.in_atomic_block) == ([["a"]], None, False)


def test_a_write_in_a_transaction_of_another_cluster_object_is_refused(register: Register) -> None:
    register()
    with coordlib.local() as other, pytest.raises(UsageError, match="COORDLIB_HANDLE"), other.transaction():
        assert rows() == []
        add("a")
    assert rows() == []


@pytest.mark.parametrize("way", ["is not registered", "second connection", "thread pool", "such as COMMIT"])
def test_a_write_that_would_escape_aborts_the_transaction(
    cluster: coordlib.Cluster, register: Register, way: str
) -> None:
    register()
    register("unregistered").close()
    with ThreadPoolExecutor(1) as pool, contextlib.closing(connection.copy()) as copy:
        writes: dict[str, Callable[[], object]] = {
            "is not registered": lambda: add("a", "unregistered"),
            "second connection": lambda: copy.cursor().execute("INSERT INTO django_row VALUES ('a')"),
            "thread pool": lambda: pool.submit(add, "a").result(),
            "such as COMMIT": lambda: run("INSERT INTO django_row VALUES ('a'); COMMIT"),
        }
        with pytest.raises(TransactionAborted, match=way), cluster.transaction(), pytest.raises(UsageError, match=way):
            writes[way]()
        pool.submit(connections.close_all).result()
    assert rows() == []


def test_an_independent_alias_commits_by_itself(cluster: coordlib.Cluster, register: Register) -> None:
    register()
    register("independent")
    coordlib.independent("independent")
    with pytest.raises(RuntimeError), cluster.transaction():
        add("aborted")
        add("kept", "independent")
        raise RuntimeError
    assert rows() == ["kept"]


def test_an_atomic_block_around_the_transaction_is_refused(cluster: coordlib.Cluster, register: Register) -> None:
    register()
    with transaction.atomic(), pytest.raises(UsageError, match="begin the transaction"), cluster.transaction():
        add("a")
    other = register("other")
    with pytest.raises(UsageError, match="only in the current transaction"), cluster.transaction() as tx:
        contextvars.Context().run(tx.enlist, other)


def test_a_connection_without_autocommit_is_refused(cluster: coordlib.Cluster, register: Register) -> None:
    register()
    transaction.set_autocommit(False)
    with pytest.raises(UsageError, match="autocommit of 'default' is off"), cluster.transaction():
        add("refused")
    transaction.set_autocommit(True)
    with cluster.transaction():
        add("a")
    assert rows() == ["a"]


@only_postgresql
@pytest.mark.usefixtures("database")
def test_an_unknown_alias_is_refused() -> None:
    with pytest.raises(ConfigError, match="DATABASES has no alias 'missing'"):
        Django(alias="missing")


def test_a_connection_that_cannot_return_to_autocommit_is_replaced(
    cluster: coordlib.Cluster, register: Register
) -> None:
    register()
    with pytest.MonkeyPatch.context() as patch, cluster.transaction():
        add("a")
        broken = connection.connection
        patch.setattr(connections["default"], "set_autocommit", Mock(side_effect=OperationalError("connection lost")))
    add("b")
    assert connection.connection is not broken
    assert in_thread(rows) == ["a", "b"]


def serve(view: Callable[[], object]) -> None:
    """Call a view as Django does, inside the `atomic()` blocks that ATOMIC_REQUESTS adds."""
    BaseHandler().make_view_atomic(view)()


@pytest.mark.parametrize("before", ["", "SELECT COUNT(*) FROM django_row", "SET NAMES 'utf8'"])
def test_a_transaction_takes_over_from_atomic_requests(
    cluster: coordlib.Cluster, register: Register, before: str
) -> None:
    register(ATOMIC_REQUESTS=True)
    own, hook_calls = connection.connection, []

    def view() -> None:
        if before:
            run(before)
        transaction.on_commit(lambda: hook_calls.append("request"))
        with pytest.raises(TransactionAborted), cluster.transaction() as tx:
            add("aborted")
            tx.doom()
        with cluster.transaction():
            add("committed")
            assert connection.connection is own
            transaction.on_commit(lambda: hook_calls.append("transaction"))
            cluster.map("m")["k"] = 1
        # After the coordlib transaction, the rest of the request is atomic again and keeps its own commit hooks.
        add("undone")
        raise RuntimeError

    with pytest.raises(RuntimeError):
        serve(view)
    assert (rows(), hook_calls, connection.get_autocommit()) == (["committed"], ["transaction"], True)


def test_marking_an_unused_connection_for_rollback_aborts_the_transaction(
    cluster: coordlib.Cluster, register: Register
) -> None:
    """
    A rollback request must abort the transaction even if the view has run no SQL.

    This happens in Django REST framework, which handles a ValidationError by calling `set_rollback()` on each
    connection.
    """

    @cluster.transactional
    def view() -> None:
        cluster.map("m")["k"] = 1
        for each in connections.all(initialized_only=True):
            if each.in_atomic_block:
                each.set_rollback(True)

    register(ATOMIC_REQUESTS=True)
    with pytest.raises(TransactionAborted, match="marked for rollback"):
        serve(view)
    assert "k" not in cluster.map("m")


@pytest.mark.parametrize("is_committed", [True, False])
def test_the_writes_of_hooks_do_not_depend_on_the_rest_of_an_atomic_request(
    cluster: coordlib.Cluster, register: Register, is_committed: bool
) -> None:
    def view() -> None:
        with contextlib.suppress(TransactionAborted), cluster.transaction() as tx:
            add("body")
            for hook in (lambda: add("hook"), lambda: add("hook"), cluster.transactional(lambda: add("last"))):
                (tx.on_commit if is_committed else tx.on_abort)(hook)
            if not is_committed:
                tx.doom()
        add("undone")
        raise RuntimeError

    register(ATOMIC_REQUESTS=True)
    with pytest.raises(RuntimeError):
        serve(view)
    assert rows() == ["body"] * is_committed + ["hook", "last"]
    assert connection.get_autocommit()


@only_postgresql
def test_an_atomic_request_cannot_write_if_its_transaction_cannot_resume_after_a_hook(
    cluster: coordlib.Cluster, register: Register
) -> None:
    def view() -> None:
        fail = Mock(side_effect=OperationalError("connection lost"))
        with pytest.MonkeyPatch.context() as patch, cluster.transaction() as tx:
            add("body")
            tx.on_commit(lambda: patch.setattr(connections["default"], "set_autocommit", fail))
        add("refused")

    register(ATOMIC_REQUESTS=True)
    with pytest.raises(transaction.TransactionManagementError, match="can't execute queries"):
        serve(view)
    assert rows() == ["body"]


def _write_through_the_driver() -> None:
    connection.connection.cursor().execute("INSERT INTO django_row VALUES ('unseen')")


@only_postgresql
@pytest.mark.parametrize(
    "before",
    [
        lambda: add("written"),
        _write_through_the_driver,
        lambda: run("SELECT name FROM django_row FOR SHARE"),
        lambda: run("SET LOCAL search_path = public"),
        lambda: run("SELECT 1; set  /* tenant */ local shop.tenant = 'a'"),
        lambda: run("SET CONSTRAINTS ALL IMMEDIATE"),
        lambda: run("SELECT set_config('shop.tenant', name, true) FROM django_row"),
        lambda: run("SELECT pg_advisory_xact_lock(1)"),
        lambda: transaction.set_rollback(True),
    ],
)
def test_a_request_that_has_done_more_than_read_is_not_taken_over(
    cluster: coordlib.Cluster, register: Register, before: Callable[[], object]
) -> None:
    register(ATOMIC_REQUESTS=True)
    with pytest.raises(UsageError, match="non_atomic_requests"):
        serve(lambda: (before(), cluster.transactional(add)("a")))
    serve(lambda: cluster.transactional(add)("next"))
    assert rows() == ["next"]


def _select_tenant_in_a_query(name: str, value: str, *, is_local: bool) -> Callable[[], object]:
    body = f"SELECT set_config('{name}', '{value}', {is_local})"
    run(f"CREATE OR REPLACE FUNCTION pg_temp.select_tenant() RETURNS text LANGUAGE sql AS $${body}$$")
    return lambda: run("SELECT pg_temp.select_tenant() FROM pg_database")


@only_postgresql
@pytest.mark.parametrize(("name", "value"), [("search_path", "tenant"), ("role", "pg_monitor")])
def test_a_request_cannot_write_after_losing_the_tenant_that_a_function_selected(
    cluster: coordlib.Cluster, register: Register, name: str, value: str
) -> None:
    def view() -> None:
        select_tenant()
        with pytest.raises(UsageError, match="local setting") as refusal:
            cluster.transactional(add)("in the transaction")
        assert "local search path or role" in str(refusal.value.__cause__)
        with pytest.raises(UsageError):
            cluster.transactional(add)("in a second attempt")
        with pytest.raises(transaction.TransactionManagementError):
            add("in the view")
        with pytest.raises(connection.Database.Error, match="read-only"):
            _write_through_the_driver()

    register(ATOMIC_REQUESTS=True)
    select_tenant = _select_tenant_in_a_query(name, value, is_local=True)
    serve(view)
    serve(lambda: cluster.transactional(add)("next"))
    assert rows() == ["next"]


@only_postgresql
def test_a_request_is_taken_over_if_its_tenant_outlasts_the_commit(
    cluster: coordlib.Cluster, register: Register
) -> None:
    register(ATOMIC_REQUESTS=True)
    select_tenant = _select_tenant_in_a_query("search_path", "tenant, public", is_local=False)
    serve(lambda: (select_tenant(), cluster.transactional(add)("a")))
    assert rows() == ["a"]


@only_postgresql
def test_a_request_with_an_open_cursor_is_not_taken_over(cluster: coordlib.Cluster, register: Register) -> None:
    """
    Under ATOMIC_REQUESTS, coordlib normally ends Django's transaction and starts its own.

    It must refuse to do so during a `QuerySet.iterator()` loop, because that would close the loop's cursor.
    """

    def view() -> None:
        with connection.chunked_cursor() as cursor:
            cursor.execute("SELECT name FROM django_row")
            cluster.transactional(add)("a")

    register(ATOMIC_REQUESTS=True)
    with pytest.raises(UsageError, match="iterator"):
        serve(view)
    assert rows() == []


@only_postgresql
@pytest.mark.parametrize("app", ["cacheops", "cachalot.apps.CachalotConfig"])
def test_a_query_cache_that_cannot_see_the_transaction_is_refused(
    cluster: coordlib.Cluster, register: Register, monkeypatch: pytest.MonkeyPatch, app: str
) -> None:
    register()
    monkeypatch.setattr(settings, "INSTALLED_APPS", [app])
    with pytest.raises(coordlib.ConfigError, match="INSTALLED_APPS"):
        cluster.transactional(add)("a")
    assert rows() == []


@only_mysql
def test_repeatable_read_in_the_settings_is_refused_at_registration(
    register: Register, database: dict[str, Any]
) -> None:
    with pytest.raises(ConfigError, match=READ_COMMITTED):
        register(OPTIONS={**database["OPTIONS"], "isolation_level": "REPEATABLE READ"})


@only_mysql
@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("is_callee", [False, True])
def test_the_default_level_of_the_server_is_refused_but_only_in_a_transaction(
    cluster: coordlib.Cluster, register: Register, database: dict[str, Any], is_callee: bool, is_connected: bool
) -> None:
    def view(_: object) -> None:
        with pytest.raises(ConfigError, match=READ_COMMITTED):
            add("refused")

    register(OPTIONS={**database["OPTIONS"], "isolation_level": None})
    if not is_connected:
        connection.close()
    with pytest.raises(TransactionAborted, match=READ_COMMITTED), cluster.transaction() as tx:
        services.call(cluster, view) if is_callee else view(tx)
    add("plain")
    assert rows() == ["plain"]


@only_mysql
@pytest.mark.parametrize(
    "options", [{}, {"isolation_level": None, "init_command": "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED"}]
)
def test_a_get_or_create_that_loses_its_race_finds_the_row(
    cluster: coordlib.Cluster, register: Register, database: dict[str, Any], options: dict[str, Any]
) -> None:
    register(OPTIONS=database["OPTIONS"] | options)
    with cluster.transaction():
        assert rows() == []
        with coordlib.independent():
            in_thread(lambda: add("a"))
        with pytest.raises(IntegrityError), transaction.atomic():
            add("a")
        assert rows() == ["a"]


def test_a_request_with_a_snapshot_or_its_own_atomic_block_is_not_taken_over(
    cluster: coordlib.Cluster, register: Register, database: dict[str, Any]
) -> None:
    level = "serializable" if "OPTIONS" in database else psycopg_any.IsolationLevel.REPEATABLE_READ
    register(ATOMIC_REQUESTS=True, OPTIONS={**database.get("OPTIONS", {}), "isolation_level": level})
    with pytest.raises(UsageError, match="snapshot"):
        serve(lambda: (rows(), cluster.transactional(add)("a")))
    for view in (transaction.atomic(), lambda view: transaction.non_atomic_requests(transaction.atomic(view))):
        with pytest.raises(UsageError, match="begin the transaction first"):
            serve(view(lambda: cluster.transactional(add)("a")))
    assert rows() == []


@only_postgresql
def test_a_conflict_is_raised_unless_the_application_allows_retries(
    cluster: coordlib.Cluster, register: Register
) -> None:
    register()
    conflicts = [coordlib.TransactionConflict("second"), coordlib.TransactionConflict("first")]

    def work() -> None:
        add("a")
        if conflicts:
            raise conflicts.pop()

    with pytest.raises(coordlib.TransactionConflict, match="retries= was not given"):
        cluster.transactional(work)()
    cluster.transactional(retries=1)(work)()
    assert rows() == ["a"]


# --- connections ------------------------------------------------------------------------------------------


def test_a_transaction_inside_a_django_test_case_is_a_savepoint(cluster: coordlib.Cluster, register: Register) -> None:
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


@pytest.mark.parametrize("in_test_case", [False, True])
def test_a_read_only_transaction_can_only_read(
    cluster: coordlib.Cluster, register: Register, in_test_case: bool
) -> None:
    register()
    with contextlib.ExitStack() as stack:
        if in_test_case:
            stack.callback(django_test.TestCase._rollback_atomics, django_test.TestCase._enter_atomics())
        add("a")
        with pytest.raises(UsageError, match="read_only=True"), cluster.transaction(read_only=True):
            add("b")
        with cluster.transaction(read_only=True), transaction.atomic():
            assert rows() == ["a"]


def test_copy_and_callproc_on_an_earlier_cursor_join_the_transaction(
    cluster: coordlib.Cluster, register: Register
) -> None:
    """`copy()` and `callproc()` bypass Django's `execute_wrappers`, so their writes could escape the transaction."""
    register()
    is_postgresql = connection.vendor == "postgresql"
    if not is_postgresql:
        run("CREATE PROCEDURE IF NOT EXISTS add_row(name TEXT) INSERT INTO django_row VALUES (name)")
    with connection.cursor() as cursor:
        for name in "rolled back", "kept":
            with contextlib.suppress(KeyError), cluster.transaction():
                if is_postgresql and not psycopg_any.is_psycopg3:
                    cursor.copy_from(io.StringIO(name), "django_row")
                elif is_postgresql:
                    with cursor.copy("COPY django_row FROM STDIN") as copy:
                        copy.write_row([name])
                else:
                    cursor.callproc("add_row", [name])
                if name == "rolled back":
                    raise KeyError
    assert rows() == ["kept"]


def test_a_persistent_connection_is_kept_and_discarded_if_it_was_lost(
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
    with pytest.raises(OperationalError):  # a new connection would lack the request's state
        cluster.transactional(add)("lost")
    cluster.transactional(add)("b")
    assert rows() == ["a", "b"]


@pytest.mark.slow
def test_connecting_to_a_server_that_never_answers_times_out(
    cluster: coordlib.Cluster, register: Register, silent_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    register()
    connection.close()
    with monkeypatch.context() as patch:
        patch.setitem(connection.settings_dict, "HOST", "127.0.0.1")
        patch.setitem(connection.settings_dict, "PORT", silent_port)
        with pytest.raises(OperationalError), cluster.transaction(timeout=600):
            add("a")


@pytest.mark.slow
@only_postgresql
@pytest.mark.parametrize("has_pool", [False, pytest.param(True, marks=needs_pool)])
def test_the_health_check_of_a_frozen_connection_times_out(
    cluster: coordlib.Cluster, register: Register, has_pool: bool
) -> None:
    options = {"OPTIONS": {"pool": {"min_size": 1, "max_size": 1}}} if has_pool else {"CONN_MAX_AGE": None}
    register(CONN_HEALTH_CHECKS=True, **options)
    (process,) = run("SELECT pg_backend_pid()")
    close_old_connections()
    pause(process)
    try:
        cluster.transactional(timeout=60)(add)("a")
    finally:
        os.kill(process, signal.SIGCONT)
    assert rows() == ["a"]


def test_setting_up_a_new_connection_times_out_if_the_server_stops_answering(
    cluster: coordlib.Cluster, register: Register, clock: Clock
) -> None:
    def hang(**_: object) -> None:
        clock.now += 100
        run(f"SELECT {'pg_sleep' if connection.vendor == 'postgresql' else 'SLEEP'}(600)")

    register()
    connection.close()
    connection_created.connect(hang)
    try:
        with pytest.raises(OperationalError), cluster.transaction():
            add("a")
    finally:
        connection_created.disconnect(hang)


def test_a_statement_is_cancelled_at_the_deadline(cluster: coordlib.Cluster, register: Register) -> None:
    register()
    with pytest.raises((OperationalError, TransactionAborted)), cluster.transaction(timeout=0.2):
        run(f"SELECT {'pg_sleep' if connection.vendor == 'postgresql' else 'SLEEP'}(600)")
    add("later")


@needs_pool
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


def host(cluster: coordlib.Cluster, **methods: Callable[..., object]) -> Any:
    cluster.participant("rows")(service_of(**methods))
    cluster.host_services()
    return cluster.service("rows")


def test_the_hooks_of_every_call_to_a_service_wait_for_the_commit(
    cluster: coordlib.Cluster, register: Register
) -> None:
    register()
    seen = []

    def save(name: str) -> None:
        with transaction.atomic():
            add(name)
            transaction.on_commit(lambda: seen.append((name, rows())))
        with contextlib.suppress(KeyError), transaction.atomic():
            transaction.on_commit(lambda: seen.append(("undone", [])))
            raise KeyError

    service = host(cluster, save=save)
    with pytest.raises(KeyError), cluster.transaction():
        service.save("aborted")
        raise KeyError
    with cluster.transaction():
        service.save("a")
        service.save("b")
        assert seen == []
    until(lambda: len(seen) >= 2)
    assert seen == [("a", ["a", "b"]), ("b", ["a", "b"])]


def test_the_hooks_of_an_async_service_can_use_the_orm(register: Register) -> None:
    register().close()
    seen = []

    def save(name: str) -> None:
        add(name)
        transaction.on_commit(look)

    def look() -> None:
        # Hooks run on asgiref's shared thread, which may still have a connection to another test's server.
        with contextlib.closing(connections.create_connection("default")) as own, own.cursor() as cursor:
            cursor.execute("SELECT name FROM django_row ORDER BY name")
            seen.append([name for (name,) in cursor.fetchall()])

    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            resource = cluster.resource(Django(is_durable=False))

            @cluster.participant("rows")
            class Rows:
                async def save(self, name: str) -> None:
                    await sync_to_async(save)(name)

            await cluster.host_services()
            async with cluster.transaction():
                await cluster.service("rows").save("a")
                await cluster.service("rows").save("b")
        resource.close()

    asyncio.run(main())
    assert seen == [["a", "b"], ["a", "b"]]


@only_postgresql
def test_the_hooks_of_a_service_get_the_search_path_of_their_call(
    cluster: coordlib.Cluster, register: Register
) -> None:
    register()
    seen: list[str] = []

    def visit(tenant: str) -> None:
        run(f"SET search_path = {tenant}")
        for on_commit in transaction.on_commit, cluster.on_commit:
            on_commit(lambda: seen.extend(run("SHOW search_path")))

    service = host(cluster, visit=visit)
    with cluster.transaction():
        service.visit("ada")
        service.visit("bob")
    until(lambda: len(seen) >= 4)
    assert seen == ["ada", "ada", "bob", "bob"]


def test_a_refusal_in_a_later_call_to_a_service_aborts_even_if_it_is_caught(
    cluster: coordlib.Cluster, register: Register
) -> None:
    register()

    def commit() -> None:
        with contextlib.suppress(UsageError):
            run("COMMIT")

    service = host(cluster, add=add, end=commit)
    with pytest.raises(TransactionAborted, match="a statement such as COMMIT"), cluster.transaction():
        service.add("a")
        service.end()
    assert rows() == []


def test_a_service_cannot_use_the_connection_of_an_earlier_transaction(
    cluster: coordlib.Cluster, register: Register
) -> None:
    register()
    kept = []

    @cluster.participant("rows")
    class Rows:
        def add(self, name: str) -> None:
            kept.append(connections["default"])
            with kept[0].cursor() as cursor:
                cursor.execute("INSERT INTO django_row VALUES (%s)", [name])

    cluster.host_services()
    with cluster.transaction():
        cluster.service("rows").add("a")
    with pytest.raises(coordlib.ServiceError, match=r"TransactionRefused: .* look it up again"), cluster.transaction():
        cluster.service("rows").add("b")
    kept[0].connection.close()  # Django reconnected before the statement was refused
    assert rows() == ["a"]


@only_postgresql
def test_another_process_finishes_a_prepared_branch(cluster: coordlib.Cluster, register: Register) -> None:
    resource = register()
    with pytest.raises(RuntimeError), cluster.transaction() as tx:
        add("a")
        (participant,) = tx._scope.work.participants
        participant.prepare(0).run()  # type: ignore[union-attr]
        (found,) = resource.prepared()
        assert resource.finish(found, False) is Finish.DONE
        raise RuntimeError
    assert rows() == []


@only_postgresql
def test_the_connections_for_recovery_assume_the_configured_role(register: Register) -> None:
    register()
    run("DROP ROLE IF EXISTS django_owner; CREATE ROLE django_owner SUPERUSER")
    resource = register("assuming", OPTIONS={"assume_role": "django_owner"})
    assert isinstance(resource.adapter, PostgreSQLBase)
    assert resource.adapter.run_outside_branch(lambda own: own.execute("SELECT current_user")) == [["django_owner"]]


@only_postgresql
@pytest.mark.parametrize("kind", [coordlib.Cluster, coordlib.AsyncCluster])
def test_a_coroutine_uses_the_orm_and_its_hooks_through_sync_to_async(register: Register, kind: Any) -> None:
    register().close()
    hook_calls: list[object] = []

    def work() -> None:
        add("a")
        transaction.on_commit(lambda: hook_calls.append((rows(), threading.current_thread())))

    async def view() -> None:
        cluster = kind.local()
        resource = Django(is_durable=False)
        with contextlib.closing(resource):
            if kind is coordlib.AsyncCluster:
                cluster.resource(resource)
            else:
                cluster.resource(resource)
                with pytest.raises(UsageError, match="async with"), cluster.transaction():
                    await sync_to_async(work)()
            async with cluster.transaction():
                await sync_to_async(work)()
            await (cluster.close() or asyncio.sleep(0))

    async_to_sync(view)()
    assert hook_calls == [(["a"], threading.current_thread())]


def test_an_interrupted_commit_does_not_keep_the_connection(
    cluster: coordlib.Cluster, register: Register, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(*_: object) -> bytes:
        raise KeyboardInterrupt

    resource = register()
    monkeypatch.setattr("coordlib.txn.commit._decide_body", interrupted)
    with pytest.raises(KeyboardInterrupt), cluster.transaction():
        add("interrupted")
        cluster.map("m")["k"] = 1
    add("later")
    until(lambda: not resource.prepared())
    assert rows() == ["later"]


def test_a_commit_whose_outcome_the_log_has_forgotten_does_not_keep_the_connection(
    cluster: coordlib.Cluster, register: Register, monkeypatch: pytest.MonkeyPatch
) -> None:
    resource = register()
    monkeypatch.setattr("coordlib.txn.commit.commands", Mock(decode_reply=lambda _: (TxStatus.UNKNOWN, "", 0)))
    with pytest.raises(coordlib.TransactionOutcomeUnknown, match="no longer keeps"), cluster.transaction():
        add("a")
        cluster.map("m")["k"] = 1
    add("b")
    until(lambda: not resource.prepared())
    assert "b" in in_thread(rows)


@pytest.mark.parametrize("obstacle", ["closed cluster", "full backlog"])
def test_a_commit_that_cannot_be_finished_in_the_background_does_not_keep_the_connection(
    cluster: coordlib.Cluster, register: Register, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    def interrupted(*_: object) -> bytes:
        if obstacle == "closed cluster":
            cluster.close()
        else:
            monkeypatch.setattr("coordlib.api.transactions.recovery.agent.UNFINISHED_MAX", 0)
        raise KeyboardInterrupt

    resource = register()
    monkeypatch.setattr("coordlib.txn.commit._decide_body", interrupted)
    with pytest.raises(KeyboardInterrupt), cluster.transaction():
        add("interrupted")
        cluster.map("m")["k"] = 1
    add("later")
    retry_while_busy(lambda: [resource.finish(branch, False) for branch in resource.prepared()])
    assert in_thread(rows) == ["later"]


@only_postgresql
def test_a_database_that_cannot_prepare_is_refused_in_a_transaction(
    cluster: coordlib.Cluster, register: Register
) -> None:
    connections.settings["notes"] = connections.configure_settings(
        {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
    )["default"]
    with contextlib.closing(cluster.resource(Django(alias="notes"))) as notes:
        assert notes.name == "notes::memory:"  # SQLite has no HOST or PORT
        with pytest.raises(ConfigError, match="COORDLIB_DATABASES"), cluster.transaction():
            run("SELECT 1", alias="notes")
        with pytest.raises(UsageError, match="registered already"):
            cluster.resource(Django("again", alias="notes"))
    with pytest.raises(UsageError, match="is None"), cluster.transaction() as tx:
        tx.enlist(register(), using=None)


def _reserve(request: Any) -> HttpResponse:
    """Insert a row inside `atomic()`, like a view under ATOMIC_REQUESTS."""
    with transaction.atomic():
        add(request.GET["name"])
        transaction.on_commit(lambda: request.hook_calls.append(rows()))
    return HttpResponse()


@pytest.mark.parametrize("max_age", [0, None])
def test_the_middleware_lets_the_orm_take_part(
    cluster: coordlib.Cluster, register: Register, max_age: int | None
) -> None:
    register(CONN_MAX_AGE=max_age).close()
    hook_calls: list[object] = []
    with coordlib.local() as other:
        databases = {"default": {"name": "rows", "is_durable": False}}
        with django_test.override_settings(COORDLIB_HANDLE=other, COORDLIB_DATABASES=databases, COORDLIB_PATHS=["/"]):
            TransactionMiddleware(_reserve)
            middleware = TransactionMiddleware(_reserve)

        def serve(name: str, header: str) -> str:
            request = django_test.RequestFactory().get("/", {"name": name}, headers={HEADER: header})
            request.hook_calls = hook_calls
            response = middleware(request)
            close_old_connections()
            assert name not in rows()
            return str(response[VOTE_HEADER])

        def call(name: str) -> None:
            with other.export_transaction("GET") as exported:
                exported.receive(Context().run(serve, name, exported.header))

        with contextlib.closing(other._node.component(Coordinator).agent.resources["rows"]), other:  # type: ignore[type-var]
            with pytest.raises(RuntimeError), other.transaction():
                call("rolled-back")
                raise RuntimeError
            with other.transaction(), independent_calls():
                call("a")
                # The same thread must serve this second call while the branch of the first is still prepared.
                call("b")
                assert hook_calls == []
    assert rows() == ["a", "b"]
    assert len(hook_calls) == 2


def test_a_durable_block_needs_a_setting_and_then_follows_the_outcome(
    cluster: coordlib.Cluster, register: Register
) -> None:
    register()
    add_durably = transaction.atomic(durable=True)(add)
    with pytest.raises(TransactionAborted, match="COORDLIB_ALLOW_DURABLE"), cluster.transaction():
        services.call(cluster, lambda _: add_durably("refused"))
    with django_test.override_settings(COORDLIB_ALLOW_DURABLE=True):
        with pytest.raises(TransactionAborted), cluster.transaction() as tx:
            add_durably("aborted")
            tx.doom()
        with cluster.transaction():
            add_durably("committed")
            with pytest.raises(RuntimeError, match="cannot be nested"), transaction.atomic():
                add_durably("nested")
    assert rows() == ["committed"]


@only_postgresql
@pytest.mark.parametrize("is_callee", [False, True])
def test_hooks_run_in_order_with_the_language_and_the_tenant_from_when_they_were_registered(
    cluster: coordlib.Cluster, register: Register, is_callee: bool
) -> None:
    register()
    seen = []

    def read_settings() -> list[str]:
        in_python = [translation.get_language(), timezone.get_current_timezone_name()]
        return [*in_python, *run("SHOW search_path"), *run("SHOW app.tenant")]

    def select(tenant: str) -> None:
        run(f"SET search_path = {tenant}")
        run("SELECT set_config(%s, %s, false)", "app.tenant", tenant)

    def view(_: object) -> None:
        for language, on_commit in (("de", transaction.on_commit), ("fr", cluster.on_commit)):
            select(language)
            with translation.override(language), timezone.override("Asia/Tokyo"):
                on_commit(lambda: seen.append(read_settings()))
        with contextlib.suppress(KeyError), transaction.atomic():  # Django rebuilds its list of hooks
            raise KeyError
        select("public")

    with cluster.transaction() as tx:
        services.call(cluster, view) if is_callee else view(tx)
    until(lambda: len(seen) == 2)
    assert seen == [["de", "Asia/Tokyo", "de", "de"], ["fr", "Asia/Tokyo", "fr", "fr"]]
    assert read_settings()[1:] == ["UTC", "public", "public"]


current, clients, unused = threading.local(), threading.local(), threading.local()


@pytest.fixture
def tenant_middleware(register: Register) -> Iterator[None]:
    """Make this module's thread-locals those of a middleware."""
    register()
    with django_test.override_settings(MIDDLEWARE=[f"{__name__}.select_tenant"]):
        yield
    vars(current).clear()
    vars(clients).clear()


@only_postgresql
@pytest.mark.usefixtures("tenant_middleware")
@pytest.mark.parametrize("is_declared", [False, True])
def test_a_callees_hook_gets_only_the_thread_locals_that_are_declared(
    cluster: coordlib.Cluster, is_declared: bool
) -> None:
    seen, values = [], {"tenant": "acme", "ticket": io.BytesIO()}

    def view(_: object) -> None:
        vars(current).update(values)
        clients.name = "redis"
        transaction.on_commit(lambda: seen.append(vars(current) | vars(clients)))
        vars(current).clear()

    paths = [f"{__name__}.current"] if is_declared else []
    with django_test.override_settings(COORDLIB_THREAD_LOCALS=paths), cluster.transaction():
        services.call(cluster, view)
    until(lambda: seen == [values if is_declared else {}])


@only_postgresql
@pytest.mark.usefixtures("tenant_middleware")
@pytest.mark.parametrize("where", ["callee", "thread"])
@pytest.mark.parametrize("kind", ["django", "coordlib"])
def test_a_hook_that_would_lose_an_undeclared_tenant_is_refused_with_the_setting_to_add(
    cluster: coordlib.Cluster, where: str, kind: str
) -> None:
    message = rf'COORDLIB_THREAD_LOCALS = \["{__name__}:current"\].*{__name__}:unused'

    def view(_: object = None) -> None:
        current.tenant, clients.file = "acme", io.BytesIO()
        with pytest.raises(UsageError, match=message):
            (transaction.on_commit if kind == "django" else cluster.on_commit)(lambda: add("hook"))

    with pytest.raises(TransactionAborted, match="COORDLIB_THREAD_LOCALS"), cluster.transaction():
        services.call(cluster, view) if where == "callee" else in_thread(view)
    assert rows() == []


@only_postgresql
@pytest.mark.usefixtures("tenant_middleware")
def test_a_hook_that_stays_on_its_thread_needs_no_declaration(cluster: coordlib.Cluster) -> None:
    with cluster.transaction():
        current.tenant = "acme"
        transaction.on_commit(lambda: add(current.tenant))
    assert rows() == ["acme"]


class TenantBackend(locmem.EmailBackend):  # type: ignore[misc]
    """A mail backend of the application, which could choose its server by the tenant."""


@only_postgresql
@pytest.mark.usefixtures("tenant_middleware")
@pytest.mark.parametrize("backend", [TenantBackend, locmem.EmailBackend])
def test_a_callees_mail_needs_a_declaration_even_with_a_backend_for_tests(
    cluster: coordlib.Cluster, backend: type[locmem.EmailBackend]
) -> None:
    def send(_: object) -> None:
        current.tenant = "acme"
        with contextlib.suppress(UsageError):
            backend().send_messages([mail.EmailMessage("receipt", to=["a@example.com"])])

    with pytest.raises(TransactionAborted, match="COORDLIB_THREAD_LOCALS"), cluster.transaction():
        services.call(cluster, send)


@only_postgresql
@pytest.mark.usefixtures("database")
@pytest.mark.parametrize(
    ("paths", "message"),
    [
        ("shop.current", "must be a list"),
        ([current], "must be a list"),
        (["absent.current"], "cannot be imported"),
        ([f"{__name__}.absent"], "cannot be imported"),
        (["django.utils.timezone._active"], "not a threading.local"),
    ],
)
def test_a_wrong_declaration_is_reported_at_start_up(cluster: coordlib.Cluster, paths: object, message: str) -> None:
    changes = django_test.override_settings(COORDLIB_HANDLE=cluster, COORDLIB_THREAD_LOCALS=paths)
    with changes, pytest.raises(ConfigError, match=message):
        TransactionMiddleware(Mock())


def test_a_callee_votes_no_if_django_rolls_back_its_writes(cluster: coordlib.Cluster, register: Register) -> None:
    """A view can catch a database error and report success, although Django rolls back its writes."""

    def call(work: Callable[[], object]) -> None:
        def get_response(request: object) -> HttpResponse:
            serve(lambda: (work(), transaction.set_rollback(True)))
            return HttpResponse(status=201)

        with django_test.override_settings(
            COORDLIB_HANDLE=cluster, COORDLIB_DATABASES={"default": {}}, COORDLIB_PATHS=["/"]
        ):
            middleware = TransactionMiddleware(get_response)
        with cluster.transaction(), cluster.export_transaction("GET") as exported:
            request = django_test.RequestFactory().get("/", headers={HEADER: exported.header})
            exported.receive(Context().run(middleware, request)[VOTE_HEADER])

    register(ATOMIC_REQUESTS=True)
    call(rows)
    with pytest.raises(TransactionAborted, match="set_rollback"):
        call(lambda: add("a"))
    assert rows() == []


@only_postgresql
def test_a_post_that_ends_in_a_server_error_votes_no_although_it_wrote_nothing(
    cluster: coordlib.Cluster, register: Register
) -> None:
    register()
    with django_test.override_settings(
        COORDLIB_HANDLE=cluster, COORDLIB_DATABASES={"default": {}}, COORDLIB_PATHS=["/"]
    ):
        middleware = TransactionMiddleware(lambda request: HttpResponse(status=503))
    with (
        pytest.raises(TransactionAborted, match="retry the whole transaction"),
        cluster.transaction(),
        cluster.export_transaction("POST") as exported,
    ):
        response = Context().run(middleware, django_test.RequestFactory().post("/", headers={HEADER: exported.header}))
        exported.receive(response[VOTE_HEADER])


@only_postgresql
def test_an_exception_that_reaches_the_middleware_becomes_a_response_that_votes_no(
    cluster: coordlib.Cluster, register: Register, monkeypatch: pytest.MonkeyPatch
) -> None:
    def get_response(request: object) -> None:
        add("a")
        raise KeyError

    register()
    monkeypatch.setattr("coordlib.contrib.django.response_for_exception", lambda *_: HttpResponse(status=500))
    with django_test.override_settings(
        COORDLIB_HANDLE=cluster, COORDLIB_DATABASES={"default": {}}, COORDLIB_PATHS=["/"]
    ):
        middleware = TransactionMiddleware(get_response)
    with pytest.raises(TransactionAborted), cluster.transaction(), cluster.export_transaction("GET") as exported:
        response = Context().run(middleware, django_test.RequestFactory().get("/", headers={HEADER: exported.header}))
        exported.receive(response[VOTE_HEADER])
    assert (response.status_code, rows()) == (500, [])


# --- failed requests that have locked rows ----------------------------------------------------------------


def lock_row() -> None:
    is_postgresql = connection.vendor == "postgresql"
    if is_postgresql:
        run("SELECT current_setting('transaction_isolation'), set_config('lock_timeout', %s, true)", "60s")
    run(f"SELECT 1 FROM django_row WHERE name IN (%s) ORDER BY name FOR {'NO KEY ' * is_postgresql}UPDATE", "a")


def lock_and_add() -> None:
    lock_row()
    add("b")


def is_row_locked() -> bool:
    return not Context().run(in_thread, lambda: run("SELECT 1 FROM django_row WHERE name = 'a' FOR UPDATE SKIP LOCKED"))


def call_view(cluster: coordlib.Cluster, work: Callable[[], object], ending: str) -> None:
    """Send a joined request to a view that runs `work`, and then ends in the given way."""

    def view(request: object) -> HttpResponse:
        work()
        if ending == "Http404":
            raise Http404
        if ending == "ValidationError":
            raise import_module("rest_framework.exceptions").ValidationError
        return HttpResponse(status=int(ending))

    with django_test.override_settings(
        COORDLIB_HANDLE=cluster,
        COORDLIB_DATABASES={"default": {}},
        COORDLIB_PATHS=["/"],
        MIDDLEWARE=["coordlib.contrib.django.TransactionMiddleware"],
        REST_FRAMEWORK={"UNAUTHENTICATED_USER": None, "DEFAULT_AUTHENTICATION_CLASSES": []},
        ROOT_URLCONF=(urls := ModuleType("urls")),
        ALLOWED_HOSTS=["*"],
    ):
        api_view = import_module("rest_framework.decorators").api_view
        vars(urls)["urlpatterns"] = [path("", api_view()(view) if ending == "ValidationError" else view)]
        handler = BaseHandler()
        Context().run(handler.load_middleware)
        with cluster.export_transaction("GET") as exported:
            request = django_test.RequestFactory().get("/", headers={HEADER: exported.header})
            response = Context().run(handler.get_response, request)
            exported.receive(response[VOTE_HEADER])
    assert response.status_code == int({"Http404": "404", "ValidationError": "400"}.get(ending, ending))


@pytest.mark.parametrize("is_atomic", [False, True])
def test_a_view_that_fails_after_locking_a_row_releases_it_and_can_be_called_again(
    cluster: coordlib.Cluster, register: Register, is_atomic: bool
) -> None:
    register(ATOMIC_REQUESTS=is_atomic)
    add("a")
    with cluster.transaction():
        for ending in ("Http404", "400", "ValidationError"):
            call_view(cluster, lock_row, ending)
            assert not is_row_locked()
        call_view(cluster, lock_and_add, "200")
    assert rows() == ["a", "b"]


@pytest.mark.parametrize("ending", ["Http404", "400", "ValidationError"])
def test_a_view_that_fails_after_locking_and_writing_votes_no(
    cluster: coordlib.Cluster, register: Register, ending: str
) -> None:
    register(ATOMIC_REQUESTS=True)
    add("a")
    with pytest.raises(TransactionAborted), cluster.transaction():
        call_view(cluster, lock_and_add, ending)
    assert rows() == ["a"]


@only_postgresql
@pytest.mark.parametrize(
    ("statement", "ending"),
    [
        ("SELECT django_add()", "Http404"),
        ("SELECT django_add() FROM django_row FOR UPDATE", "Http404"),
        ("WITH gone AS (DELETE FROM django_row RETURNING name) SELECT name FROM gone", "Http404"),
        ("SELECT * FROM django_adding", "400"),
    ],
)
def test_a_row_lock_does_not_hide_the_write_of_a_query(
    cluster: coordlib.Cluster, register: Register, statement: str, ending: str
) -> None:
    def lock_and_query() -> None:
        lock_row()
        run(statement)

    register(ATOMIC_REQUESTS=True)
    run(
        "CREATE OR REPLACE FUNCTION django_add() RETURNS int LANGUAGE sql "
        "AS $$ INSERT INTO django_row VALUES ('b') RETURNING 1 $$"
    )
    run("CREATE OR REPLACE VIEW django_adding AS SELECT django_add()")
    add("a")
    with pytest.raises(TransactionAborted), cluster.transaction():
        call_view(cluster, lock_and_query, ending)
    assert rows() == ["a"]


@only_postgresql
def test_a_view_that_succeeds_keeps_its_row_locks_until_the_decision(
    cluster: coordlib.Cluster, register: Register
) -> None:
    register(ATOMIC_REQUESTS=True)
    add("a")
    with cluster.transaction():
        call_view(cluster, lock_row, "200")
        assert is_row_locked()
    until(lambda: not is_row_locked())


# --- advisory locks ---------------------------------------------------------------------------------------

ADVISORY_LOCKS = "SELECT objid FROM pg_locks WHERE locktype = 'advisory'"


@only_postgresql
@pytest.mark.parametrize(
    "unlock",
    [
        lambda cursor: cursor.execute("SELECT pg_advisory_unlock(7)"),
        lambda cursor: cursor.execute("SELECT pg_advisory_unlock(%(key)s)", {"key": 7}),
        lambda cursor: cursor.execute(
            psycopg_any.sql.SQL("SELECT pg_advisory_unlock({})").format(psycopg_any.sql.Literal(7))
        ),
        lambda cursor: cursor.callproc("pg_advisory_unlock", [7]),
    ],
    ids=["literal", "parameter", "composed", "callproc"],
)
def test_an_advisory_lock_around_atomic_is_kept_until_the_commit(
    cluster: coordlib.Cluster, register: Register, unlock: Callable[[Any], object]
) -> None:
    register()
    with cluster.transaction(), connection.cursor() as cursor:
        run("SELECT pg_advisory_lock(7)")
        with transaction.atomic():
            add("a")
        unlock(cursor)
        assert cursor.fetchone() == (True,)
        assert run(ADVISORY_LOCKS) == [7]
        cluster.map("m")["k"] = 1
    assert (rows(), run(ADVISORY_LOCKS)) == (["a"], [])


@only_postgresql
@pytest.mark.parametrize("is_copy", [False, True])
def test_an_advisory_lock_on_another_connection_cannot_protect_a_write(
    cluster: coordlib.Cluster, register: Register, is_copy: bool
) -> None:
    register()
    register("locks")
    with (
        contextlib.closing(connection.copy() if is_copy else connections["locks"]) as other,
        pytest.raises(TransactionAborted, match="advisory lock"),
        cluster.transaction(),
        other.cursor() as cursor,
    ):
        cursor.execute("SELECT pg_advisory_lock(7)")
        add("a")
        cursor.execute("SELECT pg_advisory_unlock(7)")
    assert (rows(), run(ADVISORY_LOCKS)) == ([], [])


@only_postgresql
@pytest.mark.parametrize("fail", [lambda: run("SELECT 1 / 0"), lambda: transaction.set_rollback(True)])
def test_an_advisory_lock_is_freed_even_if_a_failed_transaction_cannot_unlock_it(
    cluster: coordlib.Cluster, register: Register, fail: Callable[[], object]
) -> None:
    register(CONN_MAX_AGE=None)
    with pytest.raises(django.db.Error), cluster.transaction():
        run("SELECT pg_advisory_lock(7)")
        try:
            fail()
        finally:
            run("SELECT pg_advisory_unlock(7)")
    until(lambda: not run(ADVISORY_LOCKS))


def read_session() -> int:
    return int(run("SELECT pg_backend_pid()" if connection.vendor == "postgresql" else "SELECT CONNECTION_ID()")[0])


def kill_session(session: int) -> None:
    run("SELECT pg_terminate_backend(%s, 60000)" if connection.vendor == "postgresql" else "KILL %s", session)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["consumer", "projection", "watch", "service"])
def test_a_callback_replaces_a_persistent_connection_that_was_lost(
    cluster: coordlib.Cluster, register: Register, kind: str
) -> None:
    register(CONN_MAX_AGE=None)
    sessions: queue.SimpleQueue[int] = queue.SimpleQueue()

    def callback(_: object = None) -> None:
        session = read_session()
        stack.callback(Connection.of_thread("default").discard)
        sessions.put(session)

    @cluster.participant("service")
    class Service:
        def notify(self) -> None:
            callback()

    cluster.host_services()
    with contextlib.ExitStack() as stack, contextlib.ExitStack() as workers:
        if kind == "consumer":
            workers.enter_context(cluster.consumer_group("group", {"Paid": callback}, attempts=1))
        elif kind == "projection":
            workers.enter_context(cluster.projection("view", {"Paid": callback}))
        elif kind == "watch":
            workers.enter_context(cluster.map("paid").watch(on_change=callback))
        for number in range(3):
            cluster.stream("order").append(("Paid", {}))
            cluster.map("paid")["order"] = number
            if kind == "service":
                cluster.service("service").notify()
            kill_session(sessions.get(timeout=30))


def test_a_callback_on_the_callers_thread_leaves_its_atomic_block_alone(register: Register) -> None:
    register()
    with transaction.atomic():
        add("before")
        with like_a_request():
            add("in the callback")
        add("after")
    assert rows() == ["after", "before", "in the callback"]


def test_an_async_consumer_replaces_a_connection_that_was_lost(register: Register) -> None:
    register()

    async def main() -> None:
        async def handle(_: object) -> None:
            session = await sync_to_async(read_session, thread_sensitive=False, executor=orm_thread)()
            in_thread(lambda: Context().run(kill_session, session))

        async with (
            coordlib.AsyncCluster.local() as cluster,
            cluster.consumer_group("group", {"Paid": handle}, attempts=1) as group,
        ):
            appended = await cluster.stream("order").append([("Paid", {}), ("Paid", {})])
            assert await group.wait(appended.position, timeout=30)
            assert await group.parked() == []

    with ThreadPoolExecutor(1) as orm_thread:
        asyncio.run(main())
        orm_thread.submit(connections.close_all).result()


@only_postgresql
@needs_pool
def test_a_consumer_returns_its_connection_to_the_pool(cluster: coordlib.Cluster, register: Register) -> None:
    register(OPTIONS={"pool": {"min_size": 1, "max_size": 1}})
    connection.close()
    with cluster.consumer_group("group", {"Paid": lambda _: add("a")}) as group:
        assert group.wait(cluster.stream("order").append(("Paid", {})).position, timeout=30)
        assert rows() == ["a"]
