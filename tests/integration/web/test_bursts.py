"""
Tests of more transactions than a pool has connections, and of transactions whose event loop is blocked.

So that the pool does not run out, a transaction must first get one of a limited number of *slots*. See
`coordlib.api.transactions.admission`.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from typing import Any, TypeVar

import httpx
import pytest
import sqlalchemy as sa
from anyio.to_thread import current_default_thread_limiter
from starlette.concurrency import run_in_threadpool
from starlette.responses import Response

import coordlib
from coordlib.api.transactions import admission, stalls
from coordlib.api.transactions.recovery import agent
from coordlib.contrib.httpx import AsyncTransport
from coordlib.contrib.web import ASGIMiddleware, independent_calls
from coordlib.databases import SQLAlchemy
from coordlib.databases.connection_limit import ConnectionLimit
from coordlib.databases.postgresql.branch import AsyncPostgreSQLBranch
from coordlib.errors import Overloaded, TransactionAborted
from tests.support.databases import INSERT, AnyDatabase, Postgres, sql
from tests.support.programs import until
from tests.support.resources import Store
from tests.support.web_shop import LONG, ORIGIN

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("long_commit_timeouts")]

T = TypeVar("T")


def start_unrelated(coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a task that does not inherit the current transaction, like the task of another request."""
    return asyncio.create_task(coroutine, context=Context())


class Shop:
    """
    A web application in which a request for "/name" inserts the row "name".

    Its small pool raises an error where another pool would block the loop.

    Attributes:
        after_insert: What a request does after it has inserted its row. It is called with the row's name.
        running_max: The highest number of requests that were inside the handler at the same time.
    """

    def __init__(self, cluster: Any, postgres: Postgres, pool_size: int = 1) -> None:
        self.cluster = cluster
        self.rows = postgres.rows
        self.engine = sa.create_engine(
            "postgresql+psycopg://", creator=postgres.connect, pool_size=pool_size, max_overflow=0, pool_timeout=0
        )
        self.after_insert: Callable[[str], Awaitable[object]] = lambda name: asyncio.sleep(0)
        self.running_max = 0
        self._running = 0
        self._resource = cluster.resource(SQLAlchemy("shop", self.engine, is_durable=False))
        self.app = ASGIMiddleware(self._serve, cluster, paths=["/"])

    def close(self) -> None:
        self._resource.close()
        self.engine.dispose()

    def insert(self, name: str) -> None:
        with self.engine.begin() as connection:
            connection.exec_driver_sql(INSERT, (name,))

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        self._running += 1
        self.running_max = max(self._running, self.running_max)
        name = scope["path"].removeprefix("/")
        self.insert(name)
        await self.after_insert(name)
        self._running -= 1
        await Response()(scope, receive, send)

    async def _accept(self, scope: Any, receive: Any, send: Any) -> None:
        await start_unrelated(self.app(scope, receive, send))

    async def post(self, name: str) -> None:
        """Send a request that joins the current transaction."""
        transport = AsyncTransport(ORIGIN, transport=httpx.ASGITransport(self._accept))
        async with httpx.AsyncClient(transport=transport) as client:
            with independent_calls():
                response = await client.post(f"{ORIGIN}/{name}")
                response.raise_for_status()

    async def post_in_new_transaction(self, name: str, timeout: float = LONG) -> None:
        async with self.cluster.transaction(timeout=timeout, propagation="requires_new"):
            await self.post(name)

    async def burst(self, names: list[str]) -> None:
        """Send a request for each name, all at once, and each in its own transaction."""
        await asyncio.gather(*(self.post_in_new_transaction(name) for name in names))


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
def shop(cluster: coordlib.Cluster, postgres: Postgres) -> Iterator[Shop]:
    shop = Shop(cluster, postgres)
    yield shop
    assert shop.engine.pool.checkedout() == 0  # type: ignore[attr-defined]
    cluster.close()
    shop.close()


# --- capacity ---------------------------------------------------------------------------------------------


async def test_joined_requests_take_turns_and_leave_a_connection_to_other_code(shop: Shop) -> None:
    async def write_outside(name: str) -> None:
        await asyncio.sleep(0)
        Context().run(shop.insert, f"{name} outside")

    names = list("abcdef")
    shop.after_insert = write_outside
    await shop.burst(names)
    assert len(shop.rows()) == 2 * len(names)  # each request has written one row in its transaction, and one outside
    assert shop.running_max == 1


async def test_a_pool_exceeds_its_limit_only_to_keep_the_loop_running(
    cluster: coordlib.Cluster, postgres: Postgres
) -> None:
    shop = Shop(cluster, postgres, pool_size=3)
    both_are_inside = asyncio.Barrier(2)

    async def exhaust_pool(name: str) -> None:
        await both_are_inside.wait()
        with coordlib.independent(), shop.engine.connect(), ThreadPoolExecutor() as threads:
            # The pool is now empty. The loop's thread gets an extra connection, but another thread does not.
            shop.engine.connect().close()
            error = threads.submit(shop.engine.connect).exception()
            assert isinstance(error, sa.exc.TimeoutError)
        await both_are_inside.wait()

    names = list("abcdef")
    shop.after_insert = exhaust_pool
    await shop.burst(names)
    cluster.close()
    shop.close()
    assert shop.rows() == names
    assert shop.running_max == 2  # one of the three connections is left to other code


@pytest.mark.parametrize("how", ["call", "requires_new", "two middlewares"])
async def test_nested_calls_are_limited_but_never_wait_for_their_callers(shop: Shop, how: str) -> None:
    depth = 3
    post = shop.post_in_new_transaction if how == "requires_new" else shop.post

    async def go_deeper(name: str) -> None:
        if len(name) < depth:  # "a" calls "ax", which calls "axx"
            await post(name + "x")

    if how == "two middlewares":
        shop.app = ASGIMiddleware(shop.app, shop.cluster, paths=["/"])
    names = list("abcd")
    shop.after_insert = go_deeper
    await shop.burst(names)
    assert len(shop.rows()) == depth * len(names)
    assert shop.running_max == depth  # one request at each level


async def test_a_nested_call_is_admitted_at_once_although_its_caller_has_the_only_slot(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any wait for a slot times out immediately here, so that a deadlock does not last until the deadline."""

    async def call_again(name: str) -> None:
        if name == "outer":
            await shop.post("inner")

    acquire = ConnectionLimit.aacquire

    def acquire_without_waiting(limit: ConnectionLimit, remaining_s: float, rank: int) -> Any:
        return acquire(limit, 0, rank)

    monkeypatch.setattr(ConnectionLimit, "aacquire", acquire_without_waiting)
    shop.after_insert = call_again
    await shop.post_in_new_transaction("outer")
    assert shop.rows() == ["inner", "outer"]


async def test_a_second_call_overtakes_a_request_that_may_be_waiting_for_the_first(shop: Shop) -> None:
    entered = asyncio.Event()
    committed = asyncio.Event()

    async def wait_for_row(name: str) -> None:
        if name == "other":
            entered.set()
            await committed.wait()

    shop.after_insert = wait_for_row
    async with shop.cluster.transaction():
        with independent_calls():
            await shop.post("first")
            other = start_unrelated(shop.post_in_new_transaction("other"))
            await entered.wait()
            await shop.post("second")
    committed.set()
    await other
    assert shop.rows() == ["first", "other", "second"]


async def test_a_request_that_is_waiting_for_something_else_gives_up_its_slot(shop: Shop) -> None:
    names = list("abc")
    all_are_inside = asyncio.Barrier(len(names))

    async def serve(scope: Any, receive: Any, send: Any) -> None:
        await all_are_inside.wait()
        await asyncio.to_thread(shop.insert, scope["path"].removeprefix("/"))
        await Response()(scope, receive, send)

    shop.app = ASGIMiddleware(serve, shop.cluster, paths=["/"])
    await shop.burst(names)
    assert shop.rows() == names


async def test_a_caller_that_holds_a_lock_overtakes_the_requests_that_wait_for_it(shop: Shop) -> None:
    is_waiting = asyncio.Event()

    async def take_lock(name: str) -> None:
        if name == "waiter":
            is_waiting.set()
            async with shop.cluster.lock("stock"):
                pass

    shop.after_insert = take_lock
    async with shop.cluster.transaction(), shop.cluster.lock("stock"):
        waiter = start_unrelated(shop.post_in_new_transaction("waiter"))
        await is_waiting.wait()
        await shop.post("holder")
    await waiter
    assert shop.rows() == ["holder", "waiter"]


async def test_the_wait_for_capacity_ends_at_the_deadline(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    async def call_while_full(name: str) -> None:
        with pytest.raises(TransactionAborted, match=r"wait for capacity.*deadline"):
            await start_unrelated(shop.post_in_new_transaction("late", timeout=1))

    shop.after_insert = call_while_full
    await shop.post_in_new_transaction("a")
    assert shop.rows() == ["a"]
    assert "wait for capacity" in caplog.text


async def test_a_joined_request_does_not_queue_for_a_thread_behind_plain_requests(shop: Shop) -> None:
    current_default_thread_limiter().total_tokens = 1
    row_is_free = threading.Event()
    plain_requests = asyncio.gather(*(run_in_threadpool(row_is_free.wait, LONG) for _ in range(3)))
    await asyncio.sleep(0)
    shop.after_insert = lambda name: run_in_threadpool(row_is_free.set)
    await shop.post_in_new_transaction("a")
    assert all(await plain_requests)


async def test_an_initiator_does_not_wait_for_the_slot_of_a_joined_request(shop: Shop) -> None:
    async def write(name: str) -> None:
        async with shop.cluster.transaction():
            shop.insert(name)

    @shop.cluster.transactional  # type: ignore[untyped-decorator]
    def post_from_a_thread() -> None:
        asyncio.run(shop.post("joined"))

    await write("first")  # from now on, initiators need slots
    shop.after_insert = lambda name: start_unrelated(write("plain"))
    await asyncio.to_thread(post_from_a_thread)
    assert shop.rows() == ["first", "joined", "plain"]


async def test_a_transaction_in_an_independent_block_does_not_wait_for_the_enclosing_one(shop: Shop) -> None:
    async def audit(name: str) -> None:
        if name == "order":
            with coordlib.independent():
                await shop.post_in_new_transaction("audit")

    shop.after_insert = audit
    await shop.post_in_new_transaction("order")
    assert shop.rows() == ["audit", "order"]


async def test_a_burst_of_initiators_takes_turns(shop: Shop) -> None:
    inside: set[str] = set()

    async def write(name: str) -> None:
        async with shop.cluster.transaction():
            shop.insert(name)
            inside.add(name)
            await asyncio.sleep(0)
            assert len(inside) <= 2  # one with the only slot, and the very first one, which needed none
            inside.remove(name)

    names = list("abcdef")
    await asyncio.gather(*(write(name) for name in names))
    assert shop.rows() == names


async def test_initiators_that_can_no_longer_wait_are_refused_beyond_a_limit(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit = 2
    monkeypatch.setattr(admission, "UNADMITTED_MAX", limit)
    names = list("abc")  # one more than the limit
    barrier = asyncio.Barrier(len(names))

    async def write(shop: Shop, name: str) -> None:
        async with shop.cluster.transaction():
            await barrier.wait()
            try:
                shop.insert(name)
            finally:
                await barrier.wait()  # a commit runs on a thread, and would make room for the next task

    with coordlib.local() as cluster:
        shop = Shop(cluster, postgres)
        results = await asyncio.gather(*(write(shop, name) for name in names), return_exceptions=True)
    shop.close()
    errors = [type(result) for result in results if result is not None]
    assert errors == [Overloaded]
    assert len(shop.rows()) == limit


async def test_coroutines_of_a_hosted_service_do_not_wait_for_each_others_connections(postgres: Postgres) -> None:
    names = list("abc")
    all_have_inserted = asyncio.Barrier(len(names))
    async with coordlib.AsyncCluster.local() as cluster:
        shop = Shop(cluster, postgres)

        @cluster.participant("stock")
        class Stock:
            async def add(self, name: str) -> None:
                shop.insert(name)
                await all_have_inserted.wait()

        async def call(name: str) -> None:
            async with cluster.transaction():
                await cluster.service("stock").add(name)

        await cluster.host_services()
        await asyncio.gather(*(call(name) for name in names))
    shop.close()
    assert shop.rows() == names


# --- blocked loops ----------------------------------------------------------------------------------------
# `until` blocks the loop, just like a statement that is waiting for a row.


async def test_an_initiator_commits_and_unlocks_while_its_loop_is_blocked(
    cluster: coordlib.Cluster, db: AnyDatabase
) -> None:
    database = db.register(cluster, db.make())

    async def block_until_unlocked() -> list[str]:
        with cluster.lock("stock", timeout=LONG):
            return db.rows()

    async with cluster.transaction() as tx:
        with cluster.lock("stock"):
            sql(tx.enlist(database), INSERT, "a")
        cluster.map("orders")["a"] = 1
        blocker = start_unrelated(block_until_unlocked())
    assert await blocker == ["a"]


async def test_a_callee_that_cannot_send_its_vote_is_rolled_back_and_the_cause_is_logged(
    cluster: coordlib.Cluster, db: AnyDatabase, caplog: pytest.LogCaptureFixture
) -> None:
    database = db.register(cluster, db.make())

    async def block_until_rolled_back() -> None:
        until(db.prepared)
        until(lambda: not db.prepared() and "the event loop is blocked" in caplog.text)

    async def serve(header: str) -> None:
        async with cluster.join_transaction(header, "call") as tx:
            await asyncio.to_thread(lambda: sql(tx.enlist(database), INSERT, "a"))
            blocker = asyncio.create_task(block_until_rolled_back())
        await blocker

    with pytest.raises(TransactionAborted), cluster.transaction(timeout=2):
        call = cluster.export_transaction("call")
        await start_unrelated(serve(call.header))
    assert db.rows() == []


async def commit_through_an_asynchronous_branch(postgres: Postgres, *, timeout: float) -> None:
    """Insert the row "a", and also write to a map, so that the branch has to be prepared."""
    async with coordlib.AsyncCluster.local() as cluster:
        database = cluster.resource(postgres.open())
        async with cluster.transaction(timeout=timeout) as tx:
            connection = await tx.enlist(database)
            await connection.execute(INSERT, ["a"])
            await cluster.map("orders").put("a", 1)


async def test_an_undecided_asynchronous_branch_is_rolled_back_while_its_loop_is_blocked(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare = AsyncPostgreSQLBranch.aprepare
    seen_while_blocked = []

    async def prepare_and_block(branch: AsyncPostgreSQLBranch) -> Any:
        vote = await prepare(branch)
        until(lambda: not postgres.prepared())
        seen_while_blocked.append(postgres.rows())
        return vote

    monkeypatch.setattr(AsyncPostgreSQLBranch, "aprepare", prepare_and_block)
    with pytest.raises(TransactionAborted):
        await commit_through_an_asynchronous_branch(postgres, timeout=2)
    assert seen_while_blocked == [[]]


async def test_a_decided_asynchronous_branch_is_committed_while_its_loop_is_blocked(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = AsyncPostgreSQLBranch.acommit
    seen_while_blocked = []

    async def block_and_commit(branch: AsyncPostgreSQLBranch) -> None:
        until(lambda: not postgres.prepared())
        seen_while_blocked.append(postgres.rows())
        await commit(branch)

    monkeypatch.setattr(AsyncPostgreSQLBranch, "acommit", block_and_commit)
    await commit_through_an_asynchronous_branch(postgres, timeout=LONG)
    assert seen_while_blocked == [["a"]]


async def test_a_transaction_past_its_deadline_unlocks_while_its_loop_is_blocked(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stalls, "LOCKS_GRACE_MS", 0)

    async def take_lock() -> None:
        with cluster.lock("stock", timeout=LONG):
            pass

    with pytest.raises(TransactionAborted):
        async with cluster.transaction(timeout=1):
            await take_lock()  # the transaction keeps the lock after the block
            await start_unrelated(take_lock())  # blocks the loop until the lock is released


async def test_hooks_that_wait_for_a_blocked_loop_do_not_delay_other_branches() -> None:
    callee_count = agent.JOB_THREADS + 1  # enough for their hooks to occupy every thread
    finished_hooks = asyncio.Semaphore(0)
    async with coordlib.AsyncCluster.local() as cluster:
        store = cluster.resource(Store("stock"))

        async def serve(header: str) -> None:
            async with await cluster.join_transaction(header, "call") as tx:
                rows = await tx.enlist(store)
                rows.append("row")
                tx.on_abort(finished_hooks.release)

        with pytest.raises(TransactionAborted):  # because the caller never receives the votes
            async with cluster.transaction():
                for _ in range(callee_count):
                    call = await cluster.export_transaction("call")
                    await start_unrelated(serve(call.header))
        until(lambda: not store.prepared())
        for _ in range(callee_count):
            await finished_hooks.acquire()
