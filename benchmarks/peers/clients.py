"""
The operations of each system, through its usual Python client.

Each class imports its library itself, so that the memory of an embedded member includes no other library.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from time import sleep
from typing import Any, Final

__all__ = ["KEYS", "Coordlib", "CoordlibClient", "Etcd", "Place", "PySyncObj", "Redis", "ZooKeeper"]

VALUE: Final = b"v" * 100
KEYS: Final = [f"key-{number}" for number in range(64)]
POLL_SECONDS: Final = 0.001
"""For locks without a queue. redis-py's default of 0.1 s would starve the waiters."""
PATIENCE_SECONDS: Final = 0.1
"""Timeout of a put during an outage. Without it, etcd waits 7 s for a put that went to the dead leader."""


@dataclass(frozen=True)
class Place:
    """The place of a process in its system. Process `number` talks to the server with that number, or embeds it."""

    number: int
    ports: list[int]
    directory: str
    secret: str

    @property
    def port(self) -> int:
        return self.ports[self.number % len(self.ports)]

    @property
    def is_extra(self) -> bool:
        return self.number >= len(self.ports)


class Coordlib:
    is_member = True

    def __init__(self, place: Place) -> None:
        import coordlib

        self._name = f"n{place.number}"
        members = {f"n{number}": f"tcp://127.0.0.1:{port}" for number, port in enumerate(place.ports)}
        if self.is_member and not place.is_extra:
            self._cluster = coordlib.Cluster(
                "bench", node=self._name, members=members, secret=place.secret, data_dir=place.directory
            )
        else:
            self._cluster = coordlib.connect(list(members.values()), cluster="bench", secret=place.secret)
        self._cluster.start()
        self._map = self._cluster.map("bench")
        self._async_map = coordlib.AsyncCluster._of(self._cluster._node).map("bench")  # on the same member
        self.get = self._map.get
        self.get_stale = self._cluster.map("bench", consistency="sequential").get
        self.mint = self._cluster.ids().mint
        self.held = partial(self._cluster.lock, keep=True)

    def is_leader(self) -> bool:
        return self._cluster.stats().get("leader") == self._name

    def put(self, key: str) -> None:
        self._map.put(key, VALUE)

    async def put_async(self, key: str) -> None:
        await self._async_map.put(key, VALUE)

    def lock(self, name: str) -> None:
        with self._cluster.lock(name):
            pass

    def lock_again(self, name: str) -> None:
        with self._cluster.lock(name, keep=True):
            pass

    put_in_outage = put

    def watch(self, key: str, heard: Callable[..., None]) -> None:
        self._watch = self._map.watch(key, on_change=heard)


class CoordlibClient(Coordlib):
    is_member = False


class Etcd:
    def __init__(self, place: Place) -> None:
        # etcd3's generated code loads only with the slow, pure protobuf. aetcd has the same messages for the fast one.
        sys.modules["etcd3.etcdrpc"] = import_module("aetcd.rpc")
        etcd3 = import_module("etcd3")
        self._port = place.port
        self._etcd = etcd3.client("127.0.0.1", place.port, timeout=10)
        self._impatient = etcd3.client("127.0.0.1", place.port, timeout=PATIENCE_SECONDS)
        self._async: Any = None
        self._lease = self._etcd.lease(600)
        self._lock = self._etcd.channel.unary_unary("/v3lockpb.Lock/Lock")
        self._varint = import_module("google.protobuf.internal.encoder")._VarintBytes
        self.get = self._etcd.get
        self.watch = self._etcd.add_watch_callback

    def is_leader(self) -> bool:
        leader = self._etcd.status().leader
        return leader is not None and f"http://127.0.0.1:{self._port}" in leader.client_urls

    def put(self, key: str) -> None:
        self._etcd.put(key, VALUE)

    def put_in_outage(self, key: str) -> None:
        self._impatient.put(key, VALUE)

    async def put_async(self, key: str) -> None:
        if self._async is None:
            self._async = import_module("aetcd").Client("127.0.0.1", self._port)
        await self._async.put(key.encode(), VALUE)

    def get_stale(self, key: str) -> None:
        self._etcd.get(key, serializable=True)

    def mint(self) -> None:
        self._etcd.put("ids", b"")  # the revision is the id

    def lock(self, name: str) -> None:
        """By hand, with one lease for all locks. etcd3's own lock takes a new lease each time."""
        step = self._etcd.transactions
        is_taken, _ = self._etcd.transaction([step.create(name) == 0], [step.put(name, b"", self._lease)], [])
        assert is_taken
        self._etcd.delete(name)

    lock_again = lock

    @contextmanager
    def held(self, name: str) -> Iterator[None]:
        """Use the server's lock service, which has a queue. Neither client wraps it, so this encodes a LockRequest."""
        self._lock(b"\x0a%c%b\x10%b" % (len(name), name.encode(), self._varint(self._lease.id)), timeout=30)
        yield
        self._etcd.delete(f"{name}/{self._lease.id:x}")


class ZooKeeper:
    def __init__(self, place: Place) -> None:
        retry = {"max_tries": -1, "delay": 0.02, "backoff": 1}
        self._zk = import_module("kazoo.client").KazooClient(
            f"127.0.0.1:{place.port}", connection_retry=retry
        )
        self._zk.start(timeout=60)
        if not place.is_extra:
            for key in KEYS:
                self._zk.ensure_path(key)
        self._locks: dict[str, Any] = {}
        self.get_stale = self._zk.get

    def is_leader(self) -> bool:
        return "Mode: leader" in self._zk.command(b"srvr")

    def put(self, key: str) -> None:
        self._zk.set(key, VALUE)

    put_in_outage = put

    def get(self, key: str) -> None:
        self._zk.sync_async(key)  # requests of a session keep their order
        self._zk.get(key)

    def mint(self) -> None:
        self._zk.set(KEYS[1], VALUE)  # the version is the id

    def lock(self, name: str) -> None:
        """By hand. kazoo's own lock needs more requests."""
        self._zk.create(name, ephemeral=True)
        self._zk.delete(name)

    lock_again = lock

    def held(self, name: str) -> Any:
        if name not in self._locks:
            self._locks[name] = self._zk.Lock(name)
        return self._locks[name]

    def watch(self, key: str, heard: Callable[..., None]) -> None:
        self._zk.DataWatch(key, heard)


class Redis:
    def __init__(self, place: Place) -> None:
        self._redis = import_module("redis").Redis("127.0.0.1", place.port)
        self._async = import_module("redis.asyncio").Redis(host="127.0.0.1", port=place.port)
        self.is_leader = self._redis.ping
        self.get = self.get_stale = self._redis.get

    def put(self, key: str) -> None:
        self._redis.set(key, VALUE)

    async def put_async(self, key: str) -> None:
        await self._async.set(key, VALUE)

    def mint(self) -> None:
        self._redis.incr("ids")

    def lock(self, name: str) -> None:
        with self.held(name):
            pass

    lock_again = lock

    def held(self, name: str) -> Any:
        return self._redis.lock(name, timeout=10, sleep=POLL_SECONDS)

    def watch(self, key: str, heard: Callable[..., None]) -> None:
        self._redis.config_set("notify-keyspace-events", "K$")
        subscription = self._redis.pubsub()
        subscription.subscribe(**{f"__keyspace@0__:{key}": heard})
        subscription.run_in_thread(sleep_time=1, daemon=True)


class PySyncObj:
    def __init__(self, place: Place) -> None:
        library, batteries = import_module("pysyncobj"), import_module("pysyncobj.batteries")
        self._map, self._counter = batteries.ReplDict(), batteries.ReplCounter()
        self._locks = batteries.ReplLockManager(autoUnlockTime=10)
        # With batches, each call would wait for the next tick.
        settings = library.SyncObjConf(
            journalFile=f"{place.directory}/journal",
            fullDumpFile=f"{place.directory}/dump",
            appendEntriesUseBatch=False,
            connectionRetryTime=0.1,
        )
        own = None if place.is_extra else f"127.0.0.1:{place.port}"
        others = {f"127.0.0.1:{port}" for port in place.ports} - {own}
        self._node = library.SyncObj(own, others, settings, consumers=[self._map, self._counter, self._locks])
        self.is_leader = self._node._isLeader
        self.get_stale = self._map.get

    def put(self, key: str) -> None:
        self._map.set(key, VALUE, sync=True, timeout=10)

    def put_in_outage(self, key: str) -> None:
        self._map.set(key, VALUE, sync=True, timeout=PATIENCE_SECONDS)

    def get(self, key: str) -> None:
        self._map.setdefault(key, VALUE, sync=True, timeout=10)  # only a log entry gives the latest value

    def mint(self) -> None:
        self._counter.inc(sync=True, timeout=10)

    def lock(self, name: str) -> None:
        with self.held(name):
            pass

    lock_again = lock

    @contextmanager
    def held(self, name: str) -> Iterator[None]:
        while not self._locks.tryAcquire(name, sync=True, timeout=10):
            sleep(POLL_SECONDS)
        yield
        self._locks.release(name, sync=True, timeout=10)
