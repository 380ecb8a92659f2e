"""Nothing commits while a function that has written in the transaction is still running on another thread."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any

import anyio.to_thread
import httpx
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from asgiref.wsgi import WsgiToAsgi

import coordlib
from coordlib.api.context.scope import Scope
from coordlib.contrib.httpx import AsyncTransport
from coordlib.contrib.web import ASGIMiddleware
from coordlib.errors import TransactionAborted, UsageError
from tests.support.resources import Store
from tests.support.web_shop import LONG, ORIGIN

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")

WAYS: dict[str, Callable[[Callable[[], object]], Awaitable[object]]] = {
    "to_thread": asyncio.to_thread,
    "sync_to_async": lambda function: sync_to_async(function)(),
    "not thread_sensitive": lambda function: sync_to_async(function, thread_sensitive=False)(),
    "under async_to_sync": lambda function: sync_to_async(function)(),
    "AnyIO": lambda function: anyio.to_thread.run_sync(function, abandon_on_cancel=True),
}


class Job:
    """A function that calls `first`, pauses until `resume` is called, and then calls `second`."""

    def __init__(self, first: Callable[[], object], second: Callable[[], object] = tuple) -> None:
        self._first = first
        self._second = second
        self.is_paused = threading.Event()
        self._may_continue = threading.Event()
        self._has_finished = threading.Event()
        self.error: Exception | None = None

    def __call__(self) -> None:
        try:
            self._first()
            self.is_paused.set()
            assert self._may_continue.wait(LONG)
            self._second()
        except UsageError as error:
            self.error = error
        finally:
            self._has_finished.set()

    def resume(self) -> None:
        self._may_continue.set()
        assert self._has_finished.wait(LONG)


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(2) as pool:
        yield pool


def writer(cluster: coordlib.Cluster, key: str) -> Callable[[], object]:
    return partial(cluster.map("accounts").put, key, 1)


def run(way: str, main: Callable[[], Any]) -> None:
    if way == "under async_to_sync":
        async_to_sync(main)()
    else:
        asyncio.run(main())


def abandon_in_transaction(cluster: coordlib.Cluster, way: str, job: Job) -> None:
    async def main() -> None:
        try:
            async with cluster.transaction():
                await asyncio.to_thread(writer(cluster, "order"))
                task = asyncio.ensure_future(WAYS[way](job))
                await asyncio.to_thread(job.is_paused.wait, LONG)
                with suppress(TimeoutError):
                    await asyncio.wait_for(task, 0)
        finally:
            job.resume()

    run(way, main)


@pytest.mark.parametrize("way", WAYS)
def test_an_abandoned_job_that_has_written_prevents_the_commit(cluster: coordlib.Cluster, way: str) -> None:
    with pytest.raises(TransactionAborted, match="still running"):
        abandon_in_transaction(cluster, way, Job(writer(cluster, "debit"), writer(cluster, "credit")))
    assert dict(cluster.map("accounts")) == {}


@pytest.mark.parametrize("way", WAYS)
def test_an_abandoned_job_that_has_only_read_is_refused_when_it_writes(cluster: coordlib.Cluster, way: str) -> None:
    job = Job(partial(cluster.map("accounts").get, "debit"), writer(cluster, "credit"))
    abandon_in_transaction(cluster, way, job)
    assert job.error is not None
    assert dict(cluster.map("accounts")) == {"order": 1}


@pytest.mark.parametrize("way", WAYS)
def test_a_job_whose_result_has_arrived_is_not_running(cluster: coordlib.Cluster, way: str) -> None:
    async def main() -> None:
        async with cluster.transaction():
            await WAYS[way](writer(cluster, "debit"))

    run(way, main)
    assert dict(cluster.map("accounts")) == {"debit": 1}


def test_a_job_answers_for_the_writes_of_its_own_jobs(cluster: coordlib.Cluster, pool: ThreadPoolExecutor) -> None:
    job = Job(lambda: pool.submit(copy_context().run, writer(cluster, "debit")).result())
    with pytest.raises(TransactionAborted, match="still running"), cluster.transaction():
        pool.submit(copy_context().run, job)
        assert job.is_paused.wait(LONG)
    job.resume()


def test_a_job_can_write_and_then_commit_the_transaction(cluster: coordlib.Cluster, pool: ThreadPoolExecutor) -> None:
    def begin_and_hand_over() -> None:
        transaction = cluster.transaction()
        transaction.begin()
        pool.submit(copy_context().run, lambda: (writer(cluster, "debit")(), transaction.commit())).result()

    copy_context().run(begin_and_hand_over)
    assert dict(cluster.map("accounts")) == {"debit": 1}


def test_a_first_write_just_after_the_check_is_refused(
    cluster: coordlib.Cluster, pool: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = Job(tuple, writer(cluster, "debit"))
    check = Scope.check_work_is_complete
    monkeypatch.setattr(Scope, "check_work_is_complete", lambda scope: (check(scope), job.resume()))
    with cluster.transaction():
        pool.submit(copy_context().run, job)
    assert job.error is not None
    assert dict(cluster.map("accounts")) == {}


def test_a_job_of_a_hosted_service_prevents_the_commit(cluster: coordlib.Cluster, pool: ThreadPoolExecutor) -> None:
    store = cluster.resource(Store("stock"))
    job = Job(lambda: cluster.current_transaction().enlist(store).append("row"))

    @cluster.participant("stock")
    class Stock:
        def reserve(self) -> None:
            pool.submit(copy_context().run, job)
            assert job.is_paused.wait(LONG)

    cluster.host_services()
    with pytest.raises(TransactionAborted, match="still running"), cluster.transaction():
        cluster.service("stock").reserve()
    job.resume()
    assert store.rows == []


def test_a_wsgi_application_under_asgi_can_respond_from_the_thread_that_has_written(cluster: coordlib.Cluster) -> None:
    store = cluster.resource(Store("stock"))

    def app(environ: object, start_response: Any) -> list[bytes]:
        cluster.current_transaction().enlist(store).append("row")
        start_response("200 OK", [])
        return [b"done"]

    async def main() -> None:
        inner = httpx.ASGITransport(ASGIMiddleware(WsgiToAsgi(app), cluster, paths=["/"]))
        client = httpx.AsyncClient(transport=AsyncTransport(ORIGIN, transport=inner))
        async with client, cluster.transaction():
            await client.post(f"{ORIGIN}/")

    asyncio.run(main())
    assert store.rows == ["row"]
