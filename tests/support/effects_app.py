"""
An application with one endpoint for each kind of side effect. It runs in its own process, because the check stays on.

`main` calls each endpoint through all three middlewares, and prints the reports as JSON.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import logging.handlers
import os
import queue
import shutil
import smtplib
import socket
import subprocess
import sys
import tempfile
import threading
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import aiohttp
import anyio
import django.urls
import flask
import httpx
import huey
import pymysql
import redis.asyncio
import requests
import rq
import uvloop
from aiohttp import web
from aiosmtpd.smtp import SMTP
from django.conf import settings
from django.core.files.base import ContentFile
from django.core.files.storage import FileSystemStorage
from django.core.mail import send_mail
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

import coordlib
import coordlib.testing
from coordlib.contrib.httpx import Transport
from coordlib.contrib.requests import Adapter
from coordlib.contrib.web import HEADER, VOTE_HEADER, ASGIMiddleware, WSGIMiddleware
from coordlib.contrib.web.caller import Origins

REDIS_SOCKET = sys.argv[1]
http_listener, smtp_listener = socket.create_server(("127.0.0.1", 0)), socket.create_server(("127.0.0.1", 0))
URL = f"http://127.0.0.1:{http_listener.getsockname()[1]}"

cluster = coordlib.local()
cache: Any = redis.Redis(unix_socket_path=REDIS_SOCKET)
client = httpx.Client(verify=False)
joining_client = httpx.Client(transport=Transport(URL, transport=httpx.HTTPTransport(verify=False)))
joining_session = requests.Session()
joining_session.mount(URL, Adapter(URL))
pool = ThreadPoolExecutor(1)
jobs: queue.Queue[str] = queue.Queue()
task = huey.SqliteHuey(filename=os.path.abspath("huey.db"), fsync=False).task()(print)


def in_thread(function: Callable[[], object]) -> None:
    (thread := threading.Thread(target=function)).start()
    thread.join()


def work() -> None:
    while True:
        Path(jobs.get()).touch()
        jobs.task_done()


def independently() -> None:
    with coordlib.independent():
        Path("file").touch()


def use_scratch_files() -> None:
    with tempfile.TemporaryDirectory() as directory, tempfile.NamedTemporaryFile(), tempfile.TemporaryFile():
        Path(directory, "file").touch()


def use_driver() -> None:
    with suppress(pymysql.OperationalError):
        pymysql.connect(unix_socket="absent")


def fail_with_hook() -> None:
    if cluster.in_transaction():
        cluster.current_transaction().on_abort(Path("file").touch)
        cluster.current_transaction().fail("so that the hook runs in the request")


def reviewed() -> None:
    Path("file").touch()


# The part of a name before the colon is what the report must say. It must also point to the line in this table.
HANDLERS: dict[str, Callable[[], Any]] = {
    "wrote:pathlib": lambda: Path("file").write_text("x"),
    "wrote:os": lambda: os.close(os.open(b"new", os.O_CREAT)),
    "wrote:copy": lambda: shutil.copy2("file", "new"),
    "wrote:storage": lambda: FileSystemStorage(os.getcwd()).save("new", ContentFile(b"")),
    "moved:rename": lambda: os.replace("file", "new"),
    "removed:file": lambda: os.remove("file"),
    "removed:tree": lambda: shutil.rmtree("tree"),
    "created:directory": lambda: os.makedirs("new"),
    "removed:thread": lambda: in_thread(lambda: os.remove("file")),
    "removed:pool": lambda: pool.submit(os.remove, "file").result(),
    "subprocess:run": lambda: subprocess.check_call(["true"], stdout=subprocess.DEVNULL),
    "mail:smtplib": lambda: smtplib.SMTP("127.0.0.1", smtp_listener.getsockname()[1], "a").sendmail("a@a", "b@b", ""),
    "HTTP POST:urllib": lambda: urllib.request.urlopen(URL, b"x"),
    "HTTP PUT:requests": lambda: requests.put(URL),
    "HTTP POST:httpx": lambda: client.post(URL),
    "connected:socket": lambda: socket.create_connection(http_listener.getsockname()).close(),
    "Redis:lock": lambda: cache.lock("door").acquire(blocking=False),
    "Redis:pipeline": lambda: cache.pipeline().set("a", 1).execute(),
    "Redis:rq": lambda: rq.Queue(connection=cache).push_job_id("job"),
    ":huey": lambda: task("x"),
    "outside the transaction:mail": lambda: in_thread(lambda: send_mail("", "", "a@a", ["b@b"])),
    ":reads": lambda: (Path("file").read_text(), cache.get("a"), client.get(URL)),
    ":existing": lambda: os.makedirs("tree", exist_ok=True),
    ":deferred": lambda: send_mail("", "", "a@a", ["b@b"]),
    ":deferred job": lambda: rq.Queue(connection=cache).enqueue(print),
    ":independent job": lambda: coordlib.independent(rq.Queue(connection=cache)).enqueue(print),
    ":httpx": lambda: joining_client.post(URL),
    ":requests": lambda: joining_session.post(URL),
    ":independent": lambda: in_thread(independently),
    ":hook": lambda: cluster.on_commit(Path("file").absolute().touch),
    ":abort hook": fail_with_hook,
    ":logging": lambda: logging.FileHandler("log").close(),
    ":scratch": use_scratch_files,
    ":driver": use_driver,
    ":accepted": reviewed,
    ":worker": lambda: threading.Thread(target=work, daemon=True).start(),
}
ASYNC_HANDLERS: dict[str, Callable[[], Any]] = {
    "removed:to_thread": lambda: asyncio.gather(asyncio.to_thread(os.remove, "file")),
    "wrote:anyio": lambda: asyncio.gather(anyio.Path("file").write_text("x")),
    "subprocess:uvloop": lambda: asyncio.gather(anyio.run_process(["true"])),
    "HTTP POST:uvloop": lambda: asyncio.gather(httpx.AsyncClient(verify=False).post(URL)),
    "HTTP POST:aiohttp": lambda: asyncio.gather(aiohttp.ClientSession().post(URL)),
    "Redis:asyncio": lambda: asyncio.gather(redis.asyncio.Redis(unix_socket_path=REDIS_SOCKET).set("a", 1)),
}


def handle(name: str) -> str:
    HANDLERS[name]()
    return ""


async def endpoint(request: Any) -> Response:
    name = request.path_params["name"]
    await (ASYNC_HANDLERS[name]() if name in ASYNC_HANDLERS else anyio.to_thread.run_sync(handle, name))
    return Response()


urlpatterns = [django.urls.path("<name>", lambda request, name: HttpResponse(handle(name)))]


async def start_servers() -> None:
    async def nothing(scope: Any, receive: Any, send: Any) -> None:
        await Response()(scope, receive, send)

    async def answer(request: web.BaseRequest) -> web.Response:
        response = await callee.post(URL, headers=dict(request.headers))
        return web.Response(headers=dict(response.headers))

    callee = httpx.AsyncClient(transport=httpx.ASGITransport(ASGIMiddleware(nothing, cluster, paths=["/"])))
    await asyncio.get_running_loop().create_server(web.Server(answer), sock=http_listener)
    await asyncio.get_running_loop().create_server(lambda: SMTP(object(), hostname="b"), sock=smtp_listener)


def make_clients() -> dict[str, Any]:
    settings.configure(
        EMAIL_HOST="127.0.0.1",
        EMAIL_PORT=smtp_listener.getsockname()[1],
        ROOT_URLCONF=__name__,
        MIDDLEWARE=["coordlib.contrib.django.TransactionMiddleware"],
        COORDLIB_HANDLE=cluster,
        COORDLIB_DATABASES={},
        COORDLIB_PATHS=[f"/{name}" for name in HANDLERS],
    )
    flask_app = flask.Flask(__name__)
    flask_app.post("/<name>")(handle)
    starlette_app = Starlette(routes=[Route("/{name}", endpoint, methods=["POST"])])
    return {
        "django": httpx.Client(transport=httpx.WSGITransport(get_wsgi_application())),
        "wsgi": httpx.Client(transport=httpx.WSGITransport(WSGIMiddleware(flask_app.wsgi_app, cluster, paths=["/"]))),
        "asgi": httpx.AsyncClient(transport=httpx.ASGITransport(ASGIMiddleware(starlette_app, cluster, paths=["/"]))),
    }


def post(caller: Any, name: str, *, is_joined: bool) -> None:
    os.chdir(tempfile.mkdtemp(dir=Path(__file__).parent))
    os.makedirs("tree/branch")
    Path("file").touch()
    with cluster.transaction() if is_joined else nullcontext():
        call = Origins(URL).export("POST", URL)
        with coordlib.independent():
            response = caller.post(f"{URL}/{name}", headers={HEADER: call.header} if call else {})
            response = uvloop.run(response) if inspect.iscoroutine(response) else response
        if call is not None:
            call.receive(response.headers[VOTE_HEADER])
    response.raise_for_status()


def main() -> None:
    loop = asyncio.new_event_loop()
    loop.run_until_complete(start_servers())
    threading.Thread(target=loop.run_forever, daemon=True).start()
    callers, results = make_clients(), []
    assert not hasattr(threading.Thread.start, "__wrapped__"), "a middleware without the check has installed it"
    logging.getLogger("coordlib").addHandler(log := logging.handlers.BufferingHandler(1000))
    with cluster:
        for middleware, caller in callers.items():
            coordlib.testing.report_effects(accepted=["effects_app.py:reviewed"])  # a new check repeats its reports
            for name, handler in (HANDLERS | ASYNC_HANDLERS if middleware == "asgi" else HANDLERS).items():
                for is_joined in (True, False, True):
                    post(caller, name, is_joined=is_joined)
                if name == ":worker":
                    jobs.put("file")
                    jobs.join()
                reports = [each.getMessage() for each in log.buffer if each.module in ("reports", "sources")]
                results.append([middleware, name, handler.__code__.co_firstlineno, reports])
                log.flush()
        with suppress(coordlib.TransactionAborted):
            post(callers["django"], "unlisted", is_joined=True)
    json.dump(results, sys.stdout)
