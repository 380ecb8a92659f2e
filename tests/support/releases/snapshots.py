"""Makes a member take snapshots early, so that a small sample has both a snapshot and later log entries."""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import partial
from unittest.mock import patch

import coordlib
from coordlib.config.model import Tuning

SNAPSHOT_ENTRIES = 40


def frequent_snapshots() -> AbstractContextManager[object]:
    """Return a context manager in which new cluster objects take a snapshot every `SNAPSHOT_ENTRIES` entries."""
    return patch("coordlib.api.cluster.base.Tuning", partial(Tuning, snapshot_entries=SNAPSHOT_ENTRIES))


def snapshot_index(cluster: coordlib.Cluster, shard: int = 0) -> int:
    stats = cluster.stats()
    index: int = stats.get("shards", [stats])[shard]["snapshot_index"]
    return index


def write_until_snapshot(cluster: coordlib.Cluster, map_name: str = "filler", shard: int = 0) -> None:
    """Write to a map, which must be on `shard`, until that shard has a new snapshot."""
    before = snapshot_index(cluster, shard)
    while snapshot_index(cluster, shard) == before:
        cluster.map(map_name).add("writes", 1)
