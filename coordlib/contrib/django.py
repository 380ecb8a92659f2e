"""Django: locks on the cluster that the setting `COORDLIB_HANDLE` names."""

from __future__ import annotations

from typing import Any

from django.conf import settings

from coordlib.api.locks.lock import Lock
from coordlib.contrib.common import cluster_of

__all__ = ["lock"]


def lock(name: str, **options: Any) -> Lock:
    """
    Return the lock with this name: `with lock("report")`. The options are those of `Cluster.lock`.

    The setting `COORDLIB_HANDLE` is a `Cluster` or its import path. The default is a client from the environment.

    Raises:
        ConfigError: The setting names no `Cluster`.
    """
    return cluster_of(getattr(settings, "COORDLIB_HANDLE", None)).lock(name, **options)
