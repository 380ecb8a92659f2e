"""The processes of the demo: three hosts, two services, and optionally database or etcd servers."""

import json
import os
import select
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import coordlib
from coordlib.testing.databases import DatabaseServer, MariaDBServer, MySQLServer, PostgreSQLServer
from coordlib.testing.etcd import EtcdCluster
from coordlib.testing.ports import free_endpoints
from examples.demo.books import OPENING, Book
from examples.demo.hosts import kill_member

HOSTS: Final = ("host-1", "host-2", "host-3")
SERVICES: Final = tuple(OPENING)
WAIT_SECONDS: Final = 70.0
"""The timeout for each step of the demo. A step normally takes a few seconds, unless the machine is overloaded."""

ROOT: Final = Path(__file__).resolve().parents[2]


class DemoFailed(Exception):
    """A process exited unexpectedly, or a step of the demo timed out."""


class Program:
    """
    A module of the demo that runs in its own process.

    The process exits when its standard input is closed, so it does not outlive the demo even if the demo is killed.
    """

    def __init__(self, name: str, arguments: list[str], directory: Path, variables: dict[str, str]) -> None:
        self.name = name
        self._log = directory / f"{name}.log"
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("COORDLIB_")}
        paths = os.pathsep.join(filter(None, [str(ROOT), inherited.get("PYTHONPATH")]))
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", *arguments],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                cwd=directory,
                env={**inherited, "PYTHONPATH": paths, **variables},
                start_new_session=True,  # Ctrl-C reaches only the demo, which then cleans up
            )

    def send(self, line: str) -> None:
        assert self.process.stdin is not None
        with suppress(BrokenPipeError):  # `receive` reports that the process has exited
            self.process.stdin.write(f"{line}\n".encode())

    def receive(self) -> str:
        """Return the next line of output, or raise DemoFailed with the tail of the program's log if none arrives."""
        output = self.process.stdout
        assert output is not None
        is_readable = select.select([output], [], [], WAIT_SECONDS)[0]
        if is_readable and (line := output.readline()):
            return line.decode().strip()
        log = "\n".join(self._log.read_text(errors="replace").splitlines()[-10:])
        raise DemoFailed(f"{self.name} {'has ended' if is_readable else 'does not answer'}. Its log:\n{log}")


class Deployment(ExitStack):
    """
    All processes and files of the demo. They are removed when the `with` block exits.

    Attributes:
        running: The program of each running host and service, by name.
        servers: The database server of each service, if it has one.
        client: The demo's own cluster object, which is created by `open`.
    """

    client: coordlib.Cluster

    def __init__(self) -> None:
        super().__init__()
        self.directory = Path(self.enter_context(TemporaryDirectory(prefix="coordlib-demo-")))
        self.running: dict[str, Program] = {}
        self.books: dict[str, Book] = {}
        self.servers: dict[str, DatabaseServer] = {}
        self._variables: dict[str, str] = {}

    def open(self, database: str, *, has_etcd: bool, shards: int) -> None:
        """
        Start all servers, hosts and services, and wait until they are ready.

        Raises:
            ServerMissing: The database or etcd is not installed.
        """
        for service in SERVICES:
            self.books[service] = self._open_book(service, database)
            self.books[service].create(OPENING[service])
        endpoints = free_endpoints(HOSTS, shards)
        secret = subprocess.check_output([sys.executable, "-m", "coordlib", "keys", "new"], cwd=ROOT, text=True).strip()
        self._variables = {
            "COORDLIB_CLUSTER": "demo",
            "COORDLIB_MEMBERS": ",".join(map("=".join, endpoints.items())),
            "COORDLIB_SECRET": secret,
            "COORDLIB_SHARDS": str(shards),
            "COORDLIB_START_TIMEOUT": str(WAIT_SECONDS),
        }
        if has_etcd:
            etcd = self.enter_context(EtcdCluster(directory=str(self.directory)))
            self._variables["COORDLIB_LOG"] = etcd.url
        self.callback(lambda: self.kill(*self.running))
        self.start(*HOSTS, *SERVICES)
        client = coordlib.connect(list(endpoints.values()), cluster="demo", secret=secret, request_timeout=WAIT_SECONDS)
        self.callback(client.close, timeout=0)
        client.start()
        self.client = client

    def _open_book(self, service: str, database: str) -> Book:
        if database == "postgres":
            self.servers[service] = postgres = self.enter_context(PostgreSQLServer())
            return Book(database, postgres.dsn())
        if database in ("mysql", "mariadb"):
            kind = MySQLServer if database == "mysql" else MariaDBServer
            server = self.enter_context(kind("--innodb-flush-log-at-trx-commit=1", "--sync-binlog=1"))
            self.servers[service] = server
            Book(database, json.dumps(server.options())).run("CREATE DATABASE books")
            return Book(database, json.dumps(server.options("books")))
        return Book("file", str(self.directory / f"{service}.db"))

    def start(self, *names: str) -> None:
        """Start these hosts and services, and wait until they are ready."""
        for name in names:
            home = self.directory / name
            home.mkdir(mode=0o700, exist_ok=True)
            if name in SERVICES:
                arguments = ["examples.demo.ledger", name, *self.books[name]]
                own = {}
            else:
                place = "TMPDIR" if "COORDLIB_LOG" in self._variables else "COORDLIB_DATA_DIR"
                arguments = ["examples.demo.orders"]
                own = {"COORDLIB_NODE": name, place: str(home)}
            self.running[name] = Program(name, arguments, self.directory, self._variables | own)
        for name in names:
            self.running[name].receive()

    def kill(self, *names: str) -> None:
        """Send SIGKILL to all processes of these hosts and services, and wait until they are dead."""
        for name in names:
            with self.running.pop(name).process as process:
                # Suspend the shop first, so that neither it nor its member can react to the other's death.
                process.send_signal(signal.SIGSTOP)
                try:
                    kill_member(self.directory / name)
                finally:
                    process.kill()
            kill_member(self.directory / name)  # in case a member was just starting
