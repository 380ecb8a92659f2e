"""
The `shop` package of docs/guide/frameworks.md, running under one of the servers that the guide names.

The cluster object, the Flask application and the servers' configuration files are taken from the guide.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlencode

import httpx
import psutil
import psycopg
import pytest
from celery import Celery

import coordlib
from coordlib.contrib.httpx import Transport
from coordlib.testing.ports import free_port
from tests.support.clusters import SECRET
from tests.support.programs import ROOT, has_ended, host_of, until
from tests.support.settings import clean_environment

GUIDE = (ROOT / "docs/guide/frameworks.md").read_text("utf-8")
FILES = dict(re.findall(r"^```\w+\n# (?:In )?([\w/.]+\.(?:py|ini))\b.*?\n(.*?)^```$", GUIDE, re.M | re.S))
SETUPS = [  # server, command, frameworks
    ("gunicorn sync", "gunicorn --workers 3", "Django, Flask"),
    ("gunicorn threads", "gunicorn --workers 3 --threads 4", "Flask, Django"),
    ("gunicorn gevent", "gunicorn --workers 3 --worker-class gevent", "Flask, Django"),
    ("gunicorn preload", "gunicorn --workers 3 --preload", "Django, Flask"),
    ("gunicorn uvicorn", "gunicorn --workers 3 --worker-class uvicorn_worker.UvicornWorker", "FastAPI, Django ASGI"),
    ("uvicorn", "uvicorn --workers 3", "Django ASGI, FastAPI"),
    ("uWSGI", "uwsgi --ini uwsgi.ini", "Django, Flask"),
    ("uWSGI lazy", "uwsgi --ini uwsgi.ini --lazy-apps", "Flask, Django"),
    ("uWSGI fork hooks", "uwsgi --ini uwsgi.ini --py-call-uwsgi-fork-hooks", "Django, Flask"),
    ("Granian WSGI", "granian --workers 3 --respawn-failed-workers --interface wsgi", "Flask, Django"),
    ("Granian ASGI", "granian --workers 3 --respawn-failed-workers --interface asgi", "FastAPI, Django ASGI"),
    ("Hypercorn", "hypercorn --workers 3", "FastAPI, Django ASGI"),
    ("Celery prefork", "celery --app shop.tasks worker --concurrency 3", "Celery"),
]
WORKERS = 3
REQUESTS_AT_ONCE = 8

MODULES = {
    "Django": "shop.wsgi:application",
    "Django ASGI": "shop.asgi:application",
    "Flask": "shop.notes:app",
    "FastAPI": "shop.web:app",
}
ARGUMENTS = {
    "gunicorn": "--no-control-socket --bind 127.0.0.1:{port} {module}",
    # By default, uvicorn abandons a reload if importing the application takes five seconds. It also waits that
    # long before it replaces a worker that was killed during a health check, so stay well within the tests' 60 seconds.
    "uvicorn": "--no-access-log --timeout-worker-healthcheck 30 --port {port} {module}",
    "uwsgi": "--disable-logging --http-socket 127.0.0.1:{port} --module {module}",
    "granian": "--port {port} {module}",
    "hypercorn": "--bind 127.0.0.1:{port} {module}",
}

WORK = """
import os, pathlib, signal
from concurrent.futures import ThreadPoolExecutor
from shop.cluster import cluster

INSERT = "INSERT INTO note VALUES ('hello')"

def count():
    visits = cluster.map("visits")
    number = visits["count"] = visits.get("count", 0) + 1  # only the lock keeps the numbers distinct
    return [os.getpid(), number, cluster.ids().mint()]

def visit():
    with cluster.lock("visits"):
        return count()

def die():
    with cluster.lock("visits"):
        os.kill(os.getpid(), signal.SIGKILL)

def send_receipt():
    with cluster.lock("receipts"), ThreadPoolExecutor() as pool:  # async_to_sync, for example, needs a pool
        pool.submit(pathlib.Path("receipt").touch)

@cluster.participant("shop")
class Shop:
    def process_id(self):
        return os.getpid()
"""

DJANGO_SETTINGS = """
import os, psycopg, shop.work

ROOT_URLCONF = "shop.views"
ALLOWED_HOSTS = ["*"]
MIDDLEWARE = ["coordlib.contrib.django.TransactionMiddleware"]
COORDLIB_HANDLE = "shop.cluster.cluster"
COORDLIB_PATHS = ["/"]
COORDLIB_DATABASES = {"default": {"name": "notes", "is_durable": False}}
options = psycopg.conninfo.conninfo_to_dict(os.environ["CONNINFO"])
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}}
"""

DJANGO_WSGI = """
import os
from django.core.wsgi import get_wsgi_application
from shop.cluster import cluster

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
application = get_wsgi_application()
cluster.host_services(wait=False)
"""

DJANGO_VIEWS = """
import os
from django.db import connection, transaction
from django.http import JsonResponse
from django.urls import path
from shop import work

def note(request):
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(work.INSERT)
        transaction.on_commit(work.send_receipt)
    return JsonResponse([os.getpid()], safe=False)

urlpatterns = [
    path("visit/<int:number>", lambda request, number: JsonResponse(work.visit(), safe=False)),
    path("die", lambda request: work.die()),
    path("note", note),
]
"""

FLASK_VIEWS = """
from shop import work

app.post("/visit/<number>")(lambda number: work.visit())
app.post("/die")(work.die)

@app.post("/note")
def note():
    db.session.execute(db.text(work.INSERT))
    db.session.commit()
    cluster.on_commit(work.send_receipt)
    return [os.getpid()]

cluster.host_services(wait=False)
"""

FASTAPI_VIEWS = """
import asyncio, contextlib, os
from fastapi import FastAPI
from sqlalchemy.ext.asyncio import create_async_engine
from coordlib.contrib.web import ASGIMiddleware
from coordlib.databases import AsyncSQLAlchemy
from shop import work
from shop.cluster import cluster

@contextlib.asynccontextmanager
async def lifespan(app):
    cluster.host_services(wait=False)
    yield
    await asyncio.to_thread(cluster.close)

app = FastAPI(lifespan=lifespan)
engine = create_async_engine(os.environ["DATABASE_URL"])
cluster.resource(AsyncSQLAlchemy("notes", engine, is_durable=False))
app.add_middleware(ASGIMiddleware, cluster=cluster, paths=["/"])
app.post("/visit/0")(work.visit)
app.post("/die")(work.die)

@app.post("/visit/1")
async def visit():
    async with cluster.lock("visits"):
        return await asyncio.to_thread(work.count)

@app.post("/note")
async def note():
    async with engine.begin() as connection:
        await connection.exec_driver_sql(work.INSERT)
    cluster.on_commit(work.send_receipt)
    return [os.getpid()]
"""

CELERY_TASKS = """
import os
from celery import Celery
from coordlib.databases import PostgreSQL
from shop import work
from shop.cluster import cluster

app = Celery("shop")
database = cluster.resource(PostgreSQL("notes", os.environ["CONNINFO"], is_durable=False))
app.task(work.visit, name="visit")
app.task(work.die, name="die")

@app.task(name="note")
def note(header):
    with cluster.join_transaction(header, "note") as tx:
        tx.enlist(database).execute(work.INSERT)
        tx.on_commit(work.send_receipt)
    return os.getpid(), tx.vote
"""


def find_server(name: str) -> str:
    """Return the path of a server in this environment. If it is missing, skip the test, or fail it in CI."""
    program = Path(sys.executable).with_name(name)
    if not program.exists():
        end = pytest.fail if os.environ.get("REQUIRE_DATABASES") == "1" else pytest.skip
        end(f"{name} is not installed: make servers")
    return str(program)


def write_shop(directory: Path, *, is_preloaded: bool) -> None:
    files = FILES | {
        "shop/work.py": WORK,
        "shop/settings.py": DJANGO_SETTINGS,
        "shop/views.py": DJANGO_VIEWS,
        "shop/wsgi.py": DJANGO_WSGI,
        "shop/asgi.py": DJANGO_WSGI.replace("wsgi", "asgi"),
        "shop/notes.py": FILES["shop/notes.py"]
        .replace("db.engine", "db.engine, is_durable=False")
        .replace("POST /notes", "POST /note")
        + FLASK_VIEWS,
        "shop/web.py": FASTAPI_VIEWS,
        "shop/tasks.py": CELERY_TASKS,
    }
    (directory / "shop").mkdir()
    for name, text in files.items():
        if is_preloaded:  # the guide says to leave this call to gunicorn's hook
            text = re.sub(r"^cluster\.host_services.*", "", text, flags=re.M)
        (directory / name).write_text(text)


class Visit(NamedTuple):
    worker: int
    number: int
    id: int


class Server(ABC):
    """
    An application server whose host runs the cluster's only member.

    Attributes:
        client: A cluster object that does not keep that member running.
        visits: The answers to all visits so far.
    """

    process: subprocess.Popen[bytes]

    def __init__(self, command: str, directory: Path, conninfo: str, **environment: str) -> None:
        name, *arguments = command.split()
        self._command = [find_server(name), *arguments]
        write_shop(directory, is_preloaded="--preload" in arguments)
        endpoint = f"tcp://127.0.0.1:{free_port()}"
        self.directory = directory
        self.client = coordlib.connect(endpoint, cluster="shop", secret=SECRET, start_timeout=60, request_timeout=60)
        self.visits: list[Visit] = []
        self._environment = {
            **{name: value for name, value in clean_environment().items() if not name.startswith("DJANGO_")},
            "PYTHONPATH": os.pathsep.join(map(str, (ROOT, ROOT / "transports", directory))),
            "PYTHONFAULTHANDLER": "1",
            "CONNINFO": conninfo,
            "DATABASE_URL": "postgresql+psycopg:///?" + urlencode(psycopg.conninfo.conninfo_to_dict(conninfo)),
            "COORDLIB_CLUSTER": "shop",
            "COORDLIB_NODE": "n1",
            "COORDLIB_MEMBERS": f"n1={endpoint}",
            "COORDLIB_SECRET": SECRET,
            "COORDLIB_DATA_DIR": str(directory / "data"),
            **environment,
        }

    def start(self) -> None:
        self.process = subprocess.Popen(
            self._command, cwd=self.directory, env=self._environment, stdin=subprocess.DEVNULL, start_new_session=True
        )

    def close(self) -> None:
        """Kill the server's remaining processes, printing their stack traces, and then kill its member."""
        self.client.close(timeout=0)
        if self.process.poll() is None:
            server = psutil.Process(self.process.pid)
            for process in [*server.children(recursive=True), server]:  # one at a time, to keep the stacks apart
                with suppress(psutil.NoSuchProcess):
                    process.send_signal(signal.SIGBUS)  # unlike SIGABRT, no server has a handler of its own for it
                    until(partial(has_ended, process.pid))
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        with suppress(ProcessLookupError, FileNotFoundError, IndexError):  # it has stopped, or has never started
            os.kill(host_of(self.directory / "data"), signal.SIGKILL)

    def visit_until(self, condition: Callable[[], bool]) -> None:
        def visit_and_check() -> bool:
            self.visits += self._visit()
            return condition()

        until(visit_and_check, 60)

    def visit_every_worker(self) -> set[int]:
        """Keep visiting until all workers have answered, and return their process ids."""

        def workers() -> set[int]:
            return {pid for pid in {visit.worker for visit in self.visits} if not has_ended(pid)}

        self.visit_until(lambda: len(workers()) == WORKERS)
        return workers()

    @abstractmethod
    def _visit(self) -> list[Visit]:
        """Send several requests at once, each of which takes a lock and mints an id."""

    @abstractmethod
    def kill_lock_holder(self) -> None:
        """Make a worker kill itself while it holds the lock that visits need."""

    @abstractmethod
    def add_note(self) -> int:
        """Make a worker insert a row and register a hook in the current transaction. Return its process id."""


class WebServer(Server):
    def __init__(self, command: str, directory: Path, conninfo: str, framework: str) -> None:
        port = free_port()
        arguments = ARGUMENTS[command.partition(" ")[0]].format(port=port, module=MODULES[framework])
        super().__init__(f"{command} {arguments}", directory, conninfo)
        url = f"http://127.0.0.1:{port}"
        self._http = httpx.Client(base_url=url, transport=Transport(url), headers={"Connection": "close"}, timeout=60)

    def close(self) -> None:
        self._http.close()
        super().close()

    def _visit(self) -> list[Visit]:
        def visit(number: int) -> Visit | None:
            try:
                return Visit(*self._http.post(f"/visit/{number % 2}").raise_for_status().json())
            except httpx.NetworkError, httpx.RemoteProtocolError:
                return None  # some servers refuse or drop connections while they start or reload

        with ThreadPoolExecutor(REQUESTS_AT_ONCE) as pool:
            return list(filter(None, pool.map(visit, range(REQUESTS_AT_ONCE))))

    def kill_lock_holder(self) -> None:
        with pytest.raises((httpx.ReadError, httpx.RemoteProtocolError)):
            self._http.post("/die")

    def add_note(self) -> int:
        return int(self._http.post("/note").raise_for_status().json()[0])


class CeleryServer(Server):
    def __init__(self, command: str, directory: Path, conninfo: str, redis_socket: Path) -> None:
        url = f"redis+socket://{redis_socket}"
        super().__init__(command, directory, conninfo, CELERY_BROKER_URL=url, CELERY_RESULT_BACKEND=url)
        self._celery = Celery(broker=url, backend=url, set_as_current=False, result_backend_thread_safe=True)
        coordlib.independent(self._celery)  # an earlier test may have made this process defer its tasks

    def close(self) -> None:
        # Celery's close() leaves these sockets to the garbage collector, whose warning would fail a later test.
        self._celery.backend.result_consumer.stop()
        self._celery.backend.client.connection_pool.disconnect()
        self._celery.producer_pool.force_close_all()
        self._celery.pool.force_close_all()
        self._celery.close()
        super().close()

    def _visit(self) -> list[Visit]:
        results = [self._celery.send_task("visit") for _ in range(REQUESTS_AT_ONCE)]
        return [Visit(*result.get(timeout=60)) for result in results]

    def kill_lock_holder(self) -> None:
        self._celery.send_task("die", ignore_result=True)

    def add_note(self) -> int:
        with self.client.export_transaction("note") as call:
            worker, vote = self._celery.send_task("note", [call.header]).get(timeout=60)
            call.receive(vote)
        return int(worker)
