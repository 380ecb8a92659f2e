"""Check that a mistake in the middleware's settings stops the server from starting."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import httpx
import pytest
import uvicorn
from fastapi import FastAPI
from starlette.middleware.gzip import GZipMiddleware

import coordlib
from coordlib.contrib.web import ASGIMiddleware


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"paths": ["POST /orders/{id:int}"]}, "must list routes like"),
        ({"path": ["/orders"]}, "unexpected keyword argument 'path'"),
        ({"cluster": "shop:cluster"}, "needs a coordlib.Cluster"),
    ],
)
def test_uvicorn_explains_the_mistake_and_does_not_start(
    cluster: coordlib.Cluster, options: dict[str, Any], message: str, caplog: pytest.LogCaptureFixture
) -> None:
    app = FastAPI()
    app.add_middleware(GZipMiddleware)
    app.add_middleware(ASGIMiddleware, **{"cluster": cluster, **options})
    server = uvicorn.Server(uvicorn.Config(app, port=0, limit_max_requests=0, log_config=None, ws="none"))
    with suppress(SystemExit):
        server.run()
    assert not server.started
    assert message in caplog.text


def test_without_a_lifespan_every_request_raises_the_mistake(cluster: coordlib.Cluster) -> None:
    app = FastAPI()
    app.add_middleware(ASGIMiddleware, cluster=cluster, paths=["orders"])
    client = httpx.AsyncClient(transport=httpx.ASGITransport(app))
    for _ in range(2):
        with pytest.raises(coordlib.ConfigError, match="must list routes like"):
            asyncio.run(client.get("http://shop/"))


@pytest.mark.parametrize("app", [FastAPI(), GZipMiddleware(FastAPI())], ids=["bare", "wrapped"])
def test_wrapping_an_application_raises_immediately_even_in_an_event_loop(cluster: coordlib.Cluster, app: Any) -> None:
    """A worker of uvicorn imports the application in its loop, and a mounted application never gets a lifespan."""

    async def load() -> None:
        ASGIMiddleware(app, cluster, paths=["orders"])

    with pytest.raises(coordlib.ConfigError, match="must list routes like"):
        asyncio.run(load())
