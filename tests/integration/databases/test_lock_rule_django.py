"""A Django transaction that has written under a lock keeps that lock until it ends, and commits only with it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django import test as django_test
from django.core.handlers.base import BaseHandler
from django.db import DatabaseError, connection, connections, transaction
from django.test.utils import CaptureQueriesContext

import coordlib
from coordlib.contrib.django import lock as django_lock
from coordlib.errors import LockLost, StaleGrant, UsageError

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")

only_postgresql = pytest.mark.parametrize("database", ["postgresql"], indirect=True)
Block = Callable[[coordlib.Cluster], AbstractContextManager[Any]]


@pytest.fixture(autouse=True)
def default_database(register: Any) -> None:
    register()


def run(sql: str, *parameters: object, alias: str = "default") -> list[Any]:
    with connections[alias].cursor() as cursor:
        cursor.execute(sql, parameters or None)
        return [row[0] for row in cursor.fetchall()] if cursor.description else []


def add(name: str = "a", alias: str = "default") -> None:
    run("INSERT INTO django_row VALUES (%s)", name, alias=alias)


def rows() -> list[str]:
    return run("SELECT name FROM django_row ORDER BY name")


def is_held(cluster: coordlib.Cluster) -> bool:
    return cluster.lock("a").locked()


@contextmanager
def keeping(cluster: coordlib.Cluster, alias: str = "default") -> Iterator[None]:
    """Run the block in `atomic()`, and check that lock "a" is held until exactly its end."""
    with transaction.atomic(alias):
        yield
        assert is_held(cluster)
    assert not is_held(cluster)


@contextmanager
def keeping_nothing(cluster: coordlib.Cluster) -> Iterator[None]:
    with transaction.atomic():
        yield
        assert not is_held(cluster)


@contextmanager
def by_hand(lock: coordlib.Lock) -> Iterator[None]:
    lock.acquire()
    yield
    lock.release()


@contextmanager
def in_a_test_case() -> Iterator[None]:
    blocks = django_test.TestCase._enter_atomics()
    try:
        yield
    finally:
        django_test.TestCase._rollback_atomics(blocks)


@contextmanager
def without_autocommit() -> Iterator[None]:
    transaction.set_autocommit(False)
    try:
        yield
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)


everywhere = pytest.mark.parametrize("setting", [nullcontext, in_a_test_case], ids=["production", "test"])

EXCLUSIVE: dict[str, Block] = {
    "lock": lambda cluster: cluster.lock("a"),
    "rlock": lambda cluster: cluster.rlock("a"),
    "write": lambda cluster: cluster.rwlock("a").write(),
    "multilock": lambda cluster: cluster.multilock(["a", "b"]),
    "try_lock": lambda cluster: cluster.try_lock("a"),
    "one_permit": lambda cluster: cluster.semaphore("a", 1),
    "acquire": lambda cluster: by_hand(cluster.lock("a")),
}
UNAFFECTED: dict[str, Block] = {
    "read": lambda cluster: cluster.rwlock("a").read(),
    "permits": lambda cluster: cluster.semaphore("a", 2),
    "election": lambda cluster: cluster.election("a"),
    "lock": lambda cluster: cluster.lock("a", protects_rows=False),
    "write": lambda cluster: cluster.rwlock("a", protects_rows=False).write(),
    "multilock": lambda cluster: cluster.multilock(["a", "b"], protects_rows=False),
}


@everywhere
@pytest.mark.parametrize("kind", EXCLUSIVE)
def test_a_lock_is_kept_until_the_commit(cluster: coordlib.Cluster, kind: str, setting: Any) -> None:
    with setting():
        with keeping(cluster):
            for name in ("first", "second"):
                with EXCLUSIVE[kind](cluster):
                    add(name)
        with EXCLUSIVE[kind](cluster), transaction.atomic():
            add("inside")
        with EXCLUSIVE[kind](cluster):
            add("autocommit")
        with keeping_nothing(cluster):
            add("unrelated")
            with EXCLUSIVE[kind](cluster):
                assert rows() == ["autocommit", "first", "inside", "second", "unrelated"]


@only_postgresql
@pytest.mark.parametrize("kind", UNAFFECTED)
def test_some_locks_protect_no_rows(cluster: coordlib.Cluster, kind: str) -> None:
    with keeping_nothing(cluster), UNAFFECTED[kind](cluster):
        add()
    assert rows() == ["a"]


@only_postgresql
@everywhere
@pytest.mark.parametrize("if_held", ["wait", "skip"])
def test_the_decorator_keeps_its_lock_too(cluster: coordlib.Cluster, if_held: Any, setting: Any) -> None:
    with setting():
        with keeping(cluster):
            for name in "xy":
                cluster.locked("a", if_held=if_held)(add)(name)
        with keeping_nothing(cluster):
            cluster.locked("a", if_held=if_held, protects_rows=False)(add)("z")
        assert rows() == ["x", "y", "z"]


@only_postgresql
@everywhere
def test_a_view_with_atomic_requests_keeps_its_lock(cluster: coordlib.Cluster, setting: Any) -> None:
    def view() -> bool:
        with account:
            add()
        return is_held(cluster)

    connection.settings_dict["ATOMIC_REQUESTS"] = True
    with django_test.override_settings(COORDLIB_HANDLE=cluster):
        account = django_lock("a")
    with setting():
        assert BaseHandler().make_view_atomic(view)()
        assert rows() == ["a"] and not is_held(cluster)


@only_postgresql
def test_a_hook_runs_after_the_release(cluster: coordlib.Cluster) -> None:
    seen = []
    with transaction.atomic(), cluster.lock("a"):
        transaction.on_commit(lambda: seen.append(is_held(cluster)))
        add()
    assert seen == [False]


@only_postgresql
@everywhere
def test_a_rollback_releases_the_lock(cluster: coordlib.Cluster, setting: Any) -> None:
    with setting():
        with pytest.raises(KeyError), transaction.atomic(), cluster.lock("a"):
            add()
            raise KeyError
        assert not is_held(cluster)
        with transaction.atomic(), pytest.raises(KeyError), transaction.atomic(), cluster.lock("a"):
            add()
            raise KeyError
        assert not is_held(cluster)
        assert rows() == []


@only_postgresql
def test_closing_the_connection_releases_the_lock(cluster: coordlib.Cluster) -> None:
    with keeping_nothing(cluster):
        with cluster.lock("a"):
            add()
        connection.close()
    assert rows() == []


@only_postgresql
def test_a_block_without_a_savepoint_keeps_no_lock_in_a_test(cluster: coordlib.Cluster) -> None:
    with in_a_test_case():
        with transaction.atomic(savepoint=False), cluster.lock("a"):
            add()
        assert not is_held(cluster)


@everywhere
def test_writes_that_were_undone_inside_the_lock_do_not_count(cluster: coordlib.Cluster, setting: Any) -> None:
    def undone() -> None:
        with suppress(KeyError), transaction.atomic():
            add("undone")
            raise KeyError

    with setting():
        with keeping_nothing(cluster):
            add("before")
            earlier = connection.savepoint()
            with cluster.lock("a"):
                undone()
                add("also undone")
                transaction.savepoint_rollback(earlier)
        with transaction.atomic(), transaction.atomic(), cluster.lock("a"):
            add("dry run")
            transaction.set_rollback(True)
        with keeping(cluster), cluster.lock("a"):
            add("not undone")
            undone()
        assert rows() == ["before", "not undone"]


@only_postgresql
def test_a_lock_may_outlast_its_block(cluster: coordlib.Cluster) -> None:
    with cluster.rlock("a"), transaction.atomic(), cluster.rlock("a"):
        add("reentered")
    with transaction.atomic():
        lock = cluster.lock("a")
        lock.acquire()
        transaction.on_commit(lock.release)
        add("released by a hook")
    assert len(rows()) == 2


ENDS: dict[str, Callable[[], object]] = {
    "commit": transaction.commit,
    "rollback": transaction.rollback,
    "COMMIT": lambda: run("COMMIT"),
    "ROLLBACK": lambda: run("ROLLBACK"),
}


@pytest.mark.parametrize("end", ENDS)
def test_a_manual_transaction_follows_the_rule(cluster: coordlib.Cluster, end: str) -> None:
    with without_autocommit():
        with cluster.lock("a"):
            add("inside")
            ENDS[end]()
        assert not is_held(cluster)
        with cluster.lock("a"), transaction.atomic():
            add("late")
        assert is_held(cluster)
        ENDS[end]()
        assert not is_held(cluster)
    assert rows() == (["inside", "late"] if end.lower() == "commit" else [])


@pytest.mark.parametrize("commit", [ENDS["commit"], ENDS["COMMIT"], lambda: transaction.set_autocommit(True)])
def test_no_kind_of_commit_succeeds_after_a_kept_lock_is_lost(cluster: coordlib.Cluster, commit: Any) -> None:
    with without_autocommit():
        with cluster.lock("a"):
            add()
        cluster.lock("a").break_()
        with pytest.raises(StaleGrant):
            commit()
    assert rows() == []


@only_postgresql
@pytest.mark.parametrize("method", ["executemany", "callproc", "copy"])
@pytest.mark.parametrize("is_debug", [False, True])
def test_every_method_of_a_cursor_counts(cluster: coordlib.Cluster, method: str, is_debug: bool) -> None:
    run("CREATE OR REPLACE FUNCTION add_row() RETURNS void AS $$ INSERT INTO django_row VALUES ('a') $$ LANGUAGE sql")
    debugging = django_test.override_settings(DEBUG=is_debug)
    with debugging, keeping(cluster), cluster.lock("a"), connection.cursor() as cursor:
        if method == "executemany":
            cursor.executemany("/* import */ INSERT INTO django_row VALUES (%s)", [["a"], ["b"]])
        elif method == "callproc":
            cursor.callproc("add_row")
        else:
            with cursor.copy("COPY django_row FROM STDIN") as copy:
                copy.write_row(["a"])
    assert "a" in rows()


@everywhere
def test_a_statement_that_changes_no_rows_is_no_write(cluster: coordlib.Cluster, setting: Any) -> None:
    with setting(), django_test.override_settings(DEBUG=True):
        with keeping_nothing(cluster), cluster.lock("a"):
            run("DELETE FROM django_row WHERE name = 'missing'")
        add()
        with keeping(cluster), cluster.lock("a"):
            run("DELETE FROM django_row WHERE name = 'a'")
            run("DELETE FROM django_row WHERE name = 'missing'")
        assert rows() == []


def test_a_statement_that_fails_is_no_write(cluster: coordlib.Cluster) -> None:
    with keeping_nothing(cluster):
        with cluster.lock("a"), pytest.raises(DatabaseError):
            run("INSERT INTO missing VALUES (1)")
        transaction.set_rollback(True)


@only_postgresql
def test_the_row_count_of_a_script_hides_no_write(cluster: coordlib.Cluster) -> None:
    with keeping(cluster), cluster.lock("a"):
        run("DELETE FROM django_row; INSERT INTO django_row VALUES ('a')")
    assert rows() == ["a"]


@only_postgresql
def test_postgresql_is_asked_whether_a_function_has_written(cluster: coordlib.Cluster) -> None:
    body = "INSERT INTO django_row SELECT 'a' WHERE $1; SELECT 7"
    run(f"CREATE FUNCTION pg_temp.add_if(boolean) RETURNS int LANGUAGE sql AS $$ {body} $$")
    with keeping_nothing(cluster), cluster.lock("a"):
        assert run("SELECT pg_temp.add_if(false)") == [7]
    with keeping(cluster), cluster.lock("a"):
        run("SELECT pg_temp.add_if(true)")
    assert rows() == ["a"]


@everywhere
@pytest.mark.parametrize("kind", ["lock", "acquire"])
def test_a_lost_lock_stops_the_commit(cluster: coordlib.Cluster, kind: str, setting: Any) -> None:
    with setting():
        with pytest.raises(LockLost), EXCLUSIVE[kind](cluster), pytest.raises(StaleGrant), transaction.atomic():
            rows()
            cluster.lock("a").break_()
            add()
        assert rows() == []


@only_postgresql
def test_a_forgotten_lock_does_not_stop_later_transactions(cluster: coordlib.Cluster) -> None:
    lock = cluster.lock("a")
    lock.acquire()
    lock.break_()
    transaction.atomic(add)()
    assert rows() == ["a"]


@only_postgresql
def test_the_rule_follows_a_task_into_sync_to_async(cluster: coordlib.Cluster) -> None:
    async def pay(name: str) -> None:
        async with cluster.lock("a", timeout=0):
            await sync_to_async(transaction.atomic(add))(name)

    async_to_sync(pay)("alone")
    with keeping(cluster):
        async_to_sync(pay)("first")
        async_to_sync(pay)("second")
    assert rows() == ["alone", "first", "second"]


@only_postgresql
def test_a_transaction_of_coordlib_exempts_only_the_databases_that_take_part(
    cluster: coordlib.Cluster, register: Any
) -> None:
    register("audit")
    with keeping(cluster, "audit"), cluster.transaction(), cluster.lock("a"):
        with transaction.atomic():
            add("kept")
        with coordlib.independent():
            add("late", "audit")
    assert rows() == ["kept", "late"]


# --- snapshots --------------------------------------------------------------------------------------------


def begin_at(level: str) -> None:
    run(f"SET {'' if connection.vendor == 'postgresql' else 'SESSION'} TRANSACTION ISOLATION LEVEL {level}")


@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
def test_a_write_after_a_read_from_an_older_snapshot_is_refused(cluster: coordlib.Cluster, level: str) -> None:
    has_snapshot = level == "REPEATABLE READ" or (level, connection.vendor) == ("SERIALIZABLE", "postgresql")
    message = r"snapshot that `SELECT name FROM django_row WHERE name = %s OR name = +\.\.\.` took"
    with without_autocommit():
        begin_at(level)
        run("SELECT name FROM django_row WHERE name = %s OR name = 'secret'", "hidden")
        expected = pytest.raises(UsageError, match=message) if has_snapshot else nullcontext()
        with CaptureQueriesContext(connection) as queries, expected, cluster.lock("a"):
            rows()
            add()
            transaction.commit()
        assert not any("isolation" in str(query["sql"]) for query in queries)
    assert rows() == ([] if has_snapshot else ["a"])


def test_a_snapshot_from_under_the_lock_is_fine(cluster: coordlib.Cluster) -> None:
    with without_autocommit():
        rows()
        transaction.commit()
        begin_at("REPEATABLE READ")
        with cluster.lock("a"):
            rows()
            add()
            transaction.commit()
    assert rows() == ["a"]
