"""Tests of using one cluster object inside a transaction of another."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextvars import Context
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import coordlib
from coordlib.errors import TransactionAborted, UsageError
from tests.support.programs import until
from tests.support.services import call


@dataclass
class Ordered:
    item: str = "apple"


@pytest.fixture
def first() -> Iterator[coordlib.Cluster]:
    with coordlib.local() as cluster:
        yield cluster


@pytest.fixture
def second() -> Iterator[coordlib.Cluster]:
    with coordlib.local() as cluster:
        yield cluster


@pytest.mark.parametrize("is_callee", [False, True])
@pytest.mark.parametrize(
    "lock_of",
    [lambda c: c.lock("a"), lambda c: c.rlock("a"), lambda c: c.semaphore("a", 1), lambda c: c.rwlock("a").write()],
)
def test_locks_of_the_same_name_in_two_clusters_both_last_until_the_commit(
    first: coordlib.Cluster, second: coordlib.Cluster, lock_of: Callable[[Any], Any], is_callee: bool
) -> None:
    def use_locks(_: object = None) -> None:
        with lock_of(first), lock_of(second):
            pass

    with first.transaction():
        if is_callee:
            call(first, use_locks)
        else:
            use_locks()
        assert [Context().run(lock_of(each).acquire, False) for each in (first, second)] == [None, None]
    until(lambda: not second.lock("a").locked())


def test_a_cluster_shares_the_locks_and_the_commit_of_an_async_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COORDLIB_LOCAL_DIR", str(tmp_path))
    blocking, hook_threads = coordlib.Cluster.from_env(), []

    def endpoint() -> int:
        blocking.on_commit(lambda: hook_threads.append(threading.current_thread()))
        with blocking.lock("a") as grant:
            return grant.token

    async def main() -> None:
        async with coordlib.AsyncCluster.from_env() as cluster:
            try:
                async with cluster.transaction():
                    async with cluster.lock("a") as grant:
                        pass
                    assert await asyncio.to_thread(endpoint) == grant.token
                    assert not hook_threads
            finally:
                await asyncio.to_thread(blocking.close)

    asyncio.run(main())
    assert [thread is threading.current_thread() for thread in hook_threads] == [False]


@pytest.mark.parametrize(
    "write",
    [
        lambda c: c.map("stock").put("apple", 1),
        lambda c: c.map("cache", consistency="eventual").put("apple", 1),
        lambda c: c.counter("orders").add(1),
        lambda c: c.stream("orders").append(Ordered()),
        lambda c: c.service("billing").charge(),
        lambda c: c.transaction().begin(),
    ],
)
def test_a_write_through_another_object_is_refused_and_aborts(
    first: coordlib.Cluster, second: coordlib.Cluster, write: Callable[[Any], object]
) -> None:
    with pytest.raises(TransactionAborted, match="another cluster object"), first.transaction():
        with pytest.raises(UsageError, match=r"coordlib\.independent"):
            write(second)
        assert "apple" not in second.map("stock")
