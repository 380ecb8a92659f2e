"""The stores of the demo's services, and how the demo sees the state of an order in them.

By default a store is a file of the service with coordlib's journal, and the service reports the state of its
orders. With `--db` it is a database, and the demo queries it directly, without coordlib: its prepared
transactions and its rows.
"""

from __future__ import annotations

import json
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, Protocol

from coordlib.errors import StartError
from coordlib.testing.databases import DatabaseServer, MariaDBServer, PostgreSQLServer
from examples.demo.processes import Application

__all__ = ["KINDS", "Store", "open_store"]

ANSWER_SECONDS: Final = 30.0
POLL_SECONDS: Final = 0.02
_TABLE: Final = "CREATE TABLE taken (number VARCHAR(40) PRIMARY KEY, pieces INT NOT NULL)"


class Store(Protocol):
    """The store of one service."""

    @property
    def label(self) -> str:
        """Its kind, for messages."""

    @property
    def arguments(self) -> list[str]:
        """Arguments for the program of the service, after the service's name."""

    @property
    def server(self) -> DatabaseServer | None:
        """Its database server, which the demo can kill, or None."""

    def await_prepared(self, service: Application, order: str) -> None: ...

    def await_aborted(self, service: Application, order: str) -> None: ...

    def await_committed(self, service: Application, order: str) -> None: ...

    def orders(self) -> set[str]:
        """Return all committed orders."""

    def close(self) -> None:
        """Remove everything. May be called twice."""


class _Journal:
    """A file; the service reports its orders."""

    label = "journal"
    arguments: Final[list[str]] = []
    server = None

    def __init__(self, path: Path) -> None:
        self._path = path

    def await_prepared(self, service: Application, order: str) -> None:
        service.expect(f"prepared {order}", ANSWER_SECONDS)

    def await_aborted(self, service: Application, order: str) -> None:
        service.expect(f"aborted {order}", ANSWER_SECONDS)

    def await_committed(self, service: Application, order: str) -> None:
        service.expect(f"committed {order}", ANSWER_SECONDS)

    def orders(self) -> set[str]:
        return set(json.loads(self._path.read_text("utf-8"))) if self._path.exists() else set()

    def close(self) -> None: ...


class _Database(ABC):
    """A database server, started for one service."""

    label: str
    server: DatabaseServer

    def __init__(self, server: DatabaseServer) -> None:
        self.server = server
        try:
            server.start()
            self._create()
        except BaseException:
            server.close()
            raise

    @property
    @abstractmethod
    def arguments(self) -> list[str]:
        """See `Store`."""

    @abstractmethod
    def _create(self) -> None:
        """Create the table."""

    @abstractmethod
    def _connect(self) -> Any:
        """Return a connection of the driver. This class uses only methods that both drivers have."""

    @abstractmethod
    def _prepared(self) -> str:
        """Return the statement that lists the prepared transactions."""

    def await_prepared(self, service: Application, order: str) -> None:
        self._await(service, order, "has prepared", lambda: len(self._rows(self._prepared())) == 1)

    def await_aborted(self, service: Application, order: str) -> None:
        # The proof at the end checks that it was rolled back.
        self._await(service, order, "has ended", lambda: not self._rows(self._prepared()))

    def await_committed(self, service: Application, order: str) -> None:
        self._await(
            service,
            order,
            "has committed",
            lambda: order in self.orders() and not self._rows(self._prepared()),
        )

    def orders(self) -> set[str]:
        return {row[0] for row in self._rows("SELECT number FROM taken")}

    def close(self) -> None:
        self.server.close()

    def _rows(self, statement: str) -> list[tuple[Any, ...]]:
        connection = self._connect()
        try:
            cursor = connection.cursor()
            cursor.execute(statement)
            return list(cursor.fetchall())
        finally:
            connection.close()

    def _await(self, service: Application, order: str, verb: str, is_so: Callable[[], bool]) -> None:
        deadline = time.monotonic() + ANSWER_SECONDS
        while not is_so():
            if service.has_ended or time.monotonic() > deadline:
                state = "has ended" if service.has_ended else f"{ANSWER_SECONDS:g} s have passed"
                raise StartError(
                    f'the {self.label} database of {service.name} must reach the state "{verb}" for order {order}, but {state}:'
                    f"{service.log_end()}"
                )
            time.sleep(POLL_SECONDS)


class _PostgreSQL(_Database):
    label = "PostgreSQL"
    server: PostgreSQLServer

    def __init__(self) -> None:
        super().__init__(PostgreSQLServer(fsync="on"))

    @property
    def arguments(self) -> list[str]:
        return ["postgres", self.server.dsn()]

    def _create(self) -> None:
        with self._connect() as connection:
            connection.execute(_TABLE)

    def _connect(self) -> Any:
        import psycopg

        return psycopg.connect(self.server.dsn(), autocommit=True)

    def _prepared(self) -> str:
        return "SELECT gid FROM pg_prepared_xacts"


class _MariaDB(_Database):
    label = "MariaDB"
    server: MariaDBServer

    def __init__(self) -> None:
        super().__init__(MariaDBServer("--innodb-flush-log-at-trx-commit=1"))

    @property
    def arguments(self) -> list[str]:
        return ["mariadb", json.dumps(self.server.options("orders"))]

    def _create(self) -> None:
        import pymysql

        connection = pymysql.connect(**self.server.options(), autocommit=True)
        with connection, connection.cursor() as cursor:
            cursor.execute("CREATE DATABASE orders")
            cursor.execute("USE orders")
            cursor.execute(_TABLE)

    def _connect(self) -> Any:
        import pymysql

        return pymysql.connect(**self.server.options("orders"), autocommit=True)

    def _prepared(self) -> str:
        return "XA RECOVER"


_DATABASES: Final[dict[str, Callable[[], _Database]]] = {"postgres": _PostgreSQL, "mariadb": _MariaDB}
KINDS: Final = tuple(_DATABASES)


def open_store(kind: str, directory: Path) -> Store:
    """
    Open a store for a service.

    Args:
        kind: One of `KINDS`, or "" for the journal.
        directory: The service's directory, for its file if it has no database.

    Raises:
        ServerMissing: The database is not installed; the message says what to install.
        StartError: The database does not start.
    """
    return _DATABASES[kind]() if kind else _Journal(directory / "taken.json")
