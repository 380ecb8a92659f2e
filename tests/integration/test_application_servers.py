"""Run the set-up of docs/guide/frameworks.md under real application servers."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psutil
import psycopg
import pytest

import coordlib
from coordlib.testing.databases import PostgreSQLServer
from tests.support.application_servers import SETUPS, WORKERS, CeleryServer, Server, WebServer
from tests.support.programs import ROOT, has_ended, until

pytestmark = pytest.mark.slow


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "framework" in metafunc.fixturenames:
        count = None if metafunc.config.getoption("--all-frameworks") else 1
        cells = [
            pytest.param(
                command,
                framework,
                id=f"{name}-{framework}".replace(" ", "_"),
                marks=[pytest.mark.uwsgi] if "uWSGI" in name else [],
            )
            for name, command, frameworks in SETUPS
            for framework in frameworks.split(", ")[:count]
        ]
        metafunc.parametrize(("command", "framework"), cells)


@pytest.fixture
def conninfo(postgresql_server: PostgreSQLServer) -> str:
    name = f"notes_{os.urandom(4).hex()}"
    with psycopg.connect(postgresql_server.dsn(), autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    with psycopg.connect(postgresql_server.dsn(name)) as connection:
        connection.execute("CREATE TABLE note (text text)")
    return postgresql_server.dsn(name)


@pytest.fixture
def server(
    command: str, framework: str, conninfo: str, short_tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[Server]:
    server: Server
    if framework == "Celery":
        server = CeleryServer(command, short_tmp_path, conninfo, request.getfixturevalue("redis_socket"))
    else:
        server = WebServer(command, short_tmp_path, conninfo, framework)
    with closing(server):
        yield server


def hosts_of_service(client: coordlib.Cluster) -> set[int]:
    return {client.service("shop").process_id() for _ in range(4 * WORKERS)}


def test_a_server_survives_a_kill_and_a_reload_and_stops_gracefully(
    server: Server, command: str, conninfo: str
) -> None:
    server.start()
    client = server.client
    client.start()  # the member runs although no request has arrived
    workers = server.visit_every_worker()
    if isinstance(server, WebServer):
        until(lambda: hosts_of_service(client) == workers)
    if command.startswith("uwsgi"):
        assert psutil.Process(server.process.pid).num_threads() == 1

    # This precedes the reload, because Granian exits if a worker dies within seconds of replacing another.
    server.kill_lock_holder()
    until(lambda: any(map(has_ended, workers)))
    if command.startswith("hypercorn"):  # it does not replace the worker, but exits
        server.process.wait(60)
        server.start()
    workers = server.visit_every_worker()

    server.process.send_signal(signal.SIGHUP)
    server.visit_until(lambda: all(map(has_ended, workers)))
    workers = server.visit_every_worker()

    assert len({visit.number for visit in server.visits}) == len(server.visits)
    assert len({visit.id for visit in server.visits}) == len(server.visits)

    with client.transaction():
        voter = server.add_note()
        server.process.terminate()
        until(lambda: all(map(has_ended, workers - {voter})))
        time.sleep(1)  # otherwise a voter that is merely the last to exit would pass
        assert not has_ended(voter)
    server.process.wait(60)
    assert (server.directory / "receipt").exists()
    with psycopg.connect(conninfo) as connection:
        assert connection.execute("TABLE note").fetchall() == [("hello",)]


EXIT_INSTEAD_OF_RESTARTING = """
import gc, pathlib, sys, zmq

def count_open_contexts(event, arguments):
    if event == "os.exec":
        count = sum(type(item) is zmq.Context and not item.closed for item in gc.get_objects())
        pathlib.Path("open-contexts").write_text(str(count))
        os._exit(0)

sys.addaudithook(count_open_contexts)
"""


def test_the_cluster_object_is_closed_before_celery_restarts_itself(
    conninfo: str, short_tmp_path: Path, redis_socket: Path
) -> None:
    """Celery closes every file descriptor first, which makes libzmq abort the process if it is still using one."""
    command = f"celery --app shop.tasks worker --concurrency {WORKERS}"
    with closing(CeleryServer(command, short_tmp_path, conninfo, redis_socket)) as server:
        with (short_tmp_path / "shop/tasks.py").open("a") as tasks:
            tasks.write(EXIT_INSTEAD_OF_RESTARTING)
        server.start()
        server.visit_every_worker()
        server.process.send_signal(signal.SIGHUP)
        assert server.process.wait(60) == 0
    assert (short_tmp_path / "open-contexts").read_text() == "0"


APPLICATION = """
import os, coordlib

cluster = coordlib.Cluster.from_env()

@cluster.participant("shop")
class Shop:
    def visit(self):
        return f"{os.getpid()} {cluster.counter('visits').add()}"
"""

MANAGE = """
import sys
from django.conf import settings
from django.core.management import execute_from_command_line

settings.configure(DEBUG=True, ROOT_URLCONF="urls", WSGI_APPLICATION="wsgi.application")
import shop  # the autoreloader's process imports this too, as it does models
execute_from_command_line(sys.argv)
"""

RELOADING = """
import os
from shop import cluster

cluster.host_services()
host, number = map(int, cluster.service("shop").visit().split())
print("visit", number, host == os.getpid(), flush=True)
cluster.close()
os._exit(3 if number == 1 else 0)  # exit status 3 makes the autoreloader restart the server
"""


def test_runserver_hosts_services_and_keeps_a_local_cluster_over_a_reload(tmp_path: Path) -> None:
    files = {"manage": MANAGE, "shop": APPLICATION, "wsgi": RELOADING, "urls": "urlpatterns = []"}
    for name, text in files.items():
        (tmp_path / f"{name}.py").write_text(text)
    environment = {"PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'transports'}", "COORDLIB_LOCAL_DIR": "local"}
    command = [sys.executable, "manage.py", "runserver"]
    lines = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True, timeout=100).splitlines()
    assert [line for line in lines if line.startswith("visit")] == ["visit 1 True", "visit 2 True"]
