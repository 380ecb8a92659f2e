"""
The ids of clusters that have been restored from a backup, or repaired after the loss of their quorum.

A new cluster has an id of 16 bytes, its `cluster_uuid`. A restore or a repair creates a *successor*, whose id consists
of the time of the restore (6 bytes), 2 random bytes, and the 16-byte id of the original cluster, which is its *origin*.

Because the two ids differ, any surviving members of the old cluster and the members of the successor refuse each other.
Because the origin stays the same, the successor can still find the transactions that the old cluster left prepared in
databases.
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
    # The bytes before the origin begin with the big-endian time, so a later restore compares greater. The original id
    # has no such bytes, and so compares less than all of its successors.
    return origin_of(one) == origin_of(other) and one[:-_ORIGIN_SIZE] > other[:-_ORIGIN_SIZE]
