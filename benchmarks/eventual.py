"""An eventual map, and a hash in one Redis server that syncs its writes."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import redis

import coordlib
from benchmarks.clients import VALUE
from benchmarks.model import HOST
from benchmarks.servers import RedisServer
from benchmarks.stage import CoordlibServers, Stage, Worker

__all__ = ["start"]

_KEYS: Final = [f"key-{number}" for number in range(1000)]


class _Coordlib:
    def __init__(self, address: dict[str, Any]) -> None:
        self._cluster = coordlib.connect(**address)
        self._map = self._cluster.map("values", consistency="eventual")

    def put_many(self, _: int) -> None:
        self._map.update(dict.fromkeys(_KEYS, VALUE))
        self._map.flush()

    def get(self, number: int) -> None:
        self._map.get(_KEYS[number % len(_KEYS)])


class _Redis:
    def __init__(self, port: int) -> None:
        self._redis = redis.Redis(HOST, port)

    def put_many(self, _: int) -> None:
        self._redis.hset("values", mapping=dict.fromkeys(_KEYS, VALUE))

    def get(self, number: int) -> None:
        self._redis.hget("values", _KEYS[number % len(_KEYS)])


def start(stage: Stage) -> list[Worker]:
    """Start both systems, and return coordlib's client followed by that of Redis."""
    server = RedisServer("--appendonly", "yes", "--appendfsync", "always", parent=str(stage.directory))
    stage.enter_context(server)
    return stage.workers(partial(_Coordlib, CoordlibServers(stage).address), partial(_Redis, server.port))
