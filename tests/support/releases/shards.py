"""The sample of a cluster with three shards, each of which has a snapshot and later log entries."""

from __future__ import annotations

from pathlib import Path

from tests.support.command_line import Members
from tests.support.releases.snapshots import frequent_snapshots, write_until_snapshot

SHARDS = 3

NAMES = ["hills", "north", "south"]
"""A name on each shard. They are not computed, because the shard of a name must never change."""


def record(directory: Path) -> None:
    with frequent_snapshots(), Members(["a"], directory, SHARDS).make("a") as cluster:
        cluster.map("presence", consistency="eventual")["ann"] = "here"
        cluster.map("numbers")["id"] = cluster.ids().mint()
        for shard, name in enumerate(NAMES):
            cluster.map(name)["early"] = name
            cluster.map(f"{{{name}}}-cache").put("key", name, ttl=3600)
            cluster.stream(f"order-{{{name}}}").append(("Placed", {"name": name}))
            write_until_snapshot(cluster, f"{{{name}}}-filler", shard)
            with cluster.lock(name) as grant, cluster.transaction():
                cluster.map(name).put("late", name, guard=grant)
                cluster.map(f"{{{name}}}-numbers")["token"] = int(grant.token)
                cluster.counter(name).add(shard + 1)
                cluster.stream(f"order-{{{name}}}").append(("Paid", {"name": name}))
        cluster.admin.backup(directory / "backup")
