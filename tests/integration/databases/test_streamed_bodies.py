"""The code of a joined request that runs after its vote can read but not write, under WSGI, ASGI and Django alike."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any

import httpx
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import connection
from django.http import StreamingHttpResponse
from django.test import RequestFactory, override_settings
from fastapi import Depends, FastAPI
from fastapi.responses import StreamingResponse
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import coordlib
from coordlib.api.on_commit.deferral import defer, is_deferring
from coordlib.contrib.django import TransactionMiddleware
from coordlib.contrib.httpx import AsyncTransport, Transport
from coordlib.contrib.web import HEADER, VOTE_HEADER, ASGIMiddleware, WSGIMiddleware
from coordlib.databases import AsyncSQLAlchemy
from coordlib.errors import UsageError
from tests.support.databases import Postgres
from tests.support.engines import Application, save
from tests.support.programs import until
from tests.support.web_shop import ORIGIN, Undo

pytestmark = [
    pytest.mark.usefixtures("long_commit_timeouts"),
    pytest.mark.parametrize("database", ["postgresql"], indirect=True),
]

Handler = Callable[[], Iterator[bytes]]
Serve = Callable[[Handler], Callable[[], bytes]]
"""A function that sends a request to a handler, and returns a function that reads the body of the response."""


def over_wsgi(cluster: coordlib.Cluster, handler: Handler) -> Callable[[], bytes]:
    def app(environ: object, start_response: Any) -> Iterator[bytes]:
        start_response("200 OK", [])
        return handler()

    inner = httpx.WSGITransport(WSGIMiddleware(app, cluster, paths=["/"]))
    client = httpx.Client(transport=Transport(ORIGIN, transport=inner))
    return client.send(client.build_request("POST", ORIGIN), stream=True).read


async def post(app: Any) -> httpx.Response:
    async with httpx.AsyncClient(transport=AsyncTransport(ORIGIN, transport=httpx.ASGITransport(app))) as client:
        return await client.post(ORIGIN)


def over_asgi(cluster: coordlib.Cluster, handler: Handler) -> Callable[[], bytes]:
    web = FastAPI()
    web.post("/")(lambda: StreamingResponse(handler()))
    return asyncio.run(post(ASGIMiddleware(web, cluster, paths=["/"]))).read


def over_django(cluster: coordlib.Cluster, handler: Handler, *, is_async: bool = False) -> Callable[[], bytes]:
    async def asynchronous(chunks: Iterator[bytes]) -> AsyncIterator[bytes]:
        yield await sync_to_async(b"".join)(chunks)

    async def read_asynchronously() -> bytes:
        return b"".join([chunk async for chunk in response])

    with override_settings(COORDLIB_HANDLE=cluster, COORDLIB_PATHS=["/"], COORDLIB_DATABASES={}):
        middleware = TransactionMiddleware(
            lambda _: StreamingHttpResponse(asynchronous(handler()) if is_async else handler())
        )
    with cluster.export_transaction("POST") as call:
        response = middleware(RequestFactory().post("/", headers={HEADER: call.header}))
        call.receive(response[VOTE_HEADER])
    return async_to_sync(read_asynchronously) if is_async else response.getvalue


SERVERS = {
    "wsgi": over_wsgi,
    "asgi": over_asgi,
    "django": over_django,
    "async django": partial(over_django, is_async=True),
}


@pytest.fixture(params=SERVERS)
def serve(cluster: coordlib.Cluster, database: object, request: pytest.FixtureRequest) -> Serve:
    return partial(SERVERS[request.param], cluster)


@pytest.fixture
def shop(cluster: coordlib.Cluster, postgres: Postgres, database: object) -> Application:
    return Application(cluster, postgres, "psycopg")


def add(shop: Application, name: str) -> None:
    with Session(shop.engine) as session:
        save(session, name)


def streaming(shop: Application, *steps: Callable[[], object]) -> Handler:
    """Return a handler that adds the row "order". Its body has "+" for each step that succeeds, and else "-"."""

    def body() -> Iterator[bytes]:
        yield b""
        for step in steps:
            try:
                step()
            except UsageError as error:
                assert "after the response had started" in str(error)
                yield b"-"
            else:
                yield b"+"

    def handler() -> Iterator[bytes]:
        add(shop, "order")
        return body()

    return handler


@pytest.mark.parametrize("has_committed", [False, True])
def test_a_body_can_read_but_not_write(shop: Application, serve: Serve, has_committed: bool) -> None:
    cluster = shop.cluster

    def query() -> None:
        with Session(shop.engine) as session:
            session.execute(text("SELECT name, pg_sleep(0) FROM item"))

    def read_in_transaction() -> None:
        with cluster.transaction(read_only=True):
            cluster.map("m").get("k")

    def request(method: str) -> None:
        inner = httpx.MockTransport(lambda _: httpx.Response(200))
        httpx.Client(transport=Transport(ORIGIN, transport=inner)).request(method, ORIGIN)

    def in_pool(step: Callable[[], object]) -> None:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(step).result()

    reads = [query, partial(cluster.map("m").get, "k"), read_in_transaction, partial(request, "GET")]
    writes = [partial(add, shop, "late"), partial(cluster.map("m").put, "k", 1), cluster.transactional(query)]
    writes += [partial(request, "POST"), partial(in_pool, writes[0])]
    with cluster.transaction():
        read = serve(streaming(shop, *reads, partial(in_pool, query), *writes))
        body = b"" if has_committed else read()
    assert (body or read()) == b"+++++-----"
    assert (shop.db.rows(), dict(cluster.map("m"))) == (["order"], {})


@pytest.mark.parametrize("ending", ["abort", "commit", "commit first"])
def test_the_hooks_and_messages_of_a_body_follow_the_outcome_and_can_write(
    shop: Application, serve: Serve, ending: str
) -> None:
    def send_task() -> None:
        publish = partial(add, shop, "task")
        defer("task", publish) if is_deferring() else publish()

    with suppress(Undo), shop.cluster.transaction():
        read = serve(streaming(shop, send_task, partial(shop.cluster.on_commit, partial(add, shop, "hook"))))
        if ending != "commit first":
            assert (read(), shop.db.rows()) == (b"++", [])
        if ending == "abort":
            raise Undo
    if ending == "commit first":
        assert read() == b"++"
    until(lambda: shop.db.rows() == ([] if ending == "abort" else ["hook", "order", "task"]))


@pytest.mark.parametrize("serve", ["wsgi", "django"], indirect=True)
def test_an_independent_block_can_span_several_chunks(shop: Application, serve: Serve) -> None:
    def body() -> Iterator[bytes]:
        yield b"a"
        with coordlib.independent():
            yield b"b"
            add(shop, "audit")
        with pytest.raises(UsageError):
            add(shop, "late")

    with suppress(Undo), shop.cluster.transaction():
        assert serve(body)() == b"ab"
        raise Undo
    assert shop.db.rows() == ["audit"]


@pytest.mark.parametrize("serve", ["django", "async django"], indirect=True)
def test_a_body_cannot_write_through_djangos_orm(shop: Application, serve: Serve, register: Any) -> None:
    def execute(sql: str) -> None:
        with connection.cursor() as cursor:
            cursor.execute(sql)

    register()
    steps = [partial(execute, "SELECT name FROM django_row"), partial(execute, "INSERT INTO django_row VALUES ('a')")]
    with shop.cluster.transaction():
        assert serve(streaming(shop, *steps))() == b"+-"


def test_a_wsgi_response_cannot_write_when_it_is_closed(shop: Application) -> None:
    class Body(list[bytes]):
        def close(self) -> None:
            add(shop, "late")

    with pytest.raises(UsageError, match="after the response"), shop.cluster.transaction():
        over_wsgi(shop.cluster, lambda: Body([b"done"]))()
    assert shop.db.rows() == []


def test_a_dependency_cannot_write_after_the_vote_but_an_outer_middleware_can(shop: Application) -> None:
    web = FastAPI()

    def audited() -> Iterator[None]:
        yield
        with pytest.raises(UsageError, match="after the response"):
            add(shop, "dependency")

    web.post("/", dependencies=[Depends(audited)])(lambda: None)

    async def outer(scope: Any, receive: Any, send: Any) -> None:
        async def send_and_log(message: Any) -> None:
            add(shop, message["type"])
            await send(message)

        await ASGIMiddleware(web, shop.cluster, paths=["/"])(scope, receive, send_and_log)
        add(shop, "outer")

    async def accept(*arguments: Any) -> None:
        await asyncio.create_task(outer(*arguments), context=Context())

    with suppress(Undo), shop.cluster.transaction():
        asyncio.run(post(accept))
        raise Undo
    assert shop.db.rows() == ["http.response.body", "http.response.start", "outer"]


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_a_body_can_stream_the_rows_of_an_asynchronous_session(shop: Application, driver: str) -> None:
    add(shop, "a")
    web = FastAPI()
    engine = create_async_engine(shop.url.replace("psycopg", driver))

    async def body() -> AsyncIterator[str]:
        async with AsyncSession(engine) as session:
            async for name in await session.stream_scalars(text("SELECT name FROM item WHERE pg_sleep(0) IS NOT NULL")):
                yield name
            with pytest.raises(UsageError, match="after the response"):
                await session.execute(text("DELETE FROM item"))

    web.post("/")(lambda: StreamingResponse(body()))

    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            shop.db.stack.callback(cluster.resource(AsyncSQLAlchemy("stock", engine, is_durable=False)).close)
            async with cluster.transaction():
                assert (await post(ASGIMiddleware(web, cluster, paths=["/"]))).text == "a"
        await engine.dispose()

    asyncio.run(main())
