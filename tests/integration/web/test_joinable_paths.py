"""Check that only the listed paths can join a transaction."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from typing import Any

import pytest

import coordlib
from coordlib.contrib.web import (
    ENVIRON_KEY,
    HEADER,
    VOTE_HEADER,
    ASGIMiddleware,
    JoinablePaths,
    Origins,
    WSGIMiddleware,
)
from tests.support.web_shop import LONG, ORIGIN

PATHS = ["/orders/", "/shops/*/stock", "/café"]


def test_a_prefix_matches_whole_segments_and_cannot_be_escaped() -> None:
    allowed = ["/orders", "/orders/", "/orders/7/a..b", "/shops/1/stock/2"]
    others = ["", "/", "/orders-admin", "/orders\n", "//orders", "/Orders", "/shops//stock", "/shops/1/2/stock"]
    dotted = ["/orders/../admin", "/admin/../orders", "/orders/%2e%2e/admin", "/orders/..\\admin", "/shops/./stock"]
    assert [path for path in allowed + others + dotted if not JoinablePaths(PATHS).explain_refusal(path)] == allowed
    assert JoinablePaths([]).explain_refusal("/")
    assert JoinablePaths("/orders").explain_refusal("/admin")


@pytest.mark.parametrize("paths", [[""], ["orders"], ["/orders*"], ["/orders/{id}"], [None], True])
def test_an_entry_that_is_not_a_prefix_is_rejected(paths: Any) -> None:
    with pytest.raises(coordlib.ConfigError, match="must list prefixes"):
        JoinablePaths(paths)


@pytest.mark.parametrize("protocol", ["asgi", "wsgi"])
@pytest.mark.parametrize(("root", "path"), [("/api", "/café"), ("/orders", "/admin")])
def test_another_path_aborts_the_transaction_without_running_its_handler(
    cluster: coordlib.Cluster, protocol: str, root: str, path: str
) -> None:
    handled, is_allowed = [], path in PATHS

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
    with nullcontext() if is_allowed else refusal, cluster.transaction(timeout=LONG):
        cluster.map("orders")["first"] = 1
        call = Origins(ORIGIN).export("POST", ORIGIN)
        assert call is not None
        call.receive(vote_on(call.header))
    assert bool(handled) == ("first" in cluster.map("orders")) == is_allowed
