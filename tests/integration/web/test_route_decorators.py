"""Our decorators either protect a view when a request calls it, or refuse to decorate it."""

from __future__ import annotations

import functools
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import fastapi
import flask
import pytest
from fastapi.testclient import TestClient

import coordlib

ROUTES = [
    "flask.Flask('shop').route('/')",
    "flask.Blueprint('shop', 'shop').post('/')",
    "fastapi.FastAPI().get('/')",
    "fastapi.FastAPI().websocket('/')",
    "fastapi.APIRouter().post('/')",
    "lambda view, app=fastapi.FastAPI(): app.add_route('/', view) or view",
    "lambda view, app=fastapi.FastAPI(): app.router.add_websocket_route('/', view) or view",
]


def traced(function: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(function)(lambda *arguments: function(*arguments))  # noqa: PLW0108


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("between", [lambda view: view, traced], ids=["directly", "through a wrapper"])
def test_a_decorator_above_a_route_is_refused(route: str, between: Callable[[Any], Any]) -> None:
    cluster = coordlib.Cluster.local()
    for decorator in (cluster.locked("x"), cluster.transactional, cluster.leader_only("x")):
        register = eval(route)
        with pytest.raises(coordlib.UsageError, match="a route has already registered view"):

            @decorator
            @between
            @register
            async def view() -> None: ...


@pytest.mark.slow
@pytest.mark.parametrize("route", [ROUTES[0], ROUTES[1], ROUTES[4]])
def test_the_first_decorator_of_a_process_is_refused_too(route: str) -> None:
    framework = route.partition(".")[0]
    program = f"""
import coordlib
cluster = coordlib.Cluster.local()
import {framework}

def create_app():
    route = {route}

    @cluster.transactional
    @route
    def view(): ...

create_app()
"""
    result = subprocess.run([sys.executable, "-c", program], check=False, capture_output=True, text=True, timeout=60)
    assert "UsageError: requests would bypass this decorator" in result.stderr


def test_a_decorator_below_several_routes_protects_them_all() -> None:
    api = fastapi.FastAPI()
    site = flask.Flask("shop")
    with coordlib.local() as cluster:

        @api.get("/")
        @api.get("/old")
        @site.get("/")
        @cluster.locked("x")
        @cluster.transactional
        def view() -> str:
            return str(cluster.lock("x").locked())

        assert TestClient(api).get("/").json() == TestClient(api).get("/old").json() == "True"
        assert site.test_client().get("/").text == "True"


def test_a_view_may_be_decorated_for_another_use_after_its_definition() -> None:
    module = """
@app.get("/")
@traced
def view():
    return str(cluster.lock("x").locked())

job = cluster.locked("x")(view)
"""
    with coordlib.local() as cluster:
        names: dict[str, Any] = {"app": flask.Flask("shop"), "cluster": cluster, "traced": traced}
        exec(module, names)
        assert (names["view"](), names["job"]()) == ("False", "True")
