"""A call to another process outside any transaction, as a service call and with httpx and FastAPI."""

from __future__ import annotations

import threading
from functools import cache, partial
from time import sleep
from typing import Any, Final

import httpx
import uvicorn
from fastapi import FastAPI
from pydantic import TypeAdapter

import coordlib
from benchmarks.features import Connect, CoordlibClient, Steps, done, in_asyncio
from benchmarks.features.orders import Order, order_of
from benchmarks.model import HOST
from benchmarks.stage import CoordlibServers, Stage
from coordlib.testing.ports import free_port

__all__ = ["with_fastapi"]

_ADAPTER: Final = TypeAdapter(Order)
_order_of: Final = cache(order_of)


class Orders:
    def total(self, order: Order) -> int:
        return sum(line.quantity for line in order.lines)

    def fetch(self, lines: int) -> Order:
        order: Order = _order_of(lines, Order)
        return order


def _host_service(address: dict[str, Any]) -> coordlib.Cluster:
    cluster = coordlib.connect(**address)
    cluster.participant("orders")(Orders())
    cluster.host_services()
    return cluster


def _host_http(port: int) -> None:
    app = FastAPI()
    app.post("/total")(Orders().total)
    app.get("/fetch")(Orders().fetch)
    server = uvicorn.Server(uvicorn.Config(app, host=HOST, port=port, access_log=False, timeout_keep_alive=60))
    threading.Thread(target=server.run, daemon=True).start()
    while not server.started:  # `Worker.answer` limits this wait
        sleep(0.05)


class _Coordlib(CoordlibClient):
    async def _call(self, method: object, argument: object) -> Steps:
        service = self.cluster.service("orders")
        while True:
            yield await done(service.call(method, argument))

    def send(self, _: str, lines: int) -> Steps:
        return self._call(Orders.total, order_of(lines, Order))

    def fetch(self, _: str, lines: int) -> Steps:
        return self._call(Orders.fetch, lines)


class _Http:
    def __init__(self, port: int) -> None:
        client = httpx.AsyncClient if in_asyncio() else httpx.Client
        self._client = client(
            base_url=f"http://{HOST}:{port}", headers={"Content-Type": "application/json"}, trust_env=False
        )

    async def send(self, _: str, lines: int) -> Steps:
        order = order_of(lines, Order)
        while True:
            response = await done(self._client.post("/total", content=_ADAPTER.dump_json(order)))
            yield response.raise_for_status().json()

    async def fetch(self, _: str, lines: int) -> Steps:
        while True:
            response = await done(self._client.get("/fetch", params={"lines": lines}))
            yield _ADAPTER.validate_json(response.raise_for_status().content)


def with_fastapi(stage: Stage) -> list[Connect]:
    address = stage.shared(CoordlibServers).address
    port = free_port()
    stage.workers(partial(_host_service, address), partial(_host_http, port))
    return [partial(_Coordlib.open, address), partial(_Http, port)]
