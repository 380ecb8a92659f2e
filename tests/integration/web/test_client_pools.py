"""Tests that an abort names a wait for the HTTP client's pool, instead of blaming the callee."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import aiohttp
import httpx
import httpx2
import pytest
import requests
import urllib3

import coordlib
from coordlib.contrib.aiohttp import ClientMiddleware
from coordlib.contrib.httpx import AsyncTransport, Transport
from coordlib.contrib.requests import Adapter
from coordlib.contrib.web import WSGIMiddleware
from coordlib.errors import TransactionAborted
from tests.support.web_shop import LONG, serving

POOL = "waiting for a free or new connection from the HTTP client's pool took"
TIMEOUT_SECONDS = 2

Action = Callable[..., Awaitable[Any]]


@pytest.fixture
def url(cluster: coordlib.Cluster) -> Iterator[str]:
    def app(environ: Any, start_response: Any) -> list[bytes]:
        start_response("200 OK", [])
        # aiohttp would read a small body ahead, and release its connection.
        return [bytes(4_000_000 if environ["REQUEST_METHOD"] == "GET" else 0)]

    with serving(WSGIMiddleware(app, cluster, paths=["/"])) as url:
        yield url


@asynccontextmanager
async def busy_client(library: str, url: str) -> AsyncIterator[tuple[Action, Action]]:
    """Occupy a client's only connection. Yield the client's `post`, and a function that frees the connection."""
    client: Any
    response: Any
    if library == "aiohttp":
        client = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=1), middlewares=[ClientMiddleware(url)])
        async with client, client.get(url) as response:
            yield client.post, response.read
    elif library == "httpx":
        transport = httpx.AsyncHTTPTransport(verify=False, limits=httpx.Limits(max_connections=1))
        client = httpx.AsyncClient(transport=AsyncTransport(url, transport=transport))
        async with client, client.stream("GET", url) as response:
            yield client.post, response.aread
    else:
        if library == "requests":
            client = requests.Session()
            client.mount(url, Adapter(url, pool_maxsize=1, pool_block=True))
            download = client.get(url, stream=True)
        else:
            blocking = httpx2.HTTPTransport(verify=False, limits=httpx2.Limits(max_connections=1))
            client = httpx2.Client(transport=Transport(url, transport=blocking))
            download = client.stream("GET", url)
        with client, download as response:
            yield partial(asyncio.to_thread, client.post), partial(asyncio.to_thread, response.close)


def run_with_busy_client(
    cluster: coordlib.Cluster, library: str, url: str, timeout: float, work: Callable[[Action, Action], Any]
) -> None:
    """Run `work` in a transaction, and pass it the functions that `busy_client` yields."""
    client = busy_client(library, url)
    with asyncio.Runner() as runner:
        run = runner.get_loop().run_until_complete  # unlike `runner.run`, this uses the current context
        post, free = run(client.__aenter__())
        try:
            with cluster.transaction(timeout=timeout):
                run(work(post, free))
        finally:
            run(client.__aexit__(None, None, None))


@pytest.mark.parametrize("library", ["httpx", "httpx2", "aiohttp"])
def test_the_commit_names_the_pool_after_the_clients_own_timeout(
    cluster: coordlib.Cluster, url: str, library: str
) -> None:
    async def work(post: Action, free: Action) -> None:
        with suppress(TimeoutError, httpx.PoolTimeout, httpx2.PoolTimeout):
            await post(url, timeout=aiohttp.ClientTimeout(connect=0.01) if library == "aiohttp" else 0.01)

    with pytest.raises(TransactionAborted, match=f"{POOL} .* was not sent"):
        run_with_busy_client(cluster, library, url, LONG, work)


@pytest.mark.slow
@pytest.mark.parametrize("library", ["httpx", "aiohttp"])
def test_a_timeout_names_a_pool_that_supplied_no_connection(cluster: coordlib.Cluster, url: str, library: str) -> None:
    with pytest.raises(TransactionAborted, match=rf"{POOL} .* was not sent.*\(deadline\)"):
        run_with_busy_client(cluster, library, url, TIMEOUT_SECONDS, lambda post, free: post(url))


@pytest.mark.slow
@pytest.mark.parametrize("library", ["httpx", "httpx2", "aiohttp", "requests"])
def test_a_timeout_names_a_pool_that_supplied_a_connection_too_late(
    cluster: coordlib.Cluster, url: str, library: str
) -> None:
    async def work(post: Action, free: Action) -> None:
        request = asyncio.ensure_future(post(url))
        await asyncio.wait([request], timeout=TIMEOUT_SECONDS)  # the transaction runs out of time
        await free()
        await request

    with pytest.raises(TransactionAborted, match=rf"{POOL} .*\(deadline\)"):
        run_with_busy_client(cluster, library, url, TIMEOUT_SECONDS, work)


@pytest.mark.parametrize("library", ["httpx", "httpx2"])
def test_the_applications_own_trace_still_gets_its_events(cluster: coordlib.Cluster, url: str, library: str) -> None:
    events: list[str] = []

    def trace(event: str, details: object) -> None:
        events.append(event)

    async def atrace(event: str, details: object) -> None:
        events.append(event)

    async def work(post: Action, free: Action) -> None:
        await free()
        await post(url, extensions={"trace": atrace if library == "httpx" else trace})

    run_with_busy_client(cluster, library, url, LONG, work)
    assert {"connection.connect_tcp.started", "http11.receive_response_body.complete"} <= set(events)


@pytest.mark.parametrize("timeout", [(None, 0.01), urllib3.Timeout(read=0.01)], ids=["pair", "object"])
def test_a_blocking_pool_keeps_the_timeout_and_is_not_blamed_for_a_silent_callee(
    cluster: coordlib.Cluster, timeout: Any
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, requests.Session() as session:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        session.mount(url, Adapter(url, pool_block=True, max_retries=1))
        with (
            pytest.raises(TransactionAborted, match="has not answered"),
            cluster.transaction(timeout=LONG),
            pytest.raises(requests.ConnectionError, match=r"read timeout=0\.01"),
        ):
            session.get(url, timeout=timeout)
