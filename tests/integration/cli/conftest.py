"""Members of real clusters in the test's process."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from coordlib import Cluster
from tests.support.command_line import CommandLine, Members, start_members


@pytest.fixture
def cli(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> CommandLine:
    return CommandLine(monkeypatch, capsys)


@pytest.fixture
def cluster(solo: Members, cli: CommandLine) -> Cluster:
    """The only member of a cluster that commands find."""
    cli.use(solo)
    return solo.clusters["solo"]


@pytest.fixture
def three(tmp_path: Path) -> Iterator[Members]:
    """Three running members with a leader."""
    members = start_members(["a", "b", "c"], tmp_path)
    yield members
    members.discard()


@pytest.fixture
def solo(tmp_path: Path) -> Iterator[Members]:
    """A cluster of one."""
    with closing(start_members(["solo"], tmp_path)) as members:
        yield members


@pytest.fixture(autouse=True)
def _no_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the settings of the person who runs the tests."""
    for name in [name for name in os.environ if name.startswith("COORDLIB_")]:
        monkeypatch.delenv(name)
