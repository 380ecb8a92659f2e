"""
The lock of each system, set up as its documentation recommends. Each object has its own connection.

Where a library retries by default, it is told not to, so that a holder learns of a failure as early as possible.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence
from contextlib import closing
from importlib import import_module
from typing import Any, Final, Protocol

import grpc
import psycopg
import redis
from kazoo.client import KazooClient, KazooState
from kazoo.exceptions import KazooException
from redis.backoff import NoBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel

import coordlib
from benchmarks.clients import SESSION_SECONDS
from benchmarks.model import HOST

__all__ = [
    "ANSWER_SECONDS_MAX",
    "ERRORS",
    "SERVICE",
    "AdvisoryLock",
    "CheckedLock",
    "CoordlibLock",
    "EtcdLock",
    "KazooLock",
    "RedisLock",
    "SentinelLock",
]

ANSWER_SECONDS_MAX: Final = 1.0
"""The time after which a request counts as failed, unless it waits for the lock."""
ERRORS: Final = (coordlib.CoordError, grpc.RpcError, KazooException, redis.RedisError, psycopg.OperationalError)
"""The errors by which the libraries report an outage or a lost lock."""
SERVICE: Final = "locks"
"""The name under which the Sentinels know their primary."""


class CheckedLock(Protocol):
    """A client with one lock. Any method may raise one of `ERRORS`."""

    def acquire(self, timeout: float) -> bool:
        """Try to acquire the lock. Wait for up to `timeout` seconds if the system has a queue, and otherwise don't."""

    def check(self) -> float:
        """Renew the lock if it needs that. Return the seconds left of its lease, or 0 if the holder must not work."""

    def close(self) -> None:
        """Release the lock if it is held, and disconnect."""


class CoordlibLock:
    """`cluster.lock`, with default settings. The holder ignores the early warning of `on_suspended`."""

    def __init__(self, address: dict[str, Any], name: str) -> None:
        self._cluster = coordlib.connect(**address)
        self._cluster.start()
        self._lock = self._cluster.lock(name)
        self._grant: coordlib.Grant | None = None

    def acquire(self, timeout: float) -> bool:
        self._grant = self._lock.acquire(timeout=timeout)
        return self._grant is not None

    def check(self) -> float:
        return self._grant.remaining() if self._grant else 0

    def close(self) -> None:
        with closing(self._cluster):
            if self._grant:
                self._lock.release()


class EtcdLock:
    """
    A key that is created with a lease, as in aetcd's lock.

    aetcd connects to only one server, so this class uses gRPC directly and takes turns among all of them, as etcd's Go
    client does.
    """

    def __init__(self, addresses: Sequence[str], name: str) -> None:
        self._rpc = import_module("aetcd.rpc")
        options = [("grpc.lb_policy_name", "round_robin"), ("grpc.use_local_subchannel_pool", 1)]
        self._channel = grpc.insecure_channel(f"ipv4:{','.join(addresses)}", options)
        self._kv, self._leases = self._rpc.KVStub(self._channel), self._rpc.LeaseStub(self._channel)
        self._key = name.encode()
        self._lease = 0

    def acquire(self, timeout: float) -> bool:
        rpc = self._rpc
        if found := self._kv.Range(rpc.RangeRequest(key=self._key), ANSWER_SECONDS_MAX).kvs:
            return bool(found[0].lease == self._lease)  # an attempt that timed out may have succeeded
        self._lease = self._leases.LeaseGrant(rpc.LeaseGrantRequest(TTL=SESSION_SECONDS), ANSWER_SECONDS_MAX).ID
        is_free = rpc.Compare(key=self._key, target=rpc.Compare.CREATE, create_revision=0)
        take = rpc.RequestOp(request_put=rpc.PutRequest(key=self._key, lease=self._lease))
        return bool(self._kv.Txn(rpc.TxnRequest(compare=[is_free], success=[take]), ANSWER_SECONDS_MAX).succeeded)

    def check(self) -> float:
        request = self._rpc.LeaseKeepAliveRequest(ID=self._lease)
        return float(next(self._leases.LeaseKeepAlive(iter([request]), ANSWER_SECONDS_MAX)).TTL)

    def close(self) -> None:
        with self._channel:
            self._leases.LeaseRevoke(self._rpc.LeaseRevokeRequest(ID=self._lease), ANSWER_SECONDS_MAX)


class KazooLock:
    """kazoo's lock. As its guide advises, the holder pauses while SUSPENDED, and stops for good once LOST."""

    def __init__(self, hosts: str, name: str) -> None:
        self._client = KazooClient(hosts, timeout=SESSION_SECONDS)
        self._client.start()
        self._lock = self._client.Lock(f"/{name}")
        self._is_lost = False
        self._client.add_listener(self._on_state)

    def _on_state(self, state: str) -> None:
        self._is_lost |= state == KazooState.LOST

    def acquire(self, timeout: float) -> bool:
        self._is_lost = False
        return bool(self._lock.acquire(timeout=timeout))

    def check(self) -> float:
        return math.inf if self._client.state == KazooState.CONNECTED and not self._is_lost else 0

    def close(self) -> None:
        try:
            self._lock.release()
        finally:
            self._client.stop()
            self._client.close()


_REDIS_OPTIONS: Final[dict[str, Any]] = {
    "socket_timeout": ANSWER_SECONDS_MAX,
    "socket_connect_timeout": ANSWER_SECONDS_MAX,
    "retry": Retry(NoBackoff(), 0),
}


class RedisLock:
    """redis-py's lock on a single server."""

    def __init__(self, port: int, name: str) -> None:
        self._client = redis.Redis(HOST, port, **_REDIS_OPTIONS)
        self._lock = self._client.lock(name, timeout=SESSION_SECONDS, thread_local=False)

    def acquire(self, timeout: float) -> bool:
        return bool(self._lock.acquire(blocking=False))

    def check(self) -> float:
        self._lock.reacquire()
        return SESSION_SECONDS

    def close(self) -> None:
        with self._client:
            self._lock.release()


class SentinelLock:
    """redis-py's lock on the primary that the Sentinels name. A write counts only once a replica has confirmed it."""

    def __init__(self, ports: Sequence[int], name: str) -> None:
        self._sentinel = Sentinel([(HOST, port) for port in ports], **_REDIS_OPTIONS)
        # WAIT covers the writes of its own connection. The pool has only one, because calls are never concurrent.
        self._client = self._sentinel.master_for(SERVICE)
        self._lock = self._client.lock(name, timeout=SESSION_SECONDS, thread_local=False)

    def _is_replicated(self) -> bool:
        return bool(self._client.wait(1, round(ANSWER_SECONDS_MAX * 1000 / 2)))

    def acquire(self, timeout: float) -> bool:
        if not self._lock.acquire(blocking=False):
            return False
        if self._is_replicated():
            return True
        self._lock.release()
        return False

    def check(self) -> float:
        self._lock.reacquire()
        return SESSION_SECONDS if self._is_replicated() else 0

    def close(self) -> None:
        with self._client:
            self._lock.release()


class AdvisoryLock:
    """A session-level advisory lock in PostgreSQL, which is held for as long as its connection works."""

    def __init__(self, dsn: str, name: str) -> None:
        # A standby grants advisory locks too, independently of its primary.
        self._dsn = f"{dsn} target_session_attrs=read-write connect_timeout=2"
        self._key = zlib.crc32(name.encode())
        self._connection = psycopg.connect(self._dsn, autocommit=True)

    def acquire(self, timeout: float) -> bool:
        if self._connection.closed:
            self._connection = psycopg.connect(self._dsn, autocommit=True)
        self._connection.execute("SELECT set_config('lock_timeout', %s, false)", [f"{math.ceil(timeout)}s"])
        self._connection.execute("SELECT pg_advisory_lock(%s)", [self._key])
        return True

    def check(self) -> float:
        self._connection.execute("SELECT 1")
        return math.inf

    def close(self) -> None:
        self._connection.close()
