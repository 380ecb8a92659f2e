"""Reads and writes of many keys at once, in coordlib and in etcd."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from pydantic import TypeAdapter

import coordlib
from benchmarks.clients import VALUE, Etcd
from benchmarks.orders import Order, order_of
from benchmarks.stage import CoordlibServers, EtcdServers, Stage, Worker

__all__ = ["start"]

_VALUES: Final = {f"value/{number}": VALUE for number in range(1000)}
_WANTED: Final = list(_VALUES)[::10]
_ORDERS: Final = {f"order/{number}": order_of(5) for number in range(500)}
_ETCD_OPERATIONS_MAX: Final = 128  # the default limit of a transaction


class _Coordlib:
    def __init__(self, address: dict[str, Any]) -> None:
        self._cluster = coordlib.connect(**address)
        self._values = self._cluster.map("values")
        self._orders = self._cluster.map("orders", value_type=Order)

    def put_many(self, _: int) -> None:
        self._values.update(_VALUES)

    def get_many(self, _: int) -> object:
        return self._values.get_many(_WANTED)

    def put_orders(self, _: int) -> None:
        self._orders.update(_ORDERS)

    def scan_orders(self, _: int) -> object:
        return self._orders.snapshot()


class _Etcd(Etcd):
    """An etcd client that converts dataclasses to and from JSON with pydantic."""

    _adapter = TypeAdapter(Order)

    def _update(self, items: Mapping[str, bytes]) -> None:
        puts = [{"request_put": {"key": key.encode(), "value": value}} for key, value in items.items()]
        for first in range(0, len(puts), _ETCD_OPERATIONS_MAX):
            self._kv.Txn(self._rpc.TxnRequest(success=puts[first : first + _ETCD_OPERATIONS_MAX]))

    def put_many(self, _: int) -> None:
        self._update(_VALUES)

    def get_many(self, _: int) -> object:
        reads = [{"request_range": {"key": key.encode()}} for key in _WANTED]
        responses = self._kv.Txn(self._rpc.TxnRequest(success=reads)).responses
        return {item.key.decode(): item.value for response in responses for item in response.response_range.kvs}

    def put_orders(self, _: int) -> None:
        self._update({key: self._adapter.dump_json(order) for key, order in _ORDERS.items()})

    def scan_orders(self, _: int) -> object:
        items = self._kv.Range(self._rpc.RangeRequest(key=b"order/", range_end=b"order0")).kvs
        return {item.key.decode(): self._adapter.validate_json(item.value) for item in items}


def _fill(client: _Coordlib | _Etcd) -> None:
    client.put_many(0)
    client.put_orders(0)
    if client.get_many(0) != dict.fromkeys(_WANTED, VALUE) or client.scan_orders(0) != _ORDERS:
        raise RuntimeError("a client did not read what it had written")


def start(stage: Stage) -> list[Worker]:
    """Start both systems, and return coordlib's client followed by etcd's."""
    workers = stage.workers(
        partial(_Coordlib, CoordlibServers(stage).address), partial(_Etcd, EtcdServers(stage).address)
    )
    for worker in workers:
        worker.call(_fill)
    return workers
