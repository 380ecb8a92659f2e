"""
The id of a cluster that was restored or repaired: time of the restore (6 bytes), random (2), id of the first cluster (16).

It differs from the original's id, so their members refuse each other. It ends the same, so the new cluster finds the
branches that the original has prepared in databases.
"""

from __future__ import annotations

from typing import Final

__all__ = ["origin_of", "replaces", "successor_of"]

_ORIGIN_SIZE: Final = 16


def origin_of(cluster_uuid: bytes) -> bytes:
    """The id of the cluster before its first restore."""
    return cluster_uuid[-_ORIGIN_SIZE:]


def successor_of(cluster_uuid: bytes, now_ms: int, random: bytes) -> bytes:
    return now_ms.to_bytes(6) + random[:2] + origin_of(cluster_uuid)


def replaces(one: bytes, other: bytes) -> bool:
    """Whether both ids have the same origin, and the first cluster was restored later."""
    return origin_of(one) == origin_of(other) and one[:-_ORIGIN_SIZE] > other[:-_ORIGIN_SIZE]
