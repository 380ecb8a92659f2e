"""A Django transaction that has written under a lock commits only while that lock is held."""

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


def refused(message: str = "'a.*' was released before") -> AbstractContextManager[Any]:
    return pytest.raises(UsageError, match=message)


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
def test_an_early_release_rolls_back_even_if_it_is_caught(cluster: coordlib.Cluster, kind: str, setting: Any) -> None:
    with setting():
        with refused(), transaction.atomic():
            add("before")
            transaction.on_commit(pytest.fail)
            with refused("enclosing atomic.* 'default'.*INSERT INTO django_row"), EXCLUSIVE[kind](cluster):
                add()
            assert not cluster.lock("a").locked()
        with EXCLUSIVE[kind](cluster), transaction.atomic():
            add("inside")
        with EXCLUSIVE[kind](cluster):
            add("autocommit")
        with transaction.atomic():
            add("unrelated")
            with EXCLUSIVE[kind](cluster):
                assert rows() == ["autocommit", "inside", "unrelated"]


@only_postgresql
@pytest.mark.parametrize("kind", UNAFFECTED)
def test_some_locks_protect_no_rows(cluster: coordlib.Cluster, kind: str) -> None:
    with transaction.atomic(), UNAFFECTED[kind](cluster):
        add()
    assert rows() == ["a"]


@only_postgresql
@everywhere
@pytest.mark.parametrize("if_held", ["wait", "skip"])
def test_the_order_of_the_decorators_matters(cluster: coordlib.Cluster, if_held: Any, setting: Any) -> None:
    locked = cluster.locked("a", if_held=if_held)
    wrong = transaction.atomic(locked(add))
    right = locked(transaction.atomic(add))
    with setting():
        for name in "xy":
            with refused():
                wrong("wrong")
            right(name)
        transaction.atomic(cluster.locked("a", if_held=if_held, protects_rows=False)(add))("z")
        assert rows() == ["x", "y", "z"]


@only_postgresql
@everywhere
def test_the_remedies_for_atomic_requests_work(cluster: coordlib.Cluster, setting: Any) -> None:
    def serve(view: Callable[[], None]) -> None:
        BaseHandler().make_view_atomic(view)()

    def view() -> None:
        with account, transaction.atomic():
            add("outwards")

    def in_a_transaction() -> None:
        with cluster.transaction(), transaction.atomic(), account:
            add("kept")

    connection.settings_dict["ATOMIC_REQUESTS"] = True
    with django_test.override_settings(COORDLIB_HANDLE=cluster):
        account = django_lock("a")
    with setting():
        with refused(r"ATOMIC_REQUESTS.*lock\('a'\), transaction.atomic\(\).*non_atomic_requests"):
            serve(view)
        serve(transaction.non_atomic_requests(view))
        if setting is nullcontext:
            serve(in_a_transaction)
            assert rows() == ["kept", "outwards"]


@only_postgresql
@everywhere
def test_a_block_that_raises_keeps_its_error_and_cannot_commit(cluster: coordlib.Cluster, setting: Any) -> None:
    with setting():
        with refused(), transaction.atomic(), pytest.raises(KeyError), cluster.lock("a"):
            add()
            raise KeyError
        assert rows() == []


@everywhere
def test_writes_that_were_undone_inside_the_lock_do_not_count(cluster: coordlib.Cluster, setting: Any) -> None:
    def undone() -> None:
        with suppress(KeyError), transaction.atomic():
            add("undone")
            raise KeyError

    with setting():
        with transaction.atomic():
            add("before")
            earlier = connection.savepoint()
            with cluster.lock("a"):
                undone()
                add("also undone")
                transaction.savepoint_rollback(earlier)
        with transaction.atomic(), transaction.atomic(), cluster.lock("a"):
            add("dry run")
            transaction.set_rollback(True)
        with refused(), transaction.atomic(), cluster.lock("a"):
            add("not undone")
            undone()
        assert rows() == ["before"]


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


@pytest.mark.parametrize("commit", [transaction.commit, lambda: transaction.set_autocommit(True)])
def test_a_manual_transaction_follows_the_rule(cluster: coordlib.Cluster, commit: Callable[[], None]) -> None:
    with without_autocommit():
        for name, end in (
            ("ended", transaction.commit),
            ("undone", transaction.rollback),
            ("sql", lambda: run("COMMIT")),
        ):
            with cluster.lock("a"):
                add(name)
                end()
        with refused(), cluster.lock("a"), transaction.atomic():
            add("late")
        with refused():
            run("COMMIT")
        with refused():
            commit()
    assert rows() == ["ended", "sql"]


@only_postgresql
@pytest.mark.parametrize("method", ["executemany", "callproc", "copy"])
def test_every_method_of_a_cursor_counts(cluster: coordlib.Cluster, method: str) -> None:
    run("CREATE OR REPLACE FUNCTION add_row() RETURNS void AS $$ INSERT INTO django_row VALUES ('a') $$ LANGUAGE sql")
    with refused(), transaction.atomic(), cluster.lock("a"), connection.cursor() as cursor:
        if method == "executemany":
            cursor.executemany("/* import */ INSERT INTO django_row VALUES (%s)", [["a"], ["b"]])
        elif method == "callproc":
            cursor.callproc("add_row")
        else:
            with cursor.copy("COPY django_row FROM STDIN") as copy:
                copy.write_row(["a"])
    assert rows() == []


@everywhere
def test_a_statement_that_changes_no_rows_is_no_write(cluster: coordlib.Cluster, setting: Any) -> None:
    with setting():
        add()
        with transaction.atomic(), cluster.lock("a"):
            run("DELETE FROM django_row WHERE name = 'missing'")
        with refused(), transaction.atomic(), cluster.lock("a"):
            run("DELETE FROM django_row WHERE name = 'a'")
            run("DELETE FROM django_row WHERE name = 'missing'")
        assert rows() == ["a"]


def test_a_statement_that_fails_is_no_write(cluster: coordlib.Cluster) -> None:
    with transaction.atomic():
        with cluster.lock("a"), pytest.raises(DatabaseError):
            run("INSERT INTO missing VALUES (1)")
        transaction.set_rollback(True)


@only_postgresql
def test_the_row_count_of_a_script_hides_no_write(cluster: coordlib.Cluster) -> None:
    with refused(), transaction.atomic(), cluster.lock("a"):
        run("DELETE FROM django_row; INSERT INTO django_row VALUES ('a')")
    assert rows() == []


@only_postgresql
def test_postgresql_is_asked_whether_a_function_has_written(cluster: coordlib.Cluster) -> None:
    body = "INSERT INTO django_row SELECT 'a' WHERE $1; SELECT 7"
    run(f"CREATE FUNCTION pg_temp.add_if(boolean) RETURNS int LANGUAGE sql AS $$ {body} $$")
    with transaction.atomic(), cluster.lock("a"):
        assert run("SELECT pg_temp.add_if(false)") == [7]
    with refused(), transaction.atomic(), cluster.lock("a"):
        run("SELECT pg_temp.add_if(true)")
    assert rows() == []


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
        async with cluster.lock("a"):
            await sync_to_async(transaction.atomic(add))(name)

    async_to_sync(pay)("right")
    with refused(), transaction.atomic():
        async_to_sync(pay)("wrong")
    assert rows() == ["right"]


@only_postgresql
def test_a_transaction_of_coordlib_exempts_only_the_databases_that_take_part(
    cluster: coordlib.Cluster, register: Any
) -> None:
    register("audit")
    with refused("'audit'"), transaction.atomic("audit"), cluster.transaction(), cluster.lock("a"):
        with transaction.atomic():
            add("kept")
        with coordlib.independent():
            add("late", "audit")
    assert rows() == ["kept"]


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
        expected = refused(message) if has_snapshot else nullcontext()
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
