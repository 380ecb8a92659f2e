"""Tests of handlers that catch an error and roll back a part of their work. The rest must be whole, or not commit."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from contextvars import Context, copy_context
from functools import partial
from typing import Any

import pytest
from django import db as django_db
from django.core.cache.backends.db import DatabaseCache
from django.db import connection, connections
from django.db.transaction import atomic, on_commit, savepoint_rollback
from sqlalchemy import Connection, event, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.orm import Session

import coordlib
from coordlib.databases import PostgreSQL
from tests.support import services
from tests.support.databases import Postgres, sql
from tests.support.engines import Application, Order, save

only_psycopg = pytest.mark.parametrize("app", ["psycopg"], indirect=True)
only_postgresql = pytest.mark.parametrize("database", ["postgresql"], indirect=True)


class Shop:
    """The participants other than the database. `committed` lists what they have kept."""

    def __init__(self, cluster: coordlib.Cluster) -> None:
        self.cluster = cluster
        self.from_hooks: list[str] = []

    def transaction(self) -> coordlib.Transaction:
        return self.cluster.transaction()

    @contextmanager
    def aborting(self, message: str) -> Iterator[coordlib.Transaction]:
        with pytest.raises(coordlib.TransactionAborted, match=message), self.transaction() as tx:
            yield tx
        assert self.committed() == []

    def announce(self, name: str = "order") -> None:
        self.cluster.map("m")[f"{name} key"] = 1
        self.cluster.stream("orders").append((f"{name} event", {}))
        self.cluster.on_commit(lambda: self.from_hooks.append(f"{name} mail"))

    def charge(self) -> None:
        services.call(self.cluster, lambda tx: tx.on_commit(lambda: self.from_hooks.append("charge")))

    def committed(self) -> list[str]:
        events = [event.type for event in self.cluster.stream("orders").read()]
        return sorted([*self.cluster.map("m").keys(), *events, *self.from_hooks])


ANNOUNCED = ["order event", "order key", "order mail"]


@pytest.fixture
def shop(cluster: coordlib.Cluster) -> Shop:
    return Shop(cluster)


# --- Django


def insert(name: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO django_row VALUES (%s)", [name])


def rows() -> list[str]:
    with connection.cursor() as cursor:
        cursor.execute("SELECT name FROM django_row ORDER BY name")
        return [name for (name,) in cursor.fetchall()]


@pytest.fixture
def django(register: Callable[..., object]) -> None:
    register()
    insert("taken")


@pytest.mark.usefixtures("django")
def test_a_retried_atomic_block_leaves_only_the_work_of_its_last_attempt(shop: Shop) -> None:
    with shop.transaction():
        for name in "taken", "order":
            with suppress(django_db.IntegrityError), atomic():
                shop.announce(name)
                shop.cluster.counter("attempts").add(1)
                insert(name)
    assert shop.committed() == ANNOUNCED
    assert shop.cluster.counter("attempts").value() == 1
    assert rows() == ["order", "taken"]


@only_postgresql
@pytest.mark.usefixtures("django")
def test_a_savepoint_in_sql_can_be_rolled_back_twice(shop: Shop) -> None:
    with shop.transaction():
        start = connection.savepoint()  # what `savepoint_create()` calls, which Django 5.2 lacks
        for name in "first", "second":
            shop.announce(name)
            savepoint_rollback(start)
        shop.announce()
    assert shop.committed() == ANNOUNCED


@only_postgresql
@pytest.mark.usefixtures("django")
def test_a_call_in_a_failed_atomic_block_prevents_the_commit(shop: Shop) -> None:
    with shop.aborting("could not undo the work of .*call"):
        insert("order")
        with suppress(django_db.IntegrityError), atomic():
            shop.charge()
            insert("taken")
    assert rows() == ["taken"]


@pytest.mark.usefixtures("django")
def test_earlier_work_commits_after_a_duplicate_only_if_the_row_is_then_read(shop: Shop) -> None:
    def create() -> None:
        shop.announce()
        with suppress(django_db.IntegrityError), atomic():
            insert("taken")

    with shop.aborting("all writes to .* were rolled back.*get_or_create"):
        create()
    with shop.transaction():
        create()
        rows()
    assert shop.committed() == ANNOUNCED


@pytest.mark.usefixtures("django")
def test_a_duplicate_that_the_database_cache_ignores_keeps_the_earlier_work(shop: Shop) -> None:
    """In production, a concurrent request inserts the same key. A unique value gives the same error."""
    cache = DatabaseCache("cached", {})
    with connection.cursor() as cursor, ExitStack() as stack:
        cursor.execute("CREATE TABLE cached (cache_key VARCHAR(99), value VARCHAR(99) UNIQUE, expires TIMESTAMP)")
        stack.callback(cursor.execute, "DROP TABLE cached")
        assert cache.add("first", 1)
        with shop.transaction():
            shop.announce()
            assert not cache.add("second", 1)
    assert shop.committed() == ANNOUNCED


@only_postgresql
@pytest.mark.usefixtures("django")
def test_a_get_or_create_with_several_writes_is_recognised_by_its_repeated_query(shop: Shop) -> None:
    """`get_or_create` runs these statements for a model with a parent table, or with a `pre_save` receiver."""

    def create() -> None:
        with suppress(django_db.IntegrityError), atomic():
            insert("parent")
            insert("taken")
        rows()

    with shop.aborting("all writes to .* were rolled back"):
        rows()
        shop.charge()
        create()
    with shop.transaction():
        shop.announce()
        rows()
        create()
    assert shop.committed() == ANNOUNCED


@only_postgresql
@pytest.mark.usefixtures("django")
def test_a_function_that_selects_the_tenant_does_not_stand_in_for_a_lost_order(shop: Shop) -> None:
    with shop.aborting("all writes to .* were rolled back"):
        connection.cursor().execute("SELECT pg_sleep(0)")
        shop.charge()
        with suppress(django_db.IntegrityError), atomic():
            insert("taken")


@only_postgresql
@pytest.mark.usefixtures("django")
def test_a_failed_savepoint_of_coordlib_drops_djangos_hooks_but_cannot_undo_sql(shop: Shop) -> None:
    with shop.transaction() as tx:
        on_commit(lambda: shop.from_hooks.append("kept"))
        with suppress(LookupError), tx.savepoint():
            on_commit(lambda: shop.from_hooks.append("dropped"))
            raise LookupError
    assert shop.from_hooks.pop() == "kept"
    with shop.aborting(r"Only `with atomic\(\):`") as tx, suppress(LookupError), tx.savepoint():
        insert("coupon")
        raise LookupError
    assert rows() == ["taken"]


@only_postgresql
@pytest.mark.usefixtures("django")
def test_a_refund_still_runs_if_the_error_leaves_both_its_block_and_the_transaction(shop: Shop) -> None:
    with pytest.raises(django_db.IntegrityError), shop.transaction() as tx, atomic():
        tx.on_abort(lambda: shop.from_hooks.append("refund"))
        insert("taken")
    assert shop.committed() == ["refund"]


@only_postgresql
@pytest.mark.usefixtures("django")
def test_a_guard_outlasts_the_atomic_block_that_has_set_it(shop: Shop) -> None:
    with shop.cluster.lock("stock") as grant:
        pass
    with pytest.raises(coordlib.CoordError, match="stock"), shop.transaction() as tx:
        with suppress(LookupError), atomic():
            tx.guard(grant)
            raise LookupError
        shop.announce()
    assert shop.committed() == []


@pytest.mark.usefixtures("django")
def test_a_caller_that_rolls_back_after_a_declined_call_ends_quietly(shop: Shop) -> None:
    with shop.transaction(), suppress(LookupError), atomic():
        insert("order")
        shop.announce()
        services.call(shop.cluster, lambda tx: tx.fail("declined"))
        raise LookupError
    assert shop.committed() == []
    assert rows() == ["taken"]


@only_postgresql
@pytest.mark.usefixtures("django")
def test_a_job_that_has_written_a_row_and_is_still_running_prevents_the_commit(shop: Shop) -> None:
    has_debited = threading.Event()
    has_ended = threading.Event()

    def transfer() -> None:
        insert("debit")
        has_debited.set()
        has_ended.wait(60)
        Context().run(connections.close_all)

    with ThreadPoolExecutor(1) as pool:
        with shop.aborting("still running in a thread"):
            pool.submit(copy_context().run, transfer)
            assert has_debited.wait(60)
        has_ended.set()
    assert rows() == ["taken"]


# --- SQLAlchemy


@pytest.fixture
def session(app: Application) -> Session:
    sql(app.db.observer, "INSERT INTO item VALUES ('taken')")
    return app.session()


def execute_insert(session: Session, name: str) -> None:
    session.execute(text("INSERT INTO item VALUES (:name)"), {"name": name})


@pytest.mark.parametrize("ending", ["rollback", "close"])
@pytest.mark.parametrize("write", ["execute", "add", "flush later", "change", "delete"])
@only_psycopg
def test_a_session_that_discards_its_write_prevents_the_commit_of_a_later_call(
    shop: Shop, app: Application, session: Session, write: str, ending: str
) -> None:
    with shop.aborting("a session rolled back its writes to resource 'orders', but not the work of .*call"):
        earlier = save(session, "earlier")
        session.refresh(earlier)
        if write == "execute":
            execute_insert(session, "order")
        elif write == "change":
            earlier.name = "order"
        elif write == "delete":
            session.delete(earlier)
        else:
            session.add(Order(name="order"))
        shop.charge()
        if write == "flush later":
            session.flush()
        getattr(session, ending)()
    assert app.db.rows() == ["taken"]


def test_a_duplicate_order_that_was_added_before_its_charge_is_no_get_or_create(shop: Shop, session: Session) -> None:
    with shop.aborting("a session rolled back its writes"):
        session.add(Order(name="taken"))
        shop.charge()
        with pytest.raises(IntegrityError):
            session.commit()
        session.rollback()
        session.get(Order, "taken")


def test_get_or_create_and_a_retried_insert_keep_the_earlier_work(
    shop: Shop, app: Application, session: Session
) -> None:
    def fail_to_insert() -> None:
        with pytest.raises(IntegrityError):
            save(session, "taken")
        session.rollback()

    with shop.transaction():
        shop.announce()
        fail_to_insert()
        assert session.scalar(text("SELECT name FROM item")) == "taken"
    assert shop.committed() == ANNOUNCED
    with shop.transaction():
        shop.announce("second")
        fail_to_insert()
        save(session, "second")
    assert app.db.rows() == ["second", "taken"]


@only_psycopg
def test_get_or_create_may_flush_several_rows_for_one_object(shop: Shop, session: Session) -> None:
    def add_parent_row(_: object, connection: Connection, __: object) -> None:
        connection.execute(text("INSERT INTO item VALUES ('parent')"))

    event.listen(Order, "before_insert", add_parent_row, once=True)
    with shop.transaction(), session:
        shop.announce()
        with pytest.raises(IntegrityError), session.begin_nested():
            session.add(Order(name="taken"))
        session.get(Order, "taken")
    event.remove(Order, "before_insert", add_parent_row)
    assert shop.committed() == ANNOUNCED


@only_psycopg
def test_a_duplicate_that_a_deferred_constraint_finds_is_a_get_or_create_too(
    shop: Shop, app: Application, session: Session
) -> None:
    sql(app.db.observer, "CREATE TABLE seat (n int UNIQUE INITIALLY DEFERRED); INSERT INTO seat VALUES (1)")
    app.db.stack.callback(sql, app.db.observer, "DROP TABLE seat")
    with shop.transaction(), session:
        shop.announce()
        session.execute(text("INSERT INTO seat VALUES (1)"))
        with pytest.raises(IntegrityError):
            session.commit()
        session.rollback()
        session.execute(text("SELECT n FROM seat"))
    assert shop.committed() == ANNOUNCED


@only_psycopg
def test_the_handler_of_a_failed_statement_may_report_it_before_the_rollback(shop: Shop, session: Session) -> None:
    with shop.transaction(), session:
        execute_insert(session, "order")
        with pytest.raises(IntegrityError):
            execute_insert(session, "taken")
        shop.announce()
    assert shop.committed() == ANNOUNCED


@only_psycopg
def test_a_nested_block_undoes_its_work_even_if_it_has_sent_no_statement(shop: Shop, session: Session) -> None:
    with shop.transaction(), session:
        with suppress(LookupError), session.begin_nested():
            shop.announce("declined")
            raise LookupError
        shop.announce()
    assert shop.committed() == ANNOUNCED


@only_psycopg
def test_the_remedy_for_a_retried_session_leaves_one_event(shop: Shop, app: Application, session: Session) -> None:
    def attempt(line: str) -> None:
        with session.begin():
            execute_insert(session, "order")
            shop.announce()
            execute_insert(session, line)

    with shop.aborting(r"put each attempt with its events and hooks in `with tx.savepoint\(\):`"):
        with pytest.raises(IntegrityError):
            attempt("taken")
        attempt("line")
    with shop.transaction() as tx:
        for line in "taken", "line":
            with suppress(IntegrityError), tx.savepoint():
                attempt(line)
    assert shop.committed() == ANNOUNCED
    assert app.db.rows() == ["line", "order", "taken"]


@only_psycopg
def test_an_object_that_a_failed_savepoint_has_added_is_not_flushed_later(shop: Shop, session: Session) -> None:
    with shop.aborting("could not undo the work of resource 'orders'") as tx:
        with suppress(LookupError), tx.savepoint():
            session.add(Order(name="coupon"))
            raise LookupError
        session.commit()


@only_psycopg
def test_a_rolled_back_function_counts_as_a_write_only_if_it_has_written(
    shop: Shop, app: Application, session: Session
) -> None:
    sql(app.db.observer, "CREATE FUNCTION place() RETURNS void LANGUAGE sql AS $$INSERT INTO item VALUES ('order')$$")
    app.db.stack.callback(sql, app.db.observer, "DROP FUNCTION place")
    with shop.aborting("a session rolled back its writes"), session:
        session.execute(text("SELECT place()"))
        shop.announce()
    with shop.aborting("all writes to resource 'orders' were rolled back"), session:
        shop.announce()
        with pytest.raises(DBAPIError):
            session.execute(text("SELECT place(), place()"))
    with shop.transaction(), session:
        session.execute(text("SELECT pg_sleep(0)"))
        shop.announce()
    assert shop.committed() == ANNOUNCED


@only_psycopg
def test_a_callee_that_would_commit_half_votes_no(shop: Shop, app: Application, session: Session) -> None:
    def place_order() -> None:
        execute_insert(session, "order")
        shop.charge()
        session.rollback()
        save(session, "audit")

    with shop.aborting("a session rolled back its writes"):
        app.call(place_order)
    assert app.db.rows() == ["taken"]


@pytest.mark.parametrize("is_in_service", [False, True])
@only_psycopg
def test_a_call_of_a_hosted_service_in_a_failed_block_matters_only_if_it_has_written(
    shop: Shop, app: Application, is_in_service: bool
) -> None:
    cluster = shop.cluster

    @cluster.participant("billing")
    class Billing:
        def price(self) -> None:
            pass

        def charge(self) -> None:
            cluster.on_commit(lambda: shop.from_hooks.append("charge"))

    @cluster.participant("orders")
    class Orders:
        def place(self, operation: str) -> None:
            with Session(app.engine) as session, suppress(LookupError), session.begin_nested():
                getattr(cluster.service("billing"), operation)()
                raise LookupError

    cluster.host_services()
    orders: Any = cluster.service("orders") if is_in_service else Orders()
    with shop.aborting("could not undo the work of service 'billing'"):
        orders.place("charge")
    with shop.transaction():
        orders.place("price")
        shop.announce()
    assert shop.committed() == ANNOUNCED


def test_a_hosted_service_can_drop_its_hooks_with_a_savepoint(shop: Shop) -> None:
    @shop.cluster.participant("mailer")
    class Mailer:
        def send(self) -> None:
            for name in "failed", "mail":
                with suppress(LookupError), shop.cluster.current_transaction().savepoint():
                    shop.cluster.on_commit(partial(shop.from_hooks.append, name))
                    if name == "failed":
                        raise LookupError

    shop.cluster.host_services()
    with shop.transaction():
        shop.cluster.service("mailer").send()
    assert shop.committed() == ["mail"]


@only_psycopg
def test_a_nested_block_does_not_silently_undo_the_write_of_another_task(shop: Shop, session: Session) -> None:
    async def run() -> None:
        is_in_block = asyncio.Event()

        async def announce() -> None:
            await is_in_block.wait()
            shop.announce()

        async with shop.transaction():
            other = asyncio.create_task(announce())
            with suppress(LookupError), session, session.begin_nested():
                is_in_block.set()
                await other
                raise LookupError

    with pytest.raises(coordlib.TransactionAborted, match="a task that ran beside it"):
        asyncio.run(run())


# --- a driver's own connection, whose statements coordlib does not see


@pytest.fixture
def payouts(shop: Shop, postgres: Postgres) -> PostgreSQL:
    return postgres.register(shop.cluster, postgres.make("payouts"))


def test_a_failed_savepoint_prevents_the_commit_if_a_driver_is_enlisted(
    shop: Shop, postgres: Postgres, payouts: PostgreSQL
) -> None:
    with shop.aborting(r"driver's connection to resource 'payouts'.*with connection.transaction\(\)") as tx:
        db = tx.enlist(payouts)
        with suppress(LookupError), tx.savepoint():
            shop.announce("coupon")
            db.execute("INSERT INTO item VALUES ('payout')")
            raise LookupError
    with shop.transaction() as tx:
        with suppress(LookupError), tx.savepoint():
            raise LookupError
        tx.enlist(payouts).execute("INSERT INTO item VALUES ('later')")
    assert postgres.rows() == ["later"]


@only_postgresql
@pytest.mark.usefixtures("django")
@pytest.mark.parametrize("is_get_or_create", [False, True])
def test_only_get_or_create_may_roll_back_beside_a_driver(
    shop: Shop, postgres: Postgres, payouts: PostgreSQL, is_get_or_create: bool
) -> None:
    with ExitStack() as stack:
        tx = stack.enter_context(shop.transaction() if is_get_or_create else shop.aborting("driver's connection"))
        tx.enlist(payouts).execute("INSERT INTO item VALUES ('payout')")
        with suppress(django_db.IntegrityError), atomic():
            if not is_get_or_create:
                insert("order")
            insert("taken")
        rows()
    assert postgres.rows() == (["payout"] if is_get_or_create else [])
