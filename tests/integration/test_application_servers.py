"""Test an application under gunicorn, uvicorn, Celery and Django's runserver while workers die or are replaced."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from celery import Celery

import coordlib
from coordlib.testing.ports import free_port
from tests.support.clusters import SECRET
from tests.support.programs import ROOT, has_ended, host_of, until

APPLICATION = """
import asyncio, os, coordlib

cluster = coordlib.Cluster.from_env()

def visit():
    with cluster.lock("x"):
        return f"{os.getpid()} {cluster.counter('visits').add()}"

@cluster.participant("shop")
class Shop:
    def visit(self):
        return visit()

def wsgi(environ, start_response):
    start_response("200 OK", [])
    return [visit().encode()]

async def asgi(scope, receive, send):
    text = await asyncio.to_thread(visit)
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": text.encode()})
"""

STARTED = "import shop; shop.cluster.start(wait=False); wsgi = shop.wsgi"

HOSTING = """
from contextlib import asynccontextmanager
from fastapi import FastAPI
from shop import cluster, wsgi

cluster.start(wait=False)

@asynccontextmanager
async def lifespan(app):
    cluster.host_services(wait=False)
    yield
    cluster.close()

app = FastAPI(lifespan=lifespan)
"""

HOOKS = """
def post_worker_init(worker):
    from shop import cluster
    cluster.host_services(wait=False)
"""

TASKS = """
import json, os, celery, shop

app = celery.Celery(include=["tasks"])  # on macOS, workers are spawned and must import this module themselves
app.conf.update(json.loads(os.environ["QUEUE"]))
app.task(shop.visit, name="visit")
"""


class Server:
    """
    An application server in a subprocess. Its socket is bound in advance, so early requests wait instead of failing.
    """

    def __init__(self, command: str, directory: Path) -> None:
        modules = {"shop": APPLICATION, "started": STARTED, "hosting": HOSTING, "hooks": HOOKS, "tasks": TASKS}
        for name, text in modules.items():
            (directory / f"{name}.py").write_text(text)
        for name in ("outbox", "queue", "results"):
            (directory / name).mkdir()
        queue = {
            "broker_url": "filesystem://localhost",
            "broker_transport_options": {
                **dict.fromkeys(("data_folder_in", "control_folder"), f"{directory}/queue"),
                "data_folder_out": f"{directory}/outbox",
                "polling_interval": 0.02,
            },
            "result_backend": f"file://{directory}/results",
        }
        self._celery = Celery() if command.startswith("celery") else None
        if self._celery:
            self._celery.conf.update(queue)
        self._directory = directory
        self._sending = threading.Lock()
        self._address = f"{directory}/http"
        self.data_dir = directory / "data"
        self.endpoint = f"tcp://127.0.0.1:{free_port()}"
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(self._address)
            listener.listen(100)
            self.process = subprocess.Popen(
                [sys.executable, "-m", *command.format(socket=listener.fileno()).split()],
                cwd=directory,
                pass_fds=[listener.fileno()],
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                text=True,
                env={
                    **{name: value for name, value in os.environ.items() if not name.startswith("COORDLIB_")},
                    "PYTHONPATH": os.pathsep.join(map(str, (ROOT, ROOT / "transports", directory))),
                    "QUEUE": json.dumps(queue),
                    "COORDLIB_CLUSTER": "shop",
                    "COORDLIB_NODE": "n1",
                    "COORDLIB_MEMBERS": f"n1={self.endpoint}",
                    "COORDLIB_SECRET": SECRET,
                    "COORDLIB_DATA_DIR": str(self.data_dir),
                },
            )

    def visit(self, _: int = 0) -> tuple[int, int]:
        """Send one request or task, and return the counter's new value and the process id of the worker."""
        if self._celery:
            # Celery's worker crashes on a message file that is still empty, so move only complete files into the queue.
            with self._sending:
                result = self._celery.send_task("visit")
                for path in self._directory.glob("outbox/*"):
                    path.rename(self._directory / "queue" / path.name)
            text = result.get(timeout=20, interval=0.02)
        else:
            with socket.socket(socket.AF_UNIX) as client:
                client.settimeout(20)
                client.connect(self._address)
                client.sendall(b"GET / HTTP/1.0\r\n\r\n")
                text = client.makefile().read().rpartition("\n")[2]
        worker, number = text.split()
        return int(number), int(worker)

    def visits(self) -> list[int]:
        """Send twenty requests or tasks from eight threads, and return the counter value that each one reported."""
        with ThreadPoolExecutor(8) as pool:
            return [number for number, _ in pool.map(self.visit, range(20))]

    def stop(self) -> None:
        """Stop the application server and its coordlib member. Wait until all their processes have closed stdout."""
        self.process.terminate()
        assert self.process.wait(20) == 0
        if not has_ended(pid := host_of(self.data_dir)):
            os.kill(pid, signal.SIGTERM)  # otherwise the member would wait for another application to attach
        sys.stdout.write(self.process.communicate(timeout=20)[0])


@contextmanager
def serving(command: str, directory: Path) -> Iterator[Server]:
    server = Server(command, directory)
    try:
        yield server
    finally:
        if server.process.poll() is None:
            os.killpg(server.process.pid, signal.SIGKILL)
            sys.stdout.write(server.process.communicate()[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "gunicorn --workers 3 --bind fd://{socket} --no-control-socket --preload started:wsgi",
        "uvicorn --workers 3 --fd {socket} --lifespan off shop:asgi",
    ],
    ids=["gunicorn", "uvicorn"],
)
def test_no_update_is_lost_when_web_workers_are_killed_or_replaced(command: str, short_tmp_path: Path) -> None:
    with serving(command, short_tmp_path) as server:
        number, worker = server.visit()
        assert number == 1
        assert sorted(server.visits()) == list(range(2, 22))
        os.kill(worker, signal.SIGKILL)
        assert sorted(server.visits()) == list(range(22, 42))
        if command.startswith("gunicorn"):  # uvicorn may drop new connections during a reload
            server.process.send_signal(signal.SIGHUP)
            assert sorted(server.visits()) == list(range(42, 62))
        server.stop()


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "gunicorn --workers 3 --bind fd://{socket} --no-control-socket --config hooks.py hosting:wsgi",
        "gunicorn --workers 3 --bind fd://{socket} --no-control-socket --config hooks.py --preload hosting:wsgi",
        "uvicorn --workers 3 --fd {socket} hosting:app",
    ],
    ids=["gunicorn", "gunicorn-preload", "uvicorn"],
)
def test_every_worker_hosts_the_services_and_the_main_process_does_not(command: str, short_tmp_path: Path) -> None:
    with serving(command, short_tmp_path) as server:
        with coordlib.connect(server.endpoint, cluster="shop", secret=SECRET, start_timeout=60) as client:
            hosts: set[int] = set()

            def count_hosts() -> int:
                hosts.add(int(client.service("shop").visit().split()[0]))
                return len(hosts)

            until(lambda: count_hosts() == 3, 60)
            assert [count_hosts() for _ in range(8)] == [3] * 8
        assert server.process.pid not in hosts
        server.stop()


@pytest.mark.slow
def test_celery_may_replace_its_workers(short_tmp_path: Path) -> None:
    # Each of the three workers exits after six tasks, so twenty tasks force at least one replacement.
    command = "celery --app tasks worker --concurrency 3 --max-tasks-per-child 6 --without-mingle"
    with serving(command, short_tmp_path) as server:
        assert sorted(server.visits()) == list(range(1, 21))
        server.stop()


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


@pytest.mark.slow
def test_runserver_hosts_services_and_keeps_a_local_cluster_over_a_reload(tmp_path: Path) -> None:
    files = {"manage": MANAGE, "shop": APPLICATION, "wsgi": RELOADING, "urls": "urlpatterns = []"}
    for name, text in files.items():
        (tmp_path / f"{name}.py").write_text(text)
    environment = {"PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'transports'}", "COORDLIB_LOCAL_DIR": "local"}
    command = [sys.executable, "manage.py", "runserver"]
    lines = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True, timeout=100).splitlines()
    assert [line for line in lines if line.startswith("visit")] == ["visit 1 True", "visit 2 True"]
