"""Tests of how the current transaction is tracked. A write must never be lost by joining a finished transaction."""

from __future__ import annotations

import asyncio
import contextvars
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from types import FrameType
from typing import Any

import pytest

import coordlib
from coordlib.api.context.scope import current_context
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.contrib.web import independent_calls
from coordlib.errors import TransactionAborted, UsageError
from tests.support.interruption import InterruptAt
from tests.support.programs import until
from tests.support.resources import Store


def stored(cluster: coordlib.Cluster) -> dict[str, Any]:
    """Return the committed contents of the map "m", read outside any transaction."""
    return dict(contextvars.Context().run(cluster.map("m").snapshot))


def _begins_or_ends(frame: FrameType) -> bool:
    modules = ("coordlib.api.context.lookup", "coordlib.api.context.scope", "coordlib.api.transactions.")
    return str(frame.f_globals["__name__"]).startswith(modules)


@pytest.mark.slow
@pytest.mark.threads_only("signal handlers interrupt the main thread")
def test_work_after_an_interrupted_function_is_stored(cluster: coordlib.Cluster) -> None:
    """
    A write in an `except KeyboardInterrupt` block must not join the transaction that was interrupted.

    That transaction still exists at that point, because the traceback refers to it.
    """
    numbers, before = cluster.map("m"), sys.gettrace()
    work = cluster.transactional(cluster.transactional(lambda: None))
    for nth in count(1):
        trace = InterruptAt(nth, _begins_or_ends)
        sys.settrace(trace)
        try:
            work()
        except KeyboardInterrupt:
            numbers["handler"] = nth
            assert stored(cluster) == {"handler": nth}
        finally:
            sys.settrace(before)
        if not trace.reached:
            break
    assert nth > 50


def test_a_forgotten_transaction_raises_after_its_timeout(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    numbers = cluster.map("m")
    put = cluster.transactional(lambda: numbers.put("later", 1))
    clock, tx = cluster._node.component(Coordinator).agent.clock, cluster.transaction(timeout=60).begin()
    with monkeypatch.context() as later:
        later.setattr(cluster._node, "clock", lambda: clock() + 60_000)
        for work in put, cluster.counter("n").add, cluster.service("s").work, lambda: numbers.get("a"):
            with pytest.raises(TransactionAborted, match="with a timeout of 60 s"):
                work()
    tx.rollback()
    put()
    assert stored(cluster) == {"later": 1}


@pytest.mark.threads_only("the blocking adapter keeps the transaction object alive")
def test_a_dropped_transaction_is_rolled_back_and_reported_once(cluster: coordlib.Cluster) -> None:
    numbers, orders = cluster.map("m"), cluster.resource(Store("orders"))
    tx = cluster.transaction().begin()
    tx.enlist(orders).append("row")
    numbers["forgotten"] = 1
    del tx
    with pytest.raises(UsageError, match="without commit"):
        numbers["refused"] = 1
    numbers["later"] = 1
    assert stored(cluster) == {"later": 1}
    until(lambda: orders.log == ["rollback"])


async def test_a_dropped_async_transaction_calls_its_hooks(cluster: coordlib.AsyncCluster) -> None:
    aborted = asyncio.Event()
    (await cluster.transaction().begin()).on_abort(aborted.set)
    with pytest.raises(UsageError, match="without commit"):
        await cluster.map("m").put("refused", 1)
    await aborted.wait()


def test_an_inner_block_cannot_outlive_its_transaction(cluster: coordlib.Cluster) -> None:
    numbers, outer = cluster.map("m"), cluster.transaction().begin()
    with pytest.raises(UsageError, match="has ended"), cluster.transaction():
        numbers["first"] = 1
        with pytest.raises(TransactionAborted, match="inner block has not ended"):
            outer.commit()
        with pytest.raises(UsageError, match="has ended"):
            numbers["second"] = 1
    numbers["later"] = 1
    assert stored(cluster) == {"later": 1}


@pytest.mark.threads_only("the blocking adapter copies the context for each call")
def test_writes_take_effect_after_a_block_was_closed_in_another_context(cluster: coordlib.Cluster) -> None:
    """
    A transaction block is not always exited in the context that entered it.

    For example, the block may be in an abandoned generator, which the garbage collector can close on any thread.
    """

    def block() -> Iterator[None]:
        with cluster.transaction():
            yield

    generator: Any = block()
    next(generator)
    contextvars.Context().run(generator.close)
    cluster.map("m")["later"] = 1
    assert stored(cluster) == {"later": 1}


@pytest.mark.threads_only("the test is about how threads inherit a context")
def test_a_new_thread_takes_part_only_in_a_context_that_was_copied_on_purpose(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def inheriting_thread(**options: Any) -> threading.Thread:
        """Return a thread like those of `-X thread_inherit_context`."""
        return thread_class(**options, context=contextvars.copy_context())

    thread_class = threading.Thread
    monkeypatch.setattr("coordlib.api.context.scope.THREADS_INHERIT_CONTEXT", True)
    monkeypatch.setattr(threading, "Thread", inheriting_thread)
    numbers = cluster.map("m")
    with coordlib.independent(ThreadPoolExecutor(1)) as pool, cluster.transaction():
        pool.submit(contextvars.copy_context().run, numbers.put, "copied", 1).result()
        pool.submit(numbers.put, "bare", 1).result()
        assert stored(cluster) == {"bare": 1}
    assert stored(cluster) == {"bare": 1, "copied": 1}


@pytest.mark.threads_only("the blocking adapter begins the transaction in a copy of the context")
def test_leaving_a_block_that_was_closed_in_another_context_keeps_a_later_declaration(
    cluster: coordlib.Cluster,
) -> None:
    tx = cluster.transaction().begin()
    with independent_calls():
        contextvars.copy_context().run(tx.commit)
        cluster.map("m")["after"] = 1
        assert current_context.get().independent_calls_id is not None
    assert stored(cluster) == {"after": 1}


def test_an_independent_block_that_ends_in_another_context_does_not_draw_it_into_the_transaction(
    cluster: coordlib.Cluster,
) -> None:
    """The garbage collector ends the blocks of a destroyed task in whichever context happens to be running."""
    block, own, other = coordlib.independent(), contextvars.Context(), contextvars.Context()
    tx = own.run(cluster.transaction().begin)
    own.copy().run(block.__enter__)
    with pytest.raises(ValueError, match="different Context"):
        other.run(block.__exit__, None, None, None)
    other.run(cluster.map("m").put, "plain", 1)
    own.run(tx.rollback)
    assert stored(cluster) == {"plain": 1}


@pytest.mark.threads_only("the blocking adapter keeps the transaction object alive")
def test_a_dropped_transaction_does_not_make_a_release_fail(cluster: coordlib.Cluster) -> None:
    # The outer transaction makes the test independent of how soon the dropped one is rolled back.
    with cluster.transaction():
        with cluster.lock("a"):
            cluster.transaction(propagation="requires_new").begin()
        with pytest.raises(UsageError, match="without commit"):
            cluster.map("m")["refused"] = 1
    assert cluster.lock("a").acquire(timeout=60)
