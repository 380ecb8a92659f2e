"""A wait for a lock that the caller holds raises an error if, and only if, nothing else could end it."""

from __future__ import annotations

import pytest

import coordlib
from tests.support.locks import Make, every_kind, wait_for_waiters
from tests.support.programs import Background


@every_kind
def test_waiting_for_an_enclosing_block_raises(cluster: coordlib.Cluster, make: Make) -> None:
    with make(cluster):
        with pytest.raises(coordlib.UsageError, match="would never end"), cluster.lock("a"):
            pass
        assert cluster.lock("a").info().waiters == 0


def test_a_semaphore_raises_only_if_the_caller_holds_every_permit(cluster: coordlib.Cluster) -> None:
    with cluster.semaphore("a", 2), cluster.semaphore("a", 2), pytest.raises(coordlib.UsageError, match="never end"):
        cluster.semaphore("a", 2).acquire()


def test_a_wait_ends_with_the_ttl_of_the_enclosing_block(cluster: coordlib.Cluster) -> None:
    inner = cluster.lock("a")
    with pytest.raises(coordlib.LockLost), cluster.lock("a", ttl=0.2):
        inner.acquire()
    inner.release()


def test_a_wait_ends_when_another_thread_releases_the_callers_lock(cluster: coordlib.Cluster) -> None:
    def release() -> None:
        wait_for_waiters(held, 1)
        held.release()

    held = cluster.lock("a")
    held.acquire()
    releaser = Background(release)
    with cluster.lock("a"):
        releaser.result()
