"""Check that a transaction opened by the application's own middleware does not commit if the view raises."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from typing import Any

import flask
import httpx
import pytest
from fastapi import FastAPI, HTTPException

import coordlib
from coordlib.errors import TransactionAborted
from tests.support.resources import OnePhaseStore, Store


@pytest.mark.parametrize("kind", [Store, OnePhaseStore])
@pytest.mark.parametrize("is_handled", [False, True])
def test_the_writes_of_a_flask_view_that_raised_are_rolled_back(
    cluster: coordlib.Cluster, kind: type[Store], is_handled: bool
) -> None:
    app, store = flask.Flask("shop"), cluster.resource(kind("orders"))
    if is_handled:
        app.register_error_handler(KeyError, lambda error: "sorry")

    @app.get("/")
    def view() -> str:
        cluster.current_transaction().enlist(store).append("half")
        raise KeyError("bug")

    with pytest.raises(TransactionAborted, match="a view raised KeyError") as caught, cluster.transaction():
        app.test_client().get("/")
    assert isinstance(caught.value.__cause__, KeyError)
    assert (store.rows, store.held) == ([], {})


def test_a_view_that_raised_without_writing_keeps_its_response_and_runs_no_commit_hook(
    cluster: coordlib.Cluster,
) -> None:
    app, store, hooks = flask.Flask("shop"), cluster.resource(Store("orders")), []

    @app.get("/")
    def view() -> str:
        tx = cluster.current_transaction()
        tx.enlist(store)
        tx.on_commit(lambda: hooks.append("commit"))
        tx.on_abort(lambda: hooks.append("abort"))
        flask.abort(404)

    with cluster.transaction():
        assert app.test_client().get("/").status_code == 404
    assert hooks == ["abort"]


@pytest.mark.parametrize("error", [HTTPException(409), KeyError("bug")], ids=["handled", "unhandled"])
def test_the_writes_of_a_mounted_fastapi_endpoint_that_raised_are_rolled_back(
    cluster: coordlib.Cluster, error: Exception
) -> None:
    app, inner, orders = FastAPI(), FastAPI(), cluster.map("orders")
    app.mount("/", inner)

    @app.middleware("http")
    async def in_transaction(request: Any, call_next: Any) -> Any:
        async with cluster.transaction():
            return await call_next(request)

    @inner.get("/{name}")
    def endpoint(name: str) -> None:
        orders[name] = 1
        if name == "half":
            raise error

    client = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop")
    with pytest.raises(TransactionAborted, match="a view raised"):
        asyncio.run(client.get("/half"))
    asyncio.run(client.get("/whole"))
    assert list(orders) == ["whole"]


DJANGO = """
import asyncio, contextlib
import django
from django.conf import settings
from django.http import Http404, HttpResponse
from django.test import AsyncClient, Client
from django.urls import path
from django.utils.functional import SimpleLazyObject

import coordlib

cluster = coordlib.local()

def in_transaction(get_response):
    def middleware(request):
        with contextlib.suppress(coordlib.TransactionAborted), cluster.transaction(timeout=60):
            response = get_response(request)
        return response
    return middleware

def view(request):
    cluster.map("orders")[request.path] = 1
    if request.path != "/returns":
        raise KeyError if request.path == "/bug" else Http404
    return HttpResponse(status=409)

@SimpleLazyObject
def urlpatterns():  # as in a real project, the first request imports the views
    from ninja import NinjaAPI
    from rest_framework.decorators import api_view

    api = NinjaAPI()
    api.get("ninja")(lambda request: view(request))
    plain_paths = [path(name, view) for name in ("plain", "bug", "returns")]
    return [path("rest", api_view()(view)), *plain_paths, path("", api.urls)]

settings.configure(
    ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="x", MIDDLEWARE=["__main__.in_transaction"],
    REST_FRAMEWORK={"UNAUTHENTICATED_USER": None},
)
django.setup()
for url, status in {"/rest": 404, "/ninja": 404, "/plain": 404, "/bug": 500, "/returns": 409}.items():
    assert Client(raise_request_exception=False).get(url).status_code == status
    assert asyncio.run(AsyncClient(raise_request_exception=False).get(url)).status_code == status
print(*cluster.map("orders"))
"""


def test_only_a_django_view_that_returned_commits() -> None:
    # The application runs in a separate process, because Django's settings are global.
    assert subprocess.check_output([sys.executable, "-c", DJANGO], text=True).split() == ["/returns"]
