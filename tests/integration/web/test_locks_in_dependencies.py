"""The locks of a FastAPI request last until its commit, and a success is never rolled back after it was sent."""

# ruff: noqa: B008

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from typing import Any

import httpx
import pytest
import uvicorn
from fastapi import BackgroundTasks, Depends, FastAPI, Request
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import StreamingResponse
from fastapi.testclient import TestClient
from sqlalchemy import Engine, NullPool, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import coordlib
from coordlib import Cluster
from tests.support.clusters import client_of
from tests.support.databases import Postgres


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "dependency_account"
    id: Mapped[int] = mapped_column(primary_key=True)
    cents: Mapped[int]


@pytest.fixture
def engine(postgres: Postgres) -> Iterator[Engine]:
    engine = create_engine(postgres.url)
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add(Account(id=1, cents=0))
    yield engine
    Base.metadata.drop_all(engine)
    engine.dispose()


class Shop:
    """An application, with the dependencies from which a test builds its view."""

    def __init__(self, cluster: Cluster, engine: Engine) -> None:
        self.app = FastAPI()
        self.cluster = cluster
        self.engine = engine
        self.was_held_at_commit: list[bool] = []

    def session(self) -> Iterator[Session]:
        with Session(self.engine) as session, session.begin():
            yield session
            self.was_held_at_commit.append(self.cluster.lock("account").locked())

    def plain_lock(self) -> Iterator[None]:
        with self.cluster.lock("account", timeout=60):
            yield

    async def async_lock(self) -> AsyncIterator[None]:
        async with self.cluster.lock("account", timeout=60):
            yield

    def post(self) -> int:
        return TestClient(self.app, raise_server_exceptions=False).post("/").status_code

    def balance(self) -> int:
        """Return the balance as the next holder finds it."""
        with self.cluster.lock("account", timeout=20), Session(self.engine) as session:
            return session.get_one(Account, 1).cents


@pytest.fixture
def shop(cluster: Cluster, engine: Engine) -> Shop:
    return Shop(cluster, engine)


@pytest.fixture(params=["plain_lock", "async_lock"])
def lock(request: pytest.FixtureRequest, shop: Shop) -> Any:
    return getattr(shop, request.param)


def pay(session: Session) -> None:
    session.get_one(Account, 1).cents += 1


async def pass_through(request: Request, call_next: Any) -> Any:
    return await call_next(request)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("has_middleware", [False, True])
def test_a_lock_that_ends_before_the_response_is_kept_until_the_commit(
    shop: Shop, lock: Any, is_async: bool, has_middleware: bool
) -> None:
    def view(session: Session = Depends(shop.session)) -> None:
        pay(session)

    async def async_view(session: Session = Depends(shop.session)) -> None:
        pay(session)

    if has_middleware:
        shop.app.middleware("http")(pass_through)
    shop.app.post("/", dependencies=[Depends(lock, scope="function")])(async_view if is_async else view)
    assert (shop.post(), shop.balance(), shop.was_held_at_commit) == (200, 1, [True])


def test_the_lock_covers_later_dependencies(shop: Shop, lock: Any) -> None:
    def paying(_: None = Depends(lock, scope="function"), session: Session = Depends(shop.session)) -> None:
        pay(session)

    shop.app.post("/", dependencies=[Depends(paying)])(lambda: None)
    assert (shop.post(), shop.balance(), shop.was_held_at_commit) == (200, 1, [True])


@pytest.mark.parametrize("place", ["view", "stream", "background task"])
def test_a_lock_that_outlasts_the_response_is_kept_until_the_commit(shop: Shop, lock: Any, place: str) -> None:
    @shop.app.post("/")
    def view(tasks: BackgroundTasks, session: Session = Depends(shop.session), _: None = Depends(lock)) -> Any:
        if place == "stream":
            return StreamingResponse(str(pay(session)) for _ in range(1))
        return pay(session) if place == "view" else tasks.add_task(pay, session)

    assert shop.post() == 200
    assert shop.was_held_at_commit == [True] and not shop.cluster.lock("account").locked()
    assert shop.balance() == 1


@pytest.mark.parametrize("place", ["background task", "stream", "end of a dependency"])
@pytest.mark.parametrize("has_middleware", [False, True])
def test_a_lock_that_is_taken_after_the_response_is_kept_too(shop: Shop, place: str, has_middleware: bool) -> None:
    def pay_under_lock(session: Session) -> str:
        with shop.cluster.lock("account"):
            pay(session)
        return "paid"

    def pay_at_end(session: Session = Depends(shop.session)) -> Iterator[Session]:
        yield session
        if place == "end of a dependency":
            pay_under_lock(session)

    @shop.app.post("/")
    def view(tasks: BackgroundTasks, session: Session = Depends(pay_at_end)) -> Any:
        pay(session)
        if place == "background task":
            tasks.add_task(pay_under_lock, session)
        return StreamingResponse(map(pay_under_lock, [session] if place == "stream" else []))

    if has_middleware:
        shop.app.middleware("http")(pass_through)
    assert (shop.post(), shop.balance()) == (200, 2)


@pytest.mark.parametrize("second", ["account", "another"])
@pytest.mark.parametrize("has_middleware", [False, True])
def test_a_request_can_take_locks_in_each_of_its_parts(shop: Shop, second: str, has_middleware: bool) -> None:
    def pay_twice(session: Session = Depends(shop.session)) -> Session:
        for name in ("account", second):
            with shop.cluster.lock(name, timeout=0):
                pay(session)
        return session

    @shop.app.post("/")
    async def view(tasks: BackgroundTasks, session: Session = Depends(pay_twice)) -> None:
        async with shop.cluster.lock("account", timeout=0):
            pay(session)
        tasks.add_task(pay_twice, session)

    if has_middleware:
        shop.app.middleware("http")(pass_through)
    assert (shop.post(), shop.balance()) == (200, 5)


@pytest.mark.parametrize("is_shielded", [False, True])
def test_the_tasks_of_a_request_wait_for_each_others_commits(shop: Shop, is_shielded: bool) -> None:
    async def pay_under_lock(session: Session) -> None:
        async with shop.cluster.lock("account"):
            pay(session)

    @shop.app.post("/")
    async def view(session: Session = Depends(shop.session)) -> bool:
        await (asyncio.shield(pay_under_lock(session)) if is_shielded else pay_under_lock(session))
        attempt = run_in_threadpool(shop.cluster.lock("account").acquire, blocking=False)
        return await asyncio.create_task(attempt) is None

    assert TestClient(shop.app).post("/").json()


@pytest.fixture
def impatient_shop(engine: Engine) -> Iterator[Shop]:
    with coordlib.local(transaction_timeout=0.2) as cluster:
        yield Shop(cluster, engine)


def compete(shop: Shop, timeout: float) -> bool:
    """Wait for the lock as an unrelated caller, and return True if it was granted."""

    def acquire() -> bool:
        with shop.cluster.try_lock("account", timeout=timeout) as grant:
            return bool(grant)

    with ThreadPoolExecutor() as pool:
        return pool.submit(acquire).result()


@pytest.mark.parametrize("place", ["background task", "stream"])
@pytest.mark.parametrize("has_middleware", [False, True])
def test_no_lock_is_given_up_after_the_response_has_begun(
    impatient_shop: Shop, place: str, has_middleware: bool
) -> None:
    shop = impatient_shop
    has_responded = threading.Event()
    results = []

    def compete_late() -> str:
        has_responded.wait(60)
        results.append(compete(shop, 1))
        return ""

    @shop.app.post("/")
    def view(tasks: BackgroundTasks, session: Session = Depends(shop.session)) -> Any:
        with shop.cluster.lock("account"):
            pay(session)
        if place == "stream":
            return StreamingResponse(compete_late() for _ in range(1))
        return tasks.add_task(compete_late)

    async def serve(scope: Any, receive: Any, send: Any) -> None:
        async def send_and_note(message: Any) -> None:
            await send(message)
            has_responded.set()

        await shop.app(scope, receive, send_and_note)

    if has_middleware:
        shop.app.middleware("http")(pass_through)
    assert (TestClient(serve).post("/").status_code, results, shop.balance()) == (200, [False], 1)


def test_a_wait_that_would_block_the_loop_before_a_late_commit_is_refused(shop: Shop) -> None:
    async def block_the_loop() -> None:
        with pytest.raises(coordlib.UsageError, match="block the event loop"):
            shop.cluster.lock("account").acquire()

    async def run_another_request() -> None:
        await asyncio.create_task(block_the_loop())

    @shop.app.post("/")
    def view(tasks: BackgroundTasks, session: Session = Depends(shop.session)) -> None:
        with shop.cluster.lock("account"):
            pay(session)
        tasks.add_task(run_another_request)

    assert (shop.post(), shop.balance()) == (200, 1)


@pytest.mark.parametrize("place", ["view", "middleware"])
@pytest.mark.parametrize("is_mounted", [False, True])
def test_a_lock_that_is_given_up_before_the_response_fails_the_request(
    impatient_shop: Shop, place: str, is_mounted: bool
) -> None:
    shop = impatient_shop
    inner = FastAPI() if is_mounted else shop.app
    results = []

    has_finished = threading.Event()

    @inner.post("/")
    def view(tasks: BackgroundTasks, session: Session = Depends(shop.session)) -> None:
        with shop.cluster.lock("account"):
            pay(session)
        tasks.add_task(has_finished.wait, 60)  # delays the commit, which would otherwise race with the middleware
        if place == "view":
            results.append(compete(shop, 60))

    @shop.app.middleware("http")
    async def pause(request: Request, call_next: Any) -> Any:
        response = await call_next(request)
        results.append(await asyncio.to_thread(compete, shop, 60))
        has_finished.set()
        return response

    if is_mounted:
        shop.app.mount("/", inner)
    assert (shop.post(), set(results), shop.balance()) == (500, {True}, 0)


def test_a_write_at_the_end_of_a_dependency_keeps_the_lock(shop: Shop, lock: Any) -> None:
    def pay_at_end(session: Session = Depends(shop.session), _: None = Depends(lock)) -> Iterator[None]:
        yield
        pay(session)

    shop.app.post("/", dependencies=[Depends(pay_at_end)])(lambda: None)
    assert (shop.post(), shop.balance()) == (200, 1)


@pytest.mark.parametrize("is_joined", [False, True])
def test_a_test_may_replace_the_dependency_that_commits(shop: Shop, lock: Any, is_joined: bool) -> None:
    @shop.app.post("/")
    def view(session: Session = Depends(shop.session), _: None = Depends(lock)) -> None:
        pay(session)

    with shop.engine.connect() as connection, TestClient(shop.app) as client:
        connection.begin()
        with Session(connection if is_joined else shop.engine, join_transaction_mode="create_savepoint") as shared:
            shop.app.dependency_overrides[shop.session] = lambda: shared
            for _ in range(2):
                assert client.post("/").status_code == 200
                assert not shop.cluster.lock("account").locked()
            assert shared.get_one(Account, 1).cents == 2
            shared.commit()


@pytest.mark.parametrize(("reads_first", "status"), [(False, 200), (True, 500)])
def test_only_the_requests_own_snapshot_counts_in_a_tests_session(shop: Shop, reads_first: bool, status: int) -> None:
    @shop.app.post("/")
    def view(session: Session = Depends(shop.session)) -> None:
        if reads_first:
            session.get(Account, 2)
        with shop.cluster.lock("account"):
            pay(session)
            session.commit()

    with shop.engine.execution_options(isolation_level="REPEATABLE READ").connect() as connection:
        connection.begin()
        with Session(connection, join_transaction_mode="create_savepoint") as shared:
            shop.app.dependency_overrides[shop.session] = lambda: shared
            shared.get(Account, 3)
            assert shop.post() == status


def test_a_lost_lock_fails_the_request_before_its_response(shop: Shop) -> None:
    def grant() -> Iterator[Any]:
        with shop.cluster.lock("account") as grant:
            yield grant

    @shop.app.post("/")
    def view(held: Any = Depends(grant), session: Session = Depends(shop.session)) -> None:
        pay(session)
        shop.cluster.lock("account").break_(force=True)
        held.sleep(30)  # until it is lost

    assert (shop.post(), shop.balance()) == (500, 0)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("level", "expected"), [("READ COMMITTED", (200, 1)), ("REPEATABLE READ", (500, 0))])
def test_an_older_snapshot_fails_the_request_before_its_response(
    shop: Shop, lock: Any, is_async: bool, level: str, expected: tuple[int, int]
) -> None:
    def plain_session() -> Iterator[Session]:
        with Session(shop.engine.execution_options(isolation_level=level)) as session, session.begin():
            session.get(Account, 2)
            yield session

    async def async_session() -> AsyncIterator[AsyncSession]:
        engine = create_async_engine(shop.engine.url, isolation_level=level, poolclass=NullPool)
        async with AsyncSession(engine) as session, session.begin():
            await session.get(Account, 2)
            yield session

    @shop.app.post("/")
    async def view(session: Any = Depends(async_session if is_async else plain_session), _: Any = Depends(lock)) -> Any:
        return await session.run_sync(pay) if is_async else pay(session)

    assert (shop.post(), shop.balance()) == expected


@pytest.mark.usefixtures("lagging_copies")
@pytest.mark.parametrize("kind", ["lock", "election"])
def test_a_view_reads_what_the_previous_holder_wrote_to_a_sequential_map(cluster: Cluster, kind: str) -> None:
    with client_of(cluster) as client:
        stock = client.map("stock", consistency="sequential")

        def hold() -> Iterator[None]:
            with getattr(client, kind)("stock"):
                yield

        app = FastAPI()
        app.get("/", dependencies=[Depends(hold)])(lambda: stock.get("sold"))
        stock.get("sold")
        cluster.map("stock")["sold"] = 1
        assert stock.get("sold") is None
        assert TestClient(app).get("/").json() == 1


def test_a_session_that_outlives_its_request_does_not_keep_the_lock(impatient_shop: Shop) -> None:
    shop = impatient_shop
    with Session(shop.engine) as session, TestClient(shop.app) as client:
        shop.app.post("/", dependencies=[Depends(shop.plain_lock)])(lambda: pay(session))
        client.post("/")
        assert shop.balance() == 0


@pytest.mark.slow
@pytest.mark.parametrize("committer", ["earlier dependency", "later dependency", "middleware", "ASGI middleware"])
@pytest.mark.parametrize("holder", ["plain_lock", "async_lock", "view"])
def test_more_requests_than_threads_all_pay(shop: Shop, holder: str, committer: str) -> None:
    lock = (lambda: None) if holder == "view" else getattr(shop, holder)

    def remember(request: Request, session: Session = Depends(shop.session)) -> None:
        request.state.session = session

    async def commit_before_response(request: Request, call_next: Any) -> Any:
        with Session(shop.engine) as request.state.session, request.state.session.begin():
            return await call_next(request)

    async def commit_after_response(scope: Any, receive: Any, send: Any) -> None:
        with Session(shop.engine) as session, session.begin():
            await shop.app({**scope, "state": {"session": session}}, receive, send)

    order = {"earlier dependency": [remember, lock], "later dependency": [lock, remember]}.get(committer, [lock])

    @shop.app.post("/", dependencies=[Depends(each) for each in order])
    def view(request: Request) -> int:
        with shop.cluster.lock("account", timeout=60) if holder == "view" else nullcontext():
            pay(request.state.session)
        return 1  # FastAPI needs another thread to validate this

    async def post_all() -> None:
        app = commit_after_response if committer == "ASGI middleware" else shop.app
        server = uvicorn.Server(uvicorn.Config(app, lifespan="off", log_config=None, ws="none"))
        with socket.create_server(("127.0.0.1", 0)) as listener:
            serving = asyncio.create_task(server.serve([listener]))
            url = f"http://127.0.0.1:{listener.getsockname()[1]}"
            async with httpx.AsyncClient(timeout=100, trust_env=False) as client:
                responses = await asyncio.gather(*(client.post(url) for _ in range(45)))
            balance = await asyncio.to_thread(shop.balance)
            server.should_exit = True
            await serving
        assert ([response.status_code for response in responses], balance) == ([200] * 45, 45)

    if committer == "middleware":
        shop.app.middleware("http")(commit_before_response)
    asyncio.run(post_all())


@pytest.mark.slow
def test_the_first_request_of_a_process_is_covered() -> None:
    program = """
import coordlib, fastapi.testclient, functools, sqlalchemy, threading
from fastapi import BackgroundTasks, Depends

app = fastapi.FastAPI()
get_cluster = functools.cache(lambda: coordlib.local(transaction_timeout=0.2))

def connect():
    with sqlalchemy.create_engine("sqlite://", connect_args={"check_same_thread": False}).begin() as connection:
        connection.exec_driver_sql("CREATE TABLE payment (cents INT)")
        yield connection
    print("committed")

def lock():
    with get_cluster().lock("account"):
        yield

def compete():
    rival = threading.Thread(target=lambda: print(get_cluster().lock("account").acquire(timeout=1)))
    rival.start()
    rival.join()

@app.post("/")
def pay(tasks: BackgroundTasks, connection=Depends(connect), _=Depends(lock, scope="function")):
    connection.exec_driver_sql("INSERT INTO payment VALUES (1)")
    tasks.add_task(compete)

fastapi.testclient.TestClient(app).post("/")
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60) == "None\ncommitted\n"
