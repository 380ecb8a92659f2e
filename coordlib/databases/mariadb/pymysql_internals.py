"""
The `ServerSession` for PyMySQL: the wrapper through which the MariaDB and MySQL adapter uses one of its connections.

During a transaction, the adapter has to see every statement and every error on the application's connection. The
session arranges that by replacing methods on the connection object. `catalogue` declares each of these patches.

Only this module depends on the driver's internals.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from typing import Any, Final, NoReturn

from coordlib import patches
from coordlib.databases.base import unwrap
from coordlib.databases.mariadb import catalogue
from coordlib.databases.mariadb.session import SERVER_GONE, Interceptor, ServerSession

__all__ = ["PyMySQLSession", "connect"]

# The methods other than `query` that can receive an error from the server.
_READ_PATCHES: Final = (catalogue.PYMYSQL_NEXT_RESULT, catalogue.PYMYSQL_READ_PACKET)


def connect(dial: Callable[..., Any], /, **parameters: Any) -> Any:
    """Call `dial`, which is or wraps `pymysql.connect`, and apply `connect_timeout` to the server's greeting too."""
    # PyMySQL applies `connect_timeout` only to opening the socket, and waits for the greeting under `read_timeout`. So
    # set that too, unless the application has passed its own.
    connection = dial(**{"read_timeout": parameters["connect_timeout"], **parameters})
    if "read_timeout" not in parameters:
        vars(unwrap(connection))["_read_timeout"] = None  # the connect timeout must not apply to statements
    return connection


class PyMySQLSession(ServerSession):
    """A wrapper around an open connection of PyMySQL. `ServerSession` describes the methods."""

    PATCHES = (catalogue.PYMYSQL_QUERY, catalogue.PYMYSQL_CONNECT, *_READ_PATCHES)

    def __init__(self, connection: Any) -> None:
        from pymysql.cursors import Cursor  # the application may have only mysqlclient

        super().__init__(connection)
        # `take_socket` relies on these private attributes. They cannot be checked at start-up, because PyMySQL 1.1 only
        # sets `_rfile` when it connects. `require` records a missing one, for which `check` then raises `ConfigError`.
        has_attributes = catalogue.PYMYSQL_QUERY.require(self.connection, "_sock", "_rfile")
        if not has_attributes:
            patches.check()
        self.descriptor = self.connection._sock.fileno()
        self._cursor_class = Cursor

    def _execute(self, sql: str) -> Sequence[Any]:
        cursor = self._cursor_class(self.connection)
        cursor.execute(sql)
        return cursor.fetchall()

    @property
    def is_open(self) -> bool:
        return bool(self.connection.open)

    def disconnect(self) -> None:
        self.connection._force_close()

    def intercept(self, query: Interceptor, read: Interceptor) -> None:
        """Pass the application's statements through `query`, and its other reads from the server through `read`."""
        self._intercept_method(catalogue.PYMYSQL_QUERY, query)
        catalogue.PYMYSQL_CONNECT.apply(self.connection, self._refuse_to_reconnect)
        for patch in _READ_PATCHES:
            self._intercept_method(patch, read)

    def take_socket(self) -> None:
        """Move the socket to a private copy of the connection, so that an ORM can close the original harmlessly."""
        original = self.connection
        self.connection = copy.copy(original)
        vars(original).update(_sock=None, _rfile=None)  # it now appears closed

    def close(self) -> None:
        self.connection.close()

    def _refuse_to_reconnect(self, *arguments: object, **options: object) -> NoReturn:
        """Refuse to reconnect in `ping(reconnect=True)`, because later statements would commit immediately."""
        raise self.connection.OperationalError(
            SERVER_GONE, "the connection was lost along with its transaction, so it cannot reconnect"
        )
