"""Check that only the listed paths can join a transaction."""

from __future__ import annotations

import ast
import asyncio
import re
import subprocess
import sys
from contextlib import nullcontext
from contextvars import Context
from typing import Any

import httpx
import pytest
from fastapi import FastAPI
from flask import Flask
from werkzeug.middleware.dispatcher import DispatcherMiddleware

import coordlib
from coordlib.contrib.httpx import AsyncTransport, Transport
from coordlib.contrib.web import HEADER, VOTE_HEADER, ASGIMiddleware, WSGIMiddleware
from coordlib.contrib.web.caller import Origins
from coordlib.contrib.web.headers import ENVIRON_KEY
from coordlib.contrib.web.paths import JoinablePaths
from tests.support.web_shop import ORIGIN

PATHS = ["/orders/", "/shops/*/stock", "/café"]


def is_allowed(paths: str | list[str], method: str, path: str) -> bool:
    return not JoinablePaths(paths).explain_refusal(method, path)


def test_a_prefix_matches_whole_segments_and_cannot_be_escaped() -> None:
    allowed = ["/orders", "/orders/", "/orders/7/a..b", "/shops/1/stock/2"]
    others = ["", "/", "/orders-admin", "/orders\n", "//orders", "/Orders", "/shops//stock", "/shops/1/2/stock"]
    dotted = ["/orders/../admin", "/admin/../orders", "/orders/%2e%2e/admin", "/orders/..\\admin", "/shops/./stock"]
    assert [path for path in allowed + others + dotted if is_allowed(PATHS, "PUT", path)] == allowed
    assert not is_allowed("/orders", "GET", "/admin")
    assert all(is_allowed(["/"], "DELETE", path) for path in allowed + others)


def test_an_entry_with_a_method_matches_only_that_method_and_route() -> None:
    paths = ["POST /shops/*/orders", "GET /stock/", "PROPFIND /", "GET /a.b"]
    allowed = ["POST /shops/1/orders", "post /shops/a b/orders", "GET /stock/", "PROPFIND /", "PROPFIND ", "GET /a.b"]
    methods = ["DELETE /shops/1/orders", "HEAD /stock/", "POST /stock/"]
    routes = ["POST /shops/1/orders/", "POST /shops/1/orders/2", "POST /shops/1/2/orders", "GET /stock", "PROPFIND /a"]
    tricks = ["POST /shops//orders", "POST /shops/../orders", "POST /shops/1/orders\n", "GET /a-b"]
    requests = allowed + methods + routes + tricks
    assert [each for each in requests if is_allowed(paths, *each.split(" ", 1))] == allowed


def test_a_name_in_braces_stands_for_one_segment() -> None:
    paths = ["POST /orders/{shop_id}/{id}", "/shops/{id}/stock"]
    allowed = ["/orders/1/a", "/shops/1/stock/2"]
    others = ["/orders/1", "/orders/1/", "/orders/1/2/3", "/shops/1/2/stock"]
    assert [path for path in allowed + others if is_allowed(paths, "POST", path)] == allowed


@pytest.mark.parametrize(
    ("method", "path", "entry"),
    [
        ("POST", "/v2/shops/17/orders/", "POST /v2/shops/*/orders/"),
        ("delete", "/orders/123e4567-e89b-12d3-a456-426614174000", "DELETE /orders/*"),
        ("PUT", "/feed/507f1f77bcf86cd799439011/01ARZ3NDEKTSV4RRFFQ69G5FAV", "PUT /feed/*/*"),
        ("HEAD", "", "HEAD /"),
        ("GET", '/café/"a\\b"', 'GET /café/"a\\b"'),
        ("GET", "/tags/a b/50%/{x}/a*/\0", "GET /tags/*/*/*/*/*"),
    ],
)
def test_a_refusal_shows_an_entry_that_allows_the_request(method: str, path: str, entry: str) -> None:
    shown = re.search('add (".*") to', JoinablePaths([]).explain_refusal(method, path))
    assert shown is not None
    assert ast.literal_eval(shown[1]) == entry
    assert is_allowed([entry], method, path)


@pytest.mark.parametrize("path", ["/orders/../admin", "/orders//7", "*"])
def test_a_refusal_shows_no_entry_if_none_would_match(path: str) -> None:
    assert "No route can match it" in JoinablePaths([]).explain_refusal("POST", path)


@pytest.mark.parametrize(
    "paths",
    [
        *([each] for each in ("", "orders", "/orders*", "/orders/{rest:path}", "/{}", "/{a}{b}", None)),
        *([f"POST {each}"] for each in ("", "a", "/a/**", "/a?b=1", "/a ", "/a, PUT /b")),
        *([f"POST /a/{each}"] for each in ("{id:int}", "<int:pk>/", "{id}.json", "v{id}", "{id")),
        *([f"{each} /orders"] for each in ("post", "*", "GET,POST", "GET POST", "")),
        [("POST", "/orders")],
        True,
    ],
)
def test_a_malformed_entry_is_rejected(paths: Any) -> None:
    with pytest.raises(coordlib.ConfigError, match="must list routes like"):
        JoinablePaths(paths)


@pytest.mark.parametrize("protocol", ["asgi", "wsgi"])
@pytest.mark.parametrize(("root", "path"), [("/api", "/café"), ("/orders", "/admin")])
def test_another_path_aborts_the_transaction_without_running_its_handler(
    cluster: coordlib.Cluster, protocol: str, root: str, path: str
) -> None:
    handled, is_listed = [], path in PATHS

    def wsgi(environ: Any, start_response: Any) -> list[bytes]:
        handled.append(path)
        start_response("200 OK", [])
        return []

    async def asgi(scope: Any, receive: Any, send: Any) -> None:
        handled.append(path)
        await send({"type": "http.response.start", "status": 200})

    def vote_on(header: str) -> str:
        sent: Any = asyncio.Queue()
        if protocol == "wsgi":
            environ = {"REQUEST_METHOD": "POST", "SCRIPT_NAME": root, "PATH_INFO": path.encode().decode("latin-1")}
            start: Any = lambda status, headers: sent.put_nowait(headers)  # noqa: E731
            WSGIMiddleware(wsgi, cluster, paths=PATHS)({**environ, ENVIRON_KEY: header}, start)
            return str(dict(sent.get_nowait())[VOTE_HEADER])
        scope = {"type": "http", "method": "POST", "root_path": root, "path": root + path, "query_string": b""}
        headers = [(HEADER.lower().encode(), header.encode())]
        asyncio.run(ASGIMiddleware(asgi, cluster, paths=PATHS)({**scope, "headers": headers}, sent.get, sent.put))
        return str(dict(sent.get_nowait()["headers"])[VOTE_HEADER.lower().encode()], "ascii")

    refusal = pytest.raises(coordlib.TransactionAborted, match="'/admin' may not join")
    with nullcontext() if is_listed else refusal, cluster.transaction():
        cluster.map("orders")["first"] = 1
        call = Origins(ORIGIN).export("POST", ORIGIN)
        assert call is not None
        call.receive(vote_on(call.header))
    assert bool(handled) == ("first" in cluster.map("orders")) == is_listed


def post_to_mounted_flask(cluster: coordlib.Cluster, outer: Any, inner: Any, handled: list[int]) -> httpx.Response:
    shop = Flask("shop")

    @shop.post("/orders/<int:number>")
    def order(number: int) -> str:
        handled.append(number)
        return ""

    mounts = DispatcherMiddleware(Flask("site"), {"/shop": WSGIMiddleware(shop, cluster, paths=inner)})
    site: Any = WSGIMiddleware(mounts, cluster, paths=outer)
    server = httpx.WSGITransport(lambda *request: Context().run(site, *request))
    with httpx.Client(transport=Transport(ORIGIN, transport=server)) as client:
        return client.post(f"{ORIGIN}/shop/orders/7")


def post_to_mounted_fastapi(cluster: coordlib.Cluster, outer: Any, inner: Any, handled: list[int]) -> httpx.Response:
    site, shop = FastAPI(), FastAPI()

    @shop.post("/orders/{number}")
    async def order(number: int) -> None:
        handled.append(number)

    shop.add_middleware(ASGIMiddleware, cluster=cluster, paths=inner)
    site.add_middleware(ASGIMiddleware, cluster=cluster, paths=outer)
    site.mount("/shop", shop)

    async def server(*request: Any) -> None:
        await asyncio.create_task(site(*request), context=Context())

    async def post() -> httpx.Response:
        async with httpx.AsyncClient(transport=AsyncTransport(ORIGIN, transport=httpx.ASGITransport(server))) as client:
            return await client.post(f"{ORIGIN}/shop/orders/7")

    return asyncio.run(post())


@pytest.mark.parametrize("post", [post_to_mounted_flask, post_to_mounted_fastapi])
def test_each_nested_middleware_tells_the_caller_which_entry_it_needs(cluster: coordlib.Cluster, post: Any) -> None:
    outer, inner = ["POST /shop/orders/*"], ["POST /orders/*"]
    handled: list[int] = []
    for lists, message in [
        ((None, inner), r'add "POST /shop/orders/\*" to (?!.*inner)'),
        ((outer, None), r'add "POST /orders/\*" to .* the inner one'),
    ]:
        with pytest.raises(coordlib.TransactionAborted, match=message), cluster.transaction():
            assert post(cluster, *lists, handled).status_code == 403
        with pytest.raises(httpx.HTTPStatusError, match=message), cluster.transaction():
            post(cluster, *lists, handled).raise_for_status()
    assert handled == []
    with cluster.transaction():
        post(cluster, outer, inner, handled).raise_for_status()
    post(cluster, None, None, handled).raise_for_status()
    assert handled == [7, 7]


@pytest.mark.parametrize("middleware", [ASGIMiddleware, WSGIMiddleware])
@pytest.mark.parametrize(("paths", "warnings"), [(None, 1), ([], 0), (["/"], 0)])
def test_only_a_missing_list_causes_a_warning(
    cluster: coordlib.Cluster, middleware: Any, paths: Any, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    middleware(print, cluster, paths=paths)
    assert [vars(each).get("event") for each in caplog.records].count("transaction.no-paths") == warnings


UVICORN = """
import coordlib, fastapi, uvicorn
from coordlib.contrib.web import ASGIMiddleware

app = fastapi.FastAPI()
app.add_middleware(ASGIMiddleware, cluster=coordlib.local())
uvicorn.run(app, port=0, limit_max_requests=0)
"""

DJANGO = """
import contextvars, coordlib, httpx, pytest
from coordlib.contrib.httpx import Transport
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

cluster, handled = coordlib.local(), []
urlpatterns = [path("orders/<int:pk>/", lambda request, pk: handled.append(pk) or HttpResponse())]
settings.configure(
    COORDLIB_HANDLE=cluster,
    COORDLIB_DATABASES={},
    ROOT_URLCONF=__name__,
    MIDDLEWARE=["coordlib.contrib.django.TransactionMiddleware"],
)

def send(method):
    app = get_wsgi_application()
    server = httpx.WSGITransport(lambda *request: contextvars.Context().run(app, *request), script_name="/api")
    with cluster.transaction(timeout=60):
        httpx.Client(transport=Transport("http://a", transport=server)).request(method, "http://a/orders/7/")

with pytest.raises(coordlib.TransactionAborted, match='add "POST /orders/[*]/" to COORDLIB_PATHS'):
    send("POST")
settings.COORDLIB_PATHS = ["POST /orders/*/"]
with pytest.raises(coordlib.TransactionAborted, match='add "DELETE /orders/[*]/" to COORDLIB_PATHS'):
    send("DELETE")
send("POST")
assert handled == [7]
"""


def errors_of(program: str) -> str:
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result.stderr


def test_uvicorn_shows_the_warning_at_start_up() -> None:
    start_up, _ = errors_of(UVICORN).split("Application startup complete")
    assert start_up.count("`paths` is not set") == 1


def test_django_warns_without_the_setting_and_joins_only_what_it_lists() -> None:
    assert errors_of(DJANGO).count("COORDLIB_PATHS is not set") == 1
