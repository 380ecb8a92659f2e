"""The views of each web framework append events in their caller's transaction."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import suppress

import flask
import httpx
import pytest
from fastapi import FastAPI, Response

import coordlib
from coordlib.contrib.httpx import AsyncTransport, Transport
from coordlib.contrib.web import ASGIMiddleware, WSGIMiddleware
from tests.support.web_shop import ORIGIN, Undo, serving

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")


def test_flask_appends_only_for_a_successful_request_whose_caller_commits(cluster: coordlib.Cluster) -> None:
    app = flask.Flask(__name__)

    @app.post("/<name>/<int:status>")
    def view(name: str, status: int) -> tuple[str, int]:
        cluster.stream("jobs").append((name, {"attachment": bytes(100_000)}))
        return "", status

    with (
        serving(WSGIMiddleware(app, cluster, paths=["/"])) as url,
        httpx.Client(base_url=url, transport=Transport(url), trust_env=False) as client,
    ):
        with suppress(Undo), cluster.transaction():
            client.post("/Undone/200").raise_for_status()
            raise Undo
        with pytest.raises(coordlib.TransactionAborted, match="status 409"), cluster.transaction():
            client.post("/Refused/409")
        with cluster.transaction():
            client.post("/First/200").raise_for_status()
            client.post("/Second/200").raise_for_status()
    assert [event.type for event in cluster.stream("jobs").read()] == ["First", "Second"]


def test_fastapi_appends_in_plain_and_asynchronous_views(cluster: coordlib.Cluster) -> None:
    async def main() -> list[str]:
        async with coordlib.AsyncCluster.local() as tasks:
            app = FastAPI()

            @app.post("/{name}")
            async def view(name: str) -> Response:
                await tasks.stream("jobs").append((name, {}))
                return Response()

            await order(tasks, app)
            return [event.type async for event in tasks.stream("jobs").read()]

    async def order(owner: coordlib.Cluster | coordlib.AsyncCluster, app: FastAPI) -> None:
        callee = httpx.ASGITransport(ASGIMiddleware(app, owner, paths=["/"]))
        async with httpx.AsyncClient(base_url=ORIGIN, transport=AsyncTransport(ORIGIN, transport=callee)) as client:
            for name in ("Undone", "Placed"):
                with suppress(Undo):
                    async with owner.transaction():
                        (await client.post(f"/{name}")).raise_for_status()
                        if name == "Undone":
                            raise Undo

    plain = FastAPI()

    @plain.post("/{name}")
    def view(name: str) -> None:
        cluster.stream("jobs").append((name, {}))

    asyncio.run(order(cluster, plain))
    assert asyncio.run(main()) == [event.type for event in cluster.stream("jobs").read()] == ["Placed"]


DJANGO = """
import asyncio, contextlib
import httpx
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import Http404, HttpResponse
from django.urls import path

import coordlib
from coordlib.contrib.httpx import AsyncTransport, Transport

cluster = coordlib.local()

def view(request, name):
    cluster.stream("jobs").append((name, {}))
    if name == "Missing":
        raise Http404
    return HttpResponse()

urlpatterns = [path("<name>", view)]
settings.configure(
    COORDLIB_HANDLE=cluster, ROOT_URLCONF=__name__, ALLOWED_HOSTS=["a"], SECRET_KEY="x", COORDLIB_PATHS=["/"],
    # The outer middleware fetches the events of the inner one.
    MIDDLEWARE=["coordlib.contrib.django.TransactionMiddleware"] * 2,
)
client = httpx.Client(transport=Transport("http://a", transport=httpx.WSGITransport(get_wsgi_application())))
tasks = httpx.AsyncClient(transport=AsyncTransport("http://a", transport=httpx.ASGITransport(get_asgi_application())))

for post in (client.post, lambda url: asyncio.run(tasks.post(url))):
    for name in ("Missing", "Undone", "Placed"):
        with contextlib.suppress(LookupError, coordlib.TransactionAborted), cluster.transaction(timeout=60):
            post(f"http://a/{name}")
            if name == "Undone":
                raise LookupError
print(*[event.type for event in cluster.events()])
"""


def test_django_appends_under_wsgi_and_asgi() -> None:
    # The application runs in a separate process, because Django's settings are global.
    assert subprocess.check_output([sys.executable, "-c", DJANGO], text=True) == "Placed Placed\n"
