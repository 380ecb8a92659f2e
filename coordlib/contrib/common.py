"""Helpers shared by the adapters, which find the configured cluster and shorten long names."""

from __future__ import annotations

from functools import cache
from hashlib import sha256
from pkgutil import resolve_name
from typing import Final

from coordlib import Cluster
from coordlib.errors import ConfigError

__all__ = ["cluster_of", "short"]

NAME_SIZE_BYTES_MAX: Final = 200  # below the cluster's limit on names, to leave room for a prefix


def cluster_of(setting: Cluster | str | None) -> Cluster:
    """
    Resolve an adapter's cluster setting, which is a `Cluster` or an import path such as "shop.coordination:cluster".

    If the setting is None, return a client that is configured from the environment, as by `coordlib.connect()`. All
    adapters in the process share that client.
    """
    try:
        if isinstance(setting, str):
            cluster = resolve_name(setting)
        else:
            cluster = setting or _client()
    except (ImportError, AttributeError) as error:
        raise ConfigError(f'cannot import {setting!r}: {error}. Give a path like "shop.app:cluster"') from error
    if not isinstance(cluster, Cluster):
        raise ConfigError(f"an adapter needs a coordlib.Cluster, or its import path; got {cluster!r}")
    return cluster


@cache
def _client() -> Cluster:
    return Cluster.connect()


def short(name: str) -> str:
    """Return `name`, or an abbreviation that ends in its hash if it is too long for a lock, a group or a map key."""
    data = name.encode()
    if len(data) <= NAME_SIZE_BYTES_MAX:
        return name
    return f"{name[:32]}#{sha256(data).hexdigest()}"
