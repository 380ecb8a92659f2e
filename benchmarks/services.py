"""A call to another process outside any transaction, as a service call and with httpx and FastAPI."""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from functools import partial
from time import sleep
from typing import Any, Final

import httpx
import uvicorn
from fastapi import FastAPI
from pydantic import TypeAdapter

import coordlib
from benchmarks.model import HOST
from benchmarks.orders import Order, order_of
from benchmarks.stage import CoordlibServers, Stage, Worker
from coordlib.testing.ports import free_port

__all__ = ["start"]

_SMALL: Final = order_of(2)
_LARGE: Final = order_of(100)


class Totals:
    def total(self, order: Order) -> int:
        return sum(line.quantity for line in order.lines)


def _host_service(address: dict[str, Any]) -> coordlib.Cluster:
    cluster = coordlib.connect(**address)
    cluster.participant("totals")(Totals())
    cluster.host_services()
    return cluster


def _host_http(port: int) -> None:
    app = FastAPI()
    app.post("/total")(Totals().total)
    server = uvicorn.Server(uvicorn.Config(app, host=HOST, port=port, access_log=False, timeout_keep_alive=60))
    threading.Thread(target=server.run, daemon=True).start()
    while not server.started:  # `Worker.answer` limits this wait
        sleep(0.05)


class _Caller(ABC):
    @abstractmethod
    def total(self, order: Order) -> int:
        """Call `Totals.total` in the other process."""

    def small(self, _: int) -> None:
        self.total(_SMALL)

    def large(self, _: int) -> None:
        self.total(_LARGE)


class _Coordlib(_Caller):
    def __init__(self, address: dict[str, Any]) -> None:
        self._cluster = coordlib.connect(**address)
        self._totals = self._cluster.service(Totals)

    def total(self, order: Order) -> int:
        return self._totals.total(order)


class _Http(_Caller):
    def __init__(self, port: int) -> None:
        headers = {"Content-Type": "application/json"}
        self._client = httpx.Client(base_url=f"http://{HOST}:{port}", headers=headers, trust_env=False)
        self._adapter = TypeAdapter(Order)

    def total(self, order: Order) -> int:
        response = self._client.post("/total", content=self._adapter.dump_json(order))
        return int(response.raise_for_status().json())


def start(stage: Stage) -> list[Worker]:
    """Start both callees, and return coordlib's caller followed by the peer's."""
    address = CoordlibServers(stage).address
    port = free_port()
    stage.workers(partial(_host_service, address), partial(_host_http, port))
    return stage.workers(partial(_Coordlib, address), partial(_Http, port))
