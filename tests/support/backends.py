"""The clusters that the contract suite runs on. Each test gets its own, which is empty except on `aged`."""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest.mock import patch

import pytest

import coordlib
from coordlib.sharding import shard_of, tag_of
from tests.support.aged import old_disk
from tests.support.clusters import SECRET, ThreeMembers
from tests.support.settings import TRANSACTION_TIMEOUT

ClusterClass = type[coordlib.Cluster] | type[coordlib.AsyncCluster]
SHARDS = 4


@contextmanager
def local(kind: ClusterClass, request: pytest.FixtureRequest) -> Iterator[Any]:
    """Yield an in-process cluster created by `Cluster.local()` or `AsyncCluster.local()`."""
    yield kind.local()


@contextmanager
def members(kind: ClusterClass, request: pytest.FixtureRequest) -> Iterator[Any]:
    """Start three members on real sockets and files, and yield the cluster object of a follower."""
    directory = request.getfixturevalue("tmp_path_factory").mktemp("members")
    three_members = ThreeMembers(directory)
    try:
        three_members.start(["local", "n2", "n3"], leader="n2", kinds={"local": kind})
        yield three_members.nodes.pop("local")
    finally:
        three_members.discard()
        shutil.rmtree(directory, ignore_errors=True)  # free the space that members preallocate for their logs


@contextmanager
def etcd(kind: ClusterClass, request: pytest.FixtureRequest) -> Iterator[Any]:
    """Yield a single member that keeps its log in three real etcd servers."""
    url = request.getfixturevalue("etcd_url")
    cluster = kind(
        "etcd", node="local", log=url, secret=SECRET, isolation="thread", transaction_timeout=TRANSACTION_TIMEOUT
    )
    # This member has no data_dir. Give it a journal directory, so that hosted services need not specify their own.
    cluster._node.journal_directory = str(request.getfixturevalue("tmp_path_factory").mktemp("journal"))
    yield cluster


@contextmanager
def shards(kind: ClusterClass, request: pytest.FixtureRequest) -> Iterator[Any]:
    """
    Yield an in-process cluster with four shards.

    An atomic operation cannot span shards, so routing is patched to put all maps, locks and other named objects on the
    same shard. That shard is deliberately not shard 0. The patch does not affect streams, or objects whose names
    contain an explicit `{tag}`.
    """
    tag = next(tag for tag in map(str, itertools.count()) if shard_of(tag, SHARDS))
    with patch("coordlib.api.routing.tag_of", lambda name, default: tag_of(name, default or tag)):
        yield kind.local(shards=SHARDS)


@contextmanager
def aged(kind: ClusterClass, request: pytest.FixtureRequest) -> Iterator[Any]:
    """Yield an in-process cluster that is old and full, and restarts from a snapshot. See `tests/support/aged.py`."""
    with old_disk():
        cluster = kind.local()
    yield cluster


BACKENDS: dict[str, Callable[[ClusterClass, pytest.FixtureRequest], AbstractContextManager[Any]]] = {
    backend.__name__: backend for backend in (local, members, etcd, shards, aged)
}
