"""Tests of the hosted store, with a real PostgreSQL server."""

import queue
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from types import SimpleNamespace

import httpx
import pytest
from django.apps import apps
from django.core import mail
from django.db import connection

import coordlib

from .deployment import STORE, place_order, running_store
from .hosting import HostedViews


@dataclass
class Store:
    cluster: coordlib.Cluster
    client: httpx.Client
    outbox: queue.SimpleQueue[mail.EmailMessage] = field(default_factory=queue.SimpleQueue)

    def orders_and_apples(self) -> tuple[int, int]:
        return apps.get_model("store.Order").objects.count(), apps.get_model("store.Stock").objects.get().available

    def next_mail(self) -> str:
        return str(self.outbox.get(timeout=30).subject)


@pytest.fixture(scope="module")
def deployment() -> Iterator[tuple[coordlib.Cluster, httpx.Client]]:
    with running_store() as running:
        yield running


@pytest.fixture
def store(deployment: tuple[coordlib.Cluster, httpx.Client]) -> Iterator[Store]:
    """Yield a store with ten apples and no orders, and then check that it has sent no unexpected mail."""
    with connection.cursor() as cursor:
        cursor.execute("TRUNCATE store_order, store_stock CASCADE; INSERT INTO store_stock VALUES ('apple', 10)")
    store = Store(*deployment)
    mail.outbox = SimpleNamespace(append=store.outbox.put)
    yield store
    assert store.outbox.empty()


def test_later_requests_see_the_rows_of_earlier_ones_and_all_commit_together(store: Store) -> None:
    with store.cluster.transaction():
        order_id = place_order(store.client, 2)
        store.client.post(f"/orders/{order_id}/lines", json={"sku": "apple", "quantity": 3}).raise_for_status()
        assert store.client.get(f"/orders/{order_id}").json() == {"lines": [["apple", 2], ["apple", 3]]}
        with coordlib.independent():
            assert store.orders_and_apples() == (0, 10)
        assert store.outbox.empty()
    assert store.orders_and_apples() == (1, 5)
    assert [store.next_mail(), store.next_mail()] == [f"Order {order_id}: {count} of apple" for count in (2, 3)]


def test_an_abort_undoes_every_request_and_sends_no_mail(store: Store) -> None:
    with pytest.raises(KeyError), store.cluster.transaction():
        place_order(store.client, 2)
        raise KeyError
    assert store.orders_and_apples() == (0, 10)


@pytest.mark.parametrize(
    ("line", "status", "why"),
    [
        ({"sku": "apple", "quantity": 200}, 409, "answered with status 409"),
        ({"sku": "pear", "quantity": 1}, 404, "a view raised Http404"),
        ({}, 500, "a view raised KeyError"),
    ],
)
def test_an_error_response_aborts_even_if_it_is_ignored(store: Store, line: object, status: int, why: str) -> None:
    with pytest.raises(coordlib.TransactionAborted, match=why), store.cluster.transaction():
        order_id = place_order(store.client, 2)
        assert store.client.post(f"/orders/{order_id}/lines", json=line).status_code == status
    assert store.orders_and_apples() == (0, 10)


def test_an_independent_lookup_that_finds_nothing_does_not_abort(store: Store) -> None:
    with store.cluster.transaction():
        with coordlib.independent():
            assert store.client.get("/orders/0").status_code == 404
        order_id = place_order(store.client, 2)
    assert (store.orders_and_apples(), store.next_mail()) == ((1, 8), f"Order {order_id}: 2 of apple")


@pytest.mark.parametrize(("method", "path"), [("DELETE", "/orders/{}"), ("POST", "/orders/{}"), ("GET", "/admin")])
def test_only_listed_endpoints_are_hosted(store: Store, method: str, path: str) -> None:
    with pytest.raises(coordlib.ServiceError, match="is not hosted"), store.cluster.transaction():
        store.client.request(method, path.format(place_order(store.client, 2)))
    assert store.orders_and_apples() == (0, 10)


def test_requests_outside_a_transaction_use_http(store: Store) -> None:
    order_id = place_order(store.client, 2)
    assert store.next_mail() == f"Order {order_id}: 2 of apple"
    assert store.client.delete(f"/orders/{order_id}").status_code == 200
    with pytest.raises(coordlib.ServiceError, match="transaction"):
        store.cluster.service(HostedViews, name="store").request("GET", f"{STORE}/orders/1", [], b"")


def test_a_request_cannot_escape_through_a_thread_pool(store: Store) -> None:
    with ThreadPoolExecutor(1) as pool, pytest.raises(coordlib.TransactionRefused), store.cluster.transaction():
        pool.submit(place_order, store.client, 2).result()
    assert store.orders_and_apples() == (0, 10)


def test_concurrent_callers_sell_each_apple_once(store: Store) -> None:
    def buy(_: int) -> int | None:
        try:
            with store.cluster.transaction():
                return place_order(store.client, 1)
        except httpx.HTTPStatusError as error:
            if error.response.status_code != 409:
                raise
            return None

    with ThreadPoolExecutor(8) as pool:
        placed = list(filter(None, pool.map(buy, range(16))))
    assert (len(placed), store.orders_and_apples()) == (10, (10, 0))
    assert {store.next_mail() for _ in placed} == {f"Order {order_id}: 1 of apple" for order_id in placed}
