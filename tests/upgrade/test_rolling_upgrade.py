"""Processes of the first version and of the present one, side by side under load. The old code comes from git."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import coordlib
from benchmarks.processes import Application
from tests.api.conftest import SECRET, free_ports, members_on
from tests.programs import HERE, until

FIRST_VERSION = "8a5075a8e490d78549320af7d35cf4591c326d86"


@pytest.fixture
def old(tmp_path: Path) -> Path:
    """The source of the first version."""
    tree = tmp_path / "old"
    tree.mkdir()
    try:
        archive = subprocess.run(
            ["git", "archive", FIRST_VERSION, "coordlib", "transports"],
            cwd=HERE,
            capture_output=True,
            check=True,
        )
    except (OSError, subprocess.CalledProcessError) as error:
        give_up = pytest.fail if os.environ.get("REQUIRE_GIT_HISTORY") else pytest.skip
        give_up(f"UPGRADES ARE NOT TESTED: this needs git, and a clone with its whole history ({error})")
    subprocess.run(["tar", "-x"], cwd=tree, input=archive.stdout, check=True)
    return tree


class Site:
    """Three members and some clients. Each process places orders from its start."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.members = members_on(free_ports(3))
        self.client: dict[str, Any] = {
            "endpoints": list(self.members.values()),
            "cluster": "shop",
            "secret": SECRET,
        }
        self.running: dict[str, Application] = {}
        self.orders: list[list[int]] = []

    def start(self, name: str, tree: Path) -> None:
        member = {
            "name": "shop",
            "node": name,
            "members": self.members,
            "secret": SECRET,
            "data_dir": str(self.directory / name),
        }
        path = os.pathsep.join(map(str, (tree, tree / "transports", Path(__file__).parent)))
        self.running[name] = Application(
            name,
            member if name in self.members else self.client,
            str(self.directory / f"{name}.log"),
            program="busy_application",
            environment={"PYTHONPATH": path, "PYTHONSAFEPATH": "1"},
        )

    def ask(self, name: str, what: str = "stats") -> Any:
        return self.running[name].do(what)["result"]

    def finish(self, name: str) -> None:
        self.orders += self.ask(name, "finish")
        assert {
            key: count for key, count in self.ask(name)["wire"].items() if "malformed" in key and count
        } == {}

    def restart(self, name: str, tree: Path) -> None:
        """Restart a member on this source, so late that it needs a snapshot."""
        self.finish(name)
        assert self.running.pop(name).end() == 0
        others = self.members.keys() - {name}
        end = max(self.ask(other)["last_index"] for other in others)
        until(lambda: all(self.ask(other)["first_index"] > end + 1 for other in others))
        self.start(name, tree)
        assert self.running[name].do("stats")["source"] == str(tree / "coordlib" / "__init__.py")
        until(lambda: self.ask(name)["counters"].get("raft_snapshots_installed"))


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    yield site
    for name, process in site.running.items():
        process.kill()
        sys.stdout.write(f"{name}: {Path(process.log_path).read_text()}\n")  # pytest shows it after a failure


@pytest.mark.slow
def test_no_request_fails_during_an_upgrade_and_a_step_back(old: Path, site: Site) -> None:
    for name in (*site.members, "old client"):
        site.start(name, old)
    site.start("new client", HERE)
    site.restart("n1", HERE)  # an old leader sends its snapshot to a new member
    site.restart("n2", HERE)
    site.restart("n3", HERE)
    site.restart("n1", old)  # the old code opens a new directory, and gets a new leader's snapshot
    with coordlib.connect(**site.client) as cluster:
        assert [name for name, member in site.ask("n2")["members"].items() if member["is_older"]] == ["n1"]
        cluster.backup(site.directory / "backup")
        with pytest.raises(coordlib.UpgradeNeeded, match="n1"):
            cluster.members.remove("n3")
        site.restart("n1", HERE)
    for name in site.running:
        site.finish(name)
    numbers, tokens, ids = zip(*sorted(site.orders), strict=True)
    assert list(numbers) == list(range(1, len(numbers) + 1))
    assert list(tokens) == sorted(set(tokens))
    assert len(set(ids)) == len(ids)
    until(lambda: all(set(site.ask(name, "contents")) == {len(numbers)} for name in site.running))
    with coordlib.connect(**site.client) as cluster:
        cluster.members.remove("n3")
