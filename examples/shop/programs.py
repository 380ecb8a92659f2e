"""Create the shop's databases, and start and stop its programs. In production, systemd or Kubernetes does this."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import httpx
import psycopg

from coordlib.testing.databases import DatabaseServer, PostgreSQLServer, ServerMissing
from coordlib.testing.ports import free_endpoints, free_port

ROOT: Final = Path(__file__).resolve().parent.parent
COMMANDS: Final = {
    "orders": "uvicorn shop.orders:app --workers 2 --port {port} --no-access-log --timeout-worker-healthcheck 60",
    "inventory": "gunicorn shop.inventory.wsgi --workers 2 --threads 4 --bind 127.0.0.1:{port} --no-control-socket",
    "shipping": "shop.shipping",
}
START_SECONDS: Final = 90.0
STOP_SECONDS: Final = 40.0


class Program:
    """
    One of the shop's programs: a web server with its workers, the relay, or Celery.

    Args:
        command: The arguments for `python -m`.
        port: The port that the server listens on, or 0 if the program is not a server.
        variables: Additional environment variables.
        log: The file for the program's output. By default, it shares the output of this process.
    """

    def __init__(self, command: str, port: int, variables: Mapping[str, str], log: Path | None = None) -> None:
        self.port = port
        self.url = f"http://127.0.0.1:{port}"
        self._command = command.format(port=port)
        self.variables = variables
        self.log = log
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> subprocess.Popen[bytes]:
        """Start the program in its own process group. It receives SIGTERM if the calling thread exits."""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("COORDLIB_")}
        paths = os.pathsep.join(filter(None, [str(ROOT), str(ROOT.parent), inherited.get("PYTHONPATH")]))
        with ExitStack() as stack:
            output = stack.enter_context(self.log.open("ab")) if self.log else None
            self.process = subprocess.Popen(
                ["setpriv", "--pdeathsig", "TERM", sys.executable, "-m", *self._command.split()],
                env={**inherited, "PYTHONPATH": paths, **self.variables},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        return self.process

    def wait_until_ready(self) -> None:
        """Wait until the server answers HTTP requests. Raises RuntimeError if it exits or takes too long to start."""
        assert self.process is not None
        deadline = time.monotonic() + START_SECONDS
        while self.port:
            with suppress(httpx.TransportError):
                httpx.get(self.url, verify=False, trust_env=False)
                return
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{self._command} did not start")
            time.sleep(0.1)

    def kill(self) -> None:
        """Kill all of the program's processes."""
        if self.process is not None:
            with suppress(ProcessLookupError, PermissionError):  # macOS refuses to signal a group of zombies
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
            self.process = None

    def stop(self) -> None:
        """Ask the program to shut down, and kill it if it has not exited within `STOP_SECONDS`."""
        if self.process is not None:
            self.process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(STOP_SECONDS)
        self.kill()


class Broker(DatabaseServer):
    """A temporary Redis server that writes each task to its disk. `options` are added to its command line."""

    def __init__(self, *options: str) -> None:
        if shutil.which("redis-server") is None:
            raise ServerMissing("Redis is not installed: run `apt install redis-server` or `brew install redis`")
        self._options = ["--port", "0", "--appendonly", "yes", "--appendfsync", "always", *options]
        super().__init__()
        self.url = f"redis+socket://{self.socket}"

    @property
    def socket(self) -> Path:
        return self.directory / "socket"

    def _create(self) -> None:
        """Do nothing, because Redis creates its own files."""

    def _command(self) -> list[str]:
        return [str(shutil.which("redis-server")), "--unixsocket", str(self.socket), *self._options]

    def _is_ready(self) -> bool:
        with socket.socket(socket.AF_UNIX) as client:
            return client.connect_ex(str(self.socket)) == 0


def database_server() -> PostgreSQLServer:
    return PostgreSQLServer(max_prepared_transactions=100)


def database_variables(server: PostgreSQLServer) -> dict[str, str]:
    return {"PGHOST": str(server.directory), "PGUSER": "coordlib", "DJANGO_SETTINGS_MODULE": "shop.inventory.settings"}


def create_databases(server: PostgreSQLServer, stock: Mapping[str, int]) -> None:
    """Create both databases with their tables, and fill the inventory."""
    with psycopg.connect(server.dsn(), autocommit=True) as connection:
        connection.execute("CREATE DATABASE orders")
        connection.execute("CREATE DATABASE inventory")
    with tempfile.TemporaryDirectory() as directory:
        variables = {**database_variables(server), "COORDLIB_LOCAL_DIR": directory}
        for command in ("shop.orders", "django migrate --verbosity 0"):
            if Program(command, 0, variables).start().wait():
                raise RuntimeError(f"{command} failed")
    with psycopg.connect(server.dsn("inventory")) as connection:
        connection.cursor().executemany("INSERT INTO inventory_stock VALUES (%s, %s)", stock.items())


@contextmanager
def celery_worker(server: PostgreSQLServer, broker: Broker, log: Path | None = None) -> Iterator[Program]:
    """Run the shop's tasks. They need neither the cluster nor Django."""
    variables = {**database_variables(server), "DJANGO_SETTINGS_MODULE": "", "CELERY_BROKER_URL": broker.url}
    worker = Program("celery --quiet --app shop.shipping worker --concurrency 2", 0, variables, log)
    worker.start()
    try:
        yield worker
    finally:
        worker.stop()


@contextmanager
def running(
    server: PostgreSQLServer,
    directory: Path,
    commands: Mapping[str, str] = COMMANDS,
    log: Path | None = None,
    variables: Mapping[str, str] | None = None,
) -> Iterator[dict[str, Program]]:
    """
    Run the three programs as if on three hosts. Each starts a member that keeps its files under `directory`.

    `variables` override the environment variables of all three.
    """
    ports = {"orders": free_port(), "inventory": free_port(), "shipping": 0}
    new_key = [sys.executable, "-m", "coordlib", "keys", "new"]
    secret = subprocess.check_output(new_key, cwd=ROOT.parent, text=True).strip()
    common = {
        **database_variables(server),
        "INVENTORY_URL": f"http://127.0.0.1:{ports['inventory']}",
        "COORDLIB_CLUSTER": "shop",
        "COORDLIB_MEMBERS": ",".join(map("=".join, free_endpoints(list(commands)).items())),
        "COORDLIB_SECRET": secret,
        **(variables or {}),
    }
    programs = {}
    with ExitStack() as stack:
        for name, command in commands.items():
            own = {"COORDLIB_NODE": name, "COORDLIB_DATA_DIR": str(directory / name)}
            programs[name] = Program(command, ports[name], common | own, log)
            stack.callback(programs[name].stop)
            programs[name].start()
        for program in programs.values():
            program.wait_until_ready()
        yield programs
