"""
Maps, and the counters, transactions, watches and backups that go with them.

The peers are etcd, and for eventual maps one Redis server that syncs its writes. Each is wrapped in a class with the
methods of a map, so that both sides run the same operations.

By default, etcd accepts 128 operations in a transaction, so its larger writes take several requests and are not atomic.
Its counter is a read followed by a conditional write. A watch is timed from the start of the update until the same
client has received every change, and a backup until its file is synced.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from functools import partial
from itertools import batched, cycle
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import cbor2
import redis.asyncio
from pydantic import TypeAdapter

from benchmarks.features import (
    Connect,
    CoordlibClient,
    EtcdClient,
    Steps,
    done,
    each,
    entered,
    in_asyncio,
    repeat,
    under,
)
from benchmarks.features.orders import order_of
from benchmarks.model import HOST
from benchmarks.servers import RedisServer
from benchmarks.stage import CoordlibServers, EtcdServers, Stage

__all__ = ["CoordlibMaps", "EtcdMaps", "with_etcd", "with_redis"]

_ETCD_OPERATIONS_MAX: Final = 128  # the default limit of a transaction


def _keys(count: int) -> list[str]:
    return [f"key-{number}" for number in range(count)]


def _versions(lines: int, kind: type | None = None) -> Iterator[Any]:
    """Alternate between two orders, so that every overwrite changes the stored value."""
    return cycle([order_of(lines, kind, customer) for customer in ("ada", "eve")])


def _batches(keys: int, kind: type | None = None) -> Iterator[dict[str, Any]]:
    """Alternate between two sets of small orders for the same keys."""
    versions = _versions(2, kind)
    return cycle([dict.fromkeys(_keys(keys), next(versions)) for _ in range(2)])


class _Maps(ABC):
    """The operations that both sides share. `kind` is the class of the values, or None for plain dicts."""

    @abstractmethod
    def map(self, name: str, kind: type | None = None, consistency: str = "linearizable") -> Any:
        """Return the map called `name`. The peers have only one level of consistency."""

    async def put(self, name: str, lines: int, kind: type | None = None) -> Steps:
        orders = self.map(name, kind)
        for order in _versions(lines, kind):
            await done(orders.put("key", order))
            yield None

    async def get(self, name: str, lines: int, kind: type | None = None) -> Steps:
        orders = self.map(name, kind)
        await done(orders.put("key", order_of(lines, kind)))
        while True:
            yield await done(orders.get("key"))

    async def update(self, name: str, keys: int, kind: type | None = None) -> Steps:
        orders = self.map(name, kind)
        for batch in _batches(keys, kind):
            await done(orders.update(batch))
            yield None

    async def scan(self, name: str, keys: int, kind: type | None = None, consistency: str = "linearizable") -> Steps:
        orders = self.map(name, kind, consistency)
        await done(orders.update(next(_batches(keys, kind))))
        while True:
            yield await done(orders.snapshot())

    async def get_often(self, name: str, reads: int, consistency: str) -> Steps:
        orders = self.map(name, None, consistency)
        await done(orders.put("key", order_of(2)))
        while True:
            yield await repeat(reads, orders.get, "key")

    async def update_and_flush(self, name: str, keys: int) -> Steps:
        orders = self.map(name, None, "eventual")
        for batch in _batches(keys):
            await done(orders.update(batch))
            await done(orders.flush())
            yield None

    async def _update_and_receive(self, name: str, keys: int, values: AsyncIterator[object]) -> Steps:
        orders = self.map(name)
        for batch in _batches(keys):
            await done(orders.update(batch))
            yield [await anext(values) for _ in batch]


class CoordlibMaps(CoordlibClient, _Maps):
    def map(self, name: str, kind: type | None = None, consistency: str = "linearizable") -> Any:
        return self.cluster.map(name, value_type=kind, consistency=consistency)

    async def count(self, name: str, amount: int) -> Steps:
        counter = self.cluster.counter(name)
        while True:
            yield await done(counter.add(amount))

    async def increment(self, name: str, keys: int) -> Steps:
        counts = self.map(name)
        while True:
            async with entered(self.cluster.transaction()):
                for key in _keys(keys):
                    count = await done(counts.get(key, 0)) + 1
                    await done(counts.put(key, count))
            yield count

    async def watch(self, name: str, keys: int) -> Steps:
        async with entered(self.map(name).watch()) as changes:
            async for values in self._update_and_receive(name, keys, (change.value async for change in each(changes))):
                yield values

    async def change_set(self, name: str, size: int) -> Steps:
        sets = self.cluster.map(name, consistency="eventual", resolve="set")
        sets.put("key", list(range(size)))
        for change in cycle([sets.add, sets.discard]):
            change("key", -1)
            await done(sets.flush())
            yield None

    async def back_up(self, name: str, _: int) -> Steps:
        while True:
            with TemporaryDirectory() as directory:
                await done(self.cluster.admin.backup(Path(directory, name)))
            yield None


class _EtcdMap:
    """The keys under a prefix. Plain values are stored as CBOR, and classes as JSON with pydantic."""

    def __init__(self, etcd: EtcdClient, name: str, kind: type | None) -> None:
        self._etcd = etcd
        self._name = name
        self._dump: Callable[[Any], bytes] = cbor2.dumps
        self._load: Callable[[bytes], Any] = cbor2.loads
        if kind is not None:
            adapter: TypeAdapter[Any] = TypeAdapter(kind)
            self._dump = adapter.dump_json
            self._load = adapter.validate_json

    def _item(self, key: str, value: object) -> dict[str, bytes]:
        return {"key": f"{self._name}/{key}".encode(), "value": self._dump(value)}

    async def _range(self, **request: bytes) -> Any:
        return (await done(self._etcd.kv.Range(self._etcd.rpc.RangeRequest(**request)))).kvs

    async def put(self, key: str, value: object) -> None:
        await done(self._etcd.kv.Put(self._etcd.rpc.PutRequest(**self._item(key, value))))

    async def get(self, key: str) -> object:
        (item,) = await self._range(key=f"{self._name}/{key}".encode())
        return self._load(item.value)

    async def update(self, values: Mapping[str, object], conditions: object = ()) -> None:
        for items in batched(values.items(), _ETCD_OPERATIONS_MAX, strict=False):
            await self._etcd.transact(*[{"request_put": self._item(*item)} for item in items], conditions=conditions)

    async def snapshot(self) -> dict[str, object]:
        start = len(self._name) + 1
        return {item.key[start:].decode(): self._load(item.value) for item in await self._range(**under(self._name))}

    async def add(self, keys: list[str], amount: int) -> int:
        """Read each key, and increase all of them if none has changed. Return the new value of the last."""
        counts = {}
        conditions = []
        for key in keys:
            stored_key = f"{self._name}/{key}".encode()
            found = await self._range(key=stored_key)
            counts[key] = amount + (self._load(found[0].value) if found else 0)
            revision = found[0].mod_revision if found else 0
            conditions.append({"key": stored_key, "target": "MOD", "mod_revision": revision})
        await self.update(counts, conditions)
        return int(counts[keys[-1]])


class EtcdMaps(EtcdClient, _Maps):
    def map(self, name: str, kind: type | None = None, consistency: str = "linearizable") -> _EtcdMap:
        return _EtcdMap(self, name, kind)

    async def count(self, name: str, amount: int) -> Steps:
        counts = self.map(name)
        while True:
            yield await counts.add(["key"], amount)

    async def increment(self, name: str, keys: int) -> Steps:
        counts = self.map(name)
        while True:
            yield await counts.add(_keys(keys), 1)

    async def watch(self, name: str, keys: int) -> Steps:
        call = self.rpc.WatchStub(self.channel).Watch(iter([self.rpc.WatchRequest(create_request=under(name))]))
        responses = each(call)
        await anext(responses)  # confirms that the watch was created
        changes = (cbor2.loads(event.kv.value) async for response in responses for event in response.events)
        try:
            async for values in self._update_and_receive(name, keys, changes):
                yield values
        finally:
            call.cancel()

    async def back_up(self, name: str, _: int) -> Steps:
        maintenance = self.rpc.MaintenanceStub(self.channel)
        while True:
            with TemporaryDirectory() as directory, Path(directory, name).open("wb") as file:
                async for part in each(maintenance.Snapshot(self.rpc.SnapshotRequest())):
                    file.write(part.blob)
                file.flush()
                os.fsync(file)
            yield None


class _RedisMap:
    """A hash whose values are stored as CBOR."""

    def __init__(self, client: Any, name: str) -> None:
        self._redis = client
        self._name = name

    async def put(self, key: str, value: object) -> None:
        await self.update({key: value})

    async def get(self, key: str) -> object:
        return cbor2.loads(await done(self._redis.hget(self._name, key)))

    async def update(self, values: Mapping[str, object]) -> None:
        await done(self._redis.hset(self._name, mapping={key: cbor2.dumps(value) for key, value in values.items()}))

    def flush(self) -> None:
        """Do nothing, because the server has synced each write before it answered."""

    async def snapshot(self) -> dict[str, object]:
        stored = await done(self._redis.hgetall(self._name))
        return {key.decode(): cbor2.loads(value) for key, value in stored.items()}


class _RedisMaps(_Maps):
    def __init__(self, port: int) -> None:
        self._redis = (redis.asyncio.Redis if in_asyncio() else redis.Redis)(host=HOST, port=port)

    def map(self, name: str, kind: type | None = None, consistency: str = "linearizable") -> _RedisMap:
        return _RedisMap(self._redis, name)

    async def change_set(self, name: str, size: int) -> Steps:
        await done(self._redis.sadd(name, *range(size)))
        for change in cycle([self._redis.sadd, self._redis.srem]):
            await done(change(name, -1))
            yield None


def with_etcd(stage: Stage) -> list[Connect]:
    return [
        partial(CoordlibMaps.open, stage.shared(CoordlibServers).address),
        partial(EtcdMaps.open, stage.shared(EtcdServers).address),
    ]


def with_redis(stage: Stage) -> list[Connect]:
    server = RedisServer("--appendonly", "yes", "--appendfsync", "always", parent=str(stage.directory))
    stage.enter_context(server)
    return [partial(CoordlibMaps.open, stage.shared(CoordlibServers).address), partial(_RedisMaps, server.port)]
