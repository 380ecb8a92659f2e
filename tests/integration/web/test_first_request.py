"""Check that a process that serves requests starts recovering by its first one, at no cost to that request."""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import flask
import httpx
import psutil
import pytest

import coordlib
from coordlib.api.cluster.runtime import RECOVERY_LAUNCHES_MAX
from coordlib.contrib.web import WSGIMiddleware
from coordlib.testing.ports import free_port
from tests.support.application_servers import find_server
from tests.support.clusters import SECRET
from tests.support.programs import ROOT, until

# Each process that searches the resource for prepared branches creates a file that is named after its id.
RESOURCE = """
import os, pathlib, coordlib
from coordlib.databases import Resource

class Searched(Resource):
    def prepared(self):
        pathlib.Path(f"searched-{os.getpid()}").touch()
        return []
    begin = finish = None

cluster = coordlib.{kind}.from_env()
cluster.resource(Searched("searched"))
"""
FLASK = """
import flask
from coordlib.contrib.web import WSGIMiddleware
app = flask.Flask("app")
app.wsgi_app = WSGIMiddleware(app.wsgi_app, cluster, paths=[])
app.get("/")(lambda: str(os.getpid()))
"""
FASTAPI = """
import fastapi
from coordlib.contrib.web import ASGIMiddleware
app = fastapi.FastAPI()
app.add_middleware(ASGIMiddleware, cluster=cluster, paths=[])
app.get("/")(lambda: os.getpid())
"""
DJANGO = """
from django import conf, http, urls
from django.core.{api} import get_{api}_application
conf.settings.configure(
    ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], MIDDLEWARE=["coordlib.contrib.django.TransactionMiddleware"],
    COORDLIB_HANDLE=cluster, COORDLIB_PATHS=[], COORDLIB_DATABASES={{}},
)
urlpatterns = [urls.path("", lambda request: http.HttpResponse(str(os.getpid())))]
app = get_{api}_application()
"""
APPLICATIONS = {
    "Flask": RESOURCE.replace("{kind}", "Cluster") + FLASK,
    "FastAPI": RESOURCE.replace("{kind}", "AsyncCluster") + FASTAPI,
    "Django": RESOURCE.replace("{kind}", "Cluster") + DJANGO.format(api="wsgi"),
    "Django ASGI": RESOURCE.replace("{kind}", "Cluster") + DJANGO.format(api="asgi"),
}
ADDRESSES = {"gunicorn": "--no-control-socket --bind 127.0.0.1:{port}", "uvicorn": "--port {port}"}


@contextmanager
def serving(directory: Path, application: str, command: str) -> Iterator[tuple[psutil.Process, str]]:
    """Run a server, and yield its main process and its URL."""
    (directory / "app.py").write_text(APPLICATIONS[application])
    name, *options = command.split()
    port = free_port()
    arguments = [find_server(name), *options, *ADDRESSES[name].format(port=port).split(), "app:app"]
    variables = {**os.environ, "PYTHONPATH": str(ROOT), "COORDLIB_LOCAL_DIR": str(directory / "cluster")}
    with subprocess.Popen(arguments, cwd=directory, env=variables) as server:
        try:
            yield psutil.Process(server.pid), f"http://127.0.0.1:{port}/"
        finally:
            server.send_signal(signal.SIGTERM)


def searchers(directory: Path) -> set[int]:
    return {int(path.name.removeprefix("searched-")) for path in directory.glob("searched-*")}


@pytest.mark.parametrize(
    ("application", "command"),
    [
        ("Flask", "gunicorn --workers 2"),
        ("Flask", "gunicorn --workers 2 --preload"),
        ("Django", "gunicorn --workers 2 --preload"),
        ("Django ASGI", "gunicorn --workers 2 --preload --worker-class uvicorn_worker.UvicornWorker"),
        ("FastAPI", "uvicorn --workers 2 --lifespan off"),
    ],
)
def test_each_worker_recovers_after_a_plain_request_and_the_master_starts_nothing(
    tmp_path: Path, application: str, command: str
) -> None:
    workers: set[int] = set()
    with serving(tmp_path, application, command) as (master, url):

        def have_both_answered() -> bool:
            with suppress(httpx.ConnectError):
                workers.add(int(httpx.get(url, trust_env=False, timeout=30).text))
            return len(workers) == 2

        until(have_both_answered)
        until(lambda: searchers(tmp_path) >= workers)
        # Django's middleware starts the cluster object wherever it is loaded, so that the member runs while idle.
        assert application.startswith("Django") or master.pid not in searchers(tmp_path)


@pytest.mark.parametrize(("application", "command"), [("Django", "gunicorn"), ("FastAPI", "uvicorn")])
def test_a_worker_that_announces_itself_recovers_without_a_request(
    tmp_path: Path, application: str, command: str
) -> None:
    with serving(tmp_path, application, command):
        until(lambda: searchers(tmp_path))


def unreachable() -> coordlib.Cluster:
    return coordlib.Cluster.connect(f"tcp://127.0.0.1:{free_port()}", cluster="shop", secret=SECRET)


def get_health(cluster: coordlib.Cluster) -> str:
    app = flask.Flask("app")
    app.get("/")(lambda: "ok")
    return httpx.Client(transport=httpx.WSGITransport(WSGIMiddleware(app, cluster, paths=[]))).get("http://app/").text


def test_a_failed_start_is_logged_once_and_raised_only_by_a_use_of_the_cluster(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    cluster = unreachable()
    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert [get_health(cluster) for _ in range(3)] == ["ok"] * 3
    assert [record.levelno for record in caplog.records if "new thread" in record.getMessage()] == [logging.ERROR]
    with pytest.raises(RuntimeError, match="can't start new thread"):
        cluster.map("orders").get(1)
    cluster.close()


def test_a_request_does_not_restart_a_closed_cluster(caplog: pytest.LogCaptureFixture) -> None:
    cluster = unreachable()
    cluster.close()
    assert get_health(cluster) == "ok"
    assert "could not start" not in caplog.text
    with pytest.raises(coordlib.ClusterClosed):
        cluster.map("orders").get(1)


def test_a_suite_with_an_application_for_each_test_starts_only_a_few_cluster_objects() -> None:
    """The cluster is down, too, which must not keep the requests from being answered."""
    clusters = [unreachable() for _ in range(3 * RECOVERY_LAUNCHES_MAX)]
    with ExitStack() as stack:
        for cluster in clusters:
            stack.callback(cluster.close)
            assert get_health(cluster) == "ok"
        assert sum(cluster._node.is_launched() for cluster in clusters) == RECOVERY_LAUNCHES_MAX


def test_a_request_does_not_start_a_cluster_in_memory() -> None:
    cluster = coordlib.local()
    assert get_health(cluster) == "ok"
    assert not cluster._node.is_launched()


def test_a_request_does_not_start_the_cluster_of_the_pytest_plugin(tmp_path: Path) -> None:
    test = "def test():\n    assert app.test_client().get().text\n    assert not cluster._node.is_launched()\n"
    (tmp_path / "test_app.py").write_text(APPLICATIONS["Flask"] + test)
    command = [sys.executable, "-m", "pytest", "--coordlib-local"]
    subprocess.run(command, cwd=tmp_path, env={**os.environ, "PYTHONPATH": str(ROOT)}, check=True)
