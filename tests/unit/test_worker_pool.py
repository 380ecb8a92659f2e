"""Threads for background work."""

from __future__ import annotations

import logging
import threading

import pytest

from coordlib.errors import ClusterClosed, NoQuorum
from coordlib.ops.pool import WorkerPool


def test_hanging_work_blocks_only_its_own_thread() -> None:
    """Threads are started as needed, up to the limit."""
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
    """The thread goes on."""

    def fail(error: Exception) -> None:
        raise error

    pool = WorkerPool("pool", 1)
    done = threading.Event()
    with caplog.at_level(logging.WARNING, logger="coordlib"):
        pool.submit(lambda: fail(ClusterClosed("closed")))
        pool.submit(lambda: fail(NoQuorum("nobody answers")))
        pool.submit(lambda: fail(ValueError("a bug")))
        pool.submit(done.set)
        assert done.wait(30)
    pool.close(30)
    assert [record.levelname for record in caplog.records] == ["WARNING", "ERROR"]


def test_closing_drops_waiting_work() -> None:
    """Closing twice is fine."""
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
