"""Tests of what `close()` does with the holders of locks."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

import coordlib
from coordlib.errors import ClusterClosed
from coordlib.testing import Simulation
from tests.support.clusters import node_of
from tests.support.locks import KINDS, lose_session, run_simulated, wait_for_waiters
from tests.support.platforms import needs_linux
from tests.support.programs import Background, until


def refuses_new_locks(cluster: coordlib.Cluster) -> bool:
    try:
        with cluster.lock("new"):
            return False
    except ClusterClosed:
        return True


def test_the_block_of_another_thread_can_finish_its_work(cluster: coordlib.Cluster) -> None:
    with cluster.lock("job") as grant:
        closer = Background(lambda: cluster.close(timeout=None))
        Background(lambda: until(lambda: refuses_new_locks(cluster))).result()
        with cluster.lock("nested"):
            cluster.map("job").put("done", True, guard=grant)
    closer.result()


@pytest.mark.threads_only("the hook blocks")
def test_the_hooks_of_a_transaction_that_held_a_lock_can_finish_too(cluster: coordlib.Cluster) -> None:
    closers, counts = [], []

    def hook() -> None:
        closers.append(Background(lambda: cluster.close(timeout=None)))
        Background(lambda: until(lambda: refuses_new_locks(cluster))).result()
        with cluster.lock("receipts"):
            counts.append(cluster.counter("receipts").add())

    with cluster.transaction() as tx, cluster.lock("job"):
        tx.on_commit(hook)
    closers[0].result()
    assert counts == [1]


@pytest.mark.threads_only("the hook blocks")
def test_a_hook_that_closes_the_cluster_does_not_wait_for_itself(cluster: coordlib.Cluster) -> None:
    async def main() -> None:
        async with cluster.transaction() as tx, cluster.lock("job"):
            tx.on_commit(lambda: cluster.close(timeout=None))

    asyncio.run(main())
    assert refuses_new_locks(cluster)


def test_a_block_that_outlasts_the_timeout_loses_its_grant(cluster: coordlib.Cluster) -> None:
    with pytest.raises(ClusterClosed), cluster.lock("job") as grant:
        Background(lambda: cluster.close(timeout=0.2)).result()
        assert grant.lost


def test_closing_waits_neither_for_its_caller_nor_for_a_campaign(cluster: coordlib.Cluster) -> None:
    is_leader, is_closed = threading.Event(), threading.Event()

    def lead() -> None:
        assert cluster.election("e").campaign()
        is_leader.set()
        is_closed.wait()

    leader = Background(lead)
    is_leader.wait()
    with cluster.lock("own"):
        cluster.close(timeout=None)
    is_closed.set()
    leader.result()


@pytest.mark.threads_only("the close() of an AsyncCluster does not block the loop")
def test_closing_does_not_wait_for_a_task_of_the_loop_that_it_blocks(cluster: coordlib.Cluster) -> None:
    async def close(is_held: asyncio.Event) -> None:
        await is_held.wait()
        cluster.close(timeout=None)

    async def main() -> None:
        is_held = asyncio.Event()
        closer = asyncio.create_task(close(is_held))
        async with cluster.lock("job"):
            is_held.set()
            await closer

    asyncio.run(main())


def acquire(cluster: coordlib.Cluster, stack: ExitStack) -> Any:
    lock = cluster.lock("a")
    stack.callback(lock.release)
    return lock.acquire()


HOLDERS: dict[str, Callable[[coordlib.Cluster, ExitStack], Any]] = {
    "block": lambda cluster, stack: stack.enter_context(cluster.lock("a")),
    "reader": lambda cluster, stack: stack.enter_context(KINDS["reader"](cluster)),
    "election": lambda cluster, stack: stack.enter_context(cluster.election("a")),
    "acquire": acquire,
}


@pytest.mark.parametrize("kind", HOLDERS)
def test_a_holder_that_is_asked_to_stop_keeps_its_lock_until_it_has_finished(
    cluster: coordlib.Cluster, kind: str
) -> None:
    with ExitStack() as stack:
        grant = HOLDERS[kind](cluster, stack)
        assert not grant.should_stop
        closer = Background(lambda: cluster.close(timeout=None))
        grant.sleep(3600)
        Background(lambda: until(lambda: refuses_new_locks(cluster))).result()
        assert grant.should_stop and grant.state == "held"
        with cluster.lock("nested"):
            cluster.map("a").put("checkpoint", 1, guard=grant)
    closer.result()


async def test_a_task_wakes_up_when_it_is_asked_to_stop(cluster: coordlib.AsyncCluster) -> None:
    async def work() -> str:
        async with cluster.lock("a") as grant:
            with pytest.raises(coordlib.errors.FlavourError, match="sleep_async"):
                grant.sleep(1)
            is_held.set()
            while not grant.should_stop:
                await grant.sleep_async(3600)
            return grant.state

    is_held = asyncio.Event()
    worker = asyncio.create_task(work())
    await is_held.wait()
    await cluster.close(timeout=None)
    assert await worker == "held"


def test_a_holder_should_also_stop_once_its_lock_is_lost_or_released(cluster: coordlib.Cluster) -> None:
    with cluster.lock("a") as grant:
        assert not grant.should_stop
    assert grant.should_stop
    with pytest.raises(coordlib.LockLost), cluster.lock("a", ttl=0.2) as grant:
        grant.sleep(3600)
        assert grant.should_stop and grant.lost


def test_sleep_lasts_as_long_as_it_was_asked_to() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        with cluster.lock("a") as grant:
            began = time.monotonic()
            grant.sleep(7.25)
            assert time.monotonic() - began == pytest.approx(7.25, abs=0.1)

    run_simulated(main)


def test_closing_without_waiting_lets_the_callers_own_block_finish(cluster: coordlib.Cluster) -> None:
    with cluster.lock("a") as grant:
        cluster.close(timeout=None, wait=False)
        assert grant.should_stop
        Background(lambda: until(lambda: refuses_new_locks(cluster))).result()
        cluster.map("a").put("checkpoint", 1, guard=grant)
    until(lambda: not cluster.is_ready())


def test_closing_does_not_wait_for_a_leader_whose_loop_has_ended(cluster: coordlib.Cluster) -> None:
    def lead() -> None:
        grant = cluster.election("e").campaign()
        assert grant is not None and not grant.should_stop

    Background(lead).result()
    cluster.close(timeout=None)


def test_a_waiter_whose_session_is_closed_gets_cluster_closed(cluster: coordlib.Cluster) -> None:
    """The leader may report that the waiter has left the queue before the node has stopped."""
    lock = cluster.lock("a")
    lock.acquire()
    waiter = Background(cluster.lock("a").acquire)
    wait_for_waiters(lock, 1)
    node_of(cluster).activities.begin_closing()  # the first step of `close`
    lose_session(cluster)
    with pytest.raises(ClusterClosed, match="is closing"):
        waiter.result()


def test_a_holder_that_is_asked_to_stop_does_not_wait_for_a_cluster_that_has_gone() -> None:
    def main(cluster: coordlib.Cluster) -> float:
        with cluster.lock("a") as grant:
            is_held.append(True)
            time.sleep(1)
            began = time.monotonic()
            cluster.close(wait=False)
            assert grant.should_stop
        seconds = time.monotonic() - began
        with pytest.raises(ClusterClosed):
            cluster.lock("a").acquire()
        return seconds

    is_held: list[bool] = []
    with Simulation(1, members=1) as sim:
        application = sim.start("worker", main)
        sim.run_until(lambda: bool(is_held), seconds=30)
        sim.isolate("worker")
        sim.run_until(lambda: application.is_done, seconds=100)
    assert application.result < 1.5  # in simulated time


def test_closing_logs_the_lock_that_it_is_waiting_for(caplog: pytest.LogCaptureFixture) -> None:
    cluster = coordlib.local()
    with cluster.lock("sweeper") as grant:
        closer = Background(lambda: cluster.close(timeout=None))
        until(lambda: "waiting for lock 'sweeper' (thread 'MainThread', which does not check" in caplog.text)
        assert not grant.lost
    closer.result()


WORKER = """
import signal, threading
import coordlib

cluster, is_held = coordlib.local(), threading.Event()

def work(when_held):
    with cluster.lock("sweeper") as grant:
        while not grant.should_stop:
            when_held()
            grant.sleep(3600)
        print(cluster.counter("checkpoints").add(), grant.state)
"""
ENDINGS = {
    "signal": """
signal.signal(signal.SIGINT, lambda *_: cluster.close(wait=False))
work(lambda: signal.raise_signal(signal.SIGINT))
""",
    "exit": """
threading.Thread(target=work, args=[is_held.set], daemon=True).start()
is_held.wait()
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("ending", ENDINGS)
def test_a_worker_loop_finishes_its_step_before_the_process_exits(ending: str) -> None:
    result = subprocess.run(
        [sys.executable, "-c", WORKER + ENDINGS[ending]], capture_output=True, text=True, check=True
    )
    assert result.stdout == "1 held\n" and "Traceback" not in result.stderr


# -- a lock never passes on under code that is still running


@contextmanager
def under_a_transaction(cluster: coordlib.Cluster) -> Iterator[None]:
    with cluster.transaction(timeout=600):
        with cluster.lock("a"):
            pass
        yield


def until_asked_to_stop(cluster: coordlib.Cluster, step: Callable[[], None]) -> None:
    lock = cluster.lock("a")
    grant = lock.acquire()
    assert grant is not None and not grant.should_stop
    step()
    lock.release()


def in_block(block: AbstractContextManager[Any], step: Callable[[], None]) -> None:
    with block:
        step()


RUNNERS: dict[str, Callable[[coordlib.Cluster, Callable[[], None]], object]] = {
    "block": lambda cluster, step: in_block(cluster.lock("a"), step),
    "election": lambda cluster, step: in_block(cluster.election("a"), step),
    "transaction": lambda cluster, step: in_block(under_a_transaction(cluster), step),
    "locked": lambda cluster, step: cluster.locked("a")(step)(),
    "leader_only": lambda cluster, step: cluster.leader_only("a")(step)(),
    "acquire": until_asked_to_stop,
}


def run_beside_a_successor(main: Callable[[coordlib.Cluster, list[str]], None], kind: str = "block") -> list[str]:
    """Run `main` in one process while another waits for its lock, and return the events that they have recorded."""

    def successor(cluster: coordlib.Cluster) -> None:
        with cluster.election("a") if kind in ("election", "leader_only") else cluster.lock("a"):
            events.append("successor")

    events: list[str] = []
    with Simulation(1, members=1) as sim:
        sim.start("first", main, events)
        sim.run_until(lambda: bool(events), seconds=60)
        sim.start("second", successor)
        sim.run_until(lambda: "successor" in events, seconds=600)
        sim.run(5)
    return events


@pytest.mark.parametrize("kind", RUNNERS)
def test_code_that_outlasts_closing_keeps_its_lock_for_longer_than_a_session_lasts(kind: str) -> None:
    def main(cluster: coordlib.Cluster, events: list[str]) -> None:
        def step() -> None:
            events.append("began")
            Background(cluster.close).result()
            with pytest.raises(ClusterClosed, match="still running"):
                cluster.start()
            time.sleep(30)
            events.append("ended")

        with suppress(ClusterClosed):
            RUNNERS[kind](cluster, step)
        time.sleep(3)
        events.append("continued")

    assert run_beside_a_successor(main, kind) == ["began", "ended", "successor", "continued"]


@pytest.mark.parametrize("kind", [kind for kind in RUNNERS if kind != "acquire"])
def test_code_that_closes_its_own_cluster_object_can_finish(kind: str) -> None:
    """A signal handler does the same, and may do so twice."""

    def main(cluster: coordlib.Cluster, events: list[str]) -> None:
        def step() -> None:
            events.append("began")
            for _ in range(2):
                cluster.close()
                time.sleep(5)
            with cluster.lock("nested"):
                events.append("ended")

        RUNNERS[kind](cluster, step)
        time.sleep(3)
        with pytest.raises(ClusterClosed, match="is closed"):
            cluster.map("a").get("a")
        events.append("closed")

    assert run_beside_a_successor(main, kind) == ["began", "ended", "successor", "closed"]


@pytest.mark.parametrize("cause", ["idle", "ttl"])
def test_a_block_that_outlasts_closing_keeps_no_other_lock_and_no_lock_beyond_its_ttl(cause: str) -> None:
    def main(cluster: coordlib.Cluster, events: list[str]) -> None:
        if cause == "idle":
            assert cluster.lock("a").acquire()
        with suppress(ClusterClosed), cluster.lock("b") if cause == "idle" else cluster.lock("a", ttl=10):
            events.append("began")
            cluster.close(timeout=1, wait=False)
            time.sleep(3600)

    assert run_beside_a_successor(main) == ["began", "successor"]


@pytest.mark.parametrize("shards", [1, 3])
def test_a_block_that_outlasts_closing_is_told_so_and_its_waits_end(shards: int) -> None:
    is_lost = threading.Event()
    with coordlib.local(shards=shards) as cluster:
        with pytest.raises(ClusterClosed), cluster.lock("a", on_lost=lambda _: is_lost.set()):
            waiter = Background(cluster.lock("a").acquire)
            wait_for_waiters(cluster.lock("a"), 1)
            cluster.close(timeout=0)
            is_lost.wait()
            with pytest.raises(ClusterClosed):
                waiter.result()
        cluster.close()
        cluster.start()
        assert cluster.lock("a").acquire(False)


EXITING = """
import atexit, signal, sys, threading

@atexit.register  # this runs after coordlib's exit handler
def linger():
    print("closed", flush=True)
    sys.stdin.readline()

import coordlib

cluster, is_held = coordlib.Cluster.from_env(), threading.Event()

def work(when_held):
    with cluster.lock("a"):
        when_held()
        threading.Event().wait()

def stop(*_):
    cluster.close(timeout=None)
    sys.exit()

assert cluster.lock("idle").acquire()
if sys.argv[1] == "daemon":
    threading.Thread(target=work, args=[is_held.set], daemon=True).start()
    is_held.wait()
else:
    signal.signal(signal.SIGINT, stop)
    work(lambda: signal.raise_signal(signal.SIGINT))
"""


@pytest.mark.slow
@needs_linux("noticing at once that a process has exited")
@pytest.mark.parametrize("holder", ["daemon", "main"])
def test_at_exit_a_lock_ends_with_its_block_or_else_with_the_process(
    holder: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COORDLIB_LOCAL_DIR", str(tmp_path))
    monkeypatch.setenv("COORDLIB_SESSION_TTL", "600")
    command = [sys.executable, "-c", EXITING, holder]
    with coordlib.Cluster.from_env() as other:
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None and process.stdout.readline() == "closed\n"
            assert not other.lock("idle").locked()
            assert other.lock("a").locked() == (holder == "daemon")
        assert process.returncode == 0 and other.lock("a").acquire()
