"""Check that a lock's grant exposes only documented attributes, and is the same object however it is obtained."""

from __future__ import annotations

import asyncio
import queue
import weakref
from collections.abc import Callable
from typing import Any

import pytest

import coordlib

DOCUMENTED = {"ensure_held", "extend", "fence", "lost", "name", "remaining", "state", "token"}
DOCUMENTED |= {"should_stop", "sleep", "sleep_async"}

BLOCKS: dict[str, Callable[[Any], Any]] = {
    "lock": lambda cluster: cluster.lock("a"),
    "rlock": lambda cluster: cluster.rlock("a"),
    "semaphore": lambda cluster: cluster.semaphore("a", 2),
    "rwlock": lambda cluster: cluster.rwlock("a").read(),
    "try_lock": lambda cluster: cluster.try_lock("a"),
    "election": lambda cluster: cluster.election("a"),
}


def check_grant(grant: object, block: Any) -> None:
    assert type(grant) is coordlib.Grant
    assert {name for name in dir(grant) if not name.startswith("_")} == DOCUMENTED
    assert getattr(block, "grant", grant) is grant  # the result of try_lock() has no such attribute


@pytest.mark.parametrize("kind", BLOCKS)
def test_a_grant_has_exactly_the_documented_names(cluster: coordlib.Cluster, kind: str) -> None:
    block = BLOCKS[kind](cluster)
    with block as grant:
        check_grant(grant, block)


def test_a_grant_in_asyncio_has_exactly_the_documented_names() -> None:
    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            for make_block in BLOCKS.values():
                block = make_block(cluster)
                async with block as grant:
                    check_grant(grant, block)

    asyncio.run(main())


def test_a_callback_receives_the_same_grant_as_the_holder(cluster: coordlib.Cluster) -> None:
    lost: queue.Queue[coordlib.Grant] = queue.Queue()
    grant = cluster.lock("a", on_lost=lost.put).acquire()
    cluster.lock("a").break_()
    assert lost.get(timeout=30) is grant


def test_a_grant_lives_until_its_release_and_leaves_no_reference_cycle(cluster: coordlib.Cluster) -> None:
    lock = cluster.lock("a")
    reference = weakref.ref(lock.acquire())
    assert reference() is lock.grant is not None
    lock.release()
    assert reference() is None
