"""Django: the cache backend "coordlib.contrib.django.Cache", with locks."""

from __future__ import annotations

import pickle
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from coordlib.api.locks.lock import Lock
from coordlib.contrib.common import Store, cluster_of, short

__all__ = ["Cache"]

_INTS: Final = range(-(1 << 63), 1 << 63)


def _stored(value: Any) -> bytes | int:
    """An int stays an int, so that the cluster can add to it."""
    return value if type(value) is int and value in _INTS else pickle.dumps(value)


class Cache(BaseCache):  # type: ignore[misc]  # Django has no types
    """
    A cache in a map. `add`, `incr`, `decr` and `touch` are atomic over all processes. Nothing is evicted before its timeout.

    LOCATION is the name of the map, by default "django". OPTIONS["cluster"] is a `Cluster` or its import path, by default a
    client from the environment.
    """

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(params)
        self.cluster = cluster_of(params.get("OPTIONS", {}).get("cluster"))
        self._name = location or "django"
        self._store = Store(self.cluster, self._name)

    def lock(self, key: str, version: int | None = None, **options: Any) -> Lock:
        """The lock for a key: `with cache.lock("report")`. The options are those of `Cluster.lock`."""
        return self.cluster.lock(short(f"{self._name}/{self.make_key(key, version)}"), **options)

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float | None:
        """Seconds from now. 0: at once. None: never."""
        seconds: float | None = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None else max(0, seconds)

    def get(self, key: str, default: Any = None, version: int | None = None) -> Any:
        value = self._store.get(self.make_and_validate_key(key, version))
        if value is None:
            return default
        return value if isinstance(value, int) else pickle.loads(value)

    def set(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        ttl = self.get_backend_timeout(timeout)
        if ttl == 0:
            self.delete(key, version)
        else:
            self._store.put(self.make_and_validate_key(key, version), _stored(value), ttl)

    def add(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        ttl = self.get_backend_timeout(timeout)
        if ttl == 0:
            return not self.has_key(key, version)
        return self._store.put(self.make_and_validate_key(key, version), _stored(value), ttl, is_new=True)

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        ttl = self.get_backend_timeout(timeout)
        if ttl == 0:
            return self.delete(key, version)
        return self._store.touch(self.make_and_validate_key(key, version), ttl)

    def incr(self, key: str, delta: int = 1, version: int | None = None) -> int:
        if type(delta) is not int or delta not in _INTS:
            raise ValueError(f"delta is an int of 64 bits; got {delta!r}")
        value = self._store.add_if_present(self.make_and_validate_key(key, version), delta)
        if value is None:
            raise ValueError(f"key {key!r} is not in the cache: add() it first")
        return value

    async def aincr(self, key: str, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr)(key, delta, version)  # Django's own is a read and a write

    def delete(self, key: str, version: int | None = None) -> bool:
        return self._store.delete(self.make_and_validate_key(key, version))

    def clear(self) -> None:
        self._store.clear()
