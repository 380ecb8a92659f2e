"""Tests of transactions that make several HTTP calls, or that call a service through a gateway."""

from __future__ import annotations

import asyncio
import inspect
import os
import re
import shutil
import socket
import ssl
import subprocess
import textwrap
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager
from contextvars import Context
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import aiohttp
import httpx
import httpx2
import pytest
import requests
import trustme

import coordlib
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.contrib.aiohttp import ClientMiddleware
from coordlib.contrib.httpx import AsyncTransport, Transport
from coordlib.contrib.requests import Adapter
from coordlib.contrib.web import HEADER, VOTE_HEADER, WSGIMiddleware, independent_calls
from coordlib.contrib.web.caller import Origins
from coordlib.errors import TransactionAborted, UsageError, VoteMissing
from coordlib.testing.ports import free_port
from coordlib.txn.gtid import cluster_tag
from tests.support.clusters import ThreeMembers
from tests.support.databases import INSERT, Postgres
from tests.support.platforms import install_command
from tests.support.programs import until
from tests.support.resources import Store, resolve_gen
from tests.support.services import call
from tests.support.web_shop import LONG, ORIGIN, Network, Shop, Undo, serving

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")


@pytest.fixture
def shop(cluster: coordlib.Cluster, postgres: Postgres) -> Shop:
    return Shop(cluster, postgres)


# --- several calls ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("library", [httpx, httpx2, requests], ids=lambda module: module.__name__)
def test_a_call_after_a_yes_vote_is_not_sent_and_aborts_even_if_its_error_is_caught(shop: Shop, library: Any) -> None:
    with serving(shop.app) as url:
        if library is requests:
            client = library.Session()
            client.trust_env = False
            client.mount(url, Adapter(url))
        else:
            client = library.Client(transport=Transport(url))
        with client, pytest.raises(TransactionAborted, match="cannot see"), shop.transaction():
            client.get(f"{url}/nothing/200")
            client.post(f"{url}/stock/200")
            with pytest.raises(UsageError, match=r"one endpoint.*\.service.*independent\(\).*independent_calls"):
                client.get(f"{url}/nothing/200")
    assert (len(shop.requests), shop.names()) == (2, [])


def test_independent_calls_commit_and_abort_together(shop: Shop) -> None:
    async def post(url: str, *names: str) -> None:
        async with httpx2.AsyncClient(base_url=url, transport=AsyncTransport(url), timeout=LONG) as client:
            with independent_calls():
                await asyncio.gather(*(client.post(f"/{name}/200") for name in names))

    with serving(shop.app) as url:
        with shop.transaction():
            asyncio.run(post(url, "a", "b"))
        with pytest.raises(Undo), shop.transaction():
            asyncio.run(post(url, "c", "d"))
            raise Undo
    assert shop.names() == ["a", "b"]


def test_independent_calls_covers_only_the_calls_in_its_own_block(shop: Shop) -> None:
    with pytest.raises(UsageError, match="was not sent"), shop.transaction():
        for name in "ab":
            with independent_calls():
                shop.client().post(f"/{name}/200")
    assert shop.names() == []


def test_a_request_outside_the_transaction_commits_at_once_and_allows_a_later_call(shop: Shop) -> None:
    with (
        serving(shop.app) as url,
        httpx.Client(base_url=url, transport=Transport(url), timeout=LONG) as client,
        pytest.raises(Undo),
        shop.transaction(),
    ):
        with coordlib.independent():
            client.get("/last-used/200")
            with pytest.raises(Undo), shop.cluster.transaction(propagation="requires_new"):
                client.post("/inner/200")
                raise Undo
        client.post("/stock/200").raise_for_status()
        raise Undo
    assert shop.names() == ["last-used"]


def test_each_listed_prefix_of_a_gateway_is_a_separate_service(cluster: coordlib.Cluster) -> None:
    def app(environ: Any, start_response: Any) -> list[bytes]:
        with cluster.lock(environ["PATH_INFO"]):  # like a write, a lock rules out a second call
            start_response("200 OK", [])
        return []

    services = [f"{ORIGIN}/stock", f"{ORIGIN}:80/stock/returns/", f"{ORIGIN}/billing"]
    client = httpx.Client(
        transport=Transport(services, transport=httpx.WSGITransport(WSGIMiddleware(app, cluster, paths=["/"])))
    )
    paths = ["/stock/a", "/stock/returns/a", "/billing?a", "/stockholm"]
    with cluster.transaction():
        assert [VOTE_HEADER in client.get(ORIGIN + path).headers for path in paths] == [True, True, True, False]
    with pytest.raises(UsageError, match="/stock/,"), cluster.transaction():
        client.get(f"{ORIGIN}/stock/a")
        client.get(f"{ORIGIN}//st%6Fck")


@pytest.mark.parametrize(
    ("library", "path"),
    [
        ("httpx", "/billing/%2e%2e/vouchers"),
        ("httpx", "/billing/.%2E/stock"),
        ("httpx", "/vouchers/%2e%2e/billing"),
        ("requests", "/billing/%2e%2e/vouchers"),
        ("aiohttp", "/billing/files/..%2F..%2Fvouchers"),
    ],
)
def test_a_request_is_refused_if_resolving_its_dots_changes_its_service(
    cluster: coordlib.Cluster, library: str, path: str
) -> None:
    origin = f"http://127.0.0.1:{free_port()}"
    services = [f"{origin}/billing", f"{origin}/stock"]

    async def post() -> None:
        if library == "aiohttp":
            async with aiohttp.ClientSession(middlewares=[ClientMiddleware(services)]) as client:
                await client.post(origin + path)
        elif library == "requests":
            with requests.Session() as session:
                session.mount(origin, Adapter(services))
                session.post(origin + path)
        else:
            with httpx.Client(transport=Transport(services)) as blocking:
                blocking.post(origin + path)

    with (
        pytest.raises(TransactionAborted, match="are resolved"),
        cluster.transaction(),
        pytest.raises(coordlib.TransactionRefused, match="was not sent"),
    ):
        asyncio.run(post())


CLIENTS = ["httpx", "async httpx", "requests", "aiohttp"]


def send(library: str, origin: str, method: str, path: str) -> int:
    """Send a request with a client that lists `origin` and follows no redirects, and return the status."""

    async def send_async() -> int:
        if library == "aiohttp":
            async with (
                aiohttp.ClientSession(middlewares=[ClientMiddleware(origin)]) as session,
                session.request(method, origin + path, allow_redirects=False) as response,
            ):
                return response.status
        async with httpx.AsyncClient(transport=AsyncTransport(origin)) as client:
            return (await client.request(method, origin + path)).status_code

    if library == "httpx":
        with httpx.Client(transport=Transport(origin)) as client:
            return client.request(method, origin + path).status_code
    if library == "requests":
        with requests.Session() as session:
            session.trust_env = False
            session.mount(origin, Adapter(origin))
            return session.request(method, origin + path, allow_redirects=False).status_code
    return asyncio.run(send_async())


@pytest.mark.parametrize("library", CLIENTS)
def test_a_redirect_that_would_repeat_a_write_at_an_unlisted_url_is_refused(shop: Shop, library: str) -> None:
    with serving(shop.app) as url:
        only_in_aiohttp = [("DELETE", 302)] if library == "aiohttp" else []
        for method, status in [("POST", 307), ("POST", 308), ("PUT", 301), *only_in_aiohttp]:
            with (
                pytest.raises(TransactionAborted, match="was redirected"),
                shop.transaction(),
                pytest.raises(coordlib.TransactionRefused, match=r"to http://backend:80/charges/, .*independent\(\)"),
            ):
                send(library, url, method, f"/stock/{status}?//backend/charges/")
    assert shop.names() == []


@pytest.mark.parametrize("library", ["httpx", "async httpx", "requests"])
def test_a_302_may_lead_anywhere_if_the_client_would_follow_it_with_a_get(shop: Shop, library: str) -> None:
    with serving(shop.app) as url, shop.transaction():
        assert send(library, url, "DELETE", "/stock/302?http://elsewhere/") == 302
    assert shop.names() == ["stock"]


@pytest.mark.parametrize("library", CLIENTS)
def test_other_redirects_are_accepted(shop: Shop, library: str) -> None:
    with serving(shop.app) as url, shop.transaction():
        for method, status in [("POST", 301), ("POST", 302), ("PUT", 303), ("GET", 307), ("POST", 201)]:
            assert send(library, url, method, f"/nothing/{status}?http://elsewhere/") == status
        assert send(library, url, "POST", "/nothing/307?/charges/") == 307
        with coordlib.independent():
            assert send(library, url, "PUT", "/nothing/307?http://uploads/") == 307


@pytest.mark.parametrize("own_prefix", ["https://", "{url}", "{url}/"])
def test_the_recipe_for_requests_reaches_a_service_over_tls(shop: Shop, own_prefix: str) -> None:
    text = inspect.getdoc(Adapter) or ""
    (recipe,) = re.findall(r"^ *adapter = Adapter\(origins\).*\n(?:.+\n)+", text, re.MULTILINE)
    authority = trustme.CA()
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    with serving(shop.app, tls) as url, requests.Session() as session, authority.cert_pem.tempfile() as trusted:
        session.trust_env = False
        session.mount(own_prefix.format(url=url), requests.adapters.HTTPAdapter(max_retries=1))
        exec(textwrap.dedent(recipe), {"Adapter": Adapter, "origins": [url], "session": session})
        with pytest.raises(Undo), shop.transaction():
            session.post(f"{url}/undone/200", verify=trusted).raise_for_status()
            raise Undo
        with shop.transaction():
            session.post(f"{url}/stock/200", verify=trusted).raise_for_status()
    assert shop.names() == ["stock"]


def test_dots_are_accepted_outside_a_transaction_or_if_they_do_not_change_the_service(
    cluster: coordlib.Cluster,
) -> None:
    origins = Origins(f"{ORIGIN}/billing")
    assert origins.export("GET", f"{ORIGIN}/billing/%2e%2e/vouchers") is None
    with pytest.raises(Undo), cluster.transaction():
        assert origins.export("GET", f"{ORIGIN}/files/%2e%2e/vouchers") is None
        assert origins.export("GET", f"{ORIGIN}//billing/files/%2e%2e/a?next=/../../..") is not None
        raise Undo


def test_a_transaction_with_more_than_64_branches_in_all_is_rolled_back(cluster: coordlib.Cluster) -> None:
    store = cluster.resource(Store("stock"))

    def handler(tx: object) -> None:
        for _ in range(13):
            call(cluster, lambda tx: tx.enlist(store).append("row"))

    with pytest.raises(UsageError, match="64"), cluster.transaction(), independent_calls():
        for _ in range(5):
            call(cluster, handler)
    assert (store.rows, store.held) == ([], {})


# --- headers and votes ------------------------------------------------------------------------------------


def test_a_header_that_is_replayed_to_another_path_never_commits(shop: Shop) -> None:
    network, stranger = Network(shop, "acknowledged"), httpx.Client(transport=httpx.WSGITransport(shop.app))
    with shop.transaction():
        shop.client(network).post("/nothing/200")
        shop.also = lambda tx: None
        stranger.post(f"{ORIGIN}/during/200", headers={HEADER: network.header}).raise_for_status()
    stranger.post(f"{ORIGIN}/after/200", headers={HEADER: network.header}).raise_for_status()
    shop.finish_prepared_branches()
    assert shop.names() == ["acknowledged"]


def test_the_vote_of_an_identical_request_is_not_accepted(shop: Shop) -> None:
    with pytest.raises(VoteMissing, match="not valid for this request"), shop.transaction():
        cached = shop.client().get("/nothing/200")
        shop.client(httpx.MockTransport(lambda request: cached)).get("/nothing/200")


def test_a_header_that_a_handler_copies_to_another_service_is_refused(shop: Shop) -> None:
    """
    A service must not join a transaction through a copied header, because its vote would never reach the initiator.

    If the request were accepted, it would appear to succeed, but its writes would never be committed.
    """

    def forward(environ: Any, start_response: Any) -> list[bytes]:
        headers = {HEADER: environ["HTTP_COORDLIB_TRANSACTION"]}
        plain = httpx.Client(transport=httpx.WSGITransport(shop.app), headers=headers)
        response = Context().run(plain.post, f"{ORIGIN}/stock/200")
        start_response(f"{response.status_code} Forwarded", [])
        return [response.content]

    with shop.transaction():
        response = shop.client(httpx.WSGITransport(WSGIMiddleware(forward, shop.cluster, paths=["/"]))).post("/")
    assert (response.status_code, shop.requests) == (403, [])
    assert "was copied" in response.text


def test_a_callee_with_another_secret_is_named_as_the_reason_for_a_missing_vote(shop: Shop) -> None:
    with (
        coordlib.local() as other,
        pytest.raises(VoteMissing, match=r"status 403 and rejected.*the handler did not run.*cannot be verified$"),
        other.transaction(),
    ):
        shop.client().post("/stock/200")


def test_a_callee_of_another_cluster_with_the_same_secret_votes_no(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its refusal is signed, so it is certain that nothing has committed."""
    monkeypatch.setattr("coordlib.api.transactions.calls.exports.cluster_tag", lambda uuid: cluster_tag(bytes(16)))
    with pytest.raises(TransactionAborted, match="belongs to another cluster"), shop.transaction():
        status = shop.client().post("/stock/200").status_code
    assert (status, shop.requests) == (403, [])


@pytest.mark.parametrize(("status", "words"), [(403, "gateway's authentication"), (404, "in front of coordlib's")])
def test_an_async_response_without_a_vote_is_explained_and_closed(
    cluster: coordlib.Cluster, status: int, words: str
) -> None:
    response = httpx.Response(status, stream=httpx.ByteStream(b"error page"))
    client = httpx.AsyncClient(transport=AsyncTransport(ORIGIN, transport=httpx.MockTransport(lambda _: response)))
    with pytest.raises(VoteMissing, match=words), cluster.transaction():
        asyncio.run(client.post(ORIGIN))
    assert response.is_closed


def test_the_requests_adapter_closes_a_response_without_a_vote(cluster: coordlib.Cluster) -> None:
    response = Mock(status_code=200, headers={})
    with (
        patch("requests.adapters.HTTPAdapter.send", return_value=response),
        pytest.raises(VoteMissing, match="lacks coordlib's middleware"),
        cluster.transaction(),
    ):
        Adapter(ORIGIN).send(requests.Request("POST", ORIGIN).prepare())
    response.close.assert_called_once()


@pytest.mark.parametrize(
    ("time_left", "status"), [(0, 403), (coordlib.NoQuorum("no leader"), 503)], ids=["expired", "no quorum"]
)
def test_a_callee_that_cannot_join_aborts_the_transaction_without_running_its_handler(
    shop: Shop, time_left: object, status: int
) -> None:
    statuses = []

    def time_until_gen(*_: object) -> Generator[None, None, object]:
        yield from ()
        if isinstance(time_left, Exception):
            raise time_left
        return time_left

    def serve(request: httpx.Request) -> httpx.Response:
        with patch.object(type(shop.cluster._node.component(Coordinator).gtids), "time_until_gen", time_until_gen):
            response = httpx.WSGITransport(shop.app).handle_request(request)
        statuses.append(response.status_code)
        return response

    with pytest.raises(TransactionAborted), shop.transaction() as tx:
        tx.enlist(shop.database).execute(INSERT, ["order"])
        shop.client(httpx.MockTransport(serve)).post("/stock/200")
    assert (statuses, shop.requests, shop.names()) == ([status], [], [])


# --- nginx ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_crashed", [False, True])
@pytest.mark.parametrize(("second", "warning"), [("invoice", "has committed"), ("nothing", "without this execution's")])
def test_a_callee_warns_if_a_gateway_makes_two_calls_and_the_first_is_rolled_back(
    shop: Shop, caplog: pytest.LogCaptureFixture, second: str, warning: str, has_crashed: bool
) -> None:
    backend = httpx.Client(base_url=ORIGIN, transport=httpx.WSGITransport(shop.app))

    def gateway(request: httpx.Request) -> httpx.Response:
        backend.post("/stock/200", headers=request.headers)
        if has_crashed:
            shop.forget_prepared_branches()
        return backend.post(f"/{second}/200", headers=request.headers)

    with shop.transaction() as tx:
        shop.client(httpx.MockTransport(gateway)).post("/checkout")
    shop.cluster._node.run(resolve_gen(tx.gtid))  # as at the deadline, if the commit has left no record
    shop.finish_prepared_branches()
    shop.recover()
    until(lambda: any(warning in text and tx.gtid.hex() in text for text in caplog.messages))
    assert "stock" not in shop.names()


NGINX_CONFIGURATION = """
daemon off; master_process off; pid nginx.pid; events {{}}
http {{
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    upstream stock {{ {servers} }}
    server {{
        listen 127.0.0.1:{port};
        location /stock/ {{ proxy_pass http://stock/; }}
    }}
}}
"""


@contextmanager
def through_nginx(directory: Path, *replicas: str) -> Iterator[httpx.Client]:
    """Start an nginx that strips the prefix /stock and balances requests over `replicas`, and yield a client for it."""
    program = shutil.which("nginx")
    if program is None:
        assert os.environ.get("REQUIRE_NGINX") != "1", "REQUIRE_NGINX=1, but nginx is not installed"
        pytest.skip("nginx is not installed: " + install_command(apt="nginx-light", brew="nginx"))
    port, servers = free_port(), " ".join(f"server {url.removeprefix('http://')};" for url in replicas)
    (directory / "nginx.conf").write_text(NGINX_CONFIGURATION.format(port=port, servers=servers))
    url = f"http://127.0.0.1:{port}/stock"

    def is_listening() -> bool:
        with closing(socket.socket()) as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([program, "-p", directory, "-c", "nginx.conf", "-e", "stderr"]) as nginx:
        try:
            until(is_listening)
            with httpx.Client(base_url=url, transport=Transport(url), timeout=LONG) as client:
                yield client
        finally:
            nginx.kill()


def test_two_replicas_take_part_behind_nginx_with_a_stripped_prefix(
    three_members: ThreeMembers, postgres: Postgres, tmp_path: Path
) -> None:
    caller, *hosts = three_members.nodes.values()
    one, other = (Shop(host, postgres) for host in hosts)
    with serving(one.app) as first, serving(other.app) as second, through_nginx(tmp_path, first, second) as client:
        with caller.transaction(), independent_calls():
            client.post("/a%20b/200?c=d").raise_for_status()
            client.post("/e/200").raise_for_status()
            assert postgres.rows() == []
        for name in "fg":
            with pytest.raises(UsageError, match="was not sent"), caller.transaction():
                client.post(f"/{name}/200").raise_for_status()
                client.get("/nothing/200")
    assert (postgres.rows(), len(one.requests), len(other.requests)) == (["a b", "e"], 2, 2)


def test_an_error_page_of_nginx_is_not_blamed_on_the_middleware(cluster: coordlib.Cluster, tmp_path: Path) -> None:
    with (
        through_nginx(tmp_path, f"http://127.0.0.1:{free_port()}") as client,
        pytest.raises(VoteMissing, match=r"status 502.*gateway") as caught,
        cluster.transaction(),
    ):
        client.post("/")
    assert "middleware" not in str(caught.value)


@pytest.mark.parametrize(("calls", "cookie_bytes"), [(60, 0), (20, 3000)])
def test_a_callee_votes_no_if_its_vote_would_not_pass_through_nginx(
    cluster: coordlib.Cluster, tmp_path: Path, calls: int, cookie_bytes: int
) -> None:
    store = cluster.resource(Store("stock"))

    def app(environ: Any, start_response: Any) -> list[bytes]:
        with independent_calls():
            for _ in range(int(environ["QUERY_STRING"])):
                call(cluster, lambda tx: tx.enlist(store).append("row"))
        start_response("200 OK", [("Set-Cookie", "a=" + "b" * cookie_bytes)])
        return []

    with serving(WSGIMiddleware(app, cluster, paths=["/"])) as url, through_nginx(tmp_path, url) as client:
        with pytest.raises(TransactionAborted, match=r"4 KiB.*smaller headers"), cluster.transaction():
            client.post(f"/?{calls}").raise_for_status()
        with cluster.transaction():
            client.post("/?2").raise_for_status()
    assert (store.rows, store.held) == (["row", "row"], {})
