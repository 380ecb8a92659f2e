"""Check that the stable names of version 0.1 still work, and issue a warning that points to the caller."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import pytest

import coordlib
from coordlib import databases
from coordlib.ids import legacy
from tests.support.clusters import SECRET


@contextmanager
def warns_here(advice: str) -> Iterator[None]:
    with pytest.deprecated_call(match=advice) as caught:
        yield
    assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.parametrize("name", ["AsyncSQLAlchemy", "Django", "MariaDB", "PostgreSQL", "SQLAlchemy", "SQLite"])
def test_databases_can_be_imported_from_their_old_module(name: str) -> None:
    with warns_here("import it from coordlib.databases"):
        assert getattr(import_module("coordlib.txn.resources"), name) is getattr(databases, name)


@pytest.mark.parametrize(
    ("module", "names"),
    [
        ("coordlib.ids", "IdBlock Minter MinterInfo NeedsWait NeedsWindow local_clock_ns"),
        ("coordlib.ids", "StandaloneIds standalone uuid7 uuid7_time"),
        ("coordlib.contrib.starlette", "watch_exception_handlers"),
    ],
)
def test_names_that_are_no_longer_exported_can_still_be_imported(module: str, names: str) -> None:
    for name in names.split():
        with warns_here(f"{module}.{name} is deprecated"):
            assert callable(getattr(import_module(module), name))
    assert not hasattr(import_module(module), "misspelled")


def test_administration_is_still_available_on_the_cluster_object(cluster: coordlib.Cluster, tmp_path: Path) -> None:
    with warns_here("use cluster.admin.members"):
        assert [member.name for member in cluster.members.list()] == ["local"]
    with warns_here("use cluster.admin.transfer_leadership"):
        assert cluster.transfer_leadership("local") == "local"
    with warns_here("use cluster.admin.keep_events"):
        cluster.keep_events(count=1)
    with warns_here("use cluster.admin.limit_history"):
        cluster.limit_history(4 << 20)
    with warns_here("use cluster.admin.backup"):
        cluster.backup(tmp_path / "backup")
    assert (tmp_path / "backup").exists()


def test_the_old_methods_of_an_async_cluster_can_still_be_awaited() -> None:
    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            with warns_here("use cluster.admin.transfer_leadership"):
                assert await cluster.transfer_leadership("local") == "local"

    asyncio.run(main())


def test_the_old_methods_can_still_be_mocked() -> None:
    with patch("coordlib.Cluster.backup", return_value=7):
        assert coordlib.local().backup("file") == 7


def test_the_constructor_still_accepts_name(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"name": "shop", "node": "a", "members": {"a": "tcp://10.0.0.1:7400"}}
    with warns_here("cluster="):
        cluster = coordlib.Cluster(**settings, secret=SECRET, data_dir=tmp_path)
    assert repr(cluster) == "<coordlib.Cluster 'shop', member 'a'>"


def test_uuids_contain_the_time_and_increase_while_the_clock_stands_still(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(legacy, "_last_uuid", 0)
    monkeypatch.setattr(time, "time_ns", lambda: 1_767_225_600 * 10**9)
    uuids = [legacy.uuid7() for _ in range(1000)]
    assert uuids == sorted(set(uuids))
    assert set(map(legacy.uuid7_time, uuids)) == {datetime(2026, 1, 1, tzinfo=UTC)}
    with pytest.raises(coordlib.UsageError, match="version 7"):
        legacy.uuid7_time(uuid4())
