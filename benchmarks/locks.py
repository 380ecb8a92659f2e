"""
The locks of Redis, PostgreSQL and ZooKeeper, with the same two operations as the clients in `clients`.

Every client uses loopback TCP, as those of coordlib and etcd do. Each `start_` function starts a system's servers, and
returns a function that creates a client inside a worker.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Final

import psycopg
import redis
from kazoo.client import KazooClient

from benchmarks.clients import SESSION_SECONDS, lock_names
from benchmarks.model import HOST
from benchmarks.servers import RedisServer, ReplicatedRedis, ZooKeeperEnsemble
from benchmarks.stage import Stage
from coordlib.testing.databases import PostgreSQLServer
from coordlib.testing.ports import free_port

__all__ = ["start_postgresql", "start_redis", "start_replicated_redis", "start_zookeeper"]

_REPLICA_TIMEOUT_MS: Final = 3000


class _Client(ABC):
    @abstractmethod
    def holding(self, name: str) -> AbstractContextManager[object]:
        """Return a context manager that holds the lock called `name`."""

    def lock(self, _: int) -> None:
        with self.holding(next(lock_names)):
            pass

    def contended_lock(self) -> AbstractContextManager[object]:
        return self.holding("contended")


class _Redis(_Client):
    """redis-py's lock. It needs a timeout, or a holder that crashed would keep it forever."""

    def __init__(self, port: int) -> None:
        self._redis = redis.Redis(HOST, port)

    def holding(self, name: str) -> AbstractContextManager[object]:
        lock: AbstractContextManager[object] = self._redis.lock(name, timeout=SESSION_SECONDS)
        return lock


class _ReplicatedRedis(_Redis):
    """
    redis-py's lock, followed by a WAIT for one replica. The release does not wait for a replica.

    WAIT confirms that a replica has received the key, not that it has synced it, which needs WAITAOF from Redis 7.2. It
    covers only the writes of its own connection, which is enough here because a client with one thread opens only one.
    """

    @contextmanager
    def holding(self, name: str) -> Iterator[None]:
        with super().holding(name):
            if not self._redis.wait(1, _REPLICA_TIMEOUT_MS):
                raise RuntimeError(f"no replica has acknowledged the lock {name!r}")
            yield


class _PostgreSQL(_Client):
    """A session-level advisory lock, whose key is a hash of the name."""

    def __init__(self, port: int) -> None:
        self._connection = psycopg.connect(host=HOST, port=port, dbname="postgres", user="coordlib", autocommit=True)

    @contextmanager
    def holding(self, name: str) -> Iterator[None]:
        self._connection.execute("SELECT pg_advisory_lock(hashtextextended(%s, 0))", [name])
        try:
            yield
        finally:
            self._connection.execute("SELECT pg_advisory_unlock(hashtextextended(%s, 0))", [name])


class _ZooKeeper(_Client):
    """kazoo's lock. The first use of a name creates a node for it, which remains."""

    def __init__(self, address: str) -> None:
        self._kazoo = KazooClient(address)
        self._kazoo.start()

    def holding(self, name: str) -> AbstractContextManager[object]:
        lock: AbstractContextManager[object] = self._kazoo.Lock(f"/{name}")
        return lock


def start_redis(stage: Stage) -> Callable[[], object]:
    return partial(_Redis, stage.enter_context(RedisServer(parent=str(stage.directory))).port)


def start_replicated_redis(stage: Stage) -> Callable[[], object]:
    return partial(_ReplicatedRedis, stage.enter_context(ReplicatedRedis(str(stage.directory))).leader().port)


def start_postgresql(stage: Stage) -> Callable[[], object]:
    port = free_port()
    stage.enter_context(PostgreSQLServer(listen_addresses=HOST, port=port))
    return partial(_PostgreSQL, port)


def start_zookeeper(stage: Stage) -> Callable[[], object]:
    """Start three servers. Clients connect to the leader, which saves ZooKeeper from forwarding their writes."""
    return partial(_ZooKeeper, stage.enter_context(ZooKeeperEnsemble(str(stage.directory))).leader().address)
