"""Everything that depends on the internals of PyMySQL."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn

import pymysql
from pymysql.constants import CR

from coordlib import patches
from coordlib.databases.base import CONNECT_S, unwrap
from coordlib.patches import catalogue

__all__ = [
    "Connection",
    "check_patches",
    "connect",
    "disconnect",
    "fileno",
    "intercept",
    "stop_intercepting",
    "take_socket",
]

if TYPE_CHECKING:
    Connection = pymysql.connections.Connection[Any]  # it is generic only in its stubs
else:
    Connection = pymysql.connections.Connection

_READ_PATCHES: Final = (catalogue.PYMYSQL_NEXT_RESULT, catalogue.PYMYSQL_READ_PACKET)
_PATCHES: Final = (catalogue.PYMYSQL_QUERY, catalogue.PYMYSQL_CONNECT, *_READ_PATCHES)


def connect(dial: Callable[..., Connection], /, **parameters: Any) -> Connection:
    """
    Open a connection by calling `dial`, which is `pymysql.connect` or a wrapper around it.

    `connect_timeout` defaults to 5 seconds, and also limits the wait for the server's greeting.
    """
    timeout_s = parameters.get("connect_timeout", CONNECT_S)
    connection = dial(**{"connect_timeout": timeout_s, "read_timeout": timeout_s, **parameters})
    if "read_timeout" not in parameters:
        vars(unwrap(connection))["_read_timeout"] = None  # the connect timeout must not apply to statements
    return connection


def fileno(connection: Connection) -> int:
    """Return the file descriptor of the connection's socket. Raise `pymysql.OperationalError` if it is closed."""
    if not connection.open:
        raise pymysql.OperationalError(CR.CR_SERVER_GONE_ERROR, "the connection is closed")
    if not catalogue.PYMYSQL_QUERY.require(unwrap(connection), "_sock"):
        patches.check()
    descriptor: int = vars(unwrap(connection))["_sock"].fileno()
    return descriptor


def disconnect(connection: Connection) -> None:
    """Close the socket without sending anything, and keep a later `close()` by the application from raising."""
    connection._force_close()  # type: ignore[attr-defined]


def check_patches(connection: Connection) -> None:
    """Raise `ConfigError` unless the patches that a branch needs fit this connection."""
    driver = unwrap(connection)
    if not all(patch.fits(driver) for patch in _PATCHES):
        patches.check()


def intercept(connection: Connection, query: Callable[[str | bytes, bool], int], read: Callable[..., Any]) -> None:
    """
    Replace the methods through which cursors use the connection, and prevent it from reconnecting.

    Args:
        connection: The connection to modify.
        query: Called instead of `connection.query`.
        read: Called instead of each method that reads results, with the original method and its arguments.
    """
    driver = unwrap(connection)
    catalogue.PYMYSQL_QUERY.apply(driver, query)
    catalogue.PYMYSQL_CONNECT.apply(driver, _refuse_to_reconnect)
    for patch in _READ_PATCHES:
        patch.apply(driver, partial(read, getattr(connection, patch.attribute)))


def stop_intercepting(connection: Connection) -> None:
    for patch in _PATCHES:
        patch.remove(unwrap(connection))


def take_socket(connection: Connection) -> Connection:
    """Move the socket of an ORM's connection to a private, untraced object, so that the ORM can close its own."""
    driver = unwrap(connection)
    private = copy.copy(driver)
    vars(driver).update(_sock=None, _rfile=None)
    return private


def _refuse_to_reconnect(*arguments: object, **options: object) -> NoReturn:
    """Refuse to reconnect in `ping(reconnect=True)`, because later statements would commit immediately."""
    raise pymysql.OperationalError(
        CR.CR_SERVER_GONE_ERROR, "the connection was lost along with its transaction, so it cannot reconnect"
    )
