"""The shop's tests: run `pytest` in this folder. Both services run in the test's process, on a temporary cluster."""

import os
import threading
from collections.abc import Iterator
from typing import Any
from wsgiref.simple_server import make_server

import httpx
import psycopg
import pytest
from django.core.wsgi import get_wsgi_application
from fastapi.testclient import TestClient

from . import shipping
from .inventory.coordination import cluster
from .programs import create_databases, database_server, database_variables


@pytest.fixture(scope="session")
def shop() -> Iterator[TestClient]:
    with database_server() as server:
        create_databases(server, {"apple": 10, "pear": 10, "plum": 10})
        os.environ.update(database_variables(server))
        with make_server("127.0.0.1", 0, get_wsgi_application()) as inventory:
            threading.Thread(target=inventory.serve_forever, daemon=True).start()
            os.environ["INVENTORY_URL"] = f"http://127.0.0.1:{inventory.server_port}"
            from .orders import app  # reads INVENTORY_URL on import

            with TestClient(app, raise_server_exceptions=False) as client:
                yield client
            inventory.shutdown()
        cluster.close()  # before the database server stops


def query(database: str, statement: str, *values: object) -> list[Any]:
    with psycopg.connect(dbname=database) as connection:
        return connection.execute(statement, values).fetchall()


def books(sku: str) -> tuple[int, int]:
    """Return the ordered quantity and the available quantity of `sku`."""
    [(ordered,)] = query("orders", "SELECT coalesce(sum(quantity), 0) FROM orders WHERE sku = %s", sku)
    [(available,)] = query("inventory", "SELECT available FROM inventory_stock WHERE sku = %s", sku)
    return ordered, available


def parcels() -> list[int]:
    """Relay the events so far, with tasks that run in this process, and return the orders that have a parcel."""
    shipping.app.conf.task_always_eager = True
    last = cluster.stream("test").append(("Reached", {}))
    with cluster.consumer_group("shipping", shipping.HANDLERS) as relay:
        assert relay.wait(last.position, timeout=60)
    return [order for (order,) in query("orders", "SELECT order_id FROM parcels")]


def test_an_order_changes_both_databases_and_is_shipped_once(shop: TestClient) -> None:
    response = shop.post("/orders", json={"customer": "ada", "sku": "apple", "quantity": 3})
    assert (response.status_code, books("apple")) == (201, (3, 7))
    order = int(response.json()["id"])
    assert parcels() == [order]
    shipping.ship(order)
    assert parcels() == [order]


def test_an_order_that_is_sold_out_leaves_nothing(shop: TestClient) -> None:
    response = shop.post("/orders", json={"customer": "ada", "sku": "pear", "quantity": 11})
    assert (response.status_code, books("pear")) == (409, (0, 10))


def test_a_failure_after_the_reservation_takes_it_back(shop: TestClient, monkeypatch: pytest.MonkeyPatch) -> None:
    from .orders import inventory

    async def fail(response: httpx.Response) -> None:
        response.raise_for_status()
        raise RuntimeError("the plums are reserved, but the order fails")

    monkeypatch.setitem(inventory.event_hooks, "response", [fail])
    shipped = parcels()
    response = shop.post("/orders", json={"customer": "ada", "sku": "plum", "quantity": 3})
    assert (response.status_code, books("plum")) == (500, (0, 10))
    assert query("inventory", "SELECT * FROM pg_prepared_xacts") == []
    assert parcels() == shipped
