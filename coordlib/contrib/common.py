"""What the adapters share: the cluster that a setting names, short names, and the store of a cache."""

from __future__ import annotations

from functools import cache
from hashlib import sha256
from pkgutil import resolve_name
from typing import Any, Final

from coordlib.api.cluster.cluster import Cluster
from coordlib.api.core.codec import decode_value, encode_key, encode_name, encode_value
from coordlib.api.core.routing import shard_for
from coordlib.api.maps.backends import KeyExpiry, ReplicatedMap
from coordlib.config import milliseconds
from coordlib.errors import ConfigError

__all__ = ["Store", "cluster_of", "short"]

NAME_SIZE_BYTES_MAX: Final = 200  # leaves room for a prefix


def cluster_of(setting: Cluster | str | None) -> Cluster:
    """
    The cluster of an adapter: a handle, or its import path ("shop.coordination:cluster").

    None: a client as `coordlib.connect()` makes it from the environment. All adapters of a process share it.
    """
    try:
        found = resolve_name(setting) if isinstance(setting, str) else setting or _client()
    except (ImportError, AttributeError) as error:
        raise ConfigError(
            f'cannot import {setting!r}: {error}. Give a path like "shop.app:cluster"'
        ) from error
    if not isinstance(found, Cluster):
        raise ConfigError(f"an adapter needs a coordlib.Cluster, or its import path; got {found!r}")
    return found


@cache
def _client() -> Cluster:
    return Cluster.connect()


def short(name: str) -> str:
    """The name itself, or its beginning and a hash if it is too long for a lock."""
    data = name.encode()
    return name if len(data) <= NAME_SIZE_BYTES_MAX else f"{name[:32]}#{sha256(data).hexdigest()}"


def _key(key: str) -> bytes:
    return encode_key(short(key))


def _ttl_ms(ttl: float | None) -> int | None:
    return None if ttl is None else milliseconds(ttl, "the lifetime of a cached value", low=0, high=10**12)


class Store:
    """The map of a cache. Keys have any length. Each method is atomic, and never part of the caller's transaction."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        node = shard_for(cluster._node, name)
        self._run = node.run
        self._map = ReplicatedMap(node, encode_name(name, "cache"))

    def get(self, key: str) -> Any:
        """The value, or None."""
        data = self._run(self._map.get_gen(_key(key)))
        return None if data is None else decode_value(data)

    def put(self, key: str, value: bytes, ttl: float | None) -> None:
        expiry = KeyExpiry(_ttl_ms(ttl), with_session=False)
        self._run(self._map.put_expiring_gen(_key(key), encode_value(value), expiry, None, is_new=False))

    def delete(self, key: str) -> None:
        self._run(self._map.delete_gen(_key(key), None))
