"""Opens a sample that holds both a data directory and a backup of the same cluster."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import coordlib
from tests.support.command_line import CommandLine, Members
from tests.support.releases.files import unpack

each_source = pytest.mark.parametrize("source", ["directory", "backup"])


def open_sample(sample: Path, source: str, directory: Path, cli: CommandLine, shards: int = 1) -> coordlib.Cluster:
    """Unpack `sample` into `directory`, point `cli` at it, and return its member, which has not started yet."""
    unpack(sample, directory)
    members = Members(["a"], directory, shards)
    cli.use(members, "a")
    if source == "backup":
        shutil.rmtree(directory / "a")
        cli(f"restore {directory / 'backup'} --original-is-stopped --timeout 0.1")
    return members.make("a")
