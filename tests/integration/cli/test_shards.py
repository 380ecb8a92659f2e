"""Check that commands and monitoring treat a sharded cluster as a single cluster."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

import coordlib
from coordlib.api.base import ask_gen
from coordlib.machine import members as machine
from coordlib.monitoring.health import Survey, headline_of, problems_of
from coordlib.node.loop import wall_ms
from coordlib.node.process.restore import restore
from coordlib.sharding import shard_of
from coordlib.storage.backups import read_backup
from coordlib.testing.ports import free_endpoints
from coordlib.wire.messages import RequestKind
from examples.demo.hosts import member_pids
from tests.support.command_line import CommandLine, Members
from tests.support.programs import until
from tests.support.status_site import TOKEN, site_of

NAMES = [next(name for name in "abcdefgh" if shard_of(name, 2) == index) for index in range(2)]


@pytest.fixture
def members(tmp_path: Path) -> Iterator[Members]:
    members = Members([], tmp_path, shards=2)
    yield members
    members.close()


def fill(cluster: coordlib.Cluster) -> list[int]:
    """Write to each shard and acquire a lock on it. Return the fencing tokens."""
    for name in NAMES:
        cluster.map(name)["key"] = name
        cluster.stream(f"{{{name}}}").append(("Placed", {}))
    return [grant.token for name in NAMES if (grant := cluster.lock(name).acquire())]


def check(cluster: coordlib.Cluster, tokens: list[int]) -> None:
    for name, token in zip(NAMES, tokens, strict=True):
        assert cluster.map(name)["key"] == name
        assert len(list(cluster.stream(f"{{{name}}}").read())) == 1
        with cluster.lock(name, timeout=5) as grant:
            assert grant.token > token


def test_the_page_and_the_metrics_show_every_shard(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordlib.node.member.leadership.STALLS_MAX", 1000)  # do not report stalls on a busy machine
    with coordlib.local(shards=2) as cluster, site_of(cluster.asgi(token=TOKEN, read_only=False)) as site:
        tokens = fill(cluster)
        overview = site.overview()
        assert (overview["health"], overview["totals"]["Keys"]) == ("healthy", "2")
        assert {row[0]: row[-1] for row in site.table("Locks")["rows"]} == dict(zip(NAMES, "01", strict=True))
        assert site.metrics().items() >= {"is_leader 0": 1, "is_leader 1": 1, "objects keys 1": 1}.items()
        assert site.ask(f"break-lock?name={NAMES[1]}&token={tokens[1]}&", method="POST")[0] == 200
        assert site.ask("readyz")[0] == 200
        cluster._node.shards[1].driver.stop(0)
        assert site.ask("readyz")[0] == 503
        assert site.overview()["health"] == "unavailable"


def test_a_problem_names_its_shards() -> None:
    def survey(leader: str, names: str) -> Survey:
        members = {name: {"endpoint": "", "state": "voter"} for name in names}
        status = {"is_formed": True, "term": 1, "leader": leader, "members": members}
        return Survey("shop", dict.fromkeys(names, status))

    assert headline_of([survey("a", "ab"), survey("b", "ab")]) == "2 shards; a leads 1, b leads 1"
    assert "shard 1: NO LEADER" in headline_of([survey("a", "ab"), survey("", "ab")])
    assert "member b is complete in only some shards" in problems_of([survey("a", "ab"), survey("a", "a")])[0]


def test_an_interrupted_change_of_members_can_be_repeated() -> None:
    with coordlib.local(shards=2) as cluster:
        members, first = cluster.admin.members, cluster._node
        members.add("new", "memory://new", timeout=0)
        until(lambda: all("new" in shard["members"] for shard in cluster.stats()["shards"]))
        with pytest.raises(coordlib.ConditionFailed, match="would both listen"):
            members.add("other", "memory://new-shard-1", timeout=0)
        first.run(
            ask_gen(
                first,
                RequestKind.COMMAND,
                machine.MemberRegistry.request.encode(add=(), remove=["new"], replace=(), promote=()),
            )
        )
        until(lambda: "new" not in cluster.stats()["members"])
        assert "new" in [member.name for member in members.list()]
        members.remove("new")
        assert [len(shard["members"]) for shard in cluster.stats()["shards"]] == [1, 1]


def test_no_shard_starts_empty_after_an_unfinished_restore(tmp_path: Path) -> None:
    async def back_up() -> None:
        async with coordlib.AsyncCluster.local(shards=3) as cluster:
            await cluster.admin.backup(tmp_path / "backup")

    asyncio.run(back_up())
    pieces, directory = list(read_backup(str(tmp_path / "backup"))), tmp_path / "a"
    with pytest.raises(coordlib.UsageError, match="shards=3, not with shards=1"):
        restore(iter(pieces), str(directory), "shop", "a", wall_ms())
    with pytest.raises(coordlib.CoordError, match="ends too early"):
        restore(iter(pieces[:2]), str(directory), "shop", "a", wall_ms(), shards=3)
    assert [b"unfinished restore" in path.read_bytes() for path in directory.glob("*/identity")] == [True] * 3


@pytest.mark.slow
def test_the_commands_work_on_all_shards(members: Members, cli: CommandLine, tmp_path: Path) -> None:
    """The cluster grows from one member to two, loses the second, is repaired, and is restored from a backup."""
    endpoints, file = free_endpoints(["n1", "n2"], 2), tmp_path / "backup"
    members.endpoints = {"n1": endpoints["n1"]}
    members.start(["n1"])
    cli.use(members, "n1")
    tokens = fill(members.clusters["n1"])
    for listing in ("locks list", "maps list", "streams list"):
        assert len(json.loads(cli(f"{listing} --json"))) == 2
    assert str(1 << 64) in cli("streams list")
    assert "2 shards" in cli(f"backup {file}")

    cli(f"members add n2={endpoints['n2']} --wait 0")
    members.endpoints = endpoints
    members.start(["n2"])
    cli.use(members, "n1")
    cli("members wait")
    until(lambda: [shard["leader"] for shard in members.clusters["n2"].stats()["shards"]] == ["n1", "n2"])
    for name in ("status", "doctor"):
        assert "2 shards; n1 leads 1, n2 leads 1" in cli(name)
    assert "ok   state of shard 1: n1, n2 agree" in cli("doctor --state")
    assert "only this secret" in cli("keys status")
    assert "spreads its leaders" in cli.refusal("transfer")
    cli("tx in-doubt")

    for recovery in ("repair --majority-is-lost", f"restore {file} --original-is-stopped"):
        members.close()
        until(lambda: not any(member_pids(tmp_path / name) for name in endpoints))
        if recovery.startswith("restore"):
            shutil.rmtree(tmp_path / "n1")
        cli(f"{recovery} --timeout 0.1")
        members.start(["n1"])
        check(members.clusters["n1"], tokens)
