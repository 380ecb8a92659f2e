"""
The deployment for the recovery tests: members, databases, a service, and application processes that can be killed.

The tests run money transfers. A transfer is a transaction that writes its id (`number`) and an amount to several data
stores (`places`). A store is a database, the "vault" service or a map. The amounts sum to 0, and either all of the
writes must commit or none. `await_end` checks that this happens within the time bounds given in
docs/internals/transaction-protocol.md.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import psycopg
import pymysql

import coordlib
from coordlib.api.base import ask_gen
from coordlib.api.transactions.recovery import agent
from coordlib.config.model import Timing
from coordlib.databases import PostgreSQL
from coordlib.databases.mariadb import resource as mariadb
from coordlib.databases.mariadb.resource import MariaDB
from coordlib.machine.transactions import Transactions
from coordlib.testing.databases import MariaDBServer, PostgreSQLServer
from coordlib.txn import recovery, service_record
from coordlib.wire.messages import RequestKind
from tests.support.remote_members import Links, RemoteMembers

__all__ = ["EVERYWHERE", "NOWHERE", "TIMEOUT_SECONDS", "Bounds", "Deployment", "Process"]

ROOT: Final = Path(__file__).resolve().parents[3]
SESSION_TTL_SECONDS: Final = 4.0
TIMEOUT_SECONDS: Final = 4.0
"""The timeout for transactions that a test lets expire. Like the session TTL, it must outlast a host stall of 2 s."""

SEARCH_EVERY_MS: Final = 500
"""The interval between recovery scans. It is shorter than the default because these tests mostly wait for scans."""

EVERYWHERE: Final = ["first", "second", "vault", "map"]
NOWHERE: Final[list[str]] = []
PLACES: Final = ("first", "second", "third", "vault", "map")


class Bounds:
    """
    Upper bounds, in seconds, on how long a branch stays prepared. See docs/internals/transaction-protocol.md.

    Attributes:
        answer: The timeout for one request to the cluster. Each of the bounds below includes this time.
        decided: The bound if the initiator dies after the commit decision is recorded.
        undecided: The bound if the initiator dies before the commit decision is recorded.
        redelivery: The bound if the initiator is alive, but its first attempt to deliver the decision fails.
    """

    answer = Timing().request_timeout_ms / 1000
    poll = agent.POLL_SECONDS
    search = SEARCH_EVERY_MS / 1000 + poll
    ask = service_record.ASK_EVERY_MS_MAX / 1000 + poll
    detached = mariadb._WAIT_AFTER_CLOSE_S + search  # MariaDB needs one more recovery scan
    decided = max(ask, search + detached) + answer
    undecided = SESSION_TTL_SECONDS + decided
    redelivery = recovery.ATTEMPT_TIMEOUT_MS / 1000 + recovery.PAUSE_SECONDS_MAX + answer


class Process:
    """A child process that runs the test application in `application.py`."""

    def __init__(self, role: str, settings: dict[str, Any]) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.support.crash_points.application", role],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._is_open = False
        self.send(settings)

    def send(self, message: dict[str, Any]) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(message) + "\n")
        self._process.stdin.flush()

    def resume(self) -> None:
        """Let the process continue after it has paused and printed "waiting"."""
        self.send({})

    def read_line(self) -> str:
        """Return the next line that the process prints, or an empty string if it has exited."""
        assert self._process.stdout is not None
        return self._process.stdout.readline().strip()

    def ready(self) -> Process:
        if not self._is_open:
            assert self.read_line() == "open"
            self._is_open = True
        return self

    def signal(self, number: signal.Signals) -> None:
        os.kill(self._process.pid, number)

    def wait_for_crash(self) -> None:
        """Wait for the process to exit, and assert that it died of SIGKILL without printing anything more."""
        assert self.read_line() == ""
        assert self._process.wait() == -signal.SIGKILL

    def kill(self) -> None:
        self._process.kill()
        self.wait_for_crash()

    @property
    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def end(self) -> None:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.close()
        self._process.wait()
        self._process.stdout.close()


_numbers = itertools.count(1)


class _PostgreSQLPlace:
    def __init__(self, server: PostgreSQLServer, name: str) -> None:
        self.server = server
        self._name = name
        with psycopg.connect(server.dsn(), autocommit=True) as connection:
            connection.execute(f'CREATE DATABASE "{name}"')
        self.execute("CREATE TABLE transfers (number text PRIMARY KEY, amount bigint NOT NULL)")

    def execute(self, sql: str) -> list[Any]:
        with psycopg.connect(self.address(), autocommit=True) as connection:
            cursor = connection.execute(sql)
            return cursor.fetchall() if cursor.description else []

    def address(self, through: str = "") -> str:
        """Return the database's DSN. If `through` is given, the DSN points to that proxy socket."""
        dsn = self.server.dsn(self._name)
        return dsn.replace(str(self.server.directory), os.path.dirname(through)) if through else dsn

    def rows(self) -> dict[str, int]:
        return dict(self.execute("SELECT number, amount FROM transfers"))

    def prepared(self) -> list[str]:
        sql = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()"
        return [gid for (gid,) in self.execute(sql)]

    def end_by_hand(self, verb: str) -> None:
        """COMMIT or ROLLBACK all prepared transactions, as an administrator would."""
        for gid in self.prepared():
            self.execute(f"{verb} PREPARED '{gid}'")

    def resource(self, name: str) -> Any:
        return PostgreSQL(name, self.address(), is_durable=False)


class _MariaDBPlace:
    def __init__(self, server: MariaDBServer, name: str) -> None:
        self.server = server
        self._name = name.replace("-", "_")
        with pymysql.connect(**server.options()) as connection, connection.cursor() as cursor:
            cursor.execute(f"CREATE DATABASE {self._name}")
        self.execute("CREATE TABLE transfers (number VARCHAR(40) PRIMARY KEY, amount BIGINT NOT NULL)")

    def execute(self, sql: str) -> Any:
        with self.connect(autocommit=True) as connection, connection.cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchall()

    def connect(self, **parameters: Any) -> Any:
        """
        Open a PyMySQL connection to the database.

        We create the socket ourselves, because PyMySQL leaks a socket when it fails to connect.
        """
        connection = pymysql.connect(**self.address(), **parameters, defer_connect=True)
        unix = socket.socket(socket.AF_UNIX)
        try:
            unix.connect(str(self.server.socket))
            connection.connect(unix)
        except OSError as error:
            unix.close()
            raise pymysql.OperationalError(2003, str(error)) from error
        except BaseException:
            unix.close()
            raise
        return connection

    def address(self, through: str = "") -> dict[str, Any]:
        return self.server.options(self._name)

    def rows(self) -> dict[str, int]:
        return dict(self.execute("SELECT number, amount FROM transfers"))

    def prepared(self) -> list[str]:
        found = []
        for format_id, gtrid_size, _, data in self.execute("XA RECOVER"):
            raw = data if isinstance(data, bytes) else data.encode("latin-1")
            found.append(f"X'{raw[:gtrid_size].hex()}',X'{raw[gtrid_size:].hex()}',{format_id}")
        return found

    def resource(self, name: str) -> Any:
        return MariaDB(name, is_durable=False, connect=self.connect)


class Deployment:
    """
    The members, databases and processes of a test.

    The test process also registers the databases as resources. This lets it finish any prepared transactions that a
    crashed process leaves behind.

    Args:
        mariadb: The server for the optional database "third".
        links: Proxies between the processes and the databases. Without them, connections are direct.
        program: An optional main module for the member processes, used to inject faults. Each member then runs in the
            same process as this module, so that the module can patch the member's code.
    """

    def __init__(
        self,
        server: PostgreSQLServer,
        directory: Path,
        name: str,
        *,
        mariadb: MariaDBServer | None = None,
        links: Links | None = None,
        program: str = "",
    ) -> None:
        self.directory = directory
        self.links = links
        # Two test workers may build the deployment of the same module on the same servers.
        name = f"{name}-{next(_numbers)}"
        self.databases: dict[str, Any] = {
            place: _PostgreSQLPlace(server, f"{name}-{place}") for place in ("first", "second")
        }
        if mariadb is not None:
            self.databases["third"] = _MariaDBPlace(mariadb, f"{name}-third")
        self._idle: list[Process] = []
        self._processes: list[Process] = []
        self._host: Process | None = None
        self._ended: dict[str, list[str]] = {}
        patched: dict[str, Any] = {"program": program, "isolation": "thread"} if program else {}
        self.fleet = RemoteMembers(str(directory), members=3, session_ttl=SESSION_TTL_SECONDS, links=links, **patched)
        self.cluster = self.client()
        self.resources: dict[str, Any] = {}

    def __enter__(self) -> Deployment:
        self.fleet.__enter__()
        try:
            self._idle.append(self._start("initiator"))
            self._host = self._start("host")
            self.cluster.start()
            for name, place in self.databases.items():
                self.resources[name] = self.cluster.resource(place.resource(name))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        if self.links is not None:
            self.links.heal()  # otherwise, processes that are blocked on a cut connection would never exit
        self.cluster.close(timeout=1)
        for resource in self.resources.values():
            resource.close()
        for process in self._processes:
            process.end()
        self.fleet.close()

    # -- processes

    def _start(self, role: str) -> Process:
        links = self.links
        endpoints = self.fleet.endpoints if links is None else links.endpoints(role)
        settings = {
            "endpoints": list(endpoints.values()),
            "secret": self.fleet.secret,
            "session_ttl": SESSION_TTL_SECONDS,
            "search_every_ms": SEARCH_EVERY_MS,
            "databases": {
                name: place.address("" if links is None else links.socket(role, name))
                for name, place in self.databases.items()
            },
            "directory": str(self.directory / "vault"),
        }
        process = Process(role, settings)
        self._processes.append(process)
        return process

    def host(self, crash: str = "") -> Process:
        """
        Return the process that hosts the "vault" service, starting it if it is not running.

        If `crash` names a crash point, the process will kill itself when it reaches that point.
        """
        if self._host is None or self._host.has_ended:
            self._host = self._start("host")
        self._host.ready()
        if crash:
            self._host.send({"crash": crash})
            assert self._host.read_line() == "armed"
        return self._host

    def transfer(
        self,
        number: str,
        places: list[str] = EVERYWHERE,
        *,
        crash: str = "",
        pause: str = "",
        action: str = "",
        timeout: float = 30.0,
    ) -> Process:
        """
        Start a money transfer in a child process, and return that process.

        The process's next line of output is the outcome of the transaction, or "waiting" if it has paused.
        """
        if "vault" in places:
            self.host()
        process = self._idle.pop() if self._idle else self._start("initiator")
        process.ready()
        process.send(
            {"number": number, "places": places, "crash": crash, "pause": pause, "action": action, "timeout": timeout}
        )
        if crash:
            self._idle.append(self._start("initiator"))  # start the replacement early to save time
        return process

    def wait_until_ready(self) -> None:
        """Wait until all processes have started. Call this before injecting a fault."""
        self.host()
        for process in self._idle:
            process.ready()

    def release(self, process: Process) -> None:
        """Mark a process as idle, so that it can be reused for the next transfer."""
        self._idle.append(process)

    # -- state

    def books(self) -> dict[str, dict[str, int]]:
        """Read the committed transfers from all data stores, and return them as {store: {transfer id: amount}}."""
        found = {name: place.rows() for name, place in self.databases.items()}
        path = self.directory / "vault" / "vault"
        lines = path.read_text().splitlines() if path.exists() else []
        found["vault"] = {line.split()[0]: int(line.split()[1]) for line in lines}
        assert len(found["vault"]) == len(lines), "a transfer is in the vault twice"
        found["map"] = dict(self.cluster.map("transfers").items())
        return found

    def found(self, number: str) -> list[str]:
        """Return the names of the data stores in which the transfer `number` has been committed."""
        return self._found(self.books(), number)

    def _found(self, books: dict[str, dict[str, int]], number: str) -> list[str]:
        return [place for place in PLACES if number in books.get(place, {})]

    def prepared(self) -> list[str]:
        """Return the names of all prepared transactions."""
        return [gid for place in self.databases.values() for gid in place.prepared()]

    def pending(self) -> list[Any]:
        """Return the transactions that the cluster has decided to commit, but whose branches have not all finished."""
        node, body = self.cluster._node, Transactions.listing.encode(None, 100, True)
        return list(node.run(ask_gen(node, RequestKind.QUERY, body))[0])

    def date_ms(self) -> int:
        """Write a key, and return the timestamp that the cluster assigned to the write, in milliseconds."""
        dates = self.cluster.map("dates")
        dates["now"] = 0
        (version,) = dates.history("now", limit=1)
        assert version.time is not None
        return round(version.time.timestamp() * 1000)

    def client(self) -> coordlib.Cluster:
        endpoints = list(self.fleet.endpoints.values())
        return coordlib.connect(endpoints, cluster="bench", secret=self.fleet.secret)

    # -- waiting

    def until(self, condition: Callable[[], object], within: float) -> None:
        for _ in self._attempts(within, condition):
            if condition():
                return

    def _attempts(self, within: float, state: Callable[[], object]) -> Iterator[None]:
        deadline = time.monotonic() + within
        while True:
            yield
            assert time.monotonic() < deadline, f"after {within:.1f} s: {state()}"
            time.sleep(0.05)  # recovery runs in the background

    def await_end(self, number: str, places: list[str], within: float) -> None:
        """
        Wait up to `within` seconds for the transfer `number` to finish, leaving no transaction in doubt.

        The transfer must be committed in all data stores named in `places`, and must never appear in any other.
        Afterwards, check that the results of earlier transfers have not changed.
        """
        self.await_ends({number: places}, within)

    def await_ends(self, wanted: dict[str, list[str]], within: float) -> None:
        """
        Wait for several transfers to finish, with the same checks as `await_end`.

        `wanted` maps the id of each transfer to the data stores in which it must be committed.
        """
        last: list[Any] = [wanted]
        for _ in self._attempts(within, lambda: last):
            books = self.books()
            found = {number: self._found(books, number) for number in wanted}
            for number, places in wanted.items():
                assert set(found[number]) <= set(places), (
                    f"{number} was committed where it should not have been: {found}"
                )
            left = [*self.prepared(), *self.pending()]
            if found == wanted and not left:
                break
            last[1:] = found, left
        self._ended |= wanted
        self.check_books()

    def check_books(self) -> None:
        """
        Assert that no finished transfer has since appeared in, or disappeared from, any data store.

        Also assert that no money was created or lost: the amounts of these transfers must sum to 0.
        """
        books = self.books()
        for number, places in self._ended.items():
            changes = {place: rows[number] for place, rows in books.items() if number in rows}
            assert sorted(changes) == sorted(places), f"{number} was in {places}, but is now in {changes}"
        total = sum(
            change
            for rows in books.values()
            for number, change in rows.items()
            if number in self._ended and not number.startswith("broken")
        )
        assert total == 0
