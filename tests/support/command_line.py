"""Helpers for testing the `coordlib` command against real members. Everything runs in the test process."""

from __future__ import annotations

import random
import shlex
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path

import pytest

from coordlib import Cluster
from coordlib.cli.app import main
from coordlib.testing.ports import free_endpoints
from tests.support.clusters import LONG_ELECTION_TIMEOUT, SECRET, elect, no_handover
from tests.support.settings import TRANSACTION_TIMEOUT, VARIABLES


def free_endpoint() -> str:
    return free_endpoints(["any"])["any"]


class Members:
    """The members of a cluster named "shop", running on threads of the test process."""

    def __init__(self, names: list[str], directory: Path, shards: int = 1) -> None:
        self.shards = shards
        self.directory = directory
        self.secret = SECRET
        self.endpoints = free_endpoints(names, shards)
        self.clusters: dict[str, Cluster] = {}

    def make(self, name: str, *, secret: Sequence[str] = SECRET, start_timeout: float = 15) -> Cluster:
        return Cluster(
            "shop",
            node=name,
            members=self.endpoints,
            secret=secret,
            data_dir=self.directory / name,
            start_timeout=start_timeout,
            shards=self.shards,
            isolation="thread",
            election_timeout=LONG_ELECTION_TIMEOUT,
            transaction_timeout=TRANSACTION_TIMEOUT,
        )

    def start(self, names: list[str]) -> None:
        self.clusters.update({name: self.make(name) for name in names})
        try:
            with ThreadPoolExecutor(len(names)) as pool:
                list(pool.map(Cluster.start, [self.clusters[name] for name in names]))
        except BaseException:
            self.close()
            raise

    def close(self, *names: str) -> None:
        for name in names or tuple(self.clusters):
            cluster = self.clusters.pop(name)
            is_last_of_several = not self.clusters and len(self.endpoints) > 1
            with no_handover() if is_last_of_several else nullcontext():
                cluster.close(timeout=1)

    def discard(self) -> None:
        """Stop all members at once, at the end of a test."""
        with no_handover():
            while self.clusters:
                self.clusters.popitem()[1].close(timeout=0)

    @property
    def environment(self) -> dict[str, str]:
        return {
            "COORDLIB_CLUSTER": "shop",
            "COORDLIB_MEMBERS": ",".join(f"{name}={endpoint}" for name, endpoint in self.endpoints.items()),
            "COORDLIB_SECRET": self.secret,
            "COORDLIB_SHARDS": str(self.shards),
            **VARIABLES,
        }


def start_members(names: list[str], directory: Path) -> Members:
    """Start a new cluster, and wait until all of its members are ready."""
    members = Members(names, directory)
    members.clusters = {name: members.make(name) for name in names}
    elect(members.clusters, random.choice(names))
    for cluster in members.clusters.values():
        cluster.start()
    return members


class CommandLine:
    """Runs the `coordlib` command in this process. `errors` holds the standard error of the last command."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
        self._monkeypatch = monkeypatch
        self._capsys = capsys
        self.errors = ""

    def set(self, **settings: object) -> None:
        """Set a `COORDLIB_*` environment variable for each keyword argument."""
        for name, value in settings.items():
            self._monkeypatch.setenv(f"COORDLIB_{name.upper()}", str(value))

    def use(self, members: Members, node: str = "") -> None:
        """
        Set the environment variables so that subsequent commands connect to `members`.

        If `node` is given, the commands also get that member's name and data directory, as if they ran on its host.
        """
        for name, value in members.environment.items():
            self._monkeypatch.setenv(name, value)
        if node:
            self.set(node=node, data_dir=members.directory / node)

    def __call__(self, line: str, code: int = 0) -> str:
        """Run a command, check its exit code, and return its standard output."""
        found = main(shlex.split(line))
        output, self.errors = self._capsys.readouterr()
        assert found == code, output + self.errors
        return output.rstrip()

    def refusal(self, line: str) -> str:
        """Run a command that must exit with code 2 and empty standard output, and return its error message."""
        assert self(line, 2) == ""
        return self.errors
