"""Check that a forked child does not share its parent's node, and that its inherited cluster objects reconnect."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import coordlib
from coordlib import system
from coordlib.databases.sqlite import SQLite
from tests.support.clusters import SECRET, environment_of, single_member
from tests.support.forking import in_child
from tests.support.programs import Program

pytestmark = [
    pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork"),
    # These tests deliberately fork while a node thread is running.
]


def assert_raises_forked_error(call: Callable[[], Any]) -> None:
    with pytest.raises(coordlib.errors.ForkedError):
        call()


def test_a_child_can_raise_the_file_limit_although_a_parent_thread_held_its_mutex_at_the_fork() -> None:
    is_held, may_release = threading.Event(), threading.Event()

    def hold() -> None:
        with system.descriptors._limit_lock.get():
            is_held.set()
            may_release.wait()

    thread = threading.Thread(target=hold)
    thread.start()
    is_held.wait()
    try:
        in_child(lambda: (signal.alarm(10), system.raise_limit()))
    finally:
        may_release.set()
        thread.join()


def test_a_child_can_use_an_inherited_local_cluster_only_if_it_was_not_started() -> None:
    fresh = coordlib.local()
    with coordlib.local() as cluster:

        def check() -> None:
            assert_raises_forked_error(lambda: cluster.map("m").put("k", 1))
            assert_raises_forked_error(cluster.start)
            assert_raises_forked_error(cluster.stats)
            assert_raises_forked_error(cluster.ids)
            cluster.close()
            fresh.map("m")["k"] = 1
            fresh.close()

        in_child(check)
        cluster.map("m")["k"] = 2
    with fresh:
        assert "k" not in fresh.map("m")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["member", "client"])
def test_a_child_reconnects_automatically_but_does_not_inherit_grants_or_worker_ids(kind: str, tmp_path: Path) -> None:
    arguments = single_member(tmp_path / "d")
    with coordlib.Cluster(**arguments) as host:
        client = coordlib.connect(arguments["members"]["n1"], cluster="shop", secret=SECRET)
        cluster = host if kind == "member" else client
        numbers, lock, ids = cluster.map("m"), cluster.lock("a"), cluster.ids()
        minted = ids.mint()
        numbers["k"] = "from the parent"
        with lock as grant:

            def check() -> None:
                assert numbers["k"] == "from the parent"
                numbers["k"] = "from the child"
                assert grant.lost
                assert grant.remaining() == 0
                with pytest.raises(coordlib.LockLost, match="parent"):
                    grant.ensure_held()
                assert_raises_forked_error(lock.release)
                assert ids.mint() > minted
                assert ids.worker == 1
                with cluster.lock("b"):
                    pass
                cluster.close()

            in_child(check)
            grant.ensure_held()
        assert numbers["k"] == "from the child"
        assert ids.mint() > minted
        assert ids.worker == 0
        cluster.close()


@pytest.mark.slow
def test_a_child_can_guard_a_write_with_its_parents_grant_after_a_sequential_read(tmp_path: Path) -> None:
    with coordlib.Cluster(**single_member(tmp_path / "d")) as cluster, cluster.lock("a") as grant:
        numbers = cluster.map("m", consistency="sequential")
        numbers["k"] = 1

        def increment() -> None:
            numbers.put("k", numbers["k"] + 1, guard=grant)
            cluster.close()

        in_child(increment)
        assert cluster.map("m")["k"] == 2


class Adder:
    def add(self, a: int, b: int) -> int:
        return a + b


@pytest.mark.slow
@pytest.mark.parametrize("is_started", [False, True])
def test_a_child_inherits_the_resources_and_services_of_its_parent(tmp_path: Path, is_started: bool) -> None:
    cluster = coordlib.Cluster(**single_member(tmp_path / "d"))
    if is_started:
        cluster.start()
    store = cluster.resource(SQLite("store", tmp_path / "store.db"))
    cluster.participant("adder")(Adder)

    def use() -> None:
        with cluster.transaction() as tx:
            tx.enlist(store).execute("CREATE TABLE IF NOT EXISTS things (name)")
        cluster.host_services()
        assert cluster.service("adder").add(1, 2) == 3
        cluster.close()
        store.close()

    in_child(use)
    use()


PARENT = """
cluster.start()
cluster.map("m")["k"] = "kept"
if not os.fork():
    print(os.getpid(), flush=True)
time.sleep(60)
os._exit(0)
"""


@pytest.mark.slow
def test_a_killed_parent_restarts_while_its_child_lives(tmp_path: Path) -> None:
    """The restart would fail if the child still held the member's port or the lock on its directory."""
    environment = environment_of(tmp_path / "d")
    with Program(PARENT, environment) as parent:
        child = int(parent.line())
    try:
        with coordlib.Cluster.from_env(environment) as cluster:
            assert cluster.map("m")["k"] == "kept"
        os.kill(child, 0)  # raises if the child has exited
    finally:
        os.kill(child, signal.SIGKILL)


def test_a_child_does_not_enter_the_reentrant_lock_of_its_parent() -> None:
    with coordlib.local() as cluster, cluster.rlock("owned"):
        in_child(lambda: assert_raises_forked_error(cluster.rlock("owned").acquire))


def test_a_child_that_exits_without_closing_leaves_no_lock_behind(tmp_path: Path) -> None:
    with coordlib.Cluster(**single_member(tmp_path / "d")) as cluster:
        task = cluster.locked("a")(lambda: None)
        in_child(lambda: [task() for _ in range(5)])
        assert cluster.lock("a").contenders() == []
