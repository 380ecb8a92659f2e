"""Tests of which file `Admin.backup` writes."""

from __future__ import annotations

from pathlib import Path

import pytest

import coordlib


def test_a_backup_replaces_only_one_of_the_same_cluster(cluster: coordlib.Cluster, tmp_path: Path) -> None:
    directory = tmp_path / "backups"
    directory.mkdir()
    path = directory / "nightly"
    with coordlib.Cluster.local() as other:
        other.admin.backup(path)
    original = path.read_bytes()
    with pytest.raises(FileExistsError, match="is a backup of another cluster"):
        cluster.admin.backup(path)
    old, new = sorted(directory.iterdir())
    assert old.read_bytes() == original

    new.replace(path)
    cluster.map("orders")[1] = "a crate of apples"
    cluster.admin.backup(path)
    assert list(directory.iterdir()) == [path]
    assert b"a crate of apples" in path.read_bytes()
