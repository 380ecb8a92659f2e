"""Tests of FastAPI's background tasks in transactions, with real PostgreSQL and uvicorn."""

import asyncio
import io
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from contextvars import Context
from typing import Annotated, Any

import httpx
import pytest
import uvicorn
from fastapi import BackgroundTasks, Depends, FastAPI, Response, UploadFile
from sqlalchemy import text
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import coordlib
from coordlib.contrib.httpx import AsyncTransport
from coordlib.contrib.web import ASGIMiddleware
from tests.support.databases import Postgres
from tests.support.engines import Application, Order
from tests.support.web_shop import LONG, ORIGIN, Undo

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("long_commit_timeouts")]


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@asynccontextmanager
async def over_uvicorn(web: FastAPI, cluster: coordlib.Cluster) -> AsyncIterator[httpx.AsyncClient]:
    """Yield a client. At the end, stop the server, which waits for the tasks."""
    server = uvicorn.Server(uvicorn.Config(ASGIMiddleware(web, cluster, paths=["/"]), log_config=None, ws="none"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        origin = f"http://127.0.0.1:{listener.getsockname()[1]}"
        serving = asyncio.create_task(server.serve([listener]))
        try:
            async with httpx.AsyncClient(base_url=origin, transport=AsyncTransport(origin), timeout=LONG) as client:
                yield client
        finally:
            server.should_exit = True
            await serving


@asynccontextmanager
async def in_process(web: FastAPI, cluster: coordlib.Cluster) -> AsyncIterator[httpx.AsyncClient]:
    async def accept(*arguments: Any) -> None:
        await asyncio.create_task(ASGIMiddleware(web, cluster, paths=["/"])(*arguments), context=Context())

    transport = AsyncTransport(ORIGIN, transport=httpx.ASGITransport(accept))
    async with httpx.AsyncClient(base_url=ORIGIN, transport=transport) as client:
        yield client
    await asyncio.to_thread(cluster._node.wait_for_outcomes)


@pytest.mark.parametrize("committer", ["handler", "dependency"])
@pytest.mark.parametrize(("serve", "has_middleware"), [(over_uvicorn, False), (over_uvicorn, True), (in_process, True)])
async def test_tasks_run_in_order_after_the_commit_and_can_use_the_session_of_their_request(
    cluster: coordlib.Cluster, postgres: Postgres, committer: str, serve: Any, has_middleware: bool
) -> None:
    app, web, seen = Application(cluster, postgres, "psycopg"), FastAPI(), []
    if has_middleware:
        web.middleware("http")(lambda request, call_next: call_next(request))

    def open_session() -> Iterator[Session]:
        with Session(app.engine) as session:
            yield session
            session.commit()

    def confirm(order: Order) -> None:
        seen.append(postgres.rows())
        order.name += " and confirmed"

    async def announce() -> None:
        seen.append(["announced"])

    @web.post("/{name}")
    def place(name: str, tasks: BackgroundTasks, session: Annotated[Session, Depends(open_session)]) -> None:
        session.add(order := Order(name=name))
        if committer == "handler":
            session.commit()
        tasks.add_task(confirm, order)
        tasks.add_task(announce)
        if name == "placed":
            with coordlib.independent():
                tasks.add_task(seen.append, ["cleaned up"])
        cluster.on_commit(lambda: seen.append(["hook"]))

    async with serve(web, cluster) as client:
        with suppress(Undo):
            async with cluster.transaction():
                (await client.post("/aborted")).raise_for_status()
                raise Undo
        async with cluster.transaction():
            await client.post("/placed")
            assert seen == []
    assert seen == [["hook"], ["placed"], ["announced"], ["cleaned up"]]
    assert (postgres.rows(), app.engine.pool.checkedout()) == (["placed and confirmed"], 0)  # type: ignore[attr-defined]


@pytest.mark.parametrize("serve", [over_uvicorn, in_process])
async def test_closing_lets_a_running_task_finish(serve: Any) -> None:
    web = FastAPI()
    counts: list[int] = []

    def confirm() -> None:
        cluster.close(timeout=None, wait=False)
        with cluster.lock("receipts"):
            counts.append(cluster.counter("receipts").add())

    @web.post("/")
    def place(tasks: BackgroundTasks) -> None:
        tasks.add_task(confirm)

    with coordlib.local() as cluster:
        async with serve(web, cluster) as client, cluster.transaction():
            await client.post("/")
    assert counts == [1]


TENANT_SELECTIONS: dict[str, Any] = {
    "local": lambda session: session.execute(text("SET LOCAL search_path = acme")),
    "translated": lambda session: session.connection(execution_options={"schema_translate_map": {None: "acme"}}),
    "stored": lambda session: session.execute(text("DO $$BEGIN SET LOCAL search_path = acme; END$$")),
    "computed": lambda session: session.execute(text("SELECT set_config('search' || '_path', 'acme', true)")),
}


@pytest.mark.parametrize("selection", TENANT_SELECTIONS)
async def test_a_task_after_a_committing_dependency_has_its_upload_and_never_writes_for_another_tenant(
    cluster: coordlib.Cluster, postgres: Postgres, selection: str, caplog: pytest.LogCaptureFixture
) -> None:
    app, web = Application(cluster, postgres, "psycopg"), FastAPI()
    session = scoped_session(sessionmaker(app.engine), scopefunc=lambda: "the only request")
    with app.engine.begin() as connection:
        connection.execute(text("CREATE SCHEMA acme CREATE TABLE item (name text)"))

    def select_tenant() -> Iterator[None]:
        TENANT_SELECTIONS[selection](session)
        yield
        session.commit()
        session.remove()

    @web.post("/", dependencies=[Depends(select_tenant)])
    def place(tasks: BackgroundTasks, upload: UploadFile) -> None:
        session.add(Order(name="handler"))
        tasks.add_task(tasks.add_task, lambda: session.add(Order(name=upload.file.read().decode())))

    async with in_process(web, cluster) as client, cluster.transaction():
        (await client.post("/", files={"upload": b"task"})).raise_for_status()
    with app.engine.begin() as connection:
        names = connection.scalars(text("SELECT name FROM acme.item ORDER BY name")).all()
        connection.execute(text("DROP SCHEMA acme CASCADE"))
    is_refused = selection in ("stored", "computed")
    assert (names, postgres.rows()) == (["handler"] if is_refused else ["handler", "task"], [])
    assert ("cannot restore" in caplog.text) == is_refused
    assert not session.registry.has()


@pytest.mark.parametrize("dependency_scope", ["function", "request"])
async def test_a_task_delays_neither_the_caller_nor_a_lock_but_the_server_waits_for_it(
    cluster: coordlib.Cluster, dependency_scope: Any
) -> None:
    web, may_finish, finished = FastAPI(), asyncio.Event(), []

    async def lock() -> AsyncIterator[None]:
        async with cluster.lock("stock"):
            yield

    async def work() -> None:
        await may_finish.wait()
        finished.append(True)

    @web.post("/", dependencies=[Depends(lock, scope=dependency_scope)])
    async def handle(tasks: BackgroundTasks) -> None:
        tasks.add_task(work)

    async with over_uvicorn(web, cluster) as client:
        async with cluster.transaction() as tx:
            await client.post("/")
        async with cluster.lock("stock"):
            asyncio.get_running_loop().call_later(0.5, may_finish.set)  # while the server is stopping
    assert (tx.unfinished, finished) == ((), [True])


async def test_a_service_that_only_adds_tasks_can_be_called_twice_and_keeps_its_files(
    cluster: coordlib.Cluster,
) -> None:
    web, contents = FastAPI(), []

    def open_upload() -> Iterator[Any]:
        with io.BytesIO(b"upload") as file:
            yield file

    @web.post("/")
    async def handle(tasks: BackgroundTasks, file: Annotated[Any, Depends(open_upload)]) -> None:
        tasks.add_task(lambda: contents.append(file.read()))

    async with over_uvicorn(web, cluster) as client, cluster.transaction():
        await client.post("/")
        await client.post("/")
        assert contents == []
    assert contents == [b"upload"] * 2


async def test_a_failed_request_runs_its_independent_tasks_and_names_the_others(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    web, seen = FastAPI(), list[str]()

    @web.post("/")
    async def handle(tasks: BackgroundTasks) -> Response:
        tasks.add_task(seen.append, "receipt")
        with coordlib.independent():
            tasks.add_task(seen.append, "alert")
        return Response(status_code=403)

    async with in_process(web, cluster) as client, cluster.transaction():
        await client.post("/")
    assert seen == ["alert"]
    assert "the background task list.append is dropped" in caplog.text


async def test_a_retry_or_a_savepoint_drops_the_tasks_that_it_has_added(cluster: coordlib.Cluster) -> None:
    web, attempts, seen = FastAPI(), iter(["first", "second"]), list[str]()

    @web.post("/")
    @cluster.transactional
    def handle(tasks: BackgroundTasks) -> None:
        tasks.add_task(seen.append, attempt := next(attempts))
        with suppress(Undo), cluster.current_transaction().savepoint():
            tasks.add_task(seen.append, "undone")
            raise Undo
        if attempt == "first":
            raise coordlib.TransactionConflict("for the test")

    async with in_process(web, cluster) as client:
        await client.post("/")
    assert seen == ["second"]


async def test_a_hook_from_after_the_vote_still_waits_for_the_commit(cluster: coordlib.Cluster) -> None:
    web, seen = FastAPI(), []

    async def announce() -> AsyncIterator[None]:
        yield
        cluster.on_commit(lambda: seen.append("hook"))

    @web.post("/", dependencies=[Depends(announce)])
    async def handle() -> None:
        async with cluster.lock("stock"):
            pass

    async with in_process(web, cluster) as client, cluster.transaction():
        await client.post("/")
        assert seen == []
    assert seen == ["hook"]


async def test_it_is_logged_if_the_server_cancels_a_task_that_is_waiting_for_the_commit(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    web, seen, has_responded = FastAPI(), list[str](), asyncio.Event()

    @web.post("/")
    async def order(tasks: BackgroundTasks) -> None:
        tasks.add_task(seen.append, "sent")

    async def send(message: Any) -> None:
        if message["type"] == "http.response.start":
            call.receive(dict(message["headers"])[b"coordlib-vote"].decode())
        else:
            has_responded.set()

    async with cluster.transaction():
        call = cluster.export_transaction("POST")
        scope = {"type": "http", "asgi": {"spec_version": "2.4"}, "method": "POST", "path": "/", "query_string": b""}
        headers = [(b"coordlib-transaction", call.header.encode())]
        serving = ASGIMiddleware(web, cluster, paths=["/"])(
            {**scope, "headers": headers}, asyncio.Queue[Any]().get, send
        )
        request = asyncio.create_task(serving, context=Context())
        await has_responded.wait()
        request.cancel()
        await asyncio.wait([request])
    assert not seen
    assert "the background tasks of a request were cancelled" in caplog.text
