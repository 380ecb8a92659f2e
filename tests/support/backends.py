"""The clusters that the contract suite runs on. Each test gets a new, empty one."""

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
from tests.support.clusters import SECRET, ThreeMembers

Kind = type[coordlib.Cluster] | type[coordlib.AsyncCluster]
SHARDS = 4


@contextmanager
def local(kind: Kind, request: pytest.FixtureRequest) -> Iterator[Any]:
    """`local()`."""
    yield kind.local()


@contextmanager
def members(kind: Kind, request: pytest.FixtureRequest) -> Iterator[Any]:
    """Three members on real sockets and files. The handle is that of a follower."""
    directory = request.getfixturevalue("tmp_path_factory").mktemp("members")
    three_members = ThreeMembers(directory)
    try:
        three_members.start(["local", "n2", "n3"], leader="n2", kinds={"local": kind})
        yield three_members.nodes.pop("local")
    finally:
        three_members.discard()
        shutil.rmtree(directory, ignore_errors=True)  # each member has reserved space for its log


@contextmanager
def etcd(kind: Kind, request: pytest.FixtureRequest) -> Iterator[Any]:
    """One member, whose log is in three real etcd servers."""
    url = request.getfixturevalue("etcd_url")
    handle = kind("etcd", node="local", log=url, secret=SECRET, isolation="thread")
    # It has no data_dir, so each hosted service would have to name a directory.
    handle._node.journal_directory = str(request.getfixturevalue("tmp_path_factory").mktemp("journal"))
    yield handle


@contextmanager
def shards(kind: Kind, request: pytest.FixtureRequest) -> Iterator[Any]:
    """
    `local(shards=4)`. Names without braces behave as if all had the same part in braces, which is not on shard 0.

    So tests can use several names in one atomic step. Streams stay on their own shard.
    """
    tag = next(tag for tag in map(str, itertools.count()) if shard_of(tag, SHARDS))
    with patch("coordlib.api.routing.tag_of", lambda name, default: tag_of(name, default or tag)):
        yield kind.local(shards=SHARDS)


BACKENDS: dict[str, Callable[[Kind, pytest.FixtureRequest], AbstractContextManager[Any]]] = {
    backend.__name__: backend for backend in (local, members, etcd, shards)
}
