"""Tests of the setting `COORDLIB_LOCKED_TABLES`, with real PostgreSQL, MariaDB and MySQL servers."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from importlib import import_module
from typing import Any

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.handlers.base import BaseHandler
from django.db import OperationalError, connection, connections, transaction
from django.db.backends.postgresql.psycopg_any import IsolationLevel
from django.db.models import Count, Q, Subquery
from django.http import HttpResponse
from django.test import RequestFactory, override_settings

import coordlib
from coordlib.contrib.django import TransactionMiddleware, register_databases
from coordlib.contrib.web import VOTE_HEADER
from coordlib.databases import Django, locking_rows
from coordlib.databases.django.row_locks import lock_tables
from tests.support.programs import until
from tests.support.row_locks import ITEMS, Send, call, take_concurrently, waiting_query

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")

TABLES = ["stock_app_item", "stock_app_voucher"]
TOKEN = uuid.UUID(int=7)

only_postgresql = pytest.mark.parametrize("database", ["postgresql"], indirect=True)


@pytest.fixture
def stock(cluster: coordlib.Cluster, register: Callable[..., Django]) -> Iterator[Any]:
    """Yield the models of an application that has three items, of which the last is a crate, and a voucher."""
    register()
    with override_settings(
        INSTALLED_APPS=["tests.support.stock_app"],
        COORDLIB_HANDLE=cluster,
        COORDLIB_DATABASES={"default": {}},
        COORDLIB_LOCKED_TABLES=TABLES,
        COORDLIB_PATHS=["/"],
    ):
        stock = import_module("tests.support.stock_app.models")
        if TABLES[0] not in connection.introspection.table_names():
            with connection.schema_editor() as editor:
                for model in (stock.Item, stock.Crate, stock.Voucher):
                    editor.create_model(model)
        stock.Item.objects.all().delete()
        for number, model in zip(ITEMS, (stock.Item, stock.Item, stock.Crate), strict=True):
            model.objects.create(id=number, code=f"c{number}")
        stock.Voucher.objects.create(token=TOKEN, item_id=1, shelf=4)
        register_databases()
        yield stock
    lock_tables([], [])


def endpoint(view: Callable[[], object], method: str = "POST", *, is_atomic: bool = True, status: int = 200) -> Send:
    """Return a function that runs `view` in a request, on a thread of its own."""

    def get_response(request: object) -> HttpResponse:
        (transaction.atomic()(view) if is_atomic else view)()
        return HttpResponse(status=status)

    def serve(headers: dict[str, str]) -> str | None:
        with closing(connections["default"]):
            vote: str | None = middleware(RequestFactory().generic(method, "/", headers=headers)).get(VOTE_HEADER)
        return vote

    def send(headers: dict[str, str]) -> str | None:
        with coordlib.independent(), ThreadPoolExecutor(1) as pool:
            return pool.submit(serve, headers).result()

    middleware = TransactionMiddleware(get_response)
    return send


def locked_rows(model: Any) -> set[object]:
    """Return the keys of the rows that another connection cannot lock."""

    def probe() -> set[object]:
        keys = model.objects.values_list("pk", flat=True)
        with closing(connections["default"]), transaction.atomic():
            return set(keys) - set(keys.select_for_update(skip_locked=True))

    with coordlib.independent(), ThreadPoolExecutor(1) as pool:
        return pool.submit(probe).result()


def is_waiting() -> bool:
    with closing(connections["default"]), connection.cursor() as cursor:
        cursor.execute(waiting_query(connection.vendor == "postgresql"))
        return bool(cursor.rowcount)


def recount(stock: Any) -> None:
    total = stock.Voucher.objects.filter(item=1).values("item").annotate(total=Count("*")).values("total")
    stock.Item.objects.filter(pk=1).update(count=Subquery(total))


def test_a_read_locks_exactly_the_rows_that_it_selects_by_key(stock: Any) -> None:
    items, vouchers = stock.Item.objects, stock.Voucher.objects
    reads: list[tuple[Any, set[object], set[object]]] = [
        (items.filter(pk=1), {1}, set()),
        (items.filter(code="c2"), {2}, set()),
        (items.filter(pk__in=[3, 1, 99]), {1, 3}, set()),
        (items.filter(Q(pk=1) | Q(pk=2), count__gt=3), {1, 2}, set()),
        (items.annotate(n=Count("voucher", filter=Q(voucher__shelf=3))).filter(pk=2), {2}, set()),
        (items.filter(count__in=items.filter(pk=2).values("count")), {2}, set()),
        (stock.Crate.objects.filter(pk=3), {3}, set()),
        (vouchers.filter(pk=TOKEN), set(), {TOKEN}),
        (vouchers.filter(item=1, shelf=4), set(), {TOKEN}),
        (vouchers.prefetch_related("item"), {1}, set()),
        (vouchers.filter(item=1), set(), set()),
        (items.filter(count=10), set(), set()),
        (items.filter(pk__gte=1), set(), set()),
        (items.exclude(pk=1), set(), set()),
    ]
    for query, *expected in reads:
        with locking_rows(), transaction.atomic():
            assert list(query)
            assert [locked_rows(stock.Item), locked_rows(stock.Voucher)] == expected, query.query


@pytest.mark.parametrize(("method", "expected"), [("GET", set()), ("OPTIONS", set()), ("PATCH", {1}), ("DELETE", {1})])
def test_only_a_request_that_may_write_locks_rows(stock: Any, method: str, expected: set[int]) -> None:
    def view() -> None:
        stock.Item.objects.get(pk=1)
        assert locked_rows(stock.Item) == expected

    endpoint(view, method)({})


@only_postgresql
def test_a_request_under_asgi_locks_rows(stock: Any) -> None:
    @sync_to_async
    def view() -> set[object]:
        with transaction.atomic():
            stock.Item.objects.get(pk=1)
            return locked_rows(stock.Item)

    async def get_response(request: object) -> set[object]:
        return await view()

    assert async_to_sync(TransactionMiddleware(get_response))(RequestFactory().post("/")) == {1}


@only_postgresql
def test_a_plain_edit_does_not_erase_a_withdrawal_whose_caller_is_still_working(
    stock: Any, cluster: coordlib.Cluster
) -> None:
    def change(name: str, compute: Callable[[Any], object]) -> None:
        item = stock.Item.objects.get(pk=1)
        setattr(item, name, compute(item))
        item.save()

    edit = endpoint(lambda: change("batch", lambda item: "B7"))
    with ThreadPoolExecutor(2) as pool:
        with cluster.transaction():
            call(cluster, endpoint(lambda: change("count", lambda item: item.count - 1)))
            with coordlib.independent():
                edited = pool.submit(edit, {})
                pool.submit(until, is_waiting).result()
        edited.result()
    assert stock.Item.objects.values_list("count", "batch").get(pk=1) == (9, "B7")


def test_a_recount_includes_the_rows_of_the_transaction_that_it_waited_for(stock: Any) -> None:
    send = endpoint(partial(recount, stock))
    with ThreadPoolExecutor(2) as pool:
        with transaction.atomic():
            stock.Item.objects.filter(pk=1).update(count=2)
            stock.Voucher.objects.create(token=uuid.uuid4(), item_id=1, shelf=5)
            recounted = pool.submit(send, {})
            pool.submit(until, is_waiting).result()
        recounted.result()
    assert stock.Item.objects.get(pk=1).count == 2


@only_postgresql
def test_a_recount_neither_causes_nor_lifts_the_refusal_of_a_later_write(stock: Any) -> None:
    with locking_rows():
        recount(stock)
        recount(stock)
        voucher = stock.Voucher.objects.get(pk=TOKEN)
        with transaction.atomic():
            stock.Item.objects.filter(pk=1).update(count=stock.Voucher.objects.filter(pk=TOKEN).values("shelf"))
            with pytest.raises(coordlib.UsageError, match="read in autocommit mode"):
                voucher.save()


@only_postgresql
@pytest.mark.parametrize("model", ["Item", "Crate"])
def test_reading_a_row_again_does_not_allow_saving_an_older_copy(stock: Any, model: str) -> None:
    """The `save()` of a Wagtail page does this."""
    objects = getattr(stock, model).objects
    with locking_rows():
        stale = objects.get(pk=3)
        with transaction.atomic():
            objects.get(pk=3).save()
            with pytest.raises(coordlib.UsageError, match=f"this {model} was read in autocommit mode"):
                stale.save()


def test_a_recount_can_take_its_parameters_from_an_iterator(stock: Any) -> None:
    statement = "UPDATE stock_app_item SET count = (SELECT count(*) FROM stock_app_voucher) WHERE id = %s"
    with locking_rows(), transaction.atomic(), connection.cursor() as cursor:
        cursor.executemany(statement, iter([(1,), (2,)]))
    assert dict(stock.Item.objects.values_list("pk", "count")) == {1: 1, 2: 1, 3: 10}


@pytest.mark.parametrize("key", [{"pk": 3}, {"seal": 30}, {"code": "c3"}], ids=str)
def test_two_edits_of_an_inherited_object_take_turns(stock: Any, key: dict[str, object]) -> None:
    def take(crate: Any) -> None:
        crate.count -= 1
        crate.save()

    with override_settings(COORDLIB_LOCKED_TABLES=["stock_app_crate", "stock_app_item"]):
        send = endpoint(lambda: take(stock.Crate.objects.get(**key)))
    with ThreadPoolExecutor(2) as pool:
        with locking_rows(), transaction.atomic():
            item = stock.Item.objects.get(pk=3)
            edited = pool.submit(send, {})
            pool.submit(until, is_waiting).result()
            take(item.crate)
        edited.result()
    assert stock.Item.objects.get(pk=3).count == 8


def test_a_view_that_reads_a_row_before_its_transaction_is_told_to_read_it_inside(
    stock: Any, cluster: coordlib.Cluster
) -> None:
    def read_first() -> None:
        item = stock.Item.objects.get(pk=1)
        with cluster.transaction():
            item.save()

    def read_inside() -> None:
        with cluster.transaction():
            stock.Item.objects.get(pk=1).save()

    def write_first() -> None:
        stock.Item.objects.update(count=0)
        read_inside()

    def serve(view: Callable[[], None]) -> None:
        with locking_rows():
            BaseHandler().make_view_atomic(view)()

    for is_atomic, message in [(False, "inside cluster.transaction"), (True, "item is one of the locked tables")]:
        connections.settings["default"]["ATOMIC_REQUESTS"] = is_atomic
        with pytest.raises(coordlib.UsageError, match=message):
            serve(read_first)
        serve(read_inside)
    with pytest.raises(coordlib.UsageError, match="has already written"):
        serve(write_first)


def test_a_callee_that_only_looked_at_a_row_and_failed_does_not_abort_its_caller(
    stock: Any, cluster: coordlib.Cluster
) -> None:
    with cluster.transaction():
        call(cluster, endpoint(lambda: stock.Item.objects.get(pk=1), status=404))
        assert locked_rows(stock.Item) == set()


def test_a_row_can_be_locked_before_django_knows_the_servers_version(stock: Any) -> None:
    """Django asks MySQL for its version on demand, with a statement that passes through the same hook."""
    for cached in ("mysql_is_mariadb", "mysql_server_info", "mysql_server_data"):
        vars(connections["default"]).pop(cached, None)
    with locking_rows(), transaction.atomic():
        connection.cursor().execute("SELECT 1 FROM stock_app_item WHERE id = 1")
        assert locked_rows(stock.Item) == {1}


@pytest.mark.slow
def test_eight_workers_on_overlapping_rows_neither_deadlock_nor_lose_an_update(
    stock: Any, cluster: coordlib.Cluster
) -> None:
    def take(numbers: Sequence[int]) -> None:
        items = stock.Item.objects.in_bulk(numbers)
        for item in map(items.__getitem__, numbers):
            item.count -= 1
            item.save()

    taken = take_concurrently(cluster, lambda numbers: endpoint(partial(take, numbers)))
    with locking_rows(), transaction.atomic():  # this waits for the last commits
        assert {number: 10 - item.count for number, item in stock.Item.objects.in_bulk(ITEMS).items()} == taken


def test_an_applications_own_skip_locked_does_not_wait(stock: Any) -> None:
    def view() -> None:
        assert not stock.Item.objects.select_for_update(skip_locked=True).filter(pk=1)

    with locking_rows(), transaction.atomic():
        stock.Item.objects.get(pk=1)
        endpoint(view)({})


@only_postgresql
def test_a_wait_has_a_limit_unless_the_application_has_set_its_own(stock: Any) -> None:
    def read_and_show_limit() -> object:
        stock.Item.objects.get(pk=1)
        with connection.cursor() as cursor:
            cursor.execute("SHOW lock_timeout")
            return cursor.fetchone()

    def view() -> None:
        connection.cursor().execute("SET LOCAL lock_timeout = 1")
        read_and_show_limit()

    with locking_rows(), transaction.atomic():
        assert read_and_show_limit() == ("20s",)
        with pytest.raises(OperationalError, match="lock timeout"):
            endpoint(view)({})


@only_postgresql
def test_a_holder_may_be_idle_for_a_minute_unless_the_application_has_set_its_own_limit(stock: Any) -> None:
    """This ends the wait of a request that updates the row through a second connection."""

    def limit() -> object:
        with connection.cursor() as cursor:
            cursor.execute("SHOW idle_in_transaction_session_timeout")
            return cursor.fetchone()[0]

    with locking_rows(), transaction.atomic():
        stock.Item.objects.get(pk=1)
        assert limit() == "1min"
    with locking_rows(), transaction.atomic():
        assert limit() == "0"
        connection.cursor().execute("SET LOCAL idle_in_transaction_session_timeout = '1h'")
        stock.Item.objects.get(pk=1)
        assert limit() == "1h"


def test_a_write_after_a_read_in_autocommit_mode_is_refused(stock: Any) -> None:
    def save() -> None:
        item = stock.Item.objects.get(pk=1)
        item.count -= 1
        item.save()

    def allocate() -> None:
        stock.Voucher.objects.create(token=uuid.uuid4(), item=stock.Item.objects.get(pk=1), shelf=5)

    def save_atomically_what_middleware_has_read() -> None:
        transaction.atomic()(stock.Item.objects.get(pk=1).save)()

    def check_and_then_read_again() -> None:
        stock.Item.objects.get(pk=1)
        transaction.atomic()(save)()

    for view in (save, allocate, save_atomically_what_middleware_has_read):
        with pytest.raises(coordlib.UsageError, match="stock_app_item was read in autocommit mode"):
            endpoint(view, is_atomic=False)({})
    endpoint(check_and_then_read_again, is_atomic=False)({})
    assert (stock.Item.objects.get(pk=1).count, stock.Voucher.objects.count()) == (9, 1)


@only_postgresql
def test_a_write_after_a_read_from_a_replica_is_refused(stock: Any, register: Callable[..., Django]) -> None:
    register("replica").close()
    register_databases()
    with locking_rows(), transaction.atomic(), transaction.atomic("replica"):
        item = stock.Item.objects.using("replica").get(pk=1)
        with pytest.raises(coordlib.UsageError, match="from a replica"):
            item.save(using="default")


def test_repeatable_read_is_refused_at_the_first_lock_if_the_settings_do_not_show_it(stock: Any) -> None:
    prefix = "SESSION CHARACTERISTICS AS" if connection.vendor == "postgresql" else "SESSION"
    connection.cursor().execute(f"SET {prefix} TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    with pytest.raises(coordlib.ConfigError, match="at REPEATABLE READ"), locking_rows(), transaction.atomic():
        stock.Item.objects.get(pk=1)


@only_postgresql
@pytest.mark.parametrize(
    ("tables", "changes", "message"),
    [
        (TABLES, {"OPTIONS": {"isolation_level": IsolationLevel.REPEATABLE_READ}}, "at REPEATABLE READ"),
        (["stock_app_itme"], {}, "'stock_app_itme', which is not the db_table"),
        (["stock_app.Item"], {}, "Did you mean 'stock_app_item'"),
        ("stock_app_item", {}, "must be a list"),
    ],
)
def test_a_set_up_that_would_not_protect_is_refused_at_start_up(
    stock: Any, tables: object, changes: dict[str, object], message: str
) -> None:
    connections.settings["default"].update(changes)
    with override_settings(COORDLIB_LOCKED_TABLES=tables), pytest.raises(coordlib.ConfigError, match=message):
        endpoint(tuple)
