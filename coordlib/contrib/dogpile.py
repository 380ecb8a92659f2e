"""dogpile.cache: the backend "coordlib", and a mutex for regions whose values live elsewhere."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Mapping
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any

from dogpile.cache.api import NO_VALUE, BytesBackend, CacheMutex, SerializedReturnType
from dogpile.cache.proxy import ProxyBackend

from coordlib.api.cluster.cluster import Cluster
from coordlib.contrib.common import Store, cluster_of, short
from coordlib.errors import LockLost

__all__ = ["Backend", "Mutex", "MutexProxy"]


class Mutex(CacheMutex):
    """The lock for the creation of one value. Any thread may release it, as `async_creation_runner` needs."""

    def __init__(self, cluster: Cluster, name: str, key: str) -> None:
        self._new_lock = partial(cluster.lock, short(name + "/" + key))
        self._lock = self._new_lock()
        # So a thread that has lost the lock cannot release that of the next one.
        self._creator = threading.Lock()

    def acquire(self, wait: bool = True) -> bool:
        if not self._creator.acquire(wait):
            return False
        grant = None
        try:
            self._lock = self._new_lock()  # any thread may release a handle that it has not used
            grant = Context().run(self._lock.acquire, wait)  # no part of the caller's transaction
        finally:
            if grant is None:
                self._creator.release()
        return grant is not None

    def release(self) -> None:
        try:
            with suppress(LockLost):  # at worst the value was created twice
                Context().run(self._lock.release)
        finally:
            self._creator.release()

    def locked(self) -> bool:
        return self._lock.locked()


class Backend(BytesBackend):
    """
    Keeps the values of a region in a map. One process at a time creates a missing value.

    Its `arguments`:

    * cluster: A `Cluster` or its import path. By default a client from the environment.
    * name: Of the map. By default "dogpile".
    * ttl: Seconds after which the cluster drops a value. Make it longer than `expiration_time`. By default it stays.
    """

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        self._cluster = cluster_of(arguments.get("cluster"))
        self._name = arguments.get("name", "dogpile")
        self._ttl = arguments.get("ttl")
        self._store = Store(self._cluster, self._name)

    def get_mutex(self, key: str) -> Mutex:
        return Mutex(self._cluster, self._name, key)

    def get_serialized(self, key: str) -> SerializedReturnType:
        value: bytes | None = self._store.get(key)
        return NO_VALUE if value is None else value

    def get_serialized_multi(self, keys: Iterable[str]) -> list[SerializedReturnType]:
        return [self.get_serialized(key) for key in keys]

    def set_serialized(self, key: str, value: bytes) -> None:
        self._store.put(key, value, self._ttl)

    def set_serialized_multi(self, mapping: Mapping[str, bytes]) -> None:
        for key, value in mapping.items():
            self.set_serialized(key, value)

    def delete(self, key: str) -> None:
        self._store.delete(key)

    def delete_multi(self, keys: Iterable[str]) -> None:
        for key in keys:
            self.delete(key)


class MutexProxy(ProxyBackend):
    """Gives any other backend the mutexes of a cluster: `region.configure(..., wrap=[MutexProxy(cluster)])`."""

    def __init__(self, cluster: Cluster | str | None = None, *, name: str = "dogpile") -> None:
        self._cluster = cluster_of(cluster)
        self._name = name

    def get_mutex(self, key: str) -> Mutex:
        return Mutex(self._cluster, self._name, key)
