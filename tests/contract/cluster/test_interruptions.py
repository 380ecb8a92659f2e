"""Check that signals, interrupts and `sys.exit()` in application code never hang a call or kill a library thread."""

from __future__ import annotations

import asyncio
import gc
import logging
import math
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from contextvars import Context
from functools import partial
from itertools import count, product
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import coordlib
import coordlib.types
from coordlib.api.buffer.write_buffer import WriteBuffer
from coordlib.api.locks.holds import context_holds
from coordlib.databases.sqlite import SQLite
from coordlib.errors import ClusterClosed, LockLost, SessionExpired, StaleGrant
from coordlib.operations.parallel import Stages, do_all
from coordlib.operations.pool import WorkerPool
from coordlib.testing.ports import free_endpoints
from tests.faults.signals import WORKLOADS, Workloads
from tests.support.clusters import SECRET, client_of
from tests.support.interruption import InterruptAt, Signal, interrupted
from tests.support.locks import KINDS, Make, lose_session
from tests.support.programs import until

pytestmark = pytest.mark.threads_only("signal handlers interrupt the main thread")

INVALID_TIMEOUTS = (-1, -0.5, math.nan, math.inf, "5", True, b"")


@pytest.mark.sends_nothing
def test_an_invalid_timeout_is_refused_before_anything_is_changed(cluster: coordlib.Cluster) -> None:
    calls: list[Callable[..., object]] = [
        cluster.close,
        partial(cluster.lock, "a"),
        lambda timeout: cluster.locked("a", timeout=timeout)(print),
        cluster.transaction,
        cluster.transactional,
        partial(SQLite, "s", ":memory:"),
    ]
    for call, timeout in product(calls, INVALID_TIMEOUTS):
        with pytest.raises(coordlib.ConfigError, match="timeout"):
            call(timeout=timeout)
    cluster.map("m")["a"] = 1


@pytest.mark.parametrize("timeout", [None, 0, 0.5, 3])
def test_close_stops_the_node_with_any_valid_timeout(timeout: float | None) -> None:
    cluster = coordlib.local()
    cluster.start()
    cluster.close(timeout=timeout)
    assert not cluster._node.current_driver.is_running  # type: ignore[union-attr]


def test_a_close_that_was_interrupted_can_be_called_again(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver: Any = cluster._node.driver

    def interrupted(seconds: float) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(driver, "stop", interrupted)
        with pytest.raises(KeyboardInterrupt):
            cluster.close()
    assert driver.is_running
    cluster.close()
    assert not driver.is_running


@pytest.mark.timeout(100, method="thread")
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # SystemExit in a weakref callback
@pytest.mark.slow
def test_a_signal_handler_may_close_the_cluster_at_any_moment() -> None:
    """
    A real signal arrives at a random moment while the cluster starts, runs a transaction or takes a lock.

    The handler closes the cluster, and then either exits or returns.
    """
    moments = random.Random(1)
    before = signal.getsignal(signal.SIGALRM)
    gc.disable()  # Python would swallow a SystemExit raised in the finalizer of an earlier round's garbage
    try:
        for _ in range(200):
            # Each round stands for a new process, so it must not inherit a block that an earlier exit left open.
            Context().run(_close_on_alarm, exits=moments.random() < 0.7, after=moments.uniform(0.0001, 0.02))
    finally:
        gc.enable()
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def _close_on_alarm(*, exits: bool, after: float) -> None:
    cluster, still_running = coordlib.local(), list[bool]()

    def stop(*_: object) -> None:
        cluster.close()
        driver: Any = cluster._node.current_driver
        is_in_block = cluster._node.activities.needs_locks()  # closing then continues once the block has ended
        still_running.append(driver is not None and driver.is_running and not is_in_block)
        if exits or driver is None:  # otherwise start() would reopen the cluster
            sys.exit()

    signal.signal(signal.SIGALRM, stop)
    # Python itself may replace the SystemExit with another exception, for example in Thread.start().
    with suppress(SystemExit, RuntimeError, coordlib.CoordError):
        signal.setitimer(signal.ITIMER_REAL, after)
        cluster.start()
        with cluster.transaction():
            cluster.map("m")["a"] = 1
        while True:
            with cluster.lock("a"):
                pass
    assert still_running == [False], f"a signal after {after * 1000:.2f} ms"
    driver: Any = cluster._node.current_driver
    for hold in context_holds():  # an exit at the edge of a block leaves it open until the process ends
        hold.abandon()
    until(lambda: driver is None or not driver.is_running)


@pytest.mark.slow
@pytest.mark.parametrize("ttl", [None, 60])
def test_a_signal_handler_may_close_the_cluster_while_a_lock_is_acquired_or_released(ttl: float | None) -> None:
    """
    Calling `close()` from a signal handler must not deadlock.

    The interrupted code may be holding a mutex. `close()` waits for the node's thread, so that thread must be able to
    finish without the mutex.
    """

    def close(cluster: coordlib.Cluster, *_: object) -> None:
        driver: Any = cluster._node.driver
        driver.ask(lambda: driver._kernel.session._expiries.withdraw_due(driver.clock()), 10)  # check the ttls now
        cluster.close()
        assert not driver.is_running or cluster._node.activities.needs_locks()

    before = sys.gettrace()
    for nth in count(1):
        with coordlib.local() as cluster:
            trace = InterruptAt(nth, _is_acquiring_or_releasing, partial(close, cluster))
            sys.settrace(trace)
            try:
                with suppress(ClusterClosed, SessionExpired, StaleGrant, LockLost), cluster.lock("a", ttl=ttl):
                    pass
            finally:
                sys.settrace(before)
        if not trace.reached:
            break
    assert nth > 50


@pytest.mark.timeout(100, method="thread")
@pytest.mark.slow
def test_a_signal_handler_may_use_a_cluster_while_it_is_starting() -> None:
    before = sys.gettrace()
    for nth in count(1):
        with closing(coordlib.local()) as cluster:
            numbers = cluster.map("m")
            trace = InterruptAt(nth, _is_launching, lambda *_, numbers=numbers: numbers.put("handler", 2))
            sys.settrace(trace)
            try:
                numbers["main"] = 1
            finally:
                sys.settrace(before)
            if not trace.reached:
                break
            assert dict(numbers) == {"handler": 2, "main": 1}
    assert nth > 30


@pytest.mark.slow
def test_a_close_in_a_signal_handler_delivers_the_earlier_eventual_writes() -> None:
    """
    Earlier writes must not be lost when a signal handler calls `close()` in the middle of a new write.

    The interrupted write may be holding a mutex that the node's thread also uses.
    """
    with coordlib.local() as member:
        seen = member.map("views", consistency="eventual", resolve="counter")
        # Interrupt the write at each of its lines in turn.
        for line in count(1):
            with client_of(member) as client:
                views, driver = (client.map("views", consistency="eventual", resolve="counter"), client._node.driver)
                views.add(line, 10)
                with suppress(coordlib.ClusterClosed):
                    if not interrupted(partial(views.add, line), line, client.close):
                        break
                assert not driver.is_running
        until(lambda: len(seen) == line and min(seen.values()) >= 10)


def test_what_a_signal_handler_writes_during_a_commit_is_kept(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    numbers, collect = cluster.map("m"), WriteBuffer.change

    def interrupted(self: WriteBuffer, **options: Any) -> Any:
        collected = collect(self, **options)
        # Imitate a signal handler that runs just after the commit has collected the transaction's writes.
        numbers["handler"] = 2
        return collected

    monkeypatch.setattr(WriteBuffer, "change", interrupted)
    with cluster.transaction():
        numbers["block"] = 1
    assert dict(numbers) == {"block": 1, "handler": 2}


@pytest.mark.slow
@pytest.mark.parametrize("kind", [coordlib.Cluster, coordlib.AsyncCluster])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_the_wait_for_a_quorum(kind: type, number: int, tmp_path: Path) -> None:
    """Some signal handlers, such as uvicorn's, set a flag instead of raising. `start()` must stop waiting anyway."""
    noted: list[int] = []

    def note(number: int, frame: object) -> None:
        noted.append(number)

    cluster = kind("c", node="n1", members=free_endpoints(["n1", "n2"]), secret=SECRET, data_dir=tmp_path / "n1")
    before = signal.signal(number, note)

    def send() -> None:
        while signal.getsignal(number) is note:  # start() has not installed its own handler yet
            time.sleep(0.01)
        time.sleep(0.1)
        os.kill(os.getpid(), number)

    sender = threading.Thread(target=send)
    sender.start()
    try:
        with pytest.raises(coordlib.ClusterClosed):
            asyncio.run(cluster.start()) if kind is coordlib.AsyncCluster else cluster.start()
        assert signal.getsignal(number) is note
    finally:
        signal.signal(number, before)
        sender.join()
    assert noted == [number]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning")  # an interrupt can make Python leak a file
def test_a_cluster_object_works_after_its_start_was_interrupted_at_any_point() -> None:
    before = sys.gettrace()
    for nth in count(1):
        cluster = coordlib.local()
        trace = InterruptAt(nth, _is_launching)
        sys.settrace(trace)
        try:
            cluster.start(wait=False)
        except KeyboardInterrupt:
            pass
        finally:
            sys.settrace(before)
        assert cluster.counter("n").add() == 1
        cluster.close(timeout=0)
        if not trace.reached:
            break
    assert nth > 30


def _is_launching(frame: FrameType) -> bool:
    return frame.f_globals.get("__name__") in (
        "coordlib.api.cluster.cluster",
        "coordlib.api.cluster.node",
        "coordlib.api.cluster.runtime",
        "coordlib.api.cluster.shards",
        "coordlib.api.cluster.background",
        "coordlib.api.cluster.registrations",
        "coordlib.node.flag",
        "coordlib.node.log_thread",
        "coordlib.node.loop",
        "coordlib.node.client.driver",
    )


@pytest.mark.slow
@pytest.mark.parametrize("make", [*KINDS.values(), lambda cluster: cluster.election("a")], ids=[*KINDS, "election"])
def test_a_block_that_is_interrupted_while_it_acquires_or_releases_frees_its_lock(
    cluster: coordlib.Cluster, make: Make
) -> None:
    """
    A `KeyboardInterrupt` must not leave the lock held.

    The test runs a `with lock:` block repeatedly, and interrupts it one step later each time. It interrupts the
    functions called by `__enter__` and `__exit__`, but not those two methods themselves.
    """
    lock = make(cluster)
    for nth in count(1):
        is_reached = _interrupt_block(lock, nth)
        assert lock.grant is None
        for name in "a", "coordlib.election.a":
            with cluster.lock(name, timeout=5):
                pass
        if not is_reached:
            break
    assert nth > 50


def test_an_interrupted_inner_block_of_a_reentrant_lock_keeps_the_recursion_count_right(
    cluster: coordlib.Cluster,
) -> None:
    lock, other = cluster.rlock("a", timeout=5), cluster.lock("b")
    other.acquire()  # holding an unrelated lock must not add any point at which an interrupt is unsafe
    for nth in count(1):
        with lock as grant:
            is_reached = _interrupt_block(lock, nth)
            grant.ensure_held()
        with cluster.lock("a", timeout=5):
            if not is_reached:
                break
    other.release()
    assert nth > 10


def _interrupt_block(lock: coordlib.Lock, nth: int) -> bool:
    before, trace = sys.gettrace(), InterruptAt(nth, _is_acquiring_or_releasing)
    sys.settrace(trace)
    try:
        with lock:
            pass
    except KeyboardInterrupt:
        pass
    finally:
        sys.settrace(before)
    return trace.reached


def _is_acquiring_or_releasing(frame: FrameType) -> bool:
    return frame.f_code.co_qualname.startswith(("Acquisition.", "Hold.", "Campaign.", "_submit", "_wait"))


@pytest.mark.slow
@pytest.mark.parametrize("name", WORKLOADS)
def test_an_interrupt_leaks_no_lock_and_loses_no_later_write(cluster: coordlib.Cluster, name: str) -> None:
    # To stay fast, this test tries only one in 41 of the places where an interrupt could occur.
    # `python -m tests.faults.signals` runs the same checks with real signals at random moments.
    workloads, before = Workloads(cluster), sys.gettrace()
    with suppress(Signal):
        workloads.run(name)  # the first use imports modules and starts threads
    for nth in count(1, 41):
        trace = InterruptAt(nth, lambda frame: frame.f_globals["__name__"].startswith("coordlib."))
        gc.disable()  # Python would swallow an interrupt raised in the finalizer of earlier garbage
        sys.settrace(trace)
        try:
            workloads.run(name)
        except KeyboardInterrupt, Signal:
            sys.settrace(before)
            workloads.check()
        finally:
            sys.settrace(before)
            gc.enable()
        if not trace.reached:
            break
    assert nth > 41


@pytest.mark.parametrize(("blocking_count", "staged_count"), [(3, 0), (3, 2), (0, 2)])
def test_an_interrupted_wait_for_parallel_steps_leaves_no_step_running(blocking_count: int, staged_count: int) -> None:
    before, running = sys.gettrace(), list[None]()

    def step() -> None:
        running.append(None)
        time.sleep(0)
        running.pop()

    def in_stages() -> Stages:
        running.append(None)
        yield
        yield
        running.pop()

    for nth in count(1):
        steps: list[Any] = [step] * blocking_count + [in_stages() for _ in range(staged_count)]
        trace = InterruptAt(nth, lambda frame: frame.f_globals["__name__"] == "coordlib.operations.parallel")
        sys.settrace(trace)
        try:
            with suppress(KeyboardInterrupt):
                do_all(dict(enumerate(steps)))
        finally:
            sys.settrace(before)
        assert running == []
        if not trace.reached:
            break
    assert nth > 5


def test_sys_exit_in_one_callback_does_not_prevent_other_callbacks(cluster: coordlib.Cluster) -> None:
    is_notified = threading.Event()
    first = cluster.lock("a", on_lost=lambda grant: sys.exit("lost"))
    second = cluster.lock("b", on_lost=lambda grant: is_notified.set())
    first.acquire()
    second.acquire()
    lose_session(cluster)
    assert is_notified.wait(10)


def test_sys_exit_in_background_work_does_not_stop_the_worker_thread() -> None:
    pool, is_done = WorkerPool("coordlib-pool", 1), threading.Event()
    pool.submit(sys.exit)
    pool.submit(is_done.set)
    assert is_done.wait(10)
    pool.close(10)


@pytest.mark.parametrize("error", [ValueError, SystemExit])
def test_a_log_handler_that_raises_stops_no_thread(
    cluster: coordlib.Cluster, error: Callable[[], BaseException]
) -> None:
    is_called = threading.Event()

    class Failing(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            is_called.set()
            raise error()

    logger, handler = logging.getLogger("coordlib"), Failing()
    cluster.lock("a").acquire()
    logger.addHandler(handler)
    try:
        lose_session(cluster)
        assert is_called.wait(10)  # the node logs at the end of the current loop iteration
    finally:
        logger.removeHandler(handler)
    cluster.map("m")["a"] = 1
