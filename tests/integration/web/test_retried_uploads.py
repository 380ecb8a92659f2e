"""`@transactional` does not run a view again once it has read an uploaded file, which would then be empty."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import flask
import pytest
from django.conf import settings
from django.core.handlers.wsgi import WSGIRequest
from django.views import View
from starlette.requests import Request
from werkzeug.test import EnvironBuilder

import coordlib

# A call of a view: its arguments, and a function with which it gets the uploaded file.
Upload = tuple[list[object], Callable[[], Any]]


def new_environ() -> dict[str, Any]:
    return EnvironBuilder(method="POST", data={"invoice": (io.BytesIO(b"content"), "invoice.pdf")}).get_environ()


@contextmanager
def django_upload() -> Iterator[Upload]:
    if not settings.configured:
        settings.configure(LOGGING_CONFIG=None, TIME_ZONE="UTC")
    request = WSGIRequest(new_environ())
    yield [request], lambda: request.FILES["invoice"]
    request.close()


@contextmanager
def django_view_upload() -> Iterator[Upload]:
    with django_upload() as ([request], get_file):
        yield [View(request=request)], get_file


@contextmanager
def flask_upload() -> Iterator[Upload]:
    with flask.Flask("shop").request_context(new_environ()):
        yield [], lambda: flask.request.files["invoice"]


@contextmanager
def starlette_upload() -> Iterator[Upload]:
    environ = new_environ()

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": environ["wsgi.input"].read()}

    async def parse() -> Any:
        return (await request.form())["invoice"].file

    request = Request({"type": "http", "headers": [(b"content-type", environ["CONTENT_TYPE"].encode())]}, receive)
    yield [request], lambda: asyncio.run(parse())
    asyncio.run(request.close())


@pytest.mark.parametrize("upload", [django_upload, django_view_upload, flask_upload, starlette_upload])
def test_a_view_is_only_retried_until_it_has_read_its_upload(
    cluster: coordlib.Cluster, upload: Callable[[], AbstractContextManager[Upload]]
) -> None:
    invoices = cluster.map("invoices")
    runs = []

    @cluster.transactional
    def view(*_: object) -> None:
        file = get_file()
        runs.append(file.read() if runs else None)
        invoices["count"] = invoices.get("count", 0) + 1
        with coordlib.independent():
            invoices["count"] = 10 * len(runs)

    with upload() as (arguments, get_file), pytest.raises(coordlib.TransactionConflict, match="uploaded file"):
        view(*arguments)
    assert runs == [None, b"content"]
