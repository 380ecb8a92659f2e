"""The stable names of version 0.1 still work, and issue a warning that points to the caller."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from importlib import import_module
from pathlib import Path
from typing import Any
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


@pytest.mark.parametrize("name", databases.__all__)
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


@pytest.mark.parametrize("kind", [coordlib.Cluster, coordlib.AsyncCluster])
@pytest.mark.parametrize("name", ["backup", "keep_events", "limit_history", "members", "transfer_leadership"])
def test_administration_is_still_available_on_the_cluster_object(kind: Any, name: str) -> None:
    cluster = kind.local()
    with warns_here(f"use cluster.admin.{name}"):
        assert getattr(cluster, name).__doc__ == getattr(cluster.admin, name).__doc__
    assert name not in dir(cluster)
    assert not hasattr(cluster, "misspelled")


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
