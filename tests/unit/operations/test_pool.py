"""Tests of `WorkerPool`, the thread pool for background work."""

from __future__ import annotations

import logging
import queue
import threading
from functools import partial
from unittest.mock import Mock

import pytest

from coordlib.api.transactions.recovery.agent import _log_failure
from coordlib.errors import ClusterClosed, NoQuorum
from coordlib.operations.pool import WorkerPool


def test_hanging_work_blocks_only_its_own_thread() -> None:
    pool = WorkerPool("pool", 2)
    let_go, first, second, third = (threading.Event() for _ in range(4))

    def hang(begun: threading.Event) -> None:
        begun.set()
        let_go.wait(30)

    pool.submit(lambda: hang(first))
    pool.submit(second.set)
    assert first.wait(30)
    assert second.wait(30)
    pool.submit(lambda: hang(threading.Event()))
    pool.submit(third.set)
    assert pool.backlog >= 3
    assert sum(thread.name == "pool" for thread in threading.enumerate()) == 2
    let_go.set()
    assert third.wait(30)
    pool.close(30)
    assert not any(thread.name == "pool" for thread in threading.enumerate())


def test_failed_work_is_logged_unless_the_cluster_was_closed(caplog: pytest.LogCaptureFixture) -> None:
    def fail(error: Exception) -> None:
        raise error

    pool = WorkerPool("pool", 1, on_error=_log_failure)
    done = threading.Event()
    with caplog.at_level(logging.WARNING, logger="coordlib"):
        pool.submit(lambda: fail(ClusterClosed("closed")))
        pool.submit(lambda: fail(NoQuorum("nobody answers")))
        pool.submit(lambda: fail(ValueError("a bug")))
        pool.submit(done.set)
        assert done.wait(30)
    pool.close(30)
    assert [record.levelname for record in caplog.records] == ["WARNING", "ERROR"]


def test_closing_drops_queued_work() -> None:
    pool = WorkerPool("pool", 1)
    let_go, begun, never = (threading.Event() for _ in range(3))

    def hang() -> None:
        begun.set()
        let_go.wait(30)

    pool.submit(hang)
    assert begun.wait(30)
    pool.submit(never.set)
    closing = threading.Thread(target=pool.close, args=(30,))
    closing.start()
    while not pool._is_closed:
        pass
    pool.submit(never.set)
    let_go.set()
    closing.join()
    pool.close(0)
    assert not never.is_set()


def test_draining_runs_queued_work_in_order() -> None:
    pool, let_go = WorkerPool("pool", 1), threading.Lock()
    done: list[int] = []

    def work(number: int) -> None:
        with let_go:
            done.append(number)

    with let_go:
        for number in range(3):
            pool.submit(partial(work, number))
        assert not pool.close(0, drain=True)
    assert pool.close(30)
    assert done == [0, 1, 2]


def test_idle_threads_exit_and_new_ones_take_over() -> None:
    pool = WorkerPool("pool", 1, idle_seconds=0.001)
    workers: queue.SimpleQueue[threading.Thread] = queue.SimpleQueue()
    for _ in range(2):
        pool.submit(lambda: workers.put(threading.current_thread()))
        worker = workers.get(timeout=30)
        worker.join(30)
        assert not worker.is_alive()


def test_work_completes_while_a_signal_handler_interrupts_a_submit() -> None:
    pool, done = WorkerPool("pool", 1, idle_seconds=0.001), threading.Semaphore(0)
    # Hold the pool's lock, as a thread would if a signal interrupted it inside `submit`.
    with pool._lock:
        for _ in range(2):
            pool.submit(done.release)
            assert done.acquire(timeout=30)
    assert pool.close(30)


def test_work_that_gets_no_thread_never_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    pool, never, later = WorkerPool("pool", 1), threading.Event(), threading.Event()
    with monkeypatch.context() as patch, pytest.raises(RuntimeError):
        patch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("can't start new thread")))
        pool.submit(never.set)
    pool.submit(later.set)
    assert pool.close(30, drain=True)
    assert (never.is_set(), later.is_set(), pool.backlog) == (False, True, 0)
