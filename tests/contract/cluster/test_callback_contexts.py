"""Check that no call of the application's code sees the context variables that an earlier call has set."""

from __future__ import annotations

import asyncio
import threading
from contextvars import ContextVar
from typing import Any

import pytest

import coordlib
from tests.support.locks import lose_session
from tests.support.programs import until

tenant = ContextVar("tenant", default="nobody")


class Calls(list[str]):
    """The tenant with which each call has begun. Each call then selects another one."""

    def record(self, *_: object) -> None:
        self.append(tenant.get())
        tenant.set("leaked")

    async def record_in_task(self, *_: object) -> None:
        seen = tenant.get()
        token = tenant.set("temporary")
        await asyncio.sleep(0)
        tenant.reset(token)  # this raises unless the context is the same after the `await`
        tenant.set("leaked")
        self.append(seen)

    def expect(self, count: int, value: str = "nobody") -> None:
        until(lambda: len(self) >= count)
        assert set(self) == {value}


def test_each_call_of_a_service_has_its_own_context(cluster: coordlib.Cluster) -> None:
    calls = Calls()

    class Documents:
        def read(self) -> None:
            calls.record()

        def prepare(self, work: object) -> bytes:
            calls.record()
            return b"redo"

        def commit(self, redo: bytes) -> None:
            calls.record()

        abort = restore = commit

    with tenant.set("host"):
        cluster.participant("documents")(Documents())
        cluster.host_services()
    documents = cluster.service("documents")
    for _ in range(5):
        documents.read()
        with cluster.transaction():
            documents.read()
            documents.read()
        with pytest.raises(ZeroDivisionError), cluster.transaction():
            documents.read()
            raise ZeroDivisionError
    calls.expect(5 * 6)


def test_each_attempt_and_replay_of_an_event_has_its_own_context(cluster: coordlib.Cluster) -> None:
    calls = Calls()

    def fail(event: object) -> None:
        calls.record()
        raise ZeroDivisionError

    cluster.stream("order").append([("Paid", {}), ("Paid", {}), ("Failed", {})])
    with cluster.consumer_group("group", {"Paid": calls.record, "Failed": fail}, attempts=2) as group:
        until(group.parked)
        (parked,) = group.parked()
        for _ in range(2):
            with pytest.raises(ZeroDivisionError):
                group.replay(parked.position)
    calls.expect(6)


def test_a_worker_sees_the_variables_of_the_thread_that_runs_it() -> None:
    calls = Calls()
    with coordlib.local() as cluster:

        def on_last(event: object) -> None:
            group.close()

        cluster.stream("order").append([("Paid", {}), ("Paid", {}), ("Last", {})])
        group = cluster.consumer_group("group", {"Paid": calls.record, "Last": on_last})
        with tenant.set("worker"):
            group.run()
            assert tenant.get() == "worker"
    calls.expect(2, "worker")


@pytest.mark.threads_only("its handlers use the cluster object")
@pytest.mark.parametrize("has_view", [False, True])
def test_each_event_of_a_projection_has_its_own_context(cluster: coordlib.Cluster, has_view: bool) -> None:
    calls = Calls()

    def on_paid(event: object, *view: object) -> None:
        calls.record()
        cluster.on_commit(lambda: tenant.set("hook"))

    cluster.stream("order").append([("Paid", {})] * 20)
    with cluster.projection("projection", {"Paid": on_paid}, into=cluster.map("view") if has_view else None):
        calls.expect(20)


def test_the_events_of_a_batch_share_the_locks_of_its_transaction() -> None:
    with coordlib.local() as cluster:

        def on_paid(event: object, view: Any) -> None:
            with cluster.lock("total", timeout=5):
                view["total"] = view.get("total", 0) + 1

        cluster.stream("order").append([("Paid", {})] * 20)
        view = cluster.map("view")
        with cluster.projection("projection", {"Paid": on_paid}, into=view) as projection:
            assert view.wait_for("total", lambda total: total == 20, timeout=4)
            assert projection.error is None


@pytest.mark.parametrize("consistency", ["linearizable", "sequential", "eventual"])
def test_each_call_of_a_watch_has_its_own_context(cluster: coordlib.Cluster, consistency: Any) -> None:
    m, calls = cluster.map("m", consistency=consistency), Calls()
    with m.watch(on_change=calls.record):
        m.update(a=1, b=1, c=1)
        calls.expect(3)


def test_the_calls_of_a_reload_have_their_own_contexts(cluster: coordlib.Cluster) -> None:
    m, calls = cluster.map("m"), Calls()
    m.keep_history(changes=0)
    m.update(a=1, b=1)
    with m.watch(since=0, on_change=calls.record, on_reload=calls.record):
        calls.expect(3)


@pytest.mark.parametrize("method", ["record", "record_in_task"])
async def test_callbacks_in_a_task_have_their_own_contexts(cluster: coordlib.AsyncCluster, method: str) -> None:
    """A watch's task inherits the variables of its creator, and a consumer group's does not."""
    changes, events = Calls(), Calls()
    with tenant.set("creator"):
        async with (
            cluster.map("m").watch(on_change=getattr(changes, method)),
            cluster.consumer_group("group", {"Paid": getattr(events, method)}),
        ):
            await cluster.map("m").update(a=1, b=1, c=1)
            await cluster.stream("order").append([("Paid", {})] * 3)
            await asyncio.to_thread(changes.expect, 3, "creator")
            await asyncio.to_thread(events.expect, 3)


def test_a_callback_can_release_a_lock_that_an_earlier_one_has_acquired() -> None:
    has_released = threading.Event()
    with coordlib.local() as cluster:
        lock = cluster.lock("maintenance")

        def on_change(change: coordlib.Change[Any, Any]) -> None:
            if change.value:
                lock.acquire()
            else:
                lock.release()
                has_released.set()

        with cluster.map("m").watch(on_change=on_change):
            cluster.map("m")["on"] = True
            cluster.map("m")["on"] = False
            assert has_released.wait(60)


def test_each_callback_of_a_lock_has_its_own_context() -> None:
    calls = Calls()
    with coordlib.local() as cluster:
        for name in "abc":
            cluster.lock(name, on_lost=calls.record).acquire()
        lose_session(cluster)
        calls.expect(3)
