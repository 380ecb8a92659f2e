"""Tests of `vote_headers`, with which a test stubs the response of a callee."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
import requests

import coordlib
from coordlib.contrib.httpx import AsyncTransport, Transport
from coordlib.contrib.requests import Adapter
from coordlib.contrib.web import HEADER, expecting
from coordlib.contrib.web.headers import ENVIRON_KEY
from coordlib.errors import TransactionAborted, TransactionRefused, VoteMissing
from coordlib.testing import vote_headers
from tests.support.web_shop import ORIGIN, serving

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")


def stub(cluster: coordlib.Cluster | coordlib.AsyncCluster) -> httpx.MockTransport:
    """Return a transport that answers a request for `/STATUS` with that status."""

    def respond(request: httpx.Request) -> httpx.Response:
        status = int(request.url.path[1:])
        return httpx.Response(status, headers=vote_headers(cluster, request, status))

    return httpx.MockTransport(respond)


@pytest.fixture
def client(cluster: coordlib.Cluster) -> httpx.Client:
    return httpx.Client(base_url=ORIGIN, transport=Transport(ORIGIN, transport=stub(cluster)))


def test_a_stub_that_succeeds_counts_as_having_written(cluster: coordlib.Cluster, client: httpx.Client) -> None:
    with cluster.transaction() as tx:
        client.get("/200")
        client.post("/201")
        cluster.map("orders")["first"] = 1
    assert (list(cluster.map("orders")), tx.unfinished) == (["first"], ())
    with pytest.raises(TransactionRefused, match="was not sent"), cluster.transaction():
        client.post("/201")
        client.post("/201")


def test_a_stub_that_fails_has_the_effect_of_a_real_failure(cluster: coordlib.Cluster, client: httpx.Client) -> None:
    for status, advice in {302: r"expecting\(302\)", 402: r"expecting\(402\)", 503: "retry the whole"}.items():
        with pytest.raises(TransactionAborted, match=advice), cluster.transaction():
            client.post(f"/{status}")
            cluster.map("orders")[status] = 1
    with cluster.transaction(), expecting(409):
        client.get("/503")
        client.post("/409")
        cluster.map("orders")[409] = 1
    assert list(cluster.map("orders")) == [409]


def test_a_stub_has_no_vote_outside_a_transaction(client: httpx.Client) -> None:
    assert not client.post("/201").headers


def test_a_stub_works_in_the_event_loop_of_an_async_cluster() -> None:
    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            client = httpx.AsyncClient(transport=AsyncTransport(ORIGIN, transport=stub(cluster)))
            async with cluster.transaction() as tx:
                await client.post(f"{ORIGIN}/201")
                await cluster.counter("orders").add(1)
            assert (await cluster.counter("orders").value(), tx.unfinished) == (1, ())

    asyncio.run(main())


def test_a_stub_can_be_a_real_server(cluster: coordlib.Cluster) -> None:
    def app(environ: dict[str, Any], start_response: Any) -> list[bytes]:
        request = SimpleNamespace(method=environ["REQUEST_METHOD"], headers={HEADER: environ[ENVIRON_KEY]})
        start_response("200 OK", list(vote_headers(cluster, request).items()))
        return []

    with serving(app) as url, requests.Session() as session, cluster.transaction():
        session.trust_env = False
        session.mount(url, Adapter(url))
        session.post(url)
        cluster.map("orders")["first"] = 1
    assert "first" in cluster.map("orders")


def test_the_error_for_a_stub_without_a_vote_names_the_remedy(cluster: coordlib.Cluster) -> None:
    transport = Transport(ORIGIN, transport=httpx.MockTransport(lambda request: httpx.Response(200)))
    with pytest.raises(VoteMissing, match=r"coordlib\.testing\.vote_headers"), cluster.transaction():
        httpx.Client(transport=transport).post(ORIGIN)
