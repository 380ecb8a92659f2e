"""Tests of more transactions than a pool has connections, and of transactions whose event loop is blocked."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from contextvars import Context
from typing import Any

import httpx
import pytest
import sqlalchemy as sa
from anyio.to_thread import current_default_thread_limiter
from starlette.concurrency import run_in_threadpool
from starlette.responses import Response

import coordlib
from coordlib.api.transactions import admission, agent, stalls
from coordlib.contrib.httpx import AsyncTransport
from coordlib.contrib.web import ASGIMiddleware, independent_calls
from coordlib.databases import SQLAlchemy
from coordlib.databases.connection_limit import ConnectionLimit
from coordlib.databases.postgresql.protocol import AsyncPostgreSQLBranch
from coordlib.errors import Overloaded, TransactionAborted
from tests.support.databases import INSERT, AnyDatabase, Postgres, sql
from tests.support.programs import until
from tests.support.resources import Store
from tests.support.web_shop import LONG, ORIGIN

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("long_commit_timeouts")]


class Worker:
    """An application whose small pool raises an error where another pool would block the loop."""

    def __init__(self, cluster: Any, postgres: Postgres, pool_size: int = 1) -> None:
        self.cluster, self.rows = cluster, postgres.rows
        self.engine = sa.create_engine(
            "postgresql+psycopg://", creator=postgres.connect, pool_size=pool_size, max_overflow=0, pool_timeout=0
        )
        self._resource = cluster.resource(SQLAlchemy("shop", self.engine, is_durable=False))
        self.also: Callable[[str], Awaitable[object]] = lambda name: asyncio.sleep(0)
        self.running = self.running_max = 0
        self.app = ASGIMiddleware(self._serve, cluster, paths=["/"])

    def close(self) -> None:
        self._resource.close()
        self.engine.dispose()

    def insert(self, name: str) -> None:
        with self.engine.begin() as connection:
            connection.exec_driver_sql(INSERT, (name,))

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        self.running += 1
        self.running_max = max(self.running, self.running_max)
        self.insert(name := scope["path"][1:])
        await self.also(name)
        self.running -= 1
        await Response()(scope, receive, send)

    async def _accept(self, *arguments: Any) -> None:
        await asyncio.create_task(self.app(*arguments), context=Context())

    async def post(self, name: str) -> None:
        transport = AsyncTransport(ORIGIN, transport=httpx.ASGITransport(self._accept))
        async with httpx.AsyncClient(transport=transport) as client:
            with independent_calls():
                (await client.post(f"{ORIGIN}/{name}")).raise_for_status()

    async def call(self, name: str, seconds: float = LONG) -> None:
        async with self.cluster.transaction(timeout=seconds, propagation="requires_new"):
            await self.post(name)


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
def worker(cluster: coordlib.Cluster, postgres: Postgres) -> Iterator[Worker]:
    worker = Worker(cluster, postgres)
    yield worker
    assert worker.engine.pool.checkedout() == 0  # type: ignore[attr-defined]
    cluster.close()
    worker.close()


# --- capacity ---------------------------------------------------------------------------------------------


async def test_joined_requests_take_turns_and_leave_a_connection_to_other_code(worker: Worker) -> None:
    async def write_outside(name: str) -> None:
        await asyncio.sleep(0)
        Context().run(worker.insert, name * 2)

    worker.also = write_outside
    await asyncio.gather(*map(worker.call, "abcdef"))
    assert (len(worker.rows()), worker.running_max) == (12, 1)


async def test_a_pool_exceeds_its_limit_only_to_keep_the_loop_running(
    cluster: coordlib.Cluster, postgres: Postgres
) -> None:
    async def exhaust_pool(name: str) -> None:
        await both_are_inside.wait()
        with coordlib.independent(), worker.engine.connect(), ThreadPoolExecutor() as threads:
            worker.engine.connect().close()
            assert isinstance(threads.submit(worker.engine.connect).exception(), sa.exc.TimeoutError)
        await both_are_inside.wait()

    worker, both_are_inside = Worker(cluster, postgres, pool_size=3), asyncio.Barrier(2)
    worker.also = exhaust_pool
    await asyncio.gather(*map(worker.call, "abcdef"))
    cluster.close()
    worker.close()
    assert (len(worker.rows()), worker.running_max) == (6, 2)


@pytest.mark.parametrize("how", ["call", "requires_new", "two middlewares"])
async def test_nested_calls_are_limited_but_never_wait_for_their_callers(worker: Worker, how: str) -> None:
    async def go_deeper(name: str) -> None:
        if len(name) < 3:
            await (worker.call if how == "requires_new" else worker.post)(name + "x")

    if how == "two middlewares":
        worker.app = ASGIMiddleware(worker.app, worker.cluster, paths=["/"])
    worker.also = go_deeper
    await asyncio.gather(*map(worker.call, "abcd"))
    assert (len(worker.rows()), worker.running_max) == (12, 3)


async def test_a_nested_call_is_admitted_at_once_although_its_caller_has_the_only_slot(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any wait for a slot times out immediately here, so that a deadlock does not last until the deadline."""

    async def call_again(name: str) -> None:
        if name == "outer":
            await worker.post("inner")

    acquire = ConnectionLimit.aacquire
    monkeypatch.setattr(ConnectionLimit, "aacquire", lambda limit, remaining_s, rank: acquire(limit, 0, rank))
    worker.also = call_again
    await worker.call("outer")
    assert worker.rows() == ["inner", "outer"]


async def test_a_second_call_overtakes_a_request_that_may_be_waiting_for_the_first(worker: Worker) -> None:
    entered, committed = asyncio.Event(), asyncio.Event()

    async def wait_for_row(name: str) -> None:
        if name == "other":
            entered.set()
            await committed.wait()

    worker.also = wait_for_row
    async with worker.cluster.transaction(timeout=LONG):
        with independent_calls():
            await worker.post("first")
            other = asyncio.create_task(worker.call("other"), context=Context())
            await entered.wait()
            await worker.post("second")
    committed.set()
    await other
    assert worker.rows() == ["first", "other", "second"]


async def test_a_request_that_is_waiting_for_something_else_gives_up_its_slot(worker: Worker) -> None:
    async def serve(scope: Any, receive: Any, send: Any) -> None:
        await all_are_inside.wait()
        await asyncio.to_thread(worker.insert, scope["path"][1:])
        await Response()(scope, receive, send)

    worker.app, all_are_inside = ASGIMiddleware(serve, worker.cluster, paths=["/"]), asyncio.Barrier(3)
    await asyncio.gather(*map(worker.call, "abc"))
    assert worker.rows() == list("abc")


async def test_a_caller_that_holds_a_lock_overtakes_the_requests_that_wait_for_it(worker: Worker) -> None:
    async def take_lock(name: str) -> None:
        if name == "waiter":
            is_waiting.set()
            async with worker.cluster.lock("stock"):
                pass

    worker.also, is_waiting = take_lock, asyncio.Event()
    async with worker.cluster.transaction(timeout=LONG), worker.cluster.lock("stock"):
        waiter = asyncio.create_task(worker.call("waiter"), context=Context())
        await is_waiting.wait()
        await worker.post("holder")
    await waiter
    assert worker.rows() == ["holder", "waiter"]


async def test_the_wait_for_capacity_ends_at_the_deadline(worker: Worker, caplog: pytest.LogCaptureFixture) -> None:
    async def call_while_full(name: str) -> None:
        with pytest.raises(TransactionAborted, match=r"wait for capacity.*deadline"):
            await asyncio.create_task(worker.call("late", 1), context=Context())

    worker.also = call_while_full
    await worker.call("a")
    assert worker.rows() == ["a"]
    assert "wait for capacity" in caplog.text


async def test_a_joined_request_does_not_queue_for_a_thread_behind_plain_requests(worker: Worker) -> None:
    current_default_thread_limiter().total_tokens = 1
    row_is_free = threading.Event()
    plain = asyncio.gather(*(run_in_threadpool(row_is_free.wait, LONG) for _ in range(3)))
    await asyncio.sleep(0)
    worker.also = lambda name: run_in_threadpool(row_is_free.set)
    await worker.call("a")
    assert all(await plain)


async def test_an_initiator_does_not_wait_for_the_slot_of_a_joined_request(worker: Worker) -> None:
    async def write(name: str) -> None:
        async with worker.cluster.transaction(timeout=LONG):
            worker.insert(name)

    await write("first")  # from now on, initiators need slots
    worker.also = lambda name: asyncio.create_task(write("plain"), context=Context())
    await asyncio.to_thread(worker.cluster.transactional(timeout=LONG)(lambda: asyncio.run(worker.post("joined"))))
    assert worker.rows() == ["first", "joined", "plain"]


async def test_a_transaction_in_an_independent_block_does_not_wait_for_the_enclosing_one(worker: Worker) -> None:
    async def audit(name: str) -> None:
        if name == "order":
            with coordlib.independent():
                await worker.call("audit")

    worker.also = audit
    await worker.call("order")
    assert worker.rows() == ["audit", "order"]


async def test_a_burst_of_initiators_takes_turns(worker: Worker) -> None:
    inside: set[str] = set()

    async def write(name: str) -> None:
        async with worker.cluster.transaction(timeout=LONG):
            worker.insert(name)
            inside.add(name)
            await asyncio.sleep(0)
            assert len(inside) <= 2  # the very first one has no slot
            inside.remove(name)

    await asyncio.gather(*map(write, "abcdef"))
    assert worker.rows() == list("abcdef")


async def test_initiators_that_can_no_longer_wait_are_refused_beyond_a_limit(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "UNADMITTED_MAX", 2)
    barrier = asyncio.Barrier(3)

    async def write(name: str) -> None:
        async with cluster.transaction(timeout=LONG):
            await barrier.wait()
            try:
                worker.insert(name)
            finally:
                await barrier.wait()  # a commit runs on a thread, and would make room for the next task

    with coordlib.local() as cluster:
        worker = Worker(cluster, postgres)
        results = await asyncio.gather(*map(write, "abc"), return_exceptions=True)
    worker.close()
    assert ([type(each) for each in results if each], len(worker.rows())) == ([Overloaded], 2)


async def test_coroutines_of_a_hosted_service_do_not_wait_for_each_others_connections(postgres: Postgres) -> None:
    barrier = asyncio.Barrier(3)

    class Stock:
        async def add(self, name: str) -> None:
            worker.insert(name)
            await barrier.wait()

    async def call(name: str) -> None:
        async with cluster.transaction(timeout=LONG):
            await cluster.service("stock").add(name)

    async with coordlib.AsyncCluster.local() as cluster:
        worker = Worker(cluster, postgres)
        cluster.participant("stock")(Stock)
        await cluster.host_services()
        await asyncio.gather(*map(call, "abc"))
    worker.close()
    assert worker.rows() == list("abc")


# --- blocked loops ----------------------------------------------------------------------------------------
# `until` blocks the loop, as a statement does that is waiting for a row.


async def test_an_initiator_commits_and_unlocks_while_its_loop_is_blocked(
    cluster: coordlib.Cluster, db: AnyDatabase
) -> None:
    database = db.register(cluster, db.make())

    async def block() -> list[str]:
        with cluster.lock("stock", timeout=LONG):
            return db.rows()

    async with cluster.transaction(timeout=LONG) as tx:
        with cluster.lock("stock"):
            sql(tx.enlist(database), INSERT, "a")
        cluster.map("orders")["a"] = 1
        blocker = asyncio.create_task(block(), context=Context())
    assert await blocker == ["a"]


async def test_a_callee_that_cannot_send_its_vote_is_rolled_back_and_the_cause_is_logged(
    cluster: coordlib.Cluster, db: AnyDatabase, caplog: pytest.LogCaptureFixture
) -> None:
    database = db.register(cluster, db.make())

    async def block() -> None:
        until(db.prepared)
        until(lambda: not db.prepared() and "the event loop is blocked" in caplog.text)

    async def serve(header: str) -> None:
        async with cluster.join_transaction(header, "call") as tx:
            await asyncio.to_thread(lambda: sql(tx.enlist(database), INSERT, "a"))
            blocker = asyncio.create_task(block())
        await blocker

    with pytest.raises(TransactionAborted), cluster.transaction(timeout=2):
        await asyncio.create_task(serve(cluster.export_transaction("call").header), context=Context())
    assert db.rows() == []


@pytest.mark.parametrize("step", ["aprepare", "acommit"])
async def test_a_prepared_asynchronous_branch_is_finished_while_its_loop_is_blocked(
    postgres: Postgres, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    original, is_decided = getattr(AsyncPostgreSQLBranch, step), step == "acommit"
    seen = []

    async def block(branch: AsyncPostgreSQLBranch) -> Any:
        vote = None if is_decided else await original(branch)
        until(lambda: not postgres.prepared())
        seen.append(postgres.rows())
        return vote or await original(branch)

    monkeypatch.setattr(AsyncPostgreSQLBranch, step, block)
    async with coordlib.AsyncCluster.local() as cluster:
        database = cluster.resource(postgres.open())
        with nullcontext() if is_decided else pytest.raises(TransactionAborted):
            async with cluster.transaction(timeout=LONG if is_decided else 2) as tx:
                await (await tx.enlist(database)).execute(INSERT, ["a"])
                await cluster.map("orders").put("a", 1)
    assert seen == [["a"] if is_decided else []]


async def test_a_transaction_past_its_deadline_unlocks_while_its_loop_is_blocked(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stalls, "LOCKS_GRACE_MS", 0)

    async def block() -> None:
        with cluster.lock("stock", timeout=LONG):
            pass

    with pytest.raises(TransactionAborted):
        async with cluster.transaction(timeout=1):
            await block()
            await asyncio.create_task(block(), context=Context())


async def test_hooks_that_wait_for_a_blocked_loop_do_not_delay_other_branches() -> None:
    async def serve(header: str) -> None:
        async with await cluster.join_transaction(header, "call") as tx:
            (await tx.enlist(store)).append("row")
            tx.on_abort(hooks.release)

    hooks, count = asyncio.Semaphore(0), agent.JOB_THREADS + 1
    async with coordlib.AsyncCluster.local() as cluster:
        store = cluster.resource(Store("stock"))
        with pytest.raises(TransactionAborted):
            async with cluster.transaction(timeout=LONG):
                for _ in range(count):
                    call = await cluster.export_transaction("call")
                    await asyncio.create_task(serve(call.header), context=Context())
        until(lambda: not store.prepared())
        for _ in range(count):
            await hooks.acquire()
