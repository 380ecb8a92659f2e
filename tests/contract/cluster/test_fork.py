"""A forked child keeps nothing of its parent's node. Its handles attach anew."""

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
    # The parent has a node thread on purpose: this is what the test is about.
    pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning"),
]


def refused(call: Callable[[], Any]) -> None:
    with pytest.raises(coordlib.errors.ForkedError):
        call()


def test_a_fork_while_a_thread_raises_the_limit_of_files_does_no_harm() -> None:
    """The child can do the same."""
    is_held, ends = threading.Event(), threading.Event()

    def hold() -> None:
        with system.descriptors._limit_lock.get():
            is_held.set()
            ends.wait()

    thread = threading.Thread(target=hold)
    thread.start()
    is_held.wait()
    try:
        in_child(lambda: (signal.alarm(10), system.raise_limit()))
    finally:
        ends.set()
        thread.join()


def test_a_started_local_cluster_is_refused_in_the_child() -> None:
    """It exists only in the parent, which goes on. One that was not started works in both."""
    fresh = coordlib.local()
    with coordlib.local() as cluster:

        def check() -> None:
            refused(lambda: cluster.map("m").put("k", 1))
            refused(cluster.start)
            refused(cluster.stats)
            refused(cluster.ids)
            cluster.close()
            fresh.map("m")["k"] = 1
            fresh.close()

        in_child(check)
        cluster.map("m")["k"] = 2
    with fresh:
        assert "k" not in fresh.map("m")


@pytest.mark.parametrize("kind", ["member", "client"])
def test_a_child_attaches_by_itself(kind: str, tmp_path: Path) -> None:
    """All handles of the parent work. What the parent holds stays the parent's."""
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
                refused(lock.release)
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


class Adder:
    def add(self, a: int, b: int) -> int:
        return a + b


@pytest.mark.parametrize("is_started", [False, True])
def test_a_child_has_the_resources_and_services_of_its_parent(tmp_path: Path, is_started: bool) -> None:
    """They may be registered before the start. The parent need not start at all."""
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
    """The child holds neither the port nor the directory."""
    environment = environment_of(tmp_path / "d")
    with Program(PARENT, environment) as parent:
        child = int(parent.line())
    try:
        with coordlib.Cluster.from_env(environment) as cluster:
            assert cluster.map("m")["k"] == "kept"
        os.kill(child, 0)  # it is still there
    finally:
        os.kill(child, signal.SIGKILL)


def test_a_child_does_not_enter_the_reentrant_lock_of_its_parent() -> None:
    with coordlib.local() as cluster, cluster.rlock("owned"):
        in_child(lambda: refused(cluster.rlock("owned").acquire))


def test_a_child_that_ends_without_a_word_leaves_no_lock_behind(tmp_path: Path) -> None:
    with coordlib.Cluster(**single_member(tmp_path / "d")) as cluster:
        task = cluster.locked("a")(lambda: None)
        in_child(lambda: [task() for _ in range(5)])
        assert cluster.lock("a").contenders() == []
