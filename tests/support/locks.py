"""Helpers for tests of locks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

import coordlib
from coordlib.machine.sessions import Sessions
from coordlib.node.loop import monotonic_ms
from coordlib.testing import Simulation
from tests.support.clusters import member_of, node_of
from tests.support.programs import until

Make = Callable[..., Any]
KINDS: dict[str, Make] = {
    "lock": lambda cluster, **options: cluster.lock("a", **options),
    "rlock": lambda cluster, **options: cluster.rlock("a", **options),
    "reader": lambda cluster, **options: cluster.rwlock("a", **options).read(),
    "semaphore": lambda cluster, **options: cluster.semaphore("a", 2, **options),
    "multilock": lambda cluster, **options: cluster.multilock(["b", "a"], **options),
}
every_kind = pytest.mark.parametrize("make", KINDS.values(), ids=list(KINDS))


def wait_for_waiters(lock: coordlib.Lock, count: int) -> None:
    """Wait until the cluster reports `count` waiters for `lock`."""
    until(lambda: lock.info().waiters == count)


def lose_session(cluster: coordlib.Cluster) -> None:
    """
    Expire the session of `cluster` immediately, so that its locks are released.

    The client marks the session as lost, and the leader is told to expire it.
    """
    if cluster.stats()["leader"] != "local":  # only the leader can end a session
        cluster.admin.transfer_leadership("local")
    driver: Any = node_of(cluster).driver
    session, member = driver._kernel.session, member_of(cluster)
    expire = Sessions.expire.encode([session.id])
    driver.ask(lambda: session._lose_session(monotonic_ms()), 5)
    member.ask(lambda: member._kernel.group.service.propose_internal(expire, monotonic_ms()), 5)


def run_simulated(main: Callable[..., Any]) -> None:
    """Run `main` to completion on a simulated single-member cluster, where waiting takes no real time."""
    with Simulation(1, members=1, session_ttl=100) as sim:
        application = sim.start("n1", main)
        sim.run_until(lambda: application.is_done, seconds=1000)
