"""
Clients that perform the same operations on coordlib and on etcd. Each operation takes the sequence number of the call.

Each client runs in its own worker process, and only the etcd workers import gRPC.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import cached_property
from importlib import import_module
from itertools import count
from time import sleep
from typing import Any, Final, Self

import coordlib

__all__ = ["LONG_LEASE_SECONDS", "SESSION_SECONDS", "AsyncCoordlib", "AsyncEtcd", "Coordlib", "Etcd", "lock_names"]

KEYS: Final = 1000
SESSION_SECONDS: Final = 10
"""The default `session_ttl` of coordlib."""
LONG_LEASE_SECONDS: Final = 3600
"""The TTL of the single etcd lease that a client uses for all its locks. It outlasts the measurement."""
OUTAGE_TIMEOUT_SECONDS: Final = 0.1
"""
The timeout for an etcd put during a failover.

Without it, etcd waits 7 s for a put that was sent to the dead leader.
"""

_QUEUE: Final = {"key": b"queue/", "range_end": b"queue0"}
lock_names: Final = (f"lock-{os.getpid()}-{number}" for number in count())
_versions: Final = count()


def _new_value() -> bytes:
    """Return 100 bytes that differ from all earlier values, so that every overwrite is a change."""
    return b"%50d%50d" % (os.getpid(), next(_versions))


def _key(number: int) -> str:
    return f"key-{number % KEYS}"


class Coordlib:
    """A blocking coordlib client."""

    def __init__(self, address: dict[str, Any]) -> None:
        self._cluster = coordlib.connect(**address)
        self._cluster.start()
        self._map = self._cluster.map("values")
        self._ids = self._cluster.ids()

    def put(self, number: int) -> None:
        self._map.put(_key(number), _new_value())

    put_in_outage = put

    def mint(self, _: int) -> None:
        self._ids.mint()

    def lock(self, _: int) -> None:
        with self._cluster.lock(next(lock_names)):
            pass

    def free_lock(self) -> AbstractContextManager[object]:
        return self._cluster.lock(next(lock_names))

    def contended_lock(self) -> AbstractContextManager[object]:
        return self._cluster.lock("contended")

    def hold(self) -> Callable[[], bool]:
        """Acquire a lock and never release it. Return a function that checks whether the lock is still held."""
        grant = self._cluster.lock(next(lock_names)).acquire()
        return lambda: grant is not None and not grant.lost


class AsyncCoordlib:
    """An asyncio coordlib client."""

    @classmethod
    async def open(cls, address: dict[str, Any]) -> Self:
        cluster = coordlib.connect_async(**address)
        await cluster.start()
        return cls(cluster)

    def __init__(self, cluster: coordlib.AsyncCluster) -> None:
        self._cluster = cluster
        self._map = cluster.map("values")

    async def put(self, number: int) -> None:
        await self._map.put(_key(number), _new_value())


class Etcd:
    """
    A blocking etcd client that uses grpcio's stubs with aetcd's message classes.

    The etcd3 package makes the same calls, but its messages load only with the slow pure-Python protobuf, and its lock
    needs more requests than this one.
    """

    def __init__(self, address: str) -> None:
        self._grpc = import_module("grpc")
        self._rpc = import_module("aetcd.rpc")
        # Without the option, all clients of a process would share one connection.
        self._channel = self._grpc.insecure_channel(address, [("grpc.use_local_subchannel_pool", 1)])
        self._kv = self._rpc.KVStub(self._channel)
        self._leases = self._rpc.LeaseStub(self._channel)
        self._lease = self._grant(LONG_LEASE_SECONDS)

    def _grant(self, seconds: int) -> int:
        return int(self._leases.LeaseGrant(self._rpc.LeaseGrantRequest(TTL=seconds)).ID)

    def _acquire(self, name: bytes, lease: int) -> None:
        rpc = self._rpc
        is_free = rpc.Compare(key=name, target=rpc.Compare.CREATE, create_revision=0)
        take = rpc.RequestOp(request_put=rpc.PutRequest(key=name, lease=lease))
        if not self._kv.Txn(rpc.TxnRequest(compare=[is_free], success=[take])).succeeded:
            raise RuntimeError(f"the lock {name!r} is not free")

    def put(self, number: int, timeout: float | None = None) -> None:
        self._kv.Put(self._rpc.PutRequest(key=_key(number).encode(), value=_new_value()), timeout=timeout)

    def put_in_outage(self, number: int) -> None:
        while True:
            with suppress(self._grpc.RpcError):
                return self.put(number, timeout=OUTAGE_TIMEOUT_SECONDS)

    def mint(self, _: int) -> None:
        self.put(0)  # the revision is the id

    def lock(self, _: int) -> None:
        key = next(lock_names).encode()
        self._acquire(key, self._lease)
        self._kv.DeleteRange(self._rpc.DeleteRangeRequest(key=key))

    @contextmanager
    def free_lock(self) -> Iterator[None]:
        key = next(lock_names).encode()
        self._acquire(key, self._lease)
        yield
        self._kv.DeleteRange(self._rpc.DeleteRangeRequest(key=key))

    @contextmanager
    def contended_lock(self) -> Iterator[None]:
        """
        Hold a fair lock: add a key to the queue, and wait until all earlier keys have been deleted.

        etcd's own lock service is not used, because its hand-overs took over ten times as long in this benchmark.
        """
        rpc = self._rpc
        deletions = self._queue_deletions
        key = _QUEUE["key"] + next(lock_names).encode()
        read = rpc.RequestOp(request_range=rpc.RangeRequest(**_QUEUE, keys_only=True))
        join = rpc.RequestOp(request_put=rpc.PutRequest(key=key, lease=self._lease))
        queue = self._kv.Txn(rpc.TxnRequest(success=[read, join])).responses[0].response_range
        ahead = {each.key for each in queue.kvs}
        while ahead:
            ahead -= {event.kv.key for event in next(deletions).events}
        yield
        self._kv.DeleteRange(rpc.DeleteRangeRequest(key=key))

    @cached_property
    def _queue_deletions(self) -> Iterator[Any]:
        request = self._rpc.WatchRequest(create_request=self._rpc.WatchCreateRequest(**_QUEUE, filters=["NOPUT"]))
        responses: Iterator[Any] = self._rpc.WatchStub(self._channel).Watch(iter([request]))
        next(responses)  # confirms that the watch was created
        return responses

    def hold(self) -> Callable[[], bool]:
        """
        Acquire a lock and never release it. Return a function that checks whether the lock is still held.

        As in etcd's Go client, a single stream renews the lease three times per TTL.
        """
        lease = self._grant(SESSION_SECONDS)
        self._acquire(next(lock_names).encode(), lease)

        def renewals() -> Iterator[object]:
            while True:
                yield self._rpc.LeaseKeepAliveRequest(ID=lease)
                sleep(SESSION_SECONDS / 3)

        responses = self._leases.LeaseKeepAlive(renewals())
        reader = threading.Thread(target=all, args=[(one.TTL > 0 for one in responses)], daemon=True)
        reader.start()
        return reader.is_alive


class AsyncEtcd:
    """An asyncio etcd client that uses aetcd."""

    @classmethod
    async def open(cls, address: str) -> Self:
        host, port = address.split(":")
        return cls(import_module("aetcd").Client(host, int(port)))

    def __init__(self, etcd: Any) -> None:
        self._etcd = etcd

    async def put(self, number: int) -> None:
        await self._etcd.put(_key(number).encode(), _new_value())
