"""Check that this version can read the data directory and the backup of every release's cluster with shards."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.command_line import CommandLine
from tests.support.releases.files import each_release
from tests.support.releases.opening import each_source, open_sample
from tests.support.releases.shards import NAMES, SHARDS


@pytest.mark.slow
@each_source
@each_release("shards.tar.xz")
def test_every_shard_has_its_data(sample: Path, source: str, cli: CommandLine, tmp_path: Path) -> None:
    with open_sample(sample, source, tmp_path, cli, SHARDS) as cluster:
        for shard, name in enumerate(NAMES):
            assert cluster.map(name).snapshot() == {"early": name, "late": name}
            assert cluster.map(f"{{{name}}}-cache").snapshot() == {"key": name}
            assert cluster.counter(name).add(10) == shard + 11
            stream = cluster.stream(f"order-{{{name}}}")
            stream.append(("Sent", {"name": name}), expected=2)
            events = [(event.type, event.data) for event in stream.read()]
            assert events == [(kind, {"name": name}) for kind in ("Placed", "Paid", "Sent")]
            with cluster.lock(name, timeout=30) as grant:
                assert grant.token > cluster.map(f"{{{name}}}-numbers")["token"]
        assert len(list(cluster.events())) == 3 * SHARDS
        assert cluster.map("presence", consistency="eventual").snapshot() == {"ann": "here"}
        assert cluster.ids().mint() > cluster.map("numbers")["id"]
