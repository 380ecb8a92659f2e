"""
The ids of clusters that have been restored or repaired.

Such an id consists of the time of the restore (6 bytes), 2 random bytes, and the id of the original cluster (16 bytes).
Because it differs from the original id, members of the two clusters refuse each other. Because it has the same suffix,
the new cluster can find the branches that the original cluster prepared in databases.
"""

from __future__ import annotations

from typing import Final

__all__ = ["origin_of", "replaces", "successor_of"]

_ORIGIN_SIZE: Final = 16


def origin_of(cluster_uuid: bytes) -> bytes:
    """Return the id that the cluster had before it was first restored."""
    return cluster_uuid[-_ORIGIN_SIZE:]


def successor_of(cluster_uuid: bytes, now_ms: int, random: bytes) -> bytes:
    """Return a new id for a cluster that is restored or repaired at the wall-clock time `now_ms`."""
    return now_ms.to_bytes(6) + random[:2] + origin_of(cluster_uuid)


def replaces(one: bytes, other: bytes) -> bool:
    """Return True if both ids come from the same original cluster, and `one` was restored later than `other`."""
    return origin_of(one) == origin_of(other) and one[:-_ORIGIN_SIZE] > other[:-_ORIGIN_SIZE]
