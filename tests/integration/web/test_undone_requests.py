"""A writing request that did not do its work prevents the commit, unless it is expected or repeated successfully."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import aiohttp
import httpx
import pytest
import requests

import coordlib
from coordlib.contrib.aiohttp import ClientMiddleware
from coordlib.contrib.httpx import AsyncTransport, Transport
from coordlib.contrib.requests import Adapter
from coordlib.contrib.web import ASGIMiddleware, WSGIMiddleware, expecting
from coordlib.errors import ServiceError, TransactionAborted
from tests.support.web_shop import ORIGIN, serving

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")


class Billing:
    """A callee that writes nothing, and gives the prepared `answers` before it starts to answer with 201."""

    def __init__(self, cluster: coordlib.Cluster) -> None:
        self.cluster = cluster
        self.answers: list[int] = []
        self.has_failed = False
        self.url = ""

    def __call__(self, environ: dict[str, Any], start_response: Any) -> list[bytes]:
        environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
        if self.has_failed:
            self.cluster.current_transaction().fail(LookupError("no card 4242"))
        status = self.answers.pop(0) if self.answers else 201
        start_response(f"{status} Whatever", [("Location", f"/v{len(self.answers)}/caf%c3%a9?a=b%20c")])
        return []

    def commits(self, answers: list[int], *steps: Callable[[], object]) -> bool:
        """Return True if a transaction that runs the `steps` can commit a write."""
        self.answers = answers
        orders = self.cluster.map("orders")
        with suppress(TransactionAborted), self.cluster.transaction():
            for step in steps:
                step()
            orders["first"] = True
        assert not self.answers
        return bool(orders.pop("first", False))


Send = Callable[..., Callable[[], object]]


@pytest.fixture
def billing(cluster: coordlib.Cluster) -> Iterator[Billing]:
    billing = Billing(cluster)
    with serving(WSGIMiddleware(billing, cluster, paths=["/"])) as billing.url:
        yield billing


@pytest.fixture(params=["httpx", "async httpx", "requests", "aiohttp"])
def send(billing: Billing, request: pytest.FixtureRequest) -> Send:
    """Return a function that builds a step, which sends a request and follows its redirects."""
    origin = billing.url

    async def send_async(method: str, url: str, body: Any) -> None:
        if request.param == "aiohttp":
            async with aiohttp.ClientSession(middlewares=[ClientMiddleware(origin)]) as session:
                await session.request(method, url, data=body)
        else:
            transport = AsyncTransport(origin, transport=httpx.AsyncHTTPTransport(verify=False))
            async with httpx.AsyncClient(transport=transport, follow_redirects=True) as client:
                await client.request(method, url, **httpx_options(body))

    def httpx_options(body: Any) -> dict[str, Any]:
        return {"files": {"file": body}} if isinstance(body, io.BytesIO) else {"content": body}

    def send_now(method: str, url: str, body: Any) -> None:
        if request.param == "httpx":
            transport = Transport(origin, transport=httpx.HTTPTransport(verify=False))
            with httpx.Client(transport=transport, follow_redirects=True) as client:
                client.request(method, url, **httpx_options(body))
        elif request.param == "requests":
            with requests.Session() as session:
                session.trust_env = False
                session.mount(origin, Adapter(origin))
                session.request(method, url, data=body)
        else:
            asyncio.run(send_async(method, url, body))

    return lambda method="POST", path="/charges", body=b"a": lambda: send_now(method, origin + path, body)


def test_a_status_of_300_or_more_prevents_the_commit_unless_it_is_expected(billing: Billing, send: Send) -> None:
    for status in (301, 302, 303, 401, 404, 422):
        assert not billing.commits([status], send())
        with expecting(status):
            assert billing.commits([status], send())
    with expecting(409):
        assert not billing.commits([402], send())
    assert billing.commits([204], send("DELETE", body=None))
    assert billing.commits([404], send("GET", body=None))


def test_only_the_same_request_makes_up_for_one_that_has_failed(billing: Billing, send: Send) -> None:
    assert billing.commits([429, 401], send(), send(), send())
    assert billing.commits([429], send("DELETE", body=None), send("DELETE", body=None))
    with expecting(409):
        assert billing.commits([429, 409], send(), send())
    for other in (send(body=b"b"), send("PUT"), send(path="/charges?id=2"), send(path="/refunds")):
        assert not billing.commits([429], send(), other)
    assert not billing.commits([429], send(body=io.BytesIO(b"a")), send(body=io.BytesIO(b"b")))
    assert not billing.commits([201, 429], send(), send())


def test_a_redirect_that_repeats_the_request_is_judged_by_its_last_answer(billing: Billing, send: Send) -> None:
    assert billing.commits([307, 308], send())
    assert billing.commits([307], send(body=io.BytesIO(b"a")))
    assert not billing.commits([307, 402], send())
    assert billing.commits([308, 429], send(), send())


def test_a_failed_handler_counts_despite_its_status(billing: Billing, send: Send) -> None:
    billing.has_failed = True
    with expecting(201):
        assert not billing.commits([], send())
    with expecting(ServiceError):
        assert billing.commits([], send())
        assert not billing.commits([404], send())
    assert billing.commits([], send("GET", body=None))


def test_the_error_shows_the_line_to_write_but_no_private_data(billing: Billing, send: Send) -> None:
    billing.has_failed = True
    for status, text in {402: "status 402.*expecting.402.", 200: "LookupError.*expecting.coordlib.ServiceErr"}.items():
        billing.answers = [status]
        with (
            pytest.raises(TransactionAborted, match=f"POST /charges at .*{text}") as caught,
            billing.cluster.transaction() as tx,
        ):
            send(path="/charges?card=4242")()
            tx.on_commit(print)
        assert "card" not in str(caught.value)


@pytest.mark.parametrize("server", ["wsgi", "asgi"])
def test_a_service_in_the_middle_cannot_hide_a_status(billing: Billing, server: str) -> None:
    cluster = billing.cluster
    client = httpx.Client(transport=Transport(billing.url))

    def wsgi_app(environ: Any, start_response: Any) -> list[bytes]:
        client.post(billing.url)
        start_response("200 OK", [])
        return []

    async def asgi_app(scope: Any, receive: Any, send: Any) -> None:
        await asyncio.to_thread(client.post, billing.url)
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body"})

    def call_middle() -> None:
        if server == "wsgi":
            wsgi = httpx.WSGITransport(WSGIMiddleware(wsgi_app, cluster, paths=["/"]))
            httpx.Client(transport=Transport(ORIGIN, transport=wsgi)).post(ORIGIN).raise_for_status()
        else:
            asgi = httpx.ASGITransport(ASGIMiddleware(asgi_app, cluster, paths=["/"]))
            caller = httpx.AsyncClient(transport=AsyncTransport(ORIGIN, transport=asgi))
            asyncio.run(caller.post(ORIGIN)).raise_for_status()

    with client:
        assert billing.commits([201], call_middle)
        assert not billing.commits([404], call_middle)
        billing.answers = [404]
        with cluster.transaction():  # there is nothing to commit, so there is no error
            call_middle()
