"""Fixtures for running the `coordlib` command against real members in the test process."""

from __future__ import annotations

import pytest

from coordlib import Cluster
from tests.support.command_line import CommandLine, Members


@pytest.fixture
def cli(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> CommandLine:
    return CommandLine(monkeypatch, capsys)


@pytest.fixture
def cluster(solo: Members, cli: CommandLine) -> Cluster:
    """Point the command line at a single-member cluster, and return that member's cluster object."""
    cli.use(solo)
    return solo.clusters["solo"]
