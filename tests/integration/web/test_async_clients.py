"""Tests that the asynchronous clients of httpx and aiohttp behave alike, over real sockets."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import aiohttp
import httpx
import psycopg
import pytest

import coordlib
from coordlib.contrib.aiohttp import ClientMiddleware
from coordlib.contrib.httpx import AsyncTransport
from coordlib.contrib.web import HEADER, VOTE_HEADER, expecting, independent_calls
from coordlib.contrib.web.caller import Origins
from coordlib.errors import TransactionAborted, UsageError, VoteMissing
from coordlib.testing.ports import free_port
from tests.support.databases import Postgres
from tests.support.web_shop import ORIGIN, Shop, Undo, serving

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")

BOTH = pytest.mark.parametrize("library", ["httpx", "aiohttp"])
ERROR_STATUS = (httpx.HTTPStatusError, aiohttp.ClientResponseError)


@pytest.fixture
def shop(cluster: coordlib.Cluster, postgres: Postgres) -> Shop:
    return Shop(cluster, postgres)


@pytest.fixture
def url(shop: Shop) -> Iterator[str]:
    with serving(shop.app) as url:
        yield url


async def apost(library: str, origin: str, path: str = "/", **options: Any) -> str:
    """Send a request with a client that lists `origin` and follows redirects. Raise an error for an error status."""
    if library == "aiohttp":
        async with aiohttp.ClientSession(middlewares=[ClientMiddleware(origin)], raise_for_status=True) as session:
            return await (await session.post(origin + path, **options)).text()
    transport = AsyncTransport(origin, transport=httpx.AsyncHTTPTransport(verify=False))
    async with httpx.AsyncClient(transport=transport, follow_redirects=True, timeout=None) as client:
        return (await client.post(origin + path, **options)).raise_for_status().text


def post(library: str, origin: str, path: str = "/", **options: Any) -> str:
    return asyncio.run(apost(library, origin, path, **options))


class ManualServer:
    """An HTTP server whose requests the test answers by hand, or not at all."""

    def __init__(self) -> None:
        self._connections: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[str]:
        async with await asyncio.start_server(lambda *pair: self._connections.put_nowait(pair), "127.0.0.1") as server:
            yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"

    @asynccontextmanager
    async def next_request(self) -> AsyncIterator[tuple[str, asyncio.StreamWriter]]:
        """Yield the transaction header and the connection of the next request, and close the connection afterwards."""
        reader, writer = await self._connections.get()
        try:
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            yield head.partition(f"{HEADER}: ")[2].split()[0], writer
        finally:
            writer.close()


def response_head(cluster: coordlib.Cluster, header: str, method: str, body_bytes: int) -> bytes:
    with cluster.join_transaction(header, method) as tx:
        pass
    return f"HTTP/1.1 200 OK\r\n{VOTE_HEADER}: {tx.vote}\r\nContent-Length: {body_bytes}\r\n\r\n".encode()


@BOTH
def test_requests_follow_the_transaction_unless_they_are_unlisted_or_exempt(shop: Shop, url: str, library: str) -> None:
    with serving(shop.app) as other, pytest.raises(Undo), shop.transaction():
        with coordlib.independent():
            post(library, url, "/exempt/200", headers={HEADER: "copied"})
        post(library, url, f"/undone/303?{other}/payment/200")
        raise Undo
    with shop.transaction(), independent_calls(), expecting(303):
        assert post(library, url, f"/nothing/303?{url}/redirected/200") == "done"
        post(library, url, "/café/200")
        assert shop.names() == ["exempt", "payment"]
    assert shop.names() == ["café", "exempt", "payment", "redirected"]


@BOTH
def test_a_redirect_after_a_yes_vote_is_not_followed(shop: Shop, url: str, library: str) -> None:
    with pytest.raises(UsageError, match="was not sent"), shop.transaction():
        post(library, url, f"/stock/303?{url}/nothing/200")
    assert (len(shop.requests), shop.names()) == (1, [])


@BOTH
def test_a_retry_after_a_client_error_commits_only_if_nothing_was_written(shop: Shop, url: str, library: str) -> None:
    with shop.transaction():
        with pytest.raises(ERROR_STATUS) as caught, expecting(429):
            post(library, url, "/nothing/429")
        post(library, url, "/stock/200")
    assert HEADER not in repr(caught.value)
    with pytest.raises(TransactionAborted, match="status 429"), shop.transaction():
        with pytest.raises(ERROR_STATUS):
            post(library, url, "/undone/429")
        post(library, url, "/undone/200")
    assert shop.names() == ["stock"]


@BOTH
def test_a_retry_of_a_post_after_a_server_error_does_not_commit(shop: Shop, url: str, library: str) -> None:
    with pytest.raises(TransactionAborted, match=r"status 503.*retry the whole transaction"), shop.transaction():
        with pytest.raises(ERROR_STATUS):
            post(library, url, "/nothing/503")
        post(library, url, "/undone/200")
    assert shop.names() == []


@BOTH
def test_a_conflict_is_raised_instead_of_its_error_status(shop: Shop, url: str, library: str) -> None:
    def conflict_once(tx: object) -> None:
        shop.also = lambda tx: None
        raise psycopg.errors.SerializationFailure

    shop.also = conflict_once
    shop.cluster.transactional(post)(library, url, "/stock/200")
    assert (shop.names(), len(shop.requests)) == (["stock"], 2)


@BOTH
def test_a_callee_without_the_middleware_is_reported(shop: Shop, library: str) -> None:
    with serving(shop.plain_app) as url, pytest.raises(VoteMissing, match="lacks"), shop.transaction():
        post(library, url, "/nothing/200")


@BOTH
def test_a_refused_connection_aborts_even_if_its_error_is_caught(cluster: coordlib.Cluster, library: str) -> None:
    with (
        pytest.raises(TransactionAborted, match="has not answered"),
        cluster.transaction(),
        pytest.raises((httpx.ConnectError, aiohttp.ClientConnectorError)),
    ):
        post(library, f"http://127.0.0.1:{free_port()}")


@BOTH
def test_a_cancelled_request_aborts(cluster: coordlib.Cluster, library: str) -> None:
    async def main() -> None:
        server = ManualServer()
        async with server.listening() as url:
            request = asyncio.create_task(apost(library, url))
            async with server.next_request():
                request.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await request

    with pytest.raises(TransactionAborted, match="has not answered"), cluster.transaction():
        asyncio.run(main())


@BOTH
@pytest.mark.parametrize("missing", ["response", "body"])
@pytest.mark.slow
def test_the_timeout_of_the_transaction_ends_a_wait(cluster: coordlib.Cluster, library: str, missing: str) -> None:
    async def main() -> None:
        server = ManualServer()
        async with server.listening() as url:
            request = asyncio.create_task(apost(library, url))
            async with server.next_request() as (header, connection):
                if missing == "body":
                    connection.write(await asyncio.to_thread(response_head, cluster, header, "POST", 1))
                with pytest.raises((httpx.ReadTimeout, TimeoutError) if missing == "body" else TransactionAborted):
                    await request

    with pytest.raises(TransactionAborted, match=r"^(?!.*pool).*with a timeout of 2 s"), cluster.transaction(timeout=2):
        asyncio.run(main())


# --- aiohttp only -----------------------------------------------------------------------------------------


def test_an_automatic_retry_does_not_hide_a_lost_response(cluster: coordlib.Cluster) -> None:
    async def main() -> None:
        server = ManualServer()
        async with server.listening() as url, aiohttp.ClientSession(middlewares=[ClientMiddleware(url)]) as session:
            request = asyncio.ensure_future(session.put(url))
            async with server.next_request():
                pass
            async with server.next_request() as (header, connection):
                connection.write(await asyncio.to_thread(response_head, cluster, header, "PUT", 0))
                assert (await request).ok

    with pytest.raises(TransactionAborted, match="has not answered"), cluster.transaction():
        asyncio.run(main())


def test_a_retry_that_writes_is_not_mistaken_for_a_parallel_call(shop: Shop, url: str) -> None:
    with pytest.raises(TransactionAborted, match="has not answered"), shop.transaction():
        lost = Origins(url).export("POST", url)
        assert lost is not None
        with suppress(ConnectionResetError), lost:
            raise ConnectionResetError
        post("aiohttp", url, "/stock/200")


async def retry(request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Send the request to a rate-limited endpoint first, and then to its real one."""
    url, request.url = request.url, request.url.with_path("/nothing/429")
    (await handler(request)).close()
    request.url = url
    return await handler(request)


@pytest.mark.parametrize("kind", ["none", "retry", "retry last", "other origin", "same origin"])
def test_a_request_with_its_own_middlewares_still_takes_part(shop: Shop, url: str, kind: str) -> None:
    middlewares = {
        "none": [],
        "retry": [retry],
        "retry last": [ClientMiddleware(url), retry],
        "other origin": [ClientMiddleware(ORIGIN)],
        "same origin": [ClientMiddleware(url), ClientMiddleware(ORIGIN)],
    }
    with shop.transaction(), expecting(429):
        post("aiohttp", url, "/stock/200", middlewares=middlewares[kind])
        assert shop.names() == []
    assert (shop.names(), len(shop.requests)) == (["stock"], 2 if "retry" in kind else 1)
