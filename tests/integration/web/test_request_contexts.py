"""Check that a request never inherits the transaction of an earlier one."""

from __future__ import annotations

import asyncio
import contextvars
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import uvicorn

import coordlib
from coordlib.contrib.web import ASGIMiddleware, WSGIMiddleware
from tests.support.web_shop import LONG


@asynccontextmanager
async def connection_to(app: Any) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    server = uvicorn.Server(uvicorn.Config(app, lifespan="off", log_config=None, ws="none"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        serving = asyncio.create_task(server.serve([listener]))
        try:
            reader, writer = await asyncio.open_connection(*listener.getsockname())
            with closing(writer):
                yield reader, writer
        finally:
            server.should_exit = True
            await serving


@pytest.mark.parametrize("is_pipelined", [False, True])
def test_the_next_request_on_a_connection_stays_out_of_a_transaction_that_is_still_open(
    cluster: coordlib.Cluster, is_pipelined: bool
) -> None:
    has_arrived, seen = asyncio.Event(), []

    async def respond(receive: Any, send: Any) -> None:
        while (await receive())["more_body"]:
            pass
        await send({"type": "http.response.start", "status": 204})
        await send({"type": "http.response.body"})

    async def app(scope: Any, receive: Any, send: Any) -> None:
        if scope["method"] == "POST":
            async with cluster.transaction():
                await respond(receive, send)
                await has_arrived.wait()
        else:
            seen.append(cluster.in_transaction())
            has_arrived.set()
            await respond(receive, send)

    async def main() -> None:
        body = b"" if is_pipelined else bytes(1_000_000)  # enough to make the server pause and resume reading
        async with connection_to(app) as (reader, writer):
            writer.write(b"POST / HTTP/1.1\r\nHost: shop\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
            if not is_pipelined:
                await reader.readuntil(b"\r\n\r\n")
            writer.write(b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n")
            await asyncio.wait_for(has_arrived.wait(), LONG)

    asyncio.run(main())
    assert seen == [False]


@pytest.mark.parametrize("protocol", ["asgi", "wsgi"])
def test_the_middleware_keeps_an_enclosing_transaction_but_not_a_finished_one(
    cluster: coordlib.Cluster, protocol: str
) -> None:
    visits = cluster.counter("visits")

    def app(*_: Any) -> list[bytes]:
        visits.add(1)
        return []

    async def async_app(*_: Any) -> None:
        app()

    def request() -> None:
        if protocol == "wsgi":
            WSGIMiddleware(app, cluster, paths=["/"])({}, Mock())
        else:
            asyncio.run(
                ASGIMiddleware(async_app, cluster, paths=["/"])({"type": "http", "headers": []}, Mock(), Mock())
            )

    with pytest.raises(coordlib.TransactionAborted), cluster.transaction() as tx:
        request()
        leaked = contextvars.copy_context()
        tx.doom("undo the visit")
    leaked.run(request)
    assert visits.add(0) == 1


def test_the_messages_of_a_plain_request_do_not_wait_for_a_joined_one_whose_context_it_has_inherited(
    cluster: coordlib.Cluster,
) -> None:
    leaked, sent = list[contextvars.Context](), list[str]()

    async def app(scope: Any, receive: Any, send: Any) -> None:
        if scope["headers"]:
            await send({"type": "http.response.start", "status": 204})
            leaked.append(contextvars.copy_context())
        else:
            cluster.on_commit(lambda: sent.append("receipt"))

    def request(*headers: tuple[bytes, bytes]) -> None:
        scope = {"type": "http", "method": "POST", "path": "/", "query_string": b"", "headers": headers}
        asyncio.run(ASGIMiddleware(app, cluster, paths=["/"])(scope, AsyncMock(), AsyncMock()))

    with pytest.raises(coordlib.TransactionAborted), cluster.transaction():
        call = cluster.export_transaction("POST")
        contextvars.Context().run(request, (b"coordlib-transaction", call.header.encode()))
    leaked[0].run(request)
    assert sent == ["receipt"]
