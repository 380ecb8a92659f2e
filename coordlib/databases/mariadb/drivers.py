"""
One interface to the two drivers for MySQL and MariaDB, either of which may be missing.

A driver is identified by the name of its module: "pymysql" for PyMySQL, and "MySQLdb" for mysqlclient. An application
can also make PyMySQL answer to the second name, with `pymysql.install_as_MySQLdb()`, so the functions here check the
`__name__` of the module that they get. A `ServerSession` wraps an open connection, and hides which driver it is from.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from types import ModuleType
from typing import Any, Final

from coordlib.credentials import hides_credentials
from coordlib.databases.base import missing_driver, unwrap
from coordlib.databases.mariadb import pymysql_internals
from coordlib.databases.mariadb.mysqlclient_internals import MysqlclientSession
from coordlib.databases.mariadb.session import ServerSession
from coordlib.databases.pools import CONNECT_S
from coordlib.errors import FlavourError
from coordlib.system import fork

__all__ = ["check_patches", "connect", "import_driver", "is_from_driver", "session_of"]

_SESSIONS: Final[dict[str, Callable[[Any], ServerSession]]] = {
    "pymysql": pymysql_internals.PyMySQLSession,
    "MySQLdb": MysqlclientSession,
}


def import_driver() -> ModuleType:
    """Return PyMySQL if it is installed, and otherwise mysqlclient."""
    for name in _SESSIONS:
        with suppress(ImportError):
            return import_module(name)
    raise missing_driver("coordlib.databases.mariadb", "PyMySQL (or mysqlclient)", "mysql")


def check_patches(driver: str) -> None:
    """
    Check, without connecting, that the methods which coordlib replaces exist in the installed version of `driver`.

    A mismatch is only recorded here. `coordlib.patches.check` raises the error.
    """
    with fork.importing:
        module = import_module(driver)
        if module.__name__ == "pymysql":  # it may have been installed as MySQLdb
            for patch in pymysql_internals.PyMySQLSession.PATCHES:
                # Some of the attributes only exist on an instance, so create one that does not connect.
                patch.fits(module.Connection(defer_connect=True))
        else:
            for patch in MysqlclientSession.PATCHES:
                patch.fits(import_module("MySQLdb.connections").Connection)


@hides_credentials
def connect(driver: str, dial: Callable[..., Any], /, **parameters: Any) -> Any:
    """
    Open a connection by calling `dial`, which is or wraps the `connect` function of the module named `driver`.

    The parameter `connect_timeout` defaults to `CONNECT_S`.
    """
    parameters.setdefault("connect_timeout", CONNECT_S)
    if import_module(driver).__name__ == "pymysql":  # it may have been installed as MySQLdb
        return pymysql_internals.connect(dial, **parameters)
    return dial(**parameters)


def session_of(connection: object) -> ServerSession:
    """Wrap an open connection. Raise `FlavourError` if it belongs to an unsupported driver."""
    if (driver := _driver_of(unwrap(connection))) is None:
        kind = type(connection)
        raise FlavourError(
            f"MySQL and MariaDB need a Connection of pymysql or MySQLdb (mysqlclient), got {kind.__module__}."
            f"{kind.__name__}. Other drivers, including the asynchronous ones, are not supported"
        )
    return _SESSIONS[driver](connection)


def is_from_driver(value: object) -> bool:
    """Return True if `value`, such as an exception, is an instance of a class of PyMySQL or mysqlclient."""
    return _driver_of(value) is not None


def _driver_of(value: object) -> str | None:
    """Return the name of the driver that defines the class of `value` or one of its base classes, if any."""
    for kind in value.__class__.__mro__:
        package = kind.__module__.partition(".")[0]
        if package in _SESSIONS:
            return package
    return None
